//! The write-ahead log of one shard: filling frames, reading segments, and tracking live bytes per
//! segment.
//!
//! This layer does not depend on the index.

pub(crate) mod flush_time;
pub(crate) mod frames;
pub(crate) mod segment_reader;
pub(crate) mod usage;
