//! Plans for clusters whose nodes come, go, fill up and return.

use std::collections::BTreeMap;

use super::*;
use crate::{Change, Node};

const ALL: Pace = Pace { primaries: usize::MAX, copies: usize::MAX };

fn greeted(map: &ClusterMap, id: u16, cores: u16) -> ClusterMap {
    let node = Node { cores, store: id.to_string(), incarnation: 1, is_up: true, ..Node::default() };
    map.apply(&Change::Greet(NodeId(id), node)).expect("new")
}

fn cluster(nodes: u16, cores: u16) -> ClusterMap {
    let map = (1..=nodes).fold(ClusterMap::default(), |map, id| greeted(&map, id, cores));
    set(&map, first_entries(&map, 1024))
}

fn set(map: &ClusterMap, entries: Vec<(u16, Entry)>) -> ClusterMap {
    map.apply(&Change::SetEntries(entries)).expect("never refused")
}

fn heard(map: &ClusterMap, node: u16, is_up: bool) -> ClusterMap {
    map.apply(&Change::Hear { node: NodeId(node), incarnation: 1, is_up }).expect("known")
}

/// Lets everything move that is to move, and each primary say at once that its members or learners have everything.
fn settled(mut map: ClusterMap) -> ClusterMap {
    for _ in 0..10_000 {
        let epochs = (0..map.pgs.len() as u16).map(|pg| (PgId(pg), map.pgs[usize::from(pg)].epoch));
        let all: Vec<NodeId> = map.nodes.keys().copied().collect();
        let report = |(pg, epoch)| {
            after(&map, (pg, epoch, Progress::Begun))
                .or_else(|| after(&map, (pg, epoch, Progress::Followed(all.clone()))))
        };
        let after = epochs.filter_map(report).collect();
        let next = set(&set(&map, after), due(&map, Pace { primaries: 100, copies: 100 }));
        if next == map {
            return map;
        }
        map = next;
    }
    panic!("it never rests");
}

/// How many PGs each core of each node is primary of.
fn load(map: &ClusterMap) -> Vec<usize> {
    let mut load = BTreeMap::new();
    for (pg, entry) in map.pgs.iter().enumerate() {
        *load.entry((entry.primary, pg % usize::from(map.nodes[&entry.primary].cores))).or_insert(0) += 1;
    }
    load.into_values().collect()
}

/// How many PGs a node is a member of.
fn stored_by(map: &ClusterMap, node: u16) -> usize {
    map.pgs.iter().filter(|entry| entry.members.contains(&NodeId(node))).count()
}

#[test]
fn what_waits_for_a_full_node_is_not_in_the_way_of_the_rest() {
    let (pace, full) = (Pace { primaries: 0, copies: 4 }, BTreeSet::from([NodeId(4)]));
    let mut map = greeted(&greeted(&cluster(3, 1), 4, 1), 5, 1);
    let learns = |map: &ClusterMap, node: u16| {
        map.pgs.iter().filter(|entry| entry.learners.contains(&NodeId(node))).count()
    };
    for _ in 0..2 {
        map = set(&map, due(&map, pace));
    }
    assert!(learns(&map, 4) > 0 && learns(&map, 4) + learns(&map, 5) >= 4);
    let waiting = learns(&map, 4);
    for _ in 0..3_000 {
        // Node 4 never follows.
        let followed = (0..map.pgs.len() as u16).filter_map(|pg| {
            let progress = Progress::Followed(vec![NodeId(5)]);
            let epoch = map.pgs[usize::from(pg)].epoch;
            after(&map, (PgId(pg), epoch, Progress::Begun))
                .or_else(|| after(&map, (PgId(pg), epoch, progress)))
        });
        let followed = followed.collect();
        map = set(&map, followed);
        map = set(&map, due_beside(&map, pace, &full));
    }
    assert!(learns(&map, 4) <= waiting, "nothing more moves there");
    assert!(stored_by(&map, 5) > 300, "{} placement groups have moved to node 5", stored_by(&map, 5));
}

