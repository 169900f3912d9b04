//! The admin port: health, metrics, profiling, scrubbing, cluster management and the web console.
//! Runs on the control thread.
//!
//! Every request of the admin API is admitted by its row in [`stria_api::routes`] before its
//! handler runs. No handler reads a request body or changes stored objects. The console's S3
//! requests are passed to a data core, which authorizes them.

pub mod access;
pub mod cluster;
pub mod console;
mod copies;
mod core_queries;
mod debug;
pub mod drives;
pub mod history;
mod jobs;
pub mod locks;
pub mod period;
mod read_only;
mod recount;
mod routes;
mod running_drive;
pub mod signature;
pub mod transport;
pub mod volume_watch;

use std::{
    io,
    net::{IpAddr, Ipv4Addr},
    os::{linux::net::SocketAddrExt, unix::net},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use axum::{
    http::{HeaderMap, HeaderValue, Request, StatusCode, Uri, header},
    response::{IntoResponse, Response},
};
use hyper::body::Incoming;
use stria_api::{
    routes::{self as table, Access, Audit, Call, Endpoint, NoRoute, PathParameters, Port, ROUTES, Route},
    server::{JobSummary, ScrubSettings},
};
use stria_base::Secret;
use stria_config::Config;
use stria_drive::Pass;
use stria_gateway::{
    context::{cores::Cores, lease::MetadataLease, proxies::Proxies, read_only::ReadOnlySwitch},
    telemetry::logs::{AdminEntry, Writers, describe_parameters},
};
use stria_peer::limiter::ConnectionLimiter;
use stria_sigv4::Verified;
use tokio::{
    net::{TcpListener, UnixListener},
    sync::watch,
};

use self::{
    access::RootAccess,
    cluster::Client,
    console::Destination,
    core_queries::CoreQueries,
    drives::{DriveChange, DriveSender},
    transport::{AdminCertificate, OverTls},
};
pub use self::{
    cluster::ClusterHandle,
    running_drive::{MetadataControl, RunningDrive},
};
use crate::task;

/// The pause after a failed `accept`, which usually means a lack of file descriptors. The next free
/// one is left to the S3 port.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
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
    /// The recent load of all hosts. It stays empty if the console is off.
    pub history: history::History,
    /// The URL of the S3 port for local clients.
    pub s3: String,
    /// The ids of the used root keys that the key file lacks, and does not declare lost.
    pub missing_root_keys: Vec<String>,
    /// The keys of encryption at rest.
    pub keyring: Arc<stria_identity::keyring::Keyring>,
    /// The certificate for the peer port from the operator's CA, if there is one.
    pub host_certificate: Option<stria_peer::operator_ca::SharedCertificate>,
    /// The random id of this process, with which its write receipts begin.
    pub process_id: String,
    /// The data cores.
    pub data_cores: Cores,
    /// Number of data cores.
    pub cores: u16,
    /// Number of PGs in the store.
    pub pg_count: u16,
    /// A description of the durability policy (option `sync`).
    pub sync: String,
    /// Memory budget of the process, in bytes.
    pub memory_bytes: u64,
    /// The limits that this budget sets on the metadata.
    pub metadata_limits: tokio::sync::watch::Receiver<stria_meta::memory_limit::MetadataLimits>,
    /// The scrub options.
    pub scrub: ScrubSettings,
    /// Whether a shutdown signal has arrived.
    pub is_stopping: Arc<AtomicBool>,
    /// Whether the start is over, which with several drives includes waiting for the slower ones.
    pub is_ready: Arc<AtomicBool>,
    /// The number of declarations that could not be applied.
    pub setup_errors: Arc<AtomicUsize>,
    /// The error of the last check of the LDAP directory's users, if it has failed.
    pub directory_error: watch::Receiver<Option<String>>,
    /// The lease under which the cores serve.
    pub lease: MetadataLease,
    /// The bearer token that `/metrics` requires, if any.
    pub metrics_token: Option<Secret>,
    /// Whether anyone may read `/metrics` if there is no token.
    pub metrics_public: bool,
    /// The option `cluster-name`; may be empty.
    pub cluster_name: String,
    /// Verifies root's signatures.
    pub root: RootAccess,
    /// The request log and the audit log.
    pub logs: Writers,
    /// The drives that are running.
    pub drives: watch::Receiver<Vec<RunningDrive>>,
}

/// The state of all handlers.
struct AdminState {
    queries: CoreQueries,
    info: ServerInfo,
    settings: Arc<PortSettings>,
    /// The lost tier segments and failed queue entries of the whole store.
    losses: recount::Recount<Vec<JobSummary>>,
}

impl AdminState {
    fn is_metadata_lost(&self) -> bool {
        self.info.drives.borrow().iter().any(|drive| drive.is_database_lost.load(Ordering::Relaxed))
    }

