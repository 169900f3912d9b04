//! MinIO's cluster-wide health checks, which `mc ready` uses.
//!
//! They add the state of the cluster map to the node's own health. Runs on the accepting core.

use stria_http::{Head, Query};
use stria_placement::{ClusterMap, NodeState, min_replicas};

/// Returns whether `path` asks about the whole cluster. Reads and writes need the same quorum here.
pub fn is_cluster_check(path: &[u8]) -> bool {
    matches!(path, b"/minio/health/cluster" | b"/minio/health/cluster/read")
}

/// Returns the status and reason with which a cluster check fails on a healthy node, if it does.
///
/// With `maintenance=true` the check asks whether this node can be stopped, and fails with 412 as
/// in MinIO. That is safe only if no other node is down and no PG lacks a replica.
pub fn cluster_failure(map: &ClusterMap, head: &Head) -> Option<(u16, &'static str)> {
    if !is_cluster_check(head.path()) {
        return None;
    }
    if !map.pgs.iter().all(|pg| map.count_up_nodes(&[pg.primary]) == 1 && map.has_quorum(pg)) {
        return Some((503, "placement groups unavailable"));
    }
    let can_lose_a_node = || {
        !map.nodes.is_empty()
            && map.nodes.values().all(|node| node.is_up || node.state == NodeState::Removed)
            && map.pgs.iter().all(|pg| pg.last_acting.len() >= min_replicas(map).max(2))
    };
    let is_maintenance = Query::new(head.query()).get_raw("maintenance") == Some(b"true");
    (is_maintenance && !can_lose_a_node()).then_some((412, "stopping this node would lose availability"))
}
