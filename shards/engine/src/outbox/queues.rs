//! The counts of each PG's queues, which decide when a queue is full and which are reported.
//!
//! The counts belong to one epoch of the PG. When it changes they restart from zero, and a scan
//! adds the rows from before that moment while new jobs are counted as they are sequenced.

use std::{
    cell::RefMut,
    collections::{BTreeMap, btree_map},
    ops::{Bound, ControlFlow},
    rc::Rc,
};

use serde::{Deserialize, Serialize};
use stria_base::{BucketId, PgId};
use stria_bucket::outbox::{Destination, QueueId, QueueKind};
use stria_env::Env;
use stria_store::{RowView, SpaceLevel};

use super::{
    FailedJob, Job, JobOrder,
    job::{job_key, parse_key, queue_prefix},
};
use crate::{
    bucket_replication::ScanState,
    codec::decode_value,
    error::EngineError,
    facets::Queues,
    keys::{self, RESERVED_BUCKET, RowKind},
};

/// The least size that a job is assumed to have on the volume, in bytes.
pub(crate) const JOB_BYTES: u64 = 512;
/// The size of a job's row without its value, in bytes.
const ROW_OVERHEAD_BYTES: u64 = 128;
/// The outbox of a shard may take one part in this many of its volumes.
const VOLUME_SHARE: u64 = 20;
/// On a full volume, the events of deletions may take one part in this many of it. The store
/// reserves at least eight times as much for deletions and compaction.
const RESERVE_SHARE: u64 = 1024;
/// The upper limit of that share, in bytes.
const RESERVE_BYTES_MAX: u64 = 4 << 20;
/// The time between two checks whether a PG's rows can be counted, in nanoseconds.
const COMMIT_POLL_NS: u64 = 10_000_000;

/// Returns the statistics of the queues in some PGs.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct GetQueues {
    /// The PGs, all owned by the shard that runs the call.
    pub pgs: Vec<PgId>,
}

/// The state of a queue in one or more PGs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueStats {
    /// The queue.
    pub queue: QueueId,
    /// The name of its bucket.
    pub bucket: String,
    /// Its receiver.
    pub destination: Destination,
    /// The number of jobs, including gaps.
    pub pending: u64,
    /// The number of PGs with an unfinished replication scan.
    pub scans: u64,
    /// The length of the failed list.
    pub failed: u64,
    /// The number of gaps.
    pub gaps: u64,
    /// The creation time of the oldest job, in milliseconds since 1970.
    pub oldest_ms: Option<u64>,
    /// The error of the last attempt, unless a later one has succeeded.
    pub last_error: Option<String>,
}

impl QueueStats {
    /// The statistics of an empty queue.
    #[must_use]
    pub fn empty(queue: QueueId, bucket: &str, destination: &Destination) -> Self {
        Self {
            queue,
            bucket: bucket.to_owned(),
            destination: destination.clone(),
            pending: 0,
            scans: 0,
            failed: 0,
            gaps: 0,
            oldest_ms: None,
            last_error: None,
        }
    }

    /// Adds up the parts of each queue. The result is ordered by queue.
    pub fn sum(parts: impl IntoIterator<Item = Self>) -> Vec<Self> {
        let mut sums: BTreeMap<QueueId, Self> = BTreeMap::new();
        for part in parts {
            let sum = sums.entry(part.queue);
            let sum = sum.or_insert_with(|| Self::empty(part.queue, &part.bucket, &part.destination));
            sum.pending += part.pending;
            sum.scans += part.scans;
            sum.failed += part.failed;
            sum.gaps += part.gaps;
            sum.oldest_ms = sum.oldest_ms.into_iter().chain(part.oldest_ms).min();
            sum.last_error = sum.last_error.take().or(part.last_error);
        }
        sums.into_values().collect()
    }
}

