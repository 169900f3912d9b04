//! The changes that remove jobs from a queue, or move them to and from its failed list.
//!
//! Invariant: every action is idempotent, because it may reach a new primary after a failover.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use stria_base::PgId;
use stria_bucket::outbox::{QueueId, QueueKind};
use stria_env::{Env, sync::join_all};
use stria_store::{Change, NewBody, Resolved};

use super::{FailedJob, Job, JobBatch, JobOrder, PAGE_JOBS, Task, job::job_key};
use crate::{
    calls::ObjectLocator,
    codec::{decode_value, encode_value},
    error::EngineError,
    facets::Queues,
    key_lock::{KeyLock, Requester},
    keys::RowKind,
};

/// Changes one PG's part of a queue. Returns the number of jobs affected.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MaintainQueue {
    /// The PG.
    pub pg: PgId,
    /// The queue.
    pub queue: QueueId,
    /// The change.
    pub action: QueueAction,
}

/// The change that [`MaintainQueue`] makes. All except `Complete` handle one page of jobs.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum QueueAction {
    /// Records the results of jobs, which must be in queue order.
    Complete(Vec<Completion>),
    /// Adds the next jobs of the replication scan, or removes a scan that has no rule any more.
    AdvanceScan,
    /// Removes the oldest rows of a change feed if they have expired or it is full.
    Trim,
    /// Moves failed jobs back into the queue.
    RetryFailed,
    /// Removes failed jobs.
    PurgeFailed,
    /// Removes pending and failed jobs, because their destination no longer exists.
    Discard,
    /// Moves pending jobs to the failed list, at an operator's request. Gaps stay.
    Skip,
}

/// The result of one job.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Completion {
    /// The job.
    pub order: JobOrder,
    /// Its result.
    pub result: JobResult,
}

/// The final result of a job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobResult {
    /// The job has succeeded, or had nothing to do.
    Done,
    /// The destination has the version.
    Sent(SentVersion),
    /// The job moves to the failed list with this error.
    Failed(String),
}

/// The state of a version that a replication job has sent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SentVersion {
    /// The revision that was sent. It must include the last change for the destination.
    pub revision: u64,
    /// The id that an S3 destination has given its copy.
    pub remote_version: Option<String>,
    /// Whether an earlier request may still land and hide this one, so that a later job must check.
    pub needs_verification: bool,
}

/// Returns the first failed jobs of a queue.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ListFailedJobs {
    /// The PGs, all owned by the shard that runs the call.
    pub pgs: Vec<PgId>,
    /// The queue.
    pub queue: QueueId,
    /// The largest number of jobs to return.
    pub limit: usize,
}

/// Returns the first pending jobs of a queue.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ListPendingJobs {
    /// The PGs, all owned by the shard that runs the call.
    pub pgs: Vec<PgId>,
    /// The queue.
    pub queue: QueueId,
    /// The largest number of jobs to return.
    pub limit: usize,
}

fn delete_row(row_kind: RowKind, queue: QueueId, order: JobOrder) -> Change {
    Change::Delete { key: job_key(row_kind, queue, order) }
}

/// The changes that take a job out of its queue.
fn completion_changes(queue: QueueId, job: &Job, completion: &Completion) -> Vec<Change> {
    let mut changes = vec![delete_row(RowKind::Job, queue, completion.order)];
    if let JobResult::Failed(error) = &completion.result {
        let meta = encode_value(&FailedJob { job: job.clone(), error: error.clone() });
        changes.push(Change::Put {
            key: job_key(RowKind::FailedJob, queue, completion.order),
            meta,
            body: NewBody::None,
        });
    }
    changes
}

