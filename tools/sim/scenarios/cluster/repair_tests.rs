//! Repair of corrupt bodies, damaged logs and diverged rows from the other replicas.

use std::rc::Rc;

use stria_base::{PgId, VolumeId};
use stria_env::sync::{Either, join_all, race};
use stria_pg::RepairStats;
use stria_sim::{
    cluster::{
        Reachability, SimCluster,
        clients::{PGS, delete, get, pg_of, put, row_key},
        rows, wal,
        workload::{Topology, new_cluster},
    },
    world::SimEnv,
};
use stria_store::{BodyRef, Change, LogEntry, NewBody, Store};
use stria_wal::FRAME_HEADER_BYTES;

use super::tests::on_three;

const KEY: u64 = 0;
/// A key in the PG of [`KEY`], to which [`put_objects`] gives a large body.
const LARGE_KEY: u64 = KEY + 2 * PGS as u64;
const OBJECTS: u64 = 24;

/// Returns a cluster that scrubs only when it is asked to.
pub(super) fn quiet_cluster(seed: u64, shards: u16) -> Rc<SimCluster> {
    let cluster = new_cluster(seed, shards, Topology::Three);
    cluster.scrubs.set(false);
    cluster
}

pub(super) async fn sleep_ms(cluster: &SimCluster, ms: u64) {
    cluster.world.sleep_until(cluster.world.now_ns() + ms * 1_000_000).await;
}

fn total(cluster: &SimCluster, drive: u16, of: fn(RepairStats) -> u64) -> u64 {
    cluster.routers(drive).iter().filter_map(|router| Some(of(router.cluster()?.repair_stats()))).sum()
}

pub(super) async fn put_objects(cluster: &SimCluster) {
    for key in 0..OBJECTS {
        let bytes = [100, 30_000, 300_000, 1_500_000, 100][key as usize % 5];
        put(&cluster.routers(1)[0], key, key + 1, bytes).await.expect("all drives are up");
    }
    assert!(cluster.wait_until_clean(10).await);
}

pub(super) async fn read_objects(cluster: &SimCluster, drive: u16) {
    for key in 0..OBJECTS {
        assert_eq!(
            get(&cluster.routers(drive)[0], key).await.ok(),
            Some(key + 1),
            "key {key} at drive {drive}"
        );
    }
}

/// Runs a deep scrub on every shard of a drive, and leaves time for the repairs.
pub(super) async fn scrub(cluster: &SimCluster, drive: u16) {
    for store in cluster.drive(drive).stores {
        let passes = async {
            // The first pass may have begun earlier.
            store.scrub_deep().await.expect("the drives work");
            store.scrub_deep().await.expect("the drives work");
        };
        // The scrub job runs too, and returns to the slow pace whenever it ends a pass.
        let keep_expedited = async {
            for _ in 0..600 {
                store.expedite_scrub(true);
                sleep_ms(cluster, 1_000).await;
            }
        };
        assert!(matches!(race(keep_expedited, passes).await, Either::Second(())), "the scrub does not end");
    }
    sleep_ms(cluster, 10_000).await;
}

async fn body_of(cluster: &SimCluster, drive: u16, key: u64) -> BodyRef {
    let (store, row_key) = (cluster.drive(drive).store_of(pg_of(key)).clone(), row_key(key));
    let _held = store.resolve(pg_of(key), &[&row_key]).await.expect("the drives work");
    store.row(pg_of(key), &row_key, |row| row.expect("the object exists").body())
}

/// Returns the offset of a large body in its volume.
async fn offset_of(cluster: &SimCluster, drive: u16, key: u64) -> u64 {
    let BodyRef::Extents(body) = body_of(cluster, drive, key).await else { panic!("a large body") };
    body.extents[0].offset
}

pub(super) fn flip(cluster: &SimCluster, drive: u16, volume: VolumeId, offset: u64) {
    let disk = cluster.disk(drive, volume);
    disk.poke(offset, &[disk.peek(offset, 1)[0] ^ 1]);
}

