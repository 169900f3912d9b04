//! The S3 operation ListMultipartUploads.

use stria_engine::{
    codec::owner_of_acl,
    list::{ListKind, ListMarker, ListQuery},
};
use stria_s3::{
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

/// Returns the uploads in progress, in order of their keys, and of the time they began.
pub async fn list_multipart_uploads(request: &Request<'_>) -> Result<Reply, Failure> {
    let wanted = ListMultipartUploads::parse(request.route)?;
    let bucket = request.bucket()?;
    let marker_id = wanted.upload_id_marker.as_deref().map(parse_upload_id).transpose()?;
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
        bucket: &bucket.name,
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
