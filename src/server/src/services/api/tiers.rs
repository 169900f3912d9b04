//! The routes below `tiers` and `tiering`, through which the operator manages cold tiers.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::{Value, json};
use stria_base::PgId;
use stria_engine::{
    object::StorageClass,
    tier::{SumSegments, TierUsage},
};
use stria_env::Env;
use stria_gateway::{
    auth::{request::Request, services::check_operator},
    conn::{body::Body, failure::Failure},
    context::{CoreState, tier::TierClient},
    handlers::{object::restore_object::check_tiering_is_supported, remotes},
};
use stria_http::Method;
use stria_meta::services::{ServiceChange, Tier, TierChange};
use stria_remote::{HttpRequest, RemoteError, RemoteKind, RequestBody};
use stria_s3::{ErrorCode, S3Error};

use super::{SETTINGS_BYTES_MAX, no_such_route, read_json};
use crate::services::{lifecycle, tier};

const PREFIX_BYTES_MAX: usize = 512;
const GZIP_LEVEL_DEFAULT: u32 = 6;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TierSettings {
    remote: String,
    bucket: String,
    prefix: Option<String>,
    gzip: Option<u32>,
}

pub(super) async fn run(
    request: &Request<'_>,
    route: &[&str],
    body: &mut Body<'_>,
) -> Result<Value, Failure> {
    check_operator(request, "manage tiers")?;
    check_tiering_is_supported(request.state)?;
    match (request.head.method(), route) {
        (Method::Get, ["tiers"]) => {}
        (Method::Put, ["tiers", class]) => {
            set(request, parse_class(class)?, read_json(request, body, SETTINGS_BYTES_MAX).await?).await?
        }
        (Method::Delete, ["tiers", class]) => remove(request, parse_class(class)?).await?,
        (Method::Post, ["tiering", bucket, "run"]) => return run_now(request, bucket).await,
        _ => return Err(no_such_route()),
    }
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

async fn change(request: &Request<'_>, class: StorageClass, change: TierChange) -> Result<(), S3Error> {
    remotes::change(request, ServiceChange::Tier(class.name().to_owned(), change)).await
}

async fn set(request: &Request<'_>, class: StorageClass, settings: TierSettings) -> Result<(), Failure> {
    let (state, remote) = (request.state, remotes::find(request, &settings.remote)?);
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
    let tier =
        Tier { remote: remote.id, bucket: settings.bucket, prefix, store, gzip_level, closed_by: None };
    if let Err(error) = probe(state, &tier).await {
        return invalid(format!(
            "Cannot write to bucket {} of remote {}: {error}.",
            tier.bucket, remote.name
        ));
    }
    if existing.is_some_and(|existing| !existing.has_location_of(&tier)) {
        remove(request, class).await?;
    }
    Ok(change(request, class, TierChange::Set(tier)).await?)
}

/// Checks that an object can be written, read and deleted. A tier that lacks one of these rights
/// would otherwise fail only after the local bodies are gone.
async fn probe(state: &CoreState, tier: &Tier) -> Result<(), RemoteError> {
    let client = TierClient::new(state, tier.clone().into()).await?;
    let key = client.key(&format!("probe-{:016x}", state.env.random()));
    client
        .send(HttpRequest { body: RequestBody::Bytes("probe".into()), ..client.request("PUT", &key, &[]) })
        .await?;
    let read = client.send(client.request("GET", &key, &[])).await;
    client.send(client.request("DELETE", &key, &[])).await.and(read).map(drop)
}

async fn remove(request: &Request<'_>, class: StorageClass) -> Result<(), Failure> {
    let (state, name) = (request.state, class.name());
    let tier = state
        .tier(class)
        .ok_or_else(|| S3Error::new(ErrorCode::NoSuchTier, format!("{name} has no tier.")))?;
    let check_empty = async || match usage(state).await?.get(&class) {
        Some(TierUsage { segments, live, .. }) => {
            let message = format!(
                "The tier of {name} still has {segments} segments with {} objects, as of the last pass.",
                live.objects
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
    Ok(change(request, class, TierChange::Remove(token)).await?)
}

/// The usage of each class that has segments, summed over the cluster.
async fn usage(state: &CoreState) -> Result<BTreeMap<StorageClass, TierUsage>, Failure> {
    let parts =
        state.gateway.call_each((0..state.shared.pg_count).map(PgId), |pgs| SumSegments { pgs }).await?;
    let mut sums = BTreeMap::<_, TierUsage>::new();
    parts.into_iter().flatten().for_each(|(class, usage)| *sums.entry(class).or_default() += usage);
    Ok(sums)
}

async fn status(state: &CoreState) -> Result<Value, Failure> {
    let (usage, services) = (usage(state).await?, state.snapshot.borrow().services.clone());
    let tiers = services.tiers.iter().map(|(class, tier)| {
        let usage = StorageClass::from_name(class.as_bytes())
            .and_then(|class| usage.get(&class))
            .copied()
            .unwrap_or_default();
        let remote = services.remote_by_id(tier.remote);
        let state = match (tier.closed_by, remote.is_some_and(|remote| remote.is_paused)) {
            (Some(_), _) => "closed",
            (None, true) => "paused",
            (None, false) => "open",
        };
        json!({
            "class": class,
            "remote": remote.map(|remote| &remote.name),
            "bucket": tier.bucket,
            "prefix": tier.prefix,
            "gzip": tier.gzip_level,
            "state": state,
            "segments": usage.segments,
            "objects": usage.live.objects,
            "live_bytes": usage.live.bytes,
            "stored_bytes": usage.stored_bytes,
        })
    });
    Ok(json!({ "tiers": Vec::from_iter(tiers) }))
}

/// Applies the lifecycle rules of a bucket, and then waits for a tiering pass over it.
async fn run_now(request: &Request<'_>, name: &str) -> Result<Value, Failure> {
    let (state, bucket) = (request.state, request.bucket_named(name)?);
    lifecycle::run_now(state, &bucket).await?;
    let outcome = tier::run_now(state, &bucket).await?;
    if let Some(error) = outcome.error {
        let message =
            format!("The pass has moved {} bodies, and left others: {error}.", outcome.moved_bodies);
        return Err(S3Error::new(ErrorCode::ServiceUnavailable, message).into());
    }
    Ok(
        json!({ "moved_bodies": outcome.moved_bodies, "moved_bytes": outcome.moved_bytes, "deleted_segments": outcome.deleted_segments }),
    )
}
