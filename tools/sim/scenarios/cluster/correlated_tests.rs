//! Faults that hit several replicas at once, and drives that lose what they have flushed.

use stria_base::PgId;
use stria_env::sync::race;
use stria_pg::DegradedReads;
use stria_sim::cluster::{
    SimCluster,
    clients::{PGS, get, pg_of, put},
    rows, wal,
};
use stria_store::{CorruptionKind, Store};

use super::{
    repair_tests::{
        checkpoint, compare_replicas, flip, flip_frame, is_damaged, put_objects, quiet_nodes, read_objects,
        remove_row, scrub, sleep_ms,
    },
    tests::on_three,
};

const KEY: u64 = 0;

async fn write(nodes: &SimCluster, node: u16, number: u64) {
    put(&nodes.routers(node)[0], KEY, number, 2_000).await.expect("a quorum is up");
}

async fn read(nodes: &SimCluster, node: u16) -> Option<u64> {
    get(&nodes.routers(node)[0], KEY).await.ok()
}

/// Starts all nodes, and checks that they serve every object and repair themselves.
async fn expect_repair(nodes: &std::rc::Rc<SimCluster>) {
    for node in 1..=3 {
        nodes.start(node).await;
        assert!(!is_damaged(nodes, node));
    }
    read_objects(nodes, 1).await;
    for node in 1..=3 {
        scrub(nodes, node).await;
        assert!(nodes.node(node).stores.iter().all(|store| store.scrub_stats().open == 0));
    }
    rows::compare(nodes, PGS).await;
}

#[test]
fn a_corrupt_frame_on_every_replica_affects_no_key() {
    for seed in 1..=4 {
        let nodes = quiet_nodes(seed, 1);
        on_three(nodes, async |nodes| {
            put_objects(&nodes).await;
            sleep_ms(&nodes, 1_000).await;
            for node in 1..=3 {
                nodes.kill(node, false);
                flip_frame(&nodes, node, pg_of(KEY), usize::from(node) - 1).await;
            }
            expect_repair(&nodes).await;
        });
    }
}

#[test]
fn a_scrub_rewrites_a_corrupt_run_of_an_idle_node() {
    for seed in 1..=8 {
        on_three(quiet_nodes(seed, 1), async |nodes| {
            put_objects(&nodes).await;
            sleep_ms(&nodes, 2_000).await;
            checkpoint(&nodes, 1).await;
            let store = nodes.node(1).stores[0].clone();
            let runs = || store.checkpoint_extents().1;
            let (pg, run) = *runs().iter().find(|(pg, _)| *pg == pg_of(KEY)).expect("the PG has a run");
            flip(&nodes, 1, run.volume, run.offset + 40);
            scrub(&nodes, 1).await;
            assert!(!runs().contains(&(pg, run)));
        });
    }
}

#[test]
fn a_corrupt_run_on_every_replica_affects_no_key() {
    // Some of these seeds page the index out, and so read the run only on demand.
    for seed in 1..=8 {
        on_three(quiet_nodes(seed, 1), async |nodes| {
            put_objects(&nodes).await;
            for node in 1..=3 {
                checkpoint(&nodes, node).await;
            }
            for node in 1..=3 {
                let (_, runs) = nodes.node(node).stores[0].checkpoint_extents();
                let (_, run) = *runs.iter().find(|(pg, _)| *pg == pg_of(KEY)).expect("the PG has a run");
                nodes.kill(node, false);
                flip(&nodes, node, run.volume, run.offset + 40);
            }
            expect_repair(&nodes).await;
        });
    }
}

/// Only nodes 1 and 2 have write 2. Node 2 loses it without a trace, and returns with node 3.
#[test]
fn a_rolled_back_replica_does_not_answer_the_fence() {
    on_three(quiet_nodes(1, 1), async |nodes| {
        write(&nodes, 1, 1).await;
        nodes.kill(3, false);
        sleep_ms(&nodes, 10_000).await;
        let known = wal::frames(&nodes, 2, 0).await.1.len();
        write(&nodes, 1, 2).await;
        sleep_ms(&nodes, 15_000).await;
        nodes.checks_invariants.set(false);
        [1, 2].into_iter().for_each(|node| nodes.kill(node, false));
        let (volume, frames) = wal::frames(&nodes, 2, 0).await;
        for frame in &frames[known..] {
            nodes.disk(2, volume).poke(frame.offset, &vec![0; frame.bytes as usize]);
        }
        for node in [2, 3] {
            nodes.start(node).await;
        }
        assert!(nodes.node(2).stores.iter().all(Store::has_discarded_tail));
        sleep_ms(&nodes, 10_000).await;
        assert_eq!(read(&nodes, 3).await, None);
        nodes.start(1).await;
        assert!(nodes.wait_until_clean(60).await, "{}", nodes.describe());
        assert_eq!(read(&nodes, 3).await, Some(2));
    });
}

