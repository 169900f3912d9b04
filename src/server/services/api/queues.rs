//! The routes for the queues, change feed, resync and inventories of a bucket.

use stria_api::{
    remotes::{
        ChangeFeedSettings, EntryCount, FailedEntries, InventoryReport, PendingEntries, QueueEntry,
        QueueList, QueueStatus,
    },
    routes::Done,
};
use stria_base::{PgId, Throttle, date::format_iso_ms};
use stria_bucket::outbox::{Destination, QueueId, QueueKind};
use stria_engine::{
    object::Version,
    outbox::{Job, ListFailedJobs, ListPendingJobs, MaintainQueue, PAGE_JOBS, QueueAction, QueueStats, Task},
};
use stria_gateway::{
    auth::{
        request::Request,
        services::{MANAGE_REMOTE, check_operator, check_remote},
    },
    conn::{failure::Failure, version_id::print_version},
};
use stria_meta::services::ServiceChange;
use stria_qos::WorkClass;
use stria_s3::{ErrorCode, S3Error};

use super::commit;
use crate::services::inventory::InventoryRun;

/// The number of jobs that one response lists.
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

pub(super) async fn list(request: &Request<'_>) -> Result<QueueList, Failure> {
    let bucket =
        request.route.query.get("bucket").map_err(|_| ErrorCode::InvalidURI)?.filter(|name| !name.is_empty());
    let describe = |(stats, remote): (QueueStats, String)| {
        let oldest_ms =
            stats.oldest_ms.map_or(0, |oldest_ms| request.state.now_ms().saturating_sub(oldest_ms));
        let last_error = match stats.last_error {
            Some(_) if is_foreign(request, &stats.destination) => Some("the shared remote has failed".into()),
            error => error,
        };
        QueueStatus {
            bucket: stats.bucket,
            kind: stats.queue.kind.name().to_owned(),
            remote,
            pending: stats.pending + stats.scans,
            failed: stats.failed,
            oldest_seconds: oldest_ms as f64 / 1e3,
            gaps: stats.gaps,
            last_error,
        }
    };
    let mut queues = visible_queues(request).await?;
    queues.retain(|(stats, _)| bucket.as_ref().is_none_or(|name| **name == *stats.bucket.as_bytes()));
    queues.sort_by(|a, b| (&a.0.bucket, &a.1).cmp(&(&b.0.bucket, &b.1)));
    let mut rows = Vec::from_iter(queues.into_iter().map(describe));
    let snapshot = request.state.snapshot.borrow().clone();
    for (source, remote) in snapshot.rules_without_remote() {
        let is_listed = bucket.as_ref().is_none_or(|name| **name == *source.name.as_bytes());
        if is_listed && request.owns(source) && check_remote(request, MANAGE_REMOTE, remote).is_ok() {
            rows.push(describe_missing_remote(&source.name, remote));
        }
    }
    // The queues of a deleted bucket stay until they have drained.
    let is_unknown =
        bucket.is_some_and(|name| request.state.bucket(&String::from_utf8_lossy(&name)).is_none());
    if rows.is_empty() && is_unknown {
        return Err(ErrorCode::NoSuchBucket.into());
    }
    Ok(QueueList { queues: rows })
}

/// Describes the rules that have no queue, because their remote does not exist.
fn describe_missing_remote(bucket: &str, remote: &str) -> QueueStatus {
    QueueStatus {
        bucket: bucket.to_owned(),
        kind: "rule".to_owned(),
        remote: remote.to_owned(),
        last_error: Some("the remote does not exist, so nothing is queued".to_owned()),
        ..QueueStatus::default()
    }
}

fn describe_job(job: &Job, error: Option<String>) -> QueueEntry {
    let version = match &job.task {
        Task::Event { event, .. } => event.version,
        Task::Replicate(task) | Task::Verify(task) => Some(Version { id: task.version, is_null: false }),
        Task::Restore { version, .. } => *version,
        Task::Gap => None,
    };
    let key = job.key().map(|key| String::from_utf8_lossy(key).into_owned());
    let event = match &job.task {
        Task::Event { event, .. } => Some(event.name.name().to_owned()),
        _ => None,
    };
    let time = String::from_utf8_lossy(&format_iso_ms(job.created_ms)).into_owned();
    QueueEntry { key, version_id: version.map(print_version), event, time, error }
}

/// Returns the queues of `bucket` for the destination `name`.
async fn find_queues(request: &Request<'_>, bucket: &str, name: &str) -> Result<Vec<QueueStats>, Failure> {
    let mut queues = visible_queues(request).await?;
    queues.retain(|(stats, remote)| stats.bucket == bucket && remote == name);
    if queues.is_empty() {
        let message = format!("Bucket {bucket} has no queue for {name}.");
        return Err(S3Error::new(ErrorCode::NoSuchRemote, message).into());
    }
    Ok(queues.into_iter().map(|(stats, _)| stats).collect())
}

fn all_pgs(request: &Request<'_>) -> impl Iterator<Item = PgId> + use<> {
    (0..request.state.shared.pg_count).map(PgId)
}

