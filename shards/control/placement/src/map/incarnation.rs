//! The start and the end of a drive's incarnation.
//!
//! A new primary normally waits until its predecessor's leases have expired. The host of a stopped
//! drive can spare it that wait, but only for the PGs in which the drive was *active*. A primary
//! that was still peering may itself have a predecessor with a valid lease.

use std::sync::Arc;

use stria_base::PgId;

use super::{ClusterMap, Drive, DriveId, DriveLiveness, DriveState, MapError};
use crate::{PolicyError, balance::inherit_exceptions, plan::fail_over};

/// Writes the entry of a drive, alone or as part of a batch.
pub(super) fn register_drive(map: &mut ClusterMap, id: DriveId, drive: &Drive) -> Result<(), MapError> {
    let known = map.drives.get(&id);
    known.map_or(Ok(()), |known| known.check_restart(drive))?;
    if known.is_some_and(|known| known.has_stopped && known.incarnation == drive.incarnation) {
        return Err(MapError::Outdated);
    }
    if known.is_none() && map.is_pair() && !map.hosts().contains(&id.host()) {
        return Err(PolicyError::IsPair.into());
    }
    let state = match known.map(|known| known.state) {
        Some(DriveState::Out) => DriveState::Active,
        Some(state) => state,
        None => drive.state,
    };
    // A drive that is in sync stays so, because writes have waited for it across its restart.
    if map.sync.rejoin(id).is_some() && known.is_some_and(|known| known.incarnation != drive.incarnation) {
        map.sync.mark_out_of_sync(id);
    }
    let Drive { placement_id, space, position, .. } = map.drives.remove(&id).unwrap_or_default();
    let entry = Drive { state, placement_id, space, position, has_stopped: false, ..drive.clone() };
    map.drives.insert(id, entry);
    Ok(())
}

/// Applies [`MapChange::RegisterDrives`](super::MapChange::RegisterDrives).
pub(super) fn register_drives(map: &mut ClusterMap, drives: &[(DriveId, Drive)]) -> Result<(), MapError> {
    for (index, (id, drive)) in drives.iter().enumerate() {
        if map.drives.get(id).is_some_and(|known| known.is_same_start(drive)) {
            continue;
        }
        // A rejection leaves the map unchanged.
        let outcome = match map.is_join_deferred(*id) {
            true => Err(MapError::HoldExists),
            false => register_drive(map, *id, drive),
        };
        if index == 0 {
            outcome?;
        }
    }
    Ok(())
}

/// Applies [`MapChange::Replace`](super::MapChange::Replace).
pub(super) fn replace_drive(map: &mut ClusterMap, old: DriveId, new: DriveId) -> Result<(), MapError> {
    let placement_id = map.drives.get(&old).ok_or(MapError::NoSuchDrive)?.placement_id.unwrap_or(old);
    map.drives.get_mut(&new).ok_or(MapError::NoSuchDrive)?.placement_id = Some(placement_id);
    inherit_exceptions(map, old, new);
    map.set_state(old, DriveState::Leaving)
}

/// Returns the drive, unless it has restarted since `incarnation`.
pub(super) fn drive_with_incarnation(
    map: &mut ClusterMap,
    drive: DriveId,
    incarnation: u64,
) -> Result<&mut Drive, MapError> {
    let known = map.drives.get_mut(&drive).filter(|known| known.incarnation == incarnation);
    known.ok_or(MapError::NoSuchDrive)
}

/// Returns the drive, unless `incarnation` has stopped or has been superseded.
pub(super) fn running_drive(
    map: &mut ClusterMap,
    drive: DriveId,
    incarnation: u64,
) -> Result<&mut Drive, MapError> {
    let known = drive_with_incarnation(map, drive, incarnation)?;
    if known.has_stopped { Err(MapError::Outdated) } else { Ok(known) }
}

/// Marks a running drive up or down. A drive that was out becomes active when it is up again.
pub(super) fn set_liveness(map: &mut ClusterMap, liveness: DriveLiveness) -> Result<(), MapError> {
    let drive = running_drive(map, liveness.drive, liveness.incarnation)?;
    (drive.is_up, drive.is_stopping) = (liveness.is_up, false);
    if !liveness.is_up {
        map.sync.mark_out_of_sync(liveness.drive);
    } else if drive.state == DriveState::Out {
        drive.state = DriveState::Active;
    }
    Ok(())
}

