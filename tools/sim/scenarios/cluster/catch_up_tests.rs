//! Catch-ups: backfills that compare only the keys that have changed.

use std::{ops::Range, rc::Rc};

use stria_base::PgId;
use stria_env::{Env, sync::join_all};
use stria_pg::RepairStats;
use stria_placement::{DriveId, MapChange, PgMapping, PgSurvivor, Recovery};
use stria_sim::{
    cluster::{
        SimCluster,
        clients::{KEYS, PGS, delete, get, put, row_key},
        rows,
    },
    world::SimEnv,
};
use stria_store::{Change, NewBody, Store};

use super::{
    repair_tests::{compare_replicas, quiet_cluster, remove_row, sleep_ms},
    tests::on_three,
};

const PG: PgId = PgId(0);
/// The memory of a PG log that has room for about 20 records of [`write`], and 400 keys.
const LOG_BYTES: usize = 64 << 10;
/// Objects whose records exceed [`LOG_BYTES`], and whose keys do not.
const MISSED: Range<u64> = 100..140;

/// Returns a key of [`PG`] without versions.
fn key(number: u64) -> u64 {
    number * KEYS
}

/// Runs `test` on a clean cluster, and passes it the primary of [`PG`] and another replica.
fn with_log_of(log_bytes: usize, test: impl AsyncFnOnce(&Rc<SimCluster>, u16, u16) + 'static) {
    let cluster = quiet_cluster(1, 1);
    cluster.log_bytes_max.set(log_bytes);
    on_three(cluster, async move |cluster| {
        write(&cluster, 0..10).await;
        assert!(cluster.wait_until_clean(10).await);
        let primary = cluster.primary(PG);
        test(&cluster, primary, primary % 3 + 1).await;
    });
}

async fn write(cluster: &SimCluster, numbers: Range<u64>) {
    for number in numbers {
        let router = &cluster.routers(cluster.primary(PG))[0];
        put(router, key(number), 1, 2_000).await.expect("a quorum is up");
    }
}

fn store(cluster: &SimCluster, drive: u16) -> Store<SimEnv> {
    cluster.drive(drive).store_of(PG).clone()
}

fn stats(cluster: &SimCluster, drive: u16) -> RepairStats {
    cluster.routers(drive)[0].cluster().expect("it joined").repair_stats()
}

async fn expect_equal_rows(cluster: &SimCluster) {
    assert!(cluster.wait_until_clean(120).await, "{}", cluster.describe());
    rows::compare(cluster, PGS).await;
}

async fn expect_catch_up(cluster: &SimCluster, drive: u16) {
    expect_equal_rows(cluster).await;
    let stats = stats(cluster, drive);
    assert!(stats.catch_ups > 0 && stats.full_backfills == 0, "{stats:?}");
}

async fn expect_full_backfill(cluster: &SimCluster, drive: u16) {
    expect_equal_rows(cluster).await;
    let stats = stats(cluster, drive);
    assert!(stats.catch_ups == 0 && stats.full_backfills > 0, "{stats:?}");
}

/// Starts a drive, and returns when it has begun to copy rows, some of which it still lacks.
async fn start_until_copying(cluster: &Rc<SimCluster>, drive: u16) {
    cluster.start(drive).await;
    let store = store(cluster, drive);
    let last_record = store.last_record(PG);
    for _ in 0..1_000_000 {
        if store.is_incomplete(PG) && store.last_record(PG) > last_record {
            return;
        }
        cluster.world.sleep_until(cluster.world.now_ns() + 20_000).await;
    }
    panic!("no backfill begins{}", cluster.describe());
}

/// Gives every replica the same `rows` rows, whose keys lie between those of [`key`].
async fn add_rows(cluster: &SimCluster, rows: u64) {
    let last = store(cluster, 1).last_record(PG);
    let hlc = store(cluster, 1).next_hlc();
    let row = |number| {
        let key = row_key(key(number) + u64::from(PGS));
        (Change::Put { key, meta: [].into(), body: NewBody::None }, hlc)
    };
    for store in [1, 2, 3].map(|drive| store(cluster, drive)) {
        store.set_incomplete(PG, None).await.expect("the drives work");
        for first in (0..rows).step_by(10_000) {
            let batch = (first..rows.min(first + 10_000)).map(row).collect();
            store.backfill_rows(PG, last, batch).await.expect("the drives work");
        }
        store.set_incomplete(PG, Some(last)).await.expect("the drives work");
    }
}

