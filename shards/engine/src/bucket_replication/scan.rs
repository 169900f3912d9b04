//! The scan that adds replication jobs for versions that exist already.
//!
//! A scan serves `ExistingObjectReplication`, a resync, a new site, and versions that are
//! pending without a job: after the gap of a full queue, a reshard or a restore.
//! It walks the bucket's rows in key order: objects from before versioning become version rows,
//! then versions and tombstones get jobs. Its cursor is committed together with those jobs, and its
//! first record follows every write that was sequenced before the scan was requested.
//!
//! Each step handles one *page*, which is bounded in rows, in bytes and by the room in the queue.
//! The pages of all scans of a shard share a memory budget.
//!
//! The versions of a key must be sent oldest first, but their rows are ordered newest first and
//! can only be read forwards. A key that does not fit into its page is therefore *split*: each of
//! the next pages takes the oldest versions that remain, and finds them by bisecting the ids.

use std::ops::{Bound, ControlFlow, RangeInclusive};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use stria_base::{BucketId, PgId, limits::INLINE_BYTES_MAX};
use stria_bucket::outbox::{Destination, QueueId, ReplicationTarget, ScanGenerations};
use stria_env::{Env, sync::join_all};
use stria_store::{Change, NewBody, RowView, SpaceLevel};

use super::{ReplicationStatus, source::is_replica};
use crate::{
    calls::ObjectLocator,
    codec::{self, encode_value},
    engine::Engine,
    error::EngineError,
    facets::Replication,
    key_lock::{KeyLock, Requester},
    keys::{self, RowKind},
    object::VersionId,
    outbox::{JOB_BYTES, Job, JobBatch, PAGE_JOBS, ReplicationTask, Task, scan_key},
};

/// The size of the jobs and converted rows at which a page ends.
const PAGE_BYTES: usize = 128 << 10;
/// The memory of one step, which holds its page as tasks, as rows and as a WAL record.
pub(crate) const SCAN_STEP_BYTES: u64 = 4 * PAGE_BYTES as u64;

/// The versions that a scan sends, by their state for its destination.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct ScanScope {
    /// Versions that were never meant for the destination, if their rule covers existing objects.
    existing: bool,
    /// Pending versions, and all tombstones.
    pending: bool,
    /// Everything.
    all: bool,
}

/// The value of a scan row: the progress of one queue's scan in one PG.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ScanState {
    /// The requests that this or an earlier scan has served.
    generations: ScanGenerations,
    scope: ScanScope,
    /// The last row that was examined; `None` when the scan is finished.
    cursor: Option<Box<[u8]>>,
    /// If the key of the cursor is split, the lowest of its ids that was not examined yet.
    split_from: Option<VersionId>,
}

impl ScanState {
    /// Whether a scan is unfinished, or the rules request a new one.
    pub(crate) fn is_due(state: Option<&Self>, wanted: ScanGenerations) -> bool {
        let state = state.cloned().unwrap_or_default();
        state.cursor.is_some() || state.requested(wanted) != ScanScope::default()
    }

    /// The scope of the requests in `wanted` that no scan has served yet.
    fn requested(&self, wanted: ScanGenerations) -> ScanScope {
        let ScanGenerations { existing, resync } = self.generations;
        let is_unsent = wanted.existing > existing;
        ScanScope { existing: is_unsent, pending: is_unsent, all: wanted.resync > resync }
    }

    /// Starts from the first row again, with `more` added to an unfinished scan's scope.
    fn restarted(self, more: ScanScope) -> Self {
        let old = if self.cursor.is_some() { self.scope } else { ScanScope::default() };
        let scope = ScanScope {
            existing: old.existing || more.existing,
            pending: old.pending || more.pending,
            all: old.all || more.all,
        };
        Self { generations: self.generations, scope, cursor: Some(Box::default()), split_from: None }
    }
}

/// The findings in one page of rows.
#[derive(Default)]
struct ScanPage {
    /// The keys of objects from before versioning.
    plain: Vec<Bytes>,
    /// The versions to send, newest first within each key.
    tasks: Vec<ReplicationTask>,
    /// The split key that this page continues.
    split_key: Option<Bytes>,
    /// The last row examined, unless the bucket has no more.
    cursor: Option<Box<[u8]>>,
    /// See [`ScanState::split_from`].
    split_from: Option<VersionId>,
}

