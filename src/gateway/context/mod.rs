//! The per-core state that connections and handlers use, and the channels between data cores and
//! the control thread.
//!
//! [`CoreState`] belongs to one core: its gateway, shards, metadata snapshot, caches and counters.
//! Cores share only [`Shared`] and the pages of the body cache.

pub mod access_changes;
pub mod access_log;
pub mod connections;
pub mod control;
pub mod cores;
pub mod kms;
pub mod link;
pub mod map_health;
pub mod peer_health;
pub mod proxies;
pub mod rate_tokens;
pub mod remotes;
mod report;
pub mod select_workers;
pub mod services;
mod shard;
pub mod shards;
pub mod tier;
pub mod tier_marker;
pub mod transit_memory;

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
use stria_base::{BucketId, PgId};
use stria_engine::{EngineError, Operation, cache::BodyCache, events::CountingSink};
use stria_env::{
    Env,
    sync::{Notify, Semaphore},
};
use stria_hashlanes::HashLanes;
use stria_http::{Head, date::DateCache};
use stria_identity::{
    Identities, StaticIdentities,
    keyring::Keyring,
    sessions::{Sessions, token_of},
};
use stria_linux::{
    env::{LinuxEnv, PgClient, Transport},
    phases::Phase,
};
pub use stria_member::{lease, read_only};
use stria_meta::{
    Bucket, Command, ControlError, MetaError, MetaStoreError, Snapshot, services::ServiceError,
};
use stria_placement::DriveId;
use stria_qos::{ConnBudget, FairShare, WorkClass};
use stria_runtime::SlabBuf;
use stria_s3::{ErrorCode, RouteConfig, S3Error};
use stria_sigv4::KeyCache;
use tokio::sync::oneshot;

pub use self::shard::ShardState;
pub use crate::telemetry::LocalDriveName;
use crate::{
    context::{
        connections::{ConnectionCounts, CoreEntrance},
        control::{ControlRequest, ControlSender},
        lease::MetadataLease,
        proxies::Proxies,
        rate_tokens::RateTokens,
    },
    telemetry::{
        logs::{CoreLogs, Writers},
        metrics::Counters,
    },
};

/// The caller of a metadata change, with the identity that was used to authorize it.
#[derive(Clone, Copy)]
pub struct Caller<'a> {
    /// The connection.
    pub holder: &'a ConnBudget,
    /// The head of the request.
    pub head: &'a Head,
    /// The identity that signed the request; `None` for an anonymous request.
    pub signer: Option<&'a Identity>,
    /// The request, if a bucket's policy or ACL may have authorized it.
    pub request: Option<&'a dyn BucketAccess>,
    /// The record of the request for the logs, if one is enabled.
    pub subject: Option<&'a RefCell<crate::telemetry::logs::Subject>>,
}

/// A request that was authorized against a snapshot of its bucket.
pub trait BucketAccess {
    /// Returns whether the request may continue with that snapshot, after it has waited for its
    /// body or in a queue.
    fn is_still_allowed(&self) -> bool;
}

