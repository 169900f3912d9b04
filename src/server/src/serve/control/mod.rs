//! The control thread, which applies metadata changes, publishes snapshots to the cores, serves the
//! admin port and handles signals.
//!
//! A metadata change is durable before any core sees it. It is acknowledged only after every core
//! has seen it, so a client's next request observes it on any core. The thread runs tokio, never
//! waits for a drive, and talks to the data cores through bounded queues.

use std::{
    net::TcpListener as StdListener,
    rc::Rc,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use stria_config::{tls, tls::CertificateFiles};
use stria_datadir::drives::NODE_ID_STRIDE;
use stria_gateway::{
    context::{
        Shared,
        control::{ControlRequest, ServerStats},
        cores::Cores,
    },
    identity::oidc::Verifier,
    telemetry::process,
};
use stria_meta::Consensus;
use tokio::{
    sync::{Semaphore, mpsc},
    task::{JoinSet, LocalSet, spawn_local},
};

use self::{
    changes::MetadataWriter,
    signals::{StopRequests, StopSignals},
};
use crate::{
    admin::{cluster::ClusterHandle, locks::execute_for_core, volume_watch, volume_watch::WatchedFile},
    serve::supervisor_link::{NodeCommand, SupervisorLink},
};

mod changes;
pub(crate) mod signals;

/// Maximum number of metadata changes in flight. At this limit, the control thread stops reading
/// requests from the cores.
const CHANGES_MAX: usize = 64;

/// Ensures that only one blocking task from the data cores runs at a time.
static BLOCKING_TASK_LOCK: Semaphore = Semaphore::const_new(1);

/// A load balancer is assumed to be present if a health check arrived within this time.
const HEALTH_CHECK_INTERVAL_MAX: Duration = Duration::from_secs(15);
/// The time that a load balancer needs to see failing health checks and route around this node.
const LOAD_BALANCER_GRACE: Duration = Duration::from_secs(8);

/// A start-up or shutdown event that is reported to the operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerEvent {
    /// The server is serving requests and handling signals.
    Ready,
    /// The first stop signal arrived. The server is waiting for this many in-flight requests.
    Stopping(u64),
    /// A second stop signal arrived. In-flight requests are being aborted.
    StoppingNow,
}

/// The resources that the control thread takes over.
pub struct Control<C> {
    /// Orders and commits metadata changes.
    pub consensus: C,
    /// The data cores.
    pub cores: Cores,
    /// Receives the requests that data cores send.
    pub requests: mpsc::Receiver<ControlRequest>,
    /// The S3 port's certificate files, which are reloaded when they change; `None` for plain HTTP.
    pub certificate: Option<CertificateFiles>,
    /// The bound admin port.
    pub admin: StdListener,
    /// The server-wide state that the admin port reports in addition to the cores' counters.
    pub about: crate::admin::ServerInfo,
    /// The volume files and devices that are watched for removal.
    pub watched: Arc<Vec<WatchedFile>>,
    /// The state shared by all cores.
    pub shared: Arc<Shared>,
    /// The channel to the drive supervisor, if one has started this process.
    pub supervisor: Option<Rc<SupervisorLink>>,
}

impl<C: Consensus + 'static> Control<C> {
    /// Serves the cores' requests until all cores have exited. The first stop signal begins a
    /// graceful shutdown, and a second one aborts in-flight requests.
    ///
    /// Calls `notify` for each [`ServerEvent`]. `Ready` is reported only after the signal handlers
    /// are installed, because a ready server may be stopped at once.
    ///
    /// # Errors
    /// If tokio cannot start or the admin port cannot be served.
    pub fn run(self, notify: &mut dyn FnMut(ServerEvent)) -> std::io::Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(LocalSet::new().run_until(self.serve(notify)))
    }

    async fn serve(mut self, notify: &mut dyn FnMut(ServerEvent)) -> std::io::Result<()> {
        let supervisor = self.supervisor.as_ref().map(|link| link.commands()).transpose()?;
        let mut stops = StopRequests { signals: StopSignals::install(self.about.logs.clone())?, supervisor };
        self.admin.set_nonblocking(true)?;
        let listener = tokio::net::TcpListener::from_std(self.admin)?;
        let (is_lost, is_stopping) = (self.about.is_database_lost.clone(), self.shared.is_stopping.clone());
        let cluster = self.about.cluster.clone();
        if let Some(cluster) = &cluster {
            cluster.cores.get_or_init(|| self.cores.clone());
        }
        let changes = MetadataWriter::start(self.consensus, self.cores.clone(), self.shared.lease.clone());
        spawn_local(changes.clone().scrub_periodically(self.about.scrub_metadata.clone(), is_lost.clone()));
        // A node that reports itself ready should not fail its first health check.
        self.shared.lease.wait(tokio::time::sleep).await;
        tokio::spawn(crate::admin::serve(listener, self.cores.clone(), self.about));
        if let Some(files) = self.certificate {
            tokio::spawn(reload_certificate(files, self.cores.clone()));
        }
        tokio::spawn(volume_watch::run(self.watched, self.cores.clone(), is_lost.clone()));
        let (verifier, mut in_flight, mut shutdown) = (Verifier::default(), JoinSet::new(), JoinSet::new());
        notify(ServerEvent::Ready);
        loop {
            tokio::select! {
                request = self.requests.recv(), if in_flight.len() < CHANGES_MAX => match request {
                    // The metadata store is lost, so a change would not survive a restart. Dropping
                    // the request yields a 503.
                    Some(ControlRequest::Change { .. }) if is_lost.load(Ordering::Relaxed) => {}
                    Some(request) => dispatch(&changes, &mut in_flight, &verifier, cluster.as_ref(), request)?,
                    // All cores have exited.
                    None => {
                        changes.release_lease().await;
                        return Ok(());
                    }
                },
                Some(_) = in_flight.join_next() => {}
                Some(Ok(count)) = shutdown.join_next() => notify(ServerEvent::Stopping(count)),
                command = stops.recv() => match (command, is_stopping.swap(true, Ordering::Relaxed)) {
                    (NodeCommand::Exit, _) => self.shared.is_needed_by_siblings.store(false, Ordering::Relaxed),
                    (NodeCommand::Stop, false) => {
                        let (shared, link) = (self.shared.clone(), self.supervisor.clone());
                        shutdown.spawn_local(shut_down(changes.clone(), shared, cluster.clone(), link));
                    }
                    (NodeCommand::Stop, true) => {
                        notify(ServerEvent::StoppingNow);
                        shutdown.abort_all();
                        self.cores.stop().await;
                        self.cores.stop_now().await;
                    }
                },
            }
        }
    }
}

