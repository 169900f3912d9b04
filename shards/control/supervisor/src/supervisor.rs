//! The supervisor: failure detection, failover and rebalancing, decided by the Raft leader.
//!
//! Every drive calls [`Supervisor::tick`] a few times per second with its current [`Observations`],
//! and executes the commands that it returns. On a follower, the supervisor only checks whether the
//! drive must stop or correct its own address, and tracks hold-downs. On the leader, it also
//! expires lock leases, aborts abandoned bucket deletions, adjusts the Raft membership, and
//! proposes at most one change to the cluster map per tick. The first change that applies is
//! chosen:
//!
//! 1. Flag a drive whose wall clock is wrong, or clear that flag.
//! 2. Apply the [`InitialPolicy`] and create the initial PG mappings, once all initial drives have
//!    registered.
//! 3. Mark drives down or up, all in one change. A drive is down if it misses heartbeats, is hung,
//!    or belongs to a host that is excluded to resolve a partial partition.
//! 4. Record how full the drives are.
//! 5. Remap PGs. Failover, re-forming and the backfills that replace a dead drive start at once.
//!    Rebalancing waits until the set of drives that are up has been stable for
//!    [`SupervisorConfig::rebalance_delay`]. It returns no primary to a drive that has recently
//!    stepped down for a stall.
//! 6. Record which host is excluded, and let drives that are out of sync rejoin.
//! 7. Mark a leaving drive as removed, once it stores nothing and does not vote.
//! 8. Mark a drive out after it has been down for [`SupervisorConfig::down_out_interval`], so that
//!    its replicas are rebuilt elsewhere.
//! 9. Flag a slow drive, or clear that flag.
//! 10. Record the positions of the drives.
//! 11. Even out the replicated bytes of the drives with exceptions to placement.
//!
//! The supervisor keeps only timers and caches. It derives each command from the current state, so
//! a command that fails is returned again by a later tick, and a new leader needs no handover. A
//! stale leader is harmless, because commands take effect only through Raft.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use stria_base::{BucketId, BucketState, BucketStates};
use stria_locks::{LockChange, Locks};
use stria_placement::{
    ClusterMap, Drive, DriveId, DriveLiveness, DriveState, MapChange, PgMapping, PgSizes, PlanningHints,
    RebalanceLimits, initial_mappings,
};

use crate::{
    DriveStats, HEARTBEAT_TIMEOUT, InitialPolicy, MembershipChange, MonoTime, Peer, Peers, RaftFailure,
    RaftStatus,
    balancer::Balancer,
    clock, drive_stats,
    hold_down::HoldDownTracker,
    hot_spots::HotSpotDetector,
    is_any_serving,
    lock_leases::LockLeaseTable,
    partial_partition::PartialPartitionDetector,
    phi_accrual::PhiAccrual,
    planner::Planner,
    positions::PositionRecorder,
    reachable_peers,
    rejoin::RejoinScheduler,
    slow_drives::{SlowDriveDetector, SlowFlagChange, hung_drives, is_storage_drive, write_latencies},
    space::SpaceMonitor,
    voters::{next_membership_change, next_removal},
};

/// The leader aborts a bucket deletion that takes longer than this, assuming that its host has
/// failed.
///
/// A live host must give up well before then. Otherwise its outdated emptiness check could complete
/// a later deletion of the same bucket, and objects written in between would be lost.
pub const BUCKET_DELETION_TIMEOUT: Duration = Duration::from_secs(60);

/// The shortest time between two attempts of a slow or full leader to hand over.
const RESIGNATION_INTERVAL: Duration = Duration::from_secs(30);

/// How long a PG without a majority waits for replicas that are starting, before it re-forms. The
/// time counts from when a drive last went up or down.
const START_WAIT: Duration = Duration::from_secs(10);

/// A tick that follows an idle one after this long shows that the process was paused.
const PAUSE_MIN: Duration = Duration::from_secs(1);

