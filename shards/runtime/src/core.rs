//! The handle of the running core, and the state that it gives access to.
//!
//! Invariant: no borrow of a part of the state is held while user code runs (polls, drops, wakers).
//! The state belongs to one core, which its [`Core`] cannot leave.

use crate::{
    buffer_queue::BufferQueue,
    config::{ActiveBackend, CoreConfig},
    epoll::Epoll,
    executor::{Executor, TaskScope},
    ops::{After, OpData, OpSlab, SendVectors},
    random::Random,
    recv_buf::RecvMemory,
    send_file::SendFile,
    slab::{Slab, SlabBuf},
    stats::{CoreStats, Counters, bump},
    sys::{self, Completion, Sys},
    timer::{TimerKey, Timers},
    uring::{Uring, Wait},
    wake::TaskRef,
};
use futures_util::FutureExt;
use std::{
    cell::{Cell, OnceCell, RefCell},
    collections::VecDeque,
    future::Future,
    io,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, Waker},
};
use stria_base::CoreId;
use stria_env::sync::{Either, race};

/// The I/O back end of a core.
pub(crate) enum Driver {
    Uring(Box<Uring>),
    Epoll(Epoll),
}

pub(crate) struct Inner {
    pub(crate) config: CoreConfig,
    pub(crate) slot: u16,
    pub(crate) active: ActiveBackend,
    pub(crate) executor: Executor,
    pub(crate) timers: RefCell<Timers>,
    pub(crate) ops: RefCell<OpSlab>,
    /// The I/O back end; `None` once the core has ended: every operation is then refused.
    pub(crate) driver: RefCell<Option<Driver>>,
    pub(crate) slab: RefCell<Option<Slab>>,
    pub(crate) recv_memory: Rc<RecvMemory>,
    pub(crate) recv_free: Cell<u32>,
    pub(crate) starved: RefCell<VecDeque<u64>>,
    pub(crate) buffer_queue: BufferQueue,
    #[expect(clippy::vec_box, reason = "the kernel reads a send's vectors by address: they must not move")]
    pub(crate) send_vectors: RefCell<Vec<Box<SendVectors>>>,
    /// Created on first use; `None` if that failed.
    pub(crate) send_file: OnceCell<Option<SendFile>>,
    /// Where the time of the current task poll is counted if it takes long.
    pub(crate) payer: Cell<Option<Rc<Cell<u64>>>>,
    pub(crate) now_ns: Cell<u64>,
    pub(crate) closing: Cell<bool>,
    pub(crate) counters: Counters,
    pub(crate) random: RefCell<Random>,
}

/// The largest number of [`SendVectors`] that are kept for later sends while no send uses them.
const SEND_VECTORS_KEPT: usize = 1024;

impl Inner {
    /// Starts an I/O operation. Refused operations complete at once with an error.
    pub(crate) fn submit(self: &Rc<Self>, sys: &Sys, data: OpData) -> OpHandle {
        bump(&self.counters.operations);
        let id = self.ops.borrow_mut().insert(data);
        self.start(id, sys);
        OpHandle { core: self.clone(), id: Some(id) }
    }

    /// Starts two operations of which the second runs only if the first succeeded in full;
    /// otherwise the second ends with ECANCELED. Gives the first operation's data back when the
    /// back end cannot link the two.
    pub(crate) fn submit_linked(
        self: &Rc<Self>,
        first: (&Sys, OpData),
        second: (&Sys, OpData),
    ) -> Result<(OpHandle, OpHandle), OpData> {
        let mut driver = self.driver.borrow_mut();
        let Some(Driver::Uring(uring)) = driver.as_mut().filter(|_| !self.closing.get()) else {
            return Err(first.1);
        };
        let (first_id, second_id) = {
            let mut ops = self.ops.borrow_mut();
            (ops.insert(first.1), ops.insert(second.1))
        };
        let pushed = uring.push_linked((first_id, first.0), (second_id, second.0));
        drop(driver);
        if let Err(error) = pushed {
            let result = -error.raw_os_error().unwrap_or(libc::EIO);
            self.complete(Completion::new(first_id, result));
            self.complete(Completion::new(second_id, result));
        }
        self.counters.operations.set(self.counters.operations.get() + 2);
        let handle = |id| OpHandle { core: self.clone(), id: Some(id) };
        Ok((handle(first_id), handle(second_id)))
    }

