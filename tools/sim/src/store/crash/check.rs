//! Checks one disk state that a power cut can leave. Recovery must find all acknowledged writes,
//! even if the power is cut again during recovery, and a later write must be durable.
//!
//! The drive is started only by the product's own code, and any violation panics. Runs on the
//! thread of the simulated machine.

use std::{collections::BTreeMap, ops::ControlFlow, rc::Rc};

use stria_base::{Hlc, PgId};
use stria_store::{BodyRef, Change, Store, StoreConfig, read_extents};

use super::{
    ops::{Rows, inline},
    states::{each_outcome, left},
};
use crate::{
    drive::{self, Drive, Machine, Starts},
    store::clients::row_key,
    store::model::Key,
    store::value::{Value, is_body},
    world::{DiskImage, Recorder, Rng, SimDisk, SimEnv, Snapshot, World},
};

/// Size each disk can grow to, in bytes.
const DISK_BYTES: u64 = (4 << 20) + (64 << SEGMENT_LOG2);
/// The base-2 logarithm of the size of a segment in bytes: the smallest that is allowed.
const SEGMENT_LOG2: u32 = 17;
/// The key that is written after a recovery.
const PROBE: Key = (PgId(0), 8);
/// For one in this many states, a write is tried after the recovery, too.
const PROBE_ONE_IN: u64 = 4;

/// A simulated machine whose disks have this content; `recorder`, if given, takes snapshots of
/// them.
#[must_use]
pub fn machine(world: &Rc<World>, disks: Vec<DiskImage>, recorder: Option<&Rc<Recorder>>) -> Machine {
    let formatted = disks.iter().filter(|disk| disk.len_bytes > 0).count();
    let disks = disks
        .into_iter()
        .zip(0..)
        .map(|(image, id)| SimDisk::of_image(world.clone(), id, image, DISK_BYTES, recorder.cloned()));
    Machine {
        host: 0,
        joining: None,
        world: world.clone(),
        disks: disks.collect(),
        formatted: Rc::new(formatted.into()),
        segment_log2: SEGMENT_LOG2,
        starts: Starts::default(),
        traffic: Rc::default(),
    }
}

/// Starts a drive.
///
/// # Panics
/// When it does not start, or finds corruption.
#[must_use]
pub fn up(machine: &Machine, config: StoreConfig) -> Drive {
    let opened = machine.world.run(drive::open(machine.clone(), config)).expect("opening ends");
    let drive = opened.unwrap_or_else(|error| panic!("the drive failed to start: {error}"));
    let (rot, damaged) = (drive.report.corrupt_logs, drive.report.corrupt_checkpoints);
    assert!(
        rot == 0 && damaged == 0,
        "{rot} corrupt logs and {damaged} corrupt checkpoint parts without an injected fault"
    );
    drive
}

/// The rows of a drive. Every byte of their bodies is checked.
///
/// # Panics
/// When a body is not what its row says.
pub async fn rows(drive: &Drive) -> Rows {
    let (mut found, mut bodies) = (Rows::new(), Vec::new());
    for store in &drive.stores {
        for pg in store.pgs() {
            assert!(!drive.needs_repair(pg), "PG {} became corrupt without an injected fault", pg.0);
            store.scan(pg, std::ops::Bound::Unbounded, |key, row| {
                let key = u16::from_be_bytes(key.try_into().expect("our keys have two bytes"));
                let value =
                    Value::decode(row.meta).unwrap_or_else(|| panic!("metadata of {key} is not ours"));
                found.insert((pg, key), value);
                bodies.push((pg, value, row.body()));
                ControlFlow::Continue(())
            });
        }
    }
    for (pg, value, body) in bodies {
        let shard = usize::from(pg.owner(drive.shards()).0);
        let bytes = match &body {
            BodyRef::Coded(_) => panic!("a standalone server has no coded bodies"),
            BodyRef::None => Ok(Default::default()),
            BodyRef::Inline(inline) => {
                drive.stores[shard].read_inline(inline).await.map(|bytes| bytes.to_vec())
            }
            BodyRef::Extents(body) => {
                read_extents(&drive.volumes[shard], body, 0, body.bytes).await.map(|bytes| bytes.to_vec())
            }
        };
        let bytes = bytes.unwrap_or_else(|error| panic!("reading {value:?}: {error}"));
        assert!(bytes.len() == value.bytes as usize && is_body(value.body, 0, &bytes), "body of {value:?}");
    }
    found
}

