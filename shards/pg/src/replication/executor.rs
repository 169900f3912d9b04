//! Executes client calls on the primary.
//!
//! A reply that depends on reading rows is valid only if the primary still held its leases *after*
//! the read. A committed write is acknowledged even if the leases have expired since. A call fails
//! with [`DeliveryFailure::WrongShard`], which makes the caller retry, only if it had no effect. If
//! it may have had one, it fails with [`DeliveryFailure::Unreachable`].

mod consistency;
mod hold;

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    pin::pin,
    rc::Rc,
    time::Duration,
};

use bytes::Bytes;
use stria_base::{DataId, PgId, VolumeId};
use stria_engine::{Call, EngineError, Operation, Reply, history::PeerReplicas, quota::ReleaseQuota};
use stria_env::{
    Env, LocalBoxFuture,
    sync::{Either, oneshot, race},
    wait::{self, Wait},
};
use stria_store::{SpaceLevel, StoreError};

use self::{consistency::EarlyWriteTable, hold::HoldGate};
use super::{GrantedPins, InSyncTracker, SpaceTracker};
use crate::{
    backend::{Backend, BodyBackend, BodyLocation, replicated::ReplicaReads},
    error::{DeliveryFailure, ReplicationError},
    peering::Epoch,
    shard::Shard,
    timeouts::{self, Clock},
};

/// Executes calls for the PGs whose primary is this shard.
pub(crate) struct CallExecutor<E: Env> {
    shard: Rc<Shard<E>>,
    space: Rc<SpaceTracker<E>>,
    backend: Rc<Backend<E>>,
    reads: Rc<ReplicaReads<E>>,
    pins: Rc<GrantedPins<E>>,
    in_sync: Rc<InSyncTracker<E>>,
    /// The PGs that have got a replicated body which may have to be coded.
    pub(crate) uncoded_pgs: RefCell<BTreeSet<PgId>>,
    /// The PGs whose changes may have made bodies worth packing.
    pub(crate) changed_pgs: RefCell<BTreeSet<PgId>>,
    /// Whether a call has had to wait for memory in the PG log since the last call ended.
    has_log_waiter: Cell<bool>,
    early_writes: EarlyWriteTable,
    pub(crate) hold_gate: HoldGate,
    /// Number of lookups that this shard has served as a replica.
    pub(crate) replica_reads: Cell<u64>,
}

/// Counts a call as in flight in its PGs until it is dropped.
struct InFlightCall<'a, E: Env> {
    executor: &'a CallExecutor<E>,
    pgs: &'a [PgId],
    /// The epoch of each PG when the call was admitted.
    epochs: Vec<Epoch>,
}

impl<E: Env> Drop for InFlightCall<'_, E> {
    fn drop(&mut self) {
        // `changed` wakes every waiting call, so notify it only if a task waits for a call to end:
        // a write that needs log memory, or a new primary that is about to serve.
        let mut is_awaited = self.executor.has_log_waiter.take();
        for pg in self.pgs {
            let mut replica = self.executor.shard.replica_mut(*pg);
            replica.end_call();
            is_awaited |= !replica.is_serving();
        }
        if is_awaited {
            self.executor.shard.signals.changed.notify_all();
        }
    }
}

/// Whether a write stores no data yet, or is acknowledged before its commit.
///
/// The reply decides, because a write that asks for a weak consistency level may run at `quorum`,
/// and is then reported as such.
fn may_have_one_copy(reply: &Reply) -> bool {
    match reply {
        Reply::PutObjectEarly(Ok(written)) => written.uncommitted.is_some(),
        Reply::OpenLayout(_) => true,
        _ => false,
    }
}

impl<E: Env> PeerReplicas for CallExecutor<E> {
    fn lack_space(&self, pg: PgId, needed: SpaceLevel) -> bool {
        self.space.is_short(pg, needed)
    }

    fn fetch_inline_body<'a>(
        &'a self,
        pg: PgId,
        key: &'a [u8],
        id: DataId,
    ) -> LocalBoxFuture<'a, Result<Option<Bytes>, EngineError>> {
        Box::pin(self.reads.fetch_small_body(pg, key, id))
    }
}

