//! Simulates the engine with one seed: clients put, delete, upload and list objects, and the drive
//! crashes again and again.
//!
//! Invariant: a key is written by one client at a time, so every answer is known in advance; a
//! write that was in flight at a crash has happened completely or not at all. Runs on the
//! simulator's thread.

pub(crate) mod bodies;
pub mod clients;
pub(crate) mod shard_failures;
pub mod versions;

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
};

use stria_base::{BucketId, BucketState, BucketStates, ids::pg_in_bucket};
use stria_drive::Maintenance;
use stria_engine::{
    Engine, EngineConfig, StorageEvent,
    calls::{IsEmpty, List, Operation},
    events::CollectingSink,
    list,
};
use stria_env::Env;
use stria_store::{ScrubConfig, SyncPolicy};

use crate::{
    drive::{self, Machine, Starts},
    engine::clients::{EngineBoot, Object},
    engine::versions::VersionModel,
    oplog,
    plan::{Plan, SHARDS_MAX},
    store::Outcome,
    store::commits,
    store::space,
    world::{SimDisk, SimEnv, World},
};

/// The buckets without versions.
pub const BUCKETS: [BucketId; 2] = [BucketId(7), BucketId(8)];
/// The keys that clients use in each bucket.
pub const KEYS: [&str; 10] =
    ["a", "a/", "a/b", "a/b/c", "a/c", "b/x", "b/y/z", "c", "long/er/key", "z\u{ff}"];

/// The scrub configuration of a lightly loaded drive. Passes are frequent enough to interleave with
/// calls.
const SCRUBBING: ScrubConfig = ScrubConfig {
    deep_ns: 20_000_000_000,
    shallow_ns: 5_000_000_000,
    share_percent: 50,
    read_back_one_in: 4,
};

/// The expected state of each key.
#[derive(Default)]
pub struct EngineModel {
    /// The objects that were acknowledged.
    pub objects: BTreeMap<(BucketId, usize), Object>,
    /// Keys with a write in flight, and what it would leave.
    pub in_flight: BTreeMap<(BucketId, usize), Vec<Option<Object>>>,
    /// How many calls have begun for each key.
    pub begun: BTreeMap<(BucketId, usize), u64>,
    /// The expected state of the versioned bucket.
    pub versions: VersionModel,
    /// The last number that was given to an object or body.
    pub next_id: u64,
    /// How many writes were acknowledged in the whole simulation.
    pub acked: u64,
    /// Events that the engines must have reported since the last start.
    pub events: u64,
}

impl EngineModel {
    /// Records that a call for a key begins.
    pub fn begin(&mut self, at: (BucketId, usize)) {
        self.in_flight.insert(at, Vec::new());
        *self.begun.entry(at).or_insert(0) += 1;
    }

    /// The number of calls that have begun for a key.
    #[must_use]
    pub fn calls(&self, at: (BucketId, usize)) -> u64 {
        self.begun.get(&at).copied().unwrap_or(0)
    }

    /// Keys for which no call is in flight, with the number of their calls so far.
    #[must_use]
    pub fn quiet_keys(&self) -> BTreeSet<((BucketId, usize), u64)> {
        let keys = BUCKETS.into_iter().flat_map(|bucket| (0..KEYS.len()).map(move |key| (bucket, key)));
        let quiet = keys.filter(|at| !self.in_flight.contains_key(at));
        quiet.map(|at| (at, self.calls(at))).collect()
    }
}

