//! The S3 operation CompleteMultipartUpload.

use std::pin::pin;

use stria_base::limits::{PART_BYTES_MIN, PART_COUNT_MAX};
use stria_engine::{
    EngineError,
    calls::{
        CompleteUpload, ListParts, Lookup, PartEntry, PartsPage, PickedPart, ReadRange, UploadLocator,
        Written,
    },
    object::{Etag, ObjectMeta, VersionSelector},
};
use stria_http::{Head, response};
use stria_meta::Bucket;
use stria_s3::{
    ErrorCode, S3Error,
    checksum::{
        Algorithm, BodyHasher, Checksum, ChecksumType, Digest, Hasher, RequestChecksums, combine_full_object,
        composite,
    },
    request::{CompleteMultipartUpload, CompletePart, upload_id},
    response::{CompleteResult, complete_upload},
};

use super::upload_part::{check_algorithm, check_client_upload};
use crate::{
    auth::{
        may_repeat_completion,
        request::{Request, name_key},
    },
    conn::{body::Body, failure::Failure, reply::Reply},
    handlers::{
        acl, keep_alive,
        object::{
            encryption,
            new_object::CreatedObject,
            object_lock,
            object_meta::{
                checksum_type, parse_etag, stored_checksum, wire_algorithm, wire_checksum, write_condition,
            },
            store_body::read_and_reauthorize,
        },
    },
};

/// The object that the parts of an upload make together.
struct Assembled {
    picked: Vec<PickedPart>,
    meta: ObjectMeta,
}

/// Completes an upload: checks the parts, computes size, ETag and checksum of the object, and
/// writes the object in one log record.
pub async fn complete_multipart_upload(request: &Request<'_>, body: &mut Body<'_>) -> Result<Reply, Failure> {
    let Request { state, head, route, .. } = request;
    let bucket = request.bucket()?;
    let upload = request.upload(bucket, &upload_id(route.query)?).await?;
    let xml = read_and_reauthorize(request, body, CompleteMultipartUpload::BODY_BYTES_MAX).await?;
    check_content_md5(head, &xml)?;
    let wanted = CompleteMultipartUpload::parse(route, head, &xml)?;
    let page = match state.call(upload.locator.pg, all_parts(&upload)).await {
        Ok(page) => page,
        Err(EngineError::NoSuchUpload) => return completed_before(request, bucket, &upload, &wanted).await,
        Err(error) => return Err(error.into()),
    };
    check_client_upload(&page.upload)?;
    encryption::check_upload_key(request, bucket, &page.upload).await?;
    let seal = page.upload.seal.clone();
    let known = |out: &mut response::Head<'_>| {
        encryption::write(out, request, &seal, None);
        encryption::write_context(out, &seal);
    };
    let writing = write_object(request, bucket, &upload, &wanted, page);
    let written = keep_alive(request, body, known, pin!(writing)).await?;
    match written {
        Ok(made) => Ok(answer(&made, request)),
        // Another request completed the upload after the parts were listed.
        Err(EngineError::NoSuchUpload) => completed_before(request, bucket, &upload, &wanted).await,
        Err(error) => Err(name_key(error.into(), route.key())),
    }
}

fn all_parts(upload: &UploadLocator) -> ListParts {
    ListParts { upload: upload.clone(), after: 0, parts_max: usize::from(PART_COUNT_MAX) }
}

/// Makes an object of the parts in `page`. If one of them changes meanwhile, the parts are listed
/// again, because only a comparison with the request shows whether the client is at fault.
async fn write_object<'r>(
    request: &'r Request<'r>,
    bucket: &'r Bucket,
    upload: &UploadLocator,
    wanted: &CompleteMultipartUpload,
    mut page: PartsPage,
) -> Result<Result<CreatedObject<'r>, EngineError>, Failure> {
    const ATTEMPTS_MAX: usize = 3;
    let state = request.state;
    let pg = upload.locator.pg;
    for _ in 0..ATTEMPTS_MAX {
        let Assembled { picked, mut meta } = assemble(wanted, &page.upload, &page.parts)?;
        meta.acl = acl::of_completed(bucket, &page.upload.acl);
        meta.lock = object_lock::of_new(request, bucket, meta.lock);
        drop(page);
        let complete = CompleteUpload {
            upload: upload.clone(),
            parts: picked,
            meta: meta.clone(),
            condition: write_condition(&wanted.conditions),
            mode: bucket.settings.versioning,
        };
        match state.write(pg, request.cause(bucket.bucket_id()), complete).await {
            Ok(written) => {
                return Ok(Ok(CreatedObject::new(request, bucket, meta, &written, None)));
            }
            Err(EngineError::InvalidPart { .. }) => {}
            Err(error) => return Ok(Err(error)),
        }
        page = match state.call(pg, all_parts(upload)).await {
            Ok(page) => page,
            Err(error) => return Ok(Err(error)),
        };
    }
    Ok(Err(EngineError::ConcurrentUpdate))
}

