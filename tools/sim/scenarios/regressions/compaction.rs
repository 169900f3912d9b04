//! Log compaction. A corrupt segment can be compacted without losing its valid rows or the record
//! of the corruption, and a full volume can always be emptied.

use bytes::Bytes;
use stria_base::{DataId, MIB, PgId, VolumeId};
use stria_env::{Disk, Env};
use stria_sim::{
    drive::{self, Drive, Machine},
    store::value::{fill_body, is_body},
    world::SimDisk,
};
use stria_store::{
    BodyRef, Change, CorruptionKind, InlineRef, NewBody, StoreConfig, StoreError, SyncPolicy, rebuild,
};

use crate::regressions::{checkpoint, config, cut, machine, put, run, stop, up};

const KEYS: [&[u8]; 4] = [b"a", b"b", b"c", b"meta"];
const PG: PgId = PgId(0);

/// Puts all keys in one record, and so into one frame.
fn put_together(machine: &Machine, drive: &Drive) {
    let put = |(number, key): (usize, &&[u8])| {
        let mut body = vec![0; 5_000];
        fill_body(number as u64, 0, &mut body);
        let body = match *key {
            b"meta" => NewBody::None,
            _ => NewBody::Inline { id: DataId(number as u128 + 1), bytes: Bytes::from(body) },
        };
        Change::Put { key: (*key).into(), meta: (*key).into(), body }
    };
    let (store, changes) = (drive.stores[0].clone(), KEYS.iter().enumerate().map(put).collect());
    run(machine, async move {
        let _held = store.resolve(PG, &KEYS).await?;
        store.commit(PG, changes)?.wait().await
    })
    .expect("no faults");
}

fn place_of(machine: &Machine, drive: &Drive, key: &[u8]) -> (BodyRef, u32) {
    let (store, key) = (drive.stores[0].clone(), Box::<[u8]>::from(key));
    run(machine, async move {
        let _held = store.resolve(PG, &[&key]).await?;
        store.row(PG, &key, |row| row.map(|row| (row.body(), row.location.segment))).ok_or(StoreError::Failed)
    })
    .expect("it is there")
}

/// Reads the bodies of all keys. Returns for each whether it can be read; the test fails if one has
/// wrong bytes.
fn bodies(machine: &Machine, drive: &Drive) -> Vec<bool> {
    let read = |(number, key): (usize, &&'static [u8])| {
        let BodyRef::Inline(inline) = place_of(machine, drive, key).0 else { return *key == b"meta" };
        let store = drive.stores[0].clone();
        match run(machine, async move { store.read_inline(&inline).await }) {
            Ok(bytes) => {
                assert!(is_body(number as u64, 0, &bytes), "{key:?} is served and wrong");
                true
            }
            Err(StoreError::Corrupt { .. }) => false,
            Err(error) => panic!("{error}"),
        }
    };
    KEYS.iter().enumerate().map(read).collect()
}

/// Regression: a log segment with a flipped bit was never freed, and nothing that the log wrote
/// after it either, so one bad byte filled up a server's disks.
#[test]
fn a_corrupt_segment_is_compacted_and_its_corruption_stays_known() {
    for index_bytes_max in [0, u64::MAX] {
        let (machine, config) = (machine(100), StoreConfig { index_bytes_max, ..config(1) });
        let up = || run(&machine, drive::open(machine.clone(), config)).expect("the drive starts");
        let drive = up();
        put_together(&machine, &drive);
        crash_behind_checkpoint(&machine, &drive);
        let drive = up();
        // The log continues in another segment, so the one in which it ended may be compacted now.
        put(&machine, &drive, 1, b"next", 9).expect("no faults");
        let (BodyRef::Inline(corrupted), segment) = place_of(&machine, &drive, b"b") else {
            panic!("it is inline")
        };
        let byte = machine.disks[0].peek(corrupted.offset + 7, 1)[0];
        machine.disks[0].poke(corrupted.offset + 7, &[byte ^ 1]);
        assert!(compact_oldest(&machine, &drive), "corruption must not prevent compaction");
        let damage: Vec<_> =
            drive.stores[0].corruptions().iter().map(|found| (found.kind, found.is_repaired)).collect();
        assert_eq!(damage, [(CorruptionKind::Body, false), (CorruptionKind::Log, true)]);
        assert_eq!(bodies(&machine, &drive), [true, false, true, true]);
        assert!(KEYS.iter().all(|key| place_of(&machine, &drive, key).1 != segment), "no row is left behind");
        // The same is found after a start that replays the log, and after one that reads runs.
        cut(&machine);
        let drive = up();
        assert_eq!(bodies(&machine, &drive), [true, false, true, true]);
        stop(&machine, &drive);
        let drive = up();
        assert!(!drive.needs_repair(PG));
        assert_eq!(bodies(&machine, &drive), [true, false, true, true]);
    }
}

