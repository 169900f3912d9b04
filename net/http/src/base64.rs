//! Base64 (RFC 4648 §4) as used for checksums, signatures and tokens.
//!
//! Decoding is strict: padding is required and trailing bits must be zero, so a byte string has
//! exactly one valid encoding.

use base64::{Engine, engine::general_purpose::STANDARD};

/// Encodes `bytes` in padded Base64.
#[must_use]
pub fn encode(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

/// Decodes Base64. Returns `None` unless `text` is exactly what [`encode`] would produce.
#[must_use]
pub fn decode(text: &[u8]) -> Option<Vec<u8>> {
    STANDARD.decode(text).ok()
}
