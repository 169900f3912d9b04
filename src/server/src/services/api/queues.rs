//! The routes for the queues, change feed, resync and inventories of a bucket.

use serde::Deserialize;
use serde_json::{Value, json};
use stria_base::{PgId, Throttle};
use stria_bucket::outbox::Destination;
use stria_engine::{
    object::Version,
    outbox::{FailedJob, ListFailedJobs, MaintainQueue, QueueAction, QueueStats, Task},
};
use stria_gateway::{
    auth::{
        request::Request,
        services::{MANAGE_REMOTE, check_operator, check_remote},
    },
    conn::{body::Body, failure::Failure, version_id::print_version},
    handlers::remotes::change,
};
use stria_http::Method;
use stria_meta::services::ServiceChange;
use stria_qos::WorkClass;
use stria_s3::{ErrorCode, Op, S3Error};

use super::{SETTINGS_BYTES_MAX, authorized_bucket, read_json};
use crate::services::inventory::InventoryRun;

/// The number of failed jobs that one response lists.
const LISTED_MAX: usize = 1000;

/// Returns the queues that the caller may manage, each with the name of its destination. They
/// belong to the owner of their bucket, or of their remote once the bucket is deleted.
async fn visible_queues(request: &Request<'_>) -> Result<Vec<(QueueStats, String)>, Failure> {
    let (state, principal) = (request.state, &request.signer()?.principal);
    let is_own = |stats: &QueueStats| match (state.bucket(&stats.bucket), &stats.destination) {
        (Some(bucket), _) if bucket.bucket_id() == stats.queue.bucket => request.owns(&bucket),
        (_, Destination::Remote(id)) => state
            .snapshot
            .borrow()
            .services
            .remote_by_id(*id)
            .is_some_and(|it| principal.is_known_as(&it.owner)),
        _ => false,
    };
    let named = |stats: QueueStats| {
        let name = state.destination_name(&stats.destination)?;
        let is_visible =
            principal.is_operator || is_own(&stats) && !matches!(stats.destination, Destination::Site(_));
        (is_visible && check_remote(request, MANAGE_REMOTE, &name).is_ok()).then_some((stats, name))
    };
    let visible: Vec<_> = state.all_queues().await?.into_iter().filter_map(named).collect();
    if visible.is_empty() {
        check_remote(request, MANAGE_REMOTE, "*")?;
    }
    Ok(visible)
}

/// Whether a destination is another account's remote, whose address an error message may reveal.
fn is_foreign(request: &Request<'_>, destination: &Destination) -> bool {
    let (Destination::Remote(id) | Destination::RemoteBucket(id, _)) = destination else { return false };
    let remote = request.state.snapshot.borrow().services.remote_by_id(*id).cloned();
    remote
        .zip(request.principal())
        .is_some_and(|(remote, it)| !it.is_operator && !it.is_known_as(&remote.owner))
}

pub(super) async fn list(request: &Request<'_>) -> Result<Value, Failure> {
    let bucket =
        request.route.query.get("bucket").map_err(|_| ErrorCode::InvalidURI)?.filter(|name| !name.is_empty());
    let describe = |(stats, remote): (QueueStats, String)| {
        let oldest_ms =
            stats.oldest_ms.map_or(0, |oldest_ms| request.state.now_ms().saturating_sub(oldest_ms));
        let last_error = match stats.last_error {
            Some(_) if is_foreign(request, &stats.destination) => Some("the shared remote has failed".into()),
            error => error,
        };
        json!({
            "bucket": stats.bucket,
            "kind": stats.queue.kind.name(),
            "remote": remote,
            "pending": stats.pending + stats.scans,
            "failed": stats.failed,
            "oldest_seconds": oldest_ms as f64 / 1e3,
            "gaps": stats.gaps,
            "last_error": last_error,
        })
    };
    let mut queues = visible_queues(request).await?;
    queues.retain(|(stats, _)| bucket.as_ref().is_none_or(|name| **name == *stats.bucket.as_bytes()));
    queues.sort_by(|a, b| (&a.0.bucket, &a.1).cmp(&(&b.0.bucket, &b.1)));
    Ok(json!({ "queues": Vec::from_iter(queues.into_iter().map(describe)) }))
}

fn describe_failed(FailedJob { job, error }: FailedJob) -> Value {
    let version = match &job.task {
        Task::Event { event, .. } => event.version,
        Task::Replicate(task) | Task::Verify(task) => Some(Version { id: task.version, is_null: false }),
        Task::Restore { version, .. } => *version,
        Task::Gap => None,
    };
    json!({ "key": job.key().map(|key| String::from_utf8_lossy(key)), "version_id": version.map(print_version), "error": error })
}

