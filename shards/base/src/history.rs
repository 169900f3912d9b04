//! The rules by which replaced objects are kept for undelete windows and snapshots.
//!
//! Snapshot ids rise across the store. The *cut* of a PG is the newest snapshot that its log has
//! passed. A row is *born* under the cut at its creation, and has *died* under the cut at its
//! removal. The snapshot `s` sees it if `born < s <= died`. See docs/internals/history.md.

use std::{fmt, sync::Arc};

use serde::{Deserialize, Serialize};

use crate::{BucketId, SharedMap};

/// The id of a snapshot. No snapshot has the id 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SnapshotId(pub u64);

impl SnapshotId {
    /// The cut of a PG that has passed no snapshot.
    pub const NONE: Self = Self(0);
}

impl fmt::Display for SnapshotId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A past state of a bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AsOf {
    /// A snapshot, which is one instant for all keys.
    Snapshot(SnapshotId),
    /// A time in milliseconds since 1970. It is exact for each key, but not across keys.
    Time(u64),
}

/// The time for which a bucket keeps whatever is overwritten or deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UndeleteWindow {
    /// The length of the window in milliseconds, which is not 0.
    pub keep_ms: u64,
    /// The time from which all removals have been kept, in milliseconds since 1970.
    pub since_ms: u64,
    /// The removals up to this time have been purged. An eviction may put it into the future.
    pub purged_ms: u64,
    /// Whether a full store drops the oldest history, instead of refusing writes.
    pub evicts_when_full: bool,
}

impl UndeleteWindow {
    /// Returns the time up to which removals need not be kept at `now_ms`.
    #[must_use]
    pub fn expired_ms(&self, now_ms: u64) -> u64 {
        self.purged_ms.max(now_ms.saturating_sub(self.keep_ms))
    }

    /// Returns the earliest time whose state can be restored at `now_ms`.
    #[must_use]
    pub fn start_ms(&self, now_ms: u64) -> u64 {
        self.since_ms.max(self.expired_ms(now_ms))
    }
}

/// The snapshots of one bucket, or those that cover all buckets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotSet {
    /// The pending and the ready snapshots, in ascending order.
    ids: Vec<SnapshotId>,
    newest_ready: SnapshotId,
}

impl SnapshotSet {
    /// Collects snapshots, each with whether it is ready.
    ///
    /// # Panics
    /// If they are not in ascending order.
    #[must_use]
    pub fn new(snapshots: impl IntoIterator<Item = (SnapshotId, bool)>) -> Self {
        let mut set = Self::default();
        for (id, is_ready) in snapshots {
            assert!(set.ids.last() < Some(&id), "snapshot ids rise");
            set.ids.push(id);
            if is_ready {
                set.newest_ready = id;
            }
        }
        set
    }

    fn first_after(&self, born: SnapshotId) -> Option<SnapshotId> {
        self.ids.get(self.ids.partition_point(|id| *id <= born)).copied()
    }
}

/// The reasons for which one bucket keeps history.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BucketRetention {
    /// The undelete window, if the bucket has one.
    pub window: Option<UndeleteWindow>,
    /// The bucket's own snapshots.
    pub snapshots: SnapshotSet,
}

/// The windows and snapshots of all buckets, as far as one copy of the metadata knows them.
///
/// That copy has seen the beginning of every snapshot up to `last_id`. Such a snapshot has thus
/// been deleted if it is missing here. Any greater id may be in use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HistoryRules {
    buckets: SharedMap<BucketId, Arc<BucketRetention>>,
    /// The snapshots of running backups, which cover all buckets.
    store: SnapshotSet,
    last_id: SnapshotId,
}

impl HistoryRules {
    /// Records the window and the snapshots of a bucket.
    pub fn set_bucket(&mut self, bucket: BucketId, retention: BucketRetention) {
        if retention == BucketRetention::default() {
            self.buckets.remove(&bucket);
        } else {
            self.buckets.insert(bucket, Arc::new(retention));
        }
    }

