//! The in-memory state of one PG on this drive. Nothing here performs I/O.
//!
//! [`PgReplica`] combines the protocol's [`PeeringState`] with the state of the tasks that act on
//! it. Three fields change independently of the protocol role, and their transitions are asserted:
//!
//! ```text
//! writer:    Idle -> Applying -> Idle        records are written by one task at a time
//!            Idle -> Draining | Paused -> Applying
//! recovery:  None -> FetchLog | Backfill | RemoveStray -> None
//! serving:   false -> true (an active primary has drained earlier calls) -> false (next epoch)
//! ```
//!
//! [`PgState`] summarizes them for operators, and each change of it is logged.

mod reservation;
mod send_state;
mod stall;
mod status;

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use stria_base::PgId;
use stria_placement::{ClusterMap, METADATA_LEASE_EXPIRY, PgReport};

pub use self::status::{PgBlocker, PgState, PgStatus, ReplicaStatus};
pub(crate) use self::{
    reservation::{BackfillRequest, BackfillReservation},
    send_state::{SendState, SentAppend},
    stall::{QuorumContact, StallDetector},
};
use crate::{
    peering::{
        DamagedLog, DriveId, Epoch, EpochHistory, PeeringState, PgMapping, PgSeq, Role, WalWrite, epoch_of,
    },
    timeouts,
};

/// Number of times that applying a record may fail for lack of space before the replica is
/// backfilled instead. Retrying first gives compaction time to free space.
const OUT_OF_SPACE_ATTEMPTS_MAX: u32 = 3;

/// A pending write to the WAL.
pub(crate) enum QueuedWrite {
    /// Flushes the WAL, so that all accepted records are durable before this drive promises to
    /// reject epochs older than this one.
    Promise(Epoch),
    /// Appends a record received from the drive `source`. Large bodies that the record references
    /// can be fetched from that drive.
    Record { source: DriveId, record: Bytes },
    /// Appends the record `seq` that starts this drive's epoch as primary, and rolls back the
    /// records after `kept`.
    EpochRecord { seq: PgSeq, kept: PgSeq },
}

/// Identifies the background task that has the exclusive right to write the PG's rows. Client
/// calls on a serving primary are not covered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriterState {
    Idle,
    /// A task performs the queued writes.
    Applying,
    /// A new primary waits for the calls of earlier epochs to end.
    Draining,
    /// A backfill or stray removal changes rows directly. Queued writes wait.
    Paused,
}

/// A task during which the replica ignores appends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RecoveryTask {
    /// A new primary obtains the authoritative log.
    FetchLog,
    Backfill,
    RemoveStray,
}

/// Counts consecutive failures at one position of the log.
#[derive(Clone, Copy, Default)]
pub(crate) struct ConsecutiveFailures {
    seq: PgSeq,
    failures: u32,
}

impl ConsecutiveFailures {
    /// Counts a failure at `seq`, and returns the number of consecutive failures there.
    pub(crate) fn count_failure_at(&mut self, seq: PgSeq) -> u32 {
        *self = Self { seq, failures: self.failures_at(seq) + 1 };
        self.failures
    }

    fn failures_at(self, seq: PgSeq) -> u32 {
        if self.seq == seq { self.failures } else { 0 }
    }
}

/// Records that this drive has given up being primary of `epoch`, for example after a failed write.
#[derive(Clone, Copy)]
struct StepDown {
    epoch: Epoch,
    /// The preferred next primary: a replica that can serve without a backfill.
    successor: Option<DriveId>,
}

