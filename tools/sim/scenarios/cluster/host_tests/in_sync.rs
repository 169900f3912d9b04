//! The stated tolerance: a write waits for every replica and fragment holder that is in sync.

use std::{cell::Cell, collections::BTreeMap, time::Duration};

use stria_env::sync::{Either, join_all, race};
use stria_pg::peering::epoch_of;
use stria_placement::{DriveId, DriveState, MapChange, PgMapping, PgReport, SyncState, apply_report};
use stria_sim::cluster::{
    Reachability,
    clients::{KEYS, delete, get, pg_of, put},
    erasure::Census,
    wal::corrupt_last_frame,
};

use super::*;

fn state(cluster: &SimCluster, drive: u16) -> SyncState {
    cluster.map.borrow().sync.state(DriveId(drive))
}

/// Returns a replica of [`PG`] other than its primary.
fn secondary(cluster: &SimCluster) -> u16 {
    cluster.acting(PG).into_iter().find(|drive| *drive != cluster.primary(PG)).expect("there are three")
}

/// Starts another epoch of [`PG`] with the same primary.
fn start_next_epoch(cluster: &Rc<SimCluster>) {
    let map = cluster.map.borrow().clone();
    let next = apply_report(&map, (PG, map.pgs[0].epoch, PgReport::NeedsNewEpoch));
    cluster.change(&MapChange::SetMappings(Vec::from_iter(next)));
}

/// Runs `work` while `other` runs too, and returns the result of `work`.
pub(super) async fn during<T>(work: impl Future<Output = T>, other: impl Future<Output = ()>) -> T {
    let endless = async {
        other.await;
        std::future::pending::<()>().await;
    };
    let Either::First(result) = race(Box::pin(work), Box::pin(endless)).await else { unreachable!() };
    result
}

#[test]
fn a_write_waits_until_a_hung_replica_is_out_of_sync_and_the_replica_rejoins() {
    for layout in all_layouts() {
        on_hosts(1, layout, async |cluster| {
            let (hung, gateway) = (secondary(&cluster), gateway(&cluster, cluster.primary(PG)));
            cluster.set_hung(hung, true);
            put(&gateway, KEY, 1, 100).await.expect("the others are a quorum");
            assert_eq!(state(&cluster, hung), SyncState::OutOfSync);
            cluster.set_hung(hung, false);
            assert!(cluster.wait_until_clean(10).await, "{}", cluster.describe());
            assert_eq!(state(&cluster, hung), SyncState::InSync);
        });
    }
}

#[test]
fn a_pause_of_the_primary_does_not_take_a_replica_out_of_sync() {
    on_hosts(1, replicated(1, 4), async |cluster| {
        let (late, has_recovered) = (secondary(&cluster), Cell::new(false));
        cluster.reports_flush_latency.set(false);
        cluster.set_hung(late, true);
        let interfere = async {
            sleep(&cluster, SECOND_NS / 5).await;
            cluster.world.pause(1);
            sleep(&cluster, SECOND_NS).await;
            cluster.world.resume(1);
            sleep(&cluster, 2 * SECOND_NS / 5).await;
            cluster.set_hung(late, false);
            has_recovered.set(true);
        };
        during(put(&gateway(&cluster, 1), KEY, 1, 100), interfere).await.expect("all replicas have it");
        assert!(has_recovered.get());
        assert_eq!(state(&cluster, late), SyncState::InSync);
    });
}

/// Every write waits for that replica, and the primary probes it only twice a second.
#[test]
fn a_replica_that_gets_its_map_late_asks_for_the_records_of_the_epoch() {
    on_hosts(1, replicated(3, 1), async |cluster| {
        let late = secondary(&cluster);
        let epochs = || {
            let drive = cluster.drive(late);
            let shard = drive.routers[usize::from(PG.owner(drive.shards()).0)].cluster().expect("it joined");
            shard.inspect(PG, |peering| (peering.mapping().epoch, epoch_of(peering.history().last())))
        };
        for _ in 0..5 {
            let (before, _) = epochs();
            cluster.set_reachability(late, Reachability { receives_maps: false, ..Reachability::GOOD });
            start_next_epoch(&cluster);
            sleep(&cluster, SECOND_NS / 3).await;
            cluster.set_reachability(late, Reachability::GOOD);
            while epochs().0 == before {
                sleep(&cluster, SECOND_NS / 1_000).await;
            }
            sleep(&cluster, SECOND_NS / 20).await;
            assert_eq!(epochs(), (before + 1, before + 1));
            assert!(cluster.wait_until_clean(10).await, "{}", cluster.describe());
        }
    });
}

