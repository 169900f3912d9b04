//! Scenario tests of a simulated cluster with three drives.

use std::rc::Rc;

use stria_base::{PgId, VolumeId};
use stria_engine::EngineError;
use stria_env::{Env, sync::join_all};
use stria_pg::BodySink;
use stria_placement::{DriveId, DriveState, MapChange};
use stria_sim::{
    cluster::{
        Reachability, SimCluster, address,
        clients::{KEYS, PGS, delete, get, pg_of, put},
        rows,
        workload::{Topology, cluster_with_segments, new_cluster},
    },
    seeds::{OPS_DEFAULT, Workload, run_one},
    world::Faults,
};
use stria_store::StoreError;

const SECOND_NS: u64 = 1_000_000_000;

/// Starts three drives and runs a test on them.
pub(crate) fn on_three(cluster: Rc<SimCluster>, test: impl AsyncFnOnce(Rc<SimCluster>) + 'static) {
    let all = async move |cluster: Rc<SimCluster>| {
        for drive in 1..=3 {
            cluster.start(drive).await;
        }
        test(cluster).await;
    };
    cluster.world.clone().run(all(cluster)).expect("it ends");
}

#[test]
fn writes_are_readable_through_every_drive() {
    on_three(new_cluster(1, 2, Topology::Three), async |cluster| {
        let begun_ns = cluster.world.now_ns();
        let sizes = [0, 100, 32_768, 100_000, 3_000_000];
        for key in 0..30 {
            let routers = cluster.routers(key as u16 % 3 + 1);
            put(&routers[key as usize % routers.len()], key, key + 1, sizes[key as usize % 5])
                .await
                .expect("all drives are up");
        }
        assert!(cluster.world.now_ns() - begun_ns < 5 * SECOND_NS, "a new cluster serves at once");
        for drive in 1..=3 {
            for key in 0..30 {
                let found = get(&cluster.routers(drive)[0], key).await;
                assert_eq!(found.expect("all drives are up"), key + 1, "key {key} at drive {drive}");
            }
        }
        assert!(cluster.wait_until_clean(10).await, "the cluster becomes clean");
    });
}

/// A body is corrupted on its way to the primary, while it is relayed, or while it is pulled.
#[test]
fn a_body_corrupted_between_hosts_is_never_stored() {
    // The attachment budget decides whether chunks stay in their buffers or are copied.
    for log_bytes_max in [64 << 10, 4 << 20] {
        let cluster = new_cluster(1, 2, Topology::Three);
        cluster.log_bytes_max.set(log_bytes_max);
        on_three(cluster, async |cluster| {
            let mut stored = 1;
            put(&cluster.routers(1)[0], 0, stored, 100).await.expect("all drives are up");
            let gateway = cluster.routers(cluster.primary(pg_of(0)) % 3 + 1).remove(0);
            let mut rejected = 0;
            let cases = [100_000, 1_100_000].into_iter().flat_map(|bytes| (0..8).map(move |n| (bytes, n)));
            for (number, (bytes, intact)) in (2..).zip(cases) {
                cluster.network.corrupt_attachment_after(intact);
                match put(&gateway, 0, number, bytes).await {
                    Ok(()) => stored = number,
                    Err(_) => rejected += 1,
                }
                assert!(cluster.wait_until_clean(20).await, "the cluster becomes clean");
                cluster.world.sleep_until(cluster.world.now_ns() + 3 * SECOND_NS).await;
                for drive in 1..=3 {
                    assert_eq!(get(&cluster.routers(drive)[0], 0).await.expect("it is readable"), stored);
                }
            }
            assert!((2..8).contains(&rejected), "only an upload fails, but {rejected} writes did");
        });
    }
}