#[test]
fn a_full_node_gets_its_copies_back_where_there_is_no_other() {
    let map = cluster(2, 1);
    let silent = heard(&map, 2, false);
    let alone = heard(&set(&silent, due(&silent, ALL)), 2, true);
    let begun = (0..1024).filter_map(|pg| after(&alone, (PgId(pg), 2, Progress::Begun))).collect();
    let entries = due_beside(&set(&alone, begun), ALL, &[NodeId(2)].into());
    assert!(entries.len() == 1024 && entries.iter().all(|(_, entry)| entry.learners == [NodeId(2)]));
}

#[test]
fn full_nodes_may_stay_members_when_another_leaves() {
    let witness = Node { store: "4".into(), is_up: true, duty: Duty::Witness, ..Node::default() };
    let map = cluster(3, 1).apply(&Change::Greet(NodeId(4), witness)).expect("new");
    let leaves = map.apply(&Change::Assign(NodeId(3), Duty::Leaving)).expect("known");
    let full = (1..=3).map(NodeId).collect();
    let entries = due_beside(&leaves, ALL, &full);
    assert_eq!(entries.len(), 1024, "the two that stay only have to say that they follow");
    assert!(entries.iter().all(|(_, entry)| !entry.learners.contains(&NodeId(3))));
}

#[test]
fn primaries_load_all_cores_alike() {
    for cores in [1, 2, 3, 4, 16] {
        let load = load(&cluster(3, cores));
        assert_eq!(load.len(), 3 * usize::from(cores));
        let (least, most) = (load.iter().min().expect("some"), load.iter().max().expect("some"));
        assert!(most - least <= 3, "{cores} cores: {least} to {most}");
    }
    let larger = load(&cluster(5, 4));
    let (least, most) = (larger.iter().min().expect("some"), larger.iter().max().expect("some"));
    assert!(most * 10 < least * 16, "five nodes: {least} to {most}");
}

#[test]
fn a_dead_node_gives_its_primaries_to_both_others_and_gets_them_back() {
    let map = cluster(3, 2);
    assert_eq!(due(&map, ALL), [], "nothing to do at rest");
    let silent = heard(&map, 2, false);
    let dead = set(&silent, due(&silent, ALL));
    let of = |map: &ClusterMap, node| map.pgs.iter().filter(|entry| entry.primary == NodeId(node)).count();
    assert_eq!(of(&dead, 2), 0);
    assert!(of(&dead, 1).abs_diff(of(&dead, 3)) <= 2, "each takes half");
    assert!(dead.pgs.iter().zip(&map.pgs).all(|(now, before)| now.members == before.members));
    assert_eq!(due(&dead, ALL), [], "one epoch for one death");
    let back = heard(&dead, 2, true);
    let ten = Pace { primaries: 10, copies: 0 };
    let heirs = set(&back, due(&back, ten));
    assert_eq!(heirs.pgs.iter().filter(|entry| entry.heir == Some(NodeId(2))).count(), 10, "a few at a time");
    assert_eq!((of(&heirs, 2), due(&heirs, ten)), (0, Vec::new()), "it has to have the log first");
    assert_eq!(load(&settled(back)), load(&map));
}

#[test]
fn a_slow_node_gives_its_primaries_away_and_is_one_only_where_no_other_lives() {
    let map = cluster(3, 2);
    let slow = |is_slow| Change::Slow { node: NodeId(2), incarnation: 1, is_slow };
    let of = |map: &ClusterMap, node| map.pgs.iter().filter(|entry| entry.primary == NodeId(node)).count();
    let without = settled(map.apply(&slow(true)).expect("known"));
    assert_eq!((of(&without, 2), stored_by(&without, 2)), (0, 1024), "it stores all as before");
    assert!(of(&without, 1).abs_diff(of(&without, 3)) <= 2, "each takes half");
    let alone = heard(&heard(&without, 1, false), 3, false);
    assert_eq!(of(&set(&alone, due(&alone, Pace::NONE)), 2), 1024);
    assert_eq!(load(&settled(without.apply(&slow(false)).expect("known"))), load(&map));
}

