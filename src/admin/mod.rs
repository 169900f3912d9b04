//! The admin port: `/health`, `/metrics`, `/scrub` and `/wait`. Runs on the control thread.
//!
//! Invariant: no request to this port changes stored data, and only root changes the cluster. Other machines need
//! root's signature for everything but health checks and `/metrics` ([`access`]). Only a request with the header `x-stria-admin` begins a
//! scrub pass or a backup, and a web page cannot send that header to another origin. A request whose `Host` may be the
//! name of a foreign web page is rejected (`is_ours`), because such a page could point its own name at this port.

pub mod access;
pub mod backup;
pub mod cluster;
mod core_queries;
pub mod locks;
pub mod signature;
pub mod startup;
pub mod volume_watch;

use std::{
    convert::Infallible,
    net::{Ipv4Addr, Ipv6Addr},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Instant,
};

use http_body_util::Full;
use hyper::{HeaderMap, Method, Request, Response, StatusCode, body::Bytes, service::service_fn};
use hyper_util::rt::TokioIo;
use stria_admin::ADMIN_HEADER;
use stria_base::Secret;
use stria_meta::Bucket;
use stria_node::{Pass, describe, hex};
use stria_peer::limiter::{ConnectionLimiter, EvictionExemption, WriteTimeoutStream};
use stria_store::Corruption;
use subtle::ConstantTimeEq;

pub use self::cluster::Answer;
use self::cluster::ClusterHandle;
use self::{access::RootAccess, core_queries::CoreQueries};
use crate::{
    admin::volume_watch::WatchedFile,
    context::cores::{BackupHoldStep, Cores, Flushed},
    handlers::receipt::Receipt,
    telemetry::{
        logs::Writers,
        metrics::{self, VolumeSpace},
        sample::sample,
    },
};

/// Facts about the process for the pages of the admin port.
#[derive(Clone)]
pub struct ServerInfo {
    /// When the process started.
    pub started: Instant,
    /// Host in the option `admin-listen`, as the operator wrote it; requests that name this host are answered.
    pub name: Option<String>,
    /// URL of the S3 port for clients on this machine.
    pub s3: String,
    /// Random id of this process; the receipts that the process gives begin with it.
    pub process_id: String,
    /// Number of data cores.
    pub cores: u16,
    /// What the option `sync` promises, in words for display.
    pub sync: String,
    /// Memory budget of the process, in bytes.
    pub memory_bytes: u64,
    /// Options of scrubbing: period of deep passes (every stored byte) and of light passes (only metadata), both in seconds;
    /// largest share of a drive's time, in percent; and N when one in N writes is read back (0: none).
    pub scrub: (u64, u64, u32, u64),
    /// Whether a signal told the server to stop.
    pub is_stopping: Arc<AtomicBool>,
    /// Whether the metadata database was removed or unmounted while the server runs.
    pub is_database_lost: Arc<AtomicBool>,
    /// Starts a verification of the metadata store.
    pub scrub_metadata: Arc<tokio::sync::Notify>,
    /// The token that a request for `/metrics` has to bring; `None` when it needs none.
    pub metrics_token: Option<Secret>,
    /// Verifies the signatures of requests from other machines.
    pub root: RootAccess,
    /// The files of the store.
    pub watched: Arc<Vec<WatchedFile>>,
    /// The logs of requests.
    pub logs: Writers,
    /// Who answers for the state of the cluster; `None` for a standalone server.
    pub cluster: Option<ClusterHandle>,
}

/// Paths of requests that begin, renew or end a scrub pass or a backup: they need the method POST and [`ADMIN_HEADER`].
const ORDERS: [&str; 5] = ["/scrub/light", "/scrub/deep", "/backup", "/backup/renew", "/backup/end"];
const PAGES: &str = "there are /cluster/status, /health, /metrics, /scrub and /wait\n";
const TEXT: &str = "text/plain; charset=utf-8";

