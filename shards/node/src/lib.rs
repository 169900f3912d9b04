//! What the cores of a node do together: they open the store, clean its log, write checkpoints, and look for damage.
//!
//! Invariant: the server and the simulator run this same code, so it gets everything from `stria_env::Env`. Deliberately absent:
//! clients, options, and paths of files.

mod housekeeping;
mod maintenance;
mod scrub;
mod start;
mod stats;

pub use housekeeping::release_foreign_extents;
pub use maintenance::{Maintenance, compact_segment, sync_migration_phase};
pub use scrub::{Pass, describe, hex};
pub use start::{
    ClusterJoin, Drives, FlushChoice, Opened, Plan, PlannedVolume, StartError, accept_incomplete_pgs, begin,
    open,
};
pub use stats::core_stats;
