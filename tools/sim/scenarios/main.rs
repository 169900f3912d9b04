//! Directed tests on simulated machines, and a few seeds of each workload.
//!
//! They are a package of their own, so that they compile without optimization. The workloads and
//! the tasks of a drive come optimized from `stria-sim`.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a tool: it drives the product, no data core runs it"
)]

mod cluster;
mod regressions;
mod tests;
mod timing;
mod world;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
