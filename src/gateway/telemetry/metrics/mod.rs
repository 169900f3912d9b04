//! Per-core counters, and their exposition as Prometheus metrics.
//!
//! Counters are plain cells that only their own core writes. The control thread receives copies by
//! message. There are deliberately no counters per key or per client.

mod cluster;
mod cores;
pub mod exposition;
mod host;
pub mod outbox;
mod process;
mod queues;
mod shards;
mod traffic;
pub mod usage;

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

pub use stria_api::{
    histogram::Histogram,
    top::{OperationCount, Phases},
};
use stria_engine::{BucketUsage, events::EventKind};
use stria_linux::{io_queue::IoStats, phases::Timing};
use stria_meta::Snapshot;
use stria_pg::{RepairStats, ReplicationLag, RingStats};
use stria_placement::DriveId;
use stria_runtime::CoreStats;
use stria_s3::Op;
use stria_services::lifecycle::{ActionCounts, LifecycleAction};
use stria_store::{Corruption, StoreStats, VolumeUsage};

pub use self::{
    cluster::cluster,
    cores::cores,
    exposition::Exposition,
    host::host,
    process::{buckets, process},
    queues::{queues, ring_depths, volume_io},
    shards::storage,
    traffic::{BucketTraffic, TrafficCounters, traffic},
    usage::{VolumeSpace, bucket_sums, volume_spaces},
};
use crate::telemetry::LocalDriveName;
use crate::telemetry::{hot_keys::HotSpots, latency::LatencyRecorder};

/// The status recorded when the client disconnects before the response, as in nginx.
pub const STATUS_CLIENT_CLOSED: u16 = 499;

/// The outcome of a finished request.
#[derive(Clone, Copy, Debug)]
pub struct Served {
    /// HTTP status of the response, or [`STATUS_CLIENT_CLOSED`].
    pub status: u16,
    /// Time from the first byte of the head to the end of the response, by phase.
    pub timing: Timing,
    /// Time from the first byte of the head until the response began to be sent, in nanoseconds;
    /// `None` without a response.
    pub first_byte_ns: Option<u64>,
    /// Number of bytes received: the head, and the body as it was framed.
    pub received_bytes: u64,
    /// Number of bytes sent, the head of the response included.
    pub sent_bytes: u64,
}

/// The values of the label `outcome`.
const OUTCOMES: [&str; 5] = ["ok", "client_error", "slow_down", "server_error", "client_gone"];

impl Served {
    /// The index of the request's outcome in [`OUTCOMES`].
    fn outcome(&self) -> usize {
        match self.status {
            0..400 => 0,
            STATUS_CLIENT_CLOSED => 4,
            400..500 => 1,
            503 | 507 => 2,
            _ => 3,
        }
    }
}

/// Counters of a core's S3 traffic.
#[derive(Default)]
pub struct Counters {
    pub(crate) by_operation: RefCell<BTreeMap<Op, OperationCount>>,
    /// How long the phases of requests took, in the order of [`Phase::ALL`].
    pub(crate) phases: RefCell<Phases>,
    /// The busiest keys, PGs and tenants; tracked only while `stria top` is running.
    pub hot_spots: HotSpots,
    /// Precise latency histograms; recorded only during a request for `/debug/latency`.
    pub latencies: LatencyRecorder,
    /// The requests to each bucket; counted only with `--bucket-metrics`.
    pub traffic: TrafficCounters,
    /// Number of requests that named no S3 operation.
    pub unrouted: Cell<u64>,
    /// Number of requests that are being served.
    pub in_flight: Cell<u64>,
    /// Number of connections accepted since the start.
    pub accepted: Cell<u64>,
    /// Number of connections refused at the limit of connections.
    pub refused: Cell<u64>,
    /// Number of connections whose TLS handshake failed.
    pub handshakes_failed: Cell<u64>,
    /// Number of requests that the rate limit for anonymous clients has refused.
    pub anonymous_throttled: Cell<u64>,
    /// Number of changes of buckets and their configurations that requests requested.
    pub bucket_changes: Cell<u64>,
    /// How often lifecycle rules expired, deleted, aborted or moved something, in the order of
    /// [`LifecycleAction::ALL`].
    pub lifecycle: [Cell<u64>; LifecycleAction::ALL.len()],
}

/// Counts one request as being served until this value is dropped.
pub struct InFlight<'c>(&'c Cell<u64>);

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

impl Counters {
    /// Counts a request that begins to be served.
    pub fn begin(&self) -> InFlight<'_> {
        self.in_flight.set(self.in_flight.get() + 1);
        InFlight(&self.in_flight)
    }

    /// Counts one request that is over; `operation` is `None` when the request named no S3
    /// operation.
    pub fn served(&self, operation: Option<Op>, served: &Served) {
        let Some(operation) = operation else {
            self.unrouted.set(self.unrouted.get() + 1);
            return;
        };
        self.latencies.record(operation, &served.timing);
        let mut all = self.by_operation.borrow_mut();
        let count = all.entry(operation).or_default();
        let OperationCount { ok, client_errors, slowed, server_errors, gone, .. } = count;
        *[ok, client_errors, slowed, server_errors, gone][served.outcome()] += 1;
        count.received_bytes += served.received_bytes;
        count.sent_bytes += served.sent_bytes;
        count.durations.record(served.timing.total_ns());
        served.first_byte_ns.iter().for_each(|ns| count.first_bytes.record(*ns));
        let mut phases = self.phases.borrow_mut();
        for (phase, ns) in served.timing.ns.into_iter().enumerate().filter(|(_, ns)| *ns > 0) {
            count.phase_ns[phase] += ns;
            phases[phase].record(ns);
        }
    }
}