/// Only drives 1 and 2 have the objects. Drive 4 replaces drive 1, and drive 2 crashes as soon as
/// the map shows that. Drives 3 and 4 are then a quorum.
#[test]
fn new_replica_joins_the_quorum_only_when_complete() {
    on_three(new_cluster(1, 2, Topology::Three), async |cluster| {
        cluster.kill(3, false);
        for key in 0..KEYS {
            put(&cluster.routers(1)[0], key, key + 1, 100).await.expect("two drives are up");
        }
        cluster.cut_links(3, true, true);
        cluster.start(3).await;
        cluster.start(4).await;
        cluster.change(&MapChange::SetState(DriveId(1), DriveState::Leaving));
        let until_ns = cluster.world.now_ns() + 60 * SECOND_NS;
        while (0..PGS).all(|pg| cluster.acting(PgId(pg)).contains(&1)) {
            assert!(cluster.world.now_ns() < until_ns, "the first drive is replaced{}", cluster.describe());
            cluster.world.sleep_until(cluster.world.now_ns() + 100_000).await;
        }
        cluster.kill(2, false);
        cluster.cut_links(3, false, true);
        cluster.world.sleep_until(cluster.world.now_ns() + 20 * SECOND_NS).await;
        for key in 0..KEYS {
            assert_eq!(
                get(&cluster.routers(4)[0], key).await.expect("one drive is dead"),
                key + 1,
                "key {key}"
            );
        }
    });
}

/// With a high network latency, the duration of a write shows its number of round trips.
#[test]
fn a_write_takes_one_round_trip_and_another_to_reach_its_primary() {
    const WAY_NS: u64 = 20_000_000;
    on_three(new_cluster(1, 2, Topology::Three), async |cluster| {
        let write = async |drive: u16, key: u64, bytes: u64| {
            let begun_ns = cluster.world.now_ns();
            put(&cluster.routers(drive)[0], key, key + 1, bytes).await.expect("all drives are up");
            cluster.world.now_ns() - begun_ns
        };
        for far in [false, true] {
            cluster.network.set_distance(if far { WAY_NS } else { 0 });
            for (drive, key) in (1..=3).flat_map(|drive| (0..u64::from(PGS)).map(move |key| (drive, key))) {
                let trips = if cluster.primary(pg_of(key)) == drive { 1 } else { 2 };
                let took_ns = write(drive, key, 1_000).await;
                let ways = took_ns / WAY_NS;
                // The first writes open the connections.
                assert!(!far || ways == 2 * trips, "key {key} at drive {drive}: {took_ns} ns");
            }
        }
    });
}

/// Size of the in-memory PG log in the slow-replica test, and the upper bound that it must keep, in
/// bytes.
const NEWEST_BYTES: usize = 512 << 10;
const RECORD_BYTES_MAX: u64 = 8 * NEWEST_BYTES as u64;

/// Lets eight clients write `writes` objects each through drives 1 and 2. Returns the p99 latency
/// in nanoseconds.
async fn write_many(cluster: &Rc<SimCluster>, writes: u64, bytes: u64) -> u64 {
    const CLIENTS: u64 = 8;
    let client = async |client: u64| {
        let (mut took, router) = (Vec::new(), &cluster.routers(client as u16 % 2 + 1)[0]);
        for nth in 0..writes {
            let begun_ns = cluster.world.now_ns();
            put(router, client + CLIENTS * (nth % 10), nth + 1, bytes).await.expect("all drives are up");
            took.push(cluster.world.now_ns() - begun_ns);
            assert!(cluster.log_bytes() < RECORD_BYTES_MAX, "{} bytes of records", cluster.log_bytes());
        }
        took
    };
    let mut took = join_all((0..CLIENTS).map(client)).await.concat();
    took.sort_unstable();
    took[took.len() * 99 / 100]
}

#[test]
fn slow_replica_affects_neither_latency_nor_memory() {
    let cluster = new_cluster(1, 2, Topology::Three);
    cluster.log_bytes_max.set(NEWEST_BYTES);
    on_three(cluster, async |cluster| {
        assert!(cluster.wait_until_clean(10).await);
        let usual = [write_many(&cluster, 600, 3_000).await, write_many(&cluster, 50, 200_000).await];
        cluster.slow_down(3, 10_000);
        cluster.mark_slow(3, true);
        assert!(cluster.wait_until_clean(60).await, "it gives its primaries away{}", cluster.describe());
        let slow = [write_many(&cluster, 1_000, 3_000).await, write_many(&cluster, 50, 200_000).await];
        assert!(slow.iter().zip(usual).all(|(slow, usual)| *slow < 2 * usual), "{usual:?} ns, then {slow:?}");
        cluster.slow_down(3, 1);
        cluster.mark_slow(3, false);
        assert!(cluster.wait_until_clean(60).await, "it follows again{}", cluster.describe());
        for key in 0..80 {
            assert_eq!(get(&cluster.routers(3)[0], key).await.expect("all drives are up"), 41 + key / 8);
        }
    });
}

