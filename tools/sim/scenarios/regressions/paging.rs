//! Placement groups whose rows leave memory and come back.

use std::ops::{Bound, ControlFlow};

use stria_base::PgId;
use stria_env::Env;
use stria_sim::drive::{self, Drive, Machine};
use stria_store::{Change, NewBody, StoreConfig, StoreError};

use crate::regressions::{checkpoint, config, cut, machine, run};

const PG: PgId = PgId(0);

fn key(number: u32) -> Box<[u8]> {
    number.to_be_bytes().into()
}

/// Puts rows with this metadata, or deletes them without any, all in one record.
async fn change(
    drive: Drive,
    numbers: std::ops::Range<u32>,
    meta: Option<&'static [u8]>,
) -> Result<(), StoreError> {
    change_keys(drive, numbers.map(key).collect(), meta).await
}

async fn change_keys(
    drive: Drive,
    keys: Vec<Box<[u8]>>,
    meta: Option<&'static [u8]>,
) -> Result<(), StoreError> {
    let store = &drive.stores[0];
    let _held = store.resolve(PG, &keys).await?;
    let change = |key| match meta {
        Some(meta) => Change::Put { key, meta: meta.into(), body: NewBody::None },
        None => Change::Delete { key },
    };
    store.commit(PG, keys.into_iter().map(change).collect())?.wait().await?;
    Ok(())
}

/// Changes the first `count` of many long keys that differ only at their ends.
fn change_long_keys(machine: &Machine, drive: &Drive, count: u32, meta: Option<&'static [u8]>) {
    for first in (0..count).step_by(100) {
        let long_key = |number| [&[b'k'; 1020][..], &key(number)[..]].concat().into_boxed_slice();
        let keys = (first..first + 100).map(long_key).collect();
        run(machine, change_keys(drive.clone(), keys, meta)).expect("no faults");
    }
}

/// Regression: when the index had outgrown its memory once, placement groups that were paged out
/// stayed so until a restart, however much space there was later.
#[test]
fn a_paged_pg_is_paged_in_when_memory_is_available() {
    let machine = machine(100);
    let config = StoreConfig { index_bytes_max: 200_000, ..config(1) };
    let drive = run(&machine, drive::open(machine.clone(), config)).expect("the drive starts");
    let store = &drive.stores[0];
    for first in (0..1_000).step_by(100) {
        run(&machine, change(drive.clone(), first..first + 100, Some(&[7; 300]))).expect("no faults");
    }
    checkpoint(&machine, &drive);
    run(&machine, change(drive.clone(), 0..1, Some(b"a"))).expect("no faults");
    assert!(!store.is_resident(PG) && store.page_in_candidate().is_none(), "memory is short");
    run(&machine, change(drive.clone(), 100..1_000, None)).expect("no faults");
    checkpoint(&machine, &drive);
    checkpoint(&machine, &drive);
    assert_eq!(store.page_in_candidate(), None, "it has just gone");
    let env = drive.envs[0].clone();
    run(&machine, async move { env.sleep(11 * 60 * 1_000_000_000).await });
    assert_eq!(store.page_in_candidate(), Some(PG));
    // These changes are made while the rows of the placement group are read back into memory.
    machine.world.spawn({
        let drive = drive.clone();
        async move {
            change(drive.clone(), 1..2, Some(b"b")).await.expect("no faults");
            change(drive.clone(), 2..3, None).await.expect("no faults");
            change(drive, 2_000..2_001, Some(b"c")).await.expect("no faults");
        }
    });
    let coming = store.clone();
    assert!(run(&machine, async move { coming.page_in(PG).await }).expect("no faults"));
    let env = drive.envs[0].clone();
    run(&machine, async move { env.sleep(1_000_000_000).await });
    assert!(store.is_resident(PG) && store.page_in_candidate().is_none());
    let found = |number| store.row(PG, &key(number), |row| row.map(|row| row.meta[0]));
    assert_eq!(
        [0, 1, 2, 99, 100, 2_000].map(found),
        [Some(b'a'), Some(b'b'), None, Some(7), None, Some(b'c')]
    );
    assert_eq!(store.stats().rows, 100);
}

/// Regression: once the indexes of the runs had filled the budget, deletions caused no checkpoint
/// and no merge. The index stayed full, so the engine refused all other writes.
#[test]
fn deleting_long_keys_frees_the_memory_of_their_runs() {
    const BUDGET: u64 = 60_000;
    let machine = machine(100);
    let config = StoreConfig { index_bytes_max: BUDGET, checkpoint_log_bytes: 1 << 30, ..config(1) };
    let drive = run(&machine, drive::open(machine.clone(), config)).expect("the drive starts");
    let store = &drive.stores[0];
    change_long_keys(&machine, &drive, 3_000, Some(&[7; 300]));
    checkpoint(&machine, &drive);
    assert!(!store.is_resident(PG) && !store.checkpoint_due());
    assert!((BUDGET..40 * 3_000).contains(&store.index_bytes()), "{} bytes", store.index_bytes());
    change_long_keys(&machine, &drive, 2_000, None);
    assert!(store.checkpoint_due());
    checkpoint(&machine, &drive);
    assert!(store.index_bytes() <= BUDGET, "{} bytes", store.index_bytes());
    assert_eq!(store.stats().rows, 1_000);
}

