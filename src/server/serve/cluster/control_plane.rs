//! One interface to the control plane for a standalone server and for a node of a cluster.

use std::{sync::Arc, time::Duration};

use stria_gateway::context::lease::MetadataLease;
use stria_meta::{Command, Consensus, ControlError, LeaseBasis, SingleNode, Snapshot};
use tokio::{sync::watch, time::timeout};

use super::local_drive::ServerNode;
use crate::admin::cluster::ClusterHandle;

/// Longest time that a graceful shutdown waits for other nodes to take over primaries.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(6);

/// The [`Consensus`] implementation of a standalone server or of a cluster node.
pub enum ControlPlane {
    /// The server is standalone.
    Single(SingleNode),
    /// The server is a node of a cluster.
    Cluster(Box<ServerNode>),
}

impl ControlPlane {
    /// The handle that reads and changes the cluster state; `None` on a standalone server.
    #[must_use]
    pub fn cluster_handle(&self) -> Option<ClusterHandle> {
        match self {
            Self::Single(_) => None,
            Self::Cluster(node) => Some(node.cluster.clone()),
        }
    }

    /// The lease under which the cores may serve requests.
    #[must_use]
    pub fn lease(&self) -> MetadataLease {
        match self {
            Self::Single(_) => MetadataLease::new(None, Default::default()),
            Self::Cluster(node) => node.cluster.lease.clone(),
        }
    }

    /// Whether this node creates the first account. In a cluster, only the node with the lowest id
    /// does, so that there is exactly one.
    #[must_use]
    pub fn creates_first_account(&self) -> bool {
        match self {
            Self::Single(_) => true,
            Self::Cluster(node) => {
                let map = node.cluster.raft.snapshots().borrow().cluster.clone();
                map.nodes.keys().next() == Some(&node.cluster.node)
            }
        }
    }
}

impl Consensus for ControlPlane {
    async fn propose(&self, command: Command) -> Result<Arc<Snapshot>, ControlError> {
        match self {
            Self::Single(node) => node.propose(command).await,
            Self::Cluster(node) => node.cluster.raft.propose(command).await,
        }
    }

    fn snapshots(&self) -> watch::Receiver<Arc<Snapshot>> {
        match self {
            Self::Single(node) => node.snapshots(),
            Self::Cluster(node) => node.cluster.raft.snapshots(),
        }
    }

    fn published(&self) -> watch::Sender<u64> {
        match self {
            Self::Single(node) => node.published(),
            Self::Cluster(node) => node.cluster.raft.published(),
        }
    }

    async fn confirmed_state(&self) -> Option<Arc<Snapshot>> {
        match self {
            Self::Single(node) => node.confirmed_state().await,
            Self::Cluster(node) => node.cluster.raft.confirmed_state().await,
        }
    }

    async fn renew_lease(&self) -> Option<LeaseBasis> {
        match self {
            Self::Single(node) => node.renew_lease().await,
            Self::Cluster(node) => node.cluster.raft.renew_lease().await,
        }
    }

    async fn scrub(&self) -> Result<(), ControlError> {
        match self {
            Self::Single(node) => node.scrub().await,
            Self::Cluster(node) => node.cluster.raft.scrub().await,
        }
    }

    async fn propagate(&self) -> Result<(), ControlError> {
        match self {
            Self::Single(node) => node.propagate().await,
            Self::Cluster(node) => node.cluster.raft.propagate().await,
        }
    }

    async fn release_lease(&self) {
        if let Self::Cluster(node) = self {
            node.cluster.raft.release_lease().await;
        }
    }

    async fn step_down(&self) {
        if let Self::Cluster(node) = self {
            let _ = timeout(HANDOVER_TIMEOUT, node.hand_over_primaries()).await;
            node.cluster.raft.transfer_leadership().await;
        }
    }
}