#[test]
fn deletions_succeed_on_the_fullest_drive() {
    on_three(cluster_with_segments(2, 1, Topology::Witness, [60, 20, 60, 60]), async |cluster| {
        let router = cluster.routers(1).pop().expect("it is up");
        // Every fourth key is versioned, and these keys avoid those.
        let mut put_keys = Vec::new();
        let refused = loop {
            let key = put_keys.len() as u64 * 4;
            match put(&router, key, 1, 30_000).await {
                Ok(()) => put_keys.push(key),
                Err(error) => break error,
            }
        };
        assert!(matches!(refused, EngineError::Store(StoreError::Full { .. })), "{refused:?}");
        assert!(put_keys.len() > 300, "{} objects fill a drive", put_keys.len());
        for key in &put_keys {
            delete(&router, *key).await.unwrap_or_else(|error| panic!("key {key}: {error:?}"));
        }
        let begun_ns = cluster.world.now_ns();
        while put(&router, 0, 2, 30_000).await.is_err() {
            assert!(cluster.world.now_ns() - begun_ns < 60 * SECOND_NS, "space is freed");
            cluster.world.sleep_until(cluster.world.now_ns() + SECOND_NS).await;
        }
        assert!(cluster.wait_until_clean(60).await, "both have all rows{}", cluster.describe());
    });
}

#[test]
fn bodies_that_one_drive_cannot_read_come_from_another() {
    const BODIES: u64 = 24;
    on_three(new_cluster(3, 2, Topology::Three), async |cluster| {
        for key in 0..BODIES {
            let bytes = [100, 30_000, 300_000][key as usize % 3];
            put(&cluster.routers(1)[0], key, key + 1, bytes).await.expect("all drives are up");
        }
        assert!(cluster.wait_until_clean(10).await, "the cluster becomes clean");
        assert_eq!(rows::corrupt_bodies(&cluster, 2, PGS).await, BODIES, "bodies at drive 2");
        for drive in [2, 1, 3] {
            for key in 0..BODIES {
                let found = get(&cluster.routers(drive)[0], key).await;
                assert_eq!(found.expect("two drives have it"), key + 1, "key {key} at drive {drive}");
            }
        }
    });
}

/// Regression: a replica stored placeholders for the bodies of a drive that failed for a moment,
/// and then counted as complete.
#[test]
fn a_passing_failure_of_the_sources_leaves_no_placeholder() {
    on_three(new_cluster(3, 1, Topology::Three), async |cluster| {
        cluster.kill(3, true);
        while (0..PGS).any(|pg| cluster.primary(PgId(pg)) == 3) {
            cluster.world.sleep_until(cluster.world.now_ns() + SECOND_NS).await;
        }
        for key in 0..12 {
            put(&cluster.routers(1)[0], key, key + 1, 300_000).await.expect("two drives are up");
        }
        let set_faults = |faults| [1, 2].map(|drive| cluster.disk(drive, VolumeId(0)).set_faults(faults));
        set_faults(Faults { read_error_one_in: 1, ..Faults::default() });
        cluster.start(3).await;
        assert!(!cluster.wait_until_clean(20).await, "drive 3 can copy no body");
        set_faults(Faults { read_error_one_in: 2, ..Faults::default() });
        cluster.wait_until_clean(20).await;
        set_faults(Faults::default());
        assert!(cluster.wait_until_clean(20).await, "the cluster becomes clean");
        rows::compare(&cluster, PGS).await;
    });
}

