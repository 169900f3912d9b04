//! The receiving side of a backfill: makes the local rows of a PG equal to those on another drive,
//! the *source*.
//!
//! The backfill lists the source's keys page by page, deletes local rows that the source lacks, and
//! copies the rows whose fingerprints (hashes) differ. The source keeps serving writes meanwhile,
//! so the result is not a snapshot. But it reflects at least all records up to the *base*: the last
//! record that the source had applied when it listed the first page. Log replication resumes after
//! the base, and replaying a change that was already copied is harmless.
//!
//! The source keeps only its recent records, and a backfill of a busy PG outlasts them. It would
//! then have to start again, without end. The backfill therefore *follows the log*: between pages
//! and batches, it applies the source's new records to the keys that it has listed so far, and
//! advances the base. The remaining keys are listed later, so they reflect those records anyway.
//!
//! A [catch-up](super::catch_up) is a backfill whose pages have only the keys that may differ. It
//! applies the new records to all keys.
//!
//! A deletion cannot be undone, so a third replica is asked first if one is up.
//!
//! The replica is durably marked incomplete before its first row changes. After a crash it
//! therefore starts another backfill, instead of treating a mix of old and new rows as valid.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};

use futures_util::{StreamExt, stream};
use stria_base::{Hlc, MIB, PgId};
use stria_env::Env;
use stria_placement::{BackfillStats, is_up_and_in_sync, replaces_full_drive};
use stria_store::{Change, NewBody, ReplicatedRecord, StoreError};

use super::{
    BACKFILLS_MAX, KEYS_PER_PAGE,
    catch_up::{CatchUpPlan, CatchUpPlanner},
    pages::{KeyPager, LOOKUPS_PER_PAGE, local_fingerprints},
    source::{ROW_BATCH_BYTES, inline_bytes},
};
use crate::{
    backend::{Backend, BodyBackend, BodyOwnerRow},
    error::ReplicationError,
    peering::{DamagedLog, DriveId, Epoch, EpochHistory, PgSeq, epoch_of},
    replication::Applier,
    rpc::{FetchLog, FetchRows, KeyPage, KeySelection, ListKeys, RemoteBody, RemoteRow},
    shard::{Pacer, Priority, Shard},
    timeouts::Clock,
};

/// Rows and their bodies are written in batches of about this many bytes.
const BATCH_BYTES: u64 = 16 << 20;
/// A row takes at least this many bytes of a batch, which limits the number of its rows.
const ROW_BYTES_MIN: u64 = 16 << 10;
/// Number of bodies that a backfill copies at the same time when it does not yield to clients.
const UNPACED_COPIES: usize = 4;
/// A backfill follows the log at this interval while it copies a page, or is throttled.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(100);

/// The keys that a backfill must compare at least.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BackfillScope {
    /// Those that have changed, or all if these are unknown.
    ChangedKeys,
    AllKeys,
}

/// The parameters of one backfill.
#[derive(Clone, Copy)]
struct BackfillRun {
    pg: PgId,
    epoch: Epoch,
    source: DriveId,
    /// The record up to which the listed rows reflect all changes, once they are copied. Log
    /// replication resumes after it.
    base: PgSeq,
    /// Newer rows are not throttled, or the backfill might never reach the end of ascending keys.
    begun: Hlc,
}

/// The position of a backfill in the keys and in the log of its source.
struct BackfillProgress {
    run: BackfillRun,
    /// The source's history up to the base.
    history: EpochHistory,
    pager: KeyPager,
    /// The listed keys whose rows have yet to be copied.
    missing: BTreeSet<Box<[u8]>>,
    followed_at: Duration,
    started: Duration,
    /// The number of keys in all pages.
    rows: u64,
}

/// Returns the row that a change with the timestamp `hlc` leaves, or `None` for a deletion.
fn row_after(change: Change, hlc: Hlc) -> Option<RemoteRow> {
    let Change::Put { key, meta, body } = change else { return None };
    let body = match body {
        NewBody::None => RemoteBody::None,
        NewBody::Inline { id, bytes } => RemoteBody::Inline(id, bytes),
        NewBody::Extents(body) => RemoteBody::Extents(body),
        NewBody::Coded { body, .. } => RemoteBody::Coded(body),
    };
    Some(RemoteRow { key, hlc, meta, body })
}

