//! The admin routes for health, statistics, scrubbing and write receipts.

use std::{collections::BTreeSet, path::PathBuf, sync::atomic::Ordering, time::UNIX_EPOCH};

use axum::{
    http::{StatusCode, Uri, header},
    response::{IntoResponse, Response},
};
use rustls::pki_types::UnixTime;
use stria_api::{
    drives::{DriveCondition, LocalDriveStatus},
    routes::{GetHealth, GetScrub, GetTop, GetUsage},
    server::{
        BucketQuota, BucketUsage, DriveLabel, Health, HealthDetails, KnownCorruption, ScrubStatus,
        ShardScrub, Usage, VolumeUsage,
    },
};
use stria_drive::{Pass, describe};
use stria_gateway::{
    context::{LocalDriveName, shards::Flushed},
    handlers::receipt::Receipt,
    telemetry::{
        metrics,
        metrics::{
            CoreReport, CorruptionReport, Exposition, ShardReport, VolumeSpace, exposition::CONTENT_TYPE,
        },
        sample::sample,
    },
};
use stria_meta::Bucket;
use stria_placement::HostExclusion;
use stria_supervisor::{drive_stats, redundancy::unavailable_pgs};

use super::{AdminState, PortSettings, cluster, drives, reply, text};

/// `GET /health`. Returns 503 during startup and shutdown, and whenever the host cannot serve or
/// its only drive needs attention. One of several drives only degrades it. Responds within twice
/// the timeout of a core query, even if a core hangs.
pub(super) async fn health(state: &AdminState) -> Response {
    let (info, reports) = (&state.info, state.queries.reports().await);
    let cores = |test: fn(&ShardReport) -> bool| {
        let shards = metrics::shards(&reports).filter(|shard| test(shard));
        Vec::from_iter(BTreeSet::from_iter(shards.map(|shard| shard.core)))
    };
    let hung = Vec::from_iter((0..info.cores).filter(|core| reports.iter().all(|it| it.core != *core)));
    let failed = cores(|shard| shard.store.failed);
    let missing = cores(|shard| shard.store.absent);
    // In a cluster, other drives serve the PGs of one that is loading its index.
    let loading =
        if state.settings.is_standalone { cores(|shard| shard.store.is_starting) } else { Vec::new() };
    let full = cores(|shard| shard.store.full_volumes > 0);
    let needing_repair: u64 = metrics::shards(&reports).map(|shard| shard.store.needs_repair).sum();
    let is_metadata_lost = state.is_metadata_lost();
    let drives = DriveHealth::of(drives::local_status(state, &reports).await);
    let has_several_drives = drives.up + drives.down.len() > 1;
    let is_drive_hung = info.drives.borrow().iter().any(|drive| drive.is_hung.load(Ordering::Relaxed));
    let has_failed = !failed.is_empty() || is_metadata_lost || is_drive_hung;
    let is_degraded = has_failed || needing_repair > 0 || !missing.is_empty() || !drives.down.is_empty();
    // The first matching state wins. "stopping" comes first, because load balancers rely on it.
    let outages = [
        ("stopping", info.is_stopping.load(Ordering::Relaxed)),
        ("starting", !info.is_ready.load(Ordering::Relaxed)),
        ("failing", !state.settings.is_standalone && drives.up == 0),
        ("read-only", info.lease.is_read_only()),
        ("excluded", is_excluded(state)),
        ("partitioned", !info.lease.is_worth_waiting_for()),
        ("wrong clock", stria_peer::clock::is_wrong() || info.lease.lacks_cluster_time()),
        ("failing", !hung.is_empty() || has_failed && !has_several_drives),
        ("starting", !loading.is_empty()),
    ];
    let first =
        |states: &[(&'static str, bool)]| states.iter().find_map(|(name, applies)| applies.then_some(*name));
    let (outage, problem) =
        (first(&outages), first(&[("degraded", is_degraded), ("full", !full.is_empty())]));
    let findings = Findings::of(state, &reports);
    let full_index = cores(|shard| shard.is_index_full);
    let overwritten = overwritten_drives(state);
    let is_ok = findings == Findings::default() && full_index.is_empty() && overwritten.is_empty();
    let status = outage.or(problem).unwrap_or(if is_ok { "ok" } else { "degraded" });
    let certificate = info.host_certificate.as_ref();
    let details = HealthDetails {
        s3: info.s3.clone(),
        process: info.process_id.clone(),
        uptime_seconds: info.started.elapsed().as_secs(),
        cores: info.cores,
        cores_not_responding: hung,
        cores_loading_index: loading,
        cores_with_failed_log: failed,
        cores_with_missing_volume: missing,
        cores_with_full_volume: full,
        cores_with_full_index: full_index,
        drive_not_responding: is_drive_hung,
        metadata_lost: is_metadata_lost,
        pgs_needing_repair: needing_repair,
        pgs_unavailable: findings.unavailable_pgs,
        pgs_below_min_copies: findings.pgs_below_min_copies,
        objects_unreadable: findings.unreadable_objects,
        corruptions_unrepaired: findings.corruptions,
        drives_slow: findings.slow_drives,
        drives_unreachable: findings.unreachable_drives,
        drives_with_different_metadata: findings.diverged_drives,
        drives_overwritten: overwritten,
        declarations_failed: findings.setup_errors,
        root_keys_missing: info.missing_root_keys.clone(),
        host_certificate_seconds_left: certificate.and_then(|it| it.seconds_left_if_few(UnixTime::now())),
        host_certificate_reload_failed: certificate.is_some_and(|it| it.has_failed_reload()),
        sync: info.sync.clone(),
    };
    // A restart would end the reads of a read-only host.
    let is_healthy = outage.map_or(problem.is_none() || has_several_drives, |outage| outage == "read-only");
    health_response(is_healthy, status, Some(details), drives)
}

/// Whether the supervisor has taken this host out of service, because of a broken link.
fn is_excluded(state: &AdminState) -> bool {
    let cluster = state.best_drive().and_then(|drive| drive.cluster);
    cluster.is_some_and(|it| HostExclusion::applies_to(&it.state().cluster, it.connections.process_id()))
}

/// Returns the paths of the running drives that another program has overwritten. They do not fail
/// the health check, because a restart could lose what they still serve.
fn overwritten_drives(state: &AdminState) -> Vec<String> {
    let drives = state.info.drives.borrow();
    let overwritten = drives.iter().filter(|drive| drive.is_overwritten.load(Ordering::Relaxed));
    overwritten.map(|drive| drive.drive.to_string()).collect()
}

/// `GET /health` before any drive serves.
pub(super) async fn health_while_starting(settings: &PortSettings) -> Response {
    let mut drives = settings.drives.local_status().await;
    drives.retain(|drive| drive.state != DriveCondition::Starting);
    health_response(false, "starting", None, DriveHealth::of(drives))
}

fn health_response(
    is_healthy: bool,
    status: &str,
    details: Option<HealthDetails>,
    drives: DriveHealth,
) -> Response {
    let (status, version) = (status.to_owned(), env!("CARGO_PKG_VERSION").to_owned());
    let health = Health {
        status,
        version,
        pid: std::process::id(),
        details,
        drives_up: Some(drives.up),
        drives_down: Some(drives.down),
    };
    reply::<GetHealth>(if is_healthy { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }, &health)
}

/// Problems that need an operator, but that a restart would not solve and that all hosts may have
/// at once. They do not make this host fail its health check.
#[derive(Default, PartialEq, Eq)]
struct Findings {
    unavailable_pgs: usize,
    pgs_below_min_copies: usize,
    unreadable_objects: u64,
    corruptions: u64,
    slow_drives: Vec<u16>,
    unreachable_drives: Vec<u16>,
    diverged_drives: Vec<u16>,
    drives_with_other_credentials: usize,
    setup_errors: usize,
}

impl Findings {
    fn of(state: &AdminState, reports: &[CoreReport]) -> Self {
        let corruptions = metrics::shards(reports).map(|shard| shard.store.scrub.open).sum();
        let setup_errors = state.info.setup_errors.load(Ordering::Relaxed);
        let Some(drive) = state.best_drive() else {
            let unavailable_pgs = usize::from(state.info.pg_count);
            return Self { unavailable_pgs, corruptions, setup_errors, ..Self::default() };
        };
        let Some(cluster) = drive.cluster else {
            return Self { corruptions, setup_errors, ..Self::default() };
        };
        let (map, peers) = (cluster::status::current_map(&cluster), cluster.connections.table().peers);
        let stats = drive_stats(&peers, cluster.drive, cluster.stats.total(), stria_peer::clock::mono_now());
        let slow = map.storage_drives().filter(|(_, drive)| drive.is_up && drive.is_slow);
        let unreachable = reports.iter().flat_map(|report| report.unreachable_drives.iter().copied());
        // Without a quorum, only this map shows which drives are down.
        let unreachable: BTreeSet<_> = unreachable.filter(|id| map.count_up_drives(&[*id]) == 1).collect();
        let diverged_drives = cluster.diverged_peers.borrow().iter().map(|id| id.0).collect();
        Self {
            unavailable_pgs: unavailable_pgs(&map).len(),
            pgs_below_min_copies: map.redundancy().pgs_below_min_copies(),
            unreadable_objects: stats.values().map(|stats| stats.erasure.unreadable_bodies).sum(),
            corruptions,
            setup_errors,
            slow_drives: slow.map(|(id, _)| id.0).collect(),
            unreachable_drives: unreachable.iter().map(|id| id.0).collect(),
            diverged_drives,
            drives_with_other_credentials: cluster.drives_with_other_credentials().len(),
        }
    }
}

/// The drives of a host, except for those that have been removed.
struct DriveHealth {
    up: usize,
    down: Vec<PathBuf>,
}

impl DriveHealth {
    fn of(drives: Vec<LocalDriveStatus>) -> Self {
        let drives = drives.into_iter().filter(|drive| drive.state != DriveCondition::Removed);
        let (up, down): (Vec<_>, Vec<_>) = drives.partition(|drive| drive.state.is_working());
        Self { up: up.len(), down: down.into_iter().filter_map(|drive| drive.path).collect() }
    }
}

/// `POST /declarations/applied`. The server does not apply its own declarations again, because they
/// may be older than those of the command.
pub(super) fn confirm_declarations(state: &AdminState) -> Response {
    state.info.setup_errors.store(0, Ordering::Relaxed);
    text(StatusCode::OK, "no declarations are reported as failed")
}

/// `GET /wait?lsn=RECEIPT`: waits until the write of a receipt is durable.
pub(super) async fn wait(state: &AdminState, uri: &Uri) -> Response {
    let token = uri.query().and_then(|query| query.split('&').find_map(|part| part.strip_prefix("lsn=")));
    let has_our_shards =
        |receipt: &Receipt| receipt.frames.iter().all(|(shard, _)| shard.0 < state.info.cores);
    let Some(receipt) = token.and_then(Receipt::parse).filter(has_our_shards) else {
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
    let Some(drive) = state.best_drive() else { return drives::none_running() };
    match drive.shards.flush_through(&receipt.frames).await {
        Flushed::Durable => text(StatusCode::OK, "durable"),
        Flushed::Failed => {
            text(StatusCode::INTERNAL_SERVER_ERROR, "WAL failure: the write may or may not be durable")
        }
        Flushed::NotYet => text(StatusCode::SERVICE_UNAVAILABLE, "not durable yet; retry"),
        Flushed::Never => text(StatusCode::BAD_REQUEST, "this x-stria-lsn was never issued"),
    }
}

/// `POST /scrub/shallow` and `POST /scrub/deep`
pub(super) async fn start_scrub(state: &AdminState, pass: Pass) -> Response {
    let drives = state.info.drives.borrow().clone();
    for drive in drives {
        drive.scrub_metadata.notify_one();
        drive.shards.run(move |shard| async move { shard.maintenance.request_scrub(pass) }).await;
    }
    text(StatusCode::ACCEPTED, "started; `stria scrub` shows its progress")
}

/// `POST /scrub/pause` and `POST /scrub/resume`
pub(super) async fn pause_scrub(state: &AdminState, is_paused: bool) -> Response {
    let drives = state.info.drives.borrow().clone();
    for drive in drives {
        drive.shards.run(move |shard| async move { shard.maintenance.pause_scrub(is_paused) }).await;
    }
    let message = if is_paused { "paused until `stria scrub --resume` or a restart" } else { "resumed" };
    tracing::info!("deep scrub {message}");
    text(StatusCode::ACCEPTED, message)
}

/// `GET /scrub`: the scrub options, each shard's progress, and the known corruptions.
pub(super) async fn scrub_status(state: &AdminState) -> Response {
    let progress = |report: &ShardReport| {
        let scrub = &report.store.scrub;
        ShardScrub {
            label: label_of(&report.drive),
            core: report.core,
            bytes_verified: scrub.bytes,
            bytes_of_pass: scrub.mark.pass_bytes,
            bytes_in_use: scrub.total_bytes,
            position: scrub.position(report.pg_count),
            is_paused: scrub.is_paused,
            deep_passes: scrub.deep_passes,
            shallow_passes: scrub.shallow_passes,
            deep_begun_ms: scrub.mark.deep_begun_ms,
            deep_done_ms: scrub.mark.deep_done_ms,
            shallow_done_ms: scrub.mark.shallow_done_ms,
            writes_read_back: scrub.read_back,
            corruptions_found: scrub.found.iter().sum(),
            corruptions_unrepaired: scrub.open,
            read_only: report.store.needs_repair,
        }
    };
    let shards = metrics::shards(&state.queries.reports().await).map(progress).collect();
    let corruptions = state.queries.corruptions().await.iter().map(known_corruption).collect();
    let (settings, metadata_lost) = (state.info.scrub.clone(), state.is_metadata_lost());
    reply::<GetScrub>(StatusCode::OK, &ScrubStatus { settings, shards, corruptions, metadata_lost })
}

fn label_of(drive: &LocalDriveName) -> DriveLabel {
    DriveLabel { drive: drive.to_string(), drive_id: drive.id.0 }
}

fn known_corruption(CorruptionReport { drive, corruption }: &CorruptionReport) -> KnownCorruption {
    KnownCorruption {
        label: label_of(drive),
        kind: corruption.kind.name().to_owned(),
        volume: corruption.volume.0,
        offset: corruption.offset,
        pg: corruption.pg.map(|pg| pg.0),
        row: const_hex::encode(&corruption.key),
        repaired: corruption.is_repaired,
        found_ms: corruption.found_ms,
        text: describe(corruption),
    }
}

/// `GET /top`: a sample of all counters and hot keys, for `stria top`.
pub(super) async fn top(state: &AdminState) -> Response {
    let (reports, hot_spots) = (state.queries.reports().await, state.queries.cores.hot_spots().await);
    let uptime_s = state.info.started.elapsed().as_secs_f64();
    let drives = drives::local_status(state, &reports).await;
    reply::<GetTop>(StatusCode::OK, &sample(uptime_s, &reports, drives, hot_spots))
}

/// `GET /usage`: the space usage of volumes and buckets.
pub(super) async fn usage(state: &AdminState) -> Response {
    let (reports, buckets) = (state.queries.reports().await, state.queries.buckets().await);
    let volume = |VolumeSpace { drive, volume, bytes, free_bytes, .. }| VolumeUsage {
        label: label_of(&drive),
        volume,
        bytes,
        free_bytes,
    };
    let now_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
    let bucket = |(bucket, usage): (&Bucket, stria_engine::BucketUsage)| {
        let quota = bucket.quota.unwrap_or_default();
        // Only a rule without a prefix covers the empty key.
        let abort = bucket.settings.lifecycle.as_ref().and_then(|rules| rules.abort(b"", 0, 1));
        BucketUsage {
            name: bucket.name.clone(),
            objects: usage.objects,
            bytes: usage.body_bytes,
            noncurrent_versions: usage.noncurrent_versions,
            noncurrent_bytes: usage.noncurrent_bytes,
            history_objects: usage.history_objects,
            history_bytes: usage.history_bytes,
            uploads: usage.uploads,
            upload_bytes: usage.upload_bytes,
            has_abandoned_uploads: abort.is_none() && usage.has_upload_older_than_a_day(now_ms),
            quota: BucketQuota { bytes: quota.bytes, objects: quota.objects },
        }
    };
    let volumes = metrics::volume_spaces(&reports).into_iter().map(volume).collect();
    let buckets = buckets.iter().flat_map(metrics::bucket_sums).map(bucket).collect();
    reply::<GetUsage>(StatusCode::OK, &Usage { volumes, buckets })
}

/// `GET /metrics`
pub(super) async fn metrics(state: &AdminState) -> Response {
    let (info, reports, mut out) = (&state.info, state.queries.reports().await, Exposition::default());
    metrics::cores(&mut out, &reports);
    metrics::storage(&mut out, &reports);
    metrics::queues(&mut out, &reports);
    metrics::traffic(&mut out, &reports);
    metrics::host(&mut out);
    metrics::outbox::write(&mut out, &reports);
    let members = info.drives.borrow().clone();
    let file_systems = members.iter().flat_map(|drive| drive.file_systems.iter());
    let file_systems: Vec<_> = file_systems.filter_map(|it| Some((it.path.as_path(), it.bytes()?))).collect();
    metrics::process(&mut out, &info.cluster_name, info.memory_bytes, &file_systems, &info.logs);
    let drives = drives::local_status(state, &reports).await;
    let family = out.gauge("stria_drive_up", "1 if the drive works, even if the server lacks a quorum.");
    for drive in drives.into_iter().filter(|drive| drive.state != DriveCondition::Removed) {
        let (Some(path), id) = (drive.path, drive.drive_id.map(|id| id.to_string())) else { continue };
        family.add(
            &[("drive", &path.display()), ("drive_id", &id.unwrap_or_default())],
            drive.state.is_working(),
        );
    }
    if let Some(cluster) = &state.best_drive().and_then(|drive| drive.cluster) {
        metrics::cluster(&mut out, &cluster::cluster_status(cluster), cluster.raft.applied());
        let help = "Drives whose metadata differs from that of the reporting host.";
        let diverged = cluster.diverged_peers.borrow().len();
        out.gauge("stria_metadata_diverged_drives", help).add(&[], diverged as u64);
    }
    if let Some(certificate) = &info.host_certificate {
        let help = "Time at which the host's certificate in --node-tls-cert expires.";
        out.gauge("stria_host_certificate_expiry_timestamp_seconds", help)
            .add(&[], certificate.current().not_after.as_secs());
    }
    let help = "Corrupt or lost metadata stores that were replaced from the other drives or from memory.";
    out.counter("stria_metadata_repairs_total", help).add(&[], stria_meta::repairs::count());
    // Bucket usage is correct only if every core has responded and has loaded its entire index.
    if reports.len() == usize::from(info.cores)
        && !metrics::shards(&reports).any(|shard| shard.store.is_starting && state.settings.is_standalone)
    {
        state.queries.buckets().await.iter().for_each(|report| metrics::buckets(&mut out, report));
    }
    ([(header::CONTENT_TYPE, CONTENT_TYPE)], out.into_text()).into_response()
}