    /// Returns the running drive that is most likely to respond.
    fn best_drive(&self) -> Option<RunningDrive> {
        self.info.drives.borrow().iter().max_by_key(|drive| drive.responsiveness()).cloned()
    }
}

/// The settings of the port that are known before any drive has started.
struct PortSettings {
    /// The host in the option `admin-listen`. Requests may use it in their `Host` header.
    name: Option<String>,
    /// Whether only health checks and local clients may use plain HTTP.
    requires_tls: bool,
    proxies: Proxies,
    /// Reaches the manager of the drives.
    drives: DriveSender,
    read_only: ReadOnlySwitch,
    is_standalone: bool,
    is_from_copies: bool,
}

impl PortSettings {
    /// Returns the address of the client of a request that came from `peer`.
    fn client_of(&self, headers: &HeaderMap, peer: IpAddr) -> IpAddr {
        let lines = Vec::from_iter(headers.get_all("x-forwarded-for").iter().map(HeaderValue::as_bytes));
        self.proxies.client_in(&lines, peer)
    }
}

/// The admin port. It responds from the start, because a drive may wait hours for its peers.
pub struct AdminPort {
    settings: Arc<PortSettings>,
    state: watch::Sender<Option<Arc<AdminState>>>,
}

impl AdminPort {
    /// Serves `listener` and its Unix sockets until the process exits. Until [`Self::open`], it
    /// only serves `/health`, and to local clients `/drives` and `/read-only`. The listener
    /// `metrics` serves nothing but the metrics.
    ///
    /// # Errors
    /// If the listener cannot be used, or another process has one of the sockets.
    pub fn start(
        listener: std::net::TcpListener,
        metrics: Option<std::net::TcpListener>,
        config: &Config,
        drives: DriveSender,
        read_only: ReadOnlySwitch,
    ) -> io::Result<Self> {
        let settings = Arc::new(PortSettings {
            name: config.admin_name.clone(),
            requires_tls: config.admin_tls,
            proxies: Proxies(config.trusted_proxies.clone()),
            drives,
            read_only,
            is_standalone: config.cluster.is_none(),
            is_from_copies: config.is_from_copies,
        });
        let (state, waits_until) = (watch::Sender::default(), tokio::time::Instant::now() + STARTUP_WAIT);
        let service =
            AdminService { settings: settings.clone(), state: state.subscribe(), waits_until, only: None };
        for name in stria_api::socket_names(listener.local_addr()?) {
            let in_use =
                |error: io::Error| io::Error::new(error.kind(), format!("the socket @{name}: {error}"));
            let socket =
                net::UnixListener::bind_addr(&net::SocketAddr::from_abstract_name(&name)?).map_err(in_use)?;
            socket.set_nonblocking(true)?;
            task::spawn(service.clone().serve_local(UnixListener::from_std(socket)?));
        }
        let metrics = metrics.map(|listener| (listener, Some(Endpoint::GetMetrics)));
        for (listener, only) in std::iter::once((listener, None)).chain(metrics) {
            listener.set_nonblocking(true)?;
            let service = AdminService { only, ..service.clone() };
            task::spawn(
                service.serve_remote(TcpListener::from_std(listener)?, AdminCertificate::new(config)),
            );
        }
        Ok(Self { settings, state })
    }

    /// Serves all routes from now on. Only the first call has an effect.
    pub fn open(&self, info: impl FnOnce() -> ServerInfo) {
        if self.state.borrow().is_none() {
            let (info, settings) = (info(), self.settings.clone());
            let queries = CoreQueries::new(info.data_cores.clone());
            let state = AdminState { queries, info, settings, losses: recount::Recount::new() };
            let state = Arc::new(state);
            if state.info.console.is_some() {
                task::spawn(history::record(state.clone()));
            }
            task::spawn(cluster::progress::measure(state.clone()));
            self.state.send_replace(Some(state));
        }
    }
}

/// An admitted request.
struct AdminCall<'a> {
    route: &'static Route,
    path: PathParameters<'a>,
    request: &'a Request<()>,
    client: Client,
    /// The signature of root, or of a user whose policies allow the request.
    signed: Option<Verified>,
}

/// The part of the port that each connection has.
#[derive(Clone)]
struct AdminService {
    settings: Arc<PortSettings>,
    state: watch::Receiver<Option<Arc<AdminState>>>,
    waits_until: tokio::time::Instant,
    /// The only endpoint that the port serves; `None` for all, and the console.
    only: Option<Endpoint>,
}

