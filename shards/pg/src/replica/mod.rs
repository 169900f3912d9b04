//! The in-memory state of one PG on this node. Nothing here performs I/O.
//!
//! [`PgReplica`] wraps the protocol's [`PeeringState`] with what the tasks around it need. Three
//! things vary independently of the protocol role, and each has asserted transitions:
//!
//! ```text
//! writer:    Idle -> Applying -> Idle        records are written by one task at a time
//!            Idle -> Sweeping | Paused -> Applying
//! recovery:  None -> FetchLog | Backfill | RemoveStray -> None
//! serving:   false -> true (after the sweep of an active primary) -> false (next epoch)
//! ```
//!
//! [`PgState`] summarizes them for operators, and each change of it is logged.

mod reservation;
mod send_state;
mod status;

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use stria_base::PgId;
use stria_placement::PgReport;

pub use self::status::{PgBlocker, PgState, PgStatus, ReplicaStatus};
pub(crate) use self::{
    reservation::{BackfillRequest, BackfillReservation},
    send_state::{SendState, SentAppend},
};
use crate::{
    peering::{Epoch, EpochHistory, NodeId, PeeringState, PgMapping, PgSeq, Role, WalWrite},
    timeouts,
};

/// Number of times that a record may fail for lack of space before the replica is backfilled
/// instead. The first failures may only mean that compaction needs a moment.
const FULL_ATTEMPTS_MAX: u32 = 3;

/// A pending write to the WAL.
pub(crate) enum QueuedWrite {
    /// Flushes the WAL, so that everything accepted before the promise is durable.
    Promise(Epoch),
    /// A record from `source`, which also stores the bodies that the record references.
    Record { source: NodeId, record: Bytes },
    /// This node's epoch record `seq`, which keeps the earlier records up to `kept`.
    EpochRecord { seq: PgSeq, kept: PgSeq },
}

/// Identifies the task that may write the PG's rows, apart from a serving primary's calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Writer {
    Idle,
    /// A task performs the queued writes.
    Applying,
    /// A new primary waits for the calls of earlier epochs, and removes what they left behind.
    Sweeping,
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
pub(crate) struct Attempts {
    seq: PgSeq,
    failures: u32,
}

impl Attempts {
    /// Counts a failure at `seq`, and returns the number of consecutive failures there.
    pub(crate) fn fail(&mut self, seq: PgSeq) -> u32 {
        *self = Self { seq, failures: self.failures_at(seq) + 1 };
        self.failures
    }

    fn failures_at(self, seq: PgSeq) -> u32 {
        if self.seq == seq { self.failures } else { 0 }
    }
}

/// This node's decision not to serve as primary in an epoch.
#[derive(Clone, Copy)]
struct StepDown {
    epoch: Epoch,
    /// A complete replica that should take over.
    successor: Option<NodeId>,
}

/// One PG on this node.
pub(crate) struct PgReplica {
    pub(crate) peering: PeeringState,
    /// The records sent to each peer in this epoch.
    pub(crate) sent: SendState,
    /// On an activating primary: which replica may be backfilled.
    pub(crate) reservation: BackfillReservation,
    /// When the map last placed the PG on this node. `None` once the stray replica was removed.
    pub(crate) last_mapped: Option<Duration>,
    node: NodeId,
    queue: VecDeque<QueuedWrite>,
    writer: Writer,
    recovery: Option<RecoveryTask>,
    is_serving: bool,
    /// A new epoch starts to serve only after the calls of earlier epochs have ended.
    calls_in_flight: u32,
    step_down: Option<StepDown>,
    /// Failures to apply the next record for lack of space.
    full: Attempts,
    /// On the primary: the record that learners must reach before they are reported as caught up.
    catch_up_goal: Option<PgSeq>,
    /// The last record whose rows were made visible although it may not be committed.
    exposed: PgSeq,
    /// The commit point that the store was last given.
    published: PgSeq,
    /// On the primary: when the lease from each replica expires.
    lease_expiry: BTreeMap<NodeId, Duration>,
    /// When this replica last granted a lease. `None` once that lease has certainly expired.
    lease_granted_at: Option<Duration>,
    /// The epoch and state that were last logged.
    logged: (Epoch, PgState),
}

