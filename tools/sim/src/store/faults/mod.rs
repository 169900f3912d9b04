//! The fault matrix: injects each kind of fault into each on-disk structure, one at a time. The
//! store must tolerate the fault, report it, or refuse to start.
//!
//! Invariant: no fault makes the store serve wrong bytes, resurrect overwritten data, or silently
//! lose an acknowledged write. A violation panics. Runs on the simulator's thread.

mod history;
mod structures;

use std::{cell::RefCell, collections::BTreeSet, fmt::Write, ops::ControlFlow, rc::Rc};

use stria_base::PgId;
use stria_store::{BodyRef, FlushMethod, StoreConfig, StoreError, SyncPolicy, read_extents};

use self::{
    history::{Expected, History},
    structures::Structure,
};
use crate::{
    drive::{self, Drive, Machine},
    oplog,
    store::crash::machine,
    store::model::Key,
    store::value::{Value, is_body},
    world::{DiskImage, Injected, PAGE_BYTES, Rng, SimDisk, World},
};

/// Kinds of faults, in the order of the table's columns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Flip,
    Zeros,
    Garbage,
    Stale,
    Misdirected,
    Operation(Injected),
}

const KINDS: [(Kind, &str); 9] = [
    (Kind::Flip, "bit flip"),
    (Kind::Zeros, "zeros"),
    (Kind::Garbage, "garbage"),
    (Kind::Stale, "stale"),
    (Kind::Misdirected, "misdirected"),
    (Kind::Operation(Injected::LoseWrite), "lost write"),
    (Kind::Operation(Injected::HalveWrite), "half a write"),
    (Kind::Operation(Injected::FailRead), "read error"),
    (Kind::Operation(Injected::FailWrite), "write error"),
];

/// How many bits of each structure are flipped, one at a time.
const FLIPS: u64 = 24;
/// The maximum number of writes to one structure that get a fault, one at a time.
const WRITES_MAX: u64 = 8;

/// The effect of a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    Tolerated,
    ReadError,
    NeedsRepair,
    WriteError,
    Refused,
}

impl Outcome {
    fn letter(self) -> char {
        match self {
            Self::Tolerated => 'C',
            Self::ReadError => 'E',
            Self::NeedsRepair => 'R',
            Self::WriteError => 'W',
            Self::Refused => 'S',
        }
    }
}

fn config() -> StoreConfig {
    StoreConfig {
        shards: 1,
        pg_count: 2,
        sync: SyncPolicy::Always,
        flush_method: FlushMethod::Flush,
        checkpoint_log_bytes: 1 << 40,
        index_bytes_max: u64::MAX,
        maintenance_share_percent: 100,
    }
}

/// The fault-free result of the history, and an older image of the disk.
struct Baseline {
    places: Vec<Structure>,
    image: DiskImage,
    older: DiskImage,
    promised: Expected,
}

/// The whole table, as text for docs/internals/testing.md.
///
/// # Panics
/// At a fault that is neither made up for nor reported.
#[must_use]
pub fn table() -> String {
    let baseline = baseline();
    let mut text = String::from("| structure |");
    for (_, name) in KINDS {
        let _ = write!(text, " {name} |");
    }
    text.push_str("\n|---|");
    text.push_str(&"---|".repeat(KINDS.len()));
    for nth in 0..baseline.places.len() {
        let _ = write!(text, "\n| {} |", baseline.places[nth].name);
        for (kind, _) in KINDS {
            let letters: Vec<String> =
                cell(&baseline, nth, kind).into_iter().map(|outcome| outcome.letter().to_string()).collect();
            let _ = write!(text, " {} |", letters.join(" "));
        }
    }
    text.push('\n');
    text
}

fn open(machine: &Machine) -> Result<Drive, StoreError> {
    machine.world.run(drive::open(machine.clone(), config())).expect("opening ends")
}

/// A machine whose store is at the point where faults of writes begin.
fn begun() -> (Machine, History, DiskImage) {
    let world = World::new(11);
    let machine = machine(&world, vec![DiskImage::default()], None);
    let drive = open(&machine).expect("there are no faults");
    let history = History { drive, promised: Rc::default() };
    let running = history.clone();
    world.run(running.begin()).expect("the history ends");
    let older = machine.disks[0].image();
    (machine, history, older)
}

