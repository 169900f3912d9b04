//! Which buckets take writes.
//!
//! Invariant: the answer depends on one state of the control plane alone, so cores that have the same state agree. Ids of buckets
//! rise and are never reused, so an id below the next one that is not here was deleted. Any core may read it.

use std::collections::BTreeSet;

use crate::{BucketId, FixedMap, FixedSet, Versioning};

/// Whether a bucket takes writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BucketState {
    /// The bucket takes writes.
    Open,
    /// The bucket is being deleted: it takes no writes until that has ended, and may be open again then.
    Deleting,
    /// The bucket was deleted.
    Gone,
}

/// The states of all buckets. Immutable; shared by all cores.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BucketStates {
    next: u64,
    open: FixedSet<BucketId>,
    deleting: BTreeSet<BucketId>,
    /// The versioning of the buckets that have any.
    versioned: FixedMap<BucketId, Versioning>,
}

impl BucketStates {
    /// Gathers the states of all buckets. `next` is the id that the next bucket gets; `buckets` says of each whether it is being
    /// deleted.
    #[must_use]
    pub fn new(next: u64, buckets: impl Iterator<Item = (BucketId, bool)>) -> Self {
        let mut states = Self { next, ..Self::default() };
        for (bucket, is_deleting) in buckets {
            assert!(bucket.0 < next, "bucket {} has an id that was not given out yet", bucket.0);
            let _ = if is_deleting { states.deleting.insert(bucket) } else { states.open.insert(bucket) };
        }
        states
    }

    /// Adds the versioning of buckets.
    #[must_use]
    pub fn with_versioning(self, buckets: impl Iterator<Item = (BucketId, Versioning)>) -> Self {
        Self { versioned: buckets.filter(|(_, mode)| *mode != Versioning::Off).collect(), ..self }
    }

    /// The versioning of a bucket; `Off` for one that is unknown.
    #[must_use]
    pub fn versioning(&self, bucket: BucketId) -> Versioning {
        self.versioned.get(&bucket).copied().unwrap_or_default()
    }

    /// The state of one bucket. A bucket that is newer than these states is open: another core knew it first.
    #[must_use]
    pub fn of(&self, bucket: BucketId) -> BucketState {
        if self.open.contains(&bucket) || bucket.0 >= self.next {
            BucketState::Open
        } else if self.deleting.contains(&bucket) {
            BucketState::Deleting
        } else {
            BucketState::Gone
        }
    }

    /// The buckets that are being deleted.
    pub fn deleting(&self) -> impl Iterator<Item = BucketId> {
        self.deleting.iter().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_is_open_until_it_is_deleted() {
        let states = BucketStates::new(3, [(BucketId(0), false), (BucketId(2), true)].into_iter());
        let found = [0, 1, 2, 3].map(|id| states.of(BucketId(id)));
        assert_eq!(
            found,
            [BucketState::Open, BucketState::Gone, BucketState::Deleting, BucketState::Open],
            "the last one is newer than the states"
        );
        assert_eq!(BucketStates::default().of(BucketId(7)), BucketState::Open);
    }
}
