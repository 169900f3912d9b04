//! Decides about the free space of drives, and estimates the capacity of a cluster.
//!
//! A cluster that fills up evenly refuses new data as soon as one replica is full, and so keeps its
//! redundancy. A drive that becomes full while most others have space is *bypassed* instead: writes
//! continue without it. The weight of a drive with much less free space than the others is lowered
//! in steps, like Ceph's `reweight-by-utilization`, so that its PGs and fragments move away.

use std::{collections::BTreeMap, time::Duration};

use stria_base::{SpaceUsage, space::NEAR_FULL_PERCENT};
use stria_placement::{
    ClusterMap, DEFAULT_WEIGHT, Drive, DriveId, DriveSpace, FailureDomains, Forecast, Fullness, MapChange,
    Topology, must_stay_full, space_of, target_replicas,
};

use crate::{DriveStats, MonoTime, slow_drives::is_storage_drive};

/// The percentage points by which usage must fall below a threshold to clear it.
const HYSTERESIS_PERCENT: u8 = 2;
/// A drive that refuses data for this long is full, whatever its usage. Shorter refusals only show
/// that compaction is catching up.
const REFUSAL_TIME: Duration = Duration::from_secs(1);
/// Each bypass lowers the redundancy of new data, so only one in this many drives may have one.
const DRIVES_PER_BYPASS: usize = 12;
/// The time between two changes of weights, in which the effect of the first must begin to show.
const REWEIGHT_INTERVAL: Duration = Duration::from_secs(30);
/// The number of bodies whose placement estimates the share of each drive.
const SAMPLED_BODIES: u64 = 512;

type Stats = BTreeMap<DriveId, DriveStats>;

/// Derives the [`DriveSpace`] of each drive from its statistics.
#[derive(Default)]
pub(crate) struct SpaceMonitor {
    refusing_since: BTreeMap<DriveId, MonoTime>,
    reweighted_at: Option<MonoTime>,
}

/// Returns the drives that are up and store data, with their statistics.
fn reporting<'a>(
    map: &'a ClusterMap,
    stats: &'a Stats,
) -> impl Iterator<Item = (DriveId, &'a Drive, &'a DriveStats)> {
    let drives = map.drives.iter().filter(|(_, drive)| drive.is_up && is_storage_drive(drive));
    drives.filter_map(|(id, drive)| Some((*id, drive, stats.get(id).filter(|stats| stats.space.is_some())?)))
}

/// Returns the bytes that are available on a drive, for each unit of its configured weight.
fn available_per_weight(drive: &Drive, stats: &DriveStats) -> f64 {
    let weight = if drive.weight == 0 { DEFAULT_WEIGHT } else { drive.weight };
    stats.space.unwrap_or_default().available_bytes as f64 / f64::from(weight)
}

impl SpaceMonitor {
    /// Returns the change for the drives whose entries in the map are outdated.
    pub fn due_change(&mut self, map: &ClusterMap, stats: &Stats, now: MonoTime) -> Option<MapChange> {
        let mut drives = Vec::new();
        for (id, drive, stats) in reporting(map, stats) {
            drives.push((
                id,
                drive,
                self.fullness(id, drive, stats, now),
                available_per_weight(drive, stats),
            ));
        }
        let with_space =
            drives.iter().filter(|(_, _, fullness, _)| *fullness < Fullness::BackfillFull).count();
        let all_available: f64 = drives.iter().map(|(.., available)| available).sum();
        let may_reweight = drives.len() > 1 && self.may_reweight(map, stats, now);
        let with_plenty = drives.iter().filter(|(_, _, fullness, _)| *fullness == Fullness::Normal).count();
        let mut bypassed = map.drives.values().filter(|drive| drive.is_up && drive.space.is_bypassed).count();
        let mut changes = Vec::new();
        for &(id, drive, fullness, available) in &drives {
            let may_bypass = with_plenty >= 2
                && 2 * with_plenty > drives.len()
                && bypassed < drives.len().div_ceil(DRIVES_PER_BYPASS);
            let is_bypassed = fullness == Fullness::Full && (drive.space.is_bypassed || may_bypass);
            bypassed += usize::from(is_bypassed && !drive.space.is_bypassed);
            let mut space = DriveSpace { fullness, is_bypassed, ..drive.space };
            if may_reweight {
                let typical = (all_available - available) / (drives.len() - 1) as f64;
                let has_choice = with_space > 0 && drives.len() > target_replicas(map);
                space.weight_cut_percent = next_weight_cut(space, available / typical, has_choice);
            }
            if fullness < Fullness::Full && must_stay_full(map, id) {
                space.fullness = Fullness::Full;
            }
            if space.weight_cut_percent != drive.space.weight_cut_percent {
                self.reweighted_at = Some(now);
            }
            changes.extend((space != drive.space).then_some((id, space)));
        }
        (!changes.is_empty()).then_some(MapChange::SetSpace(changes))
    }

