//! Runs `stria_supervisor::Supervisor`: collects its observations and executes its commands.

use stria_meta::{Command, Consensus, Snapshot};
use stria_peer::clock;
use stria_placement::{DriveName, DriveState, MapChange};
use stria_supervisor::{
    ExitReason, MonoTime, Observations, PeerTable, RaftStatus, Supervisor, SupervisorCommand,
    SupervisorConfig, SupervisorEvent, bootstrap::StartingDrive,
};
use tokio::task::JoinSet;

use crate::MemberDrive;

/// Runs the supervisor of the drive `local` until it decides that the drive must stop, and returns
/// the reason.
///
/// At each tick, the supervisor gets the cluster map, the state of Raft and the peers' heartbeats,
/// and returns commands, which this function executes. A failed command is not retried here,
/// because a later tick returns it again.
pub(super) async fn run(local: &MemberDrive, starting: &StartingDrive, phi_threshold: u8) -> ExitReason {
    let cluster = &local.cluster;
    // No PG is placed until the initial hosts have announced their drives. Until then, the
    // supervisor expects `usize::MAX` drives; the loop replaces it once the number is known.
    let mut config = SupervisorConfig {
        phi_threshold,
        initial_policy: starting.initial_policy,
        is_secondary: starting.is_secondary,
        ..SupervisorConfig::new(starting.id, usize::MAX, starting.pg_count)
    };
    let mut supervisor = Supervisor::new(config, clock::mono_now());
    let mut proposals = JoinSet::new();
    let mut propose_in_background = |command| {
        while proposals.try_join_next().is_some() {}
        let raft = cluster.raft.clone();
        proposals.spawn_local(async move { drop(raft.propose(command).await) });
    };
    let mut statuses = cluster.raft.status();
    let mut raft = statuses.borrow_and_update().clone();
    let mut is_failover_due = false;
    loop {
        if !std::mem::take(&mut is_failover_due) {
            cluster.connections.next_tick().await;
        }
        let (now, state) = (clock::mono_now(), cluster.state());
        // The status lists all drives, and rarely changes. A closed channel has Raft's failure.
        if statuses.has_changed().unwrap_or(true) {
            raft.clone_from(&statuses.borrow_and_update());
        }
        let commands = cluster.connections.with_table(|table| {
            if !state.cluster.has_mappings()
                && let Some(initial) = starting.initial_drives(table, now)
                && initial.len() != config.initial_drives
            {
                config.initial_drives = initial.len();
                supervisor = Supervisor::new(config, now);
            }
            tick(&mut supervisor, local, &state, &raft, table, now)
        });
        for command in commands {
            match command {
                SupervisorCommand::ChangeMap(change) => {
                    let is_liveness = matches!(change, MapChange::SetLivenessOfDrives(_));
                    let next = cluster.raft.propose(Command::Cluster(change)).await;
                    is_failover_due =
                        is_liveness && next.is_ok_and(|next| next.cluster.drives != state.cluster.drives);
                }
                SupervisorCommand::ChangeMembership(change) => cluster.raft.change_membership(change).await,
                SupervisorCommand::ChangeLock { name, change } => {
                    propose_in_background(Command::Lock { name, change })
                }
                SupervisorCommand::AbortBucketDeletion(id) => {
                    if let Some(bucket) = state.buckets.values().find(|bucket| bucket.bucket_id() == id) {
                        tracing::warn!(
                            bucket = bucket.name,
                            "bucket deletion timed out; reopening the bucket"
                        );
                        propose_in_background(Command::EndDeletion {
                            name: bucket.name.clone(),
                            id,
                            is_empty: false,
                        });
                    }
                }
                SupervisorCommand::TransferLeadership => cluster.raft.transfer_leadership().await,
                SupervisorCommand::Log(event) => log(&event, &state),
                SupervisorCommand::Exit(reason) => return reason,
            }
        }
    }
}

/// Gives `supervisor` the observations of the drive `local`, and returns its commands.
fn tick(
    supervisor: &mut Supervisor,
    local: &MemberDrive,
    state: &Snapshot,
    raft: &RaftStatus,
    table: &PeerTable,
    now: MonoTime,
) -> Vec<SupervisorCommand> {
    let cluster = &local.cluster;
    // Only the leader acts on the clocks, and reading them visits every peer.
    let is_leader = raft.leader == Some(cluster.drive);
    let clock_skew_ms = if is_leader { clock::skew_ms(cluster.drive, &table.peers) } else { [].into() };
    let observed = Observations {
        map: &state.cluster,
        locks: &state.locks,
        buckets: &state.states,
        raft,
        peers: &table.peers,
        clock_skew_ms: &clock_skew_ms,
        local_stats: cluster.local_stats(),
        local_pg_sizes: &cluster.stats.pg_sizes(),
        local_failed_probes: &cluster.stats.failed_probes(),
        is_serving: local.is_serving(),
        has_quorum: cluster.lease.has_quorum(),
        external_address: table.hosts.external_address,
    };
    supervisor.tick(now, &observed)
}

/// Logs a decision of the supervisor, with the names that its drives have in `state`.
fn log(event: &SupervisorEvent, state: &Snapshot) {
    /// The number of PGs or drives that one line names.
    const LISTED_MAX: usize = 8;
    match event {
        SupervisorEvent::MarkingDown { drive, reason } => {
            let DriveName { host, path } = DriveName::of(&state.cluster, *drive);
            tracing::warn!(drive_id = %drive, reason = reason.to_string(), %host, drive = %path, "marking drive down");
        }
        SupervisorEvent::ChangingSlowFlag { drive, is_slow, latency, typical_latency } => {
            let message = match is_slow {
                true => "the disk or link is much slower than those of other drives; marking the drive slow",
                false => "write latency is back to normal; clearing the drive's slow flag",
            };
            let DriveName { host, path } = DriveName::of(&state.cluster, *drive);
            tracing::info!(drive_id = %drive, %host, drive = %path, ?latency, ?typical_latency, "{message}");
        }
        SupervisorEvent::HoldingDown { drive, duration } => {
            let DriveName { host, path } = DriveName::of(&state.cluster, *drive);
            tracing::warn!(
                drive_id = %drive,
                %host,
                drive = %path,
                ?duration,
                "a stalled primary has stepped down; holding its drive down; check its network and MTU"
            );
        }
        SupervisorEvent::ReForming(pgs) => {
            tracing::warn!(
                count = pgs.len(),
                first_pgs = ?&pgs[..pgs.len().min(LISTED_MAX)],
                "placement groups have lost a majority of their replicas; re-forming them from the rest"
            );
        }
        SupervisorEvent::UnavailablePgs(pgs) if pgs.is_empty() => {
            tracing::info!("all placement groups are available again")
        }
        SupervisorEvent::UnavailablePgs(pgs) => {
            let down = state
                .cluster
                .drives
                .iter()
                .filter(|(_, drive)| !drive.is_up && drive.state != DriveState::Removed);
            let first_drives: Vec<String> =
                down.clone().take(LISTED_MAX).map(|(id, drive)| drive.name.describe(*id)).collect();
            tracing::warn!(
                count = pgs.len(),
                first_pgs = ?&pgs[..pgs.len().min(LISTED_MAX)],
                drives_down_or_starting = down.count(),
                ?first_drives,
                "placement groups have no quorum; they are neither served nor backfilled"
            );
        }
    }
}
