//! Delays the response to a write until every drive that is in sync has its part of it.
//!
//! A record still commits at a majority. The write then waits for the other replicas, and for the
//! holders whose fragments its body lacks. A drive that delays it for [`timeouts::IN_SYNC_LAG`] is
//! reported, and the write continues once the cluster map says that the drive is out of sync. See
//! [`stria_placement::SyncState`] for the invariant, and for how a drive rejoins.
//!
//! # Catching up in two passes
//!
//! A replica stores a deletion in place of a body that a later record has already replaced on the
//! primary. It may therefore have acknowledged a record and still lack the object. A write that
//! waits for a replica pins its body, which rules that out. For other records, the replica must
//! first reach the end of the log, and then the end that the log had at that moment. The second
//! pass includes every record that made it store such a deletion in the first.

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
    peering::{Epoch, PgSeq, seq_of},
    rpc::AwaitInSync,
    shard::Shard,
    timeouts::{self, Clock},
};

/// The number of times that a replica must reach the end of the log in order to catch up.
const CATCH_UP_PASSES: u8 = 2;

/// A write that is committed, and waits for its response.
struct WaitingWrite {
    epoch: Epoch,
    /// The record that the replicas must have.
    seq: PgSeq,
    /// The drives that should hold a fragment of the write's body, but do not.
    absent_holders: Vec<DriveId>,
    /// Each check adds one tick, so that a pause of this core does not count against other drives.
    waited: Duration,
    /// It is dropped if the wait fails.
    done: Sender<()>,
}

/// A rejoining drive for which the writes of one PG have begun to wait.
#[derive(Clone, Copy)]
struct CatchUp {
    attempt: u64,
    epoch: Epoch,
    /// The record that ends the current pass.
    target: PgSeq,
    passes_left: u8,
}

/// Makes the writes of one shard wait for the drives that are in sync, and confirms rejoining ones.
pub(crate) struct InSyncTracker<E: Env> {
    shard: Rc<Shard<E>>,
    writes: RefCell<BTreeMap<PgId, Vec<WaitingWrite>>>,
    /// The number of writes that are waiting for a later primary.
    forwarded: Cell<usize>,
    /// The epochs whose activation is waiting, and for how long; see [`WaitingWrite::waited`].
    activations: RefCell<BTreeMap<PgId, (Epoch, Duration)>>,
    catch_ups: RefCell<BTreeMap<(DriveId, PgId), CatchUp>>,
    /// The time before which each drive is not confirmed. By then, the status includes the last
    /// body that lacked a fragment on it.
    confirms_from: RefCell<BTreeMap<DriveId, Duration>>,
    work_added: Notify,
    report: RefCell<SyncReport>,
    report_added: Notify,
}

impl<E: Env> InSyncTracker<E> {
    pub(crate) fn new(shard: Rc<Shard<E>>) -> Self {
        let (writes, forwarded, activations, catch_ups, confirms_from) = Default::default();
        let (work_added, report, report_added) = Default::default();
        Self {
            shard,
            writes,
            forwarded,
            activations,
            catch_ups,
            confirms_from,
            work_added,
            report,
            report_added,
        }
    }

    /// Whether the writes of `pg` wait for `drive`.
    pub(crate) fn is_awaited(&self, pg: PgId, drive: DriveId) -> bool {
        let map = self.shard.map();
        let Some(rejoin) = map.sync.rejoin(drive) else { return map.sync.is_in_sync(drive) };
        rejoin.pgs.contains(&pg.0)
            || self.catch_ups.borrow().get(&(drive, pg)).is_some_and(|it| it.attempt == rejoin.attempt)
    }

