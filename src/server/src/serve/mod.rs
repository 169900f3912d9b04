//! `stria serve`: starts the data cores and the control thread from the options.
//!
//! All checks that can fail run before any core serves requests, and their errors include a hint.
//! Runs on the main thread.

use std::{
    net::{Ipv4Addr, SocketAddr},
    os::{fd::OwnedFd, unix::fs::PermissionsExt},
    path::Path,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicU16, AtomicU32, AtomicU64},
        mpsc,
    },
    thread,
    time::Instant,
};

use rustls::ServerConfig;
use stria_base::{CoreId, Credentials};
use stria_config::{ClusterConfig, Config, IoBackend, machine, tls::CertificateFiles};
use stria_datadir::{
    DataDir, DataDirError, DeviceReader, SECRET_FILE, StoreRecord,
    volumes::{OpenError, VolumePath},
};
use stria_gateway::{
    context::{Shared, control::CONTROL_QUEUE, cores::Cores, lease::MetadataLease, proxies::Proxies},
    identity::{StaticIdentities, keyring::Keyring},
    telemetry::logs::{Logs, Writers},
};
use stria_meta::Consensus;
use stria_runtime::{InboxReceiver, inbox, mesh, ring_capacity};
use stria_s3::RouteConfig;
use tokio::sync::mpsc as control_queue;

use crate::{
    admin::{
        ScrubSettings, ServerInfo, access::RootAccess, console::Console, startup::StartupServer,
        transport::AdminCertificate, volume_watch::WatchedFile,
    },
    serve::{
        banner::Banner,
        cluster::{ShardHandle, node_record::NodeRecord},
        control::{Control, ServerEvent},
        data_core::{Ready, Start},
        memory::MemoryShares,
        ports::bind,
        store_layout::store_record,
        supervisor_link::SupervisorLink,
    },
};

pub mod banner;
pub mod cluster;
pub mod cluster_tasks;
pub mod control;
mod control_plane;
mod data_core;
mod declared_buckets;
mod error;
pub mod memory;
mod numa;
pub mod ports;
mod process;
mod store_layout;
pub mod supervisor_link;

pub use error::ServeError;
pub use process::EXIT_CONFIG;
pub(crate) use process::own_command;

/// Maximum number of messages from the control thread that wait at a core.
const INBOX_CAPACITY: usize = 256;
/// Maximum number of connections of other nodes that wait for a core.
const LINKS_CAPACITY: usize = 256;
/// Smallest memory for I/O buffers with which a core can work, in bytes: log buffer, replay, a few
/// requests.
const SLAB_BYTES_MIN: usize = 8 << 20;

