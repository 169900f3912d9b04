//! Runs the jobs of one PG's part of a queue.
//!
//! The worker keeps a window of the queue's first jobs in memory. Jobs of different keys run
//! concurrently, each in its own task, and their results are committed in batches.
//!
//! After a failure the whole queue backs off, and then probes with one job at a time. A success of
//! any worker of the queue ends that. If other jobs succeed between a job's failures, the fault is
//! probably the job's: only it backs off then, and after ten such failures it is given up.
//!
//! A rejection shows that the destination is up, so it does not delay the first attempts of other
//! jobs. If the whole window is rejected, later jobs overtake it (see
//! [`crate::outbox::overtaking`]).
//!
//! One replication configuration can give every PG a backlog for every destination. A replication
//! worker therefore has a small window and runs one job at a time, unless it gets memory for more.
//!
//! A distant destination needs many jobs in flight. A worker with a full window runs one more after
//! each prompt success. Slow attempts reduce the number again: they wait for bandwidth or memory,
//! and would only delay a pause or the worker's successor.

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
    sync::{Notify, Permit, race},
};

use crate::outbox::{
    Courier, Delivery, DeliveryError, DeliveryErrorKind, Readiness,
    overtaking::OvertakingPass,
    runner::{QueueHealth, Runner, SURVEY_INTERVAL_NS},
};

/// The number of jobs that one worker runs at a time at first, and always for events.
const RUNNING_MIN: usize = 8;
/// The number to which that can grow. The rest of the window holds results and the next jobs.
const RUNNING_MAX: usize = PAGE_JOBS / 2;
/// An attempt that succeeds within this time is prompt.
const PROMPT_NS: u64 = 1_000_000_000;
/// The size of the window while the destination is failing or paused.
const PROBING_WINDOW: usize = 16;
/// The memory of a full window of replication jobs with the longest keys, in bytes. A window of
/// larger jobs has fewer.
const WINDOW_BYTES: u64 = PAGE_JOBS as u64 * 1536;
/// The estimated memory of an attempt without its bodies, in bytes.
const ATTEMPT_BYTES: u64 = 32 << 10;
/// Results are committed once this many have gathered, or when no other job can start.
const COMPLETION_BATCH: usize = 64;
/// The number of rejections, each after a success of another job, at which a job is given up.
const REJECTIONS_MAX: u32 = 10;
/// The time for which a worker starts jobs while others wait for their turn, and for which a queue
/// rests after a blocked worker has made room.
const TIME_SLICE_NS: u64 = 5_000_000_000;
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
    /// When the last attempt began.
    started_ns: u64,
    /// Whether the destination has rejected any attempt.
    is_rejected: bool,
    has_timed_out: bool,
    rejections: u32,
    /// The queue's count of successes when this job last failed.
    successes_seen: Option<u64>,
}

impl WindowEntry {
    fn new(job: Job, is_uncertain: bool) -> Self {
        let state = JobState::Waiting { not_before_ns: 0 };
        Self {
            job,
            state,
            is_uncertain,
            attempts: 0,
            started_ns: 0,
            is_rejected: false,
            has_timed_out: false,
            rejections: 0,
            successes_seen: None,
        }
    }
}

