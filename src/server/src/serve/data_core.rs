//! The life cycle of a data core: open the store together with the other cores, serve connections,
//! shut down.
//!
//! The S3 port is served only after the store is open on every core. At shutdown, in-flight
//! requests get time to finish, and the log is sealed after the last one. Each data core runs on
//! its own pinned thread.

use std::{
    cell::{Cell, RefCell},
    convert::Infallible,
    future::Future,
    net::SocketAddr,
    os::fd::OwnedFd,
    rc::Rc,
    sync::{Arc, atomic::Ordering, mpsc},
};

use rustls::ServerConfig;
use stria_base::{CoreId, VolumeId};
use stria_config::{Config, IoBackend};
use stria_datadir::volumes::{OpenError, StoreFiles, VolumePath};
use stria_engine::{
    Engine, EngineConfig,
    events::CountingSink,
    keys::{RESERVED_BUCKET, kind},
};
use stria_env::{
    Env,
    sync::{Either, Notify, Sender, oneshot, race},
};
use stria_gateway::{
    auth,
    context::{
        ConnectionCount, CoreState, Shared,
        control::{ControlRequest, ControlSender},
        cores::{BackupHoldStep, CoreMessage, Flushed},
        rate_tokens::RateTokens,
    },
    handlers::locks,
    identity::Identities,
    telemetry::{logs::CoreLogs, metrics::Counters},
};
use stria_host::{
    data_plane,
    disk::LinuxDisk,
    env::{LinuxEnv, Router},
    net::TcpNet,
};
use stria_http::date::DateCache;
use stria_md5lanes::Md5Lanes;
use stria_meta::{Command, Snapshot};
use stria_node::{ClusterJoin, Maintenance};
use stria_peer::LocalStats;
use stria_pg::{ClusterOptions, RouterMessage};
use stria_qos::FairShare;
use stria_runtime::{Backend, Core, CoreConfig, InboxReceiver, MeshPort, SlabConfig, TcpListener, TcpStream};
use stria_sigv4::KeyCache;
use stria_store::{BackupHoldError, ReplayReport, ScrubConfig, Store};

use crate::{
    serve::{cluster::ShardHandle, memory::MemoryShares},
    services::S3_HANDLER,
};

/// Everything that a core needs to start.
pub struct Start {
    /// Id of the core.
    pub core: CoreId,
    /// CPU to which the core's thread is pinned; `None` when it is not pinned.
    pub pin_cpu: Option<usize>,
    /// The options of the server.
    pub config: Arc<Config>,
    /// State that all cores share.
    pub shared: Arc<Shared>,
    /// Identity of the store, and its number of placement groups.
    pub identity: (u128, u16),
    /// All volumes of the store.
    pub volumes: Vec<VolumePath>,
    /// Whether the store is opened even when a volume is missing.
    pub allow_missing_volumes: bool,
    /// This core's ends of the message rings between the cores.
    pub port: MeshPort<RouterMessage>,
    /// Receives messages of the control thread.
    pub inbox: InboxReceiver<CoreMessage>,
    /// Sends requests to the control thread.
    pub control: ControlSender,
    /// TLS settings of the S3 port; `None` for plain HTTP.
    pub tls: Option<Arc<ServerConfig>>,
    /// The core's handle to the cluster, and its inbound peer connections; `None` on a standalone
    /// server.
    pub shard_handle: Option<(ShardHandle, InboxReceiver<OwnedFd>)>,
    /// The state of all buckets when the server starts.
    pub snapshot: Arc<Snapshot>,
    /// Receives this core's startup report.
    pub ready: mpsc::Sender<(CoreId, Result<Ready, OpenError>)>,
}