/// One PG's rows of a queue, or a scan that the PG has to make for it.
pub struct QueuePart<'a> {
    /// The queue.
    pub queue: QueueId,
    /// Its receiver.
    pub destination: &'a Destination,
    /// Whether the part is more than a failed list.
    pub has_work: bool,
    /// A bound on the size of its rows, in bytes.
    pub bytes: u64,
}

/// The counters of a queue on one shard since the process started.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueTotals {
    /// The name of the queue's bucket.
    pub bucket: String,
    /// The queue's receiver.
    pub destination: Destination,
    /// The number of jobs that have succeeded.
    pub done: u64,
    /// The number of jobs that a gap has replaced.
    pub dropped: u64,
    /// The number of times that jobs were taken from the queue without its workers.
    pub skips: u64,
}

/// One PG's part of a queue.
pub(super) struct QueueState {
    pub(super) stats: QueueStats,
    is_full: bool,
    /// The length of the longest row value since the queue was last empty.
    value_bytes_max: usize,
    /// Whether the last job is a gap that has not been read yet, and so covers further drops.
    pub(super) has_open_gap: bool,
}

impl QueueState {
    fn new(queue: QueueId, job: &Job) -> Self {
        Self {
            stats: QueueStats::empty(queue, &job.bucket, &job.destination),
            is_full: false,
            value_bytes_max: 0,
            has_open_gap: false,
        }
    }

    fn job_bytes_max(&self) -> u64 {
        JOB_BYTES.max(ROW_OVERHEAD_BYTES + self.value_bytes_max as u64)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum LoadState {
    Missing,
    Loading,
    Loaded,
}

/// The queues of one PG in one epoch.
pub(super) struct PgQueues {
    epoch: u64,
    /// Each running [`super::QueueAction`] has a clone, including those from earlier epochs.
    pub(super) actions: Rc<()>,
    /// Jobs up to this record are counted by the scan, and later ones as they are added.
    horizon: u64,
    load: LoadState,
    pub(super) queues: BTreeMap<QueueId, QueueState>,
    scans: BTreeMap<QueueId, ScanState>,
}

/// The rows that a scan of a PG's outbox has found.
#[derive(Default)]
struct LoadedRows {
    queues: BTreeMap<QueueId, QueueState>,
    scans: BTreeMap<QueueId, ScanState>,
}

impl LoadedRows {
    fn add(
        &mut self,
        (row_kind, queue, order): (RowKind, QueueId, JobOrder),
        row: RowView<'_>,
    ) -> Option<()> {
        if row_kind == RowKind::Scan {
            self.scans.insert(queue, decode_value(row.meta)?);
            return Some(());
        }
        if let btree_map::Entry::Vacant(entry) = self.queues.entry(queue) {
            let is_pending = row_kind == RowKind::Job;
            let job =
                if is_pending { decode_value(row.meta)? } else { decode_value::<FailedJob>(row.meta)?.job };
            entry.insert(QueueState::new(queue, &job)).stats.oldest_ms = is_pending.then_some(job.created_ms);
        }
        let QueueState { stats, value_bytes_max, .. } = self.queues.get_mut(&queue)?;
        *value_bytes_max = row.meta.len().max(*value_bytes_max);
        stats.pending += u64::from(row_kind == RowKind::Job);
        stats.gaps += u64::from(row_kind == RowKind::Job && order.is_gap());
        stats.failed += u64::from(row_kind == RowKind::FailedJob);
        Some(())
    }
}

/// Whether a queue takes another job.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Admission {
    Open,
    /// The queue is full, and a gap must be added.
    NeedsGap,
    /// The queue is full, and its last job is a gap.
    Covered,
}

impl<'a, E: Env> Queues<'a, E> {
    /// The queues of `pg` in its current epoch.
    pub(super) fn pg_queues(self, pg: PgId) -> RefMut<'a, PgQueues> {
        let (epoch, horizon) = (self.engine.0.store.next_epoch(pg), self.engine.0.store.last_record(pg));
        let fresh = || PgQueues {
            epoch,
            actions: Rc::default(),
            horizon,
            load: LoadState::Missing,
            queues: BTreeMap::new(),
            scans: BTreeMap::new(),
        };
        RefMut::map(self.engine.0.outbox.pgs.borrow_mut(), |pgs| {
            let state = pgs.entry(pg).or_insert_with(fresh);
            if state.epoch != epoch {
                *state = PgQueues { actions: state.actions.clone(), ..fresh() };
            }
            state
        })
    }

