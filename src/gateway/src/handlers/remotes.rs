//! Adds, lists and removes remotes, for the management API and for SNS topics.

use std::sync::Arc;

use serde::Deserialize;
use stria_meta::{
    Command, MetaError,
    services::{Remote, ServiceChange, ServiceError},
};
use stria_remote::{Client, RemoteError, RemoteErrorKind, RemoteKind};
use stria_s3::{ErrorCode, S3Error};

use crate::{
    auth::{
        request::Request,
        services::{MANAGE_REMOTE, USE_REMOTE, check_operator, check_remote},
    },
    context::remotes::{RemoteSecrets, Remotes},
};

const NAME_BYTES_MAX: usize = 128;

/// The behavior of a full notification queue.
#[derive(Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OnFull {
    /// Events are dropped, and `stria:EventsLost` says so.
    #[default]
    Drop,
    /// Writes other than deletions are refused.
    Block,
}

/// The settings of a remote, as a client sends them.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[expect(missing_docs, reason = "the fields are those of `Remote` and `RemoteSecrets`")]
pub struct RemoteSettings {
    pub url: String,
    pub user: Option<String>,
    pub secret: Option<String>,
    pub region: Option<String>,
    pub headers: Vec<(String, String)>,
    pub tls: bool,
    pub ca_pem: Option<String>,
    pub on_full: OnFull,
    pub shared: bool,
}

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
    let RemoteSettings { url, user, secret, region, headers, tls, ca_pem, on_full, shared } = settings;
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
    let old_kind = existing.and_then(|old| RemoteKind::of_url(&old.url).ok());
    if old_kind.is_some_and(|old| old != kind && !(old.accepts_events() && kind.accepts_events())) {
        let message = "Only a notification target can become a remote of another kind. Remove it first.";
        return Err(S3Error::new(ErrorCode::InvalidArgument, message));
    }
    let remote = Remote {
        owner: owner.to_owned(),
        name: name.to_owned(),
        sealed: RemoteSecrets { secret, headers }
            .seal(&state.shared.keyring, name)
            .ok_or(ErrorCode::InternalError)?,
        blocks_when_full: on_full == OnFull::Block,
        is_shared: shared,
        url,
        user,
        region,
        tls,
        ca_pem,
        is_by_operator,
        ..Remote::default()
    };
    let config = Remotes(state).config_of(&remote).map_err(invalid)?;
    Remotes(state).run(async move { Client::new(config).map(drop) }).await.map_err(invalid)?;
    change(request, ServiceChange::PutRemote(remote)).await?;
    find(request, name)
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