/// Serves the admin port for ever.
pub async fn serve(listener: tokio::net::TcpListener, cores: Cores, about: ServerInfo) {
    let (mut slots, queries) = (ConnectionLimiter::default(), CoreQueries::new(cores));
    loop {
        let Ok((stream, peer)) = listener.accept().await else {
            // `accept` fails mostly when no file descriptor is free: the pause leaves the next free one to the S3 port.
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
            continue;
        };
        let (queries, about) = (queries.clone(), about.clone());
        let client = peer.ip().to_canonical();
        let is_near =
            client.is_loopback() || stream.local_addr().is_ok_and(|here| here.ip().to_canonical() == client);
        let seat = EvictionExemption::default();
        let from = cluster::Client { is_near, address: client, seat: seat.clone() };
        let served = tokio::spawn(async move {
            let service =
                service_fn(move |request| answer(request, queries.clone(), about.clone(), from.clone()));
            let connection = hyper::server::conn::http1::Builder::new()
                .header_read_timeout(std::time::Duration::from_secs(10))
                .timer(hyper_util::rt::TokioTimer::new())
                .serve_connection(TokioIo::new(WriteTimeoutStream::new(stream)), service);
            // An error only means that a client of the admin port broke off: nothing to report.
            let _ = connection.await;
        });
        slots.add(client, served.abort_handle(), seat);
    }
}

/// Handles a request.
async fn answer(
    request: Request<hyper::body::Incoming>,
    queries: CoreQueries,
    about: ServerInfo,
    mut from: cluster::Client,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let host = request.headers().get("host").map(|host| host.as_bytes());
    from.is_near &= !access::is_forwarded(request.headers());
    let signed = about.root.verify(&request);
    let (status, kind, body) = match (request.method(), request.uri().path()) {
        _ if !host.is_none_or(|host| is_ours(host, about.name.as_deref())) => {
            let text = "ask by address, as localhost, or by the name given in admin-listen\n";
            (StatusCode::MISDIRECTED_REQUEST, TEXT, text.to_owned())
        }
        (_, path) if !from.is_near && signed.is_none() && !access::is_public(path) => {
            (StatusCode::FORBIDDEN, TEXT, access::UNSIGNED.to_owned())
        }
        (&Method::POST, path) if ORDERS.contains(&path) && about.root.is_replay(signed.as_ref()).await => {
            (StatusCode::CONFLICT, TEXT, access::REPLAYED.to_owned())
        }
        (&Method::GET | &Method::HEAD, "/health") => health(&queries, &about).await,
        (_, "/metrics" | "/top" | "/usage")
            if signed.is_none() && !has_token(request.headers(), about.metrics_token.as_ref()) =>
        {
            let text = "send the header Authorization: Bearer with the token of the option metrics-token\n";
            (StatusCode::UNAUTHORIZED, TEXT, text.to_owned())
        }
        (&Method::GET | &Method::HEAD, "/metrics") => metrics_page(&queries, &about).await,
        // The names of keys are for operators, not for web pages.
        (&Method::GET, "/top") if request.headers().contains_key(ADMIN_HEADER) => {
            top_page(&queries, &about).await
        }
        (&Method::GET, "/usage") if request.headers().contains_key(ADMIN_HEADER) => usage(&queries).await,
        (&Method::GET | &Method::HEAD, "/scrub") => scrub_page(&queries, &about).await,
        (&Method::GET | &Method::HEAD, "/wait") => wait(&queries.cores, &about, request.uri().query()).await,
        (_, path) if path.starts_with(locks::PATH) => {
            locks::answer(&request, about.cluster.as_ref(), &queries.cores, from.address, &from.seat).await
        }
        (_, path) if path.starts_with(cluster::PATH) => {
            cluster::answer(&request, about.cluster.as_ref(), from, signed).await
        }
        (&Method::GET, "/top" | "/usage") => {
            (StatusCode::FORBIDDEN, TEXT, format!("send the header {ADMIN_HEADER}\n"))
        }
        (&Method::POST, path) if ORDERS.contains(&path) && !request.headers().contains_key(ADMIN_HEADER) => {
            (StatusCode::FORBIDDEN, TEXT, format!("send the header {ADMIN_HEADER}\n"))
        }
        (&Method::POST, "/scrub/light") => begin_scrub(&queries.cores, &about, Pass::Shallow).await,
        (&Method::POST, "/scrub/deep") => begin_scrub(&queries.cores, &about, Pass::Deep).await,
        (&Method::POST, "/backup") => backup::begin(&queries.cores).await,
        (&Method::POST, "/backup/renew") => {
            backup::update_hold(&queries.cores, BackupHoldStep::Renew, request.uri().query()).await
        }
        (&Method::POST, "/backup/end") => {
            backup::update_hold(&queries.cores, BackupHoldStep::End, request.uri().query()).await
        }
        (_, "/health" | "/metrics" | "/scrub" | "/top" | "/usage" | "/wait") => {
            (StatusCode::METHOD_NOT_ALLOWED, TEXT, "only GET and HEAD\n".to_owned())
        }
        (_, path) if ORDERS.contains(&path) => {
            (StatusCode::METHOD_NOT_ALLOWED, TEXT, "only POST\n".to_owned())
        }
        _ => (StatusCode::NOT_FOUND, TEXT, PAGES.to_owned()),
    };
    Ok(response(status, kind, body))
}

