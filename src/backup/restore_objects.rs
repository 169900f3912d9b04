//! Restores a bucket, a prefix or one object into a store that is in use.
//!
//! For each key, the object that was current in the backup is written as a new object. The write is
//! therefore an ordinary one for versioning, locks, quotas, replication and lifecycle rules.
//! Running the command again skips what has been restored.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use stria_api::{
    backup::{DestinationBucket, DestinationRequest, ObjectVerdict},
    routes::{Call, PlanRestore, PrepareBucket, RestoreObject},
};
use stria_base::{
    BucketId,
    ids::{pg_in_bucket, pg_of},
};
use stria_client::Request;
use stria_engine::{
    codec::{self, RowHead},
    keys,
    object::{VersionId, VersionSelector},
};
use stria_meta::{BucketRecord, services::exported_bucket};

use crate::{
    BackupError, Endpoint, KeyHolder, Manifest, Outcome, Repository, Totals, TransferOptions,
    endpoint::sized,
    pack::PackReader,
    protocol::Message,
    repository::{StoredObject, describe},
    restore::{check_has_buckets, send_rows, send_when_there_is_space},
    tiers::is_pointer,
    transfer::Transfer,
    verify::ObjectReader,
};

/// The number of objects that the server is asked about at a time.
const PLAN_OBJECTS_MAX: usize = 32;

/// The keys of a [`Selection`].
#[derive(Clone, Debug)]
pub enum SelectedKeys {
    /// The current objects whose keys begin with this text.
    Prefix(String),
    /// One version of one key.
    Object(String, VersionSelector),
}

/// The objects that [`restore_objects`] restores, and their destination.
#[derive(Clone, Debug)]
pub struct Selection {
    /// The name of the bucket in the backup.
    pub bucket: String,
    /// The keys in it.
    pub keys: SelectedKeys,
    /// The name of the destination bucket, which is created if it does not exist.
    pub destination: String,
    /// Whether an object with another ETag is replaced. Otherwise only missing keys are restored.
    pub overwrites: bool,
    /// Whether damaged objects are left out, and the bucket may have been unavailable.
    pub accepts_loss: bool,
}

/// The result of [`restore_objects`].
#[derive(Debug)]
pub struct ObjectsOutcome {
    /// The restored objects and the problems.
    pub outcome: Outcome,
    /// The number of selected objects that the destination had already, with the same ETag.
    pub unchanged: u64,
    /// The number of those that it has with another ETag, and that were not replaced.
    pub differing: u64,
    /// The bucket that has received them.
    pub destination: DestinationBucket,
}

/// Picks the selected objects from the rows of one PG, in which the versions of a key are adjacent
/// and the newest is first.
struct ObjectPicker<'a> {
    bucket: BucketId,
    keys: &'a SelectedKeys,
    last_versioned_key: Option<Vec<u8>>,
}

impl ObjectPicker<'_> {
    fn picks(&mut self, object: &StoredObject) -> bool {
        let row = &object[0];
        let (key, id) =
            match (keys::object_key(self.bucket, &row.key), keys::version_of(self.bucket, &row.key)) {
                (Some(key), _) => (key.to_vec(), None),
                (None, Some((key, id))) => (key, Some(id)),
                (None, None) => return false,
            };
        let is_current = id.is_none() || self.last_versioned_key.replace(key.clone()).as_ref() != Some(&key);
        let Some(head) = codec::decode_head(&row.meta).filter(|head| !head.is_delete_marker) else {
            return false;
        };
        match self.keys {
            SelectedKeys::Prefix(prefix) => is_current && key.starts_with(prefix.as_bytes()),
            SelectedKeys::Object(wanted, version) => {
                key == wanted.as_bytes() && is_version(*version, (id, &head), is_current)
            }
        }
    }
}

