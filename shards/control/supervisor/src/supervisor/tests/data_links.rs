//! Links that pass only heartbeats, and the exclusion of one end. The leader is on host 1.

use stria_placement::HostExclusion;

use super::{
    partial_partitions::{HOST_2, HOST_3, cut, three_hosts},
    *,
};

/// The seconds after which a report has led to an exclusion and its failover.
const SETTLED: u32 = 8;

/// Has drive `from` report that its probes of drive `to` keep failing.
fn report(cluster: &mut TestCluster, from: u16, to: u16) {
    let reports = match DriveId(from) {
        LEADER => &mut cluster.local_failed_probes,
        _ => &mut cluster.heartbeat(from).failed_probes,
    };
    reports.insert(DriveId(to));
}

fn end_reports(cluster: &mut TestCluster) {
    cluster.local_failed_probes.clear();
    cluster.running.values_mut().for_each(|heartbeat| heartbeat.failed_probes.clear());
}

/// Returns the excluded host, and the hosts to which its links are broken.
fn exclusion(cluster: &TestCluster) -> Option<(u64, Vec<u16>)> {
    let HostExclusion { process, broken_links } = HostExclusion::of(&cluster.map)?;
    Some((process.0, broken_links.iter().map(|id| id.0 % 256).collect()))
}

fn seconds_until_return(cluster: &mut TestCluster) -> u32 {
    let has_returned = |_: &u32| {
        cluster.run(1);
        cluster.down_drives().is_empty()
    };
    (1..1_000).find(has_returned).expect("the host returns")
}

#[test]
fn one_end_is_excluded_until_the_probes_succeed() {
    for (reports, excluded, far_ends, down) in [
        (vec![(2, 3)], 3, vec![2], HOST_3),
        (vec![(515, 258)], 3, vec![2], HOST_3),
        (vec![(2, 3), (3, 2)], 3, vec![2], HOST_3),
        (vec![(1, 258)], 2, vec![1], HOST_2),
        (vec![(2, 1)], 2, vec![1], HOST_2),
        (vec![(1, 2), (3, 2)], 2, vec![1, 3], HOST_2),
        (vec![(2, 1), (3, 1)], 1, vec![2, 3], [1, 257, 513]),
        (vec![(1, 2), (2, 3), (3, 1)], 3, vec![1, 2], HOST_3),
    ] {
        let mut cluster = three_hosts();
        reports.iter().for_each(|(from, to)| report(&mut cluster, *from, *to));
        cluster.run(SETTLED);
        assert_eq!(exclusion(&cluster), Some((excluded, far_ends)), "{reports:?}");
        assert_eq!(cluster.down_drives(), down, "{reports:?}");
        assert!(cluster.map.pgs.iter().all(|mapping| !down.contains(&mapping.primary.0)), "{reports:?}");
        assert_eq!(count_map_changes(&cluster.run(20)), 0, "{reports:?}");

        end_reports(&mut cluster);
        cluster.run(15);
        assert_eq!((exclusion(&cluster), cluster.down_drives()), (None, vec![]), "{reports:?}");
    }
}

#[test]
fn short_reports_and_those_about_a_stopped_or_restarted_drive_are_ignored() {
    let mut cluster = three_hosts();
    for _ in 0..3 {
        report(&mut cluster, 2, 3);
        assert_eq!(count_map_changes(&cluster.run(3)), 0);
        end_reports(&mut cluster);
        cluster.run(1);
    }
    report(&mut cluster, 2, 259);
    report(&mut cluster, 2, 515);
    cluster.running.remove(&DriveId(259));
    cluster.heartbeat(515).incarnation = 2;
    cluster.run(20);
    assert_eq!((exclusion(&cluster), cluster.down_drives()), (None, vec![259, 515]));
}

/// A wrong MTU blocks the control connection too, whenever Raft sends a large message.
#[test]
fn an_end_is_excluded_although_its_heartbeats_keep_pausing() {
    let mut cluster = three_hosts();
    report(&mut cluster, 2, 3);
    let connected = cluster.running.clone();
    for _ in 0..5 {
        cluster.run(2);
        cut(&mut cluster, 2, 3);
        cluster.run(1);
        cluster.running = connected.clone();
    }
    assert_eq!(exclusion(&cluster), Some((3, vec![2])));
}

