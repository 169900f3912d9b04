//! The S3 operation ListParts.

use stria_engine::{calls, codec::owner_of_acl};
use stria_s3::{
    request::ListParts,
    response::{ListPartsResult, PartEntry, list_parts as write_parts},
};

use crate::{
    auth::{Owners, request::Request},
    conn::{failure::Failure, reply::Reply},
    handlers::{
        acl,
        object::{
            encryption, lifecycle,
            object_meta::{checksum_type, wire_algorithm, wire_checksum, wire_class},
        },
    },
};

/// Returns the parts that an upload has so far, in order of their numbers.
pub async fn list_parts(request: &Request<'_>) -> Result<Reply, Failure> {
    let wanted = ListParts::parse(request.route)?;
    let bucket = request.bucket()?;
    let upload = request.upload(bucket, &wanted.upload_id).await?;
    let list = calls::ListParts {
        upload: upload.clone(),
        after: wanted.part_number_marker,
        parts_max: wanted.max_parts,
    };
    let page = request.state.call(upload.locator.pg, list).await?;
    encryption::check_upload_key(request, bucket, &page.upload).await?;
    // Every part has a checksum, but S3 shows it only if the upload has named an algorithm.
    let asked = page.upload.checksum.as_ref();
    let etags: Vec<String> = page.parts.iter().map(|part| part.meta.etag.to_string()).collect();
    let parts: Vec<PartEntry<'_>> = page
        .parts
        .iter()
        .zip(&etags)
        .map(|(part, etag)| PartEntry {
            part_number: part.number,
            last_modified_unix_ms: part.meta.modified_ms,
            etag,
            size_bytes: part.meta.size,
            checksum: asked
                .and(part.meta.checksum.as_ref())
                .and_then(wire_checksum)
                .map(|(checksum, _)| checksum),
        })
        .collect();
    // The response shows the owner that the completed object will have.
    let object_acl = acl::of_completed(bucket, &page.upload.acl);
    let owners = Owners::of(request.identities, bucket);
    let result = ListPartsResult {
        bucket: &bucket.name,
        key: request.route.key(),
        upload_id: &wanted.upload_id,
        part_number_marker: wanted.part_number_marker,
        is_truncated: page.more && !parts.is_empty(),
        max_parts: wanted.max_parts,
        encode_url: wanted.encode_url,
        initiator: owners.writer(owner_of_acl(&page.upload.acl)),
        owner: owners.shown(owner_of_acl(&object_acl)),
        storage_class: wire_class(page.upload.storage_class),
        checksum: asked.map(|asked| (wire_algorithm(asked.algorithm), checksum_type(asked.composite))),
        parts: &parts,
    };
    let mut out = Vec::with_capacity(256 * parts.len() + 512);
    write_parts(&mut out, &result);
    let begun_ms = page.upload.modified_ms;
    Ok(request.to.bytes(200, Some("application/xml"), out.into(), |out| {
        lifecycle::write_abort(out, request, bucket, begun_ms);
    }))
}
