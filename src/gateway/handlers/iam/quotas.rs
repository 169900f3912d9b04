//! IAM requests about quotas: changes bucket quotas, and reports all quotas with their usage.
//!
//! A caller can see and change only the quotas of its own account's buckets. Runs on the accepting
//! core.

use std::collections::{BTreeMap, BTreeSet};

use stria_accounts::Quota;
use stria_base::BucketId;
use stria_engine::BucketUsage;
use stria_http::Query;
use stria_iam_api::{ApiError, Code, QuotaTask, QuotaUse, Response};
use stria_meta::{Bucket, Command, Snapshot};

use super::query_api::change;
use crate::{auth::request::Request, conn::failure::Failure};

/// The prefix of bucket ARNs.
const BUCKET_ARN: &str = "arn:aws:s3:::";

/// Completes a quota request, and builds its response.
pub async fn finish(
    request: &Request<'_>,
    form: Query<'_>,
    task: QuotaTask,
) -> Result<Result<Response, ApiError>, Failure> {
    let snapshot = request.state.snapshot.borrow().clone();
    let owned = |name: &str| snapshot.buckets.get(name).filter(|bucket| request.owns(bucket));
    match task {
        QuotaTask::SetOfBucket { bucket, quota } => match owned(&bucket) {
            Some(known) if quota.is_some() || known.quota.is_some() => set(request, known, quota).await,
            Some(_) => Ok(Err(missing("There is no quota."))),
            None => Ok(Err(missing("The bucket cannot be found."))),
        },
        QuotaTask::Show(arn) => {
            let is_seen = arn.strip_prefix(BUCKET_ARN).is_none_or(|name| owned(name).is_some());
            let wanted = (is_seen && snapshot.quotas.limits.contains_key(&*arn)).then_some(&*arn);
            let found = quotas(request, &snapshot, wanted.as_slice()).await?;
            Ok(found.first().map(QuotaTask::shown).ok_or_else(|| missing("There is no quota.")))
        }
        QuotaTask::List(account) => {
            let of_account = format!("arn:aws:iam::{account}:");
            let is_seen = |arn: &str| match arn.strip_prefix(BUCKET_ARN) {
                Some(name) => owned(name).is_some(),
                None => arn.starts_with(&of_account),
            };
            let (marker, items_max) = match QuotaTask::page_bounds(form) {
                Ok(bounds) => bounds,
                Err(error) => return Ok(Err(error)),
            };
            let arns = snapshot.quotas.limits.seek(|arn| **arn <= *marker).map(|(arn, _)| &**arn);
            let wanted = Vec::from_iter(arns.filter(|arn| is_seen(arn)).take(items_max + 1));
            Ok(QuotaTask::listed(form, &quotas(request, &snapshot, &wanted).await?))
        }
    }
}

fn missing(text: &str) -> ApiError {
    ApiError::new(Code::NoSuchEntity, text.to_owned())
}

async fn set(
    request: &Request<'_>,
    bucket: &Bucket,
    quota: Option<Quota>,
) -> Result<Result<Response, ApiError>, Failure> {
    let command = Command::SetQuota { bucket: bucket.name.clone(), id: bucket.bucket_id(), quota };
    Ok(change(request, command).await?.map(|()| QuotaTask::done(quota)))
}

/// Returns the quotas with these ARNs, which must exist, with their usage summed over all shards.
async fn quotas(request: &Request<'_>, snapshot: &Snapshot, arns: &[&str]) -> Result<Vec<QuotaUse>, Failure> {
    if arns.is_empty() {
        return Ok(Vec::new());
    }
    let buckets = BTreeSet::from_iter(arns.iter().flat_map(|arn| snapshot.quotas.buckets_under(arn)));
    let usage = request.state.gateway.bucket_usage(buckets.into_iter().collect()).await;
    let mut sums: BTreeMap<&str, BucketUsage> = BTreeMap::new();
    for used in usage.ok_or(stria_s3::ErrorCode::ServiceUnavailable)? {
        for arn in snapshot.quotas.of_bucket.get(&used.bucket).into_iter().flatten() {
            sums.entry(arn).and_modify(|sum| sum.combine(&used, u64::saturating_add)).or_insert(used);
        }
    }
    let one = |arn: &str| {
        let sum = sums.get(arn).copied().unwrap_or(BucketUsage::empty(BucketId(0)));
        QuotaUse {
            resource: arn.to_owned(),
            quota: snapshot.quotas.limits[arn].into(),
            used_bytes: sum.amount().bytes,
            used_objects: sum.amount().objects,
            noncurrent_versions: sum.noncurrent_versions,
            delete_markers: sum.delete_markers,
            history_objects: sum.history_objects,
            uploads: sum.uploads,
            small_parts: sum.small_parts,
        }
    };
    Ok(arns.iter().copied().map(one).collect())
}
