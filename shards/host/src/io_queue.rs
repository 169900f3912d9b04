//! Counts the I/O operations that one core has issued to one volume, whatever the back end.
//!
//! The counters are plain cells of that core. Times come from the clock that the core caches per
//! task poll, so counting reads no clock.

use std::{cell::Cell, future::Future, rc::Rc};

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
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IoStats {
    /// Number of operations in flight: the queue depth.
    pub in_flight: u64,
    /// Number of finished operations, including failed ones.
    pub operations: [u64; IoKind::ALL.len()],
    /// Number of bytes in the finished operations.
    pub bytes: [u64; IoKind::ALL.len()],
    /// Sum of the latencies of the finished operations, in nanoseconds. By Little's law, its growth
    /// per unit of time is the average queue depth.
    pub ns: [u64; IoKind::ALL.len()],
}

impl IoStats {
    /// Adds the counts of another core or volume.
    pub fn add(&mut self, other: &Self) {
        self.in_flight += other.in_flight;
        for kind in 0..IoKind::ALL.len() {
            self.operations[kind] += other.operations[kind];
            self.bytes[kind] += other.bytes[kind];
            self.ns[kind] += other.ns[kind];
        }
    }
}

struct Counters {
    core: Core,
    in_flight: Cell<u64>,
    operations: [Cell<u64>; IoKind::ALL.len()],
    bytes: [Cell<u64>; IoKind::ALL.len()],
    ns: [Cell<u64>; IoKind::ALL.len()],
}

/// The counters of one core's I/O to one volume. Clones share them.
#[derive(Clone)]
pub struct IoQueue(Rc<Counters>);

impl IoQueue {
    /// Creates counters on `core`.
    #[must_use]
    pub fn new(core: Core) -> Self {
        let (in_flight, operations, bytes, ns) = Default::default();
        Self(Rc::new(Counters { core, in_flight, operations, bytes, ns }))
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
            counters.in_flight.set(counters.in_flight.get() + 1);
            let _in_flight = InFlight { begun_ns: counters.core.now_ns(), counters, kind, bytes };
            operation.await
        }
    }

    /// Copies the counters.
    #[must_use]
    pub fn stats(&self) -> IoStats {
        let Counters { in_flight, operations, bytes, ns, .. } = &*self.0;
        let [operations, bytes, ns] = [operations, bytes, ns].map(|cells| cells.each_ref().map(Cell::get));
        IoStats { in_flight: in_flight.get(), operations, bytes, ns }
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
        let (counters, kind) = (&self.counters, self.kind as usize);
        let add = |cell: &Cell<u64>, more| cell.set(cell.get() + more);
        counters.in_flight.set(counters.in_flight.get() - 1);
        add(&counters.operations[kind], 1);
        add(&counters.bytes[kind], self.bytes as u64);
        add(&counters.ns[kind], counters.core.now_ns().saturating_sub(self.begun_ns));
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
            let IoStats { in_flight, operations, bytes, .. } = queue.stats();
            assert_eq!((in_flight, operations, bytes), (0, [1, 1, 0], [4_096, 8_192, 0]));
        })
        .expect("the core runs");
    }
}
