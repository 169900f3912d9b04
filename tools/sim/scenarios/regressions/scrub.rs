//! The cost of scrubs, and their progress across restarts.

use stria_base::PgId;
use stria_env::Env;
use stria_sim::drive::{Drive, Machine};

use super::{machine, put_large_in, run, stop, up};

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

    // PG 3 moves to shard 1, and its extents stay on a volume of shard 0.
    stop(&machine, &drive);
    let drive = up(&machine, 2);
    let moved = check_space(&machine, &drive);
    assert!((local + 1..2 * local).contains(&moved), "{moved} rows after {local}");
    run(&machine, drive.envs[0].sleep(13 * 3_600_000_000_000));
    check_space(&machine, &drive);
    assert!(drive.stores.iter().all(|store| store.corruptions().is_empty()), "no extent counts as leaked");
}
