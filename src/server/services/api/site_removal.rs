//! Removes a site without stranding what it has acknowledged.
//!
//! The site is first marked as leaving, so that it refuses writes. It then sends its remaining
//! versions to the site that runs the command, and reports what stays behind. Unless that is
//! nothing, the removal needs `force`. The site learns of its removal from its next poll.

use stria_api::{link::StrandedData, routes::DrainSite};
use stria_base::{SiteName, counted};
use stria_env::Env;
use stria_gateway::{
    auth::request::Request,
    conn::failure::Failure,
    context::link::{SiteLink, site_unavailable},
    handlers::{bucket::delete_bucket::is_empty, remotes::change},
};
use stria_meta::services::{SiteChange, SitePosition};

use super::{
    is_forced,
    link::{DRAIN_MS_MAX, backlog},
    sites::conflict,
};
use crate::services::sites::POLL_NS;

/// Returns `None` if nothing would be stranded.
fn describe(data: &StrandedData, site: SiteName) -> Option<String> {
    let unsent = (data.unsent > 0)
        .then(|| format!("Site {site} has {}.", counted(data.unsent, "unsent change", "unsent changes")));
    let buckets = (!data.buckets.is_empty())
        .then(|| format!("Only site {site} has the objects of {}.", data.buckets.join(", ")));
    unsent.into_iter().chain(buckets).reduce(|first, second| format!("{first} {second}"))
}

/// Removes the site `name`. Returns a description of the data that a forced removal has stranded.
pub(super) async fn remove(request: &Request<'_>, name: SiteName) -> Result<Option<String>, Failure> {
    let link = SiteLink(request.state);
    if name == request.state.site_name() {
        return Err(conflict("A site cannot remove itself. Run the command at a site that stays."));
    }
    change(request, SiteChange::SetLeaving(name, true)).await?;
    let stranded = match link.call::<DrainSite>(name, &link.position()).await {
        Ok(stranded) => describe(&stranded, name),
        Err(error) => Some(format!(
            "{} Its unsent writes and its local buckets are unknown.",
            site_unavailable(name, &error).message()
        )),
    };
    if let Some(stranded) = stranded.as_ref().filter(|_| !is_forced(request)) {
        change(request, SiteChange::SetLeaving(name, false)).await?;
        return Err(conflict(format!("{stranded} To give that data up, remove the site by force.")));
    }
    change(request, SiteChange::Remove(name)).await?;
    tracing::info!(site = %name, stranded, "removed a site");
    Ok(stranded)
}

/// On the leaving site: sends all versions to `peer`, whose state at `position` has the mark.
pub(super) async fn drain(
    request: &Request<'_>,
    peer: SiteName,
    position: SitePosition,
) -> Result<StrandedData, Failure> {
    let state = request.state;
    let link = SiteLink(state);
    if link.position() < position {
        link.sync_with(peer).await.map_err(|error| site_unavailable(peer, &error))?;
    }
    let snapshot = state.snapshot.borrow().clone();
    if !snapshot.services.sites.as_ref().is_some_and(|sites| sites.is_leaving()) {
        return Err(conflict("This site still accepts writes."));
    }
    let until_ms = state.now_ms() + DRAIN_MS_MAX;
    let unsent = loop {
        let backlog = backlog(&state.all_queues().await?, peer);
        let (waiting, failed) = backlog.map_or((0, 0), |it| (it.pending + it.scans + it.gaps, it.failed));
        if waiting == 0 || state.now_ms() >= until_ms || state.stopping.get() {
            break waiting + failed;
        }
        state.env.sleep(POLL_NS / 10).await;
    };
    let mut buckets = Vec::new();
    for bucket in snapshot.buckets.values().filter(|bucket| !bucket.services.is_replicated_between_sites()) {
        if !is_empty(state, bucket.bucket_id(), false).await? {
            buckets.push(bucket.name.clone());
        }
    }
    Ok(StrandedData { unsent, buckets })
}
