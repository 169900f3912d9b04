//! The consistency levels other than `quorum`.
//!
//! A write at `local` or `replicated` is acknowledged when it is durable on the primary. It commits
//! and becomes visible like any other, so reads on the primary wait for it. A write at `all` is an
//! ordinary write, after which the caller waits until every replica has acknowledged it.
//!
//! A read at `one` is served by a replica whose visible rows are all committed. Replicas learn the
//! commit point only as far as the primary has made it visible, so such a read may be stale but is
//! never ahead of the primary. The replica declines if it has a pending change of the key, which
//! lets it see every write that was acknowledged at `all`. It also declines a miss, because it
//! temporarily deletes a row whose body a later record replaces.

use std::{cell::RefCell, collections::BTreeMap, time::Duration};

use stria_base::{PgId, consistency::WriteConsistency};
use stria_engine::{
    EngineError, Operation, Reply,
    calls::{Found, FoundBody, LookupOnReplica, WrittenEarly},
    keys,
};
use stria_env::{Env, sync::race};
use stria_placement::replicas_for_write_all;

use super::CallExecutor;
use crate::{
    error::{DeliveryFailure, PgError},
    peering::{PgSeq, epoch_of},
    rpc::ReadWithoutQuorum,
    timeouts::{self, Clock},
};

/// Number of uncommitted records from which writes at `replicated` wait for their commit.
const UNCOMMITTED_MAX: u64 = 256;

/// The writes of one PG that were acknowledged before their commit.
#[derive(Clone, Copy)]
struct EarlyWrites {
    last: PgSeq,
    /// One of the oldest, and when it was acknowledged. It measures the replication lag.
    sample: PgSeq,
    sampled_at: Duration,
}

/// The [`EarlyWrites`] of each PG that may still have some uncommitted.
#[derive(Default)]
pub(super) struct EarlyWriteTable(RefCell<BTreeMap<PgId, EarlyWrites>>);

impl EarlyWriteTable {
    pub(super) fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }
}

impl<E: Env> CallExecutor<E> {
    /// Whether a record of this primary is visible, or its epoch has ended. A new epoch commits or
    /// rolls back all earlier records before it serves.
    fn is_settled(&self, pg: PgId, seq: PgSeq) -> bool {
        !self.shard.is_current(pg, epoch_of(seq)) || self.shard.store().published_seq(pg) >= seq
    }

    fn unsettled_early_writes(&self, pg: PgId) -> Option<EarlyWrites> {
        let mut table = self.early_writes.0.borrow_mut();
        if self.is_settled(pg, table.get(&pg)?.last) {
            table.remove(&pg);
        }
        table.get(&pg).copied()
    }

    /// Returns the level at which to execute a write that asks for `level`.
    pub(super) fn level_within_lag_bound(&self, pg: PgId, level: WriteConsistency) -> WriteConsistency {
        if self.shard.map().is_pair() {
            return WriteConsistency::Quorum;
        }
        let early = self.unsettled_early_writes(pg).filter(|_| level == WriteConsistency::Replicated);
        let Some(early) = early else { return level };
        let is_old = !self.is_settled(pg, early.sample)
            && self.shard.env.now() >= early.sampled_at + self.shard.options.async_lag_max;
        let uncommitted = early.last - self.shard.store().published_seq(pg);
        if is_old || uncommitted >= UNCOMMITTED_MAX { WriteConsistency::Quorum } else { level }
    }

    /// Records a write that is about to be acknowledged, if it is not committed yet.
    pub(super) fn note_early_write(&self, pg: PgId, outcome: &Result<Reply, DeliveryFailure>) {
        let Ok(Reply::PutObjectEarly(Ok(WrittenEarly { uncommitted: Some(seq), .. }))) = *outcome else {
            return;
        };
        let new = EarlyWrites { last: seq, sample: seq, sampled_at: self.shard.env.now() };
        let next = match self.unsettled_early_writes(pg) {
            Some(old) if self.is_settled(pg, old.sample) => EarlyWrites { last: old.last.max(seq), ..new },
            Some(old) => EarlyWrites { last: old.last.max(seq), ..old },
            None => new,
        };
        self.early_writes.0.borrow_mut().insert(pg, next);
    }

    /// Waits until the writes of `pgs` that have been acknowledged so far are visible.
    pub(super) async fn await_early_writes(&self, pgs: &[PgId]) -> Result<(), DeliveryFailure> {
        for pg in pgs {
            if let Some(early) = self.unsettled_early_writes(*pg) {
                self.await_acknowledgements(|| self.is_settled(*pg, early.last)).await?;
            }
        }
        Ok(())
    }

