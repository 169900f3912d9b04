//! The routes below `site/` that other sites call with their link key (see `context::link`).

use stria_api::link::{
    EmptinessQuery, ForwardResult, ForwardedCommand, KnownState, NewerState, PollResponse,
};
use stria_bucket::outbox::Destination;
use stria_engine::outbox::QueueStats;
use stria_env::Env;
use stria_gateway::{
    auth::{request::Request, services::PeerSite},
    conn::failure::Failure,
    context::{
        CoreState,
        link::{SiteLink, bucket_of, site_unavailable},
    },
    handlers::{bucket::delete_bucket::is_empty, remotes::refusal},
};
use stria_meta::{
    Command, ControlError,
    services::{Handover, ServiceChange, SiteChange, SitePosition},
};
use stria_s3::{ErrorCode, S3Error};

use super::sites::missing_remotes;
use crate::services::sites::{CatchUp, POLL_NS};

/// The time for which a site tries to drain its queues before a handover or its removal.
pub(super) const DRAIN_MS_MAX: u64 = 25_000;

pub(super) async fn shared_state(
    request: &Request<'_>,
    site: &PeerSite,
    known: KnownState,
) -> Result<Option<NewerState>, Failure> {
    Ok(SiteLink(request.state).export_newer(&site.transport, &known))
}

pub(super) async fn check_empty(
    request: &Request<'_>,
    site: &PeerSite,
    query: EmptinessQuery,
) -> Result<bool, Failure> {
    let (state, link) = (request.state, SiteLink(request.state));
    if link.position() < query.position {
        link.sync_with(site.name).await.map_err(|error| site_unavailable(site.name, &error))?;
    }
    // A bucket of this site alone under the same name is a different bucket.
    let Some(bucket) = state.bucket(&query.bucket).filter(|it| it.services.placement.is_some()) else {
        return Ok(true);
    };
    state.confirm_unchanged().await?;
    Ok(is_empty(state, bucket.bucket_id(), query.is_final).await?)
}

pub(super) async fn find_missing_remotes(
    request: &Request<'_>,
    site: &PeerSite,
    bucket: String,
) -> Result<Vec<String>, Failure> {
    let state = request.state;
    SiteLink(state).sync_with(site.name).await.map_err(|error| site_unavailable(site.name, &error))?;
    Ok(state.bucket(&bucket).map(|it| missing_remotes(state, &it)).unwrap_or_default())
}

/// The sum of this site's queues for another one; `None` if there are none.
pub(super) fn backlog(queues: &[QueueStats], site: stria_base::SiteName) -> Option<QueueStats> {
    let mut parts = queues.iter().filter(|stats| stats.destination == Destination::Site(site)).peekable();
    let queue = parts.peek()?.queue;
    QueueStats::sum(parts.map(|stats| QueueStats { queue, ..stats.clone() })).pop()
}

/// Whether a backlog stands for versions that have no job in its queues.
fn is_incomplete(backlog: &QueueStats) -> bool {
    backlog.scans + backlog.gaps + backlog.failed > 0
}

pub(super) async fn poll(
    request: &Request<'_>,
    site: &PeerSite,
    known: Option<SitePosition>,
) -> Result<PollResponse, Failure> {
    let state = request.state;
    let (link, begun_ns) = (SiteLink(state), state.env.mono_ns());
    while known >= Some(link.position()) && state.env.mono_ns() < begun_ns + POLL_NS && !state.stopping.get()
    {
        state.env.sleep(POLL_NS / 50).await;
    }
    let backlog = backlog(&state.all_queues().await?, site.name);
    let oldest_ms = backlog.as_ref().and_then(|stats| stats.oldest_ms);
    let responding = state.peer_statuses().into_iter().filter(|(_, status)| status.is_up(state.now_ms()));
    Ok(PollResponse {
        position: link.position(),
        time_ms: state.site_clock_ms(),
        held_us: (state.env.mono_ns() - begun_ns) / 1000,
        behind_ms: oldest_ms.map_or(0, |oldest_ms| state.now_ms().saturating_sub(oldest_ms)),
        is_incomplete: backlog.as_ref().is_some_and(is_incomplete),
        reachable: responding.map(|(name, _)| name).collect(),
    })
}