    fn start(&self, id: u64, sys: &Sys) {
        let started = if self.closing.get() {
            Ok(Some(Completion::new(id, -libc::ECANCELED)))
        } else {
            match self.driver.borrow_mut().as_mut() {
                Some(Driver::Uring(uring)) => uring.push(id, sys).map(|()| None),
                Some(Driver::Epoll(epoll)) => epoll.push(id, sys),
                None => Ok(Some(Completion::new(id, -libc::ECANCELED))),
            }
        };
        match started {
            Ok(None) => {}
            Ok(Some(completion)) => self.complete(completion),
            Err(error) => self.complete(Completion::new(id, -error.raw_os_error().unwrap_or(libc::EIO))),
        }
    }

    /// Applies the completion of an operation: wakes the waiter, or drops what an abandoned
    /// operation owned.
    pub(crate) fn complete(&self, completion: Completion) {
        bump(&self.counters.completions);
        if completion.buffer.is_some() {
            self.recv_free.set(self.recv_free.get() - 1);
        }
        let after = self.ops.borrow_mut().complete(completion);
        match after {
            After::Starve => {
                bump(&self.counters.recv_starved);
                self.starved.borrow_mut().push_back(completion.user_data);
            }
            After::Throttle(waiter) => {
                self.cancel(completion.user_data);
                waiter.wake();
            }
            After::Stale => bump(&self.counters.completions_stale),
            after => self.settle(after),
        }
    }

    fn settle(&self, after: After) {
        match after {
            After::Wake(waiter) => waiter.wake(),
            After::Discard(data, buffer) => {
                if let Some(index) = buffer {
                    self.provide(index);
                }
                self.reclaim(data);
            }
            After::Nothing | After::Starve | After::Stale | After::Throttle(_) => {}
        }
    }

    /// Drops what an operation owned, keeping send vectors for the next send.
    pub(crate) fn reclaim(&self, data: OpData) {
        if let OpData::SendMsg(fd, parts, vectors) = data {
            let mut kept = self.send_vectors.borrow_mut();
            if kept.len() < SEND_VECTORS_KEPT {
                kept.push(vectors);
            }
            drop(kept);
            drop((fd, parts));
        }
    }

    /// Takes the receive buffer with this index back, so that other receives can use it.
    pub(crate) fn provide(&self, index: u16) {
        self.recv_free.set(self.recv_free.get() + 1);
        match self.driver.borrow_mut().as_mut() {
            Some(Driver::Uring(uring)) => uring.provide(index),
            Some(Driver::Epoll(epoll)) => epoll.provide(index),
            None => {}
        }
    }

    /// Starts receives that waited for a buffer, as many as there are free buffers. A receive that
    /// finds no bytes waits in the kernel without taking a buffer; the next turn then offers the
    /// buffer to another receive.
    pub(crate) fn restart_starved(&self) {
        for _ in 0..self.recv_free.get() {
            let Some(id) = self.starved.borrow_mut().pop_front() else { return };
            let fd = self.ops.borrow_mut().restart_starved(id);
            if let Some(fd) = fd {
                self.start(id, &Sys::Recv { fd, expect_empty: true });
            }
        }
    }