#[test]
fn the_reports_from_an_outage_of_all_connections_do_not_prolong_it() {
    let mut cluster = three_hosts();
    let connected = cluster.running.clone();
    cut(&mut cluster, 2, 3);
    report(&mut cluster, 2, 3);
    cluster.run(20);
    assert_eq!(exclusion(&cluster), Some((3, vec![2])));
    cluster.running = connected;
    report(&mut cluster, 2, 3);
    cluster.run(2);
    end_reports(&mut cluster);
    assert_eq!(seconds_until_return(&mut cluster), 1);
}

#[test]
fn a_host_returns_ever_later_while_its_link_keeps_breaking() {
    let mut cluster = new_hosts(3, 1);
    let mut hold_after = |working_seconds| {
        cluster.run(working_seconds);
        report(&mut cluster, 2, 3);
        cluster.run(SETTLED);
        end_reports(&mut cluster);
        seconds_until_return(&mut cluster)
    };
    assert_eq!([1, 5, 5].map(&mut hold_after), [10, 40, 160]);
    assert_eq!(hold_after(600), 10);
}

#[test]
fn a_single_successful_probe_ends_no_exclusion() {
    let mut cluster = three_hosts();
    report(&mut cluster, 2, 3);
    cluster.run(SETTLED);
    for _ in 0..3 {
        end_reports(&mut cluster);
        assert_eq!(count_map_changes(&cluster.run(9)), 0);
        report(&mut cluster, 2, 3);
        assert_eq!(count_map_changes(&cluster.run(1)), 0);
    }
}

#[test]
fn the_excluded_end_stays_the_same_under_a_new_leader_and_when_the_other_backfills() {
    let mut cluster = three_hosts();
    report(&mut cluster, 2, 3);
    cluster.run(SETTLED);
    cluster.supervisor.timers = LeaderTimers::default();
    cluster.heartbeat(2).stats.pgs_backfilling = 1;
    assert_eq!(count_map_changes(&cluster.run(20)), 0);

    // Neither end can be spared now.
    cluster.running.remove(&DriveId(257));
    cluster.run(SETTLED);
    assert_eq!((exclusion(&cluster), cluster.down_drives()), (Some((3, vec![2])), vec![257]));
}

#[test]
fn a_worse_connected_host_takes_the_place_of_the_excluded_one() {
    let mut cluster = three_hosts();
    report(&mut cluster, 2, 3);
    cluster.run(SETTLED);
    report(&mut cluster, 1, 2);
    cluster.run(SETTLED);
    assert_eq!((exclusion(&cluster), cluster.down_drives()), (Some((2, vec![1, 3])), HOST_2.to_vec()));
}

#[test]
fn an_excluded_host_returns_when_the_other_end_fails() {
    let mut cluster = three_hosts();
    report(&mut cluster, 3, 2);
    cluster.run(SETTLED);
    cluster.running.retain(|id, _| !HOST_2.contains(&id.0));
    cluster.run(5);
    assert_eq!((exclusion(&cluster), cluster.down_drives()), (None, HOST_2.to_vec()));
}

#[test]
fn an_end_that_cannot_be_spared_stays_up_and_hands_its_primaries_to_hosts_that_it_reaches() {
    for fails_heartbeats in [false, true] {
        let mut cluster = new_hosts(4, 1);
        cluster.run(1);
        cluster.running.remove(&DriveId(4));
        cluster.run(5);
        let before = cluster.map.clone();
        if fails_heartbeats {
            cut(&mut cluster, 2, 3)
        } else {
            report(&mut cluster, 2, 3)
        }
        cluster.run(SETTLED);
        assert_eq!((exclusion(&cluster), cluster.down_drives()), (Some((3, vec![2])), vec![4]));
        let affected = before.pgs.iter().zip(&cluster.map.pgs).filter(|(old, _)| old.primary == DriveId(3));
        let successors = affected.map(|(_, new)| (new.acting.contains(&LEADER), new.primary.0));
        assert_eq!(BTreeSet::from_iter(successors), [(false, 3), (true, 1)].into());
    }
}
