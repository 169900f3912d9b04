//! What a store does beside calls: checkpoints, cleaning of the log, emptying of extent segments, scrubbing.
//!
//! Invariant: upkeep uses a store as calls do, and yields to them.

mod backup_hold;
pub(crate) mod checkpoint;
pub(crate) mod compaction;
mod compaction_policy;
pub(crate) mod compaction_salvage;
pub(crate) mod defrag;
pub(crate) mod scrub;
mod scrub_deep;
pub(crate) mod scrub_header;
pub(crate) mod scrub_read_back;
pub(crate) mod scrub_space;
pub(crate) mod throttle;
