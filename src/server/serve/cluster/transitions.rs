//! Logs every change of a drive's state, of the Raft membership and of the Raft leader.
//!
//! Each host derives these events from its own copy of the replicated state, so any host's log
//! shows the history of the whole cluster. The reason why a drive was marked down appears only in
//! the leader's log. A change that is reverted before this task runs may be missed. The steps of
//! a cluster's creation are summarized in one line.

use std::{collections::BTreeSet, sync::Arc};

use stria_api::{cluster::DriveRole, operations::ClusterSettings};
use stria_meta::Consensus;
use stria_placement::{
    ClusterMap, Drive, DriveId, DriveName, DriveSpace, DriveState, HostExclusion, SyncState,
};
use stria_supervisor::RaftStatus;
use tokio::sync::Mutex;
use tracing::{Level, field::display, info, warn};

use crate::admin::cluster::ClusterHandle;

/// Logs an event about a drive, with its id, host and path before any other fields.
macro_rules! log_drive {
    ($level:ident, $id:expr, $name:expr, $($rest:tt)+) => {
        tracing::event!(Level::$level, drive_id = $id.0, host = %$name.host, drive = %$name.path, $($rest)+)
    };
}

/// Logs transitions until Raft stops, once no other drive of the host holds `logger`.
pub(super) async fn log_transitions(cluster: ClusterHandle, logger: Arc<Mutex<()>>) {
    let _logger = logger.lock().await;
    let (mut states, mut statuses) = (cluster.raft.snapshots(), cluster.raft.status());
    let (mut map, mut raft) = (states.borrow().cluster.clone(), statuses.borrow().clone());
    loop {
        tokio::select! {
            Ok(()) = states.changed() => {
                let next = states.borrow_and_update().cluster.clone();
                log_map_changes(&map, &next);
                map = next;
            }
            Ok(()) = statuses.changed() => {
                let next = statuses.borrow_and_update().clone();
                log_raft_changes(&map, &raft, &next);
                raft = next;
            }
            else => return,
        }
    }
}

fn log_map_changes(before: &ClusterMap, after: &ClusterMap) {
    if !before.has_mappings() {
        if after.has_mappings() {
            let drives = after.drives.values().filter(|drive| drive.state != DriveState::Removed).count();
            info!(drives, pgs = after.pgs.len(), "the cluster is formed");
        }
        return;
    }
    for (id, drive) in &after.drives {
        match before.drives.get(id) {
            Some(previous) => log_drive_changes(*id, previous, drive),
            None => {
                log_drive!(INFO, id, drive.name, address = %drive.address, state = %DriveRole::from(drive.state), "drive added")
            }
        }
        match after.sync.state(*id) {
            state if state == before.sync.state(*id) => {}
            SyncState::InSync => log_drive!(INFO, id, drive.name, "drive is in sync"),
            SyncState::Rejoining => log_drive!(INFO, id, drive.name, "drive is rejoining"),
            // The failure of a drive that is down has been logged already.
            SyncState::OutOfSync if !drive.is_up => {}
            SyncState::OutOfSync => {
                log_drive!(WARN, id, drive.name, "drive is out of sync; writes no longer wait for it")
            }
        }
    }
    log_exclusion_changes(before, after);
    if before.rebalance_paused != after.rebalance_paused {
        info!(paused = after.rebalance_paused, "rebalancing setting changed");
    }
    match after.hold {
        hold if hold == before.hold => {}
        Some(hold) => info!(hold.id, hold.until_ms, hold.pauses_writes, "cluster is on hold"),
        None => info!("hold has ended"),
    }
    let (active, required) = (after.version.active, after.version.required);
    if (before.version.active, before.version.required) != (active, required) {
        info!(active, required, "cluster protocol version changed");
    }
    if before.policy != after.policy {
        let settings = ClusterSettings::from(after);
        info!(
            replicas = settings.replicas,
            erasure = %settings.erasure,
            erasure_profile = settings.erasure_profile,
            ec_threshold_bytes = settings.ec_threshold_bytes,
            rebalance_bytes_per_second = settings.rebalance_bytes_per_second,
            placement = %settings.placement,
            "storage policy changed"
        );
    }
}

