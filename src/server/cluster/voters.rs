//! Chooses Raft's voters so that a majority survives the loss of any one zone.
//!
//! With an odd number `n` of voters, a zone may have at most `n / 2` of them. The largest `n` for
//! which that is possible wins: five nodes in zones a, a, a, b, c have three voters, and the other
//! two only receive the log. A node without a zone is a zone of its own.

use std::collections::BTreeSet;

use stria_meta::raft::RaftStatus;
use stria_placement::{ClusterMap, NodeId, NodeState};

/// The voters that the cluster should have, at most `voters_max`.
///
/// Returns `None` if zones do not matter: no two nodes share one, or no choice survives the loss of
/// each zone. The leader and the present voters are preferred, but a voter that is down yields to a
/// node that is up.
pub(super) fn across_zones(
    map: &ClusterMap,
    lead: &RaftStatus,
    voters_max: usize,
) -> Option<BTreeSet<NodeId>> {
    let is_candidate = |id: &&NodeId| {
        map.nodes.get(id).is_some_and(|node| match node.state {
            NodeState::Removed => false,
            _ if lead.voters.contains(id) => true,
            state => node.is_up && state != NodeState::Leaving,
        })
    };
    let mut candidates: Vec<NodeId> =
        lead.voters.union(&lead.learners).filter(is_candidate).copied().collect();
    candidates.sort_by_key(|id| (lead.leader != Some(*id), !map.nodes[id].is_up, !lead.voters.contains(id)));
    // For each candidate, the number of better ones in its zone.
    let ranked = candidates.iter().enumerate().map(|(at, id)| {
        let zone = &map.nodes[id].zone;
        let shares_zone = |other: &&NodeId| !zone.is_empty() && map.nodes[*other].zone == *zone;
        (*id, candidates[..at].iter().filter(shares_zone).count())
    });
    let ranked: Vec<(NodeId, usize)> = ranked.collect();
    if ranked.iter().all(|(_, rank)| *rank == 0) {
        return None;
    }
    (3..=voters_max).rev().filter(|count| count % 2 == 1).find_map(|count| {
        let allowed = ranked.iter().filter(|(_, rank)| *rank < count / 2);
        let voters: BTreeSet<NodeId> = allowed.map(|(id, _)| *id).take(count).collect();
        (voters.len() == count).then_some(voters)
    })
}

#[cfg(test)]
mod tests {
    use stria_placement::Node;

    use super::*;

    /// One node for each letter, numbered from 1; capitals are down. Node 2 leads.
    fn chosen(zones: &str, voters: &[u16]) -> Option<Vec<u16>> {
        let node = |zone: char| Node {
            zone: zone.to_lowercase().filter(|zone| *zone != '-').collect(),
            is_up: !zone.is_uppercase(),
            ..Node::default()
        };
        let nodes = (1..).map(NodeId).zip(zones.chars().map(node)).collect();
        let map = ClusterMap { nodes, ..ClusterMap::default() };
        let (voters, learners) = map.nodes.keys().partition(|id| voters.contains(&id.0));
        let lead = RaftStatus { leader: Some(NodeId(2)), voters, learners, ..RaftStatus::default() };
        across_zones(&map, &lead, 7).map(|voters| voters.iter().map(|id| id.0).collect())
    }

    #[test]
    fn no_zone_has_a_majority_of_the_voters() {
        assert_eq!(chosen("aaabc", &[1, 2, 3, 4, 5]), Some(vec![2, 4, 5]));
        assert_eq!(chosen("aaabc", &[1, 2, 3]), Some(vec![2, 4, 5]));
        assert_eq!(chosen("aabbc", &[1, 2, 3]), Some(vec![1, 2, 3, 4, 5]));
        assert_eq!(chosen("aaaabbbc", &[1, 2, 3, 4, 5, 6, 7]), Some(vec![1, 2, 3, 5, 6, 7, 8]));
        assert_eq!(chosen("aaa--", &[1, 2, 3]), Some(vec![2, 4, 5]));
    }

    #[test]
    fn voters_stay_unless_a_live_node_can_replace_them() {
        assert_eq!(chosen("abbbc", &[1, 2, 5]), Some(vec![1, 2, 5]));
        assert_eq!(chosen("Abaac", &[1, 2, 5]), Some(vec![2, 3, 5]));
        assert_eq!(chosen("AbAbc", &[1, 2, 3, 4, 5]), Some(vec![1, 2, 3, 4, 5]));
    }

    #[test]
    fn zones_that_cannot_help_are_ignored() {
        for zones in ["-----", "abcde", "aaaaa", "aaabb"] {
            assert_eq!(chosen(zones, &[1, 2, 3]), None, "{zones}");
        }
    }
}
