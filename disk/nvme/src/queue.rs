//! One core's queue of device requests, independent of how they reach the drive.
//!
//! A request is one or more commands that share a buffer. The queue owns the buffer until the last
//! of them has completed. A task of the core drives the queue. It outlives the last handle until no
//! command is in flight, so releasing a hung drive never blocks the core. Used by one core.

use std::{
    cell::{Cell, RefCell},
    future::poll_fn,
    os::fd::{OwnedFd, RawFd},
    rc::Rc,
    task::{Poll, Waker},
};

use slab::Slab;
use stria_env::sync::{Notify, Permit, race};
use stria_runtime::{Core, Readiness, SlabBuf, mono_ns};

use crate::command::{Command, Failure};

/// How long a core that ends waits for commands in flight, in nanoseconds.
const DRAIN_NS_MAX: u64 = 10_000_000_000;

/// The work of one command.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Operation {
    Nvme(Command),
    /// Reads from a byte offset of a block device.
    BlockRead {
        offset: u64,
    },
    /// Writes to a byte offset of a block device.
    BlockWrite {
        offset: u64,
        dsync: bool,
    },
}

/// A command and its part of the request's buffer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Transfer {
    pub(crate) operation: Operation,
    pub(crate) start: u32,
    pub(crate) bytes: u32,
}

/// Identifies the request that a command belongs to.
pub(crate) type Tag = u32;
/// The result of a command.
pub(crate) type Completion = (Tag, Result<(), Failure>);

/// Carries commands to drives, and their completions back.
pub(crate) trait CommandQueue {
    /// Queues a command for the device `fd`, which only io_uring needs. Unless this fails,
    /// [`CommandQueue::poll`] later reports exactly one completion for it.
    ///
    /// # Safety
    /// `buf` must contain the transfer. Its memory must not be used or freed before that
    /// completion.
    unsafe fn submit(
        &mut self,
        tag: Tag,
        fd: RawFd,
        transfer: Transfer,
        buf: Option<&mut SlabBuf>,
    ) -> Result<(), Failure>;

    /// Sends the queued commands, and appends new completions. Never blocks.
    fn poll(&mut self, completions: &mut Vec<Completion>);

    /// Returns a number that changes whenever the connection to the drive is replaced.
    fn generation(&self) -> u64 {
        0
    }
}

struct Request {
    buf: Option<SlabBuf>,
    commands_in_flight: u32,
    result: Result<(), Failure>,
    waker: Option<Waker>,
    /// Whether the future was dropped, so that the result is discarded.
    is_detached: bool,
    _queue_slots: Permit,
}

impl Request {
    /// Records a failure. A permanent one takes precedence, so that the request is not retried.
    fn fail(&mut self, failure: Failure) {
        if matches!(self.result, Ok(()) | Err(Failure::Interrupted)) {
            self.result = Err(failure);
        }
    }
}

struct QueueState {
    transport: Box<dyn CommandQueue>,
    requests: Slab<Request>,
    commands_in_flight: u32,
    completions: Vec<Completion>,
}

impl QueueState {
    fn poll(&mut self) {
        self.transport.poll(&mut self.completions);
        for (tag, result) in self.completions.drain(..) {
            let request = &mut self.requests[tag as usize];
            self.commands_in_flight -= 1;
            request.commands_in_flight -= 1;
            if let Err(failure) = result {
                request.fail(failure);
            }
            if request.commands_in_flight > 0 {
                continue;
            }
            if request.is_detached {
                self.requests.remove(tag as usize);
            } else if let Some(waker) = request.waker.take() {
                waker.wake();
            }
        }
    }
}

impl Drop for QueueState {
    fn drop(&mut self) {
        let deadline = mono_ns() + DRAIN_NS_MAX;
        while self.commands_in_flight > 0 && mono_ns() < deadline {
            self.poll();
            std::thread::yield_now();
        }
        if self.commands_in_flight > 0 {
            // The drive may still access the buffers.
            std::mem::forget(std::mem::take(&mut self.requests));
        }
    }
}

/// The part of a queue that its task keeps alive.
struct DrivenQueue {
    state: RefCell<QueueState>,
    /// Notified when a request is submitted, or the queue is closed.
    changed: Notify,
    is_closed: Cell<bool>,
}

