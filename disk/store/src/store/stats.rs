//! Figures of one core's store. Plain values, counted when asked for.

use stria_base::VolumeId;

use crate::store::scrub_state::ScrubStats;

/// Figures of one core's store.
#[derive(Clone, Copy, Debug, Default)]
pub struct StoreStats {
    /// The number of visible rows.
    pub rows: u64,
    /// Memory that the index takes, bytes.
    pub index_bytes: u64,
    /// Log frames written since start.
    pub frames: u64,
    /// Bytes of log written since start.
    pub log_bytes_written: u64,
    /// How long a log frame takes now until it is on stable media, nanoseconds; 0 when none was written for some seconds.
    pub flush_ns: u64,
    /// Bytes of log that are not on stable media yet.
    pub unflushed_log_bytes: u64,
    /// The number of log segments in use, on all volumes of this core.
    pub log_segments: u64,
    /// Bytes of changes in the log that make visible rows.
    pub live_log_bytes: u64,
    /// The number of log segments cleaned since start.
    pub compacted_segments: u64,
    /// Bytes of log that cleaning has rewritten since start.
    pub relocated_bytes: u64,
    /// Bytes of bodies moved since start, so that whole segments came free.
    pub moved_bytes: u64,
    /// Bytes of all segments on this core's volumes.
    pub volume_bytes: u64,
    /// Free bytes in the segments on this core's volumes.
    pub free_bytes: u64,
    /// Bytes that this core's volumes can still grow by.
    pub growable_bytes: u64,
    /// The number of volumes that take no new data for want of room.
    pub full_volumes: u64,
    /// The number of PGs that are read-only because they need repair.
    pub needs_repair: u64,
    /// How many times the log left a segment because a write failed.
    pub log_moves: u64,
    /// The number of writes of this core that failed.
    pub write_errors: u64,
    /// Bytes of volumes that this core does not use before a restart, because a write in them failed.
    pub unusable_bytes: u64,
    /// Whether the volume with this core's rows was missing at the start.
    pub absent: bool,
    /// Whether the index is still being read after a start: writes wait.
    pub is_starting: bool,
    /// Whether the log of this core failed: it takes no writes before a restart.
    pub failed: bool,
    /// Figures of this core's checkpoints.
    pub checkpoints: CheckpointStats,
    /// Figures of this core's scrubbing.
    pub scrub: ScrubStats,
    /// Figures of PGs whose rows are left to runs.
    pub paged: PagedStats,
    /// The time that cleaning and checkpoints took.
    pub maintenance: MaintenanceStats,
}

/// Time that upkeep took of one core and its drive since start.
#[derive(Clone, Copy, Debug, Default)]
pub struct MaintenanceStats {
    /// Time spent in steps of cleaning and of checkpoints, nanoseconds.
    pub busy_ns: u64,
    /// Time rested between steps of cleaning and checkpoints, so that these keep to their share, nanoseconds.
    pub throttled_ns: u64,
}

/// Figures of one core's checkpoints since start.
#[derive(Clone, Copy, Debug, Default)]
pub struct CheckpointStats {
    /// The number of checkpoints written.
    pub count: u64,
    /// The number of checkpoints that failed, for want of room or because of the device.
    pub failed: u64,
    /// How long the last checkpoint took, nanoseconds.
    pub last_ns: u64,
    /// Bytes of runs and manifests that checkpoints have written.
    pub bytes_written: u64,
    /// The number of runs that the manifests name now.
    pub runs: u64,
    /// Bytes of extents that the current runs and manifests take.
    pub run_bytes: u64,
    /// Time since the last checkpoint began, nanoseconds: the age of the position.
    pub position_age_ns: u64,
    /// Bytes of log after the position, which the next start would replay.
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

/// Figures of PGs whose rows are left to runs, and of the blocks that are read from these runs.
#[derive(Clone, Copy, Debug, Default)]
pub struct PagedStats {
    /// The number of PGs whose rows are left to their runs.
    pub pgs: u64,
    /// The number of rows that are in memory, of all PGs.
    pub rows_in_memory: u64,
    /// Memory that cached blocks of runs take, bytes.
    pub cache_bytes: u64,
    /// The number of blocks read from runs since start.
    pub block_reads: u64,
    /// The number of blocks found in the cache since start.
    pub cache_hits: u64,
    /// How many times a run was not read because its Bloom filter said that it does not have the key, since start.
    pub filter_negatives: u64,
    /// How many times a block of a run was searched in vain, because the run's Bloom filter did not rule the key out, since
    /// start.
    pub filter_false_positives: u64,
}