#[test]
fn scrub_repairs_every_body_durably() {
    for seed in 1..=3 {
        on_three(quiet_cluster(seed, 2), async |cluster| {
            put_objects(&cluster).await;
            assert_eq!(rows::corrupt_bodies(&cluster, 2, PGS).await, OBJECTS);
            scrub(&cluster, 2).await;
            assert_eq!(total(&cluster, 2, |stats| stats.bodies_repaired), OBJECTS);
            rows::compare(&cluster, PGS).await;
            for store in cluster.drive(2).stores {
                // The corrupt frames are now before the replay position.
                store.checkpoint().await.expect("the drives work");
            }
            cluster.kill(2, true);
            cluster.start(2).await;
            assert!(cluster.wait_until_clean(30).await, "{}", cluster.describe());
            rows::compare(&cluster, PGS).await;
            // The restart has sealed the corrupt frames, so compaction can now remove them.
            put_objects(&cluster).await;
            scrub(&cluster, 2).await;
            assert!(cluster.drive(2).stores.iter().all(|store| store.scrub_stats().open == 0));
        });
    }
}

#[test]
fn reads_repair_the_copy_that_failed() {
    on_three(quiet_cluster(1, 2), async |cluster| {
        put_objects(&cluster).await;
        rows::corrupt_bodies(&cluster, 2, PGS).await;
        read_objects(&cluster, 2).await;
        sleep_ms(&cluster, 5_000).await;
        // Small bodies are read only on the primary.
        let is_read = |key: &u64| matches!(key % 5, 2 | 3) || cluster.primary(pg_of(*key)) == 2;
        let read = (0..OBJECTS).filter(is_read).count() as u64;
        assert!(total(&cluster, 2, |stats| stats.bodies_repaired) >= read);
    });
}

#[test]
fn copies_that_are_corrupt_in_different_blocks_repair_each_other() {
    on_three(quiet_cluster(1, 1), async |cluster| {
        put(&cluster.routers(1)[0], KEY, 1, 300_000).await.expect("all drives are up");
        assert!(cluster.wait_until_clean(10).await);
        for drive in 1..=3 {
            let BodyRef::Extents(body) = body_of(&cluster, drive, KEY).await else { panic!("a large body") };
            flip(&cluster, drive, body.extents[0].volume, body.extents[0].offset + u64::from(drive) * 65_536);
        }
        assert!(get(&cluster.routers(2)[0], KEY).await.is_err(), "no copy has the whole range");
        sleep_ms(&cluster, 10_000).await;
        rows::compare(&cluster, PGS).await;
        assert_eq!(get(&cluster.routers(2)[0], KEY).await.ok(), Some(1));
    });
}

#[test]
fn repair_races_with_overwrites() {
    for seed in 1..=4 {
        on_three(quiet_cluster(seed, 1), async |cluster| {
            put_objects(&cluster).await;
            rows::corrupt_bodies(&cluster, 2, PGS).await;
            let overwrite = async |key: u64| {
                get(&cluster.routers(2)[0], key).await.expect("two drives have it");
                sleep_ms(&cluster, cluster.world.rng(|rng| rng.below(30))).await;
                put(&cluster.routers(1)[0], key, key + 1, 40_000).await.expect("all drives are up");
            };
            join_all((0..OBJECTS).map(overwrite)).await;
            scrub(&cluster, 2).await;
            rows::compare(&cluster, PGS).await;
        });
    }
}

/// Flips a bit in the frame that is `nth` from the end among those with changes of `pg`, on a drive
/// that is down. Returns the volume, and the frame that follows.
pub(super) async fn flip_frame(
    cluster: &SimCluster,
    drive: u16,
    pg: PgId,
    nth: usize,
) -> (VolumeId, Option<LogEntry>) {
    let (volume, frames) = wal::frames(cluster, drive, pg.owner(cluster.shards(drive)).0).await;
    let has_changes = |at: &usize| frames[*at].records.iter().any(|it| it.pg == pg && it.pg_seq & 0xffff > 0);
    let at = (0..frames.len()).rev().filter(has_changes).nth(nth).expect("the frame exists");
    flip(cluster, drive, volume, frames[at].offset + 70);
    (volume, frames.into_iter().nth(at + 1))
}

/// Like [`flip_frame`], but also corrupts the outline from which replay would restore the frame.
pub(super) async fn corrupt_frame(cluster: &SimCluster, drive: u16, pg: PgId, nth: usize) {
    cluster.corrupted_drive.set(Some(drive));
    if let (volume, Some(LogEntry { offset, frame: Some(next), .. })) =
        flip_frame(cluster, drive, pg, nth).await
    {
        flip(cluster, drive, volume, offset + FRAME_HEADER_BYTES as u64 + u64::from(next.payload_bytes));
    }
}

