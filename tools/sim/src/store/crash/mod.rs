//! Exhaustive crash testing. For every short sequence of operations, this cuts the power at every
//! relevant moment, with every combination of surviving writes, and starts a drive on the result.
//!
//! The power is cut only during the last operation, because earlier cuts belong to a shorter
//! sequence. Identical states are checked once. The threads share only the set of states already
//! seen.

mod check;
mod ops;
mod states;

pub(crate) use self::{check::machine, ops::inline};

use std::{
    cell::RefCell,
    collections::HashSet,
    rc::Rc,
    sync::{
        Mutex,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
};

use stria_store::{FlushMethod, StoreConfig, SyncPolicy};

use self::{
    ops::{Driver, Expectations, Op},
    states::Hasher,
};
use crate::{
    oplog,
    world::{DiskImage, Recorder, SimDisk, Snapshot, World},
};

/// The bounds of the search.
#[derive(Clone, Copy, Debug)]
pub struct SearchBounds {
    /// Number of operations in the longest sequences.
    pub length_max: u32,
    /// How often each unflushed write is torn at random, so that some of its sectors are there and
    /// some not.
    pub tears: u64,
    /// Only one in this many of the longest sequences is tried.
    pub every: usize,
    /// Which part of the sequences is tried: the number of the part, from 1, and the number of
    /// parts. All parts together have every sequence.
    pub part: (usize, usize),
    /// Number of threads.
    pub jobs: usize,
}

/// Statistics of the search.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tally {
    /// Number of sequences of operations that were run.
    pub sequences: u64,
    /// Number of states that power cuts can leave; equal states count each time.
    pub reached: u64,
    /// Number of distinct states; a drive was started on each, and what it served was checked.
    pub checked: u64,
    /// How often a drive was started on a state that a power cut can leave.
    pub recoveries: u64,
}

impl Tally {
    fn add(&mut self, other: Self) {
        self.sequences += other.sequences;
        self.reached += other.reached;
        self.checked += other.checked;
        self.recoveries += other.recoveries;
    }
}

/// The configurations that are tried: number of shards, and how a frame becomes durable.
const SETUPS: [(u16, FlushMethod); 3] =
    [(1, FlushMethod::Flush), (1, FlushMethod::Durable), (2, FlushMethod::Flush)];
/// Progress is printed each time this many states were checked.
const STATES_PER_LINE: u64 = 1_000_000;
/// Number of sets into which the hashes of the seen states are divided, so that threads seldom wait
/// for each other.
const SHARDS: usize = 64;

fn config(shards: u16, flush_method: FlushMethod) -> StoreConfig {
    StoreConfig {
        shards,
        pg_count: 4,
        sync: SyncPolicy::Always,
        flush_method,
        checkpoint_log_bytes: 1 << 40,
        index_bytes_max: u64::MAX,
        maintenance_share_percent: 100,
    }
}

/// The state shared by all threads.
struct Shared {
    next: AtomicUsize,
    checked: AtomicU64,
    seen: Vec<Mutex<HashSet<u64>>>,
}

/// Tries power cuts in all sequences of up to `bounds.length_max` operations.
///
/// # Panics
/// At the first invariant violation.
#[must_use]
pub fn run(bounds: SearchBounds) -> Tally {
    let work: Vec<(usize, Vec<Op>)> = work(bounds);
    let shared = Shared {
        next: AtomicUsize::new(0),
        checked: AtomicU64::new(0),
        seen: (0..SHARDS).map(|_| Mutex::default()).collect(),
    };
    let one = || {
        let mut tally = Tally::default();
        let bases: Vec<_> =
            SETUPS.iter().map(|(shards, method)| Base::new(config(*shards, *method))).collect();
        while let Some((setup, sequence)) = work.get(shared.next.fetch_add(1, Ordering::Relaxed)) {
            tally.add(bases[*setup].check_sequence(sequence, bounds.tears, &shared));
        }
        tally
    };
    let mut sum = Tally::default();
    std::thread::scope(|scope| {
        let others: Vec<_> = (1..bounds.jobs).map(|_| scope.spawn(one)).collect();
        sum.add(one());
        for other in others {
            sum.add(other.join().expect("a violation aborts the process"));
        }
    });
    sum
}

/// Every sequence with every setup, the short ones first.
fn work(bounds: SearchBounds) -> Vec<(usize, Vec<Op>)> {
    let mut all = Vec::new();
    let mut longest = vec![Vec::new()];
    for length in 1..=bounds.length_max {
        let longer = longest.iter().flat_map(|sequence: &Vec<Op>| {
            Op::ALL.iter().map(move |op| [sequence.as_slice(), &[*op]].concat())
        });
        longest = longer.collect();
        let every = if length == bounds.length_max { bounds.every } else { 1 };
        // The choice is shifted by one for each beginning of a sequence, so that every operation
        // comes last somewhere.
        let chosen = |nth: usize| (nth + nth / Op::ALL.len()).is_multiple_of(every);
        for (_, sequence) in longest.iter().enumerate().filter(|(nth, _)| chosen(*nth)) {
            all.extend((0..SETUPS.len()).map(|setup| (setup, sequence.clone())));
        }
    }
    let (part, parts) = bounds.part;
    let from = all.len() * (part - 1) / parts;
    all.truncate(all.len() * part / parts);
    all.split_off(from)
}