impl PgReplica {
    /// Creates the replica from the state that crash recovery found.
    pub(crate) fn new(node: NodeId, peering: PeeringState, now: Duration) -> Self {
        Self {
            // After a restart the rows of all records in the WAL are visible.
            exposed: peering.history().last(),
            peering,
            sent: SendState::default(),
            reservation: BackfillReservation::default(),
            last_mapped: Some(now),
            node,
            queue: VecDeque::new(),
            writer: Writer::Idle,
            recovery: None,
            is_serving: false,
            calls_in_flight: 0,
            step_down: None,
            full: Attempts::default(),
            catch_up_goal: None,
            published: 0,
            lease_expiry: BTreeMap::new(),
            // The previous process may have granted a lease just before it stopped.
            lease_granted_at: Some(now),
            logged: (0, PgState::Unmapped),
        }
    }

    /// Drops the queued writes after one of them failed, and continues from `last`, the last record
    /// in the WAL. To the protocol this looks like a restart. Running tasks are unaffected.
    pub(crate) fn reset(&mut self, last: PgSeq, was_full: bool, now: Duration) -> Vec<WalWrite> {
        assert_eq!(self.writer, Writer::Applying, "only the applying task resets a replica");
        // With an incarnation that matches no process, this node does not resume the epoch as
        // primary.
        let mapping = PgMapping { incarnation: u64::MAX, ..self.peering.mapping().clone() };
        let peering = self.peering.restarted(EpochHistory::ending_with(last));
        let mut full = if was_full { self.full } else { Attempts::default() };
        if was_full {
            full.fail(last);
        }
        let Self { node, writer, recovery, calls_in_flight, step_down, logged, .. } = *self;
        *self = Self {
            writer,
            recovery,
            calls_in_flight,
            step_down,
            full,
            logged,
            ..Self::new(node, peering, now)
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
            self.lease_expiry.clear();
            self.catch_up_goal = None;
        }
        self.peering.on_mapping(mapping)
    }

    /// Stops waiting for a node that went down or restarted.
    pub(crate) fn on_node_down(&mut self, node: NodeId) -> Vec<WalWrite> {
        self.reservation.remove(node);
        self.peering.forget_response(node)
    }

    pub(crate) fn enqueue(&mut self, write: QueuedWrite) {
        self.queue.push_back(write);
    }

