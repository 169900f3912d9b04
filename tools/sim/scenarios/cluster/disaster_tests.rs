//! Recovery of PGs that have permanently lost their quorum.

use stria_base::PgId;
use stria_placement::{MapChange, NodeId, PgSurvivor, Recovery};
use stria_sim::cluster::{
    clients::{KEYS, PGS, get, put},
    rows,
    workload::{Topology, nodes},
};

use super::tests::on_three;

const SECOND_NS: u64 = 1_000_000_000;

#[test]
fn an_incomplete_survivor_becomes_the_pg_and_is_copied_to_a_new_node() {
    on_three(nodes(1, 2, Topology::Three), async |nodes| {
        for key in 0..KEYS {
            put(&nodes.routers(1)[0], key, key + 1, 100).await.expect("all nodes are up");
        }
        assert!(nodes.wait_until_clean(10).await);
        nodes.kill(2, false);
        nodes.kill(3, false);
        // This is the state of a node that crashed just before the end of its backfills.
        for pg in (0..PGS).map(PgId) {
            nodes.node(1).store_of(pg).set_incomplete(pg, None).await.expect("the drive works");
        }
        nodes.kill(1, false);
        nodes.start(1).await;
        nodes.world.sleep_until(nodes.world.now_ns() + 20 * SECOND_NS).await;
        assert!(get(&nodes.routers(1)[0], 0).await.is_err());

        let epoch = |pg: u16| nodes.map.borrow().pgs[usize::from(pg)].epoch;
        let survivors = (0..PGS).map(|pg| PgSurvivor { pg, epoch: epoch(pg), node: NodeId(1) }).collect();
        nodes.change(&MapChange::Recover(Recovery { lost: vec![NodeId(2), NodeId(3)], survivors }));
        nodes.start(4).await;
        assert!(nodes.wait_until_clean(120).await, "{}", nodes.describe());
        assert_eq!(nodes.acting(PgId(0)).len(), 2);
        rows::compare(&nodes, PGS).await;
        for key in 0..KEYS {
            assert_eq!(get(&nodes.routers(4)[0], key).await.expect("the PG is recovered"), key + 1);
        }
    });
}
