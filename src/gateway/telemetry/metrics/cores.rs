//! The metrics that come from the cores' reports.
//!
//! Names follow the Prometheus conventions: base units, and `_total` for counters. Runs on the
//! control thread.

use std::collections::BTreeMap;

use stria_engine::{calls::CallKind, events::EventKind};
use stria_linux::phases::Phase;

use super::{
    CoreReport, OUTCOMES, OperationCount, Phases,
    exposition::{
        Exposition, Family,
        MetricType::{self, Counter, Gauge},
        Value,
    },
};
use stria_services::lifecycle::LifecycleAction;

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
    (
        "stria_anonymous_requests_throttled_total",
        "Requests without valid credentials that exceeded the rate limit of their address.",
        Counter,
        |r| r.anonymous_throttled as f64,
    ),
    ("stria_requests_unrouted_total", "Requests that matched no S3 operation.", Counter, |r| {
        r.unrouted as f64
    }),
    (
        "stria_bucket_changes_total",
        "Requested changes to buckets, their configurations and accounts.",
        Counter,
        |r| r.bucket_changes as f64,
    ),
    ("stria_unreachable_drives", "Drives that are up, but that the core cannot reach.", Gauge, |r| {
        r.unreachable_drives.len() as f64
    }),
    ("stria_cache_bytes", "Size of the object data cache.", Gauge, |r| r.cache.0 as f64),
    (
        "stria_cache_limit_bytes",
        "Current limit of the object data cache, including unused index memory.",
        Gauge,
        |r| r.cache_bytes_max as f64,
    ),
    ("stria_cache_hits_total", "Object data cache hits.", Counter, |r| r.cache.1 as f64),
    ("stria_cache_misses_total", "Object data cache misses.", Counter, |r| r.cache.2 as f64),
    (
        "stria_erasure_hedged_reads_total",
        "Extra reads of fragments or replicas that were sent because others were late.",
        Counter,
        |r| r.hedged_reads as f64,
    ),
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
    let calls = out.counter("stria_calls_total", "Calls to the storage engine, by kind.");
    by_kind(calls, reports, CallKind::NAMES, |r| r.calls.clone());
    let events = out.counter("stria_events_total", "Committed changes to objects, by kind.");
    by_kind(events, reports, EventKind::ALL.map(EventKind::name), |r| r.events);
    let lifecycle = out.counter("stria_lifecycle_total", "Actions taken by lifecycle rules, by kind.");
    by_kind(lifecycle, reports, LifecycleAction::ALL.map(LifecycleAction::name), |r| r.lifecycle);
    outcomes(out, reports);
    requests(out, reports);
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
