//! Keeps a drive that hangs from affecting the cores, which other drives use too.
//!
//! Three mechanisms apply on a host with several drives:
//!
//! - System calls that have no asynchronous form run on the [`DriveThread`], and the kernel's
//!   workers start all reads and writes of files.
//! - Each shard submits a limited number of operations and bytes at a time. A hung drive thus holds
//!   few buffers and few of the kernel's worker threads.
//! - An operation runs to its end even if its caller is cancelled. The drive's thread exits only
//!   after the last operation of the last shard, which proves that no write is still in flight.

use std::{cell::Cell, future::poll_fn, io, pin::Pin, rc::Rc, sync::mpsc, thread};

use stria_env::sync::{Permit, Semaphore};
use stria_runtime::{Core, FileHandle, TaskScope};
use tokio::sync::oneshot;

use crate::io_queue::IoKind;

/// A function for the drive's thread. Its argument lists the files that the thread closes.
type Job = Box<dyn FnOnce(&mut Vec<FileHandle>) + Send>;

/// A handle to the thread that makes the blocking calls for one incarnation of a drive.
#[derive(Clone)]
pub struct DriveThread(mpsc::Sender<Job>);

impl DriveThread {
    /// Starts the thread. The future completes once all handles have been dropped, all I/O of the
    /// shards that held them has completed, and their files are closed.
    ///
    /// # Errors
    /// If the thread cannot be spawned.
    pub fn start() -> io::Result<(Self, impl Future<Output = ()>)> {
        let ((jobs, queue), (exit, exited)) = (mpsc::channel::<Job>(), oneshot::channel::<()>());
        thread::Builder::new().name("drive".into()).spawn(move || {
            let mut files = Vec::new();
            queue.into_iter().for_each(|job| job(&mut files));
            drop(files);
            drop(exit);
        })?;
        Ok((Self(jobs), async { drop(exited.await) }))
    }

    async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let (reply, response) = oneshot::channel();
        self.send(Box::new(move |_| drop(reply.send(work()))));
        response.await.expect("the thread runs every job")
    }

    fn send(&self, job: Job) {
        self.0.send(job).expect("the thread outlives its handles");
    }
}

/// The most I/O that one shard has in flight.
#[derive(Clone, Copy, Debug)]
pub struct IoLimits {
    /// Number of operations.
    pub operations: u64,
    /// Sum of their sizes, in bytes. A larger operation runs alone.
    pub bytes: u64,
}

/// The index of the progress of the calls on the drive's thread.
const BLOCKING_CALLS: usize = IoKind::ALL.len();

/// The progress of one kind of operation.
#[derive(Default)]
struct Progress {
    in_flight: Cell<u32>,
    /// The calls of [`DriveIo::observe_stall`] since an operation completed.
    stalled_observations: Cell<u32>,
}

/// One shard's access to its drive.
pub struct DriveIo {
    core: Core,
    /// The shard's tasks. Once they are cancelled, no further operation is submitted.
    pub(crate) scope: TaskScope,
    limits: IoLimits,
    /// Counts bytes. A small operation takes its share of [`IoLimits::operations`] instead.
    permits: Rc<Semaphore>,
    /// Indexed by [`IoKind`], or [`BLOCKING_CALLS`].
    progress: [Progress; BLOCKING_CALLS + 1],
    thread: DriveThread,
}

impl DriveIo {
    pub(crate) fn new(core: Core, name: &str, thread: DriveThread, limits: IoLimits) -> Rc<Self> {
        let (scope, progress) = (TaskScope::labelled(name), Default::default());
        Rc::new(Self { core, scope, limits, permits: Semaphore::new(limits.bytes), progress, thread })
    }

    /// Returns for how many consecutive calls some kind of operation has been in flight without any
    /// completing. Counting calls instead of time ignores a pause of the whole process.
    #[must_use]
    pub fn observe_stall(&self) -> u32 {
        let observe = |progress: &Progress| {
            progress.stalled_observations.update(|count| count + u32::from(progress.in_flight.get() > 0));
            progress.stalled_observations.get()
        };
        self.progress.iter().map(observe).max().unwrap_or(0)
    }

    /// Runs `work` on the drive's thread.
    pub(crate) async fn run_blocking<T: Send + 'static>(
        self: &Rc<Self>,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        let _in_flight = InFlight::new(self.clone(), BLOCKING_CALLS, None);
        self.thread.run(work).await
    }

    /// Leaves the closing of `file`, which may block, to the drive's thread.
    pub(crate) fn close_later(&self, file: FileHandle) {
        self.thread.send(Box::new(|files| files.push(file)));
    }

    /// Starts `operation` when the limits allow it. Once started, it runs to its end.
    pub(crate) async fn submit<F: Future + 'static>(
        self: Rc<Self>,
        kind: IoKind,
        bytes: usize,
        operation: Pin<Box<F>>,
    ) -> F::Output {
        let units = (bytes as u64).clamp(self.limits.bytes / self.limits.operations, self.limits.bytes);
        let permit = self.permits.take(units).await;
        if self.scope.is_cancelled() {
            return std::future::pending().await;
        }
        let mut submitted = Submitted(Some((operation, InFlight::new(self, kind as usize, Some(permit)))));
        let output =
            poll_fn(|context| submitted.0.as_mut().expect("set above").0.as_mut().poll(context)).await;
        submitted.0 = None;
        output
    }
}