/// Returns how many of `rows` fill a window of `slots` MiB. Only rows older than `begun` count,
/// because newer ones are not throttled.
fn rows_within_window(rows: &[RemoteRow], begun: Hlc, slots: usize) -> usize {
    let mut bytes = 0;
    let fills_window = |row: &RemoteRow| {
        bytes += if row.hlc < begun { row.bytes() } else { 0 };
        bytes >= slots as u64 * MIB
    };
    rows.iter().position(fills_window).map_or(rows.len(), |at| at + 1)
}

/// Performs the backfills of one shard.
pub(super) struct Backfiller<E: Env> {
    shard: Rc<Shard<E>>,
    applier: Rc<Applier<E>>,
    backend: Rc<Backend<E>>,
    pacer: Pacer<E>,
    catch_ups: CatchUpPlanner<E>,
    /// The progress of the running backfills.
    stats: RefCell<BTreeMap<PgId, BackfillStats>>,
}

impl<E: Env> Backfiller<E> {
    pub(super) fn new(shard: Rc<Shard<E>>, applier: Rc<Applier<E>>, backend: Rc<Backend<E>>) -> Self {
        let pacer = Pacer::new(shard.clone(), Priority::Normal);
        let catch_ups = CatchUpPlanner::new(shard.clone(), applier.clone());
        Self { shard, applier, backend, pacer, catch_ups, stats: RefCell::default() }
    }

    pub(super) fn stats(&self) -> BackfillStats {
        self.stats.borrow().values().copied().fold(BackfillStats::default(), BackfillStats::merge)
    }

    /// Notes that the rows of `pg` are about to change outside a backfill and outside its log.
    pub(super) fn require_full_backfill(&self, pg: PgId) {
        self.catch_ups.set_resumable(pg, false);
    }

    /// Backfills `pg` from `source`. The caller must have started a recovery task on the replica.
    pub(super) async fn run(
        &self,
        pg: PgId,
        source: DriveId,
        scope: BackfillScope,
    ) -> Result<(), ReplicationError> {
        let store = self.shard.store();
        let (progress, first_page) = self.begin(pg, source, scope).await?;
        let (run, is_catch_up) = (progress.run, progress.pager.is_catch_up());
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
        let copied = self.copy_all(progress, first_page).await;
        self.catch_ups.set_resumable(pg, is_catch_up && copied.is_err());
        self.stats.borrow_mut().remove(&pg);
        let writes = match &copied {
            Ok(history) => {
                store.finish_repair(pg);
                self.shard.repairs.update(|stats| {
                    stats.damaged_pgs_repaired += u64::from(needs_repair);
                    stats.catch_ups += u64::from(is_catch_up);
                    stats.full_backfills += u64::from(!is_catch_up);
                });
                self.shard.log.borrow_mut().reset(pg, history.last());
                self.shard.replica_mut(pg).peering.on_backfill_done(history.clone())
            }
            Err(_) if needs_repair => Vec::new(),
            Err(_) if !store.is_incomplete(pg) => self.shard.replica_mut(pg).peering.on_backfill_cancelled(),
            Err(_) => Vec::new(),
        };
        self.applier.resume(pg);
        self.applier.apply(pg, writes);
        copied.map(drop)
    }

    /// Chooses the keys to compare and the base, and lists the first page. Changes nothing.
    async fn begin(
        &self,
        pg: PgId,
        source: DriveId,
        scope: BackfillScope,
    ) -> Result<(BackfillProgress, KeyPage), ReplicationError> {
        let (epoch, started) = (self.shard.replica(pg).epoch(), self.shard.env.now());
        let mut run = BackfillRun { pg, epoch, source, base: 0, begun: self.shard.store().next_hlc() };
        let plan = match scope {
            BackfillScope::ChangedKeys => self.catch_ups.plan(pg, epoch, source).await?,
            BackfillScope::AllKeys => None,
        };
        let (pager, planned_history) = match plan {
            Some(CatchUpPlan { history, keys }) => {
                (KeyPager::changed_keys(keys, self.shard.options.backfill_page_keys), Some(history))
            }
            None => (KeyPager::all_keys(), None),
        };
        let page = self.list_keys(run, pager.selection().expect("there is a first page").clone()).await?;
        // The keys of a catch-up do not cover the records that the source has applied since.
        let history = planned_history.unwrap_or_else(|| page.history.clone());
        run.base = history.last();
        let missing = BTreeSet::new();
        Ok((BackfillProgress { run, history, pager, missing, followed_at: started, started, rows: 0 }, page))
    }

