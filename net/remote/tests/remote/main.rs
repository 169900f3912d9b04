//! Tests of the clients of remotes. Those against real brokers are in `tools/faults`, where they
//! run through the server.

#![expect(clippy::disallowed_methods, reason = "tests use real threads and sockets")]

mod config;
mod http;
mod service_thread;
mod window;
