//! Runs the jobs of one PG's part of a queue.
//!
//! The worker keeps a window of the queue's first jobs in memory. Jobs of different keys run
//! concurrently, each in its own task, and their results are committed in batches.
//!
//! After a failure the whole queue backs off, and then probes with one job at a time. A success of
//! any worker of the queue ends that. If other jobs succeed between a job's failures, the fault is
//! probably the job's: only it backs off then, and after ten such failures it is given up.
//!
//! One replication configuration can give every PG a backlog for every destination. A replication
//! worker therefore has a small window and runs one job at a time, unless it gets memory for more.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use stria_base::PgId;
use stria_bucket::outbox::{QueueId, QueueKind};
use stria_engine::{
    EngineError,
    outbox::{Completion, Job, JobOrder, JobResult, PAGE_JOBS, QueueAction, Task},
};
use stria_env::{
    Env,
    sync::{Notify, Permit, Semaphore, race},
};

use crate::{
    Courier, Delivery, DeliveryError, DeliveryErrorKind, Readiness,
    runner::{QueueHealth, Runner, SURVEY_INTERVAL_NS},
};

/// The number of jobs that one worker runs at a time.
const RUNNING_MAX: usize = 8;
/// The size of the window while the destination is failing or paused.
const PROBING_WINDOW: usize = 16;
/// The memory of a full window of replication jobs with the longest keys, in bytes.
const WINDOW_BYTES: u64 = PAGE_JOBS as u64 * 1536;
/// The estimated memory of an attempt without its bodies, in bytes.
const ATTEMPT_BYTES: u64 = 32 << 10;
/// Results are committed once this many have gathered, or when no other job can start.
const COMPLETION_BATCH: usize = 64;
/// The number of rejections, each after a success of another job, at which a job is given up.
const REJECTIONS_MAX: u32 = 10;
const BACKOFF_NS_MIN: u64 = 1_000_000_000;
const BACKOFF_NS_MAX: u64 = 60_000_000_000;
/// The time for which a request that timed out is assumed to be able to land.
const VERIFICATION_DELAY_MS: u64 = 120_000;

#[derive(PartialEq)]
enum JobState {
    Waiting { not_before_ns: u64 },
    Running,
    Finished(JobResult),
}

/// A job in the window.
struct WindowEntry {
    job: Job,
    state: JobState,
    is_uncertain: bool,
    attempts: u32,
    rejections: u32,
    /// The queue's count of successes when this job last failed.
    successes_seen: Option<u64>,
}

/// The pause of a worker whose last attempt failed.
struct Backoff {
    failures: u32,
    until_ns: u64,
    /// The queue's count of successes at that failure.
    successes_seen: u64,
}

type Attempts = Rc<RefCell<Vec<(JobOrder, Result<JobResult, DeliveryError>)>>>;

pub(crate) struct Worker<'a, E: Env, C> {
    runner: &'a Rc<Runner<E, C>>,
    pg: PgId,
    queue: QueueId,
    health: Rc<QueueHealth>,
    wake: Rc<Notify>,
    window: BTreeMap<JobOrder, WindowEntry>,
    /// Held while the window may exceed [`PROBING_WINDOW`].
    window_memory: Option<Permit>,
    /// The last job that was read into the window.
    read_through: JobOrder,
    /// The number of jobs still to be read that an earlier primary may have started.
    inherited: usize,
    running: usize,
    /// The attempts that have ended, as their tasks report them.
    ended: Attempts,
    backoff: Option<Backoff>,
}

impl<'a, E: Env, C: Courier> Worker<'a, E, C> {
    pub(crate) fn new(
        runner: &'a Rc<Runner<E, C>>,
        (pg, queue): (PgId, QueueId),
        health: Rc<QueueHealth>,
        wake: Rc<Notify>,
    ) -> Self {
        Self {
            runner,
            pg,
            queue,
            health,
            wake,
            window: BTreeMap::new(),
            window_memory: None,
            read_through: JobOrder::default(),
            inherited: PAGE_JOBS,
            running: 0,
            ended: Attempts::default(),
            backoff: None,
        }
    }

    /// Works until the queue is empty, its destination is removed, or the PG's epoch ends.
    pub(crate) async fn run(mut self) -> Result<(), EngineError> {
        let result = self.work().await;
        // A successor must not start a job while an older job of the same key is still running.
        while self.ended.borrow().len() < self.running {
            self.wake.notified().await;
        }
        result
    }