    fn fullness(&mut self, id: DriveId, drive: &Drive, stats: &DriveStats, now: MonoTime) -> Fullness {
        if !stats.is_full {
            self.refusing_since.remove(&id);
        } else if drive.space.fullness == Fullness::Full
            || now.duration_since(*self.refusing_since.entry(id).or_insert(now)) >= REFUSAL_TIME
        {
            return Fullness::Full;
        }
        let lingering = Fullness::of_percent(stats.used_percent.saturating_add(HYSTERESIS_PERCENT));
        Fullness::of_percent(stats.used_percent).max(lingering.min(drive.space.fullness))
    }

    /// Whether the moves that earlier weights have caused are over, or wait for space.
    fn may_reweight(&self, map: &ClusterMap, stats: &Stats, now: MonoTime) -> bool {
        let is_needed =
            |drive: &Drive| drive.space.fullness > Fullness::Normal || drive.space.weight_cut_percent > 0;
        let has_space = |id: &DriveId| space_of(map, *id).fullness < Fullness::BackfillFull;
        map.drives.values().any(is_needed)
            && !map.rebalance_paused
            && self.reweighted_at.is_none_or(|at| now.duration_since(at) >= REWEIGHT_INTERVAL)
            && stats.values().all(|stats| stats.erasure.repair_bytes == 0)
            && !map.pgs.iter().any(|mapping| mapping.learners.iter().any(has_space))
    }
}

/// Returns the next weight cut of a drive whose free space is `relative` to that of the others.
fn next_weight_cut(space: DriveSpace, relative: f64, has_choice: bool) -> u8 {
    let weight = 100 - u32::from(space.weight_cut_percent);
    let next = match space.fullness {
        Fullness::Normal if relative >= 1.0 => (weight * 4).div_ceil(3),
        _ if !has_choice => weight,
        _ if space.is_bypassed => weight / 2,
        Fullness::Normal => weight,
        _ if relative < 0.5 => weight * 3 / 4,
        _ => weight,
    };
    (100 - next.clamp(1, 100)) as u8
}

/// Returns the bytes of large objects that the cluster can still store, after redundancy. It
/// assumes that weights spread them as well as the free space allows.
#[must_use]
pub fn usable_bytes(map: &ClusterMap, stats: &Stats) -> u64 {
    let domains = FailureDomains::of(map);
    let mut available: BTreeMap<usize, Vec<u64>> = BTreeMap::new();
    for (id, _, stats) in reporting(map, stats).filter(|(_, drive, _)| !drive.space.is_bypassed) {
        let bytes = stats.space.filter(|_| !stats.is_full).map_or(0, |space| space.available_bytes);
        available.entry(domains.domain(id)).or_default().push(bytes);
    }
    let drives = available.values().map(Vec::len).sum::<usize>() as u64;
    let coded = map.erasure_profile().filter(|it| drives >= u64::from(it.data + it.parity.div_ceil(2)));
    let (data, pieces) = coded.map_or((1, target_replicas(map)), |it| (it.data.into(), it.fragments()));
    let pieces = drives.min(pieces as u64);
    let places =
        |per_domain: &u64| available.values().map(|it| (it.len() as u64).min(*per_domain)).sum::<u64>();
    let per_domain = (1..pieces).find(|per_domain| places(per_domain) >= pieces).unwrap_or(pieces);
    // Each drive takes at most one piece of an object, and each domain `per_domain`.
    let fits = |piece_bytes: u64| {
        let of_domain = |drives: &Vec<u64>| drives.iter().map(|bytes| piece_bytes.min(*bytes)).sum::<u64>();
        let taken = available.values().map(|drives| of_domain(drives).min(per_domain * piece_bytes));
        taken.sum::<u64>() >= pieces * piece_bytes
    };
    let (mut low, mut high) = (0, available.values().flatten().sum::<u64>() / pieces.max(1));
    while low < high {
        let middle = high - (high - low) / 2;
        (low, high) = if fits(middle) { (middle, high) } else { (low, middle - 1) };
    }
    low * data
}

