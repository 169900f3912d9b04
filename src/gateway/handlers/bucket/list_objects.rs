//! The S3 operations ListObjects and ListObjectsV2.

use stria_engine::list::{ListKind, ListMarker, ListQuery};
use stria_s3::{
    checksum::EtagText,
    minio::ListedMetadata,
    request::{ContinuationToken, ListObjects, ListObjectsV2},
    response::{
        Contents, ListObjectsResult, ListObjectsV2Result, list_objects as write_v1,
        list_objects_v2 as write_v2,
    },
};

use super::{head_bucket::add_region, list_metadata, listing::Listing};
use crate::{
    auth::{Owners, request::Request},
    conn::{failure::Failure, reply::Reply},
    handlers::object::object_meta::{checksum_type, wire_algorithm, wire_class},
};

/// Handles ListObjects, the listing of version 1.
pub async fn list_objects(request: &Request<'_>) -> Result<Reply, Failure> {
    let wanted = ListObjects::parse(request.route)?;
    let bucket = request.bucket()?;
    let query = ListQuery {
        prefix: wanted.prefix.as_bytes().into(),
        delimiter: wanted.delimiter.as_deref().unwrap_or_default().as_bytes().into(),
        after: wanted.marker.as_deref().map(|marker| ListMarker::key(marker.as_bytes())),
        ..ListQuery::new(ListKind::Objects, list_metadata::page_size(request, wanted.max_keys))
    };
    let mut listing = Listing::fetch(request, bucket, query.skipping_marked_prefix()).await?;
    let metadata = list_metadata::of_page(request, bucket, &mut listing.page, ListKind::Objects).await?;
    let owners = Owners::of(request.identities, bucket);
    let rows = Rows::of(&listing, Some(&owners), &metadata);
    let mut out = listing.xml_buffer();
    let result = ListObjectsResult {
        bucket: request.route.bucket(),
        prefix: &wanted.prefix,
        marker: wanted.marker.as_deref().unwrap_or_default(),
        delimiter: wanted.delimiter.as_deref(),
        max_keys: wanted.max_keys,
        is_truncated: listing.page.is_truncated,
        // A marker is sent only when the request has a delimiter: other clients continue from the
        // last key that they got.
        next_marker: listing.next_key().filter(|_| wanted.delimiter.is_some()),
        encode_url: wanted.encode_url,
        contents: &rows.keys,
        common_prefixes: &rows.prefixes,
    };
    write_v1(&mut out, &result);
    let mut reply = listing.into_reply(request, out);
    add_region(&mut reply, bucket);
    Ok(reply)
}

/// Handles ListObjectsV2.
pub async fn list_objects_v2(request: &Request<'_>) -> Result<Reply, Failure> {
    let wanted = ListObjectsV2::parse(request.route)?;
    let bucket = request.bucket()?;
    let query = ListQuery {
        prefix: wanted.prefix.as_bytes().into(),
        delimiter: wanted.delimiter.as_deref().unwrap_or_default().as_bytes().into(),
        after: wanted.after().map(|after| ListMarker::key(after.as_bytes())),
        ..ListQuery::new(ListKind::Objects, list_metadata::page_size(request, wanted.max_keys))
    };
    let mut listing = Listing::fetch(request, bucket, query).await?;
    let metadata = list_metadata::of_page(request, bucket, &mut listing.page, ListKind::Objects).await?;
    let owners = Owners::of(request.identities, bucket);
    let rows = Rows::of(&listing, wanted.fetch_owner.then_some(&owners), &metadata);
    let next = listing.next_key().map(|after| ContinuationToken { after: after.to_owned() }.encode());
    let given = wanted.continuation.as_ref().map(ContinuationToken::encode);
    let mut out = listing.xml_buffer();
    let result = ListObjectsV2Result {
        bucket: request.route.bucket(),
        prefix: &wanted.prefix,
        delimiter: wanted.delimiter.as_deref(),
        start_after: wanted.start_after.as_deref(),
        continuation_token: given.as_deref(),
        next_continuation_token: next.as_deref(),
        max_keys: wanted.max_keys,
        encode_url: wanted.encode_url,
        contents: &rows.keys,
        common_prefixes: &rows.prefixes,
    };
    write_v2(&mut out, &result);
    let mut reply = listing.into_reply(request, out);
    add_region(&mut reply, bucket);
    Ok(reply)
}

/// The entries of a listing, sorted into objects and common prefixes for the XML.
struct Rows<'e> {
    keys: Vec<Contents<'e>>,
    prefixes: Vec<&'e str>,
}

impl<'e> Rows<'e> {
    fn of(listing: &'e Listing, owners: Option<&Owners<'e>>, metadata: &'e [ListedMetadata]) -> Self {
        let mut rows = Self { keys: Vec::with_capacity(listing.page.len()), prefixes: Vec::new() };
        for (index, key, entry) in listing.entries() {
            let Some(head) = entry.head() else {
                rows.prefixes.push(key);
                continue;
            };
            let checksum = head
                .checksum
                .map(|(algorithm, composite)| (wire_algorithm(algorithm), checksum_type(composite)));
            rows.keys.push(Contents {
                key,
                last_modified_unix_ms: head.modified_ms,
                etag: EtagText::new(&head.etag.md5, head.etag.part_count),
                checksum,
                size_bytes: head.size,
                storage_class: wire_class(head.storage_class),
                owner: owners.map(|owners| owners.shown(entry.owner())),
                metadata: metadata.get(index),
            });
        }
        rows
    }
}