impl ScanPage {
    /// Orders the tasks of each key oldest first, because an S3 endpoint makes the last write
    /// current. A check follows the key's last task, in case its newest version was sent earlier.
    fn ordered_tasks(&self, destination: &Destination) -> Vec<Task> {
        let needs_check = matches!(destination, Destination::RemoteBucket(..));
        let mut tasks = Vec::new();
        for of_key in self.tasks.chunk_by(|a, b| a.key == b.key) {
            tasks.extend(of_key.iter().rev().cloned().map(Task::Replicate));
            if needs_check && self.split_key.is_none() {
                tasks.push(Task::Verify(of_key[0].clone()));
            }
        }
        if let Some(key) = self.split_key.clone().filter(|_| needs_check && self.split_from.is_none()) {
            // A check concerns the newest version of its key, whichever version it names.
            tasks.push(Task::Verify(ReplicationTask { key, version: VersionId(0), is_resend: false }));
        }
        tasks
    }
}

/// Reads one page of a scan.
struct PageReader<'a, E: Env> {
    engine: &'a Engine<E>,
    pg: PgId,
    bucket: BucketId,
    target: &'a ReplicationTarget,
    scope: ScanScope,
    /// The number of versions for which the queue has space; at least 1.
    tasks_max: usize,
}

impl<E: Env> Replication<'_, E> {
    /// Commits `removal`, which ends a gap, together with the start of a scan for pending versions.
    pub(crate) async fn restart_scan_after_gap(
        self,
        pg: PgId,
        queue: QueueId,
        removal: Vec<Change>,
    ) -> Result<(), EngineError> {
        self.engine.queues().close_gap(pg, queue);
        let scope = ScanScope { pending: true, ..ScanScope::default() };
        let state = self.engine.queues().scan_state(pg, queue).unwrap_or_default().restarted(scope);
        self.commit_scan((pg, queue), Some(state), removal, JobBatch::default()).await
    }

    async fn commit_scan(
        self,
        (pg, queue): (PgId, QueueId),
        state: Option<ScanState>,
        mut changes: Vec<Change>,
        batch: JobBatch,
    ) -> Result<(), EngineError> {
        let key = scan_key(queue);
        let _held = self.engine.0.store.resolve(pg, &[&key]).await?;
        changes.push(match &state {
            Some(state) => Change::Put { key, meta: encode_value(state), body: NewBody::None },
            None => Change::Delete { key },
        });
        self.engine.commit_jobs(pg, changes, batch)?.wait().await?;
        self.engine.queues().set_scan_state(pg, queue, state);
        Ok(())
    }

    /// Takes one step of a scan. Returns 0 if it is finished or its queue is full, and otherwise 1.
    pub(crate) async fn advance_scan(self, pg: PgId, queue: QueueId) -> Result<usize, EngineError> {
        let _memory = self.engine.0.outbox.scan_memory().take(SCAN_STEP_BYTES).await;
        let (part, stored, rules) = (
            (pg, queue),
            self.engine.queues().scan_state(pg, queue),
            self.engine.0.outbox.rules(queue.bucket),
        );
        let Some((rules, target)) = rules.as_deref().and_then(|it| Some((it, it.replication_target(queue)?)))
        else {
            if stored.is_some() {
                self.commit_scan(part, None, Vec::new(), JobBatch::default()).await?;
            }
            return Ok(0);
        };
        let (state, wanted) = (stored.unwrap_or_default(), target.scans);
        let scope = state.requested(wanted);
        if scope != ScanScope::default() {
            let state = ScanState { generations: wanted, ..state.restarted(scope) };
            return self.commit_scan(part, Some(state), Vec::new(), JobBatch::default()).await.map(|()| 1);
        }
        let Some(cursor) = &state.cursor else { return Ok(0) };
        if self.engine.0.store.space_level() < SpaceLevel::Rows {
            return Err(EngineError::OverBudget);
        }
        self.engine.admit_row(queue.bucket)?;
        let room = self.engine.queues().queue_room(pg, queue);
        if room == 0 {
            return Ok(0);
        }
        // A version may take two jobs, and new writes should not find the queue full.
        let tasks_max = (room / 4).clamp(1, PAGE_JOBS as u64) as usize;
        let reader = PageReader {
            engine: self.engine,
            pg,
            bucket: queue.bucket,
            target,
            scope: state.scope,
            tasks_max,
        };
        let page = match keys::version_of(queue.bucket, cursor).zip(state.split_from) {
            Some(((key, _), from)) => reader.read_split_key(key.into(), from).await?,
            None => reader.read(cursor).await?,
        };
        let conversions = page.plain.iter().map(async |key| {
            let locator = ObjectLocator { pg, bucket: queue.bucket, key: key.clone() };
            let _in_flight = self.engine.begin_write(&locator)?;
            let convert = async |lock: &KeyLock| self.versioned_current(lock, &locator).await.map(drop);
            self.engine.change_key(&locator, Requester::Background, convert).await
        });
        join_all(conversions).await.into_iter().collect::<Result<(), _>>()?;
        // A gap in place of these jobs would lose them, because their versions are not pending.
        let mut batch = JobBatch { ignores_limit: true, ..JobBatch::default() };
        let created_ms = self.engine.0.store.wall_ms();
        for task in page.ordered_tasks(&target.destination) {
            let destination = target.destination.clone();
            batch.push(queue, Job { created_ms, bucket: rules.bucket.clone(), destination, task });
        }
        let state = ScanState { cursor: page.cursor, split_from: page.split_from, ..state };
        self.commit_scan(part, Some(state), Vec::new(), batch).await.map(|()| 1)
    }
}

