//! Moves primaries away from a shard that has far more than its share of the requests.
//!
//! Placement balances the number of primaries, but not their load. Each heartbeat names the busiest
//! shard of its drive and that shard's two busiest PGs. If a shard stays above twice the mean of
//! all shards for a minute, the leader prefers another replica as the primary of one of them.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};
use stria_placement::{ClusterMap, DriveId, MapChange};

use crate::{DriveStats, MonoTime};

/// How long a shard must be overloaded before a primary is moved, and the time between two moves.
const PATIENCE: Duration = Duration::from_secs(60);
/// A shard with fewer calls per second is never overloaded.
const CALLS_PER_S_MIN: u64 = 1_000;

/// The calls that the primaries of one shard, or of all shards of a drive, have recently executed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CallLoad {
    /// The calls per second of all shards.
    pub total: u64,
    /// The calls per second of the busiest shard.
    #[serde(rename = "busiest_core")]
    pub busiest_shard: u64,
    /// The ids of that shard's two busiest PGs, with their calls per second.
    pub busiest_pgs: [(u16, u64); 2],
}

impl CallLoad {
    /// Summarizes the calls per second of each PG of one shard.
    pub fn of_shard(pgs: impl Iterator<Item = (u16, u64)>) -> Self {
        let mut load = Self::default();
        for pg in pgs {
            load.total += pg.1;
            let [first, second] = load.busiest_pgs;
            if pg.1 > second.1 {
                load.busiest_pgs = if pg.1 > first.1 { [pg, first] } else { [first, pg] };
            }
        }
        Self { busiest_shard: load.total, ..load }
    }

    /// Combines the loads of two shards.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        let busier = if other.busiest_shard > self.busiest_shard { other } else { self };
        Self { total: self.total + other.total, ..busier }
    }
}

/// Watches the load of the shards on the Raft leader.
#[derive(Default)]
pub(crate) struct HotSpotDetector {
    /// Since when the busiest shard of each drive has been overloaded.
    hot_since: BTreeMap<DriveId, MonoTime>,
}

impl HotSpotDetector {
    /// Returns the change that relieves a shard that has been overloaded for long enough.
    pub(crate) fn detect(
        &mut self,
        map: &ClusterMap,
        stats: &BTreeMap<DriveId, DriveStats>,
        now: MonoTime,
    ) -> Option<MapChange> {
        let shards: u64 = map.storage_drives().map(|(_, drive)| u64::from(drive.shards)).sum();
        let mean = stats.values().map(|stats| stats.load.total).sum::<u64>() / shards.max(1);
        let is_enabled = !map.rebalance_paused;
        let hot = stats
            .iter()
            .filter(|(_, it)| is_enabled && it.load.busiest_shard > CALLS_PER_S_MIN.max(2 * mean));
        self.hot_since = hot.map(|(id, _)| (*id, self.hot_since.get(id).copied().unwrap_or(now))).collect();
        let mut due = self.hot_since.iter().filter(|(_, since)| now.duration_since(**since) >= PATIENCE);
        let change = due.find_map(|(id, _)| relieve(map, stats, *id))?;
        self.hot_since.clear();
        Some(change)
    }
}

/// Chooses a PG of the busiest shard of `hot`, and the least loaded replica to take it over. The
/// move must leave that replica clearly below the present peak, or the hot spot would only wander.
fn relieve(map: &ClusterMap, stats: &BTreeMap<DriveId, DriveStats>, hot: DriveId) -> Option<MapChange> {
    let CallLoad { busiest_shard: peak, busiest_pgs, .. } = stats[&hot].load;
    busiest_pgs.into_iter().filter(|(_, calls)| *calls >= peak / 10).find_map(|(pg, calls)| {
        let mapping = map.pgs.get(usize::from(pg)).filter(|mapping| mapping.primary == hot)?;
        let is_candidate = |id: &&DriveId| map.drives[*id].is_up && map.drives[*id].is_preferred_primary();
        let loads = mapping
            .acting
            .iter()
            .filter(is_candidate)
            .filter_map(|id| Some((stats.get(id)?.load.busiest_shard, *id)));
        let (load, drive) = loads.min()?;
        (10 * (load + calls) <= 9 * peak).then_some(MapChange::PreferPrimary(pg, drive))
    })
}

#[cfg(test)]
mod tests {
    use stria_placement::{Drive, RebalanceLimits, initial_mappings, plan_changes};

    use super::*;

    fn cluster() -> ClusterMap {
        let mut map = ClusterMap::default();
        for id in 1..=3 {
            let drive = Drive { is_up: true, shards: 1, ..Drive::default() };
            map = map.apply(&MapChange::RegisterDrive(DriveId(id), drive)).expect("new");
        }
        map.apply(&MapChange::SetMappings(initial_mappings(&map, 12))).expect("accepted")
    }

    /// Returns the first decision and its second, while the PGs of drive 1 have these loads.
    fn decide(map: &ClusterMap, loads: &[u64]) -> Option<(u64, MapChange)> {
        let pgs = (0..).zip(&map.pgs).filter(|(_, mapping)| mapping.primary == DriveId(1)).map(|(pg, _)| pg);
        let loads = [
            CallLoad::of_shard(pgs.zip(loads.iter().copied())),
            CallLoad::of_shard([(0, 300)].into_iter()),
            CallLoad::default(),
        ];
        let stats =
            (1..).map(DriveId).zip(loads.map(|load| DriveStats { load, ..DriveStats::default() })).collect();
        let mut detector = HotSpotDetector::default();
        (0..200).find_map(|second| {
            Some((second, detector.detect(map, &stats, MonoTime::default() + Duration::from_secs(second))?))
        })
    }

    #[test]
    fn a_primary_of_a_hot_shard_moves_to_the_idlest_replica_after_a_minute() {
        let map = cluster();
        let (second, change) = decide(&map, &[100, 4_000, 5_000]).expect("a hot spot");
        let MapChange::PreferPrimary(pg, drive) = change else { panic!("{change:?}") };
        assert_eq!((second, drive), (60, DriveId(3)));
        let limits = RebalanceLimits { primaries: 8, backfills: 8 };
        let planned = plan_changes(&map.apply(&change).expect("accepted"), limits);
        let transfers = planned.iter().map(|(pg, mapping)| (*pg, mapping.transfer_target));
        assert_eq!(Vec::from_iter(transfers), [(pg, Some(drive))]);
    }

    #[test]
    fn nothing_moves_if_that_would_not_help() {
        assert_eq!(decide(&cluster(), &[9_000, 100]), None, "a single hot PG is as hot anywhere");
        assert_eq!(decide(&cluster(), &[450, 450]), None, "the load is light");
        let paused = ClusterMap { rebalance_paused: true, ..cluster() };
        assert_eq!(decide(&paused, &[4_000, 5_000]), None);
    }
}
