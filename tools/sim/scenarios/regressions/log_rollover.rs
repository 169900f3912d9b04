//! The next segment of the log is prepared in the background.

use stria_base::PgId;
use stria_env::Env;
use stria_sim::drive::{Drive, Machine};

use crate::regressions::{cut, machine, put, put_large, read_back, run, stop, up};

const PREPARE_NS: u64 = 60_000_000_000;

/// Returns a drive that has just begun to prepare its second log segment, which takes a minute.
fn drive_with_half_a_segment(machine: &Machine) -> Drive {
    let drive = up(machine, 1);
    put(machine, &drive, 0, b"filler", 1).expect("no faults");
    machine.disks[0].enable_preparation(PREPARE_NS);
    while drive.stores[0].stats().log_bytes_written <= 1 << (machine.segment_log2 - 1) {
        put(machine, &drive, 0, b"filler", 1).expect("no faults");
    }
    drive
}

fn sleep(machine: &Machine, drive: &Drive, ns: u64) {
    run(machine, drive.envs[0].sleep(ns));
}

#[test]
fn no_write_waits_for_the_preparation_of_a_segment() {
    let machine = machine(100);
    let drive = drive_with_half_a_segment(&machine);
    sleep(&machine, &drive, 2 * PREPARE_NS);
    let begun_ns = machine.world.now_ns();
    while drive.stores[0].stats().log_segments < 2 {
        put(&machine, &drive, 0, b"filler", 1).expect("no faults");
    }
    assert!(machine.world.now_ns() - begun_ns < PREPARE_NS);
}

#[test]
fn bodies_and_records_written_during_the_preparation_are_intact() {
    let machine = machine(100);
    let drive = drive_with_half_a_segment(&machine);
    (0..40).for_each(|number| put_large(&machine, &drive, number).expect("there is room"));
    while drive.stores[0].stats().log_segments < 2 {
        put(&machine, &drive, 0, b"filler", 1).expect("no faults");
    }
    put_large(&machine, &drive, 40).expect("there is room");
    sleep(&machine, &drive, 2 * PREPARE_NS);
    cut(&machine);
    let drive = up(&machine, 1);
    (0..=40).for_each(|number| assert!(read_back(&machine, &drive, PgId(0), number), "body {number}"));
}

#[test]
fn a_shutdown_waits_for_the_preparation() {
    let machine = machine(100);
    let drive = drive_with_half_a_segment(&machine);
    let begun_ns = machine.world.now_ns();
    stop(&machine, &drive);
    assert!(machine.world.now_ns() - begun_ns >= PREPARE_NS);
}
