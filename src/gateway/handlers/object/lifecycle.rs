//! Response headers for lifecycle rules: when an object expires, and when an upload will be
//! aborted. A background job applies the rules.
//!
//! The dates use real days, regardless of `lifecycle-day-seconds`. Runs on the accepting core.

use stria_bucket::{
    StorageClass, TagSet,
    lifecycle::{DAY_MS, Lifecycle, Subject, VersionState},
};
use stria_engine::object::ObjectMeta;
use stria_http::{
    date::format_http,
    percent::{Keep, encode},
    response,
};
use stria_meta::Bucket;
use stria_s3::S3Error;

use crate::{auth::request::Request, conn::reply::field};

/// Header that says from which size on objects change their storage class by lifecycle rules, and
/// its only supported value.
const MINIMUM: (&str, &str) = ("x-amz-transition-default-minimum-object-size", "all_storage_classes_128K");

/// A bucket's lifecycle rules, with the size and tags of the object to match against them.
pub struct RuleMatcher<'b> {
    rules: &'b Lifecycle,
    bytes: u64,
    tags: TagSet,
}

impl<'b> RuleMatcher<'b> {
    /// The rules for an object with the metadata `meta`; `None` in a bucket without lifecycle
    /// rules.
    pub fn of(bucket: &'b Bucket, meta: &ObjectMeta) -> Option<Self> {
        let rules = bucket.settings.lifecycle.as_ref()?;
        Some(Self { rules, bytes: meta.size, tags: TagSet::decode(&meta.tags) })
    }
}

/// Writes the header that says when the current object of the request's key expires, if a lifecycle
/// rule makes it expire.
pub fn write_expiry(
    out: &mut response::Head<'_>,
    request: &Request<'_>,
    matcher: Option<&RuleMatcher<'_>>,
    modified_ms: u64,
) {
    let Some(RuleMatcher { rules, bytes, tags }) = matcher else { return };
    let subject = Subject {
        key: request.route.key().as_bytes(),
        bytes: *bytes,
        modified_ms,
        class: StorageClass::Standard,
        standing: VersionState::Current,
        tags: Some(tags),
    };
    let Some((due_ms, id)) = rules.expiry(&subject) else { return };
    let mut value = b"expiry-date=\"".to_vec();
    value.extend_from_slice(&format_http(due_ms / 1000));
    value.extend_from_slice(b"\", rule-id=\"");
    encode(id.as_bytes(), Keep::Unreserved, &mut value);
    value.push(b'"');
    field(out, "x-amz-expiration", &value);
}

/// Writes the headers that say when an upload that began at `begun_ms` is aborted, if a lifecycle
/// rule aborts it.
pub fn write_abort(out: &mut response::Head<'_>, request: &Request<'_>, bucket: &Bucket, begun_ms: u64) {
    let Some(rules) = &bucket.settings.lifecycle else { return };
    let Some((due_ms, id)) = rules.abort(request.route.key().as_bytes(), begun_ms, DAY_MS) else { return };
    let mut encoded = Vec::new();
    encode(id.as_bytes(), Keep::Unreserved, &mut encoded);
    field(out, "x-amz-abort-date", &format_http(due_ms / 1000));
    field(out, "x-amz-abort-rule-id", &encoded);
}

/// Rejects an unsupported smallest object size in the headers of a new lifecycle configuration.
///
/// # Errors
/// `NotImplemented` for any value but `all_storage_classes_128K`.
pub fn check(request: &Request<'_>) -> Result<(), S3Error> {
    match request.head.get(MINIMUM.0) {
        Some(value) if value != MINIMUM.1.as_bytes() => Err(S3Error::header_not_implemented(MINIMUM.0)),
        _ => Ok(()),
    }
}

/// Writes the header that S3 sends with a lifecycle configuration.
pub fn write_beside(out: &mut response::Head<'_>, config: &str) {
    if config == "lifecycle" {
        out.constant(MINIMUM.0, MINIMUM.1);
    }
}