/// Estimates the bytes on each drive once the PGs and fragments of `map` have settled as in
/// `forecast`. All PGs are assumed to be equally large.
#[must_use]
pub fn predicted_bytes(map: &ClusterMap, forecast: &Forecast, stats: &Stats) -> BTreeMap<DriveId, u64> {
    let settled = &forecast.map;
    let pgs_on = |map: &ClusterMap, id| map.pgs.iter().filter(|it| it.acting.contains(id)).count() as u64;
    let sum = |bytes: fn(&DriveStats) -> u64| stats.values().map(bytes).sum::<u64>();
    let mut fragment_bytes = sum(|stats| stats.erasure.fragment_bytes);
    let replica_bytes =
        sum(|stats| stats.space.unwrap_or_default().used_bytes).saturating_sub(fragment_bytes);
    let mut pg_bytes = replica_bytes / stats.keys().map(|id| pgs_on(map, id)).sum::<u64>().max(1);
    let coded_bytes = sum(|stats| stats.erasure.bytes_by_margin.iter().sum());
    let profile = settled.erasure_profile();
    match profile {
        // Bodies with more fragments than there will be drives are converted.
        Some(it) => {
            fragment_bytes = fragment_bytes.max(coded_bytes / u64::from(it.data) * it.fragments() as u64)
        }
        None => pg_bytes += coded_bytes / settled.pgs.len().max(1) as u64,
    }
    let mut bytes =
        BTreeMap::from_iter(settled.drives.keys().map(|id| (*id, pgs_on(settled, id) * pg_bytes)));
    let width = profile.map_or(0, |profile| profile.fragments());
    let topology = Topology::of(settled);
    for body in 0..SAMPLED_BODIES {
        for holder in topology.copyset(body as u16, width) {
            *bytes.entry(holder).or_default() += fragment_bytes / SAMPLED_BODIES / width as u64;
        }
    }
    bytes
}

/// Returns a drive that would have to grow to the `predicted` bytes and would then be nearly full,
/// with its usage afterwards. The distance to the threshold at which moves stop is for the errors
/// of the estimate, and for data that is stored twice while it moves.
#[must_use]
pub fn overfilled_drive(predicted: &BTreeMap<DriveId, u64>, stats: &Stats) -> Option<(DriveId, SpaceUsage)> {
    stats.iter().find_map(|(id, stats)| {
        let (space, bytes) = (stats.space?, *predicted.get(id)?);
        let is_overfilled = bytes > space.used_bytes && space.with_used(bytes).percent() >= NEAR_FULL_PERCENT;
        is_overfilled.then_some((*id, space.with_used(bytes)))
    })
}

#[cfg(test)]
mod tests {
    use stria_placement::{DriveState, initial_mappings};

    use super::*;

    fn cluster(drives: u16) -> ClusterMap {
        let register = |map: ClusterMap, id| {
            map.apply(&MapChange::RegisterDrive(DriveId(id), Drive { is_up: true, ..Drive::default() }))
                .expect("new")
        };
        let map = (1..=drives).fold(ClusterMap::default(), register);
        map.apply(&MapChange::SetMappings(initial_mappings(&map, 64))).expect("accepted")
    }

    /// The statistics of drives of 95 GB that have used this many.
    fn used(gigabytes: &[u64]) -> Stats {
        let stats = |used: &u64| {
            let space =
                SpaceUsage { used_bytes: 0, available_bytes: 95_000_000_000 }.with_used(used * 1_000_000_000);
            DriveStats { space: Some(space), used_percent: space.percent(), ..DriveStats::default() }
        };
        (1..).map(DriveId).zip(gigabytes.iter().map(stats)).collect()
    }

    /// Returns the state of drive 1 after each of `steps`, which are 30 seconds apart.
    fn states(steps: &[&[u64]]) -> Vec<(Fullness, bool, u8)> {
        let (mut map, mut monitor) = (cluster(steps[0].len() as u16), SpaceMonitor::default());
        let step = |(nth, gigabytes): (u32, &&[u64])| {
            let change =
                monitor.due_change(&map, &used(gigabytes), MonoTime::default() + nth * REWEIGHT_INTERVAL);
            map = change.map_or(map.clone(), |change| map.apply(&change).expect("accepted"));
            let space = space_of(&map, DriveId(1));
            assert!(!space.is_bypassed || !map.sync.is_in_sync(DriveId(1)));
            (space.fullness, space.is_bypassed, space.weight_cut_percent)
        };
        (0..).zip(steps).map(step).collect()
    }

