//! The handle through which the admin API reads the cluster's state and executes admin commands.

use std::sync::{Arc, OnceLock};

use stria_api::cluster::JoinTokenResponse;
use stria_base::{PgId, Secret};
use stria_gateway::context::{cores::Cores, lease::MetadataLease};
use stria_meta::{Command, Consensus, ControlError, MetaError, RaftNode, Snapshot};
use stria_peer::{
    LocalStats, PeerConnections,
    token::{self, JoinToken},
};
use stria_pg::PgStatus;
use stria_placement::{MapChange, MapError, NodeId, NodeState};
use stria_supervisor::RaftStatus;

/// Gives any thread access to this node's Raft instance and control connections. Cheap to clone.
#[derive(Clone)]
pub struct ClusterHandle {
    /// This node's id.
    pub node: NodeId,
    /// The cluster secret, from which join tokens are derived.
    pub secret: Secret,
    /// This node's Raft instance.
    pub raft: RaftNode,
    /// The control connections to the other nodes.
    pub connections: PeerConnections,
    /// The lease without which this node's metadata may be stale.
    pub lease: MetadataLease,
    /// The statistics of this node's data cores.
    pub stats: LocalStats,
    /// This node's data cores. The control thread sets them once they are running.
    pub cores: Arc<OnceLock<Cores>>,
    /// The operator's hold on an upgrade.
    pub upgrade_hold: super::UpgradeHold,
    /// This node's own rebalance rate, which applies unless the cluster has one.
    pub rebalance_bytes_per_s: u64,
}

/// The reason why an admin command failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum AdminCommandError {
    #[error("node {node} does not exist; the nodes are {existing}")]
    NoSuchNode { node: NodeId, existing: String },
    #[error(transparent)]
    Control(#[from] ControlError),
}

impl ClusterHandle {
    /// Returns the latest metadata that this node has applied.
    #[must_use]
    pub fn state(&self) -> Arc<Snapshot> {
        self.raft.snapshots().borrow().clone()
    }

    /// Returns this node's current view of Raft.
    #[must_use]
    pub fn raft_status(&self) -> RaftStatus {
        self.raft.status().borrow().clone()
    }

    /// Whether this node responds to clients with 503 because it cannot renew its metadata lease:
    /// it cannot reach a quorum, or it has been marked down.
    #[must_use]
    pub fn is_partitioned(&self) -> bool {
        !self.lease.is_worth_waiting_for()
    }

    /// Returns the status of this node's replica of `pg`, or `None` if the cores are not running or
    /// do not respond.
    pub async fn local_replica_status(&self, pg: PgId) -> Option<PgStatus> {
        self.cores.get()?.pg_status(pg).await
    }

    /// Creates a join token that is valid for an hour from `issued_at_s` (seconds since the Unix
    /// epoch).
    pub(super) fn create_token(&self, issued_at_s: u64) -> JoinTokenResponse {
        let (map, valid_until_s) = (self.state().cluster.clone(), issued_at_s + token::LIFETIME_S);
        let up = map.nodes.values().filter(|node| node.is_up).map(|node| node.address.clone());
        let token = JoinToken::new(&self.secret, valid_until_s, up.take(token::NODES_MAX).collect())
            .to_text()
            .to_string();
        let free_id = (1..=u16::MAX).find(|id| !map.nodes.contains_key(&NodeId(*id))).unwrap_or(u16::MAX);
        let port = map
            .nodes
            .get(&self.node)
            .and_then(|node| node.address.rsplit_once(':'))
            .map_or("7000", |(_, port)| port);
        let command = format!(
            "CLUSTER_TOKEN={token} stria serve --data /srv/stria --node-id {free_id} --node-listen 0.0.0.0:{port} --listen 0.0.0.0:9000"
        );
        JoinTokenResponse { token, valid_until_s, command }
    }

    /// Commits an operator's change together with the request's signature, which prevents a replay.
    /// Returns a description of what happens next.
    pub(super) async fn execute(
        &self,
        signature: String,
        change: MapChange,
    ) -> Result<String, AdminCommandError> {
        let description = self.describe(&change);
        let map = self.state().cluster.clone();
        let members =
            || map.nodes.iter().filter(|(_, node)| node.state != NodeState::Removed).map(|(id, _)| *id);
        let error = match change {
            MapChange::SetState(node, _) if !members().any(|id| id == node) => {
                let existing = members().map(|id| id.to_string()).collect::<Vec<_>>().join(", ");
                AdminCommandError::NoSuchNode { node, existing }
            }
            change => match self.propose_signed(signature.clone(), change).await {
                Ok(()) => {
                    tracing::info!(result = description, "executed an admin command");
                    return Ok(description);
                }
                Err(ControlError::Refused(MetaError::Cluster(error))) if error != MapError::Replayed => {
                    ControlError::Refused(MetaError::Cluster(error)).into()
                }
                Err(error) => return Err(error.into()),
            },
        };
        // An eavesdropper could replay a rejected command later, when it would succeed.
        let _ = self.consume_signature(signature).await;
        Err(error)
    }

    /// Records a request's signature without changing anything else, so that no node accepts it
    /// again.
    pub(super) async fn consume_signature(&self, signature: String) -> Result<(), ControlError> {
        self.propose_signed(signature, MapChange::SetMappings(Vec::new())).await
    }

    async fn propose_signed(&self, signature: String, change: MapChange) -> Result<(), ControlError> {
        self.raft.propose(Command::Cluster(MapChange::Admin(signature, Box::new(change)))).await.map(drop)
    }

    /// Describes the effect of an admin command for the operator.
    fn describe(&self, change: &MapChange) -> String {
        let is_another_node_down = |except: &NodeId| {
            self.state()
                .cluster
                .nodes
                .iter()
                .any(|(id, node)| id != except && !node.is_up && node.state != NodeState::Removed)
        };
        match change {
            MapChange::PauseRebalance(true) => {
                "rebalancing is paused until `stria cluster resume`; failover stays enabled".to_owned()
            }
            MapChange::SetState(node, NodeState::Active) => format!("node {node} is active again"),
            MapChange::ResumeRecovery => "the recovered placement groups will free space again".to_owned(),
            MapChange::SetState(node, NodeState::Out) => {
                format!("node {node} is out; its replicas are rebuilt on the other nodes")
            }
            MapChange::SetState(node, NodeState::Drained) if is_another_node_down(node) => {
                format!("draining node {node}. Do NOT stop it yet: another node is down")
            }
            MapChange::SetState(node, NodeState::Drained) => {
                format!("draining node {node}; it can be stopped once it has no primary PGs")
            }
            MapChange::SetState(node, _) => format!(
                "removing node {node} once its PGs have been moved; follow the progress with `stria cluster status`. Its machine still has the cluster secret: to lock it out, change the secret (docs/how-to/manage-nodes.md)"
            ),
            MapChange::SetPolicy(_) => super::settings::describe(&self.state().cluster, change),
            MapChange::Erasure(_) => "the bucket's erasure setting is saved".to_owned(),
            MapChange::Version(_) => "finalizing the upgrade; nodes can no longer be rolled back".to_owned(),
            _ => "rebalancing is resumed".to_owned(),
        }
    }
}