fn is_version(wanted: VersionSelector, (id, head): (Option<VersionId>, &RowHead), is_current: bool) -> bool {
    match wanted {
        VersionSelector::Current => is_current,
        VersionSelector::Null => id.is_none() || head.is_null,
        VersionSelector::Id(wanted) => id == Some(wanted),
    }
}

struct ObjectRestore<'a> {
    server: &'a Endpoint,
    selection: &'a Selection,
    destination: &'a DestinationBucket,
    selected: AtomicU64,
    unchanged: AtomicU64,
    differing: AtomicU64,
}

impl ObjectRestore<'_> {
    fn request<C: Call>(&self) -> Request {
        C::request(&[&self.selection.destination, &self.destination.id.to_string()])
            .query("acls", &self.destination.is_original.to_string())
            .query("overwrite", &self.selection.overwrites.to_string())
    }

    /// Asks for the verdicts on `objects`. The server reads each one that looks unchanged, in a
    /// request of its own, because the user may be restoring it for being unreadable.
    fn plan(&self, objects: &[StoredObject]) -> Result<Vec<ObjectVerdict>, BackupError> {
        let target = self.request::<PlanRestore>();
        let mut verified = Vec::new();
        for (object, verdict) in objects.iter().zip(self.ask(&target, objects, 0)?) {
            verified.extend(match verdict {
                ObjectVerdict::Unchanged => self.ask(
                    &target.clone().query("verify", "true"),
                    std::slice::from_ref(object),
                    Totals::of(object).bytes,
                )?,
                verdict => vec![verdict],
            });
        }
        Ok(verified)
    }

    /// Sends one request for verdicts, for which the server may have to read `bytes`.
    fn ask(
        &self,
        target: &Request,
        objects: &[StoredObject],
        bytes: u64,
    ) -> Result<Vec<ObjectVerdict>, BackupError> {
        let mut request = Vec::new();
        objects.iter().for_each(|object| Message::Row(object[0].scanned()).append_to(&mut request));
        let request = sized(target.clone(), bytes).body(request);
        let verdicts: Vec<ObjectVerdict> = self.server.0.fetch(&request)?.parse()?;
        let is_complete = verdicts.len() == objects.len();
        is_complete
            .then_some(verdicts)
            .ok_or_else(|| BackupError::Invalid("the response is incomplete".into()))
    }

    /// Returns whether the object has to be sent, and otherwise accounts for it.
    fn is_wanted(&self, reader: &ObjectReader<'_>, object: &StoredObject, verdict: ObjectVerdict) -> bool {
        let reason = match verdict {
            ObjectVerdict::Unchanged => {
                self.unchanged.fetch_add(1, Relaxed);
                return false;
            }
            ObjectVerdict::Differs if !self.selection.overwrites => {
                self.differing.fetch_add(1, Relaxed);
                return false;
            }
            ObjectVerdict::Refused(reason) => reason,
            _ if object.iter().any(is_pointer) => "the backup has only its pointer into a tier".to_owned(),
            ObjectVerdict::Missing | ObjectVerdict::Differs => return true,
        };
        let name = describe(reader.store, &object[0].key, &object[0].meta);
        reader.transfer.problem(&format!("cannot restore {name}: {reason}"));
        false
    }

    fn restore(&self, reader: &mut ObjectReader<'_>, objects: &[StoredObject]) -> Result<(), BackupError> {
        self.selected.fetch_add(objects.len() as u64, Relaxed);
        let verdicts = self.plan(objects)?;
        let wanted = objects
            .iter()
            .zip(verdicts)
            .filter_map(|(object, verdict)| self.is_wanted(reader, object, verdict).then(|| object.clone()));
        let wanted = Vec::from_iter(wanted);
        // One request per object bounds what a retry repeats.
        for object in reader.without_damaged(wanted)? {
            let target = &self.request::<RestoreObject>();
            let rows = Vec::from_iter(&object);
            let response = send_when_there_is_space(|| {
                send_rows((self.server, target), &mut reader.packs, &rows, reader.transfer)
            })?;
            match response.parse()? {
                ObjectVerdict::Differs => drop(self.differing.fetch_add(1, Relaxed)),
                _ => reader.transfer.count(Totals::of(&object)),
            }
        }
        Ok(())
    }
}