    /// Waits until every replica of `pgs` has the records that are committed now.
    pub(super) async fn await_replicas(&self, pgs: &[PgId]) -> Result<Reply, DeliveryFailure> {
        let shard = &self.shard;
        let epochs = self.admit(pgs, None).await?.epochs.clone();
        let targets: Vec<PgSeq> = pgs.iter().map(|pg| shard.store().published_seq(*pg)).collect();
        for ((pg, epoch), target) in pgs.iter().zip(epochs).zip(targets) {
            let has_all = || {
                let replica = shard.replica(*pg);
                let acting = &replica.mapping().acting;
                acting.len() >= replicas_for_write_all(&shard.map())
                    && acting.iter().all(|drive| replica.peering.progress().matched(*drive) >= target)
            };
            self.await_acknowledgements(|| !shard.is_current(*pg, epoch) || has_all()).await?;
            if !shard.is_current(*pg, epoch) {
                return Err(DeliveryFailure::WrongShard);
            }
        }
        Ok(Reply::AwaitReplicas(Ok(())))
    }

    async fn await_acknowledgements(&self, is_done: impl Fn() -> bool) -> Result<(), DeliveryFailure> {
        let (env, signals) = (&self.shard.env, &self.shard.signals);
        let deadline = env.now() + timeouts::PRIMARY_WAIT;
        loop {
            let acknowledged = signals.acknowledged.notified();
            if is_done() {
                return Ok(());
            }
            if env.now() >= deadline {
                return Err(DeliveryFailure::Unreachable);
            }
            race(acknowledged, env.sleep_for(timeouts::CALL_RETRY)).await;
        }
    }

    /// Handles [`ReadWithoutQuorum`].
    pub(crate) async fn read_without_quorum(&self, request: ReadWithoutQuorum) -> Result<Reply, PgError> {
        let (ReadWithoutQuorum { pg, call, may_be_stale }, shard) = (request, &self.shard);
        let replica = shard.find_replica(pg)?;
        let is_readable = || {
            let (replica, map) = (replica.borrow(), shard.map());
            let Some(mapping) = map.mapping(pg) else { return false };
            let is_current =
                map.redundancy().has_every_commit(mapping, shard.drive()) && replica.peering.is_confirmed();
            (is_current || may_be_stale && mapping.last_acting.contains(&shard.drive()))
                && replica.peering.is_complete()
                && !shard.needs_repair(pg)
        };
        if !call.is_client_read() || !is_readable() {
            return Err(PgError::Incomplete);
        }
        // Only a serving primary knows that its visible rows include every acknowledged write.
        if !shard.is_serving(pg) && shard.has_uncommitted_records(pg) {
            if !replica.borrow().peering.is_flushed() {
                return Err(PgError::Busy);
            }
            shard.expose_uncommitted_rows(pg);
        }
        let reply = self.reads.execute_with_fallback(pg, *call).await;
        if is_readable() && !matches!(reply.error(), Some(EngineError::Store(_))) {
            return Ok(reply);
        }
        self.release_reply_pin(&reply);
        Err(PgError::Incomplete)
    }

    /// Looks an object up on this replica. Fails with `WrongShard` if the primary must be asked.
    pub(super) async fn lookup_on_replica(&self, call: LookupOnReplica) -> Result<Reply, DeliveryFailure> {
        let (store, locator) = (self.shard.store(), call.0.locator.clone());
        let pg = locator.pg;
        let is_readable = || {
            let replica = self.shard.find_replica(pg);
            replica.is_ok_and(|it| it.borrow().may_serve_stale(store.published_seq(pg), self.shard.env.now()))
                && (self.shard.has_metadata_lease)()
        };
        if !is_readable() || self.reads.are_local_drives_slow() {
            return Err(DeliveryFailure::WrongShard);
        }
        let visible = store.published_seq(pg);
        let object_row = [keys::object(locator.bucket, &locator.key)];
        let _held = store.resolve(pg, &object_row).await.map_err(|_| DeliveryFailure::WrongShard)?;
        // Every change of the current version changes this row.
        if store.newest(pg, &object_row[0], |_, pending| pending.is_some()) {
            return Err(DeliveryFailure::WrongShard);
        }
        let reply = Reply::LookupOnReplica(call.run(&self.shard.engine).await);
        // Parts and fragments are protected from deletion only by a pin on the primary.
        let is_plain = |found: &Found| {
            matches!(found.body, FoundBody::None | FoundBody::Bytes(_) | FoundBody::Extents(_))
        };
        let is_found = matches!(&reply, Reply::LookupOnReplica(Ok(found)) if is_plain(found));
        if is_found && is_readable() && epoch_of(store.published_seq(pg)) == epoch_of(visible) {
            self.replica_reads.set(self.replica_reads.get() + 1);
            return Ok(reply);
        }
        self.release_reply_pin(&reply);
        Err(DeliveryFailure::WrongShard)
    }
}
