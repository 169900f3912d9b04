//! Maintenance leaves unchanged rows alone, and a log with gaps can still rebuild the index.

use std::ops::Range;

use stria_base::PgId;
use stria_sim::{
    drive::{Drive, Machine},
    store::rebuild,
};
use stria_store::{Change, NewBody};

use crate::regressions::{checkpoint, compaction::change, cut, is_there, machine, put, run, up};

/// With two shards, this PG is on the second one.
const PG: PgId = PgId(1);

fn small_segments() -> Machine {
    Machine { segment_log2: 17, ..machine(100) }
}

fn row(number: u16) -> Change {
    Change::Put { key: number.to_be_bytes().into(), meta: vec![7; 800].into(), body: NewBody::None }
}

/// Writes to PG 0 until the log of shard 0 continues in another segment.
fn roll_log(machine: &Machine, drive: &Drive) {
    let segments = drive.stores[0].stats().log_segments;
    while drive.stores[0].stats().log_segments == segments {
        put(machine, drive, 0, b"filler", 1).expect("no faults");
    }
}

/// Compacts the second oldest segment of shard 0. Returns whether it was freed.
fn compact_second(machine: &Machine, drive: &Drive) -> bool {
    let segment = drive.stores[0].compactable_log_segments()[1];
    let compacting = drive.clone();
    run(machine, async move { compacting.compact_any(0, 1).await }).expect("no faults");
    !drive.stores[0].compactable_log_segments().contains(&segment)
}

/// Logs row 1 in the first segment, a backfill that discards it in the second, and row 2 in the
/// third.
fn discard_a_record(machine: &Machine) -> Drive {
    let drive = up(machine, 1);
    put(machine, &drive, PG.0, b"kept", 2).expect("no faults");
    drive.stores[0].defer_commits(PG);
    drop(drive.stores[0].commit(PG, vec![row(1)]).expect("no faults"));
    roll_log(machine, &drive);
    for reached in [None, Some(5)] {
        let store = drive.stores[0].clone();
        run(machine, async move { store.set_incomplete(PG, reached).await }).expect("no faults");
    }
    roll_log(machine, &drive);
    drop(drive.stores[0].commit(PG, vec![row(2)]).expect("no faults"));
    drive.stores[0].advance(PG, u64::MAX);
    roll_log(machine, &drive);
    checkpoint(machine, &drive);
    drive
}

#[test]
fn a_record_stays_discarded_after_its_mark_is_compacted() {
    let machine = small_segments();
    let mut drive = discard_a_record(&machine);
    // The third round compacts the record that has replaced the mark.
    for _ in 0..3 {
        assert!(compact_second(&machine, &drive));
        cut(&machine);
        rebuild::check(&machine);
        drive = up(&machine, 1);
        assert_eq!([1, 2].map(|number| is_there(&drive, PG.0, &[0, number])), [false, true]);
        assert!(!drive.stores[0].is_incomplete(PG));
        roll_log(&machine, &drive);
        checkpoint(&machine, &drive);
    }
}

#[test]
fn segments_from_another_shard_count_wait_for_older_ones() {
    let machine = small_segments();
    discard_a_record(&machine);
    cut(&machine);
    assert!(!compact_second(&machine, &up(&machine, 2)));
    cut(&machine);
    rebuild::check(&machine);
}

#[test]
fn a_backfill_stays_finished_after_its_end_mark_is_compacted() {
    let machine = small_segments();
    let drive = up(&machine, 1);
    put(&machine, &drive, PG.0, b"kept", 2).expect("no faults");
    for reached in [None, Some(5)] {
        let store = drive.stores[0].clone();
        run(&machine, async move { store.set_incomplete(PG, reached).await }).expect("no faults");
        roll_log(&machine, &drive);
    }
    checkpoint(&machine, &drive);
    assert!(compact_second(&machine, &drive));
    let runs = drive.stores[0].checkpoint_extents().1;
    cut(&machine);
    // A corrupt run makes startup read the whole log.
    let at = runs.iter().find(|(pg, _)| *pg == PG).expect("the PG has a run").1.offset + 20;
    machine.disks[0].poke(at, &[machine.disks[0].peek(at, 1)[0] ^ 1]);
    assert!(!up(&machine, 1).stores[0].is_incomplete(PG));
}

/// Commits rows to PG 0, eight in each frame.
fn load(machine: &Machine, drive: &Drive, numbers: Range<u16>) {
    for first in numbers.step_by(8) {
        let store = drive.stores[0].clone();
        let rows = (first..first + 8).map(row).collect();
        run(machine, async move { store.commit(PgId(0), rows)?.wait().await }).expect("no faults");
    }
}

#[test]
fn overwrites_of_a_few_keys_do_not_relocate_the_others() {
    let machine = small_segments();
    let drive = up(&machine, 1);
    load(&machine, &drive, 0..1_200);
    for number in 0..800 {
        change(&machine, &drive, row(number % 4)).expect("no faults");
    }
    let stats = drive.stores[0].stats();
    assert!(stats.relocated_bytes < stats.live_log_bytes / 4, "{stats:?}");
    assert!(stats.log_segments <= ((2 * stats.live_log_bytes) >> machine.segment_log2) + 2, "{stats:?}");
}

#[test]
fn checkpoints_of_a_few_changes_do_not_rewrite_a_resident_pg() {
    let machine = machine(100);
    let drive = up(&machine, 1);
    load(&machine, &drive, 0..1_200);
    checkpoint(&machine, &drive);
    let base_bytes = drive.stores[0].stats().checkpoints.bytes_written;
    for number in 0..12 {
        change(&machine, &drive, Change::Delete { key: [0, number].into() }).expect("no faults");
        checkpoint(&machine, &drive);
    }
    let stats = drive.stores[0].stats().checkpoints;
    assert!(stats.runs <= 6 && stats.bytes_written < 2 * base_bytes, "{stats:?}");
    cut(&machine);
    assert_eq!(up(&machine, 1).stores[0].stats().rows, 1_188);
}
