//! The log of one core: frames that fill, frames that are read again, and which segments hold rows that count.
//!
//! Invariant: this layer knows no index.

pub(crate) mod flush_time;
pub(crate) mod frames;
pub(crate) mod segment_reader;
pub(crate) mod usage;
