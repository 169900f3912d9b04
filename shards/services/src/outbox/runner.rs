//! Starts and wakes the workers of one shard.
//!
//! Each queue has a worker in each PG where it has jobs, up to [`WORKERS_MAX`] in all. Further ones
//! wait in line. While any does, a worker ends as soon as it is blocked or has had its time slice,
//! so dead destinations cannot keep the others waiting. No worker is started for a paused queue.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet, VecDeque},
    rc::Rc,
};

use stria_base::{PgId, Throttle};
use stria_bucket::outbox::{QueueId, QueueKind};
use stria_engine::{
    EngineError,
    outbox::{MaintainQueue, QueueAction},
};
use stria_env::{
    Env,
    sync::{Either, Notify, Semaphore, race},
};
use stria_pg::Router;

use crate::outbox::{Courier, Readiness, worker::Worker};

/// The time between two surveys of all PGs, which find the work that no commit has announced.
pub(crate) const SURVEY_INTERVAL_NS: u64 = 1_000_000_000;

/// The number of workers that may exist at a time. Each holds a few jobs.
const WORKERS_MAX: usize = 256;

/// The share of a core that surveys may take. Clients choose the number of queues and rules, and a
/// survey that outlasted its interval would never let requests run.
const SURVEY_THROTTLE: Throttle = Throttle::time_share(10);
/// The work after which a survey pauses, in nanoseconds.
const SURVEY_STEP_NS: u64 = 1_000_000;

/// The state that the workers of one queue share across the PGs of a shard.
#[derive(Default)]
pub(crate) struct QueueHealth {
    /// The number of deliveries that have succeeded.
    pub(crate) successes: Cell<u64>,
    /// The error of the last attempt, unless a later one has succeeded.
    pub(crate) last_error: RefCell<Option<String>>,
    /// The time before which no worker is started, because a blocked one has made room.
    pub(crate) rests_until_ns: Cell<u64>,
}

/// The workers that wait for their turn.
#[derive(Default)]
struct WaitingWorkers {
    line: VecDeque<(PgId, QueueId)>,
    members: BTreeSet<(PgId, QueueId)>,
}

/// Runs the outbox of one shard.
pub struct Runner<E: Env, C> {
    pub(crate) router: Router<E>,
    pub(crate) courier: C,
    /// The memory for the full windows of workers.
    pub(crate) window_memory: Rc<Semaphore>,
    /// The memory for the attempts that replication workers run beside their first.
    pub(crate) attempt_memory: Rc<Semaphore>,
    /// The signal that wakes each running worker.
    workers: RefCell<BTreeMap<(PgId, QueueId), Rc<Notify>>>,
    waiting: RefCell<WaitingWorkers>,
    health: RefCell<BTreeMap<QueueId, Rc<QueueHealth>>>,
}

impl<E: Env, C: Courier> Runner<E, C> {
    /// Starts running jobs, until the store stops. The shard must accept writes.
    pub fn start(router: &Router<E>, courier: C) {
        let runner = Self {
            router: router.clone(),
            window_memory: Semaphore::new(courier.worker_memory_bytes() / 2),
            attempt_memory: Semaphore::new(courier.worker_memory_bytes() / 2),
            courier,
            workers: RefCell::default(),
            waiting: RefCell::default(),
            health: RefCell::default(),
        };
        router.env().spawn(Rc::new(runner).run());
    }

    async fn run(self: Rc<Self>) {
        let (env, engine) = (self.router.env(), self.router.engine());
        let (mut is_due, mut surveyed_rules) = (true, engine.outbox().all_rules());
        let mut next_survey = std::pin::pin!(env.next_poll(SURVEY_INTERVAL_NS));
        while !engine.store().is_stopping() {
            let (changed, rules) = (engine.outbox().changed(), engine.outbox().all_rules());
            if is_due || !std::sync::Arc::ptr_eq(&rules, &surveyed_rules) {
                next_survey.set(env.next_poll(SURVEY_INTERVAL_NS));
                surveyed_rules = rules;
                self.survey().await;
            }
            self.wake_ready();
            is_due = matches!(race(next_survey.as_mut(), changed).await, Either::First(()));
        }
    }

    /// Wakes the workers of the queues that have got jobs.
    fn wake_ready(self: &Rc<Self>) {
        for (pg, queue) in self.router.engine().outbox().take_ready() {
            // The survey trims change feeds, so their commits need no attention.
            if queue.kind != QueueKind::ChangeFeed && self.readiness(pg, queue) != Readiness::Paused {
                self.wake(pg, queue, false);
            }
        }
    }

    /// The readiness of a queue. One that is unknown counts as ready, so that its worker finds out.
    fn readiness(&self, pg: PgId, queue: QueueId) -> Readiness {
        let destination = self.router.engine().queues().destination(pg, queue);
        destination.map_or(Readiness::Ready, |destination| self.courier.readiness(queue, &destination))
    }

    /// Pauses a survey. New jobs do not wait for it.
    async fn pause_survey(self: &Rc<Self>, pause_ns: u64) {
        let mut pause = std::pin::pin!(self.router.env().sleep(pause_ns));
        loop {
            let changed = self.router.engine().outbox().changed();
            self.wake_ready();
            if matches!(race(pause.as_mut(), changed).await, Either::First(())) {
                return;
            }
        }
    }