pub(super) async fn list_pending(
    request: &Request<'_>,
    bucket: &str,
    name: &str,
) -> Result<PendingEntries, Failure> {
    let mut pending = Vec::new();
    for stats in find_queues(request, bucket, name).await?.into_iter().filter(|stats| stats.pending > 0) {
        let list = |pgs| ListPendingJobs { pgs, queue: stats.queue, limit: LISTED_MAX };
        let jobs = request.state.gateway.call_each(all_pgs(request), list).await?;
        pending.extend(
            jobs.iter().flatten().take(LISTED_MAX - pending.len()).map(|job| describe_job(job, None)),
        );
    }
    Ok(PendingEntries { pending })
}

pub(super) async fn list_failed(
    request: &Request<'_>,
    bucket: &str,
    name: &str,
) -> Result<FailedEntries, Failure> {
    let mut failed = Vec::new();
    for stats in find_queues(request, bucket, name).await?.into_iter().filter(|stats| stats.failed > 0) {
        let list = |pgs| ListFailedJobs { pgs, queue: stats.queue, limit: LISTED_MAX };
        let jobs = request.state.gateway.call_each(all_pgs(request), list).await?.into_iter().flatten();
        failed.extend(jobs.take(LISTED_MAX - failed.len()).map(|it| describe_job(&it.job, Some(it.error))));
    }
    Ok(FailedEntries { failed })
}

/// Repeats `action` in each PG, and returns the number of jobs that it has affected. More may
/// arrive meanwhile, so a PG gets only the turns that `jobs` can need.
async fn repeat(
    request: &Request<'_>,
    queue: QueueId,
    action: QueueAction,
    jobs: u64,
) -> Result<u64, Failure> {
    let mut count = 0;
    for pg in all_pgs(request) {
        for _ in 0..jobs.div_ceil(PAGE_JOBS as u64) {
            let taken =
                request.state.gateway.call(pg, MaintainQueue { pg, queue, action: action.clone() }).await?;
            count += taken as u64;
            // A page that is skipped keeps its gaps, so a short one need not be the last.
            if taken == 0 || taken < PAGE_JOBS && !matches!(action, QueueAction::Skip) {
                break;
            }
        }
    }
    Ok(count)
}

/// Retries or purges the failed jobs of a bucket for one destination.
pub(super) async fn take_failed(
    request: &Request<'_>,
    bucket: &str,
    name: &str,
    is_retry: bool,
) -> Result<EntryCount, Failure> {
    let mut count = 0;
    for stats in find_queues(request, bucket, name).await? {
        let action = if is_retry { QueueAction::RetryFailed } else { QueueAction::PurgeFailed };
        count += repeat(request, stats.queue, action, stats.failed).await?;
    }
    Ok(EntryCount { count })
}

/// Moves the pending events and replicas of a bucket for one destination to the failed list.
pub(super) async fn skip_pending(
    request: &Request<'_>,
    bucket: &str,
    name: &str,
) -> Result<EntryCount, Failure> {
    let (mut queues, mut count) = (find_queues(request, bucket, name).await?, 0);
    queues.retain(|stats| matches!(stats.queue.kind, QueueKind::Event | QueueKind::Replication));
    for stats in queues {
        count += repeat(request, stats.queue, QueueAction::Skip, 2 * stats.pending).await?;
    }
    Ok(EntryCount { count })
}

/// Enables a bucket's change feed, or disables it if there are no `settings`.
pub(super) async fn set_change_feed(
    request: &Request<'_>,
    settings: Option<ChangeFeedSettings>,
) -> Result<ChangeFeedSettings, Failure> {
    let bucket = request.bucket()?;
    let keep_seconds = settings.map(|settings| settings.keep_seconds.unwrap_or(86_400));
    if keep_seconds == Some(0) {
        return Err(S3Error::new(
            ErrorCode::InvalidArgument,
            "Changes must be kept for at least one second.",
        )
        .into());
    }
    let keep_ms = keep_seconds.map(|seconds| u64::from(seconds) * 1000);
    commit(request, ServiceChange::SetChangeFeed(bucket.name.clone(), bucket.id, keep_ms)).await?;
    Ok(ChangeFeedSettings { keep_seconds })
}

pub(super) async fn resync(request: &Request<'_>) -> Result<Done, Failure> {
    let bucket = request.bucket()?;
    if bucket.settings.replication.is_empty() {
        return Err(ErrorCode::ReplicationConfigurationNotFoundError.into());
    }
    if !request.state.snapshot.borrow().services.is_home_of(bucket) {
        return Err(S3Error::new(ErrorCode::SiteConflict, "The bucket's rules run at its home site.").into());
    }
    commit(request, ServiceChange::Resync(bucket.name.clone(), bucket.id)).await
}

pub(super) async fn run_inventory(request: &Request<'_>, id: &str) -> Result<InventoryReport, Failure> {
    let (state, bucket) = (request.state, request.bucket()?);
    let run = InventoryRun::new(state, bucket, id)?;
    let throttle = Throttle::time_share(if check_operator(request, "").is_ok() { 100 } else { 50 });
    let running = async { Ok(run.run(state.now_ms(), throttle).await) };
    let (manifest, objects) = state.with_client_limit(request.to.holder, WorkClass::Work, running).await??;
    Ok(InventoryReport { manifest, objects: objects as u64 })
}
