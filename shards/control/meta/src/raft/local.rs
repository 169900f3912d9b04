//! The state that the Raft nodes of one process share in memory; see `election` and `lease`.

use std::collections::BTreeMap;

use stria_placement::{NodeId, RaftPosition};
use tokio::{sync::watch, time::Instant};

use super::{RaftStatus, lease::SharedReadIndex};

/// The running Raft nodes of one host. The host creates one value, and every node's
/// [`RaftTransport`](super::RaftTransport) returns a clone of it. Nodes enter and leave it by
/// themselves.
#[derive(Clone, Default)]
pub struct LocalNodes {
    /// Subscribers are woken when a node starts, stops or changes its role.
    pub(super) running: watch::Sender<BTreeMap<NodeId, LocalNode>>,
    pub(super) read_index: SharedReadIndex,
}

/// A running node, as the other nodes of its host see it.
pub(super) struct LocalNode {
    pub incarnation: u64,
    pub role: LocalRole,
    /// Set while the node awaits votes. No other node campaigns before this time.
    pub campaign_deadline: Option<Instant>,
    pub status: watch::Receiver<RaftStatus>,
    pub applied: watch::Receiver<RaftPosition>,
}

/// The part that a running node plays in the elections on its host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LocalRole {
    /// The node is starting or recovering its metadata, and grants no votes.
    Abstaining,
    /// The node does not campaign.
    Follower,
    /// The node follows a leader on another host, and will time out if that fails.
    RemoteFollower,
    /// The node campaigns, or has won and not yet published that.
    Candidate {
        term: u64,
        last_log_index: Option<u64>,
    },
    Leader,
    /// The node was the leader, and has not yet answered the probe that was sent at this time.
    SuspectedLeader(Instant),
}

impl LocalNodes {
    pub(super) fn insert(&self, id: NodeId, node: LocalNode) {
        self.running.send_modify(|nodes| drop(nodes.insert(id, node)));
    }

    /// Removes a node, unless a later incarnation has replaced it.
    pub(super) fn remove(&self, id: NodeId, incarnation: u64) {
        self.running.send_if_modified(|nodes| {
            nodes.get(&id).is_some_and(|node| node.incarnation == incarnation) && nodes.remove(&id).is_some()
        });
    }

    /// Changes the role of a node, if it is running. Returns the new role.
    pub(super) fn change_role(
        &self,
        id: NodeId,
        incarnation: u64,
        change: impl FnOnce(LocalRole) -> LocalRole,
    ) -> Option<LocalRole> {
        let mut role = None;
        self.running.send_if_modified(|nodes| {
            let node = nodes.get_mut(&id).filter(|node| node.incarnation == incarnation);
            let Some(node) = node else { return false };
            let before = node.role;
            node.role = *role.insert(change(before));
            node.role != before
        });
        role
    }

    /// Reserves the host's elections for a node until `deadline`. Returns `false` if another node
    /// has reserved them beyond `now`.
    pub(super) fn begin_campaign(&self, id: NodeId, now: Instant, deadline: Instant) -> bool {
        self.running.send_if_modified(|nodes| {
            let is_free = nodes.values().all(|node| node.campaign_deadline <= Some(now));
            if let Some(node) = nodes.get_mut(&id).filter(|_| is_free) {
                node.campaign_deadline = Some(deadline);
            }
            is_free
        })
    }

    /// Ends the reservation of [`Self::begin_campaign`], if the node has one.
    pub(super) fn end_campaign(&self, id: NodeId) {
        self.running.send_if_modified(|nodes| {
            nodes.get_mut(&id).and_then(|node| node.campaign_deadline.take()).is_some()
        });
    }

    /// Records that a node works, in case it is a suspected leader.
    pub(super) fn answer_probe(&self, id: NodeId, incarnation: u64) {
        self.change_role(id, incarnation, |before| match before {
            LocalRole::SuspectedLeader(_) => LocalRole::Leader,
            _ => before,
        });
    }

    /// Asks the leader, if it is on this host, to show that it still works.
    pub(super) fn probe_leader(&self) {
        self.running.send_if_modified(|nodes| {
            let mut is_modified = false;
            for node in nodes.values_mut().filter(|node| node.role == LocalRole::Leader) {
                node.role = LocalRole::SuspectedLeader(Instant::now());
                is_modified = true;
            }
            is_modified
        });
    }
}
