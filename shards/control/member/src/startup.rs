//! The steps by which a drive enters its cluster at every start, before it serves requests.
//!
//! 1. Become a Raft member. A drive without a Raft log follows `stria_supervisor::bootstrap`.
//! 2. If the metadata store was lost, wait until Raft has recovered it from the other drives.
//! 3. Register this incarnation and its address in the cluster map, together with its siblings.
//!    A new drive first waits for the end of a hold.
//! 4. Wait until the cluster time is known.
//! 5. Wait until the leader has created the initial PG mappings. The leader first adds the initial
//!    drives that do not vote as learners, so that they can register.
//!
//! Each step waits indefinitely for other drives, and periodically logs what it is waiting for.
//! Runs on the thread of the drive.

use std::{net::SocketAddr, time::Duration};

use stria_meta::{Command, Consensus, ControlError, MetaError};
use stria_peer::clock::{self, mono_now};
use stria_placement::{
    ClusterGeneration, ClusterMap, Drive, DriveId, DriveName, MapChange, MapError, RaftPosition, VERSION_MIN,
    VersionChange,
};
use stria_supervisor::{
    MembershipChange,
    bootstrap::{BootstrapError, BootstrapStep, PEER_WAIT, StartingDrive},
    reachable_peers,
};
use tokio::time::{Instant, sleep};

use crate::{MemberDrive, MemberHandle};

/// Time between two checks of a condition that the drive is waiting for.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time between two log messages about such a condition.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// The longest wait for a sibling to register this drive, because that sibling may hang.
const SIBLING_TIMEOUT: Duration = Duration::from_secs(2);

/// Paces the polling loops and rate-limits their log messages.
struct Poller {
    logged_at: Instant,
}

