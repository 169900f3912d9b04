//! Brings a replica up to date when the primary's ordinary appends are not enough.
//!
//! *Log recovery* replays missing records from another replica's in-memory log. An ordinary replica
//! gets them by rejecting an append; a new primary fetches them from the replica with the
//! authoritative log.
//!
//! *Backfill* ([`backfill`]) compares and copies rows instead. It is needed when the records have
//! been trimmed, or when the local rows reflect records that were rolled back. [`Recovery`] decides
//! between the two and limits concurrent backfills. [`RecoverySource`] is the sending side of both.
//! A backfill is a [`catch_up`] if it needs to compare only the keys that have changed.
//!
//! [`StrayRemover`] deletes the rows of PGs that have moved away. [`DiscardedTailRecovery`] catches
//! replicas up after crash recovery has discarded a corrupt WAL tail, which may have held
//! acknowledged records.

mod backfill;
mod catch_up;
mod pages;
mod source;
mod stray;
mod survivor;
mod tail;

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
    time::Duration,
};

use bytes::Bytes;
use stria_base::{PgId, hash::hash64};
use stria_env::Env;
use stria_placement::{BackfillStats, quorum};
use stria_store::{ReplicatedRecord, RowView};

use self::backfill::{BackfillScope, Backfiller};
pub(crate) use self::{source::RecoverySource, stray::StrayRemover, tail::DiscardedTailRecovery};
use crate::{
    backend::Backend,
    error::{PgError, RpcError},
    peering::{DriveId, Epoch, EpochHistory, PgMapping, PgSeq, epoch_of},
    replica::RecoveryTask,
    replication::{Applier, MessageQueues},
    rpc::FetchLog,
    shard::{RetriedOperation, Shard},
    timeouts::{self, Clock},
};

/// Maximum number of concurrent backfills on a shard.
const BACKFILLS_MAX: usize = 4;
/// Maximum number of concurrent backfills on a shard when the next one is urgent, meaning that its
/// PG may be unable to commit writes without it.
const URGENT_BACKFILLS_MAX: usize = 16;
/// Number of keys that are compared or deleted at a time. A record that deletes this many keys fits
/// into one WAL frame.
pub const KEYS_PER_PAGE: usize = 1_000;

/// Returns a hash that identifies the version of a row. The timestamp alone is not enough: two
/// successive primaries may have given the same timestamp to different writes, one of which was
/// rolled back.
pub(crate) fn row_fingerprint(row: &RowView<'_>) -> u64 {
    hash64(row.hlc.0, row.meta)
}

/// Whether appending `records` would make the WAL's sequence numbers go backwards. The local log
/// ends with `last`, and matches the sender's log up to `common`.
///
/// Sequence numbers in the WAL must increase, so in that case only a backfill can replace the
/// divergent local records.
pub(crate) fn would_decrease_wal_seq(last: PgSeq, common: PgSeq, records: &[Bytes]) -> bool {
    let first =
        records.iter().filter_map(|record| ReplicatedRecord::number(record)).find(|seq| *seq > common);
    first.is_some_and(|first| first <= last)
}

/// A backfill that waits for a free slot.
#[derive(Clone, Copy)]
struct QueuedBackfill {
    primary: DriveId,
    /// The primary's commit point when the backfill was requested.
    committed: PgSeq,
}

/// Runs log recovery and backfill for the replicas of one shard.
pub(crate) struct Recovery<E: Env> {
    shard: Rc<Shard<E>>,
    outbox: Rc<MessageQueues<E>>,
    applier: Rc<Applier<E>>,
    backfiller: Backfiller<E>,
    queued: RefCell<BTreeMap<PgId, QueuedBackfill>>,
    running: Cell<usize>,
    /// The outvoted replicas, each with the drive to backfill from and the time to give up.
    resyncs: RefCell<BTreeMap<PgId, (DriveId, Duration)>>,
}

impl<E: Env> Recovery<E> {
    pub(crate) fn new(
        shard: Rc<Shard<E>>,
        outbox: Rc<MessageQueues<E>>,
        applier: Rc<Applier<E>>,
        backend: Rc<Backend<E>>,
    ) -> Self {
        let backfiller = Backfiller::new(shard.clone(), applier.clone(), backend);
        let (queued, resyncs) = Default::default();
        Self { shard, outbox, applier, backfiller, queued, running: Cell::new(0), resyncs }
    }

