//! Health checks on the S3 port, for load balancers that have no credentials.
//!
//! They never shadow a bucket. No bucket can be named `-`, and MinIO's paths, which many load
//! balancers already use, are health checks only while no bucket is named `minio`. Each core
//! reports its own health.

mod minio;

use std::sync::atomic::Ordering;

use stria_http::{Head, Method};
use stria_peer::clock;

use crate::{
    conn::reply::{Reply, ReplyTo},
    context::CoreState,
};

/// A name that no new bucket may have: MinIO's paths for health checks begin with it.
pub const RESERVED_BUCKET: &str = "minio";

/// Whether `path` is that of a health check, unless a bucket shadows it.
#[must_use]
pub fn is_health_path(path: &[u8]) -> bool {
    matches!(path, b"/-/health" | b"/minio/health/live" | b"/minio/health/ready")
        || minio::is_cluster_check(path)
}

/// Whether a request is a health check, which needs no metadata lease, and not one for an object.
pub fn is_health_check(state: &CoreState, head: &Head) -> bool {
    is_health_path(head.path()) && matches!(head.method(), Method::Get | Method::Head) && !is_key(state, head)
}

/// Whether the path of a request is a key of the bucket in its host name (virtual-host style),
/// whatever else it could mean.
pub fn is_key(state: &CoreState, head: &Head) -> bool {
    stria_s3::route(head, &state.shared.route).is_ok_and(|route| route.virtual_host)
}

/// Returns the parameter `max-lag` in seconds, or infinity without it; `None` if it is invalid.
fn lag_seconds_max(head: &Head) -> Option<f64> {
    let Some(value) = stria_http::Query::new(head.query()).get_raw("max-lag") else {
        return Some(f64::INFINITY);
    };
    String::from_utf8_lossy(value).parse().ok().filter(|seconds| *seconds >= 0.0)
}

/// Whether this site is further behind another one than `seconds`.
fn is_lagging(state: &CoreState, seconds: f64) -> bool {
    let lags = || {
        state.peer_statuses().iter().any(|(_, it)| it.presumed_lag_ms(state.now_ms()) as f64 > seconds * 1e3)
    };
    seconds.is_finite() && lags()
}

/// The response to a health check; `None` for any other request.
pub fn of_request(state: &CoreState, head: &Head, to: &ReplyTo<'_>) -> Option<Reply> {
    if !is_health_check(state, head) {
        return None;
    }
    let lag_seconds_max = lag_seconds_max(head);
    let is_live = head.path() == b"/minio/health/live";
    state.shared.last_health_check_ms.store(state.now_ms(), Ordering::Relaxed);
    let is_stopping = state.stopping.get() || state.shared.is_stopping.load(Ordering::Relaxed);
    // In a cluster, a drive fails alone, and the others serve its PGs.
    let store = state.gateway.router().map(|router| router.engine().store().stats()).unwrap_or_default();
    let (status, word) = match () {
        () if lag_seconds_max.is_none() => (400, "max-lag must be a number of seconds"),
        () if is_live => (200, "ok"),
        () if is_stopping => (503, "stopping"),
        () if state.shared.lease.is_read_only() => {
            (if head.path() == b"/minio/health/cluster" { 503 } else { 200 }, "read-only")
        }
        () if state.gateway.is_excluded() => (503, "excluded"),
        () if !state.shared.lease.is_worth_waiting_for() => (503, "partitioned"),
        () if clock::is_wrong() || state.shared.lease.lacks_cluster_time() => (503, "wrong clock"),
        () if store.failed => (503, "failing"),
        () if store.absent => (503, "degraded"),
        () if !state.shared.are_all_cores_writable() => (503, "starting"),
        () if state.snapshot.borrow().services.sites.as_ref().is_some_and(|it| it.is_leaving()) => {
            (503, "removed")
        }
        () if lag_seconds_max.is_some_and(|seconds| is_lagging(state, seconds)) => (503, "lagging"),
        () => {
            let health = state.map_health.get(&state.snapshot.borrow().cluster, state.shared.lease.host());
            // Every host would fail alike, and a load balancer would cut off the other PGs too.
            // That includes an unreachable drive: the fault may be at its end, so only the
            // supervisor can choose the host to exclude.
            let is_ok = health.is_available && health.has_min_copies && state.unreachable_drives().is_empty();
            let word = if is_ok { "ok" } else { "degraded" };
            minio::cluster_failure(health, head).unwrap_or((200, word))
        }
    };
    Some(to.bytes(status, Some("text/plain; charset=utf-8"), format!("{word}\n").into_bytes().into(), |_| {}))
}
