//! The error that ends a query.

use std::io;

use stria_s3::{ErrorCode, S3Error};

/// An S3 error code with its message. Messages never quote the request or the object.
///
/// The error is boxed to keep the result of evaluating an expression small.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(transparent)]
pub struct SelectError(Box<S3Error>);

pub(crate) type Result<T> = std::result::Result<T, SelectError>;

impl SelectError {
    /// Makes an error with a message more exact than the code's own.
    #[cold]
    pub fn new(code: ErrorCode, message: impl Into<std::borrow::Cow<'static, str>>) -> Self {
        S3Error::new(code, message).into()
    }

    /// The error code.
    #[must_use]
    pub fn code(&self) -> ErrorCode {
        self.0.code
    }

    /// The message for the client.
    #[must_use]
    pub fn message(&self) -> &str {
        self.0.message()
    }
}

impl From<S3Error> for SelectError {
    fn from(error: S3Error) -> Self {
        Self(Box::new(error))
    }
}

impl From<ErrorCode> for SelectError {
    #[cold]
    fn from(code: ErrorCode) -> Self {
        S3Error::from(code).into()
    }
}

impl From<SelectError> for S3Error {
    fn from(error: SelectError) -> Self {
        *error.0
    }
}

/// I/O errors come from a decompressor, or from the socket to a server that no longer listens.
impl From<io::Error> for SelectError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::UnexpectedEof
            | io::ErrorKind::InvalidData
            | io::ErrorKind::InvalidInput
            | io::ErrorKind::Other => ErrorCode::TruncatedInput.into(),
            _ => ErrorCode::InternalError.into(),
        }
    }
}
