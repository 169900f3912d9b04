//! Access control of the admin port, as axum middleware.
//!
//! Requests from the server's own machine are trusted. Remote requests need the signature of root
//! or of a user whom `auth::cluster` authorizes, except for health checks and `/metrics`. A request
//! that a proxy has forwarded is remote, even if the proxy is local. So is a request of the web
//! console, which acts for its signed-in user.
//!
//! Two checks keep web pages in a local browser out. The `Host` check defeats DNS rebinding, and
//! [`ADMIN_HEADER`] defeats cross-site requests. Runs on the control thread.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{
    Extension,
    extract::{Request, State},
    http::{HeaderMap, HeaderValue, StatusCode, header},
    middleware::Next,
    response::Response,
};
use std::rc::Rc;
use stria_api::ADMIN_HEADER;
use stria_base::{Credentials, Secret};
use stria_config::console::CONSOLE_HEADER;
use stria_env::Env;
use stria_gateway::{
    auth::cluster::action_of,
    context::{
        CoreState,
        cores::{AdminRequest, Cores, Responder},
    },
};
use stria_s3::{ErrorCode, S3Error};
use stria_sigv4::{OneKey, Verified};
use subtle::ConstantTimeEq;
use tokio::sync::Mutex;

use super::{
    Shared, Signature,
    cluster::Client,
    signature::{head_of, signer},
    text,
    transport::OverTls,
};

/// Paths that load balancers and Prometheus request.
const PUBLIC_PATHS: [&str; 4] = ["/health", "/cluster/health", "/metrics", "/metrics/prometheus"];
/// A signature is valid from 15 minutes before its date until 15 minutes after it.
const SIGNATURE_LIFETIME: Duration = Duration::from_secs(30 * 60);

/// The error message for a request without an authorized signature.
pub const UNSIGNED: &str = "this request is not signed with the root credentials of this node, or by a user who may make it\nhint: sign it with SigV4 for the service `stria`, and include x-amz-content-sha256; a user needs stria:ViewCluster or stria:ManageCluster, and no policy allows join tokens, backups, drive commands or recovery\n";

/// The error message for a replayed request.
const REPLAYED: &str = "this signature was used before\nhint: sign each request separately\n";

/// Applies the checks that every request must pass, and records its signature for the handlers.
pub(super) async fn authorize(State(state): Shared, mut request: Request, next: Next) -> Response {
    if let Some(response) = state.info.console.as_ref().and_then(|console| console.respond(&request)) {
        return response;
    }
    let (mut signed, name) = (state.info.root.verify(&request), state.settings.name.as_deref());
    let may_be_local = may_be_local(&request, name);
    let client = request.extensions_mut().get_mut::<Client>().expect("`serve` adds the client");
    client.is_local &= may_be_local;
    client.is_delegated = signed.is_none();
    let (is_local, peer) = (client.is_local, client.address);
    if let Some(delegated) = signed.is_none().then(|| delegated_request(&request, peer)).flatten() {
        match authorize_by_policy(&state.queries.cores, delegated).await {
            Ok(verified) => signed = Some(verified),
            Err(_) if is_served_unsigned(&request, is_local) => {}
            Err(error) => {
                let status = StatusCode::from_u16(error.status()).unwrap_or(StatusCode::FORBIDDEN);
                return text(status, error.message());
            }
        }
    }
    if let Some(refusal) = refusal(&request, name, is_local || signed.is_some()) {
        return refusal;
    }
    request.extensions_mut().insert(Signature(signed));
    next.run(request).await
}

/// Has a core authorize a request by its signer's policies.
async fn authorize_by_policy(cores: &Cores, request: AdminRequest) -> Result<Verified, S3Error> {
    let decide = |core: &Rc<CoreState>, to: Responder<_>| {
        let state = core.clone();
        core.env
            .spawn(async move { to.send(stria_gateway::auth::cluster::authorize(&state, &request).await) });
    };
    let text = "This node cannot check policies now, and accepts only the root credentials.";
    cores.authorize(decide).await.unwrap_or_else(|| Err(S3Error::new(ErrorCode::ServiceUnavailable, text)))
}

/// Whether a request that a policy could allow is also served without a signature.
fn is_served_unsigned<B>(request: &Request<B>, is_local: bool) -> bool {
    let path = request.uri().path();
    let is_cluster_command = path.starts_with(super::cluster::PATH) && !request.method().is_safe();
    is_public(path) || (is_local && !is_cluster_command)
}

/// Returns a request in the form in which a core authorizes it; `None` if it claims no signature,
/// or if no policy can allow it.
fn delegated_request<B>(request: &Request<B>, peer: IpAddr) -> Option<AdminRequest> {
    request.headers().get(header::AUTHORIZATION).filter(|value| value.as_bytes().starts_with(b"AWS4-"))?;
    let head = head_of(request)?;
    let tls_version = request.extensions().get::<OverTls>().map(|tls| tls.version);
    Some(AdminRequest { action: action_of(&head)?, head, peer, tls_version })
}

/// Returns the error response for a request that no route may see. `name` is the host in the option
/// `admin-listen`, and `is_trusted` says whether the client is local or authorized.
fn refusal<B>(request: &Request<B>, name: Option<&str>, is_trusted: bool) -> Option<Response> {
    // A page that has rebound its domain has neither a signature nor our certificate.
    if !is_trusted && request.extensions().get::<OverTls>().is_none() && !has_own_host(request, name) {
        let message = "unexpected Host header\nhint: use HTTPS, an IP address, localhost, or the name in --admin-listen";
        return Some(text(StatusCode::MISDIRECTED_REQUEST, message));
    }
    (!is_trusted && !is_public(request.uri().path())).then(|| text(StatusCode::FORBIDDEN, UNSIGNED))
}

