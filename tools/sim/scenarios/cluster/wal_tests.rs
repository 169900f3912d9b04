//! Replicas that discard the tail of their WAL, and stray replicas.

use std::rc::Rc;

use stria_base::PgId;
use stria_placement::{ClusterHold, DriveId, DriveState, MapChange};
use stria_sim::cluster::{
    SimCluster,
    clients::{KEYS, PGS, get, pg_of, put},
    wal::corrupt_last_frame,
    workload::{Topology, new_cluster},
};

use super::tests::on_three;

const KEY: u64 = 0;

async fn sleep(cluster: &SimCluster, seconds: u64) {
    cluster.world.sleep_until(cluster.world.now_ns() + seconds * 1_000_000_000).await;
}

/// Leaves all drives down. Write 2 of [`KEY`] was acknowledged, and only drive 2 still has it.
async fn corrupt_acknowledged_write(cluster: &Rc<SimCluster>) {
    put(&cluster.routers(1)[0], KEY, 1, 2_000).await.expect("all drives are up");
    assert!(cluster.wait_until_clean(10).await);
    cluster.kill(3, false);
    sleep(cluster, 10).await;
    put(&cluster.routers(1)[0], KEY, 2, 2_000).await.expect("two drives are up");
    cluster.kill(1, false);
    cluster.kill(2, false);
    assert!(corrupt_last_frame(cluster, 1, pg_of(KEY)).await);
}

async fn read(cluster: &SimCluster, drive: u16) -> Option<u64> {
    sleep(cluster, 10).await;
    get(&cluster.routers(drive)[0], KEY).await.ok()
}

#[test]
fn corrupt_last_frame_blocks_peering_until_the_intact_replica_returns() {
    for seed in 1..=4 {
        on_three(new_cluster(seed, 1 + seed as u16 % 2, Topology::Three), async |cluster| {
            corrupt_acknowledged_write(&cluster).await;
            cluster.start(1).await;
            cluster.start(3).await;
            assert_eq!(read(&cluster, 3).await, None);
            // By now the log has been sealed at the cut: only the superblock remembers the tail.
            cluster.kill(1, true);
            cluster.start(1).await;
            assert_eq!(read(&cluster, 1).await, None, "after a further restart");
            cluster.start(2).await;
            assert_eq!(read(&cluster, 3).await, Some(2));
            assert!(cluster.wait_until_clean(30).await, "{}", cluster.describe());
            // The confirmation is durable too.
            (1..=3).for_each(|drive| cluster.kill(drive, false));
            cluster.start(1).await;
            cluster.start(3).await;
            assert_eq!(read(&cluster, 1).await, Some(2));
        });
    }
}

#[test]
fn running_primary_confirms_a_replica_while_the_third_is_down() {
    on_three(new_cluster(1, 1, Topology::Three), async |cluster| {
        let primary = cluster.primary(pg_of(KEY));
        let (corrupt, lagging) = (primary % 3 + 1, (primary + 1) % 3 + 1);
        cluster.kill(lagging, false);
        sleep(&cluster, 10).await;
        put(&cluster.routers(primary)[0], KEY, 1, 2_000).await.expect("two drives are up");
        cluster.kill(corrupt, false);
        assert!(corrupt_last_frame(&cluster, corrupt, pg_of(KEY)).await);
        cluster.start(corrupt).await;
        assert_eq!(read(&cluster, corrupt).await, Some(1));
        cluster.kill(primary, false);
        cluster.start(lagging).await;
        assert_eq!(read(&cluster, lagging).await, Some(1));
    });
}

#[test]
fn torn_tails_on_all_replicas_block_nothing() {
    on_three(new_cluster(1, 1, Topology::Three), async |cluster| {
        put(&cluster.routers(1)[0], KEY, 1, 2_000).await.expect("all drives are up");
        // The last frame of each log is now a marker, which was never acknowledged.
        sleep(&cluster, 2).await;
        (1..=3).for_each(|drive| cluster.kill(drive, false));
        for drive in 1..=3 {
            assert!(corrupt_last_frame(&cluster, drive, pg_of(KEY)).await);
            cluster.start(drive).await;
            assert_eq!(cluster.drive(drive).report.torn, 1);
        }
        assert_eq!(read(&cluster, 1).await, Some(1));
        assert!(cluster.wait_until_clean(30).await, "{}", cluster.describe());
    });
}