/// The former primary waited for the timeout of the call, because nobody tells it the outcome.
#[test]
fn a_write_ends_when_its_pg_moves_away_from_the_primary() {
    on_hosts(1, replicated(1, 4), async |cluster| {
        let (hung, gateway) = (secondary(&cluster), gateway(&cluster, 1));
        let old = cluster.primary(PG);
        cluster.set_hung(hung, true);
        let move_away = async {
            sleep(&cluster, SECOND_NS / 5).await;
            let mut next = PgMapping::clone(&cluster.map.borrow().pgs[0]);
            next.acting.retain(|drive| drive.0 != old);
            (next.epoch, next.primary) = (next.epoch + 1, next.acting[0]);
            cluster.change(&MapChange::SetMappings(vec![(PG.0, next)]));
            cluster.change(&MapChange::SetState(DriveId(old), DriveState::Leaving));
            cluster.set_hung(hung, false);
            sleep(&cluster, 3 * SECOND_NS).await;
        };
        let outcome = race(Box::pin(put(&gateway, KEY, 1, 100)), Box::pin(move_away)).await;
        assert!(matches!(outcome, Either::First(_)), "{}", cluster.describe());
    });
}

#[test]
fn no_drive_goes_out_of_sync_if_all_are_slow() {
    on_hosts(1, replicated(3, 2), async |cluster| {
        // An I/O then takes up to 0.8 seconds.
        (1..=cluster.count()).for_each(|drive| cluster.slow_down(drive, 4_000));
        let (gateway, attempts) = (gateway(&cluster, 1), cluster.map.borrow().sync.attempts());
        let write = async |key| {
            for number in 1..=10 {
                put(&gateway, key, number, 100).await.expect("all replicas have it");
                assert!((1..=cluster.count()).all(|drive| state(&cluster, drive) == SyncState::InSync));
            }
        };
        join_all((0..KEYS).map(write)).await;
        assert_eq!(cluster.map.borrow().sync.attempts(), attempts, "no drive has rejoined");
    });
}

#[test]
fn a_write_fails_if_it_can_neither_reach_nor_exclude_a_replica() {
    on_hosts(1, replicated(1, 4), async |cluster| {
        cluster.reports_flush_latency.set(false);
        cluster.set_reachability(
            cluster.primary(PG),
            Reachability { receives_maps: false, ..Reachability::GOOD },
        );
        cluster.set_hung(secondary(&cluster), true);
        assert!(put(&gateway(&cluster, 1), KEY, 1, 100).await.is_err());
    });
}

/// The stated tolerance used to count a slow drive that lacked many acknowledged objects.
#[test]
fn a_slow_replica_has_every_acknowledged_write_whenever_it_is_in_sync() {
    for slowdown in [100, 3_000] {
        on_hosts(1, replicated(1, 3), async move |cluster| {
            let (slow, gateway) = (secondary(&cluster), gateway(&cluster, 1));
            let (store, acknowledged) = (cluster.drive(slow).store_of(PG).clone(), Cell::new(0));
            cluster.reports_flush_latency.set(false);
            cluster.slow_down(slow, slowdown);
            let write = async {
                for number in 1..=200 {
                    put(&gateway, KEY, number, 40_000).await.expect("the others are a quorum");
                    acknowledged.set(cluster.drive(cluster.primary(PG)).store_of(PG).published_seq(PG));
                    sleep(&cluster, SECOND_NS / 20).await;
                }
            };
            let check = async {
                loop {
                    let has_all = store.acknowledged(PG) >= acknowledged.get();
                    assert!(has_all || state(&cluster, slow) != SyncState::InSync, "slowdown {slowdown}");
                    sleep(&cluster, SECOND_NS / 200).await;
                }
            };
            during(write, check).await;
        });
    }
}

