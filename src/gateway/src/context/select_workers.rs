//! Starts and reaps the worker processes of S3 Select.
//!
//! Creating a process and waiting for one both block, so the control thread supervises each worker
//! on behalf of a data core. The core only exchanges bytes with it over a socket.

use std::{
    collections::BTreeMap,
    io,
    os::{
        fd::OwnedFd,
        unix::{net::UnixStream, process::CommandExt},
    },
    process::{Child, Command, ExitStatus, Stdio},
    sync::Arc,
    time::Duration,
};

use stria_config::{SelectConfig, WORKER_COMMAND};
use stria_s3::{ErrorCode, S3Error};
use tokio::{
    sync::{Mutex, Semaphore, SemaphorePermit, oneshot},
    task::spawn_blocking,
    time::timeout,
};

/// Maximum wait for one of the running workers to end.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);

/// The limit on this node's workers.
pub struct SelectWorkers {
    /// The options.
    pub config: SelectConfig,
    slots: Semaphore,
    /// Only one query of each account waits for a slot, so accounts take turns. Only the control
    /// thread locks this.
    turns: Mutex<BTreeMap<Box<str>, Arc<Mutex<()>>>>,
}

/// A data core's request for a worker.
pub struct WorkerRequest {
    workers: Arc<SelectWorkers>,
    account: Box<str>,
    socket: oneshot::Sender<Result<OwnedFd, S3Error>>,
    released: oneshot::Receiver<()>,
    exited: oneshot::Sender<ExitStatus>,
}

/// A data core's claim on a worker. Dropping it kills the worker, or withdraws the request for one.
pub struct WorkerLease {
    release: oneshot::Sender<()>,
    exited: oneshot::Receiver<ExitStatus>,
}

impl WorkerLease {
    /// Kills the worker unless it has already ended, and returns its exit status.
    pub async fn reap(self) -> Option<ExitStatus> {
        drop(self.release);
        self.exited.await.ok()
    }
}

impl SelectWorkers {
    /// Creates the limit. No process runs until there is a query.
    #[must_use]
    pub fn new(config: SelectConfig) -> Arc<Self> {
        Arc::new(Self { config, slots: Semaphore::new(config.workers), turns: Mutex::default() })
    }

    /// Returns a request for the control thread, the lease on its worker, and the receiver of the
    /// socket to that worker.
    pub fn request(
        self: &Arc<Self>,
        account: &str,
    ) -> (WorkerRequest, WorkerLease, oneshot::Receiver<Result<OwnedFd, S3Error>>) {
        let ((socket, connected), (release, released)) = (oneshot::channel(), oneshot::channel());
        let (report_exit, exited) = oneshot::channel();
        let request = WorkerRequest {
            workers: self.clone(),
            account: account.into(),
            socket,
            released,
            exited: report_exit,
        };
        (request, WorkerLease { release, exited }, connected)
    }

    async fn acquire(&self, account: &str) -> Option<SemaphorePermit<'_>> {
        let turn = {
            let mut turns = self.turns.lock().await;
            turns.retain(|_, turn| Arc::strong_count(turn) > 1);
            turns.entry(account.into()).or_default().clone()
        };
        let _turn = turn.lock().await;
        self.slots.acquire().await.ok()
    }
}

impl WorkerRequest {
    /// Starts a worker when a slot is free, and kills it when its lease ends. Runs on tokio.
    pub async fn supervise(mut self) {
        let slot = tokio::select! {
            slot = timeout(QUEUE_TIMEOUT, self.workers.acquire(&self.account)) => slot,
            _ = &mut self.released => return,
        };
        let Ok(Some(_slot)) = slot else {
            let busy = S3Error::new(ErrorCode::SlowDown, "All S3 Select workers are busy. Try again later.");
            return drop(self.socket.send(Err(busy)));
        };
        let config = self.workers.config;
        let (mut child, socket) = match spawn_blocking(move || spawn(config)).await {
            Ok(Ok(started)) => started,
            Ok(Err(error)) => return tracing::error!(%error, "cannot start an S3 Select worker"),
            Err(_) => return,
        };
        let _ = self.socket.send(Ok(socket));
        let _ = self.released.await;
        let _ = child.kill();
        if let Ok(Ok(status)) = spawn_blocking(move || child.wait()).await {
            let _ = self.exited.send(status);
        }
    }
}

/// Starts a worker with one end of a socket as its standard input, and returns the other end.
fn spawn(config: SelectConfig) -> io::Result<(Child, OwnedFd)> {
    let (ours, theirs) = UnixStream::pair()?;
    // This path names the running executable even after an upgrade has replaced the file.
    let child = Command::new("/proc/self/exe")
        .arg0("stria")
        .args([WORKER_COMMAND, &config.memory_bytes.to_string(), &config.cpu_s.to_string()])
        .env_clear()
        // By default, mimalloc maps 1 GiB before `main`, which the memory limit could not restrict.
        .env("MIMALLOC_ARENA_RESERVE", "32MiB")
        .current_dir("/")
        // Ctrl-C in the server's terminal must not end queries during a graceful shutdown.
        .process_group(0)
        .stdin(OwnedFd::from(theirs))
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()?;
    Ok((child, ours.into()))
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[tokio::test]
    async fn waiting_accounts_take_turns() {
        let (workers, served) = (
            SelectWorkers::new(SelectConfig { workers: 1, memory_bytes: 0, cpu_s: 0 }),
            RefCell::new(String::new()),
        );
        let query = async |account| {
            let _slot = workers.acquire(account).await;
            served.borrow_mut().push_str(account);
            tokio::task::yield_now().await;
        };
        tokio::join!(biased; query("a"), query("a"), query("a"), query("a"), query("b"));
        assert_eq!(served.take(), "aabaa");
    }
}