    async fn survey(self: &Rc<Self>) {
        let (engine, mut queue_bytes) = (self.router.engine(), BTreeMap::new());
        let pgs = engine.store().object_pgs().filter(|pg| self.router.is_serving(*pg));
        let has_work = engine.queues().has_outbox_work() && !self.courier.is_restoring();
        let env = self.router.env();
        let mut step_ns = 0;
        for pg in if has_work { pgs.collect() } else { Vec::new() } {
            if let Err(error) = engine.queues().load_queues(pg).await {
                tracing::warn!(pg = pg.0, %error, "cannot read the outbox; retrying");
                continue;
            }
            let begun_ns = env.mono_ns();
            self.survey_pg(pg, &mut queue_bytes);
            step_ns += env.mono_ns() - begun_ns;
            if step_ns >= SURVEY_STEP_NS {
                self.pause_survey(SURVEY_THROTTLE.pause_ns(step_ns)).await;
                step_ns = 0;
            }
        }
        let now_ns = self.router.env().mono_ns();
        self.health.borrow_mut().retain(|_, it| Rc::strong_count(it) > 1 || it.rests_until_ns.get() > now_ns);
        engine.queues().enforce_outbox_bounds(&queue_bytes);
    }

    /// Wakes the workers of a loaded PG, and adds the sizes of its queues to `queue_bytes`.
    fn survey_pg(self: &Rc<Self>, pg: PgId, queue_bytes: &mut BTreeMap<QueueId, u64>) {
        let engine = self.router.engine();
        let mut due = BTreeMap::new();
        engine.queues().visit_queues(pg, |part| {
            *queue_bytes.entry(part.queue).or_default() += part.bytes;
            let readiness = self.courier.readiness(part.queue, part.destination);
            if readiness == Readiness::Removed || readiness == Readiness::Ready && part.has_work {
                due.insert(part.queue, readiness);
            }
        });
        for (queue, readiness) in due {
            self.wake(pg, queue, readiness == Readiness::Removed);
        }
        for queue in engine.queues().obsolete_scans(pg) {
            if self.readiness(pg, queue) != Readiness::Paused {
                self.wake(pg, queue, false);
            }
        }
    }

    /// Wakes the worker of a queue in `pg`, or starts one.
    fn wake(self: &Rc<Self>, pg: PgId, queue: QueueId, is_removed: bool) {
        if let Some(wake) = self.workers.borrow().get(&(pg, queue)) {
            return wake.notify_all();
        }
        let health = self.health.borrow_mut().entry(queue).or_default().clone();
        if self.router.env().mono_ns() < health.rests_until_ns.get() && !is_removed {
            return;
        }
        if self.workers.borrow().len() >= WORKERS_MAX {
            let mut waiting = self.waiting.borrow_mut();
            if waiting.members.insert((pg, queue)) {
                waiting.line.push_back((pg, queue));
            }
            return;
        }
        let (runner, wake) = (self.clone(), Rc::<Notify>::default());
        self.workers.borrow_mut().insert((pg, queue), wake.clone());
        self.router.env().spawn(async move {
            let result = match queue.kind {
                _ if is_removed => runner.repeat(pg, queue, QueueAction::Discard).await,
                QueueKind::ChangeFeed => runner.repeat(pg, queue, QueueAction::Trim).await,
                _ => Worker::new(&runner, (pg, queue), health, wake).run().await,
            };
            runner.workers.borrow_mut().remove(&(pg, queue));
            runner.start_waiting();
            // The next survey starts a new worker. Errors of a failover or shutdown are expected.
            if let Err(error) = result
                && runner.router.is_serving(pg)
                && !runner.router.engine().store().is_stopping()
            {
                tracing::debug!(pg = pg.0, bucket = queue.bucket.0, %error, "an outbox worker failed; retrying");
            }
        });
    }

    fn start_waiting(self: &Rc<Self>) {
        while self.workers.borrow().len() < WORKERS_MAX {
            let Some((pg, queue)) = self.waiting.borrow_mut().line.pop_front() else { return };
            self.waiting.borrow_mut().members.remove(&(pg, queue));
            if self.router.is_serving(pg) && !self.router.engine().store().is_stopping() {
                match self.readiness(pg, queue) {
                    Readiness::Paused => {}
                    readiness => self.wake(pg, queue, readiness == Readiness::Removed),
                }
            }
        }
    }

    /// Whether a worker waits for another one to end.
    pub(crate) fn is_contended(&self) -> bool {
        !self.waiting.borrow().line.is_empty()
    }

    /// Changes a queue through the PG's primary. Returns the number of jobs affected.
    pub(crate) async fn maintain(
        &self,
        pg: PgId,
        queue: QueueId,
        action: QueueAction,
    ) -> Result<usize, EngineError> {
        self.router.call(pg, MaintainQueue { pg, queue, action }).await
    }

    /// Repeats an action until it has nothing left to do.
    async fn repeat(&self, pg: PgId, queue: QueueId, action: QueueAction) -> Result<(), EngineError> {
        while self.maintain(pg, queue, action.clone()).await? > 0 {}
        Ok(())
    }
}
