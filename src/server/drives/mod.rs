//! `stria serve --drive`: runs one cluster node on each of several drives, in one process.
//!
//! Each drive is a complete data directory. Logs, indexes, metadata and keys thus survive a drive
//! through the cluster's protocols. The [`DriveManager`] stores nothing and is not on the data
//! path:
//!
//! - It starts a node on each formatted drive, and restarts those that stop (`node`). A node that
//!   keeps failing is marked out, so that its data is rebuilt at once.
//! - It starts the node of a drive that returns after it was missing at the start (`idle`).
//! - It lists, adds, removes and replaces drives (`commands`).
//! - It lets one drive of a mirror continue without the other, on command (`mirror`).
//!
//! Everything runs on the control thread, except for calls that may block on a drive.

mod commands;
mod error;
mod idle;
mod mirror;
mod node;
mod shards;

use std::{
    cell::RefCell,
    rc::Rc,
    time::{Duration, Instant},
};

use stria_api::drives::DriveState;
use stria_config::Config;
use stria_datadir::drives::{
    DrivesConfig,
    inventory::{IdleDrive, Inventory, NodeDrive},
};
use stria_placement::NodeId;
use tokio::{
    sync::{Mutex, mpsc},
    time::sleep,
};

pub use self::error::DriveError;
use self::node::DriveNode;
use crate::{
    admin::drives::DriveSender,
    serve::{Host, HostLayout, Ports, StopSignals, banner::Banner},
    task,
};

const START_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The start fails once every node has failed this often.
const START_ATTEMPTS: u32 = 3;
/// Once a node serves, the banner waits this long for the others.
const STRAGGLER_WAIT: Duration = Duration::from_secs(30);
/// The time that the drives get to close after their logs are sealed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of requests of the admin port that wait for the manager.
const REQUESTS_MAX: usize = 64;

/// The drives of a host.
struct DriveManager {
    host: Rc<Host>,
    config: DrivesConfig,
    nodes: RefCell<Vec<Rc<DriveNode>>>,
    idle: RefCell<Vec<IdleDrive>>,
    /// The new drives whose formatting has not ended. Their node ids are taken.
    formatting: RefCell<Vec<NodeDrive>>,
    /// Held during a change of the drives.
    changing: Mutex<()>,
}

/// Serves until a signal stops the process. `print` outputs one line for the operator.
///
/// # Errors
/// See [`DriveError`].
pub fn serve(
    mut config: Config,
    drives: DrivesConfig,
    print: &mut dyn FnMut(&str),
) -> Result<(), DriveError> {
    let ports = Ports::bind(&config, drives.drives.len())?;
    let has_secret = config.cluster.as_ref().is_some_and(|cluster| cluster.secret.is_some());
    let Inventory { nodes, idle } = Inventory::prepare(&drives, has_secret)?;
    for IdleDrive { spec, problem, .. } in &idle {
        tracing::warn!(drive = %spec, problem, "starting without this drive");
    }
    shards::ensure_cores(&mut config, drives.drives.len(), &nodes)?;
    let (first, (sender, requests)) =
        (&nodes.first().ok_or(DriveError::AllFailed)?.record, mpsc::channel(REQUESTS_MAX));
    let layout = HostLayout::Drives {
        id: NodeId(first.server_id()),
        initial_nodes: first.initial_nodes.iter().copied().map(NodeId).collect(),
        requests: DriveSender(sender),
    };
    Host::run(config, ports, layout, async |host, signals| {
        let manager = Rc::new(DriveManager {
            host: host.clone(),
            config: drives,
            nodes: RefCell::new(nodes.into_iter().map(|drive| DriveNode::start(drive, host)).collect()),
            idle: RefCell::new(idle),
            formatting: RefCell::default(),
            changing: Mutex::new(()),
        });
        task::spawn_local(manager.clone().serve_requests(requests));
        task::spawn_local(manager.clone().reconcile());
        for drive in manager.idle.borrow().iter() {
            task::spawn_local(manager.clone().await_return(drive.spec.clone()));
        }
        manager.run(signals, print).await
    })
}

impl DriveManager {
    fn nodes(&self) -> Vec<Rc<DriveNode>> {
        self.nodes.borrow().clone()
    }

    async fn run(&self, signals: &mut StopSignals, print: &mut dyn FnMut(&str)) -> Result<(), DriveError> {
        let start = async {
            self.wait_for_start().await?;
            self.host.finish_start().await;
            self.print_banner(print);
            std::future::pending().await
        };
        tokio::select! {
            failed = start => return failed,
            () = signals.recv() => {}
        }
        // Without a listener, nothing has been acknowledged.
        if self.host.listen_address().is_some() {
            let nodes = self.nodes();
            nodes.iter().for_each(|node| node.cancel_start());
            self.host.shut_down(signals, print).await?;
            let closing = stria_env::sync::join_all(nodes.iter().map(|node| node.close()));
            let _ = tokio::time::timeout(CLOSE_TIMEOUT, closing).await;
            self.host.end_cores().await;
            print("stopped; everything acknowledged is on disk");
        }
        Ok(())
    }

    /// Waits until a node serves, and the others have started, failed or taken too long.
    async fn wait_for_start(&self) -> Result<(), DriveError> {
        let mut serving_since = None;
        loop {
            let nodes = self.nodes();
            let count = |state| nodes.iter().filter(|node| node.condition().0 == state).count();
            let (up, failed) = (
                count(DriveState::Up) + count(DriveState::Unavailable),
                nodes.iter().filter(|node| node.failures() > 0).count(),
            );
            if nodes.iter().all(|node| node.is_rejected()) {
                return Err(DriveError::AllRejected);
            }
            // A command may have stopped the last node in order to restart it.
            let is_hopeless = |node: &Rc<DriveNode>| node.is_rejected() || node.failures() >= START_ATTEMPTS;
            if up == 0 && nodes.iter().all(is_hopeless) && self.changing.try_lock().is_ok() {
                return Err(DriveError::AllFailed);
            }
            if up > 0
                && (up + failed >= nodes.len()
                    || serving_since.get_or_insert_with(Instant::now).elapsed() >= STRAGGLER_WAIT)
            {
                return Ok(());
            }
            sleep(START_POLL_INTERVAL).await;
        }
    }

    fn print_banner(&self, print: &mut dyn FnMut(&str)) {
        let nodes = self.nodes();
        let describe = |node: &Rc<DriveNode>| {
            format!("drive       {}   node {}   {}", node.drive.spec, node.id(), node.condition().0)
        };
        let mut remarks = Vec::new();
        if self.config.may_share_file_system {
            remarks.push("note        drives may share a file system; use this only for testing".to_owned());
        }
        for drive in self.expected_drives() {
            if let Some((path, problem)) = drive.path.zip(drive.problem) {
                remarks.push(format!(
                    "WARNING     {} is not in use: {problem}; see `stria drive list`",
                    path.display()
                ));
            }
        }
        let ready: Vec<_> = nodes.iter().flat_map(|node| node.take_start_reports()).collect();
        Banner { host: &self.host, ready: &ready }.print_with(
            &Vec::from_iter(nodes.iter().map(describe)),
            &remarks,
            print,
        );
    }
}