pub(super) fn is_damaged(cluster: &SimCluster, drive: u16) -> bool {
    cluster.drive(drive).stores.iter().any(|store| store.corrupt_pgs().next().is_some())
}

pub(super) async fn checkpoint(cluster: &SimCluster, drive: u16) {
    for store in cluster.drive(drive).stores {
        store.checkpoint().await.expect("the drives work");
    }
}

/// The lost frame deletes an object whose space a later one may reuse, so that two rows claim it.
#[test]
fn damaged_log_is_recovered_from_the_other_replicas() {
    let reuses = Rc::new(std::cell::Cell::new(0));
    // The space is reused with about one seed in eight.
    for seed in (1..=60).take_while(|seed| *seed <= 6 || reuses.get() == 0) {
        let reuses = reuses.clone();
        on_three(quiet_cluster(seed, 1 + seed as u16 % 2), async move |cluster| {
            let (drive, router) = (seed as u16 % 3 + 1, cluster.routers(1).remove(0));
            let gone = OBJECTS;
            put_objects(&cluster).await;
            put(&router, gone, 1, 300_000).await.expect("all drives are up");
            sleep_ms(&cluster, 1_000).await;
            checkpoint(&cluster, drive).await;
            let old = body_of(&cluster, drive, gone).await;
            delete(&router, gone).await.expect("all drives are up");
            sleep_ms(&cluster, 1_000).await;
            put(&router, gone + 12, 2, 300_000).await.expect("all drives are up");
            sleep_ms(&cluster, 1_000).await;
            let new = body_of(&cluster, drive, gone + 12).await;
            cluster.kill(drive, false);
            corrupt_frame(&cluster, drive, pg_of(gone), 1).await;
            cluster.start(drive).await;
            // A drive without memory for its index has written a checkpoint, and needs no frame.
            if let (BodyRef::Extents(old), BodyRef::Extents(new), true) =
                (old, new, is_damaged(&cluster, drive))
            {
                reuses.update(|count| count + u32::from(old.extents[0].offset == new.extents[0].offset));
            }
            if seed > 3 {
                sleep_ms(&cluster, cluster.world.rng(|rng| rng.below(5_000))).await;
                cluster.kill(drive, true);
                cluster.start(drive).await;
            }
            assert!(cluster.wait_until_clean(60).await, "{}", cluster.describe());
            // This would overwrite the shared space if it had been freed with the stale row.
            put(&cluster.routers(1)[0], gone + 24, 3, 300_000).await.expect("all drives are up");
            sleep_ms(&cluster, 2_000).await;
            rows::compare(&cluster, PGS).await;
            cluster.kill(drive, true);
            cluster.start(drive).await;
            assert!(!is_damaged(&cluster, drive), "the repair is durable");
            assert!(cluster.wait_until_clean(60).await, "{}", cluster.describe());
            assert_eq!(get(&cluster.routers(drive)[0], gone).await.ok(), Some(0));
            read_objects(&cluster, drive).await;
            rows::compare(&cluster, PGS).await;
        });
    }
    assert!(reuses.get() > 0, "some seed must damage a log whose space was reused");
}

/// Both drives that stored write 2 have lost it. The third drive must not take over with write 1.
#[test]
fn damaged_replicas_do_not_answer_the_fence() {
    on_three(quiet_cluster(1, 1), async |cluster| {
        put(&cluster.routers(1)[0], KEY, 1, 2_000).await.expect("all drives are up");
        assert!(cluster.wait_until_clean(10).await);
        cluster.kill(3, false);
        sleep_ms(&cluster, 10_000).await;
        put(&cluster.routers(1)[0], KEY, 2, 2_000).await.expect("two drives are up");
        sleep_ms(&cluster, 1_000).await;
        for drive in [1, 2] {
            cluster.kill(drive, false);
            corrupt_frame(&cluster, drive, pg_of(KEY), 0).await;
        }
        for drive in 1..=3 {
            cluster.start(drive).await;
        }
        assert!(is_damaged(&cluster, 1) && is_damaged(&cluster, 2));
        sleep_ms(&cluster, 30_000).await;
        assert_eq!(get(&cluster.routers(3)[0], KEY).await.ok(), None);
    });
}

