//! Why a handler returns no reply.

use stria_engine::EngineError;
use stria_pg::Undelivered;
use stria_s3::{ErrorCode, S3Error};

/// A failure that ends a request.
#[derive(Debug)]
pub enum Failure {
    /// The client went away: nothing to answer.
    Gone,
    /// The request is answered with this error.
    Error(S3Error),
}

impl From<S3Error> for Failure {
    fn from(error: S3Error) -> Self {
        Self::Error(error)
    }
}

impl From<ErrorCode> for Failure {
    fn from(code: ErrorCode) -> Self {
        Self::Error(code.into())
    }
}

impl From<EngineError> for Failure {
    fn from(error: EngineError) -> Self {
        Self::Error(crate::conn::error_map::s3_error(error))
    }
}

impl From<Undelivered> for Failure {
    fn from(undelivered: Undelivered) -> Self {
        EngineError::from(undelivered).into()
    }
}

/// The S3 error whose code has this name, or `AccessDenied` when none has. The signature layer does not know the errors of S3
/// and only names their codes.
#[must_use]
pub fn named(code: &str, message: Option<&'static str>) -> S3Error {
    let code =
        ErrorCode::ALL.iter().copied().find(|known| known.name() == code).unwrap_or(ErrorCode::AccessDenied);
    S3Error { message: message.map(Into::into), ..S3Error::from(code) }
}
