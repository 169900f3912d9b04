//! Reports the drives that delay writes, and confirms those that rejoin.
//!
//! A record commits only when every replica that is in sync has it. A replica that delays a commit
//! for [`timeouts::in_sync_lag`] is reported, and the record commits once the cluster map says that
//! the drive is out of sync. If a coded body lacks a fragment, its holder is reported at once, and
//! the response waits for that map. See [`stria_placement::SyncState`] for the invariant, and for
//! how a drive rejoins.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
    time::Duration,
};

use stria_base::{DataId, PgId, ShardId};
use stria_engine::{decode_layout, keys};
use stria_env::{
    Env,
    sync::{Notify, Sender, oneshot, race},
};
use stria_placement::{DriveId, RejoinConfirmation, SyncReport};
use stria_store::StoreError;

use crate::{
    error::{DeliveryFailure, PgError},
    peering::{Epoch, PgSeq, Role, epoch_of},
    rpc::AwaitInSync,
    shard::Shard,
    timeouts::{self, Clock},
};

/// A committed write whose body lacks fragments, and which waits for its response.
struct WaitingWrite {
    epoch: Epoch,
    /// The drives that should hold a fragment of the write's body, but do not.
    absent_holders: Vec<DriveId>,
    /// Each check adds one tick, so that a pause of this core does not count against other drives.
    waited: Duration,
    /// It is dropped if the wait fails.
    done: Sender<()>,
}

/// A record that a majority has, and that waits for further replicas.
#[derive(Clone, Copy)]
struct DelayedCommit {
    seq: PgSeq,
    /// See [`WaitingWrite::waited`].
    waited: Duration,
}

/// The attempt of a rejoining drive for which the writes of one PG have begun to wait.
#[derive(Clone, Copy, PartialEq, Eq)]
struct CatchUp {
    attempt: u64,
    epoch: Epoch,
}

/// Makes the writes of one shard wait for the drives that are in sync, and confirms rejoining ones.
pub(crate) struct InSyncTracker<E: Env> {
    shard: Rc<Shard<E>>,
    writes: RefCell<BTreeMap<PgId, Vec<WaitingWrite>>>,
    /// The number of writes that are waiting for a later primary.
    forwarded: Cell<usize>,
    /// The oldest sampled record of each PG whose commit is delayed.
    delayed: RefCell<BTreeMap<PgId, DelayedCommit>>,
    catch_ups: RefCell<BTreeMap<(PgId, DriveId), CatchUp>>,
    /// The time before which each drive is not confirmed. By then, the status includes the last
    /// body that lacked a fragment on it.
    confirms_from: RefCell<BTreeMap<DriveId, Duration>>,
    work_added: Notify,
    report: RefCell<SyncReport>,
    report_added: Notify,
}

impl<E: Env> InSyncTracker<E> {
    pub(crate) fn new(shard: Rc<Shard<E>>) -> Self {
        let (writes, forwarded, delayed, catch_ups, confirms_from) = Default::default();
        let (work_added, report, report_added) = Default::default();
        Self { shard, writes, forwarded, delayed, catch_ups, confirms_from, work_added, report, report_added }
    }

    /// Whether the writes of `pg` wait for `drive`.
    pub(crate) fn is_awaited(&self, pg: PgId, drive: DriveId) -> bool {
        let map = self.shard.map();
        let Some(rejoin) = map.sync.rejoin(drive) else { return map.sync.is_in_sync(drive) };
        rejoin.pgs.contains(&pg.0)
            || self.catch_ups.borrow().get(&(pg, drive)).is_some_and(|it| it.attempt == rejoin.attempt)
    }

    /// Returns the drives that should hold a fragment of the new `body`, but are not among its
    /// `sealed` slots. A slot is empty from the start only if the writer has passed over all drives
    /// that have no other.
    pub(crate) async fn absent_holders(
        &self,
        pg: PgId,
        body: DataId,
        sealed: u32,
    ) -> Result<Vec<DriveId>, StoreError> {
        let (store, key) = (self.shard.store(), keys::layout(body));
        let _held = store.resolve(pg, &[&key]).await?;
        // Without a pending layout, the write fails.
        let pending = store.newest(pg, &key, |row, _| decode_layout(row).ok().flatten()?.pending);
        let Some(set) = pending.map(|pending| pending.set) else { return Ok(Vec::new()) };
        let mut absent =
            Vec::from_iter(set.masked(!sealed).fragments().map(|fragment| DriveId(fragment.drive)));
        if set.slots.contains(&None) {
            let holds_none = |id: &DriveId| set.fragments().all(|fragment| fragment.drive != id.0);
            absent.extend(self.shard.map().storage_drives().map(|(id, _)| id).filter(holds_none));
        }
        Ok(absent)
    }

