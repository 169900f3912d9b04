//! Operations on IAM resources that cannot be created on this server, such as MFA devices.
//!
//! Lists of such resources are empty and look-ups return `NoSuchEntity`, because tools such as
//! Terraform ask for them before they delete a user. Other operations return `NotImplemented`.

use stria_accounts::Kind;

use crate::{
    ApiCall, Plan,
    entities::parameter,
    error::{ApiError, Code},
    response::{Node, Response},
};

/// Parts of the names of IAM, STS and SNS operations that this server does not implement.
const NOT_IMPLEMENTED: &[&str] = &[
    "AccountAlias",
    "AssumeRoot",
    "AuthorizationDetails",
    "AuthorizationMessage",
    "Certificate",
    "ContextKeys",
    "CredentialReport",
    "Delegat",
    "Federation",
    "GetWebIdentityToken",
    "HumanReadableSummary",
    "InstanceProfile",
    "LastAccessed",
    "LastUsed",
    "LoginProfile",
    "MFADevice",
    "Organizations",
    "Password",
    "SAML",
    "SSHPublicKey",
    "ServiceAccess",
    "ServiceLinkedRole",
    "ServicePreferences",
    "ServiceSpecificCredential",
    "Topic",
];

/// Returns the error for an action that has no handler.
pub fn unknown_action(name: &str) -> ApiError {
    match NOT_IMPLEMENTED.iter().any(|part| name.contains(part)) {
        true => ApiError::new(Code::NotImplemented, format!("{name} is not implemented by this server yet.")),
        false => ApiError::new(Code::InvalidAction, format!("Could not find operation {name}")),
    }
}

impl ApiCall<'_> {
    /// Returns an empty `list` of resources of a user or role, or of the account if `owner` is
    /// `None`.
    pub fn list_none(&self, owner: Option<Kind>, list: &'static str) -> Result<Plan, ApiError> {
        self.check_owner(owner)?;
        self.form.items_max()?;
        Ok(self.reads(Response::with(vec![(list, Node::List(Vec::new())), ("IsTruncated", false.into())])))
    }

    /// Returns `NoSuchEntity` for a `resource` of a user or role, or of the account if `owner` is
    /// `None`.
    pub fn find_none(&self, owner: Option<Kind>, resource: &str) -> Result<Plan, ApiError> {
        self.check_owner(owner)?;
        Err(ApiError::new(Code::NoSuchEntity, format!("The {resource} cannot be found.")))
    }

    fn check_owner(&self, owner: Option<Kind>) -> Result<(), ApiError> {
        match owner {
            None => self.check("*"),
            Some(Kind::User) if self.form.get(parameter(Kind::User))?.is_none() => {
                self.named_or_self().map(drop)
            }
            Some(kind) => self.named(kind).map(drop),
        }
    }
}
