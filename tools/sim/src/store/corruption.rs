//! Corrupts the disks of a stopped drive and checks the next startup. Every acknowledged write must
//! be present or its PG marked as needing repair, and no wrong byte may be served.
//!
//! Each seed injects one fault, of a kind that the store guarantees to survive or report. Runs on
//! the simulator's thread.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use stria_base::{PgId, VolumeId};
use stria_store::{BodyRef, Extent, StoreError, SyncPolicy};

use crate::{
    drive::Drive,
    plan::SHARDS_MAX,
    store::Run,
    store::clients::Boot,
    store::model::{End, Key},
};

/// Offset of the first segment of a volume.
const HEADER_BYTES: u64 = 4 << 20;
/// Offset and length, in bytes, of what may be corrupt before the first segment: the four copies of
/// the superblock, and the two slots of the device map, which stand here twice so that they are
/// chosen as often.
pub(crate) const PAGES: [(u64, u64); 8] = [
    (0, 4096),
    (4096, 4096),
    (HEADER_BYTES - 8192, 4096),
    (HEADER_BYTES - 4096, 4096),
    (1 << 20, 80),
    (2 << 20, 80),
    (1 << 20, 80),
    (2 << 20, 80),
];

pub(crate) fn run(run: &mut Run, drive: Drive) {
    let only_log = !run.plan.checkpoints;
    let crash = run.plan.sync == SyncPolicy::Always && (only_log || run.world().rng(|rng| rng.chance(1, 2)));
    let boot = live(run, drive);
    let kind = run
        .world()
        .rng(|rng| if only_log && rng.chance(3, 4) { 0 } else { *rng.pick(&[0, 1, 2, 2, 3, 4, 5]) });
    let victim = victim(run, &boot, crash, kind == 1);
    if kind > 2 {
        checkpoint_all(run, &boot.drive);
    }
    let mut end = if !crash && run.shut_down(&boot.drive) {
        run.world().kill_all();
        End::CleanShutdown
    } else {
        run.crash()
    };
    let places: Vec<_> = boot.drive.stores.iter().map(|store| store.checkpoint_extents()).collect();
    drop(boot);
    let changes = run.plan.changes_shards && run.world().rng(|rng| rng.chance(1, 2));
    let shards = if changes {
        run.world().rng(|rng| rng.between(1, u64::from(SHARDS_MAX) + 1)) as u16
    } else {
        run.plan.shards
    };
    match (kind, victim) {
        (3 | 4, _) => runs(run, &places, shards, &mut end),
        (5, _) => manifests(run, &places, shards, &mut end),
        (2, _) | (_, None) => {
            page(run);
            let drive = run.bring_up(shards, &mut end);
            run.check_restart(&drive, end, &BTreeSet::new());
        }
        (1, Some(victim)) => {
            flip(run, victim.volume, victim.offset, victim.bytes);
            run.note("corruption in the body of key", u64::from(victim.key.1));
            let drive = run.bring_up(shards, &mut end);
            run.check_restart(&drive, end, &BTreeSet::from([victim.body]));
        }
        (_, Some(victim)) => {
            flip(run, victim.volume, victim.offset, victim.bytes);
            run.note("corruption in the log, key", u64::from(victim.key.1));
            // Corruption after the position, where replay begins, makes the PG need repair. Before
            // the position, the row is in a run as well, and only its body cannot be read.
            let drive = run.bring_up(shards, &mut end);
            let corrupted = BTreeSet::from([victim.body]);
            run.check_restart(&drive, end, &corrupted);
            stays(run, &drive, shards, &corrupted);
        }
    }
}

/// A number that no body has. `check_restart` gets it as the corrupt body when something else is
/// corrupt.
const NO_BODY: u64 = u64::MAX;

type Places = (Vec<Extent>, Vec<(PgId, Extent)>);

/// Corrupts a byte of a run: its rows must come from the log, or the PG must be known to need
/// repair.
fn runs(run: &mut Run, places: &[Places], shards: u16, end: &mut End) {
    let all: Vec<(PgId, Extent)> = places.iter().flat_map(|(_, runs)| runs.iter().copied()).collect();
    if all.is_empty() {
        return;
    }
    let (pg, extent) = run.world().rng(|rng| *rng.pick(&all));
    flip(run, extent.volume, extent.offset, extent.bytes);
    run.note("corruption in a run of PG", u64::from(pg.0));
    let drive = run.bring_up(shards, end);
    assert!(
        drive.report.corrupt_checkpoints > 0,
        "a run of PG {} is corrupt, but this was not reported",
        pg.0
    );
    for other in (0..run.plan.pg_count).map(PgId).filter(|other| *other != pg) {
        assert!(!drive.needs_repair(other), "PG {} fell with PG {}", other.0, pg.0);
    }
    let corrupted = BTreeSet::from([NO_BODY]);
    run.check_restart(&drive, *end, &corrupted);
    stays(run, &drive, shards, &corrupted);
}