/// Counts an operation, and keeps the drive's thread alive for it.
struct InFlight {
    io: Rc<DriveIo>,
    /// The index into [`DriveIo::progress`].
    kind: usize,
    _permit: Option<Permit>,
}

impl InFlight {
    fn new(io: Rc<DriveIo>, kind: usize, permit: Option<Permit>) -> Self {
        io.progress[kind].in_flight.update(|count| count + 1);
        Self { io, kind, _permit: permit }
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let progress = &self.io.progress[self.kind];
        progress.in_flight.update(|count| count - 1);
        progress.stalled_observations.set(0);
    }
}

/// Hands an unfinished operation to a task of the core when its caller is cancelled.
struct Submitted<F: Future + 'static>(Option<(Pin<Box<F>>, InFlight)>);

impl<F: Future + 'static> Drop for Submitted<F> {
    fn drop(&mut self) {
        if let Some((operation, in_flight)) = self.0.take() {
            in_flight.io.core.clone().spawn(async move {
                drop(operation.await);
                drop(in_flight);
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use futures_util::FutureExt;
    use stria_base::CoreId;
    use stria_runtime::{CoreConfig, run};

    use super::*;

    const LIMITS: IoLimits = IoLimits { operations: 4, bytes: 4 << 20 };

    /// A drive whose operations complete when the test says so.
    struct ManualDrive {
        io: Rc<DriveIo>,
        /// Dropping a sender completes its operation.
        started: Rc<RefCell<Vec<oneshot::Sender<()>>>>,
    }

    impl ManualDrive {
        /// Starts a task of the shard that submits an operation.
        async fn submit(&self, kind: IoKind, bytes: usize) {
            let started = self.started.clone();
            let operation = Box::pin(async move {
                let (sender, completed) = oneshot::channel();
                started.borrow_mut().push(sender);
                let _ = completed.await;
            });
            self.io.core.spawn_in(Some(&self.io.scope), self.io.clone().submit(kind, bytes, operation));
            run_other_tasks().await;
        }

        async fn complete_oldest(&self) {
            self.started.borrow_mut().remove(0);
            run_other_tasks().await;
        }

        fn in_flight(&self) -> usize {
            self.started.borrow().len()
        }
    }

    async fn run_other_tasks() {
        for _ in 0..8 {
            stria_env::yield_now().await;
        }
    }

    /// Runs `test` with a drive and the future that completes once it has drained.
    fn with_drive(test: impl AsyncFnOnce(ManualDrive, Pin<Box<dyn Future<Output = ()>>>)) {
        let (thread, drained) = DriveThread::start().expect("a thread");
        let main = async |core| {
            let drive =
                ManualDrive { io: DriveIo::new(core, "test", thread, LIMITS), started: Rc::default() };
            test(drive, Box::pin(drained)).await;
        };
        run(CoreConfig::new(CoreId(0)), main).expect("the core runs");
    }

    #[test]
    fn operations_and_bytes_in_flight_are_limited() {
        for (bytes, allowed) in [(0, 4), (4096, 4), (2 << 20, 2), (8 << 20, 1)] {
            with_drive(async |drive, _| {
                for _ in 0..6 {
                    drive.submit(IoKind::Write, bytes).await;
                }
                assert_eq!(drive.in_flight(), allowed, "operations of {bytes} bytes");
                drive.complete_oldest().await;
                assert_eq!(drive.in_flight(), allowed, "a waiting operation takes its place");
                drive.io.core.cancel(&drive.io.scope);
                drive.started.take();
            });
        }
    }

    #[test]
    fn a_cancelled_operation_delays_the_drain_and_a_waiting_one_never_starts() {
        with_drive(async |drive, mut drained| {
            drive.submit(IoKind::Write, 4 << 20).await;
            drive.submit(IoKind::Write, 4096).await;
            let (core, started) = (drive.io.core.clone(), drive.started.clone());
            core.cancel(&drive.io.scope);
            drop(drive);
            core.sleep(50_000_000).await;
            assert!(!started.borrow()[0].is_closed(), "the operation keeps running");
            assert!(drained.as_mut().now_or_never().is_none());

            started.take();
            drained.await;
            assert!(started.borrow().is_empty());
        });
    }

    #[test]
    fn a_blocking_call_that_does_not_return_is_a_stall() {
        with_drive(async |drive, _| {
            let (release, released) = mpsc::channel::<()>();
            let mut call = Box::pin(drive.io.run_blocking(move || released.into_iter().count()));
            assert!(call.as_mut().now_or_never().is_none());
            assert_eq!(drive.io.observe_stall(), 1);
            drop(release);
            call.await;
            assert_eq!(drive.io.observe_stall(), 0);
        });
    }

    #[test]
    fn only_progress_of_the_same_kind_ends_a_stall() {
        with_drive(async |drive, _| {
            assert_eq!(drive.io.observe_stall(), 0);
            drive.submit(IoKind::Read, 4096).await;
            drive.submit(IoKind::Write, 4096).await;
            drive.submit(IoKind::Write, 4096).await;
            assert_eq!([drive.io.observe_stall(), drive.io.observe_stall()], [1, 2]);
            drive.complete_oldest().await;
            assert_eq!(drive.io.observe_stall(), 3, "a frozen file system still serves reads");
            drive.complete_oldest().await;
            assert_eq!(drive.io.observe_stall(), 1);
            drive.complete_oldest().await;
            assert_eq!(drive.io.observe_stall(), 0);
        });
    }
}