/// The report of a core whose store is open and whose port is bound.
#[derive(Debug)]
pub struct Ready {
    /// A copy of the core's S3 listener for the drive supervisor, if this process has one.
    pub listener: Option<OwnedFd>,
    /// How much the replay read, and how long it took.
    pub report: ReplayReport,
    /// Whether I/O goes through io_uring.
    pub uring: bool,
    /// The back end of this core's first volume; `None` if the volume is missing.
    pub disk_backend: Option<String>,
    /// Address on which the core serves S3.
    pub listen: SocketAddr,
    /// Whether every core's rows are on its own volume and nowhere else.
    pub rows_are_local: bool,
    /// The volume of this core that is missing, and why; `None` when none is.
    pub missing: Option<String>,
    /// Whether the core still reads rows from runs, so that writes wait.
    pub is_reading: bool,
}

/// Runs one core on this thread until the process ends. An error that keeps the core from starting
/// is sent to `start.ready`. Returns whether everything that this core acknowledged is on disk.
///
/// # Errors
/// When the reactor fails.
pub fn run(start: Start) -> std::io::Result<bool> {
    let (ready, me) = (start.ready.clone(), start.core);
    let mut shares =
        MemoryShares::of(start.config.memory_bytes, start.config.index_bytes, start.config.cores);
    // A cluster node uses this much memory to buffer recent records for its replicas.
    shares.cache -= if start.shard_handle.is_some() { shares.pg_log } else { 0 };
    let config = CoreConfig {
        pin_cpu: start.pin_cpu,
        backend: match start.config.io_backend {
            IoBackend::Auto => Backend::Auto,
            IoBackend::Uring => Backend::Uring,
            IoBackend::Epoll => Backend::Epoll,
        },
        slab: SlabConfig { budget_bytes: shares.slab, ..CoreConfig::new(start.core).slab },
        recv_buffers: shares.receive,
        spin_us: start.config.spin_us,
        ..CoreConfig::new(start.core)
    };
    let ended = stria_runtime::run(config, |core| live(core, start, shares));
    if let Err(error) = &ended {
        let error = std::io::Error::new(error.kind(), error.to_string());
        let _ = ready.send((me, Err(OpenError::Reactor(error))));
    }
    ended
}

async fn live(core: Core, start: Start, shares: MemoryShares) -> bool {
    let env = LinuxEnv::new(core);
    start.port.bind(env.runtime());
    let Start { config, shared, inbox, control, snapshot, ready, tls, shard_handle, .. } = start;
    let router = data_plane::start_router(env.clone(), start.port);
    let stats = shard_handle.as_ref().map(|(shard_handle, _)| shard_handle.stats.clone());
    let Start { identity, volumes, allow_missing_volumes, .. } = start;
    let store = StoreFiles { identity, volumes, allow_missing_volumes };
    let is_in_cluster = shard_handle.is_some();
    let joining =
        shard_handle.map(|shard_handle| joining(shard_handle, &env, &config, shares.pg_log, &snapshot));
    let state = (snapshot.clone(), joining, control.clone());
    let opened = open_core(&router, &config, &shared, store, state, shares).await;
    let OpenCore { events, listener, how, beginning } = match opened {
        Ok(opened) => opened,
        Err(error) => {
            router.stop().await;
            // All cores fail together; only the core with the original error reports it.
            if !matches!(error, OpenError::OtherCore) {
                let _ = ready.send((start.core, Err(error)));
            }
            return true;
        }
    };
    let identities = Identities::new(shared.identities.clone(), snapshot.accounts.clone());
    let state = Rc::new(CoreState {
        logs: CoreLogs::new(&env, &shared.logs),
        env: env.clone(),
        maintenance: Maintenance::new(router.clone()),
        router,
        shared,
        control,
        identities: RefCell::new(Rc::new(identities)),
        snapshot: RefCell::new(snapshot.clone()),
        sessions: RefCell::default(),
        access_logs: Default::default(),
        endpoints: Default::default(),
        kms_cache: Default::default(),
        keys: RefCell::new(KeyCache::new()),
        tls: RefCell::new(tls),
        md5: Md5Lanes::default(),
        date: RefCell::new(DateCache::default()),
        counters: Counters::default(),
        events,
        stopping: Cell::new(false),
        is_stopping_now: Cell::new(false),
        is_over: Cell::new(false),
        stop: Notify::default(),
        rates: RateTokens::default(),
        shares: FairShare::new(shares.budgets()),
        connections: Cell::new(0),
    });
    state.install_snapshot(snapshot);
    let (fresh, is_fresh) = oneshot();
    env.spawn(handle_messages(state.clone(), inbox, fresh));
    let (starting, timeout_ns) = (state.clone(), config.shutdown_timeout_s * 1_000_000_000);
    env.spawn(async move {
        let is_ready = report_ready(&starting, beginning, how, ready).await;
        if is_ready && starting.wait_until_writable(u64::MAX).await {
            start_background_tasks(&starting, config, stats);
        }
    });
    if is_in_cluster {
        // Wait for the first snapshot from the control thread. It includes the changes that other
        // nodes have made since this node joined.
        is_fresh.await;
        state.shared.cores_with_pending_bodies.fetch_add(1, Ordering::Relaxed);
    }
    serve_until_stopped(&state, &listener, timeout_ns).await
}

