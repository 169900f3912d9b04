//! Backfills of a PG that keeps changing.

use stria_env::sync::join_all;
use stria_placement::{DriveId, DriveState, MapChange};
use stria_sim::cluster::{
    clients::{KEYS, PGS, delete, pg_of, put, row_key},
    rows,
    workload::{Topology, cluster_with_segments},
};

use super::{
    repair_tests::{quiet_cluster, sleep_ms},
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
    let cluster = quiet_cluster(1, 1);
    cluster.log_bytes_max.set(32 << 10);
    on_three(cluster, async |cluster| {
        assert!(cluster.wait_until_clean(10).await);
        let primary = cluster.primary(pg_of(0));
        let behind = primary % 3 + 1;
        let router = &cluster.routers(primary)[0];
        for number in 0..ROWS {
            // The keys of the remaining writes exceed the log too, so all keys are compared.
            if number == ROWS - 400 {
                cluster.kill(behind, false);
            }
            put(router, key(number), 1, 100).await.expect("two drives are up");
        }
        cluster.start(behind).await;
        let is_in_sync = || cluster.map.borrow().sync.is_in_sync(DriveId(behind));
        assert!(!is_in_sync());
        let store = cluster.drive(behind).store_of(pg_of(0)).clone();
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
                written.expect("all drives are up");
            }
            panic!("the backfill does not end{}", cluster.describe());
        };
        join_all((0..WRITERS).map(write)).await;
        assert!(cluster.wait_until_clean(60).await, "{}", cluster.describe());
        rows::compare(&cluster, PGS).await;
    });
}

#[test]
fn a_throttled_backfill_ends_while_ascending_keys_are_written() {
    let cluster = quiet_cluster(1, 1);
    cluster.log_bytes_max.set(256 << 10);
    // That is about 250 rows per second.
    cluster.rebalance_bytes_per_s.set(Some(40 << 10));
    on_three(cluster, async |cluster| {
        assert!(cluster.wait_until_clean(10).await);
        let router = &cluster.routers(1)[0];
        // Every PG gets these keys, because only some move.
        for key in 0..ROWS {
            put(router, key, 1, 100).await.expect("all drives are up");
        }
        cluster.start(4).await;
        let has_moved = || {
            let map = cluster.map.borrow();
            map.pgs.iter().all(|mapping| mapping.learners.is_empty())
                && map.pgs.iter().any(|mapping| mapping.acting.contains(&DriveId(4)))
        };
        let mut keys = ROWS..15 * ROWS;
        while !has_moved() {
            let key = keys.next().unwrap_or_else(|| panic!("the moves do not end{}", cluster.describe()));
            // A write may fail when its PG changes its primary.
            let _ = put(router, key, 1, 100).await;
        }
        assert!(cluster.wait_until_clean(60).await, "{}", cluster.describe());
        rows::compare(&cluster, PGS).await;
    });
}

#[test]
fn a_fetched_row_does_not_replace_a_newer_one_from_the_log() {
    const LARGE_OBJECTS: u64 = 6;
    let cluster = cluster_with_segments(1, 1, Topology::Three, [1_000; 4]);
    cluster.scrubs.set(false);
    cluster.log_bytes_max.set(1 << 20);
    on_three(cluster, async |cluster| {
        assert!(cluster.wait_until_clean(10).await);
        let router = &cluster.routers(1)[0];
        // The large objects fill the first batch. The small one waits for the throttle after it.
        for number in 0..LARGE_OBJECTS {
            put(router, number * KEYS, 1, 3_000_000).await.expect("all drives are up");
        }
        let small = LARGE_OBJECTS * KEYS;
        // These writes trim the log, so that the new replica needs a backfill.
        for _ in 0..50 {
            put(router, small, 1, 30_000).await.expect("all drives are up");
        }
        cluster.start(4).await;
        cluster.change(&MapChange::SetState(DriveId(3), DriveState::Leaving));
        let store = cluster.drive(4).store_of(pg_of(0)).clone();
        let has_row = |key| store.row(pg_of(0), &row_key(key), |row| row.is_some());
        for _ in 0..6_000 {
            if has_row(0) {
                break;
            }
            sleep_ms(&cluster, 10).await;
        }
        assert!(has_row(0) && !has_row(small), "the first batch is copied");
        sleep_ms(&cluster, 10).await;
        let progress = cluster.routers(4)[0].cluster().expect("it joined").lag().backfill;
        assert_eq!((progress.rows_done, progress.rows), (LARGE_OBJECTS, LARGE_OBJECTS + 1));
        put(router, small, 2, 100).await.expect("all drives are up");
        sleep_ms(&cluster, 500).await;
        assert!(
            has_row(small) && store.is_incomplete(pg_of(0)),
            "it follows the log during the pause{}",
            cluster.describe()
        );
        assert!(cluster.wait_until_clean(120).await, "{}", cluster.describe());
        rows::compare(&cluster, PGS).await;
    });
}