fn log_exclusion_changes(before: &ClusterMap, after: &ClusterMap) {
    let (old, new) = (HostExclusion::of(before), HostExclusion::of(after));
    let describe = |drive: &Drive| format!("{} ({})", drive.name.host, drive.address);
    let excluded_host =
        |map: &ClusterMap| map.drives.values().find(|drive| drive.is_excluded()).map(describe);
    if old.as_ref().is_some_and(|old| !HostExclusion::applies_to(after, old.process)) {
        info!(host = excluded_host(before), "host is no longer excluded");
    }
    if let Some(new) = new.filter(|new| old.as_ref() != Some(new)) {
        let far_ends = new.broken_links.iter().filter_map(|id| after.drives.get(id));
        warn!(
            host = excluded_host(after),
            broken_links_to = ?Vec::from_iter(far_ends.map(describe)),
            "host is excluded, and fails its health check until its links work again; check the firewall and the MTU between these hosts"
        );
    }
}

fn log_drive_changes(drive: DriveId, before: &Drive, after: &Drive) {
    let (incarnation, name) = (after.incarnation, &after.name);
    if before.incarnation != incarnation || before.address != after.address {
        log_drive!(INFO, drive, name, incarnation, address = %after.address, "drive registered");
    }
    match (before.is_up, after.is_up) {
        (false, true) => log_drive!(INFO, drive, name, incarnation, "drive is up"),
        // A drive registers as down, and is marked up once it serves.
        (true, false) if before.incarnation != incarnation => {}
        (true, false) if after.is_stopping => {
            log_drive!(INFO, drive, name, incarnation, "drive is shutting down")
        }
        (true, false) => log_drive!(WARN, drive, name, incarnation, "drive is down"),
        (false, false) if before.is_stopping && !after.is_stopping => {
            log_drive!(INFO, drive, name, "drive has shut down")
        }
        _ => {}
    }
    if before.state != after.state {
        log_drive!(INFO, drive, name, from = %DriveRole::from(before.state), to = %DriveRole::from(after.state), "drive state changed");
    }
    match (before.is_slow, after.is_slow) {
        (false, true) => log_drive!(WARN, drive, name, "drive is slow; moving its primaries"),
        (true, false) => log_drive!(INFO, drive, name, "drive is no longer slow"),
        _ => {}
    }
    let DriveSpace { fullness, is_bypassed, weight_cut_percent } = after.space;
    if fullness > before.space.fullness || is_bypassed && !before.space.is_bypassed {
        log_drive!(
            WARN,
            drive,
            name,
            %fullness,
            is_bypassed,
            weight_cut_percent,
            "drive is running out of space"
        );
    } else if before.space != after.space {
        log_drive!(INFO, drive, name, %fullness, is_bypassed, weight_cut_percent, "drive's space state changed");
    }
    match (before.has_wrong_clock, after.has_wrong_clock) {
        (false, true) => {
            log_drive!(WARN, drive, name, "drive's host has a wrong clock; moving its primaries")
        }
        (true, false) => log_drive!(INFO, drive, name, "drive's host has a correct clock again"),
        _ => {}
    }
}

fn log_raft_changes(map: &ClusterMap, before: &RaftStatus, after: &RaftStatus) {
    if map.has_mappings() && (&before.voters, &before.learners) != (&after.voters, &after.learners) {
        let names = |drives: &BTreeSet<DriveId>| {
            Vec::from_iter(drives.iter().map(|id| DriveName::of(map, *id).describe(*id)))
        };
        info!(voters = ?names(&after.voters), learners = ?names(&after.learners), "Raft membership changed");
    }
    let log_leader = |leader: DriveId, event: &str| {
        // A drive may lead before it has registered its name.
        let name = Some(DriveName::of(map, leader)).filter(|name| !name.is_empty());
        let host = name.as_ref().map(|name| display(&name.host));
        let drive = name.as_ref().map(|name| display(&name.path));
        info!(drive_id = %leader, host, drive, "{event}");
    };
    match (before.leader, after.leader) {
        (previous, Some(leader)) if previous != after.leader => log_leader(leader, "Raft leader elected"),
        (Some(previous), None) => log_leader(previous, "Raft leader lost"),
        _ => {}
    }
}
