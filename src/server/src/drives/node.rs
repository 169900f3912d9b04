//! Runs the process of one node: starts it, watches its health, and restarts it when it exits.

use std::{
    cell::RefCell,
    io::{self, IoSliceMut},
    mem::MaybeUninit,
    net::SocketAddr,
    os::{fd::OwnedFd, unix::process::CommandExt},
    process::{Child, ExitStatus},
    rc::Rc,
    time::{Duration, Instant},
};

use rustix::{
    net::{self, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags},
    process::{Pid, Signal, kill_process},
};
use serde_json::Value;
use stria_api::drives::DriveState;
use stria_config::drives::{ASSIGNMENT_FLAG, NodeAssignment};
use stria_datadir::drives::{
    DriveSpec,
    inventory::NodeDrives,
    record,
    record::{DriveContents, FormattedDrive},
};
use tokio::{
    io::Interest,
    net::UnixDatagram,
    task::spawn_blocking,
    time::{sleep, timeout},
};

use super::{DriveServer, client::NodeRequest};
use crate::serve::{
    EXIT_CONFIG, own_command,
    supervisor_link::{MESSAGE_BYTES_MAX, NodeCommand, NodeEvent, NodeReady},
};

const HEALTH_INTERVAL: Duration = Duration::from_millis(500);
/// A node that has not passed a health check for this long gets no new connections.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(3);
/// A node that hangs for this long is killed, which also releases the clients that wait for it.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);
/// A process that has served for this long resets the count of consecutive failures.
const STABLE_AFTER: Duration = Duration::from_secs(60);
const RESTART_DELAY_MIN: Duration = Duration::from_millis(500);
const RESTART_DELAY_MAX: Duration = Duration::from_secs(30);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The backlog of a listener that is put back into service, as in `stria_runtime`.
const BACKLOG: i32 = 4096;

/// One node of the server.
pub struct DriveNode {
    pub drives: NodeDrives,
    pub state: RefCell<NodeRuntime>,
}

/// The changing state of a node.
#[derive(Default)]
pub struct NodeRuntime {
    pub process: Option<NodeProcess>,
    /// Number of consecutive attempts to run the node that have failed.
    pub failures: u32,
    /// The reason for the last failure.
    pub problem: Option<String>,
    /// Whether the node is not restarted, because the cluster has removed or rejected it.
    pub is_retired: bool,
    /// Whether the cluster map shows the node as removed.
    pub is_removed: bool,
    /// Whether the node's process failed after it was told to stop.
    pub stopped_uncleanly: bool,
}

/// A running node process.
pub struct NodeProcess {
    child: Child,
    channel: Rc<UnixDatagram>,
    /// Copies of the S3 listeners of the node's cores.
    listeners: Vec<OwnedFd>,
    is_listening: bool,
    pub ready: Option<NodeReady>,
    /// The latest response to `/health`.
    pub health: Value,
    /// When the node last responded to a health check, or began to listen.
    responded_at: Instant,
    pub is_drained: bool,
}

