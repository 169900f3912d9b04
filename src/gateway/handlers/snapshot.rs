//! Snapshots as S3 clients see them: a read-only bucket under an alias, and the reason why space
//! has not been freed. Runs on the accepting core.

use std::{collections::BTreeMap, sync::Arc};

use stria_base::{
    Amount, BucketId, PgId,
    history::{AsOf, SnapshotId},
};
use stria_engine::{EngineError, history::SumHistory};
use stria_meta::{Bucket, services::resolve_alias};
use stria_s3::{ErrorCode, Op, S3Error, bucket_name};

use crate::{
    auth::request::Request,
    conn::error_map::{SNAPSHOT_ID, VOLUME_FULL},
    context::CoreState,
};

/// The least time between two sums of history for the refusals of one core, in nanoseconds.
const SUM_INTERVAL_NS: u64 = 100_000_000;

/// Returns the bucket that a client calls `name`, and its snapshot if `name` is an alias.
#[inline]
pub(crate) fn resolve(state: &CoreState, name: &str) -> Option<(Arc<Bucket>, Option<AsOf>)> {
    let metadata = state.snapshot.borrow();
    if let Some(bucket) = metadata.buckets.get(name) {
        return Some((bucket.clone(), None));
    }
    let (bucket, snapshot) = resolve_alias(&metadata, name)?;
    Some((bucket.clone(), Some(AsOf::Snapshot(snapshot.id))))
}

/// Refuses an operation that an alias does not serve.
#[inline]
pub(super) fn check_operation(request: &Request<'_>) -> Result<(), S3Error> {
    use Op::*;
    match request.route.op() {
        CreateBucket if bucket_name::is_alias(request.route.bucket()) => {
            Err(S3Error::from(ErrorCode::InvalidBucketName)
                .with("BucketName", request.route.bucket().as_bytes()))
        }
        _ if request.as_of.is_none() => Ok(()),
        GetObject | HeadObject | GetObjectAttributes | SelectObjectContent => Ok(()),
        GetObjectTagging | GetObjectAcl | GetObjectRetention | GetObjectLegalHold => Ok(()),
        ListObjects | ListObjectsV2 | ListObjectVersions | ListMultipartUploads => Ok(()),
        HeadBucket | GetBucketLocation | GetBucketVersioning | PreflightBucket | PreflightObject => Ok(()),
        _ => Err(S3Error::new(
            ErrorCode::AccessDenied,
            "This bucket name is the alias of a snapshot, whose objects can only be listed and read.",
        )),
    }
}

/// Returns the history of `bucket` in `pgs`, or that of all buckets, by bucket id.
///
/// # Errors
/// If some PG is unavailable.
pub async fn sum_history(
    state: &CoreState,
    pgs: impl Iterator<Item = PgId>,
    bucket: Option<BucketId>,
) -> Result<BTreeMap<u64, Amount>, EngineError> {
    let mut sums = BTreeMap::<u64, Amount>::new();
    for (bucket, amount) in state.gateway.call_each(pgs, |pgs| SumHistory { pgs, bucket }).await?.concat() {
        let sum = sums.entry(bucket.0).or_default();
        *sum = sum.plus(amount);
    }
    Ok(sums)
}

pub(super) fn is_lack_of_space(error: &S3Error) -> bool {
    matches!(error.code, ErrorCode::InsufficientStorage | ErrorCode::QuotaExceeded)
}

/// Adds to a refusal for lack of space or quota that history holds some.
pub(super) async fn explain_lack_of_space(request: &Request<'_>, error: S3Error) -> S3Error {
    let Some(bucket) = request.named_bucket else { return error };
    let (state, id) = (request.state, bucket.bucket_id());
    let (is_covered, is_used) = {
        let metadata = state.snapshot.borrow();
        (metadata.states.history.covers(id), metadata.history.is_used())
    };
    let mut note = match error.code {
        _ if is_covered => format!("{} See `stria history status`.", describe_history(request, bucket).await),
        ErrorCode::InsufficientStorage if is_used => {
            "Undelete windows and snapshots also hold space: see `stria history status`.".to_owned()
        }
        _ => return error,
    };
    let needed_by = error.details.iter().find(|detail| detail.name == SNAPSHOT_ID);
    let needed_by = needed_by.and_then(|id| str::from_utf8(&id.value).ok()?.parse().ok()).map(SnapshotId);
    match needed_by.map(|id| bucket.history().snapshots().find(|it| it.id == id)) {
        Some(Some(snapshot)) if request.owns(bucket) => note = format!("It is {}. {note}", snapshot.name),
        Some(None) => note = format!("It may be that of a running backup. {note}"),
        _ => {}
    }
    let message = match error.message() {
        // Its usual advice is to delete objects, which would free nothing here.
        VOLUME_FULL if is_covered => "A volume is full, and deleted objects would stay as history.",
        message => message,
    };
    S3Error { message: Some(format!("{message} {note}").into()), ..error }
}

async fn describe_history(request: &Request<'_>, bucket: &Bucket) -> String {
    let (state, now_ns) = (request.state, request.state.env.runtime().now_ns());
    // A sum asks every shard of the bucket, and a full store refuses many requests.
    let is_due = request.owns(bucket) && now_ns >= state.next_history_sum_ns.get();
    if is_due {
        state.next_history_sum_ns.set(now_ns + SUM_INTERVAL_NS);
        if let Ok(sums) = sum_history(state, state.pgs_of(bucket), Some(bucket.bucket_id())).await {
            let bytes = sums.get(&bucket.id).map_or(0, |sum| sum.bytes);
            return format!("The history of this bucket holds {}.", stria_base::units::print_size(bytes));
        }
    }
    "The history of this bucket holds space too.".to_owned()
}
