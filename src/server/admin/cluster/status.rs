//! Builds the [`ClusterStatus`] from the cluster map and the latest heartbeats.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use stria_api::{cluster::ClusterStatus, operations::FailuresTolerated, summary::summarize};
use stria_meta::recovery::buckets_using;
use stria_peer::clock;
use stria_placement::{
    ClusterMap, DRIVE_ID_STRIDE, DomainLevel, DriveId, DriveState, FailureDomains, HostId,
};
use stria_supervisor::{DriveStats, drive_stats, tolerance::Quorums};

use super::{ClusterHandle, hardware::count_shared_hardware, progress::remaining_pgs};

/// Returns the cluster map with the best available liveness information. A drive of this host that
/// does not run is down before the leader says so. Without a quorum the map is not updated, so
/// peers that this drive cannot reach and hung drives are shown as down too.
pub(crate) fn current_map(cluster: &ClusterHandle) -> Arc<ClusterMap> {
    let mut map = cluster.state().cluster.clone();
    if cluster.lease.has_quorum() {
        let reachable = cluster.connections.with_table(|table| table.reachable(clock::mono_now()));
        let host = HostId(cluster.drive.0 % DRIVE_ID_STRIDE);
        let is_absent = |id: &DriveId| id.belongs_to(host) && *id != cluster.drive && !reachable.contains(id);
        let up = map.drives.iter().filter(|(_, drive)| drive.is_up && drive.state != DriveState::Removed);
        for id in Vec::from_iter(up.map(|(id, _)| *id).filter(is_absent)) {
            Arc::make_mut(&mut map).drives.entry(id).and_modify(|drive| drive.is_up = false);
        }
    } else {
        let peers = cluster.connections.table().peers;
        let stats = drive_stats(&peers, cluster.drive, cluster.local_stats(), clock::mono_now());
        for (id, drive) in &mut Arc::make_mut(&mut map).drives {
            let works = stats.get(id).is_some_and(|stats| !stats.is_drive_hung());
            drive.is_up = works && (drive.is_up || *id == cluster.drive);
        }
    }
    map
}

/// Returns the state of the cluster as this host sees it now.
#[must_use]
pub fn cluster_status(cluster: &ClusterHandle) -> ClusterStatus {
    let (map, raft, peers) = (current_map(cluster), cluster.raft_status(), cluster.connections.table().peers);
    // A partitioned host may still know a former leader.
    let leader = raft.leader.filter(|_| cluster.lease.has_quorum());
    let mut stats = drive_stats(&peers, cluster.drive, cluster.stats.total(), clock::mono_now());
    // Without a quorum, the primaries do not learn of failures.
    let count_up = |map: &ClusterMap| map.storage_drives().filter(|(_, drive)| drive.is_up).count();
    let unnoticed = count_up(&cluster.state().cluster).saturating_sub(count_up(&map));
    for (id, stats) in &mut stats {
        stats.erasure.assume_failures(if leader.is_none() { unnoticed } else { 0 });
        stats.is_full |= peers.get(id).map_or(raft.is_disk_full, |peer| peer.heartbeat.is_metadata_full);
    }
    let mut status = summarize(&map, &stats, leader);
    let skew_ms = clock::skew_ms(cluster.drive, &peers);
    for drive in &mut status.drives {
        drive.clock_offset_seconds = skew_ms.get(&DriveId(drive.drive_id)).map(|ms| *ms as f64 / 1e3);
    }
    let pgs_to_backfill = remaining_pgs(status.pgs_misplaced, &stats);
    let meter = *cluster.recovery.borrow();
    let seconds_left = meter.seconds_left(pgs_to_backfill).filter(|_| !map.are_moves_paused());
    let shared_hardware = cluster.hardware.shared(&map);
    let mut failures_tolerated = failures_tolerated(&map, &raft.voters, &stats);
    count_shared_hardware(&mut failures_tolerated, &shared_hardware);
    let progress = cluster.raft.progress();
    ClusterStatus {
        raft_term: progress.term,
        raft_commit_index: progress.commit_index,
        hold: map.hold.map(super::hold::describe),
        pgs_to_backfill,
        recovery_percent: meter.percent(pgs_to_backfill),
        recovery_eta_seconds: seconds_left.map(|all| all.max(status.backfill_eta_seconds.unwrap_or(0))),
        rebalance_bytes_per_second: map.policy.rebalance_bytes_per_s.or(cluster.rebalance_bytes_per_s),
        reported_by: cluster.drive.0,
        voters: raft.voters.iter().map(|id| id.0).collect(),
        unavailable_buckets: buckets_using(&cluster.state(), status.unavailable_pgs.iter().copied()),
        failures_tolerated,
        shared_hardware,
        usable_bytes: if cluster.lease.is_read_only() { 0 } else { status.usable_bytes },
        is_read_only: cluster.lease.is_read_only(),
        serves_stale_reads: cluster.lease.read_only().is_on(),
        ..status
    }
}

/// Returns the failures that the cluster survives: of drives, of hosts, and of its failure domains
/// if those are larger. Only the drives in `stats` count as working.
pub(super) fn failures_tolerated(
    map: &ClusterMap,
    voters: &BTreeSet<DriveId>,
    stats: &BTreeMap<DriveId, DriveStats>,
) -> Vec<FailuresTolerated> {
    let quorums = Quorums::new(map, voters, stats);
    let larger = Some(FailureDomains::of(map).level()).filter(|level| *level < DomainLevel::Host);
    let of_level = |level| {
        let tolerance = quorums.tolerance(&FailureDomains::at(map, level));
        let domain = level.to_string();
        FailuresTolerated { domain, service: tolerance.service, data: tolerance.data }
    };
    [DomainLevel::Drive, DomainLevel::Host].into_iter().chain(larger).map(of_level).collect()
}
