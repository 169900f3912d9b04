//! Tests of balancing by size.

use std::collections::BTreeSet;

use stria_base::hash::hash64;

use super::*;
use crate::{
    DriveState, Forecast, MapChange, PolicyChange, initial_mappings,
    topology::tests::{hosts, many_hosts},
};

type PgBytes = BTreeMap<u16, u64>;

/// Returns a bucket whose PGs differ by up to 2%, depending on `seed`.
fn bucket(pgs: u16, seed: u64) -> PgBytes {
    (0..pgs).map(|pg| (pg, (1_000 + hash64(seed, &pg.to_le_bytes()) % 20) * MIB)).collect()
}

fn apply(map: &ClusterMap, change: MapChange) -> ClusterMap {
    map.apply(&change).expect("accepted")
}

fn placed(map: &ClusterMap, replicas: Option<u8>) -> ClusterMap {
    let map = apply(map, MapChange::SetPolicy(PolicyChange::Replicas(replicas)));
    apply(&map, MapChange::SetMappings(initial_mappings(&map, 256)))
}

/// Plans until nothing changes, and moves all PGs to their targets.
fn balanced(map: &ClusterMap, pg_bytes: &PgBytes) -> ClusterMap {
    let mut map = map.clone();
    for _ in 0..5 {
        let changes = plan_exceptions(&map, pg_bytes);
        if changes.is_empty() {
            return Forecast::of(&map).map;
        }
        map = apply(&map, MapChange::SetExceptions(changes));
    }
    panic!("planning does not stop");
}

/// Returns the highest ratio of a drive's bytes to its share by weight.
fn imbalance(map: &ClusterMap, pg_bytes: &PgBytes) -> f64 {
    let mut stored: BTreeMap<DriveId, f64> = BTreeMap::new();
    for (pg, bytes) in pg_bytes {
        map.pgs[usize::from(*pg)]
            .acting
            .iter()
            .for_each(|id| *stored.entry(*id).or_default() += *bytes as f64);
    }
    let mean = stored.values().sum::<f64>() / f64::from(map.drives.values().map(weight).sum::<u32>());
    stored.iter().map(|(id, bytes)| bytes / f64::from(weight(&map.drives[id])) / mean).fold(0.0, f64::max)
}

fn assert_hosts_per_pg(map: &ClusterMap, expected: usize) {
    for mapping in &map.pgs {
        let hosts = BTreeSet::from_iter(mapping.acting.iter().map(|id| &map.drives[id].location.host));
        assert_eq!(hosts.len(), expected, "{mapping:?}");
    }
}

#[test]
fn a_bucket_stays_balanced_while_one_drive_grows_to_200() {
    let sizes = bucket(64, 0);
    let mut map = placed(&hosts(1, 1), None);
    for (host_count, drives) in [(1, 4), (1, 24), (8, 25)] {
        for (id, drive) in many_hosts(host_count, drives).drives.into_iter().skip(map.drives.len()) {
            map = apply(&map, MapChange::RegisterDrive(id, drive));
        }
        let before = imbalance(&Forecast::of(&map).map, &sizes);
        map = balanced(&map, &sizes);
        let after = imbalance(&map, &sizes);
        println!("{} drives: from {before:.2} to {after:.2}", map.drives.len());
        assert!(after <= 1.3 && (host_count == 1 || before > 2.0));
    }
    assert_hosts_per_pg(&map, 5);
    assert_eq!(plan_exceptions(&map, &bucket(64, 1)), [], "small changes of the sizes move nothing");
}

#[test]
fn balancing_comes_close_to_the_optimum_and_keeps_the_spread() {
    let sizes = bucket(256, 0);
    // Some of 384 drives must have four of the 1,280 replicas, which is 1.2 times the mean.
    for (host_count, drives, limit) in [(3, 16, 1.15), (8, 25, 1.15), (16, 24, 1.22)] {
        let hashed = placed(&many_hosts(host_count, drives), Some(5));
        let map = balanced(&hashed, &sizes);
        let [before, after] = [&hashed, &map].map(|map| imbalance(map, &sizes));
        let moved: usize = map.exceptions.values().map(Vec::len).sum();
        println!("{} drives: from {before:.2} to {after:.2} with {moved} moves", map.drives.len());
        assert!(before > limit && after <= limit && moved < 320);
        assert_hosts_per_pg(&map, host_count.min(5));
    }
}

#[test]
fn loads_follow_weights_and_sizes() {
    let mut map = many_hosts(6, 4);
    map.drives.values_mut().step_by(2).for_each(|drive| drive.weight = 300);
    let mut sizes = bucket(256, 0);
    sizes.values_mut().take(16).for_each(|bytes| *bytes *= 10);
    let map = placed(&map, Some(3));
    assert!(imbalance(&map, &sizes) > 1.3);
    assert!(imbalance(&balanced(&map, &sizes), &sizes) <= 1.15);
}

#[test]
fn small_pgs_and_impaired_drives_get_no_exceptions() {
    let map = placed(&hosts(3, 8), Some(3));
    assert_eq!(plan_exceptions(&map, &(0..64).map(|pg| (pg, MOVED_PG_BYTES_MIN - 1)).collect()), []);
    let sizes = bucket(64, 0);
    let receiver = plan_exceptions(&map, &sizes)[0].1[0].to;
    let impairments: [fn(&mut Drive); 3] = [
        |drive| drive.is_up = false,
        |drive| drive.is_slow = true,
        |drive| drive.space.fullness = Fullness::NearFull,
    ];
    for impair in impairments {
        let mut map = map.clone();
        map.drives.entry(receiver).and_modify(impair);
        assert!(
            plan_exceptions(&map, &sizes).iter().flat_map(|(_, of_pg)| of_pg).all(|it| it.to != receiver)
        );
    }
    assert!(balanced(&balanced(&map, &sizes), &PgBytes::new()).exceptions.is_empty());
}

#[test]
fn an_exception_applies_only_while_it_is_safe() {
    let map = placed(&hosts(3, 2), Some(3));
    let hashed = Topology::of(&map).copyset(0, 3);
    let sibling = |id: DriveId| DriveId(((id.0 - 1) ^ 1) + 1);
    let targets = |map: &ClusterMap, to: DriveId| {
        let map =
            apply(map, MapChange::SetExceptions(vec![(0, vec![PlacementException { from: hashed[0], to }])]));
        balanced_targets(&map, &Topology::of(&map), 0)
    };
    let safe = sibling(hashed[0]);
    assert_eq!(targets(&map, safe)[..], [safe, hashed[1], hashed[2]]);
    for to in [hashed[1], sibling(hashed[1]), DriveId(99)] {
        assert_eq!(targets(&map, to), hashed);
    }
    assert_eq!(targets(&apply(&map, MapChange::SetState(safe, DriveState::Leaving)), safe), hashed);
}

#[test]
fn a_replacement_inherits_the_exceptions_of_its_predecessor() {
    let map = balanced(&placed(&hosts(3, 8), Some(3)), &bucket(64, 0));
    let exception = map.exceptions.values().next().expect("hashing is uneven")[0];
    for old in [exception.from, exception.to] {
        let new = DriveId(99);
        let added = apply(&map, MapChange::RegisterDrive(new, map.drives[&old].clone()));
        let stored = map.pgs.iter().filter(|mapping| mapping.acting.contains(&old)).count();
        assert_eq!(
            Forecast::of(&apply(&added, MapChange::Replace { old, new })).backfills,
            [(new, stored)].into()
        );
    }
}
