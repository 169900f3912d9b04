//! End-to-end tests: the built binary, raw HTTP/1.1 over TCP, one case per documented rule.
//!
//! Invariant: the tests link no code of the server, and know of it only what it sends. The signer and the
//! hashes come from Stria's own crates, which have tests with the examples of the AWS documentation.

#![expect(
    clippy::disallowed_methods,
    reason = "a client outside of the server: threads, files and clocks are its own"
)]

mod access;
mod acls;
mod admin_access;
mod audit_log;
mod authorization;
mod backup;
mod bad_input;
mod bucket_config;
mod checksums;
mod client;
mod cluster;
mod cluster_diagnostics;
mod cluster_edges;
mod cluster_faults;
mod cluster_secret;
mod conditionals;
mod control_plane;
mod copy;
mod deletion;
mod discovery;
mod edges;
mod encryption;
mod errors;
mod expiration;
mod formats;
mod fsck;
mod hostile;
mod identities;
mod lifecycle;
mod listing;
mod lost_volume;
mod matrix;
mod metrics;
mod minio_admin;
mod minio_extensions;
mod missing_volume;
mod multipart;
mod node_port;
mod objects;
mod oidc;
mod operator;
mod paged;
mod policies;
mod policy_budget;
mod post_object;
mod presigned;
mod quotas;
mod ranges;
mod receipts;
mod repair;
mod request_log;
mod roles;
mod scrub;
mod server;
mod start_up;
mod sub_resources;
mod tls;
mod tokens;
mod top;
mod user_commands;
mod users;
mod versions;
mod website;
mod wire;
