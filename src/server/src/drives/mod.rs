//! `stria serve --drive`: a supervisor that runs one cluster node per drive.
//!
//! Each drive is a complete data directory, and its node is an ordinary `stria serve` in a process
//! of its own. Logs, indexes, metadata and keys thus survive a drive through the cluster's
//! protocols, and a hung drive or a crash affects only one process. The supervisor stores nothing
//! and is not on the data path:
//!
//! - It sorts the drives into nodes (`inventory`), starts them, and restarts those that exit
//!   (`node`). A node that keeps failing is marked out, so that its data is rebuilt at once.
//! - All nodes listen on the one S3 port with `SO_REUSEPORT`. The supervisor shuts down the
//!   listeners of a node that cannot serve while another one can.
//! - It serves the admin port (`admin`), and adds, removes and replaces drives (`commands`).
//!
//! Everything runs on the main thread, except for calls that may block on a drive.

mod admin;
mod assignment;
mod banner;
mod client;
mod commands;
mod error;
mod merge;
mod node;

use std::{
    cell::{Cell, OnceCell, RefCell},
    net::TcpListener,
    rc::Rc,
    time::{Duration, Instant},
};

use stria_base::Credentials;
use stria_config::{Config, tls::CertificateFiles};
use stria_datadir::drives::{
    DrivesConfig, inventory,
    inventory::{IdleDrive, Inventory},
    record,
};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::Mutex,
    task::{LocalSet, spawn_local},
    time::sleep,
};

pub use self::error::DriveError;
use self::{assignment::NodeShare, node::DriveNode};
use crate::{
    admin::access::RootAccess,
    serve::{ServeError, control::signals::StopSignals, ports::bind, supervisor_link::NodeCommand},
};

const TICK_INTERVAL: Duration = Duration::from_millis(50);
/// Once a node serves, the banner waits this long for the others.
const STRAGGLER_WAIT: Duration = Duration::from_secs(30);
/// The time that nodes get to hand over their primaries and seal their logs, in addition to the
/// option `shutdown-timeout`.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);

/// The state of the supervisor.
struct DriveServer {
    config: Config,
    drives: DrivesConfig,
    share: NodeShare,
    started: Instant,
    /// The root credentials, and the verifier of their signatures. Set once a node has started.
    root: OnceCell<(Credentials, RootAccess)>,
    nodes: RefCell<Vec<Rc<DriveNode>>>,
    idle: RefCell<Vec<IdleDrive>>,
    /// Held during a change of the drives.
    changing: Mutex<()>,
    is_ready: Cell<bool>,
    is_stopping: Cell<bool>,
}

/// Serves until a signal stops the process. `print` outputs one line for the operator.
///
/// # Errors
/// See [`DriveError`].
pub fn serve(config: Config, drives: DrivesConfig, print: &mut dyn FnMut(&str)) -> Result<(), DriveError> {
    let (started, share) = (Instant::now(), NodeShare::new(&config, &drives)?);
    if config.cluster.as_ref().is_some_and(|cluster| cluster.search.is_some()) {
        return Err(DriveError::Discovery);
    }
    if let Some((certificate, key)) = &config.tls {
        CertificateFiles::new(certificate, key).load().map_err(ServeError::from)?;
    }
    drop(bind("listen", config.listen)?);
    let admin = bind("admin-listen", config.admin_listen)?;
    let inspected = record::inspect_all(&drives.drives);
    let is_new = inventory::is_new_server(&inspected);
    let Inventory { nodes, idle } = if is_new {
        for slot in 0..(inspected.len() / drives.per_node) as u16 {
            drop(bind("node-listen", inventory::listen_address(&drives, slot)?)?);
        }
        let has_secret =
            ["cluster-secret", "cluster-secret-file"].iter().any(|name| config.given.contains(name));
        Inventory::format(&drives, &inspected, config.cluster.is_some(), has_secret)?
    } else {
        Inventory::read(&drives, inspected)?
    };
    for IdleDrive { spec, problem, .. } in &idle {
        tracing::warn!(drive = %spec, problem, "starting without this drive");
    }
    let server = Rc::new(DriveServer {
        config,
        drives,
        share,
        started,
        root: OnceCell::new(),
        nodes: RefCell::new(nodes.into_iter().map(DriveNode::new).collect()),
        idle: RefCell::new(idle),
        changing: Mutex::new(()),
        is_ready: Cell::new(false),
        is_stopping: Cell::new(false),
    });
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let outcome = LocalSet::new().block_on(&runtime, server.run(admin, is_new, print));
    // A blocking task may hang on a drive.
    runtime.shutdown_background();
    outcome
}

impl DriveServer {
    fn nodes(&self) -> Vec<Rc<DriveNode>> {
        self.nodes.borrow().clone()
    }

