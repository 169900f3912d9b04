//! Adapters between the node port and Raft: inbound requests and heartbeat contents in one
//! direction, outbound Raft requests in the other.

use std::{
    os::fd::OwnedFd,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use stria_base::{CoreId, PgId};
use stria_meta::{Consensus, raft::Transport};
use stria_peer::{LocalNode, MessageKind, PeerConnections, clock::mono_now};
use stria_placement::{ClusterMap, NodeId};
use stria_runtime::Inbox;
use stria_supervisor::{Heartbeat, RaftStatus, TransportError, reachable_peers};

use super::node_record::NodeRecord;
use crate::admin::cluster::ClusterHandle;

/// This server's implementation of [`LocalNode`]. Clones share their state.
#[derive(Clone)]
pub(super) struct ServerNode {
    pub cluster: ClusterHandle,
    /// Set once the bootstrap checks allow this node to respond to Raft requests.
    pub is_raft_enabled: Arc<AtomicBool>,
    /// Set when a graceful shutdown begins.
    pub is_stopping: Arc<AtomicBool>,
    record: NodeRecord,
    data_cores: Vec<Inbox<OwnedFd>>,
}

impl ServerNode {
    pub fn new(cluster: ClusterHandle, record: NodeRecord, data_cores: Vec<Inbox<OwnedFd>>) -> Self {
        Self { cluster, is_raft_enabled: Arc::default(), is_stopping: Arc::default(), record, data_cores }
    }

    /// Whether the data cores have started and no shutdown has begun.
    pub fn is_serving(&self) -> bool {
        *self.cluster.raft.published().borrow() != u64::MAX && !self.is_stopping.load(Ordering::Relaxed)
    }
}

impl LocalNode for ServerNode {
    fn heartbeat(&self) -> Heartbeat {
        // Read the position first, so that it is not newer than the generation.
        let (applied, raft) = (self.cluster.raft.applied(), self.raft_status());
        Heartbeat {
            applied: Some(applied).filter(|_| raft.has_cluster() && !raft.is_recovering),
            generation: Some(self.cluster_map().generation).filter(|generation| generation.number > 0),
            incarnation: self.record.incarnation,
            store: self.record.store.clone(),
            has_cluster: raft.has_cluster() || self.record.bootstraps_alone,
            is_serving: self.is_serving(),
            stats: self.cluster.stats.total(),
            digests: self.cluster.raft.digests(),
            is_metadata_full: raft.is_disk_full,
            voters: (raft.leader == Some(self.record.node)).then_some(raft.voters),
            upgrade_hold: self.cluster.upgrade_hold.version(),
            ..Heartbeat::default()
        }
    }

    fn cluster_map(&self) -> Arc<ClusterMap> {
        self.cluster.state().cluster.clone()
    }

    fn raft_status(&self) -> RaftStatus {
        self.cluster.raft_status()
    }

    async fn handle_raft_request(&self, request: Vec<u8>) -> Option<Vec<u8>> {
        if !self.is_raft_enabled.load(Ordering::Acquire) {
            return None;
        }
        self.cluster.raft.handle_request(request).await
    }

    async fn replica_status(&self, pg: PgId) -> Option<Vec<u8>> {
        serde_json::to_vec(&self.cluster.local_replica_status(pg).await?).ok()
    }

    fn accept_data_connection(&self, core: CoreId, connection: OwnedFd) {
        // The connection is closed if the core does not exist or its inbox is full.
        if let Some(inbox) = self.data_cores.get(usize::from(core.0)) {
            let _ = inbox.try_send(connection);
        }
    }
}

/// Carries Raft requests over the control connections.
#[derive(Clone)]
pub(super) struct RaftTransport(pub PeerConnections);

impl Transport for RaftTransport {
    async fn call(&self, node: NodeId, request: Vec<u8>) -> Result<Vec<u8>, TransportError> {
        self.0.call(node, MessageKind::Raft, request).await
    }

    fn peers(&self) -> Vec<NodeId> {
        self.0.with_table(|table| table.reachable(mono_now())).into_iter().collect()
    }

    fn is_any_peer_full(&self) -> bool {
        self.0.with_table(|table| {
            reachable_peers(&table.peers, mono_now()).any(|(_, peer)| peer.heartbeat.is_metadata_full)
        })
    }
}
