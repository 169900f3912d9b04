//! Stria: an S3-compatible object store, one pinned thread per core, every acknowledged object durable.
//!
//! This crate connects the S3 protocol with the storage engine: options, data directory, connections, handlers, the control
//! thread. Invariant: no code below `handlers` knows S3's XML or headers. It is a library, so that end-to-end tests can start
//! the server in their own process.

#![expect(
    clippy::disallowed_methods,
    reason = "startup and the control thread may block, spawn threads and read files; data cores use Env"
)]

pub mod admin;
pub mod auth;
pub mod cli;
pub mod config;
pub mod conn;
pub mod context;
pub mod datadir;
pub mod handlers;
pub mod host;
pub mod identity;
pub mod qos;
pub mod server;
pub mod telemetry;

/// The release version and the commit that it was built from.
pub const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("STRIA_BUILD"), ")");

/// The commit from which this release was built; empty in other builds.
pub const COMMIT: &str = env!("STRIA_COMMIT");