/// Runs one seed with about `ops` operations.
///
/// # Panics
/// If an invariant is violated.
#[must_use]
pub fn run(seed: u64, ops: u64) -> Outcome {
    let world = World::new(seed ^ 0x656e_6769_6e65);
    let mut plan = world.rng(|rng| Plan::choose(rng, ops));
    plan.pg_count = plan.pg_count.max(4);
    plan.disk_bytes = 1 << 30;
    plan.faults = crate::world::Faults::default();
    plan.refuse_buffers = 0;
    plan.pause_factor = world.rng(|rng| *rng.pick(&[1, 1, 30, 1_000]));
    oplog::describe(&format!("{plan:?}"));
    let disks = (0..SHARDS_MAX).map(|i| SimDisk::new(world.clone(), u64::from(i), plan.disk_bytes)).collect();
    let machine = Machine {
        host: 0,
        joining: None,
        world,
        disks,
        formatted: Rc::default(),
        segment_log2: plan.segment_log2,
        starts: Starts::default(),
        traffic: Rc::default(),
    };
    let model: Rc<RefCell<EngineModel>> = Rc::default();
    let mut outcome = Outcome::default();
    let mut shards = plan.shards;
    for boot in 0..plan.boots {
        while machine.world.rng(|rng| rng.chance(1, 4)) {
            shard_failures::interrupt_start(&machine, plan.config(shards));
            go_down(&machine, &plan, &mut outcome);
        }
        let up = bring_up(&machine, &plan, shards, &model);
        check_restart(&up);
        live(&machine, &plan, &up, boot + 1 == plan.boots);
        go_down(&machine, &plan, &mut outcome);
        for stats in up.drive.stores.iter().map(|store| store.stats()) {
            outcome.cleaned += stats.compacted_segments;
            outcome.checkpoints += stats.checkpoints.count;
        }
        outcome.from_runs += u64::from(up.drive.report.run_rows > 0);
        if plan.changes_shards {
            shards = machine.world.rng(|rng| rng.between(1, u64::from(SHARDS_MAX) + 1)) as u16;
        }
    }
    outcome.trace = machine.world.trace();
    outcome.acked = model.borrow().acked;
    outcome.simulated_ns = machine.world.now_ns();
    outcome
}

fn bring_up(machine: &Machine, plan: &Plan, shards: u16, model: &Rc<RefCell<EngineModel>>) -> Rc<EngineBoot> {
    oplog::record(machine.world.now_ns(), "up", [0, 0, 0, u64::from(shards)]);
    let cache_bytes_max = machine.world.rng(|rng| *rng.pick(&[0, 10_000, 1_000_000]));
    let config = EngineConfig::new(cache_bytes_max, 1 << 30);
    let sink = CollectingSink::default();
    let seen = sink.clone();
    let engine = move |store, volumes| Engine::new(store, volumes, config.clone(), Box::new(seen.clone()));
    let opening = drive::open_with(machine.clone(), plan.config(shards), engine);
    let drive = machine.world.run(opening).expect("opening ends");
    let drive = drive.unwrap_or_else(|error| panic!("the drive failed to start: {error}"));
    space::check(&machine.world, &drive, plan);
    let engines: Vec<Engine<SimEnv>> = drive.routers.iter().map(|router| router.engine().clone()).collect();
    model.borrow_mut().events = 0;
    let boot = Rc::new(EngineBoot {
        drive,
        engines,
        sink,
        model: model.clone(),
        plan: plan.clone(),
        ops_left: Cell::new(plan.ops),
        running: Cell::new(0),
        slow_readers: Cell::new(0),
        waiting: Cell::new(0),
        wants_compaction: Cell::new(false),
    });
    let sweeping = boot.clone();
    let swept = machine.world.run(async move {
        for engine in &sweeping.engines {
            engine.sweep().await?;
        }
        Ok::<(), stria_store::StoreError>(())
    });
    if let Err(error) = swept.expect("sweeping ends") {
        panic!("sweeping failed: {error}");
    }
    boot
}

