//! The JSON responses about erasure-coded objects. Field names are part of the public admin API.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use stria_placement::{ErasureStats, MARGINS};

/// The state of the erasure-coded objects: of the whole cluster, or of those whose primary is one
/// drive. The *margin* of an object is the number of further fragments that it can lose.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ErasureStatus {
    /// The lowest margin of any object; `None` if there are no coded objects.
    pub margin: Option<i8>,
    /// The bytes of the objects with each margin. `-1` stands for unreadable, and `4` for 4 or
    /// more.
    pub bytes_by_margin: BTreeMap<String, u64>,
    /// The bytes of the objects that lack some readable fragment.
    pub degraded_bytes: u64,
    /// The number of objects and parts that cannot be read.
    pub unreadable_bodies: u64,
    /// The bytes of the fragments that remain to be rebuilt or moved.
    pub repair_bytes: u64,
    /// The recent rate at which fragments were rebuilt or moved.
    pub repair_bytes_per_second: u64,
    /// The time that `repair_bytes` take at that rate; `None` if either is 0.
    pub repair_eta_seconds: Option<u64>,
    /// The part of `repair_bytes` that restores redundancy, and goes first.
    #[serde(default)]
    pub rebuild_bytes: u64,
    /// The bytes of the fragments that cannot be rebuilt or moved, because no drive can take them.
    pub unplaced_bytes: u64,
    /// The bytes of the objects that are known to wait for another profile.
    pub unconverted_bytes: u64,
    /// The bytes of the objects that are in packs.
    pub packed_bytes: u64,
    /// The bytes of the deleted objects that their packs still hold.
    pub dead_bytes: u64,
    /// The bytes of the objects that waited for packing when they were last counted.
    pub unpacked_bytes: u64,
    /// The number of packs that disagreed with the rows of their objects at the last daily audit.
    pub inconsistent_packs: u64,
    /// The number of fragments that are stored.
    pub fragments: u64,
    /// The bytes of the fragments that are stored.
    pub fragment_bytes: u64,
    /// The bytes that were decoded from parity. This and the next three count from the start of
    /// each host's process.
    pub decoded_bytes: u64,
    /// The bytes of the fragments that were rebuilt or moved.
    pub repaired_bytes: u64,
    /// The bytes of the objects that were rewritten in another form.
    pub converted_bytes: u64,
    /// The number of unused fragments that were deleted.
    pub deleted_fragments: u64,
}

impl From<&ErasureStats> for ErasureStatus {
    fn from(stats: &ErasureStats) -> Self {
        let (repair_bytes, rate) = (stats.repair_bytes, stats.repair_bytes_per_s);
        Self {
            margin: stats.margin(),
            bytes_by_margin: MARGINS.map(|margin| margin.to_string()).zip(stats.bytes_by_margin).collect(),
            degraded_bytes: stats.degraded_bytes,
            unreadable_bodies: stats.unreadable_bodies,
            repair_bytes,
            repair_bytes_per_second: rate,
            repair_eta_seconds: (repair_bytes > 0 && rate > 0).then(|| repair_bytes.div_ceil(rate)),
            rebuild_bytes: stats.rebuild_bytes,
            unplaced_bytes: stats.unplaced_bytes,
            unconverted_bytes: stats.unconverted_bytes,
            packed_bytes: stats.packed_bytes,
            dead_bytes: stats.dead_bytes,
            unpacked_bytes: stats.unpacked_bytes,
            inconsistent_packs: stats.inconsistent_packs,
            fragments: stats.fragments,
            fragment_bytes: stats.fragment_bytes,
            decoded_bytes: stats.counters.decoded_bytes,
            repaired_bytes: stats.counters.repaired_bytes,
            converted_bytes: stats.counters.converted_bytes,
            deleted_fragments: stats.counters.deleted_fragments,
        }
    }
}

/// The response of `GET /cluster/damage`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Damage {
    /// The number of PGs that have no primary, or whose primary has not finished its survey.
    pub pgs_unchecked: usize,
    /// The number of objects and parts with too few readable fragments.
    pub unreadable_bodies: u64,
    /// The objects of those bodies, up to 10,000. Parts of unfinished uploads are not listed.
    pub objects: Vec<DamagedObject>,
}

/// An object that cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct DamagedObject {
    /// The name of the bucket.
    pub bucket: String,
    /// The object key.
    pub key: String,
    /// The S3 version id; `None` for the null version.
    pub version_id: Option<String>,
    /// Whether it has been overwritten or deleted, so that only the bucket's history has it.
    #[serde(default)]
    pub is_history: bool,
}

/// The erasure settings of a bucket. Response of `GET /cluster/buckets/NAME`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct BucketErasureStatus {
    /// The name of the bucket.
    pub bucket: String,
    /// The bucket's own setting (`auto`, `off` or a profile); `None` if it follows the cluster.
    pub erasure: Option<String>,
    /// The profile of new objects; `None` if they are replicated.
    pub profile: Option<String>,
    /// The size from which new objects are coded.
    pub threshold_bytes: u64,
    /// The progress of `stria bucket reencode`; `None` unless it was run for this setting.
    pub reencode: Option<ReencodeProgress>,
    /// The bucket's own setting of packing; `None` if it follows the cluster.
    pub packing: Option<bool>,
    /// Whether small objects are packed.
    pub is_packed: bool,
    /// The progress of `stria bucket compact`; `None` unless it was run within the last day.
    pub compaction: Option<ReencodeProgress>,
    /// The known causes that may delay the re-encoding or the compaction, as sentences.
    pub delays: Vec<String>,
}

/// The work that remains in a re-encoding or a compaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ReencodeProgress {
    /// The number of PGs that have not counted their objects yet.
    pub pgs_unchecked: usize,
    /// The bytes that remain to be rewritten in the other PGs.
    pub remaining_bytes: u64,
}

impl ReencodeProgress {
    /// Whether every object is in the wanted form.
    #[must_use]
    pub fn is_done(self) -> bool {
        self == Self::default()
    }
}
