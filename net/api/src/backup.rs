//! The JSON messages of backups and restores. Repositories store [`ExportedMetadata`], so its names
//! are part of their format.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use stria_base::{BucketId, PgId, history::SnapshotId};
use stria_engine::object::StorageClass;
use stria_meta::BucketRecord;

/// The largest number of [`EnvelopePair`]s in a request.
pub const ENVELOPE_PAIRS_MAX: usize = 32;
/// The largest number of [`SegmentProbe`]s in a request.
pub const SEGMENT_PROBES_MAX: usize = 16;

/// The facts about a store that decide whether a backup of it is valid, and where it fits.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreInfo {
    /// The number of PGs.
    pub pg_count: u16,
    /// The account of the operator. It is random, and so identifies the store.
    pub operator_account: String,
    /// The canonical id of the operator.
    pub operator_id: String,
    /// The ids of the root encryption keys.
    pub root_keys: Vec<String>,
    /// Those of them that are retired or may be, so that no new backup needs them.
    #[serde(rename = "retired_root_keys", default, skip_serializing_if = "Vec::is_empty")]
    pub unneeded_root_keys: Vec<String>,
    /// The key versions that a rewrap has found unused, and that may therefore be retired.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unused_keys: Vec<u32>,
    /// The buckets by id.
    pub buckets: BTreeMap<u64, BucketInfo>,
    /// The id of the backup that is being restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restoring: Option<String>,
}

impl StoreInfo {
    /// Returns the ids of the root keys that a backup of the store needs.
    #[must_use]
    pub fn needed_root_keys(&self) -> Vec<String> {
        self.root_keys.iter().filter(|id| !self.unneeded_root_keys.contains(id)).cloned().collect()
    }

    /// Returns the names of the buckets that were unavailable during the backup, in order.
    #[must_use]
    pub fn unavailable_buckets(&self) -> Vec<String> {
        let unavailable = self.buckets.values().filter(|bucket| bucket.is_unavailable);
        let mut names = Vec::from_iter(unavailable.map(|bucket| bucket.name.clone()));
        names.sort();
        names
    }

    /// Returns the name of a bucket, for a message.
    #[must_use]
    pub fn bucket_name(&self, id: BucketId) -> &str {
        self.buckets.get(&id.0).map_or("(deleted bucket)", |bucket| &bucket.name)
    }
}

/// A bucket of a [`StoreInfo`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketInfo {
    /// The name.
    pub name: String,
    /// The number of times that a resharding has begun.
    pub reshardings: u32,
    /// Whether one is running. In a backup, whether one has run meanwhile, so that its rows are
    /// void.
    pub is_resharding: bool,
    /// The other site that alone has the bucket's objects, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub only_at: Option<String>,
    /// The number of its PGs. Older backups lack it.
    #[serde(default)]
    pub pgs: u16,
    /// Whether the backup lacks objects of it, because it was resharded or a PG was unavailable.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unavailable: bool,
}

/// The snapshot of all buckets that has been taken for a backup.
#[derive(Debug, Serialize, Deserialize)]
pub struct BegunBackup {
    /// Its id.
    pub snapshot: SnapshotId,
    /// The PGs that are not part of it, and must not be read.
    pub unavailable_pgs: Vec<PgId>,
}

/// The response to the renewal of a backup's snapshot.
#[derive(Debug, Serialize, Deserialize)]
pub struct BackupRenewal {
    /// Whether the snapshot exists. One that does not will never exist again.
    pub exists: bool,
    /// The PGs that the responding host reads without asking another one.
    pub local_pgs: Vec<PgId>,
}

/// The response to `GET backup/metadata`.
#[derive(Debug, Serialize, Deserialize)]
pub struct ExportedMetadata {
    /// The store, at the same moment as `records`.
    pub store: StoreInfo,
    /// The buckets, accounts and services, in a form that only the server reads.
    pub records: String,
}

/// Asks whether two key envelopes of a row have the same data key.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct EnvelopePair {
    /// The id of the row's bucket.
    pub bucket: u64,
    /// The envelope in an earlier backup.
    pub old: Box<[u8]>,
    /// The present envelope.
    pub new: Box<[u8]>,
}

/// Asks whether a tier has a segment.
#[derive(Debug, Serialize, Deserialize)]
pub struct SegmentProbe {
    /// The storage class of the tier.
    pub class: StorageClass,
    /// The id of the segment's bucket.
    pub bucket: u64,
    /// The id of the segment, in hex digits.
    pub segment: String,
    /// The smallest length that the segment must have.
    pub bytes: u64,
}

/// Asks for the bucket into which objects are restored. It is created if it does not exist.
#[derive(Debug, Serialize, Deserialize)]
pub struct DestinationRequest {
    /// The bucket of the objects in the backup.
    pub original: BucketRecord,
}

/// The response to [`DestinationRequest`].
#[derive(Debug, Serialize, Deserialize)]
pub struct DestinationBucket {
    /// The id of the bucket.
    pub id: u64,
    /// Whether it has the name and the owner of the original, so that objects keep their ACLs.
    pub is_original: bool,
    /// Whether the request has created it.
    pub is_created: bool,
    /// The configurations of the original that a created bucket did not get.
    pub omitted_configs: Vec<String>,
}

/// Compares an object of a backup with its key in the destination bucket.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ObjectVerdict {
    /// The key has no current object.
    Missing,
    /// Its object has the same ETag.
    Unchanged,
    /// Its object has another ETag.
    Differs,
    /// The bucket cannot take the object; the text says why.
    Refused(String),
}

/// A request to seal or open the reference to a backup's tree of chunks.
#[derive(Debug, Serialize, Deserialize)]
pub struct SealRequest {
    /// The SHA-256 of the context.
    pub context: [u8; 32],
    /// The reference, or the sealed reference.
    pub input: Vec<u8>,
}

/// The operator of the store from which a backup was made.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OriginalOperator {
    /// Its account.
    pub operator_account: String,
    /// Its canonical id.
    pub operator_id: String,
}