/// The settings of a [`Supervisor`].
#[derive(Clone, Copy, Debug)]
pub struct SupervisorConfig {
    /// The drive on which this supervisor runs.
    pub drive: DriveId,
    /// Number of drives that must register before a new cluster gets its first PG mappings.
    pub initial_drives: usize,
    /// Number of PGs in a new cluster.
    pub pg_count: u16,
    /// The settings of a new cluster.
    pub initial_policy: InitialPolicy,
    /// Whether this drive leaves the Raft leadership to another host if it can.
    pub is_secondary: bool,
    /// Rebalancing waits until no drive has gone up or down for this long, so that a flapping drive
    /// does not cause repeated PG moves.
    pub rebalance_delay: Duration,
    /// Limits on the number of concurrent primary transfers and backfills during rebalancing.
    pub rebalance_limits: RebalanceLimits,
    /// A drive that has stepped down for a stall gets no primaries back for this long. The time
    /// grows if its stalls recur.
    pub hold_down: Duration,
    /// A drive that stays down for this long is marked out, and its replicas are rebuilt elsewhere.
    pub down_out_interval: Duration,
    /// The suspicion level of the phi accrual detector at which a silent drive is marked down.
    pub phi_threshold: u8,
}

impl SupervisorConfig {
    /// Returns the settings that the server uses.
    #[must_use]
    pub fn new(drive: DriveId, initial_drives: usize, pg_count: u16) -> Self {
        Self {
            drive,
            initial_drives,
            pg_count,
            initial_policy: InitialPolicy::default(),
            is_secondary: false,
            rebalance_delay: Duration::from_secs(10),
            rebalance_limits: RebalanceLimits { primaries: 64, backfills: 16 },
            hold_down: Duration::from_secs(30),
            down_out_interval: Duration::from_secs(1_800),
            phi_threshold: 8,
        }
    }
}

/// The inputs of one supervisor tick: the replicated state and the local drive's view of its peers.
#[derive(Clone, Copy)]
pub struct Observations<'a> {
    /// The latest cluster map that this drive has applied. An unchanged map should keep its `Arc`.
    pub map: &'a Arc<ClusterMap>,
    /// The client locks.
    pub locks: &'a Locks,
    /// The state of each bucket, which shows the deletions in progress.
    pub buckets: &'a BucketStates,
    /// The Raft membership and leader.
    pub raft: &'a RaftStatus,
    /// The latest heartbeat of each peer.
    pub peers: &'a Peers,
    /// How far each drive's wall clock is ahead of the cluster time, in milliseconds.
    pub clock_skew_ms: &'a BTreeMap<DriveId, i64>,
    /// The local drive's statistics.
    pub local_stats: DriveStats,
    /// The sizes of the PGs of which the local drive is the primary.
    pub local_pg_sizes: &'a PgSizes,
    /// The local drive's [`failed_probes`](crate::Heartbeat::failed_probes).
    pub local_failed_probes: &'a BTreeSet<DriveId>,
    /// Whether the local drive's shards are serving requests.
    pub is_serving: bool,
    /// Whether a leader with a quorum has recently responded to the local drive.
    pub has_quorum: bool,
    /// The address at which peers have connected to the local drive.
    pub external_address: Option<SocketAddr>,
}

/// An action that the caller of [`Supervisor::tick`] must perform. Failures may be ignored.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "a tick returns a few commands at most")]
pub enum SupervisorCommand {
    /// Propose a change to the cluster map, and wait for the result before the next tick.
    ChangeMap(MapChange),
    /// Start a change of the Raft membership.
    ChangeMembership(MembershipChange),
    /// Propose to remove a holder or waiter from a client lock, because its lease has expired.
    ChangeLock {
        /// The lock's name.
        name: String,
        /// A [`LockChange::Expire`] with the ticket of that holder or waiter. It has no effect if
        /// the client renews its lease before the change commits.
        change: LockChange,
    },
    /// Propose to reopen a bucket whose deletion has timed out.
    AbortBucketDeletion(BucketId),
    /// Hand the Raft leadership to another voter.
    TransferLeadership,
    /// Log an event.
    Log(SupervisorEvent),
    /// Stop the local drive.
    Exit(ExitReason),
}

