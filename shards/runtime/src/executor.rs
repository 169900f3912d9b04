//! The tasks of one core and the queue of those to poll.
//!
//! Invariant: a task is in the ready queue at most once, so the queue is bounded by the number of
//! tasks. No borrow is held while a future is polled or dropped. An executor belongs to one core:
//! `wake_local` refuses other threads.

use crate::wake::{TASK_STRIDE, TaskRef};
use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    future::Future,
    pin::Pin,
    rc::Rc,
    task::Context,
};

/// The task that is the core's `main`; its future lives on the stack of `run`.
pub(crate) const MAIN_TASK: u32 = 0;

type TaskFuture = Pin<Box<dyn Future<Output = ()>>>;

/// A set of tasks of one core that can be cancelled together. See [`crate::Core::cancel`].
#[derive(Clone, Default)]
pub struct TaskScope {
    is_cancelled: Rc<Cell<bool>>,
    label: Option<Rc<str>>,
}

impl TaskScope {
    /// Creates a scope whose tasks see `label` in [`Self::current_label`].
    #[must_use]
    pub fn labelled(label: &str) -> Self {
        Self { label: Some(label.into()), ..Self::default() }
    }

    /// Returns the label of the scope of the task that this thread is polling, for log messages.
    #[must_use]
    pub fn current_label() -> Option<Rc<str>> {
        with_current(|executor| {
            let tasks = executor.tasks.try_borrow().ok()?;
            tasks[executor.polled.get() as usize].scope.as_ref()?.label.clone()
        })?
    }

    /// Whether the scope has been cancelled.
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        self.is_cancelled.get()
    }
}

struct Task {
    future: Option<TaskFuture>,
    scope: Option<TaskScope>,
    queued: bool,
    alive: bool,
}

pub(crate) struct Executor {
    slot: u16,
    tasks: RefCell<Vec<Task>>,
    free: RefCell<Vec<u32>>,
    ready: RefCell<VecDeque<u32>>,
    live: Cell<u64>,
    /// The task inside [`Self::poll`], and otherwise [`MAIN_TASK`].
    polled: Cell<u32>,
    pub(crate) wakes_sent: Cell<u64>,
}

thread_local! {
    /// The executor that runs on this thread, while it runs.
    static CURRENT: Cell<*const Executor> = const { Cell::new(std::ptr::null()) };
}

/// Marks this thread as running an executor, until it is dropped.
pub(crate) struct Entered;

impl Drop for Entered {
    fn drop(&mut self) {
        CURRENT.set(std::ptr::null());
    }
}

fn with_current<R>(use_it: impl FnOnce(&Executor) -> R) -> Option<R> {
    let current = CURRENT.get();
    // SAFETY: non-null only between `enter` and the drop of `Entered`, during which `run` keeps the
    // executor alive and in place; the pointer never leaves this thread.
    (!current.is_null()).then(|| use_it(unsafe { &*current }))
}

/// Queues a task if it belongs to the core that runs on this thread. Returns whether it does.
pub(crate) fn wake_local(slot: u16, task: u32) -> bool {
    with_current(|executor| {
        let ours = executor.slot == slot;
        if ours {
            executor.make_ready(task);
        }
        ours
    })
    .unwrap_or(false)
}

/// Counts an event that was sent to wake a sleeping core, when the sender is a core.
pub(crate) fn count_wake_sent() {
    with_current(|executor| executor.wakes_sent.set(executor.wakes_sent.get() + 1));
}

impl Executor {
    pub(crate) fn new(slot: u16) -> Self {
        let main = Task { future: None, scope: None, queued: true, alive: true };
        Self {
            slot,
            tasks: RefCell::new(vec![main]),
            free: RefCell::default(),
            ready: RefCell::new(VecDeque::from([MAIN_TASK])),
            live: Cell::new(1),
            polled: Cell::new(MAIN_TASK),
            wakes_sent: Cell::new(0),
        }
    }

    /// Makes this the thread's executor.
    ///
    /// # Panics
    /// When the thread runs a core already.
    pub(crate) fn enter(&self) -> Entered {
        assert!(CURRENT.get().is_null(), "a thread runs one core at a time");
        CURRENT.set(self);
        Entered
    }

