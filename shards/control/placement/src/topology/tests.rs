//! Tests of failure domains and of [`Topology`].

use std::{cell::Cell, collections::BTreeSet, sync::Arc};

use proptest::{
    collection::vec,
    option,
    prelude::{Strategy, prop_assert_eq, proptest},
};
use stria_base::{DataId, hash::hash64};

use super::*;
use crate::{DriveSpace, DriveState, MapChange, PlacementAlgorithm, PolicyChange};

/// Returns a new cluster with one drive per `region/zone/rack/host`.
pub(crate) fn cluster<S: AsRef<str>>(paths: impl IntoIterator<Item = S>) -> ClusterMap {
    (1..).zip(paths).fold(ClusterMap::default(), |map, (id, path)| {
        let mut names = path.as_ref().split('/').map(String::from);
        let [region, zone, rack, host] = [(); 4].map(|()| names.next().unwrap_or_default());
        let drive =
            Drive { zone, location: Location { region, rack, host }, is_up: true, ..Drive::default() };
        map.apply(&MapChange::RegisterDrive(DriveId(id), drive)).expect("a new drive")
    })
}

/// Returns a new cluster of `hosts` machines, each with this many `drives`.
pub(crate) fn hosts(hosts: usize, drives: usize) -> ClusterMap {
    cluster((0..hosts * drives).map(|at| format!("///h{}", at / drives)))
}

fn any(map: &ClusterMap, seed: u16, count: usize) -> Vec<DriveId> {
    Topology::of(map).choose(map, &seed.to_le_bytes(), count, &[], &|_, _| true)
}

#[test]
fn locations_are_parsed_strictly() {
    let location = Location { region: "eu".into(), rack: String::new(), host: "h".into() };
    assert_eq!(Location::parse("host=h, zone=a,region=eu"), Ok(("a".into(), location)));
    for text in ["h", "host=", "row=1", "node=1", "host=a,host=b"] {
        assert_eq!(Location::parse(text), Err(InvalidLocation), "{text}");
    }
}

#[test]
fn the_failure_domain_is_the_highest_level_that_differs() {
    for (paths, level, count) in [
        (&["", "", ""][..], DomainLevel::Drive, 3),
        (&["eu/a//h", "eu/a//h"], DomainLevel::Drive, 2),
        (&["eu/a//h1", "eu/a//h1", "eu/a//h2"], DomainLevel::Host, 2),
        (&["/a/1", "/b/1", "/b/2"], DomainLevel::Zone, 2),
        (&["/a", "/a", "", ""], DomainLevel::Zone, 3),
        (&["eu/a", "us/a", "///h", "///h"], DomainLevel::Region, 3),
    ] {
        let domains = FailureDomains::of(&cluster(paths));
        assert_eq!((domains.level(), domains.count()), (level, count), "{paths:?}");
    }
}

#[test]
fn closer_drives_share_more_levels() {
    let map = cluster(["eu/a/1/h", "eu/a/1/h", "eu/a/1/i", "eu/a/2/j", "eu/b/1/k", "us/a/1/l", "", ""]);
    let levels = [2, 3, 4, 5, 6, 7].map(|id| Topology::of(&map).shared_levels(DriveId(1), DriveId(id)));
    assert_eq!(levels, [4, 3, 2, 1, 0, 0]);
    assert_eq!(
        Topology::of(&map).shared_levels(DriveId(7), DriveId(8)),
        0,
        "drives without a location are apart"
    );
}

#[test]
fn picks_are_spread_evenly_at_every_level() {
    let map = cluster((0..24).map(|at| format!("/z{}/r{}/h{}", at / 12, at / 6 % 2, at / 2 % 3)));
    for seed in 0..200 {
        let kept = any(&map, seed, 3);
        let chosen = Topology::of(&map).choose(&map, b"another seed", 12, &kept, &|_, _| true);
        assert_eq!(chosen[..3], kept);
        for (level, each) in [(DomainLevel::Zone, 6), (DomainLevel::Rack, 3), (DomainLevel::Host, 1)] {
            let domains = FailureDomains::at(&map, level);
            let picks = |domain| chosen.iter().filter(|id| domains.domain(**id) == domain).count();
            assert!((0..domains.count()).all(|domain| picks(domain) == each), "{level}: {chosen:?}");
        }
    }
    assert_eq!(
        Topology::of(&map).choose(&map, b"", 5, &[DriveId(9)], &|id, _| id.0 == 1 || id.0 == 9),
        [DriveId(9), DriveId(1)]
    );
}

