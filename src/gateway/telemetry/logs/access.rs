//! Describes an access to an object that no URL names, for the access log of its bucket.

use stria_s3::ErrorCode;

/// An access to the source of a copy, to an entry of a batch, or by a lifecycle rule.
pub struct ObjectAccess {
    /// The name of the operation in the log.
    pub operation: &'static str,
    /// The object key.
    pub key: String,
    /// The version id, if one was named.
    pub version: Option<String>,
    /// The size of the object, if it is known.
    pub object_bytes: Option<u64>,
    /// The status or the error of this access; `None` if it shares those of its request.
    pub outcome: Option<Result<u16, ErrorCode>>,
}

impl ObjectAccess {
    /// The operation of one deletion in a batch.
    pub const BATCH_DELETE: &str = "BATCH.DELETE.OBJECT";

    /// Describes an access of which only the operation and the key are known.
    #[must_use]
    pub fn new(operation: &'static str, key: &str) -> Self {
        Self { operation, key: key.to_owned(), version: None, object_bytes: None, outcome: None }
    }
}
