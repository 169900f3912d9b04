//! A drive's knowledge of its peers and of their addresses.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
};

use stria_placement::{ClusterMap, DriveId, DriveState};

use crate::{MonoTime, Peers, reachable_peers};

/// The seed address that turned out to be this host's own.
#[derive(Clone, Debug)]
pub struct OwnSeedAddress {
    /// The address as configured, which may contain a host name.
    pub seed: String,
    /// The socket address to which `seed` resolves on this machine.
    pub resolved: SocketAddr,
}

/// Everything that one drive has learned about other drives, on its own host and on others.
#[derive(Clone, Debug, Default)]
pub struct PeerTable {
    /// The latest heartbeat of each peer that this drive has admitted.
    pub peers: Peers,
    /// For each connected process, by its id, the reason why this drive rejects one of its drives.
    pub rejections: BTreeMap<u64, String>,
    /// The addresses of the hosts. All drives of a host share this part.
    pub hosts: Arc<HostTable>,
}

/// Everything that a host has learned about its own address and those of other hosts.
#[derive(Clone, Debug, Default)]
pub struct HostTable {
    /// The seed that addresses this host itself, once a connection has revealed it.
    pub own_seed: Option<OwnSeedAddress>,
    /// All dialed addresses that turned out to be this host's own.
    pub own_addresses: BTreeSet<String>,
    /// The address at which peers have connected to this host. It is more reliable than the address
    /// in [`Self::own_seed`], which comes from resolving a host name locally and may be a loopback
    /// address.
    pub external_address: Option<SocketAddr>,
    /// The id of the process that last responded at each address of another host.
    pub processes: BTreeMap<String, u64>,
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
    pub fn reachable(&self, now: MonoTime) -> BTreeSet<DriveId> {
        reachable_peers(&self.peers, now).map(|(id, _)| id).collect()
    }

    /// Returns the unreachable drives of `map`, excluding `local` and removed drives.
    #[must_use]
    pub fn unreachable(&self, map: &ClusterMap, local: DriveId, now: MonoTime) -> Vec<DriveId> {
        let reachable = self.reachable(now);
        let members =
            map.drives.iter().filter(|(_, drive)| drive.state != DriveState::Removed).map(|(id, _)| *id);
        members.filter(|id| *id != local && !reachable.contains(id)).collect()
    }

    /// Whether a drive at `address` has responded, and this drive rejects none that runs there.
    #[must_use]
    pub fn has_responded(&self, address: &str) -> bool {
        self.hosts.processes.get(address).is_some_and(|process_id| {
            !self.rejections.contains_key(process_id)
                && self.peers.values().any(|peer| peer.heartbeat.process_id == *process_id)
        })
    }

    /// Returns why `address` is not connected, or why a drive that runs there is rejected.
    #[must_use]
    pub fn error_at(&self, address: &str) -> Option<&String> {
        let rejection = || self.rejections.get(self.hosts.processes.get(address)?);
        self.hosts.connection_errors.get(address).or_else(rejection)
    }

    /// Returns a peer that already belongs to a cluster, if there is one.
    #[must_use]
    pub fn find_cluster_member(&self) -> Option<DriveId> {
        self.peers.iter().find(|(_, peer)| peer.heartbeat.has_cluster).map(|(id, _)| *id)
    }
}