impl<E: Env> Queues<'_, E> {
    pub(crate) async fn list_failed_jobs(self, call: ListFailedJobs) -> Result<Vec<FailedJob>, EngineError> {
        let mut failed = Vec::new();
        for pg in call.pgs {
            let room = call.limit - failed.len();
            let rows =
                self.read_rows((pg, call.queue), RowKind::FailedJob, JobOrder::default(), room).await?;
            failed.extend(rows.into_iter().map(|(_, job)| job));
        }
        Ok(failed)
    }

    pub(crate) async fn list_pending_jobs(self, call: ListPendingJobs) -> Result<Vec<Job>, EngineError> {
        let mut jobs = Vec::new();
        for pg in call.pgs {
            let rows =
                self.read_rows((pg, call.queue), RowKind::Job, JobOrder::default(), call.limit - jobs.len());
            jobs.extend(rows.await?.into_iter().map(|(_, job)| job));
        }
        Ok(jobs)
    }

    pub(crate) async fn maintain_queue(self, call: MaintainQueue) -> Result<usize, EngineError> {
        let MaintainQueue { pg, queue, action } = call;
        // Actions of one queue take turns, so each sees the committed result of the last.
        let lock_name = [&super::scan_key(queue)[..], &pg.0.to_be_bytes()].concat();
        let _lock = self.engine.0.key_locks.lock(&lock_name, Requester::Background).await;
        self.load_queues(pg).await?;
        let _running = self.pg_queues(pg).actions.clone();
        match action {
            QueueAction::Complete(completions) => self.complete_jobs(pg, queue, completions).await,
            QueueAction::AdvanceScan => self.engine.replication().advance_scan(pg, queue).await,
            QueueAction::Trim => self.engine.feeds().trim_feed(pg, queue).await,
            QueueAction::RetryFailed => self.take_failed(pg, queue, true).await,
            QueueAction::PurgeFailed => self.take_failed(pg, queue, false).await,
            QueueAction::Skip => {
                let jobs =
                    self.read_rows::<Job>((pg, queue), RowKind::Job, JobOrder::default(), PAGE_JOBS).await?;
                let skip =
                    |order| Completion { order, result: JobResult::Failed("skipped by request".into()) };
                let orders = jobs.into_iter().map(|(order, _)| order).filter(|order| !order.is_gap());
                let skipped = self.complete_jobs(pg, queue, orders.map(skip).collect()).await;
                self.count_totals(pg, queue, |totals| totals.skips += 1);
                skipped
            }
            QueueAction::Discard => {
                let jobs =
                    self.read_rows::<Job>((pg, queue), RowKind::Job, JobOrder::default(), PAGE_JOBS).await?;
                let orders: Vec<JobOrder> = jobs.into_iter().map(|(order, _)| order).collect();
                self.remove_jobs(pg, queue, &orders, Vec::new()).await?;
                Ok(orders.len() + self.take_failed(pg, queue, false).await?)
            }
        }
    }

    async fn hold_rows(self, pg: PgId, changes: &[Change]) -> Result<Resolved<E>, EngineError> {
        Ok(self.engine.0.store.resolve(pg, &changes.iter().map(Change::key).collect::<Vec<_>>()).await?)
    }

    /// Deletes jobs, in one record with `more`.
    pub(super) async fn remove_jobs(
        self,
        pg: PgId,
        queue: QueueId,
        orders: &[JobOrder],
        more: Vec<Change>,
    ) -> Result<(), EngineError> {
        if orders.is_empty() && more.is_empty() {
            return Ok(());
        }
        let changes: Vec<_> =
            orders.iter().map(|order| delete_row(RowKind::Job, queue, *order)).chain(more).collect();
        let _held = self.hold_rows(pg, &changes).await?;
        self.engine.0.store.commit(pg, changes)?.wait().await?;
        orders.iter().for_each(|order| self.count_removed(pg, queue, *order, false));
        Ok(())
    }

    fn count_removed(self, pg: PgId, queue: QueueId, order: JobOrder, has_failed: bool) {
        self.count_removal(pg, queue, |state| {
            state.stats.pending = state.stats.pending.saturating_sub(1);
            state.stats.gaps = state.stats.gaps.saturating_sub(order.is_gap().into());
            state.stats.failed += u64::from(has_failed);
            state.has_open_gap &= !order.is_gap();
        });
    }

    fn count_completed(self, pg: PgId, queue: QueueId, completion: &Completion) {
        let has_failed = matches!(completion.result, JobResult::Failed(_));
        self.count_totals(pg, queue, |totals| totals.done += u64::from(!has_failed));
        self.count_removed(pg, queue, completion.order, has_failed);
    }

    async fn complete_jobs(
        self,
        pg: PgId,
        queue: QueueId,
        all: Vec<Completion>,
    ) -> Result<usize, EngineError> {
        let rows =
            |one: &Completion| [RowKind::Job, RowKind::FailedJob].map(|kind| job_key(kind, queue, one.order));
        let _held = self.engine.0.store.resolve(pg, &all.iter().flat_map(rows).collect::<Vec<_>>()).await?;
        let stored = |completion: Completion| {
            let key = job_key(RowKind::Job, queue, completion.order);
            Some((self.engine.0.store.newest(pg, &key, |row, _| decode_value::<Job>(row?.meta))?, completion))
        };
        let jobs: Vec<(Job, Completion)> = all.into_iter().filter_map(stored).collect();
        if jobs.is_empty() {
            return Ok(0);
        }
        if matches!(queue.kind, QueueKind::Event | QueueKind::Tier) {
            let changes =
                jobs.iter().flat_map(|(job, completion)| completion_changes(queue, job, completion));
            self.engine.0.store.commit(pg, changes.collect())?.wait().await?;
            jobs.iter().for_each(|(_, completion)| self.count_completed(pg, queue, completion));
            return Ok(jobs.len());
        }
        // Each version is rewritten in a record of its own, and group commit combines them.
        let mut by_key: BTreeMap<Option<&Bytes>, Vec<&(Job, Completion)>> = BTreeMap::new();
        jobs.iter().for_each(|entry| by_key.entry(entry.0.key()).or_default().push(entry));
        let keys = by_key.into_values().map(async |of_key| {
            for (job, completion) in of_key {
                self.complete_replication_job(pg, queue, job, completion).await?;
                self.count_completed(pg, queue, completion);
            }
            Ok::<(), EngineError>(())
        });
        join_all(keys).await.into_iter().collect::<Result<(), _>>().map(|()| jobs.len())
    }

    async fn complete_replication_job(
        self,
        pg: PgId,
        queue: QueueId,
        job: &Job,
        completion: &Completion,
    ) -> Result<(), EngineError> {
        let changes = completion_changes(queue, job, completion);
        let (Task::Replicate(task) | Task::Verify(task)) = &job.task else {
            return self.engine.replication().restart_scan_after_gap(pg, queue, changes).await;
        };
        if matches!(&completion.result, JobResult::Sent(sent) if sent.needs_verification) {
            // No gap could stand for a verification, and each takes the place of a finished job.
            let mut batch = JobBatch { ignores_limit: true, ..JobBatch::default() };
            let created_ms = self.engine.0.store.wall_ms();
            let verification = Job { created_ms, task: Task::Verify(task.clone()), ..job.clone() };
            batch.push(QueueId { kind: QueueKind::Verification, ..queue }, verification);
            self.engine.commit_jobs(pg, Vec::new(), batch)?.wait().await?;
        }
        let locator = ObjectLocator { pg, bucket: queue.bucket, key: task.key.clone() };
        let result = if matches!(job.task, Task::Verify(_)) { &JobResult::Done } else { &completion.result };
        let replication = self.engine.replication();
        let ids = (task.version, queue.destination);
        let record = async |lock: &KeyLock| {
            replication.record_replication_result(lock, &locator, ids, result, changes).await
        };
        self.engine.change_key(&locator, Requester::Background, record).await
    }

    /// Removes a page of failed jobs, and adds them to the queue again if `is_retry`.
    async fn take_failed(self, pg: PgId, queue: QueueId, is_retry: bool) -> Result<usize, EngineError> {
        let failed: Vec<(JobOrder, FailedJob)> =
            self.read_rows((pg, queue), RowKind::FailedJob, JobOrder::default(), PAGE_JOBS).await?;
        let changes: Vec<_> =
            failed.iter().map(|(order, _)| delete_row(RowKind::FailedJob, queue, *order)).collect();
        let (count, mut batch) = (changes.len(), JobBatch { ignores_limit: true, ..JobBatch::default() });
        if count == 0 {
            return Ok(0);
        }
        for (_, FailedJob { mut job, .. }) in failed.into_iter().filter(|_| is_retry) {
            if let Task::Replicate(task) = &mut job.task {
                task.is_resend = true;
            }
            batch.push(queue, Job { created_ms: self.engine.0.store.wall_ms(), ..job });
        }
        let _held = self.hold_rows(pg, &changes).await?;
        self.engine.commit_jobs(pg, changes, batch)?.wait().await?;
        self.count_removal(pg, queue, |state| {
            state.stats.failed = state.stats.failed.saturating_sub(count as u64)
        });
        Ok(count)
    }
}