    /// Returns the awaited drives that lack the record `seq`, or are among `absent_holders`.
    fn lagging_drives(
        &self,
        pg: PgId,
        seq: PgSeq,
        absent_holders: &[DriveId],
    ) -> impl Iterator<Item = DriveId> {
        let replica = self.shard.replica(pg);
        let replicas = (0..replica.mapping().acting.len()).filter_map(move |index| {
            let drive = replica.mapping().acting[index];
            (replica.peering.progress().matched(drive) < seq).then_some(drive)
        });
        replicas.chain(absent_holders.iter().copied()).filter(move |drive| self.is_awaited(pg, *drive))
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

    /// Waits until a write that has just committed in `pg` may be acknowledged. The caller must
    /// have pinned its body, if that is replicated, since before its record.
    ///
    /// # Errors
    /// `Unreachable` if some drive neither catches up nor goes out of sync in time.
    pub(crate) async fn wait(&self, pg: PgId, absent_holders: Vec<DriveId>) -> Result<(), DeliveryFailure> {
        let (shard, deadline) = (&self.shard, self.shard.env.now() + timeouts::IN_SYNC_WAIT);
        if self.wait_as_primary(pg, &absent_holders).await {
            return Ok(());
        }
        // Replicas acknowledge only to the current primary, whose log contains the write.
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
        for _ in 0..CATCH_UP_PASSES {
            if !self.wait_as_primary(pg, &absent_holders).await {
                return Err(PgError::NotPrimary);
            }
        }
        Ok(())
    }

    /// Waits for the records that are visible now. Returns false if this drive stops serving first,
    /// or after [`timeouts::IN_SYNC_WAIT`].
    async fn wait_as_primary(&self, pg: PgId, absent_holders: &[DriveId]) -> bool {
        let (shard, seq) = (&self.shard, self.shard.store().published_seq(pg));
        if !shard.is_serving(pg) {
            return false;
        }
        for drive in absent_holders {
            self.confirms_from.borrow_mut().insert(*drive, shard.env.now() + timeouts::STATUS_DELAY);
        }
        if self.lagging_drives(pg, seq, absent_holders).next().is_none() {
            return true;
        }
        let ((done, outcome), epoch) = (oneshot(), shard.replica(pg).epoch());
        let absent_holders = absent_holders.to_vec();
        let write = WaitingWrite { epoch, seq, absent_holders, waited: Duration::ZERO, done };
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
        let is_done = |write: &mut WaitingWrite| {
            self.lagging_drives(pg, write.seq, &write.absent_holders).next().is_none()
        };
        writes.extract_if(.., is_done).for_each(|write| write.done.send(()));
        if writes.is_empty() {
            all_writes.remove(&pg);
        }
    }

    /// Acts on a new cluster map.
    pub(crate) fn on_map(&self) {
        let pgs = Vec::from_iter(self.writes.borrow().keys().copied());
        pgs.into_iter().for_each(|pg| self.on_progress(pg));
        self.work_added.notify_all();
    }

    /// Whether the map may record the new acting set of `pg`. The tolerance then counts its new
    /// members, so those that are in sync need the whole log first.
    pub(crate) fn may_report_activation(&self, pg: PgId, epoch: Epoch) -> bool {
        let mut activations = self.activations.borrow_mut();
        if self.lagging_drives(pg, seq_of(epoch, 0), &[]).next().is_none() {
            activations.remove(&pg);
            return true;
        }
        if activations.get(&pg).is_none_or(|(waiting, _)| *waiting != epoch) {
            activations.insert(pg, (epoch, Duration::ZERO));
            self.work_added.notify_all();
        }
        false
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
            self.find_lagging_drives(&mut report);
            self.confirm_rejoining_drives(&mut report);
            let is_idle =
                report.is_empty() && self.writes.borrow().is_empty() && self.activations.borrow().is_empty();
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

    fn find_lagging_drives(&self, report: &mut SyncReport) {
        self.writes.borrow_mut().retain(|pg, writes| {
            for write in writes.iter_mut() {
                write.waited += timeouts::TICK;
                if write.waited > timeouts::IN_SYNC_LAG {
                    report.lagging.extend(self.lagging_drives(*pg, write.seq, &write.absent_holders));
                }
            }
            // Waiting does not help a holder, because nothing more is sent to it.
            let holders = writes.iter().flat_map(|write| &write.absent_holders);
            report.lagging.extend(holders.filter(|drive| self.is_awaited(*pg, **drive)));
            writes.retain(|write| write.waited <= timeouts::IN_SYNC_WAIT);
            !writes.is_empty()
        });
        self.activations.borrow_mut().retain(|pg, (epoch, waited)| {
            *waited += timeouts::TICK;
            let is_waiting = self.shard.is_current(*pg, *epoch)
                && self.shard.replica(*pg).peering.needs_activation_report();
            if is_waiting && *waited > timeouts::IN_SYNC_LAG {
                report.lagging.extend(self.lagging_drives(*pg, seq_of(*epoch, 0), &[]));
            }
            is_waiting
        });
    }

    fn confirm_rejoining_drives(&self, report: &mut SyncReport) {
        let (shard, map) = (&self.shard, self.shard.map().clone());
        let is_current = |drive, attempt| map.sync.rejoin(drive).is_some_and(|it| it.attempt == attempt);
        self.catch_ups.borrow_mut().retain(|(drive, _), catch_up| is_current(*drive, catch_up.attempt));
        for (drive, rejoin) in map.sync.rejoins() {
            let mut confirm =
                |pg| report.confirmations.insert(RejoinConfirmation { drive, attempt: rejoin.attempt, pg });
            // A shard gets only the maps that are durable on its own drive.
            if drive == shard.drive() && shard.env.shard() == ShardId(0) && !rejoin.has_metadata {
                confirm(None);
            }
            for (pg, replica) in shard.replicas().filter(|(pg, _)| !rejoin.pgs.contains(&pg.0)) {
                if replica.borrow().is_serving()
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
        let (replica, mut catch_ups) = (self.shard.replica(pg), self.catch_ups.borrow_mut());
        let (epoch, last) = (replica.epoch(), replica.peering.history().last());
        let (progress, is_replica) = (replica.peering.progress(), replica.mapping().acting.contains(&drive));
        let begun = catch_ups.get(&(drive, pg)).copied().filter(|catch_up| catch_up.epoch == epoch);
        if begun.is_none() && is_replica && !progress.is_caught_up(drive) {
            return false;
        }
        let mut catch_up =
            begun.unwrap_or(CatchUp { attempt, epoch, target: last, passes_left: CATCH_UP_PASSES });
        while catch_up.passes_left > 0 && (!is_replica || progress.matched(drive) >= catch_up.target) {
            catch_up.passes_left -= 1;
            catch_up.target = last;
        }
        catch_ups.insert((drive, pg), catch_up);
        catch_up.passes_left == 0
    }
}
