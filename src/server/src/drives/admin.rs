//! The admin port of a server with several drives.
//!
//! The supervisor applies the same access rules as a node. It passes `/cluster` requests unchanged
//! to one node, which verifies their signatures itself. For `/metrics`, `/scrub` and `/debug`, it
//! asks all nodes and merges their responses.

use std::{net::IpAddr, rc::Rc, time::Duration};

use axum::{
    http::{HeaderValue, Method, Request, StatusCode, header},
    response::{IntoResponse, Response},
};
use serde_json::{Value, json};
use stria_api::{ADMIN_HEADER, PROFILE_SECONDS_MAX, drives::DriveState};
use stria_datadir::drives::DriveSpec;
use stria_gateway::telemetry::metrics::{Exposition, exposition::CONTENT_TYPE};
use stria_http::Query;
use stria_peer::limiter::{ConnectionLimiter, EvictionExemption};
use tokio::{
    task::{JoinSet, spawn_local},
    time::{sleep, timeout},
};

use super::{
    DriveError, DriveServer,
    client::{NodeRequest, NodeResponse},
    merge,
};
use crate::{
    admin::{
        AUTHORIZE_ONLY_HEADER, CLIENT_HEADER, CLIENT_TLS_HEADER, access,
        console::Console,
        json, text,
        transport::{AdminCertificate, OverTls, serve_connection},
    },
    serve::banner::local_endpoint,
};

/// Time to wait for a node's part of a merged response.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time to wait for a forwarded request, which may be a long poll or wait for a quorum.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(120);
const ONE_NODE_ONLY: &str = "this request applies to a single node\nhint: pass --data with the directory of one drive, and no --admin-listen";

/// Serves the admin port until the process exits.
pub(super) async fn serve(listener: tokio::net::TcpListener, server: Rc<DriveServer>) {
    let mut limiter = ConnectionLimiter::default();
    let mut certificate = AdminCertificate::new(&server.config);
    let console = Console::new(&server.config, server.config.listen.port()).map(Rc::new);
    loop {
        let Ok((stream, peer)) = listener.accept().await else {
            sleep(Duration::from_millis(100)).await;
            continue;
        };
        let address = peer.ip().to_canonical();
        let is_local = address.is_loopback()
            || stream.local_addr().is_ok_and(|local| local.ip().to_canonical() == address);
        let (server, console) = (server.clone(), console.clone());
        let respond = move |request: Request<_>| {
            let (server, request) = (server.clone(), request.map(drop));
            let file = console.as_ref().and_then(|console| console.respond(&request));
            async move {
                match file {
                    Some(file) => file,
                    None => server.respond(request, address, is_local).await,
                }
            }
        };
        let connection = serve_connection(stream, certificate.current(), respond);
        limiter.add(address, spawn_local(connection).abort_handle(), EvictionExemption::default());
    }
}

fn target_of(request: &Request<()>) -> &str {
    request.uri().path_and_query().map_or("/", |target| target.as_str())
}

fn parameter(request: &Request<()>, name: &str) -> Option<String> {
    let value = Query::new(request.uri().query()?.as_bytes()).get(name).ok()??;
    Some(String::from_utf8_lossy(&value).into_owned())
}

fn unavailable() -> Response {
    text(
        StatusCode::SERVICE_UNAVAILABLE,
        "no drive is serving; the log shows what the server is waiting for\nhint: if too many drives are lost for good, stop the server and run `stria cluster recover` with its options",
    )
}