/// Serves until a signal stops the process. `print` outputs one line for the operator.
///
/// # Errors
/// See [`ServeError`].
pub fn serve(mut config: Config, print: &mut dyn FnMut(&str)) -> Result<(), ServeError> {
    let started = Instant::now();
    let backend_note = check_budget(&config).and_then(|()| check_backend(&config))?;
    let mut certificate =
        config.tls.as_ref().map(|(certificate, key)| CertificateFiles::new(certificate, key));
    let tls = certificate.as_mut().map(CertificateFiles::load).transpose()?;
    let (admin, supervisor) = bind_ports(&mut config)?;
    let links = config.cluster.as_ref().map(|cluster| bind("node-listen", cluster.listen)).transpose()?;
    let mut directory = DataDir::hold(&config.data)?;
    let logs = Logs::start(&config.telemetry, config.cluster.as_ref().map(|cluster| cluster.node.0))?;
    let node = begin_as_node(&mut config, &directory)?;
    let (credentials, are_new) = credentials(&config, &directory)?;
    let (mut record, volumes) = store_record(&config, &directory, node.as_ref())?;
    supervisor_link::set_placement_defaults(&mut config, &volumes);
    let keyring = Arc::new(Keyring::load(&config, &directory, &record.encryption_keys)?);
    let (mut identities, meta) =
        control_plane::open(&mut config, &directory, &credentials, &keyring, (&record, node.as_ref()))?;
    store_layout::wait_for_previous_process(&directory, &volumes)?;
    let (links_in, links_out) = (0..config.cores).map(|_| inbox(LINKS_CAPACITY)).unzip();
    let bundle = cluster::join::read_bundle(&directory, record.pg_count, keyring.ids(), &credentials)?;
    let consensus = control_plane::start(&config, (&directory, meta), node.zip(links), links_in, bundle)?;
    cluster::upgrade::prepare_store(&directory, &mut record, &consensus.snapshots().borrow().cluster)?;
    let operator = identities.operator().principal.canonical_id.clone();
    identities.join(&control_plane::populate(&config, &consensus, &operator, record.pg_count)?);
    machine::limit_connections(&mut config, volumes.len());
    let config = Arc::new(config);
    warn_of_open_secrets(&config, directory.path());
    let lost_keys = keyring.note(&mut record.encryption_keys, &consensus.snapshots().borrow());
    let shared =
        Arc::new(shared(&config, &logs.writers, identities, keyring, record.pg_count, consensus.lease()));
    record_core_count_change(&config, &directory, &mut record, &volumes)?;
    directory.begin_serving(admin.address().unwrap_or(config.admin_listen))?;
    let state = (consensus.snapshots().borrow().clone(), tls);
    let cores =
        start_cores(&config, &shared, &record, &volumes, state, (consensus.shard_handle(), links_out))?;
    let ready = wait_ready(&cores.ready, config.cores, supervisor.as_deref())?;
    note_settled(&ready, &mut record, config.cores)?;
    directory.write_store(&record)?;
    let watched = Arc::new(WatchedFile::all(&volumes, &directory.meta_path()?));
    let about = about(&config, (started, ready[0].listen), &shared, &credentials, watched.clone());
    let (cluster, missing_root_keys) = (consensus.cluster_handle(), lost_keys.clone());
    let control = Control {
        consensus,
        cores: cores.inboxes,
        requests: cores.requests,
        certificate,
        admin: admin.end(),
        about: ServerInfo { cluster, missing_root_keys, ..about },
        watched: watched.clone(),
        shared: shared.clone(),
        supervisor: supervisor.clone(),
    };
    let banner = Banner {
        config: &config,
        credentials: &credentials,
        are_new,
        data: directory.path(),
        ready: &ready,
        backend_note: backend_note.as_deref(),
        lost_keys: &lost_keys,
        started,
    };
    let mut notify = |moment| announce(moment, &banner, supervisor.as_deref(), print);
    control.run(&mut notify).map_err(ServeError::of_end)?;
    let ended = end(cores.threads, &watched);
    logs.end();
    ended.map(|()| directory.end_serving())?;
    print("stopped; everything acknowledged is on disk");
    Ok(())
}

/// Checks that the S3 port is free, and binds the admin port. A port conflict is the most common
/// mistake, so this precedes every write. A node of a drive supervisor shares the S3 port with the
/// other nodes, and has a private admin port.
fn bind_ports(config: &mut Config) -> Result<(StartupServer, Option<Rc<SupervisorLink>>), ServeError> {
    let start = |address| StartupServer::start(bind("admin-listen", address)?).map_err(ServeError::Reactor);
    if config.assignment.is_none() {
        drop(bind("listen", config.listen)?);
        return Ok((start(config.admin_listen)?, None));
    }
    let (link, admin) =
        (SupervisorLink::open().map_err(ServeError::Reactor)?, start((Ipv4Addr::LOCALHOST, 0).into())?);
    config.admin_listen = admin.address().map_err(ServeError::Reactor)?;
    Ok((admin, Some(Rc::new(link))))
}

fn announce(
    moment: ServerEvent,
    banner: &Banner<'_>,
    supervisor: Option<&SupervisorLink>,
    print: &mut dyn FnMut(&str),
) {
    match moment {
        ServerEvent::Ready => supervisor.map_or_else(|| banner.print(print), |link| link.send_ready(banner)),
        ServerEvent::Stopping(count) => {
            print(&format!("stopping: {count} requests in flight; press Ctrl-C again to stop immediately"));
        }
        ServerEvent::StoppingNow => print("stopping now"),
    }
}

/// Waits for the cores to end, and checks that the volumes they wrote to are still in place.
fn end(
    cores: Vec<thread::JoinHandle<std::io::Result<bool>>>,
    watched: &[WatchedFile],
) -> Result<(), ServeError> {
    let mut is_durable = true;
    for core in cores {
        match core.join() {
            Ok(ended) => is_durable &= ended.map_err(ServeError::Reactor)?,
            Err(panic) => std::panic::resume_unwind(panic),
        }
    }
    for lost in watched {
        if let Some(loss) = lost.check() {
            lost.report(&loss);
            is_durable = false;
        }
    }
    if is_durable { Ok(()) } else { Err(ServeError::NotDurable) }
}

