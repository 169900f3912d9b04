//! Walks the objects of a backup, and verifies a backup without a server.

use crate::{
    BackupError, Manifest, Outcome, Repository, Totals, TransferOptions,
    pack::{Chunk, PackReader},
    protocol::StoreInfo,
    repository::{Contents, StoredObject, describe},
    transfer::Transfer,
};

/// Reads the objects of one thread's PGs.
pub(crate) struct ObjectReader<'a> {
    pub packs: PackReader<'a>,
    pub store: &'a StoreInfo,
    pub transfer: &'a Transfer,
    /// Whether every body is read in advance, and damaged objects are reported and left out.
    pub skips_damage: bool,
}

impl ObjectReader<'_> {
    /// Calls `each` with the objects of one chunk after the other.
    pub fn walk(
        &mut self,
        (pg, index): (usize, Option<Chunk>),
        mut each: impl FnMut(&mut PackReader<'_>, &[StoredObject]) -> Result<(), BackupError>,
    ) -> Result<(), BackupError> {
        let Some(index) = index else { return Ok(()) };
        let chunks = self.packs.decode::<Vec<Chunk>>(&index);
        for chunk in self.tolerate(chunks, || format!("all objects of PG {pg}"))?.unwrap_or_default() {
            let (objects, mut intact) = (self.packs.decode::<Vec<StoredObject>>(&chunk), Vec::new());
            for object in self.tolerate(objects, || format!("some objects of PG {pg}"))?.unwrap_or_default() {
                let mut chunks = object.iter().flat_map(|row| &row.body).filter(|_| self.skips_damage);
                let read = chunks
                    .try_for_each(|chunk| self.packs.read(chunk).map(|it| self.transfer.pace(it.len())));
                if self.tolerate(read, || describe(self.store, &object[0].key, &object[0].meta))?.is_some() {
                    intact.push(object);
                }
            }
            each(&mut self.packs, &intact)?;
            intact.iter().for_each(|object| self.transfer.count(Totals::of(object)));
        }
        Ok(())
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

/// Reads every chunk of a backup, and checks it against its SHA-256.
///
/// # Errors
/// If the repository stays unavailable, or the root or the metadata of the backup is damaged.
pub fn verify(
    repository: &Repository,
    manifest: Manifest,
    options: TransferOptions,
) -> Result<Outcome, BackupError> {
    let mut packs = PackReader::new(&repository.0);
    let contents: Contents = packs.decode(&manifest.contents)?;
    let store = &contents.read_metadata(&mut packs)?.store;
    let transfer = &Transfer::new("verify", manifest.pg_count, options);
    transfer.run(|pgs| {
        let mut reader =
            ObjectReader { packs: PackReader::new(&repository.0), store, transfer, skips_damage: true };
        for pg in pgs {
            reader.walk((pg, contents.pgs.get(pg).copied().flatten()), |_, _| Ok(()))?;
        }
        Ok(())
    })?;
    Ok(transfer.outcome(manifest))
}