#[test]
fn a_pg_re_forms_from_a_replica_with_a_torn_tail_only_after_a_minute() {
    on_three(new_cluster(1, 1, Topology::Three), async |cluster| {
        put(&cluster.routers(1)[0], KEY, 1, 2_000).await.expect("all drives are up");
        sleep(&cluster, 2).await;
        (1..=3).for_each(|drive| cluster.kill(drive, false));
        assert!(corrupt_last_frame(&cluster, 1, pg_of(KEY)).await);
        cluster.start(1).await;
        sleep(&cluster, 55).await;
        assert!(!cluster.is_serving(1, pg_of(KEY)));
        sleep(&cluster, 25).await;
        assert!(cluster.is_serving(1, pg_of(KEY)), "{}", cluster.describe());
        assert_eq!(read(&cluster, 1).await, Some(1));
    });
}

#[test]
fn removing_the_lost_replica_unblocks_peering() {
    on_three(new_cluster(1, 1, Topology::Three), async |cluster| {
        put(&cluster.routers(1)[0], KEY, 1, 2_000).await.expect("all drives are up");
        sleep(&cluster, 2).await;
        (1..=3).for_each(|drive| cluster.kill(drive, false));
        for drive in [1, 3] {
            assert!(corrupt_last_frame(&cluster, drive, pg_of(KEY)).await);
            cluster.start(drive).await;
        }
        let is_serving = || cluster.is_serving(cluster.primary(pg_of(KEY)), pg_of(KEY));
        sleep(&cluster, 8).await;
        assert!(!is_serving());
        cluster.change(&MapChange::SetState(DriveId(2), DriveState::Leaving));
        sleep(&cluster, 2).await;
        assert!(is_serving());
        assert_eq!(read(&cluster, 3).await, Some(1));
    });
}

#[test]
fn leftovers_in_a_reused_segment_are_no_discarded_tail() {
    on_three(new_cluster(1, 1, Topology::Three), async |cluster| {
        let mut number = 0;
        while cluster.drive(1).stores[0].stats().compacted_segments < 4 {
            number += 1;
            assert!(number < 10_000, "the log is compacted");
            put(&cluster.routers(1)[0], KEY, number, 30_000).await.expect("all drives are up");
        }
        for _ in 0..5 {
            cluster.kill(1, false);
            cluster.start(1).await;
            assert!(cluster.drive(1).stores.iter().all(|store| !store.has_discarded_tail()));
            assert!(cluster.wait_until_clean(30).await, "{}", cluster.describe());
            put(&cluster.routers(1)[0], KEY, number, 30_000).await.expect("all drives are up");
        }
    });
}

#[test]
fn stray_replica_stays_until_the_primary_reports_the_pg_clean() {
    on_three(new_cluster(1, 1, Topology::Three), async |cluster| {
        for key in 0..KEYS {
            put(&cluster.routers(1)[0], key, 1, 100).await.expect("all drives are up");
        }
        cluster.start(4).await;
        let stray = || {
            let moved = (0..PGS).map(PgId).find(|pg| cluster.acting(*pg).contains(&4))?;
            Some((moved, (1..=3).find(|drive| !cluster.acting(moved).contains(drive))?))
        };
        for _ in 0..60 {
            if stray().is_none() {
                sleep(&cluster, 1).await;
            }
        }
        let (pg, drive) = stray().expect("a PG has moved to drive 4");
        sleep(&cluster, 1).await;
        // The map still says that all drives are up.
        cluster.cut_links(drive, true, true);
        sleep(&cluster, 60).await;
        assert!(
            !cluster.drive(drive).store_of(pg).is_incomplete(pg),
            "the primary has not confirmed the map"
        );
        cluster.change(&MapChange::BeginHold(ClusterHold {
            id: 1,
            until_ms: u64::MAX,
            pauses_writes: false,
        }));
        cluster.cut_links(drive, false, true);
        sleep(&cluster, 60).await;
        assert!(!cluster.drive(drive).store_of(pg).is_incomplete(pg), "a hold keeps the replica");
        cluster.change(&MapChange::EndHold(1));
        sleep(&cluster, 60).await;
        assert!(cluster.drive(drive).store_of(pg).is_incomplete(pg), "the stray replica is removed");
    });
}
