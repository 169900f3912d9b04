//! SHA-256, HMAC and hex, as SigV4 strings them together.
//!
//! Invariant: a [`SigningKey`] never prints itself. Runs on any core.

use std::sync::Arc;

use aws_lc_rs::{digest, hmac};

use crate::{HEX_BYTES, TERMINATOR};

/// 32 bytes as 64 hex digits in lower case.
pub type Hex = [u8; HEX_BYTES];

/// SHA-256 of the empty string, in hex.
pub const EMPTY_SHA256_HEX: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

pub fn hex(bytes: &[u8]) -> Hex {
    let mut out = [0; HEX_BYTES];
    const_hex::encode_to_slice(bytes, &mut out).expect("SHA-256 and HMAC-SHA-256 have 32 bytes");
    out
}

/// Decodes 64 hex digits, in upper or lower case, to 32 bytes; `None` for any other text.
pub fn unhex(text: &[u8]) -> Option<[u8; 32]> {
    // The length check also rejects a `0x` prefix, which the decoder would accept.
    if text.len() != HEX_BYTES {
        return None;
    }
    const_hex::decode_to_array(text).ok()
}

pub fn sha256_hex(bytes: &[u8]) -> Hex {
    hex(digest::digest(&digest::SHA256, bytes).as_ref())
}

/// The key that signs for one access key, date, region and service. Cheap to clone; prints nothing.
#[derive(Clone)]
pub struct SigningKey(Arc<hmac::Key>);

impl std::fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SigningKey(***)")
    }
}

fn mac(key: &[u8], text: &str) -> hmac::Tag {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes())
}

impl SigningKey {
    /// Derives the signing key from a secret, for `date` (`YYYYMMDD`), `region` and `service`.
    #[must_use]
    pub fn derive(secret: &[u8], date: &str, region: &str, service: &str) -> Self {
        let mut first = Vec::with_capacity(4 + secret.len());
        first.extend_from_slice(b"AWS4");
        first.extend_from_slice(secret);
        let of_date = mac(&first, date);
        let of_region = mac(of_date.as_ref(), region);
        let of_service = mac(of_region.as_ref(), service);
        let last = mac(of_service.as_ref(), TERMINATOR);
        Self(Arc::new(hmac::Key::new(hmac::HMAC_SHA256, last.as_ref())))
    }

    /// Signs the parts as one text, one after the other. Returns the signature in hex.
    #[must_use]
    pub fn sign_hex(&self, parts: &[&[u8]]) -> Hex {
        let mut context = hmac::Context::with_key(&self.0);
        for part in parts {
            context.update(part);
        }
        hex(context.sign().as_ref())
    }
}
