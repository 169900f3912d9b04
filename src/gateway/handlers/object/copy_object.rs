//! The S3 operation CopyObject.

use std::{pin::pin, sync::Arc};

use stria_base::Versioning;
use stria_engine::{
    EngineError,
    calls::{Found, Lookup, ObjectLocator, ReadRange},
    object::{ObjectMeta, StoredChecksum},
};
use stria_http::response;
use stria_identity::keyring::BodyKeys;
use stria_linux::env::PinGuard;
use stria_meta::Bucket;
use stria_s3::{
    ErrorCode, Op, S3Error,
    checksum::{Algorithm, BodyHasher, ChecksumType, Expected, Hasher, RequestChecksums},
    conditions::Conditions,
    config::tags::TagSet,
    copy_source::CopySource,
    encryption::ClientKey,
    request::{CopyObject, Directive},
    response::{CopyResult, copy_result},
};

use super::{
    encryption,
    new_object::{CreatedObject, NewObject},
    object_meta::{object_state, put_content, stored_checksum, stored_class, wire_checksum, write_condition},
    store_body::{Destination, HASH_SLICE_BYTES, StoredBody, from_object},
    versions,
};
use crate::{
    auth::{
        Target, check, check_owner_and_payer, check_write, look_up,
        request::{Request, name_key, no_such_bucket},
        required_access,
    },
    conn::{body::Body, failure::Failure, reply::Reply, stream::ObjectStream, version_id::parse_version},
    handlers::{keep_alive, snapshot},
    telemetry::logs::ObjectAccess,
};

/// Response header with the version that was copied.
pub const SOURCE_VERSION_HEADER: &str = "x-amz-copy-source-version-id";
/// Largest object that CopyObject copies, in bytes.
const COPY_BYTES_MAX: u64 = stria_base::limits::PUT_BYTES_MAX;

/// The state of a copy once its body is in place.
enum CopiedBody<'r> {
    /// The new object has taken over the body of the source, and is committed.
    Kept(Box<CreatedObject<'r>>),
    /// The body has been written again, and no row references it yet.
    Written(Box<StoredBody>),
}

/// Copies an object: reads the source through this core and stores it as a new object. A copy of an
/// unversioned object onto itself keeps the body if it can.
pub async fn copy_object(request: &Request<'_>, body: &mut Body<'_>) -> Result<Reply, Failure> {
    let Request { state, head, to, .. } = request;
    let wanted = CopyObject::parse(request.route, head)?;
    let condition = write_condition(&wanted.conditions);
    let bucket = request.bucket()?;
    let (source_bucket, source_place, found, (pin, keys)) =
        find_source(request, &wanted.source, &wanted.source_conditions, wanted.source_key.as_ref()).await?;
    wanted.check_has_effect(encryption::changes_by_default(request, bucket, &found.meta))?;
    let size = found.meta.size;
    if size > COPY_BYTES_MAX {
        let message = "The specified copy source is larger than the maximum allowable size for a copy source: 5368709120";
        return Err(S3Error::new(ErrorCode::InvalidRequest, message).into());
    }
    let copies_tags = wanted.tagging_directive == Directive::Copy;
    if copies_tags && !found.meta.tags.is_empty() {
        let version = parse_version(wanted.source.version_id.as_deref())?;
        let source =
            Target { key: Some(&wanted.source.key), version, object: Some(&found.meta), ..Target::BUCKET };
        check(request, &source_bucket, required_access::READ_TAGS, &source)?;
    }
    // The tags of the copy are known only once the source was found. Copied tags are authorized as
    // if the request had sent them.
    let tags = if copies_tags { &TagSet::decode(&found.meta.tags) } else { &wanted.content.tags };
    check_write(&Request { tags: Some(tags), ..*request }, bucket)?;
    let meta = target_meta(&wanted, &found.meta)?;
    let object = NewObject::begin(request, bucket, wanted.encryption.as_ref(), meta).await?;
    let locator = object.locator();
    let algorithm = wanted.checksum_algorithm.unwrap_or_else(|| source_algorithm(&found.meta));
    let keeps_body = source_place.bucket == locator.bucket
        && source_place.key == locator.key
        && bucket.settings.versioning == Versioning::Off
        && object.is_stored_like(&found.meta, wanted.source_key.as_ref())
        && allows_copy_in_place(&found.meta, wanted.checksum_algorithm);
    let open = |pin| ObjectStream::new(state, to.holder, &source_place, &found, 0..size, pin, keys.clone());
    let destination = Destination::new(request, &locator, object.encryption_key.as_ref());
    let known = |out: &mut response::Head<'_>| {
        versions::write_id_as(SOURCE_VERSION_HEADER, out, &source_bucket, found.meta.version);
        object.write_encryption(out);
    };
    let copying = async {
        if keeps_body {
            let inherits_checksum = found.meta.parts.is_some() && wanted.checksum_algorithm.is_none();
            let checksum = match inherits_checksum || has_full_checksum(&found.meta, algorithm) {
                true => found.meta.checksum.clone(),
                false => Some(Box::pin(compute_checksum(request, open(None), algorithm)).await?),
            };
            if let Some(made) = Box::pin(object.put_in_place(&found.meta, checksum, condition)).await? {
                return Ok(CopiedBody::Kept(Box::new(made)));
            }
        }
        let stored = from_object(state, &destination, &mut open(pin), plain_hasher(algorithm), size).await;
        stored.map(|stored| CopiedBody::Written(Box::new(stored)))
    };
    let copied = keep_alive(request, body, known, pin!(copying)).await?;
    let made = match copied {
        CopiedBody::Kept(made) => *made,
        CopiedBody::Written(stored) => object.put(locator, *stored, size, condition).await?,
    };
    Ok(to.bytes(200, Some("application/xml"), result_document(&made).into(), |out| {
        versions::write_id_as(SOURCE_VERSION_HEADER, out, &source_bucket, found.meta.version);
        made.write(out);
    }))
}