/// An activating primary backfills one replica at a time. Until that finishes, the other one is the
/// only complete copy besides the primary.
#[test]
fn slow_backfill_spares_the_last_complete_replica() {
    on_three(new_cluster(6, 1, Topology::Three), async |cluster| {
        let key = |nth| 12 * nth;
        assert_eq!(cluster.primary(pg_of(key(1))), 1);
        for nth in 0..60 {
            put(&cluster.routers(1)[0], key(nth), nth + 1, 100_000).await.expect("all drives are up");
        }
        assert!(cluster.wait_until_clean(10).await, "the cluster becomes clean");
        cluster.cut_links(1, true, true);
        let router = cluster.routers(1)[0].clone();
        router.env().clone().spawn(async move { drop(put(&router, key(60), 61, 2_000).await) });
        cluster.world.sleep_until(cluster.world.now_ns() + SECOND_NS / 2).await;
        (1..=3).for_each(|drive| cluster.kill(drive, true));
        // The recovered log cannot hold the last record.
        cluster.log_bytes_max.set(2_000);
        cluster.cut_links(1, false, true);
        for drive in 1..=3 {
            cluster.start(drive).await;
        }
        let copies = |drive: &u16| cluster.drive(*drive).store_of(PgId(0)).is_incomplete(PgId(0));
        let (target, other) = loop {
            // Poll often, so that the drive slows down before the short backfill can end.
            cluster.world.sleep_until(cluster.world.now_ns() + SECOND_NS / 100_000).await;
            if let Some(target) = (2..=3).find(copies) {
                break (target, 5 - target);
            }
        };
        // The drive must stay up. The supervisor would mark it down as hung after 10 s.
        cluster.reports_flush_latency.set(false);
        cluster.slow_down(target, 100_000);
        let is_backfilled = || {
            let routers = cluster.routers(target);
            routers[0].cluster().expect("it joined").pg_status(PgId(0)).is_some_and(|pg| pg.is_complete)
        };
        for _ in 0..24_000 {
            cluster.world.sleep_until(cluster.world.now_ns() + SECOND_NS / 2_000).await;
            assert!(
                !is_backfilled() && !copies(&other),
                "only drive {target} is backfilled:{}",
                cluster.describe()
            );
        }
        cluster.kill(1, true);
        cluster.slow_down(target, 1);
        cluster.world.sleep_until(cluster.world.now_ns() + 20 * SECOND_NS).await;
        for nth in 0..60 {
            let found = get(&cluster.routers(other)[0], key(nth)).await;
            assert_eq!(
                found.unwrap_or_else(|error| panic!("object {nth}: {error:?}{}", cluster.describe())),
                nth + 1
            );
        }
    });
}

/// If the other two drives had continued without the full one, it could not catch up after one of
/// them fails.
#[test]
fn one_full_drive_and_a_dead_one_leave_everything_readable() {
    on_three(cluster_with_segments(2, 1, Topology::Three, [60, 60, 20, 60]), async |cluster| {
        // These keys belong to a PG whose primary has free space.
        let key = |nth| 12 * nth;
        assert_eq!(cluster.primary(pg_of(key(1))), 1);
        let mut count = 0;
        while put(&cluster.routers(1)[0], key(count), count + 1, 100_000).await.is_ok() {
            count += 1;
        }
        assert!(count > 100, "{count} objects fill a drive");
        cluster.kill(1, true);
        cluster.world.sleep_until(cluster.world.now_ns() + 20 * SECOND_NS).await;
        let router = cluster.routers(2).pop().expect("it is up");
        for nth in 0..count {
            let found = get(&router, key(nth)).await;
            assert_eq!(found.unwrap_or_else(|error| panic!("object {nth}: {error:?}")), nth + 1);
            delete(&router, key(nth)).await.unwrap_or_else(|error| panic!("object {nth}: {error:?}"));
        }
    });
}

