//! The S3 operation DeleteBucket.

use std::rc::Rc;

use stria_base::{BucketId, PgId};
use stria_engine::calls::IsEmpty;
use stria_engine::events::{EventKind, EventSink};
use stria_env::Env;
use stria_meta::{Bucket, BucketProperty, Command, ControlError, MetaError, services::ledger_name_release};
use stria_s3::{ErrorCode, S3Error, minio};

use crate::{
    auth::request::Request,
    conn::{error_map::s3_error, failure::Failure, reply::Reply},
    context::{Changed, CoreState, link::SiteLink},
    handlers::ledger,
};

/// Pause before another attempt to end a deletion, in nanoseconds.
const RETRY_NS: u64 = 1_000_000_000;
/// Time limit from the start of a deletion until all shards have confirmed that the bucket is
/// empty, in nanoseconds. In a cluster, a deletion that takes longer is considered abandoned.
pub const DELETION_NS_MAX: u64 = 20_000_000_000;

/// Deletes an empty bucket, including its unfinished uploads.
pub async fn delete_bucket(request: &Request<'_>) -> Result<Reply, Failure> {
    let (state, bucket) = (request.state, request.bucket()?);
    // Check first without blocking writes, so that a failing attempt to delete a non-empty bucket
    // does not disturb writers.
    let is_forced = ledger::is_forced_deletion(request)?;
    if has_snapshot(bucket) {
        return Err(not_empty(bucket, "The bucket has snapshots. Delete them with `stria snapshot delete`."));
    }
    let is_gone = (is_forced || is_empty_everywhere(state, bucket, false).await?)
        && state.change_by(request.caller(), delete(state, bucket, is_forced)).await?;
    if !is_gone && request.head.get(minio::FORCE_DELETE).is_some_and(minio::is_enabled) {
        return Err(minio::force_delete_error().into());
    }
    if !is_gone && state.snapshot.borrow().states.history.covers(bucket.bucket_id()) {
        let message = "The bucket has objects, or history that its undelete window or a running backup keeps. \
                       `stria history purge` removes the history of the window.";
        return Err(not_empty(bucket, message));
    }
    if !is_gone && bucket.services.placement.is_some() {
        return Err(not_empty(bucket, "Some site has objects, snapshots or history of the bucket."));
    }
    if !is_gone {
        return Err(S3Error::from(ErrorCode::BucketNotEmpty)
            .with("BucketName", bucket.name.as_bytes())
            .into());
    }
    state.events.note(EventKind::BucketDeleted);
    let release = ledger_name_release(&state.snapshot.borrow(), bucket);
    if let Some(release) = release {
        // If this fails, the name is released in the background.
        let _ = state.propose(release).await;
    }
    Ok(request.to.empty(204, |_| {}))
}

fn has_snapshot(bucket: &Bucket) -> bool {
    bucket.history().snapshots().next().or(bucket.history().pending()).is_some()
}

fn not_empty(bucket: &Bucket, message: &'static str) -> Failure {
    S3Error::new(ErrorCode::BucketNotEmpty, message).with("BucketName", bucket.name.as_bytes()).into()
}

/// Blocks writes to the bucket on all shards, and deletes it if it is empty or `is_forced`. Returns
/// whether it was deleted.
async fn delete(state: &Rc<CoreState>, bucket: &Bucket, is_forced: bool) -> Result<bool, S3Error> {
    let (name, id, begun_ns) = (bucket.name.clone(), bucket.bucket_id(), state.env.mono_ns());
    check(state.propose(Command::BeginDeletion { name: name.clone(), id }).await?)?;
    let mut begun = PendingDeletion { state: state.clone(), name: name.clone(), id, has_ended: false };
    // The check also waits for the writes in flight.
    let is_gone = is_empty_everywhere(state, bucket, true).await? || is_forced;
    if state.env.mono_ns() - begun_ns > DELETION_NS_MAX {
        return Err(ErrorCode::ServiceUnavailable.into());
    }
    let ended = state.propose(Command::EndDeletion { name, id, is_empty: is_gone }).await?;
    // After a rejection, either no deletion is in progress or it belongs to another request.
    begun.has_ended = matches!(ended, Ok(_) | Err(ControlError::Refused(_)));
    check(ended)?;
    Ok(is_gone)
}

/// Whether no site has an object of the bucket.
pub async fn is_empty_everywhere(
    state: &CoreState,
    bucket: &Bucket,
    is_final: bool,
) -> Result<bool, S3Error> {
    /// The number of times that the other sites are asked, because deletions may be on their way.
    const ATTEMPTS: u32 = 20;
    if !is_empty(state, bucket.bucket_id(), is_final).await? {
        return Ok(false);
    }
    let is_replicated = bucket.services.is_replicated_between_sites();
    for _ in 0..if is_final || !is_replicated { 1 } else { ATTEMPTS } {
        if bucket.services.placement.is_none()
            || SiteLink(state).is_empty_at_peers(&bucket.name, is_final).await?
        {
            return Ok(true);
        }
        state.env.sleep(RETRY_NS / 4).await;
    }
    Ok(false)
}

/// Whether the bucket has no snapshot, and no shard has an object of it or history that is needed.
pub async fn is_empty(state: &CoreState, bucket: BucketId, is_final: bool) -> Result<bool, S3Error> {
    if state
        .snapshot
        .borrow()
        .buckets_with(BucketProperty::HistoryAndId(bucket), "")
        .any(|it| has_snapshot(it))
    {
        return Ok(false);
    }
    let pgs = (0..state.shared.pg_count).map(PgId);
    let all = state.gateway.call_each(pgs, |_| IsEmpty { bucket, is_final }).await;
    Ok(all.map_err(s3_error)?.into_iter().all(|is_empty| is_empty))
}

fn check(changed: Changed) -> Result<(), S3Error> {
    match changed {
        Ok(_) => Ok(()),
        // Another deletion is in progress, or has ended this one.
        Err(ControlError::Refused(
            MetaError::BeingDeleted | MetaError::Reshard(_) | MetaError::NotBeingDeleted,
        )) => Err(ErrorCode::OperationAborted.into()),
        Err(ControlError::Refused(_)) => Err(ErrorCode::NoSuchBucket.into()),
        Err(ControlError::Store(_) | ControlError::Unavailable | ControlError::OutcomeUnknown) => {
            Err(ErrorCode::ServiceUnavailable.into())
        }
    }
}

/// A deletion in progress. If it is abandoned for any reason, the bucket accepts writes again.
struct PendingDeletion {
    state: Rc<CoreState>,
    name: String,
    id: BucketId,
    has_ended: bool,
}

impl Drop for PendingDeletion {
    fn drop(&mut self) {
        if self.has_ended {
            return;
        }
        let (state, name) = (self.state.clone(), std::mem::take(&mut self.name));
        let end = Command::EndDeletion { name, id: self.id, is_empty: false };
        self.state.env.spawn(async move {
            // A rejection means that the deletion had already ended.
            while !matches!(state.propose(end.clone()).await, Ok(Ok(_) | Err(ControlError::Refused(_)))) {
                state.env.sleep(RETRY_NS).await;
            }
        });
    }
}