    /// Waits until a write that has just committed in `pg` may be acknowledged, although its body
    /// lacks fragments on `absent_holders`.
    ///
    /// # Errors
    /// `Unreachable` if one of them does not go out of sync in time.
    pub(crate) async fn wait(&self, pg: PgId, absent_holders: Vec<DriveId>) -> Result<(), DeliveryFailure> {
        let (shard, deadline) = (&self.shard, self.shard.env.now() + timeouts::IN_SYNC_WAIT);
        if self.wait_as_primary(pg, &absent_holders).await {
            return Ok(());
        }
        // Only the current primary knows for which rejoining drives the writes wait.
        self.forwarded.update(|count| count + 1);
        let mut outcome = Err(DeliveryFailure::Unreachable);
        while outcome.is_err() && shard.env.now() < deadline {
            let (primary, epoch) = (shard.replica(pg).mapping().primary, shard.replica(pg).epoch());
            let request = AwaitInSync { pg, epoch, absent_holders: absent_holders.clone() };
            match Box::pin(shard.call(primary, pg, request)).await {
                Ok(()) => outcome = Ok(()),
                Err(_) => shard.env.sleep_for(timeouts::CALL_RETRY).await,
            }
        }
        self.forwarded.update(|count| count - 1);
        outcome
    }

    /// Handles [`AwaitInSync`].
    pub(crate) async fn wait_for_earlier_primary(&self, request: AwaitInSync) -> Result<(), PgError> {
        let AwaitInSync { pg, epoch, absent_holders } = request;
        if self.shard.find_replica(pg)?.borrow().epoch() < epoch {
            return Err(PgError::EpochMismatch);
        }
        if self.wait_as_primary(pg, &absent_holders).await { Ok(()) } else { Err(PgError::NotPrimary) }
    }

    /// Returns false if this drive stops serving first, or after [`timeouts::IN_SYNC_WAIT`].
    async fn wait_as_primary(&self, pg: PgId, absent_holders: &[DriveId]) -> bool {
        let shard = &self.shard;
        if !shard.is_serving(pg) {
            return false;
        }
        for drive in absent_holders {
            self.confirms_from.borrow_mut().insert(*drive, shard.env.now() + timeouts::STATUS_DELAY);
        }
        if !absent_holders.iter().any(|drive| self.is_awaited(pg, *drive)) {
            return true;
        }
        let ((done, outcome), epoch) = (oneshot(), shard.replica(pg).epoch());
        let absent_holders = absent_holders.to_vec();
        let write = WaitingWrite { epoch, absent_holders, waited: Duration::ZERO, done };
        self.writes.borrow_mut().entry(pg).or_default().push(write);
        self.work_added.notify_all();
        outcome.await.is_some()
    }

    /// Whether some write is waiting.
    pub(crate) fn has_waiting_writes(&self) -> bool {
        !self.writes.borrow().is_empty() || self.forwarded.get() > 0
    }

    /// Ends the waits that the new state of `pg` decides.
    pub(crate) fn on_progress(&self, pg: PgId) {
        let mut all_writes = self.writes.borrow_mut();
        let Some(writes) = all_writes.get_mut(&pg) else { return };
        writes.retain(|write| self.shard.is_current(pg, write.epoch) && self.shard.is_serving(pg));
        let is_done =
            |write: &mut WaitingWrite| !write.absent_holders.iter().any(|drive| self.is_awaited(pg, *drive));
        writes.extract_if(.., is_done).for_each(|write| write.done.send(()));
        if writes.is_empty() {
            all_writes.remove(&pg);
        }
    }

    /// Acts on a new cluster map. Returns the PGs whose commits no longer wait for some rejoining
    /// drive, which the caller must pass to [`Applier::apply`](super::Applier::apply).
    pub(crate) fn on_map(&self) -> Vec<PgId> {
        let map = self.shard.map().clone();
        let has_ended = |(pg, drive): &(PgId, DriveId), catch_up: &mut CatchUp| {
            map.sync.rejoin(*drive).is_none_or(|rejoin| rejoin.attempt != catch_up.attempt)
                || !self.shard.is_current(*pg, catch_up.epoch)
        };
        let ended = Vec::from_iter(self.catch_ups.borrow_mut().extract_if(.., has_ended).map(|(key, _)| key));
        for (pg, drive) in &ended {
            self.shard.replica_mut(*pg).peering.set_awaited(*drive, false);
        }
        let pgs = Vec::from_iter(self.writes.borrow().keys().copied());
        pgs.into_iter().for_each(|pg| self.on_progress(pg));
        self.work_added.notify_all();
        ended.into_iter().map(|(pg, _)| pg).collect()
    }

    /// Waits until there is something to propose as [`stria_placement::MapChange::ReportSync`].
    pub(crate) async fn next_report(&self) -> SyncReport {
        loop {
            let added = self.report_added.notified();
            if !self.report.borrow().is_empty() {
                return self.report.take();
            }
            added.await;
        }
    }

