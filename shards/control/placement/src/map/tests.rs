//! Tests of cluster map changes.

use super::*;

fn drive(store: &str, incarnation: u64) -> Drive {
    let (address, store) = ("127.0.0.1:7001".into(), store.into());
    Drive { address, shards: 2, store, incarnation, is_up: true, ..Drive::default() }
}

#[test]
fn a_drive_id_belongs_to_one_store_and_to_its_newest_start() {
    let id = DriveId(2);
    let map = ClusterMap::default().apply(&MapChange::RegisterDrive(id, drive("a", 5))).expect("new");
    assert_eq!(map.apply(&MapChange::RegisterDrive(id, drive("b", 6))), Err(MapError::DifferentStore));
    assert_eq!(map.apply(&MapChange::RegisterDrive(id, drive("a", 4))), Err(MapError::StaleIncarnation));
    let down = MapChange::SetLiveness { drive: id, incarnation: 5, is_up: false };
    assert!(!map.apply(&down).expect("known").drives[&id].is_up);
    let moved = Drive { address: "127.0.0.2:7001".into(), ..drive("a", 6) };
    let map = map.apply(&MapChange::RegisterDrive(id, moved)).expect("restarted");
    assert_eq!(map.drives[&id].address, "127.0.0.2:7001");
    assert_eq!(
        map.apply(&down),
        Err(MapError::NoSuchDrive),
        "the observation was of the previous incarnation"
    );
}

#[test]
fn restart_clears_the_slow_flag() {
    let slow = |incarnation| MapChange::SetSlow { drive: DriveId(2), incarnation, is_slow: true };
    let map = ClusterMap::default().apply(&MapChange::RegisterDrive(DriveId(2), drive("a", 5))).expect("new");
    assert_eq!(
        map.apply(&slow(4)),
        Err(MapError::NoSuchDrive),
        "the observation was of the previous incarnation"
    );
    let map = map.apply(&slow(5)).expect("known");
    assert!(map.drives[&DriveId(2)].is_slow);
    let map = map.apply(&MapChange::RegisterDrive(DriveId(2), drive("a", 6))).expect("restarted");
    assert!(!map.drives[&DriveId(2)].is_slow);
}

#[test]
fn an_old_copy_of_a_drive_is_refused_however_often_it_starts() {
    let id = DriveId(2);
    let start = |incarnation, boot_ids: &[u64]| {
        MapChange::RegisterDrive(id, Drive { boot_ids: boot_ids.to_vec(), ..drive("a", incarnation) })
    };
    let map = ClusterMap::default().apply(&start(1, &[10])).expect("new");
    let map = map.apply(&start(4, &[10, 11, 12])).expect("two starts did not reach the cluster");
    assert_eq!(
        map.apply(&start(9, &[10, 20, 21])),
        Err(MapError::StaleIncarnation),
        "it was copied before start 4"
    );
    map.apply(&start(4, &[10, 11, 12])).expect("repeated");
    map.apply(&start(5, &[12, 13])).expect("the next start");
}

#[test]
fn witness_keeps_its_state_and_out_drive_returns_as_active() {
    let witness = Drive { state: DriveState::Witness, ..drive("a", 1) };
    let map = ClusterMap::default().apply(&MapChange::RegisterDrive(DriveId(3), witness)).expect("new");
    for state in [DriveState::Drained, DriveState::Active] {
        assert_eq!(map.apply(&MapChange::SetState(DriveId(3), state)), Err(MapError::Witness));
    }
    let map = map.apply(&MapChange::RegisterDrive(DriveId(1), drive("b", 1))).expect("new");
    let set_state = MapChange::SetState(DriveId(1), DriveState::Out);
    assert_eq!(map.apply(&set_state), Err(MapError::Outdated), "it is up");
    let set_up = |is_up| MapChange::SetLiveness { drive: DriveId(1), incarnation: 1, is_up };
    let absent = map.apply(&set_up(false)).and_then(|map| map.apply(&set_state)).expect("known");
    for back in [set_up(true), MapChange::RegisterDrive(DriveId(1), drive("b", 2))] {
        assert_eq!(absent.apply(&back).expect("known").drives[&DriveId(1)].state, DriveState::Active);
    }
}