/// State that all cores share. Only a few counters in it change while the server runs.
pub struct Shared {
    /// Region for which clients sign; a new bucket gets it when its creator names none.
    pub region: String,
    /// Base domains of virtual-host style requests and of websites.
    pub route: RouteConfig,
    /// The identities that are fixed at startup.
    pub identities: Arc<StaticIdentities>,
    /// Whether new buckets have no access control lists and block public access.
    pub buckets_closed: bool,
    /// The options of company logins.
    pub logins: stria_config::logins::LoginConfig,
    /// Their provider, if its tokens yield users.
    pub login_provider: Option<Arc<stria_accounts::Provider>>,
    /// Decides whether their users still have access.
    pub login_policy: stria_accounts::LoginPolicy,
    /// The CORS rules of buckets that have none.
    pub default_cors: Option<stria_bucket::cors::Cors>,
    /// The number of the admin port, and whether it requires TLS.
    pub admin_port: (u16, bool),
    /// Keys of encryption at rest.
    pub keyring: Arc<Keyring>,
    /// Whether the S3 port speaks TLS.
    pub is_tls: bool,
    /// Whether presigned URLs of signature version 2 are rejected.
    pub refuses_v2: bool,
    /// Whether S3 requests may have signature version 2 in their Authorization header.
    pub accepts_header_v2: bool,
    /// The requests per second that each address may send without valid credentials.
    pub anonymous_rate: Option<std::num::NonZeroU64>,
    /// Whether encryption keys of clients (SSE-C) are accepted over plain HTTP.
    pub ssec_over_http: bool,
    /// The encryption of new objects in the buckets that have no default.
    pub default_encryption: Option<stria_bucket::DefaultEncryption>,
    /// Whether bearer tokens are accepted over plain HTTP from other machines.
    pub bearer_over_http: bool,
    /// The limit on the worker processes of S3 Select.
    pub select_workers: Arc<select_workers::SelectWorkers>,
    /// Number of placement groups of the store.
    pub pg_count: u16,
    /// The configured number of PGs of a new bucket; `None` derives it from the number of cores.
    pub bucket_pgs: Option<u16>,
    /// The numbers of open connections. They change only when a connection opens, moves or closes.
    pub connections: Arc<ConnectionCounts>,
    /// The inbox for connections and the listener of each core.
    pub entrances: Box<[CoreEntrance]>,
    /// Number of cores that have access logs to write.
    pub cores_with_access_logs: AtomicU32,
    /// Maximum number of client connections, over all cores.
    pub connections_max: u32,
    /// The queues of the log writer threads.
    pub logs: Writers,
    /// Proxies that are trusted to name the client.
    pub proxies: Proxies,
    /// Private networks on which the OIDC providers of tenants may be.
    pub oidc_networks: Arc<[stria_iam::Network]>,
    /// Whether a write is durable before it is acknowledged (`sync = always`).
    pub is_sync_always: bool,
    /// The consistency levels of buckets that set none.
    pub consistency: stria_base::consistency::Consistency,
    /// Random id of this process, sent in the header `x-amz-id-2`.
    pub host_id: String,
    /// Number of data cores.
    pub cores: u16,
    /// Number of cores that accept writes; it grows only while the server starts.
    pub cores_writable: Arc<AtomicU16>,
    /// Whether a shutdown signal has arrived. The server may keep serving for a few seconds.
    pub is_stopping: Arc<AtomicBool>,
    /// Time of the last health check on the S3 port, in milliseconds since 1970; 0 before the
    /// first.
    pub last_health_check_ms: AtomicU64,
    /// The metadata lease.
    pub lease: MetadataLease,
    /// The state of notifications, replication and sites.
    pub services: remotes::SharedServices,
}

impl Shared {
    /// Whether no core of a stopping process has a client connection or an access log left.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        self.connections.total() == 0 && self.cores_with_access_logs.load(Ordering::Relaxed) == 0
    }

    /// Whether every core has read its index: until then only reads are served.
    pub fn are_all_cores_writable(&self) -> bool {
        self.cores_writable.load(Ordering::Acquire) >= self.cores
    }
}

/// Maximum pause between two control thread requests of one client, in nanoseconds.
const PAUSE_NS_MAX: u64 = 200_000_000;

/// The metadata snapshot after a change, or the reason why the change failed.
pub type Changed = Result<Arc<Snapshot>, ControlError>;

