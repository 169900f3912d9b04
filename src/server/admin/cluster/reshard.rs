//! `/cluster/reshard/NAME`: spreads a bucket over more PGs, and reports the progress.

use hyper::StatusCode;
use stria_api::operations::BucketSharding;
use stria_api::routes;
use stria_base::{
    reshard::{ReshardChange, ReshardPhase},
    units::print_size,
};
use stria_gateway::telemetry::metrics::bucket_sums;
use stria_http::Query;
use stria_meta::{Bucket, Command, Consensus};
use stria_placement::{ClusterMap, Fullness, highest_fullness};

use super::{
    AdminResponse, ClusterHandle, CoreQueries, cluster_status, erasure::no_such_bucket, json_response,
    parameter, text_response,
};

fn describe(bucket: &Bucket, map: &ClusterMap) -> BucketSharding {
    let reshard = bucket.reshard.clone().unwrap_or_default();
    BucketSharding {
        bucket: bucket.name.clone(),
        pgs: bucket.pgs,
        phase: reshard.phase,
        target_pgs: (reshard.phase != ReshardPhase::Idle).then_some(reshard.target),
        pgs_pending: reshard.pending.len(),
        lacks_space: reshard.phase == ReshardPhase::Copying
            && highest_fullness(map) >= Fullness::BackfillFull,
    }
}

/// Handles `GET /cluster/reshard/NAME`.
pub(super) fn page(cluster: &ClusterHandle, name: &str) -> AdminResponse {
    let state = cluster.state();
    match state.buckets.get(name) {
        Some(bucket) => {
            json_response::<routes::GetSharding>(StatusCode::OK, &describe(bucket, &state.cluster))
        }
        None => no_such_bucket(name),
    }
}

/// Refuses to spread `bucket` over `pgs` PGs if the copies would not fit even once they are packed.
/// The bucket would take no writes, and the store would fill up, until the operator cancels.
async fn check_space(
    cluster: &ClusterHandle,
    queries: &CoreQueries,
    bucket: &Bucket,
    pgs: u16,
) -> Result<(), String> {
    let (reports, status) = (queries.buckets().await, cluster_status(cluster));
    // Just after a start, the space of some drives is unknown.
    let is_known =
        status.drives.iter().all(|drive| !drive.is_up || drive.pgs == 0 || drive.available_bytes.is_some());
    let usage = reports.iter().flat_map(bucket_sums).find(|(it, _)| it.bucket_id() == bucket.bucket_id());
    let Some((_, usage)) = usage.filter(|_| is_known && pgs > bucket.pgs) else { return Ok(()) };
    let copied_bytes = usage.body_bytes / u64::from(pgs) * u64::from(pgs - bucket.pgs);
    if copied_bytes <= status.usable_bytes {
        return Ok(());
    }
    let (copied, usable) = (print_size(copied_bytes), print_size(status.usable_bytes));
    Err(format!(
        "resharding copies {copied}, but the store has space for only {usable}\nhint: free or add space first"
    ))
}

/// Handles `POST /cluster/reshard/NAME`, with `?pgs=N` or `?cancel=true`. Without either, it
/// doubles the number of PGs.
pub(super) async fn command(
    cluster: &ClusterHandle,
    queries: &CoreQueries,
    name: &str,
    query: Query<'_>,
    signature: String,
) -> AdminResponse {
    if let Err(error) = cluster.consume_signature(signature).await {
        return text_response(StatusCode::CONFLICT, error);
    }
    let state = cluster.state();
    let Some(bucket) = state.buckets.get(name) else { return no_such_bucket(name) };
    let pgs = parameter(query, "pgs");
    let change = match pgs.parse() {
        _ if parameter(query, "cancel") == "true" => ReshardChange::Cancel,
        Ok(pgs) => ReshardChange::Begin(pgs),
        Err(_) if pgs.is_empty() => ReshardChange::Begin(bucket.pgs.saturating_mul(2)),
        Err(_) => return text_response(StatusCode::BAD_REQUEST, format!("invalid number of PGs '{pgs}'")),
    };
    if let ReshardChange::Begin(pgs) = change
        && let Err(error) = check_space(cluster, queries, bucket, pgs).await
    {
        return text_response(StatusCode::CONFLICT, error);
    }
    match cluster
        .raft
        .propose(Command::Reshard { bucket: name.to_owned(), id: bucket.bucket_id(), change })
        .await
    {
        Ok(state) => {
            tracing::info!(bucket = name, ?change, "changed the sharding of a bucket");
            json_response::<routes::Reshard>(
                StatusCode::ACCEPTED,
                &state.buckets.get(name).map(|bucket| describe(bucket, &state.cluster)),
            )
        }
        Err(error) => {
            let hint =
                format!("the bucket has {} of the cluster's {} PGs", bucket.pgs, state.cluster.pgs.len());
            text_response(StatusCode::CONFLICT, format!("{error}\nhint: {hint}"))
        }
    }
}
