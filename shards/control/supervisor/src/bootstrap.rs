//! Cluster bootstrap: deciding when a starting node may take part in Raft, and which node creates
//! the cluster.
//!
//! A starting node is in one of four situations:
//!
//! 1. It has a Raft log, so it is a member already and simply rejoins.
//! 2. It is empty, and so are all other initial nodes. Once all of them have responded, the one
//!    with the lowest id initializes Raft with all of them as voters. The initial nodes are the
//!    seed list, or nodes 1 to N if peers are discovered by broadcast or DNS.
//! 3. It is empty, and the cluster exists. It waits for the leader to add it as a learner.
//! 4. It was a standalone server with data. It initializes Raft as the only voter, and the other
//!    nodes join as in case 3.
//!
//! The danger is a voter that lost its data directory and restarts empty under its old id. It has
//! forgotten its votes and the entries that it acknowledged, so its vote could lose committed data.
//! An empty node therefore responds to no Raft request until it has a heartbeat from every initial
//! node or from the leader, and none of them associates its id with another data directory.
//!
//! The same heartbeats reveal configuration mistakes (PG count, encryption keys), which stop the
//! node before it writes anything.

use std::{collections::BTreeSet, time::Duration};

use stria_placement::{MapError, Node, NodeId, VERSION_MAX};

use crate::{Heartbeat, MonoTime, PeerTable};

/// How long a starting node waits for optional heartbeats before it proceeds without them.
pub const PEER_WAIT: Duration = Duration::from_secs(2);
/// Maximum number of nodes and addresses listed in a message about what a node is waiting for.
const LISTED_MAX: usize = 16;

/// A conflict between a starting node and its peers. Each message includes the remedy.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum BootstrapError {
    /// This standalone store is to bootstrap a cluster, but the given node already belongs to one.
    #[error(
        "cannot bootstrap: node {0} already belongs to a cluster; to join it, omit --bootstrap and use an empty data directory, or else change --seeds"
    )]
    ClusterExists(NodeId),
    /// Nodes are configured with different numbers of PGs.
    #[error(
        "node {node} has {theirs} placement groups, but this node has {ours}; start all nodes of a new cluster with the same --pg-count"
    )]
    PgCountMismatch {
        /// The peer, or this node if the conflict is with the cluster map.
        node: NodeId,
        /// The PG count of the peer or of the cluster map.
        theirs: usize,
        /// The PG count of this node.
        ours: u16,
    },
    /// This node is new, and its root encryption keys differ from those of the given peer.
    #[error(
        "node {0} has different encryption keys than this new node; delete this node's data directory (it holds no objects) and start it again. This happens if the node started before the server that holds the data, or with another cluster secret, or if --encryption-keys is set on only some nodes"
    )]
    NewNodeKeyMismatch(NodeId),
    /// This node is a member, and its root encryption keys differ from those of its cluster.
    #[error(
        "this node has different encryption keys than the rest of its cluster, so other nodes could not read its data; copy encryption.keys from another node to this one. To change the keys, stop all nodes and give them the same file, including the old keys. If this node's data directory was lost, replace the node instead"
    )]
    KeyMismatch,
    /// The cluster map does not accept this data directory or incarnation for this node id.
    #[error(transparent)]
    Rejected(#[from] MapError),
}

/// The next step for a node that does not belong to a Raft cluster yet.
#[derive(Debug, PartialEq, Eq)]
pub enum BootstrapStep {
    /// Wait for more heartbeats, and do not respond to Raft requests.
    WaitForPeers,
    /// Respond to Raft requests, and wait for another node to bootstrap or to add this node.
    WaitForLeader,
    /// Respond to Raft requests, and initialize Raft with these voters.
    Initialize(BTreeSet<NodeId>),
}

/// The identity and configuration of a node that is starting.
#[derive(Clone, Debug)]
pub struct StartingNode {
    /// The node's id.
    pub id: NodeId,
    /// The entry that the node will register in the cluster map, without its address.
    pub node: Node,
    /// The configured seed addresses.
    pub seeds: Vec<String>,
    /// With discovery, nodes 1 to this number form the initial cluster. `None` with a seed list.
    pub initial_nodes: Option<u16>,
    /// The configured number of PGs.
    pub pg_count: u16,
    /// The ids of the node's root encryption keys.
    pub key_ids: Vec<String>,
    /// Whether this is a former standalone server that bootstraps the cluster as its only voter.
    pub bootstraps_alone: bool,
    /// When the node began to connect to its peers.
    pub started_at: MonoTime,
}

