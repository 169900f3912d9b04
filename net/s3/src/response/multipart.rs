//! Writes the responses to CreateMultipartUpload, CompleteMultipartUpload and ListParts.
//!
//! Invariant: all text that comes from users is escaped. Runs on any core.

use super::{Owner, checksum_text, key_text};
use crate::checksum::{Algorithm, Checksum, ChecksumType};
use crate::content::StorageClass;
use crate::xml::Writer;

/// Writes the response to CreateMultipartUpload.
pub fn create_upload(out: &mut Vec<u8>, bucket: &str, key: &str, upload_id: &str) {
    let mut xml = Writer::document(out);
    xml.open_root("InitiateMultipartUploadResult");
    xml.text("Bucket", bucket);
    xml.text("Key", key);
    xml.text("UploadId", upload_id);
    xml.close("InitiateMultipartUploadResult");
}

/// The response to CompleteMultipartUpload.
#[derive(Clone, Copy, Debug)]
pub struct CompleteResult<'a> {
    /// URL of the completed object.
    pub location: &'a str,
    /// Name of the bucket.
    pub bucket: &'a str,
    /// Key of the completed object.
    pub key: &'a str,
    /// Entity tag of the completed object, without quotes.
    pub etag: &'a str,
    /// The object's checksum, what it covers, and the number of parts.
    pub checksum: Option<(Checksum, ChecksumType, usize)>,
}

/// Writes the response to CompleteMultipartUpload.
pub fn complete_upload(out: &mut Vec<u8>, result: &CompleteResult<'_>) {
    let mut xml = Writer::document(out);
    xml.open_root("CompleteMultipartUploadResult");
    xml.text("Location", result.location);
    xml.text("Bucket", result.bucket);
    xml.text("Key", result.key);
    xml.etag("ETag", result.etag);
    if let Some((checksum, kind, parts)) = result.checksum {
        checksum_text(&mut xml, checksum, Some((kind, parts)));
        xml.text("ChecksumType", kind.name());
    }
    xml.close("CompleteMultipartUploadResult");
}

/// One part in the response to ListParts.
#[derive(Clone, Copy, Debug)]
pub struct PartEntry<'a> {
    /// Number of the part, 1..=10,000.
    pub part_number: u16,
    /// When the part was uploaded, in milliseconds since 1970.
    pub last_modified_unix_ms: u64,
    /// Entity tag of the part, without quotes.
    pub etag: &'a str,
    /// The part's size in bytes.
    pub size_bytes: u64,
    /// The part's checksum.
    pub checksum: Option<Checksum>,
}

/// The response to ListParts.
#[derive(Clone, Copy, Debug)]
pub struct ListPartsResult<'a> {
    /// Name of the bucket.
    pub bucket: &'a str,
    /// Key of the object that the upload will become.
    pub key: &'a str,
    /// Id of the upload.
    pub upload_id: &'a str,
    /// The part number marker that the client sent; 0 when it sent none.
    pub part_number_marker: u16,
    /// Whether there are more parts, so that the client has to ask for another page.
    pub is_truncated: bool,
    /// Most parts that the page may have, 0..=1,000: as many as the client requested, else 1,000.
    pub max_parts: usize,
    /// Whether the client requested a percent-encoded key.
    pub encode_url: bool,
    /// The initiator of the upload.
    pub initiator: Owner<'a>,
    /// To whom the object will belong.
    pub owner: Owner<'a>,
    /// The upload's storage class.
    pub storage_class: StorageClass,
    /// Algorithm of the upload's checksums, and what the object's checksum will cover; `None` when
    /// the upload requested none.
    pub checksum: Option<(Algorithm, ChecksumType)>,
    /// The parts on the page, in ascending order of their numbers.
    pub parts: &'a [PartEntry<'a>],
}

/// Writes the response to ListParts.
pub fn list_parts(out: &mut Vec<u8>, result: &ListPartsResult<'_>) {
    let mut xml = Writer::document(out);
    xml.open_root("ListPartsResult");
    xml.text("Bucket", result.bucket);
    key_text(&mut xml, "Key", result.key, result.encode_url);
    xml.text("UploadId", result.upload_id);
    result.initiator.write("Initiator", &mut xml);
    result.owner.write("Owner", &mut xml);
    xml.text("StorageClass", result.storage_class.name());
    xml.number("PartNumberMarker", u64::from(result.part_number_marker));
    let last = result.parts.last().map_or(result.part_number_marker, |part| part.part_number);
    xml.number("NextPartNumberMarker", u64::from(last));
    xml.number("MaxParts", result.max_parts as u64);
    xml.boolean("IsTruncated", result.is_truncated);
    if let Some((algorithm, kind)) = result.checksum {
        xml.text("ChecksumAlgorithm", algorithm.name());
        xml.text("ChecksumType", kind.name());
    }
    for part in result.parts {
        xml.open("Part");
        xml.number("PartNumber", u64::from(part.part_number));
        xml.time("LastModified", part.last_modified_unix_ms);
        xml.etag("ETag", part.etag);
        xml.number("Size", part.size_bytes);
        if let Some(checksum) = part.checksum {
            checksum_text(&mut xml, checksum, None);
        }
        xml.close("Part");
    }
    xml.close("ListPartsResult");
}
