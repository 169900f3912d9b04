//! Discards: freed space is discarded, and no live data is.

use std::collections::BTreeSet;

use stria_base::PgId;
use stria_env::{Disk, Env, sync::oneshot};
use stria_sim::drive::{Drive, Machine};
use stria_store::Change;

use crate::regressions::{checkpoint, cut, machine, put, put_large, put_sized, read_back, run, up};

const SEGMENT_BYTES: u64 = 2 << 20;

/// Returns the number of segments that the volume file occupies in its file system.
fn file_segments(machine: &Machine) -> u64 {
    let disk = machine.disks[0].reopened();
    (disk.len_bytes() - run(machine, Disk::hole_bytes(&disk))) / SEGMENT_BYTES
}

/// Runs the jobs that return space once, and lets ten seconds pass.
fn maintain(machine: &Machine, drive: &Drive) {
    let (store, env) = (drive.stores[0].clone(), drive.envs[0].clone());
    run(machine, async move {
        store.defragment().await.expect("no faults");
        store.discard_free_space().await.expect("no faults");
        env.sleep(10_000_000_000).await;
    });
}

fn delete(machine: &Machine, drive: &Drive, number: u64) {
    let (store, delete) = (drive.stores[0].clone(), Change::Delete { key: number.to_be_bytes().into() });
    run(machine, async move { store.commit(PgId(0), vec![delete])?.wait().await }).expect("no faults");
}

#[test]
fn bodies_written_during_a_slow_discard_are_intact() {
    const SECOND_NS: u64 = 1_000_000_000;
    let machine = machine(60);
    machine.disks[0].enable_discard(60 * SECOND_NS);
    let drive = up(&machine, 1);
    (0..40).for_each(|number| put_large(&machine, &drive, number).expect("there is room"));
    for number in (5u64..35).filter(|number| *number != 20) {
        delete(&machine, &drive, number);
    }
    let (store, (done, discarded)) = (drive.stores[0].clone(), oneshot());
    drive.envs[0].spawn(async move { done.send(store.discard_free_space().await) });
    // These writes run while the first discard is in flight, and would fill the freed space.
    (40..130).for_each(|number| put_large(&machine, &drive, number).expect("there is room"));
    let bytes = run(&machine, discarded).expect("the task ends").expect("no faults");
    assert!(bytes >= 4 << 20, "only {bytes} bytes were discarded");
    cut(&machine);
    let drive = up(&machine, 1);
    for number in (0..5).chain([20]).chain(35..130) {
        assert!(read_back(&machine, &drive, PgId(0), number), "body {number}");
    }
}

#[test]
fn freed_segments_return_to_the_file_system_and_are_allocated_again() {
    let machine = machine(100);
    machine.disks[0].enable_holes();
    let drive = up(&machine, 1);
    (0..200).for_each(|number| put_large(&machine, &drive, number).expect("there is room"));
    for number in 10u64..200 {
        delete(&machine, &drive, number);
    }
    let (store, env) = (drive.stores[0].clone(), drive.envs[0].clone());
    run(&machine, async move {
        for _ in 0..20 {
            store.discard_free_space().await.expect("no faults");
            env.sleep(10_000_000_000).await;
        }
    });
    let holes = || run(&machine, Disk::hole_bytes(&machine.disks[0].reopened()));
    let released = holes();
    assert!(released >= 70 << 20, "only {released} bytes were released");
    cut(&machine);
    let drive = up(&machine, 1);
    assert_eq!(holes(), released, "a start does not take them back");
    (200..400).for_each(|number| put_large(&machine, &drive, number).expect("there is room"));
    cut(&machine);
    let drive = up(&machine, 1);
    for number in (0..10).chain(200..400) {
        assert!(read_back(&machine, &drive, PgId(0), number), "body {number}");
    }
}

/// Packing leaves fragments among the gaps of the replicas that they have replaced.
#[test]
fn segments_that_are_mostly_free_are_merged_and_return_to_the_file_system() {
    let machine = machine(130);
    machine.disks[0].enable_holes();
    let drive = up(&machine, 1);
    (0..200).for_each(|number| put_large(&machine, &drive, number).expect("there is room"));
    for number in (0u64..200).filter(|number| number % 3 > 0) {
        delete(&machine, &drive, number);
    }
    (0..40).for_each(|_| maintain(&machine, &drive));
    let released = run(&machine, Disk::hole_bytes(&machine.disks[0].reopened()));
    assert!(released >= 40 << 20, "only {released} bytes were released");
    assert!((0..200).step_by(3).all(|number| read_back(&machine, &drive, PgId(0), number)));
}