/// The in-memory state of this drive's replica of one PG.
pub(crate) struct PgReplica {
    pub(crate) peering: PeeringState,
    /// The records sent to each peer in this epoch.
    pub(crate) sent: SendState,
    /// On a new primary that is not active yet: admits replicas to backfill one at a time.
    pub(crate) reservation: BackfillReservation,
    /// On the primary: for how long it has made no progress in this epoch.
    pub(crate) stall: StallDetector,
    drive: DriveId,
    queue: VecDeque<QueuedWrite>,
    writer: WriterState,
    recovery: Option<RecoveryTask>,
    is_serving: bool,
    /// Number of client calls that are executing. A primary starts to serve a new epoch only after
    /// the calls of earlier epochs have ended.
    calls_in_flight: u32,
    /// Number of calls that have begun since the load was last measured.
    pub(crate) recent_calls: u64,
    step_down: Option<StepDown>,
    /// On a primary that is not active: when a tick first saw that, and for how long it has lasted.
    inactivity: Option<(Duration, Duration)>,
    /// When a tick first saw this drive peering in this epoch.
    peering_since: Option<Duration>,
    /// An epoch whose primary has sent a message before this shard had its mapping.
    pub(crate) missed_epoch: Option<Epoch>,
    /// The last epoch in which a tick saw this replica as the active primary, and when it first
    /// did.
    pub(crate) activation: Option<(Epoch, Duration)>,
    /// Failures to apply the next record for lack of space.
    full: ConsecutiveFailures,
    /// On the primary: the record that learners must reach before they are reported as caught up.
    catch_up_goal: Option<PgSeq>,
    /// The last record whose rows were made visible without waiting for its commit, either by a
    /// restart or for another drive's backfill.
    exposed: PgSeq,
    /// The last epoch that this primary has asked to end, because it had no quorum.
    abandoned_epoch: Option<Epoch>,
    /// The last commit point that was passed to the store.
    published: PgSeq,
    /// On the primary: when the lease from each replica expires.
    lease_expiry: BTreeMap<DriveId, Duration>,
    /// When this replica last granted a lease. `None` once that lease has certainly expired.
    lease_granted_at: Option<Duration>,
    /// The role and `is_serving` as of the last call of [`Self::take_role_change`].
    taken_role: Option<(Role, bool)>,
    /// The epoch and state that were last logged.
    logged: (Epoch, PgState),
}

impl PgReplica {
    /// Creates the replica from the state that crash recovery found.
    pub(crate) fn new(drive: DriveId, peering: PeeringState, now: Duration) -> Self {
        Self {
            abandoned_epoch: None,
            // After a restart the rows of all records in the WAL are visible.
            exposed: peering.history().last(),
            peering,
            sent: SendState::default(),
            reservation: BackfillReservation::default(),
            stall: StallDetector::default(),
            drive,
            queue: VecDeque::new(),
            writer: WriterState::Idle,
            recovery: None,
            is_serving: false,
            calls_in_flight: 0,
            recent_calls: 0,
            step_down: None,
            inactivity: None,
            peering_since: None,
            missed_epoch: None,
            activation: None,
            full: ConsecutiveFailures::default(),
            catch_up_goal: None,
            published: 0,
            lease_expiry: BTreeMap::new(),
            // The previous process may have granted a lease just before it stopped.
            lease_granted_at: Some(now),
            taken_role: None,
            logged: (0, PgState::Unmapped),
        }
    }

    /// Drops the queued writes after one of them failed, and continues from `last`, the last record
    /// in the WAL. To the protocol this looks like a restart. Running tasks are unaffected.
    pub(crate) fn reset(&mut self, last: PgSeq, was_full: bool, now: Duration) -> Vec<WalWrite> {
        assert_eq!(self.writer, WriterState::Applying, "only the applying task resets a replica");
        // Use an incarnation (restart counter) that matches no process, so that this drive does not
        // become primary of the same epoch again.
        let mapping = PgMapping { incarnation: u64::MAX, ..self.peering.mapping().clone() };
        let peering = self.peering.restarted(EpochHistory::ending_with(last));
        let mut full = if was_full { self.full } else { ConsecutiveFailures::default() };
        if was_full {
            full.count_failure_at(last);
        }
        let Self { drive, writer, recovery, calls_in_flight, step_down, logged, .. } = *self;
        *self = Self {
            writer,
            recovery,
            calls_in_flight,
            step_down,
            full,
            logged,
            ..Self::new(drive, peering, now)
        };
        self.on_mapping(mapping)
    }

    pub(crate) fn mapping(&self) -> &PgMapping {
        self.peering.mapping()
    }

    pub(crate) fn epoch(&self) -> Epoch {
        self.peering.mapping().epoch
    }

    pub(crate) fn on_mapping(&mut self, mapping: PgMapping) -> Vec<WalWrite> {
        if mapping.epoch > self.epoch() {
            self.sent = SendState::default();
            self.reservation = BackfillReservation::default();
            self.stall = StallDetector::default();
            self.lease_expiry.clear();
            self.catch_up_goal = None;
            self.peering_since = None;
        }
        self.peering.on_mapping(mapping)
    }

    /// Stops waiting for a drive that went down or restarted.
    pub(crate) fn on_drive_down(&mut self, drive: DriveId) -> Vec<WalWrite> {
        self.reservation.remove(drive);
        self.peering.discard_fence_response(drive)
    }