    #[test]
    fn a_cluster_that_fills_evenly_passes_the_thresholds_with_hysteresis_and_bypasses_nothing() {
        use Fullness::*;
        let found = states(&[
            &[84; 4],
            &[85; 4],
            &[90; 4],
            &[95, 92, 92, 92],
            &[93; 4],
            &[88; 4],
            &[87; 4],
            &[82; 4],
        ]);
        let expected = [Normal, NearFull, BackfillFull, Full, Full, BackfillFull, NearFull, Normal];
        assert_eq!(found, expected.map(|fullness| (fullness, false, 0)));
    }

    #[test]
    fn a_drive_that_fills_alone_is_bypassed_and_loses_weight_until_it_has_space_like_the_others() {
        use Fullness::*;
        let steps: [&[u64]; 6] =
            [&[95, 9, 9, 9], &[95, 9, 9, 9], &[95, 91, 91, 91], &[86, 9, 9, 9], &[50, 9, 9, 9], &[9; 4]];
        let expected = [
            (Full, true, 0),
            (Full, true, 50),
            (Full, true, 50),
            (NearFull, false, 63),
            (Normal, false, 63),
            (Normal, false, 50),
        ];
        assert_eq!(states(&steps), expected);
        assert_eq!(states(&[&[95, 9], &[95, 9]]), [(Full, false, 0); 2], "a mirror needs both drives");
        let found = states(&[&[95, 88, 88, 9], &[95, 88, 88, 9]]);
        assert_eq!(found, [(Full, false, 0), (Full, false, 25)], "the others are nearly full too");
    }

    #[test]
    fn a_drive_stays_full_until_the_pgs_that_dropped_it_have_a_second_replica() {
        let observe = |map: &ClusterMap, gigabytes: &[u64]| {
            let change = SpaceMonitor::default().due_change(map, &used(gigabytes), MonoTime::default());
            map.apply(&change.expect("a change is due")).expect("accepted")
        };
        let mut map = observe(&cluster(3), &[9, 95, 9]);
        let mapping = std::sync::Arc::make_mut(&mut map.pgs[0]);
        mapping.primary = DriveId(1);
        mapping.acting = vec![DriveId(1)];

        let mut map = observe(&map, &[9; 3]);
        assert!(stria_placement::refuses_single_copy(&map, stria_base::PgId(0), DriveId(1)));
        assert!(!space_of(&map, DriveId(2)).is_bypassed, "it may rejoin");

        std::sync::Arc::make_mut(&mut map.pgs[0]).acting.push(DriveId(3));
        assert_eq!(space_of(&observe(&map, &[9; 3]), DriveId(2)).fullness, Fullness::Normal);
    }

    #[test]
    fn usable_capacity_accounts_for_redundancy_and_for_the_fullest_drives() {
        let usable = |gigabytes: &[u64]| {
            usable_bytes(&cluster(gigabytes.len() as u16), &used(gigabytes)) / 1_000_000_000
        };
        assert_eq!(usable(&[5, 15, 85]), 10, "three replicas");
        assert_eq!(usable(&[5; 6]), 360, "4+2");
        assert_eq!(usable(&[85, 5, 5, 5, 5, 5]), 40, "every stripe needs the first drive");
        assert_eq!(usable(&[85, 5, 5, 5, 5, 5, 5]), 366, "seven drives give a choice");
    }

    #[test]
    fn a_removal_that_converts_fragments_to_replicas_may_not_fit() {
        let overfilled = |gigabytes: u64| {
            let (map, mut stats) = (cluster(4), used(&[gigabytes; 4]));
            for stats in stats.values_mut() {
                stats.erasure.fragment_bytes = gigabytes * 1_000_000_000;
                stats.erasure.add_body(2, gigabytes * 500_000_000);
            }
            let map = map.apply(&MapChange::SetState(DriveId(4), DriveState::Leaving)).expect("accepted");
            overfilled_drive(&predicted_bytes(&map, &Forecast::of(&map), &stats), &stats)
                .map(|(_, it)| it.percent())
        };
        assert_eq!([42, 43].map(overfilled), [None, Some(86)], "each drive gets all objects");
    }
}
