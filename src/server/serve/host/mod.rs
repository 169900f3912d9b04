//! The host: the ports, logs and data cores of the process, and the drives that run in it.
//!
//! The cores start when the first drive has opened, because they need its keys and metadata. They
//! accept S3 connections once a drive serves, and keep them while drives come and go.

mod certificate;
mod cores;
mod options;
mod setup;
mod shutdown;

use std::{
    cell::{Cell, OnceCell, RefCell},
    collections::BTreeSet,
    io,
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    os::fd::OwnedFd,
    rc::{Rc, Weak},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use rustls::ServerConfig;
use stria_base::CoreId;
use stria_config::{Config, tls::CertificateFiles};
use stria_datadir::volumes::OpenError;
use stria_gateway::{
    context::{
        read_only::{QuorumStatus, ReadOnlySwitch},
        shards::Shards,
    },
    telemetry::logs::Logs,
};
use stria_meta::Snapshot;
use stria_peer::{PeerPort, PortOptions, block_on_and_shut_down, operator_ca::SharedCertificate};
use stria_placement::{DriveId, DriveState, HostId, quorum};
use stria_runtime::inbox;
use tokio::sync::{Mutex, mpsc, watch};

use self::{
    certificate::WatchedCertificate,
    cores::{CoreInputs, DataCores},
};
use super::{
    ServeError, StopSignals, checks,
    cluster::{ControlPlane, Siblings},
    control::{self, MetadataWriter},
    data_core,
    incarnation::StoreIdentity,
    memory, numa,
    ports::bind,
    shard::ShardPlan,
};
use crate::{
    admin::{
        self, AdminPort, ClusterHandle, RunningDrive, ServerInfo, drives::DriveSender, history::History,
    },
    task,
};

/// Maximum number of connections of other hosts that wait for a core.
const CONNECTIONS_CAPACITY: usize = 256;
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The ports and settings of a host that has passed all checks that need no drive.
pub struct Ports {
    started: Instant,
    admin: TcpListener,
    /// The port of `--metrics-port`, if it has one of its own.
    metrics: Option<TcpListener>,
    /// `None` on a standalone server.
    peer: Option<TcpListener>,
    /// `None` for plain HTTP.
    tls: Option<(CertificateFiles, Arc<ServerConfig>)>,
    /// The certificate for the peer port from the operator's CA, if there is one.
    certificate: Option<WatchedCertificate>,
    backend_note: Option<String>,
    drives: usize,
}

impl Ports {
    /// Checks the options for a host with this many drives, and binds its ports. A port conflict is
    /// the most common mistake, so this precedes every write.
    ///
    /// # Errors
    /// See [`ServeError`].
    pub fn bind(config: &Config, drives: usize) -> Result<Self, ServeError> {
        let started = Instant::now();
        checks::disable_core_dumps();
        checks::avoid_oversized_huge_pages();
        checks::check_budget(config, drives)?;
        if config.admin_tls && config.tls.is_none() {
            return Err(ServeError::AdminTls);
        }
        for path in config.tls.iter().map(|(_, key)| key).chain(&config.file_with_secrets) {
            checks::warn_if_accessible(path);
        }
        let backend_note = checks::check_backend(config)?;
        let files = config.tls.as_ref().map(|(certificate, key)| CertificateFiles::new(certificate, key));
        let tls = files.map(|mut files| files.load().map(|settings| (files, settings))).transpose()?;
        let files = config.cluster.as_ref().and_then(|cluster| cluster.certificate.clone());
        let certificate = files.map(WatchedCertificate::load).transpose()?;
        // Each core binds the S3 port later.
        drop(bind("listen", config.listen)?);
        let admin = bind("admin-listen", config.admin_listen)?;
        let peer = config.cluster.as_ref().map(|cluster| bind("node-listen", cluster.listen)).transpose()?;
        let metrics = config.metrics_listen.map(|address| bind("metrics-port", address)).transpose()?;
        Ok(Self { started, admin, metrics, peer, tls, certificate, backend_note, drives })
    }

    fn release_on_drop(&self) -> io::Result<PortRelease> {
        let listeners = std::iter::once(&self.admin).chain(&self.metrics).chain(&self.peer);
        let sockets = listeners.map(|listener| Ok(OwnedFd::from(listener.try_clone()?).into()));
        sockets.collect::<io::Result<_>>().map(PortRelease)
    }
}

/// Frees the admin port and the peer port when it is dropped. The exit of the process would not: it
/// closes no descriptor while a thread waits for a hung drive, so the next server could not start.
struct PortRelease(Vec<TcpStream>);

impl Drop for PortRelease {
    fn drop(&mut self) {
        // `shutdown` makes a socket stop listening, however many descriptors refer to it.
        self.0.iter().for_each(|socket| drop(socket.shutdown(Shutdown::Both)));
    }
}

/// The parts of a host's identity that its drives determine, and the way to their manager.
pub struct HostDrives {
    /// The host's id; 0 on a standalone server.
    pub host: HostId,
    /// The drives with which the host was formatted.
    pub initial_drives: Vec<DriveId>,
    /// Receives the admin port's requests about the drives.
    pub requests: DriveSender,
}

/// The state of the process on its control thread.
pub struct Host {
    /// The options of the process.
    pub config: Config,
    /// The id of the host; 0 on a standalone server.
    pub id: HostId,
    /// When the process started.
    pub started: Instant,
    /// The number of drives among which the memory for indexes is divided.
    pub drive_count: Cell<usize>,
    /// Why io_uring is not used although the options allow it.
    pub backend_note: Option<String>,
    /// `None` on a standalone server.
    pub(super) port: Option<PeerPort>,
    pub(crate) siblings: Siblings,
    /// The address to which the admin port is bound.
    pub admin_address: SocketAddr,
    /// With `--from-copies`, the listener of the peer port, which is idle until a drive starts.
    pub copies_listener: Cell<Option<TcpListener>>,
    pub(super) read_only: ReadOnlySwitch,
    /// Held while deciding whether to stop a hung drive.
    pub(super) stopping_drive: Mutex<()>,
    /// The drives that had panicked repeatedly when they were to start.
    pub(super) panicked_drives: RefCell<BTreeSet<DriveId>>,
    /// The error of the last check of the LDAP directory's users, if it has failed.
    pub(super) directory_error: watch::Sender<Option<String>>,
    /// The limits on the metadata, which depend on `drive_count`.
    pub(super) metadata_limits: watch::Sender<stria_meta::memory_limit::MetadataLimits>,
    logs: Cell<Logs>,
    core_inputs: Cell<Option<CoreInputs>>,
    cores: OnceCell<DataCores>,
    core_failures: mpsc::UnboundedSender<ServeError>,
    /// The address of the S3 port, once the cores accept connections.
    listening: tokio::sync::OnceCell<SocketAddr>,
    /// The shards of the drives that are starting or running.
    placed: RefCell<Vec<Shards>>,
    writers: RefCell<Vec<Rc<MetadataWriter>>>,
    /// The drives of `writers`, for the admin port.
    running: watch::Sender<Vec<RunningDrive>>,
    admin: AdminPort,
    history: History,
    is_ready: Arc<AtomicBool>,
    /// The number of declarations that could not be applied.
    setup_errors: Arc<AtomicUsize>,
    is_stopping: Arc<AtomicBool>,
}

impl Host {
    /// Makes this thread the control thread of a new host, and runs `main` on it.
    ///
    /// # Errors
    /// That of `main`, or of a thread that cannot start.
    pub fn run<E: From<ServeError>>(
        config: Config,
        ports: Ports,
        drives: HostDrives,
        main: impl AsyncFnOnce(&Rc<Self>, &mut StopSignals) -> Result<(), E>,
    ) -> Result<(), E> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        // A blocking task may hang on a drive, so the runtime does not wait for those.
        block_on_and_shut_down(runtime.map_err(ServeError::Reactor)?, async {
            let _ports = ports.release_on_drop().map_err(ServeError::Reactor)?;
            let (core_failures, mut failures) = mpsc::unbounded_channel();
            let (host, mut signals) = Self::new(config, ports, drives, core_failures)?;
            tokio::select! {
                Some(error) = failures.recv() => Err(error.into()),
                outcome = main(&host, &mut signals) => outcome,
            }
        })
    }

    fn new(
        config: Config,
        ports: Ports,
        drives: HostDrives,
        core_failures: mpsc::UnboundedSender<ServeError>,
    ) -> Result<(Rc<Self>, StopSignals), ServeError> {
        let HostDrives { host: host_id, initial_drives, requests } = drives;
        let id = config.cluster.as_ref().map(|_| host_id);
        let logs = Logs::start(&config.telemetry, id.map(|id| id.0))?;
        let signals = StopSignals::install(logs.writers.clone()).map_err(ServeError::Reactor)?;
        let (senders, connections) = (0..config.cores).map(|_| inbox(CONNECTIONS_CAPACITY)).unzip();
        let certificate = ports.certificate.as_ref().map(|it| it.shared.clone());
        if let Some(watched) = ports.certificate {
            task::spawn(watched.watch());
        }
        let start_port = |listener| {
            let cluster = config.cluster.as_ref().expect("only a cluster has a peer port");
            let options = PortOptions {
                host: host_id,
                seeds: cluster.seeds.clone(),
                discovery: cluster.search.as_ref().map(|search| search.method.clone()),
                process_id: stria_datadir::random_uuid() as u64,
                initial_drives,
                certificate,
            };
            PeerPort::start(listener, options, senders)
        };
        let read_only = ReadOnlySwitch::default();
        if id.is_none() {
            read_only.update(QuorumStatus {
                has_lease: true,
                has_cluster_time: true,
                have_pgs_quorums: true,
                ..QuorumStatus::default()
            });
        }
        let metadata_limits =
            watch::Sender::new(memory::MemoryPlan::of(&config).metadata_limits(ports.drives));
        let copies_listener =
            ports.peer.as_ref().filter(|_| config.is_from_copies).map(TcpListener::try_clone);
        let host = Self {
            copies_listener: Cell::new(copies_listener.transpose().map_err(ServeError::Reactor)?),
            port: ports.peer.map(start_port).transpose().map_err(ServeError::Reactor)?,
            siblings: Siblings::default(),
            id: host_id,
            admin_address: ports.admin.local_addr().unwrap_or(config.admin_listen),
            admin: AdminPort::start(ports.admin, ports.metrics, &config, requests, read_only.clone())
                .map_err(|error| ServeError::Bind {
                    option: "admin-listen",
                    address: config.admin_listen,
                    error,
                    holder: None,
                })?,
            history: History::new(host_id),
            read_only,
            core_inputs: Cell::new(Some(CoreInputs {
                connections,
                tls: ports.tls,
                logs: logs.writers.clone(),
            })),
            config,
            started: ports.started,
            drive_count: Cell::new(ports.drives),
            backend_note: ports.backend_note,
            stopping_drive: Mutex::new(()),
            panicked_drives: RefCell::default(),
            directory_error: watch::Sender::default(),
            metadata_limits,
            logs: Cell::new(logs),
            cores: OnceCell::new(),
            core_failures,
            listening: tokio::sync::OnceCell::new(),
            placed: RefCell::default(),
            writers: RefCell::default(),
            running: watch::Sender::default(),
            is_ready: Arc::default(),
            setup_errors: Arc::default(),
            is_stopping: Arc::default(),
        };
        let host = Rc::new(host);
        if id.is_some() {
            task::spawn_local(Self::watch_quorums(Rc::downgrade(&host)));
        }
        Ok((host, signals))
    }

    /// Keeps the typical flush time and the read-only switch up to date, also while no lease is
    /// renewed.
    async fn watch_quorums(host: Weak<Self>) {
        let update = |host: Rc<Self>| {
            host.update_typical_flush();
            host.update_read_only();
        };
        while host.upgrade().map(update).is_some() {
            admin::period::next_period(QUORUM_CHECK_INTERVAL).await;
        }
    }

    /// Finding the typical flush visits all drives of the cluster, so only one drive does that.
    fn update_typical_flush(&self) {
        let running = self.running.borrow();
        let clusters = running.iter().filter_map(|drive| drive.cluster.as_ref());
        let Some(flush) = clusters.clone().next().map(|cluster| cluster.typical_flush()) else { return };
        clusters.for_each(|cluster| cluster.lease.set_typical_flush(flush));
        self.cores().shared.lease.set_typical_flush(flush);
    }

    fn update_read_only(&self) {
        let running = self.running.borrow();
        let clusters = running.iter().filter_map(|drive| drive.cluster.as_ref());
        let newest = clusters.clone().max_by_key(|cluster| cluster.state().epoch);
        let Some(port) = &self.port else { return };
        // Without any drive there is nothing to read from.
        let Some(newest) = newest else { return self.read_only.update(QuorumStatus::default()) };
        let (map, voters) = (newest.state().cluster.clone(), newest.raft_status().voters);
        let members =
            map.drives.iter().filter(|(_, drive)| drive.state != DriveState::Removed).map(|(id, _)| id);
        let is_only_host = members.chain(&voters).all(|id| id.belongs_to(port.options().host));
        let running_voters = clusters.clone().filter(|cluster| voters.contains(&cluster.drive)).count();
        let has_lease = clusters.clone().any(|cluster| cluster.lease.is_valid());
        self.read_only.update(QuorumStatus {
            has_lease,
            has_cluster_time: stria_peer::clock::is_known(),
            have_pgs_quorums: map.pgs.iter().all(|mapping| map.has_quorum(mapping)),
            is_only_host,
            // A drive that is still starting votes too.
            lacks_voters: is_only_host
                && running_voters + self.starting_drives() < quorum::write(voters.len())
                && self.is_ready(),
        });
    }

    fn starting_drives(&self) -> usize {
        self.placed.borrow().len().saturating_sub(self.running.borrow().len())
    }

    /// Returns the keys of the data cores, if they are running.
    pub(super) fn keyring(&self) -> Option<Arc<stria_identity::keyring::Keyring>> {
        self.cores.get().map(|cores| cores.identity.keyring.clone())
    }

    pub(super) fn cores(&self) -> &DataCores {
        self.cores.get().expect("the first drive starts the cores")
    }

    /// Returns the address of the S3 port; `None` before a drive has served.
    #[must_use]
    pub fn listen_address(&self) -> Option<SocketAddr> {
        self.listening.get().copied()
    }

    /// Returns the address at which this machine reaches the peer port; `None` if it is standalone.
    #[must_use]
    pub fn peer_address(&self) -> Option<SocketAddr> {
        self.port.as_ref().map(PeerPort::local_address)
    }

    /// Whether the host has finished its start.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.is_ready.load(Ordering::Relaxed)
    }

    /// Whether a stop signal has arrived.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed)
    }

    /// Returns the drives that run, whether or not they can serve.
    #[must_use]
    pub fn running_drives(&self) -> Vec<RunningDrive> {
        self.running.borrow().clone()
    }

    /// Returns `drive` if it runs.
    #[must_use]
    pub fn running_drive(&self, drive: DriveId) -> Option<RunningDrive> {
        self.running.borrow().iter().find(|running| running.shards.drive == drive).cloned()
    }

    /// Whether `drive` is one of the host's drives, and does not run here.
    #[must_use]
    pub fn has_stopped(&self, drive: DriveId) -> bool {
        drive.belongs_to(self.id) && self.running.borrow().iter().all(|running| running.shards.drive != drive)
    }

    /// Returns the way to the cluster through the most responsive drive other than `drive`.
    #[must_use]
    pub fn cluster_without(&self, drive: DriveId) -> Option<ClusterHandle> {
        let running = self.running.borrow();
        let others = running.iter().filter(|other| other.shards.drive != drive);
        others.max_by_key(|other| other.responsiveness())?.cluster.clone()
    }

    /// Whether Raft and all PGs of `drive` have a quorum without it.
    pub async fn is_dispensable(&self, drive: DriveId) -> bool {
        let Some(cluster) = self.cluster_without(drive) else { return false };
        // The cluster may not know yet that another drive has just stopped.
        let membership = admin::cluster::membership::confirmed(&cluster, |other| self.has_stopped(other))
            .await
            .unwrap_or_default();
        membership
            .drive(drive.0)
            .is_some_and(|member| member.dependent_pgs == 0 && !member.is_needed_for_raft)
    }

    /// Whether the shards of some drive are still opening their store.
    pub(super) fn is_replaying(&self) -> bool {
        self.starting_drives() > 0
    }

    /// Returns the writer of the most responsive drive.
    pub(super) fn writer(&self) -> Option<Rc<MetadataWriter>> {
        self.writers.borrow().iter().max_by_key(|writer| writer.drive.responsiveness()).cloned()
    }

    /// Gives all cores a snapshot, unless they have it or a newer one.
    pub(super) async fn publish(&self, snapshot: &Arc<Snapshot>) {
        self.cores().publisher.publish(snapshot).await;
    }

    /// Divides the memory of the running cores among [`Self::drive_count`] drives.
    pub async fn divide_memory(&self) {
        let (config, drives) = (Arc::new(self.config.clone()), self.drive_count.get());
        self.metadata_limits.send_replace(memory::MemoryPlan::of(&config).metadata_limits(drives));
        self.cores().handle.run(move |core| memory::divide_among_drives(core, &config, drives)).await;
    }

    /// Chooses the cores for the shards of a drive, after starting the cores if necessary. `nearby`
    /// has the CPUs near each of its volumes.
    pub(super) fn place(
        &self,
        plan: &Arc<ShardPlan>,
        identity: StoreIdentity,
        nearby: &[Vec<usize>],
    ) -> Shards {
        if let Some(inputs) = self.core_inputs.take() {
            self.cores.get_or_init(|| DataCores::start(self, inputs, plan, identity, nearby));
        }
        let DataCores { handle, cpus, .. } = self.cores();
        let placement: Vec<CoreId> = if plan.shards < self.config.cores {
            let placed = self.placed.borrow();
            let load = |core| placed.iter().filter(|shards| shards.placement.contains(&core)).count();
            numa::place_shards(plan.shards, &nearby[0], cpus, &handle.ids().map(load).collect::<Vec<_>>())
        } else {
            handle.ids().collect()
        };
        let shards = Shards { cores: handle.clone(), drive: plan.drive_id, placement: placement.into() };
        self.placed.borrow_mut().push(shards.clone());
        shards
    }

    /// Begins to use a drive whose shards are ready, and waits briefly for its metadata lease. The
    /// first drive then opens the S3 port and the admin port.
    pub(super) async fn admit(
        self: &Rc<Self>,
        drive: RunningDrive,
        consensus: Rc<ControlPlane>,
    ) -> Result<(), ServeError> {
        if let Some(cluster) = &drive.cluster {
            cluster.shards.get_or_init(|| drive.shards.clone());
            cluster.history.get_or_init(|| self.history.clone());
        }
        let (host, lease) = (Rc::downgrade(self), consensus.lease());
        lease.begin_serving();
        let on_renewed = move || host.upgrade().iter().for_each(|host| host.update_lease());
        let writer = MetadataWriter::start(drive, consensus, self.cores().publisher.clone(), on_renewed);
        self.change_writers(|writers| writers.push(writer));
        if let Some(requests) = self.cores().requests.take() {
            task::spawn_local(control::serve_requests(self.clone(), requests));
        }
        // A client whose connection is refused tries another host, instead of waiting here.
        lease.wait(tokio::time::sleep).await;
        let listen = self.listening.get_or_try_init(|| self.listen()).await?;
        self.admin.open(|| self.server_info(*listen));
        Ok(())
    }

    /// Stops using a drive. Afterwards its lease no longer lets the cores serve.
    pub(super) fn withdraw(&self, shards: &Shards) {
        self.placed.borrow_mut().retain(|placed| placed.drive != shards.drive);
        self.change_writers(|writers| {
            writers
                .extract_if(.., |writer| writer.drive.shards.drive == shards.drive)
                .for_each(|writer| writer.stop());
        });
    }

    fn change_writers(&self, change: impl FnOnce(&mut Vec<Rc<MetadataWriter>>)) {
        change(&mut self.writers.borrow_mut());
        self.running.send_replace(self.writers.borrow().iter().map(|writer| writer.drive.clone()).collect());
        self.update_lease();
        self.update_read_only();
    }

    fn update_lease(&self) {
        let running = self.running.borrow();
        self.cores()
            .shared
            .lease
            .follow(running.iter().filter_map(|drive| Some(&drive.cluster.as_ref()?.lease)));
    }

    async fn listen(&self) -> Result<SocketAddr, ServeError> {
        let (cores, address) = (self.cores(), self.config.listen);
        let mut bound = Vec::new();
        for (core, outcome) in
            cores.handle.ids().zip(cores.handle.run(move |it| data_core::listen(it, address)).await)
        {
            bound.push(
                outcome.map_err(|error| ServeError::Core { core, error: OpenError::Port(address, error) })?,
            );
        }
        Ok(bound[0])
    }

    /// Returns the certificate for the peer port from the operator's CA, if there is one.
    pub(crate) fn certificate(&self) -> Option<&SharedCertificate> {
        self.port.as_ref()?.options().certificate.as_ref()
    }

    fn server_info(&self, listen: SocketAddr) -> ServerInfo {
        let (config, DataCores { handle, shared, identity, .. }) = (&self.config, self.cores());
        ServerInfo {
            started: self.started,
            s3: super::banner::local_endpoint(config, listen),
            missing_root_keys: identity.keyring.without_declared_losses(&identity.lost_keys),
            keyring: shared.keyring.clone(),
            host_certificate: self.certificate().cloned(),
            console: admin::console::Console::new(config, listen.port()),
            history: self.history.clone(),
            process_id: shared.host_id.clone(),
            data_cores: handle.clone(),
            cores: config.cores,
            pg_count: identity.pg_count,
            sync: config.sync.to_string(),
            memory_bytes: config.memory_bytes,
            scrub: stria_api::server::ScrubSettings {
                period_seconds: config.scrub_period_s,
                shallow_period_seconds: config.scrub_shallow_period_s,
                share_percent: config.scrub_share,
                readback_one_in: config.scrub_readback,
            },
            is_ready: self.is_ready.clone(),
            setup_errors: self.setup_errors.clone(),
            directory_error: self.directory_error.subscribe(),
            metadata_limits: self.metadata_limits.subscribe(),
            is_stopping: self.is_stopping.clone(),
            lease: shared.lease.clone(),
            metrics_token: config.telemetry.metrics_token.clone(),
            metrics_public: config.telemetry.metrics_public,
            cluster_name: config.telemetry.cluster_name.clone(),
            root: admin::access::RootAccess::new(identity.credentials.clone()),
            logs: shared.logs.clone(),
            drives: self.running.subscribe(),
        }
    }
}
