//! Carries out the decisions of the replication protocol: writes records to the WAL, advances the
//! commit point, and starts and stops serving.
//!
//! Every change of a PG's [`PeeringState`](crate::peering::PeeringState) is followed by a call to
//! [`Applier::apply`]. That call queues the requested writes, which one task per PG performs in
//! order. It also passes the new commit point to the store and schedules outgoing messages.

use std::{cell::RefCell, collections::BTreeMap, rc::Rc};

use bytes::Bytes;
use stria_base::{DataId, PgId};
use stria_env::{Env, sync::Notify};
use stria_store::{BodyRef, Change, Extent, ExtentBody, MoveGuard, NewBody, ReplicatedRecord, Store};

use super::{
    GrantedPins, InSyncTracker, MessageQueues,
    receive_window::{DroppedAppend, ReceiveWindow},
};
use crate::{
    backend::{Backend, BodyBackend, BodyOwnerRow},
    error::ReplicationError,
    peering::{DriveId, Epoch, Flushed, PgSeq, Role, WalWrite, epoch_of, index_of, seq_of},
    replica::{QueuedWrite, WriterState},
    rpc::PgMessage,
    shard::{RetriedOperation, Shard},
    timeouts::{self, Clock},
};

/// Memory limit for received records that are not durable yet, as a multiple of the limit of the
/// in-memory log. It is generous because a replica drops records beyond it, and needs a backfill if
/// the primary trims them before they are resent.
const RECEIVE_WINDOW_FACTOR: usize = 4;

/// Applies the protocol's decisions for all PGs of one shard.
pub(crate) struct Applier<E: Env> {
    shard: Rc<Shard<E>>,
    outbox: Rc<MessageQueues<E>>,
    backend: Rc<Backend<E>>,
    pins: Rc<GrantedPins<E>>,
    in_sync: Rc<InSyncTracker<E>>,
    window: RefCell<ReceiveWindow>,
    /// Notified when some PG has finished its queued writes.
    writer_idle: Notify,
}

impl<E: Env> Applier<E> {
    pub(crate) fn new(
        shard: Rc<Shard<E>>,
        outbox: Rc<MessageQueues<E>>,
        backend: Rc<Backend<E>>,
        pins: Rc<GrantedPins<E>>,
        in_sync: Rc<InSyncTracker<E>>,
    ) -> Self {
        let window = RefCell::new(ReceiveWindow::new(RECEIVE_WINDOW_FACTOR * shard.options.log_bytes_max));
        Self { shard, outbox, backend, pins, in_sync, window, writer_idle: Notify::default() }
    }

    /// Called by the store when it has sequenced a record, whether created here or replicated.
    pub(crate) fn on_sequenced(&self, pg: PgId, seq: PgSeq, buffers: &[Bytes]) {
        if index_of(seq) == 0 {
            self.log_epoch_record(pg, seq, buffers);
        } else {
            self.shard.log.borrow_mut().push(pg, seq, buffers);
        }
        let role = self.shard.replica(pg).peering.role();
        self.shard.activity.mark_unsettled(pg);
        if role == Role::Active {
            let expected = self.shard.replica_mut(pg).peering.next_seq();
            assert_eq!(expected, Some(seq), "the store and the protocol assign the same sequence numbers");
        }
        if role.is_replicating() {
            self.outbox.schedule_for_all_peers(pg);
        }
    }

    /// Logs the first record of an epoch. No catch-up may reach back across a disaster recovery,
    /// which the map forgets once it has ended. Only the epoch's acting set is sure to see it.
    fn log_epoch_record(&self, pg: PgId, seq: PgSeq, buffers: &[Bytes]) {
        let (map, mut log) = (self.shard.map(), self.shard.log.borrow_mut());
        let mapping = map.mapping(pg).filter(|mapping| mapping.epoch == epoch_of(seq));
        if mapping.is_some_and(|mapping| mapping.acting.contains(&self.shard.drive())) {
            log.push(pg, seq, buffers);
        } else {
            log.push_past(pg, seq, buffers);
        }
        if map.is_recovered(pg) {
            log.forget_keys(pg, seq);
        }
    }

