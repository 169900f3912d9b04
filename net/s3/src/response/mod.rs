//! Writes the XML bodies of responses from plain borrowed values.
//!
//! Invariant: text of users passes the writer's escaping, or percent-encoding where the client
//! requested it, and nothing else. Runs on the accepting core.

mod attributes;
mod early;
mod html;
mod list;
mod multipart;
#[cfg(test)]
mod tests;
mod versions;

use crate::checksum::{Checksum, ChecksumType};
use crate::ops::{Operation, State};
use crate::xml::Writer;

pub use attributes::{ObjectAttributes, PartAttributes, PartsAttributes, object_attributes};
pub use early::after_early_status;
pub use html::{ErrorPage, error_page};
pub use list::{
    Contents, ListObjectsResult, ListObjectsV2Result, ListUploadsResult, RestoreStatus, UploadEntry,
    list_objects, list_objects_v2, list_uploads,
};
pub use multipart::{CompleteResult, ListPartsResult, PartEntry, complete_upload, create_upload, list_parts};
pub use versions::{ListVersionsResult, VersionRow, list_versions};

/// The owner of a bucket, object or upload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Owner<'a> {
    /// Canonical id of the owner's account.
    pub id: &'a str,
    /// Name of the owner to show; empty for none.
    pub display_name: &'a str,
}

impl Owner<'_> {
    pub(crate) fn write(&self, element: &str, xml: &mut Writer<'_>) {
        xml.open(element);
        self.write_fields(xml);
        xml.close(element);
    }

    pub(crate) fn write_fields(&self, xml: &mut Writer<'_>) {
        xml.text("ID", self.id);
        xml.optional("DisplayName", Some(self.display_name).filter(|name| !name.is_empty()));
    }
}

/// Writes an element with a key or prefix, percent-encoded if the client requested it. A space
/// becomes `%20` and not `+`, because some clients read `+` as a plus sign.
fn key_text(xml: &mut Writer<'_>, element: &str, key: &str, encode_url: bool) {
    xml.open(element);
    key_characters(xml, key, encode_url);
    xml.close(element);
}

fn key_characters(xml: &mut Writer<'_>, key: &str, encode_url: bool) {
    if encode_url {
        xml.url_encoded(key);
    } else {
        xml.characters(key);
    }
}

/// Writes the element of a checksum; a composite checksum shows the number of parts after it.
fn checksum_text(xml: &mut Writer<'_>, checksum: Checksum, kind: Option<(ChecksumType, usize)>) {
    let digest = checksum.to_base64();
    match kind {
        Some((ChecksumType::Composite, parts)) => {
            xml.text(checksum.algorithm.element(), &format!("{digest}-{parts}"));
        }
        _ => xml.text(checksum.algorithm.element(), &digest),
    }
}

/// One bucket in the response to ListBuckets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BucketEntry<'a> {
    /// Name of the bucket.
    pub name: &'a str,
    /// When the bucket was created, in milliseconds since 1970.
    pub created_unix_ms: u64,
    /// Region of the bucket.
    pub region: &'a str,
}

/// Writes the response to ListBuckets.
pub fn list_buckets<'a>(
    out: &mut Vec<u8>,
    owner: Owner<'_>,
    buckets: impl IntoIterator<Item = BucketEntry<'a>>,
    prefix: Option<&str>,
    next_token: Option<&str>,
) {
    let mut xml = Writer::document(out);
    xml.open_root("ListAllMyBucketsResult");
    owner.write("Owner", &mut xml);
    xml.open("Buckets");
    for bucket in buckets {
        xml.open("Bucket");
        xml.text("Name", bucket.name);
        xml.time("CreationDate", bucket.created_unix_ms);
        xml.text("BucketRegion", bucket.region);
        xml.text("BucketArn", &format!("arn:aws:s3:::{}", bucket.name));
        xml.close("Bucket");
    }
    xml.close("Buckets");
    xml.optional("Prefix", prefix);
    xml.optional("ContinuationToken", next_token);
    xml.close("ListAllMyBucketsResult");
}

/// Writes the response to GetBucketLocation; the region `us-east-1` is the empty text, as S3 has
/// it.
pub fn bucket_location(out: &mut Vec<u8>, region: &str) {
    let mut xml = Writer::document(out);
    xml.open_root("LocationConstraint");
    if region != "us-east-1" {
        xml.characters(region);
    }
    xml.close("LocationConstraint");
}