/// Accepts connections until the server stops, then shuts down. Returns whether all writes are
/// durable.
async fn serve_until_stopped(state: &Rc<CoreState>, listener: &TcpListener, timeout_ns: u64) -> bool {
    accept(state, listener).await;
    match race(end(state, timeout_ns), reject_new_connections(state, listener)).await {
        Either::First(is_durable) => is_durable,
        Either::Second(never) => match never {},
    }
}

/// Builds the parameters with which this core joins the cluster. It buffers up to
/// `record_bytes_max` bytes of recent records for replicas.
fn joining(
    (ShardHandle { identity, incarnation, .. }, links): (ShardHandle, InboxReceiver<OwnedFd>),
    env: &LinuxEnv,
    config: &Config,
    log_bytes_max: usize,
    snapshot: &Snapshot,
) -> ClusterJoin<LinuxEnv> {
    let cluster = config.cluster.as_ref().expect("only a cluster node joins");
    let me = ClusterOptions {
        node: identity.node,
        incarnation,
        is_new: incarnation == 1,
        log_bytes_max,
        backfill_bytes_per_s: (cluster.rebalance_bytes_per_s / u64::from(config.cores)).max(1),
        async_lag_max: cluster.async_lag_max,
    };
    ClusterJoin { me, net: TcpNet::new(env, Some(identity), links), map: snapshot.cluster.clone() }
}

/// Starts the core's background tasks.
fn start_background_tasks(state: &Rc<CoreState>, config: Arc<Config>, stats: Option<LocalStats>) {
    state.env.spawn(stria_gateway::handlers::ledger::manifest::maintain(state.clone()));
    data_plane::start_maintenance(&state.maintenance, scrubbing(&config));
    if let Some(stats) = stats {
        super::cluster_tasks::start(state, stats);
    }
    crate::services::start(state, config.maintenance_share);
}

/// The options of scrubbing, in the form that the store takes.
fn scrubbing(config: &Config) -> ScrubConfig {
    const NS_PER_S: u64 = 1_000_000_000;
    ScrubConfig {
        deep_ns: config.scrub_period_s * NS_PER_S,
        shallow_ns: config.scrub_shallow_period_s * NS_PER_S,
        share_percent: config.scrub_share,
        read_back_one_in: config.scrub_readback,
    }
}

/// A core whose store is open and whose port is bound.
struct OpenCore<F> {
    events: CountingSink,
    listener: TcpListener,
    how: Ready,
    /// The remaining startup work before writes are accepted, if any.
    beginning: Option<F>,
}

