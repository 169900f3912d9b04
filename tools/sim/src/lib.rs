//! The deterministic simulator. It runs the product's own code with a simulated clock, drives and
//! network, under a scheduler that is driven by a seed.
//!
//! `world` is the simulated machine. `store`, `engine` and the cluster modules are workloads that
//! run nodes on it and check them against models. `regressions` holds directed tests.
//!
//! Invariant: the same seed always produces the same events. The product contains no code that is
//! specific to simulation.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a tool: it drives the product, no data core runs it"
)]

pub mod clients;
pub mod cluster;
mod cluster_blows;
mod cluster_clients;
mod cluster_rows;
pub mod cluster_run;
mod cluster_wal;
mod cluster_watch;
mod commits;
pub mod crash;
pub mod cuts;
mod early;
mod engine_bodies;
pub mod engine_clients;
pub mod engine_run;
pub mod engine_versions;
mod failures;
pub mod faults;
#[path = "../../load/src/cluster/linearizable.rs"]
mod linearizable;
pub mod model;
pub mod node;
pub mod oplog;
pub mod plan;
mod rot;
mod scrub;
pub mod seeds;
mod space;
pub mod store_run;
pub mod value;
pub mod world;

#[cfg(test)]
mod clean_tests;
#[cfg(test)]
mod cluster_tests;
#[cfg(test)]
mod cluster_wal_tests;
#[cfg(test)]
mod copied_tests;
#[cfg(test)]
mod early_tests;
#[cfg(test)]
mod emptying_tests;
#[cfg(test)]
mod expire_tests;
#[cfg(test)]
mod paging_tests;
#[cfg(test)]
mod quarantine_tests;
#[cfg(test)]
mod regressions;
#[cfg(test)]
mod router_tests;
#[cfg(test)]
mod scheduler_tests;
#[cfg(test)]
mod sweep_tests;
#[cfg(test)]
mod tail_tests;
#[cfg(test)]
mod tests;