/// The estimated size of a job for `key`, in bytes.
fn job_bytes(key: &[u8]) -> usize {
    JOB_BYTES as usize + key.len()
}

impl<E: Env> PageReader<'_, E> {
    /// Examines the rows after `cursor`. If the page ends within a key, it splits that key.
    async fn read(&self, cursor: &[u8]) -> Result<ScanPage, EngineError> {
        let bucket = self.bucket;
        let from = cursor.max(&bucket.0.to_be_bytes()).to_vec();
        let mut page = ScanPage::default();
        let mut examined = 0;
        let mut bytes = 0;
        let mut last_row = Vec::new();
        let scan = self.engine.0.store.scan_rows(self.pg, Bound::Excluded(&from), |row_key, row| {
            let Some((_, row_kind)) = keys::bucket_and_kind(row_key).filter(|(of, _)| *of == bucket) else {
                return ControlFlow::Break(());
            };
            let is_full = examined >= PAGE_JOBS || bytes >= PAGE_BYTES || page.tasks.len() >= self.tasks_max;
            // Converted objects become version rows, which only the next page may read.
            if is_full || row_kind != RowKind::Object && !page.plain.is_empty() {
                let key_of = |row_key| keys::version_of(bucket, row_key).map(|(key, _)| key);
                if let Some(key) = key_of(row_key).filter(|key| key_of(&last_row).as_ref() == Some(key)) {
                    page.tasks.retain(|task| task.key != key);
                    page.split_from = Some(VersionId(0));
                }
                page.cursor = Some(last_row.as_slice().into());
                return ControlFlow::Break(());
            }
            examined += 1;
            bytes += self.examine(row_key, row, &mut page);
            last_row = row_key.to_vec();
            ControlFlow::Continue(())
        });
        scan.await?;
        if !page.plain.is_empty() {
            page.cursor = Some(last_row.into());
        }
        Ok(page)
    }

    /// Adds the work for one row to `page`. Returns the bytes that this work will write.
    fn examine(&self, row_key: &[u8], row: RowView<'_>, page: &mut ScanPage) -> usize {
        if let Some(key) = keys::object_key(self.bucket, row_key) {
            let has_existing = || self.target.rules.iter().any(|rule| rule.has_existing_objects);
            let is_wanted = self.scope.all || self.scope.existing && has_existing();
            let Some(head) = codec::decode_head(row.meta).filter(|head| is_wanted && !head.is_versioned)
            else {
                return 0;
            };
            page.plain.push(Bytes::copy_from_slice(key));
            return 2 * (row_key.len() + row.meta.len()) + head.size.min(INLINE_BYTES_MAX) as usize;
        }
        let task = match keys::version_of(self.bucket, row_key) {
            Some((key, id)) => self.task_of_version(key.into(), id, row),
            None => keys::tombstone_of(self.bucket, row_key)
                .filter(|_| self.target.is_site())
                .map(|(key, version)| ReplicationTask { key: key.into(), version, is_resend: true }),
        };
        let bytes = task.as_ref().map_or(0, |task| job_bytes(&task.key));
        page.tasks.extend(task);
        bytes
    }

    /// Examines the oldest versions of `key` whose ids are at least `from`.
    async fn read_split_key(&self, key: Bytes, from: VersionId) -> Result<ScanPage, EngineError> {
        let ids = self.oldest_ids(&key, from.0).await?;
        let mut tasks = Vec::new();
        let add = |id, row: RowView<'_>| tasks.extend(self.task_of_version(key.clone(), id, row));
        let split_from = match self.visit_versions(&key, &ids, add).await? {
            None => ids.end().checked_add(1).map(VersionId),
            // Versions have arrived since the ids were chosen, so the next step chooses again.
            Some(_) => {
                tasks.clear();
                Some(from)
            }
        };
        let cursor = Some(keys::version(self.bucket, &key, VersionId(0)));
        Ok(ScanPage { plain: Vec::new(), tasks, split_key: Some(key), cursor, split_from })
    }

    /// Returns a range of ids that fits into a page, and that includes the oldest version of `key`
    /// whose id is at least `from`. It ends at `u128::MAX` if all such versions fit.
    async fn oldest_ids(&self, key: &[u8], from: u128) -> Result<RangeInclusive<u128>, EngineError> {
        let remaining = from..=u128::MAX;
        let Some(VersionId(mut high)) = self.visit_versions(key, &remaining, |_, _| {}).await? else {
            return Ok(remaining);
        };
        // Invariant: the oldest version lies in `low..=high`.
        let mut low = from;
        while low < high {
            let middle = low.midpoint(high);
            let mut is_empty = true;
            match self.visit_versions(key, &(low..=middle), |_, _| is_empty = false).await? {
                Some(excess) => high = excess.0,
                None if is_empty => low = middle + 1,
                None => return Ok(from..=middle),
            }
        }
        Ok(from..=high)
    }

    /// Visits the versions of `key` in `ids`, newest first, as far as they fit into a page. Returns
    /// the first one that does not fit.
    async fn visit_versions(
        &self,
        key: &[u8],
        ids: &RangeInclusive<u128>,
        mut visit: impl FnMut(VersionId, RowView<'_>),
    ) -> Result<Option<VersionId>, EngineError> {
        let first = keys::version(self.bucket, key, VersionId(*ids.end()));
        let last = keys::version(self.bucket, key, VersionId(*ids.start()));
        let mut room = self.tasks_max.min(PAGE_BYTES.div_ceil(job_bytes(key)));
        let mut excess = None;
        let scan = self.engine.0.store.scan_rows(self.pg, Bound::Included(&first), |row_key, row| {
            let Some(id) = keys::id_of_version(row_key).filter(|_| *row_key <= *last) else {
                return ControlFlow::Break(());
            };
            if room == 0 {
                excess = Some(id);
                return ControlFlow::Break(());
            }
            room -= 1;
            visit(id, row);
            ControlFlow::Continue(())
        });
        scan.await?;
        Ok(excess)
    }

    fn task_of_version(&self, key: Bytes, version: VersionId, row: RowView<'_>) -> Option<ReplicationTask> {
        let Self { target, scope, .. } = *self;
        let meta = codec::decode(row.meta)?;
        let rule = target.rule_for(&key, &meta.tags, meta.version_kind());
        let state = meta.replication.as_ref().and_then(|it| it.destination(target.destination.id()));
        let is_covered = target.is_site() || rule.is_some() && !is_replica(&meta);
        let is_sent = match state.map(|state| state.status) {
            Some(ReplicationStatus::Pending) if scope.pending => true,
            None if scope.existing && rule.is_some_and(|rule| rule.has_existing_objects) => is_covered,
            _ => scope.all && is_covered,
        };
        is_sent.then_some(ReplicationTask { key, version, is_resend: scope.all })
    }
}
