//! Counters of one core.
//!
//! Invariant: the counters are plain numbers, not atomics: only their core writes them, and others
//! get a copy of all of them.

use std::cell::Cell;

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// Counters of a core since it started. Each is a number of events or things, unless its
        /// name has a unit.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct CoreStats { $($(#[$doc])* pub $name: u64,)* }

        #[derive(Default)]
        pub(crate) struct Counters { $(pub(crate) $name: Cell<u64>,)* }

        impl Counters {
            pub(crate) fn copy(&self) -> CoreStats {
                CoreStats { $($name: self.$name.get(),)* }
            }
        }
    };
}

counters! {
    /// Number of turns of the core's main loop.
    turns,
    /// Number of times that a task was polled.
    polls,
    /// Number of task polls that took more than 100 us: the core did no other work meanwhile.
    stalls,
    /// Duration of the longest task poll, in nanoseconds.
    stall_ns_max,
    /// Number of calls of io_uring_enter or epoll_wait.
    enters,
    /// Number of times that the core slept: calls to the kernel that were allowed to block.
    sleeps,
    /// Number of searches for work, before a sleep, that found work.
    spins_useful,
    /// Number of searches for work, before a sleep, that found none.
    spins_wasted,
    /// Number of I/O operations that were started.
    operations,
    /// Number of completions of I/O operations that the core has processed.
    completions,
    /// The number of completions for operations that no longer exist. A nonzero value is a bug.
    completions_stale,
    /// Number of times that the kernel had no space in the completion queue. If it is not 0,
    /// `CoreConfig::sq_entries` is too small.
    cq_overflows,
    /// Number of receives that found every receive buffer in use and had to wait.
    recv_starved,
    /// Number of events sent to other cores or threads that slept.
    wakes_sent,
    /// Number of turns of the main loop in which another thread had woken a task of this core.
    wakes_received,
    /// Number of tasks that are alive.
    tasks,
    /// Number of I/O operations in flight.
    operations_in_flight,
    /// Number of bytes of I/O buffers that are handed out.
    slab_used_bytes,
    /// The largest number of bytes that the I/O buffers may take.
    slab_budget_bytes,
    /// Number of requests for an I/O buffer that the memory budget refused.
    slab_refused,
    /// Number of chunks of I/O memory, 4 MiB each, that are registered with the ring.
    slab_chunks_registered,
    /// Number of receive buffers that are not in use.
    recv_buffers_free,
}

/// Adds 1 to a counter.
pub(crate) fn bump(counter: &Cell<u64>) {
    counter.set(counter.get() + 1);
}
