//! The scan that adds replication jobs for versions that exist already.
//!
//! A scan serves `ExistingObjectReplication`, a resync, a new site, and the gap of a full queue.
//! It walks the bucket's rows in key order: objects from before versioning become version rows,
//! then versions and tombstones get jobs. Its cursor is committed together with those jobs, and its
//! first record follows every write that was sequenced before the scan was requested.

use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use stria_base::PgId;
use stria_bucket::outbox::{BucketRules, Destination, QueueId, ReplicationTarget, ScanGenerations};
use stria_env::{Env, sync::join_all};
use stria_store::{Change, NewBody, RowView, SpaceLevel};

use super::ReplicationStatus;
use crate::{
    calls::ObjectLocator,
    codec::{self, encode_value},
    engine::Engine,
    error::EngineError,
    keys::{self, kind},
    object::VersionId,
    outbox::{Job, JobBatch, PAGE_JOBS, ReplicationTask, Task, scan_key},
};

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
        ScanScope { existing: wanted.existing > existing, pending: false, all: wanted.resync > resync }
    }

    /// Starts from the first row again, with `more` added to an unfinished scan's scope.
    fn restarted(self, more: ScanScope) -> Self {
        let old = if self.cursor.is_some() { self.scope } else { ScanScope::default() };
        let scope = ScanScope {
            existing: old.existing || more.existing,
            pending: old.pending || more.pending,
            all: old.all || more.all,
        };
        Self { generations: self.generations, scope, cursor: Some(Box::default()) }
    }
}

/// The findings in one page of rows.
#[derive(Default)]
struct ScanPage {
    /// The keys of objects from before versioning.
    plain: Vec<Bytes>,
    /// The versions to send, newest first within each key.
    tasks: Vec<ReplicationTask>,
    /// The last row examined, unless the bucket has no more.
    cursor: Option<Box<[u8]>>,
}

impl<E: Env> Engine<E> {
    /// Commits `removal`, which ends a gap, together with the start of a scan for pending versions.
    pub(crate) async fn restart_scan_after_gap(
        &self,
        pg: PgId,
        queue: QueueId,
        removal: Vec<Change>,
    ) -> Result<(), EngineError> {
        self.close_gap(pg, queue);
        let scope = ScanScope { pending: true, ..ScanScope::default() };
        let state = self.scan_state(pg, queue).unwrap_or_default().restarted(scope);
        self.commit_scan((pg, queue), Some(state), removal, JobBatch::default()).await
    }

    async fn commit_scan(
        &self,
        (pg, queue): (PgId, QueueId),
        state: Option<ScanState>,
        mut changes: Vec<Change>,
        batch: JobBatch,
    ) -> Result<(), EngineError> {
        let key = scan_key(queue);
        let _held = self.0.store.resolve(pg, &[&key]).await?;
        changes.push(match &state {
            Some(state) => Change::Put { key, meta: encode_value(state), body: NewBody::None },
            None => Change::Delete { key },
        });
        self.commit_jobs(pg, changes, batch)?.wait().await?;
        self.set_scan_state(pg, queue, state);
        Ok(())
    }

    /// Takes one step of a scan. Returns 0 if there was nothing to do, and otherwise 1.
    pub(crate) async fn advance_scan(&self, pg: PgId, queue: QueueId) -> Result<usize, EngineError> {
        let (part, stored, rules) =
            ((pg, queue), self.scan_state(pg, queue), self.0.outbox.rules(queue.bucket));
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
        if self.0.store.space_level() == SpaceLevel::Deletions {
            return Err(EngineError::OverBudget);
        }
        let page = self.scan_page(part, (target, state.scope), cursor).await?;
        let conversions = page.plain.into_iter().map(async |key| {
            let locator = ObjectLocator { pg, bucket: queue.bucket, key };
            let _in_flight = self.begin_write(&locator)?;
            let _lock = self.lock_key(&keys::object(queue.bucket, &locator.key)).await;
            self.versioned_current(&locator).await.map(drop)
        });
        join_all(conversions).await.into_iter().collect::<Result<(), _>>()?;
        let mut jobs = self.scan_jobs(rules, target, page.tasks).into_iter().map(|job| (queue, job));
        let mut next_batch = || JobBatch {
            jobs: jobs.by_ref().take(PAGE_JOBS).collect(),
            ignores_limit: true,
            ..JobBatch::default()
        };
        let (mut batch, mut following) = (next_batch(), next_batch());
        while !following.jobs.is_empty() {
            self.commit_jobs(pg, Vec::new(), batch)?.wait().await?;
            (batch, following) = (following, next_batch());
        }
        self.commit_scan(part, Some(ScanState { cursor: page.cursor, ..state }), Vec::new(), batch)
            .await
            .map(|()| 1)
    }

