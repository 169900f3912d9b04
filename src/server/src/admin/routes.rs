//! The admin routes for health, statistics, scrubbing and write receipts.

use std::sync::atomic::Ordering;

use axum::{
    extract::State,
    http::{StatusCode, Uri, header},
    response::{IntoResponse, Response},
};
use serde_json::{Value, json};
use stria_gateway::{
    context::cores::Flushed,
    handlers::receipt::Receipt,
    telemetry::{
        metrics,
        metrics::{CoreReport, Exposition, VolumeSpace, exposition::CONTENT_TYPE},
        sample::sample,
    },
};
use stria_meta::Bucket;
use stria_node::{Pass, describe};
use stria_store::Corruption;

use super::{AdminState, ClusterHandle, Shared, cluster, json, text};

/// `GET /health`. Returns 503 during startup and shutdown, and whenever the operator's attention is
/// needed. Responds within twice the timeout of a core query, even if a core hangs.
pub(super) async fn health(State(state): Shared) -> Response {
    let (info, reports) = (&state.info, state.queries.reports().await);
    let cores = |test: fn(&CoreReport) -> bool| -> Vec<u16> {
        reports.iter().filter(|report| test(report)).map(|report| report.core).collect()
    };
    let responding = cores(|_| true);
    let hung: Vec<u16> = (0..info.cores).filter(|core| !responding.contains(core)).collect();
    let failed = cores(|report| report.store.failed);
    let missing = cores(|report| report.store.absent);
    let loading = cores(|report| report.store.is_starting);
    let full = cores(|report| report.store.full_volumes > 0);
    let needing_repair: u64 = reports.iter().map(|report| report.store.needs_repair).sum();
    let is_metadata_lost = info.is_database_lost.load(Ordering::Relaxed);
    // The first matching state wins. "stopping" comes first, because load balancers rely on it.
    let problems = [
        ("stopping", info.is_stopping.load(Ordering::Relaxed)),
        ("partitioned", info.cluster.as_ref().is_some_and(ClusterHandle::is_partitioned)),
        ("wrong clock", stria_peer::clock::is_wrong()),
        ("failing", !hung.is_empty() || !failed.is_empty() || is_metadata_lost),
        ("starting", !loading.is_empty()),
        ("degraded", needing_repair > 0 || !missing.is_empty()),
        ("full", !full.is_empty()),
    ];
    let problem = problems.into_iter().find_map(|(name, applies)| applies.then_some(name));
    let body = json!({
        "status": problem.unwrap_or("ok"),
        "version": env!("CARGO_PKG_VERSION"),
        "pid": std::process::id(),
        "s3": info.s3,
        "uptime_seconds": info.started.elapsed().as_secs(),
        "cores": info.cores,
        "cores_not_responding": hung,
        "cores_loading_index": loading,
        "cores_with_failed_log": failed,
        "cores_with_missing_volume": missing,
        "cores_with_full_volume": full,
        "metadata_lost": is_metadata_lost,
        "pgs_needing_repair": needing_repair,
        "root_keys_missing": info.missing_root_keys,
        "sync": info.sync,
    });
    json(if problem.is_some() { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::OK }, &body)
}

/// `GET /wait?lsn=RECEIPT`: waits until the write of a receipt is durable.
pub(super) async fn wait(State(state): Shared, uri: Uri) -> Response {
    let token = uri.query().and_then(|query| query.split('&').find_map(|part| part.strip_prefix("lsn=")));
    let has_our_cores = |receipt: &Receipt| receipt.frames.iter().all(|(core, _)| core.0 < state.info.cores);
    let Some(receipt) = token.and_then(Receipt::parse).filter(has_our_cores) else {
        return text(
            StatusCode::BAD_REQUEST,
            "expected /wait?lsn=LSN, with the x-stria-lsn header of a write's response",
        );
    };
    if receipt.process_id != state.info.process_id {
        return text(
            StatusCode::GONE,
            "the server has restarted since this write; read the object to see whether it survived",
        );
    }
    match state.queries.cores.flush_through(&receipt.frames).await {
        Flushed::Durable => text(StatusCode::OK, "durable"),
        Flushed::Failed => {
            text(StatusCode::INTERNAL_SERVER_ERROR, "WAL failure: the write may or may not be durable")
        }
        Flushed::NotYet => text(StatusCode::SERVICE_UNAVAILABLE, "not durable yet; retry"),
        Flushed::Never => text(StatusCode::BAD_REQUEST, "this x-stria-lsn was never issued"),
    }
}

/// `POST /scrub/shallow`
pub(super) async fn start_shallow_scrub(State(state): Shared) -> Response {
    start_scrub(&state, Pass::Shallow).await
}