impl NodeProcess {
    /// Executes this program again, with the same options and `assignment`.
    fn spawn(assignment: &NodeAssignment) -> io::Result<Self> {
        let (ours, theirs) = net::socketpair(
            net::AddressFamily::UNIX,
            net::SocketType::SEQPACKET,
            net::SocketFlags::CLOEXEC,
            None,
        )?;
        let ours = std::os::unix::net::UnixDatagram::from(ours);
        ours.set_nonblocking(true)?;
        let channel = Rc::new(UnixDatagram::from_std(ours)?);
        let mut command = own_command();
        command.arg(format!("--{ASSIGNMENT_FLAG}")).arg(serde_json::to_string(assignment)?);
        // In its own process group, the node does not receive the terminal's Ctrl-C.
        let child = command.stdin(theirs).process_group(0).spawn()?;
        Ok(Self {
            child,
            channel,
            listeners: Vec::new(),
            is_listening: true,
            ready: None,
            health: Value::Null,
            responded_at: Instant::now(),
            is_drained: false,
        })
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Whether the node has started, and has recently responded to a health check.
    pub fn responds(&self) -> bool {
        self.ready.is_some() && self.responded_at.elapsed() < HEALTH_TIMEOUT
    }

    pub fn can_serve(&self) -> bool {
        self.responds() && is_serving(&self.health)
    }

    /// Whether the node has just begun to listen, and has had no time for a health check.
    pub fn is_warming_up(&self) -> bool {
        self.health.is_null() && self.responded_at.elapsed() < HEALTH_TIMEOUT
    }

    /// Takes the node out of the S3 port or puts it back. Returns whether that changed anything.
    ///
    /// The kernel assigns connections to every listening socket of the port, even if its process
    /// hangs. `shutdown` ends that for all copies of the socket, and `listen` resumes it.
    pub fn set_listening(&mut self, is_listening: bool) -> bool {
        if self.listeners.is_empty() || self.is_listening == is_listening {
            return false;
        }
        let apply = |listener| match is_listening {
            true => net::listen(listener, BACKLOG),
            false => net::shutdown(listener, net::Shutdown::Read),
        };
        let failures = self.listeners.iter().filter(|listener| apply(*listener).is_err()).count();
        self.is_listening = is_listening && failures == 0;
        self.is_listening == is_listening
    }

    /// Sends a command. A process that is still starting has nothing to finish, and is killed.
    pub fn command(&mut self, command: NodeCommand) {
        let bytes = serde_json::to_vec(&command).expect("a command encodes");
        if self.ready.is_none() || net::send(&*self.channel, &bytes, net::SendFlags::NOSIGNAL).is_err() {
            self.kill();
        }
    }

    pub fn reopen_logs(&self) {
        // A process that is still starting does not handle the signal yet.
        if self.ready.is_some() {
            let _ = kill_process(Pid::from_child(&self.child), Signal::HUP);
        }
    }

    pub fn kill(&mut self) {
        self.set_listening(false);
        // The process may have exited already.
        let _ = self.child.kill();
    }

    fn handle(&mut self, event: NodeEvent, descriptor: Option<OwnedFd>) {
        match event {
            NodeEvent::Starting => {
                self.set_listening(false);
                (self.listeners, self.ready, self.health) = (Vec::new(), None, Value::Null);
            }
            NodeEvent::Listener => {
                self.listeners.extend(descriptor);
                (self.is_listening, self.responded_at) = (true, Instant::now());
            }
            NodeEvent::Ready(ready) => (self.ready, self.responded_at) = (Some(ready), Instant::now()),
            NodeEvent::Drained => self.is_drained = true,
        }
    }
}

/// Whether a node with this response to `/health` can serve clients. A full or degraded node can,
/// because it forwards requests to the others.
fn is_serving(health: &Value) -> bool {
    health["status"].as_str().is_some_and(|status| !["stopping", "partitioned", "failing"].contains(&status))
}

impl DriveNode {
    pub fn new(drives: NodeDrives) -> Rc<Self> {
        Rc::new(Self { drives, state: RefCell::default() })
    }

    pub fn id(&self) -> u16 {
        self.drives.record.node
    }

    /// Applies `action` to the node's process, if it runs.
    pub fn with_process<T>(&self, action: impl FnOnce(&mut NodeProcess) -> T) -> Option<T> {
        self.state.borrow_mut().process.as_mut().map(action)
    }

    pub fn can_serve(&self) -> bool {
        self.with_process(|process| process.can_serve()) == Some(true)
    }

    /// The node's admin port, once the node has started.
    pub fn admin(&self) -> Option<SocketAddr> {
        self.with_process(|process| Some(process.ready.as_ref()?.admin))?
    }

    /// Returns the state of the node's drives as far as its process shows it, and their problem.
    pub fn condition(&self) -> (DriveState, Option<String>) {
        let state = self.state.borrow();
        match &state.process {
            Some(process) if process.can_serve() => (DriveState::Up, None),
            Some(process) if process.ready.is_none() || process.is_warming_up() => {
                (DriveState::Starting, None)
            }
            Some(process) => {
                let status = process.health["status"].as_str().filter(|_| !is_serving(&process.health));
                (DriveState::Unavailable, Some(format!("its node is {}", status.unwrap_or("not responding"))))
            }
            None if state.failures == 0 => (DriveState::Starting, None),
            None => (DriveState::Failed, state.problem.clone()),
        }
    }

    /// Ends the node for good, because it holds nothing that the cluster needs.
    pub fn retire(&self) {
        self.with_process(NodeProcess::kill);
        let mut state = self.state.borrow_mut();
        (state.is_retired, state.is_removed) = (true, true);
    }

    /// Keeps the node running until it is retired or the server stops.
    pub async fn run(self: Rc<Self>, server: Rc<DriveServer>) {
        while !server.is_stopping.get() && !self.state.borrow().is_retired {
            let started = Instant::now();
            let problem = match self.run_once(&server).await {
                Ok(status) if status.code() == Some(EXIT_CONFIG.into()) => {
                    self.state.borrow_mut().is_retired = true;
                    "the cluster has rejected its node; the log has the reason".to_owned()
                }
                Ok(status) => format!("its process has ended ({status})"),
                Err(problem) => problem,
            };
            let failures = self.record_failure(problem, started.elapsed(), server.is_stopping.get());
            sleep((RESTART_DELAY_MIN * (1 << (failures - 1).min(8))).min(RESTART_DELAY_MAX)).await;
        }
    }

