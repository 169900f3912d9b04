//! Describes the servers and drives of the cluster for `mc admin info`.

use std::collections::BTreeMap;

use stria_madmin::{DriveStats, PeerStats, ShownName};
use stria_placement::{ClusterMap, Node, NodeId, NodeState};

use super::metrics::{CoreReport, shards, volume_spaces};

/// Returns the drives of this server, whose id in a cluster is `host`, and the other servers.
#[must_use]
pub fn topology(
    map: &ClusterMap,
    host: Option<NodeId>,
    reports: &[CoreReport],
) -> (Vec<DriveStats>, Vec<PeerStats>) {
    // The nodes of a server share its address.
    let mut servers = BTreeMap::<&str, Vec<(NodeId, &Node)>>::new();
    for (id, node) in map.nodes.iter().filter(|(_, node)| node.state != NodeState::Removed) {
        servers.entry(&node.address).or_default().push((*id, node));
    }
    let running = shards(reports).find_map(|shard| Some(shard.drive.as_ref()?.node));
    let own_address = running.or(host).and_then(|id| Some(map.nodes.get(&id)?.address.as_str()));
    let own_nodes = own_address.and_then(|address| servers.remove(address)).unwrap_or_default();
    let drives = match running {
        Some(_) => own_nodes.iter().map(|(id, node)| drive(*id, node, reports)).collect(),
        None => volumes(reports),
    };
    (drives, servers.values().map(|nodes| peer(nodes)).collect())
}

/// Describes a node as a drive. Its size is known only if it has shards in `reports`.
fn drive(id: NodeId, node: &Node, reports: &[CoreReport]) -> DriveStats {
    let mut spaces = volume_spaces(reports);
    spaces.retain(|space| space.drive.as_ref().is_some_and(|drive| drive.node == id));
    DriveStats {
        name: ShownName { real: node.name.drive.clone(), numbered: format!("node-{id}") },
        is_online: node.is_up,
        total_bytes: spaces.iter().map(|space| space.bytes).sum(),
        free_bytes: spaces.iter().map(|space| space.free_bytes).sum(),
    }
}

fn peer(nodes: &[(NodeId, &Node)]) -> PeerStats {
    let (id, first) = nodes[0];
    let storage = nodes.iter().filter(|(_, node)| node.state != NodeState::Witness);
    // The port keeps apart the servers of one machine.
    let port = first.address.rsplit(':').next().unwrap_or_default();
    PeerStats {
        name: ShownName { real: format!("{}:{port}", first.name.host), numbered: format!("node-{id}") },
        is_up: nodes.iter().any(|(_, node)| node.is_up),
        drives: storage.map(|(id, node)| drive(*id, node, &[])).collect(),
    }
}

/// Describes the volumes of a server with one data directory as drives.
fn volumes(reports: &[CoreReport]) -> Vec<DriveStats> {
    let public = |name: String| ShownName { real: name.clone(), numbered: name };
    let failed = shards(reports).filter(|shard| shard.store.absent || shard.store.failed);
    let present = volume_spaces(reports).into_iter().map(|space| DriveStats {
        name: public(format!("volume {}", space.volume)),
        is_online: failed.clone().all(|shard| shard.core != space.core),
        total_bytes: space.bytes,
        free_bytes: space.free_bytes,
    });
    let missing = failed.clone().filter(|shard| shard.volumes.is_empty()).map(|shard| DriveStats {
        name: public(format!("volume of core {}", shard.core)),
        ..DriveStats::default()
    });
    present.chain(missing).collect()
}

/// Returns the number of drives whose loss large objects survive.
#[must_use]
pub fn parity(map: &ClusterMap) -> usize {
    let drives = map.storage_nodes().count();
    if drives == 0 {
        return 0;
    }
    let settings = stria_api::operations::ClusterSettings::from(map);
    let of_profile = settings.erasure_profile.and_then(|profile| profile.split_once('+')?.1.parse().ok());
    of_profile.unwrap_or(settings.replicas.min(drives) - 1)
}