    /// Asks the kernel to end an operation. The operation's memory stays until it has ended.
    pub(crate) fn cancel(&self, id: u64) {
        let socket = self.ops.borrow_mut().socket_of(id);
        let ended = match self.driver.borrow_mut().as_mut() {
            // If the submission queue is full and cannot be flushed, the operation has to end by
            // itself.
            Some(Driver::Uring(uring)) => uring.cancel(id).ok().and(None),
            Some(Driver::Epoll(epoll)) => socket.and_then(|fd| epoll.cancel(id, fd)),
            None => None,
        };
        if let Some(completion) = ended {
            self.complete(completion);
        }
    }

    /// Makes the epoll back end forget a descriptor that is about to be closed.
    pub(crate) fn forget_fd(&self, fd: i32) {
        if let Some(Driver::Epoll(epoll)) = self.driver.borrow_mut().as_mut() {
            epoll.forget(fd);
        }
    }

    /// Makes the epoll back end stop watching a descriptor that another core is about to get.
    pub(crate) fn release_fd(&self, fd: i32) {
        if let Some(Driver::Epoll(epoll)) = self.driver.borrow_mut().as_mut() {
            epoll.release(fd);
        }
    }

    /// Whether sockets must be non-blocking: epoll needs it, but the ring waits in the kernel.
    pub(crate) fn sockets_nonblocking(&self) -> bool {
        self.active == ActiveBackend::Epoll
    }

    /// Lets the I/O back end work once and appends its completions to `out`.
    pub(crate) fn turn(&self, wait: Wait, out: &mut Vec<Completion>) -> io::Result<()> {
        match self.driver.borrow_mut().as_mut() {
            Some(Driver::Uring(uring)) => uring.turn(wait, out),
            Some(Driver::Epoll(epoll)) => epoll.turn(wait, out),
            None => Ok(()),
        }
    }

    pub(crate) fn has_completions(&self) -> bool {
        match self.driver.borrow_mut().as_mut() {
            Some(Driver::Uring(uring)) => uring.has_completions(),
            Some(Driver::Epoll(epoll)) => epoll.has_completions(),
            None => true,
        }
    }

    /// Registers the first `bytes` bytes of the I/O memory with the ring, as far as the kernel
    /// allows it.
    pub(crate) fn register_slab(&self, bytes: usize) {
        let (slab, mut driver) = (self.slab.borrow(), self.driver.borrow_mut());
        let (Some(slab), Some(Driver::Uring(uring))) = (slab.as_ref(), driver.as_mut()) else { return };
        let wanted = bytes.div_ceil(crate::slab::CHUNK_BYTES) as u32;
        for chunk in 0..wanted.min(slab.chunk_count()) {
            if !uring.register_chunk(chunk, slab.chunk(chunk)) {
                return;
            }
            slab.set_registered(chunk);
            bump(&self.counters.slab_chunks_registered);
        }
    }

    /// The index under which this core's ring knows the buffer's memory; `None` when the memory is
    /// not registered with it.
    pub(crate) fn registered_chunk(&self, buf: &SlabBuf) -> Option<u16> {
        let slab = self.slab.borrow();
        buf.registered_chunk().filter(|_| slab.as_ref().is_some_and(|slab| slab.owns(buf)))
    }

    fn stats(&self) -> CoreStats {
        let (enters, overflows) = match self.driver.borrow().as_ref() {
            Some(Driver::Uring(uring)) => (uring.enters, uring.overflows),
            Some(Driver::Epoll(epoll)) => (epoll.enters, 0),
            None => (0, 0),
        };
        let (used, refused) = self.slab.borrow().as_ref().map_or((0, 0), Slab::usage);
        let chunks = self.slab.borrow().as_ref().map_or(0, Slab::chunk_count);
        CoreStats {
            enters,
            cq_overflows: overflows,
            wakes_sent: self.executor.wakes_sent.get(),
            tasks: self.executor.live(),
            operations_in_flight: self.ops.borrow().in_flight(),
            slab_used_bytes: used,
            slab_refused: refused,
            slab_budget_bytes: u64::from(chunks) * crate::slab::CHUNK_BYTES as u64,
            recv_buffers_free: u64::from(self.recv_free.get()),
            ..self.counters.copy()
        }
    }
}

