//! Writes the responses to ListObjects, ListObjectsV2 and ListMultipartUploads.
//!
//! Invariant: the parameters echoed are those the client sent, encoded as the keys are. Runs on any
//! core.

use super::{Owner, key_characters, key_text};
use crate::checksum::{Algorithm, ChecksumType, EtagText};
use crate::content::StorageClass;
use crate::xml::Writer;

/// One object of a listing.
#[derive(Clone, Copy, Debug)]
pub struct Contents<'a> {
    /// Key of the object.
    pub key: &'a str,
    /// When the object was last modified, in milliseconds since 1970.
    pub last_modified_unix_ms: u64,
    /// Entity tag of the object.
    pub etag: EtagText,
    /// Algorithm of the object's checksum, and what the checksum covers; `None` when the object has
    /// none.
    pub checksum: Option<(Algorithm, ChecksumType)>,
    /// The object's size in bytes.
    pub size_bytes: u64,
    /// Storage class of the object.
    pub storage_class: StorageClass,
    /// Owner of the object; `None` when the listing does not show owners.
    pub owner: Option<Owner<'a>>,
    /// Further metadata, if the client requested it.
    pub metadata: Option<&'a crate::minio::ListedMetadata>,
}

/// The state of a restore, for a listing with `x-amz-optional-object-attributes: RestoreStatus`.
#[derive(Clone, Copy, Debug)]
pub struct RestoreStatus {
    /// When the restored copy expires, in milliseconds since 1970; `None` while it is being made.
    pub expiry_unix_ms: Option<u64>,
}

impl RestoreStatus {
    pub(crate) fn write(self, xml: &mut Writer<'_>) {
        xml.open("RestoreStatus");
        xml.boolean("IsRestoreInProgress", self.expiry_unix_ms.is_none());
        if let Some(expiry) = self.expiry_unix_ms {
            xml.time("RestoreExpiryDate", expiry);
        }
        xml.close("RestoreStatus");
    }
}

fn contents(xml: &mut Writer<'_>, entry: &Contents<'_>, encode_url: bool) {
    // A page has a thousand of these elements: XML tags that stand side by side are written with
    // one call.
    xml.constant("<Contents><Key>");
    key_characters(xml, entry.key, encode_url);
    xml.constant("</Key><LastModified>");
    xml.instant(entry.last_modified_unix_ms);
    xml.constant("</LastModified><ETag>&quot;");
    xml.etag_digits(&entry.etag);
    xml.constant("&quot;</ETag>");
    if let Some((algorithm, kind)) = entry.checksum {
        xml.constant("<ChecksumAlgorithm>");
        xml.constant(algorithm.name());
        xml.constant("</ChecksumAlgorithm><ChecksumType>");
        xml.constant(kind.name());
        xml.constant("</ChecksumType>");
    }
    xml.constant("<Size>");
    xml.digits(entry.size_bytes);
    xml.constant("</Size>");
    if let Some(owner) = &entry.owner {
        owner.write("Owner", xml);
    }
    if let Some(metadata) = entry.metadata {
        metadata.write(xml);
    }
    xml.constant("<StorageClass>");
    xml.constant(entry.storage_class.name());
    xml.constant("</StorageClass></Contents>");
}

pub(super) fn common_prefixes(xml: &mut Writer<'_>, prefixes: &[&str], encode_url: bool) {
    for prefix in prefixes {
        xml.open("CommonPrefixes");
        key_text(xml, "Prefix", prefix, encode_url);
        xml.close("CommonPrefixes");
    }
}

pub(super) fn optional_key(xml: &mut Writer<'_>, element: &str, key: Option<&str>, encode_url: bool) {
    if let Some(key) = key {
        key_text(xml, element, key, encode_url);
    }
}

