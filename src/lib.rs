//! Stria, an S3-compatible object store with one pinned thread per core.
//!
//! This crate is the server and its command line. It is a library so that end-to-end tests can
//! start the server in their own process. Each module imports only from those listed after it:
//!
//! | Module | Contents |
//! |---|---|
//! | [`cli`] | the subcommands of `stria` |
//! | [`drives`] | the supervisor of a server with one node per drive |
//! | [`server`] | startup, shutdown, the data cores and the control thread |
//! | [`admin`] | the admin port: health, metrics and operator commands |
//! | [`services`] | notifications, replication, sites, reports, and their management API |
//! | [`handlers`] | the S3, IAM and STS operations |
//! | [`auth`] | authentication and authorization of requests |
//! | [`conn`] | client connections: accepting, TLS, request and response bodies |
//! | [`context`] | the per-core state that requests use |
//! | [`identity`] | credentials, session tokens and encryption keys |
//! | [`telemetry`] | metrics, logs and the audit log |
//! | [`config`] | options from flags, environment variables and the configuration file |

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
pub mod drives;
pub mod handlers;
pub mod identity;
pub mod server;
pub mod services;
pub mod telemetry;

/// The release version and the commit that it was built from.
pub const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("STRIA_BUILD"), ")");

/// The commit from which this release was built; empty in other builds.
pub const COMMIT: &str = env!("STRIA_COMMIT");
