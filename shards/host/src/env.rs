//! Implements `Env` for a data core on Linux. A [`LinuxEnv`] belongs to one core.

use std::future::Future;

use bytes::Bytes;
use stria_base::CoreId;
use stria_env::Env;
use stria_runtime::{Core, MeshPort, SlabBuf};

use crate::{disk::LinuxDisk, net::TcpNet, phases::Stopwatch};

/// Runs calls on the engines of all cores.
pub type Router = stria_pg::Router<LinuxEnv>;
/// Keeps the space of an object pinned until it is dropped.
pub type PinGuard = stria_pg::PinGuard<LinuxEnv>;

/// One core's clock, randomness, tasks, buffers and disks.
#[derive(Clone)]
pub struct LinuxEnv {
    core: Core,
    stopwatch: Stopwatch,
}

impl LinuxEnv {
    /// Creates the environment of `core`.
    #[must_use]
    pub fn new(core: Core) -> Self {
        Self { stopwatch: Stopwatch::new(core.clone()), core }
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

    fn core(&self) -> CoreId {
        self.core.id()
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

    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.core.spawn(task);
    }

    fn sleep(&self, ns: u64) -> impl Future<Output = ()> + 'static {
        self.core.sleep(ns)
    }

    fn buf(&self, bytes: usize) -> Option<SlabBuf> {
        self.core.buf(bytes)
    }

    fn buf_returned(&self) -> impl Future<Output = ()> + 'static {
        self.core.buf_returned()
    }

    fn copy_for_sending(&self, body: &[u8]) -> Option<Bytes> {
        self.core.copy_for_sending(body)
    }
}
