//! The metrics that come from the cores' reports.
//!
//! Names follow the Prometheus conventions: base units, and `_total` for counters. Runs on the
//! control thread.

use std::collections::BTreeMap;

use stria_engine::{calls::CallKind, events::EventKind};
use stria_host::phases::Phase;
use stria_store::CorruptionKind;

use super::{
    CoreReport, OUTCOMES, OperationCount, Phases, VolumeSpace,
    exposition::{
        Exposition, Family,
        MetricType::{self, Counter, Gauge},
        Value,
    },
    volume_spaces,
};
use crate::telemetry::metrics::lifecycle::LifecycleAction;

/// A per-core metric: its name, help text and type, and the function that reads it from a report.
type Metric = (&'static str, &'static str, MetricType, fn(&CoreReport) -> f64);

const METRICS: &[Metric] = &[
    ("stria_requests_in_flight", "Requests in flight.", Gauge, |r| r.in_flight as f64),
    ("stria_connections", "Open client connections.", Gauge, |r| r.connections as f64),
    ("stria_connections_accepted_total", "Client connections accepted.", Counter, |r| r.accepted as f64),
    (
        "stria_connections_refused_total",
        "Client connections rejected at the connection limit.",
        Counter,
        |r| r.refused as f64,
    ),
    (
        "stria_connections_evicted_total",
        "Idle or stalled connections closed to free memory or connection slots.",
        Counter,
        |r| r.evicted as f64,
    ),
    ("stria_tls_handshakes_failed_total", "Connections whose TLS handshake failed.", Counter, |r| {
        r.handshakes_failed as f64
    }),
    ("stria_requests_unrouted_total", "Requests that matched no S3 operation.", Counter, |r| {
        r.unrouted as f64
    }),
    (
        "stria_bucket_changes_total",
        "Requested changes to buckets, their configurations and accounts.",
        Counter,
        |r| r.bucket_changes as f64,
    ),
    ("stria_cache_bytes", "Size of the object data cache.", Gauge, |r| r.cache.0 as f64),
    ("stria_cache_hits_total", "Object data cache hits.", Counter, |r| r.cache.1 as f64),
    ("stria_cache_misses_total", "Object data cache misses.", Counter, |r| r.cache.2 as f64),
    ("stria_io_uring", "1 if the core uses io_uring, 0 if it uses epoll.", Gauge, |r| {
        f64::from(u8::from(r.uring))
    }),
    ("stria_loop_turns_total", "Event loop iterations.", Counter, |r| r.runtime.turns as f64),
    (
        "stria_reactor_syscalls_total",
        "System calls with which the event loop submits I/O or waits for it.",
        Counter,
        |r| r.runtime.enters as f64,
    ),
    ("stria_completions_total", "I/O completions processed.", Counter, |r| r.runtime.completions as f64),
    ("stria_cq_overflows_total", "io_uring completion queue overflows.", Counter, |r| {
        r.runtime.cq_overflows as f64
    }),
    (
        "stria_stalls_total",
        "Task polls that blocked the event loop for more than 100 microseconds.",
        Counter,
        |r| r.runtime.stalls as f64,
    ),
    ("stria_receive_starved_total", "Socket receives that had to wait for a buffer.", Counter, |r| {
        r.runtime.recv_starved as f64
    }),
    ("stria_buffers_used_bytes", "Size of the I/O buffers in use.", Gauge, |r| {
        r.runtime.slab_used_bytes as f64
    }),
    (
        "stria_buffers_refused_total",
        "I/O buffer allocations that exceeded the memory budget.",
        Counter,
        |r| r.runtime.slab_refused as f64,
    ),
    ("stria_pgs_backfilling", "PGs that this node is backfilling from other nodes.", Gauge, |r| {
        r.lag.backfilling_pgs as f64
    }),
    (
        "stria_replication_lag_records",
        "Log records that replicas are missing, in PGs whose primary is this node.",
        Gauge,
        |r| r.lag.records as f64,
    ),
    (
        "stria_replication_record_bytes",
        "Memory used by recent log records, which are kept for lagging replicas or await a flush or replication.",
        Gauge,
        |r| r.lag.log_bytes as f64,
    ),
    (
        "stria_repair_bodies_total",
        "Corrupt bodies that were replaced with the copy of another replica.",
        Counter,
        |r| r.repairs.bodies_repaired as f64,
    ),
    (
        "stria_repair_body_bytes_total",
        "Length of the bodies that were replaced with the copy of another replica.",
        Counter,
        |r| r.repairs.body_bytes_repaired as f64,
    ),
    ("stria_repair_body_failures_total", "Failed attempts to repair a corrupt body.", Counter, |r| {
        r.repairs.body_repair_failures as f64
    }),
    (
        "stria_repair_damaged_pgs_total",
        "Replicas that were backfilled because their WAL or index was corrupt.",
        Counter,
        |r| r.repairs.damaged_pgs_repaired as f64,
    ),
    (
        "stria_anti_entropy_comparisons_total",
        "Completed comparisons of the replicas of a PG whose primary is this node.",
        Counter,
        |r| r.repairs.comparisons as f64,
    ),
    (
        "stria_anti_entropy_differing_rows_total",
        "Rows in which comparisons found the replicas to differ.",
        Counter,
        |r| r.repairs.rows_differing as f64,
    ),
    (
        "stria_anti_entropy_resyncs_total",
        "Replicas on this node that were backfilled because they differed from the majority.",
        Counter,
        |r| r.repairs.resyncs as f64,
    ),
    (
        "stria_anti_entropy_inconsistent_pgs",
        "PGs whose replicas differ and cannot be repaired automatically.",
        Gauge,
        |r| r.repairs.inconsistent_pgs as f64,
    ),
    (
        "stria_replica_reads_total",
        "Reads at the consistency level one that were served without the primary.",
        Counter,
        |r| r.replica_reads as f64,
    ),
    ("stria_rows", "Rows in the object index.", Gauge, |r| r.store.rows as f64),
    ("stria_index_bytes", "Memory used by the object index.", Gauge, |r| r.store.index_bytes as f64),
    ("stria_rows_in_memory", "Index rows held in memory.", Gauge, |r| r.store.paged.rows_in_memory as f64),
    ("stria_pgs_paged", "PGs whose index is paged out and read from disk on demand.", Gauge, |r| {
        r.store.paged.pgs as f64
    }),
    ("stria_index_cache_bytes", "Size of the index block cache.", Gauge, |r| {
        r.store.paged.cache_bytes as f64
    }),
    ("stria_index_block_reads_total", "Index blocks read from disk.", Counter, |r| {
        r.store.paged.block_reads as f64
    }),
    ("stria_index_block_hits_total", "Index block cache hits.", Counter, |r| r.store.paged.cache_hits as f64),
    (
        "stria_index_filter_negatives_total",
        "Index lookups in which a filter ruled out a run (a sorted index file) without reading it.",
        Counter,
        |r| r.store.paged.filter_negatives as f64,
    ),
    (
        "stria_index_filter_false_positives_total",
        "Index blocks searched for a key that their filter reported but that was absent.",
        Counter,
        |r| r.store.paged.filter_false_positives as f64,
    ),
    ("stria_log_frames_total", "Write-ahead log frames written.", Counter, |r| r.store.frames as f64),
    ("stria_log_bytes_total", "Bytes written to the write-ahead log.", Counter, |r| {
        r.store.log_bytes_written as f64
    }),
    (
        "stria_log_flush_seconds",
        "Current latency of a write-ahead log flush; 0 if there are none.",
        Gauge,
        |r| r.store.flush_ns as f64 / 1e9,
    ),
    (
        "stria_log_unflushed_bytes",
        "Write-ahead log bytes that are not yet durable, with a sync mode other than always.",
        Gauge,
        |r| r.store.unflushed_log_bytes as f64,
    ),
    ("stria_log_segments", "Write-ahead log segments in use.", Gauge, |r| r.store.log_segments as f64),
    ("stria_log_live_bytes", "Write-ahead log bytes that are still referenced by the index.", Gauge, |r| {
        r.store.live_log_bytes as f64
    }),
    (
        "stria_log_moves_total",
        "Times the write-ahead log switched segments because a write failed.",
        Counter,
        |r| r.store.log_moves as f64,
    ),
    ("stria_write_errors_total", "Failed writes to volumes.", Counter, |r| r.store.write_errors as f64),
    (
        "stria_unusable_bytes",
        "Space that is unusable until a restart because a write to it failed.",
        Gauge,
        |r| r.store.unusable_bytes as f64,
    ),
    ("stria_log_segments_compacted_total", "Write-ahead log segments compacted.", Counter, |r| {
        r.store.compacted_segments as f64
    }),
    ("stria_log_relocated_bytes_total", "Live bytes rewritten by log compaction.", Counter, |r| {
        r.store.relocated_bytes as f64
    }),
    ("stria_moved_body_bytes_total", "Object bytes moved by defragmentation.", Counter, |r| {
        r.store.moved_bytes as f64
    }),
    ("stria_maintenance_busy_seconds_total", "Time spent on log compaction and checkpoints.", Counter, |r| {
        r.store.maintenance.busy_ns as f64 / 1e9
    }),
    (
        "stria_maintenance_throttled_seconds_total",
        "Time that log compaction and checkpoints were paused to honor --maintenance-share.",
        Counter,
        |r| r.store.maintenance.throttled_ns as f64 / 1e9,
    ),
    ("stria_volume_full", "Volumes that are too full to accept new data.", Gauge, |r| {
        r.store.full_volumes as f64
    }),
    ("stria_pgs_needing_repair", "PGs that are read-only until they are repaired.", Gauge, |r| {
        r.store.needs_repair as f64
    }),
    ("stria_checkpoints_total", "Index checkpoints written.", Counter, |r| r.store.checkpoints.count as f64),
    (
        "stria_checkpoints_failed_total",
        "Index checkpoints that failed, usually for lack of space.",
        Counter,
        |r| r.store.checkpoints.failed as f64,
    ),
    ("stria_checkpoint_seconds", "Duration of the last index checkpoint.", Gauge, |r| {
        r.store.checkpoints.last_ns as f64 / 1e9
    }),
    ("stria_checkpoint_bytes_total", "Bytes written by index checkpoints.", Counter, |r| {
        r.store.checkpoints.bytes_written as f64
    }),
    ("stria_runs", "Runs (sorted index files) on disk.", Gauge, |r| r.store.checkpoints.runs as f64),
    ("stria_run_bytes", "Disk space used by index runs and manifests.", Gauge, |r| {
        r.store.checkpoints.run_bytes as f64
    }),
    ("stria_replay_bytes", "Write-ahead log bytes that a restart would replay.", Gauge, |r| {
        r.store.checkpoints.log_bytes as f64
    }),
    ("stria_replay_age_seconds", "Age of the log position from which a restart would replay.", Gauge, |r| {
        r.store.checkpoints.position_age_ns as f64 / 1e9
    }),
    ("stria_starting", "1 while the core is loading its index and writes wait.", Gauge, |r| {
        f64::from(u8::from(r.store.is_starting))
    }),
    ("stria_volume_missing", "1 if the volume with the core's index was missing at startup.", Gauge, |r| {
        f64::from(u8::from(r.store.absent))
    }),
    ("stria_scrub_bytes_total", "Bytes read and verified by scrubbing.", Counter, |r| {
        r.store.scrub.bytes as f64
    }),
    ("stria_scrub_read_back_total", "Acknowledged writes that were read back and verified.", Counter, |r| {
        r.store.scrub.read_back as f64
    }),
    ("stria_scrub_deep_passes_total", "Deep scrubs completed.", Counter, |r| {
        r.store.scrub.deep_passes as f64
    }),
    ("stria_scrub_shallow_passes_total", "Shallow scrubs completed.", Counter, |r| {
        r.store.scrub.shallow_passes as f64
    }),
    (
        "stria_scrub_deep_done_timestamp_seconds",
        "Unix time at which the last deep scrub completed; 0 if none has.",
        Gauge,
        |r| r.store.scrub.mark.deep_done_ms as f64 / 1e3,
    ),
    (
        "stria_scrub_shallow_done_timestamp_seconds",
        "Unix time at which the last shallow scrub completed; 0 if none has.",
        Gauge,
        |r| r.store.scrub.mark.shallow_done_ms as f64 / 1e3,
    ),
    (
        "stria_scrub_position",
        "Progress of the deep scrub: 0 verifying the log, 1 the index, 2 to 3 object data.",
        Gauge,
        |r| r.store.scrub.position(r.pg_count),
    ),
    ("stria_corruptions", "Known corruptions that could not be repaired.", Gauge, |r| {
        r.store.scrub.open as f64
    }),
    ("stria_log_failed", "1 if the core's write-ahead log has failed.", Gauge, |r| {
        f64::from(u8::from(r.store.failed))
    }),
];

