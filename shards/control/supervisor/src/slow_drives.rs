//! Detection of drives that respond to heartbeats, but are slow or hung (gray failures).
//!
//! A write waits for its primary, and for every replica that is in sync. If a drive's writes stay
//! far slower than those of the other drives, the leader flags it as slow. That takes it out of
//! sync and moves its primaries elsewhere. Clearing the flag takes longer and uses a lower
//! threshold, so that primaries do not move back and forth.
//!
//! A drive with a hung device or core cannot even hand over its primaries, because that requires
//! both. The leader marks such a drive down instead, as long as every PG can peer without it.
//!
//! Each drive is compared with the median of the others, and only a minority of them is flagged.
//! Further slow drives go out of sync once they delay a write by a second, or by several flushes.

use std::{collections::BTreeMap, time::Duration};

use stria_placement::{ClusterMap, Drive, DriveId, DriveState, PgMapping};

use crate::{DriveStats, MonoTime, Peer, Peers, reachable_peers, supervisor::DownReason};

/// A drive is slow if its write latency exceeds both this minimum and [`SLOW_FACTOR`] times the
/// typical latency.
const SLOW_LATENCY_MIN: Duration = Duration::from_millis(10);
const SLOW_FACTOR: u32 = 5;
/// How long a drive must be slow before it is flagged.
const SET_SLOW_FLAG_DELAY: Duration = Duration::from_secs(5);
/// How long a flagged drive must stay below half the threshold before the flag is cleared.
const CLEAR_SLOW_FLAG_DELAY: Duration = Duration::from_secs(60);
/// Shorter round trips are ignored, so that a drive in another zone of the region keeps its
/// primaries.
const SLOW_ROUND_TRIP_MIN: Duration = Duration::from_millis(50);
/// A drive is considered hung if a flush takes this long, or a core does not run for this long.
pub const HUNG_TIMEOUT: Duration = Duration::from_secs(10);

/// The time that a write takes at least on each drive that has recently flushed.
pub(crate) type WriteLatencies = BTreeMap<DriveId, Duration>;

/// Adds the round trip of a slow link to each drive's WAL flush latency.
pub(crate) fn write_latencies(stats: &BTreeMap<DriveId, DriveStats>) -> WriteLatencies {
    let latency = |stats: &DriveStats| {
        let round_trip = stats.round_trip_us.map(Duration::from_micros);
        let link = round_trip.filter(|time| *time >= SLOW_ROUND_TRIP_MIN).unwrap_or_default();
        Some(Duration::from_micros(stats.flush_us?) + link)
    };
    stats.iter().filter_map(|(id, stats)| Some((*id, latency(stats)?))).collect()
}

/// Returns the lower median of the flush latencies of the reachable peers. An idle drive counts as
/// fast, or a single hung drive could be the median.
#[must_use]
pub fn typical_flush(peers: &Peers, now: MonoTime) -> Duration {
    let flush_us = |(_, peer): (_, &Peer)| peer.heartbeat.stats.flush_us.unwrap_or(0);
    let mut sorted = Vec::from_iter(reachable_peers(peers, now).map(flush_us));
    sorted.sort_unstable();
    Duration::from_micros(sorted.get(sorted.len().saturating_sub(1) / 2).copied().unwrap_or(0))
}

/// A decision to set or clear a drive's slow flag, with the measurements behind it.
pub(crate) struct SlowFlagChange {
    pub drive: DriveId,
    pub is_slow: bool,
    pub latency: LatencyComparison,
}

/// One drive's write latency, and the median latency of the other drives.
#[derive(Clone, Copy, Default)]
pub(crate) struct LatencyComparison {
    pub own: Duration,
    pub typical: Duration,
}

