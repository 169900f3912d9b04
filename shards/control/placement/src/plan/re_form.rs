//! Lets a PG continue after it has lost a majority of its replicas, and restores its copies.
//!
//! ```text
//! re-form:   the replicas that are up become the acting set of the next epoch
//! restore:   other drives become learners at once, in place of the targets that are down
//! return:    a target that is up again replaces its substitute, as in any other move
//! ```
//!
//! A [pair](crate::PairMode) never re-forms on one host. It replaces the last replica of a host
//! with another drive of that host instead.

use std::collections::BTreeSet;

use super::{choose_primary, is_full, next_epoch};
use crate::{ClusterMap, Drive, DriveId, PgMapping, Topology, quorum, target_replicas};

/// Returns the next epoch of a PG that cannot commit with its acting set, but can with another.
/// The drives in `expected` are about to be up, and count as such.
pub(super) fn re_form(
    map: &ClusterMap,
    mapping: &PgMapping,
    preference: &[DriveId],
    expected: &BTreeSet<DriveId>,
) -> Option<PgMapping> {
    let is_present = |id: &DriveId| map.is_up(*id) || expected.contains(id);
    let present = mapping.acting.iter().filter(|id| is_present(id)).count();
    // Of two replicas, the survivor continues through an ordinary failover.
    let has_lost_majority = mapping.acting.len() > 2 && present < quorum::write(mapping.acting.len());
    let absent_host = map.is_pair().then(|| absent_host_replica(mapping, is_present)).flatten();
    if !has_lost_majority && absent_host.is_none() || !map.redundancy().can_peer(mapping) {
        return None;
    }
    let (mut acting, dropped): (Vec<_>, Vec<_>) = mapping.acting.iter().partition(|id| map.is_up(**id));
    let in_sync = Vec::from_iter(acting.iter().copied().filter(|id| mapping.in_sync.contains(id)));
    let primary = choose_primary(map, &in_sync, preference).or(choose_primary(map, &acting, preference))?;
    if let Some(absent) = absent_host {
        acting.extend(successors_of_last_replica(map, mapping, absent, preference)?);
    }
    let former = BTreeSet::from_iter(mapping.former.iter().copied().chain(dropped));
    let former = former.into_iter().filter(|id| !acting.contains(id)).collect();
    Some(PgMapping { acting, former, learners: Vec::new(), ..next_epoch(map, mapping, primary) })
}

/// Returns the drives that take the place of `absent`, the last replica of its host in a pair.
/// Returns `None` if the host has no drive that is up and outside the acting set.
fn successors_of_last_replica(
    map: &ClusterMap,
    mapping: &PgMapping,
    absent: DriveId,
    preference: &[DriveId],
) -> Option<Vec<DriveId>> {
    let is_usable =
        |id: &DriveId| id.host() == absent.host() && map.is_up(*id) && !mapping.acting.contains(id);
    let usable = map.storage_drives().map(|(id, _)| id).filter(is_usable);
    let (returned, new): (Vec<_>, Vec<_>) = usable.partition(|id| mapping.last_acting.contains(id));
    // The order depends on the absent replica's place, so that its PGs spread over the drives.
    let place = preference.iter().map(|id| usize::from(id.0)).sum::<usize>();
    match place.checked_rem(new.len()) {
        Some(nth) => Some(vec![new[nth]]),
        // A former member is in sync only once the primary has confirmed it.
        None => Some(vec![absent, *returned.first()?]),
    }
}

/// Returns a replica for which commits wait, if its host has none that is present.
fn absent_host_replica(mapping: &PgMapping, is_present: impl Fn(&DriveId) -> bool) -> Option<DriveId> {
    let awaited = || mapping.acting.iter().filter(|id| mapping.in_sync.contains(id));
    awaited().find(|id| !awaited().any(|other| other.host() == id.host() && is_present(other))).copied()
}

