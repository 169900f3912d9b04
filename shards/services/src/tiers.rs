//! The interface between a [tier pass](crate::tier_pass) and the server that runs it.
//!
//! The server implements these traits with its S3 client, its copy of the metadata and its memory
//! budget. The simulator implements them with a remote that fails.

use bytes::Bytes;
use stria_base::PgId;
use stria_engine::{
    EngineError,
    object::{StorageClass, Version},
    rewrite::RowLocator,
    tier::{BodyIdentity, Frame, Segment, SegmentId, SegmentKey, TierPointer},
};
use stria_env::{Env, sync::Permit};

use crate::{PinnedVersion, scrub::FrameBatch};

/// The reason why a request to a tier has failed. The request may have taken effect.
pub type RemoteFailure = Box<dyn std::error::Error>;

/// The reason why a pass has left work undone.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TierError {
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error("the tier of {}: {}", .0.name(), .1)]
    Remote(StorageClass, #[source] RemoteFailure),
    #[error("the tier of {} lacks segment {}, or has corrupted it", .0.name(), .1)]
    MissingSegment(StorageClass, SegmentId),
    #[error("the tier of {} is paused, and was not verified", .0.name())]
    Paused(StorageClass),
}

/// The changes that the tier of a storage class accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TierStatus {
    /// The class has no tier.
    Absent,
    /// The tier may be read, but must not be changed for now.
    Paused,
    /// The tier is being removed, so segments may only be deleted.
    Closed,
    /// The tier accepts new segments.
    Open,
}

/// The cold tiers, and the metadata that says whether a scan of one bucket has seen every pointer
/// into them.
pub trait Tiers {
    /// Returns the PGs that the bucket had when the pass began, in their order. Returns none if it
    /// was deleted, or this host does not know it.
    fn bucket_pgs(&self) -> Vec<PgId>;

    /// Returns whether the rows of the bucket have stayed in their PGs since the pass began.
    fn has_kept_its_pgs(&self) -> bool;

    /// Returns whether `pg` may yet get lost rows back.
    fn is_recovered(&self, pg: PgId) -> bool;

    /// Returns the present status of the tier of `class`.
    fn status(&self, class: StorageClass) -> TierStatus;

    /// Returns whether the tier has the segment, with a length of at least `bytes`.
    fn has_segment(
        &self,
        class: StorageClass,
        key: SegmentKey,
        bytes: u64,
    ) -> impl Future<Output = Result<bool, RemoteFailure>>;

    /// Reads some frames of the segment, and returns whether they match their checksums.
    fn has_frames(
        &self,
        class: StorageClass,
        key: SegmentKey,
        batch: FrameBatch,
    ) -> impl Future<Output = Result<bool, RemoteFailure>>;

    /// Deletes the segment, which may be absent. Fails unless this store owns the tier.
    fn delete_segment(
        &self,
        key: SegmentKey,
        row: &Segment,
    ) -> impl Future<Output = Result<(), RemoteFailure>>;

    /// Is called whenever a scrub finds a segment missing or corrupt.
    fn count_lost_segment(&self);
}

/// The host on which a pass over one bucket runs.
pub trait TierHost<E: Env>: Tiers {
    /// The result of [`Self::read_body`].
    type Reader: SourceReader;
    /// The result of [`Self::start_upload`].
    type Upload: SegmentUpload;

    /// Returns whether the bucket has a tombstone.
    fn is_bucket_deleted(&self) -> bool;

    /// Returns whether the cluster is on hold.
    fn is_held(&self) -> bool;

    /// Returns whether the host is shutting down.
    fn is_stopping(&self) -> bool;

    /// Returns whether the host has a metadata lease.
    fn has_lease(&self) -> bool;

    /// Returns whether there is space for local copies that no client has requested.
    fn has_space_for_copies(&self) -> bool;

    /// Returns the class to which the bucket's ledger archives, and the time up to which its values
    /// are due, in milliseconds since 1970.
    fn ledger_archive(&self) -> Option<(StorageClass, u64)>;

    /// Waits for the memory with which a pass reads bodies and uploads them.
    fn reserve_writer(&self) -> impl Future<Output = Vec<Permit>>;

    /// Reserves further memory for uploads, if there is that much to spare.
    fn try_reserve(&self, bytes: u64) -> Option<Vec<Permit>>;

    /// Starts reading the body at `index` of [`PinnedVersion::bodies`] as it is stored, from the
    /// drives or from its tier.
    fn read_body(
        &self,
        version: &PinnedVersion<E>,
        index: usize,
    ) -> impl Future<Output = Result<Self::Reader, EngineError>>;

    /// Checks that this store owns the tier of `class`.
    fn check_owner(&self, class: StorageClass) -> impl Future<Output = Result<(), RemoteFailure>>;

    /// Prepares the upload of a new segment, without sending anything.
    fn start_upload(
        &self,
        class: StorageClass,
        key: SegmentKey,
    ) -> impl Future<Output = Result<Self::Upload, RemoteFailure>>;

    /// Tells the operator that a version has data only in a missing or corrupt segment.
    fn log_lost_object(&self, key: &[u8], version: Option<Version>);
}

/// Reads one verified body from start to end.
pub trait SourceReader {
    /// Returns the length of the body, in bytes.
    fn length(&self) -> u64;

    /// Returns exactly the next `bytes` bytes.
    fn read_exact(&mut self, bytes: usize) -> impl Future<Output = Result<Bytes, EngineError>>;
}

/// A body that is to be moved, and the object that it belongs to.
pub struct SourceBody {
    /// The row of the body.
    pub row: RowLocator,
    /// The body that the pass has seen. The row is left alone if it has another by then.
    pub expected: BodyIdentity,
    /// The object key.
    pub key: Bytes,
    /// The version, unless the bucket has none.
    pub version: Option<Version>,
    /// The part number, unless the object was put in one piece.
    pub part: Option<u16>,
    /// Whether the body is stored encrypted.
    pub is_encrypted: bool,
}

/// The upload of one segment and of its index. Dropping it cancels its requests.
pub trait SegmentUpload {
    /// The most bodies in a segment.
    const BODIES_MAX: usize;

    /// [Encodes](crate::frames::encode_frame) a frame, and appends it to the segment.
    fn write_frame(
        &mut self,
        content: Bytes,
        is_compressible: bool,
    ) -> impl Future<Output = Result<Frame, RemoteFailure>>;

    /// Adds a body whose frames are written to the index.
    fn add_to_index(&mut self, source: &SourceBody, pointer: &TierPointer);

    /// Sends the rest of the data, and frees its memory. Only [`Self::complete`] may follow.
    fn flush(&mut self) -> impl Future<Output = Result<(), RemoteFailure>>;

    /// Completes the segment, and stores its index. Returns the length that the tier then reports
    /// for the segment, if any.
    fn complete(&self) -> impl Future<Output = Result<Option<u64>, RemoteFailure>>;
}