/// Lists (GET), retries (POST) or purges (DELETE) the failed jobs of a bucket for one destination.
pub(super) async fn failed(request: &Request<'_>, bucket: &str, name: &str) -> Result<Value, Failure> {
    let (gateway, pgs) = (&request.state.gateway, (0..request.state.shared.pg_count).map(PgId));
    let mut queues = visible_queues(request).await?;
    queues.retain(|(stats, remote)| stats.bucket == bucket && remote == name);
    if queues.is_empty() {
        return Err(S3Error::new(
            ErrorCode::NoSuchRemote,
            format!("Bucket {bucket} has no queue for {name}."),
        )
        .into());
    }
    let (mut listed, mut count) = (Vec::new(), 0);
    for QueueStats { queue, failed, .. } in
        queues.into_iter().map(|(stats, _)| stats).filter(|stats| stats.failed > 0)
    {
        let action = match request.head.method() {
            Method::Post => QueueAction::RetryFailed,
            Method::Delete => QueueAction::PurgeFailed,
            _ => {
                listed.extend(
                    gateway
                        .call_each(pgs.clone(), |pgs| ListFailedJobs { pgs, queue, limit: LISTED_MAX })
                        .await?
                        .concat(),
                );
                listed.truncate(LISTED_MAX);
                continue;
            }
        };
        // Retried jobs may fail again meanwhile, so each PG gets no more turns than it can need.
        for pg in pgs.clone() {
            for _ in 0..failed.div_ceil(stria_engine::outbox::PAGE_JOBS as u64) {
                let taken = gateway.call(pg, MaintainQueue { pg, queue, action: action.clone() }).await?;
                count += taken;
                if taken < stria_engine::outbox::PAGE_JOBS {
                    break;
                }
            }
        }
    }
    Ok(match request.head.method() {
        Method::Get => json!({ "failed": Vec::from_iter(listed.into_iter().map(describe_failed)) }),
        _ => json!({ "count": count }),
    })
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ChangeFeedSettings {
    keep_seconds: Option<u32>,
}

/// Enables (PUT) or disables (DELETE) a bucket's change feed.
pub(super) async fn set_change_feed(
    request: &Request<'_>,
    bucket: &str,
    body: &mut Body<'_>,
) -> Result<Value, Failure> {
    let bucket = authorized_bucket(request, bucket, Op::PutBucketNotificationConfiguration)?;
    let keep_seconds = match request.head.method() {
        Method::Put => Some(
            read_json::<ChangeFeedSettings>(request, body, SETTINGS_BYTES_MAX)
                .await?
                .keep_seconds
                .unwrap_or(86_400),
        ),
        _ => None,
    };
    if keep_seconds == Some(0) {
        return Err(S3Error::new(
            ErrorCode::InvalidArgument,
            "Changes must be kept for at least one second.",
        )
        .into());
    }
    let keep_ms = keep_seconds.map(|seconds| u64::from(seconds) * 1000);
    change(request, ServiceChange::SetChangeFeed(bucket.name.clone(), bucket.id, keep_ms)).await?;
    Ok(json!({ "keep_seconds": keep_seconds }))
}

pub(super) async fn resync(request: &Request<'_>, bucket: &str) -> Result<Value, Failure> {
    let bucket = authorized_bucket(request, bucket, Op::PutBucketReplication)?;
    if bucket.settings.replication.is_empty() {
        return Err(ErrorCode::ReplicationConfigurationNotFoundError.into());
    }
    if !request.state.snapshot.borrow().services.is_home_of(&bucket) {
        return Err(S3Error::new(ErrorCode::SiteConflict, "The bucket's rules run at its home site.").into());
    }
    change(request, ServiceChange::Resync(bucket.name.clone(), bucket.id)).await?;
    Ok(json!({}))
}

pub(super) async fn run_inventory(request: &Request<'_>, bucket: &str, id: &str) -> Result<Value, Failure> {
    let (state, bucket) =
        (request.state, authorized_bucket(request, bucket, Op::PutBucketInventoryConfiguration)?);
    let run = InventoryRun::new(state, &bucket, id)?;
    let throttle = Throttle::time_share(if check_operator(request, "").is_ok() { 100 } else { 50 });
    let running = async { Ok(run.run(state.now_ms(), throttle).await) };
    let (manifest, objects) = state.with_client_limit(request.to.holder, WorkClass::Work, running).await??;
    Ok(json!({ "manifest": manifest, "objects": objects }))
}
