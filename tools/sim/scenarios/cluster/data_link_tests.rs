//! Data connections that fail while all heartbeats arrive.

use std::{collections::BTreeSet, rc::Rc, time::Duration};

use stria_base::PgId;
use stria_sim::cluster::{
    SimCluster, address,
    clients::{KEYS, PGS, get, put},
    erasure::sleep,
    workload::{Topology, new_cluster},
};

use super::tests::on_three;

const SECOND_NS: u64 = 1_000_000_000;
/// The key that the tests use, and its PG.
const KEY: u64 = 0;
const PG: PgId = PgId(0);

/// Runs a test on a clean cluster in which [`KEY`] has the content of write 1.
fn with_intact_heartbeats(test: impl AsyncFnOnce(Rc<SimCluster>) + 'static) {
    let cluster = new_cluster(1, 1, Topology::Three);
    cluster.scrubs.set(false);
    cluster.cuts_heartbeats.set(false);
    cluster.hold_down.set(Duration::from_secs(30));
    on_three(cluster, async |cluster| {
        put(&cluster.routers(1)[0], KEY, 1, 100).await.expect("all drives are up");
        assert!(cluster.wait_until_clean(10).await, "{}", cluster.describe());
        test(cluster).await;
    });
}

fn epochs(cluster: &SimCluster) -> Vec<u32> {
    cluster.map.borrow().pgs.iter().map(|mapping| mapping.epoch).collect()
}

fn unavailable_pgs(cluster: &SimCluster) -> usize {
    let map = cluster.map.borrow();
    map.pgs.iter().filter(|mapping| !mapping.is_available(&map)).count()
}

fn excluded_drives(cluster: &SimCluster) -> Vec<u16> {
    cluster.map.borrow().drives.iter().filter(|(_, drive)| drive.is_excluded()).map(|(id, _)| id.0).collect()
}

/// Returns the drives that some shard of `drive` reports as unreachable.
fn unreachable_from(cluster: &SimCluster, drive: u16) -> Vec<u16> {
    let routers = cluster.routers(drive);
    let all = BTreeSet::from_iter(routers.iter().flat_map(|router| router.pg_client().unreachable_drives()));
    all.iter().map(|id| id.0).collect()
}

/// Waits up to this many simulated seconds until `condition` holds.
async fn wait_until(cluster: &SimCluster, seconds: u64, condition: impl Fn() -> bool) {
    let until_ns = cluster.world.now_ns() + seconds * SECOND_NS;
    while !condition() {
        assert!(cluster.world.now_ns() < until_ns, "the condition never holds{}", cluster.describe());
        sleep(cluster, SECOND_NS / 100).await;
    }
}

#[test]
fn a_primary_without_data_connections_is_reported_and_replaced_once() {
    with_intact_heartbeats(async |cluster| {
        let old = cluster.primary(PG);
        let gateway = cluster.routers(old % 3 + 1).remove(0);
        let mut expected = epochs(&cluster);
        for pg in (0..PGS).filter(|pg| cluster.primary(PgId(*pg)) == old) {
            expected[usize::from(pg)] += 1;
        }
        cluster.cut_links(old, true, true);
        wait_until(&cluster, 15, || unavailable_pgs(&cluster) > 0).await;
        sleep(&cluster, 20 * SECOND_NS).await;
        assert_eq!(
            (excluded_drives(&cluster), unavailable_pgs(&cluster)),
            (vec![old], 0),
            "{}",
            cluster.describe()
        );
        put(&gateway, KEY, 2, 100).await.expect("the other drives are a quorum");
        sleep(&cluster, 60 * SECOND_NS).await;
        assert_eq!(epochs(&cluster), expected, "{}", cluster.describe());

        cluster.cut_links(old, false, true);
        assert!(cluster.wait_until_clean(90).await, "{}", cluster.describe());
        assert_eq!(cluster.primary(PG), old);
        assert_eq!(get(&gateway, KEY).await.expect("all drives are up"), 2);
    });
}

#[test]
fn a_short_outage_causes_no_failover() {
    with_intact_heartbeats(async |cluster| {
        let before = epochs(&cluster);
        cluster.cut_links(1, true, true);
        sleep(&cluster, 5 * SECOND_NS).await;
        cluster.cut_links(1, false, true);
        sleep(&cluster, 60 * SECOND_NS).await;
        assert_eq!((epochs(&cluster), unavailable_pgs(&cluster)), (before, 0), "{}", cluster.describe());
    });
}

