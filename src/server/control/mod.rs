//! The control thread: changes of buckets and accounts, snapshots to the cores, the admin port, signals.
//!
//! Invariant: a change of buckets is durable before any core sees it, and answered only when every core
//! has seen it, so that a client's next request finds it on whichever core it lands. Runs on its own
//! thread with tokio, which never waits for a drive; talks to data cores through bounded queues.

use std::{
    net::TcpListener as StdListener,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::{Duration, Instant},
};

use rustls::ServerConfig;
use stria_accounts::Provider;
use stria_base::{CoreId, PgId, VolumeId};
use stria_iam_api::Claims;
use stria_meta::{Command, Consensus, ControlError, Snapshot};
use stria_node::Pass;
use stria_placement::PgReport;
use stria_runtime::{Inbox, InboxFull};
use tokio::{
    sync::{Semaphore, mpsc, oneshot},
    task::{JoinSet, LocalSet, spawn_local},
};

use stria_store::{BackupHoldError, Corruption, VolumeImage};

use self::changes::Changes;
pub use self::locks::LockAuthorization;
use crate::{
    admin::locks::{LockRequest, execute_for_core},
    config::tls::{self, CertificateFiles},
    context::Shared,
    identity::oidc::{Reachable, TokenFault, Verifier},
    server::{
        cluster::status::Status,
        volume_watch::{self, Watched},
    },
    telemetry::{
        hot_keys::HotKey,
        logs,
        metrics::{BucketsReport, CoreReport},
        process,
    },
};

mod changes;
mod lease;
mod locks;

pub use lease::MetadataLease;

/// Largest number of requests of data cores that wait for the control thread.
pub const CONTROL_QUEUE: usize = 1024;
/// Largest number of changes that are under way. While there are so many, the control thread takes no further requests.
const CHANGES_MAX: usize = 64;

/// What a data core may ask of the control thread.
pub enum ControlRequest {
    /// Ends the process, because a core cannot go on; the text says why.
    GiveUp(String),
    /// Changes a bucket or an account.
    Change {
        /// The change.
        command: Command,
        /// Receives the new state as soon as every core knows it, or the error.
        reply: oneshot::Sender<Result<Arc<Snapshot>, ControlError>>,
    },
    /// Responds once all nodes have the current state; see [`Consensus::propagate`].
    Propagate(oneshot::Sender<Result<(), ControlError>>),
    /// Tells the cluster how far these PGs have come in these epochs.
    Progress(Vec<(PgId, u32, PgReport)>),
    /// Verifies the token of a provider of identities.
    Verify {
        /// The provider that has to have signed the token.
        provider: Arc<Provider>,
        /// The addresses from which the provider's keys may be fetched.
        reachable: Reachable,
        /// The token.
        token: String,
        /// Receives what the token claims, or what is wrong with it.
        reply: oneshot::Sender<Result<Result<Claims, TokenFault>, ControlError>>,
    },
    /// Does something that takes long, away from the data cores. One such work runs at a time.
    Aside(Box<dyn FnOnce() + Send>),
    /// Executes an authorized request of the lock API.
    Lock {
        /// The request.
        request: LockRequest,
        /// Receives the response.
        reply: oneshot::Sender<crate::admin::Answer>,
    },
    /// Asks for the figures of all cores.
    Figures(oneshot::Sender<Result<Figures, ControlError>>),
}

/// Figures of the whole server.
pub struct Figures {
    /// Counters of every core that answers.
    pub cores: Vec<CoreReport>,
    /// What the buckets have on every core that answers.
    pub buckets: Vec<BucketsReport>,
    /// Seconds since the process started.
    pub uptime_s: u64,
}

/// Whose turn it is to run aside.
static ASIDE: Semaphore = Semaphore::const_new(1);

/// Sends the requests of data cores to the control thread.
pub type ControlSender = mpsc::Sender<ControlRequest>;

/// What the control thread tells a data core.
pub enum CoreMessage {
    /// Buckets changed: the core takes the new snapshot and confirms that.
    Snapshot(Arc<Snapshot>, oneshot::Sender<()>),
    /// Asks for a copy of the core's counters.
    Report(oneshot::Sender<CoreReport>, Asked),
    /// Gives the core new TLS settings for connections to come.
    Tls(Arc<ServerConfig>),
    /// Tells the core to begin a scrub pass.
    Scrub(Pass),
    /// Asks which keys are asked for most on the core, and makes it count them for the next seconds.
    HotKeys(oneshot::Sender<Vec<HotKey>>, Asked),
    /// Asks what each bucket has on the core.
    Buckets(oneshot::Sender<BucketsReport>, Asked),
    /// Asks for a copy of what the core knows to be damaged.
    Corruption(oneshot::Sender<Vec<Corruption>>, Asked),
    /// Asks the core to flush its log up to the frame with this number, that frame included, and to say how this ended.
    FlushThrough(u64, oneshot::Sender<Flushed>, Asked),
    /// Asks the core to begin, renew or end the quarantine for the backup with this number.
    Quarantine(QuarantineStep, u64, oneshot::Sender<Result<(), BackupHoldError>>),
    /// Asks what a backup has to copy of each of the core's volumes (its image).
    Images(oneshot::Sender<Vec<VolumeImage>>),
    /// Asks the core to authorize a lock request that arrived on the admin port.
    AuthorizeLock(Box<LockAuthorization>),
    /// Tells the core that a volume is lost: what is written to the volume now would be gone after a restart.
    Lost(VolumeId),
    /// Tells the core to finish what is in flight, make it durable, and end.
    Stop,
    /// Tells the core that is stopping to cut off what is still in flight.
    StopNow,
}