/// The response to ListObjects.
#[derive(Clone, Copy, Debug)]
pub struct ListObjectsResult<'a> {
    /// Name of the bucket.
    pub bucket: &'a str,
    /// The prefix that the client sent.
    pub prefix: &'a str,
    /// The marker that the client sent; empty when it sent none.
    pub marker: &'a str,
    /// The delimiter that the client sent.
    pub delimiter: Option<&'a str>,
    /// Most keys that the page may have, 0..=1,000: as many as the client requested, else 1,000.
    pub max_keys: usize,
    /// Whether there are more keys, so that the client has to ask for another page.
    pub is_truncated: bool,
    /// The marker with which the client requests the next page; S3 sends it only when the request
    /// has a delimiter.
    pub next_marker: Option<&'a str>,
    /// Whether the client requested percent-encoded keys.
    pub encode_url: bool,
    /// The objects on the page, in UTF-8 binary order of their keys.
    pub contents: &'a [Contents<'a>],
    /// The common prefixes on the page, in UTF-8 binary order.
    pub common_prefixes: &'a [&'a str],
}

/// Writes the response to ListObjects.
pub fn list_objects(out: &mut Vec<u8>, result: &ListObjectsResult<'_>) {
    let mut xml = Writer::document(out);
    let url = result.encode_url;
    xml.open_root("ListBucketResult");
    xml.text("Name", result.bucket);
    key_text(&mut xml, "Prefix", result.prefix, url);
    key_text(&mut xml, "Marker", result.marker, url);
    if result.is_truncated {
        optional_key(&mut xml, "NextMarker", result.next_marker.filter(|_| result.delimiter.is_some()), url);
    }
    xml.number("MaxKeys", result.max_keys as u64);
    optional_key(&mut xml, "Delimiter", result.delimiter, url);
    xml.optional("EncodingType", url.then_some("url"));
    xml.boolean("IsTruncated", result.is_truncated);
    result.contents.iter().for_each(|entry| contents(&mut xml, entry, url));
    common_prefixes(&mut xml, result.common_prefixes, url);
    xml.close("ListBucketResult");
}

/// The response to ListObjectsV2.
#[derive(Clone, Copy, Debug)]
pub struct ListObjectsV2Result<'a> {
    /// Name of the bucket.
    pub bucket: &'a str,
    /// The prefix that the client sent.
    pub prefix: &'a str,
    /// The delimiter that the client sent.
    pub delimiter: Option<&'a str>,
    /// The key `start-after` that the client sent.
    pub start_after: Option<&'a str>,
    /// The continuation token that the client sent.
    pub continuation_token: Option<&'a str>,
    /// The continuation token of the next page; `None` when this is the last page.
    pub next_continuation_token: Option<&'a str>,
    /// Most keys that the page may have, 0..=1,000: as many as the client requested, else 1,000.
    pub max_keys: usize,
    /// Whether the client requested percent-encoded keys.
    pub encode_url: bool,
    /// The objects on the page, in UTF-8 binary order of their keys.
    pub contents: &'a [Contents<'a>],
    /// The common prefixes on the page, in UTF-8 binary order.
    pub common_prefixes: &'a [&'a str],
}

/// Writes the response to ListObjectsV2. Its `KeyCount` counts keys and common prefixes alike.
pub fn list_objects_v2(out: &mut Vec<u8>, result: &ListObjectsV2Result<'_>) {
    let mut xml = Writer::document(out);
    let url = result.encode_url;
    let key_count = result.contents.len() + result.common_prefixes.len();
    assert!(key_count <= result.max_keys, "{key_count} keys on a page of {}", result.max_keys);
    xml.open_root("ListBucketResult");
    xml.text("Name", result.bucket);
    key_text(&mut xml, "Prefix", result.prefix, url);
    optional_key(&mut xml, "StartAfter", result.start_after, url);
    xml.optional("ContinuationToken", result.continuation_token);
    xml.optional("NextContinuationToken", result.next_continuation_token);
    xml.number("KeyCount", key_count as u64);
    xml.number("MaxKeys", result.max_keys as u64);
    optional_key(&mut xml, "Delimiter", result.delimiter, url);
    xml.optional("EncodingType", url.then_some("url"));
    xml.boolean("IsTruncated", result.next_continuation_token.is_some());
    result.contents.iter().for_each(|entry| contents(&mut xml, entry, url));
    common_prefixes(&mut xml, result.common_prefixes, url);
    xml.close("ListBucketResult");
}

