//! Three nodes that store the same placement groups.

use std::rc::Rc;

use stria_base::PgId;
use stria_engine::EngineError;
use stria_env::{Env, sync::join_all};
use stria_pg::BodySink;
use stria_placement::{MapChange, NodeId, NodeState};
use stria_store::StoreError;

use crate::{
    cluster::{Nodes, Touch, address},
    cluster_clients::{KEYS, PGS, delete, get, pg_of, put},
    cluster_rows,
    cluster_run::{Shape, nodes, nodes_of},
    seeds::{OPS_DEFAULT, Workload, run_one},
};

const SECOND_NS: u64 = 1_000_000_000;

/// Runs a test on a cluster once its three nodes have started.
pub(crate) fn on_three(nodes: Rc<Nodes>, test: impl AsyncFnOnce(Rc<Nodes>) + 'static) {
    let all = async move |nodes: Rc<Nodes>| {
        for node in 1..=3 {
            nodes.start(node).await;
        }
        test(nodes).await;
    };
    nodes.world.clone().run(all(nodes)).expect("it ends");
}

#[test]
fn what_one_node_was_told_all_nodes_know() {
    on_three(nodes(1, 2, Shape::Three), async |nodes| {
        let begun_ns = nodes.world.now_ns();
        let sizes = [0, 100, 32_768, 100_000, 3_000_000];
        for key in 0..30 {
            let routers = nodes.routers(key as u16 % 3 + 1);
            put(&routers[key as usize % routers.len()], key, key + 1, sizes[key as usize % 5])
                .await
                .expect("all nodes are up");
        }
        assert!(nodes.world.now_ns() - begun_ns < 5 * SECOND_NS, "a new cluster serves at once");
        for node in 1..=3 {
            for key in 0..30 {
                let found = get(&nodes.routers(node)[0], key).await;
                assert_eq!(found.expect("all nodes are up"), key + 1, "key {key} at node {node}");
            }
        }
        assert!(nodes.become_whole(10).await, "all members have all rows");
    });
}

/// Only the first two nodes have the objects. The first is replaced by a fourth, and the second dies as soon as the map says so: the two that are left are a
/// majority.
#[test]
fn a_new_member_counts_only_with_what_its_predecessor_had() {
    on_three(nodes(1, 2, Shape::Three), async |nodes| {
        nodes.kill(3, false);
        for key in 0..KEYS {
            put(&nodes.routers(1)[0], key, key + 1, 100).await.expect("two nodes are up");
        }
        nodes.cut_links(3, true, true);
        nodes.start(3).await;
        nodes.start(4).await;
        nodes.change(&MapChange::SetState(NodeId(1), NodeState::Leaving));
        let until_ns = nodes.world.now_ns() + 60 * SECOND_NS;
        while (0..PGS).all(|pg| nodes.members(PgId(pg)).contains(&1)) {
            assert!(nodes.world.now_ns() < until_ns, "the first node is replaced{}", nodes.describe());
            nodes.world.sleep_until(nodes.world.now_ns() + 100_000).await;
        }
        nodes.kill(2, false);
        nodes.cut_links(3, false, true);
        nodes.world.sleep_until(nodes.world.now_ns() + 20 * SECOND_NS).await;
        for key in 0..KEYS {
            assert_eq!(get(&nodes.routers(4)[0], key).await.expect("one node is dead"), key + 1, "key {key}");
        }
    });
}

/// Where nodes are far from each other, how long a write takes tells how often it has to wait for another node.
#[test]
fn a_write_takes_one_round_trip_and_another_to_reach_its_primary() {
    const WAY_NS: u64 = 20_000_000;
    on_three(nodes(1, 2, Shape::Three), async |nodes| {
        let write = async |node: u16, key: u64, bytes: u64| {
            let begun_ns = nodes.world.now_ns();
            put(&nodes.routers(node)[0], key, key + 1, bytes).await.expect("all nodes are up");
            nodes.world.now_ns() - begun_ns
        };
        for far in [false, true] {
            nodes.network.set_distance(if far { WAY_NS } else { 0 });
            for (node, key) in (1..=3).flat_map(|node| (0..u64::from(PGS)).map(move |key| (node, key))) {
                let trips = if nodes.primary(pg_of(key)) == node { 1 } else { 2 };
                let took_ns = write(node, key, 1_000).await;
                let ways = took_ns / WAY_NS;
                // The first writes open the links.
                assert!(!far || ways == 2 * trips, "key {key} at node {node}: {took_ns} ns");
            }
        }
    });
}

