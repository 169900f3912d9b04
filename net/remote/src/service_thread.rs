//! The thread that runs all outbound I/O, so that a slow remote never delays a data core.

use std::{
    io,
    pin::Pin,
    sync::{Arc, OnceLock},
    task::{Context, Poll},
};

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use tokio::{runtime, sync::oneshot, task::JoinHandle};

/// A tokio runtime on a thread named `services`, with a pool for blocking work.
///
/// The thread starts on first use and ends when the last clone is dropped. It runs on the CPUs of
/// the thread that called [`ServiceThread::default`], not on those of its first user.
#[derive(Clone)]
pub struct ServiceThread {
    cpus: Option<Arc<CpuSet>>,
    running: Arc<OnceLock<RunningThread>>,
}

struct RunningThread {
    handle: runtime::Handle,
    /// Ends the thread when it is dropped.
    _stop: oneshot::Sender<()>,
}

impl Default for ServiceThread {
    fn default() -> Self {
        Self { cpus: sched_getaffinity(None).ok().map(Arc::new), running: Arc::default() }
    }
}

impl ServiceThread {
    /// Starts `work` on the service thread. May be called from any thread.
    pub fn spawn<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> ServiceTask<T> {
        if self.running.get().is_none() {
            match self.start() {
                // If two threads get here at once, the loser's service thread ends at once.
                Ok(running) => drop(self.running.set(running)),
                Err(error) => tracing::warn!(%error, "cannot start the service thread"),
            }
        }
        ServiceTask(self.running.get().map(|running| running.handle.spawn(work)))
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

/// The result of work on the service thread, or `None` if that thread is gone.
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