impl DriveServer {
    async fn respond(self: Rc<Self>, mut request: Request<()>, client: IpAddr, is_local: bool) -> Response {
        // The nodes trust these headers to come from the supervisor.
        request.headers_mut().remove(AUTHORIZE_ONLY_HEADER);
        request.headers_mut().remove(CLIENT_TLS_HEADER);
        let (path, headers) = (request.uri().path(), request.headers());
        let name = self.config.admin_name.as_deref();
        let is_local = is_local && access::may_be_local(&request, name);
        let root = self.root.get().map(|(_, root)| root);
        let is_for_one_node = path.starts_with(crate::admin::cluster::PATH);
        let signed = match root.and_then(|root| root.verify(&request)) {
            Some(verified) => Some(verified.seed_signature.to_vec()),
            None if access::delegated_request(&request, client).is_none() => None,
            None if is_for_one_node => return self.forward(&request, client, is_local).await,
            None => match self.delegated_signature(&request, client).await {
                Ok(signature) => Some(signature),
                Err(_) if access::is_served_unsigned(&request, is_local) => None,
                Err(refusal) => return refusal,
            },
        };
        if let Some(refusal) = access::refusal(&request, name, is_local || signed.is_some()) {
            return refusal;
        }
        if is_for_one_node {
            return self.forward(&request, client, is_local).await;
        }
        let method = if request.method() == Method::HEAD { "GET" } else { request.method().as_str() };
        if method != "GET" || path.starts_with("/debug/") {
            if !headers.contains_key(ADMIN_HEADER) {
                return access::missing_admin_header();
            }
            if let Some(root) = root
                && root.is_replay(signed.as_deref()).await
            {
                return text(StatusCode::CONFLICT, access::REPLAYED);
            }
        }
        let token = self.config.telemetry.metrics_token.as_ref();
        match (method, path) {
            ("GET", "/health") => self.health(),
            ("GET", "/metrics" | "/metrics/prometheus")
                if signed.is_none() && !access::has_token(headers, token) =>
            {
                access::missing_token()
            }
            ("GET", "/metrics" | "/metrics/prometheus") => self.metrics().await,
            ("GET", "/drives") => json(StatusCode::OK, &self.list().await),
            ("POST", "/drives/add" | "/drives/remove" | "/drives/replace") => match signed {
                Some(_) => self.change_drives(&request).await,
                // The credentials are unknown until a node has started.
                None if root.is_none() => unavailable(),
                None => text(StatusCode::FORBIDDEN, access::UNSIGNED),
            },
            ("GET", "/scrub") => match self.ask_all(&NodeRequest::get(path), NODE_TIMEOUT).await {
                Ok(pages) => json(StatusCode::OK, &merge::scrub(&pages)),
                Err(response) => response,
            },
            ("POST", "/scrub/shallow" | "/scrub/deep") => self.start_scrub(path).await,
            ("GET", "/debug/flame" | "/debug/latency") => {
                self.profile(&request).await.unwrap_or_else(|error| error)
            }
            (_, "/top" | "/usage" | "/wait" | "/backup") => text(StatusCode::BAD_REQUEST, ONE_NODE_ONLY),
            _ => text(
                StatusCode::NOT_FOUND,
                "unknown route; available: /cluster/status, /debug/flame, /debug/latency, /drives, /health, /metrics, /scrub",
            ),
        }
    }

    /// Starts the scrub with this route on all nodes.
    async fn start_scrub(&self, path: &str) -> Response {
        let start = NodeRequest { method: Method::POST, ..NodeRequest::get(path) };
        match self.ask_all(&start, NODE_TIMEOUT).await {
            Ok(pages) => {
                let message = format!("started on {} nodes; `stria scrub` shows its progress", pages.len());
                text(StatusCode::ACCEPTED, &message)
            }
            Err(response) => response,
        }
    }

    /// Returns the signature of a request that its signer's policies allow, or else the refusal.
    /// Only the nodes know the users, so one of them decides.
    async fn delegated_signature(&self, request: &Request<()>, client: IpAddr) -> Result<Vec<u8>, Response> {
        let mut check = request.clone();
        check.headers_mut().insert(AUTHORIZE_ONLY_HEADER, HeaderValue::from_static("1"));
        let response = self.forward(&check, client, false).await;
        if response.status() != StatusCode::OK {
            return Err(response);
        }
        let signature = axum::body::to_bytes(response.into_body(), 1 << 10).await.ok();
        signature.filter(|bytes| !bytes.is_empty()).map(Vec::from).ok_or_else(unavailable)
    }

