//! MinIO's extensions of the S3 API.
//!
//! A header that asks for MinIO's behaviour is refused, never ignored: the request would otherwise
//! succeed and do something else. Extensions that a query parameter selects have rows in
//! [`crate::ops`]. Listings with `metadata=true` are implemented. Runs on any core.

use stria_http::{
    Head, Query,
    percent::{Keep, encode},
};

use crate::{ErrorCode, Op, S3Error, config::tags::TagSet, response::RestoreStatus, xml::Writer};

const HEADER_PREFIX: &[u8] = b"x-minio-";
/// Asks to delete all versions of a key or prefix, or a bucket with its contents.
pub const FORCE_DELETE: &str = "x-minio-force-delete";

/// Returns whether a header's value turns its feature on.
#[must_use]
pub fn is_enabled(value: &[u8]) -> bool {
    !value.is_empty() && !value.eq_ignore_ascii_case(b"false")
}

/// Returns the error for a forced deletion.
#[must_use]
pub fn force_delete_error() -> S3Error {
    let message = "Forced deletion is not implemented. Delete each version, for example with \
                   `mc rm --recursive --versions --force`.";
    S3Error::new(ErrorCode::NotImplemented, message).with("Header", FORCE_DELETE.as_bytes())
}

/// Refuses a request that has an `x-minio-` header.
///
/// # Errors
/// `NotImplemented`, which names the header.
pub fn check_headers(head: &Head, op: Op) -> Result<(), S3Error> {
    for (name, value) in head.headers() {
        let is_minio =
            name.get(..HEADER_PREFIX.len()).is_some_and(|it| it.eq_ignore_ascii_case(HEADER_PREFIX));
        if !is_minio || !is_enabled(value) {
            continue;
        }
        if !name.eq_ignore_ascii_case(FORCE_DELETE.as_bytes()) {
            let message = "The request has a header of a MinIO extension that is not implemented.";
            return Err(S3Error::new(ErrorCode::NotImplemented, message).with("Header", name));
        }
        // Force changes nothing for an empty bucket; the handler refuses it for any other.
        if op != Op::DeleteBucket {
            return Err(force_delete_error());
        }
    }
    Ok(())
}

/// Returns the reason why an XML element that only MinIO knows is refused; `None` for other names.
pub(crate) fn unsupported_element(name: &str) -> Option<&'static str> {
    match name {
        "ExpiredObjectAllVersions" | "DelMarkerExpiration" | "AllVersionsExpiration" => Some(
            "Expiring all versions at once is a MinIO extension that is not implemented. Combine \
             Expiration with NoncurrentVersionExpiration.",
        ),
        "ExcludedPrefixes" | "ExcludeFolders" => Some(
            "Excluding keys from versioning is a MinIO extension that is not implemented. Expire \
             their noncurrent versions with a lifecycle rule.",
        ),
        "DeleteReplication" => Some("DeleteReplication is a MinIO extension that is not implemented."),
        _ => None,
    }
}

/// Returns whether a listing is to include the metadata and tags of each object.
#[must_use]
pub fn wants_metadata(query: Query<'_>) -> bool {
    query.get_raw("metadata") == Some(b"true")
}

/// The metadata of an object that a listing shows only on request.
#[derive(Clone, Debug, Default)]
pub struct ListedMetadata {
    /// Names and values of the headers that the object was stored with.
    pub headers: Vec<(String, Box<[u8]>)>,
    /// The object's tags.
    pub tags: TagSet,
    /// The state of the restore of an archived object, if there is one.
    pub restore: Option<RestoreStatus>,
}

impl ListedMetadata {
    pub(crate) fn write(&self, xml: &mut Writer<'_>) {
        if let Some(restore) = self.restore {
            restore.write(xml);
        }
        if !self.headers.is_empty() {
            xml.open("UserMetadata");
            // Header names become element names, and not every header name is valid as one.
            let is_name = |name: &str| name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b));
            for (name, value) in self.headers.iter().filter(|(name, _)| is_name(name)) {
                xml.bytes(name, value);
            }
            xml.close("UserMetadata");
        }
        let mut tags = Vec::new();
        for (key, value) in self.tags.pairs() {
            encode(key.as_bytes(), Keep::Unreserved, &mut tags);
            tags.push(b'=');
            encode(value.as_bytes(), Keep::Unreserved, &mut tags);
            tags.push(b'&');
        }
        if tags.pop().is_some() {
            xml.bytes("UserTags", &tags);
        }
    }
}