/// A corrupt run held the deletion of a key, and an older run still has the row. Only the log hides
/// that row now, so compaction must keep the deletion. A log that reaches back to the first write
/// can replace the corrupt run, and is not compacted until a new run is written.
#[test]
fn a_deletion_missing_from_a_corrupt_run_survives_compaction() {
    const LEFT: [bool; 4] = [true, false, true, true];
    for is_log_whole in [true, false] {
        let machine = machine(100);
        let keys = |drive: &Drive| KEYS.map(|key| drive.stores[0].row(PG, key, |row| row.is_some()));
        let mut drive = up(&machine, 1);
        put_together(&machine, &drive);
        if !is_log_whole {
            drive = restart(&machine, &drive);
            assert!(compact_oldest(&machine, &drive));
        }
        checkpoint(&machine, &drive);
        let older = drive.stores[0].checkpoint_extents().1;
        commit(&machine, &drive, Change::Delete { key: (*b"b").into() }).expect("no faults");
        checkpoint(&machine, &drive);
        let mut runs = drive.stores[0].checkpoint_extents().1;
        runs.retain(|run| run.0 == PG && !older.contains(run));
        let [(_, corrupted)] = runs[..] else { panic!("the deletion is in a run of its own: {runs:?}") };
        machine.disks[0]
            .poke(corrupted.offset + 100, &[machine.disks[0].peek(corrupted.offset + 100, 1)[0] ^ 1]);
        drive = restart(&machine, &drive);
        for has_checkpoint in [false, true] {
            assert_eq!(compact_oldest(&machine, &drive), has_checkpoint || !is_log_whole);
            assert_eq!((keys(&drive), drive.needs_repair(PG)), (LEFT, !is_log_whole));
            cut(&machine);
            drive = up(&machine, 1);
            assert_eq!((keys(&drive), drive.needs_repair(PG)), (LEFT, !is_log_whole));
            put(&machine, &drive, 1, b"next", 9).expect("no faults");
            checkpoint(&machine, &drive);
        }
    }
}

/// Writes a checkpoint and cuts the power, so that the next startup has nothing to replay. After a
/// crash the log continues in another segment, after a clean stop in the one where it ended.
fn crash_behind_checkpoint(machine: &Machine, drive: &Drive) {
    checkpoint(machine, drive);
    cut(machine);
}

/// Crashes the drive and starts it again; its log continues in another segment.
fn restart(machine: &Machine, drive: &Drive) -> Drive {
    crash_behind_checkpoint(machine, drive);
    let drive = up(machine, 1);
    put(machine, &drive, 1, b"next", 9).expect("no faults");
    drive
}

/// Compacts the oldest segment of the log. Returns whether it was freed.
fn compact_oldest(machine: &Machine, drive: &Drive) -> bool {
    let compacting = drive.clone();
    run(machine, async move { compacting.compact_eagerly(0, 0, None).await }).expect("no faults")
}