    /// Passes a request to one node, preferably one that can serve.
    async fn forward(&self, request: &Request<()>, client: IpAddr, is_local: bool) -> Response {
        let mut headers = request.headers().clone();
        let client = HeaderValue::try_from(client.to_string()).expect("an address is ASCII");
        if !is_local && !access::is_forwarded(&headers) {
            headers.insert("x-forwarded-for", client.clone());
        }
        headers.insert(CLIENT_HEADER, client);
        if let Some(tls) = request.extensions().get::<OverTls>() {
            headers.insert(CLIENT_TLS_HEADER, HeaderValue::from_static(tls.version));
        }
        // The node receives plain HTTP, and would reject the host name of a request over TLS.
        if !headers.contains_key(header::AUTHORIZATION) {
            headers.remove(header::HOST);
        }
        let forwarded =
            NodeRequest { method: request.method().clone(), target: target_of(request).into(), headers };
        let mut nodes = self.nodes();
        nodes.retain(|node| node.with_process(|process| process.responds()) == Some(true));
        nodes.sort_by_key(|node| !node.can_serve());
        for node in nodes {
            let Some(admin) = node.admin() else { continue };
            // A command cannot be repeated, so it must not go to a node that has just failed.
            if request.method() != Method::GET
                && !timeout(NODE_TIMEOUT, NodeRequest::get("/health").send(admin))
                    .await
                    .is_ok_and(|it| it.is_ok())
            {
                continue;
            }
            let hangs = async {
                while node.with_process(|process| process.responds()) == Some(true) {
                    sleep(Duration::from_millis(250)).await;
                }
            };
            let sent = tokio::select! {
                sent = timeout(FORWARD_TIMEOUT, forwarded.send(admin)) => sent.ok(),
                () = hangs => None,
            };
            match sent {
                Some(Ok(response)) => return response.into_response(),
                // Only a request that changes nothing, or that never arrived, may be repeated.
                _ if request.method() == Method::GET => {}
                Some(Err(error)) if error.kind() == std::io::ErrorKind::ConnectionRefused => {}
                _ => {
                    return text(
                        StatusCode::SERVICE_UNAVAILABLE,
                        "the node did not respond, so the outcome is unknown",
                    );
                }
            }
        }
        unavailable()
    }

    /// Sends a request to all nodes that respond, and returns the successful responses' bodies,
    /// those of serving nodes first. Returns an error response if there are none.
    async fn ask_all(&self, request: &NodeRequest, wait: Duration) -> Result<Vec<(u16, String)>, Response> {
        let mut requests = JoinSet::new();
        for node in
            self.nodes().iter().filter(|node| node.with_process(|process| process.responds()) == Some(true))
        {
            let (rank, admin, request) = ((!node.can_serve(), node.id()), node.admin(), request.clone());
            requests.spawn_local(async move {
                Some((rank, timeout(wait, request.send(admin?)).await.ok()?.ok()?))
            });
        }
        let mut responses: Vec<(_, NodeResponse)> = requests.join_all().await.into_iter().flatten().collect();
        responses.sort_by_key(|(rank, _)| *rank);
        let (good, bad): (Vec<_>, Vec<_>) = responses.into_iter().partition(|(_, it)| it.status.is_success());
        if good.is_empty() {
            return Err(bad
                .into_iter()
                .next()
                .map_or_else(unavailable, |(_, response)| response.into_response()));
        }
        Ok(good.into_iter().map(|((_, node), response)| (node, response.text())).collect())
    }

    /// `GET /health`. A failed drive does not fail the check, because the server still serves.
    fn health(&self) -> Response {
        let is_retired =
            |id| self.nodes().iter().any(|node| Some(node.id()) == id && node.state.borrow().is_removed);
        let drives = self.local_drives().into_iter().filter(|drive| !is_retired(drive.node));
        let (up, down): (Vec<_>, Vec<_>) = drives.partition(|drive| drive.state == DriveState::Up);
        let status_of =
            |node: &Rc<super::DriveNode>| node.with_process(|process| process.health["status"].clone());
        let unhealthy =
            self.nodes().iter().filter_map(status_of).find(|status| status.is_string() && status != "ok");
        let (code, status) = match () {
            () if self.is_stopping.get() => (StatusCode::SERVICE_UNAVAILABLE, "stopping"),
            () if !self.is_ready.get() => (StatusCode::SERVICE_UNAVAILABLE, "starting"),
            () if up.is_empty() => (StatusCode::SERVICE_UNAVAILABLE, "failing"),
            () if !down.is_empty() || unhealthy.is_some() => (StatusCode::OK, "degraded"),
            () => (StatusCode::OK, "ok"),
        };
        let body = json!({
            "status": status,
            "version": env!("CARGO_PKG_VERSION"),
            "pid": std::process::id(),
            "s3": local_endpoint(&self.config, self.config.listen),
            "uptime_seconds": self.started.elapsed().as_secs(),
            "drives_up": up.len(),
            "drives_down": down.into_iter().map(|drive| drive.path).collect::<Vec<_>>(),
            "sync": self.config.sync.to_string(),
        });
        json(code, &body)
    }

