//! Tests of the options that a host gives to its supervisor.

use super::*;

const PAIR: InitialPolicy = InitialPolicy { replicas: Some(2), is_pair: true };

/// Registers the drives `ids` of a new cluster. `host_of` names the failure domain of each.
fn registered(ids: &[u16], policy: InitialPolicy, host_of: fn(DriveId) -> String) -> TestCluster {
    let ids = BTreeSet::from_iter(ids.iter().copied().map(DriveId));
    let mut cluster = TestCluster::unregistered(ids.clone(), 16);
    cluster.supervisor.config.initial_policy = policy;
    for id in ids {
        let location = Location { host: host_of(id), ..Location::default() };
        let change = MapChange::RegisterDrive(id, Drive { location, ..new_drive(id) });
        cluster.map = cluster.map.apply(&change).expect("accepted");
    }
    cluster
}

fn own_host(id: DriveId) -> String {
    id.host().to_string()
}

#[test]
fn a_pair_has_its_settings_before_its_first_mappings() {
    for drives_per_host in [1, 2, 8] {
        let ids = Vec::from_iter((0..drives_per_host).flat_map(|slot| [1 + 256 * slot, 2 + 256 * slot]));
        let mut cluster = registered(&ids, PAIR, own_host);
        let changes = cluster.run(2).into_iter().filter_map(|command| match command {
            SupervisorCommand::ChangeMap(change) => Some(change),
            _ => None,
        });
        let mut later = changes.skip_while(|change| !matches!(change, MapChange::SetMappings(_)));
        assert!(later.all(|change| !matches!(change, MapChange::SetPolicy(_))));
        let map = &cluster.map;
        assert!(map.is_pair() && map.pgs.len() == 16);
        assert!(map.pgs.iter().all(|mapping| mapping.acting.len() == 2 && map.has_quorum(mapping)));
    }
}

#[test]
fn the_initial_policy_neither_blocks_a_cluster_nor_changes_an_existing_one() {
    let one_domain = registered(&[1, 257, 2, 258], PAIR, |_| "same".to_owned());
    for mut cluster in [registered(&[1], PAIR, own_host), registered(&[1, 2, 3], PAIR, own_host), one_domain]
    {
        cluster.run(2);
        assert!(cluster.map.pgs.iter().all(|mapping| cluster.map.has_quorum(mapping)));
        assert_eq!((cluster.map.pgs.len(), cluster.map.replicas(), cluster.map.is_pair()), (16, 2, false));
    }
    let mut existing = TestCluster::new(2);
    existing.supervisor.config.initial_policy = PAIR;
    existing.run(2);
    assert_eq!((existing.map.replicas(), existing.map.is_pair()), (3, false));
}

#[test]
fn a_secondary_hands_over_the_leadership_once_after_each_change() {
    let transfers = |cluster: &mut TestCluster| {
        cluster.run(100).iter().filter(|command| **command == SupervisorCommand::TransferLeadership).count()
    };
    let mut cluster = TestCluster::new(3);
    assert_eq!(transfers(&mut cluster), 0);
    cluster.supervisor.config.is_secondary = true;
    assert_eq!(transfers(&mut cluster), 1);
    let heartbeat = cluster.running.remove(&DriveId(3)).expect("it runs");
    assert_eq!(transfers(&mut cluster), 0, "a voter is down");
    cluster.running.insert(DriveId(3), heartbeat);
    assert_eq!(transfers(&mut cluster), 1);
}
