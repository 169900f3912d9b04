//! `POST /BUCKET?batch`, an extension of S3: up to 100 puts and deletes that succeed or fail
//! together.
//!
//! Each entry becomes a PutObject or DeleteObject request with the batch's signer and headers, and
//! is parsed and authorized like one. The engine then writes all entries as one record, which is
//! why the bucket must have a single PG. Runs on the accepting core.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde::Deserialize;
use serde_json::json;
use stria_base::{MIB, Versioning};
use stria_engine::{
    EngineError,
    batch::{BatchEntry, BatchOutcome, WriteBatch},
    object::ObjectMeta,
    precondition::WriteCondition,
};
use stria_http::Head;
use stria_meta::Bucket;
use stria_s3::{
    ErrorCode, Op, Route, S3Error,
    checksum::{Algorithm, BodyHasher},
    request::{DeleteObject, PutObject},
};

use super::{
    delete_object,
    new_object::NewObject,
    object_meta::{put_content, write_condition},
    store_body::{Destination, from_bytes, read_checked},
};
use crate::{
    auth::{self, request::Request},
    conn::{body::Body, error_map::s3_error, failure::Failure, reply::Reply},
    handlers::quota_reservation::QuotaReservation,
    telemetry::logs::ObjectAccess,
};

const ENTRIES_MAX: usize = 100;
const DOCUMENT_BYTES_MAX: usize = MIB as usize;
/// The headers that an entry may have besides `x-amz-meta-*`. It never inherits them.
const ENTRY_HEADERS: [&str; 9] = [
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "content-type",
    "expires",
    "if-match",
    "if-none-match",
    "x-amz-tagging",
];
/// The beginnings of the names of the headers that describe the batch's own body.
const BODY_HEADERS: [&str; 7] = [
    "content-",
    "expect",
    "transfer-encoding",
    "x-amz-checksum-",
    "x-amz-decoded-",
    "x-amz-sdk-checksum-",
    "x-amz-trailer",
];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Document {
    writes: Vec<Write>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Write {
    method: WriteMethod,
    key: String,
    #[serde(default)]
    headers: BTreeMap<String, String>,
    /// The object's bytes in base64.
    #[serde(default)]
    body: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
enum WriteMethod {
    Put,
    Delete,
}

fn invalid(message: impl Into<String>) -> S3Error {
    S3Error::new(ErrorCode::InvalidRequest, message.into())
}

/// Makes all writes of the request's document, or none of them.
pub async fn write_batch(request: &Request<'_>, body: &mut Body<'_>) -> Result<Reply, Failure> {
    let bucket = request.bucket()?;
    let writes = parse(&read_checked(request, body, DOCUMENT_BYTES_MAX).await?)?;
    for write in &writes {
        let operation = match write.method {
            WriteMethod::Put => "BATCH.PUT.OBJECT",
            WriteMethod::Delete => ObjectAccess::BATCH_DELETE,
        };
        request.to.note_access(bucket, || ObjectAccess::new(operation, &write.key));
    }
    request.budget.begin_batch();
    let (mut entries, mut reservations, mut results) = (Vec::new(), Vec::new(), Vec::new());
    for write in &writes {
        let (entry, reservation) = prepare(request, bucket, write).await?;
        let etag = entry.object.as_ref().map(|(meta, _)| format!("\"{}\"", meta.etag));
        results.push(json!({ "key": write.key, "etag": etag }));
        entries.push(entry);
        reservations.push(reservation);
        stria_env::yield_now().await;
    }
    check_bucket(bucket)?;
    let pinned: Vec<bool> = entries.iter().map(pins_owner).collect();
    match request
        .state
        .write(entries[0].locator.pg, request.cause(entries[0].locator.bucket), WriteBatch(entries))
        .await?
    {
        BatchOutcome::Committed => {}
        BatchOutcome::Rejected(index, error) => {
            let error = if pinned[index] { EngineError::ConcurrentUpdate } else { error };
            return Err(s3_error(error).with("Key", writes[index].key.as_bytes()).into());
        }
    }
    Ok(request.to.bytes(
        200,
        Some("application/json"),
        json!({ "writes": results }).to_string().into(),
        |_| {},
    ))
}

/// Whether the condition of `entry` comes from the check of its owner, and not from the client.
fn pins_owner(entry: &BatchEntry) -> bool {
    entry.object.is_none()
        && matches!(entry.condition, WriteCondition::MatchesOwned(..) | WriteCondition::Absent)
}

fn parse(document: &[u8]) -> Result<Vec<Write>, S3Error> {
    let document: Document = serde_json::from_slice(document)
        .map_err(|error| invalid(format!("The batch is malformed: {error}.")))?;
    let keys: BTreeSet<&str> = document.writes.iter().map(|write| &*write.key).collect();
    if !(1..=ENTRIES_MAX).contains(&keys.len()) || keys.len() < document.writes.len() {
        return Err(invalid(format!("A batch must have 1 to {ENTRIES_MAX} writes, each with another key.")));
    }
    if keys.iter().any(|key| !(1..=stria_base::limits::KEY_BYTES_MAX).contains(&key.len())) {
        return Err(invalid("A key must have 1 to 1,024 bytes."));
    }
    Ok(document.writes)
}

fn check_bucket(bucket: &Bucket) -> Result<(), S3Error> {
    if bucket.pgs != 1 || bucket.settings.versioning != Versioning::Off {
        return Err(invalid(
            "A batch needs a bucket without versioning that was created with the header x-stria-pgs: 1.",
        ));
    }
    Ok(())
}

/// Authorizes one write, and prepares its entry with the quota that it needs.
async fn prepare(
    batch: &Request<'_>,
    bucket: &Bucket,
    write: &Write,
) -> Result<(BatchEntry, Option<QuotaReservation>), Failure> {
    let op = if write.method == WriteMethod::Put { Op::PutObject } else { Op::DeleteObject };
    let route = Route { operation: op.row(), key: Some(Cow::Borrowed(&write.key)), ..batch.route.clone() };
    let head = head_of(batch.head, write)?;
    let request = &Request { head: &head, route: &route, ..*batch };
    auth::authorize(request)?;
    let locator = request.locator(bucket);
    if write.method == WriteMethod::Delete {
        let wanted = DeleteObject::parse(&route, &head)?;
        if wanted.version_id.is_some() || !write.body.is_empty() {
            return Err(invalid("A deletion in a batch has neither a version nor a body.").into());
        }
        let mut condition = delete_object::condition(&wanted.conditions);
        if auth::deletes_only_own(request, bucket, &auth::Target::of(request)) {
            let owner = request.writer(bucket);
            condition = delete_object::condition_on_own(request.state, &locator, owner, condition).await?;
        }
        return Ok((BatchEntry { locator, condition, object: None }, None));
    }
    let wanted = PutObject::parse(&head, false)?;
    let condition = write_condition(&wanted.conditions);
    let bytes =
        STANDARD.decode(&write.body).map_err(|_| invalid("The body of a write is not valid base64."))?;
    let (length, mut meta) = (bytes.len() as u64, ObjectMeta::new(0, [0; 16]));
    put_content(&mut meta, &wanted.content)?;
    let object = NewObject::begin(request, bucket, wanted.encryption.as_ref(), meta).await?;
    let to = Destination::new(request, &locator, object.encryption_key.as_ref());
    let hasher = BodyHasher::new(wanted.checksums, None, Algorithm::Crc64Nvme);
    let stored = from_bytes(request.state, &to, bytes, hasher).await?;
    let object = Some((object.meta_with(&stored, length), stored.body));
    Ok((BatchEntry { locator, condition, object }, stored.room))
}

/// Builds the head of one write from its own headers and those of the batch.
fn head_of(batch: &Head, write: &Write) -> Result<Head, S3Error> {
    let is_own = |name: &str| ENTRY_HEADERS.contains(&name) || name.starts_with("x-amz-meta-");
    let mut text = b"POST / HTTP/1.1\r\n".to_vec();
    for (name, value) in batch.headers() {
        let name = String::from_utf8_lossy(name).to_ascii_lowercase();
        if ["if-", "x-amz-meta-", "x-amz-tagging"].iter().any(|start| name.starts_with(start)) {
            return Err(invalid("Conditions, metadata and tags belong in the headers of the single writes."));
        } else if !is_own(&name) && !BODY_HEADERS.iter().any(|start| name.starts_with(start)) {
            text.extend([name.as_bytes(), b": ", value, b"\r\n"].concat());
        }
    }
    for (name, value) in &write.headers {
        let is_token = name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b':');
        if !is_token
            || !is_own(&name.to_ascii_lowercase())
            || value.bytes().any(|byte| byte.is_ascii_control())
        {
            return Err(S3Error::argument("This header is not valid in a batch", "header", name.as_bytes()));
        }
        text.extend(format!("{name}: {value}\r\n").bytes());
    }
    text.extend(b"\r\n");
    let parsed = stria_http::head::parse(&text).ok().flatten();
    parsed.map(|(head, _)| head).ok_or_else(|| invalid("The headers of a write are malformed or too large."))
}