/// Regression: compaction skipped a row that a pending change was about to replace. The change was
/// then rolled back, and the segment was freed although the row in it was current again.
#[test]
fn a_row_revived_by_a_rollback_is_rewritten() {
    let mut cleaned = 0;
    for delay_ns in (0..60).map(|nth| nth * 10_000) {
        let machine = machine(100);
        let drive = up(&machine, 1);
        put_together(&machine, &drive);
        // These rows keep compaction busy after it has passed the row under test.
        for number in 0..100_u8 {
            let body =
                NewBody::Inline { id: DataId(100 + u128::from(number)), bytes: Bytes::from(vec![7; 30_000]) };
            let put = Change::Put { key: [b'z', number].into(), meta: Box::default(), body };
            commit(&machine, &drive, put).expect("no faults");
        }
        let drive = restart(&machine, &drive);
        let (store, segment) = (drive.stores[0].clone(), place_of(&machine, &drive, b"b").1);
        let kept = store.defer_commits(PG);
        drop(store.commit(PG, vec![Change::Delete { key: (*b"b").into() }]).expect("no faults"));
        let env = drive.envs[0].clone();
        machine.world.spawn(async move {
            env.sleep(delay_ns).await;
            store.roll_back(PG, kept).await.expect("no faults");
            store.advance(PG, u64::MAX);
        });
        let compacting = drive.clone();
        // Compaction may fail when it meets a rollback, and is then retried.
        if matches!(run(&machine, async move { compacting.compact_eagerly(0, 0, None).await }), Ok(true)) {
            assert_ne!(place_of(&machine, &drive, b"b").1, segment, "rolled back after {delay_ns} ns");
            cleaned += 1;
        }
    }
    assert!(cleaned > 1, "the segment was freed {cleaned} times");
}

/// Regression: every restart used another log segment. On a full volume, a few restarts left nearly
/// empty segments and no space to compact them, so deletions were rejected forever.
#[test]
fn restarts_of_a_full_store_leave_space_for_deletions() {
    let machine = machine(7);
    let up = || run(&machine, drive::open(machine.clone(), config(1))).expect("the drive starts");
    let mut drive = up();
    let mut written: u16 = 0;
    while let Ok(()) = put_numbered(&machine, &drive, written) {
        written += 1;
    }
    for boot in 0..10 {
        // The drive runs too briefly for compaction or a checkpoint, and every boot adds something
        // to the log.
        commit(&machine, &drive, Change::Delete { key: u16::to_be_bytes(boot).into() })
            .unwrap_or_else(|error| panic!("life {boot}: {error}"));
        if boot % 2 == 0 {
            stop(&machine, &drive)
        } else {
            cut(&machine)
        }
        drive = up();
    }
    for number in 10..written {
        delete(&machine, &drive, number).unwrap_or_else(|error| panic!("{number} of {written}: {error}"));
    }
    assert_eq!(drive.stores[0].stats().rows, 0);
    assert!(put_numbered(&machine, &drive, 0).is_ok(), "space returns");
}

/// Runs compaction and checkpoints, then writes a row in a frame of its own.
fn put_numbered(machine: &Machine, drive: &Drive, number: u16) -> Result<(), StoreError> {
    change(machine, drive, numbered(number))
}

fn numbered(number: u16) -> Change {
    let body = NewBody::Inline { id: DataId(number.into()), bytes: Bytes::from(vec![7; 30_000]) };
    Change::Put { key: number.to_be_bytes().into(), meta: Box::default(), body }
}

fn delete(machine: &Machine, drive: &Drive, number: u16) -> Result<(), StoreError> {
    change(machine, drive, Change::Delete { key: number.to_be_bytes().into() })
}

/// Runs compaction and checkpoints, then commits a change.
pub(crate) fn change(machine: &Machine, drive: &Drive, change: Change) -> Result<(), StoreError> {
    let tidying = drive.clone();
    run(machine, async move { tidying.run_maintenance().await })?;
    commit(machine, drive, change)
}

fn commit(machine: &Machine, drive: &Drive, change: Change) -> Result<(), StoreError> {
    let store = drive.stores[0].clone();
    run(machine, async move { store.commit(PG, vec![change])?.wait().await.map(drop) })
}