fn result_document(made: &CreatedObject<'_>) -> Vec<u8> {
    let checksum = made.meta.checksum.as_ref().and_then(wire_checksum);
    let (etag, mut out) = (made.etag(), Vec::with_capacity(512));
    let result = CopyResult {
        etag: etag.text(),
        last_modified_unix_ms: made.meta.modified_ms,
        checksum: checksum.map(|(checksum, _)| checksum),
        checksum_type: checksum.map(|(_, kind)| (kind, usize::from(made.meta.etag.part_count))),
    };
    copy_result(&mut out, &result, false);
    out
}

/// Whether a copy that asks for this checksum can take over the body of `source`. A multipart
/// object can get only a full-object checksum that an upload of the same parts could have had.
fn allows_copy_in_place(source: &ObjectMeta, asked: Option<Algorithm>) -> bool {
    match asked.filter(|_| source.parts.is_some()) {
        None | Some(Algorithm::Crc64Nvme) => true,
        Some(algorithm @ (Algorithm::Crc32 | Algorithm::Crc32c)) => source_algorithm(source) == algorithm,
        Some(algorithm) => has_full_checksum(source, algorithm),
    }
}

fn has_full_checksum(meta: &ObjectMeta, algorithm: Algorithm) -> bool {
    let stored = meta.checksum.as_ref().and_then(wire_checksum);
    stored.is_some_and(|(checksum, kind)| checksum.algorithm == algorithm && kind == ChecksumType::FullObject)
}

async fn compute_checksum(
    request: &Request<'_>,
    mut source: ObjectStream,
    algorithm: Algorithm,
) -> Result<StoredChecksum, Failure> {
    let state = request.state;
    let mut hasher = Hasher::new(algorithm);
    while let Some(piece) = source.next().await? {
        if state.is_over.get() {
            return Err(Failure::Gone);
        }
        state.shares.step(state.env.runtime(), source.client()).await;
        for slice in piece.chunks(HASH_SLICE_BYTES) {
            hasher.update(slice);
            stria_env::yield_now().await;
        }
    }
    Ok(stored_checksum(&hasher.finish(), ChecksumType::FullObject))
}