    /// The number of rows at which one PG's part of `queue` is full.
    pub(super) fn queue_rows_max(self, queue: QueueId) -> u64 {
        let pgs = self.engine.0.outbox.rules(queue.bucket).map_or(1, |rules| rules.pgs.max(1));
        self.engine.0.outbox.config().queue_rows_max.div_ceil(u64::from(pgs))
    }

    /// Calls `visit` with the bucket and the number of rows of each PG's part of each queue.
    pub(crate) fn visit_job_counts(self, mut visit: impl FnMut(BucketId, u64)) {
        let pgs = self.engine.0.outbox.pgs.borrow();
        let current = pgs.iter().filter(|(pg, state)| state.epoch == self.engine.0.store.next_epoch(**pg));
        for (queue, part) in current.flat_map(|(_, state)| &state.queues) {
            visit(queue.bucket, part.stats.pending + part.stats.failed);
        }
    }

    pub(super) fn admission(self, pg: PgId, queue: QueueId) -> Admission {
        // A change feed makes room by expiring its oldest rows.
        let is_limited = queue.kind != QueueKind::ChangeFeed;
        let mut is_full = self.engine.0.store.space_level() < SpaceLevel::Rows
            || queue.kind == QueueKind::Replication && self.engine.is_index_nearly_full(queue.bucket)
            || is_limited && self.engine.0.outbox.oversized.borrow().contains(&queue);
        let (rows_max, mut has_open_gap) = (self.queue_rows_max(queue), false);
        if let Some(state) = self.pg_queues(pg).queues.get_mut(&queue) {
            let rows = state.stats.pending + state.stats.failed;
            state.is_full = is_limited && (rows >= rows_max || state.is_full && rows * 10 >= rows_max * 9);
            (is_full, has_open_gap) = (is_full || state.is_full, state.has_open_gap);
        }
        match (is_full, has_open_gap) {
            (false, _) => Admission::Open,
            (true, false) => Admission::NeedsGap,
            (true, true) => Admission::Covered,
        }
    }

    /// Whether the shard has space only for deletions, and one PG's part of the blocking `queue`
    /// takes the event of one all the same.
    ///
    /// The parts that have rows share a small reserve equally, and an empty part takes one record.
    /// Deletions thus proceed as fast as their own events are delivered, whatever other queues do.
    pub(super) fn has_reserve(self, pg: PgId, queue: QueueId) -> bool {
        let (store, outbox) = (&self.engine.0.store, &self.engine.0.outbox);
        if store.space_level() >= SpaceLevel::Rows {
            return false;
        }
        let size = |part: &QueueState| (part.stats.pending + part.stats.failed, part.job_bytes_max());
        let Some((rows, row_bytes)) = self.pg_queues(pg).queues.get(&queue).map(size) else { return true };
        let volume_bytes = store.volume_usage().first().map_or(0, |usage| usage.total_bytes);
        let reserve_bytes = (volume_bytes / RESERVE_SHARE).min(RESERVE_BYTES_MAX);
        let parts: usize = outbox.pgs.borrow().values().map(|state| state.queues.len()).sum();
        rows < self.queue_rows_max(queue) && rows * row_bytes < reserve_bytes / parts as u64
    }