impl LatencyComparison {
    /// Compares `own` with the median of the other `sorted` latencies, which include it. Returns
    /// `None` unless there are at least two others. The upper median is used, so that if two of
    /// three drives are slow, neither is compared with the fast one.
    fn of(own: Duration, sorted: &[Duration]) -> Option<Self> {
        let middle = (sorted.len() > 2).then_some(sorted.len().saturating_sub(1) / 2)?;
        Some(Self { own, typical: if own > sorted[middle] { sorted[middle] } else { sorted[middle + 1] } })
    }

    fn threshold(self) -> Duration {
        SLOW_LATENCY_MIN.max(self.typical * SLOW_FACTOR)
    }
}

/// Decides when to set and clear the slow flag of a drive in the cluster map.
#[derive(Default)]
pub(crate) struct SlowDriveDetector {
    /// The drives whose slow flag should change according to their latency, with the new value and
    /// since when that has been the case.
    pending: BTreeMap<DriveId, (bool, MonoTime)>,
}

impl SlowDriveDetector {
    /// Returns the flag change that is due, if any.
    pub fn detect(
        &mut self,
        map: &ClusterMap,
        latencies: &WriteLatencies,
        now: MonoTime,
    ) -> Option<SlowFlagChange> {
        let mut sorted = Vec::from_iter(latencies.values().copied());
        sorted.sort_unstable();
        let is_outlier =
            |own: &&Duration| LatencyComparison::of(**own, &sorted).is_some_and(|it| it.own > it.threshold());
        let are_few = 2 * sorted.iter().filter(is_outlier).count() < sorted.len();
        let (before, mut due) = (std::mem::take(&mut self.pending), None);
        for (id, drive) in map.drives.iter().filter(|(_, drive)| drive.state != DriveState::Removed) {
            let latency = latencies.get(id).and_then(|own| LatencyComparison::of(*own, &sorted));
            // An idle drive counts as fast, or it would stay out of sync until the next writes.
            let is_slow = latency.is_some_and(|it| match drive.is_slow {
                true => it.own * 2 > it.threshold(),
                false => are_few && it.own > it.threshold() && drive.is_up && is_storage_drive(drive),
            });
            if is_slow == drive.is_slow {
                continue;
            }
            let since =
                before.get(id).filter(|(wanted, _)| *wanted == is_slow).map_or(now, |(_, since)| *since);
            self.pending.insert(*id, (is_slow, since));
            if now.duration_since(since) >= if is_slow { SET_SLOW_FLAG_DELAY } else { CLEAR_SLOW_FLAG_DELAY }
            {
                due = Some(SlowFlagChange { drive: *id, is_slow, latency: latency.unwrap_or_default() });
            }
        }
        due
    }
}

/// Returns the hung drives that must be down: those that are down already, and one more without
/// which every PG can peer.
pub(crate) fn hung_drives(
    map: &ClusterMap,
    stats: &BTreeMap<DriveId, DriveStats>,
) -> BTreeMap<DriveId, DownReason> {
    let reason = |stats: &DriveStats| {
        let is_core_hung = stats.stalled_ms.is_some_and(|ms| Duration::from_millis(ms) >= HUNG_TIMEOUT);
        stats
            .is_drive_hung()
            .then_some(DownReason::HungDrive)
            .or(is_core_hung.then_some(DownReason::HungCore))
    };
    let is_dispensable = |id: DriveId| {
        let mut without = map.clone();
        without.drives.entry(id).and_modify(|drive| drive.is_up = false);
        let is_needed_by = |mapping: &PgMapping| {
            mapping.last_acting.contains(&id) && !without.redundancy().can_peer(mapping)
        };
        !map.pgs.iter().any(|mapping| is_needed_by(mapping))
    };
    let members = map
        .drives
        .iter()
        .filter(|(_, drive)| !matches!(drive.state, DriveState::Witness | DriveState::Removed));
    let hung = members.filter_map(|(id, _)| Some((*id, reason(stats.get(id)?)?)));
    let (up, mut down): (BTreeMap<_, _>, BTreeMap<_, _>) = hung.partition(|(id, _)| map.drives[id].is_up);
    down.extend(up.into_iter().find(|(id, _)| is_dispensable(*id)));
    down
}