/// A finding of the supervisor that operators need in the log and that the cluster map does not
/// record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SupervisorEvent {
    /// The supervisor is about to mark a drive down.
    MarkingDown {
        /// The affected drive.
        drive: DriveId,
        /// The failure that was detected.
        reason: DownReason,
    },
    /// The supervisor is about to set or clear a drive's slow flag.
    ChangingSlowFlag {
        /// The affected drive.
        drive: DriveId,
        /// The new value of the flag.
        is_slow: bool,
        /// The drive's WAL flush latency, plus the round trip of a slow link.
        latency: Duration,
        /// The median latency of the other drives.
        typical_latency: Duration,
    },
    /// A drive has stepped down for a stall, and gets no primaries back for a while.
    HoldingDown {
        /// The affected drive.
        drive: DriveId,
        /// The length of the hold-down.
        duration: Duration,
    },
    /// These PGs are about to continue without a majority of their replicas.
    ReForming(Vec<u16>),
    /// The set of PGs that remain unavailable after failover has changed. It may now be empty.
    UnavailablePgs(Vec<u16>),
}

/// The failure for which the supervisor marks a drive down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DownReason {
    /// The drive has not responded to the leader's heartbeats.
    #[error("heartbeat timeout")]
    HeartbeatTimeout,
    /// The connection to the drive's host has closed, and the host refuses new ones.
    #[error("connection refused")]
    ConnectionRefused,
    /// A WAL flush on the drive does not complete.
    #[error("hung drive")]
    HungDrive,
    /// The drive cannot write its metadata, because the file system and its reserve are full.
    #[error("the file system with its metadata is full")]
    MetadataFull,
    /// A data core with a shard of the drive does not run.
    #[error("hung core")]
    HungCore,
    /// The drive and another storage drive cannot reach each other.
    #[error("partial partition")]
    PartialPartition,
    /// The drive is the leader itself. It reaches its peers, but none of them can connect to it.
    #[error("no inbound connections")]
    NoInboundConnections,
}

/// The reason why a drive cannot continue to run.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ExitReason {
    /// The drive with the Raft log failed.
    #[error("Raft storage failed: {0}. The drive stops; check the device with its metadata")]
    RaftStorageFailed(String),
    /// See [`RaftFailure::TooSmall`]. Another start would only fetch the state again.
    #[error("{0}")]
    TooSmall(String),
    /// The drive has been removed from the cluster.
    #[error(
        "this drive was removed from the cluster, and stops. Its objects are on other drives, so its data directory can be deleted"
    )]
    Removed,
}

/// The leader's verdict on whether a drive is working.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Liveness {
    Up,
    Down(DownReason),
    /// The drive is starting or stopping, so its entry in the map stays as it is.
    Unknown,
}

impl Liveness {
    /// Whether the drive's entry in the map must change to reflect this verdict.
    fn contradicts(self, drive: &Drive) -> bool {
        match self {
            // The last heartbeat of a stopped drive may still look recent.
            Self::Up => !drive.is_up && !drive.has_stopped,
            // If the drive has completed a graceful shutdown, peering must stop waiting for it.
            Self::Down(_) => drive.is_up || drive.is_stopping,
            Self::Unknown => false,
        }
    }
}

/// Timers that are meaningful only during one period of leadership.
#[derive(Default)]
struct LeaderTimers {
    lock_leases: LockLeaseTable,
    slow_drives: SlowDriveDetector,
    hot_spots: HotSpotDetector,
    balancer: Balancer,
    rejoins: RejoinScheduler,
    space: SpaceMonitor,
    positions: PositionRecorder,
    partial_partitions: PartialPartitionDetector,
    /// When the leader first saw each bucket deletion, or last tried to abort it.
    deletions: BTreeMap<BucketId, MonoTime>,
    /// When the leader first saw each active drive as down.
    down_since: BTreeMap<DriveId, MonoTime>,
}

/// Decides how the cluster map and the Raft membership must change. See the module documentation.
pub struct Supervisor {
    config: SupervisorConfig,
    /// The start of this drive, or the end of its last pause. Earlier silence does not count.
    running_since: MonoTime,
    /// The time of the last tick, unless it returned commands, which may delay the next one.
    idle_since: Option<MonoTime>,
    /// The drives that were up at the last tick, and the time at which that set last changed.
    up: BTreeSet<DriveId>,
    up_changed_at: MonoTime,
    /// The drives that are down since they announced a shutdown. The map forgets that cause.
    shut_down: BTreeSet<DriveId>,
    /// When a peer last reported that it reaches this drive. Advances on every tick on a follower.
    reached_at: MonoTime,
    /// When this drive last tried to hand over its leadership.
    resigned_at: Option<MonoTime>,
    /// The unavailable PGs as last logged.
    unavailable: Vec<u16>,
    /// The heartbeat history of each peer. Followers keep it too, for when they are elected.
    heartbeats: BTreeMap<DriveId, PhiAccrual>,
    /// Followers track these too, so that they outlast an election.
    hold_downs: HoldDownTracker,
    planner: Planner,
    timers: LeaderTimers,
}