/// The handle of an operation that a task waits for. Dropping it cancels a socket operation and
/// lets a file operation run to its end; either way the operation's memory stays until the last
/// completion.
pub(crate) struct OpHandle {
    core: Rc<Inner>,
    id: Option<u64>,
}

impl OpHandle {
    pub(crate) fn poll(&mut self, waker: &Waker) -> Poll<(Completion, OpData)> {
        let id = self.id.expect("an operation is not polled after its outcome was taken");
        match self.core.ops.borrow_mut().poll(id, waker) {
            Some(outcome) => {
                self.id = None;
                Poll::Ready(outcome)
            }
            None => Poll::Pending,
        }
    }

    /// Asks the kernel to end the operation soon; the handle still yields the outcome.
    pub(crate) fn cancel(&self) {
        if let Some(id) = self.id {
            self.core.cancel(id);
        }
    }

    /// Whether the operation has completed, so that `poll` gives the outcome.
    pub(crate) fn is_done(&self) -> bool {
        self.id.is_none_or(|id| self.core.ops.borrow_mut().is_done(id))
    }
}

impl Future for OpHandle {
    type Output = (Completion, OpData);
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        OpHandle::poll(&mut self, context.waker())
    }
}

impl Drop for OpHandle {
    fn drop(&mut self) {
        let Some(id) = self.id else { return };
        let (after, cancel) = self.core.ops.borrow_mut().detach(id);
        self.core.settle(after);
        if cancel {
            self.core.cancel(id);
        }
    }
}

/// The running core. Cheap to clone; stays on its thread.
#[derive(Clone)]
pub struct Core(pub(crate) Rc<Inner>);

impl Core {
    /// Id of the core.
    #[must_use]
    pub fn id(&self) -> CoreId {
        self.0.config.core
    }

    /// The I/O back end that the core uses.
    #[must_use]
    pub fn backend(&self) -> ActiveBackend {
        self.0.active
    }

    /// Monotonic nanoseconds as of the last task poll: for timeouts.
    #[must_use]
    pub fn now_ns(&self) -> u64 {
        self.0.now_ns.get()
    }

    /// The number of iterations (turns) of the core's main loop so far. The core polls the kernel
    /// between two turns, and a task that yields resumes in the next one.
    #[must_use]
    pub fn turns(&self) -> u64 {
        self.0.counters.turns.get()
    }

    /// Adds the time of the current task poll to `payer`, nanoseconds, if the poll takes longer
    /// than 100 us.
    #[inline]
    pub fn charge_poll(&self, payer: &Rc<Cell<u64>>) {
        self.0.payer.set(Some(payer.clone()));
    }

    /// Nanoseconds of the monotonic clock, read now.
    #[must_use]
    #[inline]
    pub fn mono_ns(&self) -> u64 {
        sys::mono_ns()
    }