/// Writes the response to a browser form (POST Object) that asked for the status 201.
pub fn post_response(out: &mut Vec<u8>, location: &str, bucket: &str, key: &str, etag: &str) {
    let mut xml = Writer::document(out);
    xml.open("PostResponse");
    xml.text("Location", location);
    xml.text("Bucket", bucket);
    xml.text("Key", key);
    xml.etag("ETag", etag);
    xml.close("PostResponse");
}

/// The result of DeleteObjects for one key.
#[derive(Clone, Copy, Debug)]
pub enum DeleteOutcome<'a> {
    /// The key or version is deleted, or never existed.
    Deleted {
        /// Key of the object.
        key: &'a str,
        /// Id of the version that the request named; `None` when it named none.
        version_id: Option<&'a str>,
        /// Version id of the delete marker that was put or removed; `None` when there is none.
        delete_marker: Option<&'a str>,
    },
    /// The key or version was not deleted.
    Failed {
        /// Key of the object.
        key: &'a str,
        /// Id of the version that the request named; `None` when it named none.
        version_id: Option<&'a str>,
        /// Why the key or version was not deleted.
        error: &'a crate::S3Error,
    },
}

/// Writes the response to DeleteObjects; when `quiet`, only failures are listed.
pub fn delete_objects<'a>(
    out: &mut Vec<u8>,
    outcomes: impl IntoIterator<Item = DeleteOutcome<'a>>,
    quiet: bool,
) {
    let mut xml = Writer::document(out);
    xml.open_root("DeleteResult");
    for outcome in outcomes {
        match outcome {
            DeleteOutcome::Deleted { .. } if quiet => {}
            DeleteOutcome::Deleted { key, version_id, delete_marker } => {
                xml.open("Deleted");
                xml.text("Key", key);
                xml.optional("VersionId", version_id);
                if let Some(marker) = delete_marker {
                    xml.boolean("DeleteMarker", true);
                    xml.text("DeleteMarkerVersionId", marker);
                }
                xml.close("Deleted");
            }
            DeleteOutcome::Failed { key, version_id, error } => {
                xml.open("Error");
                xml.text("Key", key);
                xml.optional("VersionId", version_id);
                xml.text("Code", error.code.name());
                xml.text("Message", error.message());
                xml.close("Error");
            }
        }
    }
    xml.close("DeleteResult");
}

/// The response to CopyObject or UploadPartCopy.
#[derive(Clone, Copy, Debug)]
pub struct CopyResult<'a> {
    /// Entity tag of the target, without quotes.
    pub etag: &'a str,
    /// When the target was last modified, in milliseconds since 1970.
    pub last_modified_unix_ms: u64,
    /// Checksum of the target; `None` when it has none.
    pub checksum: Option<Checksum>,
    /// The checksum type and the number of parts of an object, or `None` for a part.
    pub checksum_type: Option<(ChecksumType, usize)>,
}

/// Writes `CopyObjectResult`, or `CopyPartResult` when `of_part`.
pub fn copy_result(out: &mut Vec<u8>, result: &CopyResult<'_>, of_part: bool) {
    let root = if of_part { "CopyPartResult" } else { "CopyObjectResult" };
    let mut xml = Writer::document(out);
    xml.open_root(root);
    xml.time("LastModified", result.last_modified_unix_ms);
    xml.etag("ETag", result.etag);
    if let Some(checksum) = result.checksum {
        checksum_text(&mut xml, checksum, result.checksum_type);
        xml.optional("ChecksumType", result.checksum_type.map(|(kind, _)| kind.name()));
    }
    xml.close(root);
}

/// Writes the response to GetBucketPolicyStatus.
pub fn policy_status(out: &mut Vec<u8>, is_public: bool) {
    let mut xml = Writer::document(out);
    xml.open_root("PolicyStatus");
    xml.boolean("IsPublic", is_public);
    xml.close("PolicyStatus");
}

/// Writes the document that answers an operation on a sub-resource which was never set. Returns
/// `false` when the operation has no such document.
pub fn unset_document(out: &mut Vec<u8>, operation: &Operation) -> bool {
    let State::UnsetDocument(root, content) = operation.state else {
        return false;
    };
    let mut xml = Writer::document(out);
    xml.open_root(root);
    xml.constant(content);
    xml.close(root);
    true
}
