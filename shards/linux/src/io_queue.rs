//! Counts the I/O operations that one core has issued to one volume, whatever the back end.
//!
//! The counters are plain cells of that core. Times come from the clock that the core caches per
//! task poll, so counting reads no clock.

use std::{cell::RefCell, future::Future, rc::Rc};

use stria_api::histogram::Histogram;
use stria_runtime::Core;

/// A kind of I/O operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IoKind {
    /// A read.
    Read,
    /// A write, including the flush that makes it durable, if any.
    Write,
    /// A flush of the write cache.
    Flush,
}

impl IoKind {
    /// All kinds, in the order of their numbers.
    pub const ALL: [Self; 3] = [Self::Read, Self::Write, Self::Flush];

    /// The name of the kind in metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Flush => "flush",
        }
    }
}

/// A snapshot of an [`IoQueue`]. The arrays are in the order of [`IoKind::ALL`].
#[derive(Clone, Copy, Debug, Default)]
pub struct IoStats {
    /// Number of operations in flight: the queue depth.
    pub in_flight: u64,
    /// Number of bytes in the finished operations.
    pub bytes: [u64; IoKind::ALL.len()],
    /// The latencies of the finished operations, including failed ones. By Little's law, the growth
    /// of their sum per unit of time is the average queue depth.
    pub latencies: [Histogram; IoKind::ALL.len()],
}

impl IoStats {
    /// Adds the counts of another core or volume.
    pub fn add(&mut self, other: &Self) {
        self.in_flight += other.in_flight;
        for kind in 0..IoKind::ALL.len() {
            self.bytes[kind] += other.bytes[kind];
            self.latencies[kind].add(&other.latencies[kind]);
        }
    }
}

struct Counters {
    core: Core,
    stats: RefCell<IoStats>,
}

/// The counters of one core's I/O to one volume. Clones share them.
#[derive(Clone)]
pub struct IoQueue(Rc<Counters>);

impl IoQueue {
    /// Creates counters on `core`.
    #[must_use]
    pub fn new(core: Core) -> Self {
        Self(Rc::new(Counters { core, stats: RefCell::default() }))
    }

    /// Counts `operation` as in flight from its first poll until it completes or is dropped.
    pub fn count<F: Future>(
        &self,
        kind: IoKind,
        bytes: usize,
        operation: F,
    ) -> impl Future<Output = F::Output> + use<F> {
        let counters = self.0.clone();
        async move {
            counters.stats.borrow_mut().in_flight += 1;
            let _in_flight = InFlight { begun_ns: counters.core.now_ns(), counters, kind, bytes };
            operation.await
        }
    }

    /// Copies the counters.
    #[must_use]
    pub fn stats(&self) -> IoStats {
        *self.0.stats.borrow()
    }
}

/// Counts an operation as finished when it is dropped.
struct InFlight {
    counters: Rc<Counters>,
    kind: IoKind,
    bytes: usize,
    begun_ns: u64,
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let (mut stats, kind) = (self.counters.stats.borrow_mut(), self.kind as usize);
        stats.in_flight -= 1;
        stats.bytes[kind] += self.bytes as u64;
        stats.latencies[kind].record(self.counters.core.now_ns().saturating_sub(self.begun_ns));
    }
}

#[cfg(test)]
mod tests {
    use stria_base::CoreId;
    use stria_env::sync::race;
    use stria_runtime::{CoreConfig, run};

    use super::*;

    #[test]
    fn operation_is_in_flight_until_it_completes_or_is_dropped() {
        run(CoreConfig::new(CoreId(0)), async |core| {
            let queue = IoQueue::new(core);
            let endless = queue.count(IoKind::Write, 8_192, std::future::pending::<()>());
            let beside = queue.count(IoKind::Read, 4_096, async { assert_eq!(queue.stats().in_flight, 2) });
            race(endless, beside).await;
            let IoStats { in_flight, bytes, latencies } = queue.stats();
            let operations = latencies.map(|latencies| latencies.count());
            assert_eq!((in_flight, operations, bytes), (0, [1, 1, 0], [4_096, 8_192, 0]));
        })
        .expect("the core runs");
    }
}
