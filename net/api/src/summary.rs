//! Derives a [`ClusterStatus`] from the cluster map.

use std::collections::BTreeMap;

use stria_base::space::FULL_PERCENT;
use stria_placement::{
    BackfillStats, ClusterMap, DEFAULT_WEIGHT, Drive, DriveId, DriveState, ErasureStats, PgMapping,
    min_replicas, misplaced_pgs,
};
use stria_supervisor::{
    DriveStats,
    redundancy::{RedundancySummary, unavailable_pgs},
};

use crate::cluster::{ClusterStatus, DriveStatus};

/// Computes the parts of the status that depend only on the map and the drives' statistics.
#[must_use]
pub fn summarize(
    map: &ClusterMap,
    stats: &BTreeMap<DriveId, DriveStats>,
    leader: Option<DriveId>,
) -> ClusterStatus {
    let members = map.drives.iter().filter(|(_, drive)| drive.state != DriveState::Removed);
    let are_all_in_sync = map.pgs.iter().flat_map(|pg| &pg.acting).all(|id| map.sync.is_in_sync(*id));
    let lag_records = stats.values().map(|stats| stats.lag_records).sum();
    let drives = members.map(|(id, drive)| DriveStatus {
        is_leader: leader == Some(*id),
        ..drive_status(map, *id, drive, stats.get(id))
    });
    let (redundancy, unavailable_pgs) = (RedundancySummary::of(map, stats), unavailable_pgs(map));
    let backfill =
        stats.values().map(|stats| stats.backfill).fold(BackfillStats::default(), BackfillStats::merge);
    ClusterStatus {
        leader: leader.map(|leader| leader.0),
        is_rebalance_paused: map.rebalance_paused,
        min_replicas: min_replicas(map),
        pgs: map.pgs.len(),
        pgs_moving: count_pgs(map, |mapping| {
            !mapping.learners.is_empty() || mapping.transfer_target.is_some()
        }),
        pgs_misplaced: misplaced_pgs(map),
        pgs_degraded: redundancy.degraded_pgs,
        pgs_unavailable: unavailable_pgs.len(),
        pgs_below_min_copies: map.redundancy().pgs_below_min_copies(),
        pgs_frozen: map
            .recovered
            .values()
            .filter(|phase| **phase == stria_placement::RecoveryPhase::Frozen)
            .count(),
        pgs_uncounted: uncounted_pgs(map, stats, &unavailable_pgs),
        replicas_missing: redundancy.missing_replicas,
        records_at_risk: if are_all_in_sync { 0 } else { lag_records },
        replicas_corrupt: redundancy.corrupt_replicas,
        unavailable_pgs,
        drives: drives.collect(),
        settings: map.into(),
        erasure: (&ErasureStats::sum(stats.values().map(|stats| &stats.erasure))).into(),
        pgs_unevacuated: map.unevacuated_pgs(),
        backfill_percent: (100 * backfill.rows_done).checked_div(backfill.rows),
        backfill_eta_seconds: backfill.seconds_left,
        usable_bytes: stria_supervisor::space::usable_bytes(map, stats),
        ..ClusterStatus::default()
    }
}

/// Estimates the number of PGs that the statistics of coded objects do not cover. Heartbeats do not
/// say which PGs are being surveyed, so those of a primary without a quorum may count twice.
fn uncounted_pgs(map: &ClusterMap, stats: &BTreeMap<DriveId, DriveStats>, unavailable: &[u16]) -> usize {
    let is_reported = |(pg, mapping): &(u16, &PgMapping)| {
        stats.contains_key(&mapping.primary) && unavailable.binary_search(pg).is_err()
    };
    let reported = (0..).zip(map.pgs.iter().map(|mapping| &**mapping)).filter(is_reported).count();
    let unsurveyed: u64 = stats.values().map(|stats| stats.pgs_unsurveyed).sum();
    map.pgs.len() - reported.saturating_sub(unsurveyed as usize)
}

fn drive_status(map: &ClusterMap, id: DriveId, drive: &Drive, stats: Option<&DriveStats>) -> DriveStatus {
    let learner_pgs = count_pgs(map, |mapping| mapping.learners.contains(&id)) as u64;
    let is_full = stats.is_some_and(|stats| stats.is_full) && drive.state != DriveState::Witness;
    // The fullest shard decides, and it may refuse data although pieces of its segments are free.
    let percent_min = if is_full { FULL_PERCENT } else { 0 };
    DriveStatus {
        drive_id: id.0,
        name: drive.name.clone(),
        address: drive.address.clone(),
        state: drive.state.into(),
        is_up: drive.is_up,
        sync: map.sync.state(id),
        is_slow: drive.is_slow,
        is_full,
        fullness: drive.space.fullness,
        is_bypassed: drive.space.is_bypassed,
        weight_cut_percent: drive.space.weight_cut_percent,
        used_percent: stats
            .filter(|stats| stats.space.is_some())
            .map(|stats| stats.used_percent.max(percent_min)),
        available_bytes: stats.and_then(|stats| stats.space).map(|space| space.available_bytes),
        has_wrong_clock: drive.has_wrong_clock,
        broken_links: drive.broken_links.iter().map(|id| id.0).collect(),
        shards: drive.shards,
        incarnation: drive.incarnation,
        zone: drive.zone.clone(),
        location: drive.location.clone(),
        weight: if drive.weight == 0 { DEFAULT_WEIGHT } else { drive.weight },
        pgs: count_pgs(map, |mapping| mapping.last_acting.contains(&id)),
        primary_pgs: count_pgs(map, |mapping| mapping.epoch > 0 && mapping.primary == id),
        pgs_backfilling: stats.map_or(0, |stats| stats.pgs_backfilling).max(learner_pgs),
        corrupt_replicas: stats.map(|stats| stats.corrupt_replicas),
        lag_records: stats.map(|stats| stats.lag_records),
        used_bytes: stats.map(|stats| stats.used_bytes),
        flush_ms: stats.and_then(|stats| stats.flush_us).map(|micros| (micros as f64 / 100.0).round() / 10.0),
        erasure: stats.map(|stats| (&stats.erasure).into()),
        ..DriveStatus::default()
    }
}

fn count_pgs(map: &ClusterMap, predicate: impl Fn(&PgMapping) -> bool) -> usize {
    map.pgs.iter().filter(|mapping| predicate(mapping)).count()
}
