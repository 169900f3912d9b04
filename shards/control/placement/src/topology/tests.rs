//! Tests of failure domains and of [`choose`].

use super::*;
use crate::{MapChange, PolicyChange};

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
    choose(map, &seed.to_le_bytes(), count, &[], |_, _| true)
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
    let levels = [2, 3, 4, 5, 6, 7].map(|id| shared_levels(&map, DriveId(1), DriveId(id)));
    assert_eq!(levels, [4, 3, 2, 1, 0, 0]);
    assert_eq!(shared_levels(&map, DriveId(7), DriveId(8)), 0, "drives without a location are apart");
}

#[test]
fn picks_are_spread_evenly_at_every_level() {
    let map = cluster((0..24).map(|at| format!("/z{}/r{}/h{}", at / 12, at / 6 % 2, at / 2 % 3)));
    for seed in 0..200 {
        let kept = any(&map, seed, 3);
        let chosen = choose(&map, b"another seed", 12, &kept, |_, _| true);
        assert_eq!(chosen[..3], kept);
        for (level, each) in [(DomainLevel::Zone, 6), (DomainLevel::Rack, 3), (DomainLevel::Host, 1)] {
            let domains = FailureDomains::at(&map, level);
            let picks = |domain| chosen.iter().filter(|id| domains.domain(**id) == domain).count();
            assert!((0..domains.count()).all(|domain| picks(domain) == each), "{level}: {chosen:?}");
        }
    }
    assert_eq!(choose(&map, b"", 5, &[DriveId(9)], |id, _| id.0 == 1 || id.0 == 9), [DriveId(9), DriveId(1)]);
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