    pub(crate) fn enqueue(&mut self, write: QueuedWrite) {
        self.queue.push_back(write);
    }

    pub(crate) fn has_queued_writes(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Takes the next queued write. If there is none, sets the writer state to `Idle`.
    pub(crate) fn next_write(&mut self) -> Option<QueuedWrite> {
        assert_eq!(self.writer, WriterState::Applying, "only the applying task takes queued writes");
        let next = self.queue.pop_front();
        if next.is_none() {
            self.set_writer(WriterState::Idle);
        }
        next
    }

    pub(crate) fn writer(&self) -> WriterState {
        self.writer
    }

    pub(crate) fn set_writer(&mut self, next: WriterState) {
        let is_allowed = match self.writer {
            WriterState::Idle => next != WriterState::Idle,
            WriterState::Applying => next == WriterState::Idle,
            WriterState::Draining | WriterState::Paused => next == WriterState::Applying,
        };
        assert!(is_allowed, "invalid writer transition from {:?} to {next:?}", self.writer);
        self.writer = next;
    }

    pub(crate) fn is_recovering(&self) -> bool {
        self.recovery.is_some()
    }

    pub(crate) fn start_recovery(&mut self, task: RecoveryTask) {
        assert_eq!(self.recovery.replace(task), None, "one recovery task runs at a time");
    }

    pub(crate) fn finish_recovery(&mut self) {
        assert!(self.recovery.take().is_some(), "no recovery task is running");
    }

    /// Whether this drive is the primary and executes calls, provided that it has leases.
    pub(crate) fn is_serving(&self) -> bool {
        self.is_serving
    }

    pub(crate) fn set_serving(&mut self, is_serving: bool) {
        let is_active = self.peering.role() == Role::Active;
        assert!(
            !is_serving || is_active && self.writer == WriterState::Draining,
            "only an active primary that has just drained earlier calls may start serving"
        );
        self.is_serving = is_serving;
    }

    pub(crate) fn calls_in_flight(&self) -> u32 {
        self.calls_in_flight
    }

    pub(crate) fn begin_call(&mut self) {
        assert!(self.is_serving, "only a serving primary executes calls");
        self.calls_in_flight += 1;
        self.recent_calls += 1;
    }

    pub(crate) fn end_call(&mut self) {
        self.calls_in_flight -= 1;
    }

    /// Gives up being primary of the current epoch, if this drive is the primary. The control plane
    /// then names another primary, preferably `successor`.
    pub(crate) fn step_down(&mut self, successor: Option<DriveId>) {
        if self.mapping().primary == self.drive {
            self.step_down = Some(StepDown { epoch: self.epoch(), successor });
        }
    }

    fn current_step_down(&self) -> Option<StepDown> {
        self.step_down.filter(|step_down| step_down.epoch == self.epoch())
    }

    /// Whether applying the next record has repeatedly failed for lack of space.
    pub(crate) fn is_stuck_out_of_space(&self) -> bool {
        self.full.failures_at(self.peering.history().last()) >= OUT_OF_SPACE_ATTEMPTS_MAX
    }

    /// Returns the commit point if it has advanced since the last call.
    pub(crate) fn take_new_commit_point(&mut self) -> Option<PgSeq> {
        let visible = self.peering.visible();
        (visible > self.published).then(|| {
            assert!(visible <= self.peering.committed(), "uncommitted record {visible:#x} becomes visible");
            self.published = visible;
            visible
        })
    }

    /// Returns whether the role has changed, or serving has started or ended, since the last call.
    pub(crate) fn take_role_change(&mut self) -> bool {
        let role = (self.peering.role(), self.is_serving);
        self.taken_role.replace(role) != Some(role)
    }

    /// Whether a backfill of `drive` from this replica must include uncommitted rows, because
    /// peering cannot finish otherwise. That is the case if `drive` is a new primary that has
    /// fenced this replica, or if this drive is a new primary that needs `drive` for its first
    /// quorum.
    pub(crate) fn must_send_uncommitted_rows_to(&self, drive: DriveId) -> bool {
        self.peering.is_fenced_by(drive)
            || self.peering.role() == Role::Activating && self.mapping().acting.contains(&drive)
    }

    /// Records that the rows of all local records, committed or not, are about to be made visible.
    /// Returns the last record.
    pub(crate) fn mark_uncommitted_rows_visible(&mut self) -> PgSeq {
        self.exposed = self.peering.history().last();
        self.exposed
    }

    /// Whether visible rows may come from records that are not committed.
    pub(crate) fn may_have_visible_uncommitted_rows(&self) -> bool {
        self.exposed > self.peering.committed()
    }

    /// Whether `drive` may be backfilled from this replica: either all visible rows are committed,
    /// or peering needs `drive` to copy the uncommitted ones too.
    pub(crate) fn is_valid_backfill_source_for(&self, drive: DriveId) -> bool {
        !self.may_have_visible_uncommitted_rows() || self.must_send_uncommitted_rows_to(drive)
    }

    /// Whether this drive may serve calls at `now`: it is serving and holds a quorum of leases.
    pub(crate) fn may_serve(&mut self, now: Duration) -> bool {
        self.lease_expiry.retain(|drive, expiry| {
            if *expiry <= now {
                self.peering.on_lease_expired(*drive);
            }
            *expiry > now
        });
        self.is_serving && self.peering.has_lease()
    }

    /// Whether this replica may serve reads at the level `one`: it follows a live primary, and its
    /// rows, which reflect the record `visible`, are all committed.
    pub(crate) fn may_serve_stale(&self, visible: PgSeq, now: Duration) -> bool {
        let committed = self.peering.committed();
        self.peering.role() == Role::Replica
            && self.peering.is_complete()
            && self.peering.is_confirmed()
            && !self.is_recovering()
            && self.lease_granted_at.is_some_and(|at| now < at + timeouts::LEASE)
            && epoch_of(visible) == self.epoch()
            && visible.max(self.exposed) <= committed
    }

    /// On the primary: records a lease from `replica` that is valid until `expiry`.
    pub(crate) fn on_lease_granted(&mut self, replica: DriveId, epoch: Epoch, expiry: Duration) {
        if self.epoch() == epoch {
            self.lease_expiry.insert(replica, expiry);
            self.peering.on_lease_granted(replica, epoch);
        }
    }

    /// Grants a lease if `primary` is the primary of the current epoch. Returns whether it did.
    pub(crate) fn grant_lease(&mut self, primary: DriveId, epoch: Epoch, now: Duration) -> bool {
        let is_granted = self.peering.grant_lease(primary, epoch);
        if is_granted {
            self.lease_granted_at = Some(now);
        }
        is_granted
    }

    /// Informs [`PeeringState`] once the last lease that this replica granted has certainly
    /// expired, and returns the writes that it requests. Returns `None` if no lease has newly
    /// expired.
    pub(crate) fn expire_granted_lease(&mut self, now: Duration) -> Option<Vec<WalWrite>> {
        self.lease_granted_at.take_if(|at| now >= *at + timeouts::LEASE_WAIT)?;
        Some(self.peering.on_granted_leases_expired())
    }

    /// On a primary that is peering: informs [`PeeringState`] once no earlier primary can serve,
    /// and returns the writes that it requests.
    ///
    /// An earlier primary that has not replied to the `Fence` may have stopped for good. Otherwise
    /// it loses its metadata lease unless it sees this epoch.
    pub(crate) fn expire_earlier_primaries(
        &mut self,
        map: &ClusterMap,
        now: Duration,
    ) -> Option<Vec<WalWrite>> {
        if self.peering.role() != Role::Peering
            || self.peering.fence_responses().have_earlier_primaries_stopped()
        {
            return None;
        }
        let has_expired = now >= *self.peering_since.get_or_insert(now) + METADATA_LEASE_EXPIRY;
        let has_stopped = |id: DriveId| map.drives.get(&id).is_some_and(|drive| drive.has_stopped);
        let is_over = has_expired || self.peering.fence_responses().missing().all(has_stopped);
        is_over.then(|| self.peering.on_earlier_primaries_stopped())
    }

    /// Measures for how long this drive has been the primary without becoming active, and
    /// notes when it did.
    pub(crate) fn track_inactivity(&mut self, now: Duration) {
        let since = self.inactivity.map_or(now, |(since, _)| since);
        let is_inactive = matches!(self.peering.role(), Role::Peering | Role::Activating);
        self.inactivity = is_inactive.then(|| (since, now - since));
        if self.peering.role() == Role::Active
            && self.activation.is_none_or(|(epoch, _)| epoch != self.epoch())
        {
            self.activation = Some((self.epoch(), now));
        }
    }

    /// Makes this primary ask for a new epoch.
    pub(crate) fn abandon_epoch(&mut self) {
        self.abandoned_epoch = Some(self.epoch());
    }

    /// Skips the wait for leases granted before this start to expire. Valid only on a drive that
    /// has never been part of a cluster, and so has granted none.
    pub(crate) fn skip_lease_expiry_wait(&mut self) {
        self.lease_granted_at = None;
        let writes = self.peering.on_granted_leases_expired();
        assert!(writes.is_empty(), "nothing is written before the first mapping");
    }

    /// Returns the report that this primary must send to the control plane, if any: it has stepped
    /// down, activated, become blocked or stalled or ceased to be, or has replicas that caught up.
    /// A damaged replica reports too, to get a new epoch.
    pub(crate) fn report(&mut self) -> Option<PgReport> {
        if let Some(step_down) = self.current_step_down() {
            return Some(PgReport::SteppedDown(step_down.successor));
        }
        if self.abandoned_epoch == Some(self.epoch())
            || DamagedLog::of(&self.peering).is_some_and(DamagedLog::needs_new_epoch)
        {
            return Some(PgReport::NeedsNewEpoch);
        }
        let (responses, progress) = (self.peering.fence_responses(), self.peering.progress());
        if let Some(successor) = responses.better_primary() {
            return Some(PgReport::SteppedDown(Some(successor)));
        }
        if self.peering.progress().needs_activation_report() {
            return Some(PgReport::Activated);
        }
        if self.peering.role() != Role::Replica && responses.is_blocked() != self.peering.mapping().is_blocked
        {
            return Some(PgReport::Blocked(responses.is_blocked()));
        }
        if let Some(report) = stall_report(self) {
            return Some(report);
        }
        // A learner that is only a few records behind may still be stuck for lack of space. Report
        // it as caught up only after it has reached the record that ended the log when it first
        // qualified.
        let drives = progress.promotable_drives();
        let goal = self.catch_up_goal.take().unwrap_or(self.peering.history().last());
        if drives.iter().any(|drive| progress.matched(*drive) < goal) {
            self.catch_up_goal = Some(goal);
            return None;
        }
        (!drives.is_empty()).then_some(PgReport::CaughtUp(drives))
    }

    /// Whether the PG needs neither ticks nor reports until its next event. On the primary, all
    /// replicas then have every record and the commit point.
    pub(crate) fn is_settled(&mut self) -> bool {
        let (peering, mapping, progress) = (&self.peering, self.mapping(), self.peering.progress());
        let is_intact = peering.is_complete() && peering.is_confirmed() && !self.is_recovering();
        let is_up_to_date = match peering.role() {
            Role::Replica if !mapping.includes(self.drive) => true,
            Role::Replica => is_intact && progress.is_following(self.drive),
            Role::Peering | Role::Activating => false,
            Role::Active => {
                is_intact
                    && !self.stall.is_stuck()
                    && mapping.learners.is_empty()
                    && mapping.transfer_target.is_none()
                    && mapping.acting.iter().all(|drive| progress.matched(*drive) == peering.history().last())
                    && self.sent.peers_with_stale_commit_point(peering).is_empty()
            }
        };
        is_up_to_date && self.report().is_none()
    }

    /// Logs the PG's state if it or the epoch has changed since the last call.
    pub(crate) fn log_transition(&mut self, pg: PgId) {
        let (epoch, to) = (self.epoch(), PgState::of(self));
        let (old_epoch, from) = std::mem::replace(&mut self.logged, (epoch, to));
        if (old_epoch, from) == (epoch, to) {
            return;
        }
        assert!(
            epoch > old_epoch || epoch == old_epoch && from.may_become(to),
            "PG went from {from} to {to}"
        );
        let PgMapping { primary, acting, .. } = self.mapping();
        let acting = acting.iter().map(|drive| drive.0);
        tracing::debug!(pg = pg.0, epoch, %from, %to, %primary, acting = ?acting.collect::<Vec<_>>(), "PG state changed");
    }
}

/// Returns the report that corrects [`PgMapping::is_stalled`], if that is wrong.
fn stall_report(replica: &PgReplica) -> Option<PgReport> {
    let is_stalled = match replica.peering.role() {
        Role::Active => replica.stall.is_stalled(),
        Role::Replica => return None,
        _ if replica.inactivity?.1 < timeouts::PEERING_STALL => return None,
        Role::Peering | Role::Activating => true,
    };
    (is_stalled != replica.mapping().is_stalled).then_some(PgReport::Stalled(is_stalled))
}