/// Opens the store and binds the port. The core is ready for writes before it binds the port,
/// unless it can serve reads early.
async fn open_core(
    router: &Router,
    config: &Config,
    shared: &Arc<Shared>,
    store: StoreFiles,
    state: (Arc<Snapshot>, Option<ClusterJoin<LinuxEnv>>, ControlSender),
    shares: MemoryShares,
) -> Result<OpenCore<impl Future<Output = Result<ReplayReport, OpenError>> + use<>>, OpenError> {
    let (env, named) = (router.env(), |error| OpenError::of(error, &store.volumes));
    let opened = store.open(router, config.store_options(shares.store_index_bytes())).await?;
    let engine_config = EngineConfig { cache_bytes_max: shares.cache, index_bytes_max: shares.index };
    let events = CountingSink::default();
    let disk_backend = opened.volumes.disk(VolumeId(env.core().0)).ok().map(LinuxDisk::describe);
    router.attach(Engine::new(opened.store, opened.volumes, engine_config, Box::new(events.clone())));
    // No bucket deletion is in progress yet, so there is nothing to purge.
    let _ = router.engine().set_bucket_states(&state.0.states);
    let mut how = Ready {
        report: opened.report,
        uring: !matches!(env.runtime().backend(), stria_runtime::ActiveBackend::Epoll),
        disk_backend,
        listen: config.listen,
        listener: None,
        rows_are_local: opened.rows_are_local,
        missing: opened.missing.map(|(_, error)| named(error).to_string()),
        is_reading: false,
    };
    let beginning = begin_writes(router.clone(), state, shared.clone(), store.volumes.clone());
    let beginning = if opened.is_early {
        Some(beginning)
    } else {
        how.report.add_runs(&beginning.await?);
        None
    };
    let listener = env.runtime().listen(config.listen);
    let listener = listener.map_err(|error| OpenError::Port(config.listen, error))?;
    let copy = config.assignment.as_ref().map(|_| listener.duplicate()).transpose();
    how.listener = copy.map_err(|error| OpenError::Port(config.listen, error))?;
    how.listen = listener.local_addr().unwrap_or(config.listen);
    Ok(OpenCore { events, listener, how, beginning })
}

/// Reads the runs that are still unread, removes the rows of buckets whose deletion was
/// interrupted, and counts this core among those that accept writes.
async fn begin_writes(
    router: Router,
    (snapshot, joining, control): (Arc<Snapshot>, Option<ClusterJoin<LinuxEnv>>, ControlSender),
    shared: Arc<Shared>,
    volumes: Vec<VolumePath>,
) -> Result<ReplayReport, OpenError> {
    let (engine, is_alone) = (router.engine(), joining.is_none());
    let report = data_plane::begin(&router, joining).await;
    let report = report.map_err(|error| OpenError::of(error, &volumes))?;
    if is_alone {
        stria_node::accept_incomplete_pgs(engine.store()).await;
    }
    if let Some(last) = engine.sweep().await?.filter(|last| last.0 >= snapshot.next_bucket_id) {
        tracing::warn!(
            bucket_id = last.0,
            "the volumes have objects of a bucket that is newer than the metadata; keeping them"
        );
        // This precedes every CreateBucket in the queue, because writes wait for all cores.
        let (command, reply) = (Command::SkipBucketIds { last }, tokio::sync::oneshot::channel().0);
        let _ = control.send(ControlRequest::Change { command, reply }).await;
    }
    shared.cores_writable.fetch_add(1, Ordering::Release);
    Ok(report)
}

/// Reports that this core is ready. If the index loads within `SOON_NS`, the report includes the
/// load statistics. Returns whether the core accepts writes.
async fn report_ready(
    state: &CoreState,
    beginning: Option<impl Future<Output = Result<ReplayReport, OpenError>>>,
    mut how: Ready,
    ready: mpsc::Sender<(CoreId, Result<Ready, OpenError>)>,
) -> bool {
    /// Maximum time that the report waits for the runs to be read, in nanoseconds: so short that an
    /// operator does not notice it.
    const SOON_NS: u64 = 200_000_000;
    let me = state.env.core();
    let Some(beginning) = beginning else {
        let _ = ready.send((me, Ok(how)));
        return true;
    };
    let mut beginning = std::pin::pin!(beginning);
    let begun = match race(beginning.as_mut(), state.env.sleep(SOON_NS)).await {
        Either::First(Ok(report)) => {
            how.report.add_runs(&report);
            let _ = ready.send((me, Ok(how)));
            return true;
        }
        Either::First(failed) => failed,
        Either::Second(()) => {
            how.is_reading = true;
            let _ = ready.send((me, Ok(how)));
            beginning.await
        }
    };
    match begun {
        Ok(report) => {
            log_index_load(state, &report);
            true
        }
        Err(OpenError::OtherCore) => false,
        Err(error) => {
            // Send the error to both threads that may need it: the main thread waits until all
            // cores are ready, and the control thread takes over after that.
            let failed = ControlRequest::GiveUp(format!("core {}: {error}", me.0));
            let _ = ready.send((me, Err(error)));
            let _ = state.control.send(failed).await;
            false
        }
    }
}

