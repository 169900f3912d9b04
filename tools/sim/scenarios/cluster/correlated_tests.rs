//! Faults that hit several replicas at once, and drives that lose what they have flushed.

use stria_pg::DegradedReads;
use stria_sim::cluster::{
    Reachability, SimCluster,
    clients::{PGS, get, pg_of, put},
    rows, wal,
};
use stria_store::{CorruptionKind, Store};

use super::{
    repair_tests::{
        checkpoint, compare_replicas, flip, flip_frame, is_damaged, put_objects, quiet_cluster, read_objects,
        remove_row, scrub, sleep_ms,
    },
    tests::on_three,
};

const KEY: u64 = 0;

async fn write(cluster: &SimCluster, drive: u16, number: u64) {
    put(&cluster.routers(drive)[0], KEY, number, 2_000).await.expect("a quorum is up");
}

async fn read(cluster: &SimCluster, drive: u16) -> Option<u64> {
    get(&cluster.gateways(drive)[0], KEY).await.ok()
}

/// Starts all drives, and checks that they serve every object and repair themselves.
async fn expect_repair(cluster: &std::rc::Rc<SimCluster>) {
    for drive in 1..=3 {
        cluster.start(drive).await;
        assert!(!is_damaged(cluster, drive));
    }
    read_objects(cluster, 1).await;
    for drive in 1..=3 {
        scrub(cluster, drive).await;
        assert!(cluster.drive(drive).stores.iter().all(|store| store.scrub_stats().open == 0));
    }
    rows::compare(cluster, PGS).await;
}

#[test]
fn a_corrupt_frame_on_every_replica_affects_no_key() {
    for seed in 1..=4 {
        let cluster = quiet_cluster(seed, 1);
        on_three(cluster, async |cluster| {
            put_objects(&cluster).await;
            sleep_ms(&cluster, 1_000).await;
            for drive in 1..=3 {
                cluster.kill(drive, false);
                flip_frame(&cluster, drive, pg_of(KEY), usize::from(drive) - 1).await;
            }
            expect_repair(&cluster).await;
        });
    }
}

#[test]
fn a_scrub_rewrites_a_corrupt_run_of_an_idle_drive() {
    for seed in 1..=8 {
        on_three(quiet_cluster(seed, 1), async |cluster| {
            put_objects(&cluster).await;
            sleep_ms(&cluster, 2_000).await;
            checkpoint(&cluster, 1).await;
            let store = cluster.drive(1).stores[0].clone();
            let runs = || store.checkpoint_extents().1;
            let (pg, run) = *runs().iter().find(|(pg, _)| *pg == pg_of(KEY)).expect("the PG has a run");
            flip(&cluster, 1, run.volume, run.offset + 40);
            scrub(&cluster, 1).await;
            assert!(!runs().contains(&(pg, run)));
        });
    }
}

#[test]
fn a_corrupt_run_on_every_replica_affects_no_key() {
    // Some of these seeds page the index out, and so read the run only on demand.
    for seed in 1..=8 {
        on_three(quiet_cluster(seed, 1), async |cluster| {
            put_objects(&cluster).await;
            for drive in 1..=3 {
                checkpoint(&cluster, drive).await;
            }
            for drive in 1..=3 {
                let (_, runs) = cluster.drive(drive).stores[0].checkpoint_extents();
                let (_, run) = *runs.iter().find(|(pg, _)| *pg == pg_of(KEY)).expect("the PG has a run");
                cluster.kill(drive, false);
                flip(&cluster, drive, run.volume, run.offset + 40);
            }
            expect_repair(&cluster).await;
        });
    }
}

