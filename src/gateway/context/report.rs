//! Copies a core's counters for the control thread.

use std::{collections::BTreeSet, rc::Rc, time::Duration};

use stria_env::{Env, sync::race};
use stria_linux::io_queue::IoStats;
use stria_pg::Cluster;
use stria_placement::DriveId;

use super::{CoreState, ShardState, cores::Responder};
use crate::telemetry::{
    latency::CoreLatencies,
    metrics::{BucketsReport, CoreReport, CorruptionReport, ShardReport},
};

impl CoreState {
    /// Returns the usage of all buckets in the whole store. While a shard does not respond, it is
    /// the last one that this core has seen.
    pub async fn report_buckets(&self) -> BucketsReport {
        let snapshot = self.snapshot.borrow().clone();
        let buckets = snapshot.buckets.values().map(|bucket| bucket.bucket_id()).collect();
        if let Some(used) = self.gateway.bucket_usage(buckets).await {
            self.last_usage.replace(used);
        }
        BucketsReport { snapshot, used: self.last_usage.borrow().clone() }
    }

    /// Returns the known corruptions of this core's shards.
    pub(super) fn report_corruptions(&self) -> Vec<CorruptionReport> {
        let of_shard = |shard: Rc<ShardState>| {
            let corruptions = shard.store().corruptions().into_iter();
            corruptions.map(move |corruption| CorruptionReport { drive: shard.drive.clone(), corruption })
        };
        self.open_shards().into_iter().flat_map(of_shard).collect()
    }

    /// Records request latencies for `duration`, and sends them to `reply`. Ends early if nobody
    /// waits for them any more.
    pub async fn record_latencies(self: Rc<Self>, duration: Duration, mut reply: Responder<CoreLatencies>) {
        let end = race(self.env.sleep(duration.as_nanos() as u64), reply.sender.closed());
        let latencies = self.counters.latencies.record_until(end).await;
        reply.send(latencies);
    }

    /// Returns the drives that are up, but that this core's gateway or shards cannot reach.
    pub(crate) fn unreachable_drives(&self) -> BTreeSet<DriveId> {
        let shards = self.open_shards();
        let of_shards = shards.iter().flat_map(|shard| shard.router.pg_client().unreachable_drives());
        of_shards.chain(self.gateway.unreachable_drives()).collect()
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
            traffic: counters.traffic.report(),
            unrouted: counters.unrouted.get(),
            in_flight: counters.in_flight.get(),
            connections: u64::from(self.shared.connections.of(runtime.id())),
            accepted: counters.accepted.get(),
            refused: counters.refused.get(),
            evicted: self.shares.evicted.get(),
            handshakes_failed: counters.handshakes_failed.get(),
            anonymous_throttled: counters.anonymous_throttled.get(),
            cache: self.cache.borrow().stats(),
            cache_bytes_max: self.cache.borrow().bytes_max(),
            hedged_reads: self.gateway.hedged_reads(),
            calls: self.gateway.call_counts().into(),
            bucket_changes: counters.bucket_changes.get(),
            events: self.events.counts(),
            lifecycle: std::array::from_fn(|action| counters.lifecycle[action].get()),
            runtime: runtime.stats(),
            shards: self.open_shards().iter().map(|shard| shard.report()).collect(),
            rings: self.gateway.ring_stats(self.open_shards().iter().map(|shard| &shard.router)),
            unreachable_drives: self.unreachable_drives(),
            outbox: self.report_outbox(),
            uring: !matches!(runtime.backend(), stria_runtime::ActiveBackend::Epoll),
        }
    }
}

impl ShardState {
    fn report(&self) -> ShardReport {
        let io = self.router.engine().volumes().disks().map(|(volume, disk)| (volume.0, disk.io_stats()));
        let lag_by_drive = self.router.cluster().map(Cluster::lag_by_drive).unwrap_or_default();
        ShardReport {
            core: self.core.env.core().0,
            drive: self.drive.clone(),
            pg_count: self.shared.pg_count,
            store: self.store().stats(),
            space: self.store().space_usage(),
            is_index_full: self.router.engine().is_index_full(),
            lag: self.router.cluster().map(Cluster::lag).unwrap_or_default(),
            lag_by_drive: lag_by_drive.into_iter().map(|(drive, records)| (drive.0, records)).collect(),
            replica_reads: self.router.cluster().map_or(0, Cluster::replica_reads),
            replica_requests: self.router.cluster().map_or(0, Cluster::requests_received),
            repairs: self.router.cluster().map(Cluster::repair_stats).unwrap_or_default(),
            volumes: self.store().volume_usage(),
            io: io.filter(|(_, stats)| is_used(stats)).collect(),
        }
    }
}

fn is_used(stats: &IoStats) -> bool {
    stats.in_flight > 0 || stats.latencies.iter().any(|latencies| latencies.count() > 0)
}