    /// Starts a task on this core. The task is dropped unpolled when the core has ended.
    pub fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.spawn_in(None, task);
    }

    /// Starts a task that belongs to `scope`, if there is one.
    pub fn spawn_in(&self, scope: Option<&TaskScope>, task: impl Future<Output = ()> + 'static) {
        if !self.0.closing.get() {
            self.0.executor.spawn(Box::pin(task), scope.cloned());
        }
    }

    /// Cancels the tasks of `scope`, including those that are spawned in it later. None of them is
    /// polled again. They are dropped one by one, between the polls of other tasks.
    pub fn cancel(&self, scope: &TaskScope) {
        self.0.executor.cancel(scope);
    }

    /// Completes after at least `ns` nanoseconds; dropping the future cancels the wait.
    #[must_use]
    pub fn sleep(&self, ns: u64) -> Sleep {
        self.sleep_until(sys::mono_ns().saturating_add(ns))
    }

    /// Completes once the monotonic clock has reached `deadline_ns`.
    #[must_use]
    pub fn sleep_until(&self, deadline_ns: u64) -> Sleep {
        Sleep { core: self.0.clone(), deadline_ns, key: None }
    }

    /// Runs `future` for at most `ns` nanoseconds, then drops it.
    ///
    /// # Errors
    /// [`Elapsed`] when the time is over first.
    pub fn timeout<F: Future>(&self, ns: u64, future: F) -> impl Future<Output = Result<F::Output, Elapsed>> {
        race(future, self.sleep_until(self.now_ns().saturating_add(ns))).map(|first| match first {
            Either::First(output) => Ok(output),
            Either::Second(()) => Err(Elapsed),
        })
    }

    /// An aligned I/O buffer with space for `bytes` bytes (`..= 4 MiB`), its length set to `bytes`,
    /// its contents unspecified. `None` when the memory budget is used up, or when `bytes` is too
    /// large.
    #[must_use]
    pub fn buf(&self, bytes: usize) -> Option<SlabBuf> {
        self.0.slab.borrow().as_ref()?.take(bytes)
    }

    /// Returns the chunks of I/O memory that are registered with the core's ring, in the order of
    /// their indexes. Another ring can register them too.
    #[must_use]
    pub fn registered_memory(&self) -> Vec<libc::iovec> {
        let chunks = 0..self.0.counters.slab_chunks_registered.get() as u32;
        let slab = self.0.slab.borrow();
        let addresses = chunks.filter_map(|index| Some(slab.as_ref()?.chunk(index).as_ptr().cast()));
        addresses.map(|iov_base| libc::iovec { iov_base, iov_len: crate::slab::CHUNK_BYTES }).collect()
    }

    /// Returns the index in [`Core::registered_memory`] of the chunk that contains `buf`.
    #[must_use]
    pub fn registered_index(&self, buf: &SlabBuf) -> Option<u16> {
        self.0.registered_chunk(buf)
    }

    /// Completes when I/O buffers may have been freed, so that [`Core::buf`] is worth retrying.
    pub fn buf_returned(&self) -> impl Future<Output = ()> + 'static {
        let slab = self.0.slab.borrow();
        let place = self.0.buffer_queue.wait(slab.as_ref().map_or(0, Slab::returned));
        async move {
            // An empty result means that the core ends, which drops this task anyway.
            let _ = place.await;
        }
    }

    /// 64 unpredictable bits from the kernel's random generator.
    #[must_use]
    pub fn random(&self) -> u64 {
        self.0.random.borrow_mut().next()
    }

    /// The counters of this core.
    #[must_use]
    pub fn stats(&self) -> CoreStats {
        self.0.stats()
    }

    /// The task that `waker` wakes.
    ///
    /// # Panics
    /// When the waker belongs to a combinator with wakers of its own, because queues between cores
    /// can wake tasks only.
    pub(crate) fn task_of(waker: &Waker) -> TaskRef {
        TaskRef::of(waker)
            .expect("wait for another core from a task, not inside a combinator with its own waker")
    }
}

/// The time given to [`Core::timeout`] is over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("timed out")]
pub struct Elapsed;

/// Waits for a point in time. Dropping the future cancels the wait.
pub struct Sleep {
    core: Rc<Inner>,
    deadline_ns: u64,
    key: Option<TimerKey>,
}

impl Sleep {
    fn cancel(&mut self) {
        if let Some(key) = self.key.take() {
            let waiter = self.core.timers.borrow_mut().cancel(key);
            drop(waiter);
        }
    }
}

impl Future for Sleep {
    type Output = ();
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if self.core.now_ns.get() >= self.deadline_ns {
            self.cancel();
            return Poll::Ready(());
        }
        let core = self.core.clone();
        let mut timers = core.timers.borrow_mut();
        match self.key {
            Some(key) => timers.set_waker(key, context.waker()),
            None => self.key = Some(timers.insert(self.deadline_ns, context.waker())),
        }
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        self.cancel();
    }
}