/// Returns [`PgMapping::former`], or nothing if the PG is on its `targets` although all of its
/// former replicas are up. None of them will then return.
pub(super) fn remaining_former(map: &ClusterMap, mapping: &PgMapping, targets: &[DriveId]) -> Vec<DriveId> {
    let is_placed = || targets.iter().all(|id| mapping.acting.contains(id) && map.is_up(*id));
    let has_moved_on = mapping.former.iter().all(|id| map.is_up(*id)) && is_placed();
    if has_moved_on { Vec::new() } else { mapping.former.clone() }
}

/// Adds substitutes to the `learners` of a PG that lacks replicas, until it will have all.
pub(super) fn add_substitutes(
    map: &ClusterMap,
    topology: &Topology,
    pg: u16,
    mapping: &PgMapping,
    learners: &mut Vec<DriveId>,
) {
    if !map.redundancy().lacks_replicas(mapping) {
        return;
    }
    let mut keep = mapping.acting.clone();
    keep.extend(learners.iter().filter(|id| !mapping.acting.contains(id)));
    let is_usable = |id, drive: &Drive| drive.is_up && drive.is_target() && !is_full(map, mapping, &id);
    let chosen = topology.choose(map, &pg.to_le_bytes(), target_replicas(map), &keep, &is_usable);
    learners.extend(chosen.into_iter().filter(|id| !keep.contains(id)));
}

#[cfg(test)]
mod tests {
    use stria_base::PgId;

    use super::*;
    use crate::{
        DRIVE_ID_STRIDE, Location, MapChange, PgReport, PlanningHints, PolicyChange, RebalanceLimits,
        apply_report, initial_mappings, plan_changes, plan_changes_with_hints,
    };

    fn apply(map: &ClusterMap, change: MapChange) -> ClusterMap {
        map.apply(&change).expect("accepted")
    }

    fn cluster(hosts: u16, drives: u16) -> ClusterMap {
        let ids = (1..=hosts).flat_map(|host| (0..drives).map(move |slot| host + slot * DRIVE_ID_STRIDE));
        let register = |id: DriveId| {
            let location = Location { host: id.host().to_string(), ..Location::default() };
            MapChange::RegisterDrive(id, Drive { location, is_up: true, shards: 1, ..Drive::default() })
        };
        let map = ids.map(DriveId).fold(ClusterMap::default(), |map, id| apply(&map, register(id)));
        apply(&map, MapChange::SetMappings(initial_mappings(&map, 64)))
    }

    fn set_up(map: &ClusterMap, ids: &[DriveId], is_up: bool) -> ClusterMap {
        let verdict = |id: &DriveId| crate::DriveLiveness { drive: *id, incarnation: 0, is_up };
        apply(map, MapChange::SetLivenessOfDrives(ids.iter().map(verdict).collect()))
    }

    fn plan(map: &ClusterMap, limits: RebalanceLimits) -> ClusterMap {
        apply(map, MapChange::SetMappings(plan_changes(map, limits)))
    }

    /// Plans until nothing changes, while every epoch activates and every learner catches up.
    fn settle(map: &ClusterMap, limits: RebalanceLimits) -> ClusterMap {
        let mut map = map.clone();
        for _ in 0..100 {
            let before = map.clone();
            map = plan(&map, limits);
            for pg in 0..map.pgs.len() {
                let PgMapping { epoch, learners, transfer_target, .. } = PgMapping::clone(&map.pgs[pg]);
                let caught_up = PgReport::CaughtUp(learners.into_iter().chain(transfer_target).collect());
                for report in [PgReport::Activated, caught_up] {
                    let next = apply_report(&map, (PgId(pg as u16), epoch, report));
                    map = apply(&map, MapChange::SetMappings(Vec::from_iter(next)));
                }
            }
            if map == before {
                return map;
            }
        }
        panic!("the plan does not converge");
    }

