//! One core's storage: volumes, the log with group commit, the resident index, the allocator, replay.
//!
//! Invariant: a row is visible only when the record that made it is durable at the promised level, and
//! an extent is reused only when no durable row names it and nobody reads it. One `Store` per core; it
//! never leaves its core. Deliberately absent: buckets, objects, S3: row keys and metadata are opaque
//! bytes. Docs: docs/format/volume.md, docs/format/wal.md, docs/format/rows.md.

mod error;
mod index;
mod log;
mod row;
mod space;
mod start;
mod store;
mod upkeep;

#[cfg(test)]
mod tests;

pub use error::{StoreError, is_drive_failure};
pub use index::found::PgRows;
pub use index::key_use::{GROUP_BYTES, GroupSum};
pub use index::manifest::{Entry, Manifest};
pub use index::memory::{MemoryIndex, MetaIndex};
pub use index::packed::RowView;
pub use index::pg::PgState;
pub use index::run::Run;
pub use log::feed::{FeedAnswer, FeedRecord};
pub use log::frames::{Commit, CommitInfo, FlushMethod, SyncPolicy, Ticket};
pub use log::usage::LogSegment;
pub use row::{BodyRef, Change, Extent, ExtentBody, Grant, Home, InlineRef, NewBody, Row, block_log2};
pub use space::body::{BodyWriter, read_extents, read_inline, share};
pub use space::map::{DeviceMap, Geometry, Segment};
pub use space::pins::InPlace;
pub use space::quarantine::{NoQuarantine, QUARANTINE_NS, VolumeImage};
pub use space::superblock::ManifestRef;
pub use space::superblock::{Position, VolumeIdentity, VolumeInfo, Writers, geometry_of};
pub use space::superblock::{ScrubMark, ScrubStep};
pub use space::volumes::Volumes;
pub use start::check::WholePg;
pub use start::inspect::{
    Copy, CopyState, LogEntry, RecordEntry, VolumeHead, each_frame, read_head, repair_header,
};
pub use start::open::{ExtentsInUse, format_volume, probe_volume};
pub use start::rebuild::{RebuildReport, rebuild};
pub use start::recover::Budget;
pub use start::replay::{LogReplay, replay, replay_logs, replay_whole_log, replay_within};
pub use start::report::{ReplayReport, Replayed, VolumeReplay};
pub use store::checkpoints::Progress;
pub use store::feed::Feed;
pub use store::figures::PagedStats;
pub use store::figures::{CheckpointStats, StoreStats, UpkeepStats, VolumeUse};
pub use store::paged::Resolved;
pub use store::room::Room;
pub use store::scrubbing::{Damage, DamageKind, ScrubConfig, ScrubStats};
pub use store::shared::{Replicator, SharedRecord};
pub use store::{Store, StoreConfig};
pub use upkeep::scrub_space::{NamedSpace, SpaceWindow};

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
