//! The S3 operation RestoreObject, and the rules for reading archived and tiered objects.

use std::rc::Rc;

use stria_bucket::lifecycle::midnight_after;
use stria_engine::{
    calls::ObjectLocator,
    object::{ObjectMeta, VersionSelector},
    tier::{Restore, RestoreObject, RestoreOutcome, RestoreTrigger},
};
use stria_env::Env;
use stria_http::{date::format_http, response};
use stria_meta::Bucket;
use stria_s3::{ErrorCode, S3Error};

use super::{store_body::read_document, versions};
use crate::{
    auth::{
        find_version,
        request::{Request, name_key, requested_version},
    },
    conn::{
        body::Body,
        failure::Failure,
        reply::{Reply, field},
    },
    context::CoreState,
};

/// Starts the restore of an archived version, or changes when it expires.
pub async fn restore_object(request: &Request<'_>, body: &mut Body<'_>) -> Result<Reply, Failure> {
    let (state, bucket, version) = (request.state, request.bucket()?, requested_version(request)?);
    let (found, _) = find_version(request, bucket, version, false).await?;
    let days = stria_s3::request::RestoreObject::parse(&read_document(request, body).await?)?.days;
    let until_ms = midnight_after(state.now_ms(), days.into(), state.shared.services.day_ms);
    let trigger = RestoreTrigger::Request { authorized_acl: found.meta.acl, days, until_ms };
    let locator = request.locator(bucket);
    let (pg, cause) = (locator.pg, request.cause(locator.bucket));
    let outcome = state
        .write(pg, cause, RestoreObject { locator, bucket: bucket.name.clone(), version, trigger })
        .await;
    let status = match outcome.map_err(|error| name_key(error.into(), request.route.key()))? {
        _ if !found.meta.storage_class.is_archive() => return Err(not_archived().into()),
        RestoreOutcome::Started => 202,
        RestoreOutcome::Extended => 200,
        RestoreOutcome::InProgress => return Err(ErrorCode::RestoreAlreadyInProgress.into()),
        RestoreOutcome::NotNeeded => return Err(not_archived().into()),
    };
    Ok(request.to.empty(status, |out| versions::write_id(out, bucket, found.meta.version)))
}

fn not_archived() -> S3Error {
    S3Error::new(
        ErrorCode::InvalidObjectState,
        "Restore is not allowed for the object's current storage class.",
    )
}

/// Refuses to read the data of an archived object that is not restored.
///
/// # Errors
/// `InvalidObjectState`.
pub fn check_readable(request: &Request<'_>, meta: &ObjectMeta) -> Result<(), S3Error> {
    // RestoreObject cannot reach a past state, which is therefore read straight from the tier.
    let is_readable = request.as_of.is_some()
        || !meta.storage_class.is_archive()
        || matches!(meta.active_restore(request.state.now_ms()), Some(Restore::Done { .. }));
    if is_readable {
        return Ok(());
    }
    let message = "The operation is not valid for the object's storage class. Restore the object first.";
    Err(S3Error::new(ErrorCode::InvalidObjectState, message)
        .with("StorageClass", meta.storage_class.name().as_bytes()))
}

/// Writes `x-amz-restore` for an archived object that is restored, or is being restored.
pub fn write_status(out: &mut response::Head<'_>, state: &CoreState, meta: &ObjectMeta) {
    if !meta.storage_class.is_archive() {
        return;
    }
    match meta.active_restore(state.now_ms()) {
        None => {}
        Some(Restore::Ongoing { .. }) => field(out, "x-amz-restore", br#"ongoing-request="true""#),
        Some(Restore::Done { until_ms }) => {
            let value =
                [&br#"ongoing-request="false", expiry-date=""#[..], &format_http(until_ms / 1000), b"\""];
            field(out, "x-amz-restore", &value.concat());
        }
    }
}

/// Reports a read of `bytes` from a tier to the object's primary, which restores popular objects.
pub fn count_tiered_read(
    state: &Rc<CoreState>,
    bucket: &Bucket,
    locator: ObjectLocator,
    meta: &ObjectMeta,
    bytes: u64,
) {
    // Readers must not use up the quota of the bucket's writers.
    if meta.storage_class.is_archive() || state.has_quota(locator.bucket) {
        return;
    }
    let (gateway, version) = (state.gateway.clone(), VersionSelector::of(meta.version));
    let call =
        RestoreObject { locator, bucket: bucket.name.clone(), version, trigger: RestoreTrigger::Read(bytes) };
    // The read does not depend on the outcome.
    state.env.spawn(async move { drop(gateway.call(call.locator.pg, call).await) });
}