/// The highest timestamp of a shard's visible rows.
fn stamp_high(store: &Store<SimEnv>) -> Hlc {
    let mut high = Hlc(0);
    for pg in store.pgs() {
        store.scan(pg, std::ops::Bound::Unbounded, |_, row| {
            high = high.max(row.hlc);
            ControlFlow::Continue(())
        });
    }
    high
}

fn rows_of(world: &Rc<World>, drive: &Drive) -> Rows {
    let drive = drive.clone();
    world.run(async move { rows(&drive).await }).expect("reading ends")
}

/// Checks the disks left by a power cut: the recovered rows must equal one of `states`. Returns
/// the number of startups performed.
///
/// # Panics
/// If a durability guarantee is violated.
pub fn check(
    world: &Rc<World>,
    config: StoreConfig,
    disks: Vec<DiskImage>,
    states: &[Rc<Rows>],
    hash: u64,
) -> u64 {
    let mut rng = Rng::new(hash);
    // The wall clock of the machine went back ten seconds.
    world.restart(hash, -10_000);
    let recorder = Recorder::new();
    let machine = machine_for(world, disks, &recorder);
    recorder.switch(true);
    let drive = up(&machine, config);
    recorder.switch(false);
    let found = rows_of(world, &drive);
    assert!(
        states.iter().any(|state| **state == found),
        "found {found:?}, acknowledged {:?}, perhaps {:?}",
        states.first(),
        &states[1..]
    );
    for store in &drive.stores {
        let (stamp, high) = (store.next_hlc(), stamp_high(store));
        assert!(stamp > high, "the clock went back: a row has {high:?}, now {stamp:?}");
    }
    // The next power cut comes in the middle of this start or just after it.
    let mut cuts = recorder.take();
    recorder.switch(true);
    recorder.snap();
    cuts.extend(recorder.take());
    drop(drive);
    let cut = &cuts[rng.below(cuts.len() as u64) as usize];
    let disks = one_of(cut, &mut rng);
    world.restart(hash ^ 1, -20_000);
    let machine = self::machine(world, disks, None);
    let drive = up(&machine, config);
    assert_eq!(rows_of(world, &drive), found, "a second start finds something else");
    if rng.chance(1, PROBE_ONE_IN) {
        probe(&machine, config, drive, found);
        return 3;
    }
    2
}

fn machine_for(world: &Rc<World>, disks: Vec<DiskImage>, recorder: &Rc<Recorder>) -> Machine {
    machine(world, disks, Some(recorder))
}

/// Chooses one of the states that a power cut can leave of a snapshot.
fn one_of(cut: &Snapshot, rng: &mut Rng) -> Vec<DiskImage> {
    let (mut seen, mut chosen) = (0, Vec::new());
    each_outcome(&cut.loose, 1, rng.bits(), |outcomes| {
        seen += 1;
        if rng.chance(1, seen) {
            chosen = outcomes.to_vec();
        }
    });
    left(cut, &chosen)
}

/// Writes a row after a recovery, and checks that it is there after the next recovery, as is
/// everything else.
fn probe(machine: &Machine, config: StoreConfig, drive: Drive, mut found: BTreeMap<Key, Value>) {
    const BODY: u64 = 1 << 40;
    let value = Value { id: BODY, body: BODY, bytes: 700, in_extents: false };
    let put = Change::Put { key: row_key(PROBE.1), meta: value.encode(), body: inline(value) };
    let store = drive.store_of(PROBE.0).clone();
    let written = machine.world.run(async move { store.commit(PROBE.0, vec![put])?.wait().await });
    if let Err(error) = written.expect("a write ends") {
        panic!("a write after the recovery: {error}");
    }
    found.insert(PROBE, value);
    drop(drive);
    let world = &machine.world;
    let durable = machine.disks.iter().map(SimDisk::image).collect();
    world.restart(2, -30_000);
    let drive = up(&self::machine(world, durable, None), config);
    assert_eq!(rows_of(world, &drive), found, "what was written after the recovery");
}