/// Checks after a restart that each key has what was acknowledged or what a write in flight would
/// have left. From then on, what was found counts as acknowledged.
fn check_restart(boot: &Rc<EngineBoot>) {
    let checking = boot.clone();
    let found = boot.world().run(async move {
        let mut found = BTreeMap::new();
        for bucket in BUCKETS {
            for key in 0..KEYS.len() {
                if let Some(object) = checking.lookup(bucket, key).await {
                    found.insert((bucket, key), object);
                }
            }
        }
        found
    });
    let found = found.expect("looking up ends");
    let mut model = boot.model.borrow_mut();
    for bucket in BUCKETS {
        for (key, name) in KEYS.iter().enumerate() {
            let (there, promised) = (found.get(&(bucket, key)), model.objects.get(&(bucket, key)));
            let in_flight = model.in_flight.get(&(bucket, key));
            let excused = in_flight.is_some_and(|outcomes| outcomes.iter().any(|o| o.as_ref() == there));
            assert!(
                there == promised || excused,
                "after a restart {bucket:?} {name:?}: found {there:?}, promised {promised:?}, in flight {in_flight:?}"
            );
        }
    }
    model.objects = found;
    model.in_flight.clear();
    drop(model);
    boot.world().run(boot.clone().check_versions_after_restart()).expect("looking ends");
    check_orphans(boot);
}

fn check_orphans(boot: &Rc<EngineBoot>) {
    let checking = boot.clone();
    boot.world().run(async move { checking.check_orphans().await }).expect("reading ends");
}

fn live(machine: &Machine, plan: &Plan, boot: &Rc<EngineBoot>, last: bool) {
    let world = &machine.world;
    for shard in 0..boot.drive.shards() {
        for _ in 0..plan.clients {
            world.spawn(boot.clone().client(shard));
        }
    }
    // The product's own background jobs poll so rarely that they only get to run on a lightly
    // loaded drive.
    if plan.pause_factor > 1 && world.rng(|rng| rng.chance(1, 2)) {
        for router in &boot.drive.routers {
            Maintenance::new(router.clone()).start(SCRUBBING);
        }
    } else {
        for shard in 0..boot.drive.shards() {
            boot.drive.envs[usize::from(shard)].spawn(boot.clone().housekeeping(shard));
        }
    }
    if plan.holds_commits {
        world.spawn(commits::defer_commits(boot.drive.clone(), world.clone(), plan.pg_count, None));
    }
    let limit = if last || world.rng(|rng| rng.chance(1, 4)) {
        20_000_000
    } else {
        world.rng(|rng| rng.between(20, 110 * plan.ops))
    };
    let (until, all_done) = (world.steps() + limit, || boot.ops_left.get() == 0 && boot.running.get() == 0);
    world.run_until(|| world.steps() >= until || all_done());
    assert!(all_done() || limit < 20_000_000, "deadlock: clients never finish");
    if !all_done() && world.rng(|rng| rng.chance(1, 2)) {
        boot.wants_compaction.set(true);
        machine.traffic.run_into_one(world);
        if boot.drive.shards() > 1 && world.rng(|rng| rng.chance(2, 3)) {
            shard_failures::fail_beside_clients(machine, boot);
        }
    }
    check_events(boot);
    let damage: Vec<_> = boot.drive.stores.iter().flat_map(|store| store.corruptions()).collect();
    assert!(damage.is_empty(), "scrub found corruption that was not injected: {damage:?}");
    if world.failed().is_none() && all_done() {
        let is_busy = || machine.traffic.is_writing() || boot.slow_readers.get() > 0;
        world.run_until(|| !is_busy());
        // The engine removes parts of replaced objects after it has answered, and late parts may
        // still be in flight, so the check waits: a second when records are delayed.
        let (env, wait_ns) =
            (boot.drive.envs[0].clone(), if plan.holds_commits { 1_000_000_000 } else { 100_000_000 });
        world.run(async move { env.sleep(wait_ns).await }).expect("time passes");
        check_orphans(boot);
        space::check(world, &boot.drive, plan);
    }
    if last {
        let purging = boot.clone();
        world.run(async move { purge(&purging).await }).expect("purging ends");
    }
}

/// Ends the process by a kill or a power cut.
fn go_down(machine: &Machine, plan: &Plan, outcome: &mut Outcome) {
    let world = &machine.world;
    outcome.cuts.add(&machine.traffic.crash());
    outcome.crashes += 1;
    world.kill_all();
    let power = plan.sync == SyncPolicy::Always && world.rng(|rng| rng.chance(2, 3));
    for disk in &machine.disks {
        if power { disk.power_cut() } else { disk.process_kill() }
    }
    let shift = world.rng(|rng| rng.below(20_000)) as i64 - 10_000;
    world.shift_wall_ms(shift);
    oplog::record(world.now_ns(), if power { "power cut" } else { "killed" }, [0; 4]);
}