/// One data core's state.
pub struct CoreState {
    /// Clock, randomness, tasks, buffers and disks of this core.
    pub env: LinuxEnv,
    /// Executes calls, and reads and writes bodies, on whichever drive has them.
    pub gateway: PgClient,
    /// The core's way to the shards of all drives; `None` on a standalone server.
    pub transport: Option<Transport>,
    /// The core's partition of the body cache, which the gateway and the core's shards share.
    pub cache: Rc<RefCell<BodyCache>>,
    /// The shards that run on this core, including those that are still starting.
    pub shards: RefCell<Vec<Rc<ShardState>>>,
    /// State that all cores share.
    pub shared: Arc<Shared>,
    /// Sends requests to the control thread.
    pub control: ControlSender,
    /// The last snapshot of all buckets and accounts.
    pub snapshot: RefCell<Arc<Snapshot>>,
    /// The health of the cluster map of that snapshot.
    pub map_health: map_health::MapHealthCache,
    /// The usage of the buckets when all shards last reported it.
    pub last_usage: RefCell<Vec<stria_engine::BucketUsage>>,
    /// The identities that may sign requests, with the accounts of that snapshot.
    pub identities: RefCell<Rc<Identities>>,
    /// Cache of decrypted session tokens.
    pub sessions: RefCell<Sessions>,
    /// Cache of the signing keys that are derived from secret keys.
    pub keys: RefCell<KeyCache>,
    /// TLS settings for new connections to the S3 port; `None` for plain HTTP.
    pub tls: RefCell<Option<Arc<ServerConfig>>>,
    /// Computes the MD5s of several bodies together.
    pub hash_lanes: HashLanes<SlabBuf>,
    /// The header `Date` of the current second, ready to send.
    pub date: RefCell<DateCache>,
    /// Counters of this core's S3 traffic.
    pub counters: Counters,
    /// The logs of requests.
    pub logs: CoreLogs,
    /// The buffers of server access logs.
    pub access_logs: access_log::AccessLogs,
    /// The clients of remotes and sites that this core has used.
    pub endpoints: remotes::Endpoints,
    /// Stands for the 20 MiB with which one of the core's shards writes segments to tiers. Further
    /// writers and parts are charged to `transit_memory`.
    pub tier_writer: Rc<Semaphore>,
    /// The memory for the bodies that replication and tiers have in transit.
    pub transit_memory: transit_memory::TransitMemory,
    /// The external keys that this core has decrypted.
    pub kms_cache: kms::KmsCache,
    /// Counts the changes that this core's engines have committed, by their kind.
    pub events: CountingSink,
    /// Set when shutdown begins.
    pub stopping: Cell<bool>,
    /// Set when shutdown has stopped waiting for requests. Object copies in progress then abort.
    pub is_over: Cell<bool>,
    /// The time from which a refusal may sum the history of its bucket again, in nanoseconds.
    pub next_history_sum_ns: Cell<u64>,
    /// Notifies tasks when `stopping` is set.
    pub stop: Notify,
    /// Notifies tasks when `snapshot` has been replaced.
    pub snapshot_installed: Notify,
    /// The rate-limit tokens that this core has prefetched.
    pub rates: RateTokens,
    /// Those of anonymous clients, by address. They are apart, so that they displace none of a key.
    pub anonymous_rates: RateTokens,
    /// Fair sharing of this core among clients.
    pub shares: Rc<FairShare>,
    /// Interrupts the connections that wait for a request, so that they close during shutdown, or
    /// move if the core has too many.
    pub interrupt_idle: Notify,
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

    /// Returns the open shards of this core. The caller must not keep them across an `await`.
    #[must_use]
    pub fn open_shards(&self) -> Vec<Rc<ShardState>> {
        self.shards.borrow().iter().filter(|shard| shard.is_open.get()).cloned().collect()
    }

    /// Returns the shard of `drive` on this core, if it is open.
    fn shard(&self, drive: DriveId) -> Option<Rc<ShardState>> {
        self.shards.borrow().iter().find(|shard| shard.drive_id == drive && shard.is_open.get()).cloned()
    }

    /// Whether a quota applies to `bucket`.
    #[must_use]
    pub fn has_quota(&self, bucket: BucketId) -> bool {
        self.snapshot.borrow().quotas.of_bucket.contains_key(&bucket)
    }

    /// Installs a new metadata snapshot for subsequent requests.
    pub fn install_snapshot(&self, snapshot: Arc<Snapshot>) {
        if !Arc::ptr_eq(&snapshot.accounts, &self.snapshot.borrow().accounts) {
            let identities = self.identities.borrow().with(snapshot.accounts.clone());
            *self.identities.borrow_mut() = Rc::new(identities);
            self.sessions.borrow_mut().clear();
        }
        self.gateway.on_map(&snapshot.cluster);
        self.shared.keyring.activate(&snapshot);
        self.shared.lease.read_only().set_pair_mode(snapshot.cluster.policy.pair);
        let previous = self.snapshot.replace(snapshot);
        self.install_services(&previous);
        self.shards
            .borrow()
            .iter()
            .filter(|shard| shard.is_open.get())
            .for_each(|shard| shard.install_settings());
        self.snapshot_installed.notify_all();
    }

    /// Returns the current identities, plus the session of `token` if there is one.
    #[must_use]
    pub fn identities_with(&self, token: Option<&[u8]>) -> Rc<Identities> {
        let all = self.identities.borrow();
        match token {
            None => all.clone(),
            Some(token) => self.sessions.borrow_mut().with(&all, &self.shared.keyring, token),
        }
    }

    /// Changes a bucket or an account through the control thread, and waits until every core has
    /// the change. Each client may have only a few changes in flight, so that it cannot starve
    /// others.
    ///
    /// # Errors
    /// `SlowDown` if too many changes are queued, or if the caller's permissions changed while this
    /// one waited. The client then retries, and is authorized again.
    pub async fn change(&self, caller: Caller<'_>, command: Command) -> Result<Changed, S3Error> {
        self.record_change(caller, &command);
        self.change_by(caller, self.propose(command)).await
    }

