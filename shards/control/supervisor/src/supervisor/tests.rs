//! Tests that drive the supervisor through `tick` against a model of the cluster.

use stria_base::PgId;
use stria_placement::{HostId, Location, PgMapping, PgReport, ProcessId, apply_report};

use super::*;
use crate::{Heartbeat, Peer};

mod data_links;
mod options;
mod partial_partitions;

const TICK: Duration = Duration::from_millis(250);
const LEADER: DriveId = DriveId(1);
const LEADER_HOST: HostId = HostId(1);

/// A cluster led by drive 1, in which map changes commit immediately.
struct TestCluster {
    supervisor: Supervisor,
    now: MonoTime,
    map: ClusterMap,
    buckets: BucketStates,
    raft: RaftStatus,
    peers: Peers,
    /// The heartbeats with which the running peers respond.
    running: BTreeMap<DriveId, Heartbeat>,
    local_failed_probes: BTreeSet<DriveId>,
    is_serving: bool,
}

impl TestCluster {
    fn new(count: u16) -> Self {
        let mut cluster = Self::unregistered((1..=count).map(DriveId).collect(), 16);
        cluster.map.drives = (1..=count).map(DriveId).map(|id| (id, new_drive(id))).collect();
        cluster.run(1);
        assert_eq!(cluster.map.pgs.len(), 16);
        cluster
    }

    /// Creates a cluster whose initial drives `ids` are running, but are not in the map yet.
    fn unregistered(ids: BTreeSet<DriveId>, pg_count: u16) -> Self {
        let now = MonoTime::default();
        let heartbeat = |id: &DriveId| {
            (
                *id,
                Heartbeat {
                    incarnation: 1,
                    is_serving: true,
                    reachable: Arc::new(ids.clone()),
                    ..Heartbeat::default()
                },
            )
        };
        Self {
            supervisor: Supervisor::new(SupervisorConfig::new(LEADER, ids.len(), pg_count), now),
            now,
            map: ClusterMap::default(),
            buckets: BucketStates::default(),
            peers: Peers::new(),
            local_failed_probes: BTreeSet::new(),
            is_serving: true,
            running: ids.iter().skip(1).map(heartbeat).collect(),
            raft: RaftStatus { voters: ids, leader: Some(LEADER), ..RaftStatus::default() },
        }
    }

    /// Ticks for `seconds`, applies the map changes, and returns all commands.
    fn run(&mut self, seconds: u32) -> Vec<SupervisorCommand> {
        let mut all = Vec::new();
        for _ in 0..seconds * 4 {
            self.now = self.now + TICK;
            let now = self.now;
            for (id, heartbeat) in self.running.clone() {
                let peer = if id.belongs_to(LEADER_HOST) {
                    Peer::sibling(heartbeat, now)
                } else {
                    Peer::new(heartbeat, now, now)
                };
                self.peers.insert(id, peer);
            }
            let observed = Observations {
                map: &Arc::new(self.map.clone()),
                locks: &Locks::default(),
                buckets: &self.buckets,
                raft: &self.raft,
                peers: &self.peers,
                clock_skew_ms: &BTreeMap::new(),
                local_stats: DriveStats::default(),
                local_pg_sizes: &BTreeMap::new(),
                local_failed_probes: &self.local_failed_probes,
                is_serving: self.is_serving,
                has_quorum: true,
                external_address: None,
            };
            for command in self.supervisor.tick(now, &observed) {
                if let SupervisorCommand::ChangeMap(change) = &command {
                    self.map = self.map.apply(change).expect("the change is valid");
                }
                all.push(command);
            }
        }
        all
    }

    /// Applies a report of the primary of PG 0.
    fn report(&mut self, report: PgReport) {
        let mapping = apply_report(&self.map, (PgId(0), self.map.pgs[0].epoch, report)).expect("a change");
        self.map = self.map.apply(&MapChange::SetMappings(vec![mapping])).expect("accepted");
    }

