//! The scans of buckets that delete or rewrite data: lifecycle rules, the passes that move
//! bodies to cold tiers and collect the garbage there, and the rewrapping of data keys.
//!
//! Each reads the rows of one bucket and PG through a [`BucketScan`], and changes them only by
//! compare-and-set. Tiers, keys and the cluster's metadata are behind a small trait for each
//! service, so the simulator runs the code that ships.
//!
//! The decoders of what tiers and other stores return are here too ([`frames`],
//! [`bucket_replication`]), and so is the runner of notifications and replication jobs
//! ([`outbox`]).
//!
//! Invariant: nothing is deleted on the evidence of a scan that has not run to its end.

pub mod bucket_replication;
mod eviction;
pub mod frames;
mod garbage;
pub mod history;
pub mod lifecycle;
pub mod outbox;
mod pinned_version;
pub mod rewrap;
mod scan;
pub mod scrub;
mod segment;
pub mod tier_pass;
pub mod tiers;

pub use self::{
    pinned_version::PinnedVersion,
    scan::{BucketScan, ScanGuard, Survey},
};