/// Whether the drive is meant to store PGs, as opposed to a witness or a drive that is out or
/// leaving.
pub(crate) fn is_storage_drive(drive: &Drive) -> bool {
    matches!(drive.state, DriveState::Active | DriveState::Drained)
}

#[cfg(test)]
mod tests {
    use stria_placement::{MapChange, initial_mappings};

    use super::*;

    fn cluster(count: u16) -> ClusterMap {
        (1..=count).fold(ClusterMap::default(), |map, id| {
            let drive = Drive { store: id.to_string(), incarnation: 4, is_up: true, ..Drive::default() };
            map.apply(&MapChange::RegisterDrive(DriveId(id), drive)).expect("new")
        })
    }

    /// Runs the detector for `seconds`, with flush latencies `ms` on drives 1, 2 and so on (0 means
    /// idle). Returns the resulting map, and after how many seconds it first changed.
    fn run(
        detector: &mut SlowDriveDetector,
        at: &mut MonoTime,
        map: &ClusterMap,
        ms: &[u64],
        seconds: u64,
    ) -> (ClusterMap, Option<u64>) {
        let latencies = (1..).map(DriveId).zip(ms.iter().copied().map(Duration::from_millis));
        let latencies = latencies.filter(|(_, time)| !time.is_zero()).collect();
        let (mut map, start, mut changed) = (map.clone(), *at, None);
        while at.duration_since(start) < Duration::from_secs(seconds) {
            *at = *at + Duration::from_millis(250);
            if let Some(SlowFlagChange { drive, is_slow, .. }) = detector.detect(&map, &latencies, *at) {
                let change =
                    MapChange::SetSlow { drive, incarnation: map.drives[&drive].incarnation, is_slow };
                map = map.apply(&change).expect("it fits the map");
                changed.get_or_insert(at.duration_since(start).as_secs());
            }
        }
        (map, changed)
    }

    #[test]
    fn a_slow_drive_is_flagged_after_seconds_and_cleared_after_a_minute() {
        let (mut detector, mut at, map) = (SlowDriveDetector::default(), MonoTime::default(), cluster(3));
        let mut run = |map: &ClusterMap, ms: &[u64], seconds| run(&mut detector, &mut at, map, ms, seconds);
        assert_eq!(run(&map, &[1, 60, 2], 4).1, None);
        assert_eq!(run(&map, &[1, 6, 2], 1).1, None);
        let (slow, after) = run(&map, &[1, 60, 2], 20);
        assert_eq!((after, slow.drives[&DriveId(2)].is_slow), (Some(5), true));
        assert_eq!(run(&slow, &[1, 2, 2], 50).1, None);
        assert_eq!(run(&slow, &[1, 9, 2], 1).1, None, "nearly slow is not normal");
        assert_eq!(run(&slow, &[1, 2, 2], 50).1, None);
        let (normal, after) = run(&slow, &[1, 2, 2], 20);
        assert!(after.is_some() && normal.drives.values().all(|drive| !drive.is_slow));
        let (slow, _) = run(&normal, &[1, 60, 2], 20);
        assert_eq!(run(&slow, &[0, 0, 0], 70).1, Some(60), "the flag of an idle drive expires");
    }