impl<E: Env> CallExecutor<E> {
    pub(crate) fn new(
        shard: Rc<Shard<E>>,
        space: Rc<SpaceTracker<E>>,
        backend: Rc<Backend<E>>,
        reads: Rc<ReplicaReads<E>>,
        pins: Rc<GrantedPins<E>>,
        in_sync: Rc<InSyncTracker<E>>,
    ) -> Self {
        Self {
            shard,
            space,
            backend,
            reads,
            pins,
            in_sync,
            uncoded_pgs: RefCell::default(),
            changed_pgs: RefCell::default(),
            has_log_waiter: Cell::new(false),
            early_writes: EarlyWriteTable::default(),
            hold_gate: HoldGate::default(),
            replica_reads: Cell::new(0),
        }
    }

    /// Executes a call if this shard is the primary of all `pgs`.
    ///
    /// # Errors
    /// `WrongShard` if the call had no effect: the caller still owns the call's large body and may
    /// retry. `Unreachable` otherwise: the caller must neither reuse nor free the body.
    pub(crate) async fn execute(
        self: &Rc<Self>,
        pgs: &[PgId],
        mut call: Call,
    ) -> Result<Reply, DeliveryFailure> {
        // The rare paths are boxed, so that they do not enlarge the future of every call.
        match call {
            Call::AwaitReplicas(_) => return Box::pin(self.await_replicas(pgs)).await,
            Call::LookupOnReplica(lookup) => return Box::pin(self.lookup_on_replica(lookup)).await,
            Call::PutObjectEarly(ref mut put) => put.level = self.level_within_lag_bound(pgs[0], put.level),
            _ if call.is_read_only() && !self.early_writes.is_empty() => {
                Box::pin(self.await_early_writes(pgs)).await?;
            }
            _ => {}
        }
        let timeout = timeouts::call(call.extent_body_mut().map_or(0, |body| body.bytes));
        // Most reads complete at once, and then the timer never reads the clock.
        let timeout = self.until_timeout_or_move(pgs[0], timeout);
        if call.is_read_only() {
            return match race(Box::pin(self.execute_local(pgs, call)), timeout).await {
                Either::First(outcome) => outcome,
                Either::Second(()) => Err(DeliveryFailure::Unreachable),
            };
        }
        // A write runs in its own task. It must not be cancelled between its record and the cleanup
        // that follows, even if the caller goes away.
        let (sender, receiver) = oneshot();
        let body =
            call.extent_body_mut().filter(|body| BodyLocation::of(body) == BodyLocation::Local).cloned();
        let (executor, pgs) = (self.clone(), pgs.to_vec());
        self.shard.env.spawn(async move {
            let outcome = executor.import_body_and_execute(&pgs, call).await;
            executor.note_early_write(pgs[0], &outcome);
            match (&outcome, body) {
                _ if sender.is_awaited() => {}
                // The caller has gone away and will not retry, so free the body here.
                (Err(DeliveryFailure::WrongShard), Some(body)) => {
                    executor.shard.store().release(body.extents)
                }
                (Ok(reply), _) => executor.release_reply_pin(reply),
                _ => {}
            }
            sender.send(outcome);
        });
        match wait::on(Wait::Replication, pin!(race(receiver, timeout))).await {
            Either::First(Some(outcome)) => outcome,
            Either::First(None) | Either::Second(()) => Err(DeliveryFailure::Unreachable),
        }
    }

    /// Waits for `timeout`, or until `pg` has moved away from this drive. The drive would never
    /// learn whether its last records have committed.
    async fn until_timeout_or_move(&self, pg: PgId, timeout: Duration) {
        let (shard, deadline) = (&self.shard, self.shard.env.now() + timeout);
        loop {
            shard.env.sleep_for(timeouts::MEMBERSHIP_CHECK).await;
            let is_member =
                shard.find_replica(pg).is_ok_and(|it| it.borrow().mapping().includes(shard.drive()));
            if !is_member || shard.env.now() >= deadline {
                return;
            }
        }
    }

