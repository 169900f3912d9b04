//! The routes through which the operator links sites, places buckets and fails over.

use std::{collections::BTreeMap, sync::Arc};

use serde_json::json;
use stria_api::{
    link::{Candidate, Invitation},
    routes::{Call, DescribeCandidate, Done, ErrorBody, FindMissingRemotes, HandOver, JoinMesh},
    sites::{
        BucketPlacement, BucketPlacementSettings, CONFLICTS_MAX, Conflict, ConflictList, ConflictingVersion,
        MeshStatus, SiteSettings, SiteStatus,
    },
};
use stria_base::SiteName;
use stria_engine::{
    bucket_replication::ListConflicts,
    object::{Version, VersionId},
};
use stria_gateway::{
    auth::request::Request,
    conn::{failure::Failure, version_id::print_version},
    context::{
        CoreState,
        link::{SiteLink, site_unavailable},
        remotes::{self, Remotes},
    },
    handlers::{bucket::delete_bucket::is_empty_everywhere, events::iso_time, remotes::change},
};
use stria_identity::{
    site_key::{SITE_KEY_NAME, SiteKey},
    transport::TransportKey,
};
use stria_meta::{
    Bucket,
    services::{Site, SiteChange, SiteMesh, SiteMode, SitePlacement, SitePosition, Sites},
};
use stria_remote::{Client, HttpRequest, RemoteConfig, RequestBody};
use stria_s3::{ErrorCode, S3Error};

use super::{SETTINGS_BYTES_MAX, is_forced, link::backlog, site_removal};

pub(super) fn conflict(message: impl Into<std::borrow::Cow<'static, str>>) -> Failure {
    S3Error::new(ErrorCode::SiteConflict, message).into()
}

fn site_name(text: &str) -> Result<SiteName, S3Error> {
    SiteName::parse(text)
        .map_err(|error| S3Error::new(ErrorCode::InvalidArgument, format!("Invalid name: {error}.")))
}

fn sites(state: &CoreState) -> Result<Arc<Sites>, Failure> {
    state
        .snapshot
        .borrow()
        .services
        .linked_sites()
        .cloned()
        .ok_or_else(|| conflict("This store is not linked to another site."))
}

pub(super) async fn add(
    request: &Request<'_>,
    name: &str,
    settings: SiteSettings,
) -> Result<MeshStatus, Failure> {
    link(request, site_name(name)?, settings).await?;
    status(request.state).await
}

pub(super) async fn remove(request: &Request<'_>, name: &str) -> Result<MeshStatus, Failure> {
    let stranded = site_removal::remove(request, site_name(name)?).await?;
    let mut status = status(request.state).await?;
    status.warnings.splice(..0, stranded);
    Ok(status)
}

pub(super) async fn promote(request: &Request<'_>) -> Result<MeshStatus, Failure> {
    become_primary(request).await?;
    status(request.state).await
}

pub(super) async fn resync(request: &Request<'_>) -> Result<MeshStatus, Failure> {
    sites(request.state)?;
    change(request, SiteChange::Resync).await?;
    status(request.state).await
}

pub(super) async fn join(request: &Request<'_>, invitation: Invitation) -> Result<Done, Failure> {
    let Invitation { name, state: shared, sealed_key } = invitation;
    let transport = TransportKey::of_secret(&request.signer()?.secret_key);
    let reseal = |sealed: String| {
        let key = transport.open(SITE_KEY_NAME, &sealed).ok_or(ErrorCode::InvalidRequest)?;
        seal_site_key(request.state, &key)
    };
    let sealed_key = sealed_key.map(reseal).transpose()?;
    let shared = SiteLink(request.state).import_state(&transport, shared);
    change(request, SiteChange::Join(name, shared, sealed_key)).await?;
    tracing::info!(site = %name, "joined a mesh of sites");
    Ok(Done {})
}

