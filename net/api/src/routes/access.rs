//! The permissions that routes need.
//!
//! A *local* client has connected to the admin port's [Unix socket](crate::socket_names), as the
//! server's own user or as the superuser. No address is trusted, because a proxy or a port forward
//! can give one to any client. A local client that signs a request gives up that trust.

pub use stria_iam::MANAGE_HISTORY;
use stria_s3::Op;

use self::Access::*;
use super::Port;

/// The action that allows reading the status, metrics and usage of the whole cluster.
pub const VIEW_CLUSTER: &str = "stria:ViewCluster";
/// The action that allows cluster commands, scrubs and profiles.
pub const MANAGE_CLUSTER: &str = "stria:ManageCluster";
/// The action that allows using a lock.
pub const USE_LOCK: &str = "stria:UseLock";
/// The action that allows changing a remote and its queues.
pub const MANAGE_REMOTE: &str = "stria:ManageRemote";
/// The action that allows naming a remote in a bucket's configuration.
pub const USE_REMOTE: &str = "stria:UseRemote";
/// The action that allows taking a snapshot of a bucket.
pub const CREATE_SNAPSHOT: &str = "stria:CreateSnapshot";

/// The permission that a route needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// None.
    Public,
    /// That of [`Access::View`], or the metrics token. None if the server has no token.
    Metrics,
    /// A local client, or [`VIEW_CLUSTER`].
    View,
    /// [`VIEW_CLUSTER`], because the response names objects.
    ViewKeys,
    /// A local client, or [`MANAGE_CLUSTER`].
    Maintain,
    /// [`MANAGE_CLUSTER`]. The cluster records the signature, so a local client needs one too.
    Manage,
    /// [`USE_LOCK`] on the lock in the path, in any account.
    Lock,
    /// A local client, or root's signature.
    Local,
    /// The operator's credentials, which no policy narrows. The admin port must check them without
    /// the cluster's metadata, so it knows only the root key itself.
    Root,
    /// Root's signature from a local client.
    LocalRoot,
    /// The link key of another site.
    Site,
    /// [`MANAGE_REMOTE`] on the remote in the path.
    Remote,
    /// One of these actions on each remote that the response shows. A caller that may see none
    /// needs it on all.
    EachRemote(&'static [&'static str]),
    /// The access of this S3 operation to the bucket in the path.
    Bucket(Op),
    /// `s3:ListBucketVersions` on the bucket in the path, but not through an ACL or a public
    /// policy.
    History,
    /// This action on the bucket in the path, which the caller's account must own.
    OwnBucket(&'static str),
    /// The link key of another site, or else the S3 action of each effect that the message has.
    Effects,
}

impl Access {
    /// Returns whether `port` can check it. A row that asks for anything else does not compile.
    pub(super) const fn is_checked_on(self, port: Port) -> bool {
        match self {
            Public | Root => true,
            Metrics | View | ViewKeys | Maintain | Manage | Lock | Local | LocalRoot => {
                matches!(port, Port::Admin)
            }
            Site | Remote | EachRemote(_) | Bucket(_) | History | OwnBucket(_) | Effects => {
                matches!(port, Port::S3)
            }
        }
    }

    /// Returns the action on the cluster with which a policy of the operator's account grants it.
    #[must_use]
    pub fn cluster_action(self) -> Option<&'static str> {
        match self {
            Metrics | View | ViewKeys => Some(VIEW_CLUSTER),
            Maintain | Manage => Some(MANAGE_CLUSTER),
            _ => None,
        }
    }

    /// Returns whether a local client has it without a signature.
    #[must_use]
    pub fn admits_local_clients(self) -> bool {
        matches!(self, Public | Metrics | View | Maintain | Local)
    }
}