/// Corrupts one copy of a manifest, which must do no harm, or both, after which every PG in it must
/// be known to need repair.
fn manifests(run: &mut Run, places: &[Places], shards: u16, end: &mut End) {
    let all: Vec<&Places> = places.iter().filter(|(copies, _)| copies.len() == 2).collect();
    if all.is_empty() {
        return;
    }
    let (copies, runs) = run.world().rng(|rng| *rng.pick(&all));
    let both = run.world().rng(|rng| rng.chance(1, 2));
    for copy in if both { &copies[..] } else { &copies[..1] } {
        flip(run, copy.volume, copy.offset, copy.bytes);
    }
    run.note("corruption in the manifest of volume", u64::from(copies[0].volume.0));
    let drive = run.bring_up(shards, end);
    assert_eq!(
        drive.report.corrupt_checkpoints,
        1 + u64::from(both),
        "copies of a manifest that do not verify"
    );
    for (pg, _) in runs {
        assert_eq!(drive.needs_repair(*pg), both, "PG {} of the lost manifest", pg.0);
    }
    let corrupted = BTreeSet::from([NO_BODY]);
    run.check_restart(&drive, *end, &corrupted);
    stays(run, &drive, shards, &corrupted);
}

/// Writes checkpoints on all shards until all rows have migrated.
pub(crate) fn checkpoint_all(run: &Run, drive: &Drive) {
    let drive = drive.clone();
    let written = async move {
        drive.run_maintenance().await?;
        for store in &drive.stores {
            store.checkpoint().await?;
        }
        Ok::<(), StoreError>(())
    };
    match run.world().run(written).expect("checkpoints end") {
        Ok(()) => {}
        // On a disk of five segments, half of the space may be runs, and there is no space to
        // write others beside them.
        Err(StoreError::Full { .. }) if run.plan.is_small => {}
        // Compaction stops at what was corrupt.
        Err(StoreError::Corrupt { .. }) => {}
        Err(error) => panic!("a checkpoint failed: {error}"),
    }
}

/// Compacts the oldest segments of every log, whether it is worth it or not.
fn compact_all(run: &Run, drive: &Drive) {
    const SEGMENTS_MAX: usize = 8;
    let drive = drive.clone();
    let compacting = async move {
        for shard in 0..drive.stores.len() {
            for pick in 0..SEGMENTS_MAX {
                // An error is no fault: a corrupt segment stays while a PG that needs repair may
                // lack rows of it.
                let _ = drive.compact_eagerly(shard, pick, None).await;
            }
        }
    };
    run.world().run(compacting).expect("cleaning ends");
}

/// Checks that PGs which need repair still do after compaction and another restart, with and
/// without a checkpoint before, and that no row changes. In the other PGs every body must be right,
/// except for `corrupted`.
fn stays(run: &mut Run, drive: &Drive, shards: u16, corrupted: &BTreeSet<u64>) {
    let pgs = || (0..).map(PgId);
    let state = |run: &Run, drive: &Drive| -> Vec<_> {
        pgs()
            .take(run.plan.pg_count.into())
            .map(|pg| (drive.needs_repair(pg), rows(run, drive, pg)))
            .collect()
    };
    let mut drive = drive.clone();
    for checkpoints in [false, true] {
        let before = state(run, &drive);
        if checkpoints {
            checkpoint_all(run, &drive);
        }
        compact_all(run, &drive);
        let mut end = run.crash();
        drive = run.bring_up(shards, &mut end);
        // Until there is a checkpoint, more PGs may need repair after the restart: what a corrupt
        // log has lost may also be rows of PGs that its shard owns only now.
        let spreads = !checkpoints && run.plan.changes_shards;
        for (pg, (before, after)) in pgs().zip(before.into_iter().zip(state(run, &drive))) {
            assert!(before.0 == after.0 || spreads && after.0, "PG {}: needed repair: {}", pg.0, before.0);
            assert_eq!(before.1, after.1, "rows of PG {}", pg.0);
        }
        run.check_restart(&drive, end, corrupted);
    }
}