impl Supervisor {
    /// Creates the supervisor of a drive that starts at `now`.
    #[must_use]
    pub fn new(config: SupervisorConfig, now: MonoTime) -> Self {
        Self {
            config,
            running_since: now,
            idle_since: None,
            up: BTreeSet::new(),
            up_changed_at: now,
            shut_down: BTreeSet::new(),
            reached_at: now,
            resigned_at: None,
            unavailable: Vec::new(),
            heartbeats: BTreeMap::new(),
            hold_downs: HoldDownTracker::default(),
            planner: Planner::default(),
            timers: LeaderTimers::default(),
        }
    }

    /// Advances the timers to `now`, and returns the commands to execute, in order.
    pub fn tick(&mut self, now: MonoTime, observed: &Observations<'_>) -> Vec<SupervisorCommand> {
        if self.idle_since.is_some_and(|since| now.duration_since(since) >= PAUSE_MIN) {
            (self.running_since, self.reached_at) = (now, now);
            self.timers.slow_drives = SlowDriveDetector::default();
        }
        let commands = self.decide(now, observed);
        self.idle_since = commands.is_empty().then_some(now);
        commands
    }

    fn decide(&mut self, now: MonoTime, observed: &Observations<'_>) -> Vec<SupervisorCommand> {
        let Observations { map, raft, peers, .. } = *observed;
        let local = self.config.drive;
        let up = map.drives.iter().filter(|(_, drive)| drive.is_up).map(|(id, _)| id);
        if !self.up.iter().eq(up.clone()) {
            self.up = up.copied().collect();
            self.up_changed_at = now;
            self.shut_down.retain(|id| !map.is_up(*id));
            self.shut_down.extend(map.drives.iter().filter(|(_, drive)| drive.is_stopping).map(|(id, _)| id));
        }
        for (id, peer) in peers {
            let (incarnation, seen) = (peer.heartbeat.incarnation, peer.last_seen);
            self.heartbeats
                .entry(*id)
                .or_insert_with(|| PhiAccrual::new(incarnation, seen))
                .observe(incarnation, seen);
        }
        if let Some(reason) = exit_reason(local, observed) {
            return vec![SupervisorCommand::Exit(reason)];
        }
        let mut commands = Vec::new();
        commands.extend(
            address_correction(map, local, observed.external_address).map(SupervisorCommand::ChangeMap),
        );
        let hold_downs = self.hold_downs.observe(map, self.config.hold_down, now);
        if raft.leader != Some(local) {
            (self.timers, self.reached_at) = (LeaderTimers::default(), now);
            return commands;
        }
        // Other hosts could not serve without one that has a majority of the voters.
        let own_voters = raft.voters.iter().filter(|id| is_on_host(peers, local, **id)).count();
        if 2 * own_voters > raft.voters.len() || is_reached_by_a_peer(peers, local, now) {
            self.reached_at = now;
        }
        commands.extend(self.timers.lock_leases.expire(observed.locks, now));
        let expired = map.hold.filter(|hold| hold.until_ms <= observed.local_stats.position.time_ms);
        commands.extend(expired.map(|hold| SupervisorCommand::ChangeMap(MapChange::EndHold(hold.id))));
        commands.extend(
            self.timed_out_deletion(observed.buckets, now).map(SupervisorCommand::AbortBucketDeletion),
        );
        commands
            .extend(next_membership_change(map, raft, peers, now).map(SupervisorCommand::ChangeMembership));
        commands.extend(self.availability_change(map, now).map(SupervisorCommand::Log));
        commands.extend(hold_downs.into_iter().map(SupervisorCommand::Log));
        if let Some((change, events)) = self.next_map_change(observed, now) {
            commands.extend(events.into_iter().map(SupervisorCommand::Log));
            commands.push(SupervisorCommand::ChangeMap(change));
        } else if self.should_resign(observed, now) || self.should_yield(observed, now) {
            commands.push(SupervisorCommand::TransferLeadership);
        }
        commands
    }

