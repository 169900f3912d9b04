//! Authorizes requests of the lock API, and serves that API on the S3 port under `/-/locks`.
//!
//! Invariant: a lock request on either port is authenticated, rate-limited and authorized by
//! [`authorize`], on a data core. The control thread then executes it (see `admin::locks`).

use std::{net::IpAddr, rc::Rc};

use stria_api::{SERVICE, routes::USE_LOCK};
use stria_http::{Head, Query};
use stria_iam::{Budget, Call, ImplicitGrant};
use stria_identity::sessions::token_of;
use stria_s3::{ErrorCode, Op, S3Error};
use tokio::sync::oneshot;

use super::health;
use crate::{
    auth::{admission::admit, authenticate_api_call, bearer, caller::CallerContext},
    conn::{
        ConnectionInput, Outcome, body_of,
        reply::{ReplyTo, field},
    },
    context::{
        CoreState,
        control::{ControlRequest, LockRequest},
    },
};

/// The path of the lock API on the S3 port. No bucket can be called `-`.
const PATH: &str = "/-/locks";
/// The start of a lock's ARN.
const RESOURCE: &str = "arn:stria:stria:::lock/";

/// A lock request as it arrived on one of the ports.
pub struct Received<'a> {
    /// The head of the request.
    pub head: &'a Head,
    /// The part of the path that follows `/locks`.
    pub path: &'a str,
    /// Address of the client, if it is known.
    pub peer: Option<IpAddr>,
    /// TLS version of the connection; `None` for plain HTTP.
    pub tls_version: Option<&'static str>,
}

/// Returns the part of a lock request's path that follows [`PATH`]; `None` for other requests.
pub(super) fn path_of<'h>(state: &CoreState, head: &'h Head) -> Option<&'h str> {
    let rest = str::from_utf8(head.path().strip_prefix(PATH.as_bytes())?).ok()?;
    ((rest.is_empty() || rest.starts_with('/')) && !health::is_key(state, head)).then_some(rest)
}

/// Verifies the signature, counts the request against its key's rate, and evaluates the caller's
/// policies. `to` is given on the S3 port, and receives the caller's name for the request log.
///
/// # Errors
/// S3's authentication errors, `SlowDown` or `AccessDenied`.
pub async fn authorize(
    state: &Rc<CoreState>,
    received: Received<'_>,
    to: Option<&ReplyTo<'_>>,
) -> Result<LockRequest, S3Error> {
    let Received { head, path, peer, tls_version } = received;
    if !state.has_lease().await {
        return Err(S3Error::new(
            ErrorCode::ServiceUnavailable,
            "This host is partitioned from its cluster.",
        ));
    }
    let identities = state.identities_with(token_of(head).as_deref());
    // The admin port may lack TLS where the S3 port has it, so it takes no bearer tokens.
    let bearer = if to.is_some() { bearer::authenticate(state, &identities, head, peer)? } else { None };
    if bearer.is_none() && !head.contains("authorization") {
        let text = "sign the request with an access key of the cluster: signature version 4, service stria";
        return Err(S3Error::new(ErrorCode::AccessDenied, text));
    }
    let signer = match bearer {
        Some(identity) => identity,
        None => authenticate_api_call(state, &identities, head, SERVICE)?.0,
    };
    admit(state, Some(signer), to, None).await?;
    let (principal, budget) = (&signer.principal, &Budget::default());
    let context = CallerContext { state, head, principal: Some(principal), peer, tls_version, budget };
    let resource = format!("{RESOURCE}{}", path.split('/').nth(1).unwrap_or_default());
    if !principal.is_authorized(
        &Call { action: USE_LOCK, resource: &resource, context: &context },
        ImplicitGrant::None,
    ) {
        let text = "the caller needs stria:UseLock for arn:stria:stria:::lock/NAME";
        return Err(S3Error::new(ErrorCode::AccessDenied, text));
    }
    Ok(LockRequest {
        method: head.method(),
        path: path.to_owned(),
        query: String::from_utf8_lossy(head.query()).into_owned(),
        account: principal.account.as_deref().unwrap_or(&principal.canonical_id).to_owned(),
        is_operator: principal.is_operator,
    })
}

/// Handles a lock request on the S3 port. Errors are plain text, as on the admin port.
pub(super) async fn handle(
    state: &Rc<CoreState>,
    input: &mut ConnectionInput,
    (head, path): (&Head, &str),
    to: &ReplyTo<'_>,
    operation: &mut Option<Op>,
) -> Outcome {
    *operation = Some(Op::QueryApi);
    let only_reads = matches!(head.method(), stria_http::Method::Get | stria_http::Method::Head);
    to.note(|subject| subject.calls("UseLock", &Query::new(b""), only_reads));
    let received = Received { head, path, peer: input.peer(), tls_version: input.wire.tls_version() };
    let execute = async {
        let request = authorize(state, received, Some(to)).await?;
        let (reply, answer) = oneshot::channel();
        state.control.try_send(ControlRequest::Lock { request, reply }).map_err(|_| ErrorCode::SlowDown)?;
        answer.await.map_err(|_| S3Error::from(ErrorCode::ServiceUnavailable))
    };
    let reply = match execute.await {
        Ok((status, kind, text)) => to.bytes(status.as_u16(), Some(kind), text.into(), |_| {}),
        Err(error) => {
            let text = format!("{}\n", error.message());
            to.bytes(error.status(), Some("text/plain; charset=utf-8"), text.into(), |out| {
                error.headers.iter().for_each(|line| field(out, line.name, &line.value));
            })
        }
    };
    Outcome::Reply(reply, body_of(state, input, head, None).drain().await)
}

/// Authorizes a lock request from the admin port. That port has no authorization logic of its own
/// for locks, so sessions, rate limits and condition keys work as on the S3 port. `path` is the
/// part of the path that follows `/locks`.
///
/// # Errors
/// Authentication and authorization errors.
pub async fn authorize_for_admin_port(
    state: &Rc<CoreState>,
    head: &Head,
    path: &str,
    (peer, tls_version): (IpAddr, Option<&'static str>),
) -> Result<LockRequest, S3Error> {
    authorize(state, Received { head, path, peer: Some(peer), tls_version }, None).await
}