#[test]
fn zones_alone_give_the_best_drive_of_each_zone_and_then_the_best_of_the_rest() {
    for zones in ["-----", "aaabc", "aaabb", "aaaa", "aa--b", "abcabcabc", "ab"] {
        let map = cluster(zones.chars().map(|zone| format!("/{zone}").replace('-', "")));
        for pg in 0..500_u16 {
            let mut ranked: Vec<DriveId> = map.drives.keys().copied().collect();
            ranked.sort_by_key(|id| !hash64(id.0.into(), &pg.to_le_bytes()));
            let mut expected: Vec<DriveId> = Vec::new();
            for any_zone in [false, true] {
                for id in &ranked {
                    let zone = &map.drives[id].zone;
                    let is_new = zone.is_empty() || expected.iter().all(|at| map.drives[at].zone != *zone);
                    if (any_zone || is_new) && !expected.contains(id) && expected.len() < 3 {
                        expected.push(*id);
                    }
                }
            }
            assert_eq!(any(&map, pg, 3), expected, "{zones}, PG {pg}");
        }
    }
}

#[test]
fn all_algorithms_balance_and_only_modulo_moves_most_data() {
    use PlacementAlgorithm::{Modulo, Ring, Straw2};
    for (algorithm, moved_percent) in [(Straw2, 7..12), (Ring, 6..13), (Modulo, 85..96)] {
        let change = MapChange::SetPolicy(PolicyChange::Placement(algorithm));
        let [before, after] = [10, 11].map(|count| {
            let map = hosts(count, 1).apply(&change).expect("accepted");
            (0..2_000).map(|seed| any(&map, seed, 1)[0]).collect::<Vec<_>>()
        });
        for id in (1..=10).map(DriveId) {
            let share = before.iter().filter(|first| **first == id).count();
            assert!((140..=260).contains(&share), "{algorithm}: drive {id} has {share}");
        }
        let moved = before.iter().zip(&after).filter(|(before, after)| before != after).count();
        assert!(moved_percent.contains(&(moved / 20)), "{algorithm} moved {moved}");
    }
}

fn arbitrary_drive() -> impl Strategy<Value = Drive> {
    use DriveState::{Active, Drained, Leaving, Out, Removed, Witness};
    let fields =
        (vec(0..3_usize, 4), 0..9_usize, 0..4_u16, 0..3_u8, option::weighted(0.2, 1..4_u16), 0..5_u8);
    fields.prop_map(|(names, state, weight, cut, placement_id, liveness)| {
        let [region, zone, rack, host] = [0, 1, 2, 3].map(|level| ["", "a", "b"][names[level]].to_owned());
        Drive {
            zone,
            location: Location { region, rack, host },
            state: [Drained, Leaving, Out, Removed, Witness].get(state).copied().unwrap_or(Active),
            weight: weight * 70,
            space: DriveSpace { weight_cut_percent: cut * 49, ..DriveSpace::default() },
            placement_id: placement_id.map(DriveId),
            is_up: liveness > 0,
            ..Drive::default()
        }
    })
}

