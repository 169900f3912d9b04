//! The operations through which clients read a bucket's events, and the JSON form of an event.

pub(super) mod changes;
pub(super) mod watch;

use serde_json::{Value, json};
use stria_engine::outbox::ObjectEvent;
use stria_http::percent::{Keep, encode};
use stria_placement::Feature;
use stria_s3::{ErrorCode, S3Error};

use crate::{auth::request::Request, conn::version_id::print_version};

/// The parts of an event's record that do not come from the event itself.
#[derive(Clone, Copy)]
pub struct RecordContext<'a> {
    /// The bucket's name.
    pub bucket: &'a str,
    /// The canonical id of its owner.
    pub owner: &'a str,
    /// Its region.
    pub region: &'a str,
    /// The id of the notification rule.
    pub rule: &'a str,
    /// Whether event names keep the prefix `s3:`, as MinIO's consumers expect.
    pub is_minio: bool,
    /// The id that every delivery of the event has.
    pub event_id: &'a str,
    /// The sequence number of the change in its PG.
    pub pg_seq: u64,
}

/// Formats a time as in event records.
#[must_use]
pub fn iso_time(unix_ms: u64) -> String {
    String::from_utf8_lossy(&stria_base::date::format_iso_ms(unix_ms)).into_owned()
}

/// Encodes a key as HTML forms do, with `+` for a space. Slashes stay.
#[must_use]
pub fn form_encoded(key: &[u8]) -> String {
    let mut encoded = Vec::new();
    encode(key, Keep::Slash, &mut encoded);
    String::from_utf8_lossy(&encoded).replace("%20", "+")
}

impl RecordContext<'_> {
    /// The record of an event named `name` (with its service prefix) about the bucket.
    #[must_use]
    pub fn bucket_record(&self, name: &str, time_ms: u64) -> Value {
        json!({
            "eventVersion": "2.1",
            "eventSource": "aws:s3",
            "awsRegion": self.region,
            "eventTime": iso_time(time_ms),
            "eventName": name.strip_prefix("s3:").filter(|_| !self.is_minio).unwrap_or(name),
            "eventId": self.event_id,
            "s3": {
                "s3SchemaVersion": "1.0",
                "configurationId": self.rule,
                "bucket": {
                    "name": self.bucket,
                    "ownerIdentity": { "principalId": self.owner },
                    "arn": format!("arn:aws:s3:::{}", self.bucket),
                },
            },
        })
    }

    /// The record of an object's event. Source: S3 user guide, "Event message structure".
    #[must_use]
    pub fn record(&self, event: &ObjectEvent) -> Value {
        let mut object =
            json!({ "key": form_encoded(&event.key), "sequencer": format!("{:016X}", self.pg_seq) });
        if let Some((size, etag)) = event.content {
            (object["size"], object["eTag"]) = (size.into(), etag.to_string().into());
        }
        if let Some(version) = event.version {
            object["versionId"] = print_version(version).into();
        }
        let mut record = self.bucket_record(event.name.name(), event.time_ms);
        record["userIdentity"] = json!({ "principalId": event.cause.principal });
        record["requestParameters"] = json!({ "sourceIPAddress": event.cause.address });
        record["responseElements"] = json!({ "x-amz-request-id": event.cause.request_id });
        record["s3"]["object"] = object;
        record
    }
}

/// The id of the event at `position` in a PG. The time tells apart stores and restored copies.
#[must_use]
pub fn event_id(bucket: u64, pg: u16, position: (u64, u16), time_ms: u64) -> String {
    format!("{time_ms:x}-{bucket:x}-{pg:x}-{:x}-{:x}", position.0, position.1)
}

fn check_supported(request: &Request<'_>) -> Result<(), S3Error> {
    let text = stria_meta::services::ServiceError::NotSupported.to_string();
    let is_supported = request.state.snapshot.borrow().cluster.allows(Feature::Services);
    is_supported.then_some(()).ok_or_else(|| S3Error::new(ErrorCode::InvalidRequest, text))
}

/// A query parameter as text; empty if it is missing.
fn parameter(request: &Request<'_>, name: &str) -> Result<String, S3Error> {
    let value = request.route.query.get(name).map_err(|_| ErrorCode::InvalidURI)?;
    Ok(String::from_utf8_lossy(&value.unwrap_or_default()).into_owned())
}

/// A query parameter that is a number within `range`.
fn number(
    request: &Request<'_>,
    name: &'static str,
    default: u64,
    range: std::ops::RangeInclusive<u64>,
) -> Result<u64, S3Error> {
    let text = parameter(request, name)?;
    let number =
        if text.is_empty() { Some(default) } else { text.parse().ok().filter(|it| range.contains(it)) };
    number.ok_or_else(|| {
        let message =
            format!("The parameter {name} must be a number from {} to {}.", range.start(), range.end());
        S3Error::new(ErrorCode::InvalidArgument, message)
    })
}

/// Checks that the caller of a long-running request could make it again now.
fn reauthorize(request: &Request<'_>) -> Result<(), S3Error> {
    let (state, id) = (request.state, request.bucket()?.id);
    let bucket = state.bucket(request.route.bucket()).filter(|bucket| bucket.id == id);
    let has_expired = request.signer.and_then(|it| it.expires_ms).is_some_and(|end| end <= state.now_ms());
    if has_expired || !state.is_still_authorized(request.caller()) {
        return Err(ErrorCode::AccessDenied.into());
    }
    crate::auth::authorize(&Request {
        named_bucket: bucket.as_ref(),
        budget: &Default::default(),
        ..*request
    })
}