impl StartingNode {
    /// Decides what this node, which has no Raft log, does next.
    ///
    /// # Errors
    /// If a peer's heartbeat conflicts with this node's identity or configuration.
    pub fn next_step(&self, table: &PeerTable, now: MonoTime) -> Result<BootstrapStep, BootstrapError> {
        if self.bootstraps_alone {
            if let Some(peer) = table.find_cluster_member() {
                return Err(BootstrapError::ClusterExists(peer));
            }
            // With discovery, the wait for peers starts at the first search, because no peer can
            // respond before it.
            let since =
                if self.initial_nodes.is_some() { table.discovery_started_at } else { Some(self.started_at) };
            let is_ready =
                since.is_some_and(|at| self.have_all_responded(table) || now.duration_since(at) >= PEER_WAIT);
            return Ok(if is_ready {
                BootstrapStep::Initialize([self.id].into())
            } else {
                BootstrapStep::WaitForPeers
            });
        }
        self.check_identity(table)?;
        self.check_configuration(table)?;
        let voters = table.peers.values().find_map(|peer| peer.heartbeat.voters.as_ref());
        let is_known_non_voter =
            table.own_seed.is_some() && voters.is_some_and(|voters| !voters.contains(&self.id));
        if !is_known_non_voter && !self.have_all_responded(table) {
            return Ok(BootstrapStep::WaitForPeers);
        }
        Ok(self.initial_voters(table, now).map_or(BootstrapStep::WaitForLeader, BootstrapStep::Initialize))
    }

    /// Returns the number of nodes that must register before a new cluster places its PGs.
    #[must_use]
    pub fn initial_node_count(&self) -> usize {
        if self.bootstraps_alone { 1 } else { self.initial_nodes.map_or(self.seeds.len(), usize::from) }
    }

    /// Returns the newest protocol version that all `voters` of a new cluster support. Returns
    /// `None` unless this node is one of them, and all others report that no node has registered.
    #[must_use]
    pub fn initial_version(&self, table: &PeerTable, voters: &BTreeSet<NodeId>) -> Option<u16> {
        let mut others = voters.iter().filter(|id| **id != self.id);
        let version = others.try_fold(VERSION_MAX, |version, id| {
            let peer = table.peers.get(id).filter(|peer| peer.heartbeat.nodes.is_empty())?;
            Some(version.min(peer.heartbeat.newest_version()))
        });
        version.filter(|_| voters.contains(&self.id))
    }

    /// Checks this node against what its peers' cluster maps record about its id.
    ///
    /// # Errors
    /// If the data directory is another one or an outdated copy, or has other encryption keys.
    pub fn check_identity(&self, table: &PeerTable) -> Result<(), BootstrapError> {
        let heartbeats = || table.peers.values().map(|peer| &peer.heartbeat);
        if heartbeats().any(|peer| peer.nodes.contains_key(&self.id) && self.has_different_root_keys(peer)) {
            return Err(BootstrapError::KeyMismatch);
        }
        // A peer that has been down may remember only an old incarnation of this node, whose boot
        // id this node no longer keeps. Such an entry cannot be checked.
        let forgotten_up_to = self.node.incarnation.saturating_sub(self.node.boot_ids.len() as u64);
        for recorded in heartbeats().filter_map(|peer| peer.nodes.get(&self.id)) {
            match recorded.check_restart(&self.node) {
                Err(MapError::StaleIncarnation) if recorded.incarnation <= forgotten_up_to => {}
                checked => checked?,
            }
        }
        Ok(())
    }

    /// Checks that this empty node has the same encryption keys and PG count as its peers.
    fn check_configuration(&self, table: &PeerTable) -> Result<(), BootstrapError> {
        let cluster_exists = table.find_cluster_member().is_some();
        for (id, peer) in &table.peers {
            let peer = &peer.heartbeat;
            if (peer.has_cluster || !cluster_exists) && self.has_different_root_keys(peer) {
                return Err(BootstrapError::NewNodeKeyMismatch(*id));
            }
            if peer.pg_count != self.pg_count {
                let theirs = usize::from(peer.pg_count);
                return Err(BootstrapError::PgCountMismatch { node: *id, theirs, ours: self.pg_count });
            }
        }
        Ok(())
    }

    /// Whether the peer reports root encryption keys, and they differ from this node's.
    fn has_different_root_keys(&self, peer: &Heartbeat) -> bool {
        !peer.key_ids.is_empty() && BTreeSet::from_iter(&peer.key_ids) != BTreeSet::from_iter(&self.key_ids)
    }

    /// Returns the voters of the new cluster if this node has to initialize it. Returns `None` if
    /// that is another node's job, the cluster exists, or an initial node is unreachable.
    fn initial_voters(&self, table: &PeerTable, now: MonoTime) -> Option<BTreeSet<NodeId>> {
        // Ignore unreachable peers, because they may have restarted under another id.
        let mut voters = table.reachable(now);
        voters.insert(self.id);
        // With discovery, only nodes 1 to N are initial voters. A fixed set ensures that two sides
        // of a partition cannot both bootstrap.
        voters.retain(|id| self.initial_nodes.is_none_or(|last| id.0 <= last));
        let is_complete = voters.len() >= self.initial_nodes.map_or(self.seeds.len(), usize::from);
        (table.find_cluster_member().is_none() && is_complete && voters.first() == Some(&self.id))
            .then_some(voters)
    }

