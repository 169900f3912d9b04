//! The scheduler of the simulated machine: tasks, timers and the clock.
//!
//! Invariant: a step polls one ready task, chosen by the generator; only when none is ready does
//! time advance, to the earliest timer.

use std::{
    cell::{Cell, RefCell},
    cmp::Ordering as Order,
    collections::{BTreeMap, BinaryHeap},
    future::Future,
    pin::Pin,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    task::{Context, Poll, Wake, Waker},
};

use stria_base::ShardId;

use super::{
    clock::Clock,
    env::SimBuf,
    hardware::{FifoQueue, NetworkModel},
    rng::Rng,
};

/// Wall clock at the start of a simulation, in milliseconds since 1970.
const WALL_START_MS: u64 = 1_800_000_000_000;
/// Number of steps after which tasks that keep waking each other count as a livelock.
const STEPS_PER_INSTANT_MAX: u64 = 2_000_000;

type Task = Pin<Box<dyn Future<Output = ()>>>;

/// Tells the executor that its task is ready. It is only used on one thread, but the interface of
/// wakers demands what can be sent to others, hence the channel.
struct TaskWaker {
    index: usize,
    is_queued: AtomicBool,
    ready: mpsc::Sender<usize>,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }
    fn wake_by_ref(self: &Arc<Self>) {
        if !self.is_queued.swap(true, Ordering::Relaxed) {
            // An error means that the executor is gone, and then there is nothing to wake.
            let _ = self.ready.send(self.index);
        }
    }
}

struct Slot {
    task: Option<Task>,
    waker: Arc<TaskWaker>,
    /// The host and the shard with which the task ends; `None` for a task of neither.
    owner: Option<(u16, ShardId)>,
    scope: Option<TaskScope>,
}

/// The tasks of one shard, which [`World::cancel`] ends together. It models the runtime's type of
/// the same name.
#[derive(Clone, Default)]
pub struct TaskScope {
    is_cancelled: Rc<Cell<bool>>,
    /// The core on which the tasks run. Only the timing mode makes it busy.
    core: Rc<RefCell<Rc<FifoQueue>>>,
}

impl TaskScope {
    /// Makes the tasks of this scope run on the same core as those of `other`.
    pub fn share_core_with(&self, other: &Self) {
        self.core.replace(other.core.borrow().clone());
    }

    /// Whether the scope has been cancelled.
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        self.is_cancelled.get()
    }

    /// Whether a task or an environment of this scope still exists.
    #[must_use]
    pub fn is_in_use(&self) -> bool {
        Rc::strong_count(&self.is_cancelled) > 1
    }
}

impl Slot {
    fn is_cancelled(&self) -> bool {
        self.scope.as_ref().is_some_and(TaskScope::is_cancelled)
    }
}

/// A task that sleeps. The timer that is due first is the greatest; of those due at the same time,
/// the one that was set first.
struct Timer {
    /// When it is due, nanoseconds, and its number.
    due: (u64, u64),
    waker: Waker,
}

impl Ord for Timer {
    fn cmp(&self, other: &Self) -> Order {
        other.due.cmp(&self.due)
    }
}

