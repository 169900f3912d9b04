//! The threads that run all outbound I/O, so that a slow remote never delays a data core.

use std::{
    io,
    pin::Pin,
    sync::{Arc, OnceLock},
    task::{Context, Poll},
};

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use tokio::{runtime, sync::oneshot, task::JoinHandle};

/// A host has one service thread for this many data cores, but two if it has two cores.
const CORES_PER_THREAD: u16 = 4;

/// Threads named `services`, each with a tokio runtime and a pool for blocking work.
///
/// Work goes to the thread that has the least, so a further thread starts only when the others are
/// in use. The threads end when the last clone is dropped. They run on the CPUs of the thread that
/// called [`ServiceThreads::for_cores`], not on those of their first user.
#[derive(Clone)]
pub struct ServiceThreads {
    cpus: Option<Arc<CpuSet>>,
    threads: Arc<[LazyThread]>,
}

#[derive(Default)]
struct LazyThread {
    running: OnceLock<RunningThread>,
    /// Each unfinished task holds a clone.
    tasks: Arc<()>,
}

struct RunningThread {
    handle: runtime::Handle,
    /// Ends the thread when it is dropped.
    _stop: oneshot::Sender<()>,
}

impl ServiceThreads {
    /// Prepares the threads of a host with this many data cores, and starts none.
    #[must_use]
    pub fn for_cores(cores: u16) -> Self {
        let count = (cores / CORES_PER_THREAD).max(cores.clamp(1, 2));
        let threads = (0..count).map(|_| LazyThread::default()).collect();
        Self { cpus: sched_getaffinity(None).ok().map(Arc::new), threads }
    }

    /// Starts `work` on a service thread. May be called from any thread.
    pub fn spawn<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> ServiceTask<T> {
        let least_busy = self.threads.iter().min_by_key(|thread| Arc::strong_count(&thread.tasks));
        let thread = least_busy.expect("there is at least one thread");
        if thread.running.get().is_none() {
            match self.start() {
                // If two threads get here at once, the loser's service thread ends at once.
                Ok(running) => drop(thread.running.set(running)),
                Err(error) => tracing::warn!(%error, "cannot start a service thread"),
            }
        }
        let task = thread.tasks.clone();
        // Boxed, because the block below would hold the future twice.
        let work = Box::pin(work);
        let counted = async move {
            let _task = task;
            work.await
        };
        ServiceTask(thread.running.get().map(|running| running.handle.spawn(counted)))
    }

    fn start(&self) -> io::Result<RunningThread> {
        let cpus = self.cpus.clone();
        let unpin = move || {
            if let Some(Err(error)) = cpus.as_ref().map(|cpus| sched_setaffinity(None, cpus)) {
                tracing::warn!(%error, "cannot set the CPU affinity of a service thread");
            }
        };
        let runtime = runtime::Builder::new_current_thread()
            .enable_all()
            .thread_name("services-pool")
            .on_thread_start(unpin.clone())
            .build()?;
        let (stop, stopped) = oneshot::channel();
        let handle = runtime.handle().clone();
        std::thread::Builder::new().name("services".into()).spawn(move || {
            unpin();
            let _ = runtime.block_on(stopped);
            runtime.shutdown_background();
        })?;
        Ok(RunningThread { handle, _stop: stop })
    }
}

/// The result of work on a service thread, or `None` if that thread is gone.
///
/// Any executor can poll it; its waker is called from the service thread. Dropping it cancels the
/// work.
#[must_use = "dropping the task cancels it"]
pub struct ServiceTask<T>(Option<JoinHandle<T>>);

impl<T: Send + 'static> ServiceTask<T> {
    /// Starts `work` on the runtime of the calling task.
    pub(crate) fn spawn(work: impl Future<Output = T> + Send + 'static) -> Self {
        Self(Some(tokio::spawn(work)))
    }
}

impl<T> ServiceTask<T> {
    /// Lets the work run to its end, and discards the result.
    pub fn detach(mut self) {
        self.0 = None;
    }
}

impl<T> Future for ServiceTask<T> {
    type Output = Option<T>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<T>> {
        let Some(task) = &mut self.0 else { return Poll::Ready(None) };
        let result = std::task::ready!(Pin::new(task).poll(context));
        self.0 = None;
        Poll::Ready(result.ok())
    }
}

impl<T> Drop for ServiceTask<T> {
    fn drop(&mut self) {
        if let Some(task) = &self.0 {
            task.abort();
        }
    }
}
