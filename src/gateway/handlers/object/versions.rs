//! The S3 operation ListObjectVersions, and version id response headers. Runs on the accepting
//! core.

use stria_engine::{
    EngineError,
    calls::{Lookup, ReadRange},
    codec::RowHead,
    list::{ListEntry, ListKind, ListMarker, ListQuery},
    object::{Version, VersionId, VersionSelector, Versioning},
};
use stria_http::response;
use stria_meta::Bucket;
use stria_s3::{
    checksum::EtagText,
    request::ListObjectVersions,
    response::{ListVersionsResult, VersionRow, list_versions as write_versions},
};

use super::object_meta::{checksum_type, wire_algorithm, wire_class};
use crate::{
    auth::{Owners, request::Request},
    conn::{
        failure::Failure,
        reply::{Reply, field},
        version_id::{parse_version, print_version},
    },
    handlers::bucket::{list_metadata, listing::Listing},
};

/// Writes the header `x-amz-version-id`, but only in a bucket that has or had versions.
pub fn write_id(out: &mut response::Head<'_>, bucket: &Bucket, version: Option<Version>) {
    write_id_as("x-amz-version-id", out, bucket, version);
}

/// Writes a version id as the header `name`, but only in a bucket that has or had versions.
pub fn write_id_as(
    name: &'static str,
    out: &mut response::Head<'_>,
    bucket: &Bucket,
    version: Option<Version>,
) {
    match version {
        Some(version) => field(out, name, print_version(version).as_bytes()),
        None if bucket.settings.versioning != Versioning::Off => field(out, name, b"null"),
        None => {}
    }
}

/// Handles ListObjectVersions.
pub async fn list_object_versions(request: &Request<'_>) -> Result<Reply, Failure> {
    let wanted = ListObjectVersions::parse(request.route)?;
    let bucket = request.bucket()?;
    let after = match (&wanted.key_marker, wanted.version_id_marker.as_deref()) {
        (None, _) => None,
        (Some(key), None) => Some(ListMarker::key(key.as_bytes())),
        (Some(key), Some(marker)) => {
            let id = match parse_version(Some(marker))? {
                VersionSelector::Id(id) => id,
                _ => null_of(request, bucket, key).await?,
            };
            Some(ListMarker::version(key.as_bytes(), id))
        }
    };
    let query = ListQuery {
        prefix: wanted.prefix.as_bytes().into(),
        delimiter: wanted.delimiter.as_deref().unwrap_or_default().as_bytes().into(),
        after,
        ..ListQuery::new(ListKind::Versions, list_metadata::page_size(request, wanted.max_keys))
    };
    let mut listing = Listing::fetch(request, bucket, query.skipping_marked_prefix()).await?;
    let metadata = list_metadata::of_page(request, bucket, &mut listing.page, ListKind::Versions).await?;
    let ids = Vec::from_iter(listing.page.entries().map(|entry| entry.version().as_ref().map(id_of)));
    let owners = Owners::of(request.identities, bucket);
    let mut rows = Vec::with_capacity(ids.len());
    let mut prefixes = Vec::new();
    for (index, key, entry) in listing.entries() {
        match entry.head().zip(ids[index].as_deref()) {
            Some((head, id)) => {
                rows.push(VersionRow { metadata: metadata.get(index), ..row(key, entry, &head, id, &owners) })
            }
            None => prefixes.push(key),
        }
    }
    let next_version =
        listing.page.truncated_at().and_then(|last| last.version()).map(|it| marker_of(bucket, &it));
    let result = ListVersionsResult {
        bucket: request.route.bucket(),
        prefix: &wanted.prefix,
        key_marker: wanted.key_marker.as_deref().unwrap_or_default(),
        version_id_marker: wanted.version_id_marker.as_deref().unwrap_or_default(),
        next_key_marker: listing.next_key(),
        next_version_id_marker: next_version.as_deref(),
        delimiter: wanted.delimiter.as_deref(),
        max_keys: wanted.max_keys,
        encode_url: wanted.encode_url,
        versions: &rows,
        common_prefixes: &prefixes,
    };
    let mut out = listing.xml_buffer();
    write_versions(&mut out, &result);
    Ok(listing.into_reply(request, out))
}

fn id_of((id, head): &(VersionId, RowHead)) -> String {
    print_version(Version { id: *id, is_null: head.is_null })
}

/// Returns the marker that continues a listing after a version. A null version that may have other
/// versions around it is named by its internal id, because it can be deleted or replaced before the
/// next request.
fn marker_of(bucket: &Bucket, (id, head): &(VersionId, RowHead)) -> String {
    print_version(Version { id: *id, is_null: head.is_null && bucket.settings.versioning == Versioning::Off })
}

fn row<'r>(
    key: &'r str,
    entry: ListEntry<'r>,
    head: &RowHead,
    version_id: &'r str,
    owners: &Owners<'r>,
) -> VersionRow<'r> {
    VersionRow {
        key,
        version_id,
        is_latest: entry.is_latest(),
        is_delete_marker: head.is_delete_marker,
        last_modified_unix_ms: head.modified_ms,
        etag: EtagText::new(&head.etag.md5, head.etag.part_count),
        checksum: head
            .checksum
            .map(|(algorithm, composite)| (wire_algorithm(algorithm), checksum_type(composite))),
        size_bytes: head.size,
        storage_class: wire_class(head.storage_class),
        owner: owners.shown(entry.owner()),
        metadata: None,
    }
}

/// The id of a key's null version, so that a page of the listing can begin after it. If that
/// version is gone, its position is unknown, and the page begins with the key's newest version.
async fn null_of(request: &Request<'_>, bucket: &Bucket, key: &str) -> Result<VersionId, Failure> {
    let lookup = Lookup {
        locator: request.locator_of(bucket, key),
        version: VersionSelector::Null,
        body: false,
        range: ReadRange::All,
    };
    match request.look_up(lookup).await {
        Ok(found) => {
            // In a past state, the id of an object does not depend on its row.
            let row_hlc = if request.as_of.is_some() { Default::default() } else { found.hlc };
            let plain = VersionId::of_plain(found.meta.modified_ms, row_hlc);
            Ok(found.meta.version.map_or(plain, |version| version.id))
        }
        Err(EngineError::IsDeleteMarker { version, .. }) => Ok(version.id),
        Err(EngineError::NoSuchVersion) => Ok(VersionId(u128::MAX)),
        Err(error) => Err(error.into()),
    }
}