    /// The number of jobs that one PG's part of `queue` takes before it is full.
    pub(crate) fn queue_room(self, pg: PgId, queue: QueueId) -> u64 {
        if self.admission(pg, queue) != Admission::Open {
            return 0;
        }
        let rows = self.pg_queues(pg).queues.get(&queue).map_or(0, |it| it.stats.pending + it.stats.failed);
        self.queue_rows_max(queue).saturating_sub(rows)
    }

    /// Returns a bound on the size of each row in one PG's part of `queue`, in bytes.
    #[must_use]
    pub fn job_bytes_max(self, pg: PgId, queue: QueueId) -> u64 {
        self.pg_queues(pg).queues.get(&queue).map_or(JOB_BYTES, QueueState::job_bytes_max)
    }

    /// Counts a job that has just been sequenced, and whose value has `length` bytes.
    pub(super) fn count_added(self, pg: PgId, queue: QueueId, order: JobOrder, job: &Job, length: usize) {
        let mut queues = self.pg_queues(pg);
        if queues.load == LoadState::Missing {
            // The state may have been created after the record, which the scan must not count too.
            queues.horizon = queues.horizon.min(order.pg_seq - 1);
        }
        let state = queues.queues.entry(queue).or_insert_with(|| QueueState::new(queue, job));
        state.value_bytes_max = state.value_bytes_max.max(length);
        state.stats.pending += 1;
        state.stats.gaps += u64::from(order.is_gap());
        state.stats.oldest_ms.get_or_insert(job.created_ms);
        state.has_open_gap = order.is_gap();
    }

    /// Like [`Self::update_queue`], for rows that an action has removed. If a new epoch has begun
    /// during the action, the scan that is yet to come will not count them in the first place.
    pub(super) fn count_removal(self, pg: PgId, queue: QueueId, update: impl FnOnce(&mut QueueState)) {
        if self.pg_queues(pg).load == LoadState::Loaded {
            self.update_queue(pg, queue, update);
        }
    }

    /// Changes the state of a queue, and forgets it once it is empty.
    pub(super) fn update_queue(self, pg: PgId, queue: QueueId, update: impl FnOnce(&mut QueueState)) {
        let mut queues = self.pg_queues(pg);
        let Some(state) = queues.queues.get_mut(&queue) else { return };
        update(state);
        if state.stats.pending == 0 {
            (state.stats.oldest_ms, state.stats.last_error, state.has_open_gap) = (None, None, false);
            if state.stats.failed == 0 {
                queues.queues.remove(&queue);
            }
        }
    }

    pub(super) fn count_totals(self, pg: PgId, queue: QueueId, count: impl FnOnce(&mut QueueTotals)) {
        let queues = self.pg_queues(pg);
        let Some(QueueState { stats, .. }) = queues.queues.get(&queue) else { return };
        count(self.engine.0.outbox.totals.borrow_mut().entry(queue).or_insert_with(|| QueueTotals {
            bucket: stats.bucket.clone(),
            destination: stats.destination.clone(),
            done: 0,
            dropped: 0,
            skips: 0,
        }));
    }

    /// The counters of this shard's queues.
    #[must_use]
    pub fn queue_totals(self) -> BTreeMap<QueueId, QueueTotals> {
        self.engine.0.outbox.totals.borrow().clone()
    }

    /// Returns [`QueueTotals::skips`]. A worker's jobs may be gone when it changes.
    #[must_use]
    pub fn queue_skips(self, queue: QueueId) -> u64 {
        self.engine.0.outbox.totals.borrow().get(&queue).map_or(0, |totals| totals.skips)
    }

    /// Records the runner's view of a queue for the statistics.
    pub fn report_queue(self, pg: PgId, queue: QueueId, oldest_ms: Option<u64>, last_error: Option<&str>) {
        self.update_queue(pg, queue, |state| {
            state.stats.oldest_ms = oldest_ms.or(state.stats.oldest_ms);
            if state.stats.last_error.as_deref() != last_error {
                state.stats.last_error = last_error.map(str::to_owned);
            }
        });
    }