fn response(status: StatusCode, kind: &'static str, body: String) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from(body)));
    *response.status_mut() = status;
    if status == StatusCode::UNAUTHORIZED {
        let scheme = hyper::header::HeaderValue::from_static("Bearer");
        response.headers_mut().insert("www-authenticate", scheme);
    }
    response.headers_mut().insert("content-type", hyper::header::HeaderValue::from_static(kind));
    response
        .headers_mut()
        .insert("x-content-type-options", hyper::header::HeaderValue::from_static("nosniff"));
    response
}

/// Whether a request brings the wanted token, if one is wanted. How long this takes says nothing of the token but its length.
fn has_token(headers: &HeaderMap, wanted: Option<&Secret>) -> bool {
    let Some(Secret(wanted)) = wanted else { return true };
    let given = headers.get("authorization").map(|value| value.as_bytes().split_at_checked("Bearer ".len()));
    given.flatten().is_some_and(|(scheme, token)| {
        scheme.eq_ignore_ascii_case(b"Bearer ") && token.ct_eq(wanted.as_bytes()).into()
    })
}

/// Whether the value of a `Host` header cannot belong to a foreign web page: it is an address, a name without a dot
/// (`localhost`, or that of a container), or the `name` that the operator gave the admin port.
fn is_ours(host: &[u8], name: Option<&str>) -> bool {
    let Ok(host) = str::from_utf8(host) else { return false };
    if let Some((address, _)) = host.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        return address.parse::<Ipv6Addr>().is_ok();
    }
    let host = host.rsplit_once(':').map_or(host, |(host, _)| host);
    host.parse::<Ipv4Addr>().is_ok()
        || !host.contains('.')
        || name.is_some_and(|name| name.eq_ignore_ascii_case(host))
}

/// Handles `/wait`: waits until the write of the receipt in `query` is on stable media.
async fn wait(cores: &Cores, about: &ServerInfo, query: Option<&str>) -> (StatusCode, &'static str, String) {
    let token = query.and_then(|query| query.split('&').find_map(|part| part.strip_prefix("lsn=")));
    let is_ours = |receipt: &Receipt| receipt.frames.iter().all(|(core, _)| core.0 < about.cores);
    let Some(receipt) = token.and_then(Receipt::parse).filter(is_ours) else {
        let text = "give the x-stria-lsn of an answer: /wait?lsn=...\n";
        return (StatusCode::BAD_REQUEST, TEXT, text.to_owned());
    };
    if receipt.process_id != about.process_id {
        let text =
            "from before the last start: what was durable is there, read the object to know about the rest\n";
        return (StatusCode::GONE, TEXT, text.to_owned());
    }
    let (status, text) = match cores.flush_through(&receipt.frames).await {
        Flushed::Durable => (StatusCode::OK, "durable\n"),
        Flushed::Failed => (StatusCode::INTERNAL_SERVER_ERROR, "the log failed: nobody knows\n"),
        Flushed::NotYet => (StatusCode::SERVICE_UNAVAILABLE, "not yet: ask again\n"),
        Flushed::Never => (StatusCode::BAD_REQUEST, "no answer had this x-stria-lsn\n"),
    };
    (status, TEXT, text.to_owned())
}

