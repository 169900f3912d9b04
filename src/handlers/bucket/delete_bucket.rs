//! The S3 operation DeleteBucket.

use std::rc::Rc;

use stria_base::{BucketId, PgId};
use stria_engine::calls::IsEmpty;
use stria_env::Env;
use stria_meta::{Bucket, Command, ControlError, MetaError};
use stria_s3::{ErrorCode, S3Error, minio};

use crate::{
    auth::request::Request,
    conn::{error_map::s3_error, failure::Failure, reply::Reply},
    context::{Changed, CoreState},
};

/// Pause before another attempt to end a deletion, nanoseconds.
const RETRY_NS: u64 = 1_000_000_000;
/// Longest time from the beginning of a deletion until all cores have said that the bucket is empty, nanoseconds. In a cluster a deletion that
/// lasts longer counts as given up.
pub const DELETION_NS_MAX: u64 = 20_000_000_000;

/// Deletes a bucket without objects. Uploads in progress go with it.
pub async fn delete_bucket(request: &Request<'_>) -> Result<Reply, Failure> {
    let (state, bucket) = (request.state, request.bucket()?);
    // Whoever tries to delete a bucket with objects does not keep others from writing to it.
    let is_gone = is_empty(state, bucket.bucket_id(), false).await?
        && state.change_by(request.asker(), delete(state, bucket)).await?;
    if !is_gone && request.head.get(minio::FORCE_DELETE).is_some_and(minio::is_enabled) {
        return Err(minio::force_delete_error().into());
    }
    if !is_gone {
        return Err(S3Error::from(ErrorCode::BucketNotEmpty)
            .with("BucketName", bucket.name.as_bytes())
            .into());
    }
    state.router.engine().bucket_deleted(bucket.bucket_id());
    Ok(request.to.empty(204, |_| {}))
}

/// Deletes the bucket if it has no objects once no core takes writes to it. Returns whether it had none.
async fn delete(state: &Rc<CoreState>, bucket: &Bucket) -> Result<bool, S3Error> {
    let (name, id, begun_ns) = (bucket.name.clone(), bucket.bucket_id(), state.env.mono_ns());
    check(state.propose(Command::BeginDeletion { name: name.clone(), id }).await?)?;
    let mut begun = Begun { state: state.clone(), name: name.clone(), id, has_ended: false };
    let is_gone = is_empty(state, id, true).await?;
    if state.env.mono_ns() - begun_ns > DELETION_NS_MAX {
        return Err(ErrorCode::ServiceUnavailable.into());
    }
    let ended = state.propose(Command::EndDeletion { name, id, is_empty: is_gone }).await?;
    // After a refusal there is nothing to end, or only what another deletion began.
    begun.has_ended = matches!(ended, Ok(_) | Err(ControlError::Refused(_)));
    check(ended)?;
    Ok(is_gone)
}

/// Whether no core has an object of the bucket.
async fn is_empty(state: &CoreState, bucket: BucketId, is_final: bool) -> Result<bool, S3Error> {
    let pgs = (0..state.shared.pg_count).map(PgId);
    let all = state.router.call_each(pgs, |_| IsEmpty { bucket, is_final }).await;
    Ok(all.map_err(s3_error)?.into_iter().all(|is_empty| is_empty))
}

fn check(changed: Changed) -> Result<(), S3Error> {
    match changed {
        Ok(_) => Ok(()),
        // Another deletion is under way, or has ended this one.
        Err(ControlError::Refused(MetaError::BeingDeleted | MetaError::NotBeingDeleted)) => {
            Err(ErrorCode::OperationAborted.into())
        }
        Err(ControlError::Refused(_)) => Err(ErrorCode::NoSuchBucket.into()),
        Err(ControlError::Store(_) | ControlError::Unavailable | ControlError::OutcomeUnknown) => {
            Err(ErrorCode::ServiceUnavailable.into())
        }
    }
}

/// A deletion that has begun. When it is given up, for whatever reason, the bucket takes writes again.
struct Begun {
    state: Rc<CoreState>,
    name: String,
    id: BucketId,
    has_ended: bool,
}

impl Drop for Begun {
    fn drop(&mut self) {
        if self.has_ended {
            return;
        }
        let (state, name) = (self.state.clone(), std::mem::take(&mut self.name));
        let end = Command::EndDeletion { name, id: self.id, is_empty: false };
        self.state.env.spawn(async move {
            // A refusal says that the deletion had ended after all.
            while !matches!(state.propose(end.clone()).await, Ok(Ok(_) | Err(ControlError::Refused(_)))) {
                state.env.sleep(RETRY_NS).await;
            }
        });
    }
}