fn continue_writing(machine: &Machine, history: &History) {
    let running = history.clone();
    machine.world.run(running.continue_writing()).expect("the history ends");
}

fn baseline() -> Baseline {
    let (machine, history, older) = begun();
    continue_writing(&machine, &history);
    let places = structures::all(&history.drive, &machine.disks[0]);
    let promised = history.promised.take();
    assert_eq!(promised.failed, 0, "nothing fails without a fault");
    drop(history);
    let image = end(&machine);
    Baseline { places, image, older, promised }
}

/// Kills the process, and returns what the disk holds when everything that it wrote is durable.
fn end(machine: &Machine) -> DiskImage {
    machine.world.kill_all();
    machine.disks[0].process_kill();
    let flushing = machine.disks[0].reopened();
    machine
        .world
        .run(async move { stria_env::Disk::flush(&flushing).await })
        .expect("it ends")
        .expect("no faults");
    machine.disks[0].image()
}

/// Everything that one kind of fault in one structure leads to.
fn cell(baseline: &Baseline, nth: usize, kind: Kind) -> BTreeSet<Outcome> {
    let place = &baseline.places[nth];
    oplog::begin(format!("stria-sim --faults: {kind:?} in {}", place.name));
    let mut outcomes = BTreeSet::new();
    match kind {
        Kind::Flip => {
            let bytes = place.bytes.end - place.bytes.start;
            let mut rng = Rng::new(nth as u64);
            for flip in 0..FLIPS {
                // The flipped bits are spread over the structure, with one in its first and one in
                // its last byte.
                let at = place.bytes.start + flip * (bytes - 1) / (FLIPS - 1);
                let bit = 1 << rng.below(8);
                outcomes.insert(at_rest(baseline, |disk| disk.poke(at, &[disk.peek(at, 1)[0] ^ bit])));
            }
        }
        Kind::Zeros => {
            outcomes.insert(at_rest(baseline, |disk| replace(disk, place, |byte, _| *byte = 0)));
        }
        Kind::Garbage => {
            let mut rng = Rng::new(nth as u64);
            outcomes
                .insert(at_rest(baseline, |disk| replace(disk, place, |byte, _| *byte = rng.bits() as u8)));
        }
        Kind::Stale => {
            let older = machine(&World::new(1), vec![baseline.older.clone()], None).disks[0].clone();
            outcomes.insert(at_rest(baseline, |disk| {
                replace(disk, place, |byte, at| *byte = older.peek(at, 1)[0]);
            }));
        }
        Kind::Misdirected => {
            let is_elsewhere = |other: &&Structure| other.pages().start != place.pages().start;
            for other in baseline.places.iter().filter(is_elsewhere) {
                outcomes.insert(at_rest(baseline, |disk| {
                    let from = other.bytes.start / PAGE_BYTES as u64 * PAGE_BYTES as u64;
                    let page = disk.peek(from, PAGE_BYTES);
                    disk.poke((place.pages().start * PAGE_BYTES) as u64, &page);
                }));
            }
        }
        Kind::Operation(Injected::FailRead) => {
            outcomes.insert(at_rest(baseline, |disk| disk.inject(Injected::FailRead, place.pages(), 0)));
        }
        Kind::Operation(fault) => {
            for passes in 0..WRITES_MAX {
                let Some(outcome) = with_write_fault(place, fault, passes) else { break };
                outcomes.insert(outcome);
            }
        }
    }
    assert!(!outcomes.is_empty(), "{kind:?} has no effect on {}", place.name);
    outcomes
}

fn replace(disk: &SimDisk, place: &Structure, mut with: impl FnMut(&mut u8, u64)) {
    let mut bytes = disk.peek(place.bytes.start, (place.bytes.end - place.bytes.start) as usize);
    for (byte, at) in bytes.iter_mut().zip(place.bytes.start..) {
        with(byte, at);
    }
    disk.poke(place.bytes.start, &bytes);
}