/// A replica misses `changes` changes among `rows` rows: a quarter each are overwrites and
/// deletions, and the rest create objects. It examines two rows per change, and a third for each
/// deletion.
fn miss_changes_among(rows: u64, changes: u64) {
    const WRITERS: u64 = 10;
    with_log_of(changes as usize * 200, async move |cluster, primary, behind| {
        let router = &cluster.routers(primary)[0];
        let write_all = async |count: u64, version: u64| {
            let write = async |first: u64| {
                for number in (first..count).step_by(WRITERS as usize) {
                    let written = match version > 1 && number < changes / 4 {
                        true => delete(router, key(number)).await,
                        false => put(router, key(number), version, 100).await,
                    };
                    written.expect("a quorum is up");
                }
            };
            join_all((0..WRITERS).map(write)).await;
        };
        write_all(changes / 2, 1).await;
        assert!(cluster.wait_until_clean(10).await);
        add_rows(cluster, rows).await;
        cluster.kill(behind, false);
        write_all(changes, 2).await;
        cluster.start(behind).await;
        expect_catch_up(cluster, behind).await;
        assert_eq!(stats(cluster, behind).backfill_rows_examined, 2 * changes + changes / 4);
    });
}

#[test]
fn examined_rows_do_not_depend_on_the_size_of_the_store() {
    miss_changes_among(2_000, 400);
    miss_changes_among(40_000, 400);
}

#[test]
#[ignore = "slow: a million rows"]
fn ten_thousand_changes_among_a_million_rows_need_no_full_backfill() {
    miss_changes_among(1_000_000, 10_000);
}

/// Cuts the primary off, and lets it log an overwrite, a creation and a deletion that never commit.
async fn diverge(cluster: &SimCluster, primary: u16) {
    let committed = store(cluster, primary).last_record(PG);
    cluster.cut_links(primary, true, true);
    let router = &cluster.routers(primary)[0];
    for number in [0, 50] {
        let writer = router.clone();
        router.env().spawn(async move { drop(put(&writer, key(number), 2, 100).await) });
    }
    let writer = router.clone();
    router.env().spawn(async move { drop(delete(&writer, key(1)).await) });
    sleep_ms(cluster, 200).await;
    assert_eq!(store(cluster, primary).last_record(PG), committed + 3);
}

#[test]
fn a_restarted_primary_undoes_its_divergent_records() {
    // Even a replica that has missed nothing cannot roll back visible rows.
    for missed in [MISSED, 0..0] {
        with_log_of(LOG_BYTES, async move |cluster, primary, _| {
            diverge(cluster, primary).await;
            cluster.kill(primary, true);
            sleep_ms(cluster, 10_000).await;
            cluster.cut_links(primary, false, true);
            write(cluster, missed).await;
            cluster.start(primary).await;
            expect_catch_up(cluster, primary).await;
            for (number, version) in [(0, 1), (1, 1), (50, 0)] {
                assert_eq!(get(&cluster.routers(primary)[0], key(number)).await.ok(), Some(version));
            }
        });
    }
}

/// Cuts a replica off that has stored a record, but has not learned of its commit.
async fn cut_before_commit_point(cluster: &SimCluster, replica: u16) {
    write(cluster, 50..51).await;
    cluster.cut_links(replica, true, true);
    sleep_ms(cluster, 10_000).await;
    let store = store(cluster, replica);
    assert_eq!(store.published_seq(PG) + 1, store.last_record(PG));
}

#[test]
fn a_common_record_that_was_not_visible_yet_is_copied() {
    with_log_of(LOG_BYTES, async |cluster, _, behind| {
        cut_before_commit_point(cluster, behind).await;
        write(cluster, MISSED).await;
        cluster.cut_links(behind, false, true);
        expect_catch_up(cluster, behind).await;
    });
}

