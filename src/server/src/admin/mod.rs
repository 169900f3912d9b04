//! The admin port: health, metrics, profiling, scrubbing, backups, cluster management and the web
//! console. Runs on the control thread.
//!
//! No request to this port changes stored objects, and every change needs a signature or a local
//! client. Every request first passes `access::authorize`, so a new command is restricted to local
//! clients and root unless `auth::cluster` gives it an action. No handler reads a request body.

pub mod access;
pub mod backup;
pub mod blocking;
pub mod cluster;
pub mod console;
mod core_queries;
mod debug;
pub mod drives;
pub mod locks;
pub mod period;
mod read_only;
mod routes;
mod running_node;
pub mod signature;
pub mod transport;
pub mod volume_watch;

use std::{
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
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
use stria_config::Config;
use stria_gateway::{
    context::{cores::Cores, lease::MetadataLease, read_only::ReadOnlySwitch},
    telemetry::logs::Writers,
};
use stria_peer::limiter::{ConnectionLimiter, EvictionExemption};
use stria_sigv4::Verified;
use tokio::sync::watch;

use self::{access::RootAccess, cluster::Client, core_queries::CoreQueries, drives::DriveSender};
pub use self::{cluster::ClusterHandle, running_node::RunningNode};

const TEXT: &str = "text/plain; charset=utf-8";
/// Time limit for a client to send a request head.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// Requests wait this long for a host that is starting, so that after a quick start they get a real
/// response.
const STARTUP_WAIT: Duration = Duration::from_secs(3);

/// The settings and shared state of the server that the admin port reports on.
#[derive(Clone)]
pub struct ServerInfo {
    /// When the process started.
    pub started: Instant,
    /// The web console; `None` if it is off.
    pub console: Option<console::Console>,
    /// The URL of the S3 port for local clients.
    pub s3: String,
    /// The ids of the root keys that the store has used and that the key file lacks.
    pub missing_root_keys: Vec<String>,
    /// The random id of this process, with which its write receipts begin.
    pub process_id: String,
    /// The data cores.
    pub data_cores: Cores,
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
    /// Whether the start is over, which with several drives includes waiting for the slower ones.
    pub is_ready: Arc<AtomicBool>,
    /// The lease under which the cores serve.
    pub lease: MetadataLease,
    /// The bearer token that `/metrics`, `/top` and `/usage` require, if any.
    pub metrics_token: Option<Secret>,
    /// Verifies root's signatures.
    pub root: RootAccess,
    /// The request log and the audit log.
    pub logs: Writers,
    /// The nodes that are running.
    pub nodes: watch::Receiver<Vec<RunningNode>>,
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
    settings: Arc<PortSettings>,
}

impl AdminState {
    fn is_metadata_lost(&self) -> bool {
        self.info.nodes.borrow().iter().any(|node| node.is_database_lost.load(Ordering::Relaxed))
    }

    /// Returns the running node that is most likely to respond.
    fn best_node(&self) -> Option<RunningNode> {
        self.info.nodes.borrow().iter().max_by_key(|node| node.responsiveness()).cloned()
    }
}

/// The settings of the port that are known before any node has started.
struct PortSettings {
    /// The host in the option `admin-listen`. Requests may use it in their `Host` header.
    name: Option<String>,
    /// Reaches the manager of the drives; `None` on a host with one drive.
    drives: Option<DriveSender>,
    read_only: ReadOnlySwitch,
    /// The root credentials of the options, and the data directory that has them otherwise.
    given_root: Option<stria_base::Credentials>,
    data: std::path::PathBuf,
}

/// The admin port. It responds from the start, because a node may wait hours for its peers.
pub struct AdminPort {
    settings: Arc<PortSettings>,
    router: watch::Sender<Option<Router>>,
}

impl AdminPort {
    /// Serves `listener` until the process exits. Until [`Self::open`], it only serves `/drives`
    /// and `/read-only`.
    ///
    /// # Errors
    /// If the listener cannot be used.
    pub fn start(
        listener: std::net::TcpListener,
        config: &Config,
        drives: Option<DriveSender>,
        read_only: ReadOnlySwitch,
    ) -> std::io::Result<Self> {
        listener.set_nonblocking(true)?;
        let (given_root, data) = (config.given_root_credentials(), config.data.clone());
        let settings =
            Arc::new(PortSettings { name: config.admin_name.clone(), drives, read_only, given_root, data });
        let (listener, router) = (tokio::net::TcpListener::from_std(listener)?, watch::Sender::default());
        tokio::spawn(serve(
            listener,
            transport::AdminCertificate::new(config),
            settings.clone(),
            router.subscribe(),
        ));
        Ok(Self { settings, router })
    }

    /// Serves all routes from now on. Only the first call has an effect.
    pub fn open(&self, info: impl FnOnce() -> ServerInfo) {
        if self.router.borrow().is_none() {
            let (info, settings) = (info(), self.settings.clone());
            let state = AdminState { queries: CoreQueries::new(info.data_cores.clone()), info, settings };
            self.router.send_replace(Some(router(Arc::new(state))));
        }
    }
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
        .route("/drives/{change}", command(post(drives::change)))
        .route("/debug/flame", command(get(debug::flame)))
        .route("/debug/latency", command(get(debug::latency)));
    let statistics = Router::new()
        .route("/top", get(routes::top).route_layer(admin_header.clone()))
        .route("/usage", get(routes::usage).route_layer(admin_header.clone()))
        .route("/metrics", get(routes::metrics))
        .route("/metrics/prometheus", get(routes::metrics))
        .route_layer(from_fn_with_state(state.clone(), access::require_metrics_token));
    Router::new()
        .route("/drives", get(drives::list))
        .route("/health", get(routes::health))
        .route("/scrub", get(routes::scrub_status))
        .route("/wait", get(routes::wait))
        .route("/cluster/{*route}", any(cluster_request))
        .merge(commands)
        .merge(statistics)
        .fallback(async || {
            text(
                StatusCode::NOT_FOUND,
                "unknown route; available: /cluster/status, /debug/flame, /debug/latency, /drives, /health, /metrics, /scrub, /wait",
            )
        })
        .layer(from_fn_with_state(state.clone(), access::authorize))
        .with_state(state)
}

async fn serve(
    listener: tokio::net::TcpListener,
    mut certificate: transport::AdminCertificate,
    settings: Arc<PortSettings>,
    router: watch::Receiver<Option<Router>>,
) {
    let waits_until = tokio::time::Instant::now() + STARTUP_WAIT;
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
        let client = Client { is_local, is_delegated: false, address, exemption: exemption.clone() };
        let (settings, router) = (settings.clone(), router.clone());
        let respond = move |mut request: Request<Incoming>| {
            request.extensions_mut().insert(client.clone());
            let (settings, mut router) = (settings.clone(), router.clone());
            async move {
                if request.uri().path().starts_with(read_only::PATH) {
                    return read_only::handle(&settings, request.map(drop), is_local).await;
                }
                let opened = tokio::time::timeout_at(waits_until, router.wait_for(Option::is_some));
                let router = opened.await.ok().and_then(|router| router.ok()?.clone());
                match router {
                    Some(router) => TowerToHyperService::new(router).call(request).await.into_response(),
                    None => respond_while_starting(&settings, request.map(drop), is_local).await,
                }
            }
        };
        let connection = transport::serve_connection(stream, certificate.current(), respond);
        limiter.add(address, tokio::spawn(connection).abort_handle(), exemption);
    }
}

