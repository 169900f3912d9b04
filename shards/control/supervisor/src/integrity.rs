//! Detection of diverged metadata, by comparing digests between nodes.
//!
//! All nodes apply the same Raft log, so their metadata must be identical at the same log index.
//! Checksums cannot detect a state that was computed wrongly, for example after a memory error.
//! Heartbeats therefore carry a digest of the sender's state, which each node compares with its
//! own.
//!
//! A node discards its state only if a majority of the voters agree on one other digest. With a
//! weaker rule, several nodes could discard their state at once and leave no copy to recover from.

use std::collections::{BTreeMap, BTreeSet};

use stria_placement::NodeId;

use crate::StateDigests;

/// The result of comparing this node's digests with those of its peers.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct DigestComparison {
    /// The peers that have a different digest at the same log index.
    pub differing: BTreeSet<NodeId>,
    /// Whether more than half of the voters agree on a digest that differs from this node's.
    pub is_outvoted: bool,
}

/// Compares this node's digests with those of its peers, wherever the log indexes match.
#[must_use]
pub fn compare_digests(
    own: StateDigests,
    peers: &BTreeMap<NodeId, StateDigests>,
    voters: &BTreeSet<NodeId>,
) -> DigestComparison {
    let mut by_digest: BTreeMap<_, BTreeSet<NodeId>> = BTreeMap::new();
    for (node, digests) in peers {
        for theirs in digests.iter().flatten() {
            if own.iter().flatten().any(|own| own.index == theirs.index && own.hash != theirs.hash) {
                by_digest.entry(*theirs).or_default().insert(*node);
            }
        }
    }
    DigestComparison {
        is_outvoted: by_digest.values().any(|nodes| 2 * nodes.intersection(voters).count() > voters.len()),
        differing: by_digest.into_values().flatten().collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::StateDigest;

    #[test]
    fn only_a_majority_with_one_digest_outvotes_a_node() {
        let at = |index, hash| [None, Some(StateDigest { index, hash })];
        let outvoted = |two, three| {
            let others = [(NodeId(2), two), (NodeId(3), three), (NodeId(4), two)].into();
            compare_digests(at(9, 1), &others, &[1, 2, 3].map(NodeId).into()).is_outvoted
        };
        assert!(outvoted(at(9, 2), at(9, 2)));
        assert!(!outvoted(at(9, 2), at(9, 1)), "only node 2 differs, and node 4 is not a voter");
        assert!(!outvoted(at(9, 2), at(9, 3)), "if all three recovered, no state would be left");
        assert!(!outvoted(at(10, 2), at(10, 2)), "the others are ahead");
    }
}
