//! Adds, lists and removes remotes, for the management API and for SNS topics.

use std::{collections::BTreeMap, sync::Arc};

use stria_api::remotes::{OnFull, RemoteSettings};
use stria_meta::{
    Command, MetaError,
    services::{BucketGrant, HistoryError, Remote, ServiceChange, ServiceError, Tier},
};
use stria_remote::{Client, RemoteError, RemoteErrorKind, RemoteKind};
use stria_s3::{ErrorCode, S3Error, config::acl::Directory};

use crate::{
    auth::{
        request::Request,
        services::{MANAGE_REMOTE, USE_REMOTE, check_operator, check_remote},
    },
    context::{
        kms::Kms,
        remotes::{RemoteSecrets, Remotes, fetch, local_error},
        tier_marker::{MARKER_BYTES_MAX, TierMarker},
    },
    telemetry::logs::ChangeRecord,
};

const NAME_BYTES_MAX: usize = 128;

fn invalid(error: RemoteError) -> S3Error {
    let is_address = error.kind == RemoteErrorKind::AddressNotAllowed;
    S3Error::new(
        if is_address { ErrorCode::AddressNotAllowed } else { ErrorCode::InvalidArgument },
        error.message,
    )
}

/// Commits a change of the services on behalf of the caller.
///
/// # Errors
/// The reason for a rejection, or `ServiceUnavailable`.
pub async fn change(request: &Request<'_>, command: impl Into<Command>) -> Result<(), S3Error> {
    request.state.change_meta(request.caller(), command.into()).await?.map_err(|error| refusal(&error))
}

/// The S3 error for a rejected change of the services.
#[must_use]
pub fn refusal(error: &MetaError) -> S3Error {
    let code = match error {
        MetaError::NoSuchBucket => ErrorCode::NoSuchBucket,
        MetaError::Service(ServiceError::NoSuchRemote) => ErrorCode::NoSuchRemote,
        MetaError::Service(ServiceError::RemoteHoldsKeys | ServiceError::RemoteHoldsTier) => {
            ErrorCode::RemoteInUse
        }
        MetaError::Service(ServiceError::TierChanged) => ErrorCode::OperationAborted,
        MetaError::Service(ServiceError::NoSuchSite) => ErrorCode::NoSuchSite,
        MetaError::Service(ServiceError::Conflict(_) | ServiceError::NotPrimary) => ErrorCode::SiteConflict,
        MetaError::History(HistoryError::NoSuchSnapshot) => ErrorCode::NoSuchSnapshot,
        MetaError::History(HistoryError::SnapshotExists) => ErrorCode::SnapshotExists,
        MetaError::History(HistoryError::Busy) => ErrorCode::SlowDown,
        _ => ErrorCode::InvalidRequest,
    };
    S3Error::new(code, error.to_string())
}

/// Checks the name of a remote or a key; `noun` says which.
///
/// # Errors
/// `InvalidArgument`.
pub fn check_name(noun: &str, name: &str) -> Result<(), S3Error> {
    let is_legal = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    if !is_legal || !(1..=NAME_BYTES_MAX).contains(&name.len()) {
        let message = format!("A {noun}'s name has 1 to 128 letters, digits, dots, dashes and underscores.");
        return Err(S3Error::new(ErrorCode::InvalidArgument, message));
    }
    Ok(())
}