    async fn run(
        self: Rc<Self>,
        admin: TcpListener,
        is_new: bool,
        print: &mut dyn FnMut(&str),
    ) -> Result<(), DriveError> {
        let (mut signals, mut hangups) =
            (StopSignals::install(Default::default())?, signal(SignalKind::hangup())?);
        admin.set_nonblocking(true)?;
        spawn_local(admin::serve(tokio::net::TcpListener::from_std(admin)?, self.clone()));
        spawn_local(self.clone().reconcile());
        self.nodes().into_iter().for_each(|node| drop(spawn_local(node.run(self.clone()))));
        let mut serving_since = None;
        loop {
            tokio::select! {
                () = signals.recv() => break,
                _ = hangups.recv() => self.for_each_process(|process| process.reopen_logs()),
                () = sleep(TICK_INTERVAL) => {}
            }
            self.route_connections();
            if !self.is_ready.get() && self.has_started(&mut serving_since)? {
                self.is_ready.set(true);
                self.print_banner(is_new, print);
            }
        }
        print("stopping: finishing the requests in flight; press Ctrl-C again to stop immediately");
        tokio::select! {
            () = self.stop() => {}
            () = signals.recv() => {
                print("stopping now");
                self.stop().await;
            }
        }
        if let Some(node) = self.nodes().iter().find(|node| node.state.borrow().stopped_uncleanly) {
            return Err(DriveError::UncleanStop(node.id()));
        }
        print("stopped; everything acknowledged is on disk");
        Ok(())
    }

    fn for_each_process(&self, action: impl Fn(&mut node::NodeProcess)) {
        for node in self.nodes() {
            node.with_process(&action);
        }
    }

    /// Leaves only the nodes that can serve in the S3 port. If none can, all stay in it, so that
    /// clients get an error response instead of a refused connection.
    fn route_connections(&self) {
        let nodes = self.nodes();
        let is_any_serving = nodes.iter().any(|node| node.can_serve());
        for node in nodes {
            node.with_process(|process| {
                let accepts = process.can_serve() || process.is_warming_up() || !is_any_serving;
                match (process.set_listening(accepts), accepts) {
                    (true, true) => tracing::info!(node = node.id(), "node accepts S3 connections again"),
                    (true, false) => {
                        tracing::warn!(node = node.id(), "node cannot serve; S3 connections go to the others")
                    }
                    (false, _) => {}
                }
            });
        }
    }

    /// Whether a node serves, and the others have started, failed or taken too long.
    fn has_started(&self, serving_since: &mut Option<Instant>) -> Result<bool, DriveError> {
        let nodes = self.nodes();
        let has_failed = |node: &Rc<DriveNode>| node.state.borrow().failures > 0;
        let Some(serving) = nodes.iter().find(|node| node.can_serve()) else {
            let is_hopeless =
                nodes.iter().all(|node| node.state.borrow().process.is_none() && has_failed(node));
            return if is_hopeless { Err(DriveError::AllFailed) } else { Ok(false) };
        };
        if self.root.get().is_none() {
            let root = match (&self.config.root_access_key, &self.config.root_secret_key) {
                (Some(key), Some(secret)) => {
                    Credentials { access_key: key.clone(), secret_key: secret.clone() }
                }
                _ => match stria_datadir::read_credentials(&serving.drives.drives[0].directory) {
                    Ok(Some(root)) => root,
                    // The drive has just failed, and another node will be asked at a later tick.
                    _ => return Ok(false),
                },
            };
            self.root.get_or_init(|| (root.clone(), RootAccess::new(root)));
        }
        let is_late = serving_since.get_or_insert_with(Instant::now).elapsed() >= STRAGGLER_WAIT;
        Ok(is_late || nodes.iter().all(|node| node.can_serve() || has_failed(node)))
    }

    /// Stops all nodes; see `server::supervisor_link`. A second call aborts the requests in flight.
    async fn stop(&self) {
        let is_first = !self.is_stopping.replace(true);
        // A node that hangs would delay the others until the timeout.
        self.for_each_process(|process| match is_first && !process.responds() {
            true => process.kill(),
            false => process.command(NodeCommand::Stop),
        });
        if is_first {
            let drain_timeout = Duration::from_secs(self.config.shutdown_timeout_s) + EXIT_TIMEOUT / 2;
            self.wait_for_all(drain_timeout, |process| process.is_drained).await;
        }
        self.for_each_process(|process| process.command(NodeCommand::Exit));
        self.wait_for_all(EXIT_TIMEOUT, |_| false).await;
        for node in self.nodes() {
            if node.with_process(node::NodeProcess::kill).is_some() {
                node.state.borrow_mut().stopped_uncleanly = true;
            }
        }
    }

    /// Waits until every process has exited or `is_done`, or for `timeout`.
    async fn wait_for_all(&self, timeout: Duration, is_done: fn(&mut node::NodeProcess) -> bool) {
        let deadline = Instant::now() + timeout;
        while Instant::now() < deadline
            && self.nodes().iter().any(|node| node.with_process(is_done) == Some(false))
        {
            sleep(TICK_INTERVAL).await;
        }
    }
}
