//! Derives a [`ClusterStatus`] from the cluster map.

use std::collections::BTreeMap;

use stria_base::space::FULL_PERCENT;
use stria_placement::{
    ClusterMap, DEFAULT_WEIGHT, ErasureStats, Node, NodeId, NodeState, PgMapping, min_replicas, misplaced_pgs,
};
use stria_supervisor::{
    NodeStats,
    redundancy::{RedundancySummary, unavailable_pgs},
};

use crate::cluster::{ClusterStatus, NodeStatus};

/// Computes the parts of the status that depend only on the map and the nodes' statistics.
#[must_use]
pub fn summarize(
    map: &ClusterMap,
    stats: &BTreeMap<NodeId, NodeStats>,
    leader: Option<NodeId>,
) -> ClusterStatus {
    let members = map.nodes.iter().filter(|(_, node)| node.state != NodeState::Removed);
    let are_all_in_sync = members.clone().all(|(id, _)| map.sync.is_in_sync(*id));
    let lag_records = stats.values().map(|stats| stats.lag_records).sum();
    let nodes = members.map(|(id, node)| NodeStatus {
        is_leader: leader == Some(*id),
        ..node_status(map, *id, node, stats.get(id))
    });
    let (redundancy, unavailable_pgs) = (RedundancySummary::of(map, stats), unavailable_pgs(map));
    ClusterStatus {
        leader: leader.map(|leader| leader.0),
        is_rebalance_paused: map.rebalance_paused,
        min_replicas: min_replicas(map),
        pgs: map.pgs.len(),
        pgs_moving: count_pgs(map, |mapping| {
            !mapping.learners.is_empty() || mapping.transfer_target.is_some()
        }),
        pgs_misplaced: misplaced_pgs(map),
        pgs_degraded: redundancy.degraded_pgs,
        pgs_unavailable: unavailable_pgs.len(),
        pgs_frozen: map
            .recovered
            .values()
            .filter(|phase| **phase == stria_placement::RecoveryPhase::Frozen)
            .count(),
        replicas_missing: redundancy.missing_replicas,
        records_at_risk: if are_all_in_sync { 0 } else { lag_records },
        replicas_corrupt: redundancy.corrupt_replicas,
        unavailable_pgs,
        nodes: nodes.collect(),
        settings: map.into(),
        erasure: (&ErasureStats::sum(stats.values().map(|stats| &stats.erasure))).into(),
        pgs_unevacuated: map.unevacuated_pgs(),
        usable_bytes: stria_supervisor::space::usable_bytes(map, stats),
        ..ClusterStatus::default()
    }
}

fn node_status(map: &ClusterMap, id: NodeId, node: &Node, stats: Option<&NodeStats>) -> NodeStatus {
    let learner_pgs = count_pgs(map, |mapping| mapping.learners.contains(&id)) as u64;
    let is_full = stats.is_some_and(|stats| stats.is_full) && node.state != NodeState::Witness;
    // The fullest shard decides, and it may refuse data although pieces of its segments are free.
    let percent_min = if is_full { FULL_PERCENT } else { 0 };
    NodeStatus {
        node: id.0,
        name: node.name.clone(),
        address: node.address.clone(),
        state: node.state.into(),
        is_up: node.is_up,
        sync: map.sync.state(id),
        is_slow: node.is_slow,
        is_full,
        fullness: node.space.fullness,
        is_bypassed: node.space.is_bypassed,
        weight_cut_percent: node.space.weight_cut_percent,
        used_percent: stats
            .filter(|stats| stats.space.is_some())
            .map(|stats| stats.used_percent.max(percent_min)),
        available_bytes: stats.and_then(|stats| stats.space).map(|space| space.available_bytes),
        has_wrong_clock: node.has_wrong_clock,
        cores: node.cores,
        incarnation: node.incarnation,
        zone: node.zone.clone(),
        location: node.location.clone(),
        weight: if node.weight == 0 { DEFAULT_WEIGHT } else { node.weight },
        pgs: count_pgs(map, |mapping| mapping.last_acting.contains(&id)),
        primary_pgs: count_pgs(map, |mapping| mapping.epoch > 0 && mapping.primary == id),
        pgs_backfilling: stats.map_or(0, |stats| stats.pgs_backfilling).max(learner_pgs),
        corrupt_replicas: stats.map(|stats| stats.corrupt_replicas),
        lag_records: stats.map(|stats| stats.lag_records),
        used_bytes: stats.map(|stats| stats.used_bytes),
        flush_ms: stats.and_then(|stats| stats.flush_us).map(|micros| (micros as f64 / 100.0).round() / 10.0),
        erasure: stats.map(|stats| (&stats.erasure).into()),
        ..NodeStatus::default()
    }
}

fn count_pgs(map: &ClusterMap, predicate: impl Fn(&PgMapping) -> bool) -> usize {
    map.pgs.iter().filter(|mapping| predicate(mapping)).count()
}
