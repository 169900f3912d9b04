//! The outbox job that gives a tiered version local bodies again.

use bytes::Bytes;
use stria_bucket::lifecycle::midnight_after;
use stria_engine::{
    EngineError,
    object::{Version, VersionSelector},
    outbox::JobResult,
    rewrite::RowLocator,
    tier::{BodyMove, MoveBody, Restore},
};
use stria_gateway::{
    conn::failure::Failure, context::transit_memory::MemoryShare, handlers::quota_reservation::NewRow,
};
use stria_s3::ErrorCode;
use stria_services::outbox::Delivery;

use super::{COPIES_PERCENT_MAX, is_below};
use crate::services::{
    bodies::{OpenVersion, locate, write_body},
    courier::{JobError, ServiceCourier, transfer_shares},
};

/// Makes one attempt. Each part that an attempt has fetched is kept for the next.
///
/// A restore that cannot succeed is ended, so that the client can request it again. So is
/// the copy of an object that is read often, if space is short. Any other error is retried without
/// limit, because a job in the failed list would leave the restore ongoing.
pub(in crate::services) async fn run(
    courier: &ServiceCourier,
    delivery: &Delivery,
    key: &Bytes,
    version: Option<Version>,
) -> Result<JobResult, JobError> {
    restore(courier, delivery, key, version).await.map_err(|failure| match JobError::from(failure) {
        JobError::Retry(_, message) | JobError::Permanent(message) => JobError::unavailable(message),
    })
}

async fn restore(
    courier: &ServiceCourier,
    delivery: &Delivery,
    key: &Bytes,
    version: Option<Version>,
) -> Result<JobResult, Failure> {
    let state = &courier.state;
    let bucket =
        state.bucket(&delivery.job.bucket).filter(|bucket| bucket.bucket_id() == delivery.queue.bucket);
    // The key may have moved to another PG since the job was added.
    let locator = locate(state, &*bucket.ok_or(EngineError::NoSuchBucket)?, key.clone());
    let version = match OpenVersion::find(state, &locator, VersionSelector::of(version)).await {
        Err(EngineError::NoSuchKey | EngineError::NoSuchVersion | EngineError::IsDeleteMarker { .. }) => {
            return Ok(JobResult::Done);
        }
        found => found?,
    };
    let Some(Restore::Ongoing { days }) = version.meta.active_restore(state.now_ms()) else {
        return Ok(JobResult::Done);
    };
    // Restores share the operator's tiers, so they count as the transfers of one account.
    let _memory = courier.reserve_transfer("", &delivery.job.destination, &version.meta).await;
    let shares = transfer_shares("", &delivery.job.destination);
    let is_requested = version.meta.storage_class.is_archive();
    let (until_ms, result) = match fetch_bodies(courier, &version, &shares).await {
        Err(Failure::Error(error)) if !is_requested && error.code == ErrorCode::InsufficientStorage => {
            (None, JobResult::Done)
        }
        Ok(()) => {
            (Some(midnight_after(state.now_ms(), days.into(), state.shared.services.day_ms)), JobResult::Done)
        }
        Err(Failure::Error(error))
            if matches!(error.code, ErrorCode::InternalError | ErrorCode::QuotaExceeded) =>
        {
            (None, JobResult::Failed(error.message().to_owned()))
        }
        Err(failure) => return Err(failure),
    };
    let row = RowLocator::of_version(&locator, &version.meta);
    state.gateway.call(locator.pg, MoveBody { row, change: BodyMove::EndRestore(until_ms) }).await?;
    Ok(result)
}

async fn fetch_bodies(
    courier: &ServiceCourier,
    version: &OpenVersion,
    shares: &[MemoryShare],
) -> Result<(), Failure> {
    let (state, locator) = (&courier.state, &version.locator);
    if !version.meta.storage_class.is_archive() && !is_below(state, COPIES_PERCENT_MAX, version.meta.size) {
        return Err(ErrorCode::InsufficientStorage.into());
    }
    for (index, meta) in version.bodies().into_iter().enumerate() {
        let mut reader = version.read(index, None).await?;
        let Some(expected) = reader.tiered_identity() else { continue };
        reader.read_ahead_shares = Some(shares.to_vec());
        let (body, _quota) =
            write_body(state, (locator, NewRow::None), &mut meta.clone(), None, &mut reader).await?;
        let row = match version.meta.parts.as_ref().zip(version.parts.get(index)) {
            Some((table, (number, _))) => RowLocator::of_part(locator, table.id, *number),
            None => RowLocator::of_version(locator, meta),
        };
        state.gateway.call(locator.pg, MoveBody { row, change: BodyMove::Fetch(expected, body) }).await?;
    }
    Ok(())
}