    /// Logs a failure unless it repeats the last one. Returns the number of consecutive failures.
    fn record_failure(&self, problem: String, ran_for: Duration, is_stopping: bool) -> u32 {
        let mut state = self.state.borrow_mut();
        state.failures = if ran_for >= STABLE_AFTER { 1 } else { state.failures.saturating_add(1) };
        if !is_stopping
            && !state.is_removed
            && (state.failures == 1 || state.problem.as_ref() != Some(&problem))
        {
            let drive = self.drives.drives[0].directory.display();
            tracing::warn!(node = self.id(), %drive, problem, "drive is out of service");
        }
        state.problem = Some(problem);
        state.failures
    }

    /// Starts the process and waits until it has ended.
    async fn run_once(&self, server: &DriveServer) -> Result<ExitStatus, String> {
        let drives = self.drives.clone();
        let first =
            spawn_blocking(move || check_drives(&drives)).await.map_err(|error| error.to_string())??;
        if server.is_stopping.get() || self.state.borrow().is_retired {
            return Err("it is stopped".to_owned());
        }
        let assignment = server.assignment(&self.drives, &first).map_err(|error| error.to_string())?;
        let process =
            NodeProcess::spawn(&assignment).map_err(|error| format!("cannot start its process: {error}"))?;
        let channel = process.channel.clone();
        self.state.borrow_mut().process = Some(process);
        tokio::select! {
            () = self.receive_events(&channel) => {}
            () = self.watch_health() => {}
        }
        // The channel has closed, so the process is exiting.
        self.with_process(|process| process.set_listening(false));
        loop {
            if let Some(ended) = self.with_process(|process| process.child.try_wait().transpose()).flatten() {
                let mut state = self.state.borrow_mut();
                let was_ready = state.process.take().is_some_and(|process| process.ready.is_some());
                let is_clean = ended.as_ref().is_ok_and(ExitStatus::success);
                state.stopped_uncleanly = was_ready && server.is_stopping.get() && !is_clean;
                return ended.map_err(|error| error.to_string());
            }
            sleep(EXIT_POLL_INTERVAL).await;
        }
    }

    async fn receive_events(&self, channel: &UnixDatagram) {
        while let Ok((event, descriptor)) = channel.async_io(Interest::READABLE, || receive(channel)).await {
            self.with_process(|process| process.handle(event, descriptor));
        }
    }

    /// Polls the node's `/health`, and kills a node that hangs or has lost its drive.
    async fn watch_health(&self) {
        let mut working_at = Instant::now();
        loop {
            let Some(admin) = self.admin() else {
                sleep(HEALTH_INTERVAL / 10).await;
                working_at = Instant::now();
                continue;
            };
            let response = timeout(HEALTH_TIMEOUT, NodeRequest::get("/health").send(admin)).await;
            let body = response.ok().and_then(Result::ok).map(|response| response.body);
            let health: Option<Value> = body.and_then(|body| serde_json::from_slice(&body).ok());
            if health.as_ref().is_some_and(|health| health["status"] != "failing") {
                working_at = Instant::now();
            }
            self.with_process(|process| {
                if let Some(health) = health {
                    (process.health, process.responded_at) = (health, Instant::now());
                }
                if process.health["metadata_lost"] == true || working_at.elapsed() >= HANG_TIMEOUT {
                    tracing::warn!(node = self.id(), "node hangs or has lost its drive; killing its process");
                    process.kill();
                    (process.ready, process.health) = (None, Value::Null);
                }
            });
            sleep(HEALTH_INTERVAL).await;
        }
    }
}

/// Receives one packet. The end of the channel is an error, because it does not decode.
fn receive(channel: &UnixDatagram) -> io::Result<(NodeEvent, Option<OwnedFd>)> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let (mut ancillary, mut bytes) = (RecvAncillaryBuffer::new(&mut space), [0; MESSAGE_BYTES_MAX]);
    let flags = RecvFlags::CMSG_CLOEXEC;
    let length = net::recvmsg(channel, &mut [IoSliceMut::new(&mut bytes)], &mut ancillary, flags)?.bytes;
    let descriptor = ancillary.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    });
    Ok((serde_json::from_slice(&bytes[..length])?, descriptor))
}

/// Checks that the node's drives are still in place, and returns the first. A node that started on
/// an empty mount point would create a new data directory there.
fn check_drives(node: &NodeDrives) -> Result<FormattedDrive, String> {
    let check = |(position, spec): (usize, &DriveSpec)| {
        let expected = record::DriveRecord { position, ..node.record.clone() };
        let problem = match record::inspect(spec.clone()).contents {
            DriveContents::Formatted(drive) if drive.record == expected => return Ok(drive),
            DriveContents::Formatted(_) => "it holds another node".to_owned(),
            DriveContents::Empty => "it is empty or not mounted".to_owned(),
            DriveContents::Unusable(problem) => problem,
        };
        Err(if node.drives.len() > 1 { format!("{spec}: {problem}") } else { problem })
    };
    let mut drives = node.drives.iter().enumerate().map(check).collect::<Result<Vec<_>, _>>()?;
    Ok(drives.swap_remove(0))
}