    #[test]
    fn a_pg_re_forms_restores_its_copies_at_once_and_returns_to_its_targets() {
        for (drives, lost) in [(6, 2), (12, 4)] {
            let intact = cluster(1, drives);
            let dead = intact.pgs[0].acting[..lost].to_vec();
            let map = plan(&set_up(&intact, &dead, false), RebalanceLimits::NONE);
            assert_eq!(map.pgs[0].acting, intact.pgs[0].acting[lost..]);
            assert!(map.pgs.iter().all(|mapping| mapping.is_available(&map)));

            let map = settle(&map, RebalanceLimits::NONE);
            for mapping in map.pgs.iter().filter(|mapping| mapping.is_re_formed()) {
                assert_eq!(map.count_up_drives(&mapping.last_acting), map.replicas(), "{mapping:?}");
            }
            assert!(map.pgs[0].is_re_formed(), "no former replica has returned");

            let map = settle(&set_up(&map, &dead, true), RebalanceLimits { primaries: 64, backfills: 16 });
            for (mapping, first) in map.pgs.iter().zip(&intact.pgs) {
                assert_eq!((&mapping.acting, &mapping.former), (&first.acting, &Vec::new()));
            }
        }
    }

    #[test]
    fn a_pg_is_restored_although_its_former_drives_return_as_targets_of_others() {
        let intact = cluster(1, 6);
        let dead = intact.pgs[0].acting[..2].to_vec();
        let mut map = settle(&set_up(&intact, &dead, false), RebalanceLimits::NONE);
        for slot in 6..24 {
            let drive = Drive {
                location: map.drives[&dead[0]].location.clone(),
                is_up: true,
                shards: 1,
                ..Drive::default()
            };
            map = apply(&map, MapChange::RegisterDrive(DriveId(1 + slot * DRIVE_ID_STRIDE), drive));
        }
        let map = settle(&set_up(&map, &dead, true), RebalanceLimits { primaries: 64, backfills: 16 });
        assert!(map.pgs.iter().all(|mapping| !mapping.is_re_formed()));
    }

    #[test]
    fn only_a_replica_that_was_in_sync_at_the_loss_of_the_majority_suffices() {
        let map = cluster(1, 6);
        let [first, second, last] = map.pgs[0].acting[..] else { panic!("three replicas") };
        let all_down = set_up(&set_up(&map, &[first], false), &[second, last], false);
        let is_available_with = |id| {
            let map = plan(&set_up(&all_down, &[id], true), RebalanceLimits::NONE);
            map.pgs[0].is_available(&map)
        };
        assert_eq!([first, second, last].map(is_available_with), [false, true, true]);
    }

    #[test]
    fn a_pg_waits_for_replicas_that_are_starting() {
        let map = cluster(1, 6);
        let starting = map.pgs[0].acting[1..].to_vec();
        let hints = PlanningHints { expected: starting.iter().copied().collect(), ..Default::default() };
        let changes = plan_changes_with_hints(&set_up(&map, &starting, false), RebalanceLimits::NONE, &hints);
        assert!(changes.iter().all(|(_, mapping)| mapping.acting.len() == 3));
    }

    #[test]
    fn a_single_copy_takes_new_data_only_on_one_host_or_by_the_operators_choice() {
        let refuses = |host_count, drives, min_copies| {
            let map = cluster(host_count, drives);
            let map = apply(&map, MapChange::SetPolicy(PolicyChange::MinCopies(min_copies)));
            assert!(!map.redundancy().is_below_min_copies(&map.pgs[0]));
            let map = plan(&set_up(&map, &map.pgs[0].acting[1..], false), RebalanceLimits::NONE);
            map.redundancy().is_below_min_copies(&map.pgs[0])
        };
        assert_eq!([refuses(1, 6, None), refuses(1, 6, Some(2))], [false, true]);
        assert_eq!([refuses(6, 1, None), refuses(6, 1, Some(1))], [true, false]);
    }
}
