//! The store workload. For one seed, a drive is repeatedly started and then shut down, killed or
//! cut off from power. After each startup, its rows are checked against the model.
//!
//! All events follow from the seed. An invariant violation panics, with a report that explains how
//! to reproduce it. Runs on the simulator's thread.

pub mod clients;
pub(crate) mod commits;
pub(crate) mod corruption;
pub mod crash;
pub(crate) mod early_reads;
pub mod faults;
pub mod interruptions;
pub mod model;
pub mod rebuild;
pub(crate) mod scrub;
pub mod space;
pub mod value;

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use stria_base::{PgId, VolumeId};
use stria_env::Env;
use stria_store::{BodyRef, MigrationPhase, Store, StoreError, SyncPolicy};

use crate::{
    drive::{self, Drive, Machine, Starts},
    engine::shard_failures,
    oplog,
    plan::{Plan, SHARDS_MAX},
    store::{
        clients::Boot,
        interruptions::Interruptions,
        model::{End, Key, Model},
        value::Value,
    },
    world::{Faults, SimDisk, World},
};

/// More polls of tasks than a drive needs for all its operations, so after these something hangs.
const STEPS_STUCK: u64 = 20_000_000;

/// The statistics of a simulation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// Hash of everything that happened, in order.
    pub trace: u64,
    /// How many writes were acknowledged.
    pub acked: u64,
    /// How often the drive crashed or was stopped.
    pub crashes: u64,
    /// Number of torn tails that were found at the ends of logs.
    pub torn: u64,
    /// Number of log segments that were compacted.
    pub cleaned: u64,
    /// Number of checkpoints that were written.
    pub checkpoints: u64,
    /// How many restarts read rows from runs, not only from the log.
    pub from_runs: u64,
    /// Number of catch-ups that replicas completed in the cluster workload.
    pub catch_ups: u64,
    /// The operations that crashes interrupted.
    pub cuts: Interruptions,
    /// Simulated time, in nanoseconds.
    pub simulated_ns: u64,
}

pub(crate) struct Run {
    pub(crate) machine: Machine,
    pub(crate) plan: Plan,
    pub(crate) model: Rc<RefCell<Model>>,
    pub(crate) outcome: Outcome,
}

/// Runs one seed with about `ops` operations.
///
/// # Panics
/// If an invariant is violated.
#[must_use]
pub fn run(seed: u64, ops: u64) -> Outcome {
    let world = World::new(seed);
    let plan = world.rng(|rng| Plan::choose(rng, ops));
    oplog::describe(&format!("{plan:?}"));
    let disks =
        (0..SHARDS_MAX).map(|index| SimDisk::new(world.clone(), u64::from(index), plan.disk_bytes)).collect();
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
    if seed.is_multiple_of(2) {
        machine.disks.iter().for_each(|disk| disk.enable_discard(0));
    } else if seed % 4 == 1 {
        machine.disks.iter().for_each(SimDisk::enable_holes);
    } else {
        machine.disks.iter().for_each(|disk| disk.enable_preparation(5_000_000));
    }
    let mut run = Run { machine, plan, model: Rc::default(), outcome: Outcome::default() };
    run.model.borrow_mut().is_held_back = run.plan.holds_commits;
    let mut shards = run.plan.shards;
    let mut end = End::CleanShutdown;
    for _ in 0..run.plan.boots {
        let drive = run.bring_up(shards, &mut end);
        run.check_restart(&drive, end, &BTreeSet::new());
        end = run.live(drive);
        if run.plan.changes_shards {
            // Often the first number of shards comes back: then each shard has its old log again,
            // and others have newer changes of the same rows.
            let back = run.plan.crashes_during_migration && run.world().rng(|rng| rng.chance(1, 2));
            let other = run.world().rng(|rng| rng.between(1, u64::from(SHARDS_MAX) + 1)) as u16;
            shards = if back { run.plan.shards } else { other };
        }
    }
    // Use all shards for the last boot, so that freed space has to be returned to several other
    // shards.
    if run.plan.changes_shards && run.world().rng(|rng| rng.chance(1, 2)) {
        shards = SHARDS_MAX;
    }
    run.finish(shards, end);
    run.outcome.trace = run.world().trace();
    run.outcome.acked = run.model.borrow().acked;
    run.outcome.simulated_ns = run.world().now_ns();
    run.outcome
}

impl Run {
    pub(crate) fn world(&self) -> &Rc<World> {
        &self.machine.world
    }