    /// Runs all failure detectors, and returns the most urgent map change with its log events.
    fn next_map_change(
        &mut self,
        observed: &Observations<'_>,
        now: MonoTime,
    ) -> Option<(MapChange, Vec<SupervisorEvent>)> {
        let map = observed.map;
        let stats = drive_stats(observed.peers, self.config.drive, observed.local_stats, now);
        let space = self.timers.space.due_change(map, &stats, now);
        let latencies = write_latencies(&stats);
        let slow = self.timers.slow_drives.detect(map, &latencies, now);
        let mut impaired = hung_drives(map, &stats);
        // A drive that has used up its metadata reserve reports a flush that does not complete.
        for (id, reason) in &mut impaired {
            if *reason == DownReason::HungDrive && is_metadata_full(observed, self.config.drive, *id) {
                *reason = DownReason::MetadataFull;
            }
        }
        if impaired.keys().all(|id| !map.drives[id].is_up) {
            let detector = &mut self.timers.partial_partitions;
            for id in detector.observe(observed, &stats, self.config.drive, now) {
                impaired.entry(id).or_insert(DownReason::PartialPartition);
            }
        }
        let relief = self.timers.hot_spots.detect(map, &stats, now);
        let rejoin = self.timers.rejoins.due_change(map, &latencies, now);
        if self.may_rebalance(map, now) {
            let reports = reachable_peers(observed.peers, now).map(|(_, peer)| &peer.heartbeat.pg_sizes);
            self.timers.balancer.observe(reports.chain([observed.local_pg_sizes]), now);
        } else {
            self.timers.balancer = Balancer::default();
        }
        let without_event = |change| (change, Vec::new());
        clock::wrong_clock_flag_change(map, observed.clock_skew_ms)
            .map(without_event)
            .or_else(|| self.liveness_change(observed, &impaired, now))
            .or_else(|| space.map(without_event))
            .or_else(|| self.initial_setting(map).map(without_event))
            .or_else(|| {
                let mappings = self.new_mappings(observed, now)?;
                let events = Vec::from_iter(re_forming(map, &mappings));
                Some((MapChange::SetMappings(mappings), events))
            })
            .or_else(|| self.timers.partial_partitions.due_change(map, now).map(without_event))
            .or_else(|| rejoin.or(relief).map(without_event))
            .or_else(|| next_removal(map, observed.raft).map(without_event))
            .or_else(|| self.drive_to_mark_out(map, &impaired, now).map(without_event))
            .or_else(|| {
                let SlowFlagChange { drive, is_slow, latency } = slow?;
                let event = SupervisorEvent::ChangingSlowFlag {
                    drive,
                    is_slow,
                    latency: latency.own,
                    typical_latency: latency.typical,
                };
                Some((
                    MapChange::SetSlow { drive, incarnation: map.drives[&drive].incarnation, is_slow },
                    vec![event],
                ))
            })
            .or_else(|| self.timers.positions.due_change(map, &stats, now).map(without_event))
            .or_else(|| self.timers.balancer.due_change(map, now).map(without_event))
    }

    /// Returns one change for all drives whose liveness in the map is outdated.
    fn liveness_change(
        &self,
        observed: &Observations<'_>,
        impaired: &BTreeMap<DriveId, DownReason>,
        now: MonoTime,
    ) -> Option<(MapChange, Vec<SupervisorEvent>)> {
        // If all hosts stop together, their drives stay in sync, so any of them can start again.
        if !observed.map.has_mappings() || !observed.is_serving && !is_any_serving(observed.peers, now) {
            return None;
        }
        let (mut drives, mut events) = (Vec::new(), Vec::new());
        for (id, liveness) in self.new_verdicts(observed, impaired, now) {
            let Drive { incarnation, is_stopping, .. } = observed.map.drives[&id];
            drives.push(DriveLiveness { drive: id, incarnation, is_up: liveness == Liveness::Up });
            if let Liveness::Down(reason) = liveness
                && !is_stopping
            {
                events.push(SupervisorEvent::MarkingDown { drive: id, reason });
            }
        }
        (!drives.is_empty()).then_some((MapChange::SetLivenessOfDrives(drives), events))
    }

