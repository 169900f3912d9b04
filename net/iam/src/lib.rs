//! Parses and evaluates bucket policies and identity policies.
//!
//! Invariant: an explicit denial overrides everything. A document is either compiled completely or
//! rejected with a reason. This crate knows nothing of HTTP: it evaluates [`AccessRequest`]s. Runs
//! on any core, without I/O. Source: AWS IAM user guide, "JSON policy element reference" and
//! "Policy evaluation logic"; S3 user guide, "Bucket policies".

mod action;
mod authorize;
mod binding;
mod bucket_range;
mod budget;
mod call;
mod condition;
mod context;
mod document;
mod error;
mod index;
mod key;
mod minio;
mod pattern;
mod permissions;
mod policy;
mod principal;
mod statement;
#[cfg(test)]
mod tests;
mod web_identity;

pub use self::{
    action::Action,
    authorize::ImplicitGrant,
    binding::{PrincipalIds, join_bindings, mark_as_minio, split_bindings},
    bucket_range::BucketRange,
    budget::{Budget, STEPS_MAX},
    call::{IMPORT_OBJECT, MANAGE_HISTORY},
    condition::Network,
    context::{Context, ServiceContext},
    document::statement_ranges,
    error::PolicyError,
    key::{Key, kms_key_name},
    permissions::Permissions,
    policy::{AccessRequest, Call, Dialect, POLICY_BYTES_MAX, Policy, Verdict},
    principal::{ExternalUserId, Principal, PrincipalPattern, Session, SessionTag, Trustee},
    web_identity::{LDAP_PROVIDER, WebIdentity},
};
