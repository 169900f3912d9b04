//! The peer port of a host, and the `peers` thread that serves it.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener},
    os::fd::OwnedFd,
    sync::{Arc, OnceLock},
    thread,
};

use stria_base::Secret;
use stria_placement::{DriveId, HostId};
use stria_runtime::Inbox;
use tokio::{
    runtime::{Builder, Runtime},
    sync::{Notify, mpsc, watch},
    task::LocalSet,
};

use crate::{
    Cancellation, Discovery, PeerConnections, PeerNetwork, attached::AttachedDrive, endpoint,
    identity::Identity, join::JoinBundle, operator_ca::SharedCertificate,
};

/// The settings of a peer port.
#[derive(Clone, Debug)]
pub struct PortOptions {
    /// The host's id, which its certificate names.
    pub host: HostId,
    /// The addresses of hosts to connect to, as `HOST:PORT`.
    pub seeds: Vec<String>,
    /// The method for finding further hosts, if any.
    pub discovery: Option<Discovery>,
    /// A random id of this process.
    pub process_id: u64,
    /// The drives with which this host takes part in creating a cluster, which waits for all of
    /// them. The list must not change between starts until the cluster exists. Any other drive of
    /// this host only ever joins an existing cluster.
    pub initial_drives: Vec<DriveId>,
    /// The host's certificate from the operator's CA, if it has one.
    pub certificate: Option<SharedCertificate>,
}

impl PortOptions {
    /// Returns a new identity of the host, for requests from outside its port.
    #[must_use]
    pub fn guest_identity(&self, secret: &Secret) -> Identity {
        Identity::with_options(self.host, secret, 0, self.certificate.as_ref())
    }
}

/// The reason why a drive cannot use its host's port. Each message includes the remedy.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum AttachError {
    /// The drive has another cluster secret than the port.
    #[error(
        "this drive has another cluster secret than the other drives of this host; if it belongs to this host, copy cluster.secret from another drive; otherwise it holds the data of another cluster, so remove it from the options, and empty it only if that data is no longer needed"
    )]
    DifferentSecret,
    /// The drive has another restore id than the port.
    #[error(
        "this drive and the other drives of this host are from different recoveries from copies; remove it from the options, or start every host with --from-copies"
    )]
    DifferentRestore,
    /// The host's certificate does not cover the drive's id.
    #[error("drive {drive} belongs to another host than {host}; return it to that host")]
    ForeignDrive {
        /// The drive that was to be attached.
        drive: DriveId,
        /// The id of this host.
        host: HostId,
    },
    /// A drive with this id is attached.
    #[error("drive {0} is already running on this host; remove its copy from the options")]
    AlreadyAttached(DriveId),
}

/// The cluster secret, and the host's identity that derives from it.
#[derive(Clone)]
pub(crate) struct HostCredentials {
    pub secret: Secret,
    restore_id: u64,
    pub identity: Identity,
}

/// The drives that are attached to a port.
pub(crate) type AttachedDrives = BTreeMap<DriveId, Arc<AttachedDrive>>;
/// A function that spawns a task on the `peers` thread.
pub(crate) type TaskSpawner = Box<dyn FnOnce() + Send>;

/// The state of a port that all threads share.
pub(crate) struct Host {
    pub options: PortOptions,
    /// The address to which the port is bound.
    pub listen: SocketAddr,
    pub credentials: OnceLock<HostCredentials>,
    /// Subscribers are also notified when `credentials` is set.
    pub attached: watch::Sender<Arc<AttachedDrives>>,
    /// The drives with ids of this host that were last seen in another process.
    pub moved_drives: watch::Sender<BTreeSet<DriveId>>,
    /// Notified at every tick of the host's timer.
    pub tick: Notify,
    pub tasks: mpsc::UnboundedSender<TaskSpawner>,
}

impl Host {
    fn new(options: PortOptions, listen: SocketAddr, tasks: mpsc::UnboundedSender<TaskSpawner>) -> Arc<Self> {
        Arc::new(Self {
            options,
            listen,
            credentials: OnceLock::new(),
            attached: watch::Sender::default(),
            moved_drives: watch::Sender::default(),
            tick: Notify::new(),
            tasks,
        })
    }

    /// Returns the drives that are attached now.
    pub fn drives(&self) -> Arc<AttachedDrives> {
        self.attached.borrow().clone()
    }

    /// Returns an attached drive that belongs to a cluster. The join bundle of any other drive may
    /// still be replaced.
    pub fn cluster_member(&self) -> Option<Arc<AttachedDrive>> {
        let drives = self.drives();
        let members =
            drives.values().map(|drive| (drive, drive.local.heartbeat())).filter(|(_, it)| it.has_cluster);
        // A stray drive of another cluster reaches none of its siblings, and a hung one lags.
        members
            .max_by_key(|(drive, heartbeat)| (drive.reachable_count(), heartbeat.applied))
            .map(|(drive, _)| drive.clone())
    }

