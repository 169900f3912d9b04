//! The usage of buckets, derived from the sums that the store keeps for each kind of row.

use serde::{Deserialize, Serialize};
use stria_base::{Amount, BucketId};
use stria_store::{GROUP_BYTES, PrefixUsage};

use crate::keys::{self, RowKind};

/// The usage of one bucket in some of its PGs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketUsage {
    /// The bucket.
    pub bucket: BucketId,
    /// The number of objects that a listing would return. Noncurrent versions are excluded.
    pub objects: u64,
    /// Bytes of all bodies as they are stored: of objects, of their older versions and history, and
    /// of parts that were uploaded.
    pub body_bytes: u64,
    /// The number of noncurrent versions, without delete markers.
    pub noncurrent_versions: u64,
    /// Their size as clients see it, even if they are encrypted or in a cold tier.
    pub noncurrent_bytes: u64,
    /// The number of delete markers, current or not.
    pub delete_markers: u64,
    /// The number of incomplete multipart uploads.
    pub uploads: u64,
    /// The size of their parts. It may include the parts of a deleted object that is being read.
    pub upload_bytes: u64,
    /// The start of the hour in which the oldest of them began, in milliseconds since 1970.
    pub oldest_upload_ms: Option<u64>,
    /// The number of objects, versions and delete markers that only windows and snapshots have.
    pub history_objects: u64,
    /// The bytes of their local bodies and of their parts, which `body_bytes` includes.
    pub history_bytes: u64,
    /// The number of parts below 5 MiB, less one for each multipart object. Clients can store any
    /// number of such parts at no cost in bytes.
    pub small_parts: u64,
}

impl BucketUsage {
    /// Returns the usage of a bucket without rows.
    #[must_use]
    pub fn empty(bucket: BucketId) -> Self {
        Self::of_groups(bucket, &[])
    }

    pub(crate) fn of_groups(bucket: BucketId, groups: &[([u8; GROUP_BYTES], PrefixUsage)]) -> Self {
        let of_kind = |kind: RowKind| {
            let found = groups.iter().find(|(group, _)| group.ends_with(&[kind.into()]));
            found.map(|(_, sum)| *sum).unwrap_or_default()
        };
        let objects = of_kind(RowKind::Object);
        let versions = of_kind(RowKind::Version);
        let uploads = of_kind(RowKind::Upload);
        let history = [RowKind::ObjectHistory, RowKind::VersionHistory].map(of_kind);
        let owners = [objects, versions].into_iter().chain(history);
        let completed_bytes = owners.clone().map(|it| it.part_bytes).fold(0, u64::saturating_add);
        let last_parts = owners.map(|it| it.small_parts).fold(0, u64::saturating_add);
        let other_part_bytes = of_kind(RowKind::Part).part_bytes.saturating_sub(completed_bytes);
        Self {
            bucket,
            objects: objects.rows,
            body_bytes: groups.iter().map(|(_, sum)| sum.body_bytes).sum(),
            // The object row of a key repeats its current version.
            noncurrent_versions: versions.versions.saturating_sub(objects.versions),
            noncurrent_bytes: versions.version_bytes.saturating_sub(objects.version_bytes),
            delete_markers: versions.rows.saturating_sub(versions.versions),
            uploads: uploads.rows,
            upload_bytes: if uploads.rows > 0 { other_part_bytes } else { 0 },
            oldest_upload_ms: uploads.oldest_upload_ms,
            history_objects: history_amount(history).objects,
            history_bytes: history_amount(history).bytes,
            small_parts: of_kind(RowKind::Part).small_parts.saturating_sub(last_parts),
        }
    }

    /// The usage as a quota counts it. Each row of a client counts as an object, unless its bytes
    /// or its object already limit the number of such rows.
    #[must_use]
    pub fn amount(&self) -> Amount {
        let counts = [
            self.objects,
            self.noncurrent_versions,
            self.delete_markers,
            self.history_objects,
            self.uploads,
            self.small_parts,
        ];
        Amount { bytes: self.body_bytes, objects: counts.into_iter().fold(0, u64::saturating_add) }
    }

    /// Whether an upload began more than a day before `now_ms`. This may be noticed an hour late.
    #[must_use]
    pub fn has_upload_older_than_a_day(&self, now_ms: u64) -> bool {
        const DAY_AND_HOUR_MS: u64 = 25 * 3_600_000;
        self.oldest_upload_ms.is_some_and(|hour_ms| now_ms.saturating_sub(hour_ms) >= DAY_AND_HOUR_MS)
    }

    /// Applies `operation` to each pair of counters, and keeps the older of the oldest uploads.
    pub fn combine(&mut self, other: &Self, operation: fn(u64, u64) -> u64) {
        self.objects = operation(self.objects, other.objects);
        self.body_bytes = operation(self.body_bytes, other.body_bytes);
        self.noncurrent_versions = operation(self.noncurrent_versions, other.noncurrent_versions);
        self.noncurrent_bytes = operation(self.noncurrent_bytes, other.noncurrent_bytes);
        self.delete_markers = operation(self.delete_markers, other.delete_markers);
        self.uploads = operation(self.uploads, other.uploads);
        self.upload_bytes = operation(self.upload_bytes, other.upload_bytes);
        self.history_objects = operation(self.history_objects, other.history_objects);
        self.history_bytes = operation(self.history_bytes, other.history_bytes);
        self.small_parts = operation(self.small_parts, other.small_parts);
        self.oldest_upload_ms = self.oldest_upload_ms.into_iter().chain(other.oldest_upload_ms).min();
    }
}

/// Returns the number and the size of the objects in the two kinds of history rows.
pub(crate) fn history_amount(groups: [PrefixUsage; 2]) -> Amount {
    let amounts =
        groups.map(|it| Amount { bytes: it.body_bytes.saturating_add(it.part_bytes), objects: it.rows });
    amounts[0].plus(amounts[1])
}

/// Returns the usage of each bucket, given the sorted sums of all key prefixes.
pub(crate) fn by_bucket(sums: &[([u8; GROUP_BYTES], PrefixUsage)]) -> Vec<BucketUsage> {
    let bucket_of = |group: &[u8]| keys::bucket_of(group);
    sums.chunk_by(|one, next| bucket_of(&one.0) == bucket_of(&next.0))
        .filter_map(|groups| Some(BucketUsage::of_groups(bucket_of(&groups[0].0)?, groups)))
        .filter(|usage| usage.bucket != keys::RESERVED_BUCKET)
        .collect()
}