#[test]
fn a_write_finishes_its_wait_in_the_next_epoch() {
    on_hosts(1, replicated(1, 4), async |cluster| {
        let (hung, has_recovered) = (secondary(&cluster), Cell::new(false));
        cluster.set_hung(hung, true);
        let interfere = async {
            sleep(&cluster, SECOND_NS / 10).await;
            start_next_epoch(&cluster);
            sleep(&cluster, SECOND_NS / 2).await;
            cluster.set_hung(hung, false);
            has_recovered.set(true);
        };
        during(put(&gateway(&cluster, 1), KEY, 1, 100), interfere).await.expect("the write has committed");
        assert!(has_recovered.get());
        assert_eq!(state(&cluster, hung), SyncState::InSync);
    });
}

#[test]
fn a_body_is_acknowledged_without_a_fragment_only_once_its_holder_is_out_of_sync() {
    on_hosts(1, coded(1, 6), async |cluster| {
        let holder = (1..=6).find(|drive| !cluster.acting(PG).contains(drive)).expect("some are no replicas");
        cluster.set_hung(holder, true);
        let gateway = gateway(&cluster, 1);
        put(&gateway, KEY, 1, LARGE_BYTES).await.expect("five fragments are enough");
        assert_ne!(state(&cluster, holder), SyncState::InSync);
        // By the time that the holder counts again, the statistics show the missing fragment.
        while state(&cluster, holder) != SyncState::InSync {
            sleep(&cluster, SECOND_NS / 100).await;
        }
        assert_eq!(erasure::stats(&cluster).margin(), Some(1));
    });
}

#[test]
fn a_coded_write_waits_longer_for_a_stalled_holder_if_the_typical_drive_is_slow() {
    for (typical_flush, keeps_holder) in [(Duration::ZERO, false), (Duration::from_millis(300), true)] {
        on_hosts(1, coded(1, 6), async move |cluster| {
            let holder =
                (1..=6).find(|drive| !cluster.acting(PG).contains(drive)).expect("some are no replicas");
            let gateway = gateway(&cluster, 1);
            gateway.set_typical_flush(move || typical_flush);
            cluster.set_hung(holder, true);
            let resume = async {
                sleep(&cluster, 3 * SECOND_NS).await;
                cluster.set_hung(holder, false);
            };
            during(put(&gateway, KEY, 1, 20 * LARGE_BYTES), resume).await.expect("five are enough");
            assert_eq!(state(&cluster, holder) == SyncState::InSync, keeps_holder, "{typical_flush:?}");
        });
    }
}

#[test]
fn a_new_replica_counts_only_once_it_has_every_acknowledged_write() {
    on_hosts(1, replicated(1, 3), async |cluster| {
        let (spare, gateway) = (cluster.count(), gateway(&cluster, 1));
        cluster.reports_flush_latency.set(false);
        cluster.start(spare).await;
        cluster.slow_down(spare, 300);
        let is_over = Cell::new(false);
        let write = async |key: u64| {
            let (pg, mut number) = (pg_of(key), 0);
            while !cluster.map.borrow().pgs[usize::from(pg.0)].last_acting.contains(&DriveId(spare)) {
                if is_over.get() {
                    return false;
                }
                number += 1;
                drop(put(&gateway, key, number, 100).await);
                // The slow drive must be able to stay close enough to be promoted.
                sleep(&cluster, SECOND_NS / 4_000).await;
            }
            true
        };
        let check = async {
            let mut first_epochs = BTreeMap::new();
            for _ in 0..5_000 {
                let map = cluster.map.borrow().clone();
                for (pg, mapping) in (0..).map(PgId).zip(&map.pgs) {
                    let is_counted = mapping.last_acting.contains(&DriveId(spare))
                        && state(&cluster, spare) == SyncState::InSync;
                    let durable = cluster.drive(spare).store_of(pg).acknowledged(pg);
                    if mapping.acting.contains(&DriveId(spare)) {
                        let joined_in = *first_epochs.entry(pg).or_insert(mapping.epoch);
                        assert!(!is_counted || epoch_of(durable) >= joined_in, "PG {}", pg.0);
                    }
                }
                sleep(&cluster, SECOND_NS / 1_000).await;
            }
            is_over.set(true);
        };
        let have_moved = during(join_all((0..4).map(write)), check).await;
        assert!(have_moved.contains(&true), "{}", cluster.describe());
    });
}