    /// Fetches the authoritative log whenever a new primary on this shard needs it. Never returns.
    pub(crate) async fn run(self: Rc<Self>) {
        loop {
            let log_fetch_due = self.shard.signals.log_fetch_due.notified();
            for (pg, replica) in self.shard.replicas() {
                let mut replica = replica.borrow_mut();
                let wanted =
                    replica.peering.fence_responses().log_to_fetch().filter(|_| !replica.is_recovering());
                let Some((source, history)) = wanted.map(|(drive, history)| (drive, history.clone())) else {
                    continue;
                };
                replica.start_recovery(RecoveryTask::FetchLog);
                replica.log_transition(pg);
                let recovery = self.clone();
                self.shard.env.spawn(async move {
                    if !recovery.fetch_log(pg, source, &history).await {
                        recovery.shard.env.sleep_for(timeouts::RECOVERY_RETRY).await;
                    }
                    recovery.finish_task(pg);
                });
            }
            log_fetch_due.await;
        }
    }

    /// Queues a backfill from `primary`, whose commit point is `committed`.
    pub(crate) fn request_backfill(self: &Rc<Self>, pg: PgId, primary: DriveId, committed: PgSeq) {
        if !self.shard.replica(pg).is_recovering() {
            self.queued.borrow_mut().insert(pg, QueuedBackfill { primary, committed });
            self.shard.activity.mark_unsettled(pg);
            self.start_backfills();
        }
    }

    /// Makes the replica of `pg` request a backfill instead of accepting records from `source`. It
    /// stays complete until that backfill begins, and gives up if that takes too long, because the
    /// PG may need it for a quorum.
    pub(crate) fn resync_from(&self, pg: PgId, source: DriveId) {
        self.resyncs.borrow_mut().insert(pg, (source, self.shard.env.now() + timeouts::RESYNC));
    }

    pub(crate) fn awaits_resync_from(&self, pg: PgId, primary: DriveId) -> bool {
        let resync = self.resyncs.borrow().get(&pg).copied();
        resync.is_some_and(|(source, until)| source == primary && self.shard.env.now() < until)
    }

    pub(crate) fn backfill_stats(&self) -> BackfillStats {
        self.backfiller.stats()
    }

    pub(crate) fn is_backfill_queued(&self, pg: PgId) -> bool {
        self.queued.borrow().contains_key(&pg)
    }

    /// Ends a PG's recovery task, and asks the primary for the appends that were ignored during it.
    fn finish_task(&self, pg: PgId) {
        self.shard.replica_mut(pg).finish_recovery();
        self.outbox.request_resend(pg);
        self.applier.apply(pg, Vec::new());
    }

    /// On a new primary: fetches one batch of records of the authoritative log `target` from
    /// `source`, or backfills if records cannot close the gap. Returns whether it made progress.
    async fn fetch_log(&self, pg: PgId, source: DriveId, target: &EpochHistory) -> bool {
        let (epoch, common, last, is_complete) = {
            let replica = self.shard.replica(pg);
            let history = replica.peering.history();
            (replica.epoch(), history.last_common(target), history.last(), replica.peering.is_complete())
        };
        let has_divergent_rows = common != last && common < self.shard.store().commit_limit(pg);
        if has_divergent_rows || !is_complete {
            return self.backfill_primary(pg, epoch, source).await;
        }
        match self.shard.call(source, pg, FetchLog { pg, epoch, after: common }).await {
            Ok(log) if would_decrease_wal_seq(last, common, &log.records) => {
                self.backfill_primary(pg, epoch, source).await
            }
            Err(RpcError::Rejected(PgError::LogTrimmed)) => self.backfill_primary(pg, epoch, source).await,
            Err(RpcError::Rejected(_)) => false,
            Ok(_) if !self.shard.is_current(pg, epoch) => false,
            Ok(log) if !log.records.is_empty() => {
                let writes = self.shard.replica_mut(pg).peering.on_log_fetched(&log.history);
                self.applier.apply_with_records(pg, writes, source, &log.records);
                true
            }
            Ok(_) | Err(_) => {
                // The replica with the authoritative log is unreachable, or has lost records with
                // its WAL tail since it replied. Forget its reply, so that it gets a new `Fence`
                // and peering can also finish without it.
                let writes = self.shard.replica_mut(pg).peering.discard_fence_response(source);
                self.applier.apply(pg, writes);
                false
            }
        }
    }