    /// Returns the source's history up to the final base.
    async fn copy_all(
        &self,
        mut progress: BackfillProgress,
        mut page: KeyPage,
    ) -> Result<EpochHistory, ReplicationError> {
        let run = progress.run;
        self.shard.store().set_incomplete(run.pg, None).await?;
        // If space runs out, stop copying but keep comparing pages: that deletes obsolete rows,
        // which frees space for the next attempt.
        let mut space = Ok(());
        while let Some(selection) = progress.pager.selection() {
            progress.missing = self.compare_page(progress.run, selection, &page).await?;
            progress.pager.advance(&page);
            progress.rows = progress.pager.total(&page);
            self.publish_progress(&progress, progress.missing.len());
            if space.is_ok() {
                let copying = async {
                    self.follow_log(&mut progress, &page.history).await?;
                    self.copy_missing(&mut progress).await
                };
                match copying.await {
                    Err(error) if error.is_full() => space = Err(error),
                    copied => copied?,
                }
            }
            if let Some(next) = progress.pager.selection() {
                page = self.list_keys(run, next.clone()).await?;
            }
        }
        space?;
        self.shard.store().set_incomplete(run.pg, Some(progress.run.base)).await?;
        Ok(progress.history)
    }

    /// Updates the statistics of a backfill that has yet to copy `uncopied` of its listed rows.
    fn publish_progress(&self, progress: &BackfillProgress, uncopied: usize) {
        let elapsed = self.shard.env.now() - progress.started;
        let stats = BackfillStats::new(progress.rows, progress.pager.listed() - uncopied as u64, elapsed);
        self.stats.borrow_mut().insert(progress.run.pg, stats);
    }

    /// Advances the base towards the end of `visible`, the history that the source's rows reflect.
    /// If the source no longer has the records, the base stays, and another backfill follows.
    async fn follow_log(
        &self,
        progress: &mut BackfillProgress,
        visible: &EpochHistory,
    ) -> Result<(), ReplicationError> {
        let BackfillRun { pg, epoch, source, .. } = progress.run;
        progress.followed_at = self.shard.env.now();
        // Only the records of one epoch are numbered consecutively, and roll nothing back.
        while epoch_of(progress.run.base) == epoch && progress.run.base < visible.last() {
            let after = progress.run.base;
            let fetched = self.shard.call(source, pg, FetchLog { pg, epoch, after }).await;
            let Some(log) = fetched.ok().filter(|log| !log.records.is_empty()) else { break };
            let mut changed = BTreeMap::new();
            for (seq, record) in (after + 1..=visible.last()).zip(&log.records) {
                let record = ReplicatedRecord::decode(record).filter(|record| record.pg_seq == seq);
                let record = record.ok_or(ReplicationError::MalformedRecord)?;
                for change in record.changes {
                    changed.insert(Box::<[u8]>::from(change.key()), row_after(change, record.hlc));
                }
                progress.run.base = seq;
            }
            progress.history.clone_from(visible);
            progress.history.truncate(progress.run.base);
            changed.retain(|key, _| !progress.pager.will_list(key));
            progress.missing.retain(|key| !changed.contains_key(key));
            self.check_epoch(progress.run)?;
            let deleted = changed.iter().filter(|(_, row)| row.is_none()).map(|(key, _)| key.clone());
            self.delete_keys(progress.run, deleted).await?;
            let mut rows = Vec::from_iter(changed.into_values().flatten());
            while !rows.is_empty() {
                let len = self.batch_len(pg, &rows)?;
                self.write_rows(progress.run, rows.drain(..len), UNPACED_COPIES).await?;
            }
        }
        Ok(())
    }

    /// Waits for `pause`, and follows the log whenever that is due.
    async fn follow_log_for(
        &self,
        progress: &mut BackfillProgress,
        pause: Duration,
    ) -> Result<(), ReplicationError> {
        let env = &self.shard.env;
        let end = env.now() + pause;
        loop {
            // A page without keys has only the source's position in the log.
            if env.now() >= progress.followed_at + FOLLOW_INTERVAL
                && let Ok(page) = self.list_keys(progress.run, KeySelection::Among(Vec::new())).await
            {
                self.follow_log(progress, &page.history).await?;
            }
            let Some(left) = end.checked_sub(env.now()).filter(|left| !left.is_zero()) else { return Ok(()) };
            env.sleep_for(left.min(FOLLOW_INTERVAL)).await;
        }
    }