proptest! {
    #[test]
    fn a_compiled_topology_chooses_like_the_reference(
        drives in vec(arbitrary_drive(), 0..80),
        algorithm in 0..3_usize,
        keep in vec(1..90_u16, 0..5),
        counts in vec(0..=32_usize, 3),
        seed in 0..=u16::MAX,
    ) {
        use PlacementAlgorithm::{Modulo, Ring, Straw2};
        let drives = (1..).map(DriveId).zip(drives).collect();
        let mut map = ClusterMap { drives, ..ClusterMap::default() };
        map.policy.placement = [Straw2, Ring, Modulo][algorithm];
        let topology = Topology::of(&map);
        let keep: Vec<DriveId> = keep.into_iter().map(DriveId).collect();
        let is_up = |_: DriveId, drive: &Drive| drive.is_up;
        let is_target = |_: DriveId, drive: &Drive| drive.is_target();
        let bytes = seed.to_le_bytes();
        let unmarked = DataId(u128::from(seed) * 0x1_0000_0001_0000_0001);
        for count in counts {
            let expected = reference::choose(&map, &bytes, count, &keep, is_up);
            prop_assert_eq!(topology.choose(&map, &bytes, count, &keep, &is_up), expected);
            let expected = reference::choose(&map, &bytes, count, &[], is_target);
            prop_assert_eq!(topology.copyset(seed, count).to_vec(), expected);
            // A body from before copysets stays where it is.
            let expected = reference::choose(&map, &unmarked.0.to_le_bytes(), count, &[], is_target);
            prop_assert_eq!(topology.preferred_holders(unmarked, count).to_vec(), expected);
        }
    }
}

#[test]
fn the_marker_of_a_body_id_is_stable() {
    let body = coded_body_id(DataId(u128::MAX - 1));
    assert_eq!(body, DataId(0xffff_ffff_ffff_ffff_4353_3136_ffff_fffe));
    assert_eq!(copysets::copyset_of(body), Some(0xfffe));
}

/// Like [`hosts`], without compiling a topology for each drive that is added.
pub(crate) fn many_hosts(hosts: usize, drives: usize) -> ClusterMap {
    let drive = |at: usize| {
        let location = Location { host: format!("h{}", at / drives), ..Location::default() };
        (DriveId(at as u16 + 1), Drive { location, is_up: true, ..Drive::default() })
    };
    ClusterMap { drives: (0..hosts * drives).map(drive).collect(), ..ClusterMap::default() }
}

#[test]
fn copysets_are_bounded_and_fill_384_drives_evenly() {
    let topology = Topology::of(&many_hosts(16, 24));
    let bodies = (0..2 << 16).map(|nth| coded_body_id(DataId(nth)));
    let sets: BTreeSet<DriveSet> = bodies.map(|body| topology.preferred_holders(body, 12)).collect();
    assert_eq!(sets.len(), 1 << 16);
    let mut fragments = [0_usize; 384];
    sets.iter().flatten().for_each(|drive| fragments[usize::from(drive.0) - 1] += 1);
    let mean = sets.len() * 12 / 384;
    assert!(fragments.iter().all(|count| count.abs_diff(mean) <= mean / 10), "{fragments:?}");
}

#[test]
fn a_copyset_is_computed_again_only_for_more_drives() {
    let cache = copysets::CopysetCache::new(20);
    let calls = Cell::new(0);
    for (count, expected_calls) in [(5, 1), (5, 1), (12, 2), (3, 2), (12, 2), (32, 3), (32, 3)] {
        let drives = Vec::from_iter((1..=20).take(count).map(DriveId));
        let found = cache.get(u16::MAX, count, || {
            calls.set(calls.get() + 1);
            drives.clone()
        });
        assert_eq!((found.to_vec(), calls.get()), (drives, expected_calls));
    }
}

#[test]
fn maps_share_a_topology_until_placement_changes() {
    let map = hosts(2, 3);
    let topology = Topology::of(&map);
    assert!(hosts(2, 3).compiled.is(&topology), "another drive's copy of the map");
    let down = MapChange::SetLiveness { drive: DriveId(1), incarnation: 0, is_up: false };
    let mut map = map.apply(&down).expect("accepted");
    assert!(map.compiled.is(&topology));
    let out = map.apply(&MapChange::SetState(DriveId(1), DriveState::Out)).expect("accepted");
    assert!(!out.compiled.is(&topology));
    map.drives.entry(DriveId(2)).and_modify(|drive| drive.weight = 7);
    assert!(!Arc::ptr_eq(&Topology::of(&map), &topology), "an edit by hand");
}