/// Verifies the document. The request's other checksums describe the object.
fn check_content_md5(head: &Head, xml: &[u8]) -> Result<(), S3Error> {
    if !head.contains("content-md5") {
        return Ok(());
    }
    let mut hasher = BodyHasher::new(RequestChecksums::only_md5(head)?, None, Algorithm::Md5);
    hasher.update(xml);
    hasher.finish(&|_| None).map(drop)
}

fn answer(made: &CreatedObject<'_>, request: &Request<'_>) -> Reply {
    let (bucket, key) = (request.route.bucket(), request.route.key());
    let (location, etag) = (request.location_of(key), made.etag());
    let checksum = made.meta.checksum.as_ref().and_then(wire_checksum);
    let result = CompleteResult {
        location: &location,
        bucket,
        key,
        etag: etag.text(),
        checksum: checksum.map(|(checksum, kind)| (checksum, kind, usize::from(made.meta.etag.part_count))),
    };
    let mut out = Vec::with_capacity(512);
    complete_upload(&mut out, &result);
    request.to.bytes(200, Some("application/xml"), out.into(), |out| made.write(out))
}

/// Handles a retried completion. A client that lost the first response gets the same one, as long
/// as it names the same parts and the key still holds the object from this upload.
async fn completed_before(
    request: &Request<'_>,
    bucket: &Bucket,
    upload: &UploadLocator,
    wanted: &CompleteMultipartUpload,
) -> Result<Reply, Failure> {
    let missing = || S3Error::from(ErrorCode::NoSuchUpload).with("UploadId", wanted.upload_id.as_bytes());
    let version = VersionSelector::Current;
    let lookup = Lookup { locator: upload.locator.clone(), version, body: false, range: ReadRange::All };
    let found = request.state.call(upload.locator.pg, lookup).await.map_err(|error| match error {
        EngineError::NoSuchKey | EngineError::NoSuchVersion | EngineError::IsDeleteMarker { .. } => {
            missing().into()
        }
        error => Failure::from(error),
    })?;
    let is_same = found.meta.parts.as_ref().is_some_and(|parts| parts.id == upload.id)
        && object_etag(wanted) == Some(found.meta.etag);
    if !is_same || !may_repeat_completion(request, bucket, &found.meta) {
        return Err(missing().into());
    }
    let stored = found.meta.checksum.as_ref().and_then(wire_checksum).map(|(checksum, _)| checksum);
    if wanted
        .checksum
        .zip(stored)
        .is_some_and(|(given, stored)| given.algorithm == stored.algorithm && given != stored)
    {
        return Err(checksum_mismatch().into());
    }
    let (version, modified_ms) = (found.meta.version, found.meta.modified_ms);
    let written = Written { hlc: found.hlc, modified_ms, version };
    Ok(answer(&CreatedObject::new(request, bucket, found.meta, &written, None), request))
}

/// Returns the ETag of the object that `wanted` describes, or `None` if a part's ETag is malformed.
fn object_etag(wanted: &CompleteMultipartUpload) -> Option<Etag> {
    let md5s = wanted.parts.iter().map(|part| Some(parse_etag(&part.etag)?.md5));
    let digest = Hasher::of(Algorithm::Md5, md5s.collect::<Option<Vec<_>>>()?.as_flattened());
    let md5 = digest.digest.as_bytes().try_into().expect("MD5 has 16 bytes");
    Some(Etag { md5, part_count: wanted.parts.len() as u16 })
}

/// Picks the wanted parts among the uploaded ones, and computes size, ETag and checksum of the
/// object.
fn assemble(
    wanted: &CompleteMultipartUpload,
    upload: &ObjectMeta,
    uploaded: &[PartEntry],
) -> Result<Assembled, S3Error> {
    let mut parts: Vec<&PartEntry> = Vec::with_capacity(wanted.parts.len());
    for part in &wanted.parts {
        parts.push(pick(part, uploaded)?);
    }
    assert!(parts.is_sorted_by(|a, b| a.number < b.number), "the parser takes ascending numbers only");
    check_sizes(&parts)?;
    let size: u64 = parts.iter().map(|part| part.meta.size).sum();
    if wanted.object_bytes.is_some_and(|bytes| bytes != size) {
        let message = "The provided 'x-amz-mp-object-size' header does not match what was computed.";
        return Err(S3Error::new(ErrorCode::InvalidRequest, message));
    }
    let etag = object_etag(wanted).expect("each ETag equals that of an uploaded part");
    let mut meta = ObjectMeta { size, etag, checksum: None, replaces_ms: None, ..upload.clone() };
    let checksum = object_checksum(wanted, upload, &parts)?;
    meta.checksum = checksum.map(|(checksum, kind)| stored_checksum(&checksum, kind));
    let picked = parts
        .iter()
        .map(|part| PickedPart { number: part.number, meta_hash: part.meta_hash, bytes: part.meta.size })
        .collect();
    Ok(Assembled { picked, meta })
}

