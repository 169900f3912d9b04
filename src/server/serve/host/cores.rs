//! Starts the threads of the data cores.

use std::{
    cell::{Cell, RefCell},
    os::fd::OwnedFd,
    rc::Rc,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU32, AtomicU64},
    },
    thread,
};

use rustls::ServerConfig;
use stria_accounts::LoginPolicy;
use stria_base::CoreId;
use stria_config::{
    Config, machine,
    tls::{self, CertificateFiles},
};
use stria_datadir::volumes::OpenError;
use stria_engine::cache::HostCache;
use stria_gateway::{
    context::{
        Shared,
        connections::{ConnectionCounts, CoreEntrance},
        control::{CONTROL_QUEUE, ControlRequest},
        cores::{CoreTask, Cores},
        lease::{LeaseHolder, MetadataLease},
        proxies::Proxies,
    },
    telemetry::logs::Writers,
};
use stria_iam::LDAP_PROVIDER;
use stria_peer::Cancellation;
use stria_placement::ProcessId;
use stria_runtime::{Inbox, InboxReceiver, inbox, mesh, ring_capacity};
use stria_s3::RouteConfig;
use tokio::sync::mpsc;

use super::Host;
use crate::{
    serve::{
        ServeError, checks,
        control::SnapshotPublisher,
        data_core::{self, CoreLinks, CoreNetwork, CoreStart},
        incarnation::StoreIdentity,
        memory, numa,
        shard::ShardPlan,
    },
    task,
};

/// Maximum number of tasks from the control thread that wait at a core.
const INBOX_CAPACITY: usize = 256;
/// Maximum number of client connections on their way to a core.
const HANDOVERS_MAX: usize = 1024;

/// The resources that the host keeps until its cores start.
pub(super) struct CoreInputs {
    /// For each core, the connections that other hosts open.
    pub connections: Vec<InboxReceiver<OwnedFd>>,
    pub tls: Option<(CertificateFiles, Arc<ServerConfig>)>,
    pub logs: Writers,
}

/// The running data cores.
pub(in crate::serve) struct DataCores {
    pub handle: Cores,
    pub shared: Arc<Shared>,
    pub identity: StoreIdentity,
    pub publisher: Rc<SnapshotPublisher>,
    /// The CPU of each core, whether or not it is pinned.
    pub(super) cpus: Vec<usize>,
    /// The cores' requests, until the first drive serves them.
    pub(super) requests: Cell<Option<mpsc::Receiver<ControlRequest>>>,
    pub(super) threads: RefCell<Vec<thread::JoinHandle<()>>>,
    pub(super) exit: Cancellation,
}

impl DataCores {
    /// Starts the cores with the settings of the first drive. A core that fails ends
    /// [`Host::run`].
    pub(super) fn start(
        host: &Host,
        inputs: CoreInputs,
        plan: &Arc<ShardPlan>,
        identity: StoreIdentity,
        nearby: &[Vec<usize>],
    ) -> Self {
        let (count, drives) = (host.config.cores, host.drive_count.get());
        let mut config = plan.config.clone();
        machine::limit_connections(&mut config, drives, drives * plan.files.volumes.len());
        let (entrances, handovers): (Vec<_>, Vec<_>) = (0..count).map(|_| inbox(HANDOVERS_MAX)).unzip();
        let mut handovers = handovers.into_iter();
        let shared = Arc::new(shared(host, &config, plan, &identity, inputs.logs, entrances));
        let (config, exit) = (Arc::new(config), Cancellation::default());
        let cpus = numa::place_cores(count, if drives > 1 { &[] } else { nearby });
        let is_pinned = checks::pins_cores(&config, machine::cpus().len());
        let (control, requests) = mpsc::channel(CONTROL_QUEUE);
        let (certificate, tls) = inputs.tls.unzip();
        let (inboxes, receivers): (Vec<_>, Vec<_>) = (0..count).map(|_| inbox(INBOX_CAPACITY)).unzip();
        let mut receivers = receivers.into_iter();
        let cache = host_cache(&config, inboxes.clone());
        let mut threads = Vec::new();
        for (core, links) in (0..count).map(CoreId).zip(links(host, plan, inputs.connections)) {
            let start = CoreStart {
                core,
                pin_cpu: cpus.get(usize::from(core.0)).copied().filter(|_| is_pinned),
                config: config.clone(),
                shared: shared.clone(),
                shard_count: plan.shares.per_core,
                cache: cache.clone(),
                inbox: receivers.next().expect("one for each core"),
                handovers: handovers.next().expect("one for each core"),
                control: control.clone(),
                tls: tls.clone(),
                snapshot: plan.snapshot.clone(),
                links,
                exit: exit.clone(),
            };
            threads.extend(spawn(start, &host.core_failures));
        }
        let handle = Cores::new(inboxes);
        if let Some(files) = certificate {
            task::spawn(reload_certificate(files, handle.clone()));
        }
        let publisher = Rc::new(SnapshotPublisher::new(handle.clone(), plan.snapshot.epoch));
        Self {
            handle,
            shared,
            identity,
            publisher,
            cpus,
            requests: Cell::new(Some(requests)),
            threads: RefCell::new(threads),
            exit,
        }
    }
}

/// Creates the shared part of the body cache. Its few offers at a time use the cores' `inboxes`.
fn host_cache(config: &Config, inboxes: Vec<Inbox<CoreTask>>) -> Arc<HostCache> {
    let capacity_bytes = memory::MemoryPlan::of(config).cache_capacity_bytes();
    HostCache::new(config.cores, capacity_bytes, move |core, offer| {
        let task: CoreTask = Box::new(move |state| state.cache.borrow_mut().accept(offer));
        inboxes[usize::from(core.0)].try_send(task).is_ok()
    })
}

