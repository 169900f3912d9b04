//! `/cluster/reshard/NAME`: spreads a bucket over more PGs, and reports the progress.

use hyper::StatusCode;
use stria_api::operations::BucketSharding;
use stria_api::routes;
use stria_base::reshard::{ReshardChange, ReshardPhase};
use stria_http::Query;
use stria_meta::{Bucket, Command, Consensus};
use stria_placement::{ClusterMap, Fullness, highest_fullness};

use super::{AdminResponse, ClusterHandle, erasure::no_such_bucket, json_response, parameter, text_response};

fn describe(bucket: &Bucket, map: &ClusterMap) -> BucketSharding {
    let reshard = bucket.reshard.clone().unwrap_or_default();
    BucketSharding {
        bucket: bucket.name.clone(),
        pgs: bucket.pgs,
        phase: reshard.phase,
        target_pgs: Some(reshard.target).filter(|_| reshard.phase != ReshardPhase::Idle),
        pgs_pending: reshard.pending.len(),
        lacks_space: reshard.phase == ReshardPhase::Copying && highest_fullness(map) == Fullness::Full,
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

/// Handles `POST /cluster/reshard/NAME`, with `?pgs=N` or `?cancel=true`. Without either, it
/// doubles the number of PGs.
pub(super) async fn command(
    cluster: &ClusterHandle,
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
