//! Drives that fill up while others have space.

use std::rc::Rc;

use stria_base::PgId;
use stria_engine::EngineError;
use stria_placement::{
    DriveId, DriveSpace, Fullness, MapChange, RebalanceLimits, SyncState, plan_changes, space_of,
};
use stria_sim::cluster::{
    Reachability, SimCluster,
    clients::{PGS, delete, get, put},
    rows,
    workload::{Topology, cluster_with_segments, new_cluster},
};
use stria_store::StoreError;

use super::{repair_tests::sleep_ms, tests::on_three};

#[test]
fn one_full_drive_stops_no_write_and_rejoins_once_it_has_space() {
    const BYTES: u64 = 200_000;
    on_three(cluster_with_segments(1, 1, Topology::Three, [100, 100, 20, 100]), async |cluster| {
        let (router, key) = (cluster.routers(1).remove(0), |nth: u64| 12 * nth + nth % 3);
        // These take twice the space of the small drive.
        for nth in 0..400 {
            put(&router, key(nth), nth + 1, BYTES).await.unwrap_or_else(|error| panic!("{nth}: {error}"));
        }
        let map = cluster.map.borrow().clone();
        assert!(space_of(&map, DriveId(3)).is_bypassed);
        assert_eq!(map.sync.state(DriveId(3)), SyncState::OutOfSync, "the tolerance does not count it");
        for nth in 20..400 {
            delete(&router, key(nth)).await.expect("deletions succeed");
        }
        assert!(cluster.wait_until_clean(180).await, "{}", cluster.describe());
        sleep_ms(&cluster, 1_000).await;
        rows::compare(&cluster, PGS).await;
        for nth in 0..20 {
            assert_eq!(get(&cluster.routers(3)[0], key(nth)).await.ok(), Some(nth + 1));
        }
    });
}

/// Regression: each refused write left its body on the replicas with space for five minutes, so a
/// client that retried filled them too.
#[test]
fn a_write_that_is_refused_for_a_full_replica_leaves_no_copy_on_the_others() {
    // The key 0 belongs to this PG.
    const PG: PgId = PgId(0);
    const BYTES: u64 = 200_000;
    on_three(new_cluster(1, 1, Topology::Three), async |cluster| {
        assert!(cluster.wait_until_clean(10).await, "{}", cluster.describe());
        assert_eq!(cluster.primary(PG), 1);
        // Without new maps, the full drive is not bypassed.
        for drive in 1..=3 {
            cluster.set_reachability(drive, Reachability { receives_maps: false, ..Reachability::GOOD });
        }
        let full = cluster.drive(3).store_of(PG).clone();
        while full.allocate(1 << 20).await.is_ok() {}
        sleep_ms(&cluster, 5_000).await;
        let router = cluster.routers(1).remove(0);
        let other = cluster.drive(2).store_of(PG).clone();
        let before = other.space_usage().used_bytes;
        // A hung replica is still flushing its copy when the write is refused.
        for is_hung in [false, true] {
            cluster.set_hung(2, is_hung);
            let refused = put(&router, 0, 1, BYTES).await;
            assert!(matches!(refused, Err(EngineError::Store(StoreError::Full { .. }))), "{refused:?}");
            sleep_ms(&cluster, 100).await;
            cluster.set_hung(2, false);
            sleep_ms(&cluster, 1_000).await;
            let kept = other.space_usage().used_bytes.saturating_sub(before);
            assert!(kept < BYTES / 2, "{kept} bytes are kept (hung: {is_hung})");
        }
    });
}

/// Marks the hung drive 2 as full, so that the planner drops it. Kills it as soon as the first PG
/// is active without it, before a backfill can bring it back.
async fn drop_second_drive_as_full(cluster: Rc<SimCluster>) {
    sleep_ms(&cluster, 100).await;
    let space = DriveSpace { fullness: Fullness::Full, is_bypassed: true, weight_cut_percent: 0 };
    cluster.change(&MapChange::SetSpace(vec![(DriveId(2), space)]));
    let mappings = plan_changes(&cluster.map.borrow(), RebalanceLimits::NONE);
    cluster.change(&MapChange::SetMappings(mappings));
    sleep_ms(&cluster, 100).await;
    cluster.set_hung(2, false);
    while cluster.map.borrow().pgs[0].last_acting != [DriveId(1)] {
        sleep_ms(&cluster, 1).await;
    }
    cluster.kill(2, true);
}

#[test]
fn a_pg_that_dropped_a_full_replica_deletes_but_acknowledges_no_single_copy() {
    // The keys 0, 12 and 24 belong to this PG, and are not versioned.
    const PG: PgId = PgId(0);
    on_three(new_cluster(1, 1, Topology::Three), async |cluster| {
        let router = cluster.routers(1).remove(0);
        assert!(cluster.wait_until_clean(10).await, "{}", cluster.describe());
        cluster.kill(3, true);
        sleep_ms(&cluster, 20_000).await;
        put(&router, 0, 1, 100).await.expect("two drives are up");
        assert_eq!(cluster.primary(PG), 1);

        // A write waits for drive 2 when the planner drops that drive.
        cluster.set_hung(2, true);
        cluster.world.spawn(drop_second_drive_as_full(cluster.clone()));
        let in_flight = put(&router, 12, 2, 100).await;
        assert!(in_flight.is_err(), "a single copy is acknowledged{}", cluster.describe());
        sleep_ms(&cluster, 20_000).await;
        assert_eq!(cluster.acting(PG), [1]);
        for bytes in [100, 100_000] {
            let refused = put(&router, 24, 3, bytes).await;
            assert!(matches!(refused, Err(EngineError::Store(StoreError::Full { .. }))), "{refused:?}");
        }
        assert_eq!(get(&router, 0).await.ok(), Some(1));
        delete(&router, 0).await.expect("deletions succeed");

        cluster.start(2).await;
        cluster.start(3).await;
        assert!(cluster.wait_until_clean(120).await, "{}", cluster.describe());
        put(&router, 24, 4, 100).await.expect("the PG has its replicas again");
    });
}
