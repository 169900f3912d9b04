//! Crashes of all replicas at once, which leave their logs a few records apart.

use std::{cell::Cell, rc::Rc};

use stria_env::{Env, sync::race};
use stria_sim::cluster::{
    SimCluster,
    clients::{KEYS, PGS, get, pg_of, put},
    rows,
};

use super::{
    repair_tests::{checkpoint, quiet_nodes, sleep_ms},
    tests::on_three,
};

/// Returns a cluster whose PG logs are not trimmed.
fn nodes_with_long_logs(seed: u64) -> Rc<SimCluster> {
    let nodes = quiet_nodes(seed, 1);
    nodes.log_bytes_max.set(1 << 20);
    nodes
}

/// Writes `keys`, which are in the PG of key 0, only to its primary, and then cuts all power.
async fn crash_with_uncommitted_writes(nodes: &Rc<SimCluster>, keys: &[u64], bytes: u64) {
    assert!(nodes.wait_until_clean(10).await);
    let (pg, primary) = (pg_of(0), nodes.primary(pg_of(0)));
    let router = nodes.routers(primary).remove(0);
    put(&router, 0, 1, bytes).await.expect("all nodes are up");
    let store = nodes.node(primary).store_of(pg).clone();
    let committed = store.last_record(pg);
    (1..=3).filter(|node| *node != primary).for_each(|node| nodes.kill(node, true));
    for (number, key) in (2..).zip(keys.iter().copied()) {
        let router = router.clone();
        router.env().clone().spawn(async move { drop(put(&router, key, number, bytes).await) });
        sleep_ms(nodes, 200).await;
    }
    assert_eq!(store.last_record(pg), committed + keys.len() as u64);
    nodes.kill(primary, true);
}

/// Starts all nodes and waits until they agree. Returns whether the PG of key 0 needed a backfill.
async fn restart_needs_backfill(nodes: &Rc<SimCluster>) -> bool {
    for node in 1..=3 {
        nodes.start(node).await;
    }
    let stores = [1, 2, 3].map(|node| nodes.node(node).store_of(pg_of(0)).clone());
    let was_backfilled = Cell::new(false);
    let watch = async {
        loop {
            was_backfilled.update(|was| was || stores.iter().any(|store| store.is_incomplete(pg_of(0))));
            nodes.world.sleep_until(nodes.world.now_ns() + 50_000).await;
        }
    };
    race(watch, nodes.wait_until_clean(60)).await;
    assert!(nodes.is_clean(), "{}", nodes.describe());
    rows::compare(nodes, PGS).await;
    was_backfilled.get()
}

#[test]
fn replicas_catch_up_from_the_wal_after_a_crash() {
    for (seed, bytes) in [(1, 100), (2, 100), (3, 100_000)] {
        on_three(nodes_with_long_logs(seed), async move |nodes| {
            crash_with_uncommitted_writes(&nodes, &[0, KEYS], bytes).await;
            assert!(!restart_needs_backfill(&nodes).await);
            assert_eq!(get(&nodes.routers(2)[0], KEYS).await.ok(), Some(3));
        });
    }
}

#[test]
fn the_recovered_log_reaches_back_past_a_checkpoint_and_an_epoch() {
    on_three(nodes_with_long_logs(1), async |nodes| {
        assert!(nodes.wait_until_clean(10).await);
        let behind = nodes.primary(pg_of(0));
        let others = [behind % 3 + 1, (behind + 1) % 3 + 1];
        nodes.kill(behind, true);
        sleep_ms(&nodes, 10_000).await;
        put(&nodes.routers(others[0])[0], 0, 1, 100).await.expect("two nodes are up");
        for node in others {
            checkpoint(&nodes, node).await;
        }
        others.into_iter().for_each(|node| nodes.kill(node, true));
        assert!(!restart_needs_backfill(&nodes).await);
    });
}

/// The restart frees the first body, although the record that replaces it may be rolled back.
#[test]
fn a_record_whose_body_an_uncommitted_one_replaces_is_not_sent() {
    on_three(nodes_with_long_logs(1), async |nodes| {
        crash_with_uncommitted_writes(&nodes, &[0, 0], 100_000).await;
        assert!(restart_needs_backfill(&nodes).await);
        assert_eq!(get(&nodes.routers(2)[0], 0).await.ok(), Some(3));
    });
}