/// Records in `record` whether every core's rows are on its own volume, because only then a volume
/// may be missing at the next start. Fails when the volumes of all cores are missing at this start.
fn note_settled(ready: &[Ready], record: &mut StoreRecord, cores: u16) -> Result<(), ServeError> {
    let missing: Vec<&String> = ready.iter().filter_map(|core| core.missing.as_ref()).collect();
    match missing.first() {
        Some(first) if missing.len() == ready.len() => {
            return Err(DataDirError::AllMissing((*first).clone()).into());
        }
        Some(_) => {}
        None => record.settled_cores = ready.iter().all(|core| core.rows_are_local).then_some(cores),
    }
    Ok(())
}

fn about(
    config: &Config,
    (started, listen): (Instant, SocketAddr),
    shared: &Shared,
    root: &Credentials,
    watched: Arc<Vec<WatchedFile>>,
) -> ServerInfo {
    ServerInfo {
        started,
        s3: banner::local_endpoint(config, listen),
        missing_root_keys: Vec::new(),
        is_supervised: config.assignment.is_some(),
        name: config.admin_name.clone(),
        certificate: AdminCertificate::new(config),
        console: Console::new(config, listen.port()),
        process_id: shared.host_id.clone(),
        cores: config.cores,
        sync: config.sync.to_string(),
        memory_bytes: config.memory_bytes,
        scrub: ScrubSettings {
            period_seconds: config.scrub_period_s,
            shallow_period_seconds: config.scrub_shallow_period_s,
            share_percent: config.scrub_share,
            readback_one_in: config.scrub_readback,
        },
        is_stopping: shared.is_stopping.clone(),
        is_database_lost: Arc::default(),
        scrub_metadata: Arc::default(),
        metrics_token: config.telemetry.metrics_token.clone(),
        root: RootAccess::new(root.clone()),
        watched,
        logs: shared.logs.clone(),
        cluster: None,
    }
}

/// Checks that the memory budget and the open file limit suffice for the cores.
fn check_budget(config: &Config) -> Result<(), ServeError> {
    let fits =
        |cores| MemoryShares::of(config.memory_bytes, config.index_bytes, cores).slab >= SLAB_BYTES_MIN;
    if !fits(config.cores) {
        let cores_max = (1..config.cores).rfind(|cores| fits(*cores)).unwrap_or(0);
        return Err(ServeError::Memory { cores: config.cores, cores_max });
    }
    let needed = machine::descriptors_needed(config.cores, config.cores.into());
    match stria_runtime::raise_descriptor_limit() {
        Ok(limit) if limit < needed => Err(ServeError::Descriptors { cores: config.cores, needed, limit }),
        _ => Ok(()),
    }
}

/// Checks that all volumes are in place, because a change of the number of cores moves rows between
/// them.
fn check_all_there(volumes: &[VolumePath], cores: u16) -> Result<(), ServeError> {
    for volume in volumes.iter().filter(|volume| !volume.is_new()) {
        if let Err(error) = DeviceReader::open(&volume.path) {
            let error = OpenError::Volume { path: volume.path.clone(), error };
            return Err(ServeError::Core { core: volume.id.owner(cores), error });
        }
    }
    Ok(())
}

/// Why io_uring is not used although the option `io-backend` allows it; `None` when it is used, or
/// not wanted.
fn check_backend(config: &Config) -> Result<Option<String>, ServeError> {
    match (config.io_backend, stria_runtime::probe()) {
        (IoBackend::Epoll, _) | (_, Ok(_)) => Ok(None),
        (IoBackend::Uring, Err(missing)) => Err(ServeError::Uring(missing)),
        (IoBackend::Auto, Err(missing)) => Ok(Some(missing.to_string())),
    }
}

