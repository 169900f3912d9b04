//! The settings of a bucket, compiled from its configurations.
//!
//! Invariant: every field says what its configuration means, absence included; a configuration that
//! this release cannot read is taken for the strictest one of its kind. `net/s3` builds the
//! settings from the texts that a bucket keeps, when the texts are stored and at the start.

use std::collections::BTreeMap;

use stria_base::{Versioning, consistency::BucketConsistency};
use stria_iam::Policy;

use crate::{
    acl::Acl,
    cors::Cors,
    events::NotificationRule,
    lifecycle::Lifecycle,
    replication::ReplicationRule,
    reports::{AccessLogging, Inventory},
    website::Website,
};

/// To whom objects of a bucket belong.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Ownership {
    /// Objects belong to the bucket's owner; access control lists are off.
    Enforced,
    /// Objects belong to the bucket's owner if the writer grants it full control.
    Preferred,
    /// Objects belong to the writer.
    #[default]
    Writer,
}

impl Ownership {
    /// All kinds of ownership, each with its name in documents.
    pub const ALL: [(Self, &'static str); 3] = [
        (Self::Preferred, "BucketOwnerPreferred"),
        (Self::Writer, "ObjectWriter"),
        (Self::Enforced, "BucketOwnerEnforced"),
    ];
}

/// The four switches of a bucket against public access.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PublicAccessBlock {
    /// Whether public ACLs are rejected.
    pub block_public_acls: bool,
    /// Whether public ACL grants are ignored.
    pub ignore_public_acls: bool,
    /// Whether public policies are rejected.
    pub block_public_policy: bool,
    /// Whether a public policy applies only to the owner's account.
    pub restrict_public_buckets: bool,
}

/// The encryption of objects whose request names none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DefaultEncryption {
    /// Encryption with a key of the server (SSE-S3).
    Server,
    /// Encryption with a named key (SSE-KMS).
    Kms {
        /// Name or ARN of the encryption key; `None` for the default key, `aws/s3`.
        key: Option<Box<str>>,
        /// Whether the configuration enables S3 Bucket Keys. Responses repeat this to clients; it
        /// has no other effect.
        by_bucket: bool,
    },
}

/// The settings of a bucket that has object lock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LockSettings {
    /// The retention of objects whose request names none; `None` for no retention.
    pub default: Option<DefaultRetention>,
}

/// The retention of objects whose request names none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DefaultRetention {
    /// Whether the mode is compliance: then no caller may shorten the retention.
    pub is_compliance: bool,
    /// Length of the retention in days, from the moment the object is made.
    pub days: u64,
}

/// Everything that decides what a bucket does with a request.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Settings {
    /// The versioning state.
    pub versioning: Versioning,
    /// To whom objects of the bucket belong.
    pub ownership: Ownership,
    /// The switches of the bucket against public access.
    pub public_access: PublicAccessBlock,
    /// Access control list of the bucket; `None` means that only the owner has full control.
    pub acl: Option<Acl>,
    /// Whether callers who do not own the bucket have to say that they pay for their requests.
    pub requester_pays: bool,
    /// The policy of the bucket; `None` when it has none.
    pub policy: Option<Policy>,
    /// The encryption of objects whose request names none; `None` for no encryption.
    pub encryption: Option<DefaultEncryption>,
    /// Whether encryption with keys that clients keep (SSE-C) is refused.
    pub blocks_client_keys: bool,
    /// The object lock settings; `None` when the bucket has no object lock.
    pub lock: Option<LockSettings>,
    /// Which pages of other origins may use the bucket in a browser; `None` when there are no CORS
    /// rules.
    pub cors: Option<Cors>,
    /// How the bucket is shown to browsers as a website; `None` when it is no website.
    pub website: Option<Website>,
    /// When objects expire or change their storage class; `None` when there are no lifecycle rules.
    pub lifecycle: Option<Lifecycle>,
    /// Whether the bucket has a replication configuration.
    pub is_replicated: bool,
    /// The enabled replication rules, highest priority first.
    pub replication: Vec<ReplicationRule>,
    /// The notification rules.
    pub notifications: Vec<NotificationRule>,
    /// The destination of server access logs, if they are enabled.
    pub logging: Option<AccessLogging>,
    /// The inventory configurations, by id.
    pub inventories: BTreeMap<String, Inventory>,
    /// The consistency levels that the bucket's tags choose.
    pub consistency: BucketConsistency,
}

/// Two settings that exclude each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Conflict {
    /// Object lock in a bucket that has no versions.
    LockWithoutVersions,
    /// Suspended versions in a bucket that has object lock.
    LockWithVersionsSuspended,
    /// Replication in a bucket that has no versions.
    ReplicationWithoutVersions,
    /// Suspended versions in a bucket that has replication.
    ReplicationWithVersionsSuspended,
    /// An access control list in a bucket whose ownership setting turns such lists off.
    AclWhileAclsDisabled,
    /// A public access control list in a bucket that blocks such lists.
    PublicAcl,
    /// A public policy in a bucket that blocks public policies.
    PublicPolicy,
}

impl Settings {
    /// Returns whether the bucket's policy has the semantics of MinIO.
    #[must_use]
    pub fn has_minio_policy(&self) -> bool {
        self.policy.as_ref().is_some_and(|policy| policy.dialect() == stria_iam::Dialect::Minio)
    }

    /// Returns whether `other` agrees in all settings on which authorization depends.
    #[must_use]
    pub fn grants_same_access(&self, other: &Self) -> bool {
        self.ownership == other.ownership
            && self.public_access == other.public_access
            && self.requester_pays == other.requester_pays
            && self.acl == other.acl
            && self.policy == other.policy
    }

    /// The first conflict that a change from `self` to `next` would bring. A conflict that `self`
    /// already has does not count, so that it cannot block an unrelated change.
    #[must_use]
    pub fn conflict_with(&self, next: &Self) -> Option<Conflict> {
        let lacks_versions = next.versioning != Versioning::Enabled;
        let loses_versions = lacks_versions && self.versioning != next.versioning;
        let is_new_policy = next.policy != self.policy && next.policy.as_ref().is_some_and(Policy::is_public);
        let is_new_list = next.acl != self.acl && next.acl.is_some();
        match () {
            () if next.lock.is_some() && loses_versions => Some(Conflict::LockWithVersionsSuspended),
            () if next.lock.is_some() && lacks_versions && self.lock.is_none() => {
                Some(Conflict::LockWithoutVersions)
            }
            () if next.is_replicated && loses_versions => Some(Conflict::ReplicationWithVersionsSuspended),
            () if next.is_replicated && lacks_versions && !self.is_replicated => {
                Some(Conflict::ReplicationWithoutVersions)
            }
            () if next.ownership == Ownership::Enforced
                && next.acl.is_some()
                && (is_new_list || self.ownership != Ownership::Enforced) =>
            {
                Some(Conflict::AclWhileAclsDisabled)
            }
            () if is_new_list
                && next.public_access.block_public_acls
                && next.acl.as_ref().is_some_and(Acl::is_public) =>
            {
                Some(Conflict::PublicAcl)
            }
            () if is_new_policy && next.public_access.block_public_policy => Some(Conflict::PublicPolicy),
            () => None,
        }
    }
}
