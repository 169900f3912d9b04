//! Runs each job of a shard in its own task. The crate documentation explains the scheduling rules.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
};

use stria_env::{
    Env,
    sync::{Notify, Permit, Semaphore, race},
};

use crate::jobs::{Job, JobError, JobState, JobStatus, Priority, Progress};

/// Longest time for which reclaim jobs delay the start of a background job, in nanoseconds.
pub const DEFERRAL_NS_MAX: u64 = 1_000_000_000;

/// The state that the scheduler shares with the task of one job.
struct JobSlot {
    status: RefCell<JobStatus>,
    wake: Notify,
}

/// Schedules the background jobs of one shard.
pub struct Scheduler<E: Env> {
    env: E,
    jobs: RefCell<Vec<Rc<JobSlot>>>,
    /// The single permit is held by the exclusive job that is running.
    exclusive: Rc<Semaphore>,
    run_finished: Notify,
    is_stopped: Cell<bool>,
}

impl<E: Env> Scheduler<E> {
    /// Creates a scheduler without jobs.
    #[must_use]
    pub fn new(env: E) -> Rc<Self> {
        Rc::new(Self {
            env,
            jobs: RefCell::default(),
            exclusive: Semaphore::new(1),
            run_finished: Notify::default(),
            is_stopped: Cell::new(false),
        })
    }

    /// Starts polling `job`, until [`Scheduler::stop`].
    ///
    /// # Panics
    /// If a job of the same name was added before.
    pub fn add(self: &Rc<Self>, job: impl Job) {
        assert!(self.slot(job.name()).is_none(), "job {} was added twice", job.name());
        let status = JobStatus {
            name: job.name(),
            priority: job.priority(),
            budget: job.budget(),
            state: JobState::Idle,
            progress: None,
            runs: 0,
            failures: 0,
            last_error: None,
        };
        let slot = Rc::new(JobSlot { status: RefCell::new(status), wake: Notify::default() });
        self.jobs.borrow_mut().push(slot.clone());
        self.env.spawn(self.clone().drive(job, slot));
    }

    /// Polls the named job now if it is sleeping between two polls. Otherwise does nothing.
    pub fn wake(&self, name: &str) {
        if let Some(slot) = self.slot(name) {
            slot.wake.notify_all();
        }
    }

    /// Records the progress of the named job's present run.
    pub fn report(&self, name: &str, progress: Progress) {
        if let Some(slot) = self.slot(name) {
            slot.status.borrow_mut().progress = Some(progress);
        }
    }

    /// Starts no further runs. Runs in progress continue, but their errors are no longer logged,
    /// because a shutdown makes them fail.
    pub fn stop(&self) {
        self.is_stopped.set(true);
    }

    /// Returns the status of all jobs, in the order in which they were added.
    #[must_use]
    pub fn status(&self) -> Vec<JobStatus> {
        self.jobs.borrow().iter().map(|slot| slot.status.borrow().clone()).collect()
    }

    fn slot(&self, name: &str) -> Option<Rc<JobSlot>> {
        self.jobs.borrow().iter().find(|slot| slot.status.borrow().name == name).cloned()
    }

    async fn drive(self: Rc<Self>, mut job: impl Job, slot: Rc<JobSlot>) {
        let (schedule, priority) = (job.schedule(), job.priority());
        let mut delay_ns = schedule.initial_delay_ns;
        while !self.is_stopped.get() {
            race(self.env.next_poll(delay_ns), slot.wake.notified()).await;
            delay_ns = schedule.interval_ns;
            if !job.is_due() {
                continue;
            }
            slot.status.borrow_mut().state = JobState::Waiting;
            let permit = self.wait_to_start(priority).await;
            if self.is_stopped.get() {
                break;
            }
            slot.status.borrow_mut().state = JobState::Running;
            let result = job.run().await;
            drop(permit);
            self.record_result(&slot, &result);
            if result.is_err() {
                self.env.sleep(schedule.retry_ns).await;
            }
        }
        slot.status.borrow_mut().state = JobState::Idle;
    }

    /// Waits until a job of this priority may start. An exclusive job holds the returned permit
    /// while it runs.
    async fn wait_to_start(&self, priority: Priority) -> Option<Permit> {
        match priority {
            Priority::Reclaim { is_exclusive: true } => return Some(self.exclusive.take(1).await),
            Priority::Background if self.is_reclaiming() => {
                let reclaim_finished = async {
                    while self.is_reclaiming() {
                        self.run_finished.notified().await;
                    }
                };
                race(reclaim_finished, self.env.sleep(DEFERRAL_NS_MAX)).await;
            }
            Priority::Reclaim { is_exclusive: false } | Priority::Background => {}
        }
        None
    }

    fn is_reclaiming(&self) -> bool {
        self.jobs.borrow().iter().any(|slot| {
            let status = slot.status.borrow();
            status.state == JobState::Running && status.priority != Priority::Background
        })
    }

    fn record_result(&self, slot: &JobSlot, result: &Result<(), JobError>) {
        let mut status = slot.status.borrow_mut();
        let last_error = result.as_ref().err().map(ToString::to_string);
        // A persistent error, such as an unreadable log segment, is logged only once.
        if let Some(error) = &last_error
            && last_error != status.last_error
            && !self.is_stopped.get()
        {
            let shard = self.env.shard().0;
            tracing::warn!(shard, job = status.name, %error, "background job failed; retrying");
        }
        tracing::trace!(shard = self.env.shard().0, job = status.name, "background job has run");
        status.state = JobState::Idle;
        status.progress = None;
        status.runs += 1;
        status.failures += u64::from(result.is_err());
        status.last_error = last_error;
        self.run_finished.notify_all();
    }
}
