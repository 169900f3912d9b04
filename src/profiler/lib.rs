//! A sampling CPU profiler for the threads of this process, and a counter of its allocations.
//!
//! A [`Profiler`] interrupts each selected thread at a fixed interval of that thread's CPU time,
//! and records its call stack. The resulting [`Profile`] can be written as a flame graph, as folded
//! stacks, or in the format of pprof.
//!
//! Invariant: while no profile is being recorded, the crate has no timer, thread or heap memory.
//! Starting and finishing a profile read files, so they must not run on a data core. The design is
//! explained in `docs/adr/2026-12-26-profiling.md`.

mod allocations;
mod folded;
mod images;
mod pprof;
mod profile;
mod sampler;
mod threads;
mod unwind;

pub use allocations::{CountingAllocator, count_allocations};
pub use folded::{differential_flame_graph, flame_graph};
pub use profile::{Profile, Profiler};
pub use threads::{Thread, threads};

/// A profile cannot be recorded or drawn.
#[derive(Debug, thiserror::Error)]
pub enum ProfileError {
    /// A process can record only one profile at a time.
    #[error("another CPU profile is being recorded\nhint: wait until it ends")]
    Busy,
    /// The threads or memory mappings of the process cannot be listed.
    #[error("cannot read /proc/self: {0}\nhint: profiling needs a mounted /proc")]
    Proc(#[source] std::io::Error),
    /// The kernel refused the signal handler or a timer.
    #[error(
        "cannot start a profiling timer: {0}\nhint: allow the timer_create system call, and raise `ulimit -i` (LimitSIGPENDING)"
    )]
    Timer(#[source] std::io::Error),
    /// There is nothing to draw.
    #[error(
        "the profile has no samples\nhint: idle threads are not sampled; record under load, or for longer"
    )]
    Empty,
    /// The input of a flame graph is malformed.
    #[error("cannot draw the flame graph: {0}\nhint: the input must be folded stacks")]
    Draw(#[source] std::io::Error),
}