    /// Orders the tasks of each key oldest first, because an S3 endpoint makes the last write
    /// current. A check follows, in case the key's newest version was sent earlier.
    fn scan_jobs(
        &self,
        rules: &BucketRules,
        target: &ReplicationTarget,
        tasks: Vec<ReplicationTask>,
    ) -> Vec<Job> {
        let (created_ms, destination) = (self.0.store.wall_ms(), &target.destination);
        let job =
            |task| Job { created_ms, bucket: rules.bucket.clone(), destination: destination.clone(), task };
        let mut jobs = Vec::new();
        for of_key in tasks.chunk_by(|a, b| a.key == b.key) {
            jobs.extend(of_key.iter().rev().cloned().map(Task::Replicate).map(job));
            if matches!(destination, Destination::RemoteBucket(..)) {
                jobs.push(job(Task::Verify(of_key[0].clone())));
            }
        }
        jobs
    }

    /// Examines the rows after `cursor`. A page ends between two keys.
    async fn scan_page(
        &self,
        (pg, queue): (PgId, QueueId),
        (target, scope): (&ReplicationTarget, ScanScope),
        cursor: &[u8],
    ) -> Result<ScanPage, EngineError> {
        let (bucket, mut page) = (queue.bucket, ScanPage::default());
        let from = cursor.max(&bucket.0.to_be_bytes()).to_vec();
        let (mut examined, mut last_row, mut last_key) = (0, Vec::new(), Vec::new());
        let scan = self.0.store.scan_rows(pg, Bound::Excluded(&from), |row_key, row| {
            let Some((_, row_kind)) = keys::bucket_and_kind(row_key).filter(|(of, _)| *of == bucket) else {
                return ControlFlow::Break(());
            };
            let version = keys::version_of(bucket, row_key);
            let is_same_key = version.as_ref().is_some_and(|(key, _)| *key == last_key);
            // Converted objects become version rows, which only the next page may read.
            if examined >= PAGE_JOBS && !is_same_key || row_kind != kind::OBJECT && !page.plain.is_empty() {
                page.cursor = Some(last_row.as_slice().into());
                return ControlFlow::Break(());
            }
            (examined, last_row) = (examined + 1, row_key.to_vec());
            if let Some((key, id)) = version {
                page.tasks.extend(self.task_of_version((target, scope), (&key, id), row));
                last_key = key;
            } else if let Some(key) = keys::object_key(bucket, row_key) {
                let is_plain = codec::decode_head(row.meta).is_some_and(|head| !head.is_versioned);
                page.plain
                    .extend((is_plain && (scope.all || scope.existing)).then(|| Bytes::copy_from_slice(key)));
            } else if let Some((key, version)) =
                keys::tombstone_of(bucket, row_key).filter(|_| target.is_site())
            {
                let overrides = Default::default();
                page.tasks.push(ReplicationTask { key: key.into(), version, overrides, is_resend: true });
            }
            ControlFlow::Continue(())
        });
        scan.await?;
        if !page.plain.is_empty() {
            page.cursor = Some(last_row.into());
        }
        Ok(page)
    }

    fn task_of_version(
        &self,
        (target, scope): (&ReplicationTarget, ScanScope),
        (key, version): (&[u8], VersionId),
        row: RowView<'_>,
    ) -> Option<ReplicationTask> {
        let meta = codec::decode(row.meta)?;
        let rule = target.rules.iter().find(|rule| rule.matches(key, &meta.tags, meta.is_delete_marker));
        let state = meta.replication.as_ref().and_then(|it| it.destination(target.destination.id()));
        let is_covered = target.is_site() || rule.is_some() && !self.is_replica(&meta);
        let is_sent = match state.map(|state| state.status) {
            Some(ReplicationStatus::Pending) if scope.pending => true,
            None if scope.existing && rule.is_some_and(|rule| rule.has_existing_objects) => is_covered,
            _ => scope.all && is_covered,
        };
        let overrides = rule.map(|rule| rule.overrides.clone()).unwrap_or_default();
        is_sent.then(|| ReplicationTask {
            key: Bytes::copy_from_slice(key),
            version,
            overrides,
            is_resend: scope.all,
        })
    }
}