    fn record_change(&self, caller: Caller<'_>, command: &Command) {
        if let Some(subject) = caller.subject {
            subject.borrow_mut().record_change(command, &self.snapshot.borrow());
        }
    }

    /// Runs `work`, which changes buckets or accounts, under the same per-client limit and
    /// reauthorization as [`Self::change`].
    ///
    /// # Errors
    /// Those of [`Self::change`] and of `work`.
    pub async fn change_by<T>(
        &self,
        caller: Caller<'_>,
        work: impl Future<Output = Result<T, S3Error>>,
    ) -> Result<T, S3Error> {
        let reauthorized = async {
            if !self.is_still_authorized(caller) {
                return Err(ErrorCode::SlowDown.into());
            }
            work.await
        };
        self.with_client_limit(caller.holder, WorkClass::Change, reauthorized).await
    }

    /// Runs `work` under the client's concurrency limit for `kind`.
    ///
    /// # Errors
    /// `SlowDown` if too many requests are queued, and the errors of `work`.
    pub async fn with_client_limit<T>(
        &self,
        client: &ConnBudget,
        kind: WorkClass,
        work: impl Future<Output = Result<T, S3Error>>,
    ) -> Result<T, S3Error> {
        let in_flight = self.shares.turn(&self.env, client, kind).await;
        let _in_flight = in_flight.ok_or(ErrorCode::SlowDown)?;
        if kind == WorkClass::Change {
            self.counters.bucket_changes.set(self.counters.bucket_changes.get() + 1);
        }
        let begun_ns = self.env.mono_ns();
        let done = work.await?;
        // If the client has more requests queued, leave the control thread and the drive to others.
        let elapsed_ns = self.env.mono_ns().saturating_sub(begun_ns);
        let pause_ns = elapsed_ns * u64::from(self.shares.pause_factor(client, kind));
        if pause_ns > 0 {
            self.env.sleep(pause_ns.min(PAUSE_NS_MAX)).await;
        }
        Ok(done)
    }

    /// Proposes a change immediately, bypassing the per-client limit. A change of state that
    /// several sites share is forwarded to the primary site.
    ///
    /// # Errors
    /// As [`Self::propose_locally`], and `ServiceUnavailable` if the primary site is.
    pub async fn propose(&self, command: Command) -> Result<Changed, S3Error> {
        let snapshot = self.snapshot.borrow().clone();
        match snapshot
            .services
            .sites
            .as_ref()
            .filter(|sites| !sites.is_primary() && snapshot.is_shared(&command))
        {
            Some(sites) => Box::pin(link::SiteLink(self).forward(sites, command)).await,
            None => self.propose_locally(command).await,
        }
    }

    /// Proposes a change to this store's control plane.
    ///
    /// # Errors
    /// `SlowDown` if the control queue is full, `InsufficientStorage` if the metadata is too full
    /// to grow, and `InvalidArgument` for a command that cannot be stored.
    pub async fn propose_locally(&self, command: Command) -> Result<Changed, S3Error> {
        match self.send_control(|reply| ControlRequest::Change { command, reply }).await? {
            Err(ControlError::Store(MetaStoreError::Full)) => Err(S3Error::new(
                ErrorCode::InsufficientStorage,
                "The file system that holds the metadata is full. Free some space. In a cluster, `stria cluster status` shows which drive is full.",
            )),
            Err(ControlError::Refused(MetaError::Full(why))) => {
                Err(S3Error::new(ErrorCode::InsufficientStorage, why))
            }
            Err(ControlError::Refused(held @ MetaError::Held)) => {
                Err(S3Error::new(ErrorCode::ServiceUnavailable, held.to_string()))
            }
            Err(ControlError::Refused(MetaError::Invalid(why))) => {
                Err(S3Error::new(ErrorCode::InvalidArgument, why))
            }
            Err(ControlError::Refused(MetaError::Service(ServiceError::NotPrimary))) => Err(S3Error::new(
                ErrorCode::ServiceUnavailable,
                "The primary site has just changed. Try again.",
            )),
            changed => Ok(changed),
        }
    }

    /// Waits until all drives have the state that this core sees. A request must call this before
    /// it reports success for a change that it found already applied.
    ///
    /// # Errors
    /// `SlowDown` if the control queue is full, `ServiceUnavailable` during shutdown.
    pub async fn confirm_unchanged(&self) -> Result<(), S3Error> {
        self.send_control(ControlRequest::Propagate).await?.map_err(|_| ErrorCode::ServiceUnavailable.into())
    }

