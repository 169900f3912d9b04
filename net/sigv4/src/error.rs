//! Why a request or its body is not authentic, with the S3 code, message and elements of each
//! response.
//!
//! Invariant: messages are constants; what the client sent appears only in named details. No
//! variant carries a secret or a signature of ours. Runs on any core.

use stria_base::ErrorClass;

/// Why a request is refused because of its authentication.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.code_name())]
pub enum AuthError {
    /// The request has more than one signature: one in the Authorization header and one in the
    /// query string, or two in the same place.
    MultipleMechanisms,
    /// The Authorization header has an unknown scheme.
    UnsupportedScheme,
    /// The request is signed in version 2 or 4A, which is not accepted here.
    UnsupportedVersion,
    /// The Authorization header is malformed; the fault says how.
    Header(Fault),
    /// The authentication parameters of the query string are malformed; the fault says how.
    Query(Fault),
    /// The scope of the signature names another region than the one served here.
    WrongRegion {
        /// The region for which the client has to sign.
        expected: Box<str>,
        /// Whether the request was presigned.
        presigned: bool,
    },
    /// Neither `x-amz-date` nor `Date` is a well-formed date.
    MissingDate,
    /// The header `x-amz-content-sha256` is missing.
    MissingContentSha256,
    /// The value of `x-amz-content-sha256` is neither a hash nor one of the known words.
    BadContentSha256,
    /// The body is announced as `UNSIGNED-PAYLOAD` and has `Content-Encoding: aws-chunked`.
    UnsignedAwsChunked,
    /// The payload mode of the body needs signature version 4A.
    PayloadNotImplemented,
    /// The chunks of the body are signed, but the request has no signature from which theirs could
    /// be chained.
    StreamingNeedsSignature,
    /// This header must be signed and is not.
    HeaderNotSigned(Box<str>),
    /// This header was signed and did not arrive.
    HeaderGone(Box<str>),
    /// A presigned URL of version 2 does not have each of its parameters exactly once.
    QueryV2,
    /// An Authorization header of version 2 does not have the form `AWS ACCESS_KEY:SIGNATURE`.
    HeaderV2,
    /// The path or the query string cannot be decoded.
    BadUri,
    /// The request's date is more than 15 minutes from the server's time.
    Skewed {
        /// The request's date, in seconds since 1970.
        request_unix_s: u64,
        /// The server's time, in seconds since 1970.
        server_unix_s: u64,
    },
    /// The date of the presigned URL is in the future.
    NotYetValid,
    /// The lifetime of the presigned URL is over.
    Expired {
        /// Lifetime of the URL in seconds.
        expires_s: u64,
        /// When the lifetime ended, in seconds since 1970.
        expired_unix_s: u64,
        /// The server's time, in seconds since 1970.
        server_unix_s: u64,
    },
    /// This access key does not exist.
    UnknownAccessKey(Box<str>),
    /// The session token is missing, superfluous or wrong.
    InvalidToken,
    /// The signature of the request is wrong.
    SignatureDoesNotMatch(Box<Mismatch>),
}

/// The malformed part of an Authorization header, or of the query parameters that replace it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A part of the header, or one of the query parameters, is missing or there twice.
    Parts,
    /// The credential does not have the form `access-key/date/region/service/aws4_request`.
    Credential,
    /// The list of signed headers is empty, not in lower case, or repeats a name.
    SignedHeaders,
    /// The signature is not 64 hex digits.
    Signature,
    /// The date of the request is malformed.
    Date,
    /// The date in the scope is not the date of the request.
    ScopeDate,
    /// The scope names another service than the one asked.
    Service,
    /// The signature algorithm is unknown.
    Algorithm,
    /// The lifetime of the URL is not a number.
    ExpiresNumber,
    /// The lifetime of the URL is negative.
    ExpiresNegative,
    /// The lifetime of the URL exceeds seven days.
    ExpiresTooLong,
}

/// Details of a wrong signature, which S3 tells so that the client can find its mistake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mismatch {
    /// The access key that the request names.
    pub access_key: Box<str>,
    /// The string that the server signed.
    pub string_to_sign: Box<[u8]>,
    /// The signature that the client sent.
    pub signature_provided: Box<str>,
    /// The canonical request that the server computed.
    pub canonical_request: Box<[u8]>,
}