    pub(crate) fn note(&self, what: &'static str, number: u64) {
        oplog::record(self.world().now_ns(), what, [0, 0, 0, number]);
    }

    /// Starts the drive. Now and then it crashes in the middle of the start first, perhaps several
    /// times.
    pub(crate) fn bring_up(&mut self, shards: u16, end: &mut End) -> Drive {
        let config = self.plan.config(shards);
        while self.world().rng(|rng| rng.chance(1, 4)) {
            shard_failures::interrupt_start(&self.machine, config);
            self.note("down while coming up", u64::from(shards));
            if self.go_down() && self.plan.sync != SyncPolicy::Always {
                *end = End::MayLoseSuffix;
            }
        }
        self.note("up", u64::from(shards));
        let opened = self.world().run(drive::open(self.machine.clone(), config)).expect("opening ends");
        match opened {
            Ok(drive) => drive,
            Err(error) => panic!("the drive failed to start: {error}"),
        }
    }

    /// Ends the process by a kill or a power cut. Returns whether the power was cut.
    fn go_down(&mut self) -> bool {
        self.outcome.cuts.add(&self.machine.traffic.crash());
        self.world().kill_all();
        let power = self.world().rng(|rng| rng.chance(2, 3));
        for disk in &self.machine.disks {
            disk.set_faults(Faults::default());
            if power { disk.power_cut() } else { disk.process_kill() }
        }
        let shift = self.world().rng(|rng| rng.below(20_000)) as i64 - 10_000;
        self.world().shift_wall_ms(shift);
        self.outcome.crashes += 1;
        power
    }

    /// Compares the rows after a start with what was promised, and reads all bodies. Those in
    /// `corrupt_bodies` were corrupt on purpose.
    pub(crate) fn check_restart(&mut self, drive: &Drive, end: End, corrupt_bodies: &BTreeSet<u64>) {
        self.outcome.torn += drive.report.torn;
        self.outcome.from_runs += u64::from(drive.report.run_rows > 0);
        // Even if the log makes up for a corrupt run, it is wrong that the run is corrupt.
        let damaged = drive.report.corrupt_checkpoints;
        assert!(
            !corrupt_bodies.is_empty() || damaged == 0,
            "{damaged} parts of a checkpoint became corrupt without an injected fault"
        );
        let boot = Rc::new(self.new_boot(drive.clone(), corrupt_bodies.clone()));
        let mut found: BTreeMap<Key, Value> = BTreeMap::new();
        for pg in (0..self.plan.pg_count).map(PgId) {
            assert!(
                !corrupt_bodies.is_empty() || !drive.needs_repair(pg),
                "PG {} became corrupt without an injected fault",
                pg.0
            );
            found.append(&mut boot.rows_now(pg));
        }
        if end == End::MayLoseSuffix {
            self.model.borrow_mut().forget_stamps();
        }
        self.check_stamps(drive);
        let keys: Vec<Key> = found.keys().copied().collect();
        self.model.borrow_mut().restarted(found, end, drive.shards(), |pg| drive.needs_repair(pg));
        let shards = drive.shards();
        let reading = async move {
            for key in keys {
                boot.read(key.0.owner(shards).0, key).await;
            }
        };
        self.world().run(reading).expect("reading ends");
    }

    fn check_stamps(&self, drive: &Drive) {
        for store in &drive.stores {
            let stamp = store.next_hlc();
            for pg in store.pgs() {
                let high = self.model.borrow().stamp_high(pg);
                assert!(
                    drive.needs_repair(pg) || stamp > high,
                    "the clock went back: PG {} had {high:?}, now {stamp:?}",
                    pg.0
                );
            }
        }
    }

    pub(crate) fn new_boot(&self, drive: Drive, corrupt_bodies: BTreeSet<u64>) -> Boot {
        Boot {
            drive,
            model: self.model.clone(),
            plan: self.plan.clone(),
            ops_left: Cell::new(self.plan.ops),
            running: Cell::new(0),
            frames: RefCell::default(),
            frame_high: RefCell::default(),
            corrupt_bodies,
        }
    }