/// Adds a remote to the caller's account, or updates the one with this name.
///
/// # Errors
/// `AccessDenied`, `InvalidArgument` or `AddressNotAllowed`.
pub async fn put(
    request: &Request<'_>,
    name: &str,
    settings: RemoteSettings,
) -> Result<Arc<Remote>, S3Error> {
    check_remote(request, MANAGE_REMOTE, name)?;
    check_name("remote", name)?;
    let (state, owner) = (request.state, &*request.signer()?.principal.canonical_id);
    let RemoteSettings { url, user, secret, login, region, headers, tls, ca_pem, on_full, shared, grants } =
        settings;
    let kind = RemoteKind::of_url(&url).map_err(invalid)?;
    let is_by_operator = check_operator(request, "").is_ok();
    let existing = state.snapshot.borrow().services.own_remote(owner, name).cloned();
    // Broker clients follow the addresses that their server advertises, so no rule could hold them.
    if kind.is_broker()
        || kind.is_key_service()
        || shared
        || existing.as_ref().is_some_and(|old| is_reserved(request, old))
    {
        check_operator(request, "manage brokers, key services, shared remotes or the remotes of tiers")?;
    }
    let mut tiers = state.snapshot.borrow().services.tiers.clone();
    tiers.retain(|_, tier| existing.as_ref().is_some_and(|old| old.id == tier.remote) && !tier.id.is_empty());
    let old_kind = existing.as_ref().and_then(|old| RemoteKind::of_url(&old.url).ok());
    if old_kind.is_some_and(|old| old != kind && !(old.accepts_events() && kind.accepts_events())) {
        let message = "Only a notification target can become a remote of another kind. Remove it first.";
        return Err(S3Error::new(ErrorCode::InvalidArgument, message));
    }
    // The command has the login only in sealed form.
    if let Some(login) = &login {
        request.to.note(|subject| {
            let record = ChangeRecord::new("SetLogin").with("Method", format!("{:?}", login.method));
            let record = record.with_all("Role", &login.role).with_all("File", &login.file);
            subject.record(login.at.iter().fold(record, |record, at| record.with_origin(at)));
        });
    }
    let remote = Remote {
        owner: owner.to_owned(),
        name: name.to_owned(),
        sealed: RemoteSecrets { secret, headers, login }
            .seal(&state.shared.keyring, name)
            .ok_or(ErrorCode::InternalError)?,
        blocks_when_full: on_full == OnFull::Block,
        is_shared: shared,
        grants: parse_grants(request, &grants, shared && kind == RemoteKind::S3)?,
        url,
        user,
        region,
        tls,
        ca_pem,
        is_by_operator,
        ..Remote::default()
    };
    let config = Remotes(state).config_of(&remote).map_err(invalid)?;
    if let Some(old) = &existing {
        Kms(state).check_new_settings(old, config.clone()).await.map_err(invalid)?;
    }
    Remotes(state)
        .run(async move { check_reaches_tiers(&Client::new(config)?, &tiers).await })
        .await
        .map_err(invalid)?;
    change(request, ServiceChange::PutRemote(remote)).await?;
    find(request, name)
}

fn parse_grants(
    request: &Request<'_>,
    grants: &[String],
    is_shared_s3: bool,
) -> Result<Vec<BucketGrant>, S3Error> {
    let invalid = |message: String| S3Error::new(ErrorCode::InvalidArgument, message);
    let parse = |grant: &String| {
        if !is_shared_s3 {
            return Err(invalid("Only a shared S3 remote takes grants.".into()));
        }
        let is_pattern = |bucket: &str| bucket.ends_with('*') || stria_s3::bucket_name::is_valid(bucket);
        let (account, bucket) =
            grant.split_once(':').filter(|(_, bucket)| is_pattern(bucket)).ok_or_else(|| {
                invalid(format!("The grant '{grant}' is not ACCOUNT:BUCKET or ACCOUNT:PREFIX*."))
            })?;
        Ok(BucketGrant { owner: canonical_id_of(request, account)?, bucket: bucket.to_owned() })
    };
    grants.iter().map(parse).collect()
}

/// Returns the canonical id of the account with this name, id or canonical id.
///
/// # Errors
/// `InvalidArgument` if there is no such account.
pub fn canonical_id_of(request: &Request<'_>, account: &str) -> Result<String, S3Error> {
    let mut accounts = request.identities.accounts().all().map(|account| &account.record);
    let found = accounts.find(|record| record.id == account || record.name == account);
    let owner = found.map(|record| record.canonical_id.clone());
    let owner = owner.or_else(|| request.identities.has_id(account).then(|| account.to_owned()));
    owner.ok_or_else(|| S3Error::new(ErrorCode::InvalidArgument, format!("There is no account {account}.")))
}

