//! The S3 operations GetObject and HeadObject.

use stria_engine::{
    calls::{FindPart, Found, FoundBody, ReadRange},
    object::{ObjectMeta, PartTable},
};
use stria_identity::keyring::BodyKeys;
use stria_linux::env::PinGuard;
use stria_meta::Bucket;
use stria_s3::{
    ErrorCode, S3Error,
    checksum::Checksum,
    content::{ContentHeader, ContentHeaders},
    range::{Range, Resolved, unsatisfiable},
    request::GetObject,
};

use super::{
    encryption,
    lifecycle::{RuleMatcher, write_expiry},
    object_lock,
    object_meta::{
        checksum_type, etag_text, object_state, stored_header, wire_checksum, write_object_headers,
    },
    restore_object, versions,
};
use crate::{
    auth::{
        find_range,
        request::{Request, requested_version},
    },
    conn::{
        failure::Failure,
        reply::{Reply, ReplyBody, field},
        stream::ObjectStream,
    },
    handlers::{events::read_report, explain},
};

/// The range `start..end` of the object that is sent, and how the response describes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Selected {
    status: u16,
    start: u64,
    end: u64,
    /// Number of parts of the object, when the request asks for one part; else `None`.
    parts_count: Option<u16>,
}

/// Looks the object up, checks the conditions, sends the range that was requested.
pub async fn get_object(request: &Request<'_>) -> Result<Reply, Failure> {
    let wanted = GetObject::parse(request.route, request.head, request.signer.is_none())?;
    let bucket = request.bucket()?;
    let version = requested_version(request)?;
    let range = read_range(&wanted, request.head);
    let found = find_range(request, bucket, version, !request.to.is_head, range).await?;
    send_object(request, &wanted, bucket, found, 200).await
}

/// Returns a range that covers what [`send_object`] will read, whichever object is found.
fn read_range(wanted: &GetObject, head: &stria_http::Head) -> ReadRange {
    match wanted.range.filter(|_| wanted.part_number.is_none() && head.get("if-range").is_none()) {
        None => ReadRange::All,
        Some(Range::From(first)) => ReadRange::between(first, u64::MAX),
        Some(Range::Between(first, last)) => ReadRange::between(first, last.saturating_add(1)),
        Some(Range::Suffix(bytes)) => ReadRange::suffix(bytes),
    }
}

/// Checks the conditions and sends the wanted range of an object that was found; `status` is the
/// status for the whole object.
///
/// # Errors
/// `PreconditionFailed`, `InvalidRange`, `InvalidPartNumber`, and errors of reading the object.
pub async fn send_object(
    request: &Request<'_>,
    wanted: &GetObject,
    bucket: &Bucket,
    (mut found, pin): (Found, Option<PinGuard>),
    status: u16,
) -> Result<Reply, Failure> {
    let Request { state, head, to, .. } = request;
    let keys = encryption::open(request, bucket, &mut found, wanted.key.as_ref()).await?;
    to.note(|subject| subject.object_bytes = Some(found.meta.size));
    let etag = etag_text(&found.meta.etag);
    let decision = wanted.conditions.decide_read(object_state(&found.meta, etag.text(), state.now_ms()));
    if decision == stria_s3::conditions::Decision::NotModified {
        return Ok(not_modified(request, bucket, &found.meta, &wanted.overrides));
    }
    decision.into_result()?;
    if !to.is_head {
        restore_object::check_readable(request, &found.meta)?;
    }
    let known = range_applies(head, etag.quoted(), found.meta.modified_ms / 1000);
    let range = wanted.range.filter(|_| known);
    let selected = select(wanted, range, head.get("range").unwrap_or_default(), &found.meta)?;
    let length = selected.end - selected.start;
    explain::note_body(request, &found.body);
    let body = match &found.body {
        _ if to.is_head || length == 0 => ReplyBody::None,
        FoundBody::Bytes(bytes) => {
            ReplyBody::Bytes(bytes.slice(selected.start as usize..selected.end as usize))
        }
        _ => start_stream(request, bucket, &found, selected, pin, keys).await?,
    };
    let part_checksum = match (&found.meta.parts, wanted.part_number) {
        (Some(parts), Some(number)) if wanted.checksum_mode => {
            checksum_of_part(request, bucket, &found.meta, parts, number).await?
        }
        _ => None,
    };
    let report = read_report(request, bucket, &found.meta);
    if let Some(queued) = report.map(|report| Box::pin(state.call(report.locator.pg, report))) {
        // Reads continue while the store takes no writes.
        drop(queued.await);
    }
    let matcher = RuleMatcher::of(bucket, &found.meta);
    // `x-amz-expiration` is sent for current objects only, and a version that was requested by its
    // id may not be the current one.
    let matcher = matcher.filter(|_| matches!(request.version_id(), Ok(None)) && request.as_of.is_none());
    let has_own =
        length == found.meta.size && found.meta.parts.as_ref().is_none_or(|_| wanted.part_number.is_none());
    let status = if selected.status == 200 { status } else { selected.status };
    Ok(to.object(status, length, body, |out| {
        write_object_headers(out, &found.meta, &etag, &wanted.overrides, wanted.checksum_mode && has_own);
        if let Some(checksum) = part_checksum {
            field(out, checksum.algorithm.header(), checksum.to_base64().as_bytes());
            if let Some(whole) = &found.meta.checksum {
                field(out, "x-amz-checksum-type", checksum_type(whole.composite).name().as_bytes());
            }
        }
        encryption::write(out, request, &found.meta.seal, wanted.key.as_ref());
        if let Some(replication) = &found.meta.replication {
            let rules = state.snapshot.borrow().outbox.get(&bucket.bucket_id()).cloned();
            if let Some(status) = replication.status_name(rules.as_deref()) {
                out.constant("x-amz-replication-status", status);
            }
        }
        restore_object::write_status(out, state, &found.meta);
        object_lock::write(out, request, bucket, &found.meta);
        versions::write_id(out, bucket, found.meta.version);
        write_expiry(out, request, matcher.as_ref(), found.meta.modified_ms);
        if selected.status == 206 && length > 0 {
            out.content_range(selected.start, selected.end - 1, found.meta.size);
        }
        if let Some(count) = selected.parts_count {
            out.number("x-amz-mp-parts-count", u64::from(count));
        }
    }))
}

