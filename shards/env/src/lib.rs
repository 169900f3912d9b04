//! The `Env` trait: everything that a core needs from its environment.
//!
//! One type parameter `E: Env` provides the clock, randomness, task spawning, aligned buffers,
//! disks and the network between hosts. The Linux implementation is built on `stria-runtime`. The
//! simulator implements the same traits with a fake clock and with faulty disks and connections, so
//! it runs the code that ships.
//!
//! Invariant: the library crates get time, randomness, I/O and concurrency only through this crate.
//! Client sockets, threads and file paths are deliberately not part of it.

mod boundary;
pub mod disk;
pub mod net;
pub mod phase;
pub mod port;
pub mod sync;
mod time_slice;
pub mod wait;

use std::future::Future;

pub use boundary::{LocalBoxFuture, OutOfLine};
use bytes::Bytes;
pub use disk::{Disk, Durability, IoBuf};
pub use net::Net;
pub use port::Port;
use stria_base::ShardId;
pub use time_slice::{TimeSlice, yield_now};

/// The environment of one core: clocks, randomness, tasks, buffers and volumes. It is cheap to
/// clone and never leaves its core.
pub trait Env: Clone + 'static {
    /// The type of this core's aligned I/O buffers.
    type Buf: IoBuf;
    /// A volume as this core sees it, through its own queue.
    type Disk: Disk<Buf = Self::Buf>;
    /// The network between hosts, as this core sees it.
    type Net: Net<Buf = Self::Buf>;
    /// One endpoint of the rings between the cores of a host, or the shards of a drive.
    type Port<M: Send + 'static>: Port<M>;

    /// The number of this environment's shard within its drive.
    fn shard(&self) -> ShardId;
    /// The monotonic clock: nanoseconds since an arbitrary start; never goes back.
    fn mono_ns(&self) -> u64;
    /// The wall clock: milliseconds since 1970; may jump.
    fn wall_ms(&self) -> u64;
    /// 64 random bits, unpredictable to clients (upload ids and version ids come from here).
    fn random(&self) -> u64;
    /// Starts a task on this core.
    fn spawn(&self, task: impl Future<Output = ()> + 'static);
    /// Completes after at least `ns` nanoseconds.
    fn sleep(&self, ns: u64) -> impl Future<Output = ()> + 'static;
    /// Pauses a periodic task for about `period_ns` nanoseconds. The pause may be shorter, so that
    /// the tasks of an idle core can share their wake-ups.
    fn next_poll(&self, period_ns: u64) -> impl Future<Output = ()> + 'static {
        self.sleep(period_ns)
    }
    /// Allocates an aligned buffer of length `bytes`, with initialized but unspecified contents.
    /// Returns `None` if this core's buffer budget is exhausted. The caller must then respond with
    /// 503 SlowDown or wait for a buffer, and must not allocate elsewhere.
    fn buf(&self, bytes: usize) -> Option<Self::Buf>;
    /// Completes when buffers of this core may have been freed, so that [`Env::buf`] is worth
    /// retrying. All tasks wait for buffers here, and are woken in FIFO order.
    fn buf_returned(&self) -> impl Future<Output = ()> + 'static;
    /// Drops `values`, whose memory takes long to free. Other tasks may run between two of them.
    fn drop_in_steps<T: 'static>(&self, values: Vec<T>) {
        drop(values);
    }
    /// Joins a body that will be sent many times in memory from which any core's sockets send
    /// without a further copy. Returns `None` if there is no such memory for a body of this size.
    fn copy_for_sending(&self, _pieces: &[&[u8]]) -> Option<Bytes> {
        None
    }
}

/// Returns the first multiple of `grid_ns` that is at least `pause_min_ns` after `now_ns`, or
/// `u64::MAX` if there is none. Periodic tasks that sleep until such times share their wake-ups.
#[must_use]
pub fn aligned_wake_ns(now_ns: u64, pause_min_ns: u64, grid_ns: u64) -> u64 {
    now_ns.saturating_add(pause_min_ns).checked_next_multiple_of(grid_ns).unwrap_or(u64::MAX)
}
