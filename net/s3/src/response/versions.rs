//! Writes the response to ListObjectVersions.

use super::{
    Owner, key_text,
    list::{common_prefixes, optional_key},
};
use crate::{
    checksum::{Algorithm, ChecksumType, EtagText},
    content::StorageClass,
    xml::Writer,
};

/// One version or delete marker in the response to ListObjectVersions.
#[derive(Clone, Copy, Debug)]
pub struct VersionRow<'a> {
    /// Key of the version.
    pub key: &'a str,
    /// Id of the version, or `null`.
    pub version_id: &'a str,
    /// Whether the version is the newest of its key.
    pub is_latest: bool,
    /// Whether the version is a delete marker.
    pub is_delete_marker: bool,
    /// When the version was made, in milliseconds since 1970.
    pub last_modified_unix_ms: u64,
    /// Entity tag of the version.
    pub etag: EtagText,
    /// Algorithm of the version's checksum, and what the checksum covers; `None` when the version
    /// has none.
    pub checksum: Option<(Algorithm, ChecksumType)>,
    /// Size of the version in bytes.
    pub size_bytes: u64,
    /// Storage class of the version.
    pub storage_class: StorageClass,
    /// Owner of the version.
    pub owner: Owner<'a>,
    /// Further metadata, if the client requested it.
    pub metadata: Option<&'a crate::minio::ListedMetadata>,
}

/// The response to ListObjectVersions.
#[derive(Clone, Copy, Debug)]
pub struct ListVersionsResult<'a> {
    /// Name of the bucket.
    pub bucket: &'a str,
    /// The prefix that the client sent.
    pub prefix: &'a str,
    /// The key marker that the client sent; empty when it sent none.
    pub key_marker: &'a str,
    /// The version id marker that the client sent; empty when it sent none.
    pub version_id_marker: &'a str,
    /// The key marker with which the client requests the next page; `None` when this is the last
    /// page.
    pub next_key_marker: Option<&'a str>,
    /// The version id marker with which the client requests the next page; `None` when this page
    /// ends with a common prefix.
    pub next_version_id_marker: Option<&'a str>,
    /// The delimiter that the client sent.
    pub delimiter: Option<&'a str>,
    /// Most versions that the page may have, 0..=1,000: as many as the client requested, else
    /// 1,000.
    pub max_keys: usize,
    /// Whether the client requested percent-encoded keys.
    pub encode_url: bool,
    /// The versions on the page: keys in UTF-8 binary order, versions of a key newest first.
    pub versions: &'a [VersionRow<'a>],
    /// The common prefixes on the page, in UTF-8 binary order.
    pub common_prefixes: &'a [&'a str],
}

/// Writes the response to ListObjectVersions.
pub fn list_versions(out: &mut Vec<u8>, result: &ListVersionsResult<'_>) {
    let mut xml = Writer::document(out);
    let url = result.encode_url;
    xml.open_root("ListVersionsResult");
    xml.text("Name", result.bucket);
    key_text(&mut xml, "Prefix", result.prefix, url);
    key_text(&mut xml, "KeyMarker", result.key_marker, url);
    xml.text("VersionIdMarker", result.version_id_marker);
    optional_key(&mut xml, "NextKeyMarker", result.next_key_marker, url);
    xml.optional("NextVersionIdMarker", result.next_version_id_marker);
    xml.number("MaxKeys", result.max_keys as u64);
    optional_key(&mut xml, "Delimiter", result.delimiter, url);
    xml.optional("EncodingType", url.then_some("url"));
    xml.boolean("IsTruncated", result.next_key_marker.is_some());
    for row in result.versions {
        let element = if row.is_delete_marker { "DeleteMarker" } else { "Version" };
        xml.open(element);
        key_text(&mut xml, "Key", row.key, url);
        xml.text("VersionId", row.version_id);
        xml.boolean("IsLatest", row.is_latest);
        xml.time("LastModified", row.last_modified_unix_ms);
        if !row.is_delete_marker {
            xml.constant("<ETag>&quot;");
            xml.etag_digits(&row.etag);
            xml.constant("&quot;</ETag>");
            if let Some((algorithm, kind)) = row.checksum {
                xml.text("ChecksumAlgorithm", algorithm.name());
                xml.text("ChecksumType", kind.name());
            }
            xml.number("Size", row.size_bytes);
        }
        row.owner.write("Owner", &mut xml);
        if !row.is_delete_marker {
            xml.text("StorageClass", row.storage_class.name());
        }
        if let Some(metadata) = row.metadata {
            metadata.write(&mut xml);
        }
        xml.close(element);
    }
    common_prefixes(&mut xml, result.common_prefixes, url);
    xml.close("ListVersionsResult");
}
