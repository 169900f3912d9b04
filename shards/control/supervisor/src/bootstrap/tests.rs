//! Tests of the bootstrap decisions, on hosts with several drives.

use std::sync::Arc;

use stria_placement::DRIVE_ID_STRIDE;

use super::*;
use crate::Peer;

const NOW: MonoTime = MonoTime::from_nanos(0);

fn ids(ids: &[u16]) -> BTreeSet<DriveId> {
    ids.iter().copied().map(DriveId).collect()
}

fn address_of(host: u16) -> String {
    format!("10.0.0.{host}:7000")
}

/// A starting drive, in a cluster whose hosts all have the same number of initial drives.
struct Scenario {
    drive: StartingDrive,
    drives: u16,
}

impl Scenario {
    /// Hosts 1 to `seeds` are the seeds.
    fn new(id: u16, drives: u16, seeds: u16) -> Self {
        let host = id % DRIVE_ID_STRIDE;
        let drive = StartingDrive {
            id: DriveId(id),
            drive: Drive::default(),
            host: HostId(host),
            host_initial_drives: (0..drives).map(|slot| DriveId(host + DRIVE_ID_STRIDE * slot)).collect(),
            local_address: ([127, 0, 0, 1], 7000).into(),
            seeds: (1..=seeds).map(address_of).collect(),
            initial_hosts: None,
            pg_count: 0,
            key_ids: Vec::new(),
            initial_policy: InitialPolicy::default(),
            is_secondary: false,
            bootstraps_alone: false,
            started_at: NOW,
        };
        Self { drive, drives }
    }

    /// Hosts 1 to 3 are initial.
    fn with_discovery(id: u16, drives: u16) -> Self {
        let mut scenario = Self::new(id, drives, 0);
        scenario.drive.initial_hosts = Some(3);
        scenario
    }

    /// Returns the table after `peers` have responded. A process has the id of its host.
    fn table(&self, peers: &[u16]) -> PeerTable {
        let mut table = PeerTable::default();
        let hosts = Arc::make_mut(&mut table.hosts);
        hosts.own_addresses.insert(address_of(self.drive.host.0));
        for id in peers {
            let theirs = Self::new(*id, self.drives, 0).drive;
            let heartbeat = Heartbeat {
                drive: theirs.id,
                host: theirs.host,
                process_id: theirs.host.0.into(),
                initial_drives: theirs.host_initial_drives.into(),
                ..Heartbeat::default()
            };
            let peer = if theirs.host == self.drive.host {
                Peer::sibling(heartbeat, NOW)
            } else {
                hosts.processes.insert(address_of(theirs.host.0), heartbeat.process_id);
                Peer::new(heartbeat, NOW, NOW)
            };
            table.peers.insert(theirs.id, peer);
        }
        table
    }

    fn step(&self, table: &PeerTable) -> BootstrapStep {
        self.drive.next_step(table, NOW).expect("no conflict")
    }

    fn step_with(&self, peers: &[u16]) -> BootstrapStep {
        self.step(&self.table(peers))
    }
}

fn heartbeat_of(table: &mut PeerTable, id: u16) -> &mut Heartbeat {
    Arc::make_mut(&mut table.peers.get_mut(&DriveId(id)).expect("a peer").heartbeat)
}

#[test]
fn with_discovery_only_drive_1_bootstraps_and_only_with_all_initial_drives() {
    let step = |id, peers: &[u16]| Scenario::with_discovery(id, 1).step_with(peers);
    let initialize = BootstrapStep::Initialize(ids(&[1, 2, 3]));
    assert_eq!(step(1, &[2, 3]), initialize);
    assert_eq!(step(1, &[2, 3, 4, 5]), initialize, "drives 4 and 5 join later");
    for (id, peers) in [(1, &[2, 4, 5][..]), (2, &[3, 4, 5]), (4, &[2, 3])] {
        assert_eq!(step(id, peers), BootstrapStep::WaitForPeers, "drive {id} with {peers:?}");
    }
    for (id, peers) in [(2, &[1, 3][..]), (4, &[1, 2, 3])] {
        assert_eq!(step(id, peers), BootstrapStep::WaitForLeader, "drive {id} with {peers:?}");
    }
    // A discovered address that has not responded may be a second drive 1.
    let first = Scenario::with_discovery(1, 1);
    for (peers, expected) in [(&[2, 3][..], BootstrapStep::WaitForPeers), (&[2, 3, 9], initialize)] {
        let mut table = first.table(peers);
        Arc::make_mut(&mut table.hosts).discovered.insert(address_of(9), NOW);
        assert_eq!(first.step(&table), expected);
    }
}