/// Handles `/health` within twice the time limit of [`Cores::reports`], also when a core hangs. The status is 503 for
/// everything that a human must look at, and while the server starts.
async fn health(cores: &CoreQueries, about: &ServerInfo) -> (StatusCode, &'static str, String) {
    let reports = cores.reports().await;
    let answering: Vec<u16> = reports.iter().map(|report| report.core).collect();
    let silent: Vec<u16> = (0..about.cores).filter(|core| !answering.contains(core)).collect();
    let failed: Vec<u16> =
        reports.iter().filter(|report| report.store.failed).map(|report| report.core).collect();
    let absent: Vec<u16> =
        reports.iter().filter(|report| report.store.absent).map(|report| report.core).collect();
    let reading: Vec<u16> =
        reports.iter().filter(|report| report.store.is_starting).map(|report| report.core).collect();
    let repair: u64 = reports.iter().map(|report| report.store.needs_repair).sum();
    let full: Vec<u16> =
        reports.iter().filter(|report| report.store.full_volumes > 0).map(|report| report.core).collect();
    let is_database_lost = about.is_database_lost.load(Ordering::Relaxed);
    let is_whole = silent.is_empty() && failed.is_empty() && !is_database_lost;
    let is_stopping = about.is_stopping.load(Ordering::Relaxed);
    let (status, word) = match (is_whole, repair + absent.len() as u64) {
        // A server that stops says so even when something else is wrong too: load balancers take it out of service by
        // this response.
        _ if is_stopping => (StatusCode::SERVICE_UNAVAILABLE, "stopping"),
        _ if about.cluster.as_ref().is_some_and(ClusterHandle::is_partitioned) => {
            (StatusCode::SERVICE_UNAVAILABLE, "cut off")
        }
        _ if stria_peer::clock::is_wrong() => (StatusCode::SERVICE_UNAVAILABLE, "wrong clock"),
        // A core that still reads its index serves reads, but no writes yet, so the server does not count as healthy.
        (true, _) if !reading.is_empty() => (StatusCode::SERVICE_UNAVAILABLE, "starting"),
        (true, 0) if !full.is_empty() => (StatusCode::SERVICE_UNAVAILABLE, "full"),
        (true, 0) => (StatusCode::OK, "ok"),
        (true, _) => (StatusCode::SERVICE_UNAVAILABLE, "degraded"),
        (false, _) => (StatusCode::SERVICE_UNAVAILABLE, "failing"),
    };
    let body = serde_json::json!({
        "status": word,
        "version": env!("CARGO_PKG_VERSION"),
        "pid": std::process::id(),
        "s3": about.s3,
        "uptime_seconds": about.started.elapsed().as_secs(),
        "cores": about.cores,
        "cores_not_answering": silent,
        "cores_reading_their_index": reading,
        "cores_with_failed_log": failed,
        "cores_with_missing_volume": absent,
        "cores_without_room_for_new_data": full,
        "database_of_buckets_lost": is_database_lost,
        "placement_groups_needing_repair": repair,
        "sync": about.sync,
    });
    (status, "application/json", format!("{body}\n"))
}

async fn begin_scrub(cores: &Cores, about: &ServerInfo, pass: Pass) -> (StatusCode, &'static str, String) {
    about.scrub_metadata.notify_one();
    cores.scrub(pass).await;
    (StatusCode::ACCEPTED, TEXT, "begun; `stria scrub` says how far it is\n".to_owned())
}

/// Handles `/scrub`: how far scrubbing is, and what is known to be corrupt.
async fn scrub_page(cores: &CoreQueries, about: &ServerInfo) -> (StatusCode, &'static str, String) {
    let (period, light_period, share, readback) = about.scrub;
    let reports = cores.reports().await;
    let of_core = |report: &metrics::CoreReport| {
        let scrub = &report.store.scrub;
        serde_json::json!({
            "core": report.core,
            "bytes_verified": scrub.bytes,
            "bytes_of_pass": scrub.pass_bytes,
            "bytes_in_use": scrub.total_bytes,
            "position": scrub.position(report.pg_count),
            "deep_passes": scrub.deep_passes,
            "light_passes": scrub.shallow_passes,
            "deep_begun_ms": scrub.mark.deep_begun_ms,
            "deep_done_ms": scrub.mark.deep_done_ms,
            "light_done_ms": scrub.mark.shallow_done_ms,
            "writes_read_back": scrub.read_back,
            "damage_open": scrub.open,
            "read_only": report.store.needs_repair,
        })
    };
    let corruptions: Vec<_> = cores.corruptions().await.iter().map(damage_json).collect();
    let body = serde_json::json!({
        "period_seconds": period,
        "light_period_seconds": light_period,
        "share_percent": share,
        "readback_one_in": readback,
        "cores": reports.iter().map(of_core).collect::<Vec<_>>(),
        "damage": corruptions,
        "database_of_buckets_lost": about.is_database_lost.load(Ordering::Relaxed),
    });
    (StatusCode::OK, "application/json", format!("{body}\n"))
}

