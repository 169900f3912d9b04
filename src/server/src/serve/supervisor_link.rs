//! The channel between a node process and the drive supervisor that started it.
//!
//! The channel is a Unix socket of type `SOCK_SEQPACKET` on the node's standard input, so it
//! survives when the node re-executes itself. Each packet is one JSON message. The node sends a
//! copy of each S3 listener, with which the supervisor can take a hung node out of the port.
//!
//! The nodes of a server stop together, in two steps. After [`NodeCommand::Stop`], a node finishes
//! its clients' requests, reports [`NodeEvent::Drained`], and keeps replicating for the other
//! nodes. It exits after [`NodeCommand::Exit`], which is sent when all nodes have drained.

use std::{
    io::{self, IoSlice},
    mem::MaybeUninit,
    net::SocketAddr,
    os::{
        fd::{AsFd, BorrowedFd},
        unix::net::UnixDatagram,
    },
    time::Duration,
};

use rustix::{
    net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg},
    process::{Signal, set_parent_process_death_signal},
};
use serde::{Deserialize, Serialize};
use stria_config::Config;
use stria_datadir::{drives::NODE_ID_STRIDE, volumes::VolumePath};
use stria_gateway::context::Shared;

use super::{banner::Banner, data_core::Ready};

/// The largest message in either direction.
pub const MESSAGE_BYTES_MAX: usize = 4096;
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A node gets one unit of placement weight for each of these.
const BYTES_PER_WEIGHT: u64 = 10 << 30;

/// A message from a node to its supervisor.
#[derive(Debug, Serialize, Deserialize)]
pub enum NodeEvent {
    /// The process has started, or has re-executed itself. Its earlier listeners are obsolete.
    Starting,
    /// The packet carries the S3 listener of one core.
    Listener,
    /// The node serves requests.
    Ready(NodeReady),
    /// The node has finished its clients' requests after [`NodeCommand::Stop`].
    Drained,
}

/// The facts that a node reports when it begins to serve.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeReady {
    /// The node's own admin port, on loopback.
    pub admin: SocketAddr,
    /// Whether the node uses io_uring.
    pub uses_uring: bool,
    /// The disk back end of the node's first volume.
    pub disk_backend: Option<String>,
}

/// A message from the supervisor to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeCommand {
    /// Begin a graceful shutdown. A second one aborts the requests in flight.
    Stop,
    /// The other nodes no longer need this one.
    Exit,
}

/// The node's end of the channel.
pub struct SupervisorLink(UnixDatagram);

impl SupervisorLink {
    /// Takes over standard input, and ties the life of this process to that of the supervisor.
    pub(super) fn open() -> io::Result<Self> {
        set_parent_process_death_signal(Some(Signal::KILL))?;
        let link = Self(io::stdin().as_fd().try_clone_to_owned()?.into());
        link.0.set_nonblocking(false)?;
        // This fails if the supervisor died before the signal was armed.
        link.send(&NodeEvent::Starting, None)?;
        Ok(link)
    }

    fn send(&self, event: &NodeEvent, descriptor: Option<BorrowedFd<'_>>) -> io::Result<()> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut ancillary = SendAncillaryBuffer::new(&mut space);
        if descriptor.is_some() {
            ancillary.push(SendAncillaryMessage::ScmRights(descriptor.as_slice()));
        }
        let bytes = serde_json::to_vec(event)?;
        sendmsg(&self.0, &[IoSlice::new(&bytes)], &mut ancillary, SendFlags::NOSIGNAL)?;
        Ok(())
    }

    /// Passes the cores' copies of their listeners to the supervisor.
    pub(super) fn send_listeners(&self, cores: &mut [Ready]) -> io::Result<()> {
        let mut listeners = cores.iter_mut().filter_map(|core| core.listener.take());
        listeners.try_for_each(|listener| self.send(&NodeEvent::Listener, Some(listener.as_fd())))
    }

    /// Reports that the node serves requests. The supervisor prints the banner, so this node's
    /// warnings go to the log.
    pub(super) fn send_ready(&self, banner: &Banner<'_>) {
        banner.warnings(&mut |line| {
            tracing::warn!("{}", line.trim_start().trim_start_matches("WARNING").trim())
        });
        let ready = NodeReady {
            admin: banner.config.admin_listen,
            uses_uring: banner.ready.iter().all(|core| core.uring),
            disk_backend: banner.ready.iter().find_map(|core| core.disk_backend.clone()),
        };
        // A failure means that the supervisor has died, which also ends this process.
        let _ = self.send(&NodeEvent::Ready(ready), None);
    }

    /// Returns the receiver of the supervisor's commands. Must be called inside a tokio runtime.
    pub(super) fn commands(&self) -> io::Result<SupervisorCommands> {
        self.0.set_nonblocking(true)?;
        Ok(SupervisorCommands(tokio::net::UnixDatagram::from_std(self.0.try_clone()?)?))
    }

    /// Waits until all client connections have closed and the access logs are written, which needs
    /// the other nodes. Then reports that.
    pub(super) async fn report_drained(&self, shared: &Shared) {
        while !shared.is_drained() {
            tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
        }
        let _ = self.send(&NodeEvent::Drained, None);
    }
}

/// Receives the supervisor's commands on the control thread.
pub(super) struct SupervisorCommands(tokio::net::UnixDatagram);

impl SupervisorCommands {
    /// Waits for the next command. Never returns if the supervisor has died.
    pub(super) async fn recv(&self) -> NodeCommand {
        let mut bytes = [0; MESSAGE_BYTES_MAX];
        let length = self.0.recv(&mut bytes).await.unwrap_or(0);
        match serde_json::from_slice(&bytes[..length]) {
            Ok(command) => command,
            Err(_) => std::future::pending().await,
        }
    }
}

/// Sets the defaults for the placement of a supervised node. Its server is its host, and its weight
/// is proportional to the capacity of its drives.
pub(super) fn set_placement_defaults(config: &mut Config, volumes: &[VolumePath]) {
    let (Some(assignment), Some(cluster)) = (&config.assignment, &mut config.cluster) else { return };
    if cluster.location.host.is_empty() {
        cluster.location.host = format!("server-{}", cluster.node.0 % NODE_ID_STRIDE);
    }
    if config.given.contains("weight") {
        return;
    }
    // The first volumes are on different drives.
    let drives = 1 + assignment.other_directories.len();
    let of_file_system = |volume: &VolumePath| {
        let folder = std::fs::File::open(volume.path.parent()?).ok()?;
        stria_runtime::file_system_bytes(&folder).ok().map(|(_, total)| total)
    };
    let bytes = match volumes.iter().filter_map(|volume| volume.bytes).sum() {
        0 => volumes.iter().take(drives).filter_map(of_file_system).sum(),
        on_devices => on_devices,
    };
    cluster.weight = u64::clamp(bytes / BYTES_PER_WEIGHT, 1, 10_000) as u16;
}