    /// Has the primary of PG 0 step down for a stall, which ends before the next tick.
    fn step_down_for_stall(&mut self) {
        self.report(PgReport::Stalled(true));
        self.run(1);
        self.report(PgReport::SteppedDown(None));
        self.report(PgReport::Stalled(false));
    }

    /// Runs until the transfer of PG 0 begins, completes it, and returns the seconds until then.
    fn seconds_until_transfer(&mut self) -> u32 {
        for seconds in 0..4_000 {
            self.run(1);
            if let Some(target) = self.map.pgs[0].transfer_target {
                self.report(PgReport::CaughtUp(vec![target]));
                return seconds;
            }
        }
        panic!("no transfer begins");
    }

    fn heartbeat(&mut self, id: u16) -> &mut Heartbeat {
        self.running.get_mut(&DriveId(id)).expect("the drive is running")
    }

    fn down_drives(&self) -> Vec<u16> {
        self.map.drives.iter().filter(|(_, drive)| !drive.is_up).map(|(id, _)| id.0).collect()
    }

    fn drive(&self, id: u16) -> &Drive {
        &self.map.drives[&DriveId(id)]
    }
}

fn new_drive(id: DriveId) -> Drive {
    let process_id = ProcessId((id.0 % 256).into());
    Drive { process_id, shards: 1, store: id.to_string(), incarnation: 1, is_up: true, ..Drive::default() }
}

fn marking_down(drive: u16, reason: DownReason) -> SupervisorCommand {
    SupervisorCommand::Log(SupervisorEvent::MarkingDown { drive: DriveId(drive), reason })
}

fn count_map_changes(commands: &[SupervisorCommand]) -> usize {
    commands.iter().filter(|command| matches!(command, SupervisorCommand::ChangeMap(_))).count()
}

#[test]
fn pgs_are_mapped_only_after_all_initial_drives_have_registered() {
    let mut cluster = TestCluster::unregistered((1..=3).map(DriveId).collect(), 16);
    cluster.map.drives.insert(LEADER, new_drive(LEADER));
    cluster.run(1);
    assert!(!cluster.map.has_mappings());
}

/// Registers the drives of new hosts one by one, and returns the cluster before its next tick.
fn new_hosts(hosts: u16, drives: u16) -> TestCluster {
    let ids = (0..drives).flat_map(|slot| (1..=hosts).map(move |host| DriveId(host + 256 * slot)));
    let mut cluster = TestCluster::unregistered(ids.clone().collect(), 1_024);
    for id in ids {
        assert_eq!(cluster.run(1), [], "drive {id} has not registered");
        let location = Location { host: format!("host-{}", id.0 % 256), ..Location::default() };
        let register = MapChange::RegisterDrive(id, Drive { location, ..new_drive(id) });
        cluster.map = cluster.map.apply(&register).expect("a new drive");
    }
    cluster
}

/// Runs a new cluster beyond the rebalance delay, and checks that the map changes only once.
fn assert_first_plan_is_final(cluster: &mut TestCluster) {
    let policy = cluster.map.policy;
    let commands = cluster.run(120);
    assert_eq!((count_map_changes(&commands), cluster.map.pgs.len(), cluster.map.policy), (1, 1_024, policy));
}

#[test]
fn the_first_plan_of_new_hosts_is_final_and_balanced() {
    for (hosts, drives, replicas) in [(1, 3, 3), (1, 4, 3), (1, 6, 3), (1, 12, 5), (1, 24, 5), (3, 2, 5)] {
        let mut cluster = new_hosts(hosts, drives);
        assert_first_plan_is_final(&mut cluster);
        let (pgs, mean) = (&cluster.map.pgs, 1_024 * replicas / usize::from(hosts * drives));
        assert!(pgs.iter().all(|mapping| mapping.acting.len() == replicas), "{hosts} x {drives}");
        for id in cluster.map.drives.keys() {
            let stored = pgs.iter().filter(|mapping| mapping.acting.contains(id)).count();
            assert!(stored.abs_diff(mean) < mean / 5, "{hosts} x {drives}: drive {id} has {stored} PGs");
        }
    }
}

