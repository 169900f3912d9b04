//! Bucket settings, and the authorization of requests to buckets and objects.
//!
//! Invariant: settings are compiled when they are stored, never per request, and only [`decide()`]
//! grants access. This crate has no side effects and runs on any core. `net/s3` handles the XML and
//! header formats.

pub mod acl;
pub mod authorize;
pub mod cors;
pub mod events;
pub mod lifecycle;
pub mod outbox;
pub mod replication;
pub mod reports;
pub mod settings;
pub mod storage_class;
pub mod tags;
#[cfg(test)]
mod tests;
pub mod website;

pub use self::{
    acl::{ANONYMOUS_ID, Acl, Grant, Grantee, Permission},
    authorize::{AuthzRequest, BucketView, Decision, Needs, RequiredAccess, decide},
    settings::{DefaultEncryption, LockSettings, Ownership, PublicAccessBlock, Settings},
    storage_class::StorageClass,
    tags::TagSet,
};