/// `POST /scrub/deep`
pub(super) async fn start_deep_scrub(State(state): Shared) -> Response {
    start_scrub(&state, Pass::Deep).await
}

async fn start_scrub(state: &AdminState, pass: Pass) -> Response {
    state.info.scrub_metadata.notify_one();
    state.queries.cores.scrub(pass).await;
    text(StatusCode::ACCEPTED, "started; `stria scrub` shows its progress")
}

/// `GET /scrub`: the scrub options, each core's progress, and the known corruptions.
pub(super) async fn scrub_status(State(state): Shared) -> Response {
    let progress = |report: &CoreReport| {
        let scrub = &report.store.scrub;
        json!({
            "core": report.core,
            "bytes_verified": scrub.bytes,
            "bytes_of_pass": scrub.pass_bytes,
            "bytes_in_use": scrub.total_bytes,
            "position": scrub.position(report.pg_count),
            "deep_passes": scrub.deep_passes,
            "shallow_passes": scrub.shallow_passes,
            "deep_begun_ms": scrub.mark.deep_begun_ms,
            "deep_done_ms": scrub.mark.deep_done_ms,
            "shallow_done_ms": scrub.mark.shallow_done_ms,
            "writes_read_back": scrub.read_back,
            "corruptions_unrepaired": scrub.open,
            "read_only": report.store.needs_repair,
        })
    };
    let mut body = json!(state.info.scrub);
    body["cores"] = state.queries.reports().await.iter().map(progress).collect();
    body["corruptions"] = state.queries.corruptions().await.iter().map(corruption_json).collect();
    body["metadata_lost"] = state.info.is_database_lost.load(Ordering::Relaxed).into();
    json(StatusCode::OK, &body)
}

fn corruption_json(corruption: &Corruption) -> Value {
    json!({
        "kind": corruption.kind.name(),
        "volume": corruption.volume.0,
        "offset": corruption.offset,
        "pg": corruption.pg.map(|pg| pg.0),
        "row": const_hex::encode(&corruption.key),
        "repaired": corruption.is_repaired,
        "found_ms": corruption.found_ms,
        "text": describe(corruption),
    })
}

/// `GET /top`: a sample of all counters and hot keys, for `stria top`.
pub(super) async fn top(State(state): Shared) -> Response {
    let (reports, hot_spots) = (state.queries.reports().await, state.queries.cores.hot_spots().await);
    json(StatusCode::OK, &sample(state.info.started.elapsed().as_secs_f64(), &reports, hot_spots))
}

/// `GET /usage`: the space usage of volumes and buckets.
pub(super) async fn usage(State(state): Shared) -> Response {
    let (reports, buckets) = (state.queries.reports().await, state.queries.buckets().await);
    let volume =
        |it: VolumeSpace| json!({ "volume": it.volume, "bytes": it.bytes, "free_bytes": it.free_bytes });
    let bucket = |(bucket, (objects, bytes)): (&Bucket, (u64, u64))| {
        let quota = bucket.quota.unwrap_or_default();
        let quota = json!({ "bytes": quota.bytes, "objects": quota.objects });
        json!({ "name": bucket.name, "objects": objects, "bytes": bytes, "quota": quota })
    };
    let body = json!({
        "volumes": metrics::volume_spaces(&reports).into_iter().map(volume).collect::<Vec<_>>(),
        "buckets": metrics::bucket_sums(&buckets).into_iter().map(bucket).collect::<Vec<_>>(),
    });
    json(StatusCode::OK, &body)
}

/// `GET /metrics`
pub(super) async fn metrics(State(state): Shared) -> Response {
    let (info, reports, mut out) = (&state.info, state.queries.reports().await, Exposition::default());
    metrics::cores(&mut out, &reports);
    metrics::queues(&mut out, &reports);
    metrics::traffic(&mut out, &reports);
    metrics::host(&mut out);
    metrics::outbox::write(&mut out, &reports);
    let file_systems: Vec<_> =
        info.watched.iter().filter_map(|file| Some((file.path(), file.space()?))).collect();
    metrics::node(&mut out, info.memory_bytes, &file_systems, &info.logs);
    if let Some(cluster) = &info.cluster {
        metrics::cluster(&mut out, &cluster::cluster_status(cluster), cluster.raft.applied());
    }
    // Bucket usage is correct only if every core has responded and has loaded its entire index.
    if reports.len() == usize::from(info.cores) && !reports.iter().any(|report| report.store.is_starting) {
        metrics::buckets(&mut out, &state.queries.buckets().await);
    }
    ([(header::CONTENT_TYPE, CONTENT_TYPE)], out.into_text()).into_response()
}
