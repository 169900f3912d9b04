//! The state that the tasks of one data core share: access to the engines of all cores, the snapshot of the buckets,
//! caches, counters. The state belongs to that core; cores share only what is in [`Shared`].

pub mod control;
pub mod cores;
pub mod lease;
pub mod proxies;
pub mod rate_tokens;
mod report;

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU16, AtomicU32, AtomicU64, Ordering},
    },
};

use rustls::ServerConfig;
use stria_accounts::Identity;
use stria_base::PgId;
use stria_engine::{EngineError, Operation, events::CountingSink};
use stria_env::{Env, sync::Notify};
use stria_http::{Head, date::DateCache};
use stria_md5lanes::Md5Lanes;
use stria_meta::{Bucket, Command, ControlError, MetaError, MetaStoreError, Snapshot};
use stria_node::Maintenance;
use stria_runtime::SlabBuf;
use stria_s3::{ErrorCode, RouteConfig, S3Error};
use stria_sigv4::KeyCache;
use tokio::sync::oneshot;

use crate::{
    context::{
        control::{ControlRequest, ControlSender},
        lease::MetadataLease,
        proxies::Proxies,
        rate_tokens::RateTokens,
    },
    host::{
        env::{RealEnv, Router},
        phases::Phase,
    },
    identity::{
        Fixed, Identities,
        keyring::Keyring,
        sessions::{Sessions, token_of},
    },
    qos::{Errand, Holder, Shares},
    telemetry::{
        logs::{CoreLogs, Writers},
        metrics::Counters,
    },
};

/// Whoever asks for a change, as the request was judged.
#[derive(Clone, Copy)]
pub struct Asker<'a> {
    /// The connection.
    pub holder: &'a Holder,
    /// The head of the request.
    pub head: &'a Head,
    /// The identity that signed the request; `None` for an anonymous request.
    pub signer: Option<&'a Identity>,
}

/// State that all cores share. Only a few counters in it change while the server runs.
pub struct Shared {
    /// Region for which clients sign; a new bucket gets it when its creator names none.
    pub region: String,
    /// Base domains of virtual-host style requests and of websites.
    pub route: RouteConfig,
    /// The identities that a start of the server fixes.
    pub identities: Arc<Fixed>,
    /// Whether new buckets have no access control lists and block public access.
    pub buckets_closed: bool,
    /// Keys of encryption at rest.
    pub keyring: Arc<Keyring>,
    /// Whether the S3 port speaks TLS.
    pub is_tls: bool,
    /// Whether presigned URLs of signature version 2 are refused.
    pub refuses_v2: bool,
    /// Whether encryption keys of clients (SSE-C) are accepted over plain HTTP.
    pub ssec_over_http: bool,
    /// Number of placement groups of the store.
    pub pg_count: u16,
    /// Number of placement groups over which a new bucket spreads.
    pub bucket_pgs: u16,
    /// Number of open connections of all cores: one counter, touched when a connection comes and goes.
    pub connections: AtomicU32,
    /// Number of cores that may still have bodies of which other nodes are in need.
    pub lending_cores: AtomicU32,
    /// Largest number of client connections, over all cores.
    pub connections_max: u32,
    /// Where the lines of logs are handed over.
    pub logs: Writers,
    /// Proxies that are trusted to name the client.
    pub proxies: Proxies,
    /// Private networks on which the OIDC providers of tenants may be.
    pub oidc_networks: Arc<[stria_iam::Network]>,
    /// Whether the answer to a write waits for stable media (`sync = always`).
    pub is_durable_at_once: bool,
    /// Random id of this process, sent in the header `x-amz-id-2`.
    pub host_id: String,
    /// Number of data cores.
    pub cores: u16,
    /// Number of cores that accept writes; it grows only while the server starts.
    pub cores_begun: AtomicU16,
    /// Whether a signal told the server to stop. It may go on serving for some seconds.
    pub is_stopping: Arc<AtomicBool>,
    /// When the S3 port answered the last health check, milliseconds since 1970; 0 before the first one.
    pub health_asked_ms: AtomicU64,
    /// The lease on the state of buckets and accounts.
    pub lease: MetadataLease,
}