    /// Called by the store when records have become durable. Acts on each PG's new state once,
    /// however many of its records are listed.
    pub(crate) fn on_flushed(self: &Rc<Self>, records: &[(PgId, PgSeq)]) {
        let mut by_pg: BTreeMap<PgId, (PgSeq, Vec<WalWrite>)> = BTreeMap::new();
        for (pg, seq) in records {
            let (last, writes) = by_pg.entry(*pg).or_default();
            *last = *seq;
            writes.extend(self.shard.replica_mut(*pg).peering.on_flushed(Flushed::Record(*seq)));
        }
        for (pg, (last, writes)) in by_pg {
            self.apply(pg, writes);
            self.release_receive_window(pg, last);
        }
    }

    /// Queues the writes that the protocol has requested, and acts on the PG's new state.
    pub(crate) fn apply(self: &Rc<Self>, pg: PgId, writes: Vec<WalWrite>) {
        self.apply_with_records(pg, writes, self.shard.drive(), &[]);
    }

    /// Like [`Self::apply`], and supplies the `records` received from the drive `source`, which a
    /// [`WalWrite::Records`] in `writes` appends.
    pub(crate) fn apply_with_records(
        self: &Rc<Self>,
        pg: PgId,
        writes: Vec<WalWrite>,
        source: DriveId,
        records: &[Bytes],
    ) {
        let mut replica = self.shard.replica_mut(pg);
        for write in writes {
            match write {
                WalWrite::Promise(epoch) => replica.enqueue(QueuedWrite::Promise(epoch)),
                WalWrite::Epoch { epoch, kept } => {
                    replica.enqueue(QueuedWrite::EpochRecord { seq: seq_of(epoch, 0), kept });
                }
                WalWrite::Records { after } => {
                    for record in records {
                        let Some(seq) = ReplicatedRecord::number(record).filter(|seq| *seq > after) else {
                            continue;
                        };
                        self.window.borrow_mut().accept(pg, seq, record.len());
                        replica.enqueue(QueuedWrite::Record { source, record: record.clone() });
                    }
                }
            }
        }
        if replica.writer() == WriterState::Idle && replica.has_queued_writes() {
            replica.set_writer(WriterState::Applying);
            self.shard.env.spawn(self.clone().write_queued(pg));
        }
        drop(replica);
        self.reconcile(pg);
    }

    /// Returns whether this shard has memory to accept another append. If not, the caller must drop
    /// the append, and the records after `after` are requested again once memory is free.
    pub(crate) fn admit_append(&self, pg: PgId, primary: DriveId, epoch: Epoch, after: PgSeq) -> bool {
        let mut window = self.window.borrow_mut();
        let is_full = window.is_full();
        if is_full {
            window.drop_append(pg, DroppedAppend { primary, epoch, after });
        }
        !is_full
    }

    /// Waits until the PG's queued writes are done, and holds back new ones until [`Self::resume`].
    pub(crate) async fn pause(&self, pg: PgId) {
        loop {
            let writer_idle = self.writer_idle.notified();
            if self.shard.replica(pg).writer() == WriterState::Idle {
                return self.shard.replica_mut(pg).set_writer(WriterState::Paused);
            }
            writer_idle.await;
        }
    }

    pub(crate) fn resume(self: &Rc<Self>, pg: PgId) {
        self.shard.replica_mut(pg).set_writer(WriterState::Applying);
        self.shard.env.spawn(self.clone().write_queued(pg));
    }

    /// Acts on the PG's current protocol state: starts or stops serving, advances the store's
    /// commit point, wakes waiting tasks and schedules outgoing messages.
    fn reconcile(self: &Rc<Self>, pg: PgId) {
        let (shard, signals) = (&self.shard, &self.shard.signals);
        let mut replica = shard.replica_mut(pg);
        let is_active = replica.peering.role() == Role::Active;
        if replica.is_serving() && !is_active {
            replica.set_serving(false);
            shard.store().set_primary(pg, false);
            signals.changed.notify_all();
        }
        if replica.peering.progress().needs_activation_report() {
            signals.report_due.notify_all();
        }
        if !replica.is_recovering() && replica.peering.fence_responses().log_to_fetch().is_some() {
            signals.log_fetch_due.notify_all();
        }
        if is_active && !replica.is_serving() && replica.writer() == WriterState::Idle {
            replica.set_writer(WriterState::Draining);
            shard.env.spawn(self.clone().start_serving(pg));
        }
        shard.activity.mark_unsettled(pg);
        if replica.take_role_change() {
            shard.activity.on_roles_changed();
        }
        replica.log_transition(pg);
        let commit_point = replica.take_new_commit_point();
        drop(replica);
        if let Some(committed) = commit_point {
            if is_active {
                self.pins.share(pg);
            }
            shard.log.borrow_mut().commit(pg, committed);
            shard.store().advance(pg, committed);
        }
        self.in_sync.on_progress(pg);
        self.outbox.schedule_for_all_peers(pg);
    }