pub(super) async fn status(state: &CoreState) -> Result<MeshStatus, Failure> {
    let (local, now_ms, snapshot) = (state.site_name(), state.now_ms(), state.snapshot.borrow().clone());
    let warnings = snapshot.rules_without_remote().map(|(bucket, remote)| {
        format!("A rule of bucket {} does nothing, because this site has no remote {remote}.", bucket.name)
    });
    let (site, primary) = (local.to_string(), local.to_string());
    let alone = MeshStatus { site, primary, term: 0, sites: Vec::new(), warnings: warnings.collect() };
    let Some(sites) = &snapshot.services.sites else { return Ok(alone) };
    let (queues, statuses) = (state.all_queues().await?, BTreeMap::from_iter(state.peer_statuses()));
    let describe = |(name, site): (&SiteName, &Site)| {
        let (status, backlog) = (statuses.get(name).copied().unwrap_or_default(), backlog(&queues, *name));
        let state = match () {
            () if *name == local && sites.is_removed => "removed",
            () if site.is_leaving => "leaving",
            () if *name == local => "up",
            () if !status.is_up(now_ms) => "down",
            () if status.is_skewed() => "skewed",
            () => "up",
        };
        let lag_ms = backlog
            .as_ref()
            .and_then(|it| it.oldest_ms)
            .map_or(0, |oldest_ms| now_ms.saturating_sub(oldest_ms));
        SiteStatus {
            name: name.to_string(),
            url: site.url.clone(),
            read_only: site.is_read_only,
            state: state.to_owned(),
            rtt_ms: status.rtt_us as f64 / 1e3,
            clock_offset_ms: status.clock_offset_ms,
            pending: backlog.as_ref().map_or(0, |it| it.pending + it.scans),
            scans: backlog.as_ref().map_or(0, |it| it.scans),
            failed: backlog.as_ref().map_or(0, |it| it.failed),
            lag_seconds: lag_ms as f64 / 1e3,
        }
    };
    let (SitePosition { term, primary, .. }, members) =
        (sites.mesh.position, sites.mesh.members.iter().map(describe));
    Ok(MeshStatus { primary: primary.to_string(), term, sites: members.collect(), ..alone })
}

pub(super) fn candidate(request: &Request<'_>) -> Candidate {
    let snapshot = request.state.snapshot.borrow();
    Candidate {
        name: request.state.shared.services.config.site.or(snapshot
            .services
            .sites
            .as_ref()
            .map(|sites| sites.local)),
        account: request.identities.operator().principal.account.as_deref().unwrap_or_default().to_owned(),
        obstacle: snapshot.reason_not_to_join().map(str::to_owned),
    }
}

/// Calls the joining site with its root credentials. Its operator may see its error messages.
async fn call_joining<C: Call>(
    state: &CoreState,
    config: &RemoteConfig,
    message: &C::Request,
) -> Result<C::Response, Failure> {
    Remotes(state).check_resumed().map_err(|error| conflict(format!("No site can join: {error}.")))?;
    let body = C::encode(message).map_or(RequestBody::Empty, |body| RequestBody::Bytes(body.into()));
    let request = HttpRequest { body, ..HttpRequest::new(C::METHOD, C::path(&[])) };
    let config = config.clone();
    let calling = async move { remotes::fetch(&Client::new(config)?, request, SETTINGS_BYTES_MAX).await };
    let response = Remotes(state)
        .run(calling)
        .await
        .map_err(|error| conflict(format!("Cannot reach the joining site: {error}.")))?;
    match (response.status, serde_json::from_slice(&response.body)) {
        (200, _) => serde_json::from_slice(&response.body)
            .map_err(|_| conflict("The URL does not lead to a Stria server.")),
        (_, Ok(ErrorBody { message, .. })) => {
            Err(conflict(format!("The joining site has refused: {message}")))
        }
        (_, Err(_)) => {
            Err(conflict(format!("The URL does not lead to a Stria server: {}.", response.describe())))
        }
    }
}

/// A member whose private key is `key`.
fn new_site(url: &str, ca_pem: Option<String>, key: &str) -> Result<Site, S3Error> {
    let public_key = SiteKey::parse(key).and_then(|key| key.public_key()).ok_or(ErrorCode::InternalError)?;
    Ok(Site { url: url.trim_end_matches('/').to_owned(), ca_pem, public_key, ..Site::default() })
}

fn seal_site_key(state: &CoreState, key: &str) -> Result<String, S3Error> {
    Ok(state.shared.keyring.seal_secret(SITE_KEY_NAME, key).ok_or(ErrorCode::InternalError)?)
}

/// Makes this store the only member of a new mesh. Its certificate is assumed to have the same CA
/// as that of the first site which it adds.
async fn found(request: &Request<'_>, ca_pem: Option<String>) -> Result<(), Failure> {
    let (state, operator) = (request.state, &request.identities.operator().principal);
    let url = state.shared.services.config.site_url.as_ref();
    let url =
        url.ok_or_else(|| conflict("Start this server with --site-url, so that other sites can reach it."))?;
    let account = operator.account.as_deref().and_then(|id| request.identities.accounts().account(id));
    let account = account
        .ok_or_else(|| conflict("The operator must be the root user of the store's first account."))?;
    let local = state.site_name();
    let key = SiteKey::random_text();
    let mesh = SiteMesh {
        position: SitePosition { term: 1, primary: local, version: 0 },
        members: [(local, new_site(url, ca_pem, &key)?)].into(),
        removed: BTreeMap::new(),
        ledgers: BTreeMap::new(),
        resyncs: 0,
        operator_account: account.record.id.clone(),
        operator_id: operator.canonical_id.to_string(),
    };
    Ok(change(request, SiteChange::Found(mesh, seal_site_key(state, &key)?)).await?)
}

