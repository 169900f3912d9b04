//! Counts the client connections of each core, and chooses the core for a connection.
//!
//! A connection counts for a core from the moment at which that core is chosen. Cores that accept
//! a burst at the same time therefore see each other's choices. Any thread may use these types.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicU32, AtomicU64, Ordering::Relaxed},
};

use stria_base::CoreId;
use stria_runtime::{Inbox, ListenerHandle};

use super::cores::CoreTask;

/// The interval of a core's heartbeats, in nanoseconds.
pub const HEARTBEAT_INTERVAL_NS: u64 = 250_000_000;
/// A core is stalled if its heartbeat, or its acceptance of a connection, is this late, in
/// nanoseconds.
pub const STALL_NS: u64 = 500_000_000;
/// A core tolerates a surplus of one in this many of its connections, because rebalancing wakes all
/// of them.
const SURPLUS_ONE_IN: u32 = 32;

/// The ways in which the other cores reach one core's part of the S3 port.
pub struct CoreEntrance {
    /// Takes the connections that other cores hand over.
    pub inbox: Inbox<CoreTask>,
    /// Set once the core listens.
    pub listener: OnceLock<ListenerHandle>,
}

/// The numbers of open client connections of a host.
pub struct ConnectionCounts {
    total: AtomicU32,
    of_core: Box<[AtomicU32]>,
    /// For each core, the monotonic time from which it counts as stalled; 0 until it listens.
    stalled_from_ns: Box<[AtomicU64]>,
}

impl ConnectionCounts {
    /// Creates the counts of `cores` cores, none of which listens yet.
    #[must_use]
    pub fn new(cores: u16) -> Arc<Self> {
        Arc::new(Self {
            total: AtomicU32::new(0),
            of_core: (0..cores).map(|_| AtomicU32::new(0)).collect(),
            stalled_from_ns: (0..cores).map(|_| AtomicU64::new(0)).collect(),
        })
    }

    /// Returns the number of connections of all cores.
    #[must_use]
    pub fn total(&self) -> u32 {
        self.total.load(Relaxed)
    }

    /// Returns the number of connections of `core`, including those on their way to it.
    #[must_use]
    pub fn of(&self, core: CoreId) -> u32 {
        self.counter(core).load(Relaxed)
    }

    /// Counts a connection that `core` has accepted, for the core with the fewest.
    pub(crate) fn open(self: &Arc<Self>, core: CoreId, now_ns: u64) -> ConnectionCount {
        self.total.fetch_add(1, Relaxed);
        let core = self.add_to_least_loaded(core, u32::MAX, now_ns).expect("there are fewer descriptors");
        ConnectionCount { counts: self.clone(), core }
    }

    pub(crate) fn record_heartbeat(&self, core: CoreId, now_ns: u64) {
        self.stalled_from_ns[usize::from(core.0)].store(now_ns + HEARTBEAT_INTERVAL_NS + STALL_NS, Relaxed);
    }

    /// Treats `core` as stalled until its next heartbeat.
    pub(crate) fn record_stall(&self, core: CoreId) {
        self.stalled_from_ns[usize::from(core.0)].store(0, Relaxed);
    }

    /// Returns the stalled cores for which `core` accepts: those up to the next one that runs.
    pub(crate) fn stalled_after(&self, core: CoreId, now_ns: u64) -> Vec<CoreId> {
        self.cores_after(core).take_while(|other| self.is_stalled(*other, now_ns)).collect()
    }

    /// Whether `core` should give some of its connections to other cores.
    pub(crate) fn has_surplus(&self, core: CoreId, now_ns: u64) -> bool {
        let count = self.of(core);
        count > 1 && count > self.least_loaded(core, now_ns).1 + 1 + count / SURPLUS_ONE_IN
    }

    fn counter(&self, core: CoreId) -> &AtomicU32 {
        &self.of_core[usize::from(core.0)]
    }

    fn is_stalled(&self, core: CoreId, now_ns: u64) -> bool {
        self.stalled_from_ns[usize::from(core.0)].load(Relaxed) <= now_ns
    }

    fn cores_after(&self, core: CoreId) -> impl Iterator<Item = CoreId> {
        (core.0 + 1..self.of_core.len() as u16).chain(0..core.0).map(CoreId)
    }

