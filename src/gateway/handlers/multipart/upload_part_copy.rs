//! The S3 operation UploadPartCopy.

use std::pin::pin;

use stria_base::limits::PUT_BYTES_MAX;
use stria_engine::{
    calls::{FindUpload, PutPart},
    object::ObjectMeta,
};
use stria_http::response;
use stria_s3::{
    ErrorCode, S3Error,
    checksum::{Algorithm, ChecksumType},
    request::UploadPartCopy,
    response::{CopyResult, copy_result},
};

use super::upload_part::{asked_algorithm, check_client_upload};
use crate::{
    auth::request::Request,
    conn::{body::Body, failure::Failure, reply::Reply, stream::ObjectStream},
    handlers::{
        keep_alive,
        object::{
            copy_object::{SOURCE_VERSION_HEADER, find_source, plain_hasher},
            encryption,
            object_meta::{stored_checksum, wire_checksum},
            store_body::{Destination, from_object},
            versions,
        },
        quota_reservation::QuotaReservation,
    },
};

/// Copies a range of an object into a part.
pub async fn upload_part_copy(request: &Request<'_>, body: &mut Body<'_>) -> Result<Reply, Failure> {
    let Request { state, head, route, to, .. } = request;
    let wanted = UploadPartCopy::parse(route, head)?;
    let bucket = request.bucket()?;
    let upload = request.upload(bucket, &wanted.upload_id).await?;
    let pg = upload.locator.pg;
    let started = state.call(pg, FindUpload { upload: upload.clone() }).await?;
    check_client_upload(&started)?;
    let encryption_key = encryption::of_part(request, bucket, &started, wanted.key.as_ref()).await?;
    let (source_bucket, source_place, found, (pin, keys)) =
        find_source(request, &wanted.source, &wanted.source_conditions, wanted.source_key.as_ref()).await?;
    let (start, end) = match wanted.range {
        Some(range) => {
            let range = range.check(found.meta.size)?;
            (range.first, range.last + 1)
        }
        None => (0, found.meta.size),
    };
    if end - start > PUT_BYTES_MAX {
        return Err(S3Error::from(ErrorCode::EntityTooLarge).into());
    }
    let algorithm = asked_algorithm(&started).unwrap_or(Algorithm::Crc64Nvme);
    let mut source = ObjectStream::new(state, to.holder, &source_place, &found, start..end, pin, keys);
    let (hasher, bytes) = (plain_hasher(algorithm), end - start);
    let destination = Destination::new(request, &upload.locator, encryption_key.as_ref());
    let fields = |out: &mut response::Head<'_>| {
        versions::write_id_as(SOURCE_VERSION_HEADER, out, &source_bucket, found.meta.version);
        encryption::write(out, request, &started.seal, wanted.key.as_ref());
    };
    let copying = from_object(state, &destination, &mut source, hasher, bytes);
    let stored = keep_alive(request, body, fields, pin!(copying)).await?;
    let mut meta = ObjectMeta::new(end - start, stored.digests.md5);
    meta.seal = encryption::stored(encryption_key.as_ref());
    meta.checksum = Some(stored_checksum(&stored.digests.checksum, ChecksumType::FullObject));
    let (etag, checksum) = (meta.etag.to_string(), meta.checksum.as_ref().and_then(wire_checksum));
    let room = stored.room.as_ref().map(QuotaReservation::id).transpose()?;
    let put = PutPart { upload, number: wanted.part_number, meta, body: stored.body, reservation: room };
    let written = state.call(pg, put).await?;
    QuotaReservation::spent(stored.room);
    to.note(|subject| subject.object_bytes = Some(bytes));
    let mut out = Vec::with_capacity(512);
    let result = CopyResult {
        etag: &etag,
        last_modified_unix_ms: written.modified_ms,
        checksum: asked_algorithm(&started).and(checksum).map(|(checksum, _)| checksum),
        checksum_type: None,
    };
    copy_result(&mut out, &result, true);
    Ok(to.bytes(200, Some("application/xml"), out.into(), fields))
}
