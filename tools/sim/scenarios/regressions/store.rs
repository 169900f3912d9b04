//! Regression tests for bugs that the simulator found in the store.

use std::{
    rc::Rc,
    task::{Context, Waker},
};

use stria_base::{MIB, PgId, ShardId, VolumeId};
use stria_env::Env;
use stria_sim::{
    drive::{self, Machine, Starts},
    store::value::is_body,
    world::SimDisk,
};
use stria_store::{BodyRef, Change, FlushMethod, LogSegment, NewBody, StoreConfig, StoreError, read_extents};

use super::{body_of, checkpoint, config, cut, is_there, machine, machine_of, put, put_large, run, stop, up};

#[test]
fn a_store_does_not_open_with_another_pg_count() {
    let machine = machine(6);
    stop(&machine, &up(&machine, 1));
    let opened = run(&machine, drive::open(machine.clone(), StoreConfig { pg_count: 8, ..config(1) }));
    assert!(matches!(opened, Err(StoreError::WrongPgCount { found: 4, expected: 8, .. })));
}

/// Regression: a clean shutdown refused work with the error of a failed WAL.
#[test]
fn a_shutdown_is_not_reported_as_a_failed_wal() {
    let machine = machine(6);
    let drive = up(&machine, 1);
    let store = drive.stores[0].clone();
    run(&machine, async move {
        store.shutdown().await.expect("no faults");
        assert!(matches!(store.checkpoint().await, Err(StoreError::Stopping)));
        assert!(matches!(store.set_incomplete(PgId(0), None).await, Err(StoreError::Stopping)));
    });
    assert!(matches!(put(&machine, &drive, 0, b"k", 1), Err(StoreError::Stopping)));
}

/// Regression: a start took a segment for the log before it knew which extents are in use. On a
/// full volume, that segment was full of bodies.
#[test]
fn a_full_volume_opens_again_and_again_with_its_bodies() {
    let machine = machine(6);
    let mut drive = up(&machine, 1);
    let mut written = 0u64;
    loop {
        let number = written + 1;
        let done = put_large(&machine, &drive, number);
        match done {
            Ok(()) => written += 1,
            Err(StoreError::Full { .. }) => break,
            Err(error) => panic!("{error}"),
        }
    }
    assert!(written > 3, "{written}");
    for _ in 0..10 {
        cut(&machine);
        drive = up(&machine, 1);
    }
    for number in 1..=written {
        let body =
            drive.stores[0].row(PgId(0), &number.to_be_bytes(), |row| match row.map(|row| row.body()) {
                Some(BodyRef::Extents(body)) => body,
                other => panic!("body {number} is {other:?}"),
            });
        let volumes = drive.volumes[0].clone();
        let bytes = run(&machine, async move { read_extents(&volumes, &body, 0, 500_000).await });
        assert!(is_body(number, 0, &bytes.expect("it verifies")));
    }
}

/// Regression: after the number of shards had changed, a corrupt log made only those PGs need
/// repair that belong to the shard which read the log, and not all that had been written to it.
#[test]
fn corruption_is_reported_by_the_pgs_new_owner() {
    let machine = machine(100);
    let drive = up(&machine, 1);
    put(&machine, &drive, 1, b"k", 1).expect("no faults");
    let place = drive.store_of(PgId(1)).row(PgId(1), b"k", |row| match row.map(|row| row.body()) {
        Some(BodyRef::Inline(inline)) => inline.offset,
        other => panic!("{other:?}"),
    });
    put(&machine, &drive, 1, b"proof", 2).expect("no faults");
    cut(&machine);
    let byte = machine.disks[0].peek(place, 1)[0];
    machine.disks[0].poke(place, &[byte ^ 1]);
    let drive = up(&machine, 2);
    assert!(!is_there(&drive, 1, b"k") && drive.needs_repair(PgId(1)));
}