    /// Finds the drives that lag or have caught up. Never returns.
    pub(crate) async fn run(self: Rc<Self>) {
        loop {
            let (work_added, mut report) = (self.work_added.notified(), SyncReport::default());
            self.find_lagging_replicas(&mut report);
            self.find_absent_holders(&mut report);
            self.confirm_rejoining_drives(&mut report);
            let is_idle = report.is_empty() && self.writes.borrow().is_empty();
            let work_added = race(work_added, self.shard.activity.until_unsettled());
            self.report.replace(report);
            self.report_added.notify_all();
            if is_idle && self.shard.map().sync.rejoins().next().is_some() {
                // A rejoin lasts as long as a backfill, or as the outage of any PG.
                race(work_added, self.shard.env.next_period(timeouts::IDLE_TICK)).await;
            } else if is_idle {
                work_added.await;
            }
            self.shard.env.sleep_for(timeouts::TICK).await;
        }
    }

    fn find_lagging_replicas(&self, report: &mut SyncReport) {
        let (before, mut delayed) = (self.delayed.take(), self.delayed.borrow_mut());
        for pg in self.shard.activity.unsettled() {
            let replica = self.shard.replica(pg);
            let progress = replica.peering.progress();
            let Some(newest) = progress.delayed_record() else { continue };
            let is_still_delayed = |commit: &&DelayedCommit| {
                epoch_of(commit.seq) == replica.epoch()
                    && progress.awaited_without(commit.seq).next().is_some()
            };
            let commit = match before.get(&pg).filter(is_still_delayed) {
                Some(commit) => DelayedCommit { waited: commit.waited + timeouts::TICK, ..*commit },
                None => DelayedCommit { seq: newest, waited: timeouts::TICK },
            };
            if commit.waited > timeouts::in_sync_lag(Duration::from_nanos(self.shard.store().peak_flush_ns()))
            {
                tracing::debug!(pg = pg.0, waited = ?commit.waited, "a replica delays a commit");
                report.lagging.extend(progress.awaited_without(commit.seq));
            }
            delayed.insert(pg, commit);
        }
    }

    /// Waiting does not help a holder, because nothing more is sent to it.
    fn find_absent_holders(&self, report: &mut SyncReport) {
        self.writes.borrow_mut().retain(|pg, writes| {
            writes.iter_mut().for_each(|write| write.waited += timeouts::TICK);
            let holders = writes.iter().flat_map(|write| &write.absent_holders);
            report.lagging.extend(holders.filter(|drive| self.is_awaited(*pg, **drive)));
            writes.retain(|write| write.waited <= timeouts::IN_SYNC_WAIT);
            !writes.is_empty()
        });
    }

    fn confirm_rejoining_drives(&self, report: &mut SyncReport) {
        let (shard, map) = (&self.shard, self.shard.map().clone());
        for (drive, rejoin) in map.sync.rejoins() {
            let mut confirm =
                |pg| report.confirmations.insert(RejoinConfirmation { drive, attempt: rejoin.attempt, pg });
            // A shard gets only the maps that are durable on its own drive.
            if drive == shard.drive() && shard.env.shard() == ShardId(0) && !rejoin.has_metadata {
                confirm(None);
            }
            for (pg, replica) in shard.replicas().filter(|(pg, _)| !rejoin.pgs.contains(&pg.0)) {
                let is_activating = replica.borrow().peering.role() == Role::Activating;
                let is_replica = replica.borrow().mapping().acting.contains(&drive);
                if (replica.borrow().is_serving() || is_activating && is_replica)
                    && self.advance_catch_up(pg, drive, rejoin.attempt)
                    && self.confirms_from.borrow().get(&drive).is_none_or(|from| shard.env.now() >= *from)
                {
                    confirm(Some((pg, replica.borrow().epoch())));
                }
            }
        }
    }

    /// Makes the writes of `pg` wait for a rejoining drive once it is nearly caught up. Returns
    /// whether it also has all writes that did not wait for it.
    fn advance_catch_up(&self, pg: PgId, drive: DriveId, attempt: u64) -> bool {
        let (mut replica, mut catch_ups) = (self.shard.replica_mut(pg), self.catch_ups.borrow_mut());
        let catch_up = CatchUp { attempt, epoch: replica.epoch() };
        let is_replica = replica.mapping().acting.contains(&drive);
        let has_begun = catch_ups.get(&(pg, drive)) == Some(&catch_up);
        if !has_begun && is_replica && !replica.peering.progress().is_caught_up(drive) {
            return false;
        }
        catch_ups.insert((pg, drive), catch_up);
        replica.peering.set_awaited(drive, true);
        !is_replica || replica.peering.progress().may_confirm(drive)
    }
}