/// A machine with some rows, from which every sequence begins.
struct Base {
    config: StoreConfig,
    disks: Vec<DiskImage>,
    expectations: Expectations,
    /// The simulated machine that runs the sequences. The resulting states are checked on a second
    /// one, `checking`.
    world: Rc<World>,
    checking: Rc<World>,
}

impl Base {
    fn new(config: StoreConfig) -> Self {
        let (world, checking) = (World::new(1), World::new(2));
        let recorder = Recorder::new();
        let empty = vec![DiskImage::default(); usize::from(config.shards)];
        let machine = check::machine(&world, empty, Some(&recorder));
        let drive = check::up(&machine, config);
        let expectations: Rc<RefCell<Expectations>> = Rc::default();
        let driver = Driver { drive, expectations: expectations.clone(), recorder };
        world.run(driver.prepare()).expect("preparing ends");
        world.kill_all();
        let disks = machine.disks.iter().map(SimDisk::image).collect();
        let expectations = expectations.take();
        Self { config, disks, expectations, world, checking }
    }

    /// Runs a sequence, and checks all states that a power cut during its last operation can leave.
    fn check_sequence(&self, sequence: &[Op], tears: u64, shared: &Shared) -> Tally {
        let name = format!("{} shards, {:?}, {sequence:?}", self.config.shards, self.config.flush_method);
        oplog::begin(format!("stria-sim --crash-states: {name}"));
        self.world.restart(7, 0);
        let recorder = Recorder::new();
        let machine = check::machine(&self.world, self.disks.clone(), Some(&recorder));
        let start = self.expectations.clone();
        let mut driver = Driver {
            drive: check::up(&machine, self.config),
            expectations: Rc::new(RefCell::new(start)),
            recorder: recorder.clone(),
        };
        driver.mark();
        for (nth, op) in sequence.iter().enumerate() {
            recorder.switch(nth + 1 == sequence.len());
            recorder.snap();
            driver = step(driver, &machine, self.config, *op);
        }
        recorder.snap();
        let snapshots = recorder.take();
        let expectations = driver.expectations.clone();
        drop(driver);
        self.world.kill_all();
        let mut tally = Tally { sequences: 1, ..Tally::default() };
        for (nth, snapshot) in snapshots.iter().enumerate() {
            tally.add(self.check_snapshot(snapshot, &expectations.borrow(), tears, shared, (&name, nth)));
        }
        tally
    }

    /// Checks every state that a power cut at one moment can leave.
    fn check_snapshot(
        &self,
        snapshot: &Snapshot,
        expectations: &Expectations,
        tears: u64,
        shared: &Shared,
        (name, nth): (&str, usize),
    ) -> Tally {
        let mut tally = Tally::default();
        let (acked, issued) = snapshot.mark;
        let allowed = &expectations.states[acked..=issued];
        let hasher = Hasher::new(snapshot);
        states::each_outcome(&snapshot.loose, tears, nth as u64, |outcomes| {
            tally.reached += 1;
            let disks = states::left(snapshot, outcomes);
            // Identical disk contents are a different state if different rows are expected.
            let promised = (acked as u64) << 32 | issued as u64;
            let hash = hasher.hash(snapshot, outcomes, &disks) ^ promised.wrapping_mul(0x9e37_79b9_7f4a_7c15);
            let mut seen = shared.seen[hash as usize % SHARDS].lock().expect("no one panics holding it");
            if !seen.insert(hash) {
                return;
            }
            drop(seen);
            let number = shared.checked.fetch_add(1, Ordering::Relaxed);
            if number > 0 && number.is_multiple_of(STATES_PER_LINE) {
                eprintln!("{number} different states, at {name}");
            }
            oplog::begin(format!("state {number}: {name}, cut {nth}, {outcomes:?}"));
            tally.checked += 1;
            tally.recoveries += check::check(&self.checking, self.config, disks, allowed, hash);
        });
        tally
    }
}

/// Does one operation, which may be a restart.
fn step(driver: Driver, machine: &crate::drive::Machine, config: StoreConfig, op: Op) -> Driver {
    let world = &machine.world;
    match op {
        Op::Restart => {
            let stores = driver.drive.stores.clone();
            let stopping = async move {
                for store in stores {
                    store.shutdown().await.expect("there are no faults");
                }
            };
            world.run(stopping).expect("stopping ends");
        }
        Op::Kill => {}
        _ => {
            let running = driver.clone();
            world.run(async move { running.run(op).await }).expect("an operation ends");
            return driver;
        }
    }
    world.kill_all();
    machine.disks.iter().for_each(SimDisk::process_kill);
    Driver { drive: check::up(machine, config), ..driver }
}