impl Shared {
    /// Whether every core has read its index: until then only reads are served.
    pub fn have_all_begun(&self) -> bool {
        self.cores_begun.load(Ordering::Acquire) >= self.cores
    }
}

/// Longest rest of a client between two things that the control thread does for it, nanoseconds.
const REST_NS_MAX: u64 = 200_000_000;

/// The state of all buckets and accounts after a change, or why there was none.
pub type Changed = Result<Arc<Snapshot>, ControlError>;

/// One data core's state.
pub struct CoreState {
    /// Clock, randomness, tasks, buffers and disks of this core.
    pub env: RealEnv,
    /// Runs calls on the engines of all cores.
    pub router: Router,
    /// State that all cores share.
    pub shared: Arc<Shared>,
    /// Sends requests to the control thread.
    pub control: ControlSender,
    /// The last snapshot of all buckets and accounts.
    pub snapshot: RefCell<Arc<Snapshot>>,
    /// The identities that may sign requests, with the accounts of that snapshot.
    pub identities: RefCell<Rc<Identities>>,
    /// Temporary credentials that requests of this core have shown.
    pub sessions: RefCell<Sessions>,
    /// Cache of the signing keys that are derived from secret keys.
    pub keys: RefCell<KeyCache>,
    /// TLS settings for new connections to the S3 port; `None` for plain HTTP.
    pub tls: RefCell<Option<Arc<ServerConfig>>>,
    /// Computes the MD5s of several bodies together.
    pub md5: Md5Lanes<SlabBuf>,
    /// The header `Date` of the current second, ready to send.
    pub date: RefCell<DateCache>,
    /// Counters of this core's S3 traffic.
    pub counters: Counters,
    /// The logs of requests.
    pub logs: CoreLogs,
    /// Counts the changes that this core's engine has committed, by their kind.
    pub events: CountingSink,
    /// Scrub passes an operator asked for.
    pub upkeep: Rc<Maintenance<RealEnv>>,
    /// Set when the process is to end.
    pub stopping: Cell<bool>,
    /// Set when the process is to end without waiting for requests under way.
    pub hurries: Cell<bool>,
    /// Set when a stop does not wait for requests any more: copies of objects that are under way are then broken off.
    pub is_over: Cell<bool>,
    /// Notifies tasks when `stopping` is set, and when a connection ends after that.
    pub stop: Notify,
    /// What this core took in advance of the rates of access keys.
    pub rates: RateTokens,
    /// Memory and connections that clients hold of this core.
    pub shares: Rc<Shares>,
    /// Number of open connections of this core.
    pub connections: Cell<u32>,
}

impl CoreState {
    /// Whether this core's state includes every acknowledged change. Waits briefly for a lease that
    /// has just expired.
    pub async fn has_lease(&self) -> bool {
        self.shared.lease.wait(|pause| self.env.sleep(pause.as_nanos() as u64)).await
    }

    /// The bucket with this name; `None` when there is none.
    #[must_use]
    pub fn bucket(&self, name: &str) -> Option<Arc<Bucket>> {
        self.snapshot.borrow().buckets.get(name).cloned()
    }

    /// Takes a new snapshot: requests that come from now on are served by it.
    pub fn take_snapshot(&self, snapshot: Arc<Snapshot>) {
        if !Arc::ptr_eq(&snapshot.accounts, &self.snapshot.borrow().accounts) {
            let identities = self.identities.borrow().with(snapshot.accounts.clone());
            *self.identities.borrow_mut() = Rc::new(identities);
            self.sessions.borrow_mut().clear();
        }
        let engine = self.router.engine();
        engine.set_quotas(&snapshot.quotas);
        for bucket in engine.set_bucket_states(&snapshot.states) {
            let engine = engine.clone();
            // The next start drops the rows that an error or a crash leaves.
            self.env.spawn(async move { drop(engine.purge(bucket).await) });
        }
        if let Some(cluster) = self.router.cluster() {
            cluster.on_map(snapshot.cluster.clone());
        }
        *self.snapshot.borrow_mut() = snapshot;
    }