    /// Makes the next dropped job add a gap of its own. Call this before a gap is acted on.
    pub fn close_gap(self, pg: PgId, queue: QueueId) {
        self.update_queue(pg, queue, |state| state.has_open_gap = false);
    }

    /// Whether this shard has outbox rows or rules. Without them the runner has nothing to do.
    #[must_use]
    pub fn has_outbox_work(self) -> bool {
        let has_rows = |kind| self.engine.0.store.usage_of_prefix(RESERVED_BUCKET.0, kind).rows > 0;
        !self.engine.0.outbox.rules.borrow().is_empty()
            || [RowKind::Job, RowKind::FailedJob, RowKind::Scan].into_iter().any(has_rows)
    }

    /// Counts the outbox rows of a PG, unless that was done in its current epoch. Returns the
    /// number of the last record whose jobs an earlier primary or process may have started.
    ///
    /// # Errors
    /// If a run cannot be read, or a row cannot be decoded.
    pub async fn load_queues(self, pg: PgId) -> Result<u64, EngineError> {
        loop {
            let loaded = self.engine.0.outbox.loaded.notified();
            let (load, epoch, horizon) = {
                let state = self.pg_queues(pg);
                (state.load, state.epoch, state.horizon)
            };
            match load {
                LoadState::Loaded => return Ok(horizon),
                LoadState::Loading => loaded.await,
                LoadState::Missing => {
                    self.pg_queues(pg).load = LoadState::Loading;
                    // The scan has a task of its own, because the caller may be cancelled.
                    let ((sender, result), engine) = (stria_env::sync::oneshot(), self.engine.clone());
                    self.engine.env().spawn(async move {
                        sender.send(engine.queues().count_rows(pg, epoch, horizon).await)
                    });
                    result.await.ok_or(EngineError::Unreachable)??;
                }
            }
        }
    }

    async fn count_rows(self, pg: PgId, epoch: u64, horizon: u64) -> Result<(), EngineError> {
        // An action from an earlier epoch may still remove rows, and only the scan accounts for it.
        let is_wanted = || self.pg_queues(pg).epoch == epoch && !self.engine.0.store.is_failed();
        let is_changing = || Rc::strong_count(&self.pg_queues(pg).actions) > 1;
        while (is_changing() || self.engine.0.store.published_seq(pg) < horizon) && is_wanted() {
            self.engine.env().sleep(COMMIT_POLL_NS).await;
        }
        let (mut rows, mut is_readable) = (LoadedRows::default(), true);
        let first = keys::start(RESERVED_BUCKET, RowKind::Job, 0);
        let scan = self.engine.0.store.scan_in_slices(pg, &first, |key, row| {
            let Some(parsed) = parse_key(key) else { return ControlFlow::Break(()) };
            is_readable &= parsed.2.pg_seq > horizon || rows.add(parsed, row).is_some();
            ControlFlow::Continue(())
        });
        let result = match scan.await {
            Ok(()) if !is_readable => Err(EngineError::UnreadableRow),
            result => result.map_err(EngineError::from),
        };
        self.engine.0.outbox.loaded.notify_all();
        let mut state = self.pg_queues(pg);
        if state.epoch != epoch {
            return Ok(());
        }
        state.load = if result.is_ok() { LoadState::Loaded } else { LoadState::Missing };
        result?;
        state.scans = rows.scans;
        for (queue, mut loaded) in rows.queues {
            if let Some(added) = state.queues.remove(&queue) {
                loaded.has_open_gap = added.has_open_gap;
                loaded.value_bytes_max = loaded.value_bytes_max.max(added.value_bytes_max);
                loaded.stats = QueueStats::sum([added.stats, loaded.stats]).remove(0);
            }
            state.queues.insert(queue, loaded);
        }
        Ok(())
    }

    /// The stored progress of a queue's scan. The PG must be loaded.
    pub(crate) fn scan_state(self, pg: PgId, queue: QueueId) -> Option<ScanState> {
        self.pg_queues(pg).scans.get(&queue).cloned()
    }