/// Regression: a new device map was written into one slot only. When that slot was corrupt, the
/// older map in the other slot did not have the newest log segment.
#[test]
fn corruption_of_either_map_copy_loses_nothing() {
    for slot in [1u64 << 20, 2 << 20] {
        let machine = machine(100);
        let drive = up(&machine, 1);
        put(&machine, &drive, 0, b"k", 1).expect("no faults");
        cut(&machine);
        let byte = machine.disks[0].peek(slot, 1)[0];
        machine.disks[0].poke(slot, &[byte ^ 1]);
        let drive = up(&machine, 1);
        assert!(is_there(&drive, 0, b"k"), "slot at {slot}");
    }
}

/// Regression: every marker that an idle log wrote was followed by another one, ten times a second,
/// forever.
#[test]
fn an_idle_log_writes_one_marker() {
    let machine = machine(100);
    let drive = up(&machine, 1);
    put(&machine, &drive, 0, b"k", 1).expect("no faults");
    let env = drive.envs[0].clone();
    run(&machine, async move { env.sleep(5_000_000_000).await });
    assert_eq!(drive.stores[0].stats().frames, 2);
}

/// Regression: every restart took another segment for the log, also when nothing was written.
#[test]
fn restarts_take_no_space() {
    let machine = machine(8);
    for _ in 0..30 {
        let drive = up(&machine, 1);
        stop(&machine, &drive);
    }
    let drive = up(&machine, 1);
    put(&machine, &drive, 0, b"k", 1).expect("there is space");
}

/// Regression: when a shard took over a volume and emptied its log, the next log on that volume
/// used the same generations again. Old frames after the end of the new log were then read as part
/// of it.
#[test]
fn an_emptied_log_does_not_repeat_its_generations() {
    let machine = machine(100);
    let drive = up(&machine, 2);
    for number in 1..6 {
        put(&machine, &drive, 1, b"k", number).expect("no faults");
    }
    stop(&machine, &drive);
    let drive = up(&machine, 1);
    let compacting = drive.clone();
    let cleaned = run(&machine, async move {
        compacting.run_maintenance().await?;
        compacting.compact_eagerly(0, 0, Some(1)).await
    });
    assert!(cleaned.expect("no faults"), "the log of volume 1 is freed");
    stop(&machine, &drive);
    let drive = up(&machine, 2);
    put(&machine, &drive, 1, b"other", 9).expect("no faults");
    cut(&machine);
    let drive = up(&machine, 2);
    assert!(is_there(&drive, 1, b"other") && is_there(&drive, 1, b"k") && !drive.needs_repair(PgId(1)));
    assert_eq!(drive.report.corrupt_logs, 0);
}

/// Regression: compaction chose a log segment without a frame. Meanwhile the log continued, freed
/// that segment itself and used it again, and the shard crashed when compaction freed it once more.
#[test]
fn a_segment_freed_during_compaction_is_not_freed_again() {
    let machine = machine(20);
    let drive = up(&machine, 1);
    put(&machine, &drive, 0, b"before", 1).expect("no faults");
    checkpoint(&machine, &drive);
    put(&machine, &drive, 0, b"behind", 2).expect("no faults");
    let store = drive.stores[0].clone();
    let freed = run(&machine, async move {
        // Tries to free every segment as compaction would; the log now is in one of them.
        for segment in 0..(store.stats().volume_bytes / (2 * MIB)) as u32 {
            let (volume, generation) = (VolumeId(0), 0);
            store
                .free_log_segment(LogSegment {
                    volume,
                    segment,
                    generation,
                    end: 0,
                    is_oldest: true,
                    is_urgent: false,
                })
                .await?;
        }
        Ok::<_, StoreError>(())
    });
    freed.expect("it is gone already");
    cut(&machine);
    let drive = up(&machine, 1);
    assert!(is_there(&drive, 0, b"before") && is_there(&drive, 0, b"behind"));
}

