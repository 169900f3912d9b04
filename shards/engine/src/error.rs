//! Errors of engine calls. The server maps them to S3 error codes in a single place.

use serde::{Deserialize, Serialize};
use stria_base::{ErrorClass, history::SnapshotId};
use stria_store::StoreError;

use crate::object::Version;

/// The failure of an engine call. The call had no effect, unless the variant says otherwise.
#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
pub enum EngineError {
    /// The bucket was deleted.
    #[error("the bucket does not exist")]
    NoSuchBucket,
    /// The bucket is being deleted. It accepts writes again if it turns out not to be empty.
    #[error("the bucket is being deleted")]
    BucketBeingDeleted,
    /// The key has no object.
    #[error("the key does not exist")]
    NoSuchKey,
    /// The key has no such version.
    #[error("the version does not exist")]
    NoSuchVersion,
    /// The requested version, or the current one, is a delete marker.
    #[error("the version is a delete marker")]
    IsDeleteMarker {
        /// The version that is a delete marker.
        version: Version,
        /// When the delete marker was put, in milliseconds since 1970.
        modified_ms: u64,
        /// Whether the request named this version.
        named: bool,
    },
    /// The version's lock forbids its removal, or the change to the lock itself.
    #[error("the version is protected by Object Lock")]
    Locked,
    /// The multipart upload does not exist, or it was completed or aborted.
    #[error("the multipart upload does not exist")]
    NoSuchUpload,
    /// A precondition of the request does not hold against the newest durable state.
    #[error("precondition {condition} failed")]
    PreconditionFailed {
        /// The header that failed, as S3 names it.
        #[serde(with = "header")]
        condition: Header,
    },
    /// CompleteMultipartUpload had a condition, and the key was written or deleted after the upload
    /// began.
    #[error("precondition {condition} failed: the key changed during the upload")]
    ChangedDuringUpload {
        /// The header with the condition, as S3 names it.
        #[serde(with = "header")]
        condition: Header,
    },
    /// The object's ACL or current version changed after the request was authorized.
    #[error("the object changed after the request was authorized")]
    ConcurrentUpdate,
    /// A part has been replaced or removed since the caller read its upload or its object.
    #[error("part {number} is missing or does not match")]
    InvalidPart {
        /// Number of the part.
        number: u16,
    },
    /// The write adds a row, but the index or the account's share of it is full.
    #[error("the index has reached its memory budget")]
    OverBudget,
    /// A row passed its checksum but cannot be decoded: a newer release wrote it, or this one has a
    /// bug.
    #[error("cannot decode an index row; a newer release may have written it")]
    UnreadableRow,
    /// Another shard owns the placement group. The call was not run.
    #[error("another shard owns the placement group")]
    WrongShard,
    /// The shard that owns the placement group has stopped. It is unknown whether the call took
    /// effect.
    #[error("the shard that owns the placement group is unreachable")]
    Unreachable,
    /// The store refused or failed.
    #[error("{0}")]
    Store(#[from] StoreError),
    /// A compare-and-swap on the layout or the body of a row has lost, or it names a drive that
    /// accepts no fragments.
    #[error("the layout of the erasure-coded body has changed")]
    LayoutChanged,
    /// Too few fragments of an erasure-coded body could be written or read.
    #[error("too few fragments of the erasure-coded body are available")]
    TooFewFragments,
    /// The bucket is being resharded, or the call was routed before it was.
    #[error("the bucket is being resharded")]
    Resharding,
    /// A notification queue that must not drop events is full.
    #[error("a notification queue of the bucket is full")]
    OutboxFull,
    /// A change feed cursor points to changes that have expired or were not recorded.
    #[error("the cursor has expired")]
    CursorExpired,
    /// A replica's version exists already, or was deleted.
    #[error("the version exists already")]
    VersionExists,
    /// A replica has a timestamp that is too far ahead of this host's clock.
    #[error("the timestamp is {ahead_ms} ms ahead of the receiver's clock")]
    ClockSkew {
        /// The lead, in milliseconds.
        ahead_ms: u64,
    },
    /// A replica was sent to a bucket whose versioning is not enabled.
    #[error("the destination bucket does not have versioning enabled")]
    NotVersioned,
    /// The call would change or remove an entry of a ledger, or add a version without one.
    #[error("the bucket is a ledger, whose entries are immutable")]
    LedgerImmutable,
    /// The ledger may have lost entries, and must be resumed under a new key.
    #[error("the ledger is frozen")]
    LedgerFrozen,
    /// The cold tier with the body does not respond, or refuses the request.
    #[error("the cold tier is unavailable")]
    TierUnavailable,
    /// The cold tier has lost the body, or has returned other bytes than were written.
    #[error("the body in the cold tier is missing or corrupt")]
    TierCorrupt,
    /// The write was prepared under a key version that is being rewrapped.
    #[error("the encryption key has been rotated")]
    KeyFenced,
    /// The key of one of an object's parts cannot be decrypted at the moment.
    #[error("the encryption key is unavailable")]
    KeyUnavailable,
    /// The snapshot has been deleted.
    #[error("the snapshot does not exist")]
    NoSuchSnapshot,
    /// The write must keep the object that it replaces or removes, but a drive is full.
    #[error("there is no space for the history of the bucket")]
    NoSpaceForHistory {
        /// A snapshot that needs the object. Otherwise only the undelete window does.
        snapshot: Option<SnapshotId>,
    },
    /// The body was corrupt already when its object was replaced or removed.
    #[error("the body of the object was lost before it became history")]
    HistoryCorrupt,
}

/// The name of a header with a condition. The alias keeps `serde` from borrowing it from a message.
pub type Header = &'static str;

/// Serializes the header of a condition, for sending to another drive.
mod header {
    use serde::{Deserialize, Deserializer, Serializer};

    const NAMES: [&str; 2] = ["If-Match", "If-None-Match"];

    pub fn serialize<S: Serializer>(name: &str, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_bool(name == NAMES[1])
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<&'static str, D::Error> {
        Ok(NAMES[usize::from(bool::deserialize(from)?)])
    }
}

impl EngineError {
    /// The class of the error, which determines how the caller should react.
    #[must_use]
    pub fn class(&self) -> ErrorClass {
        match self {
            Self::Store(error) => error.class(),
            Self::OverBudget
            | Self::ConcurrentUpdate
            | Self::ChangedDuringUpload { .. }
            | Self::BucketBeingDeleted
            | Self::LayoutChanged
            | Self::TooFewFragments
            | Self::Resharding
            | Self::OutboxFull
            | Self::TierUnavailable
            | Self::KeyFenced
            | Self::KeyUnavailable
            | Self::WrongShard
            | Self::Unreachable => ErrorClass::Retry,
            Self::UnreadableRow | Self::TierCorrupt | Self::HistoryCorrupt => ErrorClass::Corrupt,
            _ => ErrorClass::Client,
        }
    }
}
