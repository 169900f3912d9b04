//! Detection of diverged metadata, by comparing digests between drives.
//!
//! All drives apply the same Raft log, so their metadata must be identical at the same log index.
//! Checksums cannot detect a state that was computed wrongly, for example after a memory error.
//! Heartbeats therefore carry a digest of the sender's state, which each drive compares with its
//! own.
//!
//! A drive discards its state only if a majority of the voters agree on one other digest. With a
//! weaker rule, several drives could discard their state at once and leave no copy to recover from.
//! Without such a majority, the drives report the difference to the operator.

use std::collections::{BTreeMap, BTreeSet};

use stria_placement::DriveId;

use crate::StateDigests;

/// The result of comparing this drive's digests with those of its peers.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct DigestComparison {
    /// The peers that have a different digest at the same log index.
    pub differing: BTreeSet<DriveId>,
    /// The peers that have the same digest at the latest log index that can be compared.
    pub agreeing: BTreeSet<DriveId>,
    /// Whether more than half of the voters agree on a digest that differs from this drive's.
    pub is_outvoted: bool,
}

impl DigestComparison {
    /// Returns the peers whose state has diverged, given those of the previous comparison. A peer
    /// that is at another log index cannot be compared, and keeps its verdict.
    #[must_use]
    pub fn diverged(&self, before: &BTreeSet<DriveId>) -> BTreeSet<DriveId> {
        before.union(&self.differing).filter(|drive| !self.agreeing.contains(*drive)).copied().collect()
    }
}

/// Whether two drives have different digests at some log index.
#[must_use]
pub fn digests_conflict(own: StateDigests, theirs: StateDigests) -> bool {
    own.iter()
        .flatten()
        .any(|own| theirs.iter().flatten().any(|theirs| own.index == theirs.index && own.hash != theirs.hash))
}

/// Compares this drive's digests with those of its peers, wherever the log indexes match.
#[must_use]
pub fn compare_digests(
    own: StateDigests,
    peers: &BTreeMap<DriveId, StateDigests>,
    voters: &BTreeSet<DriveId>,
) -> DigestComparison {
    let mut by_digest: BTreeMap<_, BTreeSet<DriveId>> = BTreeMap::new();
    let mut agreeing = BTreeSet::new();
    for (drive, digests) in peers {
        // The later digest comes last, and so decides whether the peer agrees.
        for theirs in digests.iter().flatten() {
            match own.iter().flatten().find(|own| own.index == theirs.index) {
                Some(own) if own.hash == theirs.hash => {
                    agreeing.insert(*drive);
                }
                Some(_) => {
                    agreeing.remove(drive);
                    by_digest.entry(*theirs).or_default().insert(*drive);
                }
                None => {}
            }
        }
    }
    let comparison = DigestComparison {
        is_outvoted: by_digest.values().any(|drives| 2 * drives.intersection(voters).count() > voters.len()),
        differing: by_digest.into_values().flatten().collect(),
        agreeing,
    };
    let undisputed = voters.difference(&comparison.differing).count();
    assert!(
        !comparison.is_outvoted || 2 * undisputed < voters.len(),
        "a drive discards its metadata although no majority of the voters differs"
    );
    comparison
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::StateDigest;

    #[test]
    fn only_a_majority_with_one_digest_outvotes_a_drive() {
        let at = |index, hash| [None, Some(StateDigest { index, hash })];
        let outvoted = |two, three| {
            let others = [(DriveId(2), two), (DriveId(3), three), (DriveId(4), two)].into();
            compare_digests(at(9, 1), &others, &[1, 2, 3].map(DriveId).into()).is_outvoted
        };
        assert!(outvoted(at(9, 2), at(9, 2)));
        assert!(!outvoted(at(9, 2), at(9, 1)), "only drive 2 differs, and drive 4 is not a voter");
        assert!(!outvoted(at(9, 2), at(9, 3)), "if all three recovered, no state would be left");
        assert!(!outvoted(at(10, 2), at(10, 2)), "the others are ahead");
    }

    #[test]
    fn digests_conflict_exactly_if_the_comparison_finds_a_difference() {
        let at = |index, hash| Some(StateDigest { index, hash });
        let own = [at(64, 1), at(70, 2)];
        for checkpoint in [None, at(0, 9), at(64, 1), at(64, 9)] {
            for latest in [None, at(64, 9), at(70, 2), at(70, 9), at(71, 9)] {
                let theirs = [checkpoint, latest];
                let comparison = compare_digests(own, &[(DriveId(2), theirs)].into(), &BTreeSet::new());
                assert_eq!(digests_conflict(own, theirs), !comparison.differing.is_empty(), "{theirs:?}");
            }
        }
    }

    #[test]
    fn a_peer_counts_as_diverged_until_its_latest_digest_agrees() {
        let at = |index, hash| Some(StateDigest { index, hash });
        let voters = BTreeSet::from([DriveId(1), DriveId(2)]);
        let mut diverged = BTreeSet::new();
        for (theirs, is_diverged) in [
            ([None, at(71, 9)], false),
            ([at(64, 1), at(70, 9)], true),
            ([None, at(71, 9)], true),
            ([at(64, 9), at(70, 2)], false),
        ] {
            let comparison = compare_digests([at(64, 1), at(70, 2)], &[(DriveId(2), theirs)].into(), &voters);
            diverged = comparison.diverged(&diverged);
            assert_eq!(diverged.contains(&DriveId(2)), is_diverged, "{theirs:?}");
        }
    }
}
