//! The routes through which the operator links sites, places buckets and fails over.

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use stria_base::SiteName;
use stria_engine::{
    object::{Version, VersionId},
    replica::ListConflicts,
};
use stria_gateway::{
    auth::{request::Request, services::check_operator},
    conn::{body::Body, failure::Failure, version_id::print_version},
    context::{
        CoreState,
        link::{MESSAGE_BYTES_MAX, SiteLink, site_unavailable},
        remotes,
        remotes::Remotes,
    },
    handlers::{bucket::delete_bucket::is_empty_everywhere, events::iso_time, remotes::change},
    identity::transport::{TransportKey, link_access_key},
};
use stria_http::Method;
use stria_meta::services::{
    SharedState, Site, SiteChange, SiteMesh, SiteMode, SitePlacement, SitePosition, Sites,
};
use stria_remote::{Client, HttpRequest, RemoteConfig, RequestBody};
use stria_s3::{ErrorCode, Op, S3Error};

use super::{SETTINGS_BYTES_MAX, authorized_bucket, is_forced, link::backlog, no_such_route, read_json};

/// The number of conflicts that one response lists, newest first.
const CONFLICTS_MAX: usize = 1000;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SiteSettings {
    url: String,
    /// The root credentials of the joining site, which are used only for this request.
    user: String,
    secret: String,
    #[serde(default)]
    read_only: bool,
    ca_pem: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PlacementSettings {
    mode: SiteMode,
    home: Option<SiteName>,
}

/// A store's description of itself to the primary that is about to add it.
#[derive(Serialize, Deserialize)]
struct Candidate {
    /// Its name, if it has been given one.
    name: Option<SiteName>,
    /// The first account of its mesh, or else its own.
    account: String,
    /// The reason why it cannot join a mesh, if there is one.
    obstacle: Option<String>,
}

fn conflict(message: impl Into<std::borrow::Cow<'static, str>>) -> Failure {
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

pub(super) async fn run(request: &Request<'_>, path: &str, body: &mut Body<'_>) -> Result<Value, Failure> {
    use Method::{Delete, Get, Post, Put};
    check_operator(request, "manage sites")?;
    let state = request.state;
    match (request.head.method(), &path.split('/').collect::<Vec<_>>()[..]) {
        (Get, ["sites"]) => {}
        (Put, ["sites", name]) => {
            add(request, site_name(name)?, read_json(request, body, SETTINGS_BYTES_MAX).await?).await?
        }
        (Delete, ["sites", name]) => change(request, SiteChange::Remove(site_name(name)?)).await?,
        (Post, ["site", "promote"]) => promote(request).await?,
        (Post, ["site", "resync"]) => {
            sites(state)?;
            change(request, SiteChange::Resync).await?;
        }
        (Put, ["site", "buckets", bucket]) => {
            return place(request, bucket, read_json(request, body, SETTINGS_BYTES_MAX).await?).await;
        }
        // The primary calls these two with the root key of the site that it adds.
        (Get, ["site", "candidate"]) => return Ok(json!(candidate(request))),
        (Post, ["site", "join"]) => {
            let (name, shared): (SiteName, SharedState) = read_json(request, body, MESSAGE_BYTES_MAX).await?;
            let shared =
                SiteLink(state).import_state(&TransportKey::of_secret(&request.signer()?.secret_key), shared);
            change(request, SiteChange::Join(name, shared)).await?;
            tracing::info!(site = %name, "joined a mesh of sites");
            return Ok(json!({}));
        }
        _ => return Err(no_such_route()),
    }
    status(state).await
}

async fn status(state: &CoreState) -> Result<Value, Failure> {
    let (local, now_ms) = (state.site_name(), state.now_ms());
    let Some(sites) = state.snapshot.borrow().services.sites.clone() else {
        return Ok(json!({ "site": local, "primary": local, "term": 0, "sites": [] }));
    };
    let (queues, statuses) = (state.all_queues().await?, BTreeMap::from_iter(state.peer_statuses()));
    let describe = |(name, site): (&SiteName, &Site)| {
        let (status, backlog) = (statuses.get(name).copied().unwrap_or_default(), backlog(&queues, *name));
        let state = match () {
            () if *name == local => "up",
            () if !status.is_up(now_ms) => "down",
            () if status.is_skewed() => "skewed",
            () => "up",
        };
        let lag_ms = backlog
            .as_ref()
            .and_then(|it| it.oldest_ms)
            .map_or(0, |oldest_ms| now_ms.saturating_sub(oldest_ms));
        json!({
            "name": name,
            "url": site.url,
            "read_only": site.is_read_only,
            "state": state,
            "rtt_ms": status.rtt_us as f64 / 1e3,
            "clock_offset_ms": status.clock_offset_ms,
            "pending": backlog.as_ref().map_or(0, |it| it.pending + it.scans),
            "failed": backlog.as_ref().map_or(0, |it| it.failed),
            "lag_seconds": lag_ms as f64 / 1e3,
        })
    };
    let (SitePosition { term, primary, .. }, members) =
        (sites.mesh.position, sites.mesh.members.iter().map(describe));
    Ok(json!({ "site": local, "primary": primary, "term": term, "sites": Vec::from_iter(members) }))
}

fn candidate(request: &Request<'_>) -> Candidate {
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
async fn call_joining<T: DeserializeOwned>(
    state: &CoreState,
    config: &RemoteConfig,
    request: HttpRequest,
) -> Result<T, Failure> {
    let config = config.clone();
    let calling = async move { remotes::fetch(&Client::new(config)?, request, SETTINGS_BYTES_MAX).await };
    let response = Remotes(state)
        .run(calling)
        .await
        .map_err(|error| conflict(format!("Cannot reach the joining site: {error}.")))?;
    let document: Value = serde_json::from_slice(&response.body).unwrap_or_default();
    match (response.status, document["message"].as_str()) {
        (200, _) => {
            serde_json::from_value(document).map_err(|_| conflict("The URL does not lead to a Stria server."))
        }
        (_, Some(message)) => Err(conflict(format!("The joining site has refused: {message}"))),
        (_, None) => {
            Err(conflict(format!("The URL does not lead to a Stria server: {}.", response.describe())))
        }
    }
}

/// A member with a new link key.
fn new_site(state: &CoreState, name: SiteName, url: &str, ca_pem: Option<String>) -> Result<Site, S3Error> {
    let secret = stria_sse::RootKeys::random_line();
    let sealed =
        state.shared.keyring.seal_secret(&link_access_key(name), &secret).ok_or(ErrorCode::InternalError)?;
    Ok(Site { url: url.trim_end_matches('/').to_owned(), ca_pem, is_read_only: false, sealed })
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
    let mesh = SiteMesh {
        position: SitePosition { term: 1, primary: local, version: 0 },
        members: [(local, new_site(state, local, url, ca_pem)?)].into(),
        resyncs: 0,
        operator_account: account.record.id.clone(),
        operator_id: operator.canonical_id.to_string(),
    };
    Ok(change(request, SiteChange::Found(mesh)).await?)
}

/// Adds a site, or changes the URL or read-only flag of a member.
async fn add(request: &Request<'_>, name: SiteName, settings: SiteSettings) -> Result<(), Failure> {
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
    let joining: Candidate =
        call_joining(state, &config, HttpRequest::new("GET", "/-/v1/site/candidate")).await?;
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
    let mut site = Site { is_read_only: read_only, ..new_site(state, name, &url, ca_pem)? };
    member.filter(|_| is_in_mesh).inspect(|member| site.sealed.clone_from(&member.sealed));
    change(request, SiteChange::Add(name, site)).await?;
    let message =
        serde_json::to_vec(&(name, SiteLink(state).export_state(&transport))).expect("a state has text keys");
    let join = HttpRequest {
        body: RequestBody::Bytes(message.into()),
        ..HttpRequest::new("POST", "/-/v1/site/join")
    };
    // If this fails, the site shows as down. Repeating the command completes it.
    call_joining::<Value>(state, &config, join).await.map(drop)
}

async fn promote(request: &Request<'_>) -> Result<(), Failure> {
    let (link, sites) = (SiteLink(request.state), sites(request.state)?);
    let primary = sites.mesh.position.primary;
    if sites.is_primary() {
        return Ok(());
    }
    if is_forced(request) {
        tracing::warn!(%primary, "taking over from the primary site by force");
        return Ok(change(request, SiteChange::ForcePromotion).await?);
    }
    let unavailable = |error| {
        let message = format!(
            "{} If it is lost, promote this site by force.",
            site_unavailable(primary, &error).message()
        );
        S3Error::new(ErrorCode::ServiceUnavailable, message)
    };
    if !link.call::<bool>(primary, "handover", &json!({})).await.map_err(unavailable)? {
        return Err(conflict(format!(
            "Site {primary} could not send all its versions here in time. Check its queues and try again."
        )));
    }
    Ok(link.sync_with(primary).await.map_err(|error| site_unavailable(primary, &error))?)
}

async fn place(request: &Request<'_>, bucket: &str, settings: PlacementSettings) -> Result<Value, Failure> {
    let (state, bucket) = (request.state, request.bucket_named(bucket)?);
    let sites = sites(state)?;
    let old = match bucket.services.placement {
        Some(placement) => placement,
        None if sites.is_primary() => SitePlacement { mode: SiteMode::Local, home: sites.local },
        None => return Err(conflict("Only this site knows the bucket. Promote this site to share it.")),
    };
    let new = SitePlacement { mode: settings.mode, home: settings.home.unwrap_or(old.home) };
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
    Ok(json!({ "bucket": bucket.name, "mode": new.mode, "home": new.home }))
}

pub(super) async fn conflicts(request: &Request<'_>, bucket: &str) -> Result<Value, Failure> {
    let (state, bucket) = (request.state, authorized_bucket(request, bucket, Op::ListObjectVersions)?);
    let list = |pgs| ListConflicts { bucket: bucket.bucket_id(), pgs, limit: CONFLICTS_MAX };
    let mut all = state.gateway.call_each(state.pgs_of(&bucket), list).await?.concat();
    all.sort_by_key(|conflict| std::cmp::Reverse(conflict.winner));
    let version = |id: VersionId| json!({ "version_id": print_version(Version { id, is_null: false }), "site": id.site().to_string() });
    let conflicts = all.iter().take(CONFLICTS_MAX).map(|conflict| {
        let (key, time) = (String::from_utf8_lossy(&conflict.key), iso_time(conflict.winner.hlc().wall_ms()));
        json!({ "key": key, "time": time, "winner": version(conflict.winner), "loser": version(conflict.loser) })
    });
    Ok(json!({ "conflicts": Vec::from_iter(conflicts) }))
}
