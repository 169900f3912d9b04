//! The S3 operation ListMultipartUploads.

use stria_engine::{
    EngineError,
    calls::{FindUpload, UploadLocator},
    codec::owner_of_acl,
    keys::UploadId,
    list::{ListKind, ListMarker, ListQuery},
};
use stria_meta::Bucket;
use stria_s3::{
    S3Error,
    request::ListMultipartUploads,
    response::{self, ListUploadsResult, list_uploads},
};

use crate::{
    auth::{
        Owners,
        request::{Request, parse_upload_id},
    },
    conn::{failure::Failure, reply::Reply},
    handlers::{
        acl::of_completed,
        bucket::listing::Listing,
        object::object_meta::{checksum_type, wire_algorithm, wire_class},
        print_upload_id,
    },
};

/// Parses an `upload-id-marker`, which must be an id of `key`. Its upload may have ended since the
/// previous page, so it is looked up only if the id does not show its key.
async fn parse_marker(
    request: &Request<'_>,
    bucket: &Bucket,
    key: &str,
    text: &str,
) -> Result<UploadId, Failure> {
    let invalid = || S3Error::argument("Invalid uploadId marker", "upload-id-marker", text.as_bytes());
    let id = parse_upload_id(text).map_err(|_| invalid())?;
    if id.has_hash_of(key.as_bytes()) {
        return Ok(id);
    }
    let upload = UploadLocator { locator: request.locator_of(bucket, key), id };
    match request.state.call(upload.locator.pg, FindUpload { upload }).await {
        Ok(_) => Ok(id),
        Err(EngineError::NoSuchUpload) => Err(invalid().into()),
        Err(error) => Err(error.into()),
    }
}

/// Returns the uploads in progress, in order of their keys, and of the time they began.
pub async fn list_multipart_uploads(request: &Request<'_>) -> Result<Reply, Failure> {
    let wanted = ListMultipartUploads::parse(request.route)?;
    let bucket = request.bucket()?;
    let marker_id = match (&wanted.key_marker, &wanted.upload_id_marker) {
        (Some(key), Some(id)) => Some(parse_marker(request, bucket, key, id).await?),
        _ => None,
    };
    let query = ListQuery {
        prefix: wanted.prefix.as_bytes().into(),
        delimiter: wanted.delimiter.as_deref().unwrap_or_default().as_bytes().into(),
        after: wanted.key_marker.as_deref().map(|key| match marker_id {
            Some(id) => ListMarker::upload(key.as_bytes(), id),
            None => ListMarker::key(key.as_bytes()),
        }),
        ..ListQuery::new(ListKind::Uploads, wanted.max_uploads)
    };
    let listing = Listing::fetch(request, bucket, query.skipping_marked_prefix()).await?;
    let entries = || listing.page.entries();
    let ids =
        Vec::from_iter(entries().map(|it| it.upload().map_or(String::new(), |(id, _)| print_upload_id(id))));
    let object_owners =
        Vec::from_iter(entries().map(|it| owner_of_acl(&of_completed(bucket, it.acl())).to_vec()));
    let owners = Owners::of(request.identities, bucket);
    let mut uploads = Vec::with_capacity(ids.len());
    let mut prefixes = Vec::new();
    for (index, key, entry) in listing.entries() {
        let Some(head) = entry.head() else {
            prefixes.push(key);
            continue;
        };
        uploads.push(response::UploadEntry {
            key,
            upload_id: &ids[index],
            initiator: owners.writer(entry.owner()),
            owner: owners.shown(&object_owners[index]),
            storage_class: wire_class(head.storage_class),
            initiated_unix_ms: head.modified_ms,
            checksum: head
                .checksum
                .map(|(algorithm, composite)| (wire_algorithm(algorithm), checksum_type(composite))),
        });
    }
    let result = ListUploadsResult {
        bucket: request.route.bucket(),
        prefix: &wanted.prefix,
        delimiter: wanted.delimiter.as_deref(),
        key_marker: wanted.key_marker.as_deref().unwrap_or_default(),
        upload_id_marker: wanted.upload_id_marker.as_deref().unwrap_or_default(),
        next: listing.next_key().zip(ids.last().map(String::as_str)),
        max_uploads: wanted.max_uploads,
        encode_url: wanted.encode_url,
        uploads: &uploads,
        common_prefixes: &prefixes,
    };
    let mut out = listing.xml_buffer();
    list_uploads(&mut out, &result);
    Ok(listing.into_reply(request, out))
}
