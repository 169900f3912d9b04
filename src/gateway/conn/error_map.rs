//! Maps engine and store errors to S3 errors.

use stria_engine::EngineError;
use stria_s3::{ErrorCode, S3Error};
use stria_store::StoreError;

/// The element of an error that has the id of the snapshot which needs an object.
pub(crate) const SNAPSHOT_ID: &str = "SnapshotId";

/// Converts an engine error to an S3 error. Errors that need the operator's attention are logged
/// here.
#[must_use]
pub fn s3_error(error: EngineError) -> S3Error {
    let slow_down = |message| S3Error::new(ErrorCode::SlowDown, message);
    let unavailable = |message| S3Error::new(ErrorCode::ServiceUnavailable, message);
    match error {
        EngineError::NoSuchBucket => ErrorCode::NoSuchBucket.into(),
        // Clients retry, and then find out whether the bucket is gone.
        EngineError::BucketBeingDeleted => slow_down("The bucket is being deleted. Try the write again."),
        EngineError::Resharding => slow_down("The bucket is being resharded. Try the request again later."),
        EngineError::LedgerImmutable => ErrorCode::LedgerImmutable.into(),
        EngineError::LedgerFrozen => ErrorCode::LedgerFrozen.into(),
        EngineError::OutboxFull => {
            slow_down("A queue of the bucket is full. `stria queue list` shows which.")
        }
        EngineError::TierUnavailable => unavailable("The cold tier of this object is unavailable."),
        EngineError::TierCorrupt => S3Error::new(
            ErrorCode::InternalError,
            "The object's data in the cold tier is missing or corrupt.",
        ),
        EngineError::KeyFenced => slow_down("The encryption key has been rotated. Try again."),
        EngineError::KeyUnavailable => unavailable("The object's encryption key is unavailable."),
        EngineError::NoSuchSnapshot => {
            S3Error::new(ErrorCode::NoSuchBucket, "The snapshot has been deleted.")
        }
        EngineError::NoSpaceForHistory { snapshot: None } => S3Error::new(
            ErrorCode::InsufficientStorage,
            "The store is too full to keep the object for the bucket's undelete window.",
        ),
        EngineError::NoSpaceForHistory { snapshot: Some(id) } => S3Error::new(
            ErrorCode::InsufficientStorage,
            "The store is too full to keep the object for a snapshot.",
        )
        .with(SNAPSHOT_ID, id.to_string().as_bytes()),
        EngineError::HistoryCorrupt => S3Error::new(
            ErrorCode::InternalError,
            "The object's data was corrupt already when it was overwritten or deleted.",
        ),
        EngineError::CursorExpired => ErrorCode::CursorExpired.into(),
        EngineError::VersionExists => ErrorCode::OperationAborted.into(),
        EngineError::ClockSkew { ahead_ms } => S3Error::new(
            ErrorCode::ClockSkew,
            format!("The timestamp is {ahead_ms} ms ahead of the receiver's clock."),
        ),
        EngineError::NotVersioned => S3Error::new(
            ErrorCode::InvalidBucketState,
            "The destination bucket must have versioning enabled.",
        ),
        EngineError::NoSuchKey => ErrorCode::NoSuchKey.into(),
        EngineError::NoSuchVersion => ErrorCode::NoSuchVersion.into(),
        EngineError::IsDeleteMarker { version, modified_ms, named } => {
            delete_marker(version, modified_ms, named)
        }
        EngineError::Locked => {
            S3Error::new(ErrorCode::AccessDenied, "Access Denied because object protected by object lock.")
        }
        // The request was valid for the rows that it had read. SDKs retry a 503, but no 400 or 409.
        EngineError::ConcurrentUpdate | EngineError::InvalidPart { .. } => {
            unavailable("The object or upload changed during the request. Try again.")
        }
        EngineError::NoSuchUpload => ErrorCode::NoSuchUpload.into(),
        EngineError::PreconditionFailed { condition } => {
            S3Error::from(ErrorCode::PreconditionFailed).with("Condition", condition.as_bytes())
        }
        EngineError::ChangedDuringUpload { condition } => {
            S3Error::from(ErrorCode::ConditionalRequestConflict).with("Condition", condition.as_bytes())
        }
        EngineError::OverBudget => slow_down(
            "The server is short of memory. If this lasts, the operator should raise `--index-memory`.",
        ),
        EngineError::WrongShard | EngineError::Unreachable | EngineError::LayoutChanged => {
            ErrorCode::ServiceUnavailable.into()
        }
        EngineError::TooFewFragments => {
            unavailable("Too few fragments of this object are available and intact. Try again later.")
        }
        EngineError::UnreadableRow => {
            tracing::error!(
                "cannot decode an index row whose checksum is valid; either a newer release wrote it, or this is a bug"
            );
            ErrorCode::InternalError.into()
        }
        EngineError::Store(error) => store_error(&error),
    }
}