#[test]
fn a_primary_that_started_anew_gets_another_epoch() {
    let map = cluster(3, 2);
    let node = Node { incarnation: 2, ..map.nodes[&NodeId(1)].clone() };
    let again = map.apply(&Change::Greet(NodeId(1), node)).expect("newer");
    let next = set(&again, due(&again, Pace::NONE));
    for (now, before) in next.pgs.iter().zip(&map.pgs) {
        let was_named = before.primary == NodeId(1);
        assert_eq!(now.epoch, before.epoch + u32::from(was_named));
        assert_eq!(now.incarnation, if was_named { 2 } else { 1 });
    }
}

#[test]
fn one_of_two_goes_on_alone_and_teaches_the_other_when_it_returns() {
    let mut map = greeted(&greeted(&ClusterMap::default(), 1, 2), 2, 2);
    let witness = Node { duty: Duty::Witness, incarnation: 1, is_up: true, ..Node::default() };
    map = map.apply(&Change::Greet(NodeId(3), witness)).expect("new");
    let map = set(&map, first_entries(&map, 64));
    assert_eq!([1, 2, 3].map(|node| stored_by(&map, node)), [64, 64, 0]);
    assert_eq!(due(&map, ALL), []);
    let silent = heard(&map, 2, false);
    let alone = set(&silent, due(&silent, Pace::NONE));
    assert_eq!([1, 2].map(|node| stored_by(&alone, node)), [64, 0]);
    let again = settled(heard(&alone, 2, true));
    assert_eq!([1, 2, 3].map(|node| stored_by(&again, node)), [64, 64, 0]);
}

#[test]
fn beside_a_witness_a_third_node_can_leave() {
    let map = (1..=3).fold(ClusterMap::default(), |map, id| greeted(&map, id, 2));
    let witness = Node { duty: Duty::Witness, incarnation: 1, is_up: true, ..Node::default() };
    let map = map.apply(&Change::Greet(NodeId(4), witness)).expect("new");
    let map = set(&map, first_entries(&map, 64));
    assert_eq!(stored_by(&map, 2), 64);
    let left = settled(map.apply(&Change::Assign(NodeId(2), Duty::Leaving)).expect("known"));
    assert_eq!([1, 2, 3].map(|node| stored_by(&left, node)), [64, 0, 64]);
}

#[test]
fn a_primary_that_gives_up_is_followed_by_another() {
    let map = cluster(3, 2);
    let given_up = || Progress::GivenUp(None);
    let next = set(&map, after(&map, (PgId(7), 1, given_up())).into_iter().collect());
    let (now, before) = (&next.pgs[7], &map.pgs[7]);
    assert_eq!((now.epoch, now.members == before.members), (2, true));
    assert_ne!(now.primary, before.primary);
    assert_eq!(after(&next, (PgId(7), 1, given_up())), None, "once");
    let third = set(&next, after(&next, (PgId(7), 2, given_up())).into_iter().collect());
    let third = third.pgs[7].primary;
    assert!(![now.primary, before.primary].contains(&third), "each has its turn");
    let drained = next.apply(&Change::Assign(third, Duty::Drained)).expect("known");
    let best = after(&drained, (PgId(7), 2, Progress::GivenUp(Some(third))));
    assert_eq!(best.map(|(_, entry)| entry.primary), Some(third), "who has all rows, whatever it is for");
}

#[test]
fn only_who_has_learnt_counts_and_a_dead_learner_does_not_hold_up_others() {
    let alone = cluster(1, 2);
    let three = greeted(&greeted(&alone, 2, 2), 3, 2);
    let learns = set(&three, due(&three, ALL));
    let report = |map: &ClusterMap, nodes: &[u16]| {
        let nodes = nodes.iter().copied().map(NodeId).collect();
        after(map, (PgId(0), 1, Progress::Followed(nodes))).map(|(_, entry)| entry.members)
    };
    assert_eq!(report(&learns, &[2]), None, "the other one learns too");
    let mut members = report(&learns, &[2, 3]).expect("all have learnt");
    members.sort_unstable();
    assert_eq!(members, [1, 2, 3].map(NodeId));
    let mut members = report(&heard(&learns, 3, false), &[2]).expect("the other one is gone");
    members.sort_unstable();
    assert_eq!(members, [1, 2].map(NodeId));
}

