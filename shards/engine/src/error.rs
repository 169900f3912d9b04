//! Errors of engine calls. Only `src/error_map.rs` turns them into error codes of S3.

use serde::{Deserialize, Serialize};
use stria_base::ErrorClass;
use stria_store::StoreError;

use crate::object::Version;

/// A failed engine call. Nothing of it took effect, except where a variant says otherwise.
#[derive(Debug, Serialize, Deserialize)]
pub enum EngineError {
    /// The bucket was deleted.
    NoSuchBucket,
    /// The bucket is being deleted. It takes writes again if it turns out not to be empty.
    BucketBeingDeleted,
    /// The key has no object.
    NoSuchKey,
    /// The key has no such version.
    NoSuchVersion,
    /// The version asked for, or the current one, is a delete marker.
    IsDeleteMarker {
        /// The version that is a delete marker.
        version: Version,
        /// When the delete marker was put, in milliseconds since 1970.
        modified_ms: u64,
        /// Whether the request named this version.
        named: bool,
    },
    /// The version's lock forbids its removal, or the change to the lock itself.
    Locked,
    /// The multipart upload does not exist, or it was completed or aborted.
    NoSuchUpload,
    /// A precondition of the request does not hold against the newest durable state.
    PreconditionFailed {
        /// The header that failed, as S3 names it.
        #[serde(with = "header")]
        condition: Header,
    },
    /// CompleteMultipartUpload had a condition, and the key was written or deleted after the upload began.
    ChangedDuringUpload {
        /// The header with the condition, as S3 names it.
        #[serde(with = "header")]
        condition: Header,
    },
    /// After the request was allowed, the object got another access control list, or another version took its place.
    ConcurrentUpdate,
    /// A part that CompleteMultipartUpload names was never uploaded, or its ETag or checksum differs.
    InvalidPart {
        /// Number of the part.
        number: u16,
    },
    /// The write adds a row, but the rows already fill their share of the memory budget.
    OverBudget,
    /// A row passed its checksum but cannot be decoded: a newer release wrote it, or this one has a bug.
    UnreadableRow,
    /// Another core owns the placement group. The call was not run.
    WrongShard,
    /// The core that owns the placement group has ended. It is unknown whether the call took effect.
    Unreachable,
    /// The store refused or failed.
    Store(StoreError),
}

/// The name of a header with a condition. The alias keeps `serde` from borrowing it from a message.
pub type Header = &'static str;

/// The header of a condition on its way to another node.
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
    /// The class of the error, which says what can be done about it.
    #[must_use]
    pub fn class(&self) -> ErrorClass {
        match self {
            Self::Store(error) => error.class(),
            Self::OverBudget
            | Self::ConcurrentUpdate
            | Self::ChangedDuringUpload { .. }
            | Self::BucketBeingDeleted
            | Self::WrongShard
            | Self::Unreachable => ErrorClass::Retry,
            Self::UnreadableRow => ErrorClass::Corrupt,
            _ => ErrorClass::Client,
        }
    }
}

impl From<StoreError> for EngineError {
    fn from(error: StoreError) -> Self {
        Self::Store(error)
    }
}

impl std::fmt::Display for EngineError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Store(error) => write!(f, "{error}"),
            other => write!(f, "{other:?}"),
        }
    }
}

impl std::error::Error for EngineError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Store(error) => Some(error),
            _ => None,
        }
    }
}
