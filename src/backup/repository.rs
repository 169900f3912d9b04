//! The backups of a repository: their manifests, and the tree of chunks below each.
//!
//! ```text
//! manifest ─(sealed)─► Contents ─► index of a PG ─► objects with their rows ─► chunks of the
//! bodies
//! ```
//!
//! Every backup is complete by itself, although it shares chunks with earlier ones. The types in
//! chunks are stored by position, so a change of them raises [`FORMAT`].

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use stria_api::backup::{ExportedMetadata, StoreInfo};
use stria_engine::{backup::ScannedRow, codec, keys};

use crate::{
    BackupError, KeyHolder, Storage, TransferOptions, checkpoint,
    pack::{Chunk, PACKS, PackId, PackReader, encode, sha256},
    tiers::ReferencedSegments,
    verify::count_damage,
};

const BACKUPS: &str = "backups";
/// The version of the repository's format.
pub(crate) const FORMAT: u32 = 3;
/// The format of release 0.1. Lower numbers belong to builds that were never released.
const FORMAT_MIN: u32 = 3;
const MANIFEST_BYTES_MAX: u64 = 64 << 10;

/// The size of a backup or of a part of it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    /// The number of objects, versions and delete markers.
    pub objects: u64,
    /// The length of their bodies in the backup, as they are stored.
    pub bytes: u64,
}

impl Totals {
    pub(crate) fn of(object: &[StoredRow]) -> Self {
        let is_object = |row: &&StoredRow| keys::is_object(&row.key);
        Self {
            objects: object.iter().filter(is_object).count() as u64,
            bytes: object.iter().map(StoredRow::body_bytes).sum(),
        }
    }
}

/// The description of one finished backup. It can be read without keys, but is authenticated only
/// when its contents are opened.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Manifest {
    pub(crate) format: u32,
    /// The start time in the basic format of ISO 8601. Ids sort by age.
    pub id: String,
    /// The start time, in milliseconds since 1970.
    pub started_ms: u64,
    /// The end time.
    pub finished_ms: u64,
    /// The id of the operator's account, which identifies the store.
    pub store: String,
    /// The number of PGs, which a store must have to restore the backup.
    pub pg_count: u16,
    /// The ids of the root encryption keys, which are not in the backup.
    pub root_keys: Vec<String>,
    /// The size of everything in the backup.
    pub totals: Totals,
    /// The bytes that the backup has added to the repository.
    pub written_bytes: u64,
    /// The number of objects that are missing because the store could not read them.
    pub unreadable: u64,
    /// The number of objects and parts of which the backup has only the pointer into a tier.
    pub tier_pointers: u64,
    /// The set of all other packs that the backup needs. Its key is public, so that verifying
    /// checksums needs no root key.
    pub(crate) packs: Chunk,
    /// The sealed reference to the [`Contents`].
    pub(crate) contents: String,
    /// The number of buckets that lack objects because they were unavailable. The metadata has
    /// their names. Zero is not stored, so manifests without this field keep their context.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub unavailable_buckets: u64,
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

impl Manifest {
    /// Whether the store could read all objects for the backup.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.unreadable == 0 && self.unavailable_buckets == 0
    }

    /// The context under which the reference to the contents is sealed: all other fields.
    pub(crate) fn context(&self) -> Vec<u8> {
        encode(&Self { contents: String::new(), ..self.clone() })
    }
}

/// The root of a backup's tree.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Contents {
    /// The JSON of an [`ExportedMetadata`].
    pub metadata: Vec<Chunk>,
    /// For each PG that has rows, the chunk with the list of its chunks of objects.
    pub pgs: Vec<Option<Chunk>>,
    /// The tier segments on which the backup depends.
    pub segments: ReferencedSegments,
}

impl Contents {
    pub fn index(&self, pg: usize) -> Option<Chunk> {
        self.pgs.get(pg).copied().flatten()
    }
}

/// A row, and the chunks of its body.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct StoredRow {
    pub key: Box<[u8]>,
    pub meta: Box<[u8]>,
    pub body: Vec<Chunk>,
}

/// A row followed by those of its parts.
pub(crate) type StoredObject = Vec<StoredRow>;

impl StoredRow {
    pub fn body_bytes(&self) -> u64 {
        self.body.iter().map(|chunk| u64::from(chunk.bytes)).sum()
    }

    pub fn scanned(&self) -> ScannedRow {
        ScannedRow { key: self.key.clone(), meta: self.meta.clone(), body_bytes: self.body_bytes() }
    }
}

/// Names the object of a row for an operator.
pub(crate) fn describe(store: &StoreInfo, key: &[u8], meta: &[u8]) -> String {
    let Some(bucket) = keys::bucket_of(key) else { return const_hex::encode(key) };
    let name = store.bucket_name(bucket);
    let object =
        keys::object_key(bucket, key).map(<[u8]>::to_vec).or_else(|| Some(keys::version_of(bucket, key)?.0));
    let object = String::from_utf8_lossy(&object.unwrap_or_default()).replace(char::is_control, "\u{fffd}");
    let modified_ms = codec::decode_head(meta).map_or(0, |head| head.modified_ms);
    format!("{name}/{object} of {}", print_time(modified_ms))
}