    fn check_epoch(&self, run: BackfillRun) -> Result<(), ReplicationError> {
        if self.shard.is_current(run.pg, run.epoch) { Ok(()) } else { Err(ReplicationError::EpochChanged) }
    }

    async fn list_keys(
        &self,
        run: BackfillRun,
        selection: KeySelection,
    ) -> Result<KeyPage, ReplicationError> {
        let BackfillRun { pg, epoch, source, .. } = run;
        let last_seq = {
            let peering = &self.shard.replica(pg).peering;
            peering.is_complete().then(|| peering.history().last())
        };
        let page = self.shard.call(source, pg, ListKeys { pg, epoch, selection, last_seq }).await?;
        self.pacer.on_peer_load(page.has_clients);
        self.check_epoch(run).map(|()| page)
    }

    fn count_examined_rows(&self, rows: u64) {
        self.shard.repairs.update(|stats| stats.backfill_rows_examined += rows);
    }

    /// Deletes the local rows that the source has looked for, but has not listed in `page`. Returns
    /// the listed keys whose rows are missing or different on this drive.
    async fn compare_page(
        &self,
        run: BackfillRun,
        selection: &KeySelection,
        page: &KeyPage,
    ) -> Result<BTreeSet<Box<[u8]>>, ReplicationError> {
        let mut local = local_fingerprints(self.shard.store(), run.pg, selection, page).await?;
        self.count_examined_rows(selection.examined_rows(page.keys.len()));
        self.count_examined_rows(selection.examined_rows(local.len()));
        let differs = |(key, remote): &&(Box<[u8]>, u64)| local.remove(key) != Some(*remote);
        let differing = page.keys.iter().filter(differs).map(|(key, _)| key.clone()).collect();
        if !local.is_empty() {
            self.spare_confirmed_rows(run, page, &mut local).await;
        }
        self.delete_keys(run, local.into_keys()).await?;
        Ok(differing)
    }

    async fn delete_keys(
        &self,
        run: BackfillRun,
        keys: impl IntoIterator<Item = Box<[u8]>>,
    ) -> Result<(), StoreError> {
        let store = self.shard.store();
        let hlc = store.next_hlc();
        let mut deletions = keys.into_iter().map(|key| (Change::Delete { key }, hlc)).peekable();
        while deletions.peek().is_some() {
            store.backfill_rows(run.pg, run.base, deletions.by_ref().take(KEYS_PER_PAGE).collect()).await?;
        }
        Ok(())
    }

    /// Asks a third replica about the `obsolete` rows, which the source's `page` lacks, and takes
    /// those that must not be deleted out of `obsolete`.
    ///
    /// If the third replica is at least as far in the log as the source and still has a row, then
    /// no client has deleted that row: the source has lost it. The local copy stays, because
    /// anti-entropy can restore a row only while a majority has it.
    async fn spare_confirmed_rows(
        &self,
        run: BackfillRun,
        page: &KeyPage,
        obsolete: &mut BTreeMap<Box<[u8]>, u64>,
    ) {
        let (BackfillRun { pg, epoch, source, .. }, shard) = (run, &self.shard);
        let mapping = shard.replica(pg).mapping().clone();
        let is_third = |drive: &&DriveId| {
            ![source, shard.drive()].contains(drive)
                && is_up_and_in_sync(&shard.map(), **drive)
                && shard.is_reachable(**drive)
        };
        // While a PG is peering, its replicas may show rows that are not committed.
        let is_active = source == mapping.primary && epoch_of(page.history.last()) == epoch;
        let Some(third) = mapping.acting.iter().find(is_third).filter(|_| is_active) else { return };
        let before = obsolete.len();
        for keys in Vec::from_iter(obsolete.keys().cloned()).chunks(LOOKUPS_PER_PAGE) {
            let selection = KeySelection::Among(keys.to_vec());
            let listed = shard.call(*third, pg, ListKeys { pg, epoch, selection, last_seq: None }).await;
            let Ok(listed) = listed else { break };
            self.count_examined_rows(keys.len() as u64);
            if listed.history.last() < page.history.last() {
                break;
            }
            for (key, fingerprint) in &listed.keys {
                if obsolete.get(key) == Some(fingerprint) {
                    obsolete.remove(key);
                }
            }
        }
        if obsolete.len() < before {
            let rows = before - obsolete.len();
            tracing::warn!(
                pg = pg.0,
                source = shard.describe_drive(source),
                rows,
                "a backfill keeps rows that only its source lacks; `stria scrub` repairs the source if it has lost them"
            );
        }
    }