/// Adds a counter with one series per core and kind.
fn by_kind<const N: usize, C: IntoIterator<Item = u64>>(
    family: &mut Family,
    reports: &[CoreReport],
    kinds: [&str; N],
    counts: fn(&CoreReport) -> C,
) {
    for report in reports {
        for (kind, count) in kinds.iter().zip(counts(report)) {
            family.add(&[("core", &report.core), ("kind", kind)], count);
        }
    }
}

/// Adds the metrics of all cores.
pub fn cores(out: &mut Exposition, reports: &[CoreReport]) {
    for (name, help, kind, value) in METRICS {
        let family = out.family(name, help, *kind);
        reports.iter().for_each(|report| family.add(&[("core", &report.core)], value(report)));
    }
    let kinds = CorruptionKind::ALL.map(CorruptionKind::name);
    let found = out.counter("stria_corruptions_found_total", "Corruptions found by scrubbing.");
    by_kind(found, reports, kinds, |r| r.store.scrub.found);
    let repaired = out.counter("stria_corruptions_repaired_total", "Corruptions repaired by scrubbing.");
    by_kind(repaired, reports, kinds, |r| r.store.scrub.repaired);
    let calls = out.counter("stria_calls_total", "Calls to the storage engine, by kind.");
    by_kind(calls, reports, CallKind::NAMES, |r| r.calls.clone());
    let events = out.counter("stria_events_total", "Committed changes to objects, by kind.");
    by_kind(events, reports, EventKind::ALL.map(EventKind::name), |r| r.events);
    let lifecycle = out.counter("stria_lifecycle_total", "Actions taken by lifecycle rules, by kind.");
    by_kind(lifecycle, reports, LifecycleAction::ALL.map(LifecycleAction::name), |r| r.lifecycle);
    let lag = out.gauge(
        "stria_replica_lag_records",
        "Log records that a replica on this node is missing, in PGs whose primary is the reporting node.",
    );
    for report in reports {
        for (node, records) in &report.lag_by_node {
            lag.add(&[("core", &report.core), ("node", node)], *records);
        }
    }
    volumes(out, reports);
    outcomes(out, reports);
    requests(out, reports);
}