#[test]
fn copies_are_in_different_zones_and_a_heavier_node_has_more() {
    let node = |id: u16, zone: &str, weight| Node {
        cores: 2,
        store: id.to_string(),
        incarnation: 1,
        is_up: true,
        zone: zone.into(),
        weight,
        ..Node::default()
    };
    let of = |nodes: &[(u16, &str, u16)]| {
        let map = nodes.iter().fold(ClusterMap::default(), |map, (id, zone, weight)| {
            map.apply(&Change::Greet(NodeId(*id), node(*id, zone, *weight))).expect("new")
        });
        set(&map, first_entries(&map, 1024))
    };
    let zones = of(&[(1, "a", 0), (2, "a", 0), (3, "b", 0), (4, "b", 0), (5, "c", 0), (6, "c", 0)]);
    for entry in &zones.pgs {
        let mut zones: Vec<&str> = entry.members.iter().map(|id| &*zones.nodes[id].zone).collect();
        zones.sort_unstable();
        assert_eq!(zones, ["a", "b", "c"]);
    }
    let two = of(&[(1, "a", 0), (2, "a", 0), (3, "b", 0)]);
    assert!(two.pgs.iter().all(|entry| entry.members.len() == 3), "better in one zone than not at all");
    let heavy = of(&[(1, "", 100), (2, "", 100), (3, "", 100), (4, "", 100), (5, "", 100), (6, "", 300)]);
    let stored: Vec<usize> = (1..=6).map(|node| stored_by(&heavy, node)).collect();
    assert!(stored[5] > 850 && stored[..5].iter().all(|part| (380..500).contains(part)), "{stored:?}");
}

#[test]
fn an_absent_node_is_replaced_where_others_can_take_its_place() {
    let absent = |map: &ClusterMap| {
        let map = heard(map, 2, false);
        settled(map.apply(&Change::Assign(NodeId(2), Duty::Absent)).expect("known"))
    };
    assert_eq!(stored_by(&absent(&cluster(3, 2)), 2), 1024, "nobody can");
    let replaced = absent(&cluster(4, 2));
    assert_eq!(stored_by(&replaced, 2), 0);
    assert_eq!(stored_by(&settled(heard(&replaced, 2, true)), 2), stored_by(&cluster(4, 2), 2), "it is back");
}

#[test]
fn a_copy_on_its_own_founds_with_later_epochs() {
    let alone = cluster(3, 2).without_nodes();
    assert!(!alone.has_begun() && due(&alone, ALL).is_empty());
    let again = greeted(&alone, 7, 2);
    let again = set(&again, first_entries(&again, 1024));
    assert_eq!((again.pgs[5].epoch, &*again.pgs[5].served), (2, &[NodeId(7)][..]));
}

#[test]
fn nobody_is_named_while_all_members_are_gone() {
    let map = (1..=3).fold(cluster(3, 1), |map, node| heard(&map, node, false));
    assert_eq!(due(&map, ALL), []);
}

#[test]
fn a_new_node_learns_before_it_counts_and_takes_its_part() {
    let map = greeted(&cluster(3, 2), 4, 2);
    let learns = set(&map, due(&map, Pace { primaries: 0, copies: 7 }));
    let learning = |map: &ClusterMap| map.pgs.iter().filter(|entry| !entry.learners.is_empty()).count();
    assert_eq!((learning(&learns), stored_by(&learns, 4)), (7, 0));
    assert_eq!(due(&learns, Pace { primaries: 0, copies: 7 }), [], "no more at a time");
    let gone = heard(&learns, 4, false);
    assert_eq!(learning(&set(&gone, due(&gone, ALL))), 0, "a dead node learns nothing");
    let rests = settled(learns);
    let parts: Vec<usize> = (1..=4).map(|node| stored_by(&rests, node)).collect();
    assert_eq!(parts.iter().sum::<usize>(), 3 * 1024);
    assert!(parts.iter().all(|part| (700..840).contains(part)), "{parts:?}");
    let moved =
        rests.pgs.iter().zip(&map.pgs).filter(|(now, before)| now.members.len() != before.members.len());
    assert_eq!(moved.count(), 0);
}