#[test]
fn only_an_idle_volume_merges_segments_that_are_mostly_used() {
    let machine = machine(200);
    machine.disks[0].enable_holes();
    let drive = up(&machine, 1);
    put_large(&machine, &drive, 0).expect("there is room");
    let empty_segments = file_segments(&machine);
    (1..200).for_each(|number| put_large(&machine, &drive, number).expect("there is room"));
    for number in (0u64..200).step_by(4) {
        delete(&machine, &drive, number);
    }
    let filled_segments = file_segments(&machine);
    for number in 200..230 {
        put_sized(&machine, &drive, PgId(0), number, 40_000).expect("there is room");
        maintain(&machine, &drive);
    }
    assert!(file_segments(&machine) + 4 >= filled_segments, "new bodies may need the gaps and the headroom");

    (0..40).for_each(|_| maintain(&machine, &drive));
    let body_segments = 150 * 500_000 / SEGMENT_BYTES + 1;
    let added_segments = file_segments(&machine) - empty_segments;
    assert!(added_segments <= body_segments * 9 / 8 + 2, "{added_segments} segments for {body_segments}");
    assert!((0..200).filter(|number| number % 4 > 0).all(|number| read_back(
        &machine,
        &drive,
        PgId(0),
        number
    )));
}

/// Regression: no row changes if a segment holds only runs, so no checkpoint moved them.
#[test]
fn segments_that_hold_only_runs_are_merged() {
    let machine = machine(100);
    machine.disks[0].enable_holes();
    let drive = up(&machine, 1);
    // Small bodies fill all gaps, so that each checkpoint writes to another segment.
    for (pg, first) in [(1, 0), (2, 300), (3, 600)] {
        for number in first..first + 300 {
            put_sized(&machine, &drive, PgId(0), number, 8192).expect("there is room");
        }
        put(&machine, &drive, pg, b"row", 1000 + first).expect("there is room");
        checkpoint(&machine, &drive);
    }
    (0..900).for_each(|number| delete(&machine, &drive, number));
    // An idle log writes a marker, which alone would be a reason for the next checkpoint.
    let env = drive.envs[0].clone();
    run(&machine, async move { env.sleep(1_000_000_000).await });
    checkpoint(&machine, &drive);
    let segments_with_runs = || {
        let (_, runs) = drive.stores[0].checkpoint_extents();
        BTreeSet::from_iter(runs.iter().map(|(_, run)| run.offset / SEGMENT_BYTES)).len()
    };
    assert_eq!(segments_with_runs(), 3);
    let spread_segments = file_segments(&machine);
    (0..40).for_each(|_| maintain(&machine, &drive));
    assert_eq!(segments_with_runs(), 1);
    let merged_segments = file_segments(&machine);
    assert!(merged_segments + 2 <= spread_segments, "{merged_segments} of {spread_segments} segments remain");
}

/// Regression: the volume refilled holes for a reserve that the end of its file already held. The
/// other volumes in its file system lacked that space.
#[test]
fn a_volume_with_holes_allocates_its_reserve_only_once() {
    let machine = machine(100);
    machine.disks[0].enable_holes();
    let drive = up(&machine, 1);
    (0..100).for_each(|number| put_large(&machine, &drive, number).expect("there is room"));
    for number in 0u64..100 {
        delete(&machine, &drive, number);
    }
    let (store, env) = (drive.stores[0].clone(), drive.envs[0].clone());
    run(&machine, async move {
        for _ in 0..20 {
            store.discard_free_space().await.expect("no faults");
            env.sleep(10_000_000_000).await;
        }
    });
    let holes = || run(&machine, Disk::hole_bytes(&machine.disks[0].reopened()));
    let released = holes();
    // These take two segments of 2 MiB, and the reserve has four.
    (100..106).for_each(|number| put_large(&machine, &drive, number).expect("there is room"));
    let refilled = released - holes();
    assert!((1..=6 << 20).contains(&refilled), "{refilled} of {released} bytes were allocated again");
}

#[test]
fn a_few_scattered_bodies_do_not_keep_their_segments_allocated() {
    let machine = machine(100);
    machine.disks[0].enable_holes();
    let drive = up(&machine, 1);
    (0..200).for_each(|number| put_large(&machine, &drive, number).expect("there is room"));
    let (kept, deleted): (Vec<u64>, Vec<u64>) = (0..200).partition(|number| number % 9 == 0);
    for number in deleted {
        delete(&machine, &drive, number);
    }
    let (store, env) = (drive.stores[0].clone(), drive.envs[0].clone());
    run(&machine, async move {
        for _ in 0..30 {
            store.defragment().await.expect("no faults");
            store.discard_free_space().await.expect("no faults");
            env.sleep(10_000_000_000).await;
        }
    });
    let released = run(&machine, Disk::hole_bytes(&machine.disks[0].reopened()));
    assert!(released >= 60 << 20, "only {released} bytes were released");
    cut(&machine);
    let drive = up(&machine, 1);
    for number in kept {
        assert!(read_back(&machine, &drive, PgId(0), number), "body {number}");
    }
}