    /// Fetches the missing rows from the source and writes them to the local store.
    async fn copy_missing(&self, progress: &mut BackfillProgress) -> Result<(), ReplicationError> {
        let BackfillRun { pg, source, .. } = progress.run;
        while !progress.missing.is_empty() {
            let mut started = self.shard.env.now();
            let keys = progress.missing.iter().cloned().collect();
            let fetched = self.shard.call(source, pg, FetchRows { pg, keys }).await?;
            fetched.as_of.ok_or(ReplicationError::UncommittedRows)?;
            let mut rows = fetched.rows;
            let Some(last_key) = rows.last().map(|row| row.key.clone()) else { break };
            while !rows.is_empty() {
                let mut len = self.batch_len(pg, &rows)?;
                if self.is_paced(pg) && self.pacer.has_clients() {
                    len = rows_within_window(&rows[..len], progress.run.begun, self.pacer.slots());
                }
                let uncopied = progress.missing.iter().filter(|key| **key > rows[len - 1].key).count();
                let pause = self.copy_batch(progress.run, rows.drain(..len).collect(), started).await?;
                self.publish_progress(progress, uncopied);
                self.follow_log_for(progress, pause).await?;
                started = self.shard.env.now();
                // The log has superseded the others.
                rows.retain(|row| progress.missing.contains(&row.key));
            }
            progress.missing.retain(|key| *key > last_key);
        }
        Ok(())
    }

    /// Writes a batch whose transfer has begun at `started`, and returns the pause after it.
    async fn copy_batch(
        &self,
        run: BackfillRun,
        rows: Vec<RemoteRow>,
        started: Duration,
    ) -> Result<Duration, ReplicationError> {
        let older_bytes: u64 = rows.iter().filter(|row| row.hlc < run.begun).map(RemoteRow::bytes).sum();
        if older_bytes == 0 || !self.is_paced(run.pg) {
            return self.write_rows(run, rows.into_iter(), UNPACED_COPIES).await.map(|()| Duration::ZERO);
        }
        let bytes: u64 = rows.iter().map(RemoteRow::bytes).sum();
        let bodies = rows.iter().filter(|row| matches!(row.body, RemoteBody::Extents(_))).count();
        let copies = bodies.clamp(1, self.pacer.slots());
        self.write_rows(run, rows.into_iter(), copies).await?;
        let latency = self.shard.env.now() - started;
        let pause = self.pacer.record(bytes / copies as u64, latency, copies);
        // The next batch takes about as long as this one, and the rate pays for that time too.
        Ok(pause.max(self.shard.charge_rebalance_rate(older_bytes).await.saturating_sub(latency)))
    }

    /// Returns how many of `rows` make the next batch, which must fit into one WAL frame.
    fn batch_len(&self, pg: PgId, rows: &[RemoteRow]) -> Result<usize, StoreError> {
        let mut bytes = 0;
        let mut record_bytes = 0;
        let fills_batch = |row: &RemoteRow| {
            bytes += row.bytes().max(ROW_BYTES_MIN);
            record_bytes += inline_bytes(row);
            bytes >= BATCH_BYTES || record_bytes >= ROW_BATCH_BYTES
        };
        let len = rows.iter().position(fills_batch).map_or(rows.len(), |at| at + 1);
        self.rows_within_space(pg, &rows[..len])
    }

    /// Returns how many of `rows` to write next: all, or only the first if space is short.
    ///
    /// # Errors
    /// `Full` if a learner would take the space that is kept for clients. It may if the PG has a
    /// single replica, or if the learner replaces a drive that had taken that space.
    fn rows_within_space(&self, pg: PgId, rows: &[RemoteRow]) -> Result<usize, StoreError> {
        let (store, mapping) = (self.shard.store(), self.shard.replica(pg).mapping().clone());
        let own = self.shard.drive();
        let is_limited = !mapping.acting.contains(&own)
            && mapping.acting.len() > 1
            && !replaces_full_drive(&self.shard.map(), own, mapping.acting.iter().copied());
        let in_flight = rows.iter().map(RemoteRow::bytes).sum::<u64>() * BACKFILLS_MAX as u64;
        if !is_limited || store.check_backfill_space(in_flight).is_ok() {
            return Ok(rows.len());
        }
        store.check_backfill_space(rows[0].bytes()).map(|()| 1)
    }