#[test]
fn a_catch_up_keeps_a_row_that_only_its_source_has_lost() {
    with_log_of(LOG_BYTES, async |cluster, former_primary, _| {
        diverge(cluster, former_primary).await;
        // The writes time out meanwhile, and so are not retried.
        sleep_ms(cluster, 50_000).await;
        write(cluster, MISSED).await;
        sleep_ms(cluster, 1_000).await;
        remove_row(cluster, cluster.primary(PG), key(0)).await;
        cluster.cut_links(former_primary, false, true);
        assert!(cluster.wait_until_clean(60).await, "{}", cluster.describe());
        compare_replicas(cluster, former_primary);
        sleep_ms(cluster, 20_000).await;
        expect_catch_up(cluster, former_primary).await;
        assert_eq!(get(&cluster.routers(former_primary)[0], key(0)).await.ok(), Some(1));
    });
}

#[test]
fn writes_during_a_catch_up_reach_keys_that_it_has_not_listed() {
    // A log of this size makes the pages short.
    with_log_of(LOG_BYTES / 2, async |cluster, _, behind| {
        cluster.kill(behind, false);
        write(cluster, 100..250).await;
        start_until_copying(cluster, behind).await;
        let mut number = 1_000;
        while store(cluster, behind).is_incomplete(PG) {
            write(cluster, number..number + 1).await;
            number += 1;
        }
        assert!(number > 1_002, "several writes overlap the catch-up");
        expect_catch_up(cluster, behind).await;
    });
}

#[test]
fn a_catch_up_resumes_from_another_source() {
    with_log_of(LOG_BYTES / 2, async |cluster, primary, behind| {
        cluster.kill(behind, false);
        write(cluster, MISSED).await;
        start_until_copying(cluster, behind).await;
        cluster.kill(primary, true);
        sleep_ms(cluster, 20_000).await;
        assert!(cluster.is_serving(cluster.primary(PG), PG), "{}", cluster.describe());
        cluster.start(primary).await;
        expect_catch_up(cluster, behind).await;
    });
}

#[test]
fn a_power_cut_during_a_catch_up_leads_to_a_full_backfill() {
    with_log_of(LOG_BYTES / 2, async |cluster, _, behind| {
        cluster.kill(behind, false);
        write(cluster, MISSED).await;
        start_until_copying(cluster, behind).await;
        cluster.kill(behind, true);
        cluster.start(behind).await;
        expect_full_backfill(cluster, behind).await;
    });
}

#[test]
fn a_replica_that_has_missed_too_many_keys_gets_a_full_backfill() {
    with_log_of(LOG_BYTES / 16, async |cluster, _, behind| {
        cluster.kill(behind, false);
        write(cluster, MISSED).await;
        cluster.start(behind).await;
        expect_full_backfill(cluster, behind).await;
    });
}

#[test]
fn a_rolling_restart_needs_no_full_backfill() {
    with_log_of(LOG_BYTES, async |cluster, _, _| {
        for drive in [1, 2, 3, 1] {
            cluster.kill(drive, false);
            sleep_ms(cluster, 10_000).await;
            write(cluster, MISSED).await;
            cluster.start(drive).await;
            expect_catch_up(cluster, drive).await;
        }
    });
}

#[test]
fn a_restarted_source_finds_the_changed_keys_in_its_wal() {
    with_log_of(LOG_BYTES, async |cluster, _, behind| {
        cluster.kill(behind, false);
        write(cluster, MISSED).await;
        let others = Vec::from_iter((1..=3).filter(|drive| *drive != behind));
        others.iter().for_each(|drive| cluster.kill(*drive, true));
        for drive in others.into_iter().chain([behind]) {
            cluster.start(drive).await;
        }
        expect_catch_up(cluster, behind).await;
    });
}

/// Begins a new epoch of [`PG`] with the same primary.
async fn begin_epoch(cluster: &Rc<SimCluster>, acting: Vec<u16>) {
    let old = PgMapping::clone(&cluster.map.borrow().pgs[usize::from(PG.0)]);
    let epoch = old.epoch + 1;
    let mapping = PgMapping { epoch, acting: acting.into_iter().map(DriveId).collect(), ..old };
    cluster.change(&MapChange::SetMappings(vec![(PG.0, mapping)]));
    assert_eq!(cluster.map.borrow().pgs[usize::from(PG.0)].epoch, epoch);
    sleep_ms(cluster, 2_000).await;
}

