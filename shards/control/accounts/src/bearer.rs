//! Bearer tokens: access keys whose stored secret is only the digest of a token.
//!
//! A token has the form `stria_ACCESS-KEY_SECRET`. Its key cannot sign requests.

use aws_lc_rs::digest::{SHA256, digest};

use crate::Identity;

const TOKEN_PREFIX: &str = "stria_";
/// Marks a stored secret as a digest. Secret keys contain no spaces.
const DIGEST_PREFIX: &str = "bearer sha256 ";

/// Returns the token of an access key with this random secret.
#[must_use]
pub fn token(access_key: &str, secret: &str) -> String {
    format!("{TOKEN_PREFIX}{access_key}_{secret}")
}

/// Returns the access key that a token claims to belong to.
#[must_use]
pub fn access_key_of(token: &str) -> Option<&str> {
    Some(token.strip_prefix(TOKEN_PREFIX)?.split_once('_')?.0)
}

/// Returns the text that is stored in place of the secret key.
#[must_use]
pub fn stored_secret(token: &str) -> String {
    format!("{DIGEST_PREFIX}{}", const_hex::encode(digest(&SHA256, token.as_bytes())))
}

impl Identity {
    /// Whether the access key is a bearer token, and so cannot sign.
    #[must_use]
    pub fn is_bearer(&self) -> bool {
        self.secret_key.starts_with(DIGEST_PREFIX)
    }
}
