//! Authenticates bearer tokens, which only the APIs below `/-/` accept.
//!
//! A token is an access key whose secret is sent instead of a signature, so it needs a connection
//! that others cannot read. Runs on the accepting core.

use std::net::IpAddr;

use stria_accounts::{Identity, bearer};
use stria_http::Head;
use stria_identity::Identities;
use stria_s3::{ErrorCode, S3Error};
use subtle::ConstantTimeEq;

use crate::context::CoreState;

/// Returns the error for a request that has no valid credentials.
pub fn unauthorized(message: &'static str) -> S3Error {
    S3Error::new(ErrorCode::Unauthorized, message).with_header("WWW-Authenticate", b"Bearer")
}

/// Returns the identity of the token in `Authorization: Bearer` or `X-API-Key`; `None` if the
/// request has no token. The request must have come to the S3 port, from the client `peer`.
///
/// # Errors
/// `Unauthorized` if the token is unknown, disabled or expired, or the connection is not private.
pub fn authenticate<'a>(
    state: &CoreState,
    identities: &'a Identities,
    head: &Head,
    peer: Option<IpAddr>,
) -> Result<Option<&'a Identity>, S3Error> {
    let authorization = head.get("authorization").and_then(|value| value.split_at_checked("Bearer ".len()));
    let token =
        authorization.filter(|(scheme, _)| scheme.eq_ignore_ascii_case(b"Bearer ")).map(|(_, token)| token);
    let Some(token) = token.or_else(|| head.get("x-api-key")) else { return Ok(None) };
    let is_local = peer.is_some_and(|peer| peer.is_loopback());
    if !(state.shared.is_tls || is_local || state.shared.bearer_over_http) {
        return Err(unauthorized("Bearer tokens need HTTPS, unless the server has --bearer-over-http true."));
    }
    let verify = || {
        let token = str::from_utf8(token).ok()?.trim();
        let identity = identities.by_access_key(bearer::access_key_of(token)?)?;
        let is_right: bool =
            identity.secret_key.as_bytes().ct_eq(bearer::stored_secret(token).as_bytes()).into();
        (is_right && !state.has_expired(identity)).then_some(identity)
    };
    verify().map(Some).ok_or_else(|| unauthorized("The token is unknown, disabled or expired."))
}
