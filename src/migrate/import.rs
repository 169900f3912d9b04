//! The message that adds a version from another store to a bucket.
//!
//! It is a replica message (`PUT /-/v1/replica/BUCKET/KEY`) whose manifest is
//! `{"import": ImportedVersion}`. Content headers, user metadata, tags and the storage class are
//! headers of the request, as in PutObject. Each body is followed by its CRC-64/NVME. The receiver
//! computes the ETag, and ignores a version whose id it has already. In a bucket without versions,
//! the `null` version replaces the object.
//!
//! The manifest `{"progress": ImportedVersion}` has no bodies, and gets an `ImportProgress`.

use serde::{Deserialize, Serialize};

/// The header with the length of the manifest, in bytes.
pub const MANIFEST_LENGTH: &str = "x-stria-manifest-length";
/// The header with the SHA-256 of the manifest, in hexadecimal.
pub const MANIFEST_SHA256: &str = "x-stria-manifest-sha256";
/// The length of the checksum after each body.
pub const CHECKSUM_BYTES: usize = 8;

/// The properties of a version that PutObject cannot set.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ImportedVersion {
    /// The version id, which also orders the versions of the key.
    pub id: u128,
    /// Whether clients know the version as `null`.
    pub is_null: bool,
    /// Whether the version is a delete marker.
    pub is_delete_marker: bool,
    /// The modification time, in milliseconds since 1970.
    pub modified_ms: u64,
    /// The size of the object, in bytes.
    pub size: u64,
    /// The size of each part; empty for an object that was put in one piece.
    pub part_sizes: Vec<u64>,
    /// The number of leading parts whose bodies an earlier message has carried.
    #[serde(default)]
    pub omitted_parts: u16,
    /// The ETag that the content must have, without quotes. A mismatch gets `BadDigest`.
    pub etag: Option<String>,
    /// The retention, which may have ended.
    pub retention: Option<Retention>,
    /// Whether a version without a retention stays so, although its bucket has a default. This is
    /// authorized like a retention that ends now.
    #[serde(default)]
    pub skips_default_retention: bool,
    /// Whether the version is under a legal hold.
    pub is_held: bool,
    /// Whether to encrypt the version even if its bucket has no default encryption.
    pub is_encrypted: bool,
}

/// The retention of a version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retention {
    /// Whether the mode is compliance rather than governance.
    pub is_compliance: bool,
    /// The end, in milliseconds since 1970.
    pub until_ms: u64,
}