#[test]
fn the_first_plan_avoids_primaries_that_would_be_moved() {
    let mut cluster = new_hosts(1, 6);
    let drain = MapChange::SetState(DriveId(257), DriveState::Drained);
    cluster.map = cluster.map.apply(&drain).expect("the drive exists");
    assert_first_plan_is_final(&mut cluster);
}

#[test]
fn failover_is_immediate_and_rebalancing_waits_for_stable_membership() {
    let mut cluster = TestCluster::new(3);
    assert_eq!(cluster.run(20), []);
    let heartbeat = cluster.running.remove(&DriveId(2)).expect("running");
    assert!(cluster.run(3).contains(&marking_down(2, DownReason::HeartbeatTimeout)));
    assert!(cluster.map.pgs.iter().all(|mapping| mapping.primary != DriveId(2)));
    cluster.running.insert(DriveId(2), Heartbeat { is_serving: false, ..heartbeat });
    assert_eq!(cluster.run(20), [], "the drive is reachable but not serving yet");
    cluster.heartbeat(2).is_serving = true;
    assert_eq!(cluster.run(9).len(), 2, "the drive is marked up and rejoins, and nothing moves");
    assert!(cluster.drive(2).is_up);
}

#[test]
fn lost_replicas_are_backfilled_without_the_rebalance_delay_unless_paused() {
    for (state, is_paused) in
        [(DriveState::Out, false), (DriveState::Leaving, false), (DriveState::Out, true)]
    {
        let mut cluster = TestCluster::new(4);
        cluster.run(20);
        cluster.running.remove(&DriveId(2));
        cluster.run(3);
        assert_eq!(cluster.down_drives(), [2]);
        for change in [MapChange::PauseRebalance(is_paused), MapChange::SetState(DriveId(2), state)] {
            cluster.map = cluster.map.apply(&change).expect("accepted");
        }
        cluster.run(1);
        for mapping in &cluster.map.pgs {
            let is_due = mapping.acting.contains(&DriveId(2)) && !is_paused;
            assert_eq!(mapping.learners.len(), usize::from(is_due), "{state:?}: {mapping:?}");
        }
    }
}

#[test]
fn no_move_is_planned_until_a_hold_expires() {
    let mut cluster = TestCluster::new(4);
    // The wall clock of this cluster stays at 0.
    let hold = stria_placement::ClusterHold { id: 1, until_ms: 1, pauses_writes: false };
    for change in [MapChange::BeginHold(hold), MapChange::SetState(DriveId(4), DriveState::Leaving)] {
        cluster.map = cluster.map.apply(&change).expect("accepted");
    }
    let before = cluster.map.pgs.clone();
    cluster.run(60);
    assert_eq!(cluster.map.pgs, before);
    cluster.map.hold = Some(stria_placement::ClusterHold { until_ms: 0, ..hold });
    cluster.run(1);
    assert_eq!(cluster.map.hold, None);
    assert_ne!(cluster.map.pgs, before);
}

#[test]
fn no_move_is_planned_while_rebalancing_is_paused() {
    let mut cluster = TestCluster::new(4);
    let drain = MapChange::SetState(DriveId(2), DriveState::Drained);
    let leave = MapChange::SetState(DriveId(4), DriveState::Leaving);
    for change in [MapChange::PauseRebalance(true), drain, leave] {
        cluster.map = cluster.map.apply(&change).expect("accepted");
    }
    let before = cluster.map.pgs.clone();
    cluster.run(60);
    assert_eq!(cluster.map.pgs, before);

    cluster.map = cluster.map.apply(&MapChange::PauseRebalance(false)).expect("accepted");
    cluster.run(1);
    assert!(cluster.map.pgs.iter().any(|mapping| mapping.transfer_target.is_some()));
    assert!(cluster.map.pgs.iter().any(|mapping| !mapping.learners.is_empty()));
}

