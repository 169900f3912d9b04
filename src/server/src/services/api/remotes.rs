//! The routes below `remotes`.

use serde_json::{Value, json};
use stria_bucket::outbox::Destination;
use stria_engine::outbox::QueueStats;
use stria_env::Env;
use stria_gateway::{
    auth::{
        request::Request,
        services::{MANAGE_REMOTE, check_remote},
    },
    conn::{body::Body, failure::Failure},
    context::remotes::Remotes,
    handlers::{events::iso_time, remotes},
};
use stria_meta::services::{Remote, ServiceChange};
use stria_qos::WorkClass;
use stria_remote::RemoteKind;
use stria_s3::{ErrorCode, S3Error};

use super::{SETTINGS_BYTES_MAX, is_forced, read_json};
use crate::services::notify;

fn is_queue_of(stats: &QueueStats, remote: &Remote) -> bool {
    matches!(stats.destination, Destination::Remote(id) | Destination::RemoteBucket(id, _) if id == remote.id)
}

/// Describes a remote. Its state comes from the cluster's queues, or else from this node's last
/// request to it.
async fn describe(request: &Request<'_>, remote: &Remote, queues: &[QueueStats]) -> Value {
    let queue_error = queues.iter().filter(|it| is_queue_of(it, remote)).find_map(|it| it.last_error.clone());
    let outcome = match Remotes(request.state).remote(remote.id).await {
        Ok(endpoint) => queue_error.map(Err).or_else(|| endpoint.outcome.borrow().clone()),
        Err(error) => Some(Err(error.message)),
    };
    let state = match &outcome {
        _ if remote.is_paused => "paused",
        Some(Ok(())) => "up",
        Some(Err(_)) => "down",
        None => "unknown",
    };
    // A webhook's URL is often its secret, so other accounts see only the name of a shared one.
    let is_own = request.principal().is_some_and(|principal| *principal.canonical_id == *remote.owner);
    json!({
        "name": remote.name,
        "kind": RemoteKind::of_url(&remote.url).map(RemoteKind::name).ok(),
        "url": if is_own { &remote.url } else { "" },
        "arn": remotes::arn(request, remote, "sqs"),
        "state": state,
        "last_error": outcome.and_then(Result::err).filter(|_| is_own),
        "on_full": if remote.blocks_when_full { "block" } else { "drop" },
        "shared": remote.is_shared,
    })
}

pub(super) async fn list(request: &Request<'_>) -> Result<Value, Failure> {
    let (visible, mut described) = (remotes::list(request)?, Vec::new());
    let queues = request.state.all_queues().await.unwrap_or_default();
    for remote in visible {
        described.push(describe(request, &remote, &queues).await);
    }
    Ok(json!({ "remotes": described }))
}

pub(super) async fn put(request: &Request<'_>, name: &str, body: &mut Body<'_>) -> Result<Value, Failure> {
    check_remote(request, MANAGE_REMOTE, name)?;
    let remote = remotes::put(request, name, read_json(request, body, SETTINGS_BYTES_MAX).await?).await?;
    Ok(describe(request, &remote, &[]).await)
}

pub(super) async fn remove(request: &Request<'_>, name: &str) -> Result<Value, Failure> {
    let remote = remotes::find(request, name)?;
    if !is_forced(request) {
        let queues = request.state.all_queues().await?;
        if let Some(stats) = queues.iter().find(|stats| is_queue_of(stats, &remote)) {
            let message = format!(
                "Bucket {} has rules or jobs for this remote. Removing it by force drops them.",
                stats.bucket
            );
            return Err(S3Error::new(ErrorCode::RemoteInUse, message).into());
        }
    }
    remotes::change(request, ServiceChange::RemoveRemote(remote.id)).await?;
    Ok(json!({}))
}

pub(super) async fn pause(request: &Request<'_>, name: &str, is_paused: bool) -> Result<Value, Failure> {
    remotes::change(request, ServiceChange::PauseRemote(remotes::find(request, name)?.id, is_paused)).await?;
    Ok(json!({}))
}

/// Sends `s3:TestEvent` to a notification target, or checks the credentials of another remote.
pub(super) async fn test(request: &Request<'_>, name: &str) -> Result<Value, Failure> {
    let (state, remote) = (request.state, remotes::find(request, name)?);
    let testing = async {
        let endpoint = Remotes(state).remote(remote.id).await?;
        if endpoint.client.kind().accepts_events() {
            let (id, time, name) =
                (format!("test-{:016x}", state.env.random()), iso_time(state.now_ms()), "s3:TestEvent");
            let event = json!({ "Service": "Amazon S3", "Event": name, "EventName": name, "Time": time, "RequestId": request.to.request_id });
            return notify::publish(state, remote.id, (id, "test".into()), &event).await;
        }
        let checking = async move {
            let result = endpoint.client.check().await;
            endpoint.record(result.clone().map_err(|error| error.message));
            result
        };
        Remotes(state).run(checking).await
    };
    Ok(
        match state.with_client_limit(request.to.holder, WorkClass::Work, async { Ok(testing.await) }).await?
        {
            Ok(()) => json!({ "ok": true }),
            Err(error) => json!({ "ok": false, "error": error.message }),
        },
    )
}
