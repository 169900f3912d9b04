//! The transfer of the leadership (Ongaro's dissertation, section 3.10), which openraft 0.9 lacks.
//!
//! The leader appends nothing meanwhile, and waits until some voter has its whole log. openraft
//! refuses votes for an election timeout after a heartbeat, so the leader then asks the voters to
//! abandon it. Only then does the successor campaign. If a step fails, a timed election follows.
//!
//! Within one host, only the successor abandons the leader. Its higher term makes the leader step
//! down at the next heartbeat. The other drives see that, and elect one of them.

use std::time::Duration;

use openraft::{Raft, RaftMetrics};
use stria_placement::DriveId;
use tokio::{task::JoinSet, time::timeout};

use super::{
    RaftTransport, RaftTypes,
    network::{self, RaftRequest},
};

/// The longest wait for a successor to catch up, and then for its election. Each needs flushes.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest wait for the voters to abandon the leader. They respond before they flush.
const ABANDON_TIMEOUT: Duration = Duration::from_millis(400);

/// Hands the leadership of `raft` to another voter, if this drive leads. Returns whether another
/// drive has taken over. The caller must refuse proposals and changes of the membership meanwhile.
pub(super) async fn transfer_leadership(
    raft: &Raft<RaftTypes>,
    transport: &impl RaftTransport,
    is_one_host: bool,
) -> bool {
    let is_decided = |metrics: &RaftMetrics<DriveId, ()>| {
        reachable_voters(metrics, transport).is_empty() || successor(metrics, transport).is_some()
    };
    let mut watched = raft.metrics();
    let decided = timeout(STEP_TIMEOUT, watched.wait_for(is_decided)).await;
    let Some(metrics) = decided.ok().and_then(|metrics| Some(metrics.ok()?.clone())) else { return false };
    let Some(successor) = successor(&metrics, transport) else { return false };

    if is_one_host {
        let request = RaftRequest::AbandonLeader(metrics.id);
        let _ = timeout(ABANDON_TIMEOUT, network::call::<_, ()>(transport, successor, &request)).await;
        let _ = raft.trigger().heartbeat().await;
    } else {
        start_election(&metrics, successor, transport).await;
    }
    let elected = watched.wait_for(|now| now.current_leader.is_some_and(|leader| leader != now.id));
    matches!(timeout(STEP_TIMEOUT, elected).await, Ok(Ok(_)))
}

/// Makes the voters abandon the leader with these `metrics`, and then `successor` campaign.
async fn start_election(
    metrics: &RaftMetrics<DriveId, ()>,
    successor: DriveId,
    transport: &impl RaftTransport,
) {
    let mut calls = JoinSet::new();
    for voter in reachable_voters(metrics, transport) {
        let (transport, request) = (transport.clone(), RaftRequest::AbandonLeader(metrics.id));
        calls.spawn_local(async move { network::call::<_, ()>(&transport, voter, &request).await });
    }
    let _ = timeout(ABANDON_TIMEOUT, calls.join_all()).await;
    let _ = timeout(STEP_TIMEOUT, network::call::<_, ()>(transport, successor, &RaftRequest::Campaign)).await;
}

/// Returns the other voters that the leader reaches. There are none unless this drive leads.
fn reachable_voters(metrics: &RaftMetrics<DriveId, ()>, transport: &impl RaftTransport) -> Vec<DriveId> {
    let peers = transport.peers();
    let is_reachable =
        |id: &DriveId| metrics.replication.is_some() && *id != metrics.id && peers.contains(id);
    metrics.membership_config.voter_ids().filter(is_reachable).collect()
}

/// Returns a voter that has the whole log, unless the membership is changing.
fn successor(metrics: &RaftMetrics<DriveId, ()>, transport: &impl RaftTransport) -> Option<DriveId> {
    let mut voters = reachable_voters(metrics, transport);
    // A drive of the same host would stop together with this one.
    if voters.iter().any(|id| !transport.is_local(*id)) {
        voters.retain(|id| !transport.is_local(*id));
    }
    let progress = metrics.replication.as_ref()?;
    let matched = |id: &DriveId| Some(progress.get(id)?.as_ref()?.index);
    let is_joint = metrics.membership_config.membership().get_joint_config().len() > 1;
    voters.into_iter().rfind(|id| !is_joint && matched(id) >= metrics.last_log_index)
}
