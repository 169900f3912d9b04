//! The admin port: health, metrics, profiling, scrubbing, backups, cluster management and the web
//! console. Runs on the control thread.
//!
//! No request to this port changes stored objects, and every change needs a signature or a local
//! client. Every request first passes `access::authorize`, so a new command is restricted to local
//! clients and root unless `auth::cluster` gives it an action. No handler reads a request body.

pub mod access;
pub mod backup;
pub mod cluster;
pub mod console;
mod core_queries;
mod debug;
pub mod locks;
mod routes;
pub mod signature;
pub mod startup;
pub mod transport;
pub mod volume_watch;

use std::{
    net::IpAddr,
    sync::{Arc, atomic::AtomicBool},
    time::{Duration, Instant},
};

use axum::{
    Extension, Router,
    extract::{Request, State},
    http::{StatusCode, header},
    middleware::{from_fn, from_fn_with_state},
    response::{IntoResponse, Response},
    routing::{MethodRouter, any, get, post},
};
use hyper::{body::Incoming, service::Service};
use hyper_util::service::TowerToHyperService;
use stria_base::Secret;
use stria_gateway::{context::cores::Cores, telemetry::logs::Writers};
use stria_peer::limiter::{ConnectionLimiter, EvictionExemption};
use stria_sigv4::Verified;

pub use self::cluster::ClusterHandle;
use self::{access::RootAccess, cluster::Client, core_queries::CoreQueries, volume_watch::WatchedFile};

const TEXT: &str = "text/plain; charset=utf-8";
/// Time limit for a client to send a request head.
pub(crate) const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// The header in which the drive supervisor passes a client's IP address to a node.
pub(crate) const CLIENT_HEADER: &str = "x-stria-client";
/// The header in which the drive supervisor passes the TLS version of a client's connection.
pub(crate) const CLIENT_TLS_HEADER: &str = "x-stria-client-tls";
/// The header with which the drive supervisor asks a node only to authorize a request. The node
/// responds with the verified signature.
pub(crate) const AUTHORIZE_ONLY_HEADER: &str = "x-stria-authorize-only";

/// The settings and shared state of the server that the admin port reports on.
#[derive(Clone)]
pub struct ServerInfo {
    /// When the process started.
    pub started: Instant,
    /// The host in the option `admin-listen`. Requests may use it in their `Host` header.
    pub name: Option<String>,
    /// The certificate for HTTPS.
    pub certificate: transport::AdminCertificate,
    /// The web console; `None` if it is off.
    pub console: Option<console::Console>,
    /// The URL of the S3 port for local clients.
    pub s3: String,
    /// The ids of the root keys that the store has used and that the key file lacks.
    pub missing_root_keys: Vec<String>,
    /// Whether a drive supervisor forwards requests to this port.
    pub is_supervised: bool,
    /// The random id of this process, with which its write receipts begin.
    pub process_id: String,
    /// Number of data cores.
    pub cores: u16,
    /// A description of the durability policy (option `sync`).
    pub sync: String,
    /// Memory budget of the process, in bytes.
    pub memory_bytes: u64,
    /// The scrub options.
    pub scrub: ScrubSettings,
    /// Whether a shutdown signal has arrived.
    pub is_stopping: Arc<AtomicBool>,
    /// Whether the metadata database is corrupt, or was removed or unmounted.
    pub is_database_lost: Arc<AtomicBool>,
    /// Starts a verification of the metadata database.
    pub scrub_metadata: Arc<tokio::sync::Notify>,
    /// The bearer token that `/metrics`, `/top` and `/usage` require, if any.
    pub metrics_token: Option<Secret>,
    /// Verifies root's signatures.
    pub root: RootAccess,
    /// The files of the store.
    pub watched: Arc<Vec<WatchedFile>>,
    /// The request log and the audit log.
    pub logs: Writers,
    /// The node's cluster; `None` on a standalone server.
    pub cluster: Option<ClusterHandle>,
}

/// The scrub options, as `GET /scrub` reports them.
#[derive(Clone, Copy, serde::Serialize)]
pub struct ScrubSettings {
    /// The period of deep scrubs.
    pub period_seconds: u64,
    /// The period of shallow scrubs.
    pub shallow_period_seconds: u64,
    /// The maximum share of a drive's time.
    pub share_percent: u32,
    /// One in this many writes is read back; 0 disables this.
    pub readback_one_in: u64,
}