/// Adds a site, or changes the URL or read-only flag of a member.
async fn link(request: &Request<'_>, name: SiteName, settings: SiteSettings) -> Result<(), Failure> {
    let (state, SiteSettings { url, user, secret, read_only, ca_pem }) = (request.state, settings);
    let sites = state.snapshot.borrow().services.sites.clone();
    if let Some(sites) = sites.as_ref().filter(|sites| !sites.is_primary()) {
        return Err(conflict(format!(
            "Sites are added at the primary site, {}.",
            sites.mesh.position.primary
        )));
    }
    let (transport, member) =
        (TransportKey::of_secret(&secret), sites.as_ref().and_then(|it| it.mesh.members.get(&name)));
    let config = remotes::site_config(url.trim_end_matches('/'), ca_pem.clone(), user, secret.into());
    let joining = call_joining::<DescribeCandidate>(state, &config, &()).await?;
    let is_in_mesh = joining.account == candidate(request).account;
    match joining {
        _ if name == state.site_name() => return Err(conflict(format!("This site is named {name} itself."))),
        Candidate { name: Some(other), .. } if other != name => {
            return Err(conflict(format!("That site is named {other}.")));
        }
        Candidate { name: None, .. } if is_in_mesh => {
            return Err(conflict("The URL leads to this site itself."));
        }
        Candidate { obstacle: Some(why), .. } if !is_in_mesh || member.is_none() => {
            return Err(conflict(why));
        }
        _ if sites.is_none() => found(request, ca_pem.clone()).await?,
        _ => {}
    }
    let key = SiteKey::random_text();
    let mut site = Site { is_read_only: read_only, ..new_site(&url, ca_pem, &key)? };
    let member = member.filter(|_| is_in_mesh);
    member.inspect(|member| site.public_key.clone_from(&member.public_key));
    change(request, SiteChange::Add(name, site)).await?;
    let invitation = Invitation {
        name,
        state: SiteLink(state).export_state(&transport).ok_or(ErrorCode::InternalError)?,
        sealed_key: member.is_none().then(|| transport.seal(SITE_KEY_NAME, &key)),
    };
    // If this fails, the site shows as down. Repeating the command completes it.
    call_joining::<JoinMesh>(state, &config, &invitation).await.map(drop)
}

async fn become_primary(request: &Request<'_>) -> Result<(), Failure> {
    let (link, sites) = (SiteLink(request.state), sites(request.state)?);
    let primary = sites.mesh.position.primary;
    if sites.is_primary() && !sites.is_removed {
        return Ok(());
    }
    if is_forced(request) {
        tracing::warn!(%primary, "taking over from the primary site by force");
        return Ok(change(request, SiteChange::ForcePromotion).await?);
    }
    if sites.is_leaving() {
        return Err(conflict("This site is leaving or was removed. To keep it, promote it by force."));
    }
    let is_moved = |placement: SitePlacement| placement.home == primary && placement.mode != SiteMode::Local;
    let snapshot = request.state.snapshot.borrow().clone();
    for bucket in snapshot.buckets.values().filter(|bucket| bucket.services.placement.is_some_and(is_moved)) {
        check_has_remotes(sites.local, bucket, &missing_remotes(request.state, bucket))?;
    }
    let unavailable = |error| {
        let message = format!(
            "{} If it is lost, promote this site by force.",
            site_unavailable(primary, &error).message()
        );
        S3Error::new(ErrorCode::ServiceUnavailable, message)
    };
    if !link.call::<HandOver>(primary, &Done {}).await.map_err(unavailable)? {
        return Err(conflict(format!(
            "Site {primary} could not send all its versions here in time. Check its queues and try again."
        )));
    }
    Ok(link.sync_with(primary).await.map_err(|error| site_unavailable(primary, &error))?)
}

/// The remotes that this site would need as the home of `bucket`, and lacks.
pub(super) fn missing_remotes(state: &CoreState, bucket: &Bucket) -> Vec<String> {
    state.snapshot.borrow().services.missing_remotes(bucket).into_iter().map(str::to_owned).collect()
}

/// Refuses a new home at which the rules of `bucket` would do nothing.
fn check_has_remotes(home: SiteName, bucket: &Bucket, missing: &[String]) -> Result<(), Failure> {
    if missing.is_empty() {
        return Ok(());
    }
    Err(conflict(format!(
        "The rules of bucket {} need remotes that site {home} lacks: {}. Add them there first.",
        bucket.name,
        missing.join(", ")
    )))
}

