//! The management API: its [`routes`] on both ports, their messages, and a blocking [`client`].
//!
//! The server, the commands and the tests use these types, and docs/reference/openapi.json is
//! generated from them.

pub mod backup;
pub mod client;
pub mod cluster;
pub mod drives;
pub mod erasure;
mod error;
pub mod histogram;
pub mod history;
pub mod latency;
pub mod link;
mod local_socket;
#[cfg(test)]
mod openapi;
pub mod operations;
pub mod recovery;
pub mod remotes;
pub mod routes;
pub mod server;
pub mod sites;
pub mod snapshots;
pub mod status_parts;
pub mod summary;
pub mod tiers;
pub mod top;

pub use local_socket::{only_local_port, socket_names};

/// The SigV4 service name of the management API. It differs from S3's, so that a signed S3 request
/// cannot be replayed on the admin port.
pub const SERVICE: &str = "stria";

/// The longest recording of `/debug/flame` and `/debug/latency`, in seconds.
pub const PROFILE_SECONDS_MAX: u64 = 300;