/// A snapshot of one core's counters.
#[derive(Clone, Debug, Default)]
pub struct CoreReport {
    /// Id of the core whose counters these are.
    pub core: u16,
    /// Names of the operations, and the outcomes of their requests.
    pub operations: Vec<(&'static str, OperationCount)>,
    /// How long the phases of requests took.
    pub phases: Phases,
    /// The requests to each bucket.
    pub traffic: BTreeMap<String, BucketTraffic>,
    /// Number of requests that named no S3 operation.
    pub unrouted: u64,
    /// Number of requests that are being served.
    pub in_flight: u64,
    /// Number of open connections.
    pub connections: u64,
    /// Number of connections accepted since the start.
    pub accepted: u64,
    /// Number of connections refused at the limit of connections.
    pub refused: u64,
    /// Number of connections evicted to free memory or connection slots.
    pub evicted: u64,
    /// Number of connections whose TLS handshake failed.
    pub handshakes_failed: u64,
    /// Number of requests that the rate limit for anonymous clients has refused.
    pub anonymous_throttled: u64,
    /// Body cache statistics: bytes in use, hits and misses.
    pub cache: (usize, u64, u64),
    /// The current limit of the core's partition of the body cache, in bytes.
    pub cache_bytes_max: usize,
    /// The number of fragments that were read because others were late.
    pub hedged_reads: u64,
    /// How many calls of each kind the core made to the engines of all shards, in the order of
    /// [`stria_engine::calls::CallKind::NAMES`].
    pub calls: Vec<u64>,
    /// Number of changes of buckets and their configurations that requests requested.
    pub bucket_changes: u64,
    /// How many changes of each kind the core committed, in the order of [`EventKind::ALL`].
    pub events: [u64; EventKind::ALL.len()],
    /// How often lifecycle rules expired, deleted, aborted or moved something, in the order of
    /// [`LifecycleAction::ALL`].
    pub lifecycle: ActionCounts,
    /// Counters of the core's reactor (its event loop).
    pub runtime: CoreStats,
    /// The core's open shards.
    pub shards: Vec<ShardReport>,
    /// The rings from the core to all cores.
    pub rings: RingStats,
    /// The drives that are up, but that the core cannot reach.
    pub unreachable_drives: BTreeSet<DriveId>,
    /// The queues, remotes and sites as the core sees them.
    pub outbox: outbox::OutboxReport,
    /// Whether I/O goes through io_uring.
    pub uring: bool,
}

/// A snapshot of one shard's counters.
#[derive(Clone, Debug, Default)]
pub struct ShardReport {
    /// Id of the core on which the shard runs.
    pub core: u16,
    /// The shard's drive.
    pub drive: Arc<LocalDriveName>,
    /// Counters and sizes of the shard's store.
    pub store: StoreStats,
    /// The shard's part of the space of its drive.
    pub space: stria_base::SpaceUsage,
    /// Whether writes that add rows are refused for lack of memory.
    pub is_index_full: bool,
    /// Replication lag in the shard's PGs.
    pub lag: ReplicationLag,
    /// The records that each other drive lacks, by drive id.
    pub lag_by_drive: Vec<(u16, u64)>,
    /// The reads that the shard has served as a replica.
    pub replica_reads: u64,
    /// The requests received from gateways and other shards, except lease renewals.
    pub replica_requests: u64,
    /// The repairs from other replicas.
    pub repairs: RepairStats,
    /// How full each volume of the shard is.
    pub volumes: Vec<VolumeUsage>,
    /// The shard's I/O to each volume that it has used.
    pub io: Vec<(u16, IoStats)>,
    /// Number of placement groups of the store.
    pub pg_count: u16,
}

/// Returns the reports of all shards.
pub fn shards(reports: &[CoreReport]) -> impl Iterator<Item = &ShardReport> + Clone {
    reports.iter().flat_map(|report| &report.shards)
}

/// A corruption that a shard has found.
#[derive(Clone, Debug)]
pub struct CorruptionReport {
    /// The shard's drive.
    pub drive: Arc<LocalDriveName>,
    /// The corruption.
    pub corruption: Corruption,
}

/// The usage of all buckets on one core.
#[derive(Clone, Debug)]
pub struct BucketsReport {
    /// The core's metadata snapshot, for bucket names.
    pub snapshot: Arc<Snapshot>,
    /// The usage of each bucket that has rows, as entries that must be summed.
    pub used: Vec<BucketUsage>,
}
