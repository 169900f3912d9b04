//! Errors in the HTTP messages that clients send, one variant for each broken rule.
//!
//! Invariant: after any of these errors the server responds once and closes the connection, because
//! the end of the message is no longer certain. Runs on any core.

use stria_base::ErrorClass;

/// Why the server refuses a request head.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.reason())]
pub enum HeadError {
    /// Request line and headers together are longer than `HEAD_BYTES_MAX`.
    HeadTooLarge,
    /// The head has more than `HEADER_COUNT_MAX` header lines.
    TooManyHeaders,
    /// The head has a CR or LF that is not part of a CR LF pair.
    BareLineBreak,
    /// The head has a NUL byte.
    NulByte,
    /// A header line continues on the next line, or white space comes before the first header.
    ObsFold,
    /// The request line is not `method SP target SP version`.
    BadRequestLine,
    /// The target of the request is neither a path, nor an absolute http URI, nor `*` with OPTIONS.
    BadTarget,
    /// The HTTP version of the request is neither HTTP/1.1 nor HTTP/1.0.
    BadVersion,
    /// The client sent the connection preface of HTTP/2.
    Http2Preface,
    /// A header name is empty, is no token, or is followed by white space.
    BadHeaderName,
    /// A header value has a control character.
    BadHeaderValue,
    /// An HTTP/1.1 request has no Host header.
    MissingHost,
    /// The request has more than one Host header.
    DuplicateHost,
    /// The value of the Host header is no host name or address with an optional port.
    BadHost,
    /// The target of the request is an absolute URI whose authority differs from the Host header.
    HostMismatch,
    /// Content-Length is not a plain decimal number below 2^63.
    BadContentLength,
    /// The request has more than one Content-Length header.
    DuplicateContentLength,
    /// The request has both Content-Length and Transfer-Encoding.
    LengthAndTransferEncoding,
    /// Transfer-Encoding is not exactly `chunked`, is repeated, or came with HTTP/1.0.
    BadTransferEncoding,
}

impl HeadError {
    /// The HTTP status of the response to this error, 400 to 505. The connection closes after the
    /// response.
    #[must_use]
    pub const fn status(self) -> u16 {
        match self {
            Self::HeadTooLarge | Self::TooManyHeaders => 431,
            Self::BadTransferEncoding => 501,
            Self::BadVersion | Self::Http2Preface => 505,
            _ => 400,
        }
    }

    /// Every error in a request head is caused by the client.
    #[must_use]
    pub const fn class(self) -> ErrorClass {
        ErrorClass::Client
    }

    /// One sentence that says what is wrong, for the response's body and for the log.
    #[must_use]
    pub const fn reason(self) -> &'static str {
        match self {
            Self::HeadTooLarge => "the request line and headers are too large",
            Self::TooManyHeaders => "too many header lines",
            Self::BareLineBreak => "a line break that is not CR LF",
            Self::NulByte => "a NUL byte in the head",
            Self::ObsFold => "a folded header line",
            Self::BadRequestLine => "malformed request line",
            Self::BadTarget => "malformed request target",
            Self::BadVersion => "only HTTP/1.1 and HTTP/1.0 are supported",
            Self::Http2Preface => "HTTP/2 is not supported",
            Self::BadHeaderName => "malformed header name",
            Self::BadHeaderValue => "malformed header value",
            Self::MissingHost => "the Host header is missing",
            Self::DuplicateHost => "more than one Host header",
            Self::BadHost => "malformed Host header",
            Self::HostMismatch => "the target's authority differs from the Host header",
            Self::BadContentLength => "malformed Content-Length",
            Self::DuplicateContentLength => "more than one Content-Length",
            Self::LengthAndTransferEncoding => "both Content-Length and Transfer-Encoding",
            Self::BadTransferEncoding => "only Transfer-Encoding: chunked is supported",
        }
    }
}

/// Why the server refuses a chunked body.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChunkError {
    /// The size of a chunk is empty, has a digit that is not hexadecimal, or has more than 8
    /// digits.
    #[error("malformed chunk size")]
    BadSize,
    /// A chunk extension has a control character, or the extensions of the body exceed their limit.
    #[error("malformed or oversized chunk extension")]
    BadExtension,
    /// CR LF is missing at a place where the framing of the chunks demands it.
    #[error("missing CR LF in the chunk framing")]
    BadLineBreak,
    /// A trailer line is malformed, or the trailers of the body exceed their limit.
    #[error("malformed or oversized trailer")]
    BadTrailer,
}

impl ChunkError {
    /// Every error in a chunked body is caused by the client.
    #[must_use]
    pub const fn class(self) -> ErrorClass {
        ErrorClass::Client
    }
}
