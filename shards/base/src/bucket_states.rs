//! Which buckets accept writes, and which were deleted.
//!
//! A bucket is [`BucketState::Gone`] only if it has a tombstone, which the committed end of its
//! deletion creates. An id that the control plane merely does not know is open, so a lost or stale
//! record never causes rows to be purged. Bucket ids are never reused, and adjacent tombstones are
//! merged into ranges, so there is at most one more range than there are live buckets.

use std::{collections::BTreeSet, ops::RangeInclusive};

use crate::{
    BucketId, SharedMap, Versioning,
    history::{BucketRetention, HistoryRules},
    ledger::LedgerRules,
    reshard::Sharding,
};

/// Whether a bucket accepts writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BucketState {
    /// The bucket accepts writes.
    Open,
    /// The bucket is being deleted. It accepts no writes, but reopens if the deletion fails.
    Deleting,
    /// The bucket was deleted, and its remaining rows may be purged.
    Gone,
}

/// The states of all buckets. All cores share one immutable value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BucketStates {
    /// The first and the last id of each range of deleted buckets.
    tombstones: SharedMap<u64, u64>,
    deleting: BTreeSet<BucketId>,
    /// The versioning of the buckets that have any.
    versioned: SharedMap<BucketId, Versioning>,
    /// The buckets that have ever been resharded.
    resharded: SharedMap<BucketId, Sharding>,
    /// The buckets that are ledgers.
    ledgers: SharedMap<BucketId, LedgerRules>,
    /// The undelete windows and snapshots.
    pub history: HistoryRules,
}

impl BucketStates {
    /// Records the state of a bucket. A tombstone is permanent.
    pub fn set(&mut self, bucket: BucketId, state: BucketState) {
        self.deleting.remove(&bucket);
        match state {
            BucketState::Open => {}
            BucketState::Deleting => drop(self.deleting.insert(bucket)),
            BucketState::Gone => {
                self.versioned.remove(&bucket);
                self.resharded.remove(&bucket);
                self.ledgers.remove(&bucket);
                self.history.set_bucket(bucket, BucketRetention::default());
                self.add_tombstones(bucket.0..=bucket.0);
            }
        }
    }

    /// Records the versioning of a bucket.
    pub fn set_versioning(&mut self, bucket: BucketId, mode: Versioning) {
        match mode {
            Versioning::Off => self.versioned.remove(&bucket),
            _ => self.versioned.insert(bucket, mode),
        };
    }

    /// Records the sharding of a bucket whose resharding has begun or progressed.
    pub fn set_sharding(&mut self, bucket: BucketId, sharding: Sharding) {
        self.resharded.insert(bucket, sharding);
    }

    /// The sharding of a bucket; `None` if it was never resharded.
    #[must_use]
    pub fn sharding(&self, bucket: BucketId) -> Option<&Sharding> {
        self.resharded.get(&bucket)
    }

    /// Records the rules of a bucket that is a ledger.
    pub fn set_ledger(&mut self, bucket: BucketId, rules: LedgerRules) {
        self.ledgers.insert(bucket, rules);
    }

    /// The rules of a bucket; `None` unless it is a ledger.
    #[must_use]
    pub fn ledger(&self, bucket: BucketId) -> Option<&LedgerRules> {
        self.ledgers.get(&bucket)
    }

    /// The buckets that are being resharded.
    pub fn reshardings(&self) -> impl Iterator<Item = (BucketId, &Sharding)> {
        self.resharded.iter().filter(|(_, of)| of.is_changing()).map(|(bucket, of)| (*bucket, of))
    }

    /// Adds tombstones for a range of ids, none of which has one yet.
    pub fn add_tombstones(&mut self, ids: RangeInclusive<u64>) {
        let (first, last) = ids.into_inner();
        let following = last.checked_add(1).and_then(|next| self.tombstones.remove(&next));
        let preceding = self.tombstones.floor(&first).filter(|(_, end)| first.checked_sub(1) == Some(**end));
        self.tombstones.insert(preceding.map_or(first, |(start, _)| *start), following.unwrap_or(last));
    }

    /// The first and the last id of each range of deleted buckets.
    #[must_use]
    pub fn tombstones(&self) -> &SharedMap<u64, u64> {
        &self.tombstones
    }

    /// The versioning of a bucket; `Off` for one that is unknown.
    #[must_use]
    pub fn versioning(&self, bucket: BucketId) -> Versioning {
        self.versioned.get(&bucket).copied().unwrap_or_default()
    }

    /// The state of one bucket. An unknown bucket is open, because another core may already have
    /// learned of it.
    #[must_use]
    pub fn of(&self, bucket: BucketId) -> BucketState {
        if self.tombstones.floor(&bucket.0).is_some_and(|(_, last)| bucket.0 <= *last) {
            BucketState::Gone
        } else if self.deleting.contains(&bucket) {
            BucketState::Deleting
        } else {
            BucketState::Open
        }
    }

    /// The buckets that are being deleted.
    pub fn deleting(&self) -> impl Iterator<Item = BucketId> {
        self.deleting.iter().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::{BucketState::*, *};

    #[test]
    fn only_a_tombstone_makes_a_bucket_gone() {
        let mut states = BucketStates::default();
        states.set(BucketId(1), Gone);
        states.set(BucketId(2), Deleting);
        assert_eq!([0, 1, 2, 3].map(|id| states.of(BucketId(id))), [Open, Gone, Deleting, Open]);
    }

    #[test]
    fn adjacent_tombstones_merge() {
        let mut states = BucketStates::default();
        for id in [0, 2, 5, 1, 4] {
            states.set(BucketId(id), Gone);
        }
        assert_eq!(*states.tombstones(), SharedMap::from_iter([(0, 2), (4, 5)]));
        assert_eq!(states.of(BucketId(3)), Open);
    }
}
