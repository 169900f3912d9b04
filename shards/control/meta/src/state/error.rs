//! The reasons for which the state machine rejects commands.

use stria_accounts::AccountError;
use stria_bucket::settings::Conflict;

use super::{ACCOUNT_CONFIG_BYTES_MAX, BUCKET_CONFIG_BYTES_MAX, BUCKETS_MAX, CONFIGS_MAX};
use crate::services::{HistoryError, ServiceError, shared_size::CROWDED_BYTES};

/// The reason why the state machine rejected a command. Nothing changed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum MetaError {
    /// A bucket with this name exists.
    #[error("the bucket already exists")]
    BucketExists {
        /// The owner of the existing bucket.
        owner: String,
    },
    /// The bucket does not exist, or was recreated with another id.
    #[error("no such bucket")]
    NoSuchBucket,
    /// Another command has changed the configuration that this one was to modify.
    #[error("the configuration has changed meanwhile")]
    ConfigChanged,
    /// The bucket is being deleted already.
    #[error("the bucket is being deleted")]
    BeingDeleted,
    /// The bucket is not being deleted, so its deletion cannot end.
    #[error("the bucket is not being deleted")]
    NotBeingDeleted,
    /// The account has reached its bucket limit.
    #[error("the account has reached its limit of {BUCKETS_MAX} buckets")]
    TooManyBuckets,
    /// The number or size of configurations exceeds the limit of the bucket or of its account.
    #[error(
        "configuration limit exceeded: a bucket may have {CONFIGS_MAX} configurations with a total of {BUCKET_CONFIG_BYTES_MAX} bytes, an account {ACCOUNT_CONFIG_BYTES_MAX} bytes, and linked sites {CROWDED_BYTES} bytes"
    )]
    TooManyConfigs,
    /// The change conflicts with another setting of the bucket.
    #[error("the change conflicts with another setting of the bucket: {0:?}")]
    Conflict(Conflict),
    /// An account change was rejected.
    #[error(transparent)]
    Account(AccountError),
    /// A cluster map change was rejected.
    #[error(transparent)]
    Cluster(stria_placement::MapError),
    /// A client lock change was rejected.
    #[error(transparent)]
    Lock(stria_locks::LockError),
    /// The bucket's resharding does not allow the change; the text says why.
    #[error("{0}")]
    Reshard(&'static str),
    /// A change of a remote, a change feed or the sites was rejected.
    #[error(transparent)]
    Service(#[from] ServiceError),
    /// A change of an undelete window, a snapshot or a schedule was rejected.
    #[error(transparent)]
    History(#[from] HistoryError),
    /// A hold refuses the command.
    #[error("The operator has paused changes while the drives are being copied. Try again later.")]
    Held,
    /// The metadata has reached a limit of memory or space; the text says which.
    #[error("{0}")]
    Full(&'static str),
    /// The command cannot be stored or applied in any state; the text says why.
    #[error("{0}")]
    Invalid(&'static str),
}