#[test]
fn a_backfill_keeps_a_row_that_only_its_source_has_lost() {
    let nodes = quiet_nodes(1, 1);
    nodes.log_bytes_max.set(4 << 10);
    on_three(nodes, async |nodes| {
        put_objects(&nodes).await;
        let primary = nodes.primary(pg_of(KEY));
        let behind = primary % 3 + 1;
        nodes.kill(behind, false);
        for key in (10..20).map(|nth| KEY + 12 * nth) {
            put(&nodes.routers(primary)[0], key, 1, 20_000).await.expect("two nodes are up");
        }
        sleep_ms(&nodes, 2_000).await;
        remove_row(&nodes, primary, KEY).await;
        nodes.start(behind).await;
        assert!(nodes.wait_until_clean(60).await, "{}", nodes.describe());
        compare_replicas(&nodes, primary);
        sleep_ms(&nodes, 20_000).await;
        read_objects(&nodes, behind).await;
    });
}

#[test]
fn a_pg_without_a_quorum_stops_pinning_the_log() {
    on_three(quiet_nodes(1, 1), async |nodes| {
        let (pg, primary) = (pg_of(KEY), nodes.primary(pg_of(KEY)));
        write(&nodes, primary, 1).await;
        let others = Vec::from_iter((1..=3).filter(|node| *node != primary));
        others.iter().for_each(|node| nodes.kill(*node, false));
        let (router, store) = (nodes.routers(primary).remove(0), nodes.node(primary).store_of(pg).clone());
        race(put(&router, KEY, 2, 2_000), sleep_ms(&nodes, 1_000)).await;
        let is_pinned = |pg: PgId| store.last_record(pg) > store.commit_limit(pg);
        assert!(is_pinned(pg));
        sleep_ms(&nodes, 70_000).await;
        assert!(!is_pinned(pg), "{}", nodes.describe());
        assert_eq!(read(&nodes, primary).await, None, "the write is not committed");
        for node in others {
            nodes.start(node).await;
        }
        assert!(nodes.wait_until_clean(60).await, "{}", nodes.describe());
        rows::compare(&nodes, PGS).await;
    });
}

#[test]
fn only_a_replica_that_is_in_sync_serves_reads_without_a_quorum_unasked() {
    for (survivor, may_be_stale, expected) in [(1, false, Some(2)), (3, false, None), (3, true, Some(1))] {
        on_three(quiet_nodes(1, 1), async move |nodes| {
            write(&nodes, 1, 1).await;
            nodes.kill(3, false);
            sleep_ms(&nodes, 10_000).await;
            write(&nodes, 1, 2).await;
            [1, 2].into_iter().filter(|node| *node != survivor).for_each(|node| nodes.kill(node, false));
            if survivor == 3 {
                nodes.start(3).await;
            }
            sleep_ms(&nodes, 10_000).await;
            assert_eq!(read(&nodes, survivor).await, None);
            let reads = DegradedReads { are_allowed: true, may_be_stale, is_map_frozen: false };
            nodes.routers(survivor)[0].gateway().set_degraded_reads(move || reads);
            assert_eq!(read(&nodes, survivor).await, expected);
            assert!(put(&nodes.routers(survivor)[0], KEY, 3, 2_000).await.is_err());
        });
    }
}

#[test]
fn findings_of_a_scrub_survive_a_restart() {
    on_three(quiet_nodes(1, 1), async |nodes| {
        put(&nodes.routers(1)[0], KEY, 1, 300_000).await.expect("all nodes are up");
        rows::corrupt_bodies(&nodes, 1, PGS).await;
        // Without its peers, the node cannot repair the body.
        [2, 3].into_iter().for_each(|node| nodes.kill(node, false));
        scrub(&nodes, 1).await;
        let findings = || nodes.node(1).stores[0].corruptions();
        let found = findings();
        assert!(found.iter().any(|found| found.kind == CorruptionKind::Body && !found.is_repaired));
        nodes.kill(1, true);
        nodes.start(1).await;
        sleep_ms(&nodes, 2_000).await;
        assert_eq!(findings(), found, "they have the time of the first scrub");
    });
}
