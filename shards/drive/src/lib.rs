//! Coordination between the shards of a drive: opening the store, stopping it, and the jobs for
//! compaction, checkpoints and scrubbing.
//!
//! The server and the simulator both run this code, so it uses only `stria_env::Env` for I/O. It
//! knows nothing of clients, command-line options or file paths.

mod fence;
mod housekeeping;
pub mod jobs;
mod maintenance;
mod scrub;
mod start;
mod stats;

pub use fence::fence;
pub use housekeeping::release_foreign_extents;
pub use maintenance::{Maintenance, compact_segment, sync_migration_phase};
pub use scrub::{Pass, describe, hex};
pub use start::{
    ClusterJoin, FlushChoice, Opened, Plan, PlannedVolume, StartError, VolumeOpener, accept_incomplete_pgs,
    begin, open,
};
pub use stats::shard_stats;