/// Regression: a power cut left stale frames after the end of the log. They were replayed when the
/// log resumed there and one of its new frames was corrupt.
#[test]
fn frames_of_a_torn_tail_are_never_replayed() {
    const STALE: [&[u8]; 6] = [b"stale-0", b"stale-1", b"stale-2", b"stale-3", b"stale-4", b"stale-5"];
    let (large, config) = (machine(100), StoreConfig { sync: SyncPolicy::None, ..config(1) });
    let up =
        |machine: &Machine| run(machine, drive::open(machine.clone(), config)).expect("the drive starts");
    let flush = |machine: &Machine, drive: &Drive| {
        let store = drive.stores[0].clone();
        run(machine, async move { store.flush().await }).expect("no faults");
    };
    let drive = up(&large);
    put(&large, &drive, 0, b"kept", 1).expect("no faults");
    flush(&large, &drive);
    STALE.iter().for_each(|key| put(&large, &drive, 0, key, 2).expect("no faults"));
    // Only the first frame with a key in `STALE` is lost. The log ends there, so the later frames
    // are discarded too.
    let first = frame_of(&large, STALE[0]);
    flush_without_drive(&large);
    large.disks[0].poke(first, &[0; 4096]);
    // The disk has no space for another segment, so the log has to continue in the one where it
    // ended.
    let full = SimDisk::of_image(large.world.clone(), 0, large.disks[0].image(), (4 + 3 * 2) * MIB, None);
    let small = Machine { disks: vec![full], ..large };
    let drive = up(&small);
    let is_there = |drive: &Drive, key: &[u8]| drive.stores[0].row(PG, key, |row| row.is_some());
    assert!(is_there(&drive, b"kept") && !STALE.iter().any(|key| is_there(&drive, key)));
    for key in [b"next-0", b"next-1"] {
        commit(&small, &drive, Change::Delete { key: (*key).into() }).expect("no faults");
        flush(&small, &drive);
    }
    assert_eq!(frame_of(&small, b"next-0"), first, "the log resumes where it ended");
    cut(&small);
    small.disks[0].poke(first + 70, &[0xff; 8]);
    let drive = up(&small);
    assert!(drive.needs_repair(PG) && is_there(&drive, b"kept"));
    assert!(!STALE.iter().any(|key| is_there(&drive, key)), "what was lost came back");
}

/// Kills the process, and makes everything durable that it wrote.
fn flush_without_drive(machine: &Machine) {
    machine.world.kill_all();
    machine.disks[0].process_kill();
    let disk = machine.disks[0].reopened();
    run(machine, async move { disk.flush().await }).expect("no faults");
}

/// Offset of the frame that contains a key. The key must be in the first 4 KiB of the frame.
fn frame_of(machine: &Machine, key: &[u8]) -> u64 {
    let log = machine.disks[0].peek(4 * MIB, 2 << 20);
    let at = log.windows(key.len()).position(|bytes| bytes == key).expect("it was written");
    4 * MIB + at as u64 / 4096 * 4096
}

/// The last frame of a sealed segment is corrupt. No later frame in that segment proves that it was
/// durable, but the log continued in another segment, which proves it, too.
#[test]
fn corruption_at_the_end_of_a_sealed_segment_is_not_a_torn_write() {
    let machine = machine(100);
    let drive = up(&machine, 1);
    let place = |number: u16| place_of(&machine, &drive, &number.to_be_bytes());
    let mut last = 0;
    commit(&machine, &drive, numbered(0)).expect("no faults");
    while place(last).1 == place(0).1 {
        last += 1;
        commit(&machine, &drive, numbered(last)).expect("no faults");
    }
    let BodyRef::Inline(InlineRef { offset, .. }) = place(last - 1).0 else { panic!("it is inline") };
    machine.disks[0].poke(offset, &[machine.disks[0].peek(offset, 1)[0] ^ 1]);
    cut(&machine);
    assert!(up(&machine, 1).needs_repair(PG), "an acknowledged row was lost silently");
}

