//! MinIO's cluster-wide health checks, which `mc ready` uses.
//!
//! They add the state of the cluster map to the host's own health. Runs on the accepting core.

use stria_http::{Head, Query};
use stria_placement::{ClusterMap, DriveId, DriveState, HostId, is_up_and_in_sync, min_replicas, quorum};

/// Returns whether `path` asks about the whole cluster.
pub fn is_cluster_check(path: &[u8]) -> bool {
    matches!(path, b"/minio/health/cluster" | b"/minio/health/cluster/read")
}

/// Returns the status and reason with which a cluster check fails on a healthy host, if it does.
///
/// With `maintenance=true` the check asks whether this host can be stopped, and fails with 412 as
/// in MinIO. That is safe only if all drives are up and in sync, no PG lacks a replica, and the
/// drives of the host `local` are not needed for a quorum or for the minimum of copies.
pub fn cluster_failure(map: &ClusterMap, local: Option<HostId>, head: &Head) -> Option<(u16, &'static str)> {
    if !is_cluster_check(head.path()) {
        return None;
    }
    if !map.pgs.iter().all(|pg| pg.is_available(map)) {
        return Some((503, "placement groups unavailable"));
    }
    let is_about_writes = head.path() == b"/minio/health/cluster";
    if is_about_writes && map.redundancy().pgs_below_min_copies() > 0 {
        return Some((503, "too few copies for new data"));
    }
    let can_stop = || {
        !map.drives.is_empty()
            && !map.is_pair()
            && map
                .drives
                .iter()
                .all(|(id, drive)| is_up_and_in_sync(map, *id) || drive.state == DriveState::Removed)
            && map.pgs.iter().all(|pg| pg.last_acting.len() >= min_replicas(map).max(2))
            && map.redundancy().pgs_below_min_copies_without(|id| Some(id.host()) == local) == 0
            && !local.is_some_and(|host| host_holds_a_quorum(map, host.first_drive()))
    };
    let is_maintenance = Query::new(head.query()).get_raw("maintenance") == Some(b"true");
    (is_maintenance && !can_stop()).then_some((412, "stopping this host would lose availability"))
}

/// Whether the host of `drive` has several replicas of a PG, and the other hosts have no quorum.
fn host_holds_a_quorum(map: &ClusterMap, drive: DriveId) -> bool {
    let host_of = |id: &DriveId| map.drives.get(id).map(|drive| &drive.location.host);
    let Some(host) = host_of(&drive).filter(|host| !host.is_empty()) else { return false };
    map.pgs.iter().any(|pg| {
        let local = pg.acting.iter().filter(|id| host_of(id) == Some(host)).count();
        local > 1 && pg.acting.len() - local < quorum::write(pg.acting.len())
    })
}