    /// The identities as they are now, for a request that brings this token of temporary credentials.
    #[must_use]
    pub fn identities_with(&self, token: Option<&[u8]>) -> Rc<Identities> {
        let all = self.identities.borrow();
        match token {
            None => all.clone(),
            Some(token) => self.sessions.borrow_mut().with(&all, &self.shared.keyring, token),
        }
    }

    /// Has the control thread change a bucket or an account when it is this client's turn, and waits until every core has the
    /// change. Of one client only a few changes are under way at once, so that others do not wait for all of them.
    ///
    /// # Errors
    /// `SlowDown` when too many changes wait already, or when the rights of `asker` changed while this one waited: the client repeats
    /// the request, which is judged again.
    pub async fn change(&self, asker: Asker<'_>, command: Command) -> Result<Changed, S3Error> {
        self.change_by(asker, self.propose(command)).await
    }

    /// Does `work`, which changes buckets or accounts, when it is this client's turn.
    ///
    /// # Errors
    /// Those of [`Self::change`]; errors of the work.
    pub async fn change_by<T>(
        &self,
        asker: Asker<'_>,
        work: impl Future<Output = Result<T, S3Error>>,
    ) -> Result<T, S3Error> {
        let judged = async {
            if !self.knows_still(asker) {
                return Err(ErrorCode::SlowDown.into());
            }
            work.await
        };
        self.in_turn(asker.holder, Errand::Change, judged).await
    }

    /// Does `work`, which changes buckets or accounts or takes long, when it is this client's turn.
    ///
    /// # Errors
    /// `SlowDown` when too much waits already; errors of the work.
    pub async fn in_turn<T>(
        &self,
        client: &Holder,
        kind: Errand,
        work: impl Future<Output = Result<T, S3Error>>,
    ) -> Result<T, S3Error> {
        let under_way = self.shares.turn(&self.env, client, kind).await;
        let _under_way = under_way.ok_or(ErrorCode::SlowDown)?;
        if kind == Errand::Change {
            self.counters.bucket_changes.set(self.counters.bucket_changes.get() + 1);
        }
        let begun_ns = self.env.mono_ns();
        let done = work.await?;
        // A client that has more of this to do leaves the thread, and the drive, to others for as long as this took.
        if self.shares.has_waiting(client, kind) {
            self.env.sleep(self.env.mono_ns().saturating_sub(begun_ns).min(REST_NS_MAX)).await;
        }
        Ok(done)
    }

    /// Has the control thread make a change at once, whose turn it may be.
    ///
    /// # Errors
    /// `SlowDown` when too many changes wait already, `InsufficientStorage` when a node's file system
    /// is full, and `InvalidArgument` for a command that cannot be stored.
    pub async fn propose(&self, command: Command) -> Result<Changed, S3Error> {
        match self.question(|reply| ControlRequest::Change { command, reply }).await? {
            Err(ControlError::Store(MetaStoreError::Full)) => Err(S3Error::new(
                ErrorCode::InsufficientStorage,
                "The file system with the metadata is full. Free some space; in a cluster, stria cluster status names the node.",
            )),
            Err(ControlError::Refused(MetaError::Invalid(why))) => {
                Err(S3Error::new(ErrorCode::InvalidArgument, why))
            }
            changed => Ok(changed),
        }
    }

    /// Waits until the state that this core sees holds on all nodes. A request must call this before
    /// it reports success for a change that it found already made.
    ///
    /// # Errors
    /// `SlowDown` when too many changes wait already, `ServiceUnavailable` when the server ends.
    pub async fn confirm_unchanged(&self) -> Result<(), S3Error> {
        self.question(ControlRequest::Propagate).await?.map_err(|_| ErrorCode::ServiceUnavailable.into())
    }

