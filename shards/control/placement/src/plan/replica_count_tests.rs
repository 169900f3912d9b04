//! Tests of changes of the replica count, and of the limits and forecasts of rebalancing.

use std::collections::BTreeSet;

use super::*;
use crate::{FailureDomains, Forecast, MapChange, PolicyChange, topology::tests::hosts};

const LIMITS: RebalanceLimits = RebalanceLimits { primaries: 8, backfills: 4 };

fn placed(host_count: usize, drives: usize, replicas: u8) -> ClusterMap {
    let map = with_replicas(&hosts(host_count, drives), replicas);
    map.apply(&MapChange::SetMappings(initial_mappings(&map, 128))).expect("accepted")
}

fn with_replicas(map: &ClusterMap, count: u8) -> ClusterMap {
    map.apply(&MapChange::SetPolicy(PolicyChange::Replicas(Some(count)))).expect("possible")
}

/// Rebalances until nothing is left to do, with replicas that catch up at once.
fn settle(mut map: ClusterMap) -> ClusterMap {
    for _ in 0..1_000 {
        let before = map.clone();
        let planned = plan_changes(&map, LIMITS);
        map = map.apply(&MapChange::SetMappings(planned)).expect("accepted");
        for report in [PgReport::CaughtUp(map.drives.keys().copied().collect()), PgReport::Activated] {
            let pgs = (0..).map(PgId).zip(&map.pgs);
            let mappings =
                pgs.filter_map(|(pg, mapping)| apply_report(&map, (pg, mapping.epoch, report.clone())));
            map = map.apply(&MapChange::SetMappings(mappings.collect())).expect("accepted");
        }
        if map == before {
            return map;
        }
    }
    panic!("rebalancing does not end");
}

#[test]
fn every_change_of_the_replica_count_ends_as_forecast() {
    for (from, to) in [1, 2, 3, 5].into_iter().flat_map(|from| [1, 2, 3, 5].map(|to| (from, to))) {
        let map = with_replicas(&placed(3, 2, from), to);
        let (forecast, domains) = (Forecast::of(&map), FailureDomains::of(&map));
        assert_eq!(forecast.backfills.values().sum::<usize>(), 128 * usize::from(to.saturating_sub(from)));
        for (mapping, expected) in settle(map).pgs.iter().zip(&forecast.map.pgs) {
            assert_eq!(
                (&mapping.acting, mapping.primary),
                (&expected.acting, expected.primary),
                "{from} to {to}"
            );
            let hosts: BTreeSet<usize> = mapping.acting.iter().map(|id| domains.domain(*id)).collect();
            assert_eq!((mapping.acting.len(), hosts.len()), (to.into(), to.min(3).into()));
        }
    }
}

#[test]
fn backfills_are_limited_for_each_receiving_drive() {
    let map = with_replicas(&placed(6, 1, 2), 3);
    let planned = plan_changes(&map, LIMITS);
    for id in map.drives.keys() {
        assert_eq!(planned.iter().filter(|(_, mapping)| mapping.learners.contains(id)).count(), 4);
    }
}

#[test]
fn nothing_moves_or_shrinks_to_one_replica_while_rebalancing_is_paused() {
    let leaving =
        placed(3, 1, 1).apply(&MapChange::SetState(DriveId(1), DriveState::Leaving)).expect("accepted");
    for map in [leaving, with_replicas(&placed(3, 1, 3), 1)] {
        assert_eq!(plan_changes(&map, RebalanceLimits::NONE), []);
    }
}

#[test]
fn a_mirror_continues_on_one_drive_only_once_the_other_is_given_up() {
    let drive = |id| (DriveId(id), Drive { is_up: true, ..Drive::default() });
    let map = ClusterMap { drives: [1, 257].map(drive).into(), ..ClusterMap::default() };
    let map = map.apply(&crate::MapChange::SetMappings(initial_mappings(&map, 2))).expect("accepted");
    let acting_sizes = |map: &ClusterMap| {
        let changes = plan_changes(map, RebalanceLimits::NONE);
        let map = map.apply(&crate::MapChange::SetMappings(changes)).expect("accepted");
        Vec::from_iter(map.pgs.iter().map(|mapping| mapping.acting.len()))
    };
    let down = crate::MapChange::SetLiveness { drive: DriveId(1), incarnation: 0, is_up: false };
    assert_eq!(acting_sizes(&map.apply(&down).expect("accepted")), [2, 2]);
    assert_eq!(acting_sizes(&map.without_lost_drives(&[DriveId(1)]).expect("it exists")), [1, 1]);
}
