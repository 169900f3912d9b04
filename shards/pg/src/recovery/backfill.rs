//! The receiving side of a backfill: makes the local rows of a PG equal to those on another node,
//! the *source*.
//!
//! The backfill lists the source's keys page by page, deletes local rows that the source lacks, and
//! copies the rows whose fingerprints (hashes) differ. The source keeps serving writes meanwhile,
//! so the result is not a snapshot. But it reflects at least all records up to the *base*: the last
//! record that the source had applied when it listed the first page. Log replication resumes after
//! the base, and replaying a change that was already copied is harmless.
//!
//! A deletion cannot be undone, so a third replica is asked first if one is up.
//!
//! The replica is durably marked incomplete before its first row changes. After a crash it
//! therefore starts another backfill, instead of treating a mix of old and new rows as valid.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{Bound, ControlFlow},
    rc::Rc,
};

use stria_base::{ByteThrottle, PgId};
use stria_env::Env;
use stria_placement::is_up_and_in_sync;
use stria_store::{Change, NewBody, StoreError};

use super::{BACKFILLS_MAX, KEYS_PER_PAGE, row_fingerprint};
use crate::{
    backend::{Backend, BodyBackend, BodyOwnerRow},
    error::ReplicationError,
    peering::{DamagedLog, Epoch, NodeId, PgSeq, epoch_of},
    replication::Applier,
    rpc::{FetchRows, KeyPage, ListKeys, RemoteBody, RemoteRow},
    shard::Shard,
};

/// Rows and their bodies are written in batches of about this many bytes.
const BATCH_BYTES: u64 = 16 << 20;
/// The backfill throttle counts each row as at least this many bytes, because even a tiny row costs
/// the sending node a disk read.
const ROW_BYTES_MIN: u64 = 16 << 10;

/// The parameters of one backfill.
#[derive(Clone, Copy)]
struct BackfillRun {
    pg: PgId,
    epoch: Epoch,
    source: NodeId,
    /// The last record that `source` had applied when the backfill began. Log replication resumes
    /// after it.
    base: PgSeq,
}

/// Performs the backfills of one core.
pub(super) struct Backfiller<E: Env> {
    shard: Rc<Shard<E>>,
    applier: Rc<Applier<E>>,
    backend: Rc<Backend<E>>,
    /// Limits the combined backfill rate of all PGs for which this node is a learner.
    throttle: ByteThrottle,
}

impl<E: Env> Backfiller<E> {
    pub(super) fn new(shard: Rc<Shard<E>>, applier: Rc<Applier<E>>, backend: Rc<Backend<E>>) -> Self {
        Self { throttle: ByteThrottle::new(shard.rebalance_rate()), shard, applier, backend }
    }

    /// Backfills `pg` from `source`. The caller must have started a recovery task on the replica.
    pub(super) async fn run(&self, pg: PgId, source: NodeId) -> Result<(), ReplicationError> {
        let (store, epoch) = (self.shard.store(), self.shard.replica(pg).epoch());
        let mut run = BackfillRun { pg, epoch, source, base: 0 };
        let first_page = self.list_keys(run, None).await?;
        let history = first_page.history.clone();
        run.base = history.last();
        if DamagedLog::of(&self.shard.replica(pg).peering).is_some_and(|log| !log.is_repaired_by(run.base)) {
            return Err(ReplicationError::SourceBehind);
        }
        let needs_repair = self.shard.needs_repair(pg);
        self.applier.pause(pg).await;
        // The backfill would discard the local records after `run.base`, and their commit may
        // depend on this replica's copy. Fail until the source has applied them too.
        if run.base < store.last_record(pg) {
            self.applier.resume(pg);
            return Err(ReplicationError::SourceBehind);
        }
        self.shard.replica_mut(pg).peering.mark_incomplete();
        let copied = self.copy_all(run, first_page).await;
        let writes = match &copied {
            Ok(()) => {
                store.finish_repair(pg);
                self.shard.repairs.update(|stats| stats.damaged_pgs_repaired += u64::from(needs_repair));
                self.shard.log.borrow_mut().reset(pg, run.base);
                self.shard.replica_mut(pg).peering.on_backfill_done(history)
            }
            Err(_) if needs_repair => Vec::new(),
            Err(_) if !store.is_incomplete(pg) => self.shard.replica_mut(pg).peering.on_backfill_cancelled(),
            Err(_) => Vec::new(),
        };
        self.applier.resume(pg);
        self.applier.apply(pg, writes);
        copied
    }

