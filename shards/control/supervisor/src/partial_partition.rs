//! Detection of partial partitions, in which two nodes cannot reach each other although the leader
//! reaches both.
//!
//! This happens, for example, when the link between two sites fails and the leader is at a third
//! site. Both nodes look healthy to the leader, yet every operation that needs both hangs: all
//! writes if they hold the only two replicas, and otherwise the requests that one must forward to
//! the other.
//!
//! Each heartbeat lists the peers that its sender reaches, which gives the leader the full
//! connectivity matrix. The leader resolves the partition by marking one node down, so that its PGs
//! fail over. It marks at most one node, and only while all other storage nodes are up. That node
//! stays down until it reaches the others again.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use stria_placement::{ClusterMap, NodeId};

use crate::{HEARTBEAT_TIMEOUT, MonoTime, NodeStats, Peers, reachable_peers, slow_nodes::is_storage_node};

/// Chooses the node to mark down in a partial partition.
#[derive(Default)]
pub(crate) struct PartialPartitionDetector {
    /// The node that would be marked down, and since when it has been the choice.
    candidate: Option<(NodeId, MonoTime)>,
}

impl PartialPartitionDetector {
    /// Returns the node that must be marked down or kept down, if any. A partition has to last for
    /// [`HEARTBEAT_TIMEOUT`] first, because a node that has just started reaches no peer yet.
    pub fn detect(
        &mut self,
        map: &ClusterMap,
        connectivity: &Connectivity,
        stats: &BTreeMap<NodeId, NodeStats>,
        now: MonoTime,
    ) -> Option<NodeId> {
        let broken = broken_connections(map, connectivity);
        // Only the nodes with the most broken connections are candidates. If they cannot be marked
        // down because they hold the last replica of a PG, no node is: marking a better-connected
        // node down would not end the partition.
        let most = broken.values().max().copied();
        let candidates =
            broken.iter().filter(|(id, count)| Some(**count) == most && !map.is_last_replica(**id));
        // Prefer a node that is already down, then one with incomplete replicas, then the highest
        // id.
        let preference = |id: &NodeId| {
            let is_backfilling = stats.get(id).is_some_and(|stats| stats.pgs_backfilling > 0);
            (!map.nodes[id].is_up, is_backfilling, *id)
        };
        let chosen = candidates.map(|(id, _)| *id).max_by_key(preference);
        let since = self.candidate.filter(|(id, _)| chosen == Some(*id)).map_or(now, |(_, since)| since);
        self.candidate = chosen.map(|id| (id, since));
        let id = chosen?;
        let are_others_up =
            map.nodes.iter().all(|(other, node)| *other == id || !is_storage_node(node) || node.is_up);
        let is_confirmed = !map.nodes[&id].is_up || now.duration_since(since) >= HEARTBEAT_TIMEOUT;
        (are_others_up && is_confirmed).then_some(id)
    }
}

/// For the leader and each node that it reaches, the set of peers which that node reaches.
pub(crate) type Connectivity = BTreeMap<NodeId, Arc<BTreeSet<NodeId>>>;

/// Builds the connectivity matrix from the heartbeats that `leader` has received.
pub(crate) fn connectivity(peers: &Peers, leader: NodeId, now: MonoTime) -> Connectivity {
    let own = reachable_peers(peers, now).map(|(id, _)| id).collect();
    reachable_peers(peers, now)
        .map(|(id, peer)| (id, peer.heartbeat.reachable.clone()))
        .chain([(leader, Arc::new(own))])
        .collect()
}

/// Counts, for each storage node, the other storage nodes with which it cannot communicate. A
/// failure in either direction counts, because each node sends its requests over connections that
/// it opened.
fn broken_connections(map: &ClusterMap, connectivity: &Connectivity) -> BTreeMap<NodeId, usize> {
    let is_storage = |id: &NodeId| map.nodes.get(id).is_some_and(is_storage_node);
    let nodes: BTreeSet<NodeId> = connectivity.keys().copied().filter(is_storage).collect();
    // Siblings share their set, so it is scanned once for each host instead of each drive.
    let mut unreachable_by_set = BTreeMap::new();
    let mut broken = BTreeMap::new();
    for id in &nodes {
        let reachable = &connectivity[id];
        let unreachable = unreachable_by_set
            .entry(Arc::as_ptr(reachable))
            .or_insert_with(|| Vec::from_iter(nodes.difference(reachable).copied()));
        for other in unreachable.iter().filter(|other| *other != id) {
            *broken.entry(*id).or_default() += 1;
            // If both directions are broken, the other node counts the connection itself.
            if connectivity[other].contains(id) {
                *broken.entry(*other).or_default() += 1;
            }
        }
    }
    broken
}

