//! The error type of request handlers.

use stria_engine::EngineError;
use stria_pg::DeliveryFailure;
use stria_s3::{ErrorCode, S3Error};

/// A failure that ends a request.
#[derive(Debug)]
pub enum Failure {
    /// The client has disconnected, so no response is sent.
    Gone,
    /// The client receives this error.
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

impl From<DeliveryFailure> for Failure {
    fn from(undelivered: DeliveryFailure) -> Self {
        EngineError::from(undelivered).into()
    }
}

/// Looks up an S3 error by its code name, defaulting to `AccessDenied`. The signature crate does
/// not depend on the S3 crate, so it reports codes as strings.
#[must_use]
pub fn named(code: &str, message: Option<&'static str>) -> S3Error {
    let code =
        ErrorCode::ALL.iter().copied().find(|known| known.name() == code).unwrap_or(ErrorCode::AccessDenied);
    S3Error { message: message.map(Into::into), ..S3Error::from(code) }
}