/// One upload in the response to ListMultipartUploads.
#[derive(Clone, Copy, Debug)]
pub struct UploadEntry<'a> {
    /// Key of the object that the upload will become.
    pub key: &'a str,
    /// Id of the upload.
    pub upload_id: &'a str,
    /// The initiator of the upload.
    pub initiator: Owner<'a>,
    /// To whom the object will belong.
    pub owner: Owner<'a>,
    /// Storage class of the object to come.
    pub storage_class: StorageClass,
    /// When the upload was started, in milliseconds since 1970.
    pub initiated_unix_ms: u64,
    /// Algorithm of the upload's checksums, and what the object's checksum will cover; `None` when
    /// the upload requested none.
    pub checksum: Option<(Algorithm, ChecksumType)>,
}

/// The response to ListMultipartUploads.
#[derive(Clone, Copy, Debug)]
pub struct ListUploadsResult<'a> {
    /// Name of the bucket.
    pub bucket: &'a str,
    /// The prefix that the client sent.
    pub prefix: &'a str,
    /// The delimiter that the client sent.
    pub delimiter: Option<&'a str>,
    /// The key marker that the client sent; empty when it sent none.
    pub key_marker: &'a str,
    /// The upload id marker that the client sent; empty when it sent none.
    pub upload_id_marker: &'a str,
    /// Key and id of the upload after which the next page starts; `None` when this is the last
    /// page.
    pub next: Option<(&'a str, &'a str)>,
    /// Most uploads that the page may have, 0..=1,000: as many as the client requested, else 1,000.
    pub max_uploads: usize,
    /// Whether the client requested percent-encoded keys.
    pub encode_url: bool,
    /// The uploads on the page, by key, then by upload id.
    pub uploads: &'a [UploadEntry<'a>],
    /// The common prefixes on the page.
    pub common_prefixes: &'a [&'a str],
}

/// Writes the response to ListMultipartUploads.
pub fn list_uploads(out: &mut Vec<u8>, result: &ListUploadsResult<'_>) {
    let mut xml = Writer::document(out);
    let url = result.encode_url;
    xml.open_root("ListMultipartUploadsResult");
    xml.text("Bucket", result.bucket);
    key_text(&mut xml, "KeyMarker", result.key_marker, url);
    xml.text("UploadIdMarker", result.upload_id_marker);
    if let Some((key, upload_id)) = result.next {
        key_text(&mut xml, "NextKeyMarker", key, url);
        xml.text("NextUploadIdMarker", upload_id);
    }
    key_text(&mut xml, "Prefix", result.prefix, url);
    optional_key(&mut xml, "Delimiter", result.delimiter, url);
    xml.optional("EncodingType", url.then_some("url"));
    xml.number("MaxUploads", result.max_uploads as u64);
    xml.boolean("IsTruncated", result.next.is_some());
    for upload in result.uploads {
        xml.open("Upload");
        key_text(&mut xml, "Key", upload.key, url);
        xml.text("UploadId", upload.upload_id);
        upload.initiator.write("Initiator", &mut xml);
        upload.owner.write("Owner", &mut xml);
        xml.text("StorageClass", upload.storage_class.name());
        xml.time("Initiated", upload.initiated_unix_ms);
        if let Some((algorithm, kind)) = upload.checksum {
            xml.text("ChecksumAlgorithm", algorithm.name());
            xml.text("ChecksumType", kind.name());
        }
        xml.close("Upload");
    }
    common_prefixes(&mut xml, result.common_prefixes, url);
    xml.close("ListMultipartUploadsResult");
}
