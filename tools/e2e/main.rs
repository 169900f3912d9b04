//! End-to-end tests: the built binary, raw HTTP/1.1 over TCP, one case per documented rule.
//!
//! Invariant: the tests link no code of the server, and know of it only what it sends. The signer
//! and the hashes come from Stria's own crates, which have tests with the examples of the AWS
//! documentation.

#![expect(
    clippy::disallowed_methods,
    reason = "a client outside of the server: threads, files and clocks are its own"
)]

mod cluster;
mod iam;
mod ledger;
mod ops;
mod s3;
mod services;