#[test]
fn bootstrap_waits_for_every_announced_drive_of_every_initial_host() {
    for first in [Scenario::new(1, 2, 3), Scenario::with_discovery(1, 2)] {
        let others = [2, 3, 257, 258, 259];
        assert_eq!(first.step_with(&others), BootstrapStep::Initialize(ids(&[1, 2, 3, 257, 258])));
        for missing in others {
            let table = first.table(&Vec::from_iter(others.into_iter().filter(|id| *id != missing)));
            assert_eq!(first.step(&table), BootstrapStep::WaitForPeers, "without drive {missing}");
            assert_eq!(first.drive.missing_initial_drives(&table), [DriveId(missing)]);
            assert_eq!(first.drive.initial_drives(&table, NOW).map(|drives| drives.len()), Some(6));
        }
        assert_eq!(first.drive.initial_drives(&first.table(&[2, 257, 258]), NOW), None, "host 3 is silent");
    }
}

#[test]
fn a_host_without_seeds_bootstraps_from_its_own_drives() {
    assert_eq!(Scenario::new(1, 3, 0).step_with(&[257]), BootstrapStep::WaitForPeers);
    assert_eq!(Scenario::new(257, 3, 0).step_with(&[1, 513]), BootstrapStep::WaitForLeader);
    let voters = |drives, peers: &[u16]| Scenario::new(1, drives, 0).step_with(peers);
    assert_eq!(voters(4, &[257, 513, 769]), BootstrapStep::Initialize(ids(&[1, 257, 513])));
    assert_eq!(voters(2, &[257]), BootstrapStep::Initialize(ids(&[1, 257])), "a mirror");
}

#[test]
fn no_host_has_a_majority_of_the_initial_voters() {
    let drives = [1, 257, 513, 769, 1025, 2, 3];
    let initial = drives.map(|id| (DriveId(id), HostId(id % DRIVE_ID_STRIDE)));
    assert_eq!(choose_voters(&initial.into()), ids(&[1, 2, 3]));
}

#[test]
fn two_hosts_that_announce_the_same_drive_block_the_bootstrap() {
    let first = Scenario::new(1, 2, 3);
    let mut table = first.table(&[2, 3, 257, 258, 259]);
    heartbeat_of(&mut table, 258).process_id = 99;
    assert_eq!(first.step(&table), BootstrapStep::WaitForLeader);
    let mut table = first.table(&[2, 3, 257, 258, 259]);
    table.rejections.insert(2, "a duplicate".into());
    assert_eq!(first.step(&table), BootstrapStep::WaitForPeers);
    assert_eq!(first.drive.describe_wait(&table, &[]), "10.0.0.2:7000 (a duplicate)");
}

#[test]
fn an_older_release_that_no_member_admits_names_the_version_of_the_cluster() {
    let joining = Scenario::new(3, 1, 2);
    let mut table = joining.table(&[1, 2]);
    let newer = version_max() + 1;
    let names_version = |table: &PeerTable| {
        let text = joining.drive.describe_wait(table, &[]);
        text.contains(&format!("protocol version {newer}")) && text.contains("docs/how-to/upgrade.md")
    };
    for (id, version) in [(1, newer), (2, version_max())] {
        heartbeat_of(&mut table, id).has_cluster = true;
        heartbeat_of(&mut table, id).version_max = version;
    }
    assert!(!names_version(&table), "drive 2 has this release, so the upgrade is not finalized");
    heartbeat_of(&mut table, 2).version_max = newer;
    assert!(names_version(&table));
    heartbeat_of(&mut table, 1).reachable = ids(&[1, 2, 3]).into();
    assert!(!names_version(&table), "drive 1 admits it");
}

#[test]
fn a_new_drive_joins_although_an_initial_drive_is_dead_unless_its_id_has_a_vote() {
    for (id, expected) in [(769, BootstrapStep::WaitForLeader), (257, BootstrapStep::WaitForPeers)] {
        let empty = Scenario::new(id, 3, 0);
        let mut table = empty.table(&[1]);
        heartbeat_of(&mut table, 1).has_cluster = true;
        assert_eq!(empty.step(&table), BootstrapStep::WaitForPeers, "no leader is known");
        heartbeat_of(&mut table, 1).voters = Some(ids(&[1, 257, 513]));
        assert_eq!(empty.step(&table), expected, "drive {id}");
    }
}