/// The error for a bucket at a shared remote that is not open to an account.
#[must_use]
pub fn not_granted(remote: &Remote, bucket: &str) -> S3Error {
    let message =
        format!("The operator has not granted bucket {bucket} of remote {} to this account.", remote.name);
    S3Error::new(ErrorCode::AccessDenied, message)
}

/// Checks that a remote with new settings still leads to the buckets of its `tiers`.
async fn check_reaches_tiers(
    client: &Client,
    tiers: &BTreeMap<String, Arc<Tier>>,
) -> Result<(), RemoteError> {
    for (class, tier) in tiers {
        let response = fetch(client, TierMarker::request("GET", tier, class), MARKER_BYTES_MAX).await;
        let problem = match response.and_then(|response| TierMarker::parse(&response)) {
            Ok(Some(marker)) if marker.tier == tier.id => continue,
            Ok(_) => format!("bucket {} does not have its marker", tier.bucket),
            Err(error) => error.message,
        };
        return Err(local_error(&format!("these settings do not lead to the tier of {class}: {problem}")));
    }
    Ok(())
}

/// Whether a remote receives the data of other accounts, so that only the operator may change it.
fn is_reserved(request: &Request<'_>, remote: &Remote) -> bool {
    remote.is_shared || request.state.snapshot.borrow().services.holds_tier(remote.id)
}

/// Returns a remote of the caller's account that the caller may manage.
///
/// # Errors
/// `AccessDenied` or `NoSuchRemote`.
pub fn find(request: &Request<'_>, name: &str) -> Result<Arc<Remote>, S3Error> {
    check_remote(request, MANAGE_REMOTE, name)?;
    let owner = &request.signer()?.principal.canonical_id;
    let remote = request.state.snapshot.borrow().services.own_remote(owner, name).cloned();
    let remote = remote
        .ok_or_else(|| S3Error::new(ErrorCode::NoSuchRemote, format!("There is no remote named {name}.")))?;
    if is_reserved(request, &remote) {
        check_operator(request, "change a shared remote, or that of a tier")?;
    }
    Ok(remote)
}

/// Returns the remotes of the caller's account and the shared ones, if the caller may manage or use
/// them.
///
/// # Errors
/// `AccessDenied` if the caller has no right to any remote.
pub fn list(request: &Request<'_>) -> Result<Vec<Arc<Remote>>, S3Error> {
    let (owner, services) =
        (&request.signer()?.principal.canonical_id, request.state.snapshot.borrow().services.clone());
    let may_see = |name: &str| {
        check_remote(request, USE_REMOTE, name).or_else(|_| check_remote(request, MANAGE_REMOTE, name))
    };
    let is_visible = |remote: &&Arc<Remote>| {
        services.remote(owner, &remote.name).is_some_and(|meant| meant.id == remote.id)
            && may_see(&remote.name).is_ok()
    };
    let visible: Vec<_> = services.remotes.values().filter(is_visible).cloned().collect();
    if visible.is_empty() {
        may_see("*")?;
    }
    Ok(visible)
}

/// The ARN by which a bucket's configuration names a remote. `service` is `sqs` or `sns`.
#[must_use]
pub fn arn(request: &Request<'_>, remote: &Remote, service: &str) -> String {
    let account = request.identities.account_of(&remote.owner).unwrap_or_default();
    match RemoteKind::of_url(&remote.url) {
        Ok(RemoteKind::S3) => format!("arn:aws:s3:{}::", remote.name),
        Ok(kind) if kind.is_key_service() => String::new(),
        _ => format!("arn:aws:{service}:{}:{account}:{}", request.state.shared.region, remote.name),
    }
}