#[test]
fn a_node_leaves_when_another_takes_its_place() {
    let leave = |map: &ClusterMap| map.apply(&Change::Assign(NodeId(2), Duty::Leaving)).expect("known");
    let map = leave(&heard(&cluster(3, 2), 2, false));
    let alone = settled(map);
    assert_eq!(stored_by(&alone, 2), 1024, "nobody can take its place");
    let replaced = settled(greeted(&alone, 4, 2));
    assert_eq!([2, 4].map(|node| stored_by(&replaced, node)), [0, 1024]);
    replaced.apply(&Change::Assign(NodeId(2), Duty::Removed)).expect("it stores nothing");
    let drained = cluster(3, 2).apply(&Change::Assign(NodeId(2), Duty::Drained)).expect("known");
    let drained = settled(drained);
    assert_eq!((load(&drained).len(), stored_by(&drained, 2)), (4, 1024), "it is no primary, and stores all");
}

/// Five nodes, of which 1 and 2 are dead and being removed, and two new ones.
fn after_losing_two_of_five() -> ClusterMap {
    let mut map = greeted(&greeted(&cluster(5, 1), 6, 1), 7, 1);
    // Moves to the new nodes are under way when the two die.
    map = set(&map, due(&map, Pace { primaries: 0, copies: 16 }));
    for id in [1, 2] {
        map = heard(&map, id, false).apply(&Change::Assign(NodeId(id), Duty::Leaving)).expect("known");
    }
    set(&map, due(&map, Pace::NONE))
}

#[test]
fn pgs_without_a_quorum_hold_up_no_backfill() {
    let mut map = after_losing_two_of_five();
    let without_quorum = map.pgs.iter().filter(|entry| map.count_up(&entry.members) < 2).count();
    for _ in 0..400 {
        let with_quorum = (0..).zip(&map.pgs).filter(|(_, entry)| map.count_up(&entry.members) >= 2);
        let reports = with_quorum.filter_map(|(pg, entry)| {
            let report = |progress| after(&map, (PgId(pg), entry.epoch, progress));
            report(Progress::Begun).or_else(|| report(Progress::Followed(entry.learners.clone())))
        });
        map = set(&map, reports.collect());
        map = set(&map, due(&map, Pace { primaries: 0, copies: 16 }));
    }
    let degraded = map.pgs.iter().filter(|entry| map.count_up(&entry.members) < COPIES);
    assert!(without_quorum > 0 && degraded.clone().all(|entry| entry.learners.is_empty()));
    assert_eq!(degraded.count(), without_quorum);
}

#[test]
fn least_redundant_pgs_are_backfilled_first() {
    let map = after_losing_two_of_five();
    let started = due(&map, Pace { primaries: 0, copies: 100 });
    let is_new = |(pg, entry): &&(u16, Entry)| {
        !entry.learners.is_empty() && map.pgs[usize::from(*pg)].learners.is_empty()
    };
    let live: Vec<usize> =
        started.iter().filter(is_new).map(|(_, entry)| map.count_up(&entry.members)).collect();
    assert!(live.len() > 80 && live.iter().all(|live| *live == 2), "{live:?}");
}

#[test]
fn blocked_peering_gives_up_its_backfill_slot() {
    let (map, pace) = (greeted(&cluster(3, 1), 4, 1), Pace { primaries: 0, copies: 1 });
    let map = set(&map, due(&map, pace));
    let learning = |map: &ClusterMap| -> Vec<u16> {
        (0..).zip(&map.pgs).filter(|(_, entry)| !entry.learners.is_empty()).map(|(pg, _)| pg).collect()
    };
    let [first] = learning(&map)[..] else { panic!("one PG moves") };
    let map = set(&map, after(&map, (PgId(first), 1, Progress::Blocked(true))).into_iter().collect());
    let next = learning(&set(&map, due(&map, pace)));
    assert!(next.len() == 1 && next != [first], "{next:?}");
}