    /// Sends a request to the control thread under the client's concurrency limit, and waits for
    /// the response. `request` builds the request from the response channel.
    ///
    /// # Errors
    /// `SlowDown` if too many requests are queued.
    pub async fn call_control<T>(
        &self,
        client: &ConnBudget,
        kind: WorkClass,
        request: impl FnOnce(oneshot::Sender<Result<T, ControlError>>) -> ControlRequest,
    ) -> Result<Result<T, ControlError>, S3Error> {
        self.with_client_limit(client, kind, self.send_control(request)).await
    }

    async fn send_control<T>(
        &self,
        request: impl FnOnce(oneshot::Sender<Result<T, ControlError>>) -> ControlRequest,
    ) -> Result<Result<T, ControlError>, S3Error> {
        let (reply, response) = oneshot::channel();
        self.control.try_send(request(reply)).map_err(|_| ErrorCode::SlowDown)?;
        Ok(response.await.unwrap_or(Err(ControlError::Unavailable)))
    }

    /// Whether the credentials of `identity`, or the company login behind them, have ended.
    pub(crate) fn has_expired(&self, identity: &Identity) -> bool {
        let user = identity.principal.external_user();
        let logins = &self.shared.login_policy;
        identity.expires_ms.is_some_and(|end| end <= self.now_ms())
            || (user.is_some()
                && !logins.admits(self.identities.borrow().accounts(), user.as_ref(), self.now_ms()))
    }

    /// Whether the caller's key and permissions are unchanged since the request was authorized,
    /// and the request's bucket still allows it.
    pub fn is_still_authorized(&self, caller: Caller<'_>) -> bool {
        if !caller.request.is_none_or(BucketAccess::is_still_allowed) {
            return false;
        }
        let Some(signer) = caller.signer else { return true };
        let identities = self.identities_with(token_of(caller.head).as_deref());
        let now = identities.by_access_key(&signer.principal.access_key);
        now.is_some_and(|now| std::ptr::eq(now, signer) || now == signer)
    }

    /// Changes an account or a quota. Every core has the change before this returns.
    ///
    /// # Errors
    /// As [`Self::change`], and `ServiceUnavailable` if the change could not be committed. The
    /// inner error says why the change was refused.
    pub async fn change_meta(
        &self,
        caller: Caller<'_>,
        command: Command,
    ) -> Result<Result<(), MetaError>, S3Error> {
        let text = match self.change(caller, command).await? {
            Ok(_) => return Ok(Ok(())),
            Err(ControlError::Refused(refusal)) => return Ok(Err(refusal)),
            Err(ControlError::OutcomeUnknown) => {
                "The cluster did not commit the change in time, but it may still take effect. Check before you retry."
            }
            Err(_) => "The server could not store the change. Nothing changed.",
        };
        Err(S3Error::new(ErrorCode::ServiceUnavailable, text))
    }

    /// Runs a call on the owner shard of `pg`. A request counts the time as spent in storage.
    ///
    /// # Errors
    /// As [`stria_pg::PgClient::call`].
    pub async fn call<T, O>(&self, pg: PgId, operation: O) -> Result<T, EngineError>
    where
        O: Operation<Output = Result<T, EngineError>>,
    {
        self.counters.hot_spots.note_pg(self.env.runtime().now_ns(), pg);
        let _storage = self.env.stopwatch().during(Phase::Storage);
        self.gateway.call(pg, operation).await
    }

    /// Current time, milliseconds since 1970.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        self.env.wall_ms()
    }

    /// Waits until every core accepts writes. Returns false after `ns_max` nanoseconds.
    pub async fn wait_until_writable(&self, ns_max: u64) -> bool {
        /// Pause between two checks, in nanoseconds.
        const POLL_INTERVAL_NS: u64 = 5_000_000;
        let give_up_ns = self.env.mono_ns().saturating_add(ns_max);
        while !self.shared.are_all_cores_writable() {
            if self.env.mono_ns() >= give_up_ns {
                return false;
            }
            self.env.sleep(POLL_INTERVAL_NS).await;
        }
        true
    }

    /// Begins a graceful shutdown of this core's accept loop and connections.
    pub fn begin_stop(&self) {
        self.stopping.set(true);
        self.shards.borrow().iter().for_each(|shard| shard.maintenance.end());
        self.stop.notify_all();
        self.interrupt_idle.notify_all();
    }
}