impl AdminService {
    async fn serve_remote(self, listener: TcpListener, mut certificate: AdminCertificate) {
        let mut limiter = ConnectionLimiter::default();
        loop {
            let Ok((stream, peer)) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            };
            let client = Client::new(peer.ip().to_canonical(), false);
            let (address, exemption) = (client.counted_as.clone(), client.exemption.clone());
            let service = self.clone();
            let respond = move |request| service.clone().respond(request, client.clone());
            let connection = transport::serve_remote(stream, certificate.current(), respond);
            limiter.add(address, task::spawn(connection).abort_handle(), exemption);
        }
    }

    async fn serve_local(self, listener: UnixListener) {
        // Other users of the machine have their own limit, so that they cannot evict a command.
        let (own_user, mut limiters) =
            (rustix::process::geteuid().as_raw(), <[ConnectionLimiter; 2]>::default());
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            };
            let is_local = stream.peer_cred().is_ok_and(|peer| [0, own_user].contains(&peer.uid()));
            let client = Client::new(Ipv4Addr::LOCALHOST.into(), is_local);
            let (address, exemption) = (client.counted_as.clone(), client.exemption.clone());
            let service = self.clone();
            let respond = move |request| service.clone().respond(request, client.clone());
            let connection = transport::serve_local(stream, respond);
            limiters[usize::from(is_local)].add(address, task::spawn(connection).abort_handle(), exemption);
        }
    }

    /// Passes a request to the console, to a data core or to the admin API.
    async fn respond(mut self, request: Request<Incoming>, mut client: Client) -> Response {
        let peer = client.address;
        client.address = self.settings.client_of(request.headers(), peer);
        client.counted_as.set(client.address);
        let (head, body) = request.into_parts();
        let mut request = Request::from_parts(head, ());
        let route = table::find(Port::Admin, request.method().as_str(), route_path(request.uri()));
        let route = route.ok().map(|(route, _)| route);
        if self.only.is_some() && route.map(|route| route.endpoint) != self.only {
            return text(StatusCode::NOT_FOUND, "this port serves only /metrics");
        }
        // These are the remedy for a start that does not end.
        let is_remedy = route.is_some_and(|route| route.access == Access::LocalRoot);
        if !is_remedy {
            drop(tokio::time::timeout_at(self.waits_until, self.state.wait_for(Option::is_some)).await);
        }
        let state = self.state.borrow().clone();
        if let Some(state) = &state
            && let Some(console) = &state.info.console
        {
            match console.route(&mut request) {
                Destination::Console(response) => return response,
                Destination::S3 => {
                    let request = request.map(|()| body);
                    return console::forward::to_core(
                        &state.queries.cores,
                        request,
                        peer,
                        client.counted_as.signer,
                    )
                    .await;
                }
                Destination::AdminApi => {}
            }
        }
        drop(body);
        self.call(state, request, client).await
    }

    /// Admits a request of the admin API, runs it, and writes its audit record.
    async fn call(
        self,
        state: Option<Arc<AdminState>>,
        request: Request<()>,
        mut client: Client,
    ) -> Response {
        let (method, uri) = (request.method().as_str(), request.uri());
        let (route, path) = match table::find(Port::Admin, method, route_path(uri)) {
            Ok(found) => found,
            Err(_) if state.is_none() => return still_starting(&self.settings),
            Err(mismatch) => return no_route(mismatch),
        };
        let is_for_a_start = route.endpoint == Endpoint::GetHealth || route.access == Access::LocalRoot;
        if state.is_none() && !client.is_local && !is_for_a_start {
            return still_starting(&self.settings);
        }
        let admitted = access::admit((&self.settings, state.as_deref()), route, &request, &mut client).await;
        let signed = admitted.as_ref().ok().and_then(Option::as_ref);
        signed.inspect(|signed| client.counted_as.signer.set(&signed.access_key));
        let (access_key, address) = (signed.map(|signed| signed.access_key.to_string()), client.address);
        // A parameter in the path takes precedence over one in the query.
        let used = Vec::from_iter(route.query.iter().copied().filter(|name| path.optional(name).is_none()));
        let response = match admitted {
            Ok(signed) => {
                run(
                    &self.settings,
                    state.as_deref(),
                    AdminCall { route, path, request: &request, client, signed },
                )
                .await
            }
            Err(refusal) => refusal,
        };
        let status = response.status().as_u16();
        if let Some(state) =
            state.filter(|_| route.audit == Audit::Always || matches!(status, 401 | 403 | 421))
        {
            let (access_key, path) = (access_key.as_deref(), uri.path());
            let query = stria_http::Query::new(uri.query().unwrap_or_default().as_bytes());
            let about = describe_parameters(&query, used.into_iter(), status < 400);
            let about = about.as_deref();
            state.info.logs.audit(&AdminEntry { client: address, access_key, method, path, about, status });
        }
        response
    }
}

/// Returns the path by which a request is routed. A load balancer may publish the API below
/// `/admin`, and cannot remove that prefix, because signatures cover it.
fn route_path(uri: &Uri) -> &str {
    uri.path().strip_prefix("/admin").filter(|rest| rest.starts_with('/')).unwrap_or(uri.path())
}