#[test]
fn each_epoch_follows_the_last_one() {
    let acting = vec![DriveId(1), DriveId(2)];
    let mapping = |epoch, last_acting: &[u16]| PgMapping {
        epoch,
        primary: DriveId(1),
        acting: acting.clone(),
        last_acting: last_acting.iter().copied().map(DriveId).collect(),
        ..PgMapping::default()
    };
    let set_mapping = |map: &ClusterMap, mapping| {
        map.apply(&MapChange::SetMappings(vec![(3, mapping)])).expect("never refused")
    };
    let map = set_mapping(&ClusterMap::default(), mapping(1, &[1]));
    assert_eq!((map.pgs.len(), map.mapping(PgId(2))), (4, None));
    assert_eq!(set_mapping(&map, mapping(3, &[1])), map, "epoch 2 is missing");
    assert_eq!(set_mapping(&map, mapping(1, &[2])), map, "not what the members are");
    let serves = set_mapping(&map, mapping(1, &[1, 2]));
    assert_eq!(serves.mapping(PgId(3)).expect("set").last_acting, acting);
    let late = set_mapping(&serves, mapping(2, &[1]));
    assert_eq!(late.mapping(PgId(3)).expect("set").epoch, 2);
    assert_eq!(
        late.mapping(PgId(3)).expect("set").last_acting,
        acting,
        "the proposer had missed the activation"
    );
    assert_eq!(
        set_mapping(&set_mapping(&map, mapping(2, &[1])), mapping(1, &[1, 2]))
            .mapping(PgId(3))
            .expect("set")
            .epoch,
        2
    );
    let learns =
        PgMapping { learners: vec![DriveId(3)], transfer_target: Some(DriveId(2)), ..mapping(1, &[1]) };
    let expected = PgMapping { in_sync: acting.to_vec(), ..learns.clone() };
    assert_eq!(set_mapping(&map, learns).mapping(PgId(3)), Some(&Arc::new(expected)));
}

#[test]
fn a_drive_leaves_when_it_stores_nothing_and_does_not_return() {
    let map = ClusterMap::default().apply(&MapChange::RegisterDrive(DriveId(2), drive("a", 1))).expect("new");
    let mapping = PgMapping { epoch: 1, last_acting: vec![DriveId(2)], ..PgMapping::default() };
    let stores = map.apply(&MapChange::SetMappings(vec![(0, mapping)])).expect("never refused");
    let set_state = |state| MapChange::SetState(DriveId(2), state);
    assert_eq!(stores.apply(&set_state(DriveState::Removed)), Err(MapError::HasPgs));
    let leaving = map.apply(&set_state(DriveState::Leaving)).expect("known");
    let leaving = leaving.apply(&MapChange::RegisterDrive(DriveId(2), drive("a", 2))).expect("restarted");
    assert_eq!(leaving.drives[&DriveId(2)].state, DriveState::Leaving, "a start changes nothing about that");
    let removed = leaving.apply(&set_state(DriveState::Removed)).expect("it stores nothing");
    assert_eq!(removed.apply(&MapChange::RegisterDrive(DriveId(2), drive("a", 3))), Err(MapError::Removed));
    assert_eq!(removed.drives[&DriveId(2)].check_restart(&drive("empty", 1)), Err(MapError::Removed));
    assert_eq!(removed.apply(&set_state(DriveState::Active)), Err(MapError::Removed));
}

