//! Errors of IAM and STS.

use stria_accounts::AccountError;
use stria_iam::PolicyError;
use stria_s3::xml::Writer;

/// An error code of IAM, which gives the status of the response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Code {
    /// The caller's policies do not permit the action.
    AccessDenied,
    /// The resource cannot be deleted, because another one depends on it.
    DeleteConflict,
    /// Something with that name exists.
    EntityAlreadyExists,
    /// There is no such operation.
    InvalidAction,
    /// The token of a identity provider has expired.
    ExpiredTokenException,
    /// An identity provider is unreachable or returned an invalid response.
    IdpCommunicationError,
    /// The token of a identity provider cannot be accepted.
    InvalidIdentityToken,
    /// A parameter has a value that the operation does not take.
    InvalidInput,
    /// The session tags of a request contradict each other or those of the caller's session.
    InvalidParameterValue,
    /// A quota is reached.
    LimitExceeded,
    /// A policy document is refused.
    MalformedPolicyDocument,
    /// Something that the request names does not exist.
    NoSuchEntity,
    /// The operation exists, but this server does not have it yet.
    NotImplemented,
    /// The session policies, tags and claims do not fit into a session token.
    PackedPolicyTooLarge,
    /// The server cannot do this now.
    ServiceFailure,
    /// A parameter is missing or malformed.
    ValidationError,
}

impl Code {
    fn row(self) -> (u16, &'static str) {
        match self {
            Self::AccessDenied => (403, "AccessDenied"),
            Self::DeleteConflict => (409, "DeleteConflict"),
            Self::EntityAlreadyExists => (409, "EntityAlreadyExists"),
            Self::InvalidAction => (400, "InvalidAction"),
            Self::ExpiredTokenException => (400, "ExpiredTokenException"),
            Self::IdpCommunicationError => (400, "IDPCommunicationError"),
            Self::InvalidIdentityToken => (400, "InvalidIdentityToken"),
            Self::InvalidInput => (400, "InvalidInput"),
            Self::InvalidParameterValue => (400, "InvalidParameterValue"),
            Self::LimitExceeded => (409, "LimitExceeded"),
            Self::MalformedPolicyDocument => (400, "MalformedPolicyDocument"),
            Self::NoSuchEntity => (404, "NoSuchEntity"),
            Self::NotImplemented => (501, "NotImplemented"),
            Self::PackedPolicyTooLarge => (400, "PackedPolicyTooLarge"),
            Self::ServiceFailure => (500, "ServiceFailure"),
            Self::ValidationError => (400, "ValidationError"),
        }
    }
}

/// Why a request to IAM or STS is refused.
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
    pub fn new(code: Code, message: String) -> Self {
        Self { code, message }
    }

    /// HTTP status of the response.
    #[must_use]
    pub fn status(&self) -> u16 {
        self.code.row().0
    }
}

impl From<AccountError> for ApiError {
    fn from(refusal: AccountError) -> Self {
        let code = match &refusal {
            AccountError::Missing(_) => Code::NoSuchEntity,
            AccountError::Exists(_) => Code::EntityAlreadyExists,
            AccountError::InUse(_) => Code::DeleteConflict,
            AccountError::Limit(_) => Code::LimitExceeded,
        };
        Self::new(code, refusal.message().to_owned())
    }
}

impl From<PolicyError> for ApiError {
    fn from(error: PolicyError) -> Self {
        Self::new(Code::MalformedPolicyDocument, error.to_string())
    }
}

/// Writes the body of the response for an error.
pub fn write_error(error: &ApiError, request_id: &str, out: &mut Vec<u8>) {
    let (status, code) = error.code.row();
    let mut xml = Writer::document(out);
    xml.open_with_namespace("ErrorResponse", crate::response::IAM);
    xml.open("Error");
    xml.text("Type", if status >= 500 { "Receiver" } else { "Sender" });
    xml.text("Code", code);
    xml.text("Message", &error.message);
    xml.close("Error");
    xml.text("RequestId", request_id);
    xml.close("ErrorResponse");
}