fn volumes(out: &mut Exposition, reports: &[CoreReport]) {
    let metrics: [(_, _, fn(&VolumeSpace) -> u64); 2] = [
        (
            "stria_volume_bytes",
            "Size of the volume, including its share of the file system's free space.",
            |space| space.bytes,
        ),
        ("stria_volume_free_bytes", "Free space of the volume, including that share.", |space| {
            space.free_bytes
        }),
    ];
    let spaces = volume_spaces(reports);
    for (name, help, value) in metrics {
        let family = out.gauge(name, help);
        for space in &spaces {
            family.add(&[("core", &space.core), ("volume", &space.volume)], value(space));
        }
    }
}

fn outcomes(out: &mut Exposition, reports: &[CoreReport]) {
    let family = out.counter("stria_requests_total", "Requests by operation and outcome.");
    for report in reports {
        for (operation, count) in &report.operations {
            let counts = [count.ok, count.client_errors, count.slowed, count.server_errors, count.gone];
            for (outcome, n) in OUTCOMES.iter().zip(counts) {
                family.add(&[("core", &report.core), ("operation", operation), ("outcome", &outcome)], n);
            }
        }
    }
}

/// Adds request sizes and latencies. They are summed over all cores, because a histogram per core
/// would create too many series.
fn requests(out: &mut Exposition, reports: &[CoreReport]) {
    let mut operations = BTreeMap::<&str, OperationCount>::new();
    let mut phases = Phases::default();
    for report in reports {
        report.operations.iter().for_each(|(name, count)| operations.entry(name).or_default().add(count));
        phases.iter_mut().zip(&report.phases).for_each(|(sum, times)| sum.add(times));
    }
    let metrics: [(_, _, _, fn(&OperationCount) -> Value); 4] = [
        ("stria_received_bytes_total", "Request bytes received, including headers.", Counter, |count| {
            count.received_bytes.into()
        }),
        ("stria_sent_bytes_total", "Response bytes sent, including headers.", Counter, |count| {
            count.sent_bytes.into()
        }),
        (
            "stria_request_duration_seconds",
            "Time from the first byte of a request to the last byte of its response.",
            MetricType::Histogram,
            |count| (&count.durations).into(),
        ),
        (
            "stria_request_first_byte_seconds",
            "Time from the first byte of a request to the first byte of its response.",
            MetricType::Histogram,
            |count| (&count.first_bytes).into(),
        ),
    ];
    for (name, help, kind, value) in metrics {
        let family = out.family(name, help, kind);
        operations
            .iter()
            .for_each(|(operation, count)| family.add(&[("operation", operation)], value(count)));
    }
    let help = "Duration of each request phase, for the requests that went through it.";
    let family = out.family("stria_request_phase_seconds", help, MetricType::Histogram);
    for (phase, times) in Phase::ALL.iter().zip(&phases) {
        family.add(&[("phase", &phase.name())], times);
    }
    let family =
        out.counter("stria_operation_phase_seconds_total", "Total request time by operation and phase.");
    for (operation, count) in &operations {
        for (phase, ns) in Phase::ALL.iter().zip(count.phase_ns) {
            family.add(&[("operation", operation), ("phase", &phase.name())], ns as f64 / 1e9);
        }
    }
}
