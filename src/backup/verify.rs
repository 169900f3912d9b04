//! Walks the objects of a backup, and verifies a backup.

use stria_api::backup::StoreInfo;
use stria_base::counted;
use stria_engine::keys;

use crate::{
    BackupError, KeyHolder, Manifest, Outcome, Repository, Totals, TransferOptions,
    pack::{Chunk, PackReader},
    repository::{Contents, StoredObject, StoredRow, describe},
    transfer::Transfer,
};

/// Reads the objects of one thread's PGs.
pub(crate) struct ObjectReader<'a> {
    pub packs: PackReader<'a>,
    pub store: &'a StoreInfo,
    pub transfer: &'a Transfer,
    /// Whether damaged objects are reported and left out, instead of ending the walk.
    pub skips_damage: bool,
}

impl ObjectReader<'_> {
    /// Calls `each` with the objects of one chunk after the other, in the order of their rows.
    pub fn walk(
        &mut self,
        (pg, index): (usize, Option<Chunk>),
        mut each: impl FnMut(&mut Self, Vec<StoredObject>) -> Result<(), BackupError>,
    ) -> Result<(), BackupError> {
        let Some(index) = index else { return Ok(()) };
        let chunks = self.packs.decode::<Vec<Chunk>>(&index);
        for chunk in self.tolerate(chunks, || format!("all objects of PG {pg}"))?.unwrap_or_default() {
            let objects = self.packs.decode::<Vec<StoredObject>>(&chunk);
            let objects = self.tolerate(objects, || format!("some objects of PG {pg}"))?;
            let is_usable = |object: &StoredObject| {
                let bucket = |row: &StoredRow| self.store.buckets.get(&keys::bucket_of(&row.key)?.0);
                object.first().is_some_and(|row| !bucket(row).is_some_and(|it| it.is_resharding))
            };
            let objects = objects.into_iter().flatten().filter(is_usable).collect();
            each(self, objects)?;
        }
        Ok(())
    }

    /// If damage is skipped, reads all bodies in advance, and returns the intact objects.
    pub fn without_damaged(&mut self, objects: Vec<StoredObject>) -> Result<Vec<StoredObject>, BackupError> {
        let mut intact = Vec::new();
        for object in objects {
            let mut chunks = object.iter().flat_map(|row| &row.body).filter(|_| self.skips_damage);
            let read =
                chunks.try_for_each(|chunk| self.packs.read(chunk).map(|it| self.transfer.pace(it.len())));
            if self.tolerate(read, || describe(self.store, &object[0].key, &object[0].meta))?.is_some() {
                intact.push(object);
            }
        }
        Ok(intact)
    }

    fn tolerate<T>(
        &self,
        result: Result<T, BackupError>,
        name: impl Fn() -> String,
    ) -> Result<Option<T>, BackupError> {
        match result {
            Err(error @ BackupError::Damaged(_)) if self.skips_damage => {
                self.transfer.problem(&format!("lost {}: {error}", name()));
                Ok(None)
            }
            result => result.map(Some),
        }
    }
}

/// Authenticates and decrypts every chunk of a backup. A server that holds the keys also checks the
/// tier segments on which the backup depends.
///
/// # Errors
/// If the repository stays unavailable, a root key that a restore needs is missing, or the
/// manifest, the root or the metadata of the backup is damaged or not authentic.
pub fn verify(
    repository: &Repository,
    manifest: Manifest,
    keys: KeyHolder<'_>,
    options: TransferOptions,
) -> Result<Outcome, BackupError> {
    let (contents, metadata) = repository.open(&manifest, keys)?;
    keys.check_has_keys_of(&manifest)?;
    let store = &metadata.store;
    let transfer = &Transfer::new("verify", (manifest.pg_count.into(), "PGs"), options);
    read_objects(repository, &contents, store, transfer)?;
    match keys {
        KeyHolder::Server(server) => contents.segments.check(server, store, transfer)?,
        KeyHolder::Local(_) => report_unchecked_tiers(&manifest, transfer),
    }
    Ok(transfer.outcome(manifest, store))
}

/// Verifies the checksums of all packs of a backup. This needs no key, and so finds corruption but
/// no forgery.
///
/// # Errors
/// If the repository stays unavailable, or the list of packs is damaged.
pub fn verify_checksums(
    repository: &Repository,
    manifest: Manifest,
    options: TransferOptions,
) -> Result<Outcome, BackupError> {
    let transfer = &read_packs(repository, &manifest, options)?;
    report_unchecked_tiers(&manifest, transfer);
    let totals = manifest.totals;
    Ok(Outcome { totals, ..transfer.outcome(manifest, &StoreInfo::default()) })
}

/// Reads a whole backup as [`verify`] does, or as [`verify_checksums`] does without `keys`, and
/// returns the number of damaged parts. Tiers that cannot be checked do not count as damage.
pub(crate) fn count_damage(
    repository: &Repository,
    manifest: &Manifest,
    keys: Option<KeyHolder<'_>>,
    options: TransferOptions,
) -> Result<u64, BackupError> {
    let Some(keys) = keys else { return Ok(read_packs(repository, manifest, options)?.problems()) };
    let transfer = &Transfer::new("verify", (manifest.pg_count.into(), "PGs"), options);
    match repository.open(manifest, keys) {
        Ok((contents, metadata)) => {
            read_objects(repository, &contents, &metadata.store, transfer)?;
            if let KeyHolder::Server(server) = keys {
                contents.segments.check(server, &metadata.store, transfer)?;
            }
        }
        Err(error @ BackupError::Damaged(_)) => transfer.problem(&error.to_string()),
        Err(error) => return Err(error),
    }
    Ok(transfer.problems())
}

/// Authenticates every object of a backup, and reports the damaged ones to `transfer`.
fn read_objects(
    repository: &Repository,
    contents: &Contents,
    store: &StoreInfo,
    transfer: &Transfer,
) -> Result<(), BackupError> {
    transfer.run(|pgs| {
        let mut reader =
            ObjectReader { packs: PackReader::new(&repository.0), store, transfer, skips_damage: true };
        for pg in pgs {
            reader.walk((pg, contents.index(pg)), |reader, objects| {
                reader.without_damaged(objects)?.iter().for_each(|it| transfer.count(Totals::of(it)));
                Ok(())
            })?;
        }
        Ok(())
    })?;
    Ok(())
}

/// Verifies the checksum of every pack of a backup. The returned transfer counts the damaged ones.
fn read_packs(
    repository: &Repository,
    manifest: &Manifest,
    options: TransferOptions,
) -> Result<Transfer, BackupError> {
    let packs = Vec::from_iter(repository.packs_of(manifest)?);
    let transfer = Transfer::new("verify", (packs.len(), "packs"), options);
    transfer.run(|indexes| {
        for index in indexes {
            match packs[index].check(&repository.0) {
                Err(error @ BackupError::Damaged(_)) => transfer.problem(&error.to_string()),
                checked => transfer.pace(checked?),
            }
        }
        Ok(())
    })?;
    Ok(transfer)
}

fn report_unchecked_tiers(manifest: &Manifest, transfer: &Transfer) {
    if manifest.tier_pointers > 0 {
        let count = manifest.tier_pointers;
        transfer.problem(&format!(
            "{} only in tiers, which --online would check",
            counted(count, "object or part is", "objects or parts are")
        ));
    }
}