#[test]
fn the_first_leader_adds_only_the_initial_drives_as_learners() {
    let leader = Scenario::new(1, 4, 0);
    let table = leader.table(&[257, 513, 769, 1025]);
    let next = |raft: &RaftStatus| leader.drive.missing_learners(&table, raft, NOW);
    let raft = RaftStatus { voters: ids(&[1, 257, 513]), leader: Some(DriveId(1)), ..RaftStatus::default() };
    assert_eq!(next(&raft), [DriveId(769)]);
    assert_eq!(next(&RaftStatus { voters: ids(&[1]), ..raft.clone() }), [257, 513, 769].map(DriveId));
    assert_eq!(next(&RaftStatus { leader: Some(DriveId(257)), ..raft.clone() }), []);
    assert_eq!(next(&RaftStatus { learners: ids(&[769]), ..raft }), []);
}

#[test]
fn a_sibling_does_not_vouch_for_a_voter_if_other_hosts_vote() {
    let voter = Scenario::new(1, 3, 0);
    let waits = |peers, voters| voter.drive.awaits_first_heartbeat(&voter.table(peers), &ids(voters), NOW);
    assert!(waits(&[257], &[1, 2, 257]) && waits(&[], &[1, 257, 513]));
    assert!(!waits(&[2], &[1, 2, 257]) && !waits(&[257], &[1, 257, 513]));
}

#[test]
fn a_voter_stops_waiting_for_other_hosts_only_if_its_own_has_a_majority() {
    let voter = Scenario::new(1, 3, 0);
    let waits = |voters| voter.drive.awaits_first_heartbeat(&voter.table(&[]), &ids(voters), NOW + PEER_WAIT);
    assert!(waits(&[1, 2, 3]) && waits(&[1, 257, 2, 258]) && waits(&[1, 257, 513]));
    assert!(!waits(&[1]) && !waits(&[1, 257, 2]));
}

#[test]
fn a_drive_awaits_all_members_unless_one_serves() {
    let scenario = Scenario::new(1, 4, 0);
    let drives = [1, 257, 513, 769].map(|id| (DriveId(id), Drive::default()));
    let mut map = ClusterMap { drives: drives.into(), ..ClusterMap::default() };
    let mut table = scenario.table(&[257]);
    assert_eq!(scenario.drive.count_silent_members(&table, &map), 2);
    map.drives.insert(DriveId(769), Drive { state: DriveState::Out, ..Drive::default() });
    assert_eq!(scenario.drive.count_silent_members(&table, &map), 1);
    heartbeat_of(&mut table, 257).is_serving = true;
    assert_eq!(scenario.drive.count_silent_members(&table, &map), 0);
}

#[test]
fn only_a_host_that_is_alone_registers_its_local_address() {
    let alone = Scenario::new(1, 3, 0);
    let (mut table, mut map) = (alone.table(&[257, 513]), ClusterMap::default());
    let address = |table: &PeerTable, map: &ClusterMap, voters: &[u16]| {
        alone.drive.address(table, map, &ids(voters)).map(|address| address.to_string())
    };
    map.drives.insert(DriveId(1), Drive { address: address_of(1), ..Drive::default() });
    assert_eq!(address(&table, &map, &[1, 257, 513]).as_deref(), Some("127.0.0.1:7000"));
    assert_eq!(address(&table, &map, &[1, 2, 257]), None);
    map.drives.insert(DriveId(2), Drive::default());
    assert_eq!(address(&table, &map, &[1, 257, 513]), Some(address_of(1)), "host 2 knows this address");
    Arc::make_mut(&mut table.hosts).external_address = address_of(8).parse().ok();
    assert_eq!(address(&table, &map, &[1, 257, 513]), Some(address_of(8)));
}

#[test]
fn a_drive_is_ignored_until_a_member_admits_it_or_a_sibling_joins() {
    let scenario = Scenario::new(4, 2, 3);
    let mut table = scenario.table(&[1, 260]);
    assert!(!scenario.drive.is_ignored_by_cluster(&table), "there is no cluster");
    heartbeat_of(&mut table, 1).has_cluster = true;
    assert!(scenario.drive.is_ignored_by_cluster(&table));

    let mut admitted = table.clone();
    heartbeat_of(&mut admitted, 1).reachable = Arc::new(ids(&[1, 4]));
    assert!(!scenario.drive.is_ignored_by_cluster(&admitted));
    heartbeat_of(&mut table, 260).has_cluster = true;
    assert!(!scenario.drive.is_ignored_by_cluster(&table));
}
