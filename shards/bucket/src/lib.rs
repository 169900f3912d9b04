//! A bucket as values: its settings, and the decision who may do what with it and with its objects.
//!
//! Invariant: settings are compiled when they are stored, never when a request comes, and [`decide()`] is the only
//! place that permits anything. The code has no side effects, and any core may run it. Deliberately absent: XML and
//! headers (`net/s3` parses and prints settings), storage, clocks.

pub mod acl;
pub mod authorize;
pub mod cors;
pub mod lifecycle;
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