/// Regression: a restart read the whole log, also after a clean stop.
#[test]
fn nothing_is_replayed_after_a_clean_shutdown() {
    let machine = machine(100);
    let drive = up(&machine, 2);
    for (number, key) in [(1, b"a"), (2, b"b"), (3, b"c")] {
        put(&machine, &drive, number as u16, key, number).expect("no faults");
    }
    stop(&machine, &drive);
    let drive = up(&machine, 2);
    assert_eq!((drive.report.frames, drive.report.run_rows), (0, 3));
    assert!(is_there(&drive, 1, b"a") && is_there(&drive, 2, b"b") && is_there(&drive, 3, b"c"));
    // After a change in the number of shards, maintenance first migrates all rows. After that and a
    // clean shutdown, nothing is replayed either.
    stop(&machine, &drive);
    let drive = up(&machine, 3);
    assert!(!drive.stores.iter().any(stria_store::Store::rows_are_local));
    let settling = drive.clone();
    run(&machine, async move { settling.run_maintenance().await }).expect("no faults");
    stop(&machine, &drive);
    let drive = up(&machine, 3);
    assert!(drive.stores.iter().all(stria_store::Store::rows_are_local));
    assert_eq!((drive.report.frames, drive.report.run_rows), (0, 3));
}

/// Gives every superblock copy of a volume another format number, as another release would have
/// written it.
fn reformat(machine: &Machine, volume: usize, format: u32) {
    for offset in [0, 4096, (4 << 20) - 8192, (4 << 20) - 4096] {
        let mut bytes = machine.disks[volume].peek(offset, 4096);
        bytes[8..12].copy_from_slice(&format.to_le_bytes());
        let epoch = u64::from_le_bytes(bytes[40..48].try_into().expect("8 bytes"));
        let hash = stria_base::hash::hash64(epoch, &bytes[..4080]);
        bytes[4080..4088].copy_from_slice(&hash.to_le_bytes());
        let crc = stria_base::checksum::crc32c(&bytes[..4092]);
        bytes[4092..].copy_from_slice(&crc.to_le_bytes());
        machine.disks[volume].poke(offset, &bytes);
    }
}

/// A volume of another format is refused and left unchanged.
#[test]
fn a_volume_of_another_format_is_refused_and_left_unchanged() {
    let machine = machine(100);
    let drive = up(&machine, 1);
    put(&machine, &drive, 0, b"k", 1).expect("no faults");
    cut(&machine);
    for (format, advice) in [(1, "stria migrate"), (2, "stria migrate"), (4, "a newer release")] {
        reformat(&machine, 0, format);
        let header = machine.disks[0].peek(0, 4 << 20);
        let opened = run(&machine, drive::open(machine.clone(), config(1)));
        let Err(error) = opened else { panic!("format {format} was opened") };
        assert!(!error.is_drive_fault() && error.to_string().contains(advice), "{error}");
        assert!(machine.disks[0].peek(0, 4 << 20) == header, "format {format} was written to");
        cut(&machine);
    }
    reformat(&machine, 0, 3);
    assert!(is_there(&up(&machine, 1), 0, b"k"));
}