    #[test]
    fn hung_drives_are_marked_down_and_stay_down_while_the_others_can_serve() {
        let down_after = |replicas, seconds: &[u64]| {
            let mut map = cluster(seconds.len() as u16);
            map.policy.replicas = replicas;
            map = map.apply(&MapChange::SetMappings(initial_mappings(&map, 16))).expect("accepted");
            let flushing =
                |seconds: &u64| DriveStats { flush_us: Some(seconds * 1_000_000), ..DriveStats::default() };
            let stats = (1..).map(DriveId).zip(seconds.iter().map(flushing)).collect();
            for _ in seconds {
                let down = hung_drives(&map, &stats);
                map.drives.iter_mut().for_each(|(id, drive)| drive.is_up = !down.contains_key(id));
            }
            Vec::from_iter(map.drives.iter().filter(|(_, drive)| !drive.is_up).map(|(id, _)| id.0))
        };
        assert_eq!(down_after(3, &[0, 12]), [2]);
        assert_eq!(down_after(3, &[0, 8, 0]), [0; 0]);
        assert_eq!(down_after(3, &[0, 12, 12]), [2, 3]);
        assert_eq!(down_after(3, &[12, 12, 12]), [1, 2], "the PGs need the last");
        assert_eq!(down_after(5, &[12, 0, 12, 0, 0]), [1, 3]);
    }

    #[test]
    fn a_slow_link_counts_but_the_distance_between_zones_does_not() {
        let detected = |round_trips_ms: [u64; 3]| {
            let stats = |ms: u64| DriveStats {
                flush_us: Some(1_000),
                round_trip_us: Some(ms * 1_000),
                ..DriveStats::default()
            };
            let latencies = write_latencies(&(1..).map(DriveId).zip(round_trips_ms.map(stats)).collect());
            let (mut detector, map) = (SlowDriveDetector::default(), cluster(3));
            detector.detect(&map, &latencies, MonoTime::default());
            detector.detect(&map, &latencies, MonoTime::default() + SET_SLOW_FLAG_DELAY).map(|it| it.drive.0)
        };
        assert_eq!(detected([0, 80, 0]), Some(2));
        assert_eq!(detected([0, 30, 0]), None);
        assert_eq!(detected([80, 80, 80]), None);
    }

    #[test]
    fn a_drive_is_slow_only_in_comparison_with_healthy_drives() {
        let detected = |map: &ClusterMap, ms: &[u64]| {
            let (map, _) = run(&mut SlowDriveDetector::default(), &mut MonoTime::default(), map, ms, 20);
            let slow = map.drives.iter().filter(|(_, drive)| drive.is_slow && is_storage_drive(drive));
            Vec::from_iter(slow.map(|(id, _)| id.0))
        };
        let three = cluster(3);
        assert_eq!(detected(&cluster(4), &[60, 60, 1, 1]), [0; 0], "half are slow");
        assert_eq!(detected(&three, &[60, 1, 1]), [1]);
        assert_eq!(detected(&three, &[60, 60, 1]), [0; 0], "two are slow");
        assert_eq!(detected(&three, &[60, 1, 0]), [0; 0], "one has nothing to flush");
        assert_eq!(detected(&three, &[40, 10, 10]), [0; 0], "all are slow drives");
        assert_eq!(detected(&three, &[9, 1, 1]), [0; 0], "below the minimum latency");
        assert_eq!(detected(&cluster(5), &[60, 60, 1, 1, 1]), [1, 2], "most are fast");
        let mark_down = MapChange::SetLiveness { drive: DriveId(2), incarnation: 4, is_up: false };
        assert_eq!(
            detected(&cluster(4).apply(&mark_down).expect("known"), &[60, 0, 1, 1]),
            [1],
            "one is down"
        );
        let gone = three
            .apply(&MapChange::SetSlow { drive: DriveId(3), incarnation: 4, is_slow: true })
            .expect("known");
        let leave = |map: &ClusterMap, state| {
            map.apply(&MapChange::SetState(DriveId(3), state)).expect("it stores nothing")
        };
        let gone = leave(&leave(&gone, DriveState::Leaving), DriveState::Removed);
        let four = gone
            .apply(&MapChange::RegisterDrive(DriveId(4), Drive { is_up: true, ..Drive::default() }))
            .expect("new");
        assert_eq!(detected(&four, &[1, 60, 0, 1]), [2], "a slow drive that was removed is ignored");
    }
}
