//! How a request protects its body, as `x-amz-content-sha256` announces it.
//!
//! Invariant: a body framed as aws-chunked is always decoded as such and never stored with its
//! framing: `UNSIGNED-PAYLOAD` together with `aws-chunked` is refused. Runs on any core.

use stria_http::Head;

use crate::crypto::unhex;
use crate::error::AuthError;

/// How the body of a request is protected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PayloadMode {
    /// The body must have this SHA-256; verify it before anything is committed.
    Hex([u8; 32]),
    /// The body is not signed.
    Unsigned,
    /// The body is aws-chunked, and every chunk is signed.
    StreamingSigned,
    /// The body is aws-chunked, and every chunk and the trailer are signed.
    StreamingSignedTrailer,
    /// The body is aws-chunked with a trailer; nothing is signed but the head of the request.
    StreamingUnsignedTrailer,
}

impl PayloadMode {
    /// Whether the body is aws-chunked. If so, `Content-Encoding: aws-chunked` is no property of
    /// the object.
    #[must_use]
    pub const fn is_streaming(self) -> bool {
        !matches!(self, Self::Hex(_) | Self::Unsigned)
    }

    /// Whether the chunks of the body carry signatures.
    #[must_use]
    pub const fn is_chunk_signed(self) -> bool {
        matches!(self, Self::StreamingSigned | Self::StreamingSignedTrailer)
    }

    /// Whether a trailer section follows the last chunk of the body.
    #[must_use]
    pub const fn has_trailer(self) -> bool {
        matches!(self, Self::StreamingSignedTrailer | Self::StreamingUnsignedTrailer)
    }

    /// Reads the payload mode from the value of `x-amz-content-sha256`.
    ///
    /// # Errors
    /// [`AuthError::BadContentSha256`], [`AuthError::PayloadNotImplemented`].
    pub fn parse(value: &[u8]) -> Result<Self, AuthError> {
        match value {
            b"UNSIGNED-PAYLOAD" => Ok(Self::Unsigned),
            b"STREAMING-AWS4-HMAC-SHA256-PAYLOAD" => Ok(Self::StreamingSigned),
            b"STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER" => Ok(Self::StreamingSignedTrailer),
            b"STREAMING-UNSIGNED-PAYLOAD-TRAILER" => Ok(Self::StreamingUnsignedTrailer),
            b"STREAMING-AWS4-ECDSA-P256-SHA256-PAYLOAD"
            | b"STREAMING-AWS4-ECDSA-P256-SHA256-PAYLOAD-TRAILER" => Err(AuthError::PayloadNotImplemented),
            _ => unhex(value).map(Self::Hex).ok_or(AuthError::BadContentSha256),
        }
    }

    /// Returns the payload mode, unless the Content-Encoding in the head contradicts it.
    pub(crate) fn checked(self, head: &Head) -> Result<Self, AuthError> {
        let chunked = |value: &[u8]| {
            value.split(|&b| b == b',').any(|word| word.trim_ascii().eq_ignore_ascii_case(b"aws-chunked"))
        };
        // With a hash, `aws-chunked` is only the name of an encoding: the hash covers the body as
        // it was sent.
        if self == Self::Unsigned && head.get_all("content-encoding").any(chunked) {
            return Err(AuthError::UnsignedAwsChunked);
        }
        Ok(self)
    }
}
