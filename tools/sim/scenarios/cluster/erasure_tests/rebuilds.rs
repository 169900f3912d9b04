//! The order, the rate and the cost of rebuilds.

use stria_sim::cluster::clients::KEYS;

use super::*;

/// The smallest bodies that are coded. With the profile 2+2, each fragment has 20 KiB.
const SMALL_BYTES: u64 = 33_000;
const FRAGMENT_BYTES: u64 = 20 << 10;

/// Writes `count` bodies with the profile 2+2 into [`PG`], and waits until they are surveyed.
async fn fill(cluster: &Rc<SimCluster>, count: u64) {
    reencode(cluster, ErasureSetting::Fixed(stria_placement::ErasureProfile { data: 2, parity: 2 }));
    sleep(cluster, SECOND_NS).await;
    for number in 0..count {
        put(&primary(cluster), number * KEYS, 1, SMALL_BYTES).await.expect("all drives are up");
    }
    sleep(cluster, 3 * SECOND_NS).await;
}

/// Sets a rebalance rate, which may be lower than an operator's, for the next map.
fn limit_fragments_per_second(cluster: &SimCluster, fragments: u64) {
    Arc::make_mut(&mut cluster.map.borrow_mut()).policy.rebalance_bytes_per_s =
        Some(fragments * FRAGMENT_BYTES);
}

async fn lose(cluster: &Rc<SimCluster>, drive: u16) {
    cluster.stop(drive).await;
    wait_until(cluster, |_| !cluster.map.borrow().drives[&DriveId(drive)].is_up).await;
    cluster.change(&MapChange::SetState(DriveId(drive), DriveState::Out));
}

async fn wait_until(cluster: &SimCluster, condition: impl Fn(stria_placement::ErasureStats) -> bool) {
    let until_ns = cluster.world.now_ns() + 60 * SECOND_NS;
    while !condition(stats(cluster)) {
        assert!(cluster.world.now_ns() < until_ns, "{:?}", stats(cluster));
        sleep(cluster, SECOND_NS / 100).await;
    }
}

/// Returns the number of bodies that have a fragment on each of `drives`.
async fn bodies_on(cluster: &SimCluster, drives: &[u16]) -> u64 {
    let layouts = Census::take(cluster).await.layouts.into_values();
    let sets = layouts.filter_map(|layout| layout.current);
    sets.filter(|set| drives.iter().all(|drive| set.fragments().any(|it| it.drive == *drive))).count() as u64
}

#[test]
fn a_rebuild_reads_each_layout_a_few_times_and_writes_only_the_lost_fragments() {
    for count in [30, 300] {
        on_drives(5, async move |cluster| {
            fill(&cluster, count).await;
            let victim = outsiders(&cluster)[0];
            let lost = bodies_on(&cluster, &[victim]).await;
            let before = stats(&cluster).counters.scanned_layouts;
            lose(&cluster, victim).await;
            wait_until(&cluster, |it| it.counters.repaired_bytes > 0 && it.degraded_bytes == 0).await;
            let counters = stats(&cluster).counters;
            assert_eq!(counters.repaired_bytes, lost * FRAGMENT_BYTES);
            assert!(counters.scanned_layouts - before <= 6 * count, "{counters:?} after {before}");
        });
    }
}

#[test]
fn a_rebuild_holds_memory_of_its_core_only_while_it_runs() {
    on_drives(5, async |cluster| {
        fill(&cluster, 30).await;
        let transports = cluster.transports(cluster.primary(PG));
        let held_bytes = || transports.iter().map(stria_pg::Transport::recovery_bytes).sum::<u64>();
        lose(&cluster, outsiders(&cluster)[0]).await;
        let until_ns = cluster.world.now_ns() + 10 * SECOND_NS;
        while held_bytes() == 0 {
            assert!(cluster.world.now_ns() < until_ns, "no transfer was charged");
            sleep(&cluster, SECOND_NS / 5_000).await;
        }
        wait_until(&cluster, |it| it.counters.repaired_bytes > 0 && held_bytes() == 0).await;
    });
}

#[test]
fn a_rebuild_that_waits_for_its_hung_drive_holds_no_memory() {
    on_drives(5, async |cluster| {
        fill(&cluster, 0).await;
        let hung = cluster.primary(PG);
        // If both drives have parity, the rebuild neither reads nor writes a cell on the hung one.
        let victim = loop {
            let (_, set) = put_coded(&cluster).await;
            let parity: Vec<u16> = set.fragments().skip(2).map(|fragment| fragment.drive).collect();
            let outsider = outsiders(&cluster).into_iter().find(|drive| parity.contains(drive));
            if let Some(victim) = outsider.filter(|_| parity.contains(&hung)) {
                break victim;
            }
            delete(&primary(&cluster), KEY).await.expect("all drives are up");
            wait_until(&cluster, |it| it.fragments == 0).await;
        };
        let transports = cluster.transports(hung);
        let held_bytes = || transports.iter().map(stria_pg::Transport::recovery_bytes).sum::<u64>();
        lose(&cluster, victim).await;
        let until_ns = cluster.world.now_ns() + 10 * SECOND_NS;
        while held_bytes() == 0 {
            assert!(cluster.world.now_ns() < until_ns, "no transfer was charged");
            sleep(&cluster, SECOND_NS / 20_000).await;
        }
        cluster.set_hung(hung, true);
        wait_until(&cluster, |_| held_bytes() == 0).await;
        assert_eq!((cluster.primary(PG), stats(&cluster).counters.repaired_bytes), (hung, 0));
    });
}

