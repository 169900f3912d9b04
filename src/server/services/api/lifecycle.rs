//! The routes that show and resume the lifecycle rules which a restore has paused.

use stria_api::remotes::{LifecycleList, LifecycleStatus};
use stria_gateway::{auth::request::Request, conn::failure::Failure};
use stria_meta::services::ServiceChange;

use super::commit;

/// Lists the buckets that have lifecycle rules.
pub(super) async fn list(request: &Request<'_>) -> Result<LifecycleList, Failure> {
    let snapshot = request.state.snapshot.borrow().clone();
    let buckets = snapshot.buckets.values().filter(|bucket| bucket.settings.lifecycle.is_some());
    let rows = buckets.map(|bucket| {
        let state = if bucket.services.is_lifecycle_paused { "paused" } else { "active" };
        LifecycleStatus { bucket: bucket.name.clone(), state: state.to_owned() }
    });
    Ok(LifecycleList { buckets: rows.collect() })
}

/// Resumes the rules of one bucket, or of all.
pub(super) async fn resume(request: &Request<'_>, bucket: Option<&str>) -> Result<LifecycleList, Failure> {
    commit(request, ServiceChange::ResumeLifecycle(bucket.map(str::to_owned))).await?;
    list(request).await
}
