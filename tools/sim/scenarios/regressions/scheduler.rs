//! Tests of the job scheduler on the simulated clock.

use std::{cell::RefCell, rc::Rc};

use stria_base::Throttle;
use stria_drive::jobs::{DEFERRAL_NS_MAX, Job, JobError, JobState, Priority, Schedule, Scheduler};
use stria_env::Env;
use stria_sim::world::{SimEnv, World};

const SECOND_NS: u64 = 1_000_000_000;
const HOUR_NS: u64 = 3600 * SECOND_NS;
const SHARED: Priority = Priority::Reclaim { is_exclusive: false };
const EXCLUSIVE: Priority = Priority::Reclaim { is_exclusive: true };

/// The start time of each run of one job, in whole seconds since the test began.
type StartTimes = Rc<RefCell<Vec<u64>>>;

/// A job that sleeps for `busy_ns`. It fails if its schedule has a retry delay.
struct SleepingJob {
    env: SimEnv,
    name: &'static str,
    priority: Priority,
    schedule: Schedule,
    busy_ns: u64,
    added_ns: u64,
    starts: StartTimes,
}

impl Job for SleepingJob {
    fn name(&self) -> &'static str {
        self.name
    }

    fn priority(&self) -> Priority {
        self.priority
    }

    fn budget(&self) -> Throttle {
        Throttle::UNLIMITED
    }

    fn schedule(&self) -> Schedule {
        self.schedule
    }

    async fn run(&mut self) -> Result<(), JobError> {
        self.starts.borrow_mut().push((self.env.mono_ns() - self.added_ns) / SECOND_NS);
        self.env.sleep(self.busy_ns).await;
        if self.schedule.retry_ns > 0 { Err("injected failure".into()) } else { Ok(()) }
    }
}

struct Fixture {
    env: SimEnv,
    scheduler: Rc<Scheduler<SimEnv>>,
}

impl Fixture {
    fn new() -> Self {
        let env = SimEnv::new(World::new(1), 0);
        Self { scheduler: Scheduler::new(env.clone()), env }
    }

    fn add(&self, name: &'static str, priority: Priority, schedule: Schedule, busy_ns: u64) -> StartTimes {
        let (env, added_ns, starts) = (self.env.clone(), self.env.mono_ns(), StartTimes::default());
        let job = SleepingJob { env, name, priority, schedule, busy_ns, added_ns, starts: starts.clone() };
        self.scheduler.add(job);
        starts
    }

    fn advance(&self, seconds: u64) {
        self.env.world().run(self.env.sleep(seconds * SECOND_NS)).expect("the sleep ends");
    }
}

fn every(seconds: u64) -> Schedule {
    Schedule::every(seconds * SECOND_NS)
}

#[test]
fn reclaim_jobs_never_wait_for_a_background_job() {
    let fixture = Fixture::new();
    fixture.add("scrub", Priority::Background, every(1), HOUR_NS);
    let starts = fixture.add("compaction", EXCLUSIVE, every(10), 0);
    fixture.advance(35);
    assert_eq!(*starts.borrow(), [10, 20, 30]);
}

#[test]
fn a_background_job_is_deferred_but_not_starved() {
    let fixture = Fixture::new();
    fixture.add("checkpoint", SHARED, every(1), HOUR_NS);
    let starts = fixture.add("scrub", Priority::Background, every(10), 0);
    fixture.advance(15);
    assert_eq!(*starts.borrow(), [10 + DEFERRAL_NS_MAX / SECOND_NS]);
}

#[test]
fn exclusive_jobs_take_turns_and_do_not_block_other_reclaim_jobs() {
    let fixture = Fixture::new();
    let first = fixture.add("compaction", EXCLUSIVE, every(1), 10 * SECOND_NS);
    let second = fixture.add("defragmentation", EXCLUSIVE, every(2), 10 * SECOND_NS);
    let other = fixture.add("checkpoint", SHARED, every(3), HOUR_NS);
    fixture.advance(25);
    assert_eq!((first.take(), second.take(), other.take()), (vec![1, 21], vec![11], vec![3]));
    let states: Vec<JobState> = fixture.scheduler.status().iter().map(|job| job.state).collect();
    assert_eq!(states, [JobState::Running, JobState::Waiting, JobState::Running]);
}

#[test]
fn a_failed_job_is_retried_after_its_delay_until_the_scheduler_stops() {
    let fixture = Fixture::new();
    let starts = fixture.add("compaction", EXCLUSIVE, Schedule { retry_ns: 9 * SECOND_NS, ..every(1) }, 0);
    fixture.advance(15);
    fixture.scheduler.stop();
    fixture.advance(60);
    assert_eq!(*starts.borrow(), [1, 11]);
    let status = fixture.scheduler.status().remove(0);
    assert_eq!((status.runs, status.failures), (2, 2));
    assert_eq!(status.last_error.as_deref(), Some("injected failure"));
}

#[test]
fn waking_a_job_ends_its_sleep() {
    let fixture = Fixture::new();
    let starts = fixture.add("scrub", Priority::Background, every(3600), 0);
    fixture.advance(5);
    fixture.scheduler.wake("scrub");
    fixture.advance(5);
    assert_eq!(*starts.borrow(), [5]);
}
