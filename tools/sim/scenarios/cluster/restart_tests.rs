//! Crashes of all replicas at once, which leave their logs a few records apart.

use std::{cell::Cell, rc::Rc};

use stria_env::{Env, sync::race};
use stria_sim::cluster::{
    SimCluster,
    clients::{KEYS, PGS, get, pg_of, put},
    rows,
};

use super::{
    repair_tests::{checkpoint, quiet_cluster, sleep_ms},
    tests::on_three,
};

/// Returns a cluster whose PG logs are not trimmed.
fn cluster_with_long_logs(seed: u64) -> Rc<SimCluster> {
    let cluster = quiet_cluster(seed, 1);
    cluster.log_bytes_max.set(1 << 20);
    cluster
}

/// Writes `keys`, which are in the PG of key 0, only to its primary, and then cuts all power.
async fn crash_with_uncommitted_writes(cluster: &Rc<SimCluster>, keys: &[u64], bytes: u64) {
    assert!(cluster.wait_until_clean(10).await);
    let (pg, primary) = (pg_of(0), cluster.primary(pg_of(0)));
    let router = cluster.routers(primary).remove(0);
    put(&router, 0, 1, bytes).await.expect("all drives are up");
    let store = cluster.drive(primary).store_of(pg).clone();
    let committed = store.last_record(pg);
    (1..=3).filter(|drive| *drive != primary).for_each(|drive| cluster.kill(drive, true));
    for (number, key) in (2..).zip(keys.iter().copied()) {
        let router = router.clone();
        router.env().clone().spawn(async move { drop(put(&router, key, number, bytes).await) });
        sleep_ms(cluster, 200).await;
    }
    assert_eq!(store.last_record(pg), committed + keys.len() as u64);
    cluster.kill(primary, true);
}

/// Starts all drives and waits until they agree. Returns whether the PG of key 0 needed a backfill.
async fn restart_needs_backfill(cluster: &Rc<SimCluster>) -> bool {
    for drive in 1..=3 {
        cluster.start(drive).await;
    }
    let stores = [1, 2, 3].map(|drive| cluster.drive(drive).store_of(pg_of(0)).clone());
    let was_backfilled = Cell::new(false);
    let watch = async {
        loop {
            was_backfilled.update(|was| was || stores.iter().any(|store| store.is_incomplete(pg_of(0))));
            cluster.world.sleep_until(cluster.world.now_ns() + 50_000).await;
        }
    };
    race(watch, cluster.wait_until_clean(60)).await;
    assert!(cluster.is_clean(), "{}", cluster.describe());
    rows::compare(cluster, PGS).await;
    was_backfilled.get()
}

#[test]
fn replicas_catch_up_from_the_wal_after_a_crash() {
    for (seed, bytes) in [(1, 100), (2, 100), (3, 100_000)] {
        on_three(cluster_with_long_logs(seed), async move |cluster| {
            crash_with_uncommitted_writes(&cluster, &[0, KEYS], bytes).await;
            assert!(!restart_needs_backfill(&cluster).await);
            assert_eq!(get(&cluster.routers(2)[0], KEYS).await.ok(), Some(3));
        });
    }
}

#[test]
fn the_recovered_log_reaches_back_past_a_checkpoint_and_an_epoch() {
    on_three(cluster_with_long_logs(1), async |cluster| {
        assert!(cluster.wait_until_clean(10).await);
        let behind = cluster.primary(pg_of(0));
        let others = [behind % 3 + 1, (behind + 1) % 3 + 1];
        cluster.kill(behind, true);
        sleep_ms(&cluster, 10_000).await;
        put(&cluster.routers(others[0])[0], 0, 1, 100).await.expect("two drives are up");
        for drive in others {
            checkpoint(&cluster, drive).await;
        }
        others.into_iter().for_each(|drive| cluster.kill(drive, true));
        assert!(!restart_needs_backfill(&cluster).await);
    });
}

/// The restart frees the first body, although the record that replaces it may be rolled back.
#[test]
fn a_record_whose_body_an_uncommitted_one_replaces_is_not_sent() {
    on_three(cluster_with_long_logs(1), async |cluster| {
        crash_with_uncommitted_writes(&cluster, &[0, 0], 100_000).await;
        assert!(restart_needs_backfill(&cluster).await);
        assert_eq!(get(&cluster.routers(2)[0], 0).await.ok(), Some(3));
    });
}
