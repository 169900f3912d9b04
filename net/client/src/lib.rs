//! The client of S3 and of management APIs: signed requests, their errors, and the retry policy.
//!
//! [`S3Client`] blocks, and serves the commands. The server sends its own requests through
//! `stria-remote`, which must apply egress rules, and shares [`retry`] and [`xml_text`] with it.
//!
//! Invariant: whether a failure is worth another attempt is decided only in [`retry`].

#![expect(clippy::disallowed_methods, clippy::disallowed_types, reason = "the callers are no data cores")]

pub mod agent;
mod error;
pub mod listing;
mod login;
mod request;
pub mod retry;
mod s3;
mod unix;

pub use self::{
    error::{RequestError, error_fields, xml_text},
    login::{Login, LoginMethod},
    request::{Headers, REQUEST_TIMEOUT, Request, escape, sha256_hex},
    s3::{Response, S3Client, header},
};