    async fn copy_all(&self, run: BackfillRun, mut page: KeyPage) -> Result<(), ReplicationError> {
        self.shard.store().set_incomplete(run.pg, None).await?;
        let mut after: Option<Box<[u8]>> = None;
        // If space runs out, stop copying but keep comparing pages: that deletes obsolete rows,
        // which frees space for the next attempt.
        let mut space = Ok(());
        loop {
            let differing = self.compare_page(run, after.as_deref(), &page).await?;
            if space.is_ok() {
                match self.copy_keys(run, differing).await {
                    Err(error) if error.is_full() => space = Err(error),
                    copied => copied?,
                }
            }
            if !page.has_more {
                break;
            }
            after = page.keys.last().map(|(key, _)| key.clone());
            page = self.list_keys(run, after.clone()).await?;
        }
        space?;
        Ok(self.shard.store().set_incomplete(run.pg, Some(run.base)).await?)
    }

    async fn list_keys(
        &self,
        run: BackfillRun,
        after: Option<Box<[u8]>>,
    ) -> Result<KeyPage, ReplicationError> {
        let BackfillRun { pg, epoch, source, .. } = run;
        let last_seq = {
            let peering = &self.shard.replica(pg).peering;
            peering.is_complete().then(|| peering.history().last())
        };
        let page = self.shard.call(source, pg, ListKeys { pg, epoch, after, last_seq }).await?;
        if self.shard.is_current(pg, epoch) { Ok(page) } else { Err(ReplicationError::EpochChanged) }
    }

    /// Deletes the local rows that are within the key range of `page` but not listed in it. Returns
    /// the listed keys whose rows are missing or different on this node.
    async fn compare_page(
        &self,
        run: BackfillRun,
        after: Option<&[u8]>,
        page: &KeyPage,
    ) -> Result<BTreeSet<Box<[u8]>>, ReplicationError> {
        let store = self.shard.store();
        let range_end = page.keys.last().filter(|_| page.has_more).map(|(key, _)| key);
        let mut local: BTreeMap<Box<[u8]>, u64> = BTreeMap::new();
        let scan = store.scan_rows(run.pg, after.map_or(Bound::Unbounded, Bound::Excluded), |key, row| {
            if range_end.is_some_and(|end| key > &end[..]) {
                return ControlFlow::Break(());
            }
            // Flipping a bit makes the row differ from the source's, so that it is copied again.
            local.insert(
                key.into(),
                row_fingerprint(&row) ^ u64::from(store.has_contested_body(run.pg, &row)),
            );
            ControlFlow::Continue(())
        });
        scan.await?;
        let differs = |(key, remote): &&(Box<[u8]>, u64)| local.remove(key) != Some(*remote);
        let differing = page.keys.iter().filter(differs).map(|(key, _)| key.clone()).collect();
        if !local.is_empty() {
            self.spare_confirmed_rows(run, after, page, &mut local).await;
        }
        let hlc = store.next_hlc();
        let mut deletions = local.into_keys().map(|key| (Change::Delete { key }, hlc)).peekable();
        while deletions.peek().is_some() {
            store.backfill_rows(run.pg, run.base, deletions.by_ref().take(KEYS_PER_PAGE).collect()).await?;
        }
        Ok(differing)
    }

    /// Removes the rows from `obsolete` that a third replica has too, although it has applied all
    /// records that the source's `page` reflects. The source's index has then lost them, and
    /// anti-entropy can repair it only while a majority has them.
    async fn spare_confirmed_rows(
        &self,
        run: BackfillRun,
        after: Option<&[u8]>,
        page: &KeyPage,
        obsolete: &mut BTreeMap<Box<[u8]>, u64>,
    ) {
        let (BackfillRun { pg, epoch, source, .. }, shard) = (run, &self.shard);
        let mapping = shard.replica(pg).mapping().clone();
        let is_third = |node: &&NodeId| {
            ![source, shard.node()].contains(node)
                && is_up_and_in_sync(&shard.map(), **node)
                && shard.is_reachable(**node)
        };
        // While a PG is peering, its replicas may show rows that are not committed.
        let is_active = source == mapping.primary && epoch_of(page.history.last()) == epoch;
        let Some(third) = mapping.acting.iter().find(is_third).filter(|_| is_active) else { return };
        let request = ListKeys { pg, epoch, after: after.map(Box::from), last_seq: None };
        let Ok(listed) = shard.call(*third, pg, request).await else { return };
        if listed.history.last() < page.history.last() {
            return;
        }
        let before = obsolete.len();
        for (key, fingerprint) in &listed.keys {
            if obsolete.get(key) == Some(fingerprint) {
                obsolete.remove(key);
            }
        }
        if obsolete.len() < before {
            let rows = before - obsolete.len();
            tracing::warn!(pg = pg.0, %source, rows, "a backfill keeps rows that only its source lacks; `stria scrub` repairs the source if it has lost them");
        }
    }