/// Regression: once the indexes of the runs had filled the budget, any change made a checkpoint due
/// at once.
#[test]
fn few_changes_to_a_full_index_wait_for_their_checkpoint() {
    const BUDGET: u64 = 60_000;
    let machine = machine(100);
    let config = StoreConfig { index_bytes_max: BUDGET, checkpoint_log_bytes: 1 << 30, ..config(1) };
    let drive = run(&machine, drive::open(machine.clone(), config)).expect("the drive starts");
    let store = &drive.stores[0];
    let wait = || {
        let env = drive.envs[0].clone();
        run(&machine, async move { env.sleep(11_000_000_000).await });
    };
    change_long_keys(&machine, &drive, 3_000, Some(&[7; 300]));
    checkpoint(&machine, &drive);
    run(&machine, change(drive.clone(), 0..1, Some(b"a"))).expect("no faults");
    assert!(store.index_bytes() > BUDGET && !store.checkpoint_due());
    wait();
    assert!(store.checkpoint_due());
    checkpoint(&machine, &drive);
    wait();
    assert!(store.index_bytes() > BUDGET && !store.checkpoint_due(), "nothing has changed");
    run(&machine, change(drive.clone(), 1..2, Some(b"a"))).expect("no faults");
    checkpoint(&machine, &drive);
    run(&machine, change(drive.clone(), 2..20, Some(&[7; 300]))).expect("no faults");
    assert!(store.checkpoint_due(), "many changes do not wait");
}

/// Regression: only the length of the log made a checkpoint due while the index was within its
/// budget. After a crash, the replay of small rows then took three times that budget.
#[test]
fn a_checkpoint_is_due_before_a_replay_would_exceed_the_budget() {
    const BUDGET: u64 = 8 << 20;
    let machine = machine(100);
    let config = StoreConfig { index_bytes_max: BUDGET, checkpoint_log_bytes: 1 << 30, ..config(1) };
    let open = || run(&machine, drive::open(machine.clone(), config)).expect("the drive starts");
    let write = |drive: &Drive, thousands: std::ops::Range<u32>| {
        for first in thousands.map(|thousand| thousand * 1_000) {
            run(&machine, change(drive.clone(), first..first + 1_000, Some(b"a"))).expect("no faults");
        }
    };
    let drive = open();
    write(&drive, 0..10);
    assert!(!drive.stores[0].checkpoint_due());

    cut(&machine);
    let drive = open();
    write(&drive, 10..20);
    assert!(drive.stores[0].index_bytes() < BUDGET / 4);
    assert!(drive.stores[0].checkpoint_due(), "the replayed changes count too");
    checkpoint(&machine, &drive);
    assert!(!drive.stores[0].checkpoint_due());
}

/// Opens a drive whose PG is paged, and has `count` rows in a run.
fn paged_drive(machine: &Machine, count: u32) -> Drive {
    let config = StoreConfig { index_bytes_max: 1 << 30, checkpoint_log_bytes: 1 << 30, ..config(1) };
    let drive = run(machine, drive::open(machine.clone(), config)).expect("the drive starts");
    for first in (0..count).step_by(500) {
        run(machine, change(drive.clone(), first..first + 500, Some(b"row"))).expect("no faults");
    }
    checkpoint(machine, &drive);
    drive.stores[0].set_index_bytes_max(1);
    drive.stores[0].set_index_bytes_max(1 << 30);
    assert!(!drive.stores[0].is_resident(PG));
    drive
}

/// Returns the first `count` keys, and the number of rows that the scan has visited.
fn first_keys(machine: &Machine, drive: &Drive, count: usize) -> (Vec<Box<[u8]>>, u64) {
    let store = drive.stores[0].clone();
    run(machine, async move {
        let before = store.stats().rows_visited;
        let mut keys = Vec::new();
        let scan = store.scan_rows(PG, Bound::Unbounded, |key, _| {
            keys.push(Box::from(key));
            if keys.len() < count { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        scan.await.expect("no faults");
        (keys, store.stats().rows_visited - before)
    })
}

/// Regression: each scan passed the tombstones of all earlier rows, so draining was quadratic.
#[test]
fn draining_a_paged_pg_passes_each_tombstone_once() {
    let machine = machine(100);
    let drive = paged_drive(&machine, 3_000);
    for first in (0..3_000).step_by(100) {
        let (keys, visited) = first_keys(&machine, &drive, 100);
        assert_eq!(keys, Vec::from_iter((first..first + 100).map(key)));
        assert!(visited <= 800, "{visited} rows after {first} deletions");
        run(&machine, change_keys(drive.clone(), keys, None)).expect("no faults");
        if first == 1_000 {
            checkpoint(&machine, &drive);
        }
    }
    let written = [0, 500, 501, 2_000].map(key);
    run(&machine, change_keys(drive.clone(), written.to_vec(), Some(b"again"))).expect("no faults");
    assert_eq!(first_keys(&machine, &drive, 100).0, written, "rows in a range that was empty");
}

/// Regression: only a lack of memory or space removed tombstones, however often scans passed them.
#[test]
fn scans_over_scattered_tombstones_cause_a_merge() {
    let machine = machine(100);
    let drive = paged_drive(&machine, 2_000);
    let deleted = (0..2_000).filter(|number| number % 10 != 0).map(key).collect();
    run(&machine, change_keys(drive.clone(), deleted, None)).expect("no faults");
    checkpoint(&machine, &drive);
    for _ in 0..3 {
        assert!(!drive.stores[0].checkpoint_due());
        assert!(first_keys(&machine, &drive, 200).1 > 3_000);
    }
    assert!(drive.stores[0].checkpoint_due());
    checkpoint(&machine, &drive);
    assert_eq!(first_keys(&machine, &drive, 200).1, 201);
    assert!(!drive.stores[0].checkpoint_due());
}
