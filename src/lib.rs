//! Stria: an S3-compatible object store, one pinned thread per core, every acknowledged object durable.
//!
//! This crate connects the S3 protocol with the storage engine: options, data directory, connections, handlers, the control
//! thread. Invariant: no code below `handlers` knows S3's XML or headers. It is a library, so that end-to-end tests can start
//! the server in their own process.

#![expect(
    clippy::disallowed_methods,
    reason = "start-up and the control thread may block, make threads and read files; data cores go through Env"
)]

pub mod access;
pub mod admin;
pub mod admin_client;
pub mod backup;
pub mod banner;
pub mod cli;
pub mod cluster;
pub mod config;
pub mod conn;
pub mod control;
pub mod core_loop;
pub mod datadir;
pub mod devices;
pub mod error_map;
pub mod fsck;
pub mod handlers;
pub mod hot_keys;
pub mod identities;
pub mod info;
pub mod inspect;
pub mod lifecycle;
pub mod limits;
pub mod logs;
pub mod memory;
pub mod metrics;
pub mod offline;
pub mod oidc;
pub mod owner_ids;
pub mod phases;
pub mod ports;
pub mod process;
pub mod real_env;
pub mod real_net;
pub mod rebuild;
pub mod receipt;
pub mod replace;
pub mod sealing;
pub mod serve;
pub mod sessions;
pub mod shares;
pub mod slots;
pub mod state;
pub mod tables;
pub mod tls;
pub mod top;
pub mod volumes;
pub mod watch;

/// Version of this release, and from which commit it was built.
pub const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("STRIA_BUILD"), ")");

/// The commit from which this release was built; empty in other builds.
pub const COMMIT: &str = env!("STRIA_COMMIT");