/// Applies [`MapChange::Stopped`](super::MapChange::Stopped). It is idempotent.
pub(super) fn stop_drive(
    map: &mut ClusterMap,
    id: DriveId,
    incarnation: u64,
    active: &[(PgId, u32)],
) -> Result<(), MapError> {
    let drive = drive_with_incarnation(map, id, incarnation)?;
    (drive.is_up, drive.is_stopping, drive.has_stopped) = (false, false, true);
    map.sync.mark_out_of_sync(id);
    for &(pg, epoch) in active {
        let Some(mapping) = map.pgs.get_mut(usize::from(pg.0)) else { continue };
        let is_current = (mapping.epoch, mapping.primary, mapping.incarnation) == (epoch, id, incarnation);
        // The supervisor may have noticed the failure first. Its new primary then stops waiting.
        let is_previous = mapping.epoch.checked_sub(1) == Some(epoch);
        if is_current || is_previous {
            let mapping = Arc::make_mut(mapping);
            mapping.stopped_epoch = mapping.stopped_epoch.max(epoch);
        }
    }
    for pg in 0..map.pgs.len() {
        let mapping = &map.pgs[pg];
        // Every Raft replica must compute the same successor, and the ranking of a target set
        // uses floating point. The acting set was created in the order of that ranking.
        if mapping.acting.contains(&id)
            && let Some(next) = fail_over(map, mapping, &mapping.acting)
            && map.pair().admits_acting_set(mapping, &next.acting)
        {
            map.pgs[pg] = Arc::new(next);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        MapChange, PgMapping, PgReport, RebalanceLimits, apply_report, initial_mappings, plan_changes,
        topology::tests::hosts,
    };

    const DRIVE: DriveId = DriveId(2);

    fn cluster(drives: usize) -> ClusterMap {
        let map = hosts(1, drives);
        map.apply(&MapChange::SetMappings(initial_mappings(&map, 64))).expect("accepted")
    }

    fn primaries(map: &ClusterMap) -> Vec<(PgId, u32)> {
        let pgs = (0..).map(PgId).zip(&map.pgs).filter(|(_, mapping)| mapping.primary == DRIVE);
        pgs.map(|(pg, mapping)| (pg, mapping.epoch)).collect()
    }

    fn stop(map: &ClusterMap, active: &[(PgId, u32)]) -> ClusterMap {
        let change = MapChange::Stopped { drive: DRIVE, incarnation: 0, active: active.to_vec() };
        map.apply(&change).expect("accepted")
    }

    fn set_liveness(is_up: bool) -> MapChange {
        MapChange::SetLiveness { drive: DRIVE, incarnation: 0, is_up }
    }

    fn plan(map: &ClusterMap) -> MapChange {
        MapChange::SetMappings(plan_changes(map, RebalanceLimits::NONE))
    }

    fn epochs(map: &ClusterMap, pg: PgId) -> (u32, u32) {
        let mapping = map.mapping(pg).expect("placed");
        (mapping.stopped_epoch, mapping.epoch)
    }

    fn restarted(map: &ClusterMap, id: DriveId) -> (DriveId, Drive) {
        (id, Drive { incarnation: 1, is_up: false, ..map.drives[&id].clone() })
    }

    #[test]
    fn a_repeated_batch_of_registrations_marks_no_drive_down() {
        let map = cluster(6);
        let batch = MapChange::RegisterDrives(map.drives.keys().map(|id| restarted(&map, *id)).collect());
        let map = map.apply(&batch).expect("accepted");
        assert!(map.drives.values().all(|drive| drive.incarnation == 1 && !drive.is_up));
        let up = MapChange::SetLiveness { drive: DRIVE, incarnation: 1, is_up: true };
        let map = map.apply(&up).expect("accepted");
        assert_eq!(map.apply(&batch).expect("accepted"), map);
    }

    #[test]
    fn only_a_single_registration_changes_the_address_of_a_recorded_start() {
        let map = cluster(3);
        let moved = Drive { address: "10.9.9.9:7000".into(), ..map.drives[&DRIVE].clone() };
        let address =
            |change: MapChange| map.apply(&change).expect("accepted").drives[&DRIVE].address.clone();
        assert_eq!(address(MapChange::RegisterDrive(DRIVE, moved.clone())), moved.address);
        assert_ne!(address(MapChange::RegisterDrives(vec![(DRIVE, moved.clone())])), moved.address);
    }

    #[test]
    fn only_the_rejection_of_its_proposer_rejects_a_batch_of_registrations() {
        let map = cluster(6);
        let foreign = (DRIVE, Drive { store: "other".into(), ..restarted(&map, DRIVE).1 });
        let mut entries = vec![restarted(&map, DriveId(1)), foreign, restarted(&map, DriveId(3))];
        let next = map.apply(&MapChange::RegisterDrives(entries.clone())).expect("accepted");
        assert_eq!([1, 2, 3].map(|id| next.drives[&DriveId(id)].incarnation), [1, 0, 1]);
        entries.swap(0, 1);
        assert_eq!(map.apply(&MapChange::RegisterDrives(entries)), Err(MapError::DifferentStore));
    }

    #[test]
    fn a_stop_fails_over_like_the_planner() {
        for drives in [2, 3, 6, 12] {
            let map = cluster(drives);
            let (stopped, down) = (stop(&map, &[]), map.apply(&set_liveness(false)).expect("accepted"));
            assert_eq!(primaries(&stopped), []);
            assert_eq!(stopped.pgs, down.apply(&plan(&down)).expect("accepted").pgs, "{drives} drives");
            assert_eq!(stop(&stopped, &[]), stopped, "the change may be repeated");
        }
    }

    #[test]
    fn a_replacement_gets_exactly_the_pgs_of_its_predecessor() {
        let original = cluster(7);
        let (mut map, mut old) = (original.clone(), DRIVE);
        for new in [DriveId(98), DriveId(99)] {
            let register = MapChange::RegisterDrive(new, original.drives[&DRIVE].clone());
            for change in [register.clone(), MapChange::Replace { old, new }, register] {
                map = map.apply(&change).expect("accepted");
            }
            let forecast = crate::Forecast::of(&map);
            let stored = original.pgs.iter().filter(|mapping| mapping.acting.contains(&DRIVE)).count();
            assert_eq!(forecast.backfills, [(new, stored)].into());
            (map, old) = (forecast.map, new);
        }
    }

    #[test]
    fn only_epochs_in_which_the_drive_was_active_are_recorded() {
        let map = cluster(3);
        let [(active, _), (peering, _), (future, _), ..] = primaries(&map)[..] else { panic!("too few PGs") };
        let foreign = (0..).map(PgId).find(|pg| !primaries(&map).contains(&(*pg, 1))).expect("there is one");
        let map = stop(&map, &[(active, 1), (future, 2), (foreign, 1), (PgId(999), 1)]);
        let found = [active, peering, future, foreign].map(|pg| epochs(&map, pg));
        assert_eq!(found, [(1, 2), (0, 2), (0, 2), (0, 1)]);
        let next = apply_report(&map, (active, 2, PgReport::SteppedDown(None))).expect("a new epoch");
        let map = map.apply(&MapChange::SetMappings(vec![next])).expect("accepted");
        assert_eq!(epochs(&map, active), (1, 3), "epoch 3 must wait for the leases of epoch 2");
    }

    #[test]
    fn a_stop_is_recorded_after_the_supervisor_has_failed_over() {
        let map = cluster(3);
        let active = primaries(&map);
        let (pg, _) = active[0];
        let down = map.apply(&set_liveness(false)).expect("accepted");
        let failed_over = down.apply(&plan(&down)).expect("accepted");
        let stopped = stop(&failed_over, &active);
        assert_eq!(epochs(&stopped, pg), (1, 2));

        let stale = PgMapping { is_blocked: true, ..PgMapping::clone(&failed_over.pgs[usize::from(pg.0)]) };
        let map = stopped.apply(&MapChange::SetMappings(vec![(pg.0, stale)])).expect("accepted");
        assert!(map.pgs[usize::from(pg.0)].is_blocked);
        assert_eq!(epochs(&map, pg), (1, 2), "a proposal from an older map keeps the stop");
    }

    #[test]
    fn a_stopped_incarnation_never_participates_again() {
        let running = cluster(3);
        let map = stop(&running, &[]);
        assert!(!map.is_participating(DRIVE));
        for late in [
            set_liveness(true),
            MapChange::Shutdown { drive: DRIVE, incarnation: 0 },
            MapChange::RegisterDrive(DRIVE, running.drives[&DRIVE].clone()),
        ] {
            assert_eq!(map.apply(&late), Err(MapError::Outdated), "{late:?}");
        }
        let restart = MapChange::RegisterDrive(DRIVE, Drive { incarnation: 1, ..map.drives[&DRIVE].clone() });
        let up = MapChange::SetLiveness { drive: DRIVE, incarnation: 1, is_up: true };
        let map = map.apply(&restart).and_then(|map| map.apply(&up)).expect("a new incarnation");
        assert!(map.is_participating(DRIVE));
        let late = MapChange::Stopped { drive: DRIVE, incarnation: 0, active: Vec::new() };
        assert_eq!(map.apply(&late), Err(MapError::NoSuchDrive));
    }
}
