//! The calls for multipart uploads, and their results.

use serde::{Deserialize, Serialize};
use stria_store::NewBody;

use crate::{
    locator::{ObjectLocator, UploadLocator},
    object::{ObjectMeta, Versioning},
    precondition::WriteCondition,
    quota::ReservationId,
};

/// Starts a multipart upload.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CreateUpload {
    /// The key of the object that the upload will create.
    pub locator: ObjectLocator,
    /// Random bits that make the upload id unguessable.
    pub random: u64,
    /// The metadata of the future object: headers, user metadata, storage class and checksum
    /// algorithm.
    pub meta: ObjectMeta,
}

/// Finds the metadata that an upload was started with.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FindUpload {
    /// The upload to find.
    pub upload: UploadLocator,
}

/// Puts a part of a multipart upload.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PutPart {
    /// The upload to which the part belongs.
    pub upload: UploadLocator,
    /// The part's number, `1..=10000`.
    pub number: u16,
    /// Size, ETag and checksum of the part.
    pub meta: ObjectMeta,
    /// The body of the part.
    pub body: NewBody,
    /// The write's quota reservation, if its bucket has quotas.
    pub reservation: Option<ReservationId>,
}

/// Lists the uploaded parts of a multipart upload.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ListParts {
    /// The upload whose parts are listed.
    pub upload: UploadLocator,
    /// Only parts with a number above this are listed.
    pub after: u16,
    /// The maximum number of parts to return.
    pub parts_max: usize,
}

/// One uploaded part of a multipart upload.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PartEntry {
    /// Number of the part.
    pub number: u16,
    /// A hash of the size, ETag, checksums and key version. It stays the same if the part is
    /// uploaded again with the same content.
    pub meta_hash: u64,
    /// Size, ETag, time and checksum of the part.
    pub meta: ObjectMeta,
}

/// The result of [`ListParts`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PartsPage {
    /// The metadata that the upload was started with.
    pub upload: ObjectMeta,
    /// The parts in the order of their numbers.
    pub parts: Vec<PartEntry>,
    /// Whether more parts follow.
    pub more: bool,
}

/// A part selected by CompleteMultipartUpload, as returned by [`ListParts`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct PickedPart {
    /// Number of the part.
    pub number: u16,
    /// The [`PartEntry::meta_hash`] with which the part was listed.
    pub meta_hash: u64,
    /// Size of the part in bytes.
    pub bytes: u64,
}

/// Completes a multipart upload: makes an object of its parts, in one atomic record. It needs no
/// quota, because the object takes the place of the upload.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CompleteUpload {
    /// The upload to complete.
    pub upload: UploadLocator,
    /// The parts of the object, in the order of their numbers.
    pub parts: Vec<PickedPart>,
    /// The object's metadata, with size, ETag and checksum computed from the parts.
    pub meta: ObjectMeta,
    /// The precondition on the key's current object.
    pub condition: WriteCondition,
    /// The bucket's versioning.
    pub mode: Versioning,
}

/// Drops a multipart upload and its parts.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AbortUpload {
    /// The upload to drop.
    pub upload: UploadLocator,
}
