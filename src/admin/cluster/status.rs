//! Builds the [`ClusterStatus`] from the cluster map and the latest heartbeats.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use stria_api::{
    cluster::{ClusterStatus, NodeStatus},
    operations::FailuresTolerated,
};
use stria_base::ids::pg_in_bucket;
use stria_meta::Snapshot;
use stria_peer::clock;
use stria_placement::{
    ClusterMap, DEFAULT_WEIGHT, DomainLevel, ErasureStats, FailureDomains, Node, NodeId, NodeState,
    PgMapping, min_replicas, misplaced_pgs,
};
use stria_supervisor::{
    NodeStats, node_stats,
    redundancy::{RedundancySummary, unavailable_pgs},
    tolerance::Quorums,
};

use super::ClusterHandle;

/// Maximum number of unavailable buckets in the status.
const BUCKETS_MAX: usize = 1_000;

/// Returns the cluster map with the best available liveness information. Without a quorum the map
/// is not updated, so peers that this node cannot reach are shown as down.
pub(super) fn current_map(cluster: &ClusterHandle) -> Arc<ClusterMap> {
    let mut map = cluster.state().cluster.clone();
    if !cluster.lease.has_quorum() {
        let reachable = cluster.connections.with_table(|table| table.reachable(clock::mono_now()));
        for (id, node) in &mut Arc::make_mut(&mut map).nodes {
            node.is_up = *id == cluster.node || (node.is_up && reachable.contains(id));
        }
    }
    map
}

/// Returns the state of the cluster as this node sees it now.
#[must_use]
pub fn cluster_status(cluster: &ClusterHandle) -> ClusterStatus {
    let (map, raft, peers) = (current_map(cluster), cluster.raft_status(), cluster.connections.table().peers);
    // A partitioned node may still know a former leader.
    let leader = raft.leader.filter(|_| cluster.lease.has_quorum());
    let mut stats = node_stats(&peers, cluster.node, cluster.stats.total(), clock::mono_now());
    for (id, stats) in &mut stats {
        stats.is_full |= peers.get(id).map_or(raft.is_disk_full, |peer| peer.heartbeat.is_metadata_full);
    }
    let mut status = summarize(&map, &stats, leader);
    let skew_ms = clock::skew_ms(cluster.node, &peers);
    for node in &mut status.nodes {
        node.clock_offset_seconds = skew_ms.get(&NodeId(node.node)).map(|ms| *ms as f64 / 1e3);
    }
    ClusterStatus {
        reported_by: cluster.node.0,
        voters: raft.voters.iter().map(|id| id.0).collect(),
        unavailable_buckets: buckets_using(&cluster.state(), &status),
        failures_tolerated: failures_tolerated(&map, &raft.voters, &stats),
        ..status
    }
}

/// Returns the failures that the cluster survives: of drives, of hosts, and of its failure domains
/// if those are larger. Only the nodes in `stats` count as working.
pub(super) fn failures_tolerated(
    map: &ClusterMap,
    voters: &BTreeSet<NodeId>,
    stats: &BTreeMap<NodeId, NodeStats>,
) -> Vec<FailuresTolerated> {
    let quorums = Quorums::new(map, voters, stats);
    let larger = Some(FailureDomains::of(map).level()).filter(|level| *level < DomainLevel::Host);
    let of_level = |level| {
        let tolerance = quorums.tolerance(&FailureDomains::at(map, level));
        let domain = if level == DomainLevel::Node { "drive".to_owned() } else { level.to_string() };
        FailuresTolerated { domain, service: tolerance.service, data: tolerance.data }
    };
    [DomainLevel::Node, DomainLevel::Host].into_iter().chain(larger).map(of_level).collect()
}

/// Returns the names of the buckets that use an unavailable PG, at most [`BUCKETS_MAX`].
fn buckets_using(state: &Snapshot, status: &ClusterStatus) -> Vec<String> {
    let unavailable: BTreeSet<u16> = status.unavailable_pgs.iter().copied().collect();
    if unavailable.is_empty() {
        return Vec::new();
    }
    let affected = state.buckets.values().filter(|bucket| {
        (0..bucket.pgs)
            .any(|nth| unavailable.contains(&pg_in_bucket(bucket.bucket_id(), nth, status.pgs as u16).0))
    });
    affected.map(|bucket| bucket.name.clone()).take(BUCKETS_MAX).collect()
}

fn count_pgs(map: &ClusterMap, predicate: impl Fn(&PgMapping) -> bool) -> usize {
    map.pgs.iter().filter(|mapping| predicate(mapping)).count()
}

/// Computes the parts of the status that depend only on the map and the nodes' statistics.
pub(crate) fn summarize(
    map: &ClusterMap,
    stats: &BTreeMap<NodeId, NodeStats>,
    leader: Option<NodeId>,
) -> ClusterStatus {
    let members = map.nodes.iter().filter(|(_, node)| node.state != NodeState::Removed);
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
        replicas_corrupt: redundancy.corrupt_replicas,
        unavailable_pgs,
        nodes: nodes.collect(),
        settings: Some(map.into()),
        erasure: (&ErasureStats::sum(stats.values().map(|stats| &stats.erasure))).into(),
        pgs_unevacuated: map.unevacuated_pgs(),
        ..ClusterStatus::default()
    }
}

fn node_status(map: &ClusterMap, id: NodeId, node: &Node, stats: Option<&NodeStats>) -> NodeStatus {
    let learner_pgs = count_pgs(map, |mapping| mapping.learners.contains(&id)) as u64;
    NodeStatus {
        node: id.0,
        address: node.address.clone(),
        state: node.state.into(),
        is_up: node.is_up,
        is_slow: node.is_slow,
        is_full: stats.is_some_and(|stats| stats.is_full) && node.state != NodeState::Witness,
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