#[test]
fn a_catch_up_reaches_back_further_than_the_epoch_history() {
    with_log_of(LOG_BYTES, async |cluster, _, behind| {
        cluster.kill(behind, false);
        for number in 100..112 {
            write(cluster, number..number + 1).await;
            begin_epoch(cluster, cluster.acting(PG)).await;
        }
        cluster.start(behind).await;
        expect_catch_up(cluster, behind).await;
    });
}

#[test]
fn a_replica_that_was_replaced_catches_up_as_a_learner() {
    with_log_of(LOG_BYTES, async |cluster, _, _| {
        cluster.start(4).await;
        sleep_ms(cluster, 10_000).await;
        assert!(cluster.wait_until_clean(120).await, "{}", cluster.describe());
        let (primary, acting) = (cluster.primary(PG), cluster.acting(PG));
        let behind = *acting.iter().find(|drive| **drive != primary).expect("three replicas");
        let before = stats(cluster, behind);
        cut_before_commit_point(cluster, behind).await;
        begin_epoch(cluster, (1..=4).filter(|drive| *drive != behind).collect()).await;
        write(cluster, MISSED).await;
        // The drive still gets the map, and must not let its last record block compaction.
        sleep_ms(cluster, 20_000).await;
        assert_eq!(store(cluster, behind).published_seq(PG), store(cluster, behind).last_record(PG));
        cluster.cut_links(behind, false, true);
        sleep_ms(cluster, 10_000).await;
        expect_equal_rows(cluster).await;
        assert!(cluster.acting(PG).contains(&behind));
        let after = stats(cluster, behind);
        assert!(after.catch_ups > before.catch_ups && after.full_backfills == before.full_backfills);
    });
}

/// Restarts every PG from `survivor`, gives up the drives in `lost`, and finishes that recovery.
async fn recover_from(cluster: &Rc<SimCluster>, survivor: u16, lost: Vec<DriveId>) {
    sleep_ms(cluster, 10_000).await;
    let epoch = |pg: u16| cluster.map.borrow().pgs[usize::from(pg)].epoch;
    let drive = DriveId(survivor);
    let survivors = (0..PGS).map(|pg| PgSurvivor { pg, epoch: epoch(pg), drive }).collect();
    cluster.change(&MapChange::Recover(Recovery { lost, survivors }));
    sleep_ms(cluster, 10_000).await;
    cluster.change(&MapChange::ResumeRecovery);
    sleep_ms(cluster, 30_000).await;
    assert!(!cluster.map.borrow().is_recovered(PG));
}

#[test]
fn no_catch_up_reaches_back_across_a_finished_disaster_recovery() {
    for survivor_restarts in [false, true] {
        with_log_of(LOG_BYTES, async move |cluster, survivor, behind| {
            cluster.kill(behind, false);
            write(cluster, MISSED).await;
            let lost = behind % 3 + 1;
            cluster.kill(lost, false);
            recover_from(cluster, survivor, vec![DriveId(lost)]).await;
            if survivor_restarts {
                cluster.kill(survivor, true);
                cluster.start(survivor).await;
            }
            cluster.start(behind).await;
            sleep_ms(cluster, 10_000).await;
            expect_full_backfill(cluster, behind).await;
        });
    }
}

#[test]
fn a_source_that_missed_a_disaster_recovery_names_no_keys_from_before_it() {
    with_log_of(LOG_BYTES, async move |cluster, survivor, behind| {
        cluster.kill(behind, false);
        write(cluster, MISSED).await;
        sleep_ms(cluster, 5_000).await;
        let source = behind % 3 + 1;
        cluster.kill(source, false);
        recover_from(cluster, survivor, Vec::new()).await;
        cluster.start(source).await;
        sleep_ms(cluster, 20_000).await;
        assert_eq!(stats(cluster, source).full_backfills, 0, "the source has replayed the log");
        cluster.kill(survivor, false);
        sleep_ms(cluster, 30_000).await;
        cluster.start(behind).await;
        sleep_ms(cluster, 30_000).await;
        cluster.start(survivor).await;
        expect_full_backfill(cluster, behind).await;
    });
}