#[test]
fn repairs_do_not_wait_for_a_survey_that_a_holder_stalls() {
    on_drives(7, async |cluster| {
        fill(&cluster, 30).await;
        let others = outsiders(&cluster);
        cluster.network.cut(address(cluster.primary(PG)), address(others[0]));
        audit(&cluster);
        lose(&cluster, others[1]).await;
        wait_until(&cluster, |it| it.counters.repaired_bytes > 0).await;
        assert_eq!(stats(&cluster).degraded_bytes, 0, "the survey has not counted any body yet");
    });
}

#[test]
fn a_new_primary_searches_for_lost_fragments_without_waiting_for_a_tick() {
    for seed in 1..=3 {
        on_seed(seed, 6, async move |cluster| {
            fill(&cluster, 2).await;
            lose(&cluster, outsiders(&cluster)[0]).await;
            // Each seed moves the primary in another phase of the tick.
            sleep(&cluster, seed * SECOND_NS / 6).await;
            let first = cluster.primary(PG);
            cluster.change(&MapChange::SetState(DriveId(first), DriveState::Drained));
            wait_until(&cluster, |_| {
                cluster.primary(PG) != first && cluster.is_serving(cluster.primary(PG), PG)
            })
            .await;
            sleep(&cluster, SECOND_NS / 20).await;
            let counters = primary(&cluster).cluster().expect("it has one").erasure_stats().counters;
            assert!(counters.scanned_layouts > 0, "seed {seed}");
        });
    }
}

#[test]
fn a_second_failure_puts_the_endangered_bodies_first() {
    on_drives(7, async |cluster| {
        fill(&cluster, 90).await;
        let victims = &outsiders(&cluster)[..2];
        limit_fragments_per_second(&cluster, 1);
        lose(&cluster, victims[0]).await;
        wait_until(&cluster, |it| it.counters.repaired_bytes > 0).await;
        assert!(bodies_on(&cluster, victims).await >= 10);
        lose(&cluster, victims[1]).await;
        sleep(&cluster, 3 * SECOND_NS).await;
        assert_eq!(bodies_on(&cluster, victims).await, 0);
        assert!(stats(&cluster).rebuild_bytes >= 20 * FRAGMENT_BYTES, "{:?}", stats(&cluster));
    });
}

#[test]
fn a_rebuild_keeps_to_the_rate_and_reports_its_progress() {
    on_drives(5, async |cluster| {
        fill(&cluster, 150).await;
        let victim = outsiders(&cluster)[0];
        let lost = bodies_on(&cluster, &[victim]).await;
        limit_fragments_per_second(&cluster, 5);
        lose(&cluster, victim).await;
        sleep(&cluster, 4 * SECOND_NS).await;
        // Four drives receive fragments.
        let allowed = 4 * 5 * 4;
        let stats = stats(&cluster);
        let repaired = stats.counters.repaired_bytes / FRAGMENT_BYTES;
        assert!((allowed / 3..=allowed).contains(&repaired), "{repaired} of {allowed}");
        assert!((stats.rebuild_bytes / FRAGMENT_BYTES).abs_diff(lost - repaired) <= 5, "{stats:?} of {lost}");
        assert!(stats.repair_bytes_per_s > 0);
        // The rates of all shards are added up, so each must count for as long as the others.
        wait_until(&cluster, |it| it.degraded_bytes == 0).await;
        sleep(&cluster, 2 * SECOND_NS).await;
        assert!(self::stats(&cluster).repair_bytes_per_s > 0);
        sleep(&cluster, 60 * SECOND_NS).await;
        assert_eq!(self::stats(&cluster).repair_bytes_per_s, 0);
    });
}

#[test]
fn a_rebuild_ends_while_another_drive_flaps() {
    on_drives(7, async |cluster| {
        fill(&cluster, 90).await;
        let others = outsiders(&cluster);
        limit_fragments_per_second(&cluster, 3);
        lose(&cluster, others[0]).await;
        for _ in 0..6 {
            cluster.stop(others[1]).await;
            sleep(&cluster, SECOND_NS * 6 / 10).await;
            cluster.start(others[1]).await;
            sleep(&cluster, SECOND_NS * 6 / 10).await;
        }
        assert_eq!(bodies_on(&cluster, &others[..1]).await, 0);
    });
}

#[test]
fn a_failover_does_not_make_a_holder_of_many_fragments_scan_them_at_once() {
    for (count, is_scanned) in [(10, true), (500, false)] {
        on_drives(4, async move |cluster| {
            fill(&cluster, count).await;
            let before = stats(&cluster).counters.scanned_fragments;
            let first = cluster.primary(PG);
            cluster.change(&MapChange::SetState(DriveId(first), DriveState::Drained));
            wait_until(&cluster, |_| cluster.primary(PG) != first).await;
            sleep(&cluster, SECOND_NS).await;
            assert_eq!(stats(&cluster).counters.scanned_fragments > before, is_scanned);
            wait_until(&cluster, |it| it.counters.scanned_fragments >= before + 4 * count).await;
        });
    }
}