#[cfg(test)]
mod tests {
    use stria_placement::{MapChange, Node, NodeState, PgMapping};

    use super::*;

    fn map(states: &[NodeState]) -> ClusterMap {
        let node = |state: &NodeState| Node { state: *state, is_up: true, incarnation: 1, ..Node::default() };
        ClusterMap {
            nodes: (1..).map(NodeId).zip(states.iter().map(node)).collect(),
            ..ClusterMap::default()
        }
    }

    fn with_down(map: &ClusterMap, node: u16) -> ClusterMap {
        map.apply(&MapChange::SetLiveness { node: NodeId(node), incarnation: 1, is_up: false })
            .expect("known")
    }

    /// Returns the node that is marked down when nodes 1, 2 and so on reach these peers.
    fn marked_down(map: &ClusterMap, reachable: &[&[u16]]) -> Option<u16> {
        let (now, mut detector) = (MonoTime::default(), PartialPartitionDetector::default());
        let sets = reachable.iter().map(|ids| Arc::new(ids.iter().copied().map(NodeId).collect()));
        let connectivity = (1..).map(NodeId).zip(sets).collect();
        let mut detect = |at| detector.detect(map, &connectivity, &BTreeMap::new(), at);
        assert!(detect(now).is_none_or(|id| !map.nodes[&id].is_up), "a node may have just started");
        detect(now + HEARTBEAT_TIMEOUT).map(|id| id.0)
    }

    #[test]
    fn one_of_two_disconnected_nodes_is_marked_down() {
        let two = map(&[NodeState::Active, NodeState::Active, NodeState::Witness]);
        assert_eq!(marked_down(&two, &[&[2, 3], &[1, 3]]), None);
        assert_eq!(marked_down(&two, &[&[3], &[3]]), Some(2));
        assert_eq!(marked_down(&with_down(&two, 2), &[&[3], &[3]]), Some(2), "it stays down");
        assert_eq!(marked_down(&with_down(&two, 1), &[&[3], &[3]]), Some(1), "node 2 is serving");
        assert_eq!(marked_down(&two, &[&[2, 3], &[3]]), Some(2), "node 2 does not reach node 1");
        let mapping = PgMapping {
            epoch: 1,
            acting: vec![NodeId(2)],
            last_acting: vec![NodeId(2)],
            ..PgMapping::default()
        };
        let single = two.apply(&MapChange::SetMappings(vec![(0, mapping)])).expect("accepted");
        assert_eq!(marked_down(&single, &[&[3], &[3]]), Some(1), "node 2 has the last replica");
    }

    #[test]
    fn a_connection_counts_once_for_both_ends_whichever_directions_are_broken() {
        let (three, ids) = (map(&[NodeState::Active; 3]), [1, 2, 3].map(NodeId));
        for matrix in 0..1_u16 << 9 {
            let reaches = |from: NodeId, to: NodeId| matrix & (1 << (3 * (from.0 - 1) + to.0 - 1)) != 0;
            let set_of = |from| Arc::new(ids.into_iter().filter(|to| reaches(from, *to)).collect());
            let broken = broken_connections(&three, &ids.map(|id| (id, set_of(id))).into());
            for id in ids {
                let is_broken =
                    |other: &NodeId| *other != id && !(reaches(id, *other) && reaches(*other, id));
                let expected = ids.into_iter().filter(is_broken).count();
                assert_eq!(broken.get(&id).copied(), (expected > 0).then_some(expected), "{matrix:09b}");
            }
        }
    }

    #[test]
    fn the_node_with_the_most_broken_connections_is_marked_down() {
        let four = map(&[NodeState::Active; 4]);
        assert_eq!(marked_down(&four, &[&[2, 3, 4], &[1, 3, 4], &[1, 2, 4], &[1, 2, 3]]), None);
        let one_isolated = [&[4][..], &[3, 4], &[2, 4], &[1, 2, 3]];
        assert_eq!(marked_down(&four, &one_isolated), Some(1));
        let one_way = [&[2, 4][..], &[1, 3, 4], &[1, 2, 4], &[1, 2, 3]];
        assert_eq!(marked_down(&four, &one_way), Some(3), "one broken direction is enough");
        assert_eq!(marked_down(&with_down(&four, 4), &one_isolated), None, "another node is down");
        assert_eq!(
            marked_down(&with_down(&four, 3), &one_isolated),
            None,
            "a returning node is not kept down"
        );
    }
}