impl DrivenQueue {
    async fn drive(self: Rc<Self>, mut interrupts: Option<Readiness>) {
        loop {
            self.state.borrow_mut().poll();
            let is_idle = self.state.borrow().commands_in_flight == 0;
            match &mut interrupts {
                _ if is_idle && self.is_closed.get() => return,
                _ if is_idle => self.changed.notified().await,
                Some(interrupts) => _ = race(self.changed.notified(), interrupts.readable()).await,
                None => stria_env::yield_now().await,
            }
        }
    }
}

/// The requests of one core on one transport. Dropping it releases the transport as soon as no
/// command is in flight.
pub(crate) struct Queue(Rc<DrivenQueue>);

impl Drop for Queue {
    fn drop(&mut self) {
        self.0.is_closed.set(true);
        self.0.changed.notify_all();
    }
}

impl Queue {
    /// Creates a queue, and the task that drives it. `interrupts` is a descriptor that is readable
    /// while there are completions; without one the queue is polled.
    pub(crate) fn start(
        core: &Core,
        transport: Box<dyn CommandQueue>,
        interrupts: Option<OwnedFd>,
    ) -> Rc<Self> {
        let state =
            QueueState { transport, requests: Slab::new(), commands_in_flight: 0, completions: Vec::new() };
        let queue = Rc::new(DrivenQueue {
            state: RefCell::new(state),
            changed: Notify::default(),
            is_closed: Cell::new(false),
        });
        core.spawn(queue.clone().drive(interrupts.map(|fd| core.watch(fd))));
        Rc::new(Self(queue))
    }

    /// See [`CommandQueue::generation`].
    pub(crate) fn generation(&self) -> u64 {
        self.0.state.borrow().transport.generation()
    }

    /// Runs the commands of one request concurrently, and returns its buffer when all have
    /// completed. `queue_slots` is held for as long as any is in flight.
    ///
    /// # Panics
    /// If a transfer extends past the buffer.
    pub(crate) async fn execute(
        &self,
        fd: RawFd,
        transfers: impl Iterator<Item = Transfer>,
        buf: Option<SlabBuf>,
        queue_slots: Permit,
    ) -> (Result<(), Failure>, Option<SlabBuf>) {
        let submitted = Submitted { queue: self, tag: self.submit(fd, transfers, buf, queue_slots) };
        self.0.changed.notify_all();
        poll_fn(|context| {
            let request = &mut self.0.state.borrow_mut().requests[submitted.tag];
            if request.commands_in_flight > 0 {
                request.waker = Some(context.waker().clone());
                return Poll::Pending;
            }
            Poll::Ready((request.result, request.buf.take()))
        })
        .await
    }

    fn submit(
        &self,
        fd: RawFd,
        transfers: impl Iterator<Item = Transfer>,
        buf: Option<SlabBuf>,
        queue_slots: Permit,
    ) -> usize {
        let state = &mut *self.0.state.borrow_mut();
        let buf_bytes = buf.as_ref().map_or(0, |buf| buf.len());
        let tag = state.requests.insert(Request {
            buf,
            commands_in_flight: 0,
            result: Ok(()),
            waker: None,
            is_detached: false,
            _queue_slots: queue_slots,
        });
        let request = &mut state.requests[tag];
        for transfer in transfers {
            assert!(transfer.start as usize + transfer.bytes as usize <= buf_bytes);
            // SAFETY: the transfer is inside the buffer, and the request keeps the buffer until its
            // last command has completed.
            let queued = unsafe { state.transport.submit(tag as Tag, fd, transfer, request.buf.as_mut()) };
            if let Err(failure) = queued {
                request.fail(failure);
                break;
            }
            request.commands_in_flight += 1;
            state.commands_in_flight += 1;
        }
        tag
    }
}

/// Removes a completed request when dropped, and detaches one that is still in flight.
struct Submitted<'q> {
    queue: &'q Queue,
    tag: usize,
}