    /// Executes a write. If its body was uploaded to an earlier primary, a local copy is made
    /// first.
    async fn import_body_and_execute(&self, pgs: &[PgId], mut call: Call) -> Result<Reply, DeliveryFailure> {
        let body = call.extent_body_mut().map(|body| (BodyLocation::of(body), body));
        let Some((BodyLocation::Remote(source), body)) = body else {
            return self.execute_write(pgs, call).await;
        };
        if !self.is_primary_in_map(pgs) {
            return Err(DeliveryFailure::WrongShard);
        }
        if !self.shard.is_reachable(source) {
            return Err(DeliveryFailure::Unreachable);
        }
        let copy = match self.backend.copy_from_previous_primary(source, body).await {
            Ok(copy) => copy,
            Err(ReplicationError::Store(error @ StoreError::Full { .. })) => {
                return self.reject(call, error).await;
            }
            Err(_) => return Err(DeliveryFailure::Unreachable),
        };
        body.clone_from(&copy);
        let outcome = self.execute_write(pgs, call).await;
        if let Err(DeliveryFailure::WrongShard) = outcome {
            self.shard.store().release(copy.extents);
        }
        outcome
    }

    /// Executes a write whose large body, if it has one, is on the local drive. Then waits until
    /// the holders whose fragments its body lacks are out of sync.
    async fn execute_write(&self, pgs: &[PgId], mut call: Call) -> Result<Reply, DeliveryFailure> {
        let admitted = self.hold_gate.admit(&self.shard.map(), &call);
        let Some(_admitted) = admitted else { return Err(Box::pin(self.refuse_held(pgs[0], call)).await) };
        let mut absent = Vec::new();
        if let Some((body, sealed)) = call.sealed_fragments() {
            match Box::pin(self.in_sync.absent_holders(pgs[0], body, sealed)).await {
                Ok(holders) => absent = holders,
                Err(error) => return self.reject(call, error).await,
            }
        }
        self.changed_pgs.borrow_mut().extend(pgs);
        let needed = call.required_space();
        let replicated_bytes = call.extent_body_mut().map(|body| body.bytes);
        let mut outcome = self.execute_local(pgs, call).await;
        if !absent.is_empty()
            && outcome.as_ref().is_ok_and(|reply| reply.error().is_none())
            && let Err(failure) = Box::pin(self.in_sync.wait(pgs[0], absent)).await
        {
            outcome = Err(failure);
        }
        // The PG may have shrunk to this drive since the write was admitted, and committed it
        // alone.
        if !outcome.as_ref().is_ok_and(may_have_one_copy)
            && pgs
                .iter()
                .any(|pg| self.space.lacks_second_copy(*pg, needed) || self.lacks_copies_for(*pg, needed))
            && outcome.as_ref().is_ok_and(|reply| reply.error().is_none())
        {
            outcome = Err(DeliveryFailure::Unreachable);
        }
        if replicated_bytes.is_some_and(|bytes| self.shard.map().may_code(bytes)) {
            self.uncoded_pgs.borrow_mut().insert(pgs[0]);
        }
        outcome
    }

    /// Executes a call whose large body, if it has one, is on the local drive.
    async fn execute_local(&self, pgs: &[PgId], mut call: Call) -> Result<Reply, DeliveryFailure> {
        let (shard, body) = (&self.shard, call.extent_body_mut().cloned());
        let is_full = self.space.must_refuse(pgs[0], call.required_space()).await;
        let stored = match &body {
            _ if is_full => Err(StoreError::Full { volume: VolumeId(0) }),
            Some(body) => self.backend.write(pgs[0], body).await,
            None => Ok(()),
        };
        if let Err(error) = stored {
            if let Some(body) = body {
                self.backend.free_replica_copies(pgs[0], body.id);
                shard.store().release(body.extents);
            }
            return self.reject(call, error).await;
        }
        let in_flight = self.admit(pgs, (!call.is_read_only()).then(|| call.required_space())).await?;
        let damaged = pgs.iter().find(|pg| call.is_client_read() && shard.needs_repair(**pg));
        let refusal = damaged.and_then(|pg| call.error_reply(StoreError::ReadOnly { pg: *pg }));
        let reply = self.reads.execute_with_fallback(pgs[0], call).await;
        // A damaged replica serves only if it has no peers. It may have lost any row.
        let reply = refusal.filter(|_| reply.reports_absence()).unwrap_or(reply);
        if let (Some(body), Some(error)) = (&body, reply.error())
            && !matches!(error, EngineError::Store(_))
        {
            // The engine rejected the call before it created a record, so the replicas can free
            // their copies of the body.
            self.backend.free_replica_copies(pgs[0], body.id);
        }
        let still_serves =
            |(pg, epoch): (&PgId, &Epoch)| shard.is_current(*pg, *epoch) && shard.may_serve(*pg);
        let has_lease = pgs.iter().zip(&in_flight.epochs).all(still_serves);
        // A write normally returns once its record is committed. After the epoch has ended, it may
        // also return because its uncommitted rows were made visible for a backfill. Such a write
        // can still be rolled back, so it must not be acknowledged.
        let is_committed =
            has_lease || pgs.iter().all(|pg| !shard.replica(*pg).may_have_visible_uncommitted_rows());
        drop(in_flight);
        match reply.error() {
            Some(EngineError::Store(StoreError::RolledBack)) => {}
            Some(EngineError::Store(_)) => return Ok(reply),
            None if reply.reports_change() && is_committed => return Ok(reply),
            None if reply.reports_change() => return Err(DeliveryFailure::Unreachable),
            _ if has_lease => return Ok(reply),
            _ => {}
        }
        self.release_reply_pin(&reply);
        // The call had no effect, so it can be retried (`WrongShard`), unless it had a large body,
        // which the engine has already freed.
        Err(if body.is_some() { DeliveryFailure::Unreachable } else { DeliveryFailure::WrongShard })
    }