/// Responds before any node serves. Only a local client can then see and change the drives.
async fn respond_while_starting(settings: &PortSettings, request: Request<()>, is_local: bool) -> Response {
    let is_trusted = is_local && access::may_be_local(&request, settings.name.as_deref());
    let message = "the server is still starting; its log shows what it is waiting for";
    match &settings.drives {
        Some(drives) if is_trusted && request.uri().path() == "/drives" => {
            json(StatusCode::OK, &drives.list().await)
        }
        Some(drives)
            if is_trusted && request.method() == "POST" && request.uri().path().starts_with("/drives/") =>
        {
            drives::change_while_starting(drives, &request).await
        }
        Some(_) => text(StatusCode::SERVICE_UNAVAILABLE, &format!("{message}\n{}", drives::RECOVERY_HINT)),
        None => text(StatusCode::SERVICE_UNAVAILABLE, message),
    }
}

/// Handles `/cluster/...`. These routes do their own method dispatch and replay protection.
async fn cluster_request(
    State(state): Shared,
    Extension(client): Extension<Client>,
    Extension(Signature(signed)): Extension<Signature>,
    request: Request,
) -> Response {
    let Some(node) = state.best_node() else { return drives::none_running() };
    let (request, cluster) = (request.map(drop), node.cluster.as_ref());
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
