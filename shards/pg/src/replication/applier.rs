//! Carries out what the protocol decides: writes records to the WAL, advances the commit point, and
//! starts and stops serving.
//!
//! Every change of a PG's [`PeeringState`](crate::peering::PeeringState) is followed by a call of
//! [`Applier::apply`]. That queues the requested writes, which one task per PG performs in order,
//! and reconciles the store and the outbox with the new state.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
};

use bytes::Bytes;
use stria_base::{DataId, PgId};
use stria_env::{Env, sync::Notify};
use stria_store::{BodyRef, Change, Extent, ExtentBody, MoveGuard, NewBody, ReplicatedRecord, Store};

use super::{
    Outbox,
    receive_window::{DroppedAppend, ReceiveWindow},
};
use crate::{
    backend::{Backend, BodyBackend, SourceRow},
    error::ReplicationError,
    peering::{Epoch, Flushed, NodeId, PgSeq, Role, WalWrite, seq_of},
    replica::{QueuedWrite, Writer},
    rpc::PgMessage,
    shard::{Retried, Shard},
    timeouts::{self, Clock},
};

/// Size of the receive window, as a multiple of the in-memory log. It is generous because a replica
/// that drops records needs a backfill if the primary trims them in the meantime.
const WINDOW_FACTOR: usize = 4;

/// Applies the protocol's decisions for all PGs of one core.
pub(crate) struct Applier<E: Env> {
    shard: Rc<Shard<E>>,
    outbox: Rc<Outbox<E>>,
    backend: Rc<Backend<E>>,
    window: RefCell<ReceiveWindow>,
    /// Notified when the writer of some PG becomes idle.
    writer_idle: Notify,
}

impl<E: Env> Applier<E> {
    pub(crate) fn new(shard: Rc<Shard<E>>, outbox: Rc<Outbox<E>>, backend: Rc<Backend<E>>) -> Self {
        let window = RefCell::new(ReceiveWindow::new(WINDOW_FACTOR * shard.options.log_bytes_max));
        Self { shard, outbox, backend, window, writer_idle: Notify::default() }
    }

    /// Called by the store when it has sequenced a record, whether created here or replicated.
    pub(crate) fn on_sequenced(&self, pg: PgId, seq: PgSeq, buffers: &[Bytes]) {
        self.shard.log.borrow_mut().push(pg, seq, buffers);
        let role = self.shard.replica(pg).peering.role();
        if role == Role::Active {
            let expected = self.shard.replica_mut(pg).peering.next_seq();
            assert_eq!(expected, Some(seq), "the store and the protocol assign the same sequence numbers");
        }
        if role.is_replicating() {
            self.outbox.update_all(pg);
        }
    }

    /// Called by the store when records have become durable. Each PG is reconciled once per call.
    pub(crate) fn on_flushed(self: &Rc<Self>, records: &[(PgId, PgSeq)]) {
        let mut by_pg: BTreeMap<PgId, (PgSeq, Vec<WalWrite>)> = BTreeMap::new();
        for (pg, seq) in records {
            let (last, writes) = by_pg.entry(*pg).or_default();
            *last = *seq;
            writes.extend(self.shard.replica_mut(*pg).peering.on_flushed(Flushed::Record(*seq)));
        }
        for (pg, (last, writes)) in by_pg {
            self.apply(pg, writes);
            self.release_window(pg, last);
        }
    }

    /// Queues the writes that the protocol has requested, and acts on the PG's new state.
    pub(crate) fn apply(self: &Rc<Self>, pg: PgId, writes: Vec<WalWrite>) {
        self.apply_with_records(pg, writes, self.shard.node(), &[]);
    }

    /// Like [`Self::apply`], where a [`WalWrite::Records`] refers to `records` from `source`.
    pub(crate) fn apply_with_records(
        self: &Rc<Self>,
        pg: PgId,
        writes: Vec<WalWrite>,
        source: NodeId,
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
        if replica.writer() == Writer::Idle && replica.has_queued_writes() {
            replica.set_writer(Writer::Applying);
            self.shard.env.spawn(self.clone().write_queued(pg));
        }
        drop(replica);
        self.reconcile(pg);
    }