/// With only one direction broken, the reports may all come from the host that stays.
#[test]
fn one_end_of_a_broken_link_is_excluded_until_the_link_works() {
    for ways in [&[(1, 2), (2, 1)][..], &[(1, 2)], &[(2, 1)]] {
        with_intact_heartbeats(async move |cluster| {
            ways.iter().for_each(|(from, to)| cluster.network.cut(address(*from), address(*to)));
            wait_until(&cluster, 40, || !excluded_drives(&cluster).is_empty()).await;
            let [excluded @ (1 | 2)] = excluded_drives(&cluster)[..] else {
                panic!("{}", cluster.describe())
            };
            for _ in 0..120 {
                sleep(&cluster, SECOND_NS).await;
                assert!(excluded_drives(&cluster) == [excluded] && !cluster.are_all_up(), "{ways:?}");
            }
            for key in 0..KEYS {
                put(&cluster.routers(3 - excluded)[0], key, 2, 100).await.expect("two drives are a quorum");
                assert_eq!(get(&cluster.routers(3)[0], key).await.expect("two drives are a quorum"), 2);
            }

            cluster.network.heal_all();
            assert!(cluster.wait_until_clean(90).await, "{}", cluster.describe());
            assert_eq!(get(&cluster.routers(excluded)[0], KEY).await.expect("all drives are up"), 2);
        });
    }
}

#[test]
fn a_primary_that_the_others_cannot_replace_only_reports_its_stall() {
    with_intact_heartbeats(async |cluster| {
        let primary = cluster.primary(PG);
        let epoch = epochs(&cluster)[0];
        let is_stalled = || cluster.map.borrow().pgs[0].is_stalled;
        cluster.kill(primary % 3 + 1, false);
        sleep(&cluster, 15 * SECOND_NS).await;
        cluster.cut_links(primary, true, true);
        wait_until(&cluster, 15, is_stalled).await;
        sleep(&cluster, 45 * SECOND_NS).await;
        assert_eq!(excluded_drives(&cluster).len(), 1, "{}", cluster.describe());
        cluster.cut_links(primary, false, true);
        wait_until(&cluster, 10, || !is_stalled()).await;
        assert_eq!(epochs(&cluster)[0], epoch, "{}", cluster.describe());
    });
}

/// While all links are broken, some PGs fail over to the host whose links stay broken.
#[test]
fn a_successor_without_data_connections_is_replaced_too() {
    with_intact_heartbeats(async |cluster| {
        (1..=3).for_each(|drive| cluster.cut_links(drive, true, true));
        sleep(&cluster, 20 * SECOND_NS).await;
        assert_eq!(unavailable_pgs(&cluster), usize::from(PGS));
        let isolated = cluster.primary(PG);
        cluster.network.heal_all();
        cluster.cut_links(isolated, true, true);
        wait_until(&cluster, 60, || unavailable_pgs(&cluster) == 0).await;
        assert_eq!(
            get(&cluster.routers(isolated % 3 + 1)[0], KEY).await.expect("two drives are a quorum"),
            1
        );
    });
}

#[test]
fn both_ends_report_a_broken_link_until_it_heals_or_the_peer_is_down() {
    with_intact_heartbeats(async |cluster| {
        let cut = || {
            cluster.network.cut(address(1), address(2));
            cluster.network.cut(address(2), address(1));
        };
        let is_reported = || unreachable_from(&cluster, 1) == [2] && unreachable_from(&cluster, 2) == [1];
        let is_clear = || (1..=3).all(|drive| unreachable_from(&cluster, drive).is_empty());
        cut();
        sleep(&cluster, 5 * SECOND_NS).await;
        assert!(is_clear(), "the failures have not lasted yet");
        wait_until(&cluster, 20, is_reported).await;
        assert!(unreachable_from(&cluster, 3).is_empty());

        // No client sends a request.
        cluster.network.heal_all();
        wait_until(&cluster, 15, is_clear).await;

        cut();
        wait_until(&cluster, 25, is_reported).await;
        cluster.kill(2, false);
        wait_until(&cluster, 15, is_clear).await;
    });
}

#[test]
fn a_primary_that_keeps_stalling_gets_its_pg_back_ever_later() {
    with_intact_heartbeats(async |cluster| {
        let old = cluster.primary(PG);
        for hold_down_seconds in [30, 120] {
            cluster.cut_links(old, true, true);
            wait_until(&cluster, 20, || cluster.primary(PG) != old).await;
            cluster.cut_links(old, false, true);
            sleep(&cluster, (hold_down_seconds - 2) * SECOND_NS).await;
            assert_ne!(cluster.primary(PG), old, "{}", cluster.describe());
            assert!(cluster.wait_until_clean(60).await, "{}", cluster.describe());
            assert_eq!(cluster.primary(PG), old);
        }
    });
}