/// Runs an admitted request. `state` is `None` until a drive serves.
async fn run(settings: &PortSettings, state: Option<&AdminState>, call: AdminCall<'_>) -> Response {
    use Endpoint::*;
    let uri = call.request.uri();
    match (call.route.endpoint, state) {
        (EnableStaleReads, _) => read_only::enable(&settings.read_only),
        (DisableStaleReads, _) => read_only::disable(&settings.read_only),
        // The survivor of a mirror cannot start without one of these commands.
        (ListDrives, _) => drives::list(settings, state).await,
        (AddDrive, _) => drives::change(settings, DriveChange::Add, uri).await,
        (RemoveDrive, _) => drives::change(settings, DriveChange::Remove, uri).await,
        (ReplaceDrive, _) => drives::change(settings, DriveChange::Replace, uri).await,
        (PlanCopiesRecovery, _) => copies::recover(settings, uri, false).await,
        (RecoverFromCopies, _) => copies::recover(settings, uri, true).await,
        (ResumeRecovery, Some(state)) if settings.is_standalone => copies::resume_standalone(state).await,
        (GetHealth, None) => routes::health_while_starting(settings).await,
        (_, None) => still_starting(settings),
        (GetHealth, Some(state)) => routes::health(state).await,
        (GetMetrics, Some(state)) => routes::metrics(state).await,
        (GetUsage, Some(state)) => routes::usage(state).await,
        (GetTop, Some(state)) => routes::top(state).await,
        (GetHistory, Some(state)) => history::get(state),
        (ListJobs, Some(state)) => jobs::list(state).await,
        (GetScrub, Some(state)) => routes::scrub_status(state).await,
        (StartShallowScrub, Some(state)) => routes::start_scrub(state, Pass::Shallow).await,
        (StartDeepScrub, Some(state)) => routes::start_scrub(state, Pass::Deep).await,
        (PauseScrub, Some(state)) => routes::pause_scrub(state, true).await,
        (ResumeScrub, Some(state)) => routes::pause_scrub(state, false).await,
        (ConfirmDeclarations, Some(state)) => routes::confirm_declarations(state),
        (RecordLatencies, Some(state)) => debug::latency(state, &call.client, uri).await.into_response(),
        (RecordCpuProfile, Some(state)) => debug::flame(state, &call.client, uri).await.into_response(),
        (WaitForWrite, Some(state)) => routes::wait(state, uri).await,
        (_, Some(state)) => run_on_cluster(state, call).await,
    }
}

/// Runs a route below `/cluster` on the most responsive drive.
async fn run_on_cluster(state: &AdminState, call: AdminCall<'_>) -> Response {
    let Some(drive) = state.best_drive() else { return drives::none_running() };
    let (status, content_type, body) = if call.route.access == Access::Lock {
        let tls_version = call.request.extensions().get::<OverTls>().map(|tls| tls.version);
        let connection = (call.client.address, tls_version);
        locks::handle(
            call.request,
            drive.cluster.as_ref(),
            &state.queries.cores,
            connection,
            &call.client.exemption,
        )
        .await
    } else {
        cluster::handle(call, drive.cluster.as_ref(), &state.settings.drives, &state.queries).await
    };
    (status, [(header::CONTENT_TYPE, content_type)], body).into_response()
}

fn still_starting(settings: &PortSettings) -> Response {
    let hint = match settings {
        PortSettings { is_from_copies: true, .. } => {
            "hint: unless you have done so, run `stria cluster recover --from-copies`"
        }
        PortSettings { is_standalone: true, .. } => "",
        _ => drives::RECOVERY_HINT,
    };
    let message = format!("the server is still starting; its log shows what it is waiting for\n{hint}");
    text(StatusCode::SERVICE_UNAVAILABLE, &message)
}

fn no_route(mismatch: NoRoute) -> Response {
    let status =
        if mismatch == NoRoute::Path { StatusCode::NOT_FOUND } else { StatusCode::METHOD_NOT_ALLOWED };
    let served = ROUTES.iter().filter(|route| route.port == Port::Admin);
    let available = served.map(|route| format!("\n  {} {}", route.method, route.paths[0]));
    text(status, &format!("unknown route; available:{}", String::from_iter(available)))
}

/// Returns the response of the route `C`.
fn reply<C: Call>(status: StatusCode, response: &C::Response) -> Response {
    json(status, response)
}

/// Returns a plain-text response that ends with one newline.
pub(crate) fn text(status: StatusCode, message: &str) -> Response {
    (status, format!("{}\n", message.trim_end())).into_response()
}

pub(crate) fn json(status: StatusCode, value: &impl serde::Serialize) -> Response {
    let body = serde_json::to_string(value).expect("responses encode as JSON") + "\n";
    (status, [(header::CONTENT_TYPE, "application/json")], body).into_response()
}
