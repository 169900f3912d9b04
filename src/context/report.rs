//! Copies a core's counters for the control thread.

use stria_pg::Cluster;

use super::CoreState;
use crate::telemetry::metrics::{BucketsReport, CoreReport};

impl CoreState {
    /// Says what the buckets have on this core.
    #[must_use]
    pub fn report_buckets(&self) -> BucketsReport {
        let snapshot = self.snapshot.borrow().clone();
        BucketsReport { snapshot, used: self.router.engine().bucket_use() }
    }

    /// Copies this core's counters.
    #[must_use]
    pub fn report(&self) -> CoreReport {
        let runtime = self.env.runtime();
        let counters = &self.counters;
        CoreReport {
            core: runtime.id().0,
            operations: counters
                .by_operation
                .borrow()
                .iter()
                .map(|(op, count)| (op.name(), *count))
                .collect(),
            phases: *counters.phases.borrow(),
            unrouted: counters.unrouted.get(),
            in_flight: counters.in_flight.get(),
            connections: u64::from(self.connections.get()),
            accepted: counters.accepted.get(),
            refused: counters.refused.get(),
            evicted: self.shares.evicted.get(),
            handshakes_failed: counters.handshakes_failed.get(),
            cache: self.router.engine().cache().borrow().stats(),
            calls: self.router.call_counts(),
            bucket_changes: counters.bucket_changes.get(),
            events: self.events.counts(),
            lifecycle: std::array::from_fn(|action| counters.lifecycle[action].get()),
            runtime: runtime.stats(),
            store: self.router.engine().store().stats(),
            lag: self.router.cluster().map(Cluster::lag).unwrap_or_default(),
            volumes: self.router.engine().store().volume_usage(),
            pg_count: self.shared.pg_count,
            uring: !matches!(runtime.backend(), stria_runtime::ActiveBackend::Epoll),
        }
    }
}