/// Regression: one write error ended the log permanently, although the rest of the disk was sound.
#[test]
fn a_log_leaves_a_segment_that_cannot_be_written_and_loses_nothing() {
    for method in [FlushMethod::Durable, FlushMethod::Flush] {
        let machine = machine(20);
        let config = StoreConfig { flush_method: method, ..config(1) };
        let mut drive = run(&machine, drive::open(machine.clone(), config)).expect("the drive starts");
        put(&machine, &drive, 0, b"before", 1).expect("nothing is broken");
        machine.disks[0].break_range(4 * MIB, 2 * MIB);
        put(&machine, &drive, 1, b"behind", 2).expect("the log continues in another segment");
        assert_eq!(drive.stores[0].stats().log_moves, 1, "{method:?}");
        for number in 0..100 {
            put(&machine, &drive, 2, b"often", number).expect("the new segment is sound");
        }
        assert_eq!(drive.stores[0].stats().log_moves, 1, "{method:?}");
        cut(&machine);
        drive = run(&machine, drive::open(machine.clone(), config)).expect("the drive starts");
        for (pg, key) in [(0, &b"before"[..]), (1, b"behind"), (2, b"often")] {
            assert!(is_there(&drive, pg, key), "{method:?}: {key:?}");
            assert_eq!(drive.stores[0].pg_state(PgId(pg)), stria_store::PgState::Active);
        }
        // From here on, no part of the disk can be written.
        machine.disks[0].break_range(0, u64::MAX / 2);
        put(&machine, &drive, 0, b"never", 3).expect_err("no segment takes it");
        assert!(drive.stores[0].is_failed());
        assert!(is_there(&drive, 0, b"before"), "reads still work");
    }
}

/// Regression: after two changes of the shard count, an old log was replayed over runs with newer
/// rows from another shard's log. The newer rows were paged out, so their sequence numbers were
/// never compared.
#[test]
fn runs_are_not_hidden_by_an_older_log() {
    for starts in [Starts::Whole, Starts::Early] {
        older_log_under_newer_runs(&Machine { starts, ..machine(100) });
    }
}

fn older_log_under_newer_runs(machine: &Machine) {
    let up = |shards| {
        let config = StoreConfig { index_bytes_max: 1, ..config(shards) };
        run(machine, drive::open(machine.clone(), config)).expect("the drive starts")
    };
    let drive = up(3);
    put(machine, &drive, 2, b"k", 1).expect("no faults");
    put(machine, &drive, 2, b"deleted", 4).expect("no faults");
    stop(machine, &drive);
    let drive = up(3);
    put(machine, &drive, 2, b"k", 2).expect("no faults");
    put(machine, &drive, 2, b"deleted", 5).expect("no faults");
    cut(machine);
    let drive = up(1);
    put(machine, &drive, 2, b"k", 3).expect("no faults");
    let store = drive.store_of(PgId(2)).clone();
    run(machine, async move {
        let _held = store.resolve(PgId(2), &[b"deleted"]).await?;
        let delete = Change::Delete { key: (*b"deleted").into() };
        store.commit(PgId(2), vec![delete])?.wait().await.map(drop)
    })
    .expect("no faults");
    cut(machine);
    let drive = up(3);
    let stores = drive.stores.clone();
    run(machine, async move {
        for store in &stores {
            assert!(store.checkpoint().await?);
        }
        // The power is cut before shard 2 has moved the position of its log.
        stores.iter().for_each(|store| store.set_drive_migration_phase(stria_store::MigrationPhase::Covered));
        stores[0].checkpoint().await
    })
    .expect("no faults");
    cut(machine);
    let drive = up(3);
    assert!(!drive.store_of(PgId(2)).is_resident(PgId(2)), "the PG is paged");
    assert_eq!(body_of(machine, &drive, 2, b"k"), Some(3));
    assert_eq!(body_of(machine, &drive, 2, b"deleted"), None);
}

/// Regression: looking up a key in runs did not keep the space of the runs in use. One checkpoint
/// replaced the runs, the next one overwrote them, and a slow read found bytes of something else.
#[test]
fn runs_keep_their_space_while_a_key_is_looked_up() {
    let machine = machine(100);
    let config = StoreConfig { index_bytes_max: 0, ..config(1) };
    let drive = run(&machine, drive::open(machine.clone(), config)).expect("the drive starts");
    for number in 0..6 {
        put(&machine, &drive, 0, b"k", number).expect("no faults");
        checkpoint(&machine, &drive);
    }
    assert!(!drive.stores[0].is_resident(PgId(0)), "the PG is paged");
    machine.disks[0].set_faults(stria_sim::world::Faults { slow_one_in: 4, ..Default::default() });
    let looked_up: Rc<std::cell::Cell<Result<u32, u32>>> = Rc::new(std::cell::Cell::new(Ok(0)));
    let (store, env, counted) = (drive.stores[0].clone(), drive.envs[0].clone(), looked_up.clone());
    machine.world.spawn(async move {
        while let Ok(count) = counted.get() {
            let found = store.resolve(PgId(0), &[b"k"]).await;
            counted.set(if found.is_ok() { Ok(count + 1) } else { Err(count) });
            env.sleep(1_000).await;
        }
    });
    for number in 6..60 {
        put(&machine, &drive, 0, b"other", number).expect("no faults");
        checkpoint(&machine, &drive);
    }
    assert!(looked_up.get().expect("every lookup succeeds") > 100, "{looked_up:?}");
    machine.world.kill_all();
}

