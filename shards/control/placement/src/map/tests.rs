//! Tests of cluster map changes.

use super::*;

fn node(store: &str, incarnation: u64) -> Node {
    let (address, store) = ("127.0.0.1:7001".into(), store.into());
    Node { address, cores: 2, store, incarnation, is_up: true, ..Node::default() }
}

#[test]
fn a_node_id_belongs_to_one_store_and_to_its_newest_start() {
    let id = NodeId(2);
    let map = ClusterMap::default().apply(&MapChange::RegisterNode(id, node("a", 5))).expect("new");
    assert_eq!(map.apply(&MapChange::RegisterNode(id, node("b", 6))), Err(MapError::DifferentStore));
    assert_eq!(map.apply(&MapChange::RegisterNode(id, node("a", 4))), Err(MapError::StaleIncarnation));
    let down = MapChange::SetLiveness { node: id, incarnation: 5, is_up: false };
    assert!(!map.apply(&down).expect("known").nodes[&id].is_up);
    let moved = Node { address: "127.0.0.2:7001".into(), ..node("a", 6) };
    let map = map.apply(&MapChange::RegisterNode(id, moved)).expect("restarted");
    assert_eq!(map.nodes[&id].address, "127.0.0.2:7001");
    assert_eq!(
        map.apply(&down),
        Err(MapError::NoSuchNode),
        "the observation was of the previous incarnation"
    );
}

#[test]
fn restart_clears_the_slow_flag() {
    let slow = |incarnation| MapChange::SetSlow { node: NodeId(2), incarnation, is_slow: true };
    let map = ClusterMap::default().apply(&MapChange::RegisterNode(NodeId(2), node("a", 5))).expect("new");
    assert_eq!(
        map.apply(&slow(4)),
        Err(MapError::NoSuchNode),
        "the observation was of the previous incarnation"
    );
    let map = map.apply(&slow(5)).expect("known");
    assert!(map.nodes[&NodeId(2)].is_slow);
    let map = map.apply(&MapChange::RegisterNode(NodeId(2), node("a", 6))).expect("restarted");
    assert!(!map.nodes[&NodeId(2)].is_slow);
}

