//! The routes about erasure-coded objects: `/cluster/damage` and `/cluster/buckets/NAME`.

use std::collections::{BTreeMap, BTreeSet};

use hyper::StatusCode;
use stria_api::erasure::{BucketErasureStatus, Damage, DamagedObject, ReencodeProgress};
use stria_api::routes;
use stria_base::{BucketId, counted};
use stria_config::parse_size;
use stria_engine::object::{Version, VersionId};
use stria_gateway::conn::version_id::print_version;
use stria_http::Query;
use stria_meta::Snapshot;
use stria_peer::clock;
use stria_pg::{ErasureReport, UnreadableObject};
use stria_placement::{
    COMPACTION_SKEW_MS, ClusterMap, Drive, ErasureChange, Fullness, MapChange, PolicyError, packing_profile,
};

use super::{AdminResponse, ClusterHandle, json_response, parameter, text_response};

/// Collects the findings of all primaries, and counts the PGs that they do not cover.
async fn report(cluster: &ClusterHandle) -> Result<(ErasureReport, usize), AdminResponse> {
    let report = async { cluster.shards.get()?.erasure_report().await }.await;
    let report = report.ok_or_else(|| {
        text_response(StatusCode::SERVICE_UNAVAILABLE, "the host is starting or busy; try again")
    })?;
    let checked: BTreeSet<_> = report.pgs.iter().collect();
    let unchecked = cluster.state().cluster.pgs.len().saturating_sub(checked.len());
    Ok((report, unchecked))
}

/// Handles `GET /cluster/damage`.
pub(super) async fn damage_page(cluster: &ClusterHandle) -> Result<AdminResponse, AdminResponse> {
    Ok(json_response::<routes::GetDamage>(StatusCode::OK, &damage(cluster).await?))
}

/// Returns the coded objects that are unreadable now.
pub(super) async fn damage(cluster: &ClusterHandle) -> Result<Damage, AdminResponse> {
    let ((report, pgs_unchecked), state) = (report(cluster).await?, cluster.state());
    let names: BTreeMap<u64, &str> =
        state.buckets.values().map(|bucket| (bucket.bucket_id().0, &*bucket.name)).collect();
    // An object whose bucket is missing from the snapshot is being deleted with that bucket.
    let named = |object: &UnreadableObject| {
        Some(DamagedObject {
            bucket: (*names.get(&object.bucket)?).to_owned(),
            key: String::from_utf8_lossy(&object.key).into_owned(),
            version_id: object.version.map(|id| print_version(Version { id: VersionId(id), is_null: false })),
            is_history: object.is_history,
        })
    };
    let objects = Vec::from_iter(report.unreadable.iter().filter_map(named).collect::<BTreeSet<_>>());
    Ok(Damage { pgs_unchecked, unreadable_bodies: report.unreadable_bodies, objects })
}

pub(super) fn no_such_bucket(name: &str) -> AdminResponse {
    text_response(
        StatusCode::NOT_FOUND,
        format!("bucket '{name}' does not exist\nhint: pass a name from `stria bucket list`"),
    )
}

fn find_bucket(state: &Snapshot, name: &str) -> Result<BucketId, AdminResponse> {
    state.buckets.get(name).map(|bucket| bucket.bucket_id()).ok_or_else(|| no_such_bucket(name))
}

/// Handles `GET /cluster/buckets/NAME`.
pub(super) async fn bucket_page(cluster: &ClusterHandle, name: &str) -> Result<AdminResponse, AdminResponse> {
    let state = cluster.state();
    let (id, map) = (find_bucket(&state, name)?, &state.cluster);
    let mut status = BucketErasureStatus {
        bucket: name.to_owned(),
        erasure: map.erasure.of_bucket(id).erasure.map(|setting| setting.to_string()),
        profile: map.body_form(id).profile.map(|profile| profile.to_string()),
        threshold_bytes: map.body_form(id).threshold,
        reencode: None,
        packing: map.erasure.of_bucket(id).packing,
        is_packed: packing_profile(map, id).is_some(),
        compaction: None,
        delays: Vec::new(),
    };
    let (is_reencoding, is_compacting) =
        (map.is_reencoding(id), map.erasure.is_compacting(id, clock::now_ms()));
    if is_reencoding || is_compacting {
        let (report, pgs_unchecked) = report(cluster).await?;
        let remaining_bytes = report.unconverted_bytes.get(&id.0).copied().unwrap_or(0);
        let progress = ReencodeProgress { pgs_unchecked, remaining_bytes };
        (status.reencode, status.compaction) =
            (is_reencoding.then_some(progress), is_compacting.then_some(progress));
        if !progress.is_done() {
            status.delays = delays(map, &report);
        }
    }
    Ok(json_response::<routes::GetBucketErasure>(StatusCode::OK, &status))
}

