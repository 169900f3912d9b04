//! End-to-end tests: the built binary, raw HTTP/1.1 over TCP, one case per documented rule.
//!
//! The server always runs as a process of its own. The tests link crates of the product to sign
//! requests, to decode responses, and to inspect or damage stored data. `tools/conformance` is the
//! suite that shares no code with the server.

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