pub(super) fn not_modified(
    request: &Request<'_>,
    bucket: &Bucket,
    meta: &ObjectMeta,
    overrides: &ContentHeaders,
) -> Reply {
    request.to.empty(304, |out| {
        field(out, "ETag", etag_text(&meta.etag).quoted());
        field(out, "Last-Modified", &stria_http::date::format_http(meta.modified_ms / 1000));
        // A cache renews its copy with these (RFC 9110, section 15.4.5).
        for header in [ContentHeader::CacheControl, ContentHeader::Expires] {
            let given = overrides.iter().find(|(name, _)| *name == header).map(|(_, value)| &**value);
            if let Some(value) = given.or_else(|| meta.header(stored_header(header))) {
                field(out, header.name(), value);
            }
        }
        versions::write_id(out, bucket, meta.version);
    })
}

/// The checksum that a part was uploaded with; `None` when there is no such part or checksum.
async fn checksum_of_part(
    request: &Request<'_>,
    bucket: &Bucket,
    object: &ObjectMeta,
    parts: &PartTable,
    ordinal: u16,
) -> Result<Option<Checksum>, Failure> {
    let Some(part) = parts.at_ordinal(ordinal) else { return Ok(None) };
    let locator = request.locator(bucket);
    let find = FindPart {
        locator: locator.clone(),
        id: parts.id,
        number: part.number,
        range: ReadRange::between(0, 0),
    };
    let found = request.state.call(locator.pg, find).await?;
    let of = |meta: &ObjectMeta| meta.checksum.as_ref().and_then(wire_checksum).map(|(checksum, _)| checksum);
    // A copy onto itself may have given the object a checksum of another algorithm.
    Ok(of(&found.meta).filter(|part| of(object).is_none_or(|whole| whole.algorithm == part.algorithm)))
}

async fn start_stream(
    request: &Request<'_>,
    bucket: &Bucket,
    found: &Found,
    Selected { start, end, .. }: Selected,
    pin: Option<PinGuard>,
    keys: Option<BodyKeys>,
) -> Result<ReplyBody, Failure> {
    let (state, locator) = (request.state, request.locator(bucket));
    let mut stream = ObjectStream::new(state, request.to.holder, &locator, found, start..end, pin, keys);
    // The first piece is verified before the head is sent, so that an error in this piece can still
    // be answered.
    let Some(first) = stream.next().await? else { return Ok(ReplyBody::None) };
    if stream.is_tiered() {
        restore_object::count_tiered_read(state, bucket, locator, &found.meta, end - start);
    }
    Ok(ReplyBody::Object(first, Box::new(stream)))
}

/// Whether the requested range applies, by the header `If-Range`: a client that resumes a download
/// gets the whole object when that has changed.
fn range_applies(head: &stria_http::Head, etag: &[u8], modified_unix_s: u64) -> bool {
    head.get("if-range")
        .is_none_or(|known| known == etag || stria_http::date::parse_http(known) == Some(modified_unix_s))
}

fn select(
    wanted: &GetObject,
    range: Option<Range>,
    range_header: &[u8],
    meta: &ObjectMeta,
) -> Result<Selected, S3Error> {
    if let Some(number) = wanted.part_number {
        return select_part(number, meta);
    }
    let resolved = range.map_or(Resolved::Whole, |range| range.resolve(meta.size));
    match resolved {
        Resolved::Whole => Ok(Selected { status: 200, start: 0, end: meta.size, parts_count: None }),
        Resolved::Part { first, last } => {
            Ok(Selected { status: 206, start: first, end: last + 1, parts_count: None })
        }
        Resolved::Unsatisfiable => Err(unsatisfiable(range_header, meta.size)),
    }
}

/// Selects the bytes of one part by its place among the object's parts, from 1; an object put in
/// one piece is its own part 1.
fn select_part(number: u16, meta: &ObjectMeta) -> Result<Selected, S3Error> {
    let unknown = || {
        S3Error::from(ErrorCode::InvalidPartNumber)
            .with("PartNumberRequested", number.to_string().as_bytes())
            .with("ActualPartCount", meta.etag.part_count.max(1).to_string().as_bytes())
    };
    // No `Content-Range` can describe a part of an empty object.
    let status = if meta.size == 0 { 200 } else { 206 };
    match &meta.parts {
        None if number == 1 => Ok(Selected { status, start: 0, end: meta.size, parts_count: None }),
        None => Err(unknown()),
        Some(parts) => {
            let part = parts.at_ordinal(number).ok_or_else(unknown)?;
            let (start, end) = (part.start, part.start + part.bytes);
            Ok(Selected { status, start, end, parts_count: Some(parts.part_count()) })
        }
    }
}
