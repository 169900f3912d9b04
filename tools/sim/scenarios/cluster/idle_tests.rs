//! The background work of a cluster without clients.

use stria_base::PgId;
use stria_pg::PgState;
use stria_sim::cluster::{
    SimCluster,
    clients::{KEYS, PGS, get, put},
    workload::{Topology, new_cluster},
};

use super::tests::on_three;

const SECOND_NS: u64 = 1_000_000_000;
const DRIVES: u16 = 4;

async fn sleep(cluster: &SimCluster, duration_ns: u64) {
    cluster.world.sleep_until(cluster.world.now_ns() + duration_ns).await;
}

fn pg_visits(cluster: &SimCluster) -> u64 {
    let routers = (1..=DRIVES).flat_map(|drive| cluster.routers(drive));
    routers.map(|router| router.cluster().expect("it joined").pg_visits()).sum()
}

#[test]
fn an_idle_cluster_visits_its_pgs_only_for_the_full_sweep_and_keeps_its_leases() {
    on_three(new_cluster(1, 2, Topology::Three), async |cluster| {
        for key in 0..KEYS {
            put(&cluster.routers(1)[0], key, key + 1, 100).await.expect("all drives are up");
        }
        // The fourth drive leaves stray replicas behind.
        cluster.start(DRIVES).await;
        assert!(cluster.wait_until_clean(60).await, "the cluster rebalances{}", cluster.describe());
        sleep(&cluster, 30 * SECOND_NS).await;

        let before = pg_visits(&cluster);
        for _ in 0..600 {
            sleep(&cluster, SECOND_NS / 10).await;
            for pg in (0..PGS).map(PgId) {
                let routers = cluster.routers(cluster.primary(pg));
                let status = routers.iter().find_map(|router| router.cluster()?.pg_status(pg));
                let status = status.expect("a shard owns the PG");
                assert_eq!((status.state, status.blocker), (PgState::Active, None), "a call would not wait");
            }
        }
        let per_replica = (pg_visits(&cluster) - before) / u64::from(DRIVES * PGS);
        assert!((1..=7).contains(&per_replica), "each PG was visited {per_replica} times in a minute");

        for key in 0..KEYS {
            assert_eq!(get(&cluster.routers(DRIVES)[0], key).await.expect("all drives are up"), key + 1);
        }
    });
}