    fn start(&self, drive: Drive) -> Rc<Boot> {
        let boot = Rc::new(self.new_boot(drive, BTreeSet::new()));
        for disk in &self.machine.disks {
            disk.set_faults(self.plan.faults);
        }
        for (shard, env) in boot.drive.envs.iter().enumerate() {
            env.refuse_buffers(self.plan.refuse_buffers);
            for _ in 0..self.plan.clients {
                self.world().spawn(boot.clone().client(shard as u16));
            }
        }
        self.world().spawn(boot.clone().housekeeping());
        if self.plan.holds_commits {
            // Under a relaxed sync policy, a power cut may lose an epoch record and revive the
            // records that it rolled back.
            let model = (self.plan.sync == SyncPolicy::Always).then_some(self.model.clone());
            let (drive, world) = (boot.drive.clone(), self.world().clone());
            self.world().spawn(commits::defer_commits(drive, world, self.plan.pg_count, model));
        }
        if self.plan.checkpoints {
            self.world().spawn(boot.clone().checkpoints());
        }
        self.world().spawn(boot.clone().scrubs());
        boot
    }

    /// Lets clients and maintenance use the drive until it stops or crashes. Returns how it ended.
    fn live(&mut self, drive: Drive) -> End {
        let boot = self.start(drive);
        let world = self.world().clone();
        let crashes = self.plan.crashes_during_migration || world.rng(|rng| rng.chance(3, 4));
        let most = world.rng(|rng| rng.between(10, 60 * self.plan.ops));
        let limit = world.steps() + if crashes { most } else { STEPS_STUCK };
        let all_done = || boot.ops_left.get() == 0 && boot.running.get() == 0;
        world.run_until(|| world.steps() >= limit || all_done());
        let is_aimed = crashes && world.rng(|rng| rng.chance(1, 2));
        if is_aimed && self.plan.crashes_during_migration {
            self.run_into_migration(&boot.drive);
        } else if is_aimed && !all_done() && world.rng(|rng| rng.chance(1, 2)) {
            self.machine.traffic.run_into_one(&world);
        } else if is_aimed {
            self.run_to_header_write();
        }
        assert!(crashes || all_done(), "deadlock: clients never finish");
        let stats = boot.drive.stores.iter().map(|store| store.stats());
        for stats in stats {
            self.outcome.cleaned += stats.compacted_segments;
            self.outcome.checkpoints += stats.checkpoints.count;
        }
        if all_done() && !is_aimed {
            space::check(&world, &boot.drive, &self.plan);
            // A shutdown writes a checkpoint.
            let stops = self.plan.checkpoints && world.rng(|rng| rng.chance(1, 2));
            if stops && self.shut_down(&boot.drive) {
                self.note("shut down", 0);
                self.go_down();
                return End::CleanShutdown;
            }
        }
        let end = self.crash();
        drop(boot);
        end
    }

    /// Advances into the middle of writing a superblock or a device map, where the order of writes
    /// matters most to a power cut.
    fn run_to_header_write(&self) {
        const STEPS_MAX: u64 = 5_000;
        let world = self.world();
        let at_superblock = world.rng(|rng| rng.chance(1, 2));
        let of = if at_superblock { SimDisk::superblock_writes } else { SimDisk::header_writes };
        let count = || self.machine.disks.iter().map(of).sum::<u64>();
        // A new superblock counts as soon as its second copy is written.
        let writes = if at_superblock { 2 } else { world.rng(|rng| rng.between(1, 9)) };
        let wanted = count() + writes;
        let limit = world.steps() + STEPS_MAX;
        world.run_until(|| count() >= wanted || world.steps() >= limit);
        let limit = world.steps() + world.rng(|rng| rng.below(if at_superblock { 8 } else { 30 }));
        world.run_until(|| world.steps() >= limit);
    }

    /// Advances until a random number of shards have moved the positions of their logs after the
    /// number of shards changed.
    fn run_into_migration(&self, drive: &Drive) {
        const STEPS_MAX: u64 = 20_000;
        let world = self.world();
        let moved = || {
            let has_moved = |store: &&Store<_>| store.migration_phase() == MigrationPhase::Moved;
            drive.stores.iter().filter(has_moved).count() as u64
        };
        let wanted = world.rng(|rng| rng.below(u64::from(drive.shards()) + 1));
        let limit = world.steps() + STEPS_MAX;
        world.run_until(|| moved() >= wanted || world.steps() >= limit);
        let limit = world.steps() + world.rng(|rng| rng.below(200));
        world.run_until(|| world.steps() >= limit);
    }

    pub(crate) fn crash(&mut self) -> End {
        let power = self.go_down();
        self.note(if power { "power cut" } else { "killed" }, 0);
        // With sync policies that acknowledge before the flush, a failed flush may lose
        // acknowledged writes, also without a power cut.
        let loses = power || self.plan.faults.flush_error_one_in > 0;
        if loses && self.plan.sync != SyncPolicy::Always { End::MayLoseSuffix } else { End::Crash }
    }

