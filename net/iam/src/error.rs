//! Why a policy document is refused.

/// Why a policy document is refused, with the part of the document that is wrong.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}{}", self.message(), self.detail().map(|detail| format!(" ({detail})")).unwrap_or_default())]
pub enum PolicyError {
    /// The document is longer than [`crate::POLICY_BYTES_MAX`].
    TooLong,
    /// The document is no JSON object.
    NoJson,
    /// The document is JSON, but its elements have the wrong shape; the text says where and why.
    Shape(Box<str>),
    /// The document names a version of the policy language that does not exist.
    Version,
    /// A statement lacks this element, which every statement must have.
    Missing(&'static str),
    /// A statement has this element in both of its forms, which exclude each other, such as
    /// `Action` and `NotAction`.
    Both(&'static str),
    /// The effect of a statement is neither Allow nor Deny.
    Effect,
    /// Two statements have the same id.
    SameSid(Box<str>),
    /// A statement names an action that S3 does not have.
    Action(Box<str>),
    /// A statement names a resource outside the bucket.
    Resource(Box<str>),
    /// The action and the resources of a statement do not fit: an action on objects with only the
    /// bucket as resource, or an action on buckets with only objects.
    Inapplicable(Box<str>),
    /// A statement names a principal that is malformed or does not exist.
    Principal(Box<str>),
    /// The document names a condition key that S3 does not have.
    Key(Box<str>),
    /// The document names a condition operator that does not exist.
    Operator(Box<str>),
    /// A condition has a value with which its operator cannot compare.
    Value(Box<str>),
}

impl PolicyError {
    /// The error message for the client, in S3's wording where S3 has one.
    #[must_use]
    pub fn message(&self) -> &'static str {
        match self {
            Self::TooLong => "Policy exceeds the maximum allowed document size",
            Self::NoJson => "Policies must be valid JSON and the first byte must be '{'",
            Self::Shape(_) => "Invalid policy syntax.",
            Self::Version => "The policy must contain a valid version string",
            Self::Missing("Statement") => "Missing required field Statement",
            Self::Missing("Effect") => "Missing required field Effect",
            Self::Missing("Principal") => "Missing required field Principal",
            Self::Missing("Action") => "Missing required field Action",
            Self::Missing("Resource") => "Missing required field Resource",
            Self::Missing(_) => "Statement is missing required element",
            Self::Both("Principal") => "A statement has either Principal or NotPrincipal",
            Self::Both("Action") => "A statement has either Action or NotAction",
            Self::Both(_) => "A statement has either Resource or NotResource",
            Self::Effect => "Invalid effect: expected Allow or Deny",
            Self::SameSid(_) => "Statement IDs (SID) in a single policy must be unique.",
            Self::Action(_) => "Policy has invalid action",
            Self::Resource(_) => "Policy has invalid resource",
            Self::Inapplicable(_) => "Action does not apply to any resource(s) in statement",
            Self::Principal(_) => "Invalid principal in policy",
            Self::Key(_) => "Policy has an invalid condition key",
            Self::Operator(_) => "Invalid Condition type",
            Self::Value(_) => "Invalid value of a condition",
        }
    }

    /// The part of the document that is wrong; `None` where the error names none.
    #[must_use]
    pub fn detail(&self) -> Option<&str> {
        match self {
            Self::Shape(text)
            | Self::SameSid(text)
            | Self::Action(text)
            | Self::Resource(text)
            | Self::Inapplicable(text)
            | Self::Principal(text)
            | Self::Key(text)
            | Self::Operator(text)
            | Self::Value(text) => Some(text),
            Self::Missing(name) | Self::Both(name) => Some(name),
            Self::TooLong | Self::NoJson | Self::Version | Self::Effect => None,
        }
    }
}
