//! The S3 operation CreateMultipartUpload.

use stria_engine::{
    calls::CreateUpload,
    object::{ObjectMeta, StoredChecksum},
};
use stria_env::Env;
use stria_s3::{checksum::ChecksumType, request::CreateMultipartUpload, response::create_upload};

use crate::{
    auth::request::Request,
    conn::{
        failure::Failure,
        reply::{Reply, field},
    },
    handlers::{
        acl,
        object::{
            encryption, lifecycle, object_lock,
            object_meta::{put_content, stored_algorithm},
        },
        print_upload_id,
        quota_reservation::{NewRow, QuotaReservation},
    },
};

/// Begins a multipart upload: stores the metadata that the object will have, and gives the upload
/// its id.
pub async fn create_multipart_upload(request: &Request<'_>) -> Result<Reply, Failure> {
    let Request { state, head, route, to, .. } = request;
    let wanted = CreateMultipartUpload::parse(head)?;
    let bucket = request.bucket()?;
    let mut meta = ObjectMeta::new(0, [0; 16]);
    put_content(&mut meta, &wanted.content)?;
    meta.acl = acl::of_upload(request, bucket)?;
    meta.lock = object_lock::asked(request, bucket)?;
    let encryption_key = encryption::of_write(request, bucket, wanted.encryption.as_ref()).await?;
    // This data key encrypts no body. It only serves to check that parts and reads use the same
    // SSE-C key.
    meta.seal = encryption::stored(encryption_key.as_ref());
    let seal = meta.seal.clone();
    // A checksum with an empty value only names the algorithm; the parts and
    // CompleteMultipartUpload compute the checksums.
    meta.checksum = wanted.checksum.map(|(algorithm, kind)| StoredChecksum {
        algorithm: stored_algorithm(algorithm),
        composite: kind == ChecksumType::Composite,
        value: Box::default(),
    });
    let locator = request.locator(bucket);
    let pg = locator.pg;
    let _room = QuotaReservation::get(state, &locator, NewRow::Upload, 0).await?;
    let id = state.call(pg, CreateUpload { locator, random: state.env.random(), meta }).await?;
    let mut out = Vec::with_capacity(512);
    create_upload(&mut out, &bucket.name, route.key(), &print_upload_id(id));
    Ok(to.bytes(200, Some("application/xml"), out.into(), |out| {
        if let Some((algorithm, kind)) = wanted.checksum {
            field(out, "x-amz-checksum-algorithm", algorithm.name().as_bytes());
            field(out, "x-amz-checksum-type", kind.name().as_bytes());
        }
        lifecycle::write_abort(out, request, bucket, state.now_ms());
        encryption::write(out, request, &seal, encryption::client_key(wanted.encryption.as_ref()));
        encryption::write_context(out, &seal);
    }))
}
