//! A node's knowledge of its peers and of their addresses.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use stria_placement::{ClusterMap, NodeId, NodeState};

use crate::{MonoTime, Peers, reachable_peers};

/// The seed address that turned out to be this node's own.
#[derive(Clone, Debug)]
pub struct OwnSeedAddress {
    /// The address as configured, which may contain a host name.
    pub seed: String,
    /// The socket address to which `seed` resolves on this machine.
    pub resolved: SocketAddr,
}

/// Everything that the control connections have learned about other nodes and their addresses.
#[derive(Clone, Debug, Default)]
pub struct PeerTable {
    /// The latest heartbeat of each peer.
    pub peers: Peers,
    /// The seed that addresses this node itself, once a connection has revealed it.
    pub own_seed: Option<OwnSeedAddress>,
    /// All dialed addresses that turned out to be this node's own.
    pub own_addresses: BTreeSet<String>,
    /// The address at which peers have connected to this node. It is more reliable than the address
    /// in [`Self::own_seed`], which comes from resolving a host name locally and may be a loopback
    /// address.
    pub external_address: Option<SocketAddr>,
    /// The addresses at which a peer has responded.
    pub responsive_addresses: BTreeSet<String>,
    /// Candidate addresses from broadcast or DNS discovery, with the time each was last reported.
    pub discovered: BTreeMap<String, MonoTime>,
    /// When the first broadcast was sent or the first DNS lookup finished; `None` until then, and
    /// if discovery is not in use.
    pub discovery_started_at: Option<MonoTime>,
    /// The error of the last discovery attempt, if it failed.
    pub discovery_error: Option<String>,
    /// The last connection error for each address that is not connected.
    pub connection_errors: BTreeMap<String, String>,
}

impl PeerTable {
    /// Returns the ids of the reachable peers.
    #[must_use]
    pub fn reachable(&self, now: MonoTime) -> BTreeSet<NodeId> {
        reachable_peers(&self.peers, now).map(|(id, _)| id).collect()
    }

    /// Returns the unreachable nodes of `map`, excluding `local` and removed nodes.
    #[must_use]
    pub fn unreachable(&self, map: &ClusterMap, local: NodeId, now: MonoTime) -> Vec<NodeId> {
        let reachable = self.reachable(now);
        let members =
            map.nodes.iter().filter(|(_, node)| node.state != NodeState::Removed).map(|(id, _)| *id);
        members.filter(|id| *id != local && !reachable.contains(id)).collect()
    }

    /// Returns a peer that already belongs to a cluster, if there is one.
    #[must_use]
    pub fn find_cluster_member(&self) -> Option<NodeId> {
        self.peers.iter().find(|(_, peer)| peer.heartbeat.has_cluster).map(|(id, _)| *id)
    }
}