/// Whether a request that comes from this machine is trusted as local.
pub(crate) fn may_be_local<B>(request: &Request<B>, name: Option<&str>) -> bool {
    let headers = request.headers();
    has_own_host(request, name) && !is_forwarded(headers) && !headers.contains_key(CONSOLE_HEADER)
}

fn has_own_host<B>(request: &Request<B>, name: Option<&str>) -> bool {
    request.headers().get(header::HOST).is_none_or(|host| is_own_host(host.as_bytes(), name))
}

/// Rejects a command whose signature was used before.
pub(super) async fn reject_replay(
    State(state): Shared,
    Extension(Signature(signed)): Extension<Signature>,
    request: Request,
    next: Next,
) -> Response {
    if state.info.root.is_replay(signed.as_ref().map(|signed| &signed.seed_signature[..])).await {
        return text(StatusCode::CONFLICT, REPLAYED);
    }
    next.run(request).await
}

/// Requires the metrics token, if one is configured, unless the request has an authorized
/// signature.
pub(super) async fn require_metrics_token(
    State(state): Shared,
    Extension(Signature(signed)): Extension<Signature>,
    request: Request,
    next: Next,
) -> Response {
    if signed.is_some() || has_token(request.headers(), state.info.metrics_token.as_ref()) {
        return next.run(request).await;
    }
    missing_token()
}

fn missing_token() -> Response {
    let message = "missing or wrong metrics token\nhint: send the value of --metrics-token as `Authorization: Bearer TOKEN`";
    let mut response = text(StatusCode::UNAUTHORIZED, message);
    response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    response
}

/// Requires [`ADMIN_HEADER`], which a web page cannot send to another origin.
pub(super) async fn require_admin_header(request: Request, next: Next) -> Response {
    if !request.headers().contains_key(ADMIN_HEADER) {
        return missing_admin_header();
    }
    next.run(request).await
}

fn missing_admin_header() -> Response {
    text(StatusCode::FORBIDDEN, &format!("this request needs the header {ADMIN_HEADER}"))
}

/// Whether a request has the expected bearer token, if there is one. The comparison takes constant
/// time for a given length.
fn has_token(headers: &HeaderMap, wanted: Option<&Secret>) -> bool {
    let Some(Secret(wanted)) = wanted else { return true };
    let given = headers.get("authorization").map(|value| value.as_bytes().split_at_checked("Bearer ".len()));
    given.flatten().is_some_and(|(scheme, token)| {
        scheme.eq_ignore_ascii_case(b"Bearer ") && token.ct_eq(wanted.as_bytes()).into()
    })
}

/// Whether a `Host` header cannot be an attacker's domain: it is an IP address, a name without a
/// dot (`localhost` or a container), or the configured `name` of the admin port.
fn is_own_host(host: &[u8], name: Option<&str>) -> bool {
    let Ok(host) = str::from_utf8(host) else { return false };
    if let Some((address, _)) = host.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        return address.parse::<Ipv6Addr>().is_ok();
    }
    let host = host.rsplit_once(':').map_or(host, |(host, _)| host);
    host.parse::<Ipv4Addr>().is_ok()
        || !host.contains('.')
        || name.is_some_and(|name| name.eq_ignore_ascii_case(host))
}

/// Whether `path` may be requested from other machines without a signature.
fn is_public(path: &str) -> bool {
    PUBLIC_PATHS.contains(&path)
}

/// Whether the headers show that a proxy has forwarded the request.
pub(super) fn is_forwarded(headers: &HeaderMap) -> bool {
    headers
        .keys()
        .map(|name| name.as_str())
        .any(|name| name.starts_with("x-forwarded-") || ["forwarded", "via", "x-real-ip"].contains(&name))
}

/// Verifies root's signatures. Clones share their record of used signatures.
#[derive(Clone)]
pub struct RootAccess {
    root: Arc<Credentials>,
    used: Arc<Mutex<BTreeMap<Vec<u8>, Instant>>>,
}

impl RootAccess {
    /// Accepts the signatures of `root`.
    #[must_use]
    pub fn new(root: Credentials) -> Self {
        Self { root: Arc::new(root), used: Arc::default() }
    }

    /// The proof that root signed a request; `None` if it did not.
    pub fn verify<B>(&self, request: &Request<B>) -> Option<Verified> {
        signer(request, &OneKey { access_key: &self.root.access_key, secret: &self.root.secret_key.0 })
    }

    /// Records a signature, and returns whether it was used before. The port accepts plain HTTP, so
    /// requests can be captured and replayed.
    pub async fn is_replay(&self, signature: Option<&[u8]>) -> bool {
        let Some(signature) = signature else { return false };
        let mut used = self.used.lock().await;
        used.retain(|_, used_at| used_at.elapsed() < SIGNATURE_LIFETIME);
        used.insert(signature.to_vec(), Instant::now()).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::is_own_host;

    #[test]
    fn hosts_that_allow_dns_rebinding_are_rejected() {
        for host in
            ["127.0.0.1", "127.0.0.1:8080", "[::1]:8080", "[::1]", "localhost:8080", "stria", "Ops.Example:1"]
        {
            assert!(is_own_host(host.as_bytes(), Some("ops.example")), "{host}");
        }
        for host in [
            "rebound.evil.example",
            "rebound.evil.example:8080",
            "127.0.0.1.evil.example",
            "[x.y]",
            "localhost.",
        ] {
            assert!(!is_own_host(host.as_bytes(), Some("ops.example")), "{host}");
        }
    }
}
