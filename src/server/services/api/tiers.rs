//! The routes below `tiers` and `tiering`, through which the operator manages cold tiers.

use std::sync::Arc;

use stria_api::{
    routes::PathParameters,
    tiers::{TierList, TierSettings, TierStatus, TieringResult},
};
use stria_base::{counted, limits::XML_BYTES_MAX};
use stria_bucket::lifecycle::Rule;
use stria_engine::{
    object::StorageClass,
    tier::{PassOutcome, TierUsage},
};
use stria_env::{Env, sync::join_all};
use stria_gateway::{
    auth::request::Request,
    conn::failure::Failure,
    context::{
        CoreState,
        remotes::{Remotes, local_error},
        tier::TierClient,
        tier_marker::TierMarker,
    },
    handlers::remotes,
};
use stria_meta::services::{ServiceChange, Tier, TierChange};
use stria_remote::{HttpRequest, RemoteError, RemoteKind, RequestBody};
use stria_s3::{
    ErrorCode, S3Error,
    config::{self, tree::Element},
};

use super::{has_flag, is_forced};
use crate::services::{lifecycle, tier, tier_usage};

/// The time for which the status waits for the marker of a tier, in nanoseconds.
const MARKER_TIMEOUT_NS: u64 = 1_000_000_000;

const PREFIX_BYTES_MAX: usize = 512;
const GZIP_LEVEL_DEFAULT: u32 = 6;

/// Makes a change of the tier of the class in `path`, and returns the status of all.
pub(super) async fn with(
    request: &Request<'_>,
    path: &PathParameters<'_>,
    change: impl AsyncFnOnce(StorageClass) -> Result<(), Failure>,
) -> Result<TierList, Failure> {
    change(parse_class(path.get("class"))?).await?;
    status(request.state).await
}

fn parse_class(name: &str) -> Result<StorageClass, S3Error> {
    let message =
        "A tier needs a storage class other than STANDARD, such as STANDARD_IA, GLACIER_IR or GLACIER.";
    match StorageClass::from_name(name.as_bytes()) {
        Some(StorageClass::Standard) => Err(S3Error::new(ErrorCode::InvalidStorageClass, message)),
        Some(class) => Ok(class),
        None => {
            let classes = (0..=u8::MAX).filter_map(StorageClass::from_stored);
            let names: Vec<&str> =
                classes.filter(|class| *class != StorageClass::Standard).map(StorageClass::name).collect();
            let message = format!("Unknown storage class '{name}'. Use one of {}.", names.join(", "));
            Err(S3Error::new(ErrorCode::InvalidStorageClass, message))
        }
    }
}

fn check_resumed(state: &CoreState) -> Result<(), S3Error> {
    let refusal =
        |error| S3Error::new(ErrorCode::InvalidRequest, format!("The tier was not changed: {error}."));
    Remotes(state).check_resumed().map_err(refusal)
}

async fn change(request: &Request<'_>, class: StorageClass, change: TierChange) -> Result<(), S3Error> {
    remotes::change(request, ServiceChange::Tier(class.name().to_owned(), change)).await
}