    pub(crate) fn set_scan_state(self, pg: PgId, queue: QueueId, state: Option<ScanState>) {
        let scans = &mut self.pg_queues(pg).scans;
        match state {
            Some(state) => scans.insert(queue, state),
            None => scans.remove(&queue),
        };
    }

    /// The queues of a PG that have jobs, failed jobs or a scan to make. It is empty until
    /// [`Self::load_queues`] has succeeded.
    #[must_use]
    pub fn queue_stats(self, pg: PgId) -> Vec<QueueStats> {
        let state = self.pg_queues(pg);
        if state.load != LoadState::Loaded {
            return Vec::new();
        }
        let mut parts: Vec<QueueStats> = state.queues.values().map(|queue| queue.stats.clone()).collect();
        self.visit_due_scans(pg, &state, |queue, bucket, destination| {
            parts.push(QueueStats { scans: 1, ..QueueStats::empty(queue, bucket, destination) });
        });
        QueueStats::sum(parts)
    }

    /// Calls `visit` with the parts that [`Self::queue_stats`] adds up, without copying them.
    /// `visit` must not use the queues.
    pub fn visit_queues(self, pg: PgId, mut visit: impl FnMut(QueuePart<'_>)) {
        let state = self.pg_queues(pg);
        if state.load != LoadState::Loaded {
            return;
        }
        for (queue, part) in &state.queues {
            let QueueStats { destination, pending, failed, .. } = &part.stats;
            let bytes = (pending + failed) * part.job_bytes_max();
            visit(QueuePart { queue: *queue, destination, has_work: *pending > 0, bytes });
        }
        self.visit_due_scans(pg, &state, |queue, _, destination| {
            visit(QueuePart { queue, destination, has_work: true, bytes: 0 });
        });
    }

    /// The receiver of a queue that has rows or a rule; `None` unless the PG is loaded.
    #[must_use]
    pub fn destination(self, pg: PgId, queue: QueueId) -> Option<Destination> {
        let state = self.pg_queues(pg);
        if state.load != LoadState::Loaded {
            return None;
        }
        if let Some(part) = state.queues.get(&queue) {
            return Some(part.stats.destination.clone());
        }
        let rules = self.engine.0.outbox.rules(queue.bucket)?;
        rules.replication_target(queue).map(|target| target.destination.clone())
    }

    /// Calls `visit` with the queue, bucket name and receiver of each scan that `pg` has to make.
    fn visit_due_scans(self, pg: PgId, state: &PgQueues, mut visit: impl FnMut(QueueId, &str, &Destination)) {
        let replicated = self.engine.0.outbox.replicated.borrow().clone();
        let pg_count = self.engine.0.store.pg_count();
        for (bucket, rules) in &replicated {
            let first = stria_base::ids::pg_in_bucket(*bucket, 0, pg_count);
            if (pg.0 + pg_count - first.0) % pg_count >= rules.pgs {
                continue;
            }
            for target in &rules.replication {
                let queue = target.destination.queue(*bucket);
                if ScanState::is_due(state.scans.get(&queue), target.scans) {
                    visit(queue, &rules.bucket, &target.destination);
                }
            }
        }
    }

    /// The queues of a loaded PG that have a scan row, but no rule any more.
    #[must_use]
    pub fn obsolete_scans(self, pg: PgId) -> Vec<QueueId> {
        let has_rule = |queue: &QueueId| {
            self.engine
                .0
                .outbox
                .rules(queue.bucket)
                .is_some_and(|rules| rules.replication_target(*queue).is_some())
        };
        self.pg_queues(pg).scans.keys().filter(|queue| !has_rule(queue)).copied().collect()
    }

    /// Whether [`super::QueueAction::AdvanceScan`] has something to do in a PG of the bucket.
    #[must_use]
    pub fn has_scan(self, pg: PgId, queue: QueueId) -> bool {
        let (state, rules) = (self.pg_queues(pg), self.engine.0.outbox.rules(queue.bucket));
        match rules.as_ref().and_then(|rules| rules.replication_target(queue)) {
            Some(target) => ScanState::is_due(state.scans.get(&queue), target.scans),
            None => state.scans.contains_key(&queue),
        }
    }

    /// The number of jobs in one PG's part of a queue.
    #[must_use]
    pub fn pending_jobs(self, pg: PgId, queue: QueueId) -> u64 {
        self.pg_queues(pg).queues.get(&queue).map_or(0, |state| state.stats.pending)
    }

    pub(crate) async fn get_queues(self, call: GetQueues) -> Result<Vec<QueueStats>, EngineError> {
        let mut parts = Vec::new();
        for pg in call.pgs.into_iter().filter(|_| self.has_outbox_work()) {
            self.load_queues(pg).await?;
            parts.extend(self.queue_stats(pg));
        }
        Ok(QueueStats::sum(parts))
    }

    /// Closes the largest queues while the outbox exceeds its share of this shard's volumes, and
    /// ends the watches that no client polls. The runner calls this every second.
    pub fn enforce_outbox_bounds(self, queue_bytes: &BTreeMap<QueueId, u64>) {
        let outbox = &self.engine.0.outbox;
        outbox.watches.borrow_mut().expire(self.engine.env().mono_ns());
        let bytes: u64 = queue_bytes.values().sum();
        let capacity = |usage: &stria_store::VolumeUsage| usage.total_bytes + usage.growable_bytes;
        let is_oversized = bytes > 0 && {
            let bytes_max =
                self.engine.0.store.volume_usage().iter().map(capacity).sum::<u64>() / VOLUME_SHARE;
            bytes >= if outbox.oversized.borrow().is_empty() { bytes_max } else { bytes_max / 10 * 9 }
        };
        // Closing only the very largest would let several queues take turns to grow.
        let largest = queue_bytes.values().copied().max().unwrap_or(0);
        let closed = queue_bytes.iter().filter(|(_, bytes)| is_oversized && 2 * **bytes >= largest);
        outbox.oversized.replace(closed.map(|(queue, _)| *queue).collect());
    }

    /// Returns up to `limit` committed jobs of a queue that follow `after`.
    ///
    /// # Errors
    /// If a run cannot be read, or a row cannot be decoded.
    pub async fn read_jobs(
        self,
        (pg, queue): (PgId, QueueId),
        after: JobOrder,
        limit: usize,
    ) -> Result<Vec<(JobOrder, Job)>, EngineError> {
        let jobs = self.read_rows((pg, queue), RowKind::Job, after, limit).await?;
        if !jobs.is_empty() {
            // Under a relaxed sync policy, a visible record could still be lost in a power cut.
            self.engine.0.store.flush_through(self.engine.0.store.last_written_frame()).await?;
        }
        Ok(jobs)
    }

    pub(super) async fn read_rows<T: serde::de::DeserializeOwned>(
        self,
        (pg, queue): (PgId, QueueId),
        row_kind: RowKind,
        after: JobOrder,
        limit: usize,
    ) -> Result<Vec<(JobOrder, T)>, EngineError> {
        let (prefix, from, mut rows) =
            (queue_prefix(row_kind, queue), job_key(row_kind, queue, after), Vec::new());
        let scan = self.engine.0.store.scan_rows(pg, Bound::Excluded(&from), |key, row| {
            if rows.len() == limit || !key.starts_with(&prefix) {
                return ControlFlow::Break(());
            }
            rows.push(parse_key(key).map(|(.., order)| order).zip(decode_value(row.meta)));
            ControlFlow::Continue(())
        });
        scan.await?;
        rows.into_iter().collect::<Option<_>>().ok_or(EngineError::UnreadableRow)
    }
}
