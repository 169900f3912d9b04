//! One interface to the control plane for a standalone server and for a node of a cluster.

use std::{sync::Arc, time::Duration};

use stria_meta::{Command, Consensus, ControlError, SingleNode, Snapshot};
use tokio::{sync::watch, time::timeout};

use super::{Member, Seat, status::Status};
use crate::context::lease::MetadataLease;

/// Longest time that a graceful shutdown waits for other nodes to take over primaries.
const STEP_BACK_MAX: Duration = Duration::from_secs(6);

/// Decides on changes of buckets, accounts and the map: alone, or with the other nodes.
pub enum ControlPlane {
    /// The server is on its own.
    Single(SingleNode),
    /// The server is a node of a cluster.
    Cluster(Box<Member>),
}

impl ControlPlane {
    /// The handle that reads and changes the cluster state; `None` on a standalone server.
    #[must_use]
    pub fn status(&self) -> Option<Status> {
        match self {
            Self::Single(_) => None,
            Self::Cluster(member) => Some(Status {
                node: member.seat.identity.node,
                secret: member.secret.clone(),
                raft: member.raft.clone(),
                links: member.links.clone(),
                lease: member.lease.clone(),
                figures: member.seat.figures.clone(),
            }),
        }
    }

    /// The data cores' view of the cluster; `None` on a standalone server.
    #[must_use]
    pub fn seat(&self) -> Option<Seat> {
        match self {
            Self::Single(_) => None,
            Self::Cluster(member) => Some(member.seat.clone()),
        }
    }

    /// The lease under which the cores may serve requests.
    #[must_use]
    pub fn lease(&self) -> MetadataLease {
        match self {
            Self::Single(_) => MetadataLease::new(None),
            Self::Cluster(member) => member.lease.clone(),
        }
    }

    /// Whether it is this node that makes the first account: of a cluster only the one with the lowest id, or there would be several.
    #[must_use]
    pub fn makes_first_account(&self) -> bool {
        match self {
            Self::Single(_) => true,
            Self::Cluster(member) => {
                let map = member.raft.snapshots().borrow().cluster.clone();
                map.nodes.keys().next() == Some(&member.seat.identity.node)
            }
        }
    }
}

impl Consensus for ControlPlane {
    async fn propose(&self, command: Command) -> Result<Arc<Snapshot>, ControlError> {
        match self {
            Self::Single(node) => node.propose(command).await,
            Self::Cluster(member) => member.raft.propose(command).await,
        }
    }

    fn snapshots(&self) -> watch::Receiver<Arc<Snapshot>> {
        match self {
            Self::Single(node) => node.snapshots(),
            Self::Cluster(member) => member.raft.snapshots(),
        }
    }

    fn published(&self) -> watch::Sender<u64> {
        match self {
            Self::Single(node) => node.published(),
            Self::Cluster(member) => member.raft.published(),
        }
    }

    async fn confirmed_state(&self) -> Option<Arc<Snapshot>> {
        match self {
            Self::Single(node) => node.confirmed_state().await,
            Self::Cluster(member) => member.raft.confirmed_state().await,
        }
    }

    async fn scrub(&self) -> Result<(), ControlError> {
        match self {
            Self::Single(node) => node.scrub().await,
            Self::Cluster(member) => member.raft.scrub().await,
        }
    }

    async fn propagate(&self) {
        if let Self::Cluster(member) = self {
            member.raft.propagate().await;
        }
    }

    async fn release_lease(&self) {
        if let Self::Cluster(member) = self {
            member.raft.release_lease().await;
        }
    }

    async fn step_down(&self) {
        if let Self::Cluster(member) = self {
            let _ = timeout(STEP_BACK_MAX, member.step_down()).await;
            member.raft.transfer_leadership().await;
        }
    }
}
