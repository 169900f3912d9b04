//! Authentication of other sites, and authorization of remotes.

pub use stria_api::routes::{MANAGE_REMOTE, USE_REMOTE};
use stria_base::SiteName;
use stria_http::{Head, Query};
use stria_iam::{Call, ImplicitGrant};
use stria_identity::transport::{TransportKey, link_access_key, site_of_access_key};
use stria_s3::{ErrorCode, S3Error};
use stria_sigv4::{
    AuthKind, Authenticated, PayloadMode, Secret, SecretSource, VerifyOptions, parse_auth, verify,
};
use zeroize::Zeroizing;

use super::{
    authenticate::{auth_error, options},
    caller_context,
    request::Request,
};
use crate::context::{CoreState, remotes::Remotes};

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

/// Returns the service for which a request below `/-/v1/` must be signed. Clients that can sign
/// only S3 requests may name `s3`, because no S3 operation has such a path.
pub(super) fn signing_name(head: &Head) -> &'static str {
    match parse_auth(head, Query::new(head.query())) {
        Ok(AuthKind::Header(signed)) if signed.credential.service() == stria_api::SERVICE => {
            stria_api::SERVICE
        }
        _ => "s3",
    }
}

/// Verifies a request that claims a link key. Returns `None` if it claims another key or none.
///
/// # Errors
/// S3's authentication errors, or `SiteRemoved`.
pub fn authenticate_site(state: &CoreState, head: &Head) -> Result<Option<PeerSite>, S3Error> {
    let authorization = head.get("authorization").and_then(|value| str::from_utf8(value).ok());
    let claimed = authorization
        .and_then(|text| site_of_access_key(text.split_once("Credential=")?.1.split_once('/')?.0));
    let Some(name) = claimed else { return Ok(None) };
    let secret = Remotes(state).link_secret(name, state.site_name());
    let key = LinkKey(link_access_key(name), secret.ok_or(ErrorCode::InvalidAccessKeyId)?);
    let is_member =
        state.snapshot.borrow().services.sites.iter().any(|it| it.mesh.members.contains_key(&name));
    let options = VerifyOptions { service: signing_name(head), ..options(state, None) };
    match verify(&mut state.keys.borrow_mut(), &key, head, &options) {
        Ok(Authenticated::Signed(_)) if !is_member => Err(ErrorCode::SiteRemoved.into()),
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
    check_action(request, action, &remote_arn(name))
}

pub(super) fn remote_arn(name: &str) -> String {
    format!("arn:stria:stria:::remote/{name}")
}

/// Checks that the caller's own policies allow one of Stria's actions on `resource`.
///
/// # Errors
/// `AccessDenied`
pub fn check_action(request: &Request<'_>, action: &str, resource: &str) -> Result<(), S3Error> {
    let call = Call { action, resource, context: &caller_context(request) };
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