#[test]
#[ignore = "slow: simulates an hour"]
fn the_hold_down_grows_while_stalls_recur_and_starts_over_after_a_quiet_hour() {
    let mut cluster = TestCluster::new(3);
    let primary = cluster.map.pgs[0].primary;
    let hold_down_after = |quiet_seconds| {
        cluster.run(quiet_seconds);
        cluster.step_down_for_stall();
        let seconds = cluster.seconds_until_transfer();
        assert_eq!(cluster.map.pgs[0].primary, primary);
        seconds
    };
    assert_eq!([20, 5, 5, 5, 5, 3_600].map(hold_down_after), [30, 120, 480, 1_920, 3_600, 30]);
}

#[test]
fn a_new_leader_continues_the_hold_down_that_it_has_seen_as_a_follower() {
    let mut cluster = TestCluster::new(3);
    cluster.run(20);
    cluster.raft.leader = Some(DriveId(2));
    cluster.step_down_for_stall();
    assert_eq!(cluster.run(10), [], "only the leader logs it");
    cluster.raft.leader = Some(LEADER);
    assert_eq!(cluster.seconds_until_transfer(), 20);
}

#[test]
fn a_step_down_without_a_stall_causes_no_hold_down() {
    let mut cluster = TestCluster::new(3);
    cluster.run(20);
    cluster.report(PgReport::SteppedDown(None));
    assert_eq!(cluster.seconds_until_transfer(), 0);
}

#[test]
fn a_drained_successor_hands_over_to_a_drive_that_is_not_held_down() {
    let mut cluster = TestCluster::new(3);
    cluster.run(20);
    let held_down = cluster.map.pgs[0].primary;
    cluster.step_down_for_stall();
    let successor = cluster.map.pgs[0].primary;
    let drain = MapChange::SetState(successor, DriveState::Drained);
    cluster.map = cluster.map.apply(&drain).expect("the drive exists");
    assert_eq!(cluster.seconds_until_transfer(), 0);
    assert!(![held_down, successor].contains(&cluster.map.pgs[0].primary));
}

#[test]
fn a_stopped_drive_stays_down_despite_its_heartbeats() {
    let mut cluster = TestCluster::new(3);
    let stopped = MapChange::Stopped { drive: DriveId(2), incarnation: 1, active: Vec::new() };
    cluster.map = cluster.map.apply(&stopped).expect("accepted");
    assert_eq!(cluster.run(20), []);
}

#[test]
fn no_drive_is_marked_down_while_all_hosts_stop() {
    let mut cluster = TestCluster::new(5);
    cluster.is_serving = false;
    cluster.running.values_mut().for_each(|heartbeat| heartbeat.is_serving = false);
    cluster.run(1);
    cluster.running.remove(&DriveId(5));
    assert_eq!(count_map_changes(&cluster.run(5)), 0);
}

#[test]
fn a_pg_waits_ten_seconds_for_drives_that_were_shut_down() {
    let mut cluster = TestCluster::new(5);
    for drive in [DriveId(4), DriveId(5)] {
        cluster.running.remove(&drive);
        let stopped = MapChange::Stopped { drive, incarnation: 1, active: Vec::new() };
        for change in [MapChange::Shutdown { drive, incarnation: 1 }, stopped] {
            cluster.peers.remove(&drive);
            cluster.map = cluster.map.apply(&change).expect("it runs");
            cluster.run(1);
        }
    }
    let mut has_re_formed_after = |seconds| {
        cluster.run(seconds);
        cluster.map.pgs.iter().any(|mapping| mapping.is_re_formed())
    };
    assert_eq!([6, 4].map(&mut has_re_formed_after), [false, true]);
}

#[test]
fn a_drive_with_erratic_heartbeats_gets_more_time() {
    let mut cluster = TestCluster::new(3);
    let is_up_after = |cluster: &mut TestCluster, seconds| {
        let heartbeat = cluster.running.remove(&DriveId(2)).expect("running");
        cluster.run(seconds);
        let is_up = cluster.drive(2).is_up;
        cluster.running.insert(DriveId(2), heartbeat);
        cluster.run(1);
        is_up
    };
    let survived: Vec<bool> = (0..20).map(|_| is_up_after(&mut cluster, 3)).collect();
    assert_eq!((survived[0], survived[19]), (false, true));
    assert!(!is_up_after(&mut cluster, 10));
}

