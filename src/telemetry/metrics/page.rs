//! The page `/metrics`: what the cores count, in the text format of Prometheus.
//!
//! Invariant: names follow the conventions of Prometheus: base units, and `_total` for what only grows. Runs on the control
//! thread.

use std::{collections::BTreeMap, fmt::Write};

use stria_engine::{calls::CallKind, events::EventKind};
use stria_store::CorruptionKind;

use super::{CoreReport, Histogram, OperationCount, Phases, VolumeSpace, volume_spaces};
use crate::{host::phases::Phase, server::lifecycle::LifecycleAction};

/// One metric: its name, help text and kind, and the function that takes its value from a core's report.
type Metric = (&'static str, &'static str, &'static str, fn(&CoreReport) -> f64);

const METRICS: &[Metric] = &[
    ("stria_requests_under_way", "Requests being served.", "gauge", |r| r.in_flight as f64),
    ("stria_connections", "Connections open.", "gauge", |r| r.connections as f64),
    ("stria_connections_accepted_total", "Connections accepted.", "counter", |r| r.accepted as f64),
    ("stria_connections_refused_total", "Connections closed at the limit.", "counter", |r| r.refused as f64),
    (
        "stria_connections_gave_way_total",
        "Connections cut off because others needed what they held.",
        "counter",
        |r| r.evicted as f64,
    ),
    ("stria_tls_handshakes_failed_total", "Connections whose TLS handshake failed.", "counter", |r| {
        r.handshakes_failed as f64
    }),
    ("stria_requests_unrouted_total", "Requests that were no operation.", "counter", |r| r.unrouted as f64),
    (
        "stria_bucket_changes_total",
        "Changes of buckets and their configurations that were asked for.",
        "counter",
        |r| r.bucket_changes as f64,
    ),
    ("stria_cache_bytes", "Bytes of cached bodies.", "gauge", |r| r.cache.0 as f64),
    ("stria_cache_hits_total", "Bodies found in the cache.", "counter", |r| r.cache.1 as f64),
    ("stria_cache_misses_total", "Bodies not found in the cache.", "counter", |r| r.cache.2 as f64),
    ("stria_io_uring", "1 when I/O goes through io_uring, 0 for epoll.", "gauge", |r| {
        f64::from(u8::from(r.uring))
    }),
    ("stria_loop_turns_total", "Turns of the core's loop.", "counter", |r| r.runtime.turns as f64),
    ("stria_enters_total", "System calls that submit and wait.", "counter", |r| r.runtime.enters as f64),
    ("stria_completions_total", "Completions reaped.", "counter", |r| r.runtime.completions as f64),
    ("stria_cq_overflows_total", "Completion queue overflows.", "counter", |r| r.runtime.cq_overflows as f64),
    ("stria_stalls_total", "Task polls above 100 us.", "counter", |r| r.runtime.stalls as f64),
    ("stria_receive_starved_total", "Receives that waited for a buffer.", "counter", |r| {
        r.runtime.recv_starved as f64
    }),
    ("stria_buffers_used_bytes", "I/O buffers handed out.", "gauge", |r| r.runtime.slab_used_bytes as f64),
    ("stria_buffers_refused_total", "Buffers the budget refused.", "counter", |r| {
        r.runtime.slab_refused as f64
    }),
    (
        "stria_placement_groups_copying",
        "Placement groups of which this node lacks rows, and copies them from other nodes.",
        "gauge",
        |r| r.lag.backfilling_pgs as f64,
    ),
    (
        "stria_replication_lag_records",
        "Records that other nodes lack of the placement groups whose primary this one is.",
        "gauge",
        |r| r.lag.records as f64,
    ),
    (
        "stria_replication_record_bytes",
        "Memory of records: the newest ones, for nodes that lack them, and those that wait for drives or other nodes.",
        "gauge",
        |r| r.lag.log_bytes as f64,
    ),
    ("stria_rows", "Rows of the index.", "gauge", |r| r.store.rows as f64),
    ("stria_index_bytes", "Memory of the index.", "gauge", |r| r.store.index_bytes as f64),
    ("stria_rows_in_memory", "Rows of the index in memory.", "gauge", |r| {
        r.store.paged.rows_in_memory as f64
    }),
    ("stria_pgs_paged", "Placement groups whose rows are left to their runs.", "gauge", |r| {
        r.store.paged.pgs as f64
    }),
    ("stria_index_cache_bytes", "Blocks of runs in memory.", "gauge", |r| r.store.paged.cache_bytes as f64),
    ("stria_index_block_reads_total", "Blocks of runs read.", "counter", |r| {
        r.store.paged.block_reads as f64
    }),
    ("stria_index_block_hits_total", "Blocks of runs found in memory.", "counter", |r| {
        r.store.paged.cache_hits as f64
    }),
    ("stria_index_filter_denials_total", "Runs passed over by their filter.", "counter", |r| {
        r.store.paged.filter_negatives as f64
    }),
    ("stria_index_filter_misses_total", "Blocks looked at in vain.", "counter", |r| {
        r.store.paged.filter_false_positives as f64
    }),
    ("stria_log_frames_total", "Log frames written.", "counter", |r| r.store.frames as f64),
    ("stria_log_bytes_total", "Log bytes written.", "counter", |r| r.store.log_bytes_written as f64),
    (
        "stria_log_flush_seconds",
        "Time until a log frame is on stable media, now; 0 without any.",
        "gauge",
        |r| r.store.flush_ns as f64 / 1e9,
    ),
    ("stria_log_unflushed_bytes", "Log bytes not on stable media yet, with a relaxed sync.", "gauge", |r| {
        r.store.unflushed_log_bytes as f64
    }),
    ("stria_log_segments", "Log segments in use.", "gauge", |r| r.store.log_segments as f64),
    ("stria_log_live_bytes", "Log bytes that make visible rows.", "gauge", |r| r.store.live_log_bytes as f64),
    ("stria_log_moves_total", "Times the log left a segment because a write failed.", "counter", |r| {
        r.store.log_moves as f64
    }),
    ("stria_write_errors_total", "Writes to volumes that failed.", "counter", |r| {
        r.store.write_errors as f64
    }),
    ("stria_withheld_bytes", "Space not used before a restart because a write in it failed.", "gauge", |r| {
        r.store.unusable_bytes as f64
    }),
    ("stria_log_segments_cleaned_total", "Log segments cleaned.", "counter", |r| {
        r.store.compacted_segments as f64
    }),
    ("stria_log_relocated_bytes_total", "Log bytes rewritten by cleaning.", "counter", |r| {
        r.store.relocated_bytes as f64
    }),
    ("stria_moved_body_bytes_total", "Body bytes moved so that whole segments came free.", "counter", |r| {
        r.store.moved_bytes as f64
    }),
    ("stria_upkeep_busy_seconds_total", "Time spent in cleaning and checkpoints.", "counter", |r| {
        r.store.maintenance.busy_ns as f64 / 1e9
    }),
    ("stria_upkeep_rested_seconds_total", "Time they rested to keep to upkeep-share.", "counter", |r| {
        r.store.maintenance.throttled_ns as f64 / 1e9
    }),
    ("stria_volume_full", "Volumes that take no new data for want of room.", "gauge", |r| {
        r.store.full_volumes as f64
    }),
    ("stria_pgs_needing_repair", "Placement groups that are read-only.", "gauge", |r| {
        r.store.needs_repair as f64
    }),
    ("stria_checkpoints_total", "Checkpoints written.", "counter", |r| r.store.checkpoints.count as f64),
    ("stria_checkpoints_failed_total", "Checkpoints given up, for want of room mostly.", "counter", |r| {
        r.store.checkpoints.failed as f64
    }),
    ("stria_checkpoint_seconds", "Duration of the last checkpoint.", "gauge", |r| {
        r.store.checkpoints.last_ns as f64 / 1e9
    }),
    ("stria_checkpoint_bytes_total", "Bytes of runs and manifests written.", "counter", |r| {
        r.store.checkpoints.bytes_written as f64
    }),
    ("stria_runs", "Runs of the index.", "gauge", |r| r.store.checkpoints.runs as f64),
    ("stria_run_bytes", "Bytes of runs and manifests in use.", "gauge", |r| {
        r.store.checkpoints.run_bytes as f64
    }),
    ("stria_replay_bytes", "Bytes of log a restart would replay.", "gauge", |r| {
        r.store.checkpoints.log_bytes as f64
    }),
    ("stria_replay_age_seconds", "Age of the place in the log where replay would begin.", "gauge", |r| {
        r.store.checkpoints.position_age_ns as f64 / 1e9
    }),
    ("stria_starting", "1 while the core still reads its index and writes wait.", "gauge", |r| {
        f64::from(u8::from(r.store.is_starting))
    }),
    (
        "stria_volume_missing",
        "1 when the volume of the core's rows was missing at the start.",
        "gauge",
        |r| f64::from(u8::from(r.store.absent)),
    ),
    ("stria_scrub_bytes_total", "Bytes read back and verified by scrubbing.", "counter", |r| {
        r.store.scrub.bytes as f64
    }),
    ("stria_scrub_read_back_total", "Acknowledged writes read back from the drive.", "counter", |r| {
        r.store.scrub.read_back as f64
    }),
    ("stria_scrub_deep_passes_total", "Deep passes ended.", "counter", |r| r.store.scrub.deep_passes as f64),
    ("stria_scrub_light_passes_total", "Light passes ended.", "counter", |r| {
        r.store.scrub.shallow_passes as f64
    }),
    (
        "stria_scrub_deep_done_timestamp_seconds",
        "When the last deep pass ended, since 1970; 0 never.",
        "gauge",
        |r| r.store.scrub.mark.deep_done_ms as f64 / 1e3,
    ),
    (
        "stria_scrub_light_done_timestamp_seconds",
        "When the last light pass ended, since 1970; 0 never.",
        "gauge",
        |r| r.store.scrub.mark.shallow_done_ms as f64 / 1e3,
    ),
    ("stria_scrub_position", "How far the deep pass is: 0 log, 1 runs, 2 to 3 bodies.", "gauge", |r| {
        r.store.scrub.position(r.pg_count)
    }),
    (
        "stria_damage",
        "Things that do not verify and could not be repaired, as far as is known.",
        "gauge",
        |r| r.store.scrub.open as f64,
    ),
    ("stria_log_failed", "1 when the core's log failed.", "gauge", |r| f64::from(u8::from(r.store.failed))),
];

/// Begins a metric: its help text and kind.
pub(super) fn begin(out: &mut String, name: &str, help: &str, kind: &str) {
    let _ = writeln!(out, "# HELP {name} {help}\n# TYPE {name} {kind}");
}

/// Writes a metric that has one number for each kind (such as each kind of change), for every core.
fn by_kind<const N: usize>(
    out: &mut String,
    reports: &[CoreReport],
    (name, help): (&str, &str),
    kinds: [&str; N],
    counts: fn(&CoreReport) -> [u64; N],
) {
    begin(out, name, help, "counter");
    for report in reports {
        for (kind, count) in kinds.iter().zip(counts(report)) {
            let _ = writeln!(out, "{name}{{core=\"{}\",kind=\"{kind}\"}} {count}", report.core);
        }
    }
}

/// Writes the series of one histogram; `label` is its one label, with value.
fn histogram(out: &mut String, name: &str, label: &str, times: &Histogram) {
    for (bound, count) in times.up_to_bounds() {
        let _ = writeln!(out, "{name}_bucket{{{label},le=\"{bound}\"}} {count}");
    }
    let _ = writeln!(out, "{name}_sum{{{label}}} {}", times.sum_seconds());
    let _ = writeln!(out, "{name}_count{{{label}}} {}", times.count());
}

/// The reports of all cores in the text format of Prometheus.
#[must_use]
pub fn prometheus(reports: &[CoreReport]) -> String {
    let mut out = String::new();
    for (name, help, kind, value) in METRICS {
        begin(&mut out, name, help, kind);
        for report in reports {
            let _ = writeln!(out, "{name}{{core=\"{}\"}} {}", report.core, value(report));
        }
    }
    let damage = CorruptionKind::ALL.map(CorruptionKind::name);
    let found = ("stria_damage_found_total", "Damage found by scrubbing.");
    by_kind(&mut out, reports, found, damage, |r| r.store.scrub.found);
    let repaired = ("stria_damage_repaired_total", "Damage repaired by scrubbing.");
    by_kind(&mut out, reports, repaired, damage, |r| r.store.scrub.repaired);
    let calls = ("stria_calls_total", "Calls to the engines, by kind: what requests made of the storage.");
    by_kind(&mut out, reports, calls, CallKind::NAMES, |r| r.calls);
    let events = ("stria_events_total", "Committed changes by kind.");
    by_kind(&mut out, reports, events, EventKind::ALL.map(EventKind::name), |r| r.events);
    let lifecycle = ("stria_lifecycle_total", "What lifecycle rules removed or moved, by kind.");
    by_kind(&mut out, reports, lifecycle, LifecycleAction::ALL.map(LifecycleAction::name), |r| r.lifecycle);
    volumes(&mut out, reports);
    outcomes(&mut out, reports);
    requests(&mut out, reports);
    out
}

fn volumes(out: &mut String, reports: &[CoreReport]) {
    let metrics: [(_, _, fn(&VolumeSpace) -> u64); 2] = [
        (
            "stria_volume_bytes",
            "Size of the volume, with its share of what files on the same file system can still grow by.",
            |room| room.bytes,
        ),
        ("stria_volume_free_bytes", "Bytes of it that are free.", |room| room.free_bytes),
    ];
    let volume_spaces = volume_spaces(reports);
    for (name, help, value) in metrics {
        begin(out, name, help, "gauge");
        for room in &volume_spaces {
            let (core, number) = (room.core, room.volume);
            let _ = writeln!(out, "{name}{{core=\"{core}\",volume=\"{number}\"}} {}", value(room));
        }
    }
}

/// Writes how many requests each core answered, by operation and outcome.
fn outcomes(out: &mut String, reports: &[CoreReport]) {
    let name = "stria_requests_total";
    begin(out, name, "Requests by operation and outcome.", "counter");
    for report in reports {
        for (operation, count) in &report.operations {
            let outcomes = [
                ("ok", count.ok),
                ("client_error", count.client_errors),
                ("slow_down", count.slowed),
                ("server_error", count.server_errors),
                ("client_gone", count.gone),
            ];
            for (outcome, n) in outcomes {
                let _ = writeln!(
                    out,
                    "{name}{{core=\"{}\",operation=\"{operation}\",outcome=\"{outcome}\"}} {n}",
                    report.core
                );
            }
        }
    }
}

/// Writes bytes and times of requests. The cores are added up, because a histogram of each would make a long page.
fn requests(out: &mut String, reports: &[CoreReport]) {
    let mut operations = BTreeMap::<&str, OperationCount>::new();
    let mut phases = Phases::default();
    for report in reports {
        report.operations.iter().for_each(|(name, count)| operations.entry(name).or_default().add(count));
        phases.iter_mut().zip(&report.phases).for_each(|(sum, times)| sum.add(times));
    }
    let bytes: [(_, _, fn(&OperationCount) -> u64); 2] = [
        ("stria_received_bytes_total", "Bytes of requests, heads included.", |count| count.received_bytes),
        ("stria_sent_bytes_total", "Bytes of answers, heads included.", |count| count.sent_bytes),
    ];
    for (name, help, value) in bytes {
        begin(out, name, help, "counter");
        for (operation, count) in &operations {
            let _ = writeln!(out, "{name}{{operation=\"{operation}\"}} {}", value(count));
        }
    }
    let times: [(_, _, fn(&OperationCount) -> &Histogram); 2] = [
        (
            "stria_request_duration_seconds",
            "Time from the first byte of a request to the last of its answer.",
            |count| &count.durations,
        ),
        (
            "stria_request_first_byte_seconds",
            "Time from the first byte of a request to the first of its answer.",
            |count| &count.first_bytes,
        ),
    ];
    for (name, help, value) in times {
        begin(out, name, help, "histogram");
        for (operation, count) in &operations {
            histogram(out, name, &format!("operation=\"{operation}\""), value(count));
        }
    }
    let name = "stria_request_phase_seconds";
    begin(out, name, "Time of each phase, of the requests that had it.", "histogram");
    for (phase, times) in Phase::ALL.iter().zip(&phases) {
        histogram(out, name, &format!("phase=\"{}\"", phase.name()), times);
    }
    let name = "stria_operation_phase_seconds_total";
    begin(out, name, "Time of requests by operation and phase, summed.", "counter");
    for (operation, count) in &operations {
        for (phase, ns) in Phase::ALL.iter().zip(count.phase_ns) {
            let (phase, seconds) = (phase.name(), ns as f64 / 1e9);
            let _ = writeln!(out, "{name}{{operation=\"{operation}\",phase=\"{phase}\"}} {seconds}");
        }
    }
}