/// Loads or creates the node's identity. A new node fetches the join bundle (the settings that all
/// nodes share), and redeems its join token for the cluster secret.
fn begin_as_node(config: &mut Config, directory: &DataDir) -> Result<Option<NodeRecord>, ServeError> {
    let admitted = config.cluster.as_ref().map(cluster::join::redeem_token).transpose()?.flatten();
    let node = cluster::node_record::start_incarnation(directory, config.cluster.as_ref())?;
    let Some(cluster) = &mut config.cluster else { return Ok(node) };
    let mut bundle = None;
    if let Some((secret, of_cluster)) = admitted {
        directory.write_secret(SECRET_FILE, &secret.0)?;
        (cluster.secret, bundle) = (Some(secret), Some(of_cluster));
    }
    let is_weak = stria_peer::secret::is_weak(cluster.secret());
    if directory.store()?.is_none() {
        if bundle.is_none() {
            bundle = cluster::join::fetch_bundle(cluster)?;
        }
        if bundle.is_none() && is_weak {
            return Err(cluster::JoinError::WeakSecret.into());
        }
        if let Some(bundle) = bundle {
            cluster::join::write_bundle(directory, &bundle)?;
            config.pg_count = bundle.pg_count;
        }
    }
    if is_weak {
        tracing::warn!(
            "the cluster secret is not 32 random bytes and could be guessed offline; replace it with the output of `openssl rand -hex 32`"
        );
    }
    Ok(node)
}

fn credentials(config: &Config, directory: &DataDir) -> Result<(Credentials, bool), ServeError> {
    if let (Some(access_key), Some(secret_key)) = (&config.root_access_key, &config.root_secret_key) {
        return Ok((Credentials { access_key: access_key.clone(), secret_key: secret_key.clone() }, false));
    }
    let of_cluster = |cluster: &ClusterConfig| stria_peer::secret::root_credentials(cluster.secret());
    let first = || config.cluster.as_ref().map_or_else(stria_datadir::random_credentials, of_cluster);
    let (credentials, are_made) = directory.credentials(first)?;
    let has_store = directory.store()?.is_some();
    if are_made && has_store {
        tracing::warn!(
            "created new root credentials for an existing store; if they were set by options or variables such as MINIO_ROOT_USER before, set those again"
        );
    }
    // Credentials without a store come from a start that failed before it printed them, so they
    // count as new.
    Ok((credentials, are_made || !has_store))
}

/// Warns of files with secrets that others than their owner may read.
fn warn_of_open_secrets(config: &Config, data: &Path) {
    let keys = config.encryption_keys.clone().unwrap_or_else(|| data.join("encryption.keys"));
    let key = config.tls.as_ref().map(|(_, key)| key.clone());
    let secret = config.cluster.as_ref().and_then(|cluster| cluster.secret_file.clone());
    let files = [key, secret, config.file_with_secrets.clone()].into_iter().flatten();
    for path in [data.join("credentials.json"), keys].into_iter().chain(files) {
        let mode = std::fs::metadata(&path).map_or(0, |found| found.permissions().mode() & 0o777);
        if mode & 0o077 != 0 {
            let path = path.display();
            tracing::warn!(
                "{path} contains secrets but is accessible to other users (mode {mode:04o}); run `chmod 600 {path}`"
            );
        }
    }
}

/// If the core count has changed, records durably that rows may be on any volume.
fn record_core_count_change(
    config: &Config,
    directory: &DataDir,
    record: &mut StoreRecord,
    volumes: &[VolumePath],
) -> Result<(), ServeError> {
    let is_settled = record.settled_cores.is_none_or(|cores| cores == config.cores);
    // A cluster node with a missing volume would have lost writes that it acknowledged to its
    // peers.
    if !is_settled || config.cluster.is_some() {
        check_all_there(volumes, config.cores)?;
    }
    if is_settled {
        return Ok(());
    }
    // Record this before any core writes. From then on, a start with the old core count would not
    // find all rows.
    record.settled_cores = None;
    // Volumes that are still to be made are left out of the record: if the process were killed
    // before it made them, the store would miss them.
    let there = volumes.iter().filter(|volume| !volume.is_new()).count();
    let volumes_there = record.volumes[..there].to_vec();
    Ok(directory.write_store(&StoreRecord { volumes: volumes_there, ..record.clone() })?)
}

