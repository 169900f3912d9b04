//! Object lock: retention and legal hold of versions, by headers, by their own operations, by the
//! bucket's default.
//!
//! Invariant: the accepting core decides whether a caller may bypass governance retention, the
//! owner shard whether a lock protects a version. Runs on the accepting core.

use stria_bucket::{LockSettings, settings::DefaultRetention};
use stria_engine::{
    calls::{MetadataChange, UpdateMetadata},
    lock::{Lock, Retention as Stored},
    object::{ObjectMeta, Version, VersionSelector},
};
use stria_http::response;
use stria_iam::Key;
use stria_meta::Bucket;
use stria_s3::{
    ErrorCode, Op, S3Error,
    config::settings::LOCK,
    lock::{
        LockHeaders, LockMode, Retention, hold_word, iso, parse_hold, parse_retention, requests_bypass,
        write_hold, write_retention,
    },
};

use super::store_body::read_document;
use crate::{
    auth::{
        Target, check,
        conditions::remaining_days,
        find, find_version,
        request::{Request, name_key, requested_version},
        required_access,
    },
    conn::{
        body::Body,
        failure::Failure,
        reply::{Reply, field},
        version_id::print_version,
    },
    telemetry::logs::ChangeRecord,
};

/// First configurations of a bucket that is created with object lock.
pub const CONFIGS: [(&str, &str); 2] =
    [(LOCK, "<ObjectLockEnabled>Enabled</ObjectLockEnabled>"), ("versioning", "<Status>Enabled</Status>")];

fn settings(bucket: &Bucket) -> Result<LockSettings, S3Error> {
    let missing = || S3Error::new(ErrorCode::InvalidRequest, "Bucket is missing Object Lock Configuration");
    bucket.settings.lock.ok_or_else(missing)
}

fn stored(retention: Retention) -> Stored {
    Stored { is_compliance: retention.mode == LockMode::Compliance, until_ms: retention.until_ms }
}

fn shown(retention: Stored) -> Retention {
    let mode = if retention.is_compliance { LockMode::Compliance } else { LockMode::Governance };
    Retention { mode, until_ms: retention.until_ms }
}

/// Returns the lock that a write's headers request. It was authorized together with the write.
///
/// # Errors
/// `InvalidArgument`, or `InvalidRequest` if the bucket has no object lock.
pub fn asked(request: &Request<'_>, bucket: &Bucket) -> Result<Lock, S3Error> {
    let headers = LockHeaders::parse(request.head, request.state.now_ms())?;
    if headers == LockHeaders::default() {
        return Ok(Lock::default());
    }
    settings(bucket)?;
    Ok(Lock { retention: headers.retention.map(stored), hold: headers.hold })
}

/// The lock of a new object: the one that was requested, else the default retention of its bucket,
/// counted from now.
pub fn of_new(request: &Request<'_>, bucket: &Bucket, asked: Lock) -> Lock {
    const DAY_MS: u64 = 86_400_000;
    let by_default = || {
        let DefaultRetention { is_compliance, days } = bucket.settings.lock?.default?;
        Some(Stored { is_compliance, until_ms: request.state.now_ms() + days * DAY_MS })
    };
    Lock { retention: asked.retention.or_else(by_default), ..asked }
}

/// Whether the request asks to bypass governance retention, and its caller may do that.
pub fn bypasses(request: &Request<'_>, bucket: &Bucket, target: &Target<'_>) -> bool {
    let bypasses =
        requests_bypass(request.head) && check(request, bucket, required_access::BYPASS, target).is_ok();
    if bypasses {
        request.to.note(|subject| {
            let version = match target.version {
                VersionSelector::Current => None,
                VersionSelector::Null => Some("null".to_owned()),
                VersionSelector::Id(id) => Some(print_version(Version { id, is_null: false })),
            };
            let record = ChangeRecord::new("BypassRetention").with_all("Key", target.key);
            subject.record(record.with_all("VersionId", version));
            subject.is_privileged = true;
        });
    }
    bypasses
}