    /// Returns the verdicts that contradict the map. `impaired` has the drives that must be down
    /// although they respond to heartbeats. Those that are still up are on one host.
    fn new_verdicts(
        &self,
        observed: &Observations<'_>,
        impaired: &BTreeMap<DriveId, DownReason>,
        now: MonoTime,
    ) -> BTreeMap<DriveId, Liveness> {
        // Each verdict takes the earlier ones into account. Otherwise two replicas of a PG could
        // both be marked down because neither is the last one.
        let mut map = Arc::clone(observed.map);
        let mut verdicts = BTreeMap::new();
        for (id, drive) in observed.map.drives.iter().filter(|(id, _)| !impaired.contains_key(id)) {
            let liveness = self.liveness(&Observations { map: &map, ..*observed }, *id, drive, now);
            if liveness.contradicts(drive) {
                let drives = &mut Arc::make_mut(&mut map).drives;
                drives.entry(*id).and_modify(|drive| drive.is_up = liveness == Liveness::Up);
                verdicts.insert(*id, liveness);
            }
        }
        // The impaired drives were chosen on the premise that the others stay as they are in the
        // map. If they do not, the next tick decides again.
        if verdicts.is_empty() {
            let down = impaired.iter().map(|(id, reason)| (*id, Liveness::Down(*reason)));
            verdicts.extend(down.filter(|(id, liveness)| liveness.contradicts(&observed.map.drives[id])));
        }
        verdicts
    }

    /// Determines a drive's liveness from heartbeats alone.
    fn liveness(&self, observed: &Observations<'_>, id: DriveId, drive: &Drive, now: MonoTime) -> Liveness {
        // Mark the leader and its siblings down if no other host can connect to them. Requests
        // cannot be forwarded to their primaries then, so these must fail over.
        if now.duration_since(self.reached_at) >= HEARTBEAT_TIMEOUT
            && is_on_host(observed.peers, self.config.drive, id)
            && !observed.map.is_last_replica(id)
        {
            return Liveness::Down(DownReason::NoInboundConnections);
        }
        let is_serving = if id == self.config.drive {
            observed.is_serving
        } else {
            let peer = observed.peers.get(&id).filter(|peer| peer.heartbeat.incarnation == drive.incarnation);
            let last_seen = peer.map(|peer| peer.last_seen).unwrap_or_default();
            let silence = now.duration_since(last_seen.max(self.running_since));
            if peer.is_some_and(|peer| peer.refuses_connections) {
                return Liveness::Down(DownReason::ConnectionRefused);
            }
            let suspects = |history: &PhiAccrual| history.suspects(silence, self.config.phi_threshold);
            if peer.and(self.heartbeats.get(&id)).map_or(silence >= HEARTBEAT_TIMEOUT, suspects) {
                return Liveness::Down(DownReason::HeartbeatTimeout);
            }
            peer.is_some_and(|peer| peer.is_reachable(now) && peer.heartbeat.is_serving)
        };
        if is_serving { Liveness::Up } else { Liveness::Unknown }
    }

    /// Whether no drive has gone up or down within the rebalance delay.
    fn is_membership_stable(&self, now: MonoTime) -> bool {
        now.duration_since(self.up_changed_at) >= self.config.rebalance_delay
    }

    fn may_rebalance(&self, map: &ClusterMap, now: MonoTime) -> bool {
        !map.are_moves_paused() && self.is_membership_stable(now)
    }

    /// Returns the next setting of a new cluster whose initial drives have all registered.
    fn initial_setting(&self, map: &ClusterMap) -> Option<MapChange> {
        let is_due = !map.has_mappings() && map.drives.len() >= self.config.initial_drives;
        is_due.then(|| self.config.initial_policy.due_change(map, self.config.pg_count))?
    }