    /// Records the snapshots that cover all buckets, and the greatest id that has been allocated.
    pub fn set_store(&mut self, snapshots: SnapshotSet, last_id: SnapshotId) {
        (self.store, self.last_id) = (snapshots, last_id);
    }

    /// Whether a window or a snapshot is known to cover `bucket`.
    #[must_use]
    #[inline]
    pub fn covers(&self, bucket: BucketId) -> bool {
        !self.store.ids.is_empty() || self.buckets.contains_key(&bucket)
    }

    /// Returns the undelete window of `bucket`.
    #[must_use]
    pub fn window(&self, bucket: BucketId) -> Option<UndeleteWindow> {
        self.buckets.get(&bucket)?.window
    }

    /// Returns the time up to which the window of `bucket` keeps no removals at `now_ms`.
    #[must_use]
    pub fn expired_ms(&self, bucket: BucketId, now_ms: u64) -> u64 {
        self.window(bucket).map_or(u64::MAX, |window| window.expired_ms(now_ms))
    }

    fn sets(&self, bucket: BucketId) -> impl Iterator<Item = &SnapshotSet> {
        self.buckets.get(&bucket).map(|it| &it.snapshots).into_iter().chain([&self.store])
    }

    /// Returns the known snapshots that cover `bucket`, pending or ready.
    pub fn snapshots(&self, bucket: BucketId) -> impl Iterator<Item = SnapshotId> {
        self.sets(bucket).flat_map(|set| set.ids.iter().copied())
    }

    /// Whether `id` is a ready snapshot of `bucket` alone.
    #[must_use]
    pub fn is_ready(&self, bucket: BucketId, id: SnapshotId) -> bool {
        let own = self.buckets.get(&bucket).map(|it| &it.snapshots);
        own.is_some_and(|set| id <= set.newest_ready && set.ids.binary_search(&id).is_ok())
    }

    /// Returns the newest ready snapshot of `bucket`. Every PG of the bucket has passed its cut.
    #[must_use]
    pub fn newest_ready(&self, bucket: BucketId) -> SnapshotId {
        self.sets(bucket).map(|set| set.newest_ready).max().unwrap_or_default()
    }

    /// Returns a snapshot of `bucket` that may see a row which was born and has died under these
    /// cuts. `None` proves that none does, and that none ever will.
    #[must_use]
    pub fn snapshot_seeing(
        &self,
        bucket: BucketId,
        born: SnapshotId,
        died: SnapshotId,
    ) -> Option<SnapshotId> {
        let known = self.sets(bucket).filter_map(|set| set.first_after(born)).find(|id| *id <= died);
        known.or((born < died && died > self.last_id).then_some(died))
    }

    /// Whether the snapshot `id` of `bucket` is known to have been deleted.
    #[must_use]
    pub fn is_deleted(&self, bucket: BucketId, id: SnapshotId) -> bool {
        self.snapshot_seeing(bucket, SnapshotId(id.0.saturating_sub(1)), id).is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_deletions_release_a_row() {
        let set = |ids: &[u64]| SnapshotSet::new(ids.iter().map(|id| (SnapshotId(*id), true)));
        let mut rules = HistoryRules::default();
        rules.set_bucket(BucketId(1), BucketRetention { window: None, snapshots: set(&[10, 30]) });
        rules.set_store(set(&[40]), SnapshotId(50));
        let seeing = |bucket, born, died| {
            rules.snapshot_seeing(BucketId(bucket), SnapshotId(born), SnapshotId(died)).map(|id| id.0)
        };
        assert_eq!([seeing(1, 0, 10), seeing(1, 10, 29), seeing(1, 10, 30)], [Some(10), None, Some(30)]);
        assert_eq!([seeing(2, 0, 39), seeing(2, 0, 40), seeing(2, 40, 50)], [None, Some(40), None]);
        // This copy of the metadata does not have snapshot 51 yet.
        assert_eq!([seeing(2, 40, 51), seeing(2, 51, 51)], [Some(51), None]);
    }
}
