//! Partial partitions between hosts with several drives. The leader is on host 1.

use super::*;

pub(super) const HOST_2: [u16; 3] = [2, 258, 514];
pub(super) const HOST_3: [u16; 3] = [3, 259, 515];

/// Returns three hosts with three drives each, whose PGs are mapped.
pub(super) fn three_hosts() -> TestCluster {
    let mut cluster = new_hosts(3, 3);
    cluster.run(1);
    cluster
}

/// Breaks the connections that host `from` opens to host `to`.
pub(super) fn cut(cluster: &mut TestCluster, from: u16, to: u16) {
    for (_, heartbeat) in cluster.running.iter_mut().filter(|(id, _)| id.belongs_to(HostId(from))) {
        Arc::make_mut(&mut heartbeat.reachable).retain(|id| !id.belongs_to(HostId(to)));
    }
}

#[test]
fn all_drives_of_one_host_are_down_until_the_repair() {
    for (links, expected) in [
        (vec![(2, 3), (3, 2)], HOST_3),
        (vec![(2, 3)], HOST_3),
        (vec![(3, 2)], HOST_3),
        (vec![(2, 1)], HOST_2),
        (vec![(2, 1), (2, 3)], HOST_2),
    ] {
        let mut cluster = three_hosts();
        let connected = cluster.running.clone();
        for (from, to) in &links {
            cut(&mut cluster, *from, *to);
        }
        assert_eq!(count_map_changes(&cluster.run(1)), 0, "{links:?}: a host may have just started");
        assert_eq!(count_map_changes(&cluster.run(2)), 3, "{links:?}: down, failover, exclusion");
        assert_eq!(cluster.down_drives(), expected, "{links:?}");
        assert!(cluster.map.pgs.iter().all(|mapping| !expected.contains(&mapping.primary.0)), "{links:?}");
        assert_eq!(count_map_changes(&cluster.run(20)), 0, "{links:?}");

        cluster.running = connected;
        cluster.run(1);
        assert!(cluster.down_drives().is_empty(), "{links:?}");
    }
}

#[test]
fn the_host_of_the_leader_is_not_excluded_in_favor_of_one_that_cannot_reach_it() {
    let mut cluster = three_hosts();
    cluster.heartbeat(257).stats.pgs_backfilling = 1;
    cut(&mut cluster, 2, 1);
    cluster.run(3);
    assert_eq!(cluster.down_drives(), HOST_2);
}

#[test]
fn an_excluded_host_is_not_marked_out() {
    let mut cluster = three_hosts();
    cluster.supervisor.config.down_out_interval = Duration::from_secs(10);
    cut(&mut cluster, 2, 3);
    cluster.run(3);
    assert_eq!(count_map_changes(&cluster.run(20)), 0);
    assert_eq!(cluster.down_drives(), HOST_3);
}

#[test]
fn an_excluded_host_stays_down_under_a_new_leader_and_when_its_drives_fail() {
    let mut cluster = three_hosts();
    cut(&mut cluster, 2, 3);
    cluster.run(3);
    cluster.supervisor.timers = LeaderTimers::default();
    cluster.heartbeat(259).stats.flush_us = Some(12_000_000);
    cluster.running.remove(&DriveId(515));
    assert_eq!(count_map_changes(&cluster.run(5)), 0);
    assert_eq!(cluster.down_drives(), HOST_3);
}

#[test]
fn a_host_that_has_restarted_with_a_dead_drive_is_excluded() {
    let mut cluster = three_hosts();
    cluster.running.remove(&DriveId(515));
    cluster.run(10);
    assert_eq!(cluster.down_drives(), [515]);
    let dead = cluster.map.drives.get_mut(&DriveId(515)).expect("a member");
    dead.process_id = stria_placement::ProcessId(99);
    cut(&mut cluster, 2, 3);
    cluster.run(3);
    assert_eq!(cluster.down_drives(), HOST_3);
}

#[test]
fn a_drive_that_alone_reaches_no_peer_leaves_its_siblings_up() {
    let mut cluster = three_hosts();
    cluster.heartbeat(258).reachable = Arc::default();
    cluster.run(5);
    assert_eq!(cluster.down_drives(), [258]);
    assert_eq!(stria_placement::HostExclusion::of(&cluster.map), None);
}

#[test]
fn a_host_that_a_quorum_needs_is_not_marked_down() {
    let mut cluster = three_hosts();
    cut(&mut cluster, 2, 3);
    let mut needs_host = cluster.map.clone();
    for (pg, acting) in [[1, 3, 259], [1, 2, 258]].into_iter().enumerate() {
        let acting = acting.map(DriveId).to_vec();
        let mapping = PgMapping { epoch: 1, primary: LEADER, incarnation: 1, acting, ..PgMapping::default() };
        needs_host.pgs[pg] = Arc::new(PgMapping { last_acting: mapping.acting.clone(), ..mapping });
        cluster.map = needs_host.clone();
        cluster.run(3);
        assert_eq!(cluster.down_drives(), if pg == 0 { HOST_2.to_vec() } else { Vec::new() });
    }
}

#[test]
fn a_host_that_a_coded_body_needs_is_not_marked_down() {
    for (domain_margin, expected) in [(0, Vec::new()), (1, HOST_3.to_vec())] {
        let mut cluster = three_hosts();
        let erasure = &mut cluster.heartbeat(257).stats.erasure;
        erasure.add_body(2, 100);
        erasure.domain_margin = Some(domain_margin);
        cut(&mut cluster, 2, 3);
        cluster.run(3);
        assert_eq!(cluster.down_drives(), expected);

        // The margins now reflect the drives that are down.
        cluster.heartbeat(257).stats.erasure.domain_margin = Some(0);
        cluster.run(1);
        assert_eq!(cluster.down_drives(), expected);
    }
}