/// Only drives 1 and 2 have write 2. Drive 2 loses it without a trace, and returns with drive 3.
#[test]
fn a_rolled_back_replica_does_not_answer_the_fence() {
    on_three(quiet_cluster(1, 1), async |cluster| {
        write(&cluster, 1, 1).await;
        cluster.kill(3, false);
        sleep_ms(&cluster, 10_000).await;
        let known = wal::frames(&cluster, 2, 0).await.1.len();
        write(&cluster, 1, 2).await;
        sleep_ms(&cluster, 15_000).await;
        cluster.checks_invariants.set(false);
        [1, 2].into_iter().for_each(|drive| cluster.kill(drive, false));
        let (volume, frames) = wal::frames(&cluster, 2, 0).await;
        for frame in &frames[known..] {
            cluster.disk(2, volume).poke(frame.offset, &vec![0; frame.bytes as usize]);
        }
        for drive in [2, 3] {
            cluster.start(drive).await;
        }
        assert!(cluster.drive(2).stores.iter().all(Store::has_discarded_tail));
        sleep_ms(&cluster, 10_000).await;
        assert_eq!(read(&cluster, 3).await, None);
        cluster.start(1).await;
        assert!(cluster.wait_until_clean(60).await, "{}", cluster.describe());
        assert_eq!(read(&cluster, 3).await, Some(2));
    });
}

#[test]
fn a_backfill_keeps_a_row_that_only_its_source_has_lost() {
    let cluster = quiet_cluster(1, 1);
    cluster.log_bytes_max.set(4 << 10);
    on_three(cluster, async |cluster| {
        put_objects(&cluster).await;
        let primary = cluster.primary(pg_of(KEY));
        let behind = primary % 3 + 1;
        cluster.kill(behind, false);
        // The log cannot hold even the keys of these writes.
        for key in (10..60).map(|nth| KEY + 12 * nth) {
            put(&cluster.routers(primary)[0], key, 1, 2_000).await.expect("two drives are up");
        }
        sleep_ms(&cluster, 2_000).await;
        remove_row(&cluster, primary, KEY).await;
        cluster.start(behind).await;
        assert!(cluster.wait_until_clean(60).await, "{}", cluster.describe());
        compare_replicas(&cluster, primary);
        sleep_ms(&cluster, 20_000).await;
        read_objects(&cluster, behind).await;
    });
}

#[test]
fn only_a_replica_that_is_in_sync_serves_reads_without_a_quorum_unasked() {
    for (survivor, may_be_stale, expected) in [(1, false, Some(2)), (3, false, None), (3, true, Some(1))] {
        on_three(quiet_cluster(1, 1), async move |cluster| {
            write(&cluster, 1, 1).await;
            cluster.kill(3, false);
            sleep_ms(&cluster, 10_000).await;
            write(&cluster, 1, 2).await;
            // With the control plane, the PG would re-form from a replica that is in sync.
            let is_map_frozen = survivor == 1;
            cluster.set_reachability(1, Reachability { receives_maps: false, sends_heartbeats: false });
            [1, 2]
                .into_iter()
                .filter(|drive| *drive != survivor)
                .for_each(|drive| cluster.kill(drive, false));
            if survivor == 3 {
                cluster.start(3).await;
            }
            sleep_ms(&cluster, 10_000).await;
            assert_eq!(read(&cluster, survivor).await, None);
            let reads = DegradedReads { are_allowed: true, may_be_stale, is_map_frozen };
            cluster.gateways(survivor)[0].set_degraded_reads(move || reads);
            assert_eq!(read(&cluster, survivor).await, expected);
            assert!(put(&cluster.gateways(survivor)[0], KEY, 3, 2_000).await.is_err());
        });
    }
}

#[test]
fn findings_of_a_scrub_survive_a_restart() {
    on_three(quiet_cluster(1, 1), async |cluster| {
        put(&cluster.routers(1)[0], KEY, 1, 300_000).await.expect("all drives are up");
        rows::corrupt_bodies(&cluster, 1, PGS).await;
        // Without its peers, the drive cannot repair the body.
        [2, 3].into_iter().for_each(|drive| cluster.kill(drive, false));
        scrub(&cluster, 1).await;
        let findings = || cluster.drive(1).stores[0].corruptions();
        let found = findings();
        assert!(found.iter().any(|found| found.kind == CorruptionKind::Body && !found.is_repaired));
        cluster.kill(1, true);
        cluster.start(1).await;
        sleep_ms(&cluster, 2_000).await;
        assert_eq!(findings(), found, "they have the time of the first scrub");
    });
}
