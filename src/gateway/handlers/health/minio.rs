//! MinIO's cluster-wide health checks, which `mc ready` uses.
//!
//! They add the state of the cluster map to the host's own health. Runs on the accepting core.

use stria_http::{Head, Query};

use crate::context::map_health::MapHealth;

/// Returns whether `path` asks about the whole cluster.
pub fn is_cluster_check(path: &[u8]) -> bool {
    matches!(path, b"/minio/health/cluster" | b"/minio/health/cluster/read")
}

/// Returns the status and reason with which a cluster check fails on a healthy host, if it does.
///
/// With `maintenance=true` the check asks whether this host can be stopped, and fails with 412 as
/// in MinIO.
pub fn cluster_failure(health: MapHealth, head: &Head) -> Option<(u16, &'static str)> {
    if !is_cluster_check(head.path()) {
        return None;
    }
    if !health.is_available {
        return Some((503, "placement groups unavailable"));
    }
    let is_about_writes = head.path() == b"/minio/health/cluster";
    if is_about_writes && !health.has_min_copies {
        return Some((503, "too few copies for new data"));
    }
    let is_maintenance = Query::new(head.query()).get_raw("maintenance") == Some(b"true");
    (is_maintenance && !health.can_stop_host).then_some((412, "stopping this host would lose availability"))
}