    async fn metrics(&self) -> Response {
        let mut request = NodeRequest::get("/metrics");
        if let Some(token) = &self.config.telemetry.metrics_token {
            let bearer = HeaderValue::try_from(format!("Bearer {}", token.0)).expect("the token is ASCII");
            request.headers.insert(header::AUTHORIZATION, bearer);
        }
        let pages = self.ask_all(&request, NODE_TIMEOUT).await.unwrap_or_default();
        let mut own = Exposition::default();
        let family = own.gauge("stria_drive_up", "1 if the node on this drive serves requests.");
        for drive in self.local_drives() {
            let (path, node) = (drive.path.unwrap_or_default(), drive.node.map(|node| node.to_string()));
            let labels: [(_, &dyn std::fmt::Display); 2] =
                [("path", &path.display()), ("drive_node", &node.unwrap_or_default())];
            family.add(&labels, drive.state == DriveState::Up);
        }
        ([(header::CONTENT_TYPE, CONTENT_TYPE)], own.into_text() + &merge::metrics(&pages)).into_response()
    }

    /// Records a profile on all nodes at once.
    async fn profile(&self, request: &Request<()>) -> Result<Response, Response> {
        let (path, wait) = (request.uri().path(), Duration::from_secs(PROFILE_SECONDS_MAX) + FORWARD_TIMEOUT);
        let format = parameter(request, "format");
        let format = format.as_deref().unwrap_or(if path == "/debug/flame" { "svg" } else { "text" });
        let target = match (format, request.uri().query()) {
            ("pprof" | "hlog", _) => return Err(text(StatusCode::BAD_REQUEST, ONE_NODE_ONLY)),
            ("svg", query) if path == "/debug/flame" => {
                format!("{path}?{}&format=folded", query.unwrap_or_default())
            }
            _ => target_of(request).to_owned(),
        };
        let pages = self.ask_all(&NodeRequest::get(&target), wait).await?.into_iter();
        Ok(match format {
            "json" => {
                let parse = |(node, page): (u16, String)| {
                    (node.to_string(), serde_json::from_str(&page).unwrap_or_default())
                };
                json(StatusCode::OK, &json!({ "nodes": Value::Object(pages.map(parse).collect()) }))
            }
            "text" => text(
                StatusCode::OK,
                &pages.map(|(node, page)| format!("node {node}\n{page}\n")).collect::<String>(),
            ),
            // Tools add up the counts of equal stacks.
            "folded" => text(StatusCode::OK, &pages.map(|(_, page)| page).collect::<String>()),
            _ => {
                let (folded, title): (String, _) =
                    (pages.map(|(_, page)| page).collect(), "CPU profile of Stria");
                let draw = move || stria_profiler::flame_graph(&folded, title, "all nodes of the server");
                match tokio::task::spawn_blocking(draw).await {
                    Ok(Ok(svg)) => ([(header::CONTENT_TYPE, "image/svg+xml")], svg).into_response(),
                    _ => text(StatusCode::INTERNAL_SERVER_ERROR, "cannot draw the flame graph"),
                }
            }
        })
    }

    /// `POST /drives/add|remove|replace?drives=DIR[=DEVICE],...&node=ID`
    async fn change_drives(self: &Rc<Self>, request: &Request<()>) -> Response {
        let drives = parameter(request, "drives").unwrap_or_default();
        let parse = |spec: &str| spec.parse::<DriveSpec>().ok().filter(|_| spec.starts_with('/'));
        let specs: Option<Vec<_>> = drives.split(',').filter(|spec| !spec.is_empty()).map(parse).collect();
        let (Some(specs), Ok(node)) = (specs, parameter(request, "node").map(|id| id.parse()).transpose())
        else {
            return text(
                StatusCode::BAD_REQUEST,
                "expected ?drives=DIR[=DEVICE],...&node=ID, with absolute paths",
            );
        };
        let (server, path) = (self.clone(), request.uri().path().to_owned());
        // A separate task finishes the change even if the client disconnects.
        let change = spawn_local(async move {
            match path.as_str() {
                "/drives/add" => server.add(specs).await,
                "/drives/remove" => server.remove(&specs, node).await,
                _ => server.replace(specs, node).await,
            }
        });
        match change.await.unwrap_or_else(|error| Err(DriveError::Io(error.into()))) {
            Ok(message) => text(StatusCode::ACCEPTED, &message),
            Err(error) => text(StatusCode::CONFLICT, &error.to_string()),
        }
    }
}