/// Applies `corrupt` to the disk of a stopped drive, starts the drive, and returns the effect.
fn at_rest(baseline: &Baseline, corrupt: impl FnOnce(&SimDisk)) -> Outcome {
    let machine = machine(&World::new(3), vec![baseline.image.clone()], None);
    corrupt(&machine.disks[0]);
    check(&machine, &baseline.promised)
}

/// Injects a fault into a write to `place`, after `passes` successful writes there. Returns the
/// effect, or `None` if there is no such write.
fn with_write_fault(place: &Structure, fault: Injected, passes: u64) -> Option<Outcome> {
    let (machine, history, _) = begun();
    machine.disks[0].inject(fault, place.pages(), passes);
    continue_writing(&machine, &history);
    if machine.disks[0].is_armed() {
        return None;
    }
    let History { drive, promised } = history;
    drop(drive);
    let image = end(&machine);
    let promised: Rc<RefCell<Expected>> = promised;
    let machine = self::machine(&World::new(3), vec![image], None);
    let outcome = check(&machine, &promised.borrow());
    let failed = promised.borrow().failed > 0;
    Some(if failed { outcome.max(Outcome::WriteError) } else { outcome })
}

/// Starts a drive, reads everything, and returns the effect of the fault.
fn check(machine: &Machine, promised: &Expected) -> Outcome {
    let drive = match open(machine) {
        Ok(drive) => drive,
        // The start is refused, with a message about the volume and what to do.
        Err(error) => {
            assert!(!error.to_string().is_empty());
            return Outcome::Refused;
        }
    };
    let found = {
        let drive = drive.clone();
        machine.world.run(async move { read_all(&drive).await }).expect("reading ends")
    };
    let mut outcome = found.iter().map(|(_, _, read)| *read).max().unwrap_or(Outcome::Tolerated);
    for pg in (0..config().pg_count).map(PgId) {
        if drive.needs_repair(pg) {
            outcome = outcome.max(Outcome::NeedsRepair);
        }
    }
    for (key, value, _) in &found {
        assert_eq!(promised.ever.get(&value.id), Some(&(*key, *value)), "a row that was never written");
    }
    for (key, allowed) in promised.now.iter().filter(|(key, _)| !drive.needs_repair(key.0)) {
        let there = found.iter().find(|(of, _, _)| of == key).map(|(_, value, _)| value.id);
        assert!(
            allowed.contains(&there),
            "{key:?} is {there:?}, promised {allowed:?}, and no loss is reported"
        );
    }
    outcome
}

/// Every row and how its body reads.
///
/// # Panics
/// At a wrong byte.
async fn read_all(drive: &Drive) -> Vec<(Key, Value, Outcome)> {
    let (store, mut rows) = (&drive.stores[0], Vec::new());
    for pg in store.pgs() {
        store.scan(pg, std::ops::Bound::Unbounded, |key, row| {
            let key = u16::from_be_bytes(key.try_into().expect("our keys have two bytes"));
            let value = Value::decode(row.meta).unwrap_or_else(|| panic!("metadata of {key} is not ours"));
            rows.push(((pg, key), value, row.body()));
            ControlFlow::Continue(())
        });
    }
    let mut found = Vec::new();
    for (key, value, body) in rows {
        let bytes = match &body {
            BodyRef::None | BodyRef::Coded(_) => panic!("{key:?} has lost its body"),
            BodyRef::Inline(inline) => store.read_inline(inline).await.map(|bytes| bytes.to_vec()),
            BodyRef::Extents(body) => {
                read_extents(&drive.volumes[0], body, 0, body.bytes).await.map(|bytes| bytes.to_vec())
            }
        };
        let outcome = match bytes {
            Ok(bytes) => {
                let right = bytes.len() == value.bytes as usize && is_body(value.body, 0, &bytes);
                assert!(right, "wrong bytes served of {key:?}");
                Outcome::Tolerated
            }
            Err(StoreError::Corrupt { .. } | StoreError::Io { .. }) => Outcome::ReadError,
            Err(error) => panic!("reading {key:?}: {error}"),
        };
        found.push((key, value, outcome));
    }
    found
}