/// Regression: a new replica copied the damaged one and counted as complete. The next start then
/// replaced the original with it, even if that had only been unreadable for a moment.
#[test]
fn a_damaged_only_replica_is_not_copied() {
    for has_checkpoint in [false, true] {
        let cluster = new_cluster(1, 1, Topology::Alone);
        cluster.scrubs.set(false);
        let world = cluster.world.clone();
        let test = async move {
            cluster.start(1).await;
            if has_checkpoint {
                put(&cluster.routers(1)[0], KEY + 12, 1, 2_000).await.expect("the drive is up");
                checkpoint(&cluster, 1).await;
            }
            for (key, value) in [(KEY, 1), (KEY + 1, 2)] {
                put(&cluster.routers(1)[0], key, value, 2_000).await.expect("the drive is up");
            }
            sleep_ms(&cluster, 1_000).await;
            cluster.checks_invariants.set(false);
            cluster.kill(1, false);
            corrupt_frame(&cluster, 1, pg_of(KEY), 0).await;
            for drive in 1..=3 {
                cluster.start(drive).await;
            }
            assert!(cluster.drive(1).needs_repair(pg_of(KEY)));
            sleep_ms(&cluster, 60_000).await;
            assert_eq!(cluster.acting(pg_of(KEY)), [1], "{}", cluster.describe());
            assert!(get(&cluster.routers(1)[0], KEY).await.is_err(), "a lost key is not reported as absent");
        };
        world.run(test).expect("it ends");
    }
}

#[test]
fn damaged_replica_is_not_backfilled_in_its_old_epoch() {
    on_three(quiet_cluster(1, 1), async |cluster| {
        let (pg, drive) = (pg_of(KEY), cluster.primary(pg_of(KEY)) % 3 + 1);
        put(&cluster.routers(1)[0], KEY, 1, 2_000).await.expect("all drives are up");
        sleep_ms(&cluster, 1_000).await;
        cluster.kill(drive, false);
        corrupt_frame(&cluster, drive, pg, 0).await;
        cluster.start(drive).await;
        // The drive cannot ask for a new epoch, and the primary keeps sending it records.
        cluster.set_reachability(drive, Reachability { receives_maps: false, sends_heartbeats: true });
        put(&cluster.routers(cluster.primary(pg))[0], KEY, 2, 2_000).await.expect("two drives are intact");
        sleep_ms(&cluster, 5_000).await;
        assert!(cluster.drive(drive).needs_repair(pg));
        cluster.set_reachability(drive, Reachability::GOOD);
        assert!(cluster.wait_until_clean(60).await, "{}", cluster.describe());
        assert!(!is_damaged(&cluster, drive));
    });
}

/// Changes rows on one idle replica without its protocol noticing, as a bug or bad memory would.
async fn tamper(store: &Store<SimEnv>, pg: PgId, changes: Vec<Change>) {
    let (last, hlc) = (store.last_record(pg), store.next_hlc());
    store.set_incomplete(pg, None).await.expect("the drives work");
    let rows = changes.into_iter().map(|change| (change, hlc)).collect();
    store.backfill_rows(pg, last, rows).await.expect("the drives work");
    store.set_incomplete(pg, Some(last)).await.expect("the drives work");
}

pub(super) async fn remove_row(cluster: &SimCluster, drive: u16, key: u64) {
    tamper(cluster.drive(drive).store_of(pg_of(key)), pg_of(key), vec![Change::Delete { key: row_key(key) }])
        .await;
}

pub(super) fn compare_replicas(cluster: &SimCluster, drive: u16) {
    cluster.routers(drive).iter().for_each(|router| router.cluster().expect("it joined").compare_replicas());
}