    /// Returns the initial PG mappings, or the remappings for failover and rebalancing.
    fn new_mappings(&mut self, observed: &Observations<'_>, now: MonoTime) -> Option<Vec<(u16, PgMapping)>> {
        let map = observed.map;
        if !map.has_mappings() {
            let is_complete = map.drives.len() >= self.config.initial_drives;
            return is_complete.then(|| initial_mappings(map, self.config.pg_count));
        }
        let limits =
            if self.may_rebalance(map, now) { self.config.rebalance_limits } else { RebalanceLimits::NONE };
        let hints = PlanningHints {
            held_down: self.hold_downs.held_down(now),
            expected: self.expected_drives(observed, now),
        };
        let mappings = self.planner.plan_changes(map, limits, hints);
        (!mappings.is_empty()).then(|| mappings.to_vec())
    }

    /// Returns the drives that are starting, stopping or shut down. Hosts start and stop at
    /// slightly different times, which must not make their PGs re-form.
    fn expected_drives(&self, observed: &Observations<'_>, now: MonoTime) -> BTreeSet<DriveId> {
        if now.duration_since(self.up_changed_at) >= START_WAIT {
            return BTreeSet::new();
        }
        let has_failed = |id: &DriveId, peer: &crate::Peer| {
            let drive = observed.map.drives.get(id);
            drive.is_some_and(|drive| drive.has_stopped && drive.incarnation == peer.heartbeat.incarnation)
        };
        let idle = reachable_peers(observed.peers, now)
            .filter(|(id, peer)| !peer.heartbeat.is_serving && !has_failed(id, peer));
        let local = (!observed.is_serving).then_some(self.config.drive);
        idle.map(|(id, _)| id).chain(local).chain(self.shut_down.iter().copied()).collect()
    }

    /// Whether this leader should hand over to another voter, because its own drive is slow or full
    /// and so delays every change of the map.
    fn should_resign(&mut self, observed: &Observations<'_>, now: MonoTime) -> bool {
        let drive = |id: &DriveId| observed.map.drives.get(id);
        let is_impaired = |drive: &Drive| drive.is_slow || drive.space.is_bypassed;
        let is_due = drive(&self.config.drive).is_some_and(is_impaired)
            && observed.raft.voters.iter().filter_map(drive).any(|other| other.is_up && !is_impaired(other))
            && self.resigned_at.is_none_or(|at| now.duration_since(at) >= RESIGNATION_INTERVAL);
        if is_due {
            self.resigned_at = Some(now);
        }
        is_due
    }

    /// Whether the leader is on a secondary host, and should hand over now. It does so only once
    /// after drives have gone up or down, because its successor may be secondary too.
    fn should_yield(&mut self, observed: &Observations<'_>, now: MonoTime) -> bool {
        let Observations { map, raft, peers, .. } = *observed;
        let is_due = self.config.is_secondary
            && self.resigned_at.is_none_or(|at| at < self.up_changed_at)
            && self.is_membership_stable(now)
            && raft.voters.iter().all(|id| map.drives.get(id).is_some_and(|it| it.is_up && !it.is_slow))
            && raft.voters.iter().any(|id| !is_on_host(peers, self.config.drive, *id));
        if is_due {
            self.resigned_at = Some(now);
        }
        is_due
    }

    /// Returns the change that marks a drive out after the down-out interval, provided that enough
    /// drives are up to hold all replicas and rebalancing is not paused. The drives of an excluded
    /// host are intact, and are not marked out.
    fn drive_to_mark_out(
        &mut self,
        map: &ClusterMap,
        impaired: &BTreeMap<DriveId, DownReason>,
        now: MonoTime,
    ) -> Option<MapChange> {
        let down_since = &mut self.timers.down_since;
        let is_down = |id: &DriveId| {
            map.drives.get(id).is_some_and(|drive| !drive.is_up && drive.state == DriveState::Active)
                && impaired.get(id) != Some(&DownReason::PartialPartition)
        };
        down_since.retain(|id, _| is_down(id));
        for id in map.drives.keys().filter(|id| is_down(id)) {
            down_since.entry(*id).or_insert(now);
        }
        let up = map.drives.values().filter(|drive| drive.is_up && is_storage_drive(drive)).count();
        let (id, _) = down_since
            .iter()
            .find(|(_, since)| now.duration_since(**since) >= self.config.down_out_interval)?;
        (up >= map.replicas() && !map.are_moves_paused()).then_some(MapChange::SetState(*id, DriveState::Out))
    }