/// The pause of a worker whose last attempt failed.
struct Backoff {
    failures: u32,
    until_ns: u64,
    /// The queue's count of successes at that failure.
    successes_seen: u64,
    /// Whether the last failure was no rejection, so that first attempts wait too.
    is_outage: bool,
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
    /// The end of the *head*: all jobs up to this one are in the window. Later ones overtake.
    read_through: JobOrder,
    overtaking: Option<OvertakingPass>,
    /// The number of jobs still to be read that an earlier primary may have started.
    inherited: usize,
    running: usize,
    /// The number of jobs that may run at a time while the destination is healthy.
    concurrency: usize,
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
            overtaking: None,
            inherited: PAGE_JOBS,
            running: 0,
            concurrency: RUNNING_MIN,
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
        let horizon = engine.queues().load_queues(pg).await?;
        let is_primary = || router.is_serving(pg) && engine.store().next_epoch(pg) == epoch;
        let (mut may_scan, slice_end_ns) = (true, router.env().mono_ns() + TIME_SLICE_NS);
        let skips = engine.queues().queue_skips(self.queue);
        while is_primary() && !engine.store().is_stopping() {
            if engine.queues().queue_skips(self.queue) != skips {
                // The successor reads the jobs that remain, and doubts their earlier attempts.
                self.health.rests_until_ns.set(router.env().mono_ns() + 1);
                break;
            }
            let woken = wake.notified();
            self.record_attempts();
            self.fill_window(horizon).await?;
            self.overtake(horizon).await?;
            let destination = self.window.values().next().map(|entry| &entry.job.destination);
            let readiness =
                destination.map_or(Readiness::Ready, |it| self.runner.courier.readiness(self.queue, it));
            let is_blocked =
                readiness == Readiness::Paused || self.backoff.as_ref().is_some_and(|it| it.is_outage);
            let yields = self.runner.is_contended() && (is_blocked || router.env().mono_ns() >= slice_end_ns);
            match readiness {
                Readiness::Removed => break,
                Readiness::Ready if is_primary() && !yields => self.start_jobs(),
                _ => {}
            }
            let oldest_ms = self.window.values().next().map(|entry| entry.job.created_ms);
            engine.queues().report_queue(
                pg,
                self.queue,
                oldest_ms,
                self.health.last_error.borrow().as_deref(),
            );
            let step = match self.commit_results().await {
                Ok(false)
                    if may_scan
                        && !yields
                        && engine.queues().has_scan(pg, self.queue)
                        && self.needs_jobs() =>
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
                engine.queues().report_queue(pg, self.queue, oldest_ms, Some(&error.to_string()));
                router.env().sleep(SURVEY_INTERVAL_NS).await;
            } else if matches!(step, Ok(true)) {
                continue;
            } else if engine.queues().pending_jobs(pg, self.queue) == 0 && self.window.is_empty() {
                break;
            } else if yields && self.running == 0 {
                if is_blocked {
                    self.health.rests_until_ns.set(router.env().mono_ns() + TIME_SLICE_NS);
                }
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

    /// Takes the memory for one more attempt. Half of it is kept for the first attempts of workers.
    fn reserve_attempt(&self) -> Option<Permit> {
        let memory = &self.runner.attempt_memory;
        let is_replication = matches!(self.queue.kind, QueueKind::Replication | QueueKind::Verification);
        if self.running < RUNNING_MIN {
            return memory.try_take(if is_replication && self.running > 0 { ATTEMPT_BYTES } else { 0 });
        }
        let has_spare = memory.free() > self.runner.courier.worker_memory_bytes() / 4;
        has_spare.then(|| memory.try_take(ATTEMPT_BYTES))?
    }

    async fn fill_window(&mut self, horizon: u64) -> Result<(), EngineError> {
        let has_succeeded = self.backoff.is_none() && self.health.successes.get() > 0;
        let engine = self.runner.router.engine();
        let pending = engine.queues().pending_jobs(self.pg, self.queue);
        let head_len = self.head().count();
        if head_len <= PROBING_WINDOW {
            self.window_memory = None;
            if has_succeeded && pending > PROBING_WINDOW as u64 {
                self.window_memory = self.runner.window_memory.try_take(WINDOW_BYTES);
            }
        }
        let size = if has_succeeded && self.window_memory.is_some() {
            let fitting = WINDOW_BYTES / engine.queues().job_bytes_max(self.pg, self.queue);
            (fitting as usize).clamp(PROBING_WINDOW, PAGE_JOBS)
        } else {
            PROBING_WINDOW
        };
        let room = size.saturating_sub(head_len);
        if room == 0 || pending <= head_len as u64 {
            return Ok(());
        }
        for (order, job) in engine.queues().read_jobs((self.pg, self.queue), self.read_through, room).await? {
            // A worker that has made room may have left an attempt whose outcome it did not learn.
            let has_rested = self.health.rests_until_ns.get() > 0;
            let is_uncertain = (order.pg_seq <= horizon || has_rested) && self.inherited > 0;
            (self.read_through, self.inherited) = (order, self.inherited.saturating_sub(1));
            self.window.entry(order).or_insert_with(|| WindowEntry::new(job, is_uncertain));
        }
        self.overtaking.take_if(|pass| pass.read_through <= self.read_through);
        Ok(())
    }

    fn head(&self) -> impl Iterator<Item = &WindowEntry> {
        self.window.range(..=self.read_through).map(|(_, entry)| entry)
    }

    fn count_overtaking(&self) -> usize {
        self.window.len() - self.head().count()
    }

    /// Whether the head is full, and the first job of each of its keys was rejected.
    fn is_head_rejected(&self) -> bool {
        let mut keys = BTreeSet::new();
        self.head().all(|entry| !keys.insert(entry.job.key()) || entry.is_rejected)
            && self.head().count() >= PROBING_WINDOW
    }

    /// Whether the worker is about to run out of jobs that it can try.
    fn needs_jobs(&self) -> bool {
        self.window.len() < PROBING_WINDOW
            || self.overtaking.as_ref().is_some_and(|pass| pass.is_at_end) && self.count_overtaking() == 0
    }

    /// Adds jobs from behind a rejected head to the window.
    async fn overtake(&mut self, horizon: u64) -> Result<(), EngineError> {
        if !self.is_head_rejected() {
            return Ok(());
        }
        let (engine, now_ns) = (self.runner.router.engine(), self.runner.router.env().mono_ns());
        let is_idle = self.count_overtaking() == 0;
        let unfinished = self.overtaking.take().filter(|pass| !(is_idle && pass.is_over(now_ns)));
        let mut pass = unfinished.unwrap_or_else(|| OvertakingPass::new(self.read_through, now_ns));
        self.head().for_each(|entry| pass.skip(&entry.job));
        while let room @ 1.. = PROBING_WINDOW.saturating_sub(self.count_overtaking()) {
            let jobs = engine.queues().read_jobs((self.pg, self.queue), pass.read_through, room).await?;
            pass.is_at_end = jobs.is_empty();
            if pass.is_at_end {
                break;
            }
            for (order, job) in jobs {
                pass.read_through = order;
                // A gap stands for jobs of any key, so it keeps its place.
                if job.task != Task::Gap && !pass.is_skipped(&job) {
                    self.window.insert(order, WindowEntry::new(job, order.pg_seq <= horizon));
                }
            }
        }
        self.overtaking = Some(pass);
        Ok(())
    }

    /// Leaves an overtaking job that was rejected, and the later jobs of its key, to the head.
    fn stop_overtaking(&mut self, order: JobOrder) {
        let Some(pass) = self.overtaking.as_mut().filter(|_| order > self.read_through) else { return };
        let job = self.window[&order].job.clone();
        pass.skip(&job);
        self.window.retain(|other, entry| *other < order || entry.job.key() != job.key());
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
        let now_ns = self.runner.router.env().mono_ns();
        let pause = self.backoff.as_ref().filter(|backoff| now_ns < backoff.until_ns);
        let limit = match pause {
            Some(backoff) if backoff.is_outage => 0,
            _ if self.backoff.is_some() => 1,
            _ if self.queue.kind == QueueKind::Event || self.window_memory.is_none() => RUNNING_MIN,
            _ => self.concurrency,
        };
        if self.running >= limit {
            return;
        }
        let mut orders = self.startable();
        orders.retain(|order| pause.is_none() || self.window[order].attempts == 0);
        if self.backoff.is_some() {
            // Probe with a different job each time, in case the destination rejects only some.
            orders.sort_by_key(|order| self.window[order].attempts);
        }
        for order in orders.into_iter().take(limit - self.running) {
            let Some(memory) = self.reserve_attempt() else { break };
            self.start(order, memory);
        }
    }

    fn start(&mut self, order: JobOrder, memory: Permit) {
        let (pg, queue) = (self.pg, self.queue);
        let entry = self.window.get_mut(&order).expect("only jobs of the window start");
        if entry.job.task == Task::Gap {
            self.runner.router.engine().queues().close_gap(pg, queue);
            if queue.kind != QueueKind::Event {
                // Completing the gap starts a scan.
                entry.state = JobState::Finished(JobResult::Done);
                return;
            }
        }
        (entry.state, entry.attempts, self.running) =
            (JobState::Running, entry.attempts + 1, self.running + 1);
        entry.started_ns = self.runner.router.env().mono_ns();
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
            let elapsed_ns = self.runner.router.env().mono_ns() - self.window[&order].started_ns;
            let step = if result.is_ok() && elapsed_ns < PROMPT_NS { 1 } else { -1 };
            self.concurrency = self.concurrency.saturating_add_signed(step).clamp(RUNNING_MIN, RUNNING_MAX);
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
            let is_left = entry.is_rejected && matches!(state, JobState::Waiting { .. });
            entry.state = state;
            // The head would not know that an attempt has timed out.
            if is_left && !entry.has_timed_out {
                self.stop_overtaking(order);
            }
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
        entry.has_timed_out |= error.kind == DeliveryErrorKind::TimedOut;
        entry.is_uncertain |= entry.has_timed_out;
        let is_suspect = entry.successes_seen.replace(successes).is_some_and(|seen| seen != successes);
        if self.health.last_error.replace(Some(error.message.clone())).is_none() && !is_suspect {
            tracing::warn!(bucket = %entry.job.bucket, error = %error.message, "a delivery failed; retrying");
        }
        let is_outage = matches!(error.kind, DeliveryErrorKind::Unavailable | DeliveryErrorKind::TimedOut);
        entry.is_rejected |= !is_outage;
        if is_suspect && !is_outage {
            entry.rejections = entry.rejections.saturating_add(1);
            return match entry.rejections {
                REJECTIONS_MAX.. if error.kind == DeliveryErrorKind::Rejected => {
                    JobState::Finished(JobResult::Failed(error.message))
                }
                rejections => JobState::Waiting { not_before_ns: after_failures(rejections) },
            };
        }
        // Attempts that were already running when the pause began do not lengthen it.
        if self.backoff.as_ref().is_none_or(|backoff| env.mono_ns() >= backoff.until_ns) {
            let failures = self.backoff.as_ref().map_or(0, |backoff| backoff.failures) + 1;
            let until_ns = after_failures(failures);
            self.backoff = Some(Backoff { failures, until_ns, successes_seen: successes, is_outage });
        }
        self.backoff.iter_mut().for_each(|backoff| backoff.is_outage = is_outage);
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
        if count == 0 || count < COMPLETION_BATCH && self.running >= RUNNING_MIN {
            return Ok(false);
        }
        let completions = self.window.iter().filter_map(completion).collect();
        self.runner.maintain(self.pg, self.queue, QueueAction::Complete(completions)).await?;
        self.window.retain(|_, entry| !matches!(entry.state, JobState::Finished(_)));
        Ok(true)
    }
}