#[test]
fn row_removed_from_one_replica_comes_back() {
    for odd in 1..=3 {
        on_three(quiet_cluster(u64::from(odd), 2), async move |cluster| {
            put_objects(&cluster).await;
            let is_primary = cluster.primary(pg_of(KEY)) == odd;
            let intact_offset = offset_of(&cluster, odd, LARGE_KEY).await;
            remove_row(&cluster, odd, KEY).await;
            assert_eq!(get(&cluster.routers(1)[0], KEY).await.ok(), Some(u64::from(!is_primary)));
            compare_replicas(&cluster, 2);
            sleep_ms(&cluster, 10_000).await;
            assert!(cluster.wait_until_clean(30).await, "{}", cluster.describe());
            assert_eq!(total(&cluster, odd, |stats| stats.resyncs), 1);
            let offset = offset_of(&cluster, odd, LARGE_KEY).await;
            assert_eq!(offset, intact_offset, "an intact row is not copied again");
            read_objects(&cluster, 1).await;
            rows::compare(&cluster, PGS).await;
        });
    }
}

/// The PG has more rows than one root covers, and one of the last pages differs.
#[test]
fn comparison_finds_one_row_among_many() {
    on_three(quiet_cluster(1, 1), async |cluster| {
        let (pg, odd) = (pg_of(KEY), cluster.primary(pg_of(KEY)) % 3 + 1);
        put_objects(&cluster).await;
        let (last, hlc) =
            (cluster.drive(1).store_of(pg).last_record(pg), cluster.drive(1).stores[0].next_hlc());
        for drive in 1..=3 {
            let store = cluster.drive(drive).store_of(pg).clone();
            store.set_incomplete(pg, None).await.expect("the drives work");
            for page in 1..=18_u64 {
                let row = |nth: u64| Change::Put {
                    key: row_key(page * 1_000 + nth),
                    meta: [].into(),
                    body: NewBody::None,
                };
                let rows = (0..1_000).map(|nth| (row(nth), hlc)).collect();
                store.backfill_rows(pg, last, rows).await.expect("the drives work");
            }
            store.set_incomplete(pg, Some(last)).await.expect("the drives work");
        }
        remove_row(&cluster, odd, 18_000).await;
        let copied_before = total(&cluster, odd, |stats| stats.backfill_rows_copied);
        compare_replicas(&cluster, odd);
        sleep_ms(&cluster, 10_000).await;
        assert_eq!(total(&cluster, cluster.primary(pg), |stats| stats.rows_differing), 1);
        assert_eq!(total(&cluster, odd, |stats| stats.resyncs), 1);
        assert_eq!(total(&cluster, odd, |stats| stats.backfill_rows_copied) - copied_before, 1);
        rows::compare(&cluster, PGS).await;
    });
}

#[test]
fn row_that_only_a_minority_has_is_reported_and_kept() {
    on_three(quiet_cluster(1, 1), async |cluster| {
        put_objects(&cluster).await;
        let primary = cluster.primary(pg_of(KEY));
        let last_copy = primary % 3 + 1;
        for drive in (1..=3).filter(|drive| *drive != last_copy) {
            remove_row(&cluster, drive, KEY).await;
        }
        compare_replicas(&cluster, 1);
        sleep_ms(&cluster, 10_000).await;
        assert_eq!(total(&cluster, primary, |stats| stats.inconsistent_pgs), 1);
        assert!(matches!(body_of(&cluster, last_copy, KEY).await, BodyRef::Inline(_)));
        put(&cluster.routers(1)[0], KEY, 1, 100).await.expect("all drives are up");
        compare_replicas(&cluster, 1);
        sleep_ms(&cluster, 10_000).await;
        assert_eq!(total(&cluster, primary, |stats| stats.inconsistent_pgs), 0);
    });
}

#[test]
fn replication_lag_is_no_difference() {
    on_three(quiet_cluster(1, 1), async |cluster| {
        cluster.reports_flush_latency.set(false);
        cluster.slow_down(3, 20);
        let write = async |key: u64| {
            for number in 1..=100 {
                compare_replicas(&cluster, 1);
                put(&cluster.routers(1)[0], key, number, 100).await.expect("all drives are up");
                sleep_ms(&cluster, cluster.world.rng(|rng| rng.below(20))).await;
                delete(&cluster.routers(2)[0], key).await.expect("all drives are up");
            }
        };
        join_all((0..12).map(write)).await;
        assert!((1..=3).map(|drive| total(&cluster, drive, |stats| stats.comparisons)).sum::<u64>() >= 12);
        assert!((1..=3).all(|drive| total(&cluster, drive, |stats| stats.rows_differing) == 0));
    });
}