    /// Copies the bodies of `rows`, `copies` at a time, and writes the rows as one record. On error
    /// the copied bodies are freed, unless the record may have reached the WAL.
    async fn write_rows(
        &self,
        run: BackfillRun,
        rows: impl Iterator<Item = RemoteRow>,
        copies: usize,
    ) -> Result<(), ReplicationError> {
        self.check_epoch(run)?;
        let mut changes = Vec::new();
        let mut allocated = Vec::new();
        let mut written: Result<(), ReplicationError> = Ok(());
        // After a failure no copy begins. The running ones must end, because they own extents.
        let has_failed = Cell::new(false);
        let rows = rows.take_while(|_| !has_failed.get()).map(|row| self.copy_row(run, row));
        let mut copied = stream::iter(rows).buffered(copies);
        while let Some(row) = copied.next().await {
            if let Ok(Some((Change::Put { body, .. }, _))) = &row {
                allocated.extend_from_slice(body.extents());
            }
            written = written.and(row.map(|change| changes.extend(change)));
            has_failed.set(written.is_err());
        }
        if written.is_ok() {
            self.shard.repairs.update(|stats| stats.backfill_rows_copied += changes.len() as u64);
            written = self.shard.store().backfill_rows(run.pg, run.base, changes).await.map_err(Into::into);
        }
        self.shard.store().release_if_rejected(&written, allocated);
        written
    }

    /// Copies the body of `row`, and returns the change that stores it. Returns `None` if the row
    /// was overwritten or deleted during the copy. Log replication delivers that change later.
    async fn copy_row(
        &self,
        run: BackfillRun,
        row: RemoteRow,
    ) -> Result<Option<(Change, Hlc)>, ReplicationError> {
        let RemoteRow { key, hlc, meta, body } = row;
        let row = BodyOwnerRow { drive: run.source, pg: run.pg, seq: run.base, key: &key };
        // The copies are boxed, so that they do not enlarge the future of every small row.
        let body = match body {
            RemoteBody::None => Some(NewBody::None),
            RemoteBody::Inline(id, bytes) => Some(NewBody::Inline { id, bytes }),
            RemoteBody::Extents(body) => Box::pin(self.backend.copy_body_for_backfill(row, *body)).await?,
            RemoteBody::Coded(body) => Some(NewBody::Coded { body, sealed: None }),
            RemoteBody::Unreadable(body) => {
                Some(Box::pin(self.backend.copy_body_from_any_replica(row, *body)).await?)
            }
        };
        Ok(body.map(|body| (Change::Put { key, meta, body }, hlc)))
    }

    /// Whether a backfill yields to clients and keeps to the rebalance rate. That of a replica
    /// of the acting set does not, because its PG is degraded until it finishes. Neither does the
    /// second replica of a PG that should have two, because until then one more failure loses data.
    /// The same holds for the new replicas of a PG that has re-formed.
    fn is_paced(&self, pg: PgId) -> bool {
        let mapping = self.shard.replica(pg).mapping().clone();
        let is_urgent = mapping.acting.len() == 1 && stria_placement::min_replicas(&self.shard.map()) == 2
            || self.shard.map().redundancy().lacks_replicas(&mapping);
        let drive = self.shard.drive();
        // The primary may get the map that makes this drive a learner before the drive does.
        !is_urgent && (mapping.learners.contains(&drive) || !mapping.acting.contains(&drive))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_paced_batch_has_one_mebibyte_of_older_rows_per_slot() {
        let rows = [512 << 10; 8].map(|bytes: usize| RemoteRow {
            key: Box::default(),
            hlc: Hlc(1),
            meta: vec![0_u8; bytes].into(),
            body: RemoteBody::None,
        });
        assert_eq!([1, 3, 32].map(|slots| rows_within_window(&rows, Hlc(2), slots)), [2, 6, 8]);
        assert_eq!(rows_within_window(&rows, Hlc(1), 1), 8, "newer rows are not throttled");
    }
}
