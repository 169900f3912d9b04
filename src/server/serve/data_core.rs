//! The thread of a data core: its reactor, its gateway, and the connections of the S3 port.
//!
//! The control thread directs the core through its inbox: it starts and stops shards there, has it
//! listen, and ends it.

use std::{
    cell::{Cell, RefCell},
    io,
    net::SocketAddr,
    os::fd::OwnedFd,
    rc::Rc,
    sync::Arc,
};

use rustls::ServerConfig;
use stria_base::CoreId;
use stria_config::{Config, IoBackend};
use stria_engine::{
    cache::{BodyCache, HostCache},
    events::CountingSink,
};
use stria_env::{
    Env,
    sync::{Notify, Semaphore},
};
use stria_gateway::{
    conn::balance,
    context::{
        CoreState, Shared, control::ControlSender, cores::CoreTask, rate_tokens::RateTokens,
        transit_memory::TransitMemory,
    },
    telemetry::{logs::CoreLogs, metrics::Counters},
};
use stria_hashlanes::HashLanes;
use stria_http::date::DateCache;
use stria_identity::Identities;
use stria_linux::{
    data_plane,
    env::{LinuxEnv, PgClient, Transport},
    net::TcpNet,
};
use stria_meta::Snapshot;
use stria_peer::{Cancellation, identity::Identity};
use stria_pg::{ErasureOptions, GatewayOptions, HostMessage, PeerTimeouts, RouterMessage, TransportOptions};
use stria_placement::ProcessId;
use stria_qos::FairShare;
use stria_runtime::{Backend, Core, CoreConfig, InboxReceiver, MeshPort, SlabBuf, SlabConfig, TcpListener};
use stria_sigv4::KeyCache;

use super::memory::{self, MemoryPlan, MemoryShares};
use crate::services::{self, S3_HANDLER};

/// The most threads for the file operations of a core in a cluster. They start on demand,
/// and each shard's own limit keeps a hung drive from occupying all of them.
const FILE_THREADS_MAX: u16 = 4096;
/// Pause after a failed `accept`, in nanoseconds. Connections that end will free descriptors.
const ACCEPT_RETRY_NS: u64 = 10_000_000;

/// Everything that a core needs to start.
pub(super) struct CoreStart {
    pub core: CoreId,
    /// The CPU to which the thread is pinned, if any.
    pub pin_cpu: Option<usize>,
    pub config: Arc<Config>,
    pub shared: Arc<Shared>,
    pub cache: Arc<HostCache>,
    /// The number of shards for which the core reserves I/O buffers.
    pub shard_count: usize,
    pub inbox: InboxReceiver<CoreTask>,
    /// Receives the client connections that other cores hand over.
    pub handovers: InboxReceiver<CoreTask>,
    pub control: ControlSender,
    /// TLS settings of the S3 port; `None` for plain HTTP.
    pub tls: Option<Arc<ServerConfig>>,
    pub snapshot: Arc<Snapshot>,
    pub links: CoreLinks,
    /// Ends the core.
    pub exit: Cancellation,
}

/// The way in which a core's gateway reaches the shards.
pub(super) enum CoreLinks {
    /// Through the transport, so that the gateway outlives any drive.
    Cluster(CoreNetwork),
    /// As the core's own shard, which has these rings to the others.
    Standalone(MeshPort<RouterMessage>),
}

/// A core's ways to the other cores of its host, and to other hosts.
pub(super) struct CoreNetwork {
    pub timeouts: PeerTimeouts,
    pub identity: Identity,
    pub process: ProcessId,
    /// Receives the connections that other hosts open.
    pub connections: InboxReceiver<OwnedFd>,
    pub port: MeshPort<HostMessage<SlabBuf>>,
}

/// Runs one core on this thread until `start.exit` ends it.
///
/// # Errors
/// When the reactor fails.
pub(super) fn run(start: CoreStart) -> io::Result<()> {
    let plan = MemoryPlan::of(&start.config);
    let mut shares = plan.shares();
    let mut config = CoreConfig {
        pin_cpu: start.pin_cpu,
        backend: match start.config.io_backend {
            IoBackend::Auto => Backend::Auto,
            IoBackend::Uring => Backend::Uring,
            IoBackend::Epoll => Backend::Epoll,
        },
        slab: SlabConfig { budget_bytes: shares.slab, ..CoreConfig::new(start.core).slab },
        recv_buffers: shares.receive,
        spin_us: start.config.spin_us,
        send_file_slots: plan.send_file_slots(),
        ..CoreConfig::new(start.core)
    };
    if matches!(start.links, CoreLinks::Cluster(_)) {
        shares.cache -= shares.pg_log;
        (config.pool_threads, config.uring_workers) = (FILE_THREADS_MAX, FILE_THREADS_MAX.into());
    }
    stria_runtime::run(config, |core| live(core, start, shares))
}

