//! Recovery of PGs that have permanently lost their quorum.

use stria_base::PgId;
use stria_placement::{DriveId, MapChange, PgSurvivor, Recovery};
use stria_sim::cluster::{
    clients::{KEYS, PGS, get, put},
    rows,
    workload::{Topology, new_cluster},
};

use super::tests::on_three;

const SECOND_NS: u64 = 1_000_000_000;

#[test]
fn an_incomplete_survivor_becomes_the_pg_and_is_copied_to_a_new_drive() {
    on_three(new_cluster(1, 2, Topology::Three), async |cluster| {
        for key in 0..KEYS {
            put(&cluster.routers(1)[0], key, key + 1, 100).await.expect("all drives are up");
        }
        assert!(cluster.wait_until_clean(10).await);
        cluster.kill(2, false);
        cluster.kill(3, false);
        // This is the state of a drive that crashed just before the end of its backfills.
        for pg in (0..PGS).map(PgId) {
            cluster.drive(1).store_of(pg).set_incomplete(pg, None).await.expect("the drive works");
        }
        cluster.kill(1, false);
        cluster.start(1).await;
        cluster.world.sleep_until(cluster.world.now_ns() + 20 * SECOND_NS).await;
        assert!(get(&cluster.routers(1)[0], 0).await.is_err());

        let epoch = |pg: u16| cluster.map.borrow().pgs[usize::from(pg)].epoch;
        let survivors = (0..PGS).map(|pg| PgSurvivor { pg, epoch: epoch(pg), drive: DriveId(1) }).collect();
        cluster.change(&MapChange::Recover(Recovery { lost: vec![DriveId(2), DriveId(3)], survivors }));
        cluster.start(4).await;
        assert!(cluster.wait_until_clean(120).await, "{}", cluster.describe());
        assert_eq!(cluster.acting(PgId(0)).len(), 2);
        rows::compare(&cluster, PGS).await;
        for key in 0..KEYS {
            assert_eq!(get(&cluster.routers(4)[0], key).await.expect("the PG is recovered"), key + 1);
        }
    });
}
