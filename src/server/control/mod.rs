//! The control thread: changes of buckets and accounts, snapshots to the cores, the admin port, signals.
//!
//! Invariant: a change of buckets is durable before any core sees it, and answered only when every core
//! has seen it, so that a client's next request finds it on whichever core it lands. Runs on its own
//! thread with tokio, which never waits for a drive; talks to data cores through bounded queues.

use std::{
    net::TcpListener as StdListener,
    rc::Rc,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use stria_meta::Consensus;
use tokio::{
    sync::{Semaphore, mpsc},
    task::{JoinSet, LocalSet, spawn_local},
};

use self::changes::Changes;
use crate::{
    admin::{
        cluster::ClusterHandle,
        locks::execute_for_core,
        volume_watch::{self, Watched},
    },
    config::tls::{self, CertificateFiles},
    context::{
        Shared,
        control::{ControlRequest, Figures},
        cores::Cores,
    },
    identity::oidc::Verifier,
    telemetry::{logs, process},
};

mod changes;

/// Largest number of changes that are under way. While there are so many, the control thread takes no further requests.
const CHANGES_MAX: usize = 64;

/// Whose turn it is to run aside.
static ASIDE: Semaphore = Semaphore::const_new(1);

/// Longest pause between two health checks of a load balancer. When the last one is older, nobody asks any more.
const HEALTH_CHECK_PAUSE_MAX: Duration = Duration::from_secs(15);
/// Time in which a load balancer makes some health checks, and turns to other nodes when they fail.
const NOTICE: Duration = Duration::from_secs(8);

/// An event of which the operator is told while the server starts or stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    /// The server answers requests, and a signal can stop it.
    Ready,
    /// The first signal came, and the server waits for requests under way; this is their number.
    Stopping(u64),
    /// A second signal came: requests under way are cut off.
    StoppingNow,
}

/// Everything that the control thread needs to run.
pub struct Control<C> {
    /// Decides on changes of buckets and accounts.
    pub consensus: C,
    /// The data cores.
    pub cores: Cores,
    /// Receives the requests that data cores send.
    pub requests: mpsc::Receiver<ControlRequest>,
    /// Files of the S3 port's certificate, read again when they change; `None` for plain HTTP.
    pub certificate: Option<CertificateFiles>,
    /// The listener of the admin port, bound already.
    pub admin: StdListener,
    /// What `/health` and `/metrics` say beside the cores' counters.
    pub about: crate::admin::About,
    /// Files and devices that must stay in place while the server runs.
    pub watched: Arc<Vec<Watched>>,
    /// What all cores share.
    pub shared: Arc<Shared>,
}

impl<C: Consensus + 'static> Control<C> {
    /// Serves the requests of the cores until all cores have ended; a signal to the process tells them to end, another one to
    /// end at once. Calls `tell` for each [`Moment`]; `Ready` comes once signals are handled, because a server that reports
    /// itself ready may be stopped at once.
    ///
    /// # Errors
    /// When tokio cannot start or the admin port cannot be served.
    pub fn run(self, tell: &mut dyn FnMut(Moment)) -> std::io::Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(LocalSet::new().run_until(self.serve(tell)))
    }

    async fn serve(mut self, tell: &mut dyn FnMut(Moment)) -> std::io::Result<()> {
        use tokio::signal::unix::{SignalKind, signal};
        let (mut terminate, mut interrupt) =
            (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
        let mut hangup = signal(SignalKind::hangup())?;
        let (ends_with_terminal, logs) =
            (!ignores_hangup() && process::has_terminal(), self.about.logs.clone());
        self.admin.set_nonblocking(true)?;
        let listener = tokio::net::TcpListener::from_std(self.admin)?;
        let (is_lost, is_stopping) = (self.about.is_database_lost.clone(), self.shared.is_stopping.clone());
        let cluster = self.about.cluster.clone();
        let is_in_cluster = cluster.is_some();
        let changes = Changes::start(self.consensus, self.cores.clone(), self.shared.lease.clone());
        spawn_local(changes.clone().keep_scrubbing(self.about.scrub_metadata.clone(), is_lost.clone()));
        // A node that reports itself ready should not fail its first health check.
        self.shared.lease.wait(tokio::time::sleep).await;
        tokio::spawn(crate::admin::serve(listener, self.cores.clone(), self.about));
        if let Some(files) = self.certificate {
            tokio::spawn(renew(files, self.cores.clone()));
        }
        tokio::spawn(volume_watch::run(self.watched, self.cores.clone(), is_lost.clone()));
        let (verifier, mut under_way, mut ending) = (Verifier::default(), JoinSet::new(), JoinSet::new());
        tell(Moment::Ready);
        loop {
            let signal = async {
                // SIGHUP says that the terminal is gone, or else that an operator has moved the logs away.
                let closed = async {
                    while hangup.recv().await.is_some() && (!ends_with_terminal || process::has_terminal()) {
                        logs.all().for_each(logs::Writer::reopen);
                    }
                };
                tokio::select! { _ = terminate.recv() => {}, _ = interrupt.recv() => {}, _ = closed => {} }
            };
            tokio::select! {
                request = self.requests.recv(), if under_way.len() < CHANGES_MAX => match request {
                    // The database of buckets is lost: a request to change it is dropped, and so answered with 503, because the
                    // change would be gone after a restart.
                    Some(ControlRequest::Change { .. }) if is_lost.load(Ordering::Relaxed) => {}
                    Some(request) => answer(&changes, &mut under_way, &verifier, cluster.as_ref(), request)?,
                    // Every core has ended.
                    None => {
                        changes.release_lease().await;
                        return Ok(());
                    }
                },
                Some(_) = under_way.join_next() => {}
                Some(Ok(count)) = ending.join_next() => tell(Moment::Stopping(count)),
                () = signal => match is_stopping.swap(true, Ordering::Relaxed) {
                    false => {
                        let (changes, shared) = (changes.clone(), self.shared.clone());
                        ending.spawn_local(async move {
                            let until = Instant::now() + notice(&shared, is_in_cluster);
                            changes.step_down().await;
                            tokio::time::sleep_until(until.into()).await;
                            // This node may have become the primary of a PG again meanwhile.
                            changes.step_down().await;
                            changes.cores().stop().await
                        });
                    }
                    true => {
                        tell(Moment::StoppingNow);
                        ending.abort_all();
                        self.cores.stop().await;
                        self.cores.stop_now().await;
                    }
                },
            }
        }
    }
}