fn shared(
    config: &Config,
    logs: &Writers,
    identities: StaticIdentities,
    keyring: Arc<Keyring>,
    pg_count: u16,
    lease: MetadataLease,
) -> Shared {
    Shared {
        region: config.region.clone(),
        console: config.console.clone(),
        route: RouteConfig {
            base_domains: config.domains.iter().map(|name| name.to_lowercase()).collect(),
            website_domains: config.website_domains.iter().map(|name| name.to_lowercase()).collect(),
        },
        identities: Arc::new(identities),
        buckets_closed: config.buckets_closed,
        keyring,
        is_tls: config.tls.is_some(),
        refuses_v2: !config.presigned_v2,
        ssec_over_http: config.ssec_over_http,
        bearer_over_http: config.bearer_over_http,
        select_workers: stria_gateway::context::select_workers::SelectWorkers::new(config.select),
        pg_count,
        bucket_pgs: config.bucket_pgs,
        connections: AtomicU32::new(0),
        cores_with_pending_bodies: AtomicU32::new(0),
        is_needed_by_siblings: false.into(),
        connections_max: config.connections_max,
        logs: logs.clone(),
        proxies: Proxies(config.trusted_proxies.clone()),
        oidc_networks: config.oidc_networks.as_slice().into(),
        consistency: config.cluster.as_ref().map(|cluster| cluster.consistency).unwrap_or_default(),
        is_sync_always: config.sync == stria_config::Sync::Always,
        host_id: format!("{:016x}", stria_datadir::random_uuid() as u64),
        cores: config.cores,
        cores_writable: AtomicU16::new(0),
        is_stopping: Arc::default(),
        last_health_check_ms: AtomicU64::new(0),
        lease,
        services: stria_gateway::context::remotes::SharedServices::new(config),
    }
}

/// The threads of the cores while they start, and the channels to them.
struct Started {
    threads: Vec<thread::JoinHandle<std::io::Result<bool>>>,
    inboxes: Cores,
    requests: control_queue::Receiver<stria_gateway::context::control::ControlRequest>,
    ready: mpsc::Receiver<(CoreId, Result<Ready, OpenError>)>,
}

fn start_cores(
    config: &Arc<Config>,
    shared: &Arc<Shared>,
    record: &StoreRecord,
    volumes: &[VolumePath],
    (snapshot, tls): (Arc<stria_meta::Snapshot>, Option<Arc<ServerConfig>>),
    (shard_handle, links): (Option<ShardHandle>, Vec<InboxReceiver<OwnedFd>>),
) -> Result<Started, ServeError> {
    let uuid = u128::from_str_radix(&record.uuid, 16).unwrap_or_default();
    let cpus = numa::place_cores(config, volumes);
    let (control, requests) = control_queue::channel(CONTROL_QUEUE);
    let (ready_sender, ready) = mpsc::channel();
    let mut inboxes = Vec::new();
    let mut threads = Vec::new();
    let ports = mesh(config.cores, ring_capacity(config.cores));
    for (i, (port, links)) in ports.into_iter().zip(links).enumerate() {
        let (sender, receiver) = inbox(INBOX_CAPACITY);
        inboxes.push(sender);
        let start = Start {
            core: CoreId(i as u16),
            pin_cpu: cpus.get(i).copied().filter(|_| config.pin),
            config: config.clone(),
            shared: shared.clone(),
            identity: (uuid, record.pg_count),
            volumes: volumes.to_vec(),
            // In a cluster, the PGs of an unreadable volume would report empty logs in peering.
            allow_missing_volumes: record.settled_cores == Some(config.cores) && config.cluster.is_none(),
            port,
            inbox: receiver,
            control: control.clone(),
            snapshot: snapshot.clone(),
            tls: tls.clone(),
            shard_handle: shard_handle.clone().map(|shard_handle| (shard_handle, links)),
            ready: ready_sender.clone(),
        };
        let thread = thread::Builder::new().name(format!("core-{i}")).spawn(move || data_core::run(start));
        threads.push(thread.map_err(ServeError::Reactor)?);
    }
    Ok(Started { threads, inboxes: Cores::new(inboxes), requests, ready })
}

/// The start reports of all cores, or the first error.
fn wait_ready(
    ready: &mpsc::Receiver<(CoreId, Result<Ready, OpenError>)>,
    cores: u16,
    supervisor: Option<&SupervisorLink>,
) -> Result<Vec<Ready>, ServeError> {
    let mut all = Vec::new();
    while all.len() < usize::from(cores) {
        match ready.recv() {
            Ok((_, Ok(core))) => all.push(core),
            Ok((core, Err(error))) => return Err(ServeError::Core { core, error }),
            Err(_) => {
                return Err(ServeError::Reactor(std::io::Error::other("a core ended before it was ready")));
            }
        }
    }
    supervisor.map_or(Ok(()), |link| link.send_listeners(&mut all)).map_err(ServeError::Reactor)?;
    Ok(all)
}