pub(super) async fn set(
    request: &Request<'_>,
    path: &PathParameters<'_>,
    settings: TierSettings,
) -> Result<TierList, Failure> {
    let class = parse_class(path.get("class"))?;
    let (state, remote) = (request.state, remotes::find(request, &settings.remote)?);
    check_resumed(state)?;
    let invalid = |message: String| Err(S3Error::new(ErrorCode::InvalidArgument, message).into());
    let prefix = settings.prefix.unwrap_or_default().trim_matches('/').to_owned();
    let gzip_level = settings.gzip.unwrap_or(GZIP_LEVEL_DEFAULT);
    if !RemoteKind::of_url(&remote.url).is_ok_and(|kind| kind == RemoteKind::S3) {
        return invalid(format!(
            "Remote {} is not an S3 endpoint. Its URL must start with s3+.",
            remote.name
        ));
    } else if !remote.is_by_operator {
        return invalid(format!(
            "Remote {} was added by another user. A tier holds the data of all accounts.",
            remote.name
        ));
    } else if !stria_s3::bucket_name::is_valid(&settings.bucket) {
        return invalid(format!("'{}' is not a valid bucket name.", settings.bucket));
    } else if prefix.len() > PREFIX_BYTES_MAX || gzip_level > 9 {
        return invalid(format!(
            "The prefix has at most {PREFIX_BYTES_MAX} bytes, and the gzip level is 0 to 9."
        ));
    }
    let existing = state.tier(class);
    let store = existing.as_ref().map_or_else(|| state.site_name().to_string(), |tier| tier.store.clone());
    let (id, owner) = (random_id(state), Some(random_id(state)));
    let bucket = settings.bucket;
    let tier = Tier { id, owner, remote: remote.id, bucket, prefix, store, gzip_level, closed_by: None };
    if let Err(error) = probe(state, &tier).await {
        return invalid(format!(
            "Cannot write to bucket {} of remote {}: {error}.",
            tier.bucket, remote.name
        ));
    }
    let client = TierClient::new(state, tier.clone().into()).await.map_err(unavailable)?;
    let warnings = check_bucket_settings(&client).await?;
    if let Some(old) = existing.as_ref().filter(|old| old.has_location_of(&tier)) {
        let updated = Tier { gzip_level, closed_by: None, ..Tier::clone(old) };
        change(request, class, TierChange::Set(updated)).await?;
        return Ok(TierList { warnings, ..status(state).await? });
    }
    if client.read_marker(class.name()).await.map_err(unavailable)?.is_some() {
        return invalid(format!(
            "Another store has a tier in bucket {}. Choose another prefix.",
            tier.bucket
        ));
    }
    if existing.is_some() {
        remove(request, class).await?;
    }
    claim(request, class, &client).await?;
    Ok(TierList { warnings, ..status(state).await? })
}

fn random_id(state: &CoreState) -> String {
    format!("{:016x}{:016x}", state.env.random(), state.env.random())
}

pub(super) fn unavailable(error: RemoteError) -> S3Error {
    S3Error::new(ErrorCode::ServiceUnavailable, format!("The tier is unavailable: {error}."))
}

fn existing_tier(state: &CoreState, class: StorageClass) -> Result<Arc<Tier>, S3Error> {
    let missing = || S3Error::new(ErrorCode::NoSuchTier, format!("{} has no tier.", class.name()));
    state.tier(class).ok_or_else(missing)
}

/// Stores the settings of `client`, and then its marker. If the marker cannot be written, nothing
/// moves to the tier until it is taken over.
async fn claim(request: &Request<'_>, class: StorageClass, client: &TierClient<'_>) -> Result<(), Failure> {
    change(request, class, TierChange::Set(Tier::clone(&client.tier))).await?;
    Ok(client.write_marker(class.name()).await.map_err(unavailable)?)
}

/// Makes this store the owner of a tier, in place of the store from which it was restored.
pub(super) async fn take_over(request: &Request<'_>, class: StorageClass) -> Result<(), Failure> {
    let (state, name) = (request.state, class.name());
    check_resumed(state)?;
    let old = existing_tier(state, class)?;
    let id = if old.id.is_empty() { random_id(state) } else { old.id.clone() };
    let tier = Tier { id, owner: Some(random_id(state)), ..Tier::clone(&old) };
    let client = TierClient::new(state, tier.into()).await.map_err(unavailable)?;
    let refusal = match client.read_marker(name).await.map_err(unavailable)? {
        Some(marker) if marker.tier != old.id => format!("Bucket {} holds another tier.", old.bucket),
        Some(marker) if old.owner.as_ref() == Some(&marker.owner) => return Ok(()),
        _ if is_forced(request) => return claim(request, class, &client).await,
        _ => format!(
            "Another store may have objects in the tier of {name}, and would lose those that this one deletes \
             or rewrites. This one has {} there. If the other is gone, take the tier over with --force.",
            tier_usage(state).await?.get(&class).map_or(0, |usage| usage.live.objects)
        ),
    };
    Err(S3Error::new(ErrorCode::InvalidRequest, refusal).into())
}

