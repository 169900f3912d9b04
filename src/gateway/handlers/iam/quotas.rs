//! IAM requests about quotas: changes bucket quotas, and reports all quotas with their usage.
//!
//! A caller can see and change only the quotas of its own account's buckets. Runs on the accepting
//! core.

use stria_accounts::Quota;
use stria_http::Query;
use stria_iam_api::{ApiError, Code, QuotaTask, QuotaUse, Response};
use stria_meta::{Bucket, Command, Snapshot};

use super::query_api::change;
use crate::{auth::request::Request, conn::failure::Failure, telemetry::metrics::usage::used};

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
            let found = quotas(request, &snapshot, |known| is_seen && known == arn).await?;
            Ok(found.first().map(QuotaTask::shown).ok_or_else(|| missing("There is no quota.")))
        }
        QuotaTask::List(account) => {
            let of_account = format!("arn:aws:iam::{account}:");
            let is_seen = |arn: &str| match arn.strip_prefix(BUCKET_ARN) {
                Some(name) => owned(name).is_some(),
                None => arn.starts_with(&of_account),
            };
            Ok(QuotaTask::listed(form, &quotas(request, &snapshot, is_seen).await?))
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

/// Returns the selected quotas with their usage summed over all shards, ordered by ARN.
async fn quotas(
    request: &Request<'_>,
    snapshot: &Snapshot,
    is_wanted: impl Fn(&str) -> bool,
) -> Result<Vec<QuotaUse>, Failure> {
    let wanted: Vec<_> = snapshot.quotas.limits.iter().filter(|(arn, _)| is_wanted(arn)).collect();
    if wanted.is_empty() {
        return Ok(Vec::new());
    }
    let under = snapshot.quotas.of_bucket.iter().filter(|(_, arns)| arns.iter().any(|arn| is_wanted(arn)));
    let usage = request.state.gateway.bucket_usage(under.map(|(bucket, _)| *bucket).collect()).await;
    let sums = used(snapshot, usage.ok_or(stria_s3::ErrorCode::ServiceUnavailable)?.iter());
    let one = |(arn, limit): (&std::sync::Arc<str>, &stria_base::Amount)| {
        let sum = sums.get(arn).copied().unwrap_or_default();
        QuotaUse {
            resource: arn.to_string(),
            quota: (*limit).into(),
            used_bytes: sum.bytes,
            used_objects: sum.objects,
        }
    };
    Ok(wanted.into_iter().map(one).collect())
}
