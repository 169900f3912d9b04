//! Replicas that discard the tail of their WAL, and stray replicas.

use std::rc::Rc;

use stria_base::PgId;
use stria_placement::{MapChange, NodeId, NodeState};
use stria_sim::cluster::{
    SimCluster,
    clients::{KEYS, PGS, get, pg_of, put},
    wal::corrupt_last_frame,
    workload::{Topology, nodes},
};

use super::tests::on_three;

const KEY: u64 = 0;

async fn sleep(nodes: &SimCluster, seconds: u64) {
    nodes.world.sleep_until(nodes.world.now_ns() + seconds * 1_000_000_000).await;
}

/// Leaves all nodes down. Write 2 of [`KEY`] was acknowledged, and only node 2 still has it.
async fn corrupt_acknowledged_write(nodes: &Rc<SimCluster>) {
    put(&nodes.routers(1)[0], KEY, 1, 2_000).await.expect("all nodes are up");
    assert!(nodes.wait_until_clean(10).await);
    nodes.kill(3, false);
    sleep(nodes, 10).await;
    put(&nodes.routers(1)[0], KEY, 2, 2_000).await.expect("two nodes are up");
    nodes.kill(1, false);
    nodes.kill(2, false);
    assert!(corrupt_last_frame(nodes, 1, pg_of(KEY)).await);
}

async fn read(nodes: &SimCluster, node: u16) -> Option<u64> {
    sleep(nodes, 10).await;
    get(&nodes.routers(node)[0], KEY).await.ok()
}

#[test]
fn corrupt_last_frame_blocks_peering_until_the_intact_replica_returns() {
    for seed in 1..=4 {
        on_three(nodes(seed, 1 + seed as u16 % 2, Topology::Three), async |nodes| {
            corrupt_acknowledged_write(&nodes).await;
            nodes.start(1).await;
            nodes.start(3).await;
            assert_eq!(read(&nodes, 3).await, None);
            // By now the log has been sealed at the cut: only the superblock remembers the tail.
            nodes.kill(1, true);
            nodes.start(1).await;
            assert_eq!(read(&nodes, 1).await, None, "after a further restart");
            nodes.start(2).await;
            assert_eq!(read(&nodes, 3).await, Some(2));
            assert!(nodes.wait_until_clean(30).await, "{}", nodes.describe());
            // The confirmation is durable too.
            (1..=3).for_each(|node| nodes.kill(node, false));
            nodes.start(1).await;
            nodes.start(3).await;
            assert_eq!(read(&nodes, 1).await, Some(2));
        });
    }
}

#[test]
fn running_primary_confirms_a_replica_while_the_third_is_down() {
    on_three(nodes(1, 1, Topology::Three), async |nodes| {
        let primary = nodes.primary(pg_of(KEY));
        let (corrupt, lagging) = (primary % 3 + 1, (primary + 1) % 3 + 1);
        nodes.kill(lagging, false);
        sleep(&nodes, 10).await;
        put(&nodes.routers(primary)[0], KEY, 1, 2_000).await.expect("two nodes are up");
        nodes.kill(corrupt, false);
        assert!(corrupt_last_frame(&nodes, corrupt, pg_of(KEY)).await);
        nodes.start(corrupt).await;
        assert_eq!(read(&nodes, corrupt).await, Some(1));
        nodes.kill(primary, false);
        nodes.start(lagging).await;
        assert_eq!(read(&nodes, lagging).await, Some(1));
    });
}

#[test]
fn torn_tails_on_all_replicas_block_nothing() {
    on_three(nodes(1, 1, Topology::Three), async |nodes| {
        put(&nodes.routers(1)[0], KEY, 1, 2_000).await.expect("all nodes are up");
        // The last frame of each log is now a marker, which was never acknowledged.
        sleep(&nodes, 2).await;
        (1..=3).for_each(|node| nodes.kill(node, false));
        for node in 1..=3 {
            assert!(corrupt_last_frame(&nodes, node, pg_of(KEY)).await);
            nodes.start(node).await;
            assert_eq!(nodes.node(node).report.torn, 1);
        }
        assert_eq!(read(&nodes, 1).await, Some(1));
        assert!(nodes.wait_until_clean(30).await, "{}", nodes.describe());
    });
}

#[test]
fn removing_the_lost_replica_unblocks_peering() {
    on_three(nodes(1, 1, Topology::Three), async |nodes| {
        put(&nodes.routers(1)[0], KEY, 1, 2_000).await.expect("all nodes are up");
        sleep(&nodes, 2).await;
        (1..=3).for_each(|node| nodes.kill(node, false));
        assert!(corrupt_last_frame(&nodes, 1, pg_of(KEY)).await);
        nodes.start(1).await;
        nodes.start(3).await;
        let is_serving = || nodes.is_serving(nodes.primary(pg_of(KEY)), pg_of(KEY));
        sleep(&nodes, 8).await;
        assert!(!is_serving());
        nodes.change(&MapChange::SetState(NodeId(2), NodeState::Leaving));
        sleep(&nodes, 2).await;
        assert!(is_serving());
        assert_eq!(read(&nodes, 3).await, Some(1));
    });
}

#[test]
fn leftovers_in_a_reused_segment_are_no_discarded_tail() {
    on_three(nodes(1, 1, Topology::Three), async |nodes| {
        let mut number = 0;
        while nodes.node(1).stores[0].stats().compacted_segments < 4 {
            number += 1;
            assert!(number < 10_000, "the log is compacted");
            put(&nodes.routers(1)[0], KEY, number, 30_000).await.expect("all nodes are up");
        }
        for _ in 0..5 {
            nodes.kill(1, false);
            nodes.start(1).await;
            assert!(nodes.node(1).stores.iter().all(|store| !store.has_discarded_tail()));
            assert!(nodes.wait_until_clean(30).await, "{}", nodes.describe());
            put(&nodes.routers(1)[0], KEY, number, 30_000).await.expect("all nodes are up");
        }
    });
}

#[test]
fn stray_replica_stays_until_the_primary_reports_the_pg_clean() {
    on_three(nodes(1, 1, Topology::Three), async |nodes| {
        for key in 0..KEYS {
            put(&nodes.routers(1)[0], key, 1, 100).await.expect("all nodes are up");
        }
        nodes.start(4).await;
        let stray = || {
            let moved = (0..PGS).map(PgId).find(|pg| nodes.acting(*pg).contains(&4))?;
            Some((moved, (1..=3).find(|node| !nodes.acting(moved).contains(node))?))
        };
        for _ in 0..60 {
            if stray().is_none() {
                sleep(&nodes, 1).await;
            }
        }
        let (pg, node) = stray().expect("a PG has moved to node 4");
        sleep(&nodes, 1).await;
        // The map still says that all nodes are up.
        nodes.cut_links(node, true, true);
        sleep(&nodes, 60).await;
        assert!(!nodes.node(node).store_of(pg).is_incomplete(pg), "the primary has not confirmed the map");
        nodes.cut_links(node, false, true);
        sleep(&nodes, 60).await;
        assert!(nodes.node(node).store_of(pg).is_incomplete(pg), "the stray replica is removed");
    });
}