/// Scrubbing verifies every block of a run, also those past the first piece that it reads.
#[test]
fn corruption_deep_inside_a_run_is_found() {
    let machine = machine(100);
    let drive = up(&machine, 1);
    for number in 0..2_000u64 {
        let put =
            |key: Vec<u8>| Change::Put { key: key.into(), meta: Box::from([7; 300]), body: NewBody::None };
        let (store, key) = (drive.stores[0].clone(), format!("key {number:06}").into_bytes());
        run(&machine, async move { store.commit(PgId(0), vec![put(key)])?.wait().await.map(drop) })
            .expect("no faults");
    }
    checkpoint(&machine, &drive);
    let (_, runs) = drive.stores[0].checkpoint_extents();
    let (_, extent) = runs.iter().find(|(pg, _)| *pg == PgId(0)).expect("PG 0 has a run");
    assert!(extent.bytes > 600_000, "{} bytes are more than one read", extent.bytes);
    let at = extent.offset + u64::from(extent.bytes) * 3 / 4;
    let byte = machine.disks[0].peek(at, 1)[0];
    machine.disks[0].poke(at, &[byte ^ 1]);
    let store = drive.stores[0].clone();
    run(&machine, async move { store.scrub_shallow(&mut PgId(0)).await }).expect("the pass ends");
    let found: Vec<_> = drive.stores[0].corruptions().iter().map(|damage| damage.kind).collect();
    assert_eq!(found, [stria_store::CorruptionKind::Run]);
}

