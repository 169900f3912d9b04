//! The interface that a background job implements, and the status that the scheduler keeps for it.

use stria_base::Throttle;

/// The error of a failed run. The scheduler logs it and retries the job.
pub type JobError = Box<dyn std::error::Error>;

/// The importance of a job relative to the other jobs of its shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// The job frees space or memory that client writes depend on.
    Reclaim {
        /// Whether the job must not run at the same time as another exclusive job. Only reclaim
        /// jobs can be exclusive, which rules out priority inversion.
        is_exclusive: bool,
    },
    /// No client waits for the job.
    Background,
}

/// The times at which the scheduler polls a job, in nanoseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Schedule {
    /// Delay before the first poll.
    pub initial_delay_ns: u64,
    /// Delay between the end of one poll or run and the next poll.
    pub interval_ns: u64,
    /// Additional delay after a failed run.
    pub retry_ns: u64,
}

impl Schedule {
    /// Polls every `interval_ns`, starting after one interval, with no additional delay on failure.
    #[must_use]
    pub const fn every(interval_ns: u64) -> Self {
        Self { initial_delay_ns: interval_ns, interval_ns, retry_ns: 0 }
    }
}

/// Recurring background work of one shard. All methods are called on that shard's core.
pub trait Job: 'static {
    /// Returns the name of the job in logs and status reports. It must be unique on its shard.
    fn name(&self) -> &'static str;

    /// Returns the priority of the job. The scheduler reads it once.
    fn priority(&self) -> Priority;

    /// Returns the share of time that the job may take. Only the job knows where its steps end, so
    /// [`Job::run`] applies this throttle itself.
    fn budget(&self) -> Throttle;

    /// Returns the polling schedule of the job. The scheduler reads it once.
    fn schedule(&self) -> Schedule;

    /// Returns whether there may be work to do. This must be cheap. The scheduler may wait between
    /// this call and [`Job::run`], so a run has to check its preconditions again.
    fn is_due(&self) -> bool {
        true
    }

    /// Does one unit of work, such as one checkpoint or one scrub pass.
    fn run(&mut self) -> impl Future<Output = Result<(), JobError>>;
}

/// The activity of a job at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobState {
    /// The job is sleeping until its next poll.
    Idle,
    /// The job is due, but waits for a job of higher priority or for another exclusive job.
    Waiting,
    /// The job is running, which includes the pauses between its steps.
    Running,
}

/// The progress of one run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The work that is finished.
    pub done: u64,
    /// The whole work.
    pub total: u64,
    /// The unit of both, in the plural.
    pub unit: &'static str,
}

/// A snapshot of one job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobStatus {
    /// See [`Job::name`].
    pub name: &'static str,
    /// See [`Job::priority`].
    pub priority: Priority,
    /// See [`Job::budget`].
    pub budget: Throttle,
    /// The current activity.
    pub state: JobState,
    /// The progress of the present run, if the job reports it.
    pub progress: Option<Progress>,
    /// Number of finished runs since startup, including failed ones.
    pub runs: u64,
    /// Number of failed runs since startup.
    pub failures: u64,
    /// The error of the last run, or `None` if it succeeded.
    pub last_error: Option<String>,
}