    /// Returns the running core with the fewest connections, and their number. `own` wins a tie.
    fn least_loaded(&self, own: CoreId, now_ns: u64) -> (CoreId, u32) {
        let mut least = (own, self.of(own));
        for core in self.cores_after(own) {
            let count = self.of(core);
            if count < least.1 && !self.is_stalled(core, now_ns) {
                least = (core, count);
            }
        }
        least
    }

    /// Adds a connection to the least loaded core, if that has fewer than `limit`.
    fn add_to_least_loaded(&self, own: CoreId, limit: u32, now_ns: u64) -> Option<CoreId> {
        loop {
            let (core, count) = self.least_loaded(own, now_ns);
            if count >= limit {
                return None;
            }
            if self.counter(core).compare_exchange(count, count + 1, Relaxed, Relaxed).is_ok() {
                return Some(core);
            }
        }
    }
}

/// Counts one open connection until this value is dropped.
pub(crate) struct ConnectionCount {
    counts: Arc<ConnectionCounts>,
    core: CoreId,
}

impl ConnectionCount {
    /// Returns the core that serves the connection, or is about to.
    pub fn core(&self) -> CoreId {
        self.core
    }

    /// Counts the connection for `core` instead.
    pub fn move_to(&mut self, core: CoreId) {
        self.counts.counter(core).fetch_add(1, Relaxed);
        self.counts.counter(self.core).fetch_sub(1, Relaxed);
        self.core = core;
    }

    /// Counts the connection for the least loaded core instead, if that has at least two fewer.
    /// Returns whether it has.
    pub fn rebalance(&mut self, now_ns: u64) -> bool {
        let limit = self.counts.of(self.core) - 1;
        let Some(core) = self.counts.add_to_least_loaded(self.core, limit, now_ns) else { return false };
        self.counts.counter(self.core).fetch_sub(1, Relaxed);
        self.core = core;
        true
    }
}

impl Drop for ConnectionCount {
    fn drop(&mut self) {
        self.counts.counter(self.core).fetch_sub(1, Relaxed);
        self.counts.total.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn running(cores: u16) -> Arc<ConnectionCounts> {
        let counts = ConnectionCounts::new(cores);
        (0..cores).for_each(|core| counts.record_heartbeat(CoreId(core), 0));
        counts
    }

    #[test]
    fn a_concurrent_burst_is_divided_exactly() {
        for cores in [4, 64] {
            let counts = &running(cores);
            let accept = |core| (0..100 * cores).map(|_| counts.open(CoreId(core), 0)).collect::<Vec<_>>();
            let open = std::thread::scope(|scope| {
                let threads = [0, 1, 2].map(|core| scope.spawn(move || accept(core)));
                threads.map(|thread| thread.join().expect("no panic"))
            });
            assert!((0..cores).all(|core| counts.of(CoreId(core)) == 300));
            drop(open);
            assert_eq!(counts.total(), 0);
        }
    }

    #[test]
    fn a_stalled_core_gets_its_share_only_after_it_resumes() {
        let counts = running(4);
        let loads = || [0, 1, 2, 3].map(|core| counts.of(CoreId(core)));
        let now_ns = HEARTBEAT_INTERVAL_NS + STALL_NS;
        (1..3).for_each(|core| counts.record_heartbeat(CoreId(core), now_ns));
        let mut open: Vec<_> = (0..12).map(|_| counts.open(CoreId(1), now_ns)).collect();
        assert_eq!(loads(), [0, 6, 6, 0]);
        assert!(counts.stalled_after(CoreId(1), now_ns).is_empty());
        assert_eq!(counts.stalled_after(CoreId(2), now_ns), [CoreId(3), CoreId(0)]);
        assert!(!counts.has_surplus(CoreId(1), now_ns));

        (0..4).for_each(|core| counts.record_heartbeat(CoreId(core), now_ns));
        assert!(counts.has_surplus(CoreId(1), now_ns));
        let moves: u32 = open.iter_mut().map(|count| u32::from(count.rebalance(now_ns))).sum();
        assert_eq!((moves, loads()), (6, [3; 4]));
    }
}
