//! The storage layer of one shard: a transactional, ordered key-value store on raw volumes.
//!
//! A store holds the rows of the placement groups (PGs) that its shard owns. A row is an index
//! entry: a key, opaque metadata and an optional body. Apart from a few fields by which it counts
//! rows (`index::row_summary`), the store knows nothing of buckets, objects or S3.
//!
//! - **Volumes** are divided into equal segments. A device map records whether each segment is
//!   free, holds log, or holds extents (`space`).
//! - **Writes** are appended to the shard's write-ahead log as records, and many records share one
//!   frame (group commit). Small bodies are stored inline in the log. Large bodies are written to
//!   extents first, and the record references them (`log`, `store`).
//! - **The index** of a PG is in memory, unless memory is short and the PG is paged out (`index`).
//! - **Checkpoints** write the index as sorted runs, list these in a manifest, and advance the
//!   replay position in the superblock. Startup loads the runs and replays the log from that
//!   position (`start`).
//! - **Maintenance** compacts the log, defragments extent segments and scrubs (`maintenance`).
//!
//! Invariant: a row becomes visible only once its record is as durable as the sync policy promises.
//! An extent is reused only when no durable row references it and no read is in progress. A `Store`
//! never leaves its core. Formats: docs/internals/format/volume.md, docs/internals/format/wal.md,
//! docs/internals/format/rows.md.

mod error;
mod index;
mod log;
mod maintenance;
mod read_range;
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
pub use maintenance::scrub_space::ReferencedSpace;
pub use read_range::ReadRange;
pub use row::{
    Allocation, BodyRef, Change, CodedBody, Extent, ExtentBody, InlineRef, LogLocation, NewBody,
    PACK_MEMBERS_MAX, PackMember, Row, block_log2,
};
pub use space::body::{BlockRead, BodyWriter, VolumeRange, read_blocks, read_extents, read_inline, share};
pub use space::checksums::{BlockChecksums, ChunkCrcs};
pub use space::image::VolumeImage;
pub use space::map::{DeviceMap, Geometry, Segment};
pub use space::pins::MoveGuard;
pub use space::superblock::{
    COPY_OFFSETS as SUPERBLOCK_OFFSETS, HEADER_BYTES as VOLUME_HEADER_BYTES, ManifestRef,
};
pub use space::superblock::{Position, VOLUME_LABEL_BYTES, VolumeIdentity, VolumeInfo, Writers, geometry_of};
pub use space::superblock::{ScrubKey, ScrubProgress, ScrubStep};
pub use space::volumes::Volumes;
pub use start::check::{PgSummary, RecoveredPg};
pub use start::inspect::{
    CheckpointSummary, Copy, CopyState, LogEntry, RecordEntry, VolumeHead, each_frame, read_head,
    repair_header, summarize_checkpoint,
};
pub use start::open::{ExtentsInUse, format_volume, probe_volume};
pub use start::rebuild::{RebuildReport, rebuild};
pub use start::recent_records::LoggedRecord;
pub use start::recover::IndexBudget;
pub use start::replay::{LogReplay, replay, replay_logs, replay_whole_log, replay_within};
pub use start::report::{ReplayReport, Replayed, VolumeReplay};
pub use store::admission::SpaceLevel;
pub use store::checkpoints::MigrationPhase;
pub use store::coded::{RETIRED_KEY_PREFIX, RetiredMember, local_pg_of, retired_key};
pub use store::paged::Resolved;
pub use store::replication::{ReplicatedRecord, Replicator};
pub use store::scrub_state::{Corruption, CorruptionKind, ScrubConfig, ScrubStats};
pub use store::stats::PagedStats;
pub use store::stats::{CheckpointStats, MaintenanceStats, StoreStats, VolumeUsage};
pub use store::{Store, StoreConfig};

/// For fuzzing: runs every decoder of checkpoints over the same bytes, as if their checksums were
/// right.
///
/// # Panics
/// When a manifest differs after it was encoded and decoded again.
pub fn fuzz_decode(bytes: &[u8]) {
    index::view::fuzz_decode(bytes);
    let volume = stria_base::VolumeId(0);
    if let Some(manifest) = index::manifest::Manifest::decode(bytes, volume) {
        let again = index::manifest::Manifest::decode(&manifest.encode(volume), volume);
        assert!(again.as_ref() == Some(&manifest), "the manifest changed in a round trip");
    }
}
