//! Sums the space usage that the cores report, per volume, bucket and quota.

use std::{collections::BTreeMap, sync::Arc};

use stria_base::{Amount, BucketId};
use stria_engine::BucketUsage;
use stria_meta::{Bucket, Snapshot};
use stria_store::VolumeUsage;

use super::{BucketsReport, CoreReport, ShardReport, shards};
use crate::telemetry::LocalDriveName;

/// The size and free space of a volume.
pub struct VolumeSpace {
    /// The drive of the volume.
    pub drive: Arc<LocalDriveName>,
    /// Id of the core on which the volume's shard runs.
    pub core: u16,
    /// Number of the volume.
    pub volume: u16,
    /// Size of the volume in bytes, including its share of possible growth.
    pub bytes: u64,
    /// Bytes of it that are free.
    pub free_bytes: u64,
}

/// Returns the size and free space of all volumes. The volume files of a drive share one file
/// system, so each is credited an equal part of its free space, which keeps the sums correct.
pub fn volume_spaces(reports: &[CoreReport]) -> Vec<VolumeSpace> {
    let all = || shards(reports).flat_map(|shard| shard.volumes.iter().map(move |volume| (shard, volume)));
    let space = |(shard, volume): (&ShardReport, &VolumeUsage)| {
        let growing = all().filter(|(other, volume)| other.drive == shard.drive && volume.growable_bytes > 0);
        let share = volume.growable_bytes / growing.count().max(1) as u64;
        let (bytes, free_bytes) = (volume.total_bytes + share, volume.free_bytes + share);
        VolumeSpace {
            drive: shard.drive.clone(),
            core: shard.core,
            volume: volume.volume.0,
            bytes,
            free_bytes,
        }
    };
    let mut spaces: Vec<_> = all().map(space).collect();
    spaces.sort_by(|one, other| one.drive.cmp(&other.drive));
    spaces
}

/// Returns the usage of each bucket in the whole store.
pub fn bucket_sums(report: &BucketsReport) -> Vec<(&Bucket, BucketUsage)> {
    let mut sums = BTreeMap::<BucketId, BucketUsage>::new();
    for used in &report.used {
        sums.entry(used.bucket).and_modify(|sum| sum.combine(used, u64::saturating_add)).or_insert(*used);
    }
    let sum = |id: BucketId| sums.get(&id).copied().unwrap_or_else(|| BucketUsage::empty(id));
    report.snapshot.buckets.values().map(|bucket| (&**bucket, sum(bucket.bucket_id()))).collect()
}

/// Sums the per-core bucket usage in `used` for each quota, keyed by the quota's ARN.
pub fn used<'u>(
    snapshot: &Snapshot,
    used: impl Iterator<Item = &'u BucketUsage>,
) -> BTreeMap<Arc<str>, Amount> {
    let quotas = &snapshot.quotas;
    let mut sums: BTreeMap<Arc<str>, Amount> =
        quotas.limits.keys().map(|arn| (arn.clone(), Amount::default())).collect();
    for bucket in used {
        for arn in quotas.of_bucket.get(&bucket.bucket).into_iter().flatten() {
            if let Some(sum) = sums.get_mut(arn) {
                *sum = sum.plus(bucket.amount());
            }
        }
    }
    sums
}
