//! The deterministic simulator. It runs the product's own code with a simulated clock, disks and
//! network, under a scheduler that is driven by a seed.
//!
//! `world` is the simulated machine. `store`, `engine` and the cluster modules are workloads that
//! run drives on it and check them against models. The directed tests are in `stria-scenarios`.
//! `timing` predicts speeds on modelled hardware.
//!
//! Invariant: the same seed always produces the same events. The product contains no code that is
//! specific to simulation.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a tool: it drives the product, no data core runs it"
)]

pub mod cluster;
pub mod drive;
pub mod engine;
pub mod history;
pub mod oplog;
pub mod outbox;
pub mod plan;
pub mod seeds;
pub mod sites;
pub mod store;
pub mod timing;
pub mod world;