impl AuthError {
    /// Name of the S3 error code for this error.
    #[must_use]
    pub const fn code_name(&self) -> &'static str {
        match self {
            Self::MultipleMechanisms
            | Self::UnsupportedScheme
            | Self::HeaderV2
            | Self::BadContentSha256
            | Self::UnsignedAwsChunked => "InvalidArgument",
            Self::UnsupportedVersion | Self::MissingContentSha256 | Self::StreamingNeedsSignature => {
                "InvalidRequest"
            }
            Self::Header(_) | Self::WrongRegion { presigned: false, .. } => "AuthorizationHeaderMalformed",
            Self::Query(_) | Self::WrongRegion { presigned: true, .. } => "AuthorizationQueryParametersError",
            Self::MissingDate
            | Self::HeaderNotSigned(_)
            | Self::HeaderGone(_)
            | Self::QueryV2
            | Self::NotYetValid
            | Self::Expired { .. } => "AccessDenied",
            Self::PayloadNotImplemented => "NotImplemented",
            Self::BadUri => "InvalidURI",
            Self::Skewed { .. } => "RequestTimeTooSkewed",
            Self::UnknownAccessKey(_) => "InvalidAccessKeyId",
            Self::InvalidToken => "InvalidToken",
            Self::SignatureDoesNotMatch(_) => "SignatureDoesNotMatch",
        }
    }

    /// A message more exact than the S3 error code's own; `None` when there is none.
    #[must_use]
    pub const fn message(&self) -> Option<&'static str> {
        Some(match self {
            Self::MultipleMechanisms => {
                "Only one auth mechanism allowed; only the X-Amz-Algorithm query parameter, Signature query string parameter or the Authorization header should be specified"
            }
            Self::UnsupportedScheme => "Unsupported Authorization Type",
            Self::UnsupportedVersion => {
                "The authorization mechanism you have provided is not supported. Please use AWS4-HMAC-SHA256."
            }
            Self::Header(fault) | Self::Query(fault) => return Some(fault.message()),
            Self::WrongRegion { .. } => {
                "The authorization header is malformed; the region is wrong; see the element Region for the expected one"
            }
            Self::MissingDate => "AWS authentication requires a valid Date or x-amz-date header",
            Self::MissingContentSha256 => "Missing required header for this request: x-amz-content-sha256",
            Self::BadContentSha256 => {
                "x-amz-content-sha256 must be UNSIGNED-PAYLOAD, STREAMING-UNSIGNED-PAYLOAD-TRAILER, STREAMING-AWS4-HMAC-SHA256-PAYLOAD, STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER or a valid sha256 value."
            }
            Self::UnsignedAwsChunked => {
                "aws-chunked encoding needs one of the STREAMING values of x-amz-content-sha256"
            }
            Self::StreamingNeedsSignature => {
                "A signed streaming payload needs a request that is signed with version 4"
            }
            Self::HeaderNotSigned(_) => "There were headers present in the request which were not signed",
            Self::HeaderGone(_) => {
                "A header was signed but did not arrive: a proxy may have removed it. Its name is in MissingHeader."
            }
            Self::QueryV2 => {
                "Query-string authentication requires the Signature, Expires and AWSAccessKeyId parameters"
            }
            Self::HeaderV2 => "The Authorization header is invalid; expecting \"AWS AccessKeyId:Signature\".",
            Self::NotYetValid => "Request is not yet valid",
            Self::Expired { .. } => "Request has expired",
            Self::PayloadNotImplemented
            | Self::BadUri
            | Self::Skewed { .. }
            | Self::UnknownAccessKey(_)
            | Self::InvalidToken
            | Self::SignatureDoesNotMatch(_) => return None,
        })
    }

    /// Gives name and bytes of each further element of the error's XML to `put`.
    pub fn details(&self, put: &mut dyn FnMut(&'static str, &[u8])) {
        let iso = |unix_s: u64| stria_http::date::format_iso_ms(unix_s.saturating_mul(1000));
        match self {
            Self::WrongRegion { expected, .. } => put("Region", expected.as_bytes()),
            Self::HeaderNotSigned(name) => put("HeadersNotSigned", name.as_bytes()),
            Self::HeaderGone(name) => put("MissingHeader", name.as_bytes()),
            Self::UnknownAccessKey(key) => put("AWSAccessKeyId", key.as_bytes()),
            Self::Skewed { request_unix_s, server_unix_s } => {
                put("RequestTime", &stria_http::date::format_basic(*request_unix_s));
                put("ServerTime", &iso(*server_unix_s));
                put("MaxAllowedSkewMilliseconds", b"900000");
            }
            Self::Expired { expires_s, expired_unix_s, server_unix_s } => {
                put("X-Amz-Expires", expires_s.to_string().as_bytes());
                put("Expires", &iso(*expired_unix_s));
                put("ServerTime", &iso(*server_unix_s));
            }
            Self::SignatureDoesNotMatch(mismatch) => {
                put("AWSAccessKeyId", mismatch.access_key.as_bytes());
                put("StringToSign", &mismatch.string_to_sign);
                put("SignatureProvided", mismatch.signature_provided.as_bytes());
                put("CanonicalRequest", &mismatch.canonical_request);
            }
            _ => {}
        }
    }

    /// Every authentication error is caused by the client.
    #[must_use]
    pub const fn class(&self) -> ErrorClass {
        ErrorClass::Client
    }
}

