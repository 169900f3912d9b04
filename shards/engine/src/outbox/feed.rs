//! The change feed: a queue that clients read by cursor and that is trimmed instead of drained.
//!
//! Trimming leaves a gap in place of the removed rows. A reader that meets a gap has missed
//! changes, whether they have expired or a full volume did not record them.

use serde::{Deserialize, Serialize};
use stria_base::PgId;
use stria_bucket::outbox::QueueId;
use stria_env::Env;
use stria_store::{Change, NewBody};

use super::{Job, JobOrder, PAGE_JOBS, Task, job::job_key};
use crate::{codec::encode_value, error::EngineError, facets::Feeds, keys::RowKind};

/// The number of rows of one PG that one call examines at most.
const EXAMINED_ROWS_MAX: usize = 16 * PAGE_JOBS;

/// The place in one PG from which a change feed is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FeedPosition {
    /// The oldest change that is still stored.
    Oldest,
    /// The next change to be committed.
    Now,
    /// The first change at or after this time, in milliseconds since 1970.
    Time(u64),
    /// The change that follows this one.
    After(JobOrder),
}

/// Reads a change feed in some PGs.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReadChanges {
    /// The feed.
    pub queue: QueueId,
    /// The PGs, all owned by the shard that runs the call, and where to read in each.
    pub positions: Vec<(PgId, FeedPosition)>,
    /// Only changes of keys with this start are returned.
    pub prefix: Vec<u8>,
    /// The largest number of changes to return per PG.
    pub limit: usize,
}

/// The next changes of one PG.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ChangesPage {
    /// The PG.
    pub pg: PgId,
    /// The position of a reader that takes none of `changes`.
    pub start: JobOrder,
    /// The changes, in commit order.
    pub changes: Vec<(JobOrder, Job)>,
    /// The position of a reader that takes all of them.
    pub end: JobOrder,
    /// Whether the PG had no rows after `end`.
    pub is_at_end: bool,
}

impl<E: Env> Feeds<'_, E> {
    pub(crate) async fn read_changes(self, call: ReadChanges) -> Result<Vec<ChangesPage>, EngineError> {
        let mut pages = Vec::new();
        for (pg, position) in &call.positions {
            self.engine.queues().close_gap(*pg, call.queue);
            let start = self.resolve_position((*pg, call.queue), *position).await?;
            pages.push(self.read_page(*pg, start, &call).await?);
        }
        Ok(pages)
    }

    async fn resolve_position(
        self,
        part: (PgId, QueueId),
        position: FeedPosition,
    ) -> Result<JobOrder, EngineError> {
        let (store, mut start) = (&self.engine.0.store, JobOrder::default());
        let is_skipped = |job: &Job| match position {
            FeedPosition::Time(time_ms) => job.created_ms < time_ms,
            _ => job.task == Task::Gap,
        };
        match position {
            FeedPosition::After(order) => Ok(order),
            FeedPosition::Now => {
                let now = JobOrder::end_of(store.published_seq(part.0));
                // After a power cut, the numbers of unflushed records would be used again.
                store.flush_through(store.last_written_frame()).await?;
                Ok(now)
            }
            FeedPosition::Oldest | FeedPosition::Time(_) => loop {
                let jobs = self.engine.queues().read_jobs(part, start, PAGE_JOBS).await?;
                let skipped = jobs.iter().take_while(|(_, job)| is_skipped(job)).count();
                start = jobs[..skipped].last().map_or(start, |(order, _)| *order);
                if skipped < PAGE_JOBS {
                    return Ok(start);
                }
                self.engine.env().sleep(0).await;
            },
        }
    }

    async fn read_page(
        self,
        pg: PgId,
        start: JobOrder,
        call: &ReadChanges,
    ) -> Result<ChangesPage, EngineError> {
        let mut page = ChangesPage { pg, start, changes: Vec::new(), end: start, is_at_end: false };
        for _ in 0..EXAMINED_ROWS_MAX / PAGE_JOBS {
            let jobs = self.engine.queues().read_jobs((pg, call.queue), page.end, PAGE_JOBS).await?;
            let is_last = jobs.len() < PAGE_JOBS;
            for (order, job) in jobs {
                match job.key() {
                    None if page.changes.is_empty() => return Err(EngineError::CursorExpired),
                    None => return Ok(page),
                    Some(_) if page.changes.len() == call.limit => return Ok(page),
                    Some(key) if key.starts_with(&call.prefix) => page.changes.push((order, job)),
                    Some(_) if page.changes.is_empty() => page.start = order,
                    Some(_) => {}
                }
                page.end = order;
            }
            if is_last {
                page.is_at_end = true;
                break;
            }
        }
        Ok(page)
    }

    pub(super) async fn trim_feed(self, pg: PgId, queue: QueueId) -> Result<usize, EngineError> {
        let feed = self.engine.0.outbox.rules(queue.bucket).and_then(|rules| rules.change_feed);
        let Some(feed) = feed.filter(|feed| feed.id == queue.destination) else { return Ok(0) };
        let expired_ms = self.engine.0.store.wall_ms().saturating_sub(feed.keep_ms);
        let jobs = self.engine.queues().read_jobs((pg, queue), JobOrder::default(), PAGE_JOBS).await?;
        let leading_gaps = jobs.iter().take_while(|(_, job)| job.task == Task::Gap).count();
        let changes = self.engine.queues().pending_jobs(pg, queue).saturating_sub(leading_gaps as u64);
        let excess = match self.engine.0.outbox.oversized.borrow().contains(&queue) {
            true => changes,
            false => changes.saturating_sub(self.engine.queues().queue_rows_max(queue)),
        };
        let expired = jobs.iter().take_while(|(_, job)| job.created_ms < expired_ms).count();
        let count = expired.max(leading_gaps + excess.min(PAGE_JOBS as u64) as usize).min(jobs.len());
        let Some(((last, job), older)) = jobs[..count].split_last() else { return Ok(0) };
        if older.is_empty() && job.task == Task::Gap {
            return Ok(0);
        }
        // The newest removed row becomes the gap, so a reader that has seen it does not meet it.
        let meta = encode_value(&Job { task: Task::Gap, ..job.clone() });
        let gap = Change::Put { key: job_key(RowKind::Job, queue, *last), meta, body: NewBody::None };
        let older: Vec<JobOrder> = older.iter().map(|(order, _)| *order).collect();
        self.engine.queues().remove_jobs(pg, queue, &older, vec![gap]).await?;
        Ok(count)
    }
}