pub(crate) fn print_time(time_ms: u64) -> String {
    // RFC 3339 ends with the year 9999.
    let time = std::time::UNIX_EPOCH + std::time::Duration::from_millis(time_ms.min(253_402_300_799_999));
    humantime::format_rfc3339_millis(time).to_string()
}

/// Refuses the backup `id` if this release cannot read its format. The error is not `Damaged`,
/// which a new backup would pass over.
fn check_format(id: &str, found: u64) -> Result<(), BackupError> {
    let advice = if found < u64::from(FORMAT_MIN) {
        "a build from before release 0.1 wrote\nhint: restore it with that build, and copy its buckets to a \
         new store with `stria migrate`; use a new repository for new backups"
    } else if found > u64::from(FORMAT) {
        "a newer release wrote\nhint: use that release"
    } else {
        return Ok(());
    };
    Err(BackupError::Invalid(format!("backup {id} has format {found}, which {advice}")))
}

/// Adds the remedy if damage hides which packs the backup `id` needs, which stops pruning.
fn explain_unknown_packs(id: &str, error: BackupError) -> BackupError {
    match error {
        BackupError::Damaged(_) => BackupError::Invalid(format!(
            "{error}, so nothing was deleted\n\
             hint: put an intact copy back, or delete {BACKUPS}/{id} to give up that backup; then prune again"
        )),
        error => error,
    }
}

const NO_BACKUP: &str = "the repository has no backup\nhint: check its path, or run `stria backup add`";
const NO_AUTHENTIC_BACKUP: &str = "these root keys authenticate no backup of the repository\n\
    hint: use the store that was backed up, or pass its keys with --encryption-keys";
const SEVERAL_STORES: &str = "the repository has backups of several stores\n\
    hint: each file in backups/ names its store; move those of the other stores out of the repository, and keep them";

/// The result of [`Repository::prune`].
#[derive(Debug, Serialize)]
pub struct Pruned {
    /// The ids of the deleted backups.
    pub backups: Vec<String>,
    /// The number of deleted packs.
    pub packs: usize,
    /// The ids of the remaining backups that did not count, because they lack objects or packs.
    pub incomplete: Vec<String>,
    /// The ids of the remaining backups that did not count, because they are forged or need another
    /// root key.
    pub unauthenticated: Vec<String>,
}

/// The backups of one store.
pub struct Repository(pub Storage);

impl Repository {
    /// Returns the ids of all finished backups, oldest first.
    ///
    /// # Errors
    /// If the repository cannot be listed.
    pub fn ids(&self) -> Result<Vec<String>, BackupError> {
        let mut ids = self.0.list(BACKUPS)?;
        ids.retain(|id| id.ends_with('Z') && id.starts_with(|first: char| first.is_ascii_digit()));
        ids.sort();
        Ok(ids)
    }

    /// Returns the backup `id`, or else the newest.
    ///
    /// # Errors
    /// If there is none, or its manifest is corrupt or of another format.
    pub fn find(&self, id: Option<&str>) -> Result<Manifest, BackupError> {
        let found = self.ids()?.into_iter().rfind(|known| id.is_none_or(|id| id == known));
        self.manifest(&found.ok_or_else(|| {
            BackupError::Invalid(match id {
                Some(id) => {
                    format!("the repository has no backup {id}\nhint: `stria backup list` shows the ids")
                }
                None => NO_BACKUP.into(),
            })
        })?)
    }

    /// Reads the manifest of a backup that [`Self::ids`] has returned.
    ///
    /// # Errors
    /// If it is corrupt or of another format.
    pub fn manifest(&self, id: &str) -> Result<Manifest, BackupError> {
        let name = format!("{BACKUPS}/{id}");
        let (file, damaged) =
            (self.0.get(&name, 0..MANIFEST_BYTES_MAX)?, || BackupError::Damaged(name.clone()));
        let (sum, text) = file.split_at_checked(64).ok_or_else(damaged)?;
        let json = serde_json::from_slice::<serde_json::Value>(text).ok();
        let json = json.filter(|_| const_hex::encode(sha256(text)).as_bytes() == sum).ok_or_else(damaged)?;
        check_format(id, json["format"].as_u64().ok_or_else(damaged)?)?;
        // A renamed manifest would pass an old backup off as a new one.
        serde_json::from_value::<Manifest>(json).ok().filter(|manifest| manifest.id == id).ok_or_else(damaged)
    }

    /// Authenticates a manifest, and reads the root of its tree.
    pub(crate) fn contents(&self, manifest: &Manifest, keys: KeyHolder<'_>) -> Result<Contents, BackupError> {
        let root =
            keys.open(&format!("{BACKUPS}/{}", manifest.id), &manifest.context(), &manifest.contents)?;
        PackReader::new(&self.0).decode(&root)
    }