#[test]
fn an_old_copy_of_a_node_is_refused_however_often_it_starts() {
    let id = NodeId(2);
    let start = |incarnation, boot_ids: &[u64]| {
        MapChange::RegisterNode(id, Node { boot_ids: boot_ids.to_vec(), ..node("a", incarnation) })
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
fn witness_keeps_its_state_and_out_node_returns_as_active() {
    let witness = Node { state: NodeState::Witness, ..node("a", 1) };
    let map = ClusterMap::default().apply(&MapChange::RegisterNode(NodeId(3), witness)).expect("new");
    for state in [NodeState::Drained, NodeState::Active] {
        assert_eq!(map.apply(&MapChange::SetState(NodeId(3), state)), Err(MapError::Witness));
    }
    let map = map.apply(&MapChange::RegisterNode(NodeId(1), node("b", 1))).expect("new");
    let set_state = MapChange::SetState(NodeId(1), NodeState::Out);
    assert_eq!(map.apply(&set_state), Err(MapError::Outdated), "it is up");
    let set_up = |is_up| MapChange::SetLiveness { node: NodeId(1), incarnation: 1, is_up };
    let absent = map.apply(&set_up(false)).and_then(|map| map.apply(&set_state)).expect("known");
    for back in [set_up(true), MapChange::RegisterNode(NodeId(1), node("b", 2))] {
        assert_eq!(absent.apply(&back).expect("known").nodes[&NodeId(1)].state, NodeState::Active);
    }
}

#[test]
fn each_epoch_follows_the_last_one() {
    let acting = vec![NodeId(1), NodeId(2)];
    let mapping = |epoch, last_acting: &[u16]| PgMapping {
        epoch,
        primary: NodeId(1),
        acting: acting.clone(),
        last_acting: last_acting.iter().copied().map(NodeId).collect(),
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
        PgMapping { learners: vec![NodeId(3)], transfer_target: Some(NodeId(2)), ..mapping(1, &[1]) };
    assert_eq!(set_mapping(&map, learns.clone()).mapping(PgId(3)), Some(&Arc::new(learns)));
}

#[test]
fn a_node_leaves_when_it_stores_nothing_and_does_not_return() {
    let map = ClusterMap::default().apply(&MapChange::RegisterNode(NodeId(2), node("a", 1))).expect("new");
    let mapping = PgMapping { epoch: 1, last_acting: vec![NodeId(2)], ..PgMapping::default() };
    let stores = map.apply(&MapChange::SetMappings(vec![(0, mapping)])).expect("never refused");
    let set_state = |state| MapChange::SetState(NodeId(2), state);
    assert_eq!(stores.apply(&set_state(NodeState::Removed)), Err(MapError::HasPgs));
    let leaving = map.apply(&set_state(NodeState::Leaving)).expect("known");
    let leaving = leaving.apply(&MapChange::RegisterNode(NodeId(2), node("a", 2))).expect("restarted");
    assert_eq!(leaving.nodes[&NodeId(2)].state, NodeState::Leaving, "a start changes nothing about that");
    let removed = leaving.apply(&set_state(NodeState::Removed)).expect("it stores nothing");
    assert_eq!(removed.apply(&MapChange::RegisterNode(NodeId(2), node("a", 3))), Err(MapError::Removed));
    assert_eq!(removed.apply(&set_state(NodeState::Active)), Err(MapError::Removed));
}

#[test]
fn a_witness_stays_until_there_is_another_node() {
    let register = |map: &ClusterMap, id: u16, state| {
        map.apply(&MapChange::RegisterNode(NodeId(id), Node { state, ..node(&id.to_string(), 1) }))
            .expect("new")
    };
    let two = register(&register(&ClusterMap::default(), 1, NodeState::Active), 2, NodeState::Active);
    let three = register(&two, 3, NodeState::Witness);
    let leave = MapChange::SetState(NodeId(3), NodeState::Leaving);
    assert_eq!(three.apply(&leave), Err(MapError::WitnessNeeded));
    let left = register(&three, 4, NodeState::Witness).apply(&leave).expect("another one is there");
    assert!(left.apply(&MapChange::SetState(NodeId(3), NodeState::Removed)).is_ok());
}

#[test]
fn admin_command_is_not_replayed() {
    let map = ClusterMap::default().apply(&MapChange::RegisterNode(NodeId(2), node("a", 1))).expect("new");
    let order =
        MapChange::Admin("signature".into(), Box::new(MapChange::SetState(NodeId(2), NodeState::Drained)));
    let drained = map.apply(&order).expect("known");
    assert_eq!(drained.nodes[&NodeId(2)].state, NodeState::Drained);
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
        PgMapping { epoch: 7, incarnation: u64::MAX, acting: vec![NodeId(1)], ..PgMapping::default() };
    let set_up = MapChange::SetLiveness { node: NodeId(3), incarnation: 9, is_up: true };
    let register = MapChange::RegisterNode(NodeId(1), node("a", 1));
    let slow = MapChange::SetSlow { node: NodeId(3), incarnation: 9, is_slow: true };
    let end = MapChange::Shutdown { node: NodeId(3), incarnation: 9 };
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
fn a_liveness_change_of_several_nodes_skips_those_that_have_restarted_or_stopped() {
    let down = Node { is_up: false, ..node("a", 5) };
    let nodes = [
        Node { incarnation: 6, ..down.clone() },
        Node { has_stopped: true, ..down.clone() },
        Node { state: NodeState::Out, ..down.clone() },
        down,
    ];
    let map = ClusterMap { nodes: (1..).map(NodeId).zip(nodes).collect(), ..ClusterMap::default() };
    let up = (1..=5).map(|id| NodeLiveness { node: NodeId(id), incarnation: 5, is_up: true });
    let map = map.apply(&MapChange::SetLivenessOfNodes(up.collect())).expect("never rejected");
    assert_eq!(Vec::from_iter(map.nodes.values().map(|node| node.is_up)), [false, false, true, true]);
    assert_eq!(map.nodes[&NodeId(3)].state, NodeState::Active);
}