/// How long this server still takes requests after the signal to stop. Its health checks fail from the signal on, and a load balancer needs this time to
/// turn to other nodes; zero without a load balancer, or outside a cluster.
fn notice(shared: &Shared, is_in_cluster: bool) -> Duration {
    let asked_at = Duration::from_millis(shared.health_asked_ms.load(Ordering::Relaxed));
    let now = Duration::from_millis(stria_peer::clock::now_ms());
    if is_in_cluster && now < asked_at + HEALTH_CHECK_PAUSE_MAX { NOTICE } else { Duration::ZERO }
}

/// Whether the process was started with SIGHUP ignored, as `nohup` does: it outlives its terminal then.
fn ignores_hangup() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    // SIGHUP is signal 1, the lowest bit.
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).is_some_and(|mask| mask & 1 == 1)
}

/// Gives the cores a new certificate whenever its files change.
async fn renew(mut files: CertificateFiles, cores: Cores) {
    loop {
        tokio::time::sleep(tls::LOOK_INTERVAL).await;
        match files.reload() {
            None => {}
            Some(Ok(settings)) => {
                cores.renew_tls(&settings).await;
                tracing::info!("the certificate of the S3 port was renewed");
            }
            Some(Err(error)) => tracing::error!("{error}; the certificate from before stays in use"),
        }
    }
}

/// Begins to answer a request of a core. Fails when the request says that the server cannot go on.
fn answer<C: Consensus + 'static>(
    changes: &Rc<Changes<C>>,
    under_way: &mut JoinSet<()>,
    verifier: &Verifier,
    cluster: Option<&ClusterHandle>,
    request: ControlRequest,
) -> std::io::Result<()> {
    match request {
        ControlRequest::GiveUp(why) => return Err(std::io::Error::other(why)),
        ControlRequest::Change { command, reply } => {
            let changes = changes.clone();
            under_way.spawn_local(async move {
                let _ = reply.send(changes.make(command).await);
            });
        }
        ControlRequest::Propagate(reply) => {
            let changes = changes.clone();
            under_way.spawn_local(async move {
                changes.propagate().await;
                let _ = reply.send(Ok(()));
            });
        }
        ControlRequest::Progress(pgs) => {
            let changes = changes.clone();
            under_way.spawn_local(async move { changes.sync_migration_phase(pgs).await });
        }
        ControlRequest::Verify { provider, reachable, token, reply } => {
            let verifier = verifier.clone();
            tokio::spawn(async move {
                let _ = reply.send(Ok(verifier.verify(&provider, reachable, &token).await));
            });
        }
        ControlRequest::Aside(work) => {
            tokio::spawn(async {
                let _turn = ASIDE.acquire().await;
                // Who asked for the work notices when it ends without a result.
                let _ = tokio::task::spawn_blocking(work).await;
            });
        }
        ControlRequest::Lock { request, reply } => {
            let cluster = cluster.cloned();
            tokio::spawn(async move { drop(reply.send(execute_for_core(&request, cluster.as_ref()).await)) });
        }
        ControlRequest::Figures(reply) => {
            let cores = changes.cores().clone();
            tokio::spawn(async move {
                let (reports, buckets) = (cores.reports().await, cores.buckets().await);
                let uptime_s = process::uptime_s().unwrap_or_default();
                let _ = reply.send(Ok(Figures { cores: reports, buckets, uptime_s }));
            });
        }
    }
    Ok(())
}