/// The error for a delete marker, which the request has `named` by its version or found as current.
fn delete_marker(version: stria_engine::object::Version, modified_ms: u64, named: bool) -> S3Error {
    let code = if named { ErrorCode::MethodNotAllowed } else { ErrorCode::NoSuchKey };
    let error = S3Error::from(code)
        .with_header("x-amz-delete-marker", b"true")
        .with_header("x-amz-version-id", crate::conn::version_id::print_version(version).as_bytes());
    if !named {
        return error;
    }
    let modified = stria_http::date::format_http(modified_ms / 1000);
    error
        .with("Method", b"GET")
        .with("ResourceType", b"DeleteMarker")
        .with_header("Allow", b"DELETE")
        .with_header("Last-Modified", &modified)
}

/// The message of a write that is refused for lack of space.
pub(crate) const VOLUME_FULL: &str = "A volume is full. Delete objects, or free space on its file system. In a cluster, `stria cluster status` shows which drive is full.";

/// Converts a store error to an S3 error.
#[must_use]
pub fn store_error(error: &StoreError) -> S3Error {
    match error {
        StoreError::NoBuffer | StoreError::RolledBack => ErrorCode::SlowDown.into(),
        StoreError::Full { volume } => S3Error::new(ErrorCode::InsufficientStorage, VOLUME_FULL)
            .with("Volume", volume.0.to_string().as_bytes()),
        StoreError::Failed => S3Error::new(
            ErrorCode::ServiceUnavailable,
            "A drive of this server has failed. Retry the request; a server with only one drive needs a restart.",
        ),
        StoreError::ReadOnly { .. } => S3Error::new(
            ErrorCode::ServiceUnavailable,
            "The placement group of this key needs repair and is read-only. The operator should check the server log and run `stria fsck`.",
        ),
        StoreError::VolumeMissing { .. } => S3Error::new(
            ErrorCode::ServiceUnavailable,
            "The drive that holds this part of the store is missing; nothing else is affected.",
        ),
        StoreError::Starting => S3Error::new(
            ErrorCode::SlowDown,
            "This server is still loading its index. Reads are served; retry the write.",
        ),
        StoreError::Stopping => {
            S3Error::new(ErrorCode::ServiceUnavailable, "A drive is shutting down. Retry the request.")
        }
        StoreError::Io { .. } => {
            tracing::error!("{error}");
            ErrorCode::ServiceUnavailable.into()
        }
        StoreError::MissingChecksums => ErrorCode::InternalError.into(),
        StoreError::TooLarge { .. } => ErrorCode::EntityTooLarge.into(),
        StoreError::Corrupt { .. }
        | StoreError::NotAVolume { .. }
        | StoreError::NoSuperblock { .. }
        | StoreError::NoMap { .. }
        | StoreError::VolumeTruncated { .. }
        | StoreError::NewerFormat { .. }
        | StoreError::OlderFormat { .. }
        | StoreError::WrongPgCount { .. }
        | StoreError::WrongVolume { .. } => {
            tracing::error!("{error}");
            ErrorCode::InternalError.into()
        }
    }
}