    /// Fetches the rows of `keys` from `run.source` and writes them to the local store.
    async fn copy_keys(
        &self,
        run: BackfillRun,
        mut keys: BTreeSet<Box<[u8]>>,
    ) -> Result<(), ReplicationError> {
        let BackfillRun { pg, epoch, source, .. } = run;
        while !keys.is_empty() {
            let fetched =
                self.shard.call(source, pg, FetchRows { pg, keys: keys.iter().cloned().collect() }).await?;
            fetched.as_of.ok_or(ReplicationError::UncommittedRows)?;
            let mut rows = fetched.rows;
            let Some(last_key) = rows.last().map(|row| row.key.clone()) else { break };
            while !rows.is_empty() {
                if !self.shard.is_current(pg, epoch) {
                    return Err(ReplicationError::EpochChanged);
                }
                let mut bytes = 0;
                let fills_batch = |row: &RemoteRow| {
                    bytes += row.bytes().max(ROW_BYTES_MIN);
                    bytes >= BATCH_BYTES
                };
                let len = rows.iter().position(fills_batch).map_or(rows.len(), |at| at + 1);
                let len = self.rows_within_space(pg, &rows[..len])?;
                let bytes = rows[..len].iter().map(|row| row.bytes().max(ROW_BYTES_MIN)).sum();
                self.write_rows(run, rows.drain(..len)).await?;
                self.throttle(pg, bytes).await;
            }
            keys.retain(|key| *key > last_key);
        }
        Ok(())
    }

    /// Returns how many of `rows` to write next: all, or only the first if space is short.
    ///
    /// # Errors
    /// `Full` if a learner would take the space that is kept for clients. It may if the PG has a
    /// single replica.
    fn rows_within_space(&self, pg: PgId, rows: &[RemoteRow]) -> Result<usize, StoreError> {
        let (store, mapping) = (self.shard.store(), self.shard.replica(pg).mapping().clone());
        let is_limited = !mapping.acting.contains(&self.shard.node()) && mapping.acting.len() > 1;
        let in_flight = rows.iter().map(RemoteRow::bytes).sum::<u64>() * BACKFILLS_MAX as u64;
        if !is_limited || store.check_backfill_space(in_flight).is_ok() {
            return Ok(rows.len());
        }
        store.check_backfill_space(rows[0].bytes()).map(|()| 1)
    }

    /// Copies the bodies of `rows` and writes the rows as one record. On error the copied bodies
    /// are freed, unless the record may have reached the WAL.
    async fn write_rows(
        &self,
        run: BackfillRun,
        rows: impl Iterator<Item = RemoteRow>,
    ) -> Result<(), ReplicationError> {
        let (mut changes, mut allocated) = (Vec::new(), Vec::new());
        let written: Result<(), ReplicationError> = async {
            for RemoteRow { key, hlc, meta, body } in rows {
                let row = BodyOwnerRow { node: run.source, pg: run.pg, seq: run.base, key: &key };
                let body = match body {
                    RemoteBody::None => Some(NewBody::None),
                    RemoteBody::Inline(id, bytes) => Some(NewBody::Inline { id, bytes }),
                    RemoteBody::Extents(body) => self.backend.copy_body_for_backfill(row, *body).await?,
                    RemoteBody::Coded(body) => Some(NewBody::Coded { body, sealed: None }),
                    RemoteBody::Unreadable(body) => {
                        Some(self.backend.copy_body_from_any_replica(row, *body).await?)
                    }
                };
                // Skip a row that was overwritten or deleted during the copy. Log replication
                // delivers that change after the backfill.
                let Some(body) = body else { continue };
                if let NewBody::Extents(body) = &body {
                    allocated.extend(body.extents.iter().copied());
                }
                changes.push((Change::Put { key, meta, body }, hlc));
            }
            Ok(self.shard.store().backfill_rows(run.pg, run.base, changes).await?)
        }
        .await;
        if written.as_ref().is_err_and(|error| !error.is_wal_failure()) {
            self.shard.store().release(allocated);
        }
        written
    }

    /// Throttles a learner's backfill to the rebalance rate. A replica of the acting set is not
    /// throttled, because its PG is degraded until it finishes. Neither is the second replica of a
    /// PG that should have two, because until then one more failure loses data.
    async fn throttle(&self, pg: PgId, bytes: u64) {
        let env = &self.shard.env;
        let mapping = self.shard.replica(pg).mapping().clone();
        let is_urgent = mapping.acting.len() == 1 && stria_placement::min_replicas(&self.shard.map()) == 2;
        if mapping.learners.contains(&self.shard.node()) && !is_urgent {
            self.throttle.set_rate(self.shard.rebalance_rate());
            env.sleep(self.throttle.pause_ns(env.mono_ns(), bytes)).await;
        }
    }
}