impl Fault {
    const fn message(self) -> &'static str {
        match self {
            Self::Parts => {
                "Credential, SignedHeaders, Signature and, in a query string, X-Amz-Algorithm, X-Amz-Date and X-Amz-Expires must each be given once"
            }
            Self::Credential => {
                "The Credential is malformed; expecting \"<YOUR-AKID>/YYYYMMDD/REGION/SERVICE/aws4_request\"."
            }
            Self::SignedHeaders => "SignedHeaders must list lower-case header names, each once",
            Self::Signature => "The Signature must be 64 hex digits",
            Self::Date => "The date must be in the ISO 8601 basic format \"yyyyMMdd'T'HHmmss'Z'\"",
            Self::ScopeDate => "The date of the Credential is not the same as X-Amz-Date",
            Self::Service => {
                "Incorrect service in the Credential. S3 requests need \"s3\", and those of the admin port \"stria\"."
            }
            Self::Algorithm => "X-Amz-Algorithm only supports \"AWS4-HMAC-SHA256\"",
            Self::ExpiresNumber => "X-Amz-Expires should be a number",
            Self::ExpiresNegative => "X-Amz-Expires must be non-negative",
            Self::ExpiresTooLong => {
                "X-Amz-Expires must be less than a week (in seconds); that is, the given X-Amz-Expires must be less than 604800 seconds"
            }
        }
    }
}

/// Why an aws-chunked body is refused. Nothing of the body may be committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.code_name())]
pub enum StreamError {
    /// `x-amz-decoded-content-length` is missing.
    MissingDecodedLength,
    /// `x-amz-decoded-content-length` is no number.
    BadDecodedLength,
    /// A chunk header is malformed.
    BadChunkHeader,
    /// A chunk is larger than the limit, or than what is left of the announced length.
    ChunkTooLarge,
    /// A signed chunk before the last has less than 8 KiB.
    ChunkTooSmall,
    /// CR LF is missing after a chunk's payload.
    BadLineBreak,
    /// A chunk's signature is wrong.
    ChunkSignature,
    /// The trailer's signature is wrong.
    TrailerSignature,
    /// A trailer is malformed, repeated, not announced, or announced and missing.
    BadTrailer,
    /// The payload is shorter than announced, or its last chunk is missing.
    Incomplete,
    /// Bytes follow after the end of the body.
    TrailingBytes,
}

impl StreamError {
    /// Name of the S3 error code for this error.
    #[must_use]
    pub const fn code_name(self) -> &'static str {
        match self {
            Self::MissingDecodedLength => "MissingContentLength",
            Self::BadDecodedLength => "InvalidArgument",
            Self::BadChunkHeader
            | Self::BadLineBreak
            | Self::TrailingBytes
            | Self::ChunkTooLarge
            | Self::Incomplete => "IncompleteBody",
            Self::ChunkTooSmall => "InvalidChunkSizeError",
            Self::ChunkSignature | Self::TrailerSignature => "SignatureDoesNotMatch",
            Self::BadTrailer => "MalformedTrailerError",
        }
    }

    /// A message more exact than the S3 error code's own; `None` when there is none.
    #[must_use]
    pub const fn message(self) -> Option<&'static str> {
        match self {
            Self::BadChunkHeader | Self::BadLineBreak | Self::TrailingBytes => {
                Some("The aws-chunked framing of the body is malformed")
            }
            Self::BadDecodedLength => Some("x-amz-decoded-content-length must be a number"),
            _ => None,
        }
    }

    /// Every error in an aws-chunked body is caused by the client.
    #[must_use]
    pub const fn class(self) -> ErrorClass {
        ErrorClass::Client
    }
}
