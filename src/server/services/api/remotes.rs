//! The routes below `remotes`.

use serde_json::json;
use stria_api::{
    remotes::{OnFull, RemoteList, RemoteSettings, RemoteStatus, TestResult},
    routes::Done,
};
use stria_bucket::outbox::Destination;
use stria_engine::outbox::QueueStats;
use stria_env::Env;
use stria_gateway::{
    auth::request::Request,
    conn::failure::Failure,
    context::remotes::Remotes,
    handlers::{events::iso_time, remotes},
};
use stria_meta::services::{Remote, ServiceChange};
use stria_qos::WorkClass;
use stria_remote::RemoteKind;
use stria_s3::{ErrorCode, S3Error};

use super::{commit, is_forced};
use crate::services::notify;

fn is_queue_of(stats: &QueueStats, remote: &Remote) -> bool {
    matches!(stats.destination, Destination::Remote(id) | Destination::RemoteBucket(id, _) if id == remote.id)
}

/// Describes a remote. Its state comes from the cluster's queues, or else from this host's last
/// request to it.
async fn describe(request: &Request<'_>, remote: &Remote, queues: &[QueueStats]) -> RemoteStatus {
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
    let is_granted = |owner: &str| request.principal().is_some_and(|principal| principal.is_known_as(owner));
    let grants = remote.grants.iter().filter(|grant| is_own || is_granted(&grant.owner));
    let account = |owner: &str| request.identities.account_of(owner).unwrap_or(owner).to_owned();
    RemoteStatus {
        name: remote.name.clone(),
        kind: RemoteKind::of_url(&remote.url).map(|kind| kind.name().to_owned()).ok(),
        url: if is_own { remote.url.clone() } else { String::new() },
        arn: remotes::arn(request, remote, "sqs"),
        state: state.to_owned(),
        last_error: outcome.and_then(Result::err).filter(|_| is_own),
        on_full: if remote.blocks_when_full { OnFull::Block } else { OnFull::Drop },
        shared: remote.is_shared,
        grants: grants.map(|grant| format!("{}:{}", account(&grant.owner), grant.bucket)).collect(),
    }
}

pub(super) async fn list(request: &Request<'_>) -> Result<RemoteList, Failure> {
    let (visible, mut described) = (remotes::list(request)?, Vec::new());
    let queues = request.state.all_queues().await.unwrap_or_default();
    for remote in visible {
        described.push(describe(request, &remote, &queues).await);
    }
    Ok(RemoteList { remotes: described })
}

pub(super) async fn put(
    request: &Request<'_>,
    name: &str,
    settings: RemoteSettings,
) -> Result<RemoteStatus, Failure> {
    let remote = remotes::put(request, name, settings).await?;
    Ok(describe(request, &remote, &[]).await)
}

pub(super) async fn remove(request: &Request<'_>, name: &str) -> Result<Done, Failure> {
    let remote = remotes::find(request, name)?;
    if !is_forced(request) {
        let queues = request.state.all_queues().await?;
        if let Some(stats) = queues.iter().find(|stats| is_queue_of(stats, &remote)) {
            let message = format!(
                "Bucket {} has rules or jobs for this remote. Remove the rules and wait for \
                 `stria queue list` to drain, or drop them with `stria remote remove --force`.",
                stats.bucket
            );
            return Err(S3Error::new(ErrorCode::RemoteInUse, message).into());
        }
    }
    commit(request, ServiceChange::RemoveRemote(remote.id)).await
}

pub(super) async fn pause(request: &Request<'_>, name: &str, is_paused: bool) -> Result<Done, Failure> {
    commit(request, ServiceChange::PauseRemote(remotes::find(request, name)?.id, is_paused)).await
}

/// Sends `s3:TestEvent` to a notification target, or checks the credentials of another remote.
pub(super) async fn test(request: &Request<'_>, name: &str) -> Result<TestResult, Failure> {
    let (state, remote) = (request.state, remotes::find(request, name)?);
    let testing = async {
        let endpoint = Remotes(state).remote(remote.id).await?;
        if endpoint.client.kind().accepts_events() {
            let (id, time, name) =
                (format!("test-{:016x}", state.env.random()), iso_time(state.now_ms()), "s3:TestEvent");
            let event = json!({ "Service": "Amazon S3", "Event": name, "EventName": name, "Time": time, "RequestId": request.to.request_id, "HostId": state.shared.host_id });
            return notify::publish(state, remote.id, (id, "test".into()), &event).await;
        }
        let checking = async move {
            let result = endpoint.client.check().await;
            endpoint.record(result.clone().map_err(|error| error.message));
            result
        };
        Remotes(state).run(checking).await
    };
    let outcome =
        state.with_client_limit(request.to.holder, WorkClass::Work, async { Ok(testing.await) }).await?;
    Ok(TestResult { ok: outcome.is_ok(), error: outcome.err().map(|error| error.message) })
}
