//! The S3 operation UploadPart.

use stria_engine::{
    calls::{FindUpload, PutPart},
    object::ObjectMeta,
};
use stria_s3::{
    ErrorCode, S3Error,
    checksum::{Algorithm, BodyHasher, ChecksumType},
    request::{UploadPart, stored_length},
};

use crate::{
    auth::request::Request,
    conn::{
        body::Body,
        failure::Failure,
        reply::{Reply, field},
    },
    handlers::{
        object::{
            encryption,
            object_meta::{stored_checksum, wire_algorithm, wire_checksum},
            store_body::{Destination, from_request, payload_sha256},
        },
        quota_reservation::QuotaReservation,
    },
};

/// Stores a part of an upload: receives its body, makes it durable, then writes the row of the
/// part.
pub async fn upload_part(request: &Request<'_>, body: &mut Body<'_>) -> Result<Reply, Failure> {
    let Request { state, head, route, payload, to, .. } = request;
    let wanted = UploadPart::parse(route, head, payload.has_trailer())?;
    let length = stored_length(head.framing(), body.decoded())?;
    let bucket = request.bucket()?;
    let upload = request.upload(bucket, &wanted.upload_id).await?;
    let pg = upload.locator.pg;
    let started = state.call(pg, FindUpload { upload: upload.clone() }).await?;
    check_client_upload(&started)?;
    let asked = asked_algorithm(&started);
    let given = wanted.checksums.algorithm();
    check_algorithm(asked, given)?;
    let default = asked.unwrap_or(Algorithm::Crc64Nvme);
    let encryption_key = encryption::of_part(request, bucket, &started, wanted.key.as_ref()).await?;
    let mut hasher = BodyHasher::new(wanted.checksums, payload_sha256(*payload), default);
    if asked.is_none() {
        // The checksum of the whole object will be its CRC64NVME, which follows from those of the
        // parts.
        hasher = hasher.with_crc64nvme();
    }
    let destination = Destination::new(request, &upload.locator, encryption_key.as_ref());
    let stored = from_request(state, &destination, body, hasher, length).await?;
    let mut meta = ObjectMeta::new(length, stored.digests.md5);
    meta.seal = encryption::stored(encryption_key.as_ref());
    meta.checksum = Some(stored_checksum(&stored.digests.checksum, ChecksumType::FullObject));
    meta.crc64nvme = stored.digests.crc64nvme;
    let (etag, checksum) = (meta.etag.to_string(), meta.checksum.as_ref().and_then(wire_checksum));
    let room = stored.room.as_ref().map(QuotaReservation::id).transpose()?;
    let put = PutPart { upload, number: wanted.part_number, meta, body: stored.body, reservation: room };
    state.call(pg, put).await?;
    QuotaReservation::spent(stored.room);
    to.note(|subject| subject.object_bytes = Some(length));
    Ok(to.empty(200, |out| {
        field(out, "ETag", format!("\"{etag}\"").as_bytes());
        if let Some((checksum, _)) = asked.or(given).and(checksum) {
            field(out, checksum.algorithm.header(), checksum.to_base64().as_bytes());
        }
        encryption::write(out, request, &started.seal, wanted.key.as_ref());
    }))
}

/// Refuses to add to or complete the upload of a replica, which has neither the bucket's encryption
/// nor the attributes that were authorized. Clients may only list and abort it.
///
/// # Errors
/// `InvalidRequest`
pub fn check_client_upload(upload: &ObjectMeta) -> Result<(), S3Error> {
    if upload.is_replica_upload() {
        let message = "The upload belongs to a replication or migration, and can only be aborted.";
        return Err(S3Error::new(ErrorCode::InvalidRequest, message));
    }
    Ok(())
}

/// The checksum algorithm that an upload was started with; `None` when the client chose none.
pub fn asked_algorithm(upload: &ObjectMeta) -> Option<Algorithm> {
    upload.checksum.as_ref().map(|checksum| wire_algorithm(checksum.algorithm))
}

/// Rejects the checksum algorithm `given` of a part, or of the whole object, when it does not fit
/// the upload. An upload that was started with the algorithm `asked` takes only that one. An upload
/// that was started without one rejects those that must be declared at its start.
///
/// # Errors
/// `InvalidRequest`
pub fn check_algorithm(asked: Option<Algorithm>, given: Option<Algorithm>) -> Result<(), S3Error> {
    match (asked, given) {
        (Some(asked), Some(given)) if asked != given => {
            let message = "Checksum Type mismatch occurred: the checksum is of another algorithm than the upload was started with.";
            Err(S3Error::new(ErrorCode::InvalidRequest, message)
                .with("ExpectedChecksumType", asked.name().as_bytes())
                .with("ActualChecksumType", given.name().as_bytes()))
        }
        (None, Some(given)) if given.must_be_declared() => {
            let message = "The upload was not created with this checksum algorithm.";
            Err(S3Error::new(ErrorCode::InvalidRequest, message)
                .with("ActualChecksumType", given.name().as_bytes()))
        }
        _ => Ok(()),
    }
}