impl PartialOrd for Timer {
    fn partial_cmp(&self, other: &Self) -> Option<Order> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Timer {
    fn eq(&self, other: &Self) -> bool {
        self.due == other.due
    }
}

impl Eq for Timer {}

/// A simulated machine: clock, scheduler and random numbers of one simulation.
pub struct World {
    rng: RefCell<Rng>,
    now_ns: Cell<u64>,
    wall_offset_ms: Cell<u64>,
    tasks: RefCell<Vec<Option<Slot>>>,
    free_slots: RefCell<Vec<usize>>,
    /// The slot of the task that runs now.
    running: Cell<usize>,
    /// The shard that has failed since its drive began to start.
    failed: Cell<Option<ShardId>>,
    /// Hosts that stand still, each with its tasks that would run now.
    paused: RefCell<BTreeMap<u16, Vec<usize>>>,
    clocks: RefCell<BTreeMap<u16, Clock>>,
    ready: RefCell<Vec<usize>>,
    woken: mpsc::Receiver<usize>,
    wake: mpsc::Sender<usize>,
    timers: RefCell<BinaryHeap<Timer>>,
    next_timer: Cell<u64>,
    trace: Cell<u64>,
    steps: Cell<u64>,
    /// The value of `steps` when no task was last ready.
    steps_when_idle: Cell<u64>,
    /// Called whenever no task is ready, before the clock moves.
    watcher: RefCell<Option<Box<dyn Fn()>>>,
    /// The network of the timing mode; `None` if that is off.
    timing: Cell<Option<NetworkModel>>,
}

impl World {
    /// A machine at time 0, whose random numbers follow from `seed`.
    #[must_use]
    pub fn new(seed: u64) -> Rc<Self> {
        SimBuf::forget_returned();
        let (wake, woken) = mpsc::channel();
        Rc::new(Self {
            rng: RefCell::new(Rng::new(seed)),
            now_ns: Cell::new(0),
            wall_offset_ms: Cell::new(WALL_START_MS),
            tasks: RefCell::default(),
            free_slots: RefCell::default(),
            running: Cell::new(0),
            failed: Cell::new(None),
            paused: RefCell::default(),
            clocks: RefCell::default(),
            ready: RefCell::default(),
            woken,
            wake,
            timers: RefCell::default(),
            next_timer: Cell::new(0),
            trace: Cell::new(seed),
            steps: Cell::new(0),
            steps_when_idle: Cell::new(0),
            watcher: RefCell::default(),
            timing: Cell::new(None),
        })
    }

    /// Like [`Self::new`], but in the timing mode.
    #[must_use]
    pub fn with_timing(seed: u64, network: NetworkModel) -> Rc<Self> {
        let world = Self::new(seed);
        world.timing.set(Some(network));
        world
    }

    /// Whether the timing mode is on. Queues and delays that are otherwise chosen to provoke races
    /// are then those of the product.
    #[must_use]
    pub fn is_timed(&self) -> bool {
        self.timing.get().is_some()
    }

    pub(super) fn network_model(&self) -> Option<NetworkModel> {
        self.timing.get()
    }

    /// Keeps the core of the running task busy for `bytes` that it has sent or received.
    pub(super) fn charge_transfer(&self, bytes: usize) {
        if let Some(model) = self.timing.get()
            && let Some(core) = self.core_of(self.running.get())
        {
            core.reserve(self.now_ns(), bytes as u64 * model.cpu_ns_per_kib / 1024);
        }
    }

    fn core_of(&self, index: usize) -> Option<Rc<FifoQueue>> {
        Some(self.tasks.borrow().get(index)?.as_ref()?.scope.as_ref()?.core.borrow().clone())
    }

    /// Postpones a task until its core is idle. Returns whether the core is busy.
    fn waits_for_core(&self, index: usize) -> bool {
        let idle_at_ns = self.core_of(index).map_or(0, |core| core.idle_at_ns.get());
        if idle_at_ns <= self.now_ns() {
            return false;
        }
        let waker = self.tasks.borrow()[index].as_ref().expect("it has a core").waker.clone();
        waker.is_queued.store(false, Ordering::Relaxed);
        let number = self.next_timer.replace(self.next_timer.get() + 1);
        self.timers.borrow_mut().push(Timer { due: (idle_at_ns, number), waker: waker.into() });
        true
    }

    /// Starts the machine again at time 0, with the wall clock `wall_ms` milliseconds ahead of the
    /// usual start. This is like a new machine, except for the bytes that are left in buffers.
    pub fn restart(&self, seed: u64, wall_ms: i64) {
        self.kill_all();
        *self.rng.borrow_mut() = Rng::new(seed);
        self.now_ns.set(0);
        self.steps_when_idle.set(self.steps());
        self.wall_offset_ms.set(WALL_START_MS.saturating_add_signed(wall_ms));
    }

