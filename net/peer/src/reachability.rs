//! The part of a heartbeat that summarizes the sender's peer table.
//!
//! A host responds to one heartbeat of every other host in each round. Scanning the peer table of
//! each of its nodes for each response would take time proportional to hosts × drives × nodes, so
//! a summary is kept until the next round. The loss of a peer is thus reported up to one round
//! late. A new peer is reported at once, because the leader would take its absence for a partial
//! partition. Runs on the `peers` thread.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use stria_placement::NodeId;
use stria_supervisor::{MonoTime, NodeStats, PeerTable};

/// The summary of one node's peer table.
#[derive(Clone)]
pub(crate) struct Reachability {
    /// The node and the peers that it reaches. Siblings with equal sets share the allocation.
    pub nodes: Arc<BTreeSet<NodeId>>,
    /// See [`NodeStats::round_trip_us`].
    pub round_trip_us: Option<u64>,
}

/// The summaries of the attached nodes in the current round.
#[derive(Default)]
pub(crate) struct ReachabilityCache(BTreeMap<NodeId, Reachability>);

impl ReachabilityCache {
    /// Returns the summary of `table`, which is the peer table of `node`.
    pub fn summary(&mut self, node: NodeId, table: &PeerTable, now: MonoTime) -> Reachability {
        if let Some(known) = self.0.get(&node) {
            return known.clone();
        }
        let mut nodes = table.reachable(now);
        nodes.insert(node);
        let equal = self.0.values().find(|sibling| *sibling.nodes == nodes);
        let summary = Reachability {
            nodes: equal.map_or_else(|| Arc::new(nodes), |sibling| sibling.nodes.clone()),
            round_trip_us: NodeStats::default().with_round_trip(&table.peers, now).round_trip_us,
        };
        self.0.insert(node, summary.clone());
        summary
    }

    /// Discards the summary of `node` if it lacks one of the peers that it has just `reached`.
    pub fn on_reached(&mut self, node: NodeId, mut reached: impl Iterator<Item = NodeId>) {
        if self.0.get(&node).is_some_and(|known| reached.any(|peer| !known.nodes.contains(&peer))) {
            self.0.remove(&node);
        }
    }

    /// Discards all summaries.
    pub fn start_round(&mut self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use stria_supervisor::{Heartbeat, Peer};

    use super::*;

    fn summarize(cache: &mut ReachabilityCache, node: u16, peers: &[u16]) -> Arc<BTreeSet<NodeId>> {
        let now = MonoTime::default();
        let peers = peers.iter().map(|id| (NodeId(*id), Peer::new(Heartbeat::default(), now, now)));
        cache.summary(NodeId(node), &PeerTable { peers: peers.collect(), ..PeerTable::default() }, now).nodes
    }

    #[test]
    fn a_new_peer_is_reported_at_once_and_a_lost_one_in_the_next_round() {
        let mut cache = ReachabilityCache::default();
        assert_eq!(*summarize(&mut cache, 1, &[2]), [1, 2].map(NodeId).into());
        cache.on_reached(NodeId(1), [2, 3].map(NodeId).into_iter());
        assert_eq!(*summarize(&mut cache, 1, &[2, 3]), [1, 2, 3].map(NodeId).into());
        cache.on_reached(NodeId(1), [NodeId(2)].into_iter());
        assert_eq!(summarize(&mut cache, 1, &[2]).len(), 3, "the table is not scanned again");
        cache.start_round();
        assert_eq!(*summarize(&mut cache, 1, &[2]), [1, 2].map(NodeId).into());
    }

    #[test]
    fn siblings_that_reach_the_same_nodes_share_one_set() {
        let mut cache = ReachabilityCache::default();
        let first = summarize(&mut cache, 1, &[2, 257, 513]);
        assert!(Arc::ptr_eq(&first, &summarize(&mut cache, 257, &[1, 2, 513])));
        assert_eq!(*summarize(&mut cache, 513, &[1, 257]), [1, 257, 513].map(NodeId).into());
    }
}
