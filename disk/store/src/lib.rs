//! One core's storage: volumes, the log with group commit, the resident index, the allocator, replay.
//!
//! Invariant: a row is visible only when the record that made it is durable at the promised level, and
//! an extent is reused only when no durable row names it and nobody reads it. One `Store` per core; it
//! never leaves its core. Deliberately absent: buckets, objects, S3: row keys and metadata are opaque
//! bytes. Docs: docs/format/volume.md, docs/format/wal.md, docs/format/rows.md.

mod error;
mod index;
mod log;
mod maintenance;
mod row;
mod space;
mod start;
mod store;

#[cfg(test)]
mod tests;

pub use error::{StoreError, is_drive_failure};
pub use index::key_usage::{GROUP_BYTES, PrefixUsage};
pub use index::manifest::{Entry, Manifest};
pub use index::memory::{MemoryIndex, MetaIndex};
pub use index::packed::RowView;
pub use index::pg::PgState;
pub use index::recovered::PgRows;
pub use index::run::Run;
pub use log::frames::{Commit, CommitInfo, FlushMethod, SyncPolicy, Ticket};
pub use log::usage::LogSegment;
pub use maintenance::scrub_space::{ReferencedSpace, SpaceWindow};
pub use row::{
    Allocation, BodyRef, Change, Extent, ExtentBody, InlineRef, LogLocation, NewBody, Row, block_log2,
};
pub use space::backup_hold::{BACKUP_HOLD_TTL_NS, BackupHoldError, VolumeImage};
pub use space::body::{BodyWriter, read_extents, read_inline, share};
pub use space::map::{DeviceMap, Geometry, Segment};
pub use space::pins::MoveGuard;
pub use space::superblock::ManifestRef;
pub use space::superblock::{Position, VolumeIdentity, VolumeInfo, Writers, geometry_of};
pub use space::superblock::{ScrubProgress, ScrubStep};
pub use space::volumes::Volumes;
pub use start::check::RecoveredPg;
pub use start::inspect::{
    Copy, CopyState, LogEntry, RecordEntry, VolumeHead, each_frame, read_head, repair_header,
};
pub use start::open::{ExtentsInUse, format_volume, probe_volume};
pub use start::rebuild::{RebuildReport, rebuild};
pub use start::recover::IndexBudget;
pub use start::replay::{LogReplay, replay, replay_logs, replay_whole_log, replay_within};
pub use start::report::{ReplayReport, Replayed, VolumeReplay};
pub use store::admission::SpaceLevel;
pub use store::checkpoints::MigrationPhase;
pub use store::paged::Resolved;
pub use store::replication::{ReplicatedRecord, Replicator};
pub use store::scrub_state::{Corruption, CorruptionKind, ScrubConfig, ScrubStats};
pub use store::stats::PagedStats;
pub use store::stats::{CheckpointStats, MaintenanceStats, StoreStats, VolumeUsage};
pub use store::{Store, StoreConfig};

/// For fuzzing: runs every decoder of checkpoints over the same bytes, as if their checksums were right.
///
/// # Panics
/// When a manifest differs after it was encoded and decoded again.
pub fn fuzz_decode(bytes: &[u8]) {
    index::view::fuzz_decode(bytes);
    let volume = stria_base::VolumeId(0);
    if let Some(manifest) = index::manifest::Manifest::decode(bytes, volume) {
        let again = index::manifest::Manifest::decode(&manifest.encode(volume), volume);
        assert!(again.as_ref() == Some(&manifest), "a manifest is not what it was");
    }
}
