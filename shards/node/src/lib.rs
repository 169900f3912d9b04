//! What the cores of a node do together: they open the store, clean its log, write checkpoints, and look for damage.
//!
//! Invariant: the server and the simulator run this same code, so it gets everything from `stria_env::Env`. Deliberately absent:
//! clients, options, and paths of files.

mod maintenance;
mod scrub;
mod start;

pub use maintenance::{Maintenance, compact_segment, release_foreign_extents, sync_migration_phase};
pub use scrub::{Pass, describe, hex};
pub use start::{
    ClusterJoin, Drives, FlushChoice, Opened, Plan, PlannedVolume, StartError, accept_incomplete_pgs, begin,
    open,
};
