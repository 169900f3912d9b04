//! A PG continues from one replica that is in sync, and from no other.

use stria_env::sync::{join_all, race};
use stria_placement::{DriveId, DurablePosition, MapChange, PairMode, PolicyChange};
use stria_sim::cluster::{
    Reachability,
    clients::{PGS, delete, get, put},
    rows,
};

use super::{in_sync::during, *};

const UNREACHABLE: Reachability = Reachability { receives_maps: false, sends_heartbeats: false };

/// Runs a test on a cluster that accepts a single copy, and has version 1 of [`KEY`]. The test gets
/// the replicas of [`PG`], of which the first is its primary.
fn on_replicas(layout: ClusterLayout, test: impl AsyncFnOnce(Rc<SimCluster>, [u16; 3]) + 'static) {
    on_hosts(1, ClusterLayout { shards_max: 1, ..layout }, async |cluster| {
        cluster.change(&MapChange::SetPolicy(PolicyChange::MinCopies(Some(1))));
        put(&gateway(&cluster, 1), KEY, 1, 100).await.expect("all drives are up");
        let mut replicas = cluster.acting(PG);
        replicas.sort_by_key(|drive| *drive != cluster.primary(PG));
        test(cluster, replicas.try_into().expect("three replicas")).await;
    });
}

fn is_served(cluster: &SimCluster) -> bool {
    cluster.is_serving(cluster.primary(PG), PG)
}

/// Returns whether [`PG`] gets a serving primary within `seconds`.
async fn is_served_within(cluster: &SimCluster, seconds: u64) -> bool {
    let until_ns = cluster.world.now_ns() + seconds * SECOND_NS;
    while !is_served(cluster) && cluster.world.now_ns() < until_ns {
        sleep(cluster, SECOND_NS / 20).await;
    }
    is_served(cluster)
}

#[test]
fn a_pg_re_forms_from_each_of_its_replicas_and_restores_its_copies() {
    for nth in 0..3 {
        on_replicas(replicated(1, 6), async move |cluster, replicas| {
            let dead = replicas.into_iter().filter(|drive| *drive != replicas[nth]);
            join_all(dead.map(|drive| cluster.stop(drive))).await;
            assert!(is_served_within(&cluster, 2).await, "{}", cluster.describe());
            assert_eq!(get(&gateway(&cluster, 1), KEY).await.expect("it has re-formed"), 1);
            put(&gateway(&cluster, 1), KEY, 2, 100).await.expect("it has re-formed");
            sleep(&cluster, 5 * SECOND_NS).await;
            let map = cluster.map.borrow().clone();
            assert_eq!(map.count_up_drives(&map.pgs[0].last_acting), 3, "{}", cluster.describe());
        });
    }
}

#[test]
fn a_pg_re_forms_after_a_power_cut_that_kills_two_of_its_drives() {
    for nth in 0..3 {
        on_replicas(replicated(1, 6), async move |cluster, replicas| {
            cluster.kill(1, true);
            let survivors = (1..=6).filter(|drive| *drive == replicas[nth] || !replicas.contains(drive));
            join_all(survivors.map(|drive| cluster.start(drive))).await;
            assert!(is_served_within(&cluster, 15).await, "{}", cluster.describe());
            assert_eq!(get(&gateway(&cluster, 1), KEY).await.expect("it has re-formed"), 1);
        });
    }
}

#[test]
fn a_survivor_has_every_write_that_a_client_has_read() {
    on_replicas(replicated(3, 1), async |cluster, [primary, secondary, survivor]| {
        cluster.cuts_heartbeats.set(false);
        cluster.cut_links(survivor, true, true);
        let client = gateway(&cluster, primary);
        let read = async {
            sleep(&cluster, SECOND_NS / 4).await;
            get(&client, KEY).await.expect("the primary has its leases")
        };
        let seen = during(read, async { drop(put(&client, KEY, 2, 100).await) }).await;
        [primary, secondary].into_iter().for_each(|drive| cluster.kill(drive, true));
        assert!(is_served_within(&cluster, 15).await, "{}", cluster.describe());
        assert!(get(&gateway(&cluster, survivor), KEY).await.expect("it has re-formed") >= seen);
    });
}

#[test]
fn a_majority_without_the_control_plane_stops_serving_before_the_pg_re_forms() {
    on_replicas(replicated(3, 1), async |cluster, [primary, secondary, survivor]| {
        cluster.cuts_heartbeats.set(false);
        cluster.cut_links(survivor, true, true);
        [primary, secondary].into_iter().for_each(|drive| cluster.set_reachability(drive, UNREACHABLE));
        while cluster.primary(PG) != survivor || !is_served(&cluster) {
            assert!(cluster.world.now_ns() < 60 * SECOND_NS, "{}", cluster.describe());
            sleep(&cluster, SECOND_NS / 100).await;
        }
        put(&gateway(&cluster, survivor), KEY, 2, 100).await.expect("it has re-formed");
        assert!(get(&gateway(&cluster, primary), KEY).await.is_err(), "the old primary still serves");

        cluster.cut_links(survivor, false, true);
        [primary, secondary]
            .into_iter()
            .for_each(|drive| cluster.set_reachability(drive, Reachability::GOOD));
        assert!(cluster.wait_until_clean(60).await, "{}", cluster.describe());
        assert_eq!(get(&gateway(&cluster, primary), KEY).await.expect("all drives are up"), 2);
    });
}