    /// Backfills this drive, a new primary, from `source`, and returns whether that succeeded. If
    /// `source` is in the acting set, this drive instead steps down so that `source` becomes
    /// primary, which is faster and leaves the local rows intact.
    async fn backfill_primary(&self, pg: PgId, epoch: Epoch, source: DriveId) -> bool {
        if self.shard.is_current(pg, epoch) && self.shard.replica(pg).mapping().acting.contains(&source) {
            self.shard.step_down(pg, Some(source));
            return false;
        }
        self.backfiller.run(pg, source, self.backfill_scope(pg)).await.is_ok()
    }

    /// An outvoted replica differs in keys that no log names.
    fn backfill_scope(&self, pg: PgId) -> BackfillScope {
        if self.resyncs.borrow().contains_key(&pg) {
            BackfillScope::AllKeys
        } else {
            BackfillScope::ChangedKeys
        }
    }

    /// Starts queued backfills while there are free slots, the urgent ones first.
    fn start_backfills(self: &Rc<Self>) {
        while let Some((pg, primary)) = self.dequeue_backfill() {
            let mut replica = self.shard.replica_mut(pg);
            // Drop the request if recovery is already running or the primary has changed. The next
            // append from the primary queues the backfill again if it is still needed.
            if replica.is_recovering() || replica.mapping().primary != primary {
                continue;
            }
            replica.start_recovery(RecoveryTask::Backfill);
            replica.log_transition(pg);
            self.running.set(self.running.get() + 1);
            self.shard.env.spawn(self.clone().backfill_replica(pg, primary));
        }
    }

    fn dequeue_backfill(&self) -> Option<(PgId, DriveId)> {
        let mut queued = self.queued.borrow_mut();
        let urgent =
            queued.iter().find(|(pg, backfill)| self.is_backfill_needed_for_quorum(**pg, backfill.committed));
        let limit = if urgent.is_some() { URGENT_BACKFILLS_MAX } else { BACKFILLS_MAX };
        let (&pg, _) = urgent.or_else(|| queued.first_key_value()).filter(|_| self.running.get() < limit)?;
        queued.remove(&pg).map(|backfill| (pg, backfill.primary))
    }

    /// Whether the PG may be unable to commit without this replica: the primary has committed
    /// nothing in its epoch yet, or the live replicas are no more than a quorum.
    fn is_backfill_needed_for_quorum(&self, pg: PgId, committed: PgSeq) -> bool {
        let replica = self.shard.replica(pg);
        let PgMapping { epoch, acting, .. } = replica.mapping();
        let has_no_spare = self.shard.map().count_up_drives(acting) <= quorum::write(acting.len());
        acting.contains(&self.shard.drive()) && (epoch_of(committed) < *epoch || has_no_spare)
    }

    async fn backfill_replica(self: Rc<Self>, pg: PgId, primary: DriveId) {
        let (env, started) = (&self.shard.env, self.shard.env.now());
        let scope = self.backfill_scope(pg);
        if let Err(error) = self.backfiller.run(pg, primary, scope).await {
            if !self.shard.store().is_stopping()
                && let Some(failures) = self.shard.failures_to_log(RetriedOperation::Backfill, primary)
            {
                tracing::info!(pg = pg.0, peer = self.shard.describe_drive(primary), failures, %error, "backfill failed; retrying");
            }
            // Wait longer after running out of space. Otherwise a drive that stays full would make
            // the primary scan the PG's keys continuously.
            let full_delay = (env.now() - started)
                .clamp(timeouts::FULL_BACKFILL_RETRY_MIN, timeouts::FULL_BACKFILL_RETRY_MAX);
            env.sleep_for(if error.is_full() { full_delay } else { timeouts::RECOVERY_RETRY }).await;
        } else if scope == BackfillScope::AllKeys && self.resyncs.borrow_mut().remove(&pg).is_some() {
            self.shard.repairs.update(|stats| stats.resyncs += 1);
        }
        self.running.set(self.running.get() - 1);
        self.finish_task(pg);
        self.start_backfills();
    }
}