    pub(crate) fn has_queued_writes(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Takes the next queued write. If there is none, the writer becomes idle.
    pub(crate) fn next_write(&mut self) -> Option<QueuedWrite> {
        assert_eq!(self.writer, Writer::Applying, "only the applying task takes queued writes");
        let next = self.queue.pop_front();
        if next.is_none() {
            self.set_writer(Writer::Idle);
        }
        next
    }

    pub(crate) fn writer(&self) -> Writer {
        self.writer
    }

    pub(crate) fn set_writer(&mut self, next: Writer) {
        let is_allowed = match self.writer {
            Writer::Idle => next != Writer::Idle,
            Writer::Applying => next == Writer::Idle,
            Writer::Sweeping | Writer::Paused => next == Writer::Applying,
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

    /// Whether this node is the primary and executes calls, provided that it has leases.
    pub(crate) fn is_serving(&self) -> bool {
        self.is_serving
    }

    pub(crate) fn set_serving(&mut self, is_serving: bool) {
        let is_active = self.peering.role() == Role::Active;
        assert!(
            !is_serving || is_active && self.writer == Writer::Sweeping,
            "a primary sweeps before it serves"
        );
        self.is_serving = is_serving;
    }

    pub(crate) fn calls_in_flight(&self) -> u32 {
        self.calls_in_flight
    }

    pub(crate) fn begin_call(&mut self) {
        assert!(self.is_serving, "only a serving primary executes calls");
        self.calls_in_flight += 1;
    }

    pub(crate) fn end_call(&mut self) {
        self.calls_in_flight -= 1;
    }

    /// Gives up the current epoch if this node is its primary. The map then names another one,
    /// preferably `successor`.
    pub(crate) fn step_down(&mut self, successor: Option<NodeId>) {
        if self.mapping().primary == self.node {
            self.step_down = Some(StepDown { epoch: self.epoch(), successor });
        }
    }

    fn current_step_down(&self) -> Option<StepDown> {
        self.step_down.filter(|step_down| step_down.epoch == self.epoch())
    }

    /// Whether the next record has repeatedly failed for lack of space.
    pub(crate) fn is_stuck_full(&self) -> bool {
        self.full.failures_at(self.peering.history().last()) >= FULL_ATTEMPTS_MAX
    }

    /// Returns the commit point if it has advanced since the last call.
    pub(crate) fn take_new_commit_point(&mut self) -> Option<PgSeq> {
        let visible = self.peering.visible();
        (visible > self.published).then(|| {
            self.published = visible;
            visible
        })
    }

    /// Whether peering needs `node` to copy this replica's uncommitted rows too. That is the case
    /// if `node` is a new primary that continues from this log, or a replica of the epoch that this
    /// node is activating.
    pub(crate) fn must_share_uncommitted(&self, node: NodeId) -> bool {
        self.peering.is_fenced_by(node)
            || self.peering.role() == Role::Activating && self.mapping().acting.contains(&node)
    }

    /// Notes that the rows of all records, committed or not, become visible. Returns the last one.
    pub(crate) fn expose_uncommitted(&mut self) -> PgSeq {
        self.exposed = self.peering.history().last();
        self.exposed
    }

    /// Whether visible rows may come from records that are not committed.
    pub(crate) fn may_expose_uncommitted(&self) -> bool {
        self.exposed > self.peering.committed()
    }

    /// Whether the visible rows are a valid source for a backfill of `node`.
    pub(crate) fn is_valid_source_for(&self, node: NodeId) -> bool {
        !self.may_expose_uncommitted() || self.must_share_uncommitted(node)
    }

    /// Whether this node may serve calls at `now`: it is serving and holds a quorum of leases.
    pub(crate) fn may_serve(&mut self, now: Duration) -> bool {
        self.lease_expiry.retain(|node, expiry| {
            if *expiry <= now {
                self.peering.on_lease_expired(*node);
            }
            *expiry > now
        });
        self.is_serving && self.peering.has_lease()
    }

    /// On the primary: records a lease from `replica` that is valid until `expiry`.
    pub(crate) fn on_lease_granted(&mut self, replica: NodeId, epoch: Epoch, expiry: Duration) {
        if self.epoch() == epoch {
            self.lease_expiry.insert(replica, expiry);
            self.peering.on_lease_granted(replica, epoch);
        }
    }

    /// Grants a lease if `primary` is the primary of the current epoch. Returns whether it did.
    pub(crate) fn grant_lease(&mut self, primary: NodeId, epoch: Epoch, now: Duration) -> bool {
        let is_granted = self.peering.grant_lease(primary, epoch);
        if is_granted {
            self.lease_granted_at = Some(now);
        }
        is_granted
    }

    /// Informs the protocol if the last lease that this replica granted has now certainly expired.
    /// Returns `None` if nothing has changed.
    pub(crate) fn expire_granted_lease(&mut self, now: Duration) -> Option<Vec<WalWrite>> {
        self.lease_granted_at.take_if(|at| now >= *at + timeouts::LEASE_WAIT)?;
        Some(self.peering.on_granted_leases_expired())
    }

    /// Skips the wait for earlier leases on a node that has never been part of a cluster.
    pub(crate) fn assume_no_granted_lease(&mut self) {
        self.lease_granted_at = None;
        let writes = self.peering.on_granted_leases_expired();
        assert!(writes.is_empty(), "nothing is written before the first mapping");
    }

    /// Returns what the cluster map must record about this node's epoch, if anything.
    pub(crate) fn report(&mut self) -> Option<PgReport> {
        if let Some(step_down) = self.current_step_down() {
            return Some(PgReport::SteppedDown(step_down.successor));
        }
        let (responses, progress) = (self.peering.fence_responses(), self.peering.progress());
        if let Some(successor) = responses.better_primary() {
            return Some(PgReport::SteppedDown(Some(successor)));
        }
        if self.peering.needs_activation_report() {
            return Some(PgReport::Activated);
        }
        if self.peering.role() != Role::Replica && responses.is_blocked() != self.peering.mapping().is_blocked
        {
            return Some(PgReport::Blocked(responses.is_blocked()));
        }
        // A learner that is only a few records behind may be stuck for lack of space. It must prove
        // otherwise by reaching the current end of the log.
        let nodes = progress.promotable_nodes();
        let goal = self.catch_up_goal.take().unwrap_or(self.peering.history().last());
        if nodes.iter().any(|node| progress.matched(*node) < goal) {
            self.catch_up_goal = Some(goal);
            return None;
        }
        (!nodes.is_empty()).then_some(PgReport::CaughtUp(nodes))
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
        let acting = acting.iter().map(|node| node.0);
        tracing::debug!(pg = pg.0, epoch, %from, %to, %primary, acting = ?acting.collect::<Vec<_>>(), "PG state changed");
    }
}