/// One damage as JSON.
fn damage_json(corruptions: &Corruption) -> serde_json::Value {
    serde_json::json!({
        "kind": corruptions.kind.name(),
        "volume": corruptions.volume.0,
        "offset": corruptions.offset,
        "pg": corruptions.pg.map(|pg| pg.0),
        "row": hex(&corruptions.key),
        "repaired": corruptions.is_repaired,
        "found_ms": corruptions.found_ms,
        "text": describe(corruptions),
    })
}

/// Handles `/top` with what `stria top` compares: a sample of everything that the cores count.
async fn top_page(cores: &CoreQueries, about: &ServerInfo) -> (StatusCode, &'static str, String) {
    let (reports, hot_keys) = (cores.reports().await, cores.cores.hot_keys().await);
    let sample = sample(about.started.elapsed().as_secs_f64(), &reports, hot_keys);
    let text = serde_json::to_string(&sample).expect("numbers and texts encode");
    (StatusCode::OK, "application/json", text)
}

/// Handles `/usage`: how full the volumes are, and what the buckets have.
async fn usage(cores: &CoreQueries) -> (StatusCode, &'static str, String) {
    let (reports, buckets) = (cores.reports().await, cores.buckets().await);
    let volume = |it: VolumeSpace| serde_json::json!({ "volume": it.volume, "bytes": it.bytes, "free_bytes": it.free_bytes });
    let bucket = |(bucket, (objects, bytes)): (&Bucket, (u64, u64))| {
        let quota = bucket.quota.unwrap_or_default();
        let quota = serde_json::json!({ "bytes": quota.bytes, "objects": quota.objects });
        serde_json::json!({ "name": bucket.name, "objects": objects, "bytes": bytes, "quota": quota })
    };
    let body = serde_json::json!({
        "volumes": metrics::volume_spaces(&reports).into_iter().map(volume).collect::<Vec<_>>(),
        "buckets": metrics::bucket_sums(&buckets).into_iter().map(bucket).collect::<Vec<_>>(),
    });
    (StatusCode::OK, "application/json", format!("{body}\n"))
}

async fn metrics_page(cores: &CoreQueries, about: &ServerInfo) -> (StatusCode, &'static str, String) {
    let reports = cores.reports().await;
    let mut page = metrics::prometheus(&reports);
    let file_systems: Vec<_> =
        about.watched.iter().filter_map(|file| Some((file.path(), file.space()?))).collect();
    metrics::node(&mut page, about.memory_bytes, &file_systems, &about.logs);
    if let Some(cluster) = &about.cluster {
        metrics::cluster(&mut page, &cluster::cluster_status(cluster));
    }
    // What buckets have is known only when every core answers, and has read its whole index.
    if reports.len() == usize::from(about.cores) && !reports.iter().any(|report| report.store.is_starting) {
        metrics::buckets(&mut page, &cores.buckets().await);
    }
    (StatusCode::OK, "text/plain; version=0.0.4", page)
}

#[cfg(test)]
mod tests {
    use super::is_ours;

    #[test]
    fn names_that_somebody_else_can_give_are_refused() {
        for host in
            ["127.0.0.1", "127.0.0.1:8080", "[::1]:8080", "[::1]", "localhost:8080", "stria", "Ops.Example:1"]
        {
            assert!(is_ours(host.as_bytes(), Some("ops.example")), "{host}");
        }
        for host in [
            "rebound.evil.example",
            "rebound.evil.example:8080",
            "127.0.0.1.evil.example",
            "[x.y]",
            "localhost.",
        ] {
            assert!(!is_ours(host.as_bytes(), Some("ops.example")), "{host}");
        }
    }
}
