//! Authentication of other sites, and authorization of remotes and of background work.

use std::borrow::Cow;

use stria_base::SiteName;
use stria_bucket::{AuthzRequest, Decision, RequiredAccess, decide};
use stria_engine::object::ObjectMeta;
use stria_http::Head;
use stria_iam::{Budget, Call, Context, ImplicitGrant, Key, Principal};
use stria_meta::Bucket;
use stria_s3::{ErrorCode, S3Error};
use stria_sigv4::{Authenticated, PayloadMode, Secret, SecretSource, verify};
use zeroize::Zeroizing;

use super::{
    authenticate::{auth_error, options},
    caller_context, object_acl,
    request::Request,
};
use crate::{
    context::CoreState,
    identity::transport::{TransportKey, link_access_key, site_of_access_key},
};

/// The action that allows changing a remote and its queues.
pub const MANAGE_REMOTE: &str = "stria:ManageRemote";
/// The action that allows naming a remote in a bucket's configuration.
pub const USE_REMOTE: &str = "stria:UseRemote";

/// Another site that has signed a request with its link key.
pub struct PeerSite {
    /// The site.
    pub name: SiteName,
    /// The key under which secrets travel in this request and its response.
    pub transport: TransportKey,
    /// How the payload is signed.
    pub payload: PayloadMode,
}

struct LinkKey(String, Zeroizing<String>);

impl SecretSource for LinkKey {
    fn secret(&self, access_key: &str) -> Option<Secret<'_>> {
        (access_key == self.0).then(|| Secret { key: self.1.as_bytes(), session_token: None })
    }
}

/// Verifies a request that claims a link key. Returns `None` if it claims another key or none.
///
/// # Errors
/// S3's authentication errors, which a removed site gets too.
pub fn authenticate_site(state: &CoreState, head: &Head) -> Result<Option<PeerSite>, S3Error> {
    let authorization = head.get("authorization").and_then(|value| str::from_utf8(value).ok());
    let claimed = authorization
        .and_then(|text| site_of_access_key(text.split_once("Credential=")?.1.split_once('/')?.0));
    let Some(name) = claimed else { return Ok(None) };
    let (access_key, sites) = (link_access_key(name), state.snapshot.borrow().services.sites.clone());
    let secret = sites.and_then(|sites| {
        state.shared.keyring.open_secret(&access_key, &sites.mesh.members.get(&name)?.sealed)
    });
    let key = LinkKey(access_key, secret.ok_or(ErrorCode::InvalidAccessKeyId)?);
    match verify(&mut state.keys.borrow_mut(), &key, head, &options(state, None)) {
        Ok(Authenticated::Signed(verified)) if !verified.presigned => {
            Ok(Some(PeerSite { name, transport: TransportKey::of_secret(&key.1), payload: verified.payload }))
        }
        Ok(_) => Err(ErrorCode::AccessDenied.into()),
        Err(error) => Err(auth_error(&error)),
    }
}

/// Checks that the caller's policies allow `action` on the remote `name`.
///
/// # Errors
/// `AccessDenied`
pub fn check_remote(request: &Request<'_>, action: &str, name: &str) -> Result<(), S3Error> {
    let resource = format!("arn:stria:stria:::remote/{name}");
    let call = Call { action, resource: &resource, context: &caller_context(request) };
    match request.signer()?.principal.is_authorized(&call, ImplicitGrant::None) {
        true => Ok(()),
        false => {
            Err(S3Error::new(ErrorCode::AccessDenied, format!("The caller needs {action} for {resource}.")))
        }
    }
}

/// Checks that the caller is the operator, with credentials that no policy narrows.
///
/// # Errors
/// `AccessDenied`
pub fn check_operator(request: &Request<'_>, what: &str) -> Result<(), S3Error> {
    match request
        .principal()
        .is_some_and(|principal| principal.is_operator && principal.permissions.is_none())
    {
        true => Ok(()),
        false => Err(S3Error::new(ErrorCode::AccessDenied, format!("Only the operator may {what}."))),
    }
}

/// The condition keys of background work, which has no client and no headers.
#[derive(Default)]
pub(super) struct BackgroundContext(Budget);

impl Context for BackgroundContext {
    fn values(&self, key: &Key) -> Vec<Cow<'_, str>> {
        matches!(key, Key::SecureTransport | Key::ViaService).then(|| "true".into()).into_iter().collect()
    }

    fn budget(&self) -> &Budget {
        &self.0
    }
}

/// The principal of background work for the account with the canonical id `owner`.
pub(super) fn account_principal(state: &CoreState, owner: &str) -> Principal {
    let identities = state.identities_with(None);
    let root = Principal {
        name: "root".into(),
        canonical_id: owner.into(),
        account: identities.account_of(owner).map(Into::into),
        owner_ids: vec![owner.into()],
        is_root: true,
        ..Principal::default()
    };
    Some(&identities.operator().principal).filter(|it| it.is_known_as(owner)).cloned().unwrap_or(root)
}

/// Whether background work may access `key` in `bucket` for the account with the canonical id
/// `owner`. `object` is the metadata of the key, if the access depends on it.
#[must_use]
pub fn may_account(
    state: &CoreState,
    owner: &str,
    (bucket, key): (&Bucket, &str),
    want: RequiredAccess,
    object: Option<&ObjectMeta>,
) -> bool {
    let principal = &account_principal(state, owner);
    let ask =
        AuthzRequest { want, key: Some(key), is_version: false, context: &BackgroundContext::default() };
    let acl = object.map(object_acl);
    decide(Some(principal), &bucket.view(), &ask, acl.as_ref().map(Option::as_ref)) == Decision::Allowed
}