/// Connects the cores to each other and, in a cluster, to other hosts.
fn links(host: &Host, plan: &ShardPlan, connections: Vec<InboxReceiver<OwnedFd>>) -> Vec<CoreLinks> {
    let cores = host.config.cores;
    let Some((port, cluster)) = host.port.as_ref().zip(plan.cluster.as_ref()) else {
        return mesh(cores, ring_capacity(cores)).into_iter().map(CoreLinks::Standalone).collect();
    };
    let process = ProcessId(port.options().process_id);
    let options = host.config.cluster.as_ref().expect("only a cluster has a peer port");
    let timeouts =
        stria_pg::PeerTimeouts { connect: options.connect_timeout, request: options.request_timeout };
    let network = |(connections, port)| CoreNetwork {
        timeouts,
        identity: cluster.identity.clone(),
        process,
        connections,
        port,
    };
    connections
        .into_iter()
        .zip(mesh(cores, ring_capacity(cores)))
        .map(network)
        .map(CoreLinks::Cluster)
        .collect()
}

fn spawn(start: CoreStart, failures: &mpsc::UnboundedSender<ServeError>) -> Option<thread::JoinHandle<()>> {
    let (core, on_thread) = (start.core, failures.clone());
    let run = move || {
        if let Err(error) = data_core::run(start) {
            let _ = on_thread.send(ServeError::Core { core, error: OpenError::Reactor(error) });
        }
    };
    let thread = thread::Builder::new().name(format!("core-{}", core.0)).spawn(run);
    thread.map_err(|error| failures.send(ServeError::Reactor(error))).ok()
}

fn shared(
    host: &Host,
    config: &Config,
    plan: &ShardPlan,
    identity: &StoreIdentity,
    logs: Writers,
    entrances: Vec<Inbox<CoreTask>>,
) -> Shared {
    let login_provider = stria_gateway::handlers::iam::logins::provider_of(&config.logins);
    let directory = config.logins.ldap.as_ref().map(|_| LDAP_PROVIDER);
    let providers = login_provider.iter().map(|it| it.name()).chain(directory).map(str::to_owned).collect();
    Shared {
        region: config.region.clone(),
        route: RouteConfig {
            base_domains: config.domains.iter().map(|name| name.to_lowercase()).collect(),
            website_domains: config.website_domains.iter().map(|name| name.to_lowercase()).collect(),
        },
        identities: identity.identities.clone(),
        buckets_closed: config.buckets_closed,
        logins: config.logins.clone(),
        login_provider,
        login_policy: LoginPolicy { providers, lifetime_ms: config.logins.lifetime.as_millis() as u64 },
        default_cors: stria_bucket::cors::Cors::for_origins(&config.cors_origins),
        admin_port: (host.admin_address.port(), config.admin_tls),
        keyring: identity.keyring.clone(),
        is_tls: config.tls.is_some(),
        anonymous_rate: config.anonymous_rate,
        refuses_v2: !config.presigned_v2,
        accepts_header_v2: config.signature_v2,
        ssec_over_http: config.ssec_over_http,
        default_encryption: config.encrypt_by_default.then_some(stria_bucket::DefaultEncryption::Server),
        bearer_over_http: config.bearer_over_http,
        select_workers: stria_gateway::context::select_workers::SelectWorkers::new(config.select),
        pg_count: identity.pg_count,
        bucket_pgs: config.bucket_pgs,
        connections: ConnectionCounts::new(config.cores),
        entrances: entrances
            .into_iter()
            .map(|inbox| CoreEntrance { inbox, listener: OnceLock::new() })
            .collect(),
        cores_with_access_logs: AtomicU32::new(0),
        connections_max: config.connections_max,
        logs,
        proxies: Proxies(config.trusted_proxies.clone()),
        oidc_networks: config.oidc_networks.as_slice().into(),
        consistency: config.cluster.as_ref().map(|cluster| cluster.consistency).unwrap_or_default(),
        is_sync_always: config.sync == stria_config::Sync::Always,
        host_id: format!("{:016x}", stria_datadir::random_uuid() as u64),
        cores: config.cores,
        // In a cluster, a write waits for the primary of its PG instead.
        cores_writable: if plan.cluster.is_some() {
            Arc::new(config.cores.into())
        } else {
            plan.writable.clone()
        },
        is_stopping: host.is_stopping.clone(),
        last_health_check_ms: AtomicU64::new(0),
        lease: MetadataLease::new(
            if host.port.is_some() { LeaseHolder::Host(host.id) } else { LeaseHolder::Standalone },
            host.read_only.clone(),
        ),
        services: stria_gateway::context::remotes::SharedServices::new(config),
    }
}

/// Reloads the TLS certificate on all cores whenever its files change.
async fn reload_certificate(mut files: CertificateFiles, cores: Cores) {
    loop {
        tokio::time::sleep(tls::LOOK_INTERVAL).await;
        match files.reload() {
            None => {}
            Some(Ok(settings)) => {
                cores.run(move |core| drop(core.tls.replace(Some(settings)))).await;
                tracing::info!("reloaded the TLS certificate of the S3 port");
            }
            Some(Err(error)) => {
                tracing::error!(%error, "cannot reload the TLS certificate; keeping the previous one")
            }
        }
    }
}
