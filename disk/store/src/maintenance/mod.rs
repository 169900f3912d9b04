//! Background maintenance of a store: checkpoints, log compaction, defragmentation, discards and
//! scrubbing.
//!
//! Maintenance goes through the same log and index as client operations, and yields to them.

pub(crate) mod checkpoint;
pub(crate) mod compaction;
mod compaction_policy;
pub(crate) mod compaction_salvage;
pub(crate) mod defrag;
mod discard;
mod findings;
pub(crate) mod repair;
pub(crate) mod scrub;
mod scrub_deep;
pub(crate) mod scrub_header;
pub(crate) mod scrub_read_back;
pub(crate) mod scrub_space;
pub(crate) mod throttle;
