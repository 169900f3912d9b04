//! Data connections that fail while all heartbeats arrive.

use std::{collections::BTreeSet, rc::Rc, time::Duration};

use stria_base::PgId;
use stria_sim::cluster::{
    SimCluster, address,
    clients::{PGS, get, put},
    erasure::sleep,
    workload::{Topology, nodes},
};

use super::tests::on_three;

const SECOND_NS: u64 = 1_000_000_000;
/// The key that the tests use, and its PG.
const KEY: u64 = 0;
const PG: PgId = PgId(0);

/// Runs a test on a clean cluster in which [`KEY`] has the content of write 1.
fn with_intact_heartbeats(test: impl AsyncFnOnce(Rc<SimCluster>) + 'static) {
    let cluster = nodes(1, 1, Topology::Three);
    cluster.scrubs.set(false);
    cluster.cuts_heartbeats.set(false);
    cluster.hold_down.set(Duration::from_secs(30));
    on_three(cluster, async |nodes| {
        put(&nodes.routers(1)[0], KEY, 1, 100).await.expect("all nodes are up");
        assert!(nodes.wait_until_clean(10).await, "{}", nodes.describe());
        test(nodes).await;
    });
}

fn epochs(nodes: &SimCluster) -> Vec<u32> {
    nodes.map.borrow().pgs.iter().map(|mapping| mapping.epoch).collect()
}

fn unavailable_pgs(nodes: &SimCluster) -> usize {
    let map = nodes.map.borrow();
    map.pgs.iter().filter(|mapping| !mapping.is_available(&map)).count()
}

/// Returns the nodes that some core of `node` reports as unreachable.
fn unreachable_from(nodes: &SimCluster, node: u16) -> Vec<u16> {
    let routers = nodes.routers(node);
    let all = BTreeSet::from_iter(routers.iter().flat_map(|router| router.gateway().unreachable_nodes()));
    all.iter().map(|id| id.0).collect()
}

/// Waits up to this many simulated seconds until `condition` holds.
async fn wait_until(nodes: &SimCluster, seconds: u64, condition: impl Fn() -> bool) {
    let until_ns = nodes.world.now_ns() + seconds * SECOND_NS;
    while !condition() {
        assert!(nodes.world.now_ns() < until_ns, "the condition never holds{}", nodes.describe());
        sleep(nodes, SECOND_NS / 100).await;
    }
}

#[test]
fn a_primary_without_data_connections_is_reported_and_replaced_once() {
    with_intact_heartbeats(async |nodes| {
        let old = nodes.primary(PG);
        let gateway = nodes.routers(old % 3 + 1).remove(0);
        let mut expected = epochs(&nodes);
        for pg in (0..PGS).filter(|pg| nodes.primary(PgId(*pg)) == old) {
            expected[usize::from(pg)] += 1;
        }
        nodes.cut_links(old, true, true);
        wait_until(&nodes, 15, || unavailable_pgs(&nodes) > 0).await;
        sleep(&nodes, 15 * SECOND_NS).await;
        assert!(nodes.are_all_up() && unavailable_pgs(&nodes) == 0, "{}", nodes.describe());
        put(&gateway, KEY, 2, 100).await.expect("the other nodes are a quorum");
        sleep(&nodes, 60 * SECOND_NS).await;
        assert_eq!(epochs(&nodes), expected, "{}", nodes.describe());

        nodes.cut_links(old, false, true);
        assert!(nodes.wait_until_clean(90).await, "{}", nodes.describe());
        assert_eq!(nodes.primary(PG), old);
        assert_eq!(get(&gateway, KEY).await.expect("all nodes are up"), 2);
    });
}

#[test]
fn a_short_outage_and_a_single_broken_link_cause_no_failover() {
    with_intact_heartbeats(async |nodes| {
        let before = epochs(&nodes);
        nodes.cut_links(1, true, true);
        sleep(&nodes, 5 * SECOND_NS).await;
        nodes.cut_links(1, false, true);
        sleep(&nodes, 10 * SECOND_NS).await;
        nodes.network.cut(address(1), address(2));
        nodes.network.cut(address(2), address(1));
        sleep(&nodes, 60 * SECOND_NS).await;
        assert_eq!((epochs(&nodes), unavailable_pgs(&nodes)), (before, 0), "{}", nodes.describe());
    });
}

#[test]
fn a_primary_that_the_others_cannot_replace_only_reports_its_stall() {
    with_intact_heartbeats(async |nodes| {
        let primary = nodes.primary(PG);
        let epoch = epochs(&nodes)[0];
        let is_stalled = || nodes.map.borrow().pgs[0].is_stalled;
        nodes.kill(primary % 3 + 1, false);
        sleep(&nodes, 15 * SECOND_NS).await;
        nodes.cut_links(primary, true, true);
        wait_until(&nodes, 15, is_stalled).await;
        sleep(&nodes, 45 * SECOND_NS).await;
        nodes.cut_links(primary, false, true);
        wait_until(&nodes, 10, || !is_stalled()).await;
        assert_eq!(epochs(&nodes)[0], epoch, "{}", nodes.describe());
    });
}

/// While all links are broken, some PGs fail over to the node whose links stay broken.
#[test]
fn a_successor_without_data_connections_is_replaced_too() {
    with_intact_heartbeats(async |nodes| {
        (1..=3).for_each(|node| nodes.cut_links(node, true, true));
        sleep(&nodes, 20 * SECOND_NS).await;
        assert_eq!(unavailable_pgs(&nodes), usize::from(PGS));
        let isolated = nodes.primary(PG);
        nodes.network.heal_all();
        nodes.cut_links(isolated, true, true);
        wait_until(&nodes, 60, || unavailable_pgs(&nodes) == 0).await;
        assert_eq!(get(&nodes.routers(isolated % 3 + 1)[0], KEY).await.expect("two nodes are a quorum"), 1);
    });
}

#[test]
fn both_ends_report_a_broken_link_until_it_heals_or_the_peer_is_down() {
    with_intact_heartbeats(async |nodes| {
        let cut = || {
            nodes.network.cut(address(1), address(2));
            nodes.network.cut(address(2), address(1));
        };
        let is_reported = || unreachable_from(&nodes, 1) == [2] && unreachable_from(&nodes, 2) == [1];
        let is_clear = || (1..=3).all(|node| unreachable_from(&nodes, node).is_empty());
        cut();
        sleep(&nodes, 5 * SECOND_NS).await;
        assert!(is_clear(), "the failures have not lasted yet");
        wait_until(&nodes, 20, is_reported).await;
        assert!(unreachable_from(&nodes, 3).is_empty());

        // No client sends a request.
        nodes.network.heal_all();
        wait_until(&nodes, 15, is_clear).await;

        cut();
        wait_until(&nodes, 25, is_reported).await;
        nodes.kill(2, false);
        wait_until(&nodes, 15, is_clear).await;
    });
}

#[test]
fn a_primary_that_keeps_stalling_gets_its_pg_back_ever_later() {
    with_intact_heartbeats(async |nodes| {
        let old = nodes.primary(PG);
        for hold_down_seconds in [30, 120] {
            nodes.cut_links(old, true, true);
            wait_until(&nodes, 20, || nodes.primary(PG) != old).await;
            nodes.cut_links(old, false, true);
            sleep(&nodes, (hold_down_seconds - 2) * SECOND_NS).await;
            assert_ne!(nodes.primary(PG), old, "{}", nodes.describe());
            assert!(nodes.wait_until_clean(60).await, "{}", nodes.describe());
            assert_eq!(nodes.primary(PG), old);
        }
    });
}