/// Handles GetObjectRetention and GetObjectLegalHold.
pub async fn get(request: &Request<'_>) -> Result<Reply, Failure> {
    let bucket = request.bucket()?;
    // The object is looked up before the bucket's configuration is checked: a caller that may not
    // see the object learns nothing of its bucket.
    let (found, _) = find(request, bucket, false).await?;
    settings(bucket)?;
    let mut out = Vec::with_capacity(256);
    let Lock { retention, hold } = found.meta.lock;
    let is_set = match request.route.op() {
        Op::GetObjectRetention => retention.map(|retention| write_retention(&mut out, &shown(retention))),
        _ => hold.map(|on| write_hold(&mut out, on)),
    };
    is_set.ok_or(ErrorCode::NoSuchObjectLockConfiguration)?;
    Ok(request.to.xml(200, out))
}

/// Handles PutObjectRetention and PutObjectLegalHold.
pub async fn put(request: &Request<'_>, body: &mut Body<'_>) -> Result<Reply, Failure> {
    let xml = read_document(request, body).await?;
    let bucket = request.bucket()?;
    settings(bucket)?;
    let version = requested_version(request)?;
    let locator = request.locator(bucket);
    let (found, _) = find_version(request, bucket, version, false).await?;
    let target = Target { version, object: Some(&found.meta), ..Target::of(request) };
    // Policies may have conditions on the new lock, which is known only now.
    let check_with = |values: &[(Key, &str)]| {
        check(
            request,
            bucket,
            required_access::of(request.route.op()),
            &Target { values: Some(values), ..target },
        )
    };
    let (authorized_acl, now_ms) = (found.meta.acl.clone(), request.state.now_ms());
    let note = |verb: &str, values: &[(&str, &str)]| {
        request.to.note(|subject| {
            let record = ChangeRecord::new(verb).with_all("VersionId", found.meta.version.map(print_version));
            subject.record(values.iter().fold(record, |record, (name, value)| record.with(name, value)));
        });
    };
    let change = match request.route.op() {
        Op::PutObjectRetention => {
            let retention = parse_retention(&xml, now_ms)?;
            let texts = retention.map(|it| (it.mode.name(), iso(&it), remaining_days(it.until_ms, now_ms)));
            let values = texts.as_ref().map(|(mode, until, days)| {
                [(Key::LockMode, *mode), (Key::LockRetainUntil, &**until), (Key::LockRemainingDays, &**days)]
            });
            let values = values.as_ref().map_or(&[][..], |values| values);
            match &texts {
                Some((mode, until, _)) => note("SetRetention", &[("Mode", *mode), ("Until", &**until)]),
                None => note("RemoveRetention", &[]),
            }
            check_with(values)?;
            let bypass = bypasses(request, bucket, &Target { values: Some(values), ..target });
            MetadataChange::Retention { authorized_acl, retention: retention.map(stored), bypass }
        }
        _ => {
            let on = parse_hold(&xml)?;
            note("SetLegalHold", &[("Status", hold_word(on))]);
            check_with(&[(Key::LegalHold, hold_word(on))])?;
            MetadataChange::Hold { authorized_acl, on }
        }
    };
    let update = UpdateMetadata { locator: locator.clone(), version, change };
    let changed = request.state.call(locator.pg, update).await;
    changed.map_err(|error| name_key(error.into(), request.route.key()))?;
    Ok(request.to.empty(200, |_| {}))
}

/// Writes the lock headers of an object, each only for callers that may read that lock.
pub fn write(out: &mut response::Head<'_>, request: &Request<'_>, bucket: &Bucket, meta: &ObjectMeta) {
    if meta.lock == Lock::default() {
        return;
    }
    let target = Target { object: Some(meta), ..Target::of(request) };
    let may_know = |op| check(request, bucket, required_access::of(op), &target).is_ok();
    if let Some(retention) = meta.lock.retention.filter(|_| may_know(Op::GetObjectRetention)) {
        let retention = shown(retention);
        field(out, "x-amz-object-lock-mode", retention.mode.name().as_bytes());
        field(out, "x-amz-object-lock-retain-until-date", iso(&retention).as_bytes());
    }
    if let Some(on) = meta.lock.hold.filter(|_| may_know(Op::GetObjectLegalHold)) {
        field(out, "x-amz-object-lock-legal-hold", hold_word(on).as_bytes());
    }
}