async fn live(core: Core, start: CoreStart, shares: MemoryShares) {
    let CoreStart { shared, control, snapshot, tls, inbox, exit, .. } = start;
    let env = LinuxEnv::new(core);
    let cache = Rc::new(RefCell::new(BodyCache::partition_of(start.cache, start.core, shares.cache)));
    let (gateway, transport) = match start.links {
        CoreLinks::Cluster(network) => {
            let transport = start_transport(&env, network, shares);
            (host_gateway(&env, transport.clone(), cache.clone(), shares), Some(transport))
        }
        CoreLinks::Standalone(port) => (data_plane::start_router(env.clone(), port).pg_client(), None),
    };
    let identities = Identities::new(shared.identities.clone(), snapshot.accounts.clone());
    let state = Rc::new(CoreState {
        logs: CoreLogs::new(&env, &shared.logs),
        transit_memory: TransitMemory::new(shared.services.core_memory_bytes),
        env,
        gateway,
        transport,
        cache,
        shards: RefCell::default(),
        shared,
        control,
        identities: RefCell::new(Rc::new(identities)),
        snapshot: RefCell::new(snapshot.clone()),
        map_health: Default::default(),
        last_usage: RefCell::default(),
        sessions: RefCell::default(),
        access_logs: Default::default(),
        endpoints: Default::default(),
        tier_writer: Semaphore::new(1),
        kms_cache: Default::default(),
        keys: RefCell::new(KeyCache::new()),
        tls: RefCell::new(tls),
        hash_lanes: HashLanes::default(),
        date: RefCell::new(DateCache::default()),
        counters: Counters::default(),
        events: CountingSink::default(),
        stopping: Cell::new(false),
        is_over: Cell::new(false),
        next_history_sum_ns: Cell::new(0),
        stop: Notify::default(),
        snapshot_installed: Notify::default(),
        rates: RateTokens::default(),
        anonymous_rates: RateTokens::default(),
        shares: FairShare::new(shares.budgets(start.shard_count)),
        interrupt_idle: Notify::default(),
    });
    state.install_snapshot(snapshot);
    state.env.spawn(memory::lend_unused_memory(state.clone(), start.config));
    state.env.spawn(run_tasks(state.clone(), start.handovers));
    exit.run(run_tasks(state.clone(), inbox)).await;
    drop(state.shards.take());
}

fn start_transport(env: &LinuxEnv, network: CoreNetwork, shares: MemoryShares) -> Transport {
    let net = TcpNet::new(env, Some(network.identity), network.connections);
    let options = TransportOptions {
        core: env.core(),
        process: network.process,
        attachment_bytes_max: shares.pg_log,
        recovery_bytes_max: shares.recovery,
        timeouts: network.timeouts,
    };
    data_plane::start_transport(env.clone(), net, network.port, options)
}

fn host_gateway(
    env: &LinuxEnv,
    transport: Transport,
    cache: Rc<RefCell<BodyCache>>,
    shares: MemoryShares,
) -> PgClient {
    let options = GatewayOptions { cache, transfer_bytes: shares.pg_log, erasure: ErasureOptions::default() };
    data_plane::start_gateway(env.clone(), transport, options)
}

async fn run_tasks(state: Rc<CoreState>, inbox: InboxReceiver<CoreTask>) {
    loop {
        inbox.recv().await(&state);
    }
}

/// Begins to serve the S3 port on this core. Returns the address to which it is bound.
///
/// # Errors
/// If the port cannot be bound.
pub(super) fn listen(state: &Rc<CoreState>, address: SocketAddr) -> io::Result<SocketAddr> {
    let lease = state.shared.lease.clone();
    state.gateway.set_degraded_reads(move || lease.degraded_reads());
    let lease = state.shared.lease.clone();
    state.gateway.set_typical_flush(move || lease.typical_flush());
    let listener = state.env.runtime().listen(address)?;
    let address = listener.local_addr().unwrap_or(address);
    balance::start(state, &listener, |state, stream| S3_HANDLER.accept(state, stream, None));
    state.env.spawn(accept(state.clone(), listener));
    state.env.spawn(services::run_on_core(state.clone()));
    Ok(address)
}

/// Accepts connections until the core ends.
async fn accept(state: Rc<CoreState>, listener: TcpListener) {
    loop {
        match listener.accept().await {
            Ok(stream) => S3_HANDLER.accept(&state, stream, None),
            Err(_) => state.env.sleep(ACCEPT_RETRY_NS).await,
        }
    }
}
