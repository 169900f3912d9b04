//! The operations through which clients read a bucket's events, and the JSON form of an event.

pub(super) mod changes;
pub(super) mod watch;
pub(super) mod watch_buckets;

use std::sync::Arc;

use serde_json::{Value, json};
use stria_base::hash::hash64;
use stria_bucket::events::EventName;
use stria_engine::{
    object::ObjectMeta,
    outbox::{Cause, EventDetails, ObjectEvent, ReportRead},
};
use stria_http::percent::{Keep, encode};
use stria_meta::Bucket;
use stria_s3::{ErrorCode, S3Error};

use crate::{
    auth::request::Request, conn::version_id::print_version, handlers::object::object_meta::stored_headers,
};

/// The principal and the address in the events of the server's own changes. Consumers of S3's
/// events recognize lifecycle actions by it.
const SERVICE: &str = "s3.amazonaws.com";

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
    /// Whether events have the names that MinIO's consumers expect, with the prefix `s3:`.
    pub is_minio: bool,
    /// The id that every delivery of the event has.
    pub event_id: &'a str,
    /// The id of the server process that sends the record.
    pub host_id: &'a str,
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
    /// The record of an event named `name` (with its service prefix) about the bucket. It has an
    /// empty object, because typed consumers reject a record without one.
    #[must_use]
    pub fn bucket_record(&self, name: &str, time_ms: u64) -> Value {
        self.common_record(name, time_ms, &Cause::default(), json!({ "key": "", "size": 0, "eTag": "" }))
    }

    fn common_record(&self, name: &str, time_ms: u64, cause: &Cause, object: Value) -> Value {
        let or_service = |text: &str| if text.is_empty() { SERVICE } else { text }.to_owned();
        let request_id = match &*cause.request_id {
            "" => format!("{:016X}", hash64(0, self.event_id.as_bytes())),
            id => id.to_owned(),
        };
        let mut record = json!({
            "eventVersion": "2.1",
            "eventSource": "aws:s3",
            "awsRegion": self.region,
            "eventTime": iso_time(time_ms),
            "eventName": name.strip_prefix("s3:").filter(|_| !self.is_minio).unwrap_or(name),
            "eventId": self.event_id,
            "userIdentity": { "principalId": or_service(&cause.principal) },
            "requestParameters": { "sourceIPAddress": or_service(&cause.address) },
            "responseElements": { "x-amz-request-id": request_id, "x-amz-id-2": self.host_id },
            "s3": {
                "s3SchemaVersion": "1.0",
                "configurationId": self.rule,
                "bucket": {
                    "name": self.bucket,
                    "ownerIdentity": { "principalId": self.owner },
                    "arn": format!("arn:aws:s3:::{}", self.bucket),
                },
            },
        });
        record["s3"]["object"] = object;
        record
    }

    /// The name of an event for this rule's consumers, with the prefix `s3:`.
    #[must_use]
    pub fn event_name(&self, name: EventName) -> &'static str {
        if self.is_minio { name.in_minio().minio_name() } else { name.name() }
    }

    /// The record of an object's event. Source: S3 user guide, "Event message structure".
    #[must_use]
    pub fn record(&self, event: &ObjectEvent) -> Value {
        let sequencer = event.hlc.0;
        let mut object = json!({ "key": form_encoded(&event.key), "sequencer": format!("{sequencer:016X}") });
        if let Some((size, etag)) = event.content {
            (object["size"], object["eTag"]) = (size.into(), etag.to_string().into());
        } else if event.name == EventName::ReplicationFailed {
            // Consumers require both fields in this event, even for a delete marker.
            (object["size"], object["eTag"]) = (0.into(), "".into());
        }
        if let Some(version) = event.version {
            object["versionId"] = print_version(version).into();
        }
        let name = if self.is_minio { event.name.in_minio() } else { event.name };
        let mut record = self.common_record(self.event_name(name), event.time_ms, &event.cause, object);
        record["eventVersion"] = event_version(name).into();
        add_details(&mut record, event);
        record
    }
}

