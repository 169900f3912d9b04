//! The cost of scrubs, and their progress across restarts.

use stria_base::PgId;
use stria_env::{Env, sync::race};
use stria_sim::drive::{Drive, Machine};
use stria_store::{ScrubConfig, ScrubStep};

use super::{checkpoint, machine, put_large_in, run, stop, up};

/// Checks the space of all shards, and returns the number of rows that this visited.
fn check_space(machine: &Machine, drive: &Drive) -> u64 {
    let visited = || drive.stores.iter().map(|store| store.stats().rows_visited).sum::<u64>();
    let before = visited();
    let drive = drive.clone();
    run(machine, async move {
        for store in &drive.stores {
            drive.check_space(store).await.expect("no faults");
        }
    });
    visited() - before
}

#[test]
fn a_space_check_scans_other_shards_only_where_they_have_extents() {
    const ROWS: u64 = 40;
    let machine = machine(100);
    let drive = up(&machine, 3);
    for number in 0..ROWS {
        put_large_in(&machine, &drive, PgId(number as u16 % 4), number).expect("there is space");
    }
    let local = check_space(&machine, &drive);
    assert!((ROWS..ROWS * 3 / 2).contains(&local), "{local} rows");
    assert!(drive.stores.iter().all(|store| store.space_check_shards() == [store.env().shard()]));

    // PG 3 moves to shard 1, and its extents stay on a volume of shard 0.
    stop(&machine, &drive);
    let drive = up(&machine, 2);
    let moved = check_space(&machine, &drive);
    assert!((local + 1..2 * local).contains(&moved), "{moved} rows after {local}");
    assert_eq!(drive.stores[0].space_check_shards().len(), 2);
    run(&machine, drive.envs[0].sleep(13 * 3_600_000_000_000));
    check_space(&machine, &drive);
    assert!(drive.stores.iter().all(|store| store.corruptions().is_empty()), "no extent counts as leaked");
}

/// A shard of a large cluster has most of its bytes in one PG, whose scrub takes days.
#[test]
fn a_deep_scrub_resumes_within_a_pg() {
    const BODY_BYTES: u64 = 500_000;
    let machine = machine(100);
    let drive = up(&machine, 1);
    (0..10).for_each(|number| put_large_in(&machine, &drive, PgId(2), number).expect("there is space"));
    let store = drive.stores[0].clone();
    run(&machine, async move {
        let within_the_seventh_body = async {
            while store.scrub_stats().bytes < 6 * BODY_BYTES + BODY_BYTES / 2 {
                store.env().sleep(1_000).await;
            }
        };
        race(store.scrub_deep(), within_the_seventh_body).await;
    });
    stop(&machine, &drive);

    let store = up(&machine, 1).stores[0].clone();
    assert_eq!(store.scrub_stats().mark.next, ScrubStep::Rows(PgId(2)));
    let scrub = || {
        let scrubbing = store.clone();
        run(&machine, async move { scrubbing.scrub_deep().await }).expect("no faults");
        let stats = store.scrub_stats();
        [stats.bytes / BODY_BYTES, stats.mark.pass_bytes / BODY_BYTES]
    };
    assert_eq!([scrub(), scrub()], [[4, 10], [14, 10]], "bodies since the start, and in the pass");
}

/// A request that arrived while the pass paused for its share of the drive had no effect until the
/// longer pause for its period had ended.
#[test]
fn a_deep_scrub_is_expedited_at_any_moment_and_across_a_restart() {
    const DAY_NS: u64 = 86_400_000_000_000;
    let machine = machine(100);
    let drive = up(&machine, 1);
    (0..4).for_each(|number| put_large_in(&machine, &drive, PgId(2), number).expect("there is space"));
    let store = drive.stores[0].clone();
    store.configure_scrub(ScrubConfig {
        deep_ns: 3_000 * DAY_NS,
        share_percent: 1,
        ..ScrubConfig::default()
    });
    run(&machine, async move {
        let request = async {
            while store.scrub_stats().bytes == 0 {
                store.env().sleep(1_000).await;
            }
            store.expedite_scrub(true);
            store.env().sleep(DAY_NS / 24).await;
        };
        race(store.scrub_deep(), request).await;
        assert_eq!(store.scrub_stats().deep_passes, 1);
    });
    stop(&machine, &drive);
    assert!(up(&machine, 1).stores[0].scrub_stats().mark.is_expedited);
}

#[test]
fn an_expedited_scrub_keeps_to_its_share_of_the_simulated_time() {
    let pass_ns = |share_percent| {
        let machine = machine(100);
        let drive = up(&machine, 1);
        (0..8).for_each(|number| put_large_in(&machine, &drive, PgId(2), number).expect("there is space"));
        let (store, begun_ns) = (drive.stores[0].clone(), machine.world.now_ns());
        store.configure_scrub(ScrubConfig { share_percent, ..ScrubConfig::default() });
        store.expedite_scrub(true);
        run(&machine, async move { drop(store.scrub_deep().await) });
        machine.world.now_ns() - begun_ns
    };
    let (unlimited, limited) = (pass_ns(100), pass_ns(10));
    assert!(limited > 5 * unlimited, "{limited} ns against {unlimited} ns");
}

#[test]
fn a_shallow_scrub_resumes_at_the_next_pg() {
    let machine = machine(100);
    let drive = up(&machine, 1);
    (0..4).for_each(|pg| put_large_in(&machine, &drive, PgId(pg), pg.into()).expect("there is space"));
    checkpoint(&machine, &drive);
    let store = drive.stores[0].clone();
    run(&machine, async move {
        let mut bytes = Vec::new();
        for mut next_pg in [0, 2, 4].map(PgId) {
            let before = store.scrub_stats().bytes;
            store.scrub_shallow(&mut next_pg).await.expect("no faults");
            assert!(next_pg >= PgId(4));
            bytes.push(store.scrub_stats().bytes - before);
        }
        assert!(bytes[0] > bytes[1] && bytes[1] > bytes[2], "{bytes:?}");
    });
}