/// Scrubbing compares the space in use with what rows reference. Space that is taken or freed
/// meanwhile is no corruption.
#[test]
fn space_reallocated_during_a_check_is_not_corruption() {
    let machine = machine(100);
    let drive = up(&machine, 1);
    (1..4).for_each(|number| put_large(&machine, &drive, number).expect("there is space"));
    let store = drive.stores[0].clone();
    let (send_scan, scan) = stria_env::sync::oneshot();
    let checking = store.clone();
    let mut check = Box::pin(async move { checking.check_space(async { scan.await.ok_or(()) }).await });
    assert!(check.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    let looking = store.clone();
    let named = run(&machine, async move { looking.referenced_space(ShardId(0)).await }).expect("no faults");
    put_large(&machine, &drive, 4).expect("there is space");
    let deleting = store.clone();
    run(&machine, async move {
        let delete = Change::Delete { key: 1u64.to_be_bytes().into() };
        deleting.commit(PgId(0), vec![delete])?.wait().await.map(drop)
    })
    .expect("no faults");
    send_scan.send(vec![named]);
    run(&machine, check).expect("the scan arrives");
    assert_eq!(store.corruptions(), []);
}

/// Regression: a manifest was lost, so its PGs needed repair, and some of them had moved to other
/// shards. A new manifest replaced it before the new owners had recorded those PGs. A power cut in
/// between lost the fact that they need repair.
#[test]
fn a_lost_manifest_is_remembered_until_every_pg_records_it() {
    let machine = machine(100);
    let drive = up(&machine, 2);
    put(&machine, &drive, 3, b"k", 1).expect("no faults");
    put(&machine, &drive, 1, b"k", 2).expect("no faults");
    stop(&machine, &drive);
    let (manifests, _) = drive.stores[1].checkpoint_extents();
    for copy in &manifests {
        let byte = machine.disks[1].peek(copy.offset, 1)[0];
        machine.disks[1].poke(copy.offset, &[byte ^ 1]);
    }
    let drive = up(&machine, 3);
    assert_eq!((0..4).map(|pg| drive.needs_repair(PgId(pg))).collect::<Vec<_>>(), [false, true, false, true]);
    // Shard 1 writes a manifest again. The power is cut before shard 0, which owns PG 3 now, has
    // written one.
    let store = drive.stores[1].clone();
    assert!(run(&machine, async move { store.checkpoint().await }).expect("no faults"));
    cut(&machine);
    let drive = up(&machine, 3);
    assert_eq!((0..4).map(|pg| drive.needs_repair(PgId(pg))).collect::<Vec<_>>(), [false, true, false, true]);
    assert!(is_there(&drive, 3, b"k") && is_there(&drive, 1, b"k"), "what the log had is kept");
    let settling = drive.clone();
    run(&machine, async move { settling.run_maintenance().await }).expect("no faults");
    cut(&machine);
    let drive = up(&machine, 3);
    assert_eq!((0..4).map(|pg| drive.needs_repair(PgId(pg))).collect::<Vec<_>>(), [false, true, false, true]);
    assert!(is_there(&drive, 3, b"k") && is_there(&drive, 1, b"k"), "what the log had is kept");
}

/// Regression: a process was killed while copies of the superblock that it had written were still
/// in the disk's cache. The next process wrote the other copies, and a power cut then left four
/// copies of which no two agreed.
#[test]
fn a_power_cut_soon_after_a_kill_leaves_a_superblock() {
    for seed in 0..720 {
        let (machine, kill_after, cut_after) = (machine_of(seed, 20), 1 + seed % 6, 1 + seed / 6 % 6);
        let until_header_writes = |count| {
            let disk = &machine.disks[0];
            let end = disk.header_writes() + count;
            machine.world.run_until(|| disk.header_writes() >= end);
            machine.world.kill_all();
        };
        let drive = up(&machine, 1);
        put(&machine, &drive, 0, b"k", 1).expect("no faults");
        machine.world.spawn(async move { drop(drive.stores[0].checkpoint().await) });
        until_header_writes(kill_after);
        machine.disks.iter().for_each(SimDisk::process_kill);
        let opening = drive::open(machine.clone(), config(1));
        machine.world.spawn(async move { drop(opening.await) });
        until_header_writes(cut_after);
        cut(&machine);
        assert!(is_there(&up(&machine, 1), 0, b"k"), "seed {seed}");
    }
}

/// Regression: a run that replaced all others omitted the tombstone of a deleted key, while the log
/// of a shard that does not exist any more still had the row. After a power cut between the writes
/// of the two volumes' superblocks, the row came back.
#[test]
fn a_deleted_row_stays_deleted_while_a_log_of_another_shard_has_it() {
    let machine = machine(100);
    let drive = up(&machine, 3);
    put(&machine, &drive, 2, b"k", 1).expect("no faults");
    cut(&machine);
    let store = up(&machine, 1).stores[0].clone();
    let deleting = store.clone();
    run(&machine, async move {
        let delete = Change::Delete { key: (*b"k").into() };
        deleting.commit(PgId(2), vec![delete])?.wait().await?;
        deleting.checkpoint().await
    })
    .expect("no faults");
    store.set_drive_migration_phase(store.migration_phase());
    let other = &machine.disks[2];
    let end = other.header_writes() + 1;
    machine.world.spawn(async move { drop(store.checkpoint().await) });
    machine.world.run_until(|| other.header_writes() >= end);
    cut(&machine);
    assert!(!is_there(&up(&machine, 1), 2, b"k"));
}
