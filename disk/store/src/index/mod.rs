//! The index: the rows of PGs, in memory and in runs on the volumes.
//!
//! Everything in this module concerns a single PG or run. Operations across the PGs of a shard
//! belong to the store.

pub(crate) mod block_cache;
pub(crate) mod empty_ranges;
pub(crate) mod key_usage;
pub(crate) mod leaf;
pub(crate) mod manifest;
pub(crate) mod memory;
pub(crate) mod null_versions;
pub(crate) mod packed;
pub(crate) mod parity;
pub(crate) mod pg;
pub(crate) mod pg_cell;
pub(crate) mod recovered;
pub(crate) mod row_summary;
pub(crate) mod run;
pub(crate) mod run_cursor;
pub(crate) mod run_reader;
pub(crate) mod view;