    /// Fails a write before it has reached the engine, and releases its quota reservation.
    async fn reject(&self, mut call: Call, error: StoreError) -> Result<Reply, DeliveryFailure> {
        if let Some(reservation) = call.take_reservation() {
            ReleaseQuota { reservation }.run(&self.shard.engine).await;
        }
        call.error_reply(error).ok_or(DeliveryFailure::Unreachable)
    }

    /// Fails a write that a hold refuses, and frees what it has reserved. The client may retry.
    async fn refuse_held(&self, pg: PgId, mut call: Call) -> DeliveryFailure {
        if let Some(body) = call.extent_body_mut().cloned() {
            self.backend.free_replica_copies(pg, body.id);
            self.shard.store().release(body.extents);
        }
        if let Some(reservation) = call.take_reservation() {
            ReleaseQuota { reservation }.run(&self.shard.engine).await;
        }
        DeliveryFailure::Unreachable
    }

    /// Releases the body pin in a reply that will not be delivered to the caller.
    fn release_reply_pin(&self, reply: &Reply) {
        reply.pin().into_iter().for_each(|pin| self.pins.unpin_in_background(pin));
    }

    /// Whether the map names this drive as primary of all `pgs`. It may still be peering.
    fn is_primary_in_map(&self, pgs: &[PgId]) -> bool {
        let primary = |pg: &PgId| Some(self.shard.find_replica(*pg).ok()?.borrow().mapping().primary);
        pgs.iter().all(|pg| primary(pg) == Some(self.shard.drive()))
    }

    /// Whether a write that needs `needed` stores new data, for which `pg` has too few copies.
    fn lacks_copies_for(&self, pg: PgId, needed: SpaceLevel) -> bool {
        needed != SpaceLevel::Deletions && self.shard.is_below_min_copies(pg)
    }

    /// Waits until all `pgs` may be served. A write, which needs the space `write`, also waits
    /// until they have memory for another record, and their minimum of copies.
    async fn admit<'a>(
        &'a self,
        pgs: &'a [PgId],
        write: Option<SpaceLevel>,
    ) -> Result<InFlightCall<'a, E>, DeliveryFailure> {
        let shard = &self.shard;
        let arrived_at = shard.env.now();
        shard.activity.last_call_at.set(arrived_at);
        let deadline = arrived_at + timeouts::PRIMARY_WAIT;
        loop {
            let changed = shard.signals.changed.notified();
            if !self.is_primary_in_map(pgs) || shard.env.now() >= deadline {
                return Err(DeliveryFailure::WrongShard);
            }
            let has_log_space = write.is_none() || pgs.iter().all(|pg| shard.log.borrow().can_append(*pg));
            let has_copies =
                write.is_none_or(|needed| !pgs.iter().any(|pg| self.lacks_copies_for(*pg, needed)));
            if has_log_space && has_copies && pgs.iter().all(|pg| shard.may_serve(*pg)) {
                let begin = |pg: &PgId| {
                    let mut replica = shard.replica_mut(*pg);
                    replica.begin_call();
                    replica.epoch()
                };
                return Ok(InFlightCall { executor: self, pgs, epochs: pgs.iter().map(begin).collect() });
            }
            self.has_log_waiter.set(self.has_log_waiter.get() || !has_log_space);
            race(changed, shard.env.sleep_for(timeouts::CALL_RETRY)).await;
        }
    }
}