fn log_index_load(state: &CoreState, report: &ReplayReport) {
    let core = state.env.core().0;
    if report.corrupt_checkpoints + report.corrupt_logs > 0 {
        tracing::warn!(
            "core {core}: {} PGs have a corrupt checkpoint and {} logs have a corrupt frame; PGs that cannot be recovered from the log are read-only",
            report.corrupt_checkpoints,
            report.corrupt_logs
        );
    }
    let ms = report.ns / 1_000_000;
    tracing::info!(core, rows = report.run_rows, ms, "loaded the index");
    if state.shared.are_all_cores_writable() {
        tracing::info!("the index is loaded on all cores; accepting writes");
    }
}

/// Handles messages from the control thread. Signals `fresh` when the first snapshot arrives.
async fn handle_messages(state: Rc<CoreState>, inbox: InboxReceiver<CoreMessage>, fresh: Sender<()>) {
    let mut fresh = Some(fresh);
    loop {
        match inbox.recv().await {
            CoreMessage::Snapshot(snapshot, taken) => {
                state.install_snapshot(snapshot);
                if let Some(fresh) = fresh.take() {
                    fresh.send(());
                }
                let _ = taken.send(());
            }
            CoreMessage::Report(reply, _asked) => {
                let _ = reply.send(state.report());
            }
            CoreMessage::HotSpots(reply, _asked) => {
                let _ = reply.send(state.counters.hot_spots.read(state.env.runtime().now_ns()));
            }
            CoreMessage::RecordLatencies(duration, reply, permit) => {
                state.env.spawn(state.clone().record_latencies(duration, reply, permit));
            }
            CoreMessage::Buckets(reply, _asked) => {
                let _ = reply.send(state.report_buckets());
            }
            CoreMessage::Tls(settings) => *state.tls.borrow_mut() = Some(settings),
            CoreMessage::Scrub(pass) => state.maintenance.request_scrub(pass),
            CoreMessage::Corruption(reply, _asked) => {
                let _ = reply.send(state.router.engine().store().corruptions());
            }
            CoreMessage::PgStatus(pg, reply, _permit) => {
                let _ = reply.send(state.router.cluster().and_then(|cluster| cluster.pg_status(pg)));
            }
            CoreMessage::ErasureReport(reply, permit) => {
                let Some(cluster) = state.router.cluster().cloned() else { continue };
                state.env.spawn(async move {
                    let _ = reply.send(cluster.erasure_report().await);
                    drop(permit);
                });
            }
            CoreMessage::FlushThrough(frame, reply, asked) => {
                let store = state.router.engine().store().clone();
                state.env.spawn(async move {
                    let _ = reply.send(flush_through(&store, frame).await);
                    drop(asked);
                });
            }
            CoreMessage::BackupHold(step, id, reply) => {
                let store = state.router.engine().store().clone();
                state.env.spawn(async move {
                    let _ = reply.send(hold_for_backup(&store, step, id).await);
                });
            }
            CoreMessage::Images(reply) => {
                let _ = reply.send(state.router.engine().store().images());
            }
            CoreMessage::AuthorizeLock(request) => {
                state.env.spawn(locks::authorize_for_admin_port(state.clone(), request))
            }
            CoreMessage::AuthorizeAdmin(request, reply, permit) => {
                let core = state.clone();
                state.env.spawn(async move {
                    let _ = reply.send(auth::cluster::authorize(&core, &request).await);
                    drop(permit);
                });
            }
            CoreMessage::Lost(volume) => state.router.engine().store().lose(volume),
            CoreMessage::Stop => state.begin_stop(),
            CoreMessage::StopNow => state.stop_now(),
        }
    }
}

