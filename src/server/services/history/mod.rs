//! Takes snapshots, and runs the jobs that follow schedules and collect history.
//!
//! See docs/internals/history.md.

mod collection;
mod schedule;

use std::sync::Arc;

use stria_base::history::SnapshotId;
use stria_engine::EngineError;
use stria_env::Env;
use stria_gateway::{context::CoreState, handlers::remotes::refusal};
use stria_meta::{
    Bucket, ControlError, MetaError, Snapshot,
    services::{
        BucketHistoryChange, BucketSnapshot, HistoryChange, HistoryError, PENDING_MS_MAX, SnapshotPeriod,
    },
};
use stria_s3::{ErrorCode, S3Error};
use stria_services::history::take_cuts;

pub(super) use self::{collection::CollectionJob, schedule::ScheduleJob};

/// The number of ids with which a snapshot is tried. A failover or a slow drive ends a freeze.
pub(super) const ATTEMPTS_MAX: u32 = 3;
/// The pause before a snapshot asks again whether another one is still pending, in nanoseconds.
const BUSY_PAUSE_NS: u64 = 50_000_000;
/// Interval at which the jobs check whether they are due, in nanoseconds.
const POLL_INTERVAL_NS: u64 = 1_000_000_000;

/// Returns the interval at which the jobs look for work of which no event tells them, in
/// milliseconds. It is a minute, unless a test has shortened the day.
fn minute_ms(state: &CoreState) -> u64 {
    state.shared.services.day_ms / (24 * 60)
}

/// Commits `change`, and returns the state after it. The inner error says why it was refused.
pub(super) async fn propose(
    state: &CoreState,
    change: HistoryChange,
) -> Result<Result<Arc<Snapshot>, MetaError>, S3Error> {
    match state.propose(change.into()).await? {
        Ok(after) => Ok(Ok(after)),
        Err(ControlError::Refused(error)) => Ok(Err(error)),
        Err(_) => Err(S3Error::new(
            ErrorCode::ServiceUnavailable,
            "The cluster did not commit the change in time. It may still take effect.",
        )),
    }
}

/// Commits the beginning of a snapshot, which `begin` builds from the current time. It waits for
/// other snapshots that are pending. Returns the state after it, and that time.
pub(super) async fn begin_snapshot(
    state: &CoreState,
    begin: impl Fn(u64) -> HistoryChange,
) -> Result<(Arc<Snapshot>, u64), S3Error> {
    let deadline_ns = state.env.mono_ns() + (PENDING_MS_MAX + 1000) * 1_000_000;
    loop {
        let now_ms = state.now_ms();
        match propose(state, begin(now_ms)).await? {
            Err(MetaError::History(HistoryError::Busy)) if state.env.mono_ns() < deadline_ns => {
                state.env.sleep(BUSY_PAUSE_NS + state.env.random() % BUSY_PAUSE_NS).await;
            }
            outcome => return outcome.map(|after| (after, now_ms)).map_err(|error| refusal(&error)),
        }
    }
}

/// Takes a snapshot of `bucket`, which has every write that was acknowledged before this call.
///
/// # Errors
/// If the metadata refuses it, or `ServiceUnavailable` if some PG of the bucket is.
pub(super) async fn create_snapshot(
    state: &CoreState,
    bucket: &Bucket,
    name: &str,
    period: Option<SnapshotPeriod>,
) -> Result<BucketSnapshot, S3Error> {
    let of_bucket = |change| HistoryChange::of_bucket(bucket, change);
    for _ in 0..ATTEMPTS_MAX {
        let begin = |now_ms| of_bucket(BucketHistoryChange::Begin { name: name.to_owned(), period, now_ms });
        let (begun, now_ms) = begin_snapshot(state, begin).await?;
        // A resharding may have ended since the caller saw the bucket.
        let Some(current) = begun.buckets.get(&bucket.name).filter(|it| it.id == bucket.id) else { continue };
        let pending = current.history().pending().filter(|it| (&*it.name, it.created_ms) == (name, now_ms));
        let Some(id) = pending.map(|it| it.id) else { continue };
        let cut =
            take_cuts(&state.gateway, bucket.bucket_id(), &Vec::from_iter(state.pgs_of(current)), id).await;
        if cut.is_ok()
            && let Some(snapshot) = finish_snapshot(state, bucket, id).await?
        {
            tracing::info!(bucket = bucket.name, snapshot = name, %id, "took a snapshot");
            return Ok(snapshot);
        }
        // If this fails too, the snapshot is deleted in the background.
        let _ = propose(state, of_bucket(BucketHistoryChange::Abandon(id))).await;
        if let Err(error) = cut
            && !matches!(error, EngineError::ConcurrentUpdate)
        {
            let message = format!("The snapshot needs all placement groups of the bucket, but {error}.");
            return Err(S3Error::new(ErrorCode::ServiceUnavailable, message));
        }
    }
    Err(S3Error::new(
        ErrorCode::ServiceUnavailable,
        "The placement groups of the bucket did not all pause their writes within a second. Try again.",
    ))
}

/// Makes a snapshot ready. Returns `None` if another one has superseded it.
async fn finish_snapshot(
    state: &CoreState,
    bucket: &Bucket,
    id: SnapshotId,
) -> Result<Option<BucketSnapshot>, S3Error> {
    let finished = propose(state, HistoryChange::of_bucket(bucket, BucketHistoryChange::Finish(id))).await?;
    Ok(finished.ok().and_then(|after| {
        after.buckets.get(&bucket.name)?.history().snapshots().find(|it| it.id == id).cloned()
    }))
}