/// Checks that an object can be written, read and deleted. A tier that lacks one of these rights
/// would otherwise fail only after the local bodies are gone.
async fn probe(state: &CoreState, tier: &Tier) -> Result<(), RemoteError> {
    let client = TierClient::new(state, tier.clone().into()).await?;
    let key = tier.key(&format!("probe-{:016x}", state.env.random()));
    client
        .send(HttpRequest { body: RequestBody::Bytes("probe".into()), ..client.request("PUT", &key, &[]) })
        .await?;
    let read = client.send(client.request("GET", &key, &[])).await;
    client.send(client.request("DELETE", &key, &[])).await.and(read).map(drop)
}

/// Refuses a bucket whose lifecycle rules would delete or archive segments.
///
/// Versioning only wastes space, and a bucket of linked sites always has it, so it only yields a
/// warning. So does a setting that cannot be read, because a tier needs no permission for that.
async fn check_bucket_settings(client: &TierClient<'_>) -> Result<Vec<String>, S3Error> {
    let bucket = client.tier.bucket.as_str();
    let mut warnings = Vec::new();
    let mut read = async |setting: &str| {
        read_setting(client, setting).await.unwrap_or_else(|error| {
            warnings.push(format!("cannot check the {setting} configuration of bucket {bucket}: {error}"));
            Element::default()
        })
    };
    let rules = config::lifecycle::compile(&read("lifecycle").await).0;
    let prefix = client.tier.key("");
    if let Some(rule) = rules.iter().find(|rule| endangers_segments(rule, &prefix)) {
        let message = format!(
            "Lifecycle rule '{}' of bucket {bucket} would delete or archive the only copy of the tier's \
             data. Remove the rule, or choose another bucket or prefix.",
            rule.id.escape_debug()
        );
        return Err(S3Error::new(ErrorCode::InvalidArgument, message));
    }
    if read("versioning").await.text_of("Status") == Some("Enabled") {
        warnings.push(format!("bucket {bucket} has versioning, so deleted segments keep their space"));
    }
    Ok(warnings)
}

/// Reads a setting of a tier's bucket. It is empty if it is not set or the store lacks the feature.
async fn read_setting(client: &TierClient<'_>, setting: &str) -> Result<Element, RemoteError> {
    let response = client.fetch(client.request("GET", "", &[(setting, "")]), XML_BYTES_MAX).await?;
    match response.status {
        200 => Element::read(&response.body).map_err(|_| local_error("the response is not XML")),
        404 | 405 | 501 => Ok(Element::default()),
        _ => Err(local_error(&response.describe())),
    }
}

/// Whether `rule` can make an object unreadable whose key starts with `prefix`. Segments have no
/// tags, and those in use are current versions.
fn endangers_segments(rule: &Rule, prefix: &str) -> bool {
    use stria_bucket::StorageClass::{DeepArchive, Glacier};
    let archives = rule.transitions.iter().any(|(_, class)| matches!(class, Glacier | DeepArchive));
    let overlaps = prefix.starts_with(&rule.prefix) || rule.prefix.starts_with(prefix);
    overlaps && rule.tags.is_empty() && (rule.expiration.is_some() || archives)
}