async fn hold_for_backup(
    store: &Store<LinuxEnv>,
    step: BackupHoldStep,
    id: u64,
) -> Result<(), BackupHoldError> {
    match step {
        BackupHoldStep::Begin if store.usage_of_prefix(RESERVED_BUCKET.0, kind::LAYOUT).rows > 0 => {
            Err(BackupHoldError::CodedBodies)
        }
        BackupHoldStep::Begin => store.begin_backup_hold(id).await,
        BackupHoldStep::Renew => store.renew_backup_hold(id),
        BackupHoldStep::End => store.end_backup_hold(id),
    }
}

/// Makes the log durable up to the frame `frame`. When no such frame was written yet, nothing is
/// flushed.
async fn flush_through(store: &Store<LinuxEnv>, frame: u64) -> Flushed {
    if frame > store.last_written_frame() {
        return Flushed::Never;
    }
    store.flush_through(frame).await.map_or(Flushed::Failed, |()| Flushed::Durable)
}

/// Accepts connections until the process is to end.
async fn accept(state: &Rc<CoreState>, listener: &TcpListener) {
    loop {
        let stop = state.stop.notified();
        if state.stopping.get() {
            return;
        }
        match race(listener.accept(), stop).await {
            Either::First(Ok(stream)) => admit(state, stream),
            // No file descriptor is free: connections that end will free some.
            Either::First(Err(_)) => state.env.sleep(10_000_000).await,
            Either::Second(()) => {}
        }
    }
}

fn admit(state: &Rc<CoreState>, stream: TcpStream) {
    let counters = &state.counters;
    counters.accepted.set(counters.accepted.get() + 1);
    let before = state.shared.connections.fetch_add(1, Ordering::Relaxed);
    state.connections.set(state.connections.get() + 1);
    let count = ConnectionCount(state.clone());
    // The limit applies to all cores together, but a core can only evict its own connections.
    if before >= state.shared.connections_max && !state.shares.shed() {
        counters.refused.set(counters.refused.get() + 1);
        stream.abort();
        return;
    }
    S3_HANDLER.spawn_connection(state, Some(count), stream);
}

/// Serves connections that arrive during shutdown: health checks report that the server is
/// stopping, and other requests get 503. Shutdown does not wait for these connections.
async fn reject_new_connections(state: &Rc<CoreState>, listener: &TcpListener) -> Infallible {
    loop {
        match listener.accept().await {
            Ok(stream) => S3_HANDLER.spawn_connection(state, None, stream),
            Err(_) => state.env.sleep(10_000_000).await,
        }
    }
}

/// Waits up to `timeout_ns` for client connections and for uploads through other nodes to finish,
/// then flushes and seals the log. Returns whether all acknowledged writes are durable.
async fn end(state: &Rc<CoreState>, timeout_ns: u64) -> bool {
    let (deadline, shared, mut pending_cluster) =
        (state.env.mono_ns() + timeout_ns, &state.shared, state.router.cluster());
    loop {
        let ended = state.stop.notified();
        if pending_cluster.take_if(|cluster| !cluster.has_peer_transfers()).is_some() {
            shared.cores_with_pending_bodies.fetch_sub(1, Ordering::Relaxed);
        }
        // Keep running until the connections of all cores have closed, because they still send
        // calls to this core.
        let is_over = state.is_stopping_now.get() || state.env.mono_ns() >= deadline;
        if shared.is_drained() && !shared.is_needed_by_siblings.load(Ordering::Relaxed) || is_over {
            break;
        }
        let _ = race(ended, state.env.sleep(20_000_000)).await;
    }
    state.is_over.set(true);
    state.logs.end();
    let sealed = state.router.engine().store().shutdown().await;
    if let Err(error) = &sealed {
        tracing::warn!(
            "core {}: the log could not be sealed ({error}); the next start will replay it",
            state.env.core().0
        );
    }
    // With `sync = always` acknowledged writes are durable even if the log was not sealed: the next
    // start replays them.
    sealed.is_ok() || state.shared.is_sync_always
}