/// What a backup asks of the cores while it copies their volumes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuarantineStep {
    /// The quarantine begins: from now on the cores do not reuse space that comes free.
    Begin,
    /// The quarantine goes on. Without this step it would end by itself after some seconds.
    Renew,
    /// The quarantine ends: the cores may reuse the space.
    End,
}

/// How the wait for the write of a receipt ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flushed {
    /// The write is on stable media, on all its cores.
    Durable,
    /// A log failed, or its core has ended: it is unknown whether the write is durable.
    Failed,
    /// The write is not durable yet, or too many receipts wait already.
    NotYet,
    /// The receipt names a log frame that was never written: no answer had such a receipt.
    Never,
}

/// How long a core may take to answer with its counters before it counts as hung.
const REPORT_WAIT: Duration = Duration::from_secs(2);
/// Longest wait until the write of a receipt is durable.
const FLUSH_WAIT: Duration = Duration::from_secs(30);
/// Largest number of questions that a core may have unanswered: monitoring must not fill the inbox of a core that hangs.
const REPORTS_ASKED_MAX: u32 = 8;
/// Largest number of receipts that may wait for a core at once. They are counted apart from other questions, because otherwise
/// many waiting clients would make the core seem hung.
const FLUSHING_MAX: u32 = 64;
/// Pause between two attempts to reach a core whose inbox is full.
const INBOX_RETRY: Duration = Duration::from_millis(1);
/// Longest pause between two health checks of a load balancer. When the last one is older, nobody asks any more.
const HEALTH_CHECK_PAUSE_MAX: Duration = Duration::from_secs(15);
/// Time in which a load balancer makes some health checks, and turns to other nodes when they fail.
const NOTICE: Duration = Duration::from_secs(8);

/// Counts one question to a core as unanswered for as long as this value lives.
pub struct Asked(Arc<AtomicU32>);

impl Asked {
    fn one_more(count: &Arc<AtomicU32>, most: u32) -> Option<Self> {
        let asked = Self(count.clone());
        (count.fetch_add(1, Ordering::Relaxed) < most).then_some(asked)
    }
}

impl Drop for Asked {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// How the control thread reaches one core, and how many questions the core has unanswered.
#[derive(Clone)]
struct Reach {
    inbox: Inbox<CoreMessage>,
    asked: Arc<AtomicU32>,
    flushing: Arc<AtomicU32>,
}

impl Reach {
    /// Sends a message to the core; waits for room in the core's inbox without blocking the control thread.
    async fn send(&self, mut message: CoreMessage) {
        while let Err(InboxFull(back)) = self.inbox.try_send(message) {
            message = back;
            tokio::time::sleep(INBOX_RETRY).await;
        }
    }

    /// Asks the core a question; `None` when too many questions wait already.
    fn ask<T>(
        &self,
        question: impl FnOnce(oneshot::Sender<T>, Asked) -> CoreMessage,
    ) -> Option<oneshot::Receiver<T>> {
        let (sender, receiver) = oneshot::channel();
        let asked = Asked::one_more(&self.asked, REPORTS_ASKED_MAX)?;
        self.inbox.try_send(question(sender, asked)).is_ok().then_some(receiver)
    }

    /// Asks the core to make its log durable through `frame`; `None` when too many such questions wait already.
    fn flush_through(&self, frame: u64) -> Option<oneshot::Receiver<Flushed>> {
        let (sender, receiver) = oneshot::channel();
        let asked = Asked::one_more(&self.flushing, FLUSHING_MAX)?;
        self.inbox.try_send(CoreMessage::FlushThrough(frame, sender, asked)).is_ok().then_some(receiver)
    }
}

/// All cores, as the control thread reaches them.
#[derive(Clone)]
pub struct Cores(Vec<Reach>);

impl Cores {
    /// Reaches the cores through their inboxes, which are in the order of the cores' ids.
    #[must_use]
    pub fn new(inboxes: Vec<Inbox<CoreMessage>>) -> Self {
        let reach = |inbox| Reach { inbox, asked: Arc::default(), flushing: Arc::default() };
        Self(inboxes.into_iter().map(reach).collect())
    }

