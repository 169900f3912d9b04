//! The engine of `stria bench`.
//!
//! Measuring and reporting are independent of S3. A benchmark describes its [`Workload`], starts a
//! [`Run`], and hands one [`Recorder`] to each of its threads. [`Run::wait`] returns a
//! [`Measurement`], which [`report`] prints, plots and compares. [`s3`] is such a benchmark, built
//! on the client in [`http`]. [`warp`] takes its measurement from an external program. [`hardware`]
//! compares measurements with the limits of drives, links and hashes.
//!
//! Invariant: an operation that fails or returns wrong bytes counts as an error, never as
//! throughput. This crate links no storage or request-handling code, and never runs on a data core
//! of a server.

#![expect(clippy::disallowed_methods, reason = "a benchmark client has its own threads, clocks and files")]

mod arrivals;
mod content;
pub mod hardware;
mod histogram;
pub mod http;
mod interrupt;
mod measurement;
mod progress;
mod random;
mod recorder;
pub mod report;
mod run;
pub mod s3;
mod system;
pub mod warp;

pub use content::Content;
pub use histogram::{IntervalLog, LatencyHistogram};
pub use interrupt::Interrupt;
pub use measurement::{Environment, Latency, Measurement, Statistics, Workload, median};
pub use random::Random;
pub use recorder::Recorder;
pub use run::{Plan, Run};
pub use system::cpu_time;