    /// Shuts down every shard. Returns whether all succeeded.
    pub(crate) fn shut_down(&self, drive: &Drive) -> bool {
        let stores = drive.stores.clone();
        let stopping = async move {
            for store in stores {
                if store.shutdown().await.is_err() {
                    return false;
                }
            }
            true
        };
        self.world().run(stopping).expect("shutting down ends")
    }

    /// Starts the drive a last time. Then either everything is deleted, and all space must come
    /// back, or something on the disks is corrupt.
    fn finish(&mut self, shards: u16, mut end: End) {
        self.plan.faults = Faults::default();
        self.plan.refuse_buffers = 0;
        // After a change in the number of shards, a rebuild may bring back deleted rows.
        if !self.plan.changes_shards && self.outcome.cleaned > 0 {
            rebuild::check(&self.machine);
        }
        let drive = self.bring_up(shards, &mut end);
        self.check_restart(&drive, end, &BTreeSet::new());
        match self.world().rng(|rng| rng.below(4)) {
            0 => self.empty(drive),
            1 => scrub::run(self, drive),
            _ => corruption::run(self, drive),
        }
        self.world().kill_all();
    }

    fn empty(&mut self, drive: Drive) {
        self.note("deleting everything", 0);
        let boot = Rc::new(self.new_boot(drive, BTreeSet::new()));
        let defragmenting = {
            let boot = boot.clone();
            async move { boot.delete_everything().await }
        };
        match self.world().run(defragmenting).expect("deleting ends") {
            Ok(()) => {}
            Err(error) => panic!("deleting everything failed: {error}"),
        }
        let used = space::used_bytes(&boot.drive, self.plan.segment_log2);
        let named = space::named_bytes(self.world(), &boot.drive);
        assert_eq!((used, named), (0, 0), "bytes of extents in use and named after deleting everything");
        for store in &boot.drive.stores {
            let stats = store.stats();
            assert_eq!(
                (stats.rows, stats.live_log_bytes),
                (0, 0),
                "rows and bytes after deleting everything"
            );
            // A log is not compacted before a checkpoint is due. After that it has the open segment
            // and the one before.
            let until_due = self.plan.checkpoint_log_bytes >> self.plan.segment_log2;
            let most = (until_due + 2).max(4) * self.machine.disks.len() as u64;
            assert!(stats.log_segments <= most, "{} log segments hold nothing", stats.log_segments);
        }
    }
}

impl Boot {
    async fn delete_everything(&self) -> Result<(), StoreError> {
        for pg in (0..self.plan.pg_count).map(PgId) {
            let keys: Vec<Key> = self.rows_of(pg).await?.into_keys().collect();
            for key in keys {
                self.delete_with_retries(key).await?;
            }
        }
        // The space that the last deletions free comes back only with the next flush.
        self.maintain_with_retries().await?;
        for store in &self.drive.stores {
            store.flush().await?;
        }
        self.drive.exchange_frees().await;
        Ok(())
    }

    /// Deletes a key. On a full volume this may have to wait until the log is compacted.
    async fn delete_with_retries(&self, key: Key) -> Result<(), StoreError> {
        for _ in 0..30 {
            match self.delete_key(key).await {
                Err(StoreError::Full { .. }) => {}
                done => return done,
            }
            match self.maintain_with_retries().await {
                Err(StoreError::Full { .. }) => {}
                done => done?,
            }
            self.drive.exchange_frees().await;
        }
        Err(StoreError::Full { volume: VolumeId(0) })
    }

    /// Runs maintenance to its end. If it finds no space, it is tried again later, as in the
    /// product.
    async fn maintain_with_retries(&self) -> Result<(), StoreError> {
        for _ in 0..5 {
            match self.drive.run_maintenance().await {
                Err(StoreError::Full { .. }) => self.drive.envs[0].sleep(6_000_000_000).await,
                done => return done,
            }
        }
        Err(StoreError::Full { volume: VolumeId(0) })
    }

    /// Volume, offset and length of a visible row's body, if it is in a log.
    pub(crate) fn inline_place(self: &Rc<Self>, key: Key) -> Option<(VolumeId, u64, u32)> {
        match self.row_now(key)?.body {
            BodyRef::Inline(inline) => Some((inline.volume, inline.offset, inline.bytes)),
            _ => None,
        }
    }
}