    pub(crate) fn spawn(&self, future: TaskFuture, scope: Option<TaskScope>) {
        let mut tasks = self.tasks.borrow_mut();
        let task = Task { future: Some(future), scope, queued: true, alive: true };
        let index = match self.free.borrow_mut().pop() {
            Some(index) => {
                tasks[index as usize] = task;
                index
            }
            None => {
                tasks.push(task);
                (tasks.len() - 1) as u32
            }
        };
        self.live.set(self.live.get() + 1);
        self.ready.borrow_mut().push_back(index);
    }

    pub(crate) fn make_ready(&self, index: u32) {
        if let Some(task) = self.tasks.borrow_mut().get_mut(index as usize)
            && task.alive
            && !task.queued
        {
            task.queued = true;
            self.ready.borrow_mut().push_back(index);
        }
    }

    /// Queues every task that shares this bit of the wake bitmap.
    pub(crate) fn make_ready_bit(&self, bit: usize) {
        let count = self.tasks.borrow().len();
        for index in (bit..count).step_by(TASK_STRIDE) {
            self.make_ready(index as u32);
        }
    }

    pub(crate) fn ready_count(&self) -> usize {
        self.ready.borrow().len()
    }

    /// Whether a task is queued, as one is that woke itself while it was polled.
    pub(crate) fn is_ready(&self, index: u32) -> bool {
        self.tasks.borrow()[index as usize].queued
    }

    /// Number of tasks that are alive, `main` included.
    pub(crate) fn live(&self) -> u64 {
        self.live.get()
    }

    pub(crate) fn pop_ready(&self) -> Option<u32> {
        let index = self.ready.borrow_mut().pop_front()?;
        self.tasks.borrow_mut()[index as usize].queued = false;
        Some(index)
    }

    pub(crate) fn task_ref(&self, index: u32) -> TaskRef {
        TaskRef::new(self.slot, index)
    }

    /// Cancels `scope`, and queues its tasks so that they are dropped.
    pub(crate) fn cancel(&self, scope: &TaskScope) {
        scope.is_cancelled.set(true);
        let count = self.tasks.borrow().len();
        for index in (0..count as u32).filter(|index| self.is_cancelled(*index)) {
            self.make_ready(index);
        }
    }

    fn is_cancelled(&self, index: u32) -> bool {
        self.tasks.borrow()[index as usize].scope.as_ref().is_some_and(TaskScope::is_cancelled)
    }

    /// Polls one task other than `main`, or drops it if its scope is cancelled.
    pub(crate) fn poll(&self, index: u32) {
        debug_assert_ne!(index, MAIN_TASK);
        let Some(mut future) = self.tasks.borrow_mut()[index as usize].future.take() else { return };
        let waker = self.task_ref(index).waker();
        let mut context = Context::from_waker(&waker);
        self.polled.set(index);
        let is_pending = !self.is_cancelled(index) && future.as_mut().poll(&mut context).is_pending();
        self.polled.set(MAIN_TASK);
        if is_pending {
            self.tasks.borrow_mut()[index as usize].future = Some(future);
            return;
        }
        drop(future);
        let task = &mut self.tasks.borrow_mut()[index as usize];
        (task.alive, task.scope) = (false, None);
        self.free.borrow_mut().push(index);
        self.live.set(self.live.get() - 1);
    }

    /// Drops every task, also tasks that are spawned while others are dropped.
    pub(crate) fn clear(&self) {
        loop {
            let next = self.tasks.borrow_mut().iter_mut().find_map(|task| task.future.take());
            let Some(future) = next else { break };
            drop(future);
        }
        self.ready.borrow_mut().clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_is_visible_only_inside_the_tasks_of_its_scope() {
        let (executor, seen) = (Executor::new(0), Rc::new(RefCell::new(Vec::new())));
        let _entered = executor.enter();
        for label in [Some("a"), None, Some("b")] {
            let seen = seen.clone();
            let task = async move {
                seen.borrow_mut().push(TaskScope::current_label());
                std::future::pending().await
            };
            executor.spawn(Box::pin(task), label.map(TaskScope::labelled));
        }
        (1..=3).for_each(|task| executor.poll(task));
        assert_eq!(*seen.borrow(), [Some("a".into()), None, Some("b".into())]);
        assert_eq!(TaskScope::current_label(), None);
    }
}