/// Checks that there is one event for each acknowledged write, and otherwise only for writes in
/// flight.
fn check_events(boot: &EngineBoot) {
    let events = boot.sink.take();
    let mut stamps = BTreeSet::new();
    for event in &events {
        let (StorageEvent::ObjectCreated { bucket, hlc, key, .. }
        | StorageEvent::ObjectDeleted { bucket, hlc, key, .. }) = event
        else {
            panic!("an unexpected event: {event:?}");
        };
        assert!(stamps.insert((*bucket, key.clone(), *hlc)), "an event twice: {event:?}");
    }
    let owed = boot.model.borrow().events;
    let running = u64::from(boot.running.get());
    let count = events.len() as u64;
    assert!(
        (owed..=owed + running).contains(&count),
        "{count} events for {owed} writes, {running} in flight"
    );
}

/// Deletes one bucket. This must fail while it has objects, and must leave no rows afterwards.
async fn purge(boot: &Rc<EngineBoot>) {
    let bucket = BUCKETS[1];
    let holds = boot.model.borrow().objects.keys().any(|(b, _)| *b == bucket);
    let [deleting, gone] = [BucketState::Deleting, BucketState::Gone].map(|state| {
        let mut states = BucketStates::default();
        states.set(bucket, state);
        Arc::new(states)
    });
    let mut empty = true;
    for engine in &boot.engines {
        assert!(engine.set_bucket_states(&deleting).is_empty(), "no bucket is gone yet");
        let call = IsEmpty { bucket, is_final: true };
        empty &= call.run(engine).await.unwrap_or_else(|error| panic!("looking into a bucket: {error}"));
    }
    assert_eq!(empty, !holds, "whether a bucket is empty");
    for engine in &boot.engines {
        assert_eq!(engine.set_bucket_states(&gone), [bucket]);
        engine.purge(bucket).await.unwrap_or_else(|error| panic!("purging: {error}"));
    }
    boot.model.borrow_mut().objects.retain(|(b, _), _| *b != bucket);
    for engine in &boot.engines {
        for pg in engine.store().pgs() {
            let scan = engine.store().scan_rows(pg, std::ops::Bound::Unbounded, |key, _| {
                assert!(!key.starts_with(&bucket.0.to_be_bytes()), "a purged bucket still has rows");
                std::ops::ControlFlow::Continue(())
            });
            scan.await.unwrap_or_else(|error| panic!("rows of PG {}: {error}", pg.0));
        }
    }
}

impl EngineBoot {
    /// Lists a bucket over all shards, page by page.
    pub(crate) async fn list_all(&self, bucket: BucketId, mut query: list::ListQuery) -> Vec<list::ListPage> {
        let mut shards: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for pg in (0..self.pgs_in_bucket()).map(|nth| pg_in_bucket(bucket, nth, self.plan.pg_count)) {
            shards.entry(pg.owner(self.drive.shards())).or_default().push(pg);
        }
        let shards = Vec::from_iter(shards);
        let mut pages = Vec::new();
        loop {
            let fetch = |index: usize, query| {
                let (shard, pgs) = shards[index].clone();
                self.call_shard(shard, List { bucket, pgs, query })
            };
            let pg_counts = shards.iter().map(|(_, pgs)| pgs.len()).collect();
            let page = list::merge(&query, pg_counts, list::FetchCost::Seek, fetch).await;
            let page = page.unwrap_or_else(|error| panic!("listing: {error}"));
            assert!(page.len() <= query.entries_max && (!page.is_truncated || !page.is_empty()));
            query.after = page.next_marker();
            pages.push(page);
            if query.after.is_none() {
                return pages;
            }
        }
    }
}