/// The log reuses a segment, and a power cut loses the first of its two new frames. A stale frame
/// from the earlier use remains at that offset. It must not be mistaken for the lost frame, or the
/// second frame would seem to prove that durable data is corrupt.
#[test]
fn frames_from_an_earlier_use_of_a_segment_are_ignored() {
    let (machine, config) = (machine(100), StoreConfig { sync: SyncPolicy::None, ..config(1) });
    let up = || run(&machine, drive::open(machine.clone(), config)).expect("the drive starts");
    let drive = up();
    put(&machine, &drive, 0, b"k", 1).expect("no faults");
    let segment = place_of(&machine, &drive, b"k").1;
    let start = 4 * MIB + u64::from(segment) * 2 * MIB;
    crash_behind_checkpoint(&machine, &drive);
    let before = machine.disks[0].peek(start, 4096);
    let drive = up();
    commit(&machine, &drive, numbered(0)).expect("no faults");
    assert!(compact_oldest(&machine, &drive));
    let mut last: u16 = 0;
    while place_of(&machine, &drive, &last.to_be_bytes()).1 != segment {
        last += 1;
        commit(&machine, &drive, numbered(last)).expect("no faults");
    }
    commit(&machine, &drive, numbered(last + 1)).expect("no faults");
    flush_without_drive(&machine);
    machine.disks[0].poke(start, &before);
    let drive = up();
    assert!(!drive.needs_repair(PG), "a torn write was reported as corruption");
    let is_there = |number: u16| drive.stores[0].row(PG, &number.to_be_bytes(), |row| row.is_some());
    assert_eq!([last - 1, last, last + 1].map(is_there), [true, false, false]);
}

/// Compaction and checkpoints pause to keep to their share of the time, but not while space is
/// short.
#[test]
fn maintenance_keeps_to_its_share() {
    for (segments, rests) in [(100, true), (7, false)] {
        let (machine, config) =
            (machine(segments), StoreConfig { maintenance_share_percent: 20, ..config(1) });
        let drive = run(&machine, drive::open(machine.clone(), config)).expect("the drive starts");
        for number in 0..600 {
            // The same twenty keys are overwritten again and again, so most of the log can be
            // compacted.
            if put_numbered(&machine, &drive, number % 20).is_err() {
                break;
            }
        }
        let stats = drive.stores[0].stats();
        assert!(stats.compacted_segments > 0 && stats.checkpoints.count > 0, "{stats:?}");
        let maintenance = stats.maintenance;
        assert_eq!(
            maintenance.throttled_ns >= 3 * maintenance.busy_ns,
            rests,
            "{segments} segments: {maintenance:?}"
        );
    }
}

/// Regression: small objects that are written one at a time are in frames of their own. Compaction
/// rewrote each into such a frame again, so it gained no space, the log still looked half empty,
/// and compaction never ended.
#[test]
fn compaction_of_small_rows_terminates() {
    let machine = machine(100);
    let drive = run(&machine, drive::open(machine.clone(), config(1))).expect("the drive starts");
    for number in 0..3_000u16 {
        let body = NewBody::Inline { id: DataId(number.into()), bytes: Bytes::from(vec![7; 50]) };
        let put = Change::Put { key: number.to_be_bytes().into(), meta: Box::default(), body };
        commit(&machine, &drive, put).expect("no faults");
    }
    run_maintenance(&machine, &drive);
    let stats = drive.stores[0].stats();
    assert!(stats.log_segments <= 5 && stats.relocated_bytes < 1 << 20, "{stats:?}");
    assert_eq!(stats.rows, 3_000);
}

/// On a volume full of small rows, with nothing in the log that compaction could drop, deletions
/// one at a time and in any order find space to the end.
#[test]
fn a_log_full_of_live_rows_can_be_emptied() {
    let machine = machine(7);
    let drive = run(&machine, drive::open(machine.clone(), config(1))).expect("the drive starts");
    let mut written: u16 = 0;
    let put = |number: u16| {
        let body = NewBody::Inline { id: DataId(number.into()), bytes: Bytes::from(vec![7; 3_000]) };
        Change::Put { key: number.to_be_bytes().into(), meta: Box::default(), body }
    };
    while let Ok(()) = change(&machine, &drive, put(written)) {
        written += 1;
    }
    let mut order: Vec<u16> = (0..written).collect();
    order.sort_by_key(|number| number.wrapping_mul(40_503));
    for (nth, number) in order.iter().enumerate() {
        delete(&machine, &drive, *number)
            .unwrap_or_else(|error| panic!("deletion {nth} of {written}: {error}"));
    }
    assert_eq!(drive.stores[0].stats().rows, 0);
}