fn pick<'p>(wanted: &CompletePart, uploaded: &'p [PartEntry]) -> Result<&'p PartEntry, S3Error> {
    let number = wanted.part_number;
    let invalid = || S3Error::from(ErrorCode::InvalidPart).with("PartNumber", number.to_string().as_bytes());
    let found = uploaded.binary_search_by_key(&number, |part| part.number).map_err(|_| invalid())?;
    let part = &uploaded[found];
    if parse_etag(&wanted.etag) != Some(part.meta.etag) {
        return Err(invalid().with("ETag", wanted.etag.as_bytes()));
    }
    if let Some(checksum) = &wanted.checksum
        && part.meta.checksum.as_ref().and_then(wire_checksum).map(|(known, _)| known) != Some(*checksum)
    {
        return Err(invalid());
    }
    Ok(part)
}

fn check_sizes(parts: &[&PartEntry]) -> Result<(), S3Error> {
    let Some((_, all_but_last)) = parts.split_last() else {
        return Err(S3Error::new(ErrorCode::InvalidRequest, "You must specify at least one part"));
    };
    match all_but_last.iter().find(|part| part.meta.size < PART_BYTES_MIN) {
        None => Ok(()),
        Some(part) => Err(S3Error::from(ErrorCode::EntityTooSmall)
            .with("ProposedSize", part.meta.size.to_string().as_bytes())
            .with("MinSizeAllowed", PART_BYTES_MIN.to_string().as_bytes())
            .with("PartNumber", part.number.to_string().as_bytes())
            .with("ETag", part.meta.etag.to_string().as_bytes())),
    }
}

/// The checksum of a part by `algorithm`; `None` when the part has none.
fn part_checksum(part: &ObjectMeta, algorithm: Algorithm) -> Option<Checksum> {
    let beside = part.crc64nvme.as_ref().filter(|_| algorithm == Algorithm::Crc64Nvme);
    match beside {
        Some(crc) => Some(Checksum { algorithm, digest: Digest::new(crc)? }),
        None => part.checksum.as_ref().and_then(wire_checksum).map(|(checksum, _)| checksum),
    }
    .filter(|checksum| checksum.algorithm == algorithm)
}

/// The checksum of a completed object: of the algorithm and type that its upload was started with,
/// by default CRC64NVME over the whole object. `None` when a part lacks this checksum.
fn object_checksum(
    wanted: &CompleteMultipartUpload,
    upload: &ObjectMeta,
    parts: &[&PartEntry],
) -> Result<Option<(Checksum, ChecksumType)>, S3Error> {
    let (algorithm, kind) = match &upload.checksum {
        Some(asked) => (wire_algorithm(asked.algorithm), checksum_type(asked.composite)),
        None => (Algorithm::Crc64Nvme, ChecksumType::FullObject),
    };
    let asked = upload.checksum.as_ref().map(|_| algorithm);
    check_algorithm(asked, wanted.checksum.map(|checksum| checksum.algorithm))?;
    if wanted.checksum_type.is_some_and(|given| given != kind) {
        // The API reference names `BadDigest`, but S3 responds with this code.
        let message = "The upload was created using another checksum type than the complete request gives.";
        return Err(S3Error::new(ErrorCode::InvalidRequest, message));
    }
    if upload.checksum.is_some()
        && kind == ChecksumType::Composite
        && let Some(part) = wanted.parts.iter().find(|part| part.checksum.is_none())
    {
        let message = "The upload was created using a checksum of each part. The complete request must include the checksum for each part.";
        return Err(S3Error::new(ErrorCode::InvalidRequest, message)
            .with("ChecksumAlgorithm", algorithm.name().as_bytes())
            .with("PartNumber", part.part_number.to_string().as_bytes()));
    }
    if let Some(given) = &wanted.checksum
        && of_whole(given.algorithm, kind, parts).as_ref() != Some(given)
    {
        return Err(checksum_mismatch());
    }
    Ok(of_whole(algorithm, kind, parts).map(|checksum| (checksum, kind)))
}

fn checksum_mismatch() -> S3Error {
    S3Error::new(ErrorCode::BadDigest, "The checksum of the object does not match the one given.")
}

/// The checksum of the object that parts make; `None` when it does not follow from what is known of
/// them.
fn of_whole(algorithm: Algorithm, kind: ChecksumType, parts: &[&PartEntry]) -> Option<Checksum> {
    let of_parts: Option<Vec<(Checksum, u64)>> =
        parts.iter().map(|part| Some((part_checksum(&part.meta, algorithm)?, part.meta.size))).collect();
    match kind {
        ChecksumType::FullObject => combine_full_object(algorithm, &of_parts?),
        ChecksumType::Composite => {
            composite(algorithm, &of_parts?.iter().map(|(checksum, _)| *checksum).collect::<Vec<_>>())
        }
    }
}