    /// Returns the address at which this machine reaches the port.
    pub fn local_address(&self) -> SocketAddr {
        match self.listen {
            address if !address.ip().is_unspecified() => address,
            SocketAddr::V4(address) => (Ipv4Addr::LOCALHOST, address.port()).into(),
            SocketAddr::V6(address) => (Ipv6Addr::LOCALHOST, address.port()).into(),
        }
    }

    /// Returns the host's identity. The first call decides the cluster secret and the restore id.
    pub fn identity(&self, secret: &Secret, restore_id: u64) -> Result<Identity, AttachError> {
        let create = || {
            let PortOptions { host, certificate, .. } = &self.options;
            let identity = Identity::with_options(*host, secret, restore_id, certificate.as_ref());
            HostCredentials { secret: secret.clone(), restore_id, identity }
        };
        let credentials = self.credentials.get_or_init(create);
        if credentials.secret != *secret {
            return Err(AttachError::DifferentSecret);
        }
        if credentials.restore_id != restore_id {
            return Err(AttachError::DifferentRestore);
        }
        self.attached.send_modify(|_| {});
        Ok(credentials.identity.clone())
    }
}

/// The peer port of a host, to which any number of drives attach. Clones share the port, and work
/// on any thread. Dropping the last one closes all connections and joins the `peers` thread.
#[derive(Clone)]
pub struct PeerPort {
    host: Arc<Host>,
    _thread: Option<Arc<PeerThread>>,
}

impl PeerPort {
    /// Starts the `peers` thread. It accepts and opens connections once it knows the cluster
    /// secret. A data connection for `core` goes to `data_cores[core % data_cores.len()]`.
    ///
    /// # Errors
    /// If the listener cannot be used or the thread cannot be spawned.
    pub fn start(
        listener: TcpListener,
        options: PortOptions,
        data_cores: Vec<Inbox<OwnedFd>>,
    ) -> io::Result<Self> {
        let (tasks, task_queue) = mpsc::unbounded_channel();
        let host = Host::new(options, listener.local_addr()?, tasks);
        listener.set_nonblocking(true)?;
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let listener = {
            let _context = runtime.enter();
            tokio::net::TcpListener::from_std(listener)?
        };
        let stop = Cancellation::default();
        let (shared, stopped) = (host.clone(), stop.clone());
        let thread = thread::Builder::new().name("peers".into()).spawn(move || {
            let serve = endpoint::run(shared, Box::new(listener), data_cores, task_queue);
            block_on_and_shut_down(runtime, stopped.run(serve));
        })?;
        Ok(Self { host, _thread: Some(Arc::new(PeerThread { stop, thread: Some(thread) })) })
    }

    /// Like [`Self::start`], without a thread or data cores. The caller runs the returned future in
    /// a [`LocalSet`], and `network` accepts connections at `listen`.
    pub fn start_as_task(
        network: Box<dyn PeerNetwork>,
        listen: SocketAddr,
        options: PortOptions,
    ) -> (Self, impl Future<Output = ()>) {
        let (tasks, task_queue) = mpsc::unbounded_channel();
        let host = Host::new(options, listen, tasks);
        (Self { host: host.clone(), _thread: None }, endpoint::run(host, network, Vec::new(), task_queue))
    }

    /// Returns the settings with which the port was started.
    #[must_use]
    pub fn options(&self) -> &PortOptions {
        &self.host.options
    }

    /// Returns the address at which this machine reaches the port: the bound address, or loopback
    /// if the port is bound to all addresses.
    #[must_use]
    pub fn local_address(&self) -> SocketAddr {
        self.host.local_address()
    }

    /// Returns the host's TLS identity. The first call, or the first drive that attaches, decides
    /// the port's cluster secret and restore id.
    ///
    /// # Errors
    /// If the port has another secret or restore id.
    pub fn identity(&self, secret: &Secret, restore_id: u64) -> Result<Identity, AttachError> {
        self.host.identity(secret, restore_id)
    }

    /// Creates the handle for one incarnation of `drive`. It reaches no peer until it is attached.
    #[must_use]
    pub fn connections(&self, drive: DriveId) -> PeerConnections {
        PeerConnections::new(self.host.clone(), drive)
    }

    /// Returns the cluster secret and the join bundle, if an attached drive belongs to a cluster.
    #[must_use]
    pub fn sibling_bundle(&self) -> Option<(Secret, JoinBundle)> {
        let member = self.host.cluster_member()?;
        Some((self.host.credentials.get()?.secret.clone(), member.bundle.clone()))
    }
}

/// The `peers` thread. Dropping it stops and joins the thread.
struct PeerThread {
    stop: Cancellation,
    thread: Option<thread::JoinHandle<()>>,
}

impl Drop for PeerThread {
    fn drop(&mut self) {
        self.stop.cancel();
        // A panic in the thread has already aborted the process.
        let _ = self.thread.take().map(thread::JoinHandle::join);
    }
}

/// Runs `work`, then shuts the runtime down without waiting for DNS lookups, which cannot be
/// cancelled and may take a minute.
pub fn block_on_and_shut_down<T>(runtime: Runtime, work: impl Future<Output = T>) -> T {
    let output = LocalSet::new().block_on(&runtime, work);
    runtime.shutdown_background();
    output
}