    /// Returns a bucket whose deletion has exceeded [`BUCKET_DELETION_TIMEOUT`].
    fn timed_out_deletion(&mut self, buckets: &BucketStates, now: MonoTime) -> Option<BucketId> {
        let deletions = &mut self.timers.deletions;
        deletions.retain(|id, _| buckets.of(*id) == BucketState::Deleting);
        let id = buckets
            .deleting()
            .find(|id| now.duration_since(*deletions.entry(*id).or_insert(now)) >= BUCKET_DELETION_TIMEOUT)?;
        // Restart the timer, because a duplicate command could abort a later deletion of this
        // bucket.
        deletions.insert(id, now);
        Some(id)
    }

    /// Returns an event if the set of unavailable PGs has changed. Waits for stable membership, so
    /// that a normal failover is not reported.
    fn availability_change(&mut self, map: &ClusterMap, now: MonoTime) -> Option<SupervisorEvent> {
        let pgs = self
            .is_membership_stable(now)
            .then(|| self.planner.unavailable_pgs(map).to_vec())
            .filter(|pgs| *pgs != self.unavailable)?;
        self.unavailable.clone_from(&pgs);
        Some(SupervisorEvent::UnavailablePgs(pgs))
    }
}

fn exit_reason(local: DriveId, observed: &Observations<'_>) -> Option<ExitReason> {
    match &observed.raft.failure {
        Some(RaftFailure::Storage(error)) => return Some(ExitReason::RaftStorageFailed(error.clone())),
        Some(RaftFailure::TooSmall(refusal)) => return Some(ExitReason::TooSmall(refusal.clone())),
        Some(RaftFailure::Corrupt(_) | RaftFailure::Replaceable(_)) | None => {}
    }
    // A removed drive no longer receives the Raft log, so it learns of its removal from heartbeats.
    let mut entries = observed.peers.values().filter_map(|peer| peer.heartbeat.drives.get(&local));
    (!observed.has_quorum && entries.any(|drive| drive.state == DriveState::Removed))
        .then_some(ExitReason::Removed)
}

/// Returns the change that replaces this drive's address in the map with the one that peers use. A
/// host that starts alone registers its former address, or the one that its name resolves to
/// locally, which is often `127.0.1.1`.
fn address_correction(map: &ClusterMap, local: DriveId, external: Option<SocketAddr>) -> Option<MapChange> {
    let (drive, external) = (map.drives.get(&local)?, external?);
    let registered: SocketAddr = drive.address.parse().ok()?;
    let is_better = registered != external && (registered.ip().is_loopback() || !external.ip().is_loopback());
    is_better
        .then(|| MapChange::RegisterDrive(local, Drive { address: external.to_string(), ..drive.clone() }))
}

/// Whether a reachable drive of another host reports that it can reach `local`.
fn is_reached_by_a_peer(peers: &Peers, local: DriveId, now: MonoTime) -> bool {
    reachable_peers(peers, now)
        .any(|(_, peer)| !peer.is_sibling() && peer.heartbeat.reachable.contains(&local))
}

/// Whether the file system with the metadata of `drive` is full.
fn is_metadata_full(observed: &Observations<'_>, local: DriveId, drive: DriveId) -> bool {
    if drive == local {
        return observed.raft.is_stalled;
    }
    observed.peers.get(&drive).is_some_and(|peer| peer.heartbeat.is_metadata_full)
}

/// Whether `drive` runs in the process of `local`.
fn is_on_host(peers: &Peers, local: DriveId, drive: DriveId) -> bool {
    drive == local || peers.get(&drive).is_some_and(Peer::is_sibling)
}

/// Returns the event for the PGs that re-form with the new `mappings`.
fn re_forming(map: &ClusterMap, mappings: &[(u16, PgMapping)]) -> Option<SupervisorEvent> {
    let drops_replica = |(pg, next): &&(u16, PgMapping)| {
        let known = map.pgs.get(usize::from(*pg));
        known.is_some_and(|known| {
            next.former.iter().any(|id| known.acting.contains(id) && !next.acting.contains(id))
        })
    };
    let pgs = Vec::from_iter(mappings.iter().filter(drops_replica).map(|(pg, _)| *pg));
    (!pgs.is_empty()).then_some(SupervisorEvent::ReForming(pgs))
}

#[cfg(test)]
mod tests;