/// Applies a command that another site has authorized and forwarded.
pub(super) async fn apply_command(
    request: &Request<'_>,
    site: &PeerSite,
    forwarded: ForwardedCommand,
) -> Result<ForwardResult, Failure> {
    let state = request.state;
    let command = SiteLink(state).import_command(&site.transport, forwarded.command);
    let mut command =
        command.ok_or(S3Error::new(ErrorCode::InvalidRequest, "The command is unknown to this release."))?;
    if let Some((name, id)) = bucket_of(&mut command) {
        let Some(bucket) = state.bucket(name).filter(|it| Some(it.created_ms) == forwarded.created_ms) else {
            return Ok(ForwardResult { is_applied: false });
        };
        id.into_iter().for_each(|id| *id = bucket.bucket_id());
    }
    if let Command::CreateBucket { pgs, .. } = &mut command {
        *pgs = state.default_bucket_pgs().min(*pgs);
        command = SiteChange::CreateFor(site.name, Box::new(command)).into();
    } else if !is_forwardable(&command) || !state.snapshot.borrow().is_shared(&command) {
        return Err(ErrorCode::AccessDenied.into());
    }
    match state.propose_locally(command).await? {
        Ok(_) => Ok(ForwardResult { is_applied: true }),
        Err(ControlError::Refused(_)) => Ok(ForwardResult { is_applied: false }),
        Err(_) => Err(ErrorCode::ServiceUnavailable.into()),
    }
}

fn is_forwardable(command: &Command) -> bool {
    match command {
        Command::Service(change) => {
            matches!(
                **change,
                ServiceChange::Sites(
                    SiteChange::SetLeaving(..)
                        | SiteChange::Remove(_)
                        | SiteChange::Resync
                        | SiteChange::Place(..)
                        | SiteChange::ReserveName(..)
                        | SiteChange::ReleaseName(..)
                )
            )
        }
        _ => matches!(command, Command::Account(_) | Command::SetConfig { .. } | Command::SetQuota { .. }),
    }
}

async fn commit(state: &CoreState, change: SiteChange) -> Result<(), S3Error> {
    match state.propose_locally(change.into()).await? {
        Ok(_) => Ok(()),
        Err(ControlError::Refused(error)) => Err(refusal(&error)),
        Err(_) => Err(ErrorCode::ServiceUnavailable.into()),
    }
}

/// Makes `site` the primary once it has every version that was written here before now. Writes to
/// this site as a home pause meanwhile. Returns false if the queues did not drain in time.
pub(super) async fn hand_over(request: &Request<'_>, site: &PeerSite) -> Result<bool, Failure> {
    let state = request.state;
    let until_ms = state.now_ms() + DRAIN_MS_MAX;
    commit(state, SiteChange::SetHandover(Some(Handover { to: site.name, until_ms: until_ms + 5_000 })))
        .await?;
    let mut catch_up = CatchUp::default();
    while state.now_ms() < until_ms && !state.stopping.get() {
        state.env.sleep(POLL_NS / 10).await;
        let Ok(queues) = state.all_queues().await else { continue };
        let backlog = backlog(&queues, site.name);
        let oldest_ms = backlog.as_ref().and_then(|stats| stats.oldest_ms);
        // Writes to buckets in active mode continue, so the queues need not become empty.
        if catch_up.is_done(backlog.as_ref().is_some_and(is_incomplete), oldest_ms, state.now_ms()) {
            commit(state, SiteChange::HandOver(site.name)).await?;
            tracing::info!(site = %site.name, "handed the primary role to another site");
            return Ok(true);
        }
    }
    commit(state, SiteChange::SetHandover(None)).await?;
    Ok(false)
}