#[test]
fn deletion_frees_fragments_while_a_replica_is_down() {
    on_hosts(1, coded(1, 4), async |cluster| {
        let gateway = gateway(&cluster, 1);
        put(&gateway, KEY, 1, LARGE_BYTES).await.expect("all drives are up");
        assert_eq!(Census::take(&cluster).await.fragments.len(), 4);
        cluster.stop(secondary(&cluster)).await;
        delete(&gateway, KEY).await.expect("the others are a quorum");
        sleep(&cluster, 30 * SECOND_NS).await;
        assert_eq!(erasure::stats(&cluster).fragments, 0);
    });
}

#[test]
fn a_power_cut_that_tears_the_wals_and_kills_a_drive_needs_no_operator() {
    let has_blocked = Rc::new(Cell::new(false));
    for seed in 1..=4 {
        let has_blocked = has_blocked.clone();
        on_hosts(seed, ClusterLayout { shards_max: 1, ..replicated(1, 4) }, async move |cluster| {
            for key in 0..KEYS {
                put(&gateway(&cluster, 1), key, 1, 2_000).await.expect("all drives are up");
            }
            // The last frame of each log is now a marker, which was never acknowledged.
            sleep(&cluster, 2 * SECOND_NS).await;
            cluster.kill(1, true);
            for drive in 2..=4 {
                corrupt_last_frame(&cluster, drive, PG).await;
            }
            join_all((2..=4).map(|drive| cluster.start(drive))).await;
            sleep(&cluster, 8 * SECOND_NS).await;
            has_blocked
                .update(|has| has || cluster.map.borrow().pgs.iter().any(|mapping| mapping.is_blocked));
            sleep(&cluster, 10 * SECOND_NS).await;
            let map = cluster.map.borrow().clone();
            assert!(map.pgs.iter().all(|mapping| mapping.is_available(&map)), "{}", cluster.describe());
            for key in 0..KEYS {
                assert_eq!(get(&gateway(&cluster, 2), key).await.expect("the PG has peered"), 1);
            }
        });
    }
    assert!(has_blocked.get());
}

#[test]
fn a_pg_that_does_not_become_active_is_unavailable_in_the_map() {
    on_hosts(1, replicated(1, 3), async |cluster| {
        let is_available = || cluster.map.borrow().pgs[0].is_available(&cluster.map.borrow());
        cluster.reports_flush_latency.set(false);
        (1..=3).for_each(|drive| cluster.set_hung(drive, true));
        start_next_epoch(&cluster);
        sleep(&cluster, 10 * SECOND_NS).await;
        assert!(cluster.are_all_up() && !is_available());
        (1..=3).for_each(|drive| cluster.set_hung(drive, false));
        sleep(&cluster, 2 * SECOND_NS).await;
        assert!(is_available());
    });
}

/// Only frames with records used to be timed, so such a drive looked idle.
#[test]
fn a_drive_that_hangs_in_a_marker_frame_is_marked_down() {
    on_hosts(1, replicated(3, 1), async |cluster| {
        put(&gateway(&cluster, 1), KEY, 1, 100).await.expect("all drives are up");
        let hung = secondary(&cluster);
        cluster.set_hung(hung, true);
        sleep(&cluster, 15 * SECOND_NS).await;
        assert!(!cluster.map.borrow().drives[&DriveId(hung)].is_up);
    });
}

/// A transfer used to wait until the slow drive had stored the map.
#[test]
fn a_slow_primary_is_replaced_without_its_help() {
    on_hosts(1, replicated(1, 4), async |cluster| {
        let slow = cluster.primary(PG);
        cluster.set_reachability(slow, Reachability { receives_maps: false, ..Reachability::GOOD });
        cluster.mark_slow(slow, true);
        sleep(&cluster, 6 * SECOND_NS).await;
        assert!(cluster.primary(PG) != slow && cluster.is_serving(cluster.primary(PG), PG));
    });
}