/// Fills the small drive `full`, writes 50% more while it is down, and deletes the first
/// objects after it has returned.
fn return_while_full(cluster: Rc<SimCluster>, full: u16, bytes: u64) {
    cluster.log_bytes_max.set(1 << 20);
    on_three(cluster, async move |cluster| {
        let (key, router) = (|nth: u64| 12 * nth, cluster.routers(1).remove(0));
        let pause =
            async |seconds| cluster.world.sleep_until(cluster.world.now_ns() + seconds * SECOND_NS).await;
        let mut count = 0;
        let has_space = || cluster.drive(full).stores[0].space_level() == stria_store::SpaceLevel::All;
        while has_space() && put(&router, key(count), 1, bytes).await.is_ok() {
            count += 1;
        }
        cluster.kill(full, false);
        pause(10).await;
        for nth in count..count + count / 2 {
            put(&router, key(nth), 1, bytes).await.expect("the others have free space");
        }
        cluster.start(full).await;
        pause(10).await;
        let shard = cluster.routers(full)[0].cluster().cloned().expect("it joined");
        assert!(shard.lag().backfilling_pgs > 0, "the drive reports that it is behind{}", cluster.describe());
        for nth in 0..count {
            delete(&router, key(nth)).await.expect("deletions succeed");
        }
        assert!(cluster.wait_until_clean(120).await, "the remaining objects fit{}", cluster.describe());
        pause(10).await;
        put(&router, key(0), 2, bytes).await.expect("and for more");
    });
}

/// The deletions that would free space are behind the records that do not fit.
#[test]
fn a_full_drive_that_was_away_gets_the_deletions() {
    return_while_full(cluster_with_segments(2, 1, Topology::Three, [60, 60, 20, 60]), 3, 100_000);
}

/// Small bodies are stored in the WAL, and could use up the space that deletions and compaction
/// need.
#[test]
fn full_drive_reserves_space_for_deletions_during_recovery() {
    return_while_full(cluster_with_segments(2, 1, Topology::Three, [60, 60, 20, 60]), 3, 16_000);
}

/// The full drive lacks only a few records. As one of two replicas it would block the other.
#[test]
fn a_full_drive_beside_a_witness_stays_a_learner() {
    return_while_full(cluster_with_segments(2, 1, Topology::Witness, [60, 20, 60, 60]), 2, 100_000);
}

/// Several calls reconnect to a host just as it stops responding. None of them may wait longer than
/// a failover.
#[test]
fn calls_to_an_unresponsive_host_fail_over() {
    on_three(new_cluster(5, 1, Topology::Three), async |cluster| {
        for key in 0..KEYS {
            put(&cluster.routers(1)[0], key, key + 1, 100).await.expect("all drives are up");
        }
        assert!(cluster.wait_until_clean(10).await, "the cluster becomes clean");
        cluster.world.pause(2);
        cluster.set_reachability(2, Reachability { receives_maps: false, sends_heartbeats: false });
        cluster.network.reset(address(2), false);
        cluster.world.sleep_until(cluster.world.now_ns() + 1).await;
        let begun_ns = cluster.world.now_ns();
        let read = async |key| {
            let found = get(&cluster.routers(1)[0], key).await;
            let seconds = (cluster.world.now_ns() - begun_ns) / SECOND_NS;
            assert!(found.is_ok_and(|found| found == key + 1) && seconds < 10, "key {key} after {seconds} s");
        };
        join_all((0..KEYS).map(read)).await;
        cluster.world.resume(2);
    });
}

#[test]
fn uploads_of_a_crashed_drive_expire() {
    on_three(new_cluster(4, 1, Topology::Three), async |cluster| {
        let router = cluster.routers(1)[0].clone();
        for pg in (0..PGS).map(PgId) {
            let mut body = BodySink::new(&router.pg_client(), pg, Some(1 << 20));
            let piece = router.env().buf(4096).expect("none is refused");
            body.push(piece).await.expect("all drives are up");
        }
        cluster.kill(1, true);
        cluster.world.sleep_until(cluster.world.now_ns() + 400 * SECOND_NS).await;
        for key in 0..u64::from(PGS) {
            put(&cluster.routers(2)[0], key, 1, 100_000).await.expect("two drives are up");
        }
    });
}

#[test]
fn acknowledged_writes_survive_drive_failures() {
    for seed in 0..4 {
        let outcome = run_one(Workload::Cluster, seed, OPS_DEFAULT);
        assert_eq!(outcome.crashes, 4);
    }
}