#[test]
fn a_replica_that_has_missed_a_write_never_suffices() {
    for missing in [1, 2] {
        on_replicas(replicated(1, 3), async move |cluster, replicas| {
            let (early, late) = replicas.split_at(missing);
            join_all(early.iter().map(|drive| cluster.stop(*drive))).await;
            put(&gateway(&cluster, 1), KEY, 2, 100).await.expect("the others continue");
            join_all(late.iter().map(|drive| cluster.stop(*drive))).await;
            cluster.start(early[0]).await;
            assert!(!is_served_within(&cluster, 90).await, "{}", cluster.describe());
            cluster.start(late[0]).await;
            assert!(is_served_within(&cluster, 15).await, "{}", cluster.describe());
            assert_eq!(get(&gateway(&cluster, 1), KEY).await.expect("the PG has peered"), 2);
        });
    }
}

#[test]
fn a_survivor_that_was_rolled_back_never_suffices() {
    on_replicas(replicated(1, 3), async |cluster, [primary, _, survivor]| {
        let set_frames = |frames| {
            let position = DurablePosition { frames, ..DurablePosition::default() };
            cluster.change(&MapChange::RecordPositions(vec![(DriveId(survivor), position)]));
        };
        set_frames(u64::MAX);
        cluster.kill(1, true);
        cluster.start(survivor).await;
        assert!(!is_served_within(&cluster, 90).await, "{}", cluster.describe());
        // The mark is durable, although the map no longer reveals the rollback.
        set_frames(0);
        cluster.kill(1, true);
        cluster.start(survivor).await;
        assert!(!is_served_within(&cluster, 90).await, "{}", cluster.describe());
        cluster.start(primary).await;
        assert!(is_served_within(&cluster, 15).await, "{}", cluster.describe());
    });
}

#[test]
fn a_pg_below_the_minimum_of_copies_takes_only_reads_and_deletions() {
    on_replicas(replicated(1, 3), async |cluster, [first, second, _]| {
        cluster.change(&MapChange::SetPolicy(PolicyChange::MinCopies(Some(2))));
        join_all([first, second].map(|drive| cluster.stop(drive))).await;
        let client = gateway(&cluster, 1);
        assert_eq!(get(&client, KEY).await.expect("it has re-formed"), 1);
        assert!(put(&client, KEY, 2, 100).await.is_err());
        delete(&client, KEY).await.expect("it adds no data");
        cluster.start(first).await;
        put(&client, KEY, 3, 100).await.expect("the write waits for the second copy");
    });
}

#[test]
fn neither_host_of_a_pair_commits_alone() {
    for (dead, survivor) in [(1, 2), (2, 1)] {
        on_hosts(1, replicated(2, 1), async move |cluster| {
            cluster.change(&MapChange::SetPolicy(PolicyChange::Pair(PairMode::On)));
            put(&gateway(&cluster, survivor), KEY, 1, 100).await.expect("both hosts are up");
            cluster.kill(dead, true);
            sleep(&cluster, 20 * SECOND_NS).await;
            assert!(put(&gateway(&cluster, survivor), KEY, 2, 100).await.is_err());
            cluster.start(dead).await;
            put(&gateway(&cluster, survivor), KEY, 3, 100).await.expect("both hosts are up");
        });
    }
}

/// A pair does not re-form, so its primary stays active without a quorum.
#[test]
fn a_pg_without_a_quorum_stops_pinning_the_log() {
    on_hosts(1, replicated(2, 1), async |cluster| {
        cluster.change(&MapChange::SetPolicy(PolicyChange::Pair(PairMode::On)));
        let (primary, other) = (cluster.primary(PG), 3 - cluster.primary(PG));
        let (client, store) = (gateway(&cluster, primary), cluster.drive(primary).store_of(PG).clone());
        put(&client, KEY, 1, 2_000).await.expect("both hosts are up");
        cluster.kill(other, false);
        race(put(&client, KEY, 2, 2_000), sleep(&cluster, SECOND_NS)).await;
        let is_pinned = || store.last_record(PG) > store.commit_limit(PG);
        assert!(is_pinned());
        sleep(&cluster, 70 * SECOND_NS).await;
        assert!(!is_pinned(), "{}", cluster.describe());
        assert!(get(&client, KEY).await.is_err(), "the write is not committed");
        cluster.start(other).await;
        assert!(cluster.wait_until_clean(60).await, "{}", cluster.describe());
        rows::compare(&cluster, PGS).await;
    });
}