/// Memory for the newest records in the test of a slow member, bytes; and the most that all records may take there: four times as much wait for the drive
/// at most, and what is under way.
const NEWEST_BYTES: usize = 512 << 10;
const RECORD_BYTES_MAX: u64 = 8 * NEWEST_BYTES as u64;

/// Lets eight clients write so many objects each through the first two nodes. Returns the time that 99 of 100 writes stay below, nanoseconds.
async fn write_many(nodes: &Rc<Nodes>, writes: u64, bytes: u64) -> u64 {
    const CLIENTS: u64 = 8;
    let client = async |client: u64| {
        let (mut took, router) = (Vec::new(), &nodes.routers(client as u16 % 2 + 1)[0]);
        for nth in 0..writes {
            let begun_ns = nodes.world.now_ns();
            put(router, client + CLIENTS * (nth % 10), nth + 1, bytes).await.expect("all nodes are up");
            took.push(nodes.world.now_ns() - begun_ns);
            assert!(nodes.record_bytes() < RECORD_BYTES_MAX, "{} bytes of records", nodes.record_bytes());
        }
        took
    };
    let mut took = join_all((0..CLIENTS).map(client)).await.concat();
    took.sort_unstable();
    took[took.len() * 99 / 100]
}

#[test]
fn one_slow_member_slows_no_write_and_fills_no_memory() {
    let nodes = nodes(1, 2, Shape::Three);
    nodes.log_bytes_max.set(NEWEST_BYTES);
    on_three(nodes, async |nodes| {
        assert!(nodes.become_whole(10).await);
        let usual = [write_many(&nodes, 600, 3_000).await, write_many(&nodes, 50, 200_000).await];
        nodes.slow_down(3, 10_000);
        nodes.call_slow(3, true);
        assert!(nodes.become_whole(60).await, "it gives its primaries away{}", nodes.describe());
        let slow = [write_many(&nodes, 1_000, 3_000).await, write_many(&nodes, 50, 200_000).await];
        assert!(slow.iter().zip(usual).all(|(slow, usual)| *slow < 2 * usual), "{usual:?} ns, then {slow:?}");
        nodes.slow_down(3, 1);
        nodes.call_slow(3, false);
        assert!(nodes.become_whole(60).await, "it follows again{}", nodes.describe());
        for key in 0..80 {
            assert_eq!(get(&nodes.routers(3)[0], key).await.expect("all nodes are up"), 41 + key / 8);
        }
    });
}

#[test]
fn deletions_find_room_at_the_node_that_has_least() {
    on_three(nodes_of(2, 1, Shape::Witness, [60, 20, 60, 60]), async |nodes| {
        let router = nodes.routers(1).pop().expect("it is up");
        // Of every fourth key the versions are kept.
        let mut put_keys = Vec::new();
        let refused = loop {
            let key = put_keys.len() as u64 * 4;
            match put(&router, key, 1, 30_000).await {
                Ok(()) => put_keys.push(key),
                Err(error) => break error,
            }
        };
        assert!(matches!(refused, EngineError::Store(StoreError::Full { .. })), "{refused:?}");
        assert!(put_keys.len() > 300, "{} objects fill a drive", put_keys.len());
        for key in &put_keys {
            delete(&router, *key).await.unwrap_or_else(|error| panic!("key {key}: {error:?}"));
        }
        let begun_ns = nodes.world.now_ns();
        while put(&router, 0, 2, 30_000).await.is_err() {
            assert!(nodes.world.now_ns() - begun_ns < 60 * SECOND_NS, "there is room again");
            nodes.world.sleep_until(nodes.world.now_ns() + SECOND_NS).await;
        }
        assert!(nodes.become_whole(60).await, "both have all rows{}", nodes.describe());
    });
}

