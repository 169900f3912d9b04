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
    let running = shards(reports).next().map(|shard| shard.drive.node);
    let own_address = running.or(host).and_then(|id| Some(map.nodes.get(&id)?.address.as_str()));
    let own_nodes = own_address.and_then(|address| servers.remove(address)).unwrap_or_default();
    let drives = match host {
        Some(_) => own_nodes.iter().map(|(id, node)| drive(*id, node, reports)).collect(),
        None => Vec::from_iter(standalone_drive(reports)),
    };
    (drives, servers.values().map(|nodes| peer(nodes)).collect())
}

/// Describes a node as a drive. Its size is known only if it has shards in `reports`.
fn drive(id: NodeId, node: &Node, reports: &[CoreReport]) -> DriveStats {
    let mut spaces = volume_spaces(reports);
    spaces.retain(|space| space.drive.node == id);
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

/// Describes the drive of a standalone host, which no cluster map lists.
fn standalone_drive(reports: &[CoreReport]) -> Option<DriveStats> {
    let name = &shards(reports).next()?.drive;
    let mut entry = Node::default();
    entry.name.drive = name.to_string();
    entry.is_up = shards(reports).all(|shard| !shard.store.absent && !shard.store.failed);
    Some(drive(name.node, &entry, reports))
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