    /// Calls `f` with the generator of random numbers.
    pub fn rng<R>(&self, f: impl FnOnce(&mut Rng) -> R) -> R {
        f(&mut self.rng.borrow_mut())
    }

    /// Nanoseconds since the simulation began.
    #[must_use]
    pub fn now_ns(&self) -> u64 {
        self.now_ns.get()
    }

    /// Wall clock in milliseconds.
    #[must_use]
    pub fn wall_ms(&self) -> u64 {
        self.wall_offset_ms.get() + self.now_ns() / 1_000_000
    }

    /// Moves the wall clock, also backwards.
    pub fn shift_wall_ms(&self, by: i64) {
        self.wall_offset_ms.set(self.wall_offset_ms.get().saturating_add_signed(by));
    }

    /// Adds an event to the trace, the hash of all events. Equal seeds must give equal traces.
    pub fn note(&self, what: u64, value: u64) {
        // Each step of a simulation comes here, so the mix is cheap. No part of it loses a bit.
        let mix = |hash: u64, part: u64| (hash ^ part).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29);
        self.trace.set(mix(mix(self.trace.get(), what), value));
    }

    /// Hash of everything noted and scheduled so far.
    #[must_use]
    pub fn trace(&self) -> u64 {
        self.trace.get()
    }

    /// How often tasks were polled so far.
    #[must_use]
    pub fn steps(&self) -> u64 {
        self.steps.get()
    }

