//! Random gaps between bucket ids.
//!
//! Metadata that was restored from a copy has forgotten the later buckets, whose rows may be on a
//! drive that is down. A new bucket with the same id would show those rows, and its deletion would
//! purge them. Whenever that cannot be ruled out, the proposer of a bucket first skips a random
//! number of ids. The forgotten history may have left a gap at the same place, so a fixed number
//! would not do. Two histories with `n` new buckets after such a gap share an id with a probability
//! below `n` / 2^31.
//!
//! Not every bucket gets a gap, because only the tombstones of adjacent ids are merged.

use stria_base::BucketId;

use crate::{
    Command, Snapshot,
    services::{LedgerChange, ServiceChange, SiteChange},
};

const GAP_MIN: u64 = 1 << 31;
/// No gap is longer than this.
pub(crate) const GAP_MAX: u64 = 2 * GAP_MIN;

/// Returns the last id of a gap that begins at the next id of `state`.
#[must_use]
pub fn end_of_gap(state: &Snapshot, random: u64) -> BucketId {
    BucketId(state.next_bucket_id.saturating_add(GAP_MIN + random % (GAP_MAX - GAP_MIN)))
}

/// Whether `command` may give the next id to a bucket.
#[must_use]
pub fn may_allocate(command: &Command) -> bool {
    match command {
        Command::CreateBucket { .. } => true,
        Command::Service(change) => matches!(
            **change,
            ServiceChange::Ledger(LedgerChange::Create(..))
                | ServiceChange::Sites(
                    SiteChange::CreateFor(..)
                        | SiteChange::Join(..)
                        | SiteChange::Sync(_)
                        | SiteChange::Patch(_)
                )
        ),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_from_one_state_differ_and_are_bounded() {
        let state = Snapshot { next_bucket_id: 7, ..Snapshot::default() };
        let distances = [0, 1, u64::MAX].map(|random| end_of_gap(&state, random).0 - 7);
        assert_eq!(distances, [GAP_MIN, GAP_MIN + 1, GAP_MAX - 1]);
    }
}