pub(super) async fn remove(request: &Request<'_>, class: StorageClass) -> Result<(), Failure> {
    let (state, name) = (request.state, class.name());
    check_resumed(state)?;
    let tier = existing_tier(state, class)?;
    let check_empty = async || match tier_usage(state).await?.get(&class) {
        Some(TierUsage { segments, live, .. }) => {
            let message = format!(
                "The tier of {name} still has {} with {}, as of the last pass.",
                counted(segments, "segment", "segments"),
                counted(live.objects, "object", "objects")
            );
            Err(Failure::from(S3Error::new(ErrorCode::TierInUse, message)))
        }
        None => Ok(()),
    };
    check_empty().await?;
    let token = state.env.random();
    change(request, class, TierChange::Close(token)).await?;
    if let Err(failure) = check_empty().await {
        change(request, class, TierChange::Set(Tier { closed_by: None, ..Tier::clone(&tier) })).await?;
        return Err(failure);
    }
    change(request, class, TierChange::Remove(token)).await?;
    let release = async {
        let client = TierClient::new(state, tier.clone()).await?;
        client.check_owner(name).await?;
        client.send(TierMarker::request("DELETE", &tier, name)).await
    };
    if let Err(error) = release.await {
        tracing::warn!(class = name, %error, "left the marker of a removed tier in its bucket");
    }
    Ok(())
}

pub(super) async fn status(state: &CoreState) -> Result<TierList, Failure> {
    let (usage, services) = (tier_usage(state).await?, state.snapshot.borrow().services.clone());
    // Another store may have taken a tier over. One that is down must not delay its own status.
    let is_foreign = async |(class, tier): (&String, &Arc<Tier>)| {
        let asking = async { Some(TierClient::new(state, tier.clone()).await.ok()?.is_foreign(class).await) };
        tier.owner.is_none()
            || state.env.runtime().timeout(MARKER_TIMEOUT_NS, asking).await.ok().flatten() == Some(true)
    };
    let foreign = join_all(services.tiers.iter().map(is_foreign)).await;
    let tiers = services.tiers.iter().zip(foreign).map(|((class, tier), is_foreign)| {
        let usage = StorageClass::from_name(class.as_bytes())
            .and_then(|class| usage.get(&class))
            .copied()
            .unwrap_or_default();
        let remote = services.remote_by_id(tier.remote);
        let state = match (tier.closed_by, remote.is_some_and(|remote| remote.is_paused)) {
            (Some(_), _) => "closed",
            (None, true) => "paused",
            (None, false) if is_foreign => "not owned",
            (None, false) => "open",
        };
        TierStatus {
            class: class.clone(),
            remote: remote.map(|remote| remote.name.clone()),
            bucket: tier.bucket.clone(),
            prefix: tier.prefix.clone(),
            gzip: tier.gzip_level,
            state: state.to_owned(),
            segments: usage.segments,
            missing_segments: usage.missing_segments,
            objects: usage.live.objects,
            live_bytes: usage.live.bytes,
            stored_bytes: usage.stored_bytes,
        }
    });
    Ok(TierList { tiers: tiers.collect(), warnings: Vec::new() })
}

/// Applies the lifecycle rules of a bucket, and then waits for a tiering pass over it.
pub(super) async fn run_now(request: &Request<'_>, name: &str) -> Result<TieringResult, Failure> {
    let (state, bucket) = (request.state, request.bucket_named(name)?);
    if state.snapshot.borrow().cluster.hold.is_some() {
        let message = "The cluster is on hold. Try again after `stria cluster release`.";
        return Err(S3Error::new(ErrorCode::ServiceUnavailable, message).into());
    }
    check_resumed(state)?;
    lifecycle::run_now(state, &bucket).await?;
    let outcome = tier::run_now(state, &bucket, has_flag(request, "verify")).await?;
    if let Some(error) = outcome.error {
        let message = format!(
            "The pass has moved {}, and left others: {error}.",
            counted(outcome.moved_bodies, "body", "bodies")
        );
        return Err(S3Error::new(ErrorCode::ServiceUnavailable, message).into());
    }
    let PassOutcome { moved_bodies, moved_bytes, deleted_segments, verified_bytes, .. } = outcome;
    Ok(TieringResult { moved_bodies, moved_bytes, deleted_segments, verified_bytes })
}
