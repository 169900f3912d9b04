//! Statistics of one shard's store, computed on demand.

use stria_base::VolumeId;

use crate::store::scrub_state::ScrubStats;

/// Statistics of one shard's store.
#[derive(Clone, Copy, Debug, Default)]
pub struct StoreStats {
    /// The number of visible rows.
    pub rows: u64,
    /// The rows that lookups, scans and checkpoints have visited since startup, including skipped
    /// tombstones and superseded rows. A lookup or a seek counts as one row.
    pub rows_visited: u64,
    /// The memory used by the index, in bytes.
    pub index_bytes: u64,
    /// The memory above which the index is paged, in bytes.
    pub index_bytes_max: u64,
    /// Log frames written since startup.
    pub frames: u64,
    /// Bytes of log written since startup.
    pub log_bytes_written: u64,
    /// The current latency of making a log frame durable, in nanoseconds. 0 if no frame was written
    /// for a few seconds.
    pub flush_ns: u64,
    /// Bytes of log that are not durable yet.
    pub unflushed_log_bytes: u64,
    /// The number of log segments in use, on all volumes of this shard.
    pub log_segments: u64,
    /// The bytes in the log of the changes that wrote currently visible rows.
    pub live_log_bytes: u64,
    /// The number of log segments compacted since startup.
    pub compacted_segments: u64,
    /// Bytes of log that compaction has rewritten since startup.
    pub relocated_bytes: u64,
    /// The bytes of bodies moved by defragmentation since startup.
    pub moved_bytes: u64,
    /// Bytes of all segments on this shard's volumes.
    pub volume_bytes: u64,
    /// Free bytes in the segments on this shard's volumes.
    pub free_bytes: u64,
    /// Bytes that this shard's volumes can still grow by.
    pub growable_bytes: u64,
    /// The number of volumes that are too full to accept new data.
    pub full_volumes: u64,
    /// The number of PGs that are read-only because they need repair.
    pub needs_repair: u64,
    /// The number of log segments abandoned because a write failed.
    pub log_moves: u64,
    /// The number of writes of this shard that failed.
    pub write_errors: u64,
    /// Bytes of volumes that this shard does not use before a restart, because a write in them
    /// failed.
    pub unusable_bytes: u64,
    /// Whether the volume with this shard's rows was missing at startup.
    pub absent: bool,
    /// Whether the index is still being read after a start: writes wait.
    pub is_starting: bool,
    /// Whether the log of this shard failed: it accepts no writes before a restart.
    pub failed: bool,
    /// Statistics of this shard's checkpoints.
    pub checkpoints: CheckpointStats,
    /// Statistics of this shard's scrubbing.
    pub scrub: ScrubStats,
    /// Statistics of PGs whose rows are paged out.
    pub paged: PagedStats,
    /// The time spent on compaction, defragmentation and checkpoints.
    pub maintenance: MaintenanceStats,
}

/// The time that one shard has spent on maintenance since startup.
#[derive(Clone, Copy, Debug, Default)]
pub struct MaintenanceStats {
    /// Time spent in steps of compaction and of checkpoints, in nanoseconds.
    pub busy_ns: u64,
    /// The time spent in throttling pauses between those steps, in nanoseconds.
    pub throttled_ns: u64,
}

/// Statistics of one shard's checkpoints since startup.
#[derive(Clone, Copy, Debug, Default)]
pub struct CheckpointStats {
    /// The number of checkpoints written.
    pub count: u64,
    /// The number of checkpoints that failed, for lack of space or because of the device.
    pub failed: u64,
    /// How long the last checkpoint took, in nanoseconds.
    pub last_ns: u64,
    /// Bytes of runs and manifests that checkpoints have written.
    pub bytes_written: u64,
    /// The number of runs that the manifests reference now.
    pub runs: u64,
    /// Bytes of extents that the current runs and manifests take.
    pub run_bytes: u64,
    /// Time since the last checkpoint began, in nanoseconds: the age of the replay position.
    pub position_age_ns: u64,
    /// Bytes of log after the replay position, which the next startup would replay.
    pub log_bytes: u64,
}

/// How full one volume is.
#[derive(Clone, Copy, Debug)]
pub struct VolumeUsage {
    /// The volume's number.
    pub volume: VolumeId,
    /// Bytes of all segments on the volume.
    pub total_bytes: u64,
    /// Free bytes in these segments.
    pub free_bytes: u64,
    /// Bytes that the volume can still grow by.
    pub growable_bytes: u64,
}

/// Statistics of PGs whose rows are paged out, and of the blocks that are read from these runs.
#[derive(Clone, Copy, Debug, Default)]
pub struct PagedStats {
    /// The number of PGs whose rows are paged out.
    pub pgs: u64,
    /// The number of rows that are in memory, of all PGs.
    pub rows_in_memory: u64,
    /// The memory used by cached blocks of runs, in bytes.
    pub cache_bytes: u64,
    /// The number of blocks read from runs since startup.
    pub block_reads: u64,
    /// The number of blocks found in the cache since startup.
    pub cache_hits: u64,
    /// The number of run reads that a Bloom filter avoided since startup.
    pub filter_negatives: u64,
    /// The number of Bloom filter false positives since startup: block searches that did not find
    /// the key.
    pub filter_false_positives: u64,
}
