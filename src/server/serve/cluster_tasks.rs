//! The background tasks that connect a shard with its cluster's control plane.

use std::{rc::Rc, sync::Arc, time::Duration};

use stria_engine::EngineError;
use stria_env::{Env, sync::race};
use stria_gateway::context::{ShardState, control::ControlRequest};
use stria_meta::{BucketProperty, Command};
use stria_pg::{ErasureMaintenance, ErasureOptions, ReshardTask};
use stria_supervisor::PG_SIZE_INTERVAL;

use super::{
    DriveFault,
    shard::{ShardEvent, ShardPlan},
};
use crate::services::lifecycle::active_rules;

/// Pause between two checks of a shard's health.
const MONITOR_INTERVAL: Duration = Duration::from_millis(250);

/// Starts the tasks of a shard, if it has joined a cluster.
pub(super) fn start(state: &Rc<ShardState>, plan: Arc<ShardPlan>) {
    if plan.cluster.is_none() {
        return;
    }
    state.env.spawn(monitor(state.clone(), plan));
    state.env.spawn(report_to_map(state.clone()));
    state.env.spawn(report_sync(state.clone()));
    state.env.spawn(maintain_coded_bodies(state.clone()));
    state.env.spawn(reshard_buckets(state.clone()));
}

/// Does the work of this shard's primaries in the buckets that are being resharded.
async fn reshard_buckets(state: Rc<ShardState>) {
    const POLL_INTERVAL_NS: u64 = 500_000_000;
    loop {
        state.env.next_poll(POLL_INTERVAL_NS).await;
        let tasks = ReshardTask::pending(&state.router);
        // No row may be deleted while some host still routes requests by the old number of PGs.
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

/// Publishes the shard's statistics for the drive's heartbeats. Ends with a fault if the log has
/// failed, so that other drives take over its PGs, or if the drive has been removed, since it then
/// receives no more cluster updates.
async fn monitor(state: Rc<ShardState>, plan: Arc<ShardPlan>) {
    let Some((cluster, handle)) = state.router.cluster().zip(plan.cluster.as_ref()) else { return };
    let mut pg_sizes = Arc::default();
    let mut measure_at_ns = 0;
    let fault = loop {
        if state.store().is_failed() {
            break DriveFault::LogFailed(state.env.shard());
        }
        if cluster.is_removed() {
            break DriveFault::Removed;
        }
        state.gateway.report_decoded_bytes(cluster);
        if state.env.mono_ns() >= measure_at_ns {
            measure_at_ns = state.env.mono_ns() + PG_SIZE_INTERVAL.as_nanos() as u64;
            pg_sizes = Arc::new(cluster.pg_sizes());
        }
        handle.stats.set(
            state.env.shard(),
            stria_drive::shard_stats(state.store(), cluster),
            Arc::clone(&pg_sizes),
            &state.router.pg_client().failed_probes() | &state.gateway.failed_probes(),
        );
        // Clients get 503 until the drive has stopped, and SDKs try only three times.
        race(state.store().next_failure(), state.env.next_poll(MONITOR_INTERVAL.as_nanos() as u64)).await;
    };
    let _ = plan.events.send(ShardEvent::Failed(fault.into()));
}

/// Reports the progress of this shard's PGs in their current epochs to the cluster map.
async fn report_to_map(state: Rc<ShardState>) {
    const REST_NS: u64 = 100_000_000;
    let Some(cluster) = state.router.cluster() else { return };
    loop {
        let due = cluster.next_reports().await;
        let _ = state.control.send(ControlRequest::Progress(due)).await;
        state.env.sleep(REST_NS).await;
    }
}

/// Reports the drives that this shard's primaries find lagging or caught up to the cluster map.
async fn report_sync(state: Rc<ShardState>) {
    let Some(cluster) = state.router.cluster() else { return };
    loop {
        let mut report = cluster.next_sync_report().await;
        // A shard on a slow drive gets its maps late, and repeats a finding meanwhile. That must
        // not end a rejoin which has begun since.
        if cluster.rejoin_attempts() < state.core.snapshot.borrow().cluster.sync.attempts() {
            report.lagging.clear();
        }
        let _ = state.control.send(ControlRequest::ReportSync(report)).await;
    }
}

/// Runs this shard's erasure maintenance, and records its progress in the cluster map.
async fn maintain_coded_bodies(state: Rc<ShardState>) {
    let Some(maintenance) = ErasureMaintenance::start(&state.router, ErasureOptions::default()) else {
        return;
    };
    let shard = Rc::downgrade(&state);
    maintenance.set_lifecycle_rules(move |id| {
        let snapshot = shard.upgrade()?.snapshot.borrow().clone();
        let bucket = snapshot.buckets_with(BucketProperty::LifecycleAndId(id), "").next()?;
        active_rules(bucket).cloned()
    });
    loop {
        for change in maintenance.next_changes().await {
            // A change that fails is returned again.
            drop(state.propose(Command::Cluster(change)).await);
        }
    }
}