/// Hands this node's primaries to other servers, if there are any, and then stops the cores.
/// Returns the number of requests in flight.
async fn shut_down<C: Consensus + 'static>(
    changes: Rc<MetadataWriter<C>>,
    shared: Arc<Shared>,
    cluster: Option<ClusterHandle>,
    supervisor: Option<Rc<SupervisorLink>>,
) -> u64 {
    shared.is_needed_by_siblings.store(supervisor.is_some(), Ordering::Relaxed);
    let has_other_servers = cluster.is_some_and(|cluster| {
        let is_sibling = |id: u16| id % NODE_ID_STRIDE == cluster.node.0 % NODE_ID_STRIDE;
        supervisor.is_none()
            || cluster.state().cluster.nodes.iter().any(|(id, node)| node.is_up && !is_sibling(id.0))
    });
    if has_other_servers {
        let until = Instant::now() + shutdown_grace(&shared);
        changes.step_down().await;
        tokio::time::sleep_until(until.into()).await;
        // This node may have become the primary of a PG again meanwhile.
        changes.step_down().await;
    }
    let in_flight = changes.cores().stop().await;
    if let Some(link) = supervisor {
        link.report_drained(&shared).await;
    }
    in_flight
}

/// Returns how long a cluster node keeps accepting requests after the stop signal. Health checks
/// fail during this time, so that a load balancer can route around the node. Zero without a load
/// balancer.
fn shutdown_grace(shared: &Shared) -> Duration {
    let checked_at = Duration::from_millis(shared.last_health_check_ms.load(Ordering::Relaxed));
    let now = Duration::from_millis(stria_peer::clock::now_ms());
    if now < checked_at + HEALTH_CHECK_INTERVAL_MAX { LOAD_BALANCER_GRACE } else { Duration::ZERO }
}

/// Reloads the TLS certificate on all cores whenever its files change.
async fn reload_certificate(mut files: CertificateFiles, cores: Cores) {
    loop {
        tokio::time::sleep(tls::LOOK_INTERVAL).await;
        match files.reload() {
            None => {}
            Some(Ok(settings)) => {
                cores.renew_tls(&settings).await;
                tracing::info!("reloaded the TLS certificate of the S3 port");
            }
            Some(Err(error)) => {
                tracing::error!(%error, "cannot reload the TLS certificate; keeping the previous one")
            }
        }
    }
}

/// Starts handling a request from a core. Fails if the core reports a fatal error.
fn dispatch<C: Consensus + 'static>(
    changes: &Rc<MetadataWriter<C>>,
    in_flight: &mut JoinSet<()>,
    verifier: &Verifier,
    cluster: Option<&ClusterHandle>,
    request: ControlRequest,
) -> std::io::Result<()> {
    match request {
        ControlRequest::GiveUp(why) => return Err(std::io::Error::other(why)),
        ControlRequest::Change { command, reply } => {
            let changes = changes.clone();
            in_flight.spawn_local(async move {
                let _ = reply.send(changes.commit(command).await);
            });
        }
        ControlRequest::Propagate(reply) => {
            let changes = changes.clone();
            in_flight.spawn_local(async move {
                changes.propagate().await;
                let _ = reply.send(Ok(()));
            });
        }
        ControlRequest::Progress(pgs) => {
            let changes = changes.clone();
            in_flight.spawn_local(async move { changes.apply_pg_reports(pgs).await });
        }
        ControlRequest::Verify { provider, reachable, token, reply } => {
            let verifier = verifier.clone();
            tokio::spawn(async move {
                let _ = reply.send(Ok(verifier.verify(&provider, reachable, &token).await));
            });
        }
        ControlRequest::RunBlocking(work) => {
            tokio::spawn(async {
                let _permit = BLOCKING_TASK_LOCK.acquire().await;
                // If the task panics, the requester sees its reply channel close.
                let _ = tokio::task::spawn_blocking(work).await;
            });
        }
        ControlRequest::SelectWorker(request) => drop(tokio::spawn(request.supervise())),
        ControlRequest::Lock { request, reply } => {
            let cluster = cluster.cloned();
            tokio::spawn(async move { drop(reply.send(execute_for_core(&request, cluster.as_ref()).await)) });
        }
        ControlRequest::ServerStats(reply) => {
            let cores = changes.cores().clone();
            tokio::spawn(async move {
                let (reports, buckets) = (cores.reports().await, cores.buckets().await);
                let uptime_s = process::uptime_s().unwrap_or_default();
                let _ = reply.send(Ok(ServerStats { cores: reports, buckets, uptime_s }));
            });
        }
    }
    Ok(())
}
