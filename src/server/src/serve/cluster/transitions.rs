//! Logs every change of a node's state, of the Raft membership and of the Raft leader.
//!
//! Each node derives these events from its own copy of the replicated state, so any node's log
//! shows the history of the whole cluster. The reason why a node was marked down appears only in
//! the leader's log. A change that is reverted before this task runs may be missed.

use std::collections::BTreeSet;

use stria_api::cluster::NodeRole;
use stria_meta::Consensus;
use stria_placement::{ClusterMap, Node, NodeId};
use stria_supervisor::RaftStatus;
use tracing::{info, warn};

use crate::admin::cluster::ClusterHandle;

/// Logs transitions until Raft stops.
pub(super) async fn log_transitions(cluster: ClusterHandle) {
    let (mut states, mut statuses) = (cluster.raft.snapshots(), cluster.raft.status());
    let (mut map, mut raft) = (states.borrow().cluster.clone(), statuses.borrow().clone());
    loop {
        tokio::select! {
            Ok(()) = states.changed() => {
                let next = states.borrow_and_update().cluster.clone();
                log_map_changes(&map, &next);
                map = next;
            }
            Ok(()) = statuses.changed() => {
                let next = statuses.borrow_and_update().clone();
                log_raft_changes(&raft, &next);
                raft = next;
            }
            else => return,
        }
    }
}

fn log_map_changes(before: &ClusterMap, after: &ClusterMap) {
    for (id, node) in &after.nodes {
        match before.nodes.get(id) {
            Some(previous) => log_node_changes(*id, previous, node),
            None => {
                info!(node = %id, address = %node.address, state = %NodeRole::from(node.state), "node added")
            }
        }
    }
    if before.rebalance_paused != after.rebalance_paused {
        info!(paused = after.rebalance_paused, "rebalancing setting changed");
    }
    let (active, required) = (after.version.active, after.version.required);
    if (before.version.active, before.version.required) != (active, required) {
        info!(active, required, "cluster protocol version changed");
    }
    if before.policy != after.policy {
        info!(policy = ?after.policy, "storage policy changed");
    }
}

fn log_node_changes(node: NodeId, before: &Node, after: &Node) {
    let incarnation = after.incarnation;
    if before.incarnation != incarnation || before.address != after.address {
        info!(%node, incarnation, address = %after.address, "node registered");
    }
    match (before.is_up, after.is_up) {
        (false, true) => info!(%node, incarnation, "node is up"),
        (true, false) if after.is_stopping => info!(%node, incarnation, "node is shutting down"),
        (true, false) => warn!(%node, incarnation, "node is down"),
        (false, false) if before.is_stopping && !after.is_stopping => info!(%node, "node has shut down"),
        _ => {}
    }
    if before.state != after.state {
        info!(%node, from = %NodeRole::from(before.state), to = %NodeRole::from(after.state), "node state changed");
    }
    match (before.is_slow, after.is_slow) {
        (false, true) => warn!(%node, "node is slow; moving its primaries"),
        (true, false) => info!(%node, "node is no longer slow"),
        _ => {}
    }
    match (before.has_wrong_clock, after.has_wrong_clock) {
        (false, true) => warn!(%node, "node has a wrong clock; moving its primaries"),
        (true, false) => info!(%node, "node has a correct clock again"),
        _ => {}
    }
}

fn log_raft_changes(before: &RaftStatus, after: &RaftStatus) {
    if (&before.voters, &before.learners) != (&after.voters, &after.learners) {
        let ids = |nodes: &BTreeSet<NodeId>| nodes.iter().map(|id| id.0).collect::<Vec<_>>();
        info!(voters = ?ids(&after.voters), learners = ?ids(&after.learners), "Raft membership changed");
    }
    match (before.leader, after.leader) {
        (previous, Some(leader)) if previous != after.leader => info!(%leader, "Raft leader elected"),
        (Some(previous), None) => info!(%previous, "Raft leader lost"),
        _ => {}
    }
}