    async fn work(&mut self) -> Result<(), EngineError> {
        let (router, wake, pg) = (&self.runner.router, self.wake.clone(), self.pg);
        let (engine, epoch) = (router.engine(), router.engine().store().next_epoch(pg));
        let horizon = engine.load_queues(pg).await?;
        let is_primary = || router.is_serving(pg) && engine.store().next_epoch(pg) == epoch;
        let mut may_scan = true;
        while is_primary() && !engine.store().is_stopping() {
            let woken = wake.notified();
            self.record_attempts();
            self.fill_window(horizon).await?;
            let destination = self.window.values().next().map(|entry| &entry.job.destination);
            let readiness =
                destination.map_or(Readiness::Ready, |it| self.runner.courier.readiness(self.queue, it));
            match readiness {
                Readiness::Removed => break,
                Readiness::Ready if is_primary() => self.start_jobs(),
                _ => {}
            }
            let oldest_ms = self.window.values().next().map(|entry| entry.job.created_ms);
            engine.report_queue(pg, self.queue, oldest_ms, self.health.last_error.borrow().as_deref());
            let step = match self.commit_results().await {
                Ok(false)
                    if may_scan && engine.has_scan(pg, self.queue) && self.window.len() < PROBING_WINDOW =>
                {
                    let scanned = self.runner.maintain(pg, self.queue, QueueAction::AdvanceScan).await;
                    may_scan = !matches!(scanned, Ok(0));
                    scanned.map(|_| true)
                }
                committed => committed.inspect(|has_committed| may_scan |= has_committed),
            };
            if let Err(error) = &step {
                // The results are kept. A new worker would send the same versions again and again,
                // for as long as a full volume has no room for their status.
                engine.report_queue(pg, self.queue, oldest_ms, Some(&error.to_string()));
                router.env().sleep(SURVEY_INTERVAL_NS).await;
            } else if matches!(step, Ok(true)) {
                continue;
            } else if engine.pending_jobs(pg, self.queue) == 0 && self.window.is_empty() {
                break;
            } else {
                race(woken, router.env().sleep(self.idle_ns())).await;
            }
        }
        Ok(())
    }

    /// The time until a backoff ends, or until the destination should be looked at again.
    fn idle_ns(&self) -> u64 {
        let now_ns = self.runner.router.env().mono_ns();
        let until_ns = self.backoff.as_ref().map(|backoff| backoff.until_ns).filter(|until| *until > now_ns);
        until_ns.map_or(SURVEY_INTERVAL_NS, |until_ns| (until_ns - now_ns).min(SURVEY_INTERVAL_NS))
    }

    /// Takes `bytes` from `memory` if this is a replication worker, and otherwise nothing.
    fn try_reserve(&self, memory: &Rc<Semaphore>, bytes: u64) -> Option<Permit> {
        let is_charged = matches!(self.queue.kind, QueueKind::Replication | QueueKind::Verification);
        memory.try_take(if is_charged { bytes } else { 0 })
    }

    async fn fill_window(&mut self, horizon: u64) -> Result<(), EngineError> {
        let has_succeeded = self.backoff.is_none() && self.health.successes.get() > 0;
        let engine = self.runner.router.engine();
        let pending = engine.pending_jobs(self.pg, self.queue);
        if self.window.len() <= PROBING_WINDOW {
            self.window_memory = None;
            if has_succeeded && pending > PROBING_WINDOW as u64 {
                self.window_memory = self.try_reserve(&self.runner.window_memory, WINDOW_BYTES);
            }
        }
        let size = if has_succeeded && self.window_memory.is_some() { PAGE_JOBS } else { PROBING_WINDOW };
        let room = size.saturating_sub(self.window.len());
        if room == 0 || pending <= self.window.len() as u64 {
            return Ok(());
        }
        for (order, job) in engine.read_jobs((self.pg, self.queue), self.read_through, room).await? {
            let is_uncertain = order.pg_seq <= horizon && self.inherited > 0;
            (self.read_through, self.inherited) = (order, self.inherited.saturating_sub(1));
            let state = JobState::Waiting { not_before_ns: 0 };
            let entry =
                WindowEntry { job, state, is_uncertain, attempts: 0, rejections: 0, successes_seen: None };
            self.window.insert(order, entry);
        }
        Ok(())
    }

    /// Returns the jobs that may start now: the first unfinished job of each key.
    fn startable(&self) -> Vec<JobOrder> {
        let env = self.runner.router.env();
        let (now_ns, wall_ms) = (env.mono_ns(), env.wall_ms());
        let (mut busy_keys, mut orders) = (BTreeSet::new(), Vec::new());
        for (order, entry) in &self.window {
            // The next replication job of a key needs the committed result of this one.
            let is_settled =
                matches!(entry.state, JobState::Finished(_)) && self.queue.kind == QueueKind::Event;
            let is_first = !is_settled && busy_keys.insert(entry.job.key());
            let is_due = self.queue.kind != QueueKind::Verification
                || entry.job.created_ms + VERIFICATION_DELAY_MS <= wall_ms;
            if is_first
                && is_due
                && matches!(entry.state, JobState::Waiting { not_before_ns } if not_before_ns <= now_ns)
            {
                orders.push(*order);
            }
        }
        orders
    }

