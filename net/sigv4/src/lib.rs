//! AWS Signature Version 4 for S3: verifies who sent a request, and that its body is the signed
//! one.
//!
//! Invariant: every kind of authentication that a head can have is a variant of [`AuthKind`], and
//! there is no way to a [`Verified`] but a constant-time comparison of signatures. Runs on the
//! accepting core, without I/O; the [`KeyCache`] belongs to one core. Deliberately absent:
//! policies, users, clocks (the time is an argument), S3 operations.

pub mod auth;
pub mod aws_chunked;
mod canonical;
mod crypto;
pub mod error;
pub mod form;
mod head_signer;
mod key_cache;
pub mod payload;
pub mod sign;
mod v2;
pub mod verify;

pub use auth::{AuthKind, Credential, SignedRequest, parse_auth};
pub use crypto::SigningKey;
pub use error::{AuthError, StreamError};
pub use form::{FormSignature, verify_form};
pub use head_signer::HeadSigner;
pub use key_cache::KeyCache;
pub use payload::PayloadMode;
pub use v2::{claims_v2, is_signed_in_v2};
pub use verify::{
    Authenticated, OneKey, RegionPolicy, Secret, SecretSource, Verified, VerifyOptions, verify,
    verify_query_api,
};

/// The only signature algorithm of version 4 that is accepted here.
pub(crate) const ALGORITHM: &str = "AWS4-HMAC-SHA256";
/// The end of every credential scope.
pub(crate) const TERMINATOR: &str = "aws4_request";
/// Number of hex digits of a SHA-256 or of a signature.
pub(crate) const HEX_BYTES: usize = 64;

#[cfg(test)]
mod tests;