/// Describes what keeps bodies from being rewritten, or their old copies from being removed.
fn delays(map: &ClusterMap, report: &ErasureReport) -> Vec<String> {
    let of_drives = |state: &str, is_in_state: fn(&Drive) -> bool| {
        let count = map.storage_drives().filter(|(_, drive)| is_in_state(drive)).count();
        let drives = counted(count, "drive is", "drives are");
        (count > 0).then(|| format!("{drives} {state}; see `stria cluster status`"))
    };
    let seconds = report.reader_grace_seconds;
    let delays = [
        map.hold.is_some().then(|| "the cluster is held".to_owned()),
        map.rebalance_paused.then(|| "rebalancing is paused".to_owned()),
        of_drives("down", |drive| !drive.is_up),
        of_drives("full", |drive| drive.is_up && drive.space.fullness == Fullness::Full),
        (seconds > 0).then(|| {
            format!("deleted objects stay for {seconds} more seconds, in case they were being read before the last start, failover or rebalancing")
        }),
    ];
    delays.into_iter().flatten().collect()
}

/// Parses `POST /cluster/buckets/NAME` and tries it on the current map. A setting that is not given
/// stays, and `default` returns it to the cluster's.
pub(super) fn check_bucket_change(
    state: &Snapshot,
    name: &str,
    query: Query<'_>,
) -> Result<MapChange, AdminResponse> {
    let (id, map) = (find_bucket(state, name)?, &state.cluster);
    let own = map.erasure.of_bucket(id);
    let invalid = |why: String| text_response(StatusCode::BAD_REQUEST, why);
    // The plus sign of a profile arrives as a space unless the client has encoded it.
    let erasure = match &*parameter(query, "profile").replace(' ', "+") {
        "" => own.erasure,
        "default" => None,
        profile => Some(profile.parse().map_err(|error: PolicyError| invalid(error.to_string()))?),
    };
    let threshold = match &*parameter(query, "threshold") {
        "" => own.threshold,
        "default" => None,
        size => Some(
            parse_size(size)
                .ok_or_else(|| invalid(format!("invalid size '{size}'\nhint: write it like 512K or 4M")))?,
        ),
    };
    let packing = match &*parameter(query, "packing") {
        "" => own.packing,
        "default" => None,
        value @ ("on" | "off") => Some(value == "on"),
        value => return Err(invalid(format!("invalid packing '{value}'\nhint: use on, off or default"))),
    };
    let existing: BTreeSet<u64> = state.buckets.values().map(|bucket| bucket.bucket_id().0).collect();
    let deleted = map.erasure.buckets.keys().copied().filter(|id| !existing.contains(id)).collect();
    let compacts = parameter(query, "compact") == "true";
    let compaction_ms = compacts.then(|| clock::now_ms() + COMPACTION_SKEW_MS).or(own.compaction_ms);
    let has_same_settings = (erasure, threshold, packing) == (own.erasure, own.threshold, own.packing);
    let reencode =
        parameter(query, "reencode") == "true" || compacts && has_same_settings && map.is_reencoding(id);
    let bucket = id.0;
    let change =
        ErasureChange::SetBucket { bucket, erasure, threshold, reencode, packing, compaction_ms, deleted };
    let change = MapChange::Erasure(change);
    map.apply(&change).map_err(|error| text_response(StatusCode::CONFLICT, error))?;
    Ok(change)
}