/// A hasher for a body that has no expected digests.
pub fn plain_hasher(algorithm: Algorithm) -> BodyHasher {
    let nothing = RequestChecksums { content_md5: None, expected: Expected::Nothing };
    BodyHasher::new(nothing, None, algorithm)
}

fn source_algorithm(meta: &ObjectMeta) -> Algorithm {
    let known = meta.checksum.as_ref().and_then(wire_checksum);
    known.map_or(Algorithm::Crc64Nvme, |(checksum, _)| checksum.algorithm)
}

/// The pin that keeps the space of a copy's source, and the keys that decrypt it.
type Held = (Option<PinGuard>, Option<BodyKeys>);

/// Finds a copy's source, pins its space and unwraps its keys.
///
/// # Errors
/// `NoSuchBucket`, `NoSuchKey`, `PreconditionFailed`; errors of a client's encryption key.
pub async fn find_source(
    request: &Request<'_>,
    source: &CopySource,
    conditions: &Conditions,
    key: Option<&ClientKey>,
) -> Result<(Arc<Bucket>, ObjectLocator, Found, Held), Failure> {
    let (bucket, as_of) =
        snapshot::resolve(request.state, &source.bucket).ok_or_else(|| no_such_bucket(&source.bucket))?;
    let request = &Request { as_of, ..*request };
    let is_part = request.route.op() == Op::UploadPartCopy;
    request.to.note_access(&bucket, || ObjectAccess {
        version: source.version_id.clone(),
        ..ObjectAccess::new(if is_part { "REST.COPY.PART_GET" } else { "REST.COPY.OBJECT_GET" }, &source.key)
    });
    let version = parse_version(source.version_id.as_deref())?;
    check(
        request,
        &bucket,
        required_access::READ,
        &Target { key: Some(&source.key), version, ..Target::BUCKET },
    )?;
    check_owner_and_payer(request, &bucket, "x-amz-source-expected-bucket-owner")?;
    let locator = request.locator_of(&bucket, &source.key);
    let lookup = Lookup { locator: locator.clone(), version, body: true, range: ReadRange::All };
    let (mut found, pin) = match look_up(request, &bucket, lookup, required_access::READ).await? {
        Err(EngineError::IsDeleteMarker { named: true, .. }) => {
            let message =
                "The source of a copy request may not specifically refer to a delete marker by version id.";
            return Err(S3Error::new(ErrorCode::InvalidRequest, message).into());
        }
        found => found.map_err(|error| name_key(error.into(), &source.key))?,
    };
    request.to.note(|subject| subject.found_copy_source(found.meta.size));
    let etag = found.meta.etag.to_string();
    conditions.decide_copy_source(object_state(&found.meta, &etag, request.state.now_ms())).into_result()?;
    super::restore_object::check_readable(request, &found.meta)?;
    let keys = encryption::open(request, &bucket, &mut found, key).await?;
    Ok((bucket, locator, found, (pin, keys)))
}

/// Metadata of the copy: from the source or from the request, as the request's directives say.
/// Storage class and redirect always come from the request.
fn target_meta(wanted: &CopyObject, source: &ObjectMeta) -> Result<ObjectMeta, S3Error> {
    let mut meta = ObjectMeta::new(source.size, [0; 16]);
    match wanted.metadata_directive {
        Directive::Replace => put_content(&mut meta, &wanted.content)?,
        Directive::Copy => {
            meta.headers.clone_from(&source.headers);
            meta.headers
                .retain(|(header, _)| *header != stria_engine::object::ContentHeader::WebsiteRedirect);
            meta.user.clone_from(&source.user);
            meta.storage_class = stored_class(wanted.content.storage_class)?;
            if let Some(location) = &wanted.content.website_redirect {
                meta.headers.push((stria_engine::object::ContentHeader::WebsiteRedirect, location.clone()));
            }
        }
    }
    meta.tags = match wanted.tagging_directive {
        Directive::Replace => wanted.content.tags.encode().into(),
        Directive::Copy => source.tags.clone(),
    };
    Ok(meta)
}