    /// Like [`Self::contents`], and also reads the metadata.
    pub(crate) fn open(
        &self,
        manifest: &Manifest,
        keys: KeyHolder<'_>,
    ) -> Result<(Contents, ExportedMetadata), BackupError> {
        let (contents, mut reader) = (self.contents(manifest, keys)?, PackReader::new(&self.0));
        let pieces: Result<Vec<_>, _> = contents.metadata.iter().map(|chunk| reader.read(chunk)).collect();
        let metadata = serde_json::from_slice(&pieces?.concat());
        Ok((contents, metadata.map_err(|_| BackupError::Damaged("the metadata".into()))?))
    }

    /// Returns the packs that a backup needs.
    pub(crate) fn packs_of(&self, manifest: &Manifest) -> Result<BTreeSet<PackId>, BackupError> {
        let mut packs: BTreeSet<PackId> = PackReader::new(&self.0).decode(&manifest.packs)?;
        packs.insert(manifest.packs.pack);
        Ok(packs)
    }

    /// Writes a manifest, which finishes its backup.
    pub(crate) fn commit(&self, manifest: &Manifest) -> Result<(), BackupError> {
        let text = format!("\n{}\n", serde_json::json!(manifest));
        let file = const_hex::encode(sha256(text.as_bytes())) + &text;
        self.0.put(&format!("{BACKUPS}/{}", manifest.id), file.as_bytes())
    }

    pub(crate) fn packs(&self) -> Result<BTreeSet<PackId>, BackupError> {
        Ok(self.0.list(PACKS)?.iter().filter_map(|name| PackId::parse(name)).collect())
    }

    /// Deletes the backups that are older than the newest `keep` complete ones, and the packs that
    /// no remaining backup references. A backup is complete if it has all its packs and, unless
    /// `counts_incomplete` is set, lacks no object. Packs that are newer than all backups stay,
    /// because their backup may still be running or be resumed.
    ///
    /// Anyone who can add a file can write a manifest, so a backup counts only if `keys`
    /// authenticate it. One that does not count keeps its packs, because it may only need another
    /// key. Without `keys`, every manifest is trusted.
    ///
    /// An authentic manifest does not prove that its packs are intact. With `verification`, the
    /// newest complete backup is therefore read in full before any backup is deleted.
    ///
    /// # Errors
    /// If the repository has no authentic backup or has those of several stores, a remaining
    /// backup is unreadable, or the verification finds damage. Nothing is deleted then.
    pub fn prune(
        &self,
        keep: usize,
        counts_incomplete: bool,
        keys: Option<KeyHolder<'_>>,
        verification: Option<TransferOptions>,
    ) -> Result<Pruned, BackupError> {
        let mut backups = self.ids()?;
        let existing = self.packs()?;
        if backups.is_empty() && existing.is_empty() {
            return Err(BackupError::Invalid(NO_BACKUP.into()));
        }
        let mut unused = existing.clone();
        let mut complete: Vec<Manifest> = Vec::new();
        let mut incomplete = Vec::new();
        let mut unauthenticated = Vec::new();
        let mut newest_ms = 0;
        let mut stores = BTreeSet::new();
        while let Some(id) = backups.pop_if(|_| complete.len() < keep.max(1)) {
            let manifest = self.manifest(&id).map_err(|error| explain_unknown_packs(&id, error))?;
            let needed = self.packs_of(&manifest).map_err(|error| explain_unknown_packs(&id, error))?;
            unused.retain(|pack| !needed.contains(pack));
            let is_readable = match keys.map(|keys| self.contents(&manifest, keys)).transpose() {
                Ok(_) => true,
                Err(BackupError::Damaged(_)) => false,
                Err(BackupError::Forged(_) | BackupError::MissingKey(_)) => {
                    unauthenticated.push(id);
                    continue;
                }
                Err(error) => return Err(error),
            };
            newest_ms = manifest.started_ms.max(newest_ms);
            stores.insert(manifest.store.clone());
            if is_readable && needed.is_subset(&existing) && (manifest.is_complete() || counts_incomplete) {
                complete.push(manifest);
            } else {
                incomplete.push(id);
            }
        }
        if stores.is_empty() && !unauthenticated.is_empty() {
            return Err(BackupError::Invalid(NO_AUTHENTIC_BACKUP.into()));
        }
        // Stores may share their root keys, so a backup of another one can be authentic.
        for id in &backups {
            stores.extend(BackupError::unless_unusable(self.manifest(id))?.map(|manifest| manifest.store));
        }
        if stores.len() > 1 {
            return Err(BackupError::Invalid(SEVERAL_STORES.into()));
        }
        if !backups.is_empty()
            && let Some(options) = verification
            && let Some(newest) = complete.first()
            && count_damage(self, newest, keys, options)? > 0
        {
            return Err(BackupError::Invalid(format!(
                "backup {} is damaged, so no older one was deleted\n\
                 hint: run `stria backup add --full`, and prune again",
                newest.id
            )));
        }
        unused.retain(|pack| pack.started_ms <= newest_ms);
        backups.iter().try_for_each(|id| self.0.delete(&format!("{BACKUPS}/{id}")))?;
        checkpoint::delete_up_to(&self.0, newest_ms)?;
        unused.iter().try_for_each(|pack| self.0.delete(&pack.file()))?;
        Ok(Pruned { backups, packs: unused.len(), incomplete, unauthenticated })
    }
}
