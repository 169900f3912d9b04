//! The metrics that come from the shards' reports: storage, replication and scrubbing.
//!
//! The labels `drive` and `core` identify a shard by its drive's path and by the thread on which it
//! runs. `core` is not the shard's number within its drive. Runs on the control thread.

use stria_store::{CorruptionKind, ScrubStats};

use super::{
    CoreReport, ShardReport, VolumeSpace,
    exposition::{
        Exposition,
        MetricType::{self, Counter, Gauge},
    },
    shards, volume_spaces,
};

/// A per-shard metric: its name, help text and type, and the function that reads it from a report.
type Metric = (&'static str, &'static str, MetricType, fn(&ShardReport) -> f64);

const METRICS: &[Metric] = &[
    ("stria_pgs_backfilling", "PGs that this drive is backfilling from other drives.", Gauge, |r| {
        r.lag.backfilling_pgs as f64
    }),
    (
        "stria_backfill_catch_ups_total",
        "Completed backfills of replicas on this drive that compared only the changed keys.",
        Counter,
        |r| r.repairs.catch_ups as f64,
    ),
    (
        "stria_backfill_full_total",
        "Completed backfills of replicas on this drive that compared all keys.",
        Counter,
        |r| r.repairs.full_backfills as f64,
    ),
    (
        "stria_backfill_rows_examined_total",
        "Rows that the backfills of this drive have examined, here and on the other replicas.",
        Counter,
        |r| r.repairs.backfill_rows_examined as f64,
    ),
    (
        "stria_backfill_rows_copied_total",
        "Rows that the backfills of this drive have copied, because they were missing or differed.",
        Counter,
        |r| r.repairs.backfill_rows_copied as f64,
    ),
    (
        "stria_replication_lag_records",
        "Log records of the current epoch that replicas are missing, in PGs whose primary is this drive.",
        Gauge,
        |r| r.lag.records as f64,
    ),
    (
        "stria_replication_record_bytes",
        "Memory used by recent log records and their keys, which are kept for lagging replicas or await a flush or replication.",
        Gauge,
        |r| r.lag.log_bytes as f64,
    ),
    (
        "stria_repair_bodies_total",
        "Corrupt bodies and fragments that were restored from the other copies.",
        Counter,
        |r| r.repairs.bodies_repaired as f64,
    ),
    (
        "stria_repair_body_bytes_total",
        "Length of the bodies and fragments that were restored from the other copies.",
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
        "Completed comparisons of the replicas of a PG whose primary is this drive.",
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
        "Replicas on this drive that were backfilled because they differed from the majority.",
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
    (
        "stria_replica_requests_total",
        "Requests that the shard has received from gateways and other shards, except lease renewals.",
        Counter,
        |r| r.replica_requests as f64,
    ),
    (
        "stria_index_rows_visited_total",
        "Index rows visited by lookups, scans and checkpoints, including tombstones. A seek counts as one.",
        Counter,
        |r| r.store.rows_visited as f64,
    ),
    ("stria_rows", "Rows in the object index.", Gauge, |r| r.store.rows as f64),
    ("stria_index_bytes", "Memory used by the object index.", Gauge, |r| r.store.index_bytes as f64),
    ("stria_index_budget_bytes", "Memory above which the object index is paged.", Gauge, |r| {
        r.store.index_bytes_max as f64
    }),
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
    ("stria_starting", "1 while the shard is loading its index and writes wait.", Gauge, |r| {
        f64::from(u8::from(r.store.is_starting))
    }),
    ("stria_volume_missing", "1 if the volume with the shard's index was missing at startup.", Gauge, |r| {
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
    ("stria_log_failed", "1 if the shard's write-ahead log has failed.", Gauge, |r| {
        f64::from(u8::from(r.store.failed))
    }),
];

/// Adds the metrics of all shards.
pub fn storage(out: &mut Exposition, reports: &[CoreReport]) {
    for (name, help, kind, value) in METRICS {
        let family = out.family(name, help, *kind);
        for shard in shards(reports) {
            family.add_for_drive(&shard.drive, &[("core", &shard.core)], value(shard));
        }
    }
    let lag = out.gauge(
        "stria_replica_lag_records",
        "Log records of the current epoch that the replica is missing, in PGs whose primary is this drive.",
    );
    for shard in shards(reports) {
        for (drive, records) in &shard.lag_by_drive {
            lag.add_for_drive(&shard.drive, &[("core", &shard.core), ("replica_drive_id", drive)], *records);
        }
    }
    corruptions(out, reports);
    volumes(out, reports);
}

fn corruptions(out: &mut Exposition, reports: &[CoreReport]) {
    let counters: [(_, _, fn(&ScrubStats) -> &[u64]); 2] = [
        ("stria_corruptions_found_total", "Corruptions found by scrubbing.", |scrub| &scrub.found),
        ("stria_corruptions_repaired_total", "Corruptions repaired by scrubbing.", |scrub| &scrub.repaired),
    ];
    for (name, help, counts) in counters {
        let family = out.counter(name, help);
        for shard in shards(reports) {
            for (kind, count) in CorruptionKind::ALL.iter().zip(counts(&shard.store.scrub)) {
                family.add_for_drive(&shard.drive, &[("core", &shard.core), ("kind", &kind.name())], *count);
            }
        }
    }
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
            family.add_for_drive(
                &space.drive,
                &[("core", &space.core), ("volume", &space.volume)],
                value(space),
            );
        }
    }
}