    /// Starts a task that ends only with the whole simulation: a client, or the network.
    pub fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.start(None, None, task);
    }

    /// Starts a task of a shard on a host. A shard that has failed runs nothing.
    pub fn spawn_on(
        &self,
        host: u16,
        shard: ShardId,
        scope: &TaskScope,
        task: impl Future<Output = ()> + 'static,
    ) {
        if self.failed.get() != Some(shard) {
            self.start(Some((host, shard)), Some(scope.clone()), task);
        }
    }

    /// Cancels the tasks of `scope`, including those that are spawned in it later. None of them is
    /// polled again. As in the runtime, they are dropped one by one between other tasks.
    pub fn cancel(&self, scope: &TaskScope) {
        scope.is_cancelled.set(true);
        let tasks = self.tasks.borrow();
        tasks.iter().flatten().filter(|slot| slot.is_cancelled()).for_each(|slot| slot.waker.wake_by_ref());
    }

    /// Number of tasks that have not ended.
    #[must_use]
    pub fn task_count(&self) -> usize {
        self.tasks.borrow().iter().flatten().count()
    }

    fn start(
        &self,
        owner: Option<(u16, ShardId)>,
        scope: Option<TaskScope>,
        task: impl Future<Output = ()> + 'static,
    ) {
        let mut tasks = self.tasks.borrow_mut();
        let index = self.free_slots.borrow_mut().pop().unwrap_or_else(|| {
            tasks.push(None);
            tasks.len() - 1
        });
        let waker = Arc::new(TaskWaker { index, is_queued: AtomicBool::new(true), ready: self.wake.clone() });
        tasks[index] = Some(Slot { task: Some(Box::pin(task)), waker, owner, scope });
        self.ready.borrow_mut().push(index);
    }

    /// Moves the running task to a shard until the returned guard is dropped. The task is killed if
    /// the shard fails meanwhile, and waits forever if it has already failed.
    pub async fn visit(self: &Rc<Self>, shard: ShardId) -> Visit {
        if self.failed.get() == Some(shard) {
            std::future::pending::<()>().await;
        }
        let index = self.running.get();
        let before = self.move_task(index, Some((0, shard)));
        Visit { world: self.clone(), index, before }
    }

    fn move_task(&self, index: usize, owner: Option<(u16, ShardId)>) -> Option<(u16, ShardId)> {
        // There is no slot while the whole machine ends.
        let mut tasks = self.tasks.borrow_mut();
        let slot = tasks.get_mut(index).and_then(|slot| slot.as_mut())?;
        std::mem::replace(&mut slot.owner, owner)
    }

    /// Ends all tasks of one shard at once; the other shards continue.
    ///
    /// # Panics
    /// When a shard has failed since its drive began to start.
    pub fn fail(&self, shard: ShardId) {
        assert_eq!(self.failed.replace(Some(shard)), None, "one shard fails at a time");
        self.end_tasks(|(_, of)| of == shard);
    }

    /// Ends the tasks whose owner fits. Returns whether there were any.
    fn end_tasks(&self, fits: impl Fn((u16, ShardId)) -> bool) -> bool {
        let mut ended = Vec::new();
        for (index, slot) in self.tasks.borrow_mut().iter_mut().enumerate() {
            ended.extend(slot.take_if(|slot| slot.owner.is_some_and(&fits)).map(|slot| (index, slot)));
        }
        // Dropping a task may start others, which must not get its slot before it is gone.
        let free: Vec<usize> = ended.iter().map(|(index, _)| *index).collect();
        drop(ended);
        let were_some = !free.is_empty();
        self.free_slots.borrow_mut().extend(free);
        were_some
    }

    /// The shard that has failed since its drive began to start.
    #[must_use]
    pub fn failed(&self) -> Option<ShardId> {
        self.failed.get()
    }

    /// Waits until the simulated clock shows `at_ns`.
    pub async fn sleep_until(self: &Rc<Self>, at_ns: u64) {
        let number = self.next_timer.get();
        self.next_timer.set(number + 1);
        let mut set_for = None;
        std::future::poll_fn(|context| {
            if self.now_ns() >= at_ns {
                return Poll::Ready(());
            }
            if set_for.replace(context.waker().data()) != Some(context.waker().data()) {
                self.timers.borrow_mut().push(Timer { due: (at_ns, number), waker: context.waker().clone() });
            }
            Poll::Pending
        })
        .await;
    }

    /// Runs tasks step by step until `done` returns true, or nothing is left to run. Returns
    /// whether `done` did.
    pub fn run_until(&self, mut done: impl FnMut() -> bool) -> bool {
        while !done() {
            if !self.step() {
                return false;
            }
        }
        true
    }

    /// Runs `future` to its end; everything else runs beside it. `None` when it can never end.
    pub fn run<T: 'static>(&self, future: impl Future<Output = T> + 'static) -> Option<T> {
        let result = Rc::new(RefCell::new(None));
        let slot = result.clone();
        self.spawn(async move {
            let value = future.await;
            *slot.borrow_mut() = Some(value);
        });
        self.run_until(|| result.borrow().is_some());
        result.take()
    }

    /// Calls `watcher` from now on whenever no task is ready, before the clock moves.
    pub fn watch(&self, watcher: impl Fn() + 'static) {
        self.watcher.replace(Some(Box::new(watcher)));
    }

    /// Sets the clocks of a host, before it starts.
    pub fn set_clock(&self, host: u16, clock: Clock) {
        self.clocks.borrow_mut().insert(host, clock);
    }

    /// The clocks of a host.
    #[must_use]
    pub fn clock(&self, host: u16) -> Clock {
        self.clocks.borrow().get(&host).copied().unwrap_or_default()
    }

    /// Lets the tasks of a host stand still until [`World::resume`], as a stopped process does.
    /// Time continues for them.
    pub fn pause(&self, host: u16) {
        self.paused.borrow_mut().entry(host).or_default();
    }

    /// Lets a host that was paused continue.
    pub fn resume(&self, host: u16) {
        let held = self.paused.borrow_mut().remove(&host);
        self.ready.borrow_mut().extend(held.unwrap_or_default());
    }

    /// Holds a task back whose host stands still. Returns whether it does.
    fn holds_back(&self, index: usize) -> bool {
        let tasks = self.tasks.borrow();
        let owner = tasks.get(index).and_then(|slot| slot.as_ref()?.owner);
        let mut paused = self.paused.borrow_mut();
        let held = owner.and_then(|(host, _)| paused.get_mut(&host));
        held.map(|held| held.push(index)).is_some()
    }

    /// Ends the tasks of one host, as a death of its process does. No task of the host may call it.
    pub fn kill(&self, host: u16) {
        self.paused.borrow_mut().remove(&host);
        // Tasks that are dropped may start others, which end as well.
        while self.end_tasks(|(of, _)| of == host) {}
    }

    /// Ends every task and timer at once, as a power cut does.
    pub fn kill_all(&self) {
        self.failed.set(None);
        self.paused.borrow_mut().clear();
        self.timers.borrow_mut().clear();
        // Dropping a task may wake or spawn others: both are dropped too.
        loop {
            self.free_slots.borrow_mut().clear();
            let tasks = std::mem::take(&mut *self.tasks.borrow_mut());
            if tasks.is_empty() {
                break;
            }
            drop(tasks);
        }
        while self.woken.try_recv().is_ok() {}
        self.ready.borrow_mut().clear();
    }

    fn step(&self) -> bool {
        let mut ready = self.ready.borrow_mut();
        ready.extend(self.woken.try_iter());
        if ready.is_empty() {
            drop(ready);
            self.steps_when_idle.set(self.steps());
            return self.advance();
        }
        assert!(self.steps() < self.steps_when_idle.get() + STEPS_PER_INSTANT_MAX, "tasks are in a livelock");
        let choice = self.rng(|rng| rng.below(ready.len() as u64)) as usize;
        let index = ready.swap_remove(choice);
        drop(ready);
        self.poll(index);
        true
    }

    /// Moves the clock to the earliest timer.
    fn advance(&self) -> bool {
        if let Some(watcher) = &*self.watcher.borrow() {
            watcher();
        }
        let Some(Timer { due: (at_ns, _), waker }) = self.timers.borrow_mut().pop() else { return false };
        self.now_ns.set(at_ns.max(self.now_ns()));
        waker.wake();
        true
    }

    fn poll(&self, index: usize) {
        if self.holds_back(index) || (self.is_timed() && self.waits_for_core(index)) {
            return;
        }
        let taken = {
            let mut tasks = self.tasks.borrow_mut();
            tasks.get_mut(index).and_then(|slot| slot.as_mut()).and_then(|slot| {
                slot.waker.is_queued.store(false, Ordering::Relaxed);
                slot.task.take().map(|task| (task, slot.waker.clone(), slot.is_cancelled(), slot.owner))
            })
        };
        let Some((mut task, waker, is_cancelled, owner)) = taken else { return };
        self.steps.set(self.steps.get() + 1);
        self.note(index as u64, self.now_ns());
        self.running.set(index);
        crate::oplog::set_context(self.now_ns(), owner.map(|(host, _)| host));
        let done =
            is_cancelled || task.as_mut().poll(&mut Context::from_waker(&Waker::from(waker))).is_ready();
        let mut tasks = self.tasks.borrow_mut();
        if done {
            tasks[index] = None;
            self.free_slots.borrow_mut().push(index);
            drop(tasks);
            drop(task);
        } else if let Some(slot) = tasks.get_mut(index).and_then(|slot| slot.as_mut()) {
            slot.task = Some(task);
        }
    }
}

/// Keeps a task attached to a shard. See [`World::visit`].
pub struct Visit {
    world: Rc<World>,
    index: usize,
    before: Option<(u16, ShardId)>,
}

impl Drop for Visit {
    fn drop(&mut self) {
        self.world.move_task(self.index, self.before);
    }
}

impl Drop for World {
    fn drop(&mut self) {
        self.kill_all();
    }
}