    /// Publishes a snapshot and waits until every core has it.
    pub async fn publish(&self, snapshot: &Arc<Snapshot>) {
        let mut taken = Vec::new();
        for core in &self.0 {
            let (sender, receiver) = oneshot::channel();
            core.send(CoreMessage::Snapshot(snapshot.clone(), sender)).await;
            taken.push(receiver);
        }
        for receiver in taken {
            // The wait fails only for a core that has ended, and such a core answers no more requests from its old snapshot.
            let _ = receiver.await;
        }
    }

    /// The counters of every core; a core that has ended, or does not answer within two seconds, is left out.
    pub async fn reports(&self) -> Vec<CoreReport> {
        self.ask_all(CoreMessage::Report).await
    }

    /// The keys that are asked for most on every core that answers. The cores count them for the next seconds only.
    pub async fn hot_keys(&self) -> Vec<HotKey> {
        self.ask_all(CoreMessage::HotKeys).await.into_iter().flatten().collect()
    }

    /// What the buckets have on every core that answers.
    pub async fn buckets(&self) -> Vec<BucketsReport> {
        self.ask_all(CoreMessage::Buckets).await
    }

    /// What every core that answers knows to be damaged.
    pub async fn damage(&self) -> Vec<Corruption> {
        self.ask_all(CoreMessage::Corruption).await.into_iter().flatten().collect()
    }

    async fn ask_all<T>(&self, question: fn(oneshot::Sender<T>, Asked) -> CoreMessage) -> Vec<T> {
        let deadline = tokio::time::Instant::now() + REPORT_WAIT;
        let asked: Vec<_> = self.0.iter().filter_map(|core| core.ask(question)).collect();
        let mut answers = Vec::new();
        for receiver in asked {
            if let Ok(Ok(answer)) = tokio::time::timeout_at(deadline, receiver).await {
                answers.push(answer);
            }
        }
        answers
    }

    /// Waits until the log of each core in `frames` is on stable media, up to the frame whose number stands beside the core.
    pub async fn flush_through(&self, frames: &[(CoreId, u64)]) -> Flushed {
        let deadline = tokio::time::Instant::now() + FLUSH_WAIT;
        let mut asked = Vec::new();
        for (core, frame) in frames {
            let Some(core) = self.0.get(usize::from(core.0)) else { return Flushed::Failed };
            let Some(answer) = core.flush_through(*frame) else { return Flushed::NotYet };
            asked.push(answer);
        }
        for answer in asked {
            match tokio::time::timeout_at(deadline, answer).await {
                Ok(Ok(Flushed::Durable)) => {}
                Ok(Ok(other)) => return other,
                Ok(Err(_)) => return Flushed::Failed,
                Err(_) => return Flushed::NotYet,
            }
        }
        Flushed::Durable
    }

    /// Tells every core to begin a scrub pass.
    pub async fn scrub(&self, pass: Pass) {
        for core in &self.0 {
            core.send(CoreMessage::Scrub(pass)).await;
        }
    }

    /// Takes a step of the quarantine for the backup `id` on every core.
    ///
    /// # Errors
    /// The error of the first core that has no quarantine.
    pub async fn quarantine(&self, step: QuarantineStep, id: u64) -> Result<(), BackupHoldError> {
        let mut asked = Vec::new();
        for core in &self.0 {
            let (sender, receiver) = oneshot::channel();
            core.send(CoreMessage::Quarantine(step, id, sender)).await;
            asked.push(receiver);
        }
        let mut all = Ok(());
        for answer in asked {
            // A core that has ended has no quarantine.
            all = all.and(answer.await.unwrap_or(Err(BackupHoldError::Ended)));
        }
        all
    }

    /// The images of all volumes: what a backup has to copy of each. They fit together only when every core had a
    /// quarantine before this call.
    pub async fn images(&self) -> Vec<VolumeImage> {
        let mut images = Vec::new();
        for core in &self.0 {
            let (sender, receiver) = oneshot::channel();
            core.send(CoreMessage::Images(sender)).await;
            images.extend(receiver.await.unwrap_or_default());
        }
        images
    }

    /// Gives every core the TLS settings with another certificate, for connections to come.
    pub async fn renew_tls(&self, settings: &Arc<ServerConfig>) {
        for core in &self.0 {
            core.send(CoreMessage::Tls(settings.clone())).await;
        }
    }

    /// Tells every core that a volume is lost.
    pub async fn lose(&self, volume: VolumeId) {
        for core in &self.0 {
            core.send(CoreMessage::Lost(volume)).await;
        }
    }

    /// Tells every core to end once the requests under way are answered. Returns how many these are.
    pub async fn stop(&self) -> u64 {
        for core in &self.0 {
            core.send(CoreMessage::Stop).await;
        }
        self.reports().await.iter().map(|report| report.under_way).sum()
    }

    /// Tells every core that is stopping not to wait for requests any more.
    pub async fn stop_now(&self) {
        for core in &self.0 {
            core.send(CoreMessage::StopNow).await;
        }
    }
}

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
    let now = Duration::from_millis(crate::server::cluster::clock::now_ms());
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
    cluster: Option<&Status>,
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