/// The state of all handlers.
struct AdminState {
    queries: CoreQueries,
    info: ServerInfo,
}

type Shared = State<Arc<AdminState>>;

/// The verified signature of root, or of a user whose policies allow the request.
/// `access::authorize` adds it to each request.
#[derive(Clone)]
struct Signature(Option<Verified>);

fn router(state: Arc<AdminState>) -> Router {
    let admin_header = from_fn(access::require_admin_header);
    let replay = from_fn_with_state(state.clone(), access::reject_replay);
    let command =
        |route: MethodRouter<_>| route.route_layer(admin_header.clone()).route_layer(replay.clone());
    let commands = Router::new()
        .route("/scrub/shallow", command(post(routes::start_shallow_scrub)))
        // The former name of the route above.
        .route("/scrub/light", command(post(routes::start_shallow_scrub)))
        .route("/scrub/deep", command(post(routes::start_deep_scrub)))
        .route("/backup", command(post(backup::begin)))
        .route("/backup/renew", command(post(backup::renew)))
        .route("/backup/end", command(post(backup::end)))
        .route("/debug/flame", command(get(debug::flame)))
        .route("/debug/latency", command(get(debug::latency)));
    let statistics = Router::new()
        .route("/top", get(routes::top).route_layer(admin_header.clone()))
        .route("/usage", get(routes::usage).route_layer(admin_header.clone()))
        .route("/metrics", get(routes::metrics))
        .route("/metrics/prometheus", get(routes::metrics))
        .route_layer(from_fn_with_state(state.clone(), access::require_metrics_token));
    Router::new()
        .route("/health", get(routes::health))
        .route("/scrub", get(routes::scrub_status))
        .route("/wait", get(routes::wait))
        .route("/cluster/{*route}", any(cluster_request))
        .merge(commands)
        .merge(statistics)
        .fallback(async || {
            text(
                StatusCode::NOT_FOUND,
                "unknown route; available: /cluster/status, /debug/flame, /debug/latency, /health, /metrics, /scrub, /wait",
            )
        })
        .layer(from_fn_with_state(state.clone(), access::authorize))
        .with_state(state)
}

/// Serves the admin port until the process exits.
pub async fn serve(listener: tokio::net::TcpListener, cores: Cores, info: ServerInfo) {
    let mut certificate = info.certificate.clone();
    let router = router(Arc::new(AdminState { queries: CoreQueries::new(cores), info }));
    let mut limiter = ConnectionLimiter::default();
    loop {
        let Ok((stream, peer)) = listener.accept().await else {
            // `accept` usually fails for lack of file descriptors. Leave the next free one to the
            // S3 port.
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        let address: IpAddr = peer.ip().to_canonical();
        let is_local = address.is_loopback()
            || stream.local_addr().is_ok_and(|local| local.ip().to_canonical() == address);
        let exemption = EvictionExemption::default();
        let (client, router) = (
            Client { is_local, is_delegated: false, address, exemption: exemption.clone() },
            TowerToHyperService::new(router.clone()),
        );
        let respond = move |mut request: Request<Incoming>| {
            request.extensions_mut().insert(client.clone());
            let response = router.call(request);
            async move { response.await.into_response() }
        };
        let connection = transport::serve_connection(stream, certificate.current(), respond);
        limiter.add(address, tokio::spawn(connection).abort_handle(), exemption);
    }
}

/// Handles `/cluster/...`. These routes do their own method dispatch and replay protection.
async fn cluster_request(
    State(state): Shared,
    Extension(client): Extension<Client>,
    Extension(Signature(signed)): Extension<Signature>,
    request: Request,
) -> Response {
    let (request, cluster) = (request.map(drop), state.info.cluster.as_ref());
    let (status, content_type, body) = if request.uri().path().starts_with(locks::PATH) {
        locks::handle(&request, cluster, &state.queries.cores, client.address, &client.exemption).await
    } else {
        cluster::handle(&request, cluster, client, signed).await
    };
    (status, [(header::CONTENT_TYPE, content_type)], body).into_response()
}

/// Returns a plain-text response that ends with one newline.
pub(crate) fn text(status: StatusCode, message: &str) -> Response {
    (status, format!("{}\n", message.trim_end())).into_response()
}

pub(crate) fn json(status: StatusCode, value: &impl serde::Serialize) -> Response {
    let body = serde_json::to_string(value).expect("responses encode as JSON") + "\n";
    (status, [(header::CONTENT_TYPE, "application/json")], body).into_response()
}