    fn release_receive_window(&self, pg: PgId, last: PgSeq) {
        let dropped = self.window.borrow_mut().release(pg, last);
        for (pg, DroppedAppend { primary, epoch, after }) in dropped {
            if self.shard.is_current(pg, epoch) {
                self.outbox.send(pg, primary, PgMessage::AppendReject { epoch, after });
            }
        }
    }

    /// Starts to serve a newly active PG, once the calls of earlier epochs have ended. The rows
    /// that interrupted deletions have orphaned are then deleted in the background.
    ///
    /// The wait ends early if a new epoch begins. That avoids a deadlock: the calls may depend on
    /// the new epoch's writes, which stay queued until this function returns.
    async fn start_serving(self: Rc<Self>, pg: PgId) {
        let (shard, epoch) = (&self.shard, self.shard.replica(pg).epoch());
        let is_current = || shard.is_current(pg, epoch) && shard.replica(pg).peering.role() == Role::Active;
        self.wait_until(|| shard.replica(pg).calls_in_flight() == 0 || !is_current()).await;
        let is_serving = is_current();
        shard.replica_mut(pg).set_serving(is_serving);
        shard.store().set_primary(pg, is_serving);
        if is_serving {
            let primary = shard.clone();
            shard.env.spawn(async move {
                let is_primary = || primary.is_current(pg, epoch) && primary.is_serving(pg);
                // Errors are ignored: orphaned rows only waste space, and the next primary tries
                // again to delete them.
                let _ = primary.engine.sweep_pg(pg, is_primary).await;
            });
        }
        shard.signals.changed.notify_all();
        shard.activity.on_roles_changed();
        shard.signals.started_serving.notify_all();
        shard.replica_mut(pg).set_writer(WriterState::Applying);
        self.clone().write_queued(pg).await;
    }

    async fn wait_until(&self, condition: impl Fn() -> bool) {
        loop {
            let changed = self.shard.signals.changed.notified();
            if condition() {
                return;
            }
            changed.await;
        }
    }

    /// Performs the PG's queued writes until there are none left.
    async fn write_queued(self: Rc<Self>, pg: PgId) {
        loop {
            let next = self.shard.replica_mut(pg).next_write();
            let Some(write) = next else { break };
            if let Err(error) = self.write(pg, write).await {
                self.reset_after_error(pg, &error).await;
            }
        }
        self.writer_idle.notify_all();
        self.reconcile(pg);
    }

    async fn write(self: &Rc<Self>, pg: PgId, write: QueuedWrite) -> Result<(), ReplicationError> {
        match write {
            QueuedWrite::Promise(epoch) => {
                self.shard.store().flush().await?;
                let writes = self.shard.replica_mut(pg).peering.on_flushed(Flushed::Promise(epoch));
                self.apply(pg, writes);
                Ok(())
            }
            QueuedWrite::EpochRecord { seq, kept } => {
                self.shard.log.borrow_mut().truncate(pg, kept);
                Ok(self.shard.store().begin_epoch(pg, kept, seq).await?)
            }
            QueuedWrite::Record { source, record } => self.write_record(pg, source, &record).await,
        }
    }

    async fn write_record(&self, pg: PgId, source: DriveId, record: &Bytes) -> Result<(), ReplicationError> {
        let store = self.shard.store();
        let mut record = ReplicatedRecord::decode(record).ok_or(ReplicationError::MalformedRecord)?;
        if let Some(kept) = record.kept {
            self.shard.log.borrow_mut().truncate(pg, kept);
        }
        if record.pg_seq <= self.shard.replica(pg).peering.committed() {
            store.check_space_for_missed_record(&record.changes)?;
        }
        let mut allocated = Vec::new();
        let written: Result<(), ReplicationError> = async {
            let _guards = match record.references_extents() {
                // Boxed, so that this path does not enlarge the future for small objects.
                true => {
                    Box::pin(self.ensure_local_body_copies(pg, source, &mut record, &mut allocated)).await?
                }
                false => Vec::new(),
            };
            Ok(store.append_replicated(pg, record).await?)
        }
        .await;
        store.release_if_rejected(&written, allocated);
        written
    }

