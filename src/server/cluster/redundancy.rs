//! Counts the replicas that are usable now, for status, metrics and the leader's log.
//!
//! A replica is usable if its node is up, it has caught up, and it has no known corruption. The
//! cluster map tells the first for each PG. Heartbeats carry the other two as counts per node.

use std::collections::BTreeMap;

use stria_placement::{ClusterMap, NodeId, NodeState, PgMapping, min_replicas, target_replicas};

use super::figures::Condition;

/// The redundancy of a cluster at one moment.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Redundancy {
    /// Replicas that should be usable and are not.
    pub(super) missing_replicas: u64,
    /// Those of them that have known corruption.
    pub(super) corrupt_replicas: u64,
    /// PGs with fewer usable replicas than they should have. A lower bound while replicas are
    /// corrupt, because heartbeats do not say which ones.
    pub(super) degraded_pgs: u64,
}

impl Redundancy {
    pub(super) fn of(map: &ClusterMap, conditions: &BTreeMap<NodeId, Condition>) -> Self {
        // A node that is to leave stays as long as it is needed.
        let storing =
            map.nodes.values().filter(|node| !matches!(node.state, NodeState::Witness | NodeState::Removed));
        let wanted = target_replicas(map).max(min_replicas(map).min(storing.count()));
        let shortfalls =
            map.pgs.iter().map(|entry| wanted.saturating_sub(map.count_up(&entry.last_acting)) as u64);
        // The replicas of nodes that are down have been counted already.
        let live = conditions.iter().filter(|(id, _)| map.count_up(&[**id]) == 1).map(|(_, it)| it);
        let corrupt = live.clone().map(|condition| condition.corrupt);
        let behind: u64 = live.clone().map(|condition| condition.behind).sum();
        // A replica that is backfilled is usually also short in the map, or reported by its primary.
        let backfilling: u64 = live.map(|condition| condition.copying).sum();
        let incomplete = backfilling.max(shortfalls.clone().sum::<u64>() + behind);
        let short_pgs = shortfalls.filter(|missing| *missing > 0).count() as u64;
        Self {
            missing_replicas: incomplete + corrupt.clone().sum::<u64>(),
            corrupt_replicas: corrupt.clone().sum(),
            degraded_pgs: corrupt.fold(short_pgs, u64::max),
        }
    }
}

/// The PGs that cannot be served now, in ascending order.
pub(super) fn unavailable_pgs(map: &ClusterMap) -> Vec<u16> {
    let is_served = |entry: &PgMapping| map.count_up(&[entry.primary]) == 1 && map.has_quorum(entry);
    (0..).zip(&map.pgs).filter(|(_, entry)| !is_served(entry)).map(|(pg, _)| pg).collect()
}

/// Logs changes of the set of unavailable PGs.
#[derive(Default)]
pub(super) struct AvailabilityLog(Vec<u16>);

impl AvailabilityLog {
    /// `is_calm` says that no node has come or gone for a while: failovers are not logged.
    pub(super) fn update(&mut self, map: &ClusterMap, is_calm: bool) {
        if !is_calm {
            return;
        }
        let pgs = unavailable_pgs(map);
        if pgs.is_empty() && !self.0.is_empty() {
            tracing::info!("all placement groups are available again");
        } else if pgs != self.0 {
            let down = map.nodes.iter().filter(|(_, node)| !node.is_up && node.state != NodeState::Removed);
            tracing::warn!(
                count = pgs.len(),
                nodes_down = ?down.map(|(id, _)| id.0).collect::<Vec<_>>(),
                ?pgs,
                "placement groups have no quorum; they are neither served nor backfilled"
            );
        }
        self.0 = pgs;
    }
}