#[test]
fn a_drive_is_marked_out_after_the_interval_if_enough_drives_remain() {
    for (count, expected) in [(4, DriveState::Out), (3, DriveState::Active)] {
        let mut cluster = TestCluster::new(count);
        cluster.running.remove(&DriveId(2));
        cluster.run(1_790);
        assert_eq!(cluster.drive(2).state, DriveState::Active);
        cluster.run(20);
        assert_eq!(cluster.drive(2).state, expected, "{count} drives");
    }
}

#[test]
fn an_exhausted_metadata_reserve_is_not_reported_as_a_hung_drive() {
    let mut cluster = TestCluster::new(3);
    cluster.heartbeat(3).stats.flush_us = Some(12_000_000);
    cluster.heartbeat(3).is_metadata_full = true;
    assert!(cluster.run(1).contains(&marking_down(3, DownReason::MetadataFull)));
}

#[test]
fn drives_that_respond_but_cannot_work_are_marked_down() {
    let mut cluster = TestCluster::new(3);
    cluster.heartbeat(3).stats.flush_us = Some(12_000_000);
    assert!(cluster.run(1).contains(&marking_down(3, DownReason::HungDrive)));

    let mut cluster = TestCluster::new(3);
    Arc::make_mut(&mut cluster.heartbeat(2).reachable).remove(&DriveId(3));
    assert!(cluster.run(3).contains(&marking_down(3, DownReason::PartialPartition)));

    let mut cluster = TestCluster::new(3);
    // The leader is a witness here. As a storage drive, it would be reported as partially
    // partitioned.
    cluster.map.drives.get_mut(&LEADER).expect("exists").state = DriveState::Witness;
    cluster
        .running
        .values_mut()
        .for_each(|heartbeat| Arc::make_mut(&mut heartbeat.reachable).retain(|id| *id != LEADER));
    assert!(cluster.run(5).contains(&marking_down(1, DownReason::NoInboundConnections)));
}

#[test]
fn all_drives_of_a_leader_that_no_other_host_reaches_are_marked_down() {
    for (hosts, expected) in [(3, vec![1, 257, 513]), (1, vec![])] {
        let mut cluster = new_hosts(hosts, 3);
        cluster.run(1);
        for (_, heartbeat) in cluster.running.iter_mut().filter(|(id, _)| !id.belongs_to(LEADER_HOST)) {
            Arc::make_mut(&mut heartbeat.reachable).retain(|id| !id.belongs_to(LEADER_HOST));
        }
        cluster.run(8);
        assert_eq!(cluster.down_drives(), expected);
    }
}

/// With one change per drive, the PGs of a host with 24 drives would fail over 24 ticks late.
#[test]
fn all_drives_of_a_host_are_marked_down_and_up_in_one_change() {
    let mut cluster = new_hosts(3, 24);
    cluster.run(1);
    let all = cluster.running.clone();
    cluster.running.retain(|id, _| !id.belongs_to(HostId(2)));
    let commands = cluster.run(3);
    let drives = Vec::from_iter((0..24).map(|slot| 2 + 256 * slot));
    assert_eq!(cluster.down_drives(), drives);
    assert!(drives.iter().all(|id| commands.contains(&marking_down(*id, DownReason::HeartbeatTimeout))));
    assert_eq!(count_map_changes(&commands), 2, "the second change is the failover");
    assert!(cluster.map.pgs.iter().all(|mapping| !mapping.primary.belongs_to(HostId(2))));

    cluster.running = all;
    assert_eq!(count_map_changes(&cluster.run(1)), 2, "the second change starts their rejoin");
    assert!(cluster.down_drives().is_empty());
}