    /// Rewrites a record so that it references local copies of its bodies, and adds the extents of
    /// new copies to `allocated`. The returned guards keep defragmentation from moving existing
    /// copies before the record is written.
    async fn ensure_local_body_copies(
        &self,
        pg: PgId,
        source: DriveId,
        record: &mut ReplicatedRecord,
        allocated: &mut Vec<Extent>,
    ) -> Result<Vec<MoveGuard>, ReplicationError> {
        let (store, seq, mut guards) = (self.shard.store(), record.pg_seq, Vec::new());
        let keys: Vec<Box<[u8]>> = record.changes.iter().map(|change| change.key().into()).collect();
        for change in &mut record.changes {
            let Change::Put { key, body: new_body, .. } = change else { continue };
            let NewBody::Extents(body) = &*new_body else { continue };
            // Look for a local copy first. If the record only changes metadata or moves a row to
            // another key, this drive already has the body.
            let _resident = store.resolve(pg, &keys).await?;
            if let Some(local) = find_extent_body(store, pg, &keys, body.id) {
                guards.push(store.prevent_move(local.id));
                *new_body = NewBody::Extents(Box::new(local));
            } else if let Some(inline) = find_inline_body(store, pg, &keys, body.id).await {
                *new_body = inline;
            } else if let Some(received) =
                self.backend.copy_body_for_record(BodyOwnerRow { drive: source, pg, seq, key }, body).await?
            {
                if let NewBody::Extents(body) = &received {
                    allocated.extend(&body.extents);
                }
                *new_body = received;
            } else {
                // The sender no longer has the body, because a later record overwrites or deletes
                // the row. Store a deletion until that record arrives.
                *change = Change::Delete { key: std::mem::take(key) };
            }
        }
        Ok(guards)
    }

    /// Recovers from a failed write: a primary steps down, and the replica drops its queued writes
    /// and continues from what the WAL has.
    async fn reset_after_error(self: &Rc<Self>, pg: PgId, error: &ReplicationError) {
        let (shard, store) = (&self.shard, self.shard.store());
        let primary = shard.replica(pg).mapping().primary;
        if !store.is_stopping()
            && let Some(failures) = shard.failures_to_log(RetriedOperation::Replication, primary)
        {
            tracing::warn!(
                pg = pg.0,
                primary = shard.describe_drive(primary),
                failures,
                %error,
                "failed to apply replicated record; retrying"
            );
        }
        shard.step_down(pg, None);
        shard.env.sleep_for(timeouts::APPLY_RETRY).await;
        // Flush first, because `reset` below treats every record in the WAL as durable.
        while store.flush().await.is_err() {
            shard.env.sleep_for(timeouts::APPLY_RETRY).await;
        }
        // Step down again: this drive may have been named primary of a newer epoch during the wait.
        shard.step_down(pg, None);
        let writes = shard.replica_mut(pg).reset(store.acknowledged(pg), error.is_full(), shard.env.now());
        self.apply(pg, writes);
        self.release_receive_window(pg, PgSeq::MAX);
    }
}

/// Returns the large body `id` if the newest version of one of the rows `keys` references it.
fn find_extent_body<E: Env>(
    store: &Store<E>,
    pg: PgId,
    keys: &[Box<[u8]>],
    id: DataId,
) -> Option<ExtentBody> {
    keys.iter().find_map(|key| {
        store.newest(pg, key, |row, _| match row.map(|row| row.body()) {
            Some(BodyRef::Extents(body)) if body.id == id => Some((*body).clone()),
            _ => None,
        })
    })
}

/// Returns the inline body `id` if one of the local rows `keys` has it. A record can reference such
/// a body as if it were in extents, if the sender lost its own copy and stored a placeholder.
async fn find_inline_body<E: Env>(
    store: &Store<E>,
    pg: PgId,
    keys: &[Box<[u8]>],
    id: DataId,
) -> Option<NewBody> {
    let inline = keys.iter().find_map(|key| {
        store.row(pg, key, |row| match row.map(|row| row.body()) {
            Some(BodyRef::Inline(inline)) if inline.id == id => Some(inline),
            _ => None,
        })
    })?;
    let bytes = store.read_inline(&inline).await.ok()?;
    Some(NewBody::Inline { id, bytes: Bytes::copy_from_slice(&bytes) })
}
