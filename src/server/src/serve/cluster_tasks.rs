//! The background tasks that connect a data core with its cluster's control plane.

use std::rc::Rc;

use stria_engine::EngineError;
use stria_env::Env;
use stria_gateway::context::{CoreState, control::ControlRequest};
use stria_meta::Command;
use stria_peer::LocalStats;
use stria_pg::{ErasureMaintenance, ErasureOptions, ReshardTask};

/// Starts the tasks of a core that has joined a cluster.
pub(super) fn start(state: &Rc<CoreState>, stats: LocalStats) {
    state.env.spawn(publish_stats(state.clone(), stats));
    state.env.spawn(stop_on_fatal_state(state.clone()));
    state.env.spawn(report_to_map(state.clone()));
    state.env.spawn(maintain_coded_bodies(state.clone()));
    state.env.spawn(reshard_buckets(state.clone()));
}

/// Does the work of this core's primaries in the buckets that are being resharded.
async fn reshard_buckets(state: Rc<CoreState>) {
    const POLL_INTERVAL_NS: u64 = 500_000_000;
    loop {
        state.env.sleep(POLL_INTERVAL_NS).await;
        let tasks = ReshardTask::pending(&state.router);
        // No row may be deleted while some node still routes requests by the old number of PGs.
        if tasks.is_empty() || state.confirm_unchanged().await.is_err() {
            continue;
        }
        for task in tasks {
            match task.run().await {
                // A task whose report is lost runs again.
                Ok(change) => {
                    let snapshot = state.snapshot.borrow().clone();
                    if let Some(bucket) = snapshot.buckets.values().find(|it| it.bucket_id() == task.bucket) {
                        let command =
                            Command::Reshard { bucket: bucket.name.clone(), id: task.bucket, change };
                        drop(state.propose(command).await);
                    }
                }
                Err(EngineError::WrongShard) => {}
                Err(error) => tracing::warn!(pg = task.pg.0, %error, "failed to reshard a bucket; retrying"),
            }
        }
    }
}

/// Stops the process if this core's log has failed, so that the other nodes take over its PGs. Also
/// stops it if the node has been removed, since it no longer receives cluster updates.
async fn stop_on_fatal_state(state: Rc<CoreState>) {
    const POLL_INTERVAL_NS: u64 = 500_000_000;
    let Some(cluster) = state.router.cluster() else { return };
    let core = state.env.core().0;
    let why = loop {
        if state.router.engine().store().is_failed() {
            break format!("the log of core {core} has failed; stopping so that the other nodes take over");
        }
        if cluster.is_removed() {
            break "this node has been removed from the cluster; the other nodes have all its objects\nhint: its data directory can be deleted".into();
        }
        state.env.sleep(POLL_INTERVAL_NS).await;
    };
    let _ = state.control.send(ControlRequest::GiveUp(why)).await;
}

/// Periodically publishes this core's statistics for the node's heartbeats.
async fn publish_stats(state: Rc<CoreState>, stats: LocalStats) {
    while let Some(cluster) = state.router.cluster() {
        stats.set(state.env.core(), stria_node::core_stats(state.router.engine().store(), cluster));
        state.env.sleep(250_000_000).await;
    }
}

/// Reports the progress of this core's PGs in their current epochs to the cluster map.
async fn report_to_map(state: Rc<CoreState>) {
    const REST_NS: u64 = 100_000_000;
    let Some(cluster) = state.router.cluster() else { return };
    loop {
        let due = cluster.next_reports().await;
        let _ = state.control.send(ControlRequest::Progress(due)).await;
        state.env.sleep(REST_NS).await;
    }
}

/// Runs this core's erasure maintenance, and records its progress in the cluster map.
async fn maintain_coded_bodies(state: Rc<CoreState>) {
    let Some(maintenance) = ErasureMaintenance::start(&state.router, ErasureOptions::default()) else {
        return;
    };
    loop {
        for change in maintenance.next_changes().await {
            // A change that fails is returned again.
            drop(state.propose(Command::Cluster(change)).await);
        }
    }
}