#[test]
fn a_witness_stays_until_there_is_another_drive() {
    let register = |map: &ClusterMap, id: u16, state| {
        map.apply(&MapChange::RegisterDrive(DriveId(id), Drive { state, ..drive(&id.to_string(), 1) }))
            .expect("new")
    };
    let two = register(&register(&ClusterMap::default(), 1, DriveState::Active), 2, DriveState::Active);
    let three = register(&two, 3, DriveState::Witness);
    let leave = MapChange::SetState(DriveId(3), DriveState::Leaving);
    assert_eq!(three.apply(&leave), Err(MapError::WitnessNeeded));
    let left = register(&three, 4, DriveState::Witness).apply(&leave).expect("another one is there");
    assert!(left.apply(&MapChange::SetState(DriveId(3), DriveState::Removed)).is_ok());
}

#[test]
fn admin_command_is_not_replayed() {
    let map = ClusterMap::default().apply(&MapChange::RegisterDrive(DriveId(2), drive("a", 1))).expect("new");
    let order =
        MapChange::Admin("signature".into(), Box::new(MapChange::SetState(DriveId(2), DriveState::Drained)));
    let drained = map.apply(&order).expect("known");
    assert_eq!(drained.drives[&DriveId(2)].state, DriveState::Drained);
    assert_eq!(drained.apply(&order), Err(MapError::Replayed));
}

#[test]
fn delegated_commands_do_not_evict_the_signatures_of_root() {
    let signed = |signature: String| MapChange::Admin(signature, Box::new(MapChange::PauseRebalance(true)));
    let delegated = |nth: usize| signed(format!("{DELEGATED_PREFIX}{nth}"));
    let mut map = ClusterMap::default().apply(&signed("root".into())).expect("new");
    for nth in 0..=REPLAY_CACHE_ENTRIES_MAX {
        map = map.apply(&delegated(nth)).expect("new");
    }
    assert_eq!(map.admin_signatures.len(), REPLAY_CACHE_ENTRIES_MAX + 1);
    assert_eq!(map.apply(&signed("root".into())), Err(MapError::Replayed));
    assert_eq!(map.apply(&delegated(1)), Err(MapError::Replayed));
    assert_eq!(map.apply(&signed("1".into())), Err(MapError::Replayed));
}

#[test]
fn changes_survive_a_round_trip() {
    let mapping =
        PgMapping { epoch: 7, incarnation: u64::MAX, acting: vec![DriveId(1)], ..PgMapping::default() };
    let set_up = MapChange::SetLiveness { drive: DriveId(3), incarnation: 9, is_up: true };
    let register = MapChange::RegisterDrive(DriveId(1), drive("a", 1));
    let slow = MapChange::SetSlow { drive: DriveId(3), incarnation: 9, is_slow: true };
    let end = MapChange::Shutdown { drive: DriveId(3), incarnation: 9 };
    for change in [
        register,
        set_up,
        slow,
        end,
        MapChange::PauseRebalance(true),
        MapChange::SetMappings(vec![(9, mapping)]),
    ] {
        let text = serde_json::to_string(&change).expect("encodes");
        assert_eq!(serde_json::from_str::<MapChange>(&text).expect("decodes"), change);
    }
}

#[test]
fn a_liveness_change_of_several_drives_skips_those_that_have_restarted_or_stopped() {
    let down = Drive { is_up: false, ..drive("a", 5) };
    let drives = [
        Drive { incarnation: 6, ..down.clone() },
        Drive { has_stopped: true, ..down.clone() },
        Drive { state: DriveState::Out, ..down.clone() },
        down,
    ];
    let map = ClusterMap { drives: (1..).map(DriveId).zip(drives).collect(), ..ClusterMap::default() };
    let up = (1..=5).map(|id| DriveLiveness { drive: DriveId(id), incarnation: 5, is_up: true });
    let map = map.apply(&MapChange::SetLivenessOfDrives(up.collect())).expect("never rejected");
    assert_eq!(Vec::from_iter(map.drives.values().map(|drive| drive.is_up)), [false, false, true, true]);
    assert_eq!(map.drives[&DriveId(3)].state, DriveState::Active);
}