/// Returns the PGs that may have selected objects.
fn selected_pgs(record: &BucketRecord, keys: &SelectedKeys, pg_count: u16) -> Vec<usize> {
    let bucket = BucketId(record.id);
    let pgs = match keys {
        SelectedKeys::Object(key, _) => vec![pg_of(bucket, key.as_bytes(), record.pgs, pg_count)],
        SelectedKeys::Prefix(_) => (0..record.pgs).map(|nth| pg_in_bucket(bucket, nth, pg_count)).collect(),
    };
    pgs.into_iter().map(|pg| pg.0.into()).collect()
}

/// Restores the selected objects through `server`, which must have the backup's root keys.
///
/// # Errors
/// If the backup has no such bucket or object, or is damaged or not authentic; if the destination
/// refuses the bucket or a write; or if the store or the repository stays unavailable.
pub fn restore_objects(
    server: &Endpoint,
    repository: &Repository,
    manifest: Manifest,
    selection: &Selection,
    options: TransferOptions,
) -> Result<ObjectsOutcome, BackupError> {
    let (contents, metadata) = repository.open(&manifest, KeyHolder::Server(server))?;
    let (store, name) = (&metadata.store, &selection.bucket);
    let invalid = |problem: String| BackupError::Invalid(format!("backup {} has {problem}", manifest.id));
    let record =
        exported_bucket(&metadata.records, name).ok_or_else(|| invalid(format!("no bucket {name}")))?;
    if let Some(site) = store.buckets.get(&record.id).and_then(|bucket| bucket.only_at.as_ref()) {
        return Err(invalid(format!("no objects of bucket {name}\nhint: use a backup of site {site}")));
    }
    let mut unavailable_buckets = store.unavailable_buckets();
    unavailable_buckets.retain(|unavailable| unavailable == name);
    if !selection.accepts_loss {
        check_has_buckets(&manifest.id, &unavailable_buckets)?;
    }
    let (bucket, pgs) = (BucketId(record.id), selected_pgs(&record, &selection.keys, manifest.pg_count));
    let destination =
        server.call::<PrepareBucket>(&[&selection.destination], &DestinationRequest { original: record })?;
    let (selected, unchanged, differing) = Default::default();
    let restore =
        ObjectRestore { server, selection, destination: &destination, selected, unchanged, differing };
    let transfer = &Transfer::new("restore", (pgs.len(), "PGs"), options);
    transfer.run(|indexes| {
        let packs = PackReader::new(&repository.0);
        let mut reader = ObjectReader { packs, store, transfer, skips_damage: selection.accepts_loss };
        for pg in indexes.map(|index| pgs[index]) {
            let mut picker = ObjectPicker { bucket, keys: &selection.keys, last_versioned_key: None };
            reader.walk((pg, contents.index(pg)), |reader, mut objects| {
                objects.retain(|object| picker.picks(object));
                objects.chunks(PLAN_OBJECTS_MAX).try_for_each(|batch| restore.restore(reader, batch))
            })?;
        }
        Ok(())
    })?;
    let selects_all = matches!(&selection.keys, SelectedKeys::Prefix(prefix) if prefix.is_empty());
    if restore.selected.into_inner() == 0 && !selects_all && unavailable_buckets.is_empty() {
        let hint = "an object that was deleted before this backup needs --version-id or an older --backup";
        return Err(invalid(format!("no such object in bucket {name}\nhint: {hint}")));
    }
    Ok(ObjectsOutcome {
        outcome: Outcome {
            buckets_elsewhere: Default::default(),
            unavailable_buckets,
            ..transfer.outcome(manifest, store)
        },
        unchanged: restore.unchanged.into_inner(),
        differing: restore.differing.into_inner(),
        destination,
    })
}