#[test]
fn bodies_that_one_node_cannot_read_come_from_another() {
    const BODIES: u64 = 24;
    on_three(nodes(3, 2, Shape::Three), async |nodes| {
        for key in 0..BODIES {
            let bytes = [100, 30_000, 300_000][key as usize % 3];
            put(&nodes.routers(1)[0], key, key + 1, bytes).await.expect("all nodes are up");
        }
        assert!(nodes.become_whole(10).await, "all members have all rows");
        assert_eq!(cluster_rows::damage(&nodes, 2, PGS).await, BODIES, "bodies at node 2");
        for node in [2, 1, 3] {
            for key in 0..BODIES {
                let found = get(&nodes.routers(node)[0], key).await;
                assert_eq!(found.expect("two nodes have it"), key + 1, "key {key} at node {node}");
            }
        }
    });
}

/// A new primary that nobody can follow by records shows its rows to one member after the other: until one has them, the others are what is left.
#[test]
fn a_slow_copy_does_not_cost_the_last_other_one() {
    on_three(nodes(6, 1, Shape::Three), async |nodes| {
        let key = |nth| 12 * nth;
        assert_eq!(nodes.primary(pg_of(key(1))), 1);
        for nth in 0..60 {
            put(&nodes.routers(1)[0], key(nth), nth + 1, 100_000).await.expect("all nodes are up");
        }
        assert!(nodes.become_whole(10).await, "all members have all rows");
        nodes.cut_links(1, true, true);
        let router = nodes.routers(1)[0].clone();
        router.env().clone().spawn(async move { drop(put(&router, key(60), 61, 100).await) });
        nodes.world.sleep_until(nodes.world.now_ns() + SECOND_NS / 2).await;
        (1..=3).for_each(|node| nodes.kill(node, true));
        nodes.cut_links(1, false, true);
        for node in 1..=3 {
            nodes.start(node).await;
        }
        let copies = |node: &u16| nodes.node(*node).store_of(PgId(0)).is_incomplete(PgId(0));
        let (taught, other) = loop {
            nodes.world.sleep_until(nodes.world.now_ns() + SECOND_NS / 1_000).await;
            if let Some(taught) = (2..=3).find(copies) {
                break (taught, 5 - taught);
            }
        };
        nodes.slow_down(taught, 100_000);
        for _ in 0..24_000 {
            nodes.world.sleep_until(nodes.world.now_ns() + SECOND_NS / 2_000).await;
            assert!(copies(&taught) && !copies(&other), "node {other} waits for its turn");
        }
        nodes.kill(1, true);
        nodes.slow_down(taught, 1);
        nodes.world.sleep_until(nodes.world.now_ns() + 20 * SECOND_NS).await;
        for nth in 0..60 {
            let found = get(&nodes.routers(other)[0], key(nth)).await;
            assert_eq!(
                found.unwrap_or_else(|error| panic!("object {nth}: {error:?}{}", nodes.describe())),
                nth + 1
            );
        }
    });
}

/// The node that is full would have to take what the others went on with, once one of them has died.
#[test]
fn one_full_node_and_a_dead_one_leave_everything_readable() {
    on_three(nodes_of(2, 1, Shape::Three, [60, 60, 20, 60]), async |nodes| {
        // Of a placement group whose primary has room.
        let key = |nth| 12 * nth;
        assert_eq!(nodes.primary(pg_of(key(1))), 1);
        let mut count = 0;
        while put(&nodes.routers(1)[0], key(count), count + 1, 100_000).await.is_ok() {
            count += 1;
        }
        assert!(count > 100, "{count} objects fill a drive");
        nodes.kill(1, true);
        nodes.world.sleep_until(nodes.world.now_ns() + 20 * SECOND_NS).await;
        let router = nodes.routers(2).pop().expect("it is up");
        for nth in 0..count {
            let found = get(&router, key(nth)).await;
            assert_eq!(found.unwrap_or_else(|error| panic!("object {nth}: {error:?}")), nth + 1);
            delete(&router, key(nth)).await.unwrap_or_else(|error| panic!("object {nth}: {error:?}"));
        }
    });
}

