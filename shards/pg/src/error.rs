//! Errors of routing, RPC and replication.

use serde::{Deserialize, Serialize};
use stria_engine::EngineError;
use stria_store::StoreError;

/// The reason why a routed call has no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DeliveryFailure {
    /// The receiver does not own the PG, or is not its primary. The call had no effect and may be
    /// retried.
    #[error("the call did not reach the owner of its placement group")]
    WrongShard,
    /// The owner stopped or did not respond. The call may or may not have taken effect.
    #[error("the owner of the placement group did not respond")]
    Unreachable,
}

impl From<DeliveryFailure> for EngineError {
    fn from(undelivered: DeliveryFailure) -> Self {
        match undelivered {
            DeliveryFailure::WrongShard => Self::WrongShard,
            DeliveryFailure::Unreachable => Self::Unreachable,
        }
    }
}

/// The reason why a drive rejected a request. It is sent in place of the response.
#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum PgError {
    #[error("the peer considers this drive down or removed")]
    SenderExcluded,
    #[error("the peer is not the serving primary")]
    NotPrimary,
    #[error("the peer's shard does not own the placement group")]
    WrongShard,
    #[error("the peer is in a different epoch of the placement group")]
    EpochMismatch,
    #[error("the peer's replica lacks rows and needs a backfill")]
    Incomplete,
    #[error("the peer is busy or not ready; the request can be retried")]
    Busy,
    #[error("the peer has trimmed the requested records from its log")]
    LogTrimmed,
    #[error("the peer does not have the requested object body or byte range")]
    UnknownBody,
    /// The peer cannot tell whether the request took effect, so it is not safe to assume that it
    /// failed.
    #[error("the peer could not determine whether the request took effect")]
    OutcomeUnknown,
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("the object body was corrupted on its way to the peer")]
    ChecksumMismatch,
}

/// The reason why a request to another drive failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RpcError {
    /// There is no connection. The peer has not seen the request.
    #[error("cannot connect to the peer")]
    NotSent,
    /// The connection broke or the request timed out. The peer may have executed it.
    #[error("the peer did not respond")]
    NoResponse,
    #[error(transparent)]
    Rejected(PgError),
}

/// A failure while applying records, backfilling, or transferring a body.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReplicationError {
    /// An error of the local store, or of the peer's.
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Rpc(RpcError),
    /// The drive from which a body is copied has returned an I/O error.
    #[error("cannot read the source of the copy: {0}")]
    UnreadableSource(StoreError),
    #[error("the placement group entered a new epoch during the operation")]
    EpochChanged,
    #[error("the drive to backfill from has not yet applied all records of the local log")]
    SourceBehind,
    #[error("the rows fetched from the peer may include uncommitted changes")]
    UncommittedRows,
    #[error("a replicated record is malformed")]
    MalformedRecord,
}

impl ReplicationError {
    pub(crate) fn is_full(&self) -> bool {
        matches!(self, Self::Store(StoreError::Full { .. }))
    }

    /// Whether the source of a copy is corrupt or unreadable, so that another one should be tried.
    pub(crate) fn is_corrupt(&self) -> bool {
        matches!(self, Self::Store(StoreError::Corrupt { .. }) | Self::UnreadableSource(_))
    }
}

impl From<RpcError> for ReplicationError {
    fn from(error: RpcError) -> Self {
        match error {
            RpcError::Rejected(PgError::Store(error)) => Self::Store(error),
            error => Self::Rpc(error),
        }
    }
}

impl From<ReplicationError> for PgError {
    fn from(error: ReplicationError) -> Self {
        match error {
            ReplicationError::Store(error) | ReplicationError::UnreadableSource(error) => Self::Store(error),
            _ => Self::OutcomeUnknown,
        }
    }
}

impl From<ReplicationError> for EngineError {
    fn from(error: ReplicationError) -> Self {
        match error {
            ReplicationError::Store(error) | ReplicationError::UnreadableSource(error) => Self::Store(error),
            _ => Self::Unreachable,
        }
    }
}