#[test]
fn a_leader_that_no_other_host_reaches_keeps_the_last_replica_of_a_pg_up() {
    let mut cluster = new_hosts(3, 3);
    cluster.run(1);
    let acting = vec![LEADER, DriveId(257)];
    let mapping = PgMapping { epoch: 1, primary: LEADER, incarnation: 1, acting, ..PgMapping::default() };
    cluster.map.pgs[0] = Arc::new(PgMapping { last_acting: mapping.acting.clone(), ..mapping });
    for (_, heartbeat) in cluster.running.iter_mut().filter(|(id, _)| !id.belongs_to(LEADER_HOST)) {
        Arc::make_mut(&mut heartbeat.reachable).retain(|id| !id.belongs_to(LEADER_HOST));
    }
    let commands = cluster.run(4);
    assert_eq!(cluster.down_drives(), [1, 513]);
    assert!(!commands.contains(&marking_down(257, DownReason::NoInboundConnections)));
}

#[test]
fn a_hung_drive_is_not_marked_down_together_with_the_other_replicas_of_a_pg() {
    let mut cluster = TestCluster::new(7);
    let others = Vec::from_iter(
        cluster
            .map
            .pgs
            .iter()
            .map(|mapping| &mapping.acting)
            .find_map(|acting| {
                let is_suitable = acting.contains(&DriveId(2)) && !acting.contains(&LEADER);
                is_suitable.then(|| acting.iter().copied().filter(|id| *id != DriveId(2)))
            })
            .expect("some PG has such replicas"),
    );
    cluster.running.retain(|id, _| !others.contains(id));
    // The leader has waited this long for a commit, which is no pause.
    cluster.supervisor.idle_since = None;
    cluster.now = cluster.now + Duration::from_secs(10);
    cluster.heartbeat(2).stats.flush_us = Some(12_000_000);
    assert!(!cluster.run(1).contains(&marking_down(2, DownReason::HungDrive)));
    assert_eq!(cluster.down_drives().len(), others.len());
}

#[test]
fn silence_during_a_pause_of_the_leader_does_not_count() {
    let mut cluster = TestCluster::new(3);
    let running = std::mem::take(&mut cluster.running);
    cluster.now = cluster.now + Duration::from_secs(15);
    cluster.run(1);
    assert!(cluster.down_drives().is_empty());
    cluster.running = running;
    cluster.running.remove(&DriveId(3));
    cluster.run(2);
    assert_eq!(cluster.down_drives(), [3]);
}

#[test]
fn a_drive_is_not_slow_for_the_time_of_a_pause_of_the_leader() {
    let mut cluster = TestCluster::new(4);
    for (id, flush_us) in [(2, 60_000), (3, 1_000), (4, 1_000)] {
        cluster.heartbeat(id).stats.flush_us = Some(flush_us);
    }
    cluster.run(1);
    cluster.now = cluster.now + Duration::from_secs(15);
    cluster.run(4);
    assert!(!cluster.drive(2).is_slow);
    cluster.run(2);
    assert!(cluster.drive(2).is_slow);
}

#[test]
fn a_follower_changes_nothing() {
    let mut cluster = TestCluster::new(3);
    cluster.raft.leader = Some(DriveId(3));
    cluster.running.remove(&DriveId(2));
    let scans = cluster.supervisor.planner.scans;
    assert_eq!(cluster.run(20), []);
    assert_eq!(cluster.supervisor.planner.scans, scans);
}

#[test]
fn the_leader_scans_the_pgs_only_after_a_change() {
    let mut cluster = TestCluster::new(4);
    let scans_in = |cluster: &mut TestCluster, seconds| {
        let before = cluster.supervisor.planner.scans;
        cluster.run(seconds);
        cluster.supervisor.planner.scans - before
    };
    assert_eq!(scans_in(&mut cluster, 20), 2, "the end of the rebalance delay changes the limits");
    assert_eq!(scans_in(&mut cluster, 600), 0);
    cluster.map = cluster.map.apply(&MapChange::PreferPrimary(999, LEADER)).expect("accepted");
    assert_eq!(scans_in(&mut cluster, 60), 2);
}

