//! The S3 port: everything between a client's connection and the router of its core.
//!
//! A request stays on the core that accepted its connection, and reaches objects only through that
//! core's router. Each module imports only from those listed after it:
//!
//! | Module | Contents |
//! |---|---|
//! | [`handlers`] | the S3, IAM and STS operations |
//! | [`auth`] | authentication and authorization of requests |
//! | [`conn`] | client connections: accepting, TLS, request and response bodies |
//! | [`context`] | the per-core state that requests use |
//! | [`telemetry`] | metrics, logs and the audit log |

#![expect(
    clippy::disallowed_methods,
    reason = "startup and the helper threads may block; data cores use Env"
)]

pub mod auth;
pub mod conn;
pub mod context;
pub mod handlers;
pub mod telemetry;