/// Regression: compaction took the oldest segment first. On a large volume full of small rows that
/// gained nothing, while segments full of deletions had to wait. After two such segments no more
/// deletions were possible.
#[test]
fn a_large_log_of_live_rows_can_be_emptied_and_rebuilt_without_runs() {
    Rows { machine: &machine(70), meta_bytes: 0, body_bytes: 4_000, together: 1 }.fill_and_empty();
}

/// Regression: when rows have hardly any body, their runs take as much space as the log. All runs
/// with many outdated rows were merged at once, for which a full volume has no space, so none ever
/// was. The runs grew until no checkpoint could be written and no log segment freed.
#[test]
fn a_volume_of_bodiless_rows_can_be_emptied() {
    Rows { machine: &machine(30), meta_bytes: 300, body_bytes: 20, together: 5 }.fill_and_empty();
}

/// A test that fills a volume with rows, 100 in each record, and deletes them, `together` in each
/// record.
struct Rows<'m> {
    machine: &'m Machine,
    meta_bytes: usize,
    body_bytes: usize,
    together: u32,
}

impl Rows<'_> {
    const TOGETHER: u32 = 100;
    const PGS: u16 = 16;

    fn fill_and_empty(&self) {
        let config = StoreConfig { pg_count: Self::PGS, ..config(1) };
        let up = || run(self.machine, drive::open(self.machine.clone(), config)).expect("the drive starts");
        let drive = up();
        let written = self.fill(&drive);
        let half = written / self.together / 2 * self.together;
        self.delete(&drive, written, 0..half);
        cut(self.machine);
        // The index is rebuilt from the log alone, which must still have every deletion, whether
        // compaction has moved it or not.
        let (env, disks) = (drive.envs[0].clone(), vec![(VolumeId(0), self.machine.disks[0].reopened())]);
        let rebuilt = run(self.machine, async move { rebuild(&env, drive::STORE_UUID, disks, false).await });
        assert_eq!(rebuilt.expect("no faults").1.rows, u64::from(written - half));
        let drive = up();
        self.delete(&drive, written, half..written);
        let stats = drive.stores[0].stats();
        assert_eq!(stats.rows, 0);
        assert!(stats.relocated_bytes < stats.log_bytes_written / 4 * 3, "{stats:?}");
        let again = self.fill(&drive);
        assert!(again > written / 4 * 3, "{again} of {written}: {:?}", drive.stores[0].stats());
    }

    fn pg_of(number: u32) -> PgId {
        PgId((number / Self::TOGETHER % u32::from(Self::PGS)) as u16)
    }

    fn commit(&self, drive: &Drive, number: u32, changes: Vec<Change>) -> Result<(), StoreError> {
        let (store, pg) = (drive.stores[0].clone(), Self::pg_of(number));
        run(self.machine, async move { store.commit(pg, changes)?.wait().await.map(drop) })
    }

    /// Writes rows until the volume is full. Returns how many.
    fn fill(&self, drive: &Drive) -> u32 {
        let put = |number: u32| {
            let body =
                NewBody::Inline { id: DataId(number.into()), bytes: Bytes::from(vec![7; self.body_bytes]) };
            Change::Put { key: number.to_be_bytes().into(), meta: vec![7; self.meta_bytes].into(), body }
        };
        let mut written = 0;
        loop {
            match self.commit(drive, written, (written..written + Self::TOGETHER).map(put).collect()) {
                Ok(()) => written += Self::TOGETHER,
                Err(StoreError::Full { .. }) => return written,
                Err(error) => panic!("{error}"),
            }
            if written % (20 * Self::TOGETHER) == 0 {
                run_maintenance(self.machine, drive);
            }
        }
    }

    /// Deletes these rows in an order that has nothing to do with the order in which segments were
    /// filled.
    fn delete(&self, drive: &Drive, written: u32, which: std::ops::Range<u32>) {
        let groups = u64::from(written / self.together);
        for nth in which.step_by(self.together as usize) {
            // A prime stride that does not divide `groups` visits every group once.
            let first = (u64::from(nth / self.together) * 7_919 % groups) as u32 * self.together;
            if nth % (100 * self.together) == 0 {
                run_maintenance(self.machine, drive);
            }
            let delete = |number: u32| Change::Delete { key: number.to_be_bytes().into() };
            let deletes = (first..first + self.together).map(delete).collect();
            self.commit(drive, first, deletes).unwrap_or_else(|error| {
                panic!("deletion {nth} of {written}: {error} {:?}", drive.stores[0].stats())
            });
        }
    }
}