    /// Asks the control thread for something that takes long, and waits for the answer as [`Self::change`] does. The answer comes
    /// through the sender that `question` gets.
    ///
    /// # Errors
    /// `SlowDown` when too much waits already.
    pub async fn ask_control<T>(
        &self,
        client: &Holder,
        kind: Errand,
        question: impl FnOnce(oneshot::Sender<Result<T, ControlError>>) -> ControlRequest,
    ) -> Result<Result<T, ControlError>, S3Error> {
        self.in_turn(client, kind, self.question(question)).await
    }

    async fn question<T>(
        &self,
        question: impl FnOnce(oneshot::Sender<Result<T, ControlError>>) -> ControlRequest,
    ) -> Result<Result<T, ControlError>, S3Error> {
        let (reply, answer) = oneshot::channel();
        self.control.try_send(question(reply)).map_err(|_| ErrorCode::SlowDown)?;
        Ok(answer.await.unwrap_or(Err(ControlError::Unavailable)))
    }

    /// Whether the signer of a request has the key and the rights with which the request was judged.
    pub fn knows_still(&self, asker: Asker<'_>) -> bool {
        let Some(signer) = asker.signer else { return true };
        let identities = self.identities_with(token_of(asker.head).as_deref());
        let now = identities.by_access_key(&signer.principal.access_key);
        now.is_some_and(|now| std::ptr::eq(now, signer) || now == signer)
    }

    /// Changes an account or a quota. Every core has the change before this returns.
    ///
    /// # Errors
    /// As [`Self::change`], and `ServiceUnavailable` if the change could not be committed. The inner
    /// error says why the change was refused.
    pub async fn change_meta(
        &self,
        asker: Asker<'_>,
        command: Command,
    ) -> Result<Result<(), MetaError>, S3Error> {
        let text = match self.change(asker, command).await? {
            Ok(_) => return Ok(Ok(())),
            Err(ControlError::Refused(refusal)) => return Ok(Err(refusal)),
            Err(ControlError::OutcomeUnknown) => {
                "The cluster did not decide in time, and may make the change yet. Look before you repeat it."
            }
            Err(_) => "The server could not store the change. Nothing changed.",
        };
        Err(S3Error::new(ErrorCode::ServiceUnavailable, text))
    }

    /// Runs a call on the owner core of `pg`. A request counts the time as spent in storage.
    ///
    /// # Errors
    /// As [`stria_pg::Router::call`].
    pub async fn call<T, O>(&self, pg: PgId, operation: O) -> Result<T, EngineError>
    where
        O: Operation<Output = Result<T, EngineError>>,
    {
        let _storage = self.env.stopwatch().during(Phase::Storage);
        self.router.call(pg, operation).await
    }

    /// Current time, milliseconds since 1970.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        self.env.wall_ms()
    }

    /// Completes once every core accepts writes; false when that takes longer than `ns_max` nanoseconds.
    pub async fn all_begun(&self, ns_max: u64) -> bool {
        /// Pause between two checks, nanoseconds.
        const REST_NS: u64 = 5_000_000;
        let give_up_ns = self.env.mono_ns().saturating_add(ns_max);
        while !self.shared.have_all_begun() {
            if self.env.mono_ns() >= give_up_ns {
                return false;
            }
            self.env.sleep(REST_NS).await;
        }
        true
    }

    /// Tells the accept loop and the connections of this core to end.
    pub fn begin_stop(&self) {
        self.stopping.set(true);
        self.upkeep.end();
        self.stop.notify_all();
    }

    /// Ends a stop that is under way at once: connections are cut off, and no last checkpoint is written.
    pub fn stop_now(&self) {
        self.hurries.set(true);
        self.router.engine().store().skip_shutdown_checkpoint();
        self.stop.notify_all();
    }
}

/// Counts one open connection until this value is dropped.
pub struct ConnectionCount(pub Rc<CoreState>);

impl Drop for ConnectionCount {
    fn drop(&mut self) {
        let state = &self.0;
        state.connections.set(state.connections.get() - 1);
        state.shared.connections.fetch_sub(1, Ordering::Relaxed);
        if state.stopping.get() {
            state.stop.notify_all();
        }
    }
}