pub(super) async fn place(
    request: &Request<'_>,
    bucket: &str,
    settings: BucketPlacementSettings,
) -> Result<BucketPlacement, Failure> {
    let invalid = |_| S3Error::new(ErrorCode::InvalidArgument, "The mode is active, home or local.");
    let mode: SiteMode = serde_json::from_value(json!(settings.mode)).map_err(invalid)?;
    let (state, bucket) = (request.state, request.bucket_named(bucket)?);
    let (local, sites) = (state.site_name(), sites(state).ok());
    let old = match (bucket.services.placement, &sites) {
        (Some(placement), Some(_)) => placement,
        (None, Some(sites)) if !sites.is_primary() => {
            return Err(conflict("Only this site knows the bucket. Promote this site to share it."));
        }
        _ => SitePlacement { mode: SiteMode::Local, home: local },
    };
    let new = SitePlacement { mode, home: settings.home.as_deref().map_or(Ok(old.home), site_name)? };
    if new.home != old.home {
        let missing = match sites.filter(|sites| sites.mesh.members.contains_key(&new.home)) {
            None => return Err(ErrorCode::NoSuchSite.into()),
            Some(_) if new.home == local => missing_remotes(state, &bucket),
            Some(_) => {
                let calling = SiteLink(state).call::<FindMissingRemotes>(new.home, &bucket.name);
                calling.await.map_err(|error| site_unavailable(new.home, &error))?
            }
        };
        check_has_remotes(new.home, &bucket, &missing)?;
    }
    // Other sites would keep copies that nothing updates or deletes, or the new home would lack the
    // objects.
    let strands_objects = match (old.mode, new.mode) {
        (SiteMode::Local, _) => old.home != new.home,
        (_, mode) => mode == SiteMode::Local,
    };
    if strands_objects && !is_empty_everywhere(state, &bucket, false).await? {
        return Err(S3Error::new(
            ErrorCode::BucketNotEmpty,
            "Only an empty bucket can become local or move as a local one.",
        )
        .into());
    }
    change(request, SiteChange::Place(bucket.name.clone(), new)).await?;
    Ok(BucketPlacement { bucket: bucket.name.clone(), mode: settings.mode, home: new.home.to_string() })
}

/// A bucket that no other site knows is local.
pub(super) async fn placement(request: &Request<'_>, bucket: &str) -> Result<BucketPlacement, Failure> {
    let (state, bucket) = (request.state, request.bucket_named(bucket)?);
    let local = SitePlacement { mode: SiteMode::Local, home: state.site_name() };
    let SitePlacement { mode, home } = sites(state).ok().and(bucket.services.placement).unwrap_or(local);
    let mode = json!(mode).as_str().expect("a mode is encoded as its name").to_owned();
    Ok(BucketPlacement { bucket: bucket.name.clone(), mode, home: home.to_string() })
}

pub(super) async fn conflicts(request: &Request<'_>) -> Result<ConflictList, Failure> {
    let (state, bucket) = (request.state, request.bucket()?);
    let list = |pgs| ListConflicts { bucket: bucket.bucket_id(), pgs, limit: CONFLICTS_MAX };
    let mut all = state.gateway.call_each(state.pgs_of(bucket), list).await?.concat();
    all.sort_by_key(|conflict| std::cmp::Reverse(conflict.winner));
    let version = |id: VersionId| ConflictingVersion {
        version_id: print_version(Version { id, is_null: false }),
        site: id.site().to_string(),
    };
    let conflicts = all.iter().take(CONFLICTS_MAX).map(|conflict| Conflict {
        key: String::from_utf8_lossy(&conflict.key).into_owned(),
        time: iso_time(conflict.winner.hlc().wall_ms()),
        winner: version(conflict.winner),
        loser: version(conflict.loser),
    });
    Ok(ConflictList { conflicts: conflicts.collect() })
}

#[cfg(test)]
mod tests {
    use stria_api::link::*;

    use crate::services::bucket_replication::message::Manifest;

    /// The schema of a forwarded command is that of the Raft log.
    #[test]
    fn messages_between_sites_keep_their_schema() {
        let schema = stria_schema::Schema::default()
            .with::<Candidate>("response of site/candidate")
            .with::<Invitation>("request of site/join")
            .with::<PollResponse>("response of site/poll")
            .with::<KnownState>("request of site/state")
            .with::<NewerState>("response of site/state")
            .with::<ForwardedCommand>("request of site/command")
            .with::<ForwardResult>("response of site/command")
            .with::<EmptinessQuery>("request of site/empty")
            .with::<StrandedData>("response of site/drain")
            .with::<Manifest>("manifest of a replica");
        expect_test::expect_file!["sites_schema.txt"].assert_eq(&schema.to_string());
    }
}
