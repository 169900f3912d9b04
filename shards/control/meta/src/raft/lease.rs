//! Metadata leases, which ensure that no node serves a request from a state older than an
//! acknowledged change.
//!
//! A node serves clients only while it holds a lease. To renew it, the node records the time, asks
//! the leader for a read index (Ongaro's thesis, section 6.4), and waits until its cores have that
//! state. The lease then lasts for [`LEASE`] from the recorded time. It covers every command that
//! was committed before that time.
//!
//! The node that proposed a change acknowledges it once every other node has either confirmed the
//! new state or must have lost every lease that began before the commit. The leader keeps no lease
//! table, so elections do not affect the argument.
//!
//! Two rules keep a stopped node from delaying every change. A node that is marked down in the
//! cluster map does not renew its lease, so changes stop waiting for it [`LEASE_EXPIRY`] after it
//! was marked. A node that shuts down releases its lease explicitly.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use stria_placement::{ClusterMap, NodeId, NodeState};
use tokio::time::Instant;

/// How long a node may serve after it requested a read index. It outlasts an election.
pub const LEASE: Duration = Duration::from_secs(5);
/// How long other nodes wait for a lease to expire. Clock rates may differ by a fifth.
pub(super) const LEASE_EXPIRY: Duration = Duration::from_secs(6);

/// Whether `node` may renew its lease in a state with this map.
#[must_use]
pub fn may_hold_lease(map: &ClusterMap, node: NodeId) -> bool {
    map.is_participating(node) && map.nodes[&node].state != NodeState::Removed
}

/// One node's view of the leases of all nodes.
pub(super) struct LeaseHolders {
    map: Arc<ClusterMap>,
    /// Since when each node has been unable to renew its lease, by this node's clock.
    ineligible_since: BTreeMap<NodeId, Instant>,
    /// The last incarnation of each node that released its lease.
    released: BTreeMap<NodeId, u64>,
}

impl LeaseHolders {
    /// Starts from a map whose history is unknown, as after a restart or a snapshot.
    pub fn new(map: &Arc<ClusterMap>) -> Self {
        let mut holders =
            Self { map: Arc::default(), ineligible_since: BTreeMap::new(), released: BTreeMap::new() };
        holders.observe(map);
        holders
    }

    /// Records the next applied cluster map. The caller must not skip a map.
    pub fn observe(&mut self, map: &Arc<ClusterMap>) {
        if Arc::ptr_eq(&self.map, map) {
            return;
        }
        self.map = map.clone();
        self.ineligible_since.retain(|node, _| !may_hold_lease(map, *node));
        for node in map.nodes.keys().filter(|node| !may_hold_lease(map, **node)) {
            self.ineligible_since.entry(*node).or_insert_with(Instant::now);
        }
    }

    /// Records that this incarnation of `node` has released its lease.
    pub fn release(&mut self, node: NodeId, incarnation: u64) {
        self.released.insert(node, incarnation);
    }

    /// Returns the time by which every lease that `node` acquired before `committed` has expired,
    /// or `None` if it holds no such lease.
    pub fn expiry(&self, node: NodeId, committed: Instant) -> Option<Instant> {
        let incarnation = self.map.nodes.get(&node)?.incarnation;
        let last_renewal = self.ineligible_since.get(&node).map_or(committed, |since| committed.min(*since));
        (self.released.get(&node) != Some(&incarnation)).then(|| last_renewal + LEASE_EXPIRY)
    }
}

#[cfg(test)]
mod tests {
    use stria_placement::Node;

    use super::*;

    #[test]
    fn only_a_node_that_can_hold_a_lease_is_waited_for() {
        let map = |is_up, incarnation| {
            let node = Node { is_up, incarnation, ..Node::default() };
            Arc::new(ClusterMap { nodes: [(NodeId(1), node)].into(), ..ClusterMap::default() })
        };
        let committed = Instant::now() + 10 * LEASE_EXPIRY;
        let expiry = |holders: &LeaseHolders| holders.expiry(NodeId(1), committed);
        let mut holders = LeaseHolders::new(&map(false, 1));
        assert!(expiry(&holders) < Some(committed), "the node has been down for long");
        holders.observe(&map(true, 1));
        assert_eq!(expiry(&holders), Some(committed + LEASE_EXPIRY));
        holders.release(NodeId(1), 1);
        assert_eq!(expiry(&holders), None);
        holders.observe(&map(true, 2));
        assert_eq!(
            expiry(&holders),
            Some(committed + LEASE_EXPIRY),
            "the next process has a lease of its own"
        );
    }
}
