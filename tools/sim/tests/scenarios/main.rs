//! Directed tests on simulated machines, and a few seeds of each workload.
//!
//! They link the simulator as a library. As its unit tests, they would compile the whole data core
//! a second time.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a tool: it drives the product, no data core runs it"
)]

mod cluster;
mod regressions;
mod tests;