fn rows(run: &Run, drive: &Drive, pg: PgId) -> Vec<(Box<[u8]>, u64)> {
    let store = drive.store_of(pg).clone();
    let found = run.world().run(async move {
        let mut found = Vec::new();
        let scan = store.scan_rows(pg, std::ops::Bound::Unbounded, |key, row| {
            found.push((key.into(), row.seq));
            std::ops::ControlFlow::Continue(())
        });
        scan.await?;
        Ok::<_, StoreError>(found)
    });
    found.expect("reading ends").unwrap_or_else(|error| panic!("rows of PG {}: {error}", pg.0))
}

/// Lets clients do some more operations, and waits until all have ended.
pub(crate) fn live(run: &mut Run, drive: Drive) -> Rc<Boot> {
    let mut boot = run.new_boot(drive, BTreeSet::new());
    boot.plan.compacts = false;
    let boot = Rc::new(boot);
    for shard in 0..boot.drive.shards() {
        run.world().spawn(boot.clone().client(shard));
    }
    let done = run.world().run_until(|| boot.ops_left.get() == 0 && boot.running.get() == 0);
    assert!(done, "deadlock: clients never finish");
    boot
}

pub(crate) struct Victim {
    key: Key,
    body: u64,
    pub(crate) volume: VolumeId,
    pub(crate) offset: u64,
    pub(crate) bytes: u32,
}

/// Chooses an acknowledged write to corrupt. After a crash, a later frame must prove that the write
/// was durable, or the corruption could be taken for a torn tail.
pub(crate) fn victim(run: &Run, boot: &Rc<Boot>, crash: bool, in_extents: bool) -> Option<Victim> {
    let mut found = Vec::new();
    for pg in (0..run.plan.pg_count).map(PgId) {
        for (key, value) in boot.rows_now(pg) {
            let place = if in_extents {
                match boot.row_now(key).map(|row| row.body) {
                    Some(BodyRef::Extents(body)) => body
                        .extents
                        .first()
                        .map(|extent| (extent.volume, extent.offset, (body.bytes as u32).min(extent.bytes))),
                    _ => None,
                }
            } else {
                boot.inline_place(key).filter(|_| !crash || is_proven(boot, key, value.id))
            };
            if let Some((volume, offset, bytes)) = place {
                found.push(Victim { key, body: value.body, volume, offset, bytes });
            }
        }
    }
    if run.world().rng(|rng| rng.chance(1, 2)) {
        keep_last_of_segments(&mut found, run.plan.segment_log2);
    }
    let pick = run.world().rng(|rng| rng.below(found.len().max(1) as u64)) as usize;
    (pick < found.len()).then(|| found.swap_remove(pick))
}

/// Keeps only the last write of each segment, which no later frame in that segment proves to be
/// durable.
fn keep_last_of_segments(found: &mut Vec<Victim>, segment_log2: u32) {
    let mut last: BTreeMap<(VolumeId, u64), u64> = BTreeMap::new();
    let segment = |victim: &Victim| (victim.volume, (victim.offset - HEADER_BYTES) >> segment_log2);
    for victim in &*found {
        let high = last.entry(segment(victim)).or_default();
        *high = victim.offset.max(*high);
    }
    found.retain(|victim| last[&segment(victim)] == victim.offset);
}

fn is_proven(boot: &Rc<Boot>, key: Key, id: u64) -> bool {
    let shard = key.0.owner(boot.drive.shards()).0;
    let high = boot.frame_high.borrow().get(&shard).copied().unwrap_or(0);
    match boot.frames.borrow().get(&key) {
        Some((last, frame)) => *last == id && *frame < high,
        // The write is from before the last start. It is proven to be durable if its log has been
        // written to since then.
        None => boot.inline_place(key).is_some_and(|(volume, _, _)| {
            boot.frame_high.borrow().contains_key(&volume.owner(boot.drive.shards()).0)
        }),
    }
}

pub(crate) fn flip(run: &Run, volume: VolumeId, offset: u64, bytes: u32) {
    let at = offset + run.world().rng(|rng| rng.below(u64::from(bytes.max(1))));
    let bit = run.world().rng(|rng| rng.below(8));
    let disk = &run.machine.disks[usize::from(volume.0)];
    let byte = disk.peek(at, 1)[0] ^ (1 << bit);
    disk.poke(at, &[byte]);
}

/// Corrupts a copy of the superblock or a slot of the device map. Other copies have the same
/// content, so this must do no harm.
fn page(run: &Run) {
    let volume = run.world().rng(|rng| rng.below(run.machine.formatted.get() as u64));
    let (offset, bytes) = run.world().rng(|rng| *rng.pick(&PAGES));
    run.note("corruption in the header of volume", volume);
    flip(run, VolumeId(volume as u16), offset, bytes as u32);
}
