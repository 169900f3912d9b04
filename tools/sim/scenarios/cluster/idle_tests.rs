//! The background work of a cluster without clients.

use stria_base::PgId;
use stria_pg::PgState;
use stria_sim::cluster::{
    SimCluster,
    clients::{KEYS, PGS, get, put},
    workload::{Topology, nodes},
};

use super::tests::on_three;

const SECOND_NS: u64 = 1_000_000_000;
const NODES: u16 = 4;

async fn sleep(nodes: &SimCluster, duration_ns: u64) {
    nodes.world.sleep_until(nodes.world.now_ns() + duration_ns).await;
}

fn pg_visits(nodes: &SimCluster) -> u64 {
    let routers = (1..=NODES).flat_map(|node| nodes.routers(node));
    routers.map(|router| router.cluster().expect("it joined").pg_visits()).sum()
}

#[test]
fn an_idle_cluster_visits_its_pgs_only_for_the_full_sweep_and_keeps_its_leases() {
    on_three(nodes(1, 2, Topology::Three), async |nodes| {
        for key in 0..KEYS {
            put(&nodes.routers(1)[0], key, key + 1, 100).await.expect("all nodes are up");
        }
        // The fourth node leaves stray replicas behind.
        nodes.start(NODES).await;
        assert!(nodes.wait_until_clean(60).await, "the cluster rebalances{}", nodes.describe());
        sleep(&nodes, 30 * SECOND_NS).await;

        let before = pg_visits(&nodes);
        for _ in 0..600 {
            sleep(&nodes, SECOND_NS / 10).await;
            for pg in (0..PGS).map(PgId) {
                let routers = nodes.routers(nodes.primary(pg));
                let status = routers.iter().find_map(|router| router.cluster()?.pg_status(pg));
                let status = status.expect("a core owns the PG");
                assert_eq!((status.state, status.blocker), (PgState::Active, None), "a call would not wait");
            }
        }
        let per_replica = (pg_visits(&nodes) - before) / u64::from(NODES * PGS);
        assert!((1..=7).contains(&per_replica), "each PG was visited {per_replica} times in a minute");

        for key in 0..KEYS {
            assert_eq!(get(&nodes.routers(NODES)[0], key).await.expect("all nodes are up"), key + 1);
        }
    });
}
