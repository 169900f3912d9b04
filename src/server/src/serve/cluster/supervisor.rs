//! Runs `stria_supervisor::Supervisor` in the server: collects its observations and executes its
//! commands.

use std::time::Duration;

use stria_meta::{Command, Consensus, Snapshot};
use stria_peer::clock;
use stria_placement::NodeState;
use stria_supervisor::{
    ExitReason, Observations, Supervisor, SupervisorCommand, SupervisorConfig, SupervisorEvent,
};
use tokio::{task::spawn_local, time::interval};

use super::local_node::ServerNode;

/// Time between two supervisor ticks.
const TICK_INTERVAL: Duration = Duration::from_millis(250);

/// Ticks the supervisor until it decides that this node must exit. Failed commands are ignored,
/// because a later tick returns them again.
pub(super) async fn run(local: &ServerNode, config: SupervisorConfig) -> ExitReason {
    let cluster = &local.cluster;
    let (mut supervisor, mut ticks) = (Supervisor::new(config, clock::mono_now()), interval(TICK_INTERVAL));
    let propose_in_background = |command| {
        let raft = cluster.raft.clone();
        spawn_local(async move { drop(raft.propose(command).await) });
    };
    loop {
        ticks.tick().await;
        let (now, state, table) = (clock::mono_now(), cluster.state(), cluster.connections.table());
        let observed = Observations {
            map: &state.cluster,
            locks: &state.locks,
            buckets: &state.states,
            raft: &cluster.raft_status(),
            peers: &table.peers,
            clock_skew_ms: &clock::skew_ms(cluster.node, &table.peers),
            local_stats: cluster.stats.total(),
            is_serving: local.is_serving(),
            has_quorum: cluster.lease.has_quorum(),
            external_address: table.external_address,
        };
        for command in supervisor.tick(now, &observed) {
            match command {
                SupervisorCommand::ChangeMap(change) => {
                    drop(cluster.raft.propose(Command::Cluster(change)).await)
                }
                SupervisorCommand::ChangeMembership(change) => cluster.raft.change_membership(change).await,
                SupervisorCommand::ChangeLock { name, change } => {
                    propose_in_background(Command::Lock { name, change })
                }
                SupervisorCommand::AbortBucketDeletion(id) => {
                    if let Some(bucket) = state.buckets.values().find(|bucket| bucket.bucket_id() == id) {
                        tracing::warn!(
                            bucket = bucket.name,
                            "bucket deletion timed out; reopening the bucket"
                        );
                        propose_in_background(Command::EndDeletion {
                            name: bucket.name.clone(),
                            id,
                            is_empty: false,
                        });
                    }
                }
                SupervisorCommand::Log(event) => log(&event, &state),
                SupervisorCommand::Exit(reason) => return reason,
            }
        }
    }
}

fn log(event: &SupervisorEvent, state: &Snapshot) {
    match event {
        SupervisorEvent::MarkingDown { node, reason } => {
            tracing::warn!(%node, reason = reason.to_string(), "marking node down")
        }
        SupervisorEvent::ChangingSlowFlag { node, is_slow, latency, typical_latency } => {
            let message = match is_slow {
                true => "the drive or link is much slower than on other nodes; marking the node slow",
                false => "write latency is back to normal; clearing the node's slow flag",
            };
            tracing::info!(%node, ?latency, ?typical_latency, "{message}");
        }
        SupervisorEvent::UnavailablePgs(pgs) if pgs.is_empty() => {
            tracing::info!("all placement groups are available again")
        }
        SupervisorEvent::UnavailablePgs(pgs) => {
            let down = state
                .cluster
                .nodes
                .iter()
                .filter(|(_, node)| !node.is_up && node.state != NodeState::Removed);
            let nodes_down: Vec<u16> = down.map(|(id, _)| id.0).collect();
            tracing::warn!(
                count = pgs.len(),
                ?nodes_down,
                ?pgs,
                "placement groups have no quorum; they are neither served nor backfilled"
            );
        }
    }
}