/// The version of the record format that has introduced this kind of event.
fn event_version(name: EventName) -> &'static str {
    use EventName::*;
    match name {
        Put | Post | Copy | CompleteMultipartUpload | Delete | DeleteMarkerCreated => "2.1",
        RestorePost | RestoreCompleted | Get | Head => "2.1",
        ReplicationFailed => "2.2",
        TaggingPut | TaggingDelete | AclPut | RestoreDelete | RetentionPut | LegalHoldPut => "2.3",
        ExpirationDelete | ExpirationDeleteMarkerCreated | Transition => "2.3",
    }
}

fn add_details(record: &mut Value, event: &ObjectEvent) {
    match &event.details {
        None => {}
        Some(EventDetails::Metadata { class, headers, user }) => {
            let meta =
                ObjectMeta { headers: headers.clone(), user: user.clone(), ..ObjectMeta::new(0, [0; 16]) };
            let mut shown = json!({ "content-type": stria_s3::content::DEFAULT_CONTENT_TYPE });
            for (name, value) in stored_headers(&meta) {
                shown[name] = String::from_utf8_lossy(&value).into();
            }
            if *class != meta.storage_class {
                shown["x-amz-storage-class"] = class.name().into();
            }
            record["s3"]["object"]["contentType"] = shown["content-type"].clone();
            record["s3"]["object"]["userMetadata"] = shown;
        }
        Some(EventDetails::Transition { class }) => {
            let data = json!({ "destinationStorageClass": class.name() });
            record["lifecycleEventData"] = json!({ "transitionEventData": data });
        }
        Some(EventDetails::Restore { class, until_ms }) => {
            let data = json!({
                "lifecycleRestorationExpiryTime": iso_time(*until_ms),
                "lifecycleRestoreStorageClass": class.name(),
            });
            record["glacierEventData"] = json!({ "restoreEventData": data });
        }
        Some(EventDetails::Replication { rule, bucket }) => {
            record["replicationEventData"] = json!({
                "replicationRuleId": rule,
                "destinationBucket": format!("arn:aws:s3:::{bucket}"),
                "s3Operation": if event.content.is_some() { "OBJECT_PUT" } else { "OBJECT_DELETE" },
                "requestTime": iso_time(event.time_ms),
            });
        }
    }
}

/// The id of the event at `position` in a PG. The time tells apart stores and restored copies.
#[must_use]
pub fn event_id(bucket: u64, pg: u16, position: (u64, u16), time_ms: u64) -> String {
    format!("{time_ms:x}-{bucket:x}-{pg:x}-{:x}-{:x}", position.0, position.1)
}

/// Returns the call that queues the notifications of a successful GET or HEAD, if there are any.
pub(super) fn read_report(request: &Request<'_>, bucket: &Bucket, meta: &ObjectMeta) -> Option<ReportRead> {
    let rules = request.state.outbox_rules(bucket.bucket_id())?;
    let name = if request.to.is_head { EventName::Head } else { EventName::Get };
    rules.notifications_of(name, request.route.key().as_bytes()).next()?;
    if request.state.shared.lease.is_read_only() || request.as_of.is_some() {
        return None;
    }
    let (locator, cause) = (request.locator(bucket), request.cause(bucket.bucket_id())?);
    Some(ReportRead { locator, name, version: meta.version, size: meta.size, etag: meta.etag, cause })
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
    reauthorize_with(request, bucket.as_ref())
}

/// Like [`reauthorize`], given the present state of the bucket that the request names, if any.
fn reauthorize_with(request: &Request<'_>, bucket: Option<&Arc<Bucket>>) -> Result<(), S3Error> {
    let state = request.state;
    let has_expired = request.signer.is_some_and(|signer| state.has_expired(&signer));
    if has_expired || !state.is_still_authorized(request.caller()) {
        return Err(ErrorCode::AccessDenied.into());
    }
    crate::auth::authorize(&Request { named_bucket: bucket, budget: &Default::default(), ..*request })
}