    /// Whether every initial node has responded. With a seed list, one seed must be this node. With
    /// discovery, every discovered address must respond too, because it may have a duplicate node
    /// id.
    fn have_all_responded(&self, table: &PeerTable) -> bool {
        let is_own = |address: &String| table.own_addresses.contains(address);
        let has_responded =
            |address: &String| is_own(address) || table.responsive_addresses.contains(address);
        match self.initial_nodes {
            Some(_) => {
                self.missing_initial_nodes(table).is_empty() && table.discovered.keys().all(has_responded)
            }
            None => self.seeds.iter().any(is_own) && self.seeds.iter().all(has_responded),
        }
    }

    /// Returns the initial nodes that have never responded. Empty with a seed list, where their ids
    /// are not known in advance.
    #[must_use]
    pub fn missing_initial_nodes(&self, table: &PeerTable) -> Vec<NodeId> {
        let initial = (1..=self.initial_nodes.unwrap_or(0)).map(NodeId);
        initial.filter(|id| *id != self.id && !table.peers.contains_key(id)).collect()
    }

    /// Describes for the log what this node is waiting for: the `awaited` nodes, the addresses that
    /// do not respond, or else the most likely misconfiguration.
    #[must_use]
    pub fn describe_wait(&self, table: &PeerTable, awaited: &[NodeId]) -> String {
        let with_error =
            |address: &String| Some(format!("{address} ({})", table.connection_errors.get(address)?));
        let addresses = self.seeds.iter().chain(table.discovered.keys()).filter_map(with_error);
        let nodes = awaited.iter().map(|id| format!("node {id}"));
        let mut missing: Vec<String> =
            table.discovery_error.iter().cloned().chain(nodes).chain(addresses).collect();
        if missing.len() > LISTED_MAX {
            let more = missing.drain(LISTED_MAX..).count();
            missing.push(format!("and {more} more"));
        }
        match &table.own_seed {
            _ if !missing.is_empty() => missing.join(", "),
            None => "this node itself: none of the seeds is its address; check --node-listen".into(),
            Some(own) if table.external_address.is_none() && !table.peers.is_empty() => {
                format!(
                    "an inbound connection: no peer reaches this node at {}; check --node-listen",
                    own.seed
                )
            }
            Some(_) if table.find_cluster_member().is_some() => {
                "a Raft leader: a majority of the voters must be up".into()
            }
            Some(_) if table.peers.len() + 1 < self.seeds.len() => {
                "one node per seed: two seeds address the same node, or two nodes have the same --node-id"
                    .into()
            }
            Some(_) => "the node with the lowest id, which bootstraps the cluster".into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Peer;

    #[test]
    fn with_discovery_only_node_1_bootstraps_and_only_with_all_initial_nodes() {
        let now = MonoTime::default();
        let table = |ids: &[u16]| {
            let peer = |id: &u16| (NodeId(*id), Peer::for_test(NodeId(*id), BTreeSet::new(), now));
            PeerTable { peers: ids.iter().map(peer).collect(), ..PeerTable::default() }
        };
        let step = |id, table: &PeerTable| {
            let node = StartingNode {
                id: NodeId(id),
                node: Node::default(),
                seeds: Vec::new(),
                initial_nodes: Some(3),
                pg_count: 0,
                key_ids: Vec::new(),
                bootstraps_alone: false,
                started_at: now,
            };
            node.next_step(table, now).expect("no conflict")
        };
        let initialize = BootstrapStep::Initialize([1, 2, 3].map(NodeId).into());
        assert_eq!(step(1, &table(&[2, 3])), initialize);
        assert_eq!(step(1, &table(&[2, 3, 4, 5])), initialize, "nodes 4 and 5 join later");
        for (id, peers) in [(1, &[2, 4, 5][..]), (2, &[3, 4, 5]), (4, &[2, 3])] {
            assert_eq!(step(id, &table(peers)), BootstrapStep::WaitForPeers, "node {id} with {peers:?}");
        }
        for (id, peers) in [(2, &[1, 3][..]), (4, &[1, 2, 3])] {
            assert_eq!(step(id, &table(peers)), BootstrapStep::WaitForLeader, "node {id} with {peers:?}");
        }
        // A discovered address that has not responded may be a second node 1.
        let mut table = table(&[2, 3]);
        table.discovered.insert("10.0.0.9:7000".into(), now);
        assert_eq!(step(1, &table), BootstrapStep::WaitForPeers);
        table.responsive_addresses.insert("10.0.0.9:7000".into());
        assert_eq!(step(1, &table), initialize);
    }
}