impl Poller {
    /// Sleeps until the next poll. Calls `log` first if a message is due.
    async fn wait(&mut self, log: impl FnOnce()) {
        if self.logged_at.elapsed() >= LOG_INTERVAL {
            self.logged_at = Instant::now();
            log();
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The metadata with which a drive has started.
#[derive(Clone, Copy)]
struct StoredMetadata {
    generation: ClusterGeneration,
    applied: RaftPosition,
}

/// Checks the drive's data directory against what its peers have recorded about it. Never
/// returns if the metadata was rolled back: Raft makes the drive fail once a leader can replace it.
async fn check_peers(
    starting: &StartingDrive,
    cluster: &MemberHandle,
    stored: Option<StoredMetadata>,
    poller: &mut Poller,
) -> Result<(), BootstrapError> {
    let table = cluster.connections.table();
    starting.check_identity(&table)?;
    if stored.is_some_and(|stored| starting.is_rolled_back(&table, stored.generation, stored.applied)) {
        cluster.raft.report_rollback().await;
        loop {
            poller.wait(log_pending_recovery).await;
        }
    }
    Ok(())
}

/// Performs all steps, and returns when the drive may start its shards.
///
/// # Errors
/// If the drive conflicts with its peers or with the cluster map.
pub async fn join(starting: &StartingDrive, local: &MemberDrive) -> Result<(), BootstrapError> {
    let (cluster, mut poller) = (&local.cluster, Poller { logged_at: Instant::now() });
    let raft = cluster.raft_status();
    let stored = (raft.has_cluster() && !raft.is_recovering).then(|| StoredMetadata {
        generation: cluster.state().cluster.generation,
        applied: cluster.raft.applied(),
    });
    become_raft_member(starting, local, stored, &mut poller).await?;
    while cluster.raft_status().is_recovering {
        poller.wait(log_pending_recovery).await;
    }
    register(starting, local, stored, &mut poller).await?;
    while !clock::is_known() {
        poller
            .wait(|| {
                tracing::warn!(
                    "waiting for the clocks of a majority of the hosts to agree; start the missing hosts, and \
                     synchronize all with NTP. If they are lost, run `stria cluster read-only on` on each survivor"
                )
            })
            .await;
    }
    while !cluster.state().cluster.has_mappings() {
        let raft = cluster.raft_status();
        let learners =
            cluster.connections.with_table(|table| starting.missing_learners(table, &raft, mono_now()));
        if !learners.is_empty() {
            cluster.raft.change_membership(MembershipChange::AddLearners(learners)).await;
        }
        poller
            .wait(|| {
                let map = cluster.state().cluster.clone();
                let registered =
                    Vec::from_iter(map.drives.iter().map(|(id, drive)| drive.name.describe(*id)));
                tracing::warn!(
                    ?registered,
                    "waiting for all initial drives to register; check the logs of the others"
                )
            })
            .await;
    }
    match cluster.state().cluster.pgs.len() {
        theirs if theirs == usize::from(starting.pg_count) => Ok(()),
        theirs => {
            Err(BootstrapError::PgCountMismatch { drive: starting.id, theirs, ours: starting.pg_count })
        }
    }
}

/// Returns once the operator has enabled reads without a quorum, if the drive has stored a map in
/// which it has served.
pub async fn wait_for_read_only_mode(cluster: &MemberHandle) {
    let has_served = || {
        let map = cluster.state().cluster.clone();
        map.has_mappings() && map.drives.contains_key(&cluster.drive) && !cluster.raft_status().is_recovering
    };
    while !(cluster.lease.read_only().is_on() && has_served()) {
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits for the members that start at the same time, until none has appeared for [`PEER_WAIT`].
async fn wait_for_members(starting: &StartingDrive, cluster: &MemberHandle) {
    let map = cluster.state().cluster.clone();
    let mut fewest_silent = usize::MAX;
    let mut deadline = Instant::now();
    loop {
        let silent = cluster.connections.with_table(|table| starting.count_silent_members(table, &map));
        if silent < fewest_silent {
            fewest_silent = silent;
            deadline = Instant::now() + PEER_WAIT;
        }
        if silent == 0 || Instant::now() >= deadline {
            return;
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn become_raft_member(
    starting: &StartingDrive,
    local: &MemberDrive,
    stored: Option<StoredMetadata>,
    poller: &mut Poller,
) -> Result<(), BootstrapError> {
    let cluster = &local.cluster;
    while starting.awaits_first_heartbeat(
        &cluster.connections.table(),
        &cluster.raft_status().voters,
        mono_now(),
    ) {
        poller.wait(|| log_missing_quorum(starting, cluster)).await;
    }
    wait_for_members(starting, cluster).await;
    check_peers(starting, cluster, stored, poller).await?;
    while !cluster.raft_status().has_cluster() {
        let table = cluster.connections.table();
        let step = starting.next_step(&table, mono_now())?;
        if step != BootstrapStep::WaitForPeers {
            cluster.raft.enable();
        }
        if let BootstrapStep::Initialize(voters) = step {
            cluster.raft.bootstrap(voters).await;
        }
        poller
            .wait(|| {
                let missing = starting.describe_wait(&table, &starting.missing_initial_drives(&table));
                tracing::warn!(%missing, "waiting for all initial drives to respond");
            })
            .await;
    }
    cluster.raft.enable();
    Ok(())
}

/// Gives a new cluster the newest protocol version that all its initial drives support, and an
/// older cluster the oldest that this binary supports. Returns `false` if the attempt must be
/// repeated before this drive registers.
async fn initialize_version(starting: &StartingDrive, cluster: &MemberHandle) -> bool {
    let (map, voters) = (cluster.state().cluster.clone(), cluster.raft_status().voters);
    let initial =
        cluster.connections.with_table(|table| starting.initial_version(table, &voters, mono_now()));
    let change = match initial {
        Some(version) if map.drives.is_empty() && version > map.version.active => {
            VersionChange::Initialize(version)
        }
        _ if map.version.active < VERSION_MIN => VersionChange::Raise(VERSION_MIN),
        _ => return true,
    };
    cluster.raft.propose(Command::Cluster(MapChange::Version(change))).await.is_ok()
}

/// Returns the siblings that belong to this drive's cluster, and have yet to register their start.
fn unregistered_siblings(cluster: &MemberHandle) -> Vec<DriveId> {
    let map = cluster.state().cluster.clone();
    let raft = cluster.raft_status();
    cluster.connections.with_table(|table| {
        let siblings = reachable_peers(&table.peers, mono_now()).filter(|(id, peer)| {
            peer.is_sibling()
                && (raft.voters.contains(id) || raft.learners.contains(id))
                && map.drives.get(id).is_none_or(|known| known.incarnation < peer.heartbeat.incarnation)
        });
        siblings.map(|(id, _)| id).collect()
    })
}

/// Makes one attempt to register `entry`. If a sibling proposes it, only the map shows the outcome.
async fn propose_registration(local: &MemberDrive, entry: Drive) -> Result<(), ControlError> {
    let cluster = &local.cluster;
    let batch = local.registrations.batch(cluster.drive, entry, || unregistered_siblings(cluster)).await;
    let Some(change) = batch else {
        sleep(SIBLING_TIMEOUT).await;
        return Err(ControlError::OutcomeUnknown);
    };
    cluster.raft.propose(Command::Cluster(change)).await.map(drop)
}

/// Returns the drive's previous address once the operator has stopped the wait for other hosts. A
/// sole survivor that has most of the voters must register, or it could not give up the others.
fn address_without_peers(cluster: &MemberHandle) -> Option<SocketAddr> {
    let state = cluster.lease.read_only().is_on().then(|| cluster.state())?;
    state.cluster.drives.get(&cluster.drive)?.address.parse().ok()
}

/// Registers this incarnation in the cluster map.
async fn register(
    starting: &StartingDrive,
    local: &MemberDrive,
    stored: Option<StoredMetadata>,
    poller: &mut Poller,
) -> Result<(), BootstrapError> {
    let cluster = &local.cluster;
    let is_this_start = |drive: &Drive| drive.is_same_start(&starting.drive);
    let is_registered = |map: &ClusterMap| map.drives.get(&starting.id).is_some_and(is_this_start);
    loop {
        // A peer may have started only now.
        check_peers(starting, cluster, stored, poller).await?;
        let table = cluster.connections.table();
        // An attempt that timed out may have committed.
        if is_registered(&cluster.state().cluster) {
            return Ok(());
        }
        if cluster.state().cluster.is_join_deferred(starting.id) {
            poller.wait(log_hold).await;
            continue;
        }
        // A new drive learns the Raft membership before it has installed its first snapshot. Until
        // then, an existing cluster looks like one without mappings.
        let has_state = cluster.raft.applied().index > 0;
        let address = starting.address(&table, &cluster.state().cluster, &cluster.raft_status().voters);
        if has_state
            && let Some(address) = address.or_else(|| address_without_peers(cluster))
            && initialize_version(starting, cluster).await
        {
            // In an existing cluster, the supervisor marks the drive up once its shards serve.
            let is_up = !cluster.state().cluster.has_mappings();
            let drive = Drive { address: address.to_string(), is_up, ..starting.drive.clone() };
            let mut states = cluster.raft.snapshots();
            let outcome = tokio::select! {
                outcome = propose_registration(local, drive) => outcome,
                // A sibling's proposal has no outcome here, nor has one that arrives in a snapshot.
                Ok(_) = states.wait_for(|state| is_registered(&state.cluster)) => return Ok(()),
            };
            match outcome {
                Ok(()) => return Ok(()),
                // This drive has yet to learn of the hold.
                Err(ControlError::Refused(MetaError::Cluster(MapError::HoldExists))) => {}
                Err(ControlError::Refused(MetaError::Cluster(error))) => {
                    return Err(error.into());
                }
                // There is no quorum yet, or the outcome is unknown.
                Err(_) => {}
            }
        }
        poller.wait(|| log_missing_quorum(starting, cluster)).await;
    }
}

fn log_hold() {
    tracing::warn!(
        "waiting to join, because the cluster is on hold and its copies would lack a new drive; run `stria cluster release` once the drives are copied"
    );
}

fn log_pending_recovery() {
    tracing::warn!(
        "waiting to recover the metadata: the other drives must elect a Raft leader, which needs a majority of all voters without this one; if most drives have outdated or no metadata, start every host with --from-copies; if this is the only drive, see docs/how-to/recover-from-failures.md"
    );
}

fn log_missing_quorum(starting: &StartingDrive, cluster: &MemberHandle) {
    let table = cluster.connections.table();
    let unreachable = table.unreachable(&cluster.state().cluster, starting.id, mono_now());
    let missing = starting.describe_wait(&table, &unreachable);
    let describe = |id: &_| DriveName::of(&cluster.state().cluster, *id).describe(*id);
    let names = Vec::from_iter(unreachable.iter().map(describe)).join(", ");
    tracing::warn!(%missing, unreachable = names, "waiting for a majority of the cluster to respond; name every drive with --drive; if the hosts have new addresses, list them with --seeds; `stria cluster read-only on` serves reads meanwhile");
}