    /// Returns whether the receive window has space for an append. If it has none, the records
    /// after `after` are requested again later.
    pub(crate) fn admit_append(&self, pg: PgId, primary: NodeId, epoch: Epoch, after: PgSeq) -> bool {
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
            if self.shard.replica(pg).writer() == Writer::Idle {
                return self.shard.replica_mut(pg).set_writer(Writer::Paused);
            }
            writer_idle.await;
        }
    }

    pub(crate) fn resume(self: &Rc<Self>, pg: PgId) {
        self.shard.replica_mut(pg).set_writer(Writer::Applying);
        self.shard.env.spawn(self.clone().write_queued(pg));
    }

    /// Brings the store, the outbox and waiting tasks in line with the PG's protocol state.
    fn reconcile(self: &Rc<Self>, pg: PgId) {
        let (shard, signals) = (&self.shard, &self.shard.signals);
        let mut replica = shard.replica_mut(pg);
        let is_active = replica.peering.role() == Role::Active;
        if replica.is_serving() && !is_active {
            replica.set_serving(false);
            shard.store().set_primary(pg, false);
            signals.changed.notify_all();
        }
        if replica.peering.needs_activation_report() {
            signals.report_due.notify_all();
        }
        if !replica.is_recovering() && replica.peering.fence_responses().log_to_fetch().is_some() {
            signals.log_fetch_due.notify_all();
        }
        if is_active && !replica.is_serving() && replica.writer() == Writer::Idle {
            replica.set_writer(Writer::Sweeping);
            shard.env.spawn(self.clone().start_serving(pg));
        }
        replica.log_transition(pg);
        let commit_point = replica.take_new_commit_point();
        drop(replica);
        if let Some(committed) = commit_point {
            shard.log.borrow_mut().commit(pg, committed);
            shard.store().advance(pg, committed);
        }
        self.outbox.update_all(pg);
    }

    fn release_window(&self, pg: PgId, last: PgSeq) {
        let dropped = self.window.borrow_mut().release(pg, last);
        for (pg, DroppedAppend { primary, epoch, after }) in dropped {
            if self.shard.is_current(pg, epoch) {
                self.outbox.send(pg, primary, PgMessage::AppendReject { epoch, after });
            }
        }
    }

    /// Starts to serve an active PG, after the calls of earlier epochs have ended and the engine
    /// has swept up what interrupted operations left behind.
    ///
    /// Both waits end early if a new epoch begins. The calls and the sweep may then be waiting for
    /// that epoch's writes, which are held back until this function returns.
    async fn start_serving(self: Rc<Self>, pg: PgId) {
        let (shard, epoch) = (&self.shard, self.shard.replica(pg).epoch());
        let is_current = || shard.is_current(pg, epoch) && shard.replica(pg).peering.role() == Role::Active;
        self.wait_until(|| shard.replica(pg).calls_in_flight() == 0 || !is_current()).await;
        if is_current() {
            shard.store().set_primary(pg, true);
            let is_swept = Rc::new(Cell::new(false));
            let (task_shard, task_is_swept) = (shard.clone(), is_swept.clone());
            shard.env.spawn(async move {
                // After an error, the next primary sweeps again.
                let _ = task_shard.engine.sweep_pg(pg, || task_shard.is_current(pg, epoch)).await;
                task_is_swept.set(true);
                task_shard.signals.changed.notify_all();
            });
            self.wait_until(|| is_swept.get() || !is_current()).await;
        }
        let is_serving = is_current();
        shard.replica_mut(pg).set_serving(is_serving);
        shard.store().set_primary(pg, is_serving);
        shard.signals.changed.notify_all();
        shard.signals.leases_due.notify_all();
        shard.replica_mut(pg).set_writer(Writer::Applying);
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

    async fn write_record(&self, pg: PgId, source: NodeId, record: &Bytes) -> Result<(), ReplicationError> {
        let store = self.shard.store();
        let mut record = ReplicatedRecord::decode(record).ok_or(ReplicationError::MalformedRecord)?;
        if let Some(kept) = record.kept {
            self.shard.log.borrow_mut().truncate(pg, kept);
        }
        if record.pg_seq <= self.shard.replica(pg).peering.committed() {
            store.check_recovery_space(record.changes.iter())?;
        }
        let mut allocated = Vec::new();
        let written: Result<(), ReplicationError> = async {
            let _guards = match record.references_extents() {
                // Boxed, so that this path does not enlarge the future for small objects.
                true => Box::pin(self.localize_bodies(pg, source, &mut record, &mut allocated)).await?,
                false => Vec::new(),
            };
            Ok(store.append_replicated(pg, record).await?)
        }
        .await;
        if written.as_ref().is_err_and(|error| !error.is_wal_failure()) {
            store.release(allocated);
        }
        written
    }

    /// Rewrites a record so that it references local copies of its bodies, and adds the extents of
    /// new copies to `allocated`. The returned guards keep existing copies from being moved before
    /// the record is written.
    async fn localize_bodies(
        &self,
        pg: PgId,
        source: NodeId,
        record: &mut ReplicatedRecord,
        allocated: &mut Vec<Extent>,
    ) -> Result<Vec<MoveGuard>, ReplicationError> {
        let (store, seq, mut guards) = (self.shard.store(), record.pg_seq, Vec::new());
        let keys: Vec<Box<[u8]>> = record.changes.iter().map(|change| change.key().into()).collect();
        for change in &mut record.changes {
            let Change::Put { key, body: new_body, .. } = change else { continue };
            let NewBody::Extents(body) = &*new_body else { continue };
            // A record that only changes metadata, or moves a row, references a body that is here.
            let _resident = store.resolve(pg, &keys).await?;
            if let Some(local) = find_extent_body(store, pg, &keys, body.id) {
                guards.push(store.prevent_move(local.id));
                *new_body = NewBody::Extents(Box::new(local));
            } else if let Some(inline) = find_inline_body(store, pg, &keys, body.id).await {
                *new_body = inline;
            } else if let Some(received) =
                self.backend.receive(SourceRow { node: source, pg, seq, key }, body).await?
            {
                if let NewBody::Extents(body) = &received {
                    allocated.extend(&body.extents);
                }
                *new_body = received;
            } else {
                // The body is gone because a later record replaces the row.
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
            && let Some(failures) = shard.failures_to_log(Retried::Replication, primary)
        {
            tracing::warn!(pg = pg.0, %primary, failures, %error, "failed to apply replicated record; retrying");
        }
        shard.replica_mut(pg).step_down(None);
        shard.signals.report_due.notify_all();
        shard.env.sleep_for(timeouts::APPLY_RETRY).await;
        // After the reset the protocol assumes that the whole log is durable.
        while store.flush().await.is_err() {
            shard.env.sleep_for(timeouts::APPLY_RETRY).await;
        }
        // This node may have been named primary of a newer epoch in the meantime.
        shard.replica_mut(pg).step_down(None);
        let writes = shard.replica_mut(pg).reset(store.acknowledged(pg), error.is_full(), shard.env.now());
        self.apply(pg, writes);
        self.release_window(pg, PgSeq::MAX);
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

/// Returns the small body `id` if one of the rows `keys` has it. A source that holds only a
/// placeholder for a small body references it like a large one.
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