/// Fills the small drive of `full`, writes half as much again while that node is away, and deletes the first objects when it is back.
fn return_without_room(nodes: Rc<Nodes>, full: u16, bytes: u64) {
    nodes.log_bytes_max.set(1 << 20);
    on_three(nodes, async move |nodes| {
        let (key, router) = (|nth: u64| 12 * nth, nodes.routers(1).remove(0));
        let pause = async |seconds| nodes.world.sleep_until(nodes.world.now_ns() + seconds * SECOND_NS).await;
        let mut count = 0;
        while put(&router, key(count), 1, bytes).await.is_ok() {
            count += 1;
        }
        nodes.kill(full, false);
        pause(10).await;
        for nth in count..count + count / 2 {
            put(&router, key(nth), 1, bytes).await.expect("the others have room");
        }
        nodes.start(full).await;
        pause(10).await;
        let cluster = nodes.routers(full)[0].cluster().cloned().expect("it joined");
        assert!(cluster.lag().backfilling_pgs > 0, "it says that it lacks something");
        for nth in 0..count {
            delete(&router, key(nth)).await.expect("deletions go on");
        }
        assert!(nodes.become_whole(120).await, "there is room for the rest{}", nodes.describe());
        pause(10).await;
        put(&router, key(0), 2, bytes).await.expect("and for more");
    });
}

/// The records that would make room come behind those for which there is none.
#[test]
fn a_full_node_that_was_away_gets_the_deletions() {
    return_without_room(nodes_of(2, 1, Shape::Three, [60, 60, 20, 60]), 3, 100_000);
}

/// Small bodies lie in the log, and would take the room that deletions and cleaning need.
#[test]
fn a_full_node_keeps_room_for_deletions_while_it_catches_up() {
    return_without_room(nodes_of(2, 1, Shape::Three, [60, 60, 20, 60]), 3, 16_000);
}

/// It lacks a few records only. As one of two members it would keep the other one from serving.
#[test]
fn a_full_node_beside_a_witness_stays_a_learner() {
    return_without_room(nodes_of(2, 1, Shape::Witness, [60, 20, 60, 60]), 2, 100_000);
}

/// Several calls find the links to a node broken and open them again, when the node falls silent: none of them waits for longer than a takeover.
#[test]
fn whoever_asks_a_silent_node_is_told() {
    on_three(nodes(5, 1, Shape::Three), async |nodes| {
        for key in 0..KEYS {
            put(&nodes.routers(1)[0], key, key + 1, 100).await.expect("all nodes are up");
        }
        assert!(nodes.become_whole(10).await, "all members have all rows");
        nodes.world.pause(2);
        nodes.set_touch(2, Touch { hears: false, is_heard: false });
        nodes.network.reset(address(2), false);
        nodes.world.sleep_until(nodes.world.now_ns() + 1).await;
        let begun_ns = nodes.world.now_ns();
        let read = async |key| {
            let found = get(&nodes.routers(1)[0], key).await;
            let seconds = (nodes.world.now_ns() - begun_ns) / SECOND_NS;
            assert!(found.is_ok_and(|found| found == key + 1) && seconds < 10, "key {key} after {seconds} s");
        };
        join_all((0..KEYS).map(read)).await;
        nodes.world.resume(2);
    });
}

#[test]
fn bodies_whose_sender_died_are_given_up() {
    on_three(nodes(4, 1, Shape::Three), async |nodes| {
        let router = nodes.routers(1)[0].clone();
        for pg in (0..PGS).map(PgId) {
            let mut body = BodySink::new(&router, pg, Some(1 << 20));
            let piece = router.env().buf(4096).expect("none is refused");
            body.push(piece).await.expect("all nodes are up");
        }
        nodes.kill(1, true);
        nodes.world.sleep_until(nodes.world.now_ns() + 400 * SECOND_NS).await;
        for key in 0..u64::from(PGS) {
            put(&nodes.routers(2)[0], key, 1, 100_000).await.expect("two nodes are up");
        }
    });
}

#[test]
fn nothing_that_was_answered_is_lost_when_nodes_die() {
    for seed in 0..4 {
        let outcome = run_one(Workload::Cluster, seed, OPS_DEFAULT);
        assert_eq!(outcome.crashes, 4);
    }
}