    fn start_jobs(&mut self) {
        self.backoff.take_if(|backoff| backoff.successes_seen != self.health.successes.get());
        let limit = match &self.backoff {
            Some(backoff) => usize::from(self.runner.router.env().mono_ns() >= backoff.until_ns),
            None => RUNNING_MAX,
        };
        if self.running >= limit {
            return;
        }
        let mut orders = self.startable();
        if self.backoff.is_some() {
            // Probe with a different job each time, in case the destination rejects only some.
            orders.sort_by_key(|order| self.window[order].attempts);
        }
        for order in orders.into_iter().take(limit - self.running) {
            let bytes = if self.running == 0 { 0 } else { ATTEMPT_BYTES };
            let Some(memory) = self.try_reserve(&self.runner.attempt_memory, bytes) else { break };
            self.start(order, memory);
        }
    }

    fn start(&mut self, order: JobOrder, memory: Permit) {
        let (pg, queue) = (self.pg, self.queue);
        let entry = self.window.get_mut(&order).expect("only jobs of the window start");
        if entry.job.task == Task::Gap {
            self.runner.router.engine().close_gap(pg, queue);
            if queue.kind != QueueKind::Event {
                // Completing the gap starts a scan.
                entry.state = JobState::Finished(JobResult::Done);
                return;
            }
        }
        (entry.state, entry.attempts, self.running) =
            (JobState::Running, entry.attempts + 1, self.running + 1);
        let delivery =
            Delivery { pg, queue, order, job: entry.job.clone(), is_uncertain: entry.is_uncertain };
        let (runner, ended, wake) = (self.runner.clone(), self.ended.clone(), self.wake.clone());
        self.runner.router.env().spawn(async move {
            let result = runner.courier.deliver(&delivery).await;
            drop(memory);
            ended.borrow_mut().push((order, result));
            wake.notify_all();
        });
    }

    fn record_attempts(&mut self) {
        for (order, result) in self.ended.take() {
            self.running -= 1;
            let state = match result {
                Ok(JobResult::Failed(error)) => JobState::Finished(JobResult::Failed(error)),
                Ok(result) => {
                    self.health.successes.set(self.health.successes.get() + 1);
                    self.health.last_error.take();
                    JobState::Finished(result)
                }
                Err(error) => self.record_failure(order, error),
            };
            let entry = self.window.get_mut(&order).expect("a running job stays in the window");
            if let JobState::Finished(JobResult::Failed(error)) = &state {
                tracing::warn!(bucket = %entry.job.bucket, %error, "moving a job to the failed list");
            }
            entry.state = state;
        }
    }

    /// Updates the backoff after a failed attempt, and returns the job's next state.
    fn record_failure(&mut self, order: JobOrder, error: DeliveryError) -> JobState {
        let (env, successes) = (self.runner.router.env(), self.health.successes.get());
        let after_failures = |failures: u32| {
            let pause_ns = (BACKOFF_NS_MIN << (failures - 1).min(6)).min(BACKOFF_NS_MAX);
            env.mono_ns() + pause_ns - env.random() % (pause_ns / 4)
        };
        let entry = self.window.get_mut(&order).expect("a running job stays in the window");
        entry.is_uncertain |= error.kind == DeliveryErrorKind::TimedOut;
        let is_suspect = entry.successes_seen.replace(successes).is_some_and(|seen| seen != successes);
        if self.health.last_error.replace(Some(error.message.clone())).is_none() && !is_suspect {
            tracing::warn!(bucket = %entry.job.bucket, error = %error.message, "a delivery failed; retrying");
        }
        if is_suspect && error.kind == DeliveryErrorKind::Rejected {
            entry.rejections += 1;
            return match entry.rejections {
                REJECTIONS_MAX.. => JobState::Finished(JobResult::Failed(error.message)),
                rejections => JobState::Waiting { not_before_ns: after_failures(rejections) },
            };
        }
        // Attempts that were already running when the pause began do not lengthen it.
        if self.backoff.as_ref().is_none_or(|backoff| env.mono_ns() >= backoff.until_ns) {
            let failures = self.backoff.as_ref().map_or(0, |backoff| backoff.failures) + 1;
            self.backoff =
                Some(Backoff { failures, until_ns: after_failures(failures), successes_seen: successes });
        }
        JobState::Waiting { not_before_ns: after_failures(1) }
    }

    /// Commits the results that have gathered, if it is time to. Returns whether it did.
    async fn commit_results(&mut self) -> Result<bool, EngineError> {
        let completion = |(order, entry): (&JobOrder, &WindowEntry)| match &entry.state {
            JobState::Finished(result) => Some(Completion { order: *order, result: result.clone() }),
            _ => None,
        };
        let is_finished = |entry: &&WindowEntry| matches!(entry.state, JobState::Finished(_));
        let count = self.window.values().filter(is_finished).count();
        if count == 0 || count < COMPLETION_BATCH && self.running == RUNNING_MAX {
            return Ok(false);
        }
        let completions = self.window.iter().filter_map(completion).collect();
        self.runner.maintain(self.pg, self.queue, QueueAction::Complete(completions)).await?;
        self.window.retain(|_, entry| !matches!(entry.state, JobState::Finished(_)));
        Ok(true)
    }
}