impl Drop for Submitted<'_> {
    fn drop(&mut self) {
        let requests = &mut self.queue.0.state.borrow_mut().requests;
        if requests[self.tag].commands_in_flight == 0 {
            requests.remove(self.tag);
        } else {
            requests[self.tag].is_detached = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{io::Write, os::unix::net::UnixStream};

    use stria_base::CoreId;
    use stria_env::sync::Semaphore;
    use stria_runtime::{Backend, CoreConfig, run};

    use super::*;

    /// A drive whose commands complete when the test says so.
    #[derive(Clone, Default)]
    struct ManualDrive {
        submitted: Rc<RefCell<Vec<Tag>>>,
        completed: Rc<RefCell<Vec<Completion>>>,
    }

    impl ManualDrive {
        fn complete(&self, result: Result<(), Failure>) {
            self.completed.borrow_mut().push((self.submitted.borrow_mut().remove(0), result));
        }
    }

    impl CommandQueue for ManualDrive {
        unsafe fn submit(
            &mut self,
            tag: Tag,
            _: RawFd,
            _: Transfer,
            _: Option<&mut SlabBuf>,
        ) -> Result<(), Failure> {
            self.submitted.borrow_mut().push(tag);
            Ok(())
        }

        fn poll(&mut self, completions: &mut Vec<Completion>) {
            completions.append(&mut self.completed.borrow_mut());
        }
    }

    fn two_reads() -> impl Iterator<Item = Transfer> {
        [0, 4096].into_iter().map(|start| Transfer {
            operation: Operation::BlockRead { offset: 0 },
            start,
            bytes: 4096,
        })
    }

    #[test]
    fn a_dropped_request_keeps_its_buffer_until_its_last_command_completes() {
        run(CoreConfig::new(CoreId(0)), async |core| {
            let (drive, slots) = (ManualDrive::default(), Semaphore::new(2));
            let queue = Queue::start(&core, Box::new(drive.clone()), None);
            race(queue.execute(-1, two_reads(), core.buf(8192), slots.take(2).await), async {}).await;
            drive.complete(Ok(()));
            while !drive.completed.borrow().is_empty() {
                stria_env::yield_now().await;
            }
            assert!(core.stats().slab_used_bytes > 0 && slots.free() == 0);
            drive.complete(Ok(()));
            slots.take(2).await;
            assert_eq!(core.stats().slab_used_bytes, 0);
        })
        .expect("the core runs");
    }

    #[test]
    fn a_dropped_queue_releases_its_transport_after_its_last_command() {
        run(CoreConfig::new(CoreId(0)), async |core| {
            let (drive, slots) = (ManualDrive::default(), Semaphore::new(2));
            let is_attached = || Rc::strong_count(&drive.submitted) > 1;
            let queue = Queue::start(&core, Box::new(drive.clone()), None);
            race(queue.execute(-1, two_reads(), core.buf(8192), slots.take(2).await), async {}).await;
            drop(queue);
            for _ in 0..2 {
                core.sleep(1_000_000).await;
                assert!(is_attached() && core.stats().slab_used_bytes > 0);
                drive.complete(Ok(()));
            }
            slots.take(2).await;
            assert!(!is_attached() && core.stats().slab_used_bytes == 0);
        })
        .expect("the core runs");
    }

    #[test]
    fn an_interrupt_delivers_the_permanent_failure_of_a_request() {
        for backend in [Backend::Auto, Backend::Epoll] {
            run(CoreConfig { backend, ..CoreConfig::new(CoreId(0)) }, async |core| {
                let (drive, (mut interrupt, line)) =
                    (ManualDrive::default(), UnixStream::pair().expect("sockets"));
                let queue = Queue::start(&core, Box::new(drive.clone()), Some(line.into()));
                let delay = core.sleep(10_000_000);
                core.spawn(async move {
                    delay.await;
                    drive.complete(Err(Failure::Status(0x281)));
                    drive.complete(Err(Failure::Interrupted));
                    interrupt.write_all(b"!").expect("written");
                });
                let slots = Semaphore::new(2).take(2).await;
                let (result, buf) = queue.execute(-1, two_reads(), core.buf(8192), slots).await;
                assert!(result == Err(Failure::Status(0x281)) && buf.is_some());
            })
            .expect("the core runs");
        }
    }
}