#[test]
fn an_abandoned_bucket_deletion_is_aborted_once() {
    let mut cluster = TestCluster::new(3);
    cluster.buckets.set(BucketId(7), BucketState::Deleting);
    assert_eq!(cluster.run(59), []);
    assert_eq!(cluster.run(10), [SupervisorCommand::AbortBucketDeletion(BucketId(7))]);
    cluster.buckets.set(BucketId(7), BucketState::Open);
    assert!(cluster.run(1).is_empty() && cluster.supervisor.timers.deletions.is_empty());
}

#[test]
fn a_loopback_or_former_address_is_replaced_with_the_external_one() {
    let at = |address: &str| Drive { address: address.into(), incarnation: 1, ..Drive::default() };
    let correct = |registered, external: &str| {
        let map = ClusterMap { drives: [(LEADER, at(registered))].into(), ..ClusterMap::default() };
        address_correction(&map, LEADER, external.parse().ok())
    };
    for registered in ["127.0.1.1:7000", "10.0.0.9:7000"] {
        let expected = MapChange::RegisterDrive(LEADER, at("10.0.0.1:7000"));
        assert_eq!(correct(registered, "10.0.0.1:7000"), Some(expected));
    }
    assert_eq!(correct("10.0.0.1:7000", "10.0.0.1:7000"), None);
    assert_eq!(correct("10.0.0.1:7000", "127.0.0.1:7000"), None);
    let moved = MapChange::RegisterDrive(LEADER, at("127.0.0.2:7000"));
    assert_eq!(correct("127.0.0.1:7000", "127.0.0.2:7000"), Some(moved));
}

#[test]
fn only_recent_heartbeats_show_that_a_peer_reaches_the_leader() {
    let now = MonoTime::default();
    let peer = |id, reachable: &[u16], at| {
        (DriveId(id), Peer::for_test(DriveId(id), reachable.iter().copied().map(DriveId).collect(), at))
    };
    let later = now + HEARTBEAT_TIMEOUT;
    assert!(is_reached_by_a_peer(&[peer(2, &[3], now), peer(3, &[1, 2], now)].into(), LEADER, now));
    assert!(!is_reached_by_a_peer(&[peer(2, &[3], now), peer(3, &[2], now)].into(), LEADER, now));
    assert!(!is_reached_by_a_peer(&[peer(2, &[1], now), peer(3, &[2], later)].into(), LEADER, later));
}

#[test]
fn replicas_are_balanced_once_all_sizes_are_known() {
    let mut cluster = TestCluster::new(8);
    let on_leader = (0..).zip(&cluster.map.pgs).filter(|(_, mapping)| mapping.acting.contains(&LEADER));
    let sizes: PgSizes = on_leader.map(|(pg, _)| (pg, Some(1 << 30))).collect();
    let loading = (0..).find(|pg| !sizes.contains_key(pg)).expect("a PG on other drives");
    cluster.heartbeat(2).pg_sizes = sizes;
    cluster.heartbeat(3).pg_sizes = [(loading, None)].into();
    cluster.run(80);
    cluster.heartbeat(3).pg_sizes.clear();
    cluster.map.rebalance_paused = true;
    cluster.run(130);
    assert!(cluster.map.exceptions.is_empty());

    cluster.map.rebalance_paused = false;
    cluster.run(62);
    let exceptions = cluster.map.exceptions.clone();
    let (pg, moved) = exceptions.first_key_value().expect("the leader has every large PG");
    assert!(cluster.map.pgs[usize::from(*pg)].learners.contains(&moved[0].to));

    cluster.heartbeat(2).pg_sizes.clear();
    cluster.run(70);
    assert_eq!(cluster.map.exceptions, exceptions, "the PGs were reported in a part of the period");
    cluster.run(60);
    assert!(cluster.map.exceptions.is_empty());
}
