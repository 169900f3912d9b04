//! Errors of MinIO's admin API.
//!
//! Invariant: codes are the ones that MinIO's clients and the scripts around them know.

use serde_json::json;
use stria_accounts::AccountError;
use stria_iam::PolicyError;

/// An error code of the admin API, which gives the status of the response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Code {
    /// The caller's policies do not permit the call.
    AccessDenied,
    /// There is no such user.
    NoSuchUser,
    /// There is no such group.
    NoSuchGroup,
    /// There is no such policy.
    NoSuchPolicy,
    /// There is no such access key.
    NoSuchKey,
    /// There is no such bucket, or it belongs to another account.
    NoSuchBucket,
    /// The group still has users.
    GroupNotEmpty,
    /// The policies are attached already, or are not attached.
    NoChange,
    /// An access key is too short, has forbidden characters, or belongs to another user.
    InvalidAccessKey,
    /// A secret key is too short.
    InvalidSecretKey,
    /// A policy document is refused.
    MalformedPolicy,
    /// A parameter or field is missing or malformed.
    InvalidArgument,
    /// The account has reached a limit, or another resource depends on the one to be removed.
    Conflict,
    /// MinIO has this call, this server does not.
    NotImplemented,
    /// The server cannot do this now.
    Internal,
}

impl Code {
    fn row(self) -> (u16, &'static str) {
        match self {
            Self::AccessDenied => (403, "AccessDenied"),
            Self::NoSuchUser => (404, "XMinioAdminNoSuchUser"),
            Self::NoSuchGroup => (404, "XMinioAdminNoSuchGroup"),
            Self::NoSuchPolicy => (404, "XMinioAdminNoSuchPolicy"),
            Self::NoSuchKey => (404, "XMinioInvalidIAMCredentials"),
            Self::NoSuchBucket => (404, "NoSuchBucket"),
            Self::GroupNotEmpty => (400, "XMinioAdminGroupNotEmpty"),
            Self::NoChange => (400, "XMinioAdminPolicyChangeAlreadyApplied"),
            Self::InvalidAccessKey => (400, "XMinioAdminInvalidAccessKey"),
            Self::InvalidSecretKey => (400, "XMinioAdminInvalidSecretKey"),
            Self::MalformedPolicy => (400, "MalformedPolicy"),
            Self::InvalidArgument => (400, "XMinioAdminInvalidArgument"),
            Self::Conflict => (409, "XMinioAdminConflict"),
            Self::NotImplemented => (501, "NotImplemented"),
            Self::Internal => (500, "InternalError"),
        }
    }
}

/// Why a call is refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiError {
    /// The error code.
    pub code: Code,
    /// A human-readable description of the error.
    pub message: String,
}

impl ApiError {
    /// Makes an error.
    #[must_use]
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }

    /// HTTP status of the response.
    #[must_use]
    pub fn status(&self) -> u16 {
        self.code.row().0
    }

    /// The body of the response.
    #[must_use]
    pub fn body(&self, request_id: &str) -> Vec<u8> {
        error_body(self.code.row().1, &self.message, request_id)
    }

    /// An error for a parameter or field that is missing or malformed.
    pub(crate) fn argument(message: impl Into<String>) -> Self {
        Self::new(Code::InvalidArgument, message)
    }
}

/// The body of a response with an error, in JSON. `code` may also be one of S3.
#[must_use]
pub fn error_body(code: &str, message: &str, request_id: &str) -> Vec<u8> {
    json!({ "Code": code, "Message": message, "RequestId": request_id }).to_string().into_bytes()
}

impl From<AccountError> for ApiError {
    /// Reports a refused account change as a conflict. Handlers have already checked that its
    /// resources exist, so it has either exceeded a limit or raced with another change.
    fn from(refusal: AccountError) -> Self {
        Self::new(Code::Conflict, refusal.message())
    }
}

impl From<PolicyError> for ApiError {
    fn from(error: PolicyError) -> Self {
        Self::new(Code::MalformedPolicy, error.to_string())
    }
}
