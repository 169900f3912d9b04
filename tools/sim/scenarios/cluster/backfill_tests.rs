//! Backfills of a PG that keeps changing.

use stria_env::sync::join_all;
use stria_placement::{MapChange, NodeId, NodeState};
use stria_sim::cluster::{
    clients::{KEYS, PGS, delete, pg_of, put, row_key},
    rows,
    workload::{Topology, nodes_of},
};

use super::{
    repair_tests::{quiet_nodes, sleep_ms},
    tests::on_three,
};

const ROWS: u64 = 2_000;
const WRITERS: u64 = 2;

/// Returns one of [`ROWS`] keys without versions in one PG. Consecutive ones are far apart.
fn key(number: u64) -> u64 {
    number * 617 % ROWS * KEYS
}

#[test]
fn a_backfill_that_outlasts_the_log_ends_while_writes_continue() {
    let nodes = quiet_nodes(1, 1);
    nodes.log_bytes_max.set(32 << 10);
    on_three(nodes, async |nodes| {
        assert!(nodes.wait_until_clean(10).await);
        let primary = nodes.primary(pg_of(0));
        let behind = primary % 3 + 1;
        let router = &nodes.routers(primary)[0];
        for number in 0..ROWS {
            if number == ROWS - 200 {
                nodes.kill(behind, false);
            }
            put(router, key(number), 1, 100).await.expect("two nodes are up");
        }
        nodes.start(behind).await;
        let is_in_sync = || nodes.map.borrow().sync.is_in_sync(NodeId(behind));
        assert!(!is_in_sync());
        let store = nodes.node(behind).store_of(pg_of(0)).clone();
        let write = async |writer: u64| {
            for step in 0..10 * ROWS {
                let number = step * WRITERS + writer;
                let written = match () {
                    () if is_in_sync() => return,
                    // Later writes must not repair what the backfill has missed.
                    () if !store.is_incomplete(pg_of(0)) => put(router, 0, number + 2, 100).await,
                    () if number.is_multiple_of(7) => delete(router, key(number)).await,
                    () if number.is_multiple_of(41) => put(router, key(number), number + 2, 40_000).await,
                    () => put(router, key(number), number + 2, 100).await,
                };
                written.expect("all nodes are up");
            }
            panic!("the backfill does not end{}", nodes.describe());
        };
        join_all((0..WRITERS).map(write)).await;
        assert!(nodes.wait_until_clean(60).await, "{}", nodes.describe());
        rows::compare(&nodes, PGS).await;
    });
}

#[test]
fn a_throttled_backfill_ends_while_ascending_keys_are_written() {
    let nodes = quiet_nodes(1, 1);
    nodes.log_bytes_max.set(256 << 10);
    on_three(nodes, async |nodes| {
        assert!(nodes.wait_until_clean(10).await);
        let router = &nodes.routers(1)[0];
        // Every PG gets these keys, because only some move.
        for key in 0..ROWS {
            put(router, key, 1, 100).await.expect("all nodes are up");
        }
        nodes.start(4).await;
        let has_moved = || {
            let map = nodes.map.borrow();
            map.pgs.iter().all(|mapping| mapping.learners.is_empty())
                && map.pgs.iter().any(|mapping| mapping.acting.contains(&NodeId(4)))
        };
        let mut keys = ROWS..15 * ROWS;
        while !has_moved() {
            let key = keys.next().unwrap_or_else(|| panic!("the moves do not end{}", nodes.describe()));
            // A write may fail when its PG changes its primary.
            let _ = put(router, key, 1, 100).await;
        }
        assert!(nodes.wait_until_clean(60).await, "{}", nodes.describe());
        rows::compare(&nodes, PGS).await;
    });
}

#[test]
fn a_fetched_row_does_not_replace_a_newer_one_from_the_log() {
    const LARGE_OBJECTS: u64 = 6;
    let nodes = nodes_of(1, 1, Topology::Three, [1_000; 4]);
    nodes.scrubs.set(false);
    nodes.log_bytes_max.set(1 << 20);
    on_three(nodes, async |nodes| {
        assert!(nodes.wait_until_clean(10).await);
        let router = &nodes.routers(1)[0];
        // The large objects fill the first batch. The small one waits for the throttle after it.
        for number in 0..LARGE_OBJECTS {
            put(router, number * KEYS, 1, 3_000_000).await.expect("all nodes are up");
        }
        let small = LARGE_OBJECTS * KEYS;
        // These writes trim the log, so that the new replica needs a backfill.
        for _ in 0..50 {
            put(router, small, 1, 30_000).await.expect("all nodes are up");
        }
        nodes.start(4).await;
        nodes.change(&MapChange::SetState(NodeId(3), NodeState::Leaving));
        let store = nodes.node(4).store_of(pg_of(0)).clone();
        let has_row = |key| store.row(pg_of(0), &row_key(key), |row| row.is_some());
        for _ in 0..6_000 {
            if has_row(0) {
                break;
            }
            sleep_ms(&nodes, 10).await;
        }
        assert!(has_row(0) && !has_row(small), "the first batch is copied");
        put(router, small, 2, 100).await.expect("all nodes are up");
        sleep_ms(&nodes, 500).await;
        assert!(
            has_row(small) && store.is_incomplete(pg_of(0)),
            "it follows the log during the pause{}",
            nodes.describe()
        );
        assert!(nodes.wait_until_clean(120).await, "{}", nodes.describe());
        rows::compare(&nodes, PGS).await;
    });
}
