//! The write level `all`, for every operation that changes objects.
//!
//! The request is refused before it has any effect unless all replicas are up. It then runs as
//! usual, and its response waits until every replica has the change. Runs on the accepting core.

use stria_base::{PgId, consistency::WriteConsistency, ids::pg_in_bucket};
use stria_linux::phases::Phase;
use stria_pg::Levels;
use stria_s3::{ErrorCode, S3Error};

use super::receipt::{self, WrittenKeys};
use crate::{
    auth::{consistency::write_level, request::Request},
    conn::{failure::Failure, reply::Reply},
};

/// Returns the PGs that a request at level `all` may write to. It is empty for other requests.
///
/// # Errors
/// `ServiceUnavailable` if a replica is down or missing, and the errors of [`write_level`].
pub fn begin(request: &Request<'_>) -> Result<Vec<PgId>, S3Error> {
    let (Some(bucket), Some(keys)) = (request.named_bucket, receipt::written_keys(request.route.op())) else {
        return Ok(Vec::new());
    };
    if write_level(request, bucket)? != WriteConsistency::All {
        return Ok(Vec::new());
    }
    let (levels, pg_count) = (Levels(&request.state.gateway), request.state.shared.pg_count);
    let pgs: Vec<PgId> = match keys {
        WrittenKeys::Named => vec![request.locator(bucket).pg],
        WrittenKeys::InBody => {
            (0..bucket.pgs).map(|nth| pg_in_bucket(bucket.bucket_id(), nth, pg_count)).collect()
        }
    };
    if !pgs.iter().all(|pg| levels.are_all_replicas_up(*pg)) {
        let message =
            "The consistency level is `all`, but a replica is down or missing. Nothing was written.";
        return Err(S3Error::new(ErrorCode::ServiceUnavailable, message));
    }
    Ok(pgs)
}

/// Waits until all replicas of `pgs` have the request's changes.
///
/// # Errors
/// `ServiceUnavailable` if one does not catch up. The changes are then committed nevertheless.
pub async fn finish(request: &Request<'_>, pgs: Vec<PgId>, reply: &mut Reply) -> Result<(), Failure> {
    let _storage = request.state.env.stopwatch().during(Phase::Storage);
    Levels(&request.state.gateway).await_all_replicas(pgs.into_iter()).await?;
    reply.durability = WriteConsistency::All;
    Ok(())
}