fn run_maintenance(machine: &Machine, drive: &Drive) {
    let tidying = drive.clone();
    run(machine, async move { tidying.run_maintenance().await }).expect("no faults");
}

/// Regression: a full volume with nothing to compact in its log was rewritten again and again for
/// as long as it was full.
#[test]
fn a_full_volume_of_live_rows_is_left_alone() {
    let machine = machine(7);
    let drive = run(&machine, drive::open(machine.clone(), config(1))).expect("the drive starts");
    let mut written = 0;
    while let Ok(()) = put_numbered(&machine, &drive, written) {
        written += 1;
    }
    let before = drive.stores[0].stats().compacted_segments;
    let maintenance = drive.clone();
    run(&machine, async move {
        for _ in 0..200 {
            maintenance.compact(0).await?;
            if maintenance.stores[0].checkpoint_due() {
                maintenance.stores[0].checkpoint().await?;
            }
            maintenance.envs[0].sleep(250_000_000).await;
        }
        Ok::<_, StoreError>(())
    })
    .expect("no faults");
    let cleaned = drive.stores[0].stats().compacted_segments - before;
    assert!(cleaned <= 4, "{cleaned} segments of an idle volume were compacted");
}

/// Regression: deletions that outran maintenance took the segment that the first checkpoint needed,
/// so that no segment could ever be compacted.
#[test]
fn deletions_leave_space_for_the_checkpoint_that_compaction_needs() {
    let machine = machine(8);
    let drive = up(&machine, 1);
    let put_empty = |number: u16| Change::Put {
        key: number.to_be_bytes().into(),
        meta: Box::default(),
        body: NewBody::None,
    };
    let inline = (0..).take_while(|number| commit(&machine, &drive, numbered(*number)).is_ok()).count();
    let end = (inline as u16..).find(|number| commit(&machine, &drive, put_empty(*number)).is_err());
    let mut refusals = 0;
    // Deletions of absent keys take log space too.
    for number in (0..end.expect("the volume fills up") + 2_000).rev() {
        let deletion = || Change::Delete { key: number.to_be_bytes().into() };
        if commit(&machine, &drive, deletion()).is_err() {
            refusals += 1;
            change(&machine, &drive, deletion()).expect("maintenance makes space");
        }
    }
    assert!(refusals > 0, "the deletions never outran maintenance");
    put_numbered(&machine, &drive, 0).expect("the volume is empty");
}

/// Regression: the inline bodies that packing had replaced kept their space until the log had grown
/// enough to trigger a checkpoint.
#[test]
fn a_short_log_of_dead_rows_is_compacted_once_it_is_quiet() {
    let (machine, config) = (machine(100), StoreConfig { checkpoint_log_bytes: 100 * MIB, ..config(1) });
    let drive = run(&machine, drive::open(machine.clone(), config)).expect("the drive starts");
    (0..200).for_each(|number| put_numbered(&machine, &drive, number).expect("there is space"));
    (0..200).for_each(|number| delete(&machine, &drive, number).expect("there is space"));
    assert_eq!(drive.stores[0].stats().log_segments, 4);
    for _ in 0..3 {
        let env = drive.envs[0].clone();
        run(&machine, async move { env.sleep(31_000_000_000).await });
        run_maintenance(&machine, &drive);
    }
    assert!(drive.stores[0].stats().log_segments <= 2, "{:?}", drive.stores[0].stats());
}
