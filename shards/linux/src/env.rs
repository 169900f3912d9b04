//! Implements `Env` for a data core on Linux. A [`LinuxEnv`] belongs to one core.

use std::{future::Future, rc::Rc};

use bytes::Bytes;
use stria_base::{CoreId, ShardId};
use stria_env::{Env, aligned_wake_ns};
use stria_runtime::{Core, MeshPort, SlabBuf};

use crate::{
    disk::LinuxDisk,
    drive::{DriveIo, DriveThread, IoLimits},
    net::TcpNet,
    phases::Stopwatch,
};

/// The handle with which a gateway or a shard calls PGs, and reads and writes bodies, on whichever
/// drive has them.
pub type PgClient = stria_pg::PgClient<LinuxEnv>;
/// Delivers the requests of one core to the shards of all drives.
pub type Transport = stria_pg::Transport<LinuxEnv>;
/// Runs calls on the engines of one drive.
pub type Router = stria_pg::Router<LinuxEnv>;
/// Keeps the space of an object pinned until it is dropped.
pub type PinGuard = stria_pg::PinGuard<LinuxEnv>;

/// Periodic tasks wake up at multiples of this time or of their shorter period, in nanoseconds.
const POLL_GRID_NS: u64 = 250_000_000;

/// One core's clock, randomness, tasks, buffers and disks.
#[derive(Clone)]
pub struct LinuxEnv {
    core: Core,
    stopwatch: Stopwatch,
    /// The number of the shard within its drive. On a standalone server it equals that of the core.
    shard: ShardId,
    /// Set for a shard in a cluster.
    drive: Option<Rc<DriveIo>>,
}

impl LinuxEnv {
    /// Creates the environment of `core`.
    #[must_use]
    pub fn new(core: Core) -> Self {
        Self { stopwatch: Stopwatch::new(core.clone()), shard: ShardId(core.id().0), core, drive: None }
    }

    /// Creates the environment of a shard that shares this core with other drives, and that can be
    /// stopped by itself. `shard` is its number within its drive, and `drive` labels its log
    /// events.
    #[must_use]
    pub fn for_shard(&self, shard: ShardId, drive: &str, thread: DriveThread, limits: IoLimits) -> Self {
        Self { shard, drive: Some(DriveIo::new(self.core.clone(), drive, thread, limits)), ..self.clone() }
    }

    /// Returns the shard's access to its drive; `None` unless [`Self::for_shard`] has made this.
    #[must_use]
    pub fn drive(&self) -> Option<&Rc<DriveIo>> {
        self.drive.as_ref()
    }

    /// Stops a shard as a crash would: none of its tasks is polled again, and it submits no more
    /// I/O.
    ///
    /// # Panics
    /// Unless [`Self::for_shard`] has made this environment.
    pub fn cancel_tasks(&self) {
        self.core.cancel(&self.drive.as_ref().expect("only a shard can be stopped").scope);
    }

    /// Makes a system call that blocks while the drive hangs. With one drive, the core has nothing
    /// else to serve and makes the call itself.
    pub async fn run_blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        match &self.drive {
            Some(drive) => drive.run_blocking(work).await,
            None => work(),
        }
    }

    /// Returns the core on which this environment runs.
    #[must_use]
    pub fn core(&self) -> CoreId {
        self.core.id()
    }

    /// Returns the core's runtime, for sockets and counters, which `Env` does not provide.
    #[must_use]
    pub fn runtime(&self) -> &Core {
        &self.core
    }

    /// Returns the stopwatch that attributes time to the phases of the current request.
    #[must_use]
    pub fn stopwatch(&self) -> &Stopwatch {
        &self.stopwatch
    }
}

impl Env for LinuxEnv {
    type Buf = SlabBuf;
    type Disk = LinuxDisk;
    type Net = TcpNet;
    type Port<M: Send + 'static> = MeshPort<M>;

    fn shard(&self) -> ShardId {
        self.shard
    }

    fn mono_ns(&self) -> u64 {
        self.core.mono_ns()
    }

    fn wall_ms(&self) -> u64 {
        stria_peer::clock::now_ms()
    }

    fn random(&self) -> u64 {
        self.core.random()
    }

    // Higher crates then reuse the code of a task, as with `OutOfLine`.
    #[inline(never)]
    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.core.spawn_in(self.drive.as_ref().map(|drive| &drive.scope), task);
    }

    fn sleep(&self, ns: u64) -> impl Future<Output = ()> + 'static {
        self.core.sleep(ns)
    }

    fn next_poll(&self, period_ns: u64) -> impl Future<Output = ()> + 'static {
        // This is the last multiple of the grid that is at most one period away.
        let grid_ns = period_ns.clamp(1, POLL_GRID_NS);
        self.core.sleep_until(aligned_wake_ns(self.mono_ns(), period_ns.saturating_sub(grid_ns - 1), grid_ns))
    }

    fn buf(&self, bytes: usize) -> Option<SlabBuf> {
        self.core.buf(bytes)
    }

    fn buf_returned(&self) -> impl Future<Output = ()> + 'static {
        self.core.buf_returned()
    }

    fn drop_in_steps<T: 'static>(&self, values: Vec<T>) {
        // Only the shards of several drives end before their core. The task must outlive them.
        if self.drive.is_some() {
            self.core.spawn(async move {
                for value in values {
                    drop(value);
                    stria_env::yield_now().await;
                }
            });
        }
    }

    fn copy_for_sending(&self, pieces: &[&[u8]]) -> Option<Bytes> {
        self.core.copy_for_sending(pieces)
    }
}
