//! Builds the [`ClusterStatus`] from the cluster map and the latest heartbeats.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use stria_api::{cluster::ClusterStatus, operations::FailuresTolerated, summary::summarize};
use stria_meta::recovery::buckets_using;
use stria_peer::clock;
use stria_placement::{ClusterMap, DomainLevel, FailureDomains, NodeId};
use stria_supervisor::{NodeStats, node_stats, tolerance::Quorums};

use super::ClusterHandle;

/// Returns the cluster map with the best available liveness information. Without a quorum the map
/// is not updated, so peers that this node cannot reach and hung drives are shown as down.
pub(crate) fn current_map(cluster: &ClusterHandle) -> Arc<ClusterMap> {
    let mut map = cluster.state().cluster.clone();
    if !cluster.lease.has_quorum() {
        let peers = cluster.connections.table().peers;
        let stats = node_stats(&peers, cluster.node, cluster.local_stats(), clock::mono_now());
        for (id, node) in &mut Arc::make_mut(&mut map).nodes {
            let works = stats.get(id).is_some_and(|stats| !stats.is_drive_hung());
            node.is_up = works && (node.is_up || *id == cluster.node);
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
        unavailable_buckets: buckets_using(&cluster.state(), status.unavailable_pgs.iter().copied()),
        failures_tolerated: failures_tolerated(&map, &raft.voters, &stats),
        is_read_only: cluster.lease.is_read_only(),
        serves_stale_reads: cluster.lease.read_only().is_on(),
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
