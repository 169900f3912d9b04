//! A drive on simulated cores and disks, opened as the product opens it.
//!
//! Invariant: every shard replays the logs of its volumes, each PG is given to the shard that owns
//! it, and the shards that own the volumes learn which extents are in use before the first write.
//! Runs on the simulator's thread.

use std::{io, rc::Rc};

use stria_base::{PgId, ShardId, VolumeId};
use stria_drive::{
    ClusterJoin, FlushChoice, Plan, PlannedVolume, StartError, VolumeOpener, compact_segment,
    release_foreign_extents, sync_migration_phase,
};
use stria_engine::{Engine, EngineConfig, EngineError, events::CountingSink};
use stria_env::{
    Env, LocalBoxFuture,
    sync::{Receiver, oneshot},
};
use stria_pg::Router;
use stria_store::{Geometry, LogSegment, PgState, ReplayReport, Store, StoreConfig, StoreError, Volumes};

use crate::{
    store::{early_reads, interruptions::Traffic},
    world::{SimDisk, SimEnv, World, mesh},
};

/// Identity of the simulated store.
pub const STORE_UUID: u128 = 0x5354_5249_4100_0000_0000_0000_0000_0001;

/// When a drive serves reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Starts {
    /// The drive serves reads before it has read its runs in half of the starts, and only
    /// afterwards in the others.
    #[default]
    Either,
    /// The drive serves reads only after it has read its runs.
    Whole,
    /// The drive serves reads before it has read its runs, if it can. What is read then is compared
    /// with what is read afterwards.
    Early,
}

/// The simulated machine on which a drive runs. It outlives crashes of the drive.
#[derive(Clone)]
pub struct Machine {
    /// Number of the host on which the drive runs; 0 where there is only one.
    pub host: u16,
    /// Clock, scheduler and random numbers.
    pub world: Rc<World>,
    /// The machine's disks.
    pub disks: Vec<SimDisk>,
    /// How many of the disks have a volume, from the first on.
    pub formatted: Rc<std::cell::Cell<usize>>,
    /// The base-2 logarithm of the size of a segment in bytes.
    pub segment_log2: u32,
    /// When a drive on this machine begins to serve reads.
    pub starts: Starts,
    /// The multi-shard operations in progress.
    pub traffic: Rc<Traffic>,
    /// How each shard joins those of other drives; `None` for a drive that is alone.
    pub joining: Option<Rc<dyn Fn(&SimEnv) -> ClusterJoin<SimEnv>>>,
}

impl Machine {
    /// The number of shards of a drive that has one for each disk.
    #[must_use]
    pub fn shards(&self) -> u16 {
        self.disks.len() as u16
    }
}

/// A drive that is up.
#[derive(Clone, Default)]
pub struct Drive {
    /// The simulated environment of each shard.
    pub envs: Vec<SimEnv>,
    /// The volumes as each shard sees them.
    pub volumes: Vec<Volumes<SimEnv>>,
    /// Each shard's store.
    pub stores: Vec<Store<SimEnv>>,
    /// How each shard reaches the others.
    pub routers: Vec<Router<SimEnv>>,
    /// The combined replay report of all shards.
    pub report: ReplayReport,
    /// The multi-shard operations in progress.
    pub traffic: Rc<Traffic>,
}

impl Drive {
    fn add(&mut self, up: Up) {
        self.envs.push(up.env);
        self.volumes.push(up.volumes);
        self.stores.push(up.store);
        self.routers.push(up.router);
        self.report.frames += up.report.frames;
        self.report.torn += up.report.torn;
        self.report.add_runs(&up.report);
    }

    /// The store that owns `pg`.
    #[must_use]
    pub fn store_of(&self, pg: PgId) -> &Store<SimEnv> {
        &self.stores[usize::from(pg.owner(self.shards()).0)]
    }

    /// The number of shards of the drive.
    #[must_use]
    pub fn shards(&self) -> u16 {
        self.stores.len() as u16
    }

    /// The store that allocates on `volume`.
    #[must_use]
    pub fn owner_of(&self, volume: VolumeId) -> &Store<SimEnv> {
        &self.stores[usize::from(volume.owner(self.shards()).0)]
    }

    /// Whether `pg` is read-only.
    #[must_use]
    pub fn needs_repair(&self, pg: PgId) -> bool {
        self.store_of(pg).pg_state(pg) == PgState::NeedsRepair
    }

    /// The shards that have not failed.
    pub fn live_shards(&self) -> impl Iterator<Item = usize> {
        let failed = self.envs[0].world().failed().map(|shard| usize::from(shard.0));
        (0..self.stores.len()).filter(move |shard| failed != Some(*shard))
    }

    /// Gives space that shards have freed on volumes of other shards back to those.
    pub async fn exchange_frees(&self) {
        for router in &self.routers {
            release_foreign_extents(router).await;
        }
    }

    /// Tells `shard` how far all shards have come with their checkpoints.
    pub async fn exchange_progress(&self, shard: usize) {
        sync_migration_phase(&self.routers[shard]).await;
    }

    /// Runs checkpoints and compaction on all shards until neither finds anything to do.
    ///
    /// # Errors
    /// An error of any shard.
    ///
    /// # Panics
    /// When this never comes to an end.
    pub async fn run_maintenance(&self) -> Result<(), StoreError> {
        // Each shard needs at most three rounds to migrate its rows, plus one for each segment that
        // it can free.
        for _ in 0..256 {
            let mut idle = true;
            for shard in 0..self.stores.len() {
                self.exchange_progress(shard).await;
                // A checkpoint may be due in between, because rows that compaction rewrites count
                // as changed.
                idle &= !self.compact(shard).await?;
                if self.stores[shard].checkpoint_due() {
                    self.stores[shard].checkpoint().await?;
                    idle = false;
                }
            }
            if idle && self.stores.iter().all(Store::rows_are_local) {
                return Ok(());
            }
        }
        panic!("maintenance never finishes: {:?}", Vec::from_iter(self.stores.iter().map(Store::stats)));
    }

    /// Discards freed space. Then compacts one log segment or, if none is worth it, empties extent
    /// segments, as the product does. Returns whether a segment was freed.
    ///
    /// # Errors
    /// An error of any shard.
    pub async fn compact(&self, shard: usize) -> Result<bool, StoreError> {
        let owner = &self.stores[shard];
        owner.discard_free_space().await?;
        match owner.compaction_candidate() {
            Some(segment) => self.run_compaction(shard, segment).await,
            None => owner.defragment().await,
        }
    }

    /// Compacts one log segment even if it is not worth it: number `pick` of the oldest ones. With
    /// `only`, just segments of that volume are considered.
    ///
    /// # Errors
    /// An error of any shard.
    pub async fn compact_eagerly(
        &self,
        shard: usize,
        pick: usize,
        only: Option<u16>,
    ) -> Result<bool, StoreError> {
        let mut oldest = self.stores[shard].compactable_log_segments();
        oldest.retain(|segment| segment.is_oldest && only.is_none_or(|only| segment.volume.0 == only));
        match oldest.get(pick % oldest.len().max(1)) {
            Some(segment) => self.run_compaction(shard, *segment).await,
            None => Ok(false),
        }
    }

    /// Compacts number `pick` (modulo their count) of the segments before the replay position.
    ///
    /// # Errors
    /// An error of any shard.
    pub async fn compact_any(&self, shard: usize, pick: usize) -> Result<bool, StoreError> {
        let segments = self.stores[shard].compactable_log_segments();
        match segments.get(pick % segments.len().max(1)) {
            Some(segment) => self.run_compaction(shard, *segment).await,
            None => Ok(false),
        }
    }

    async fn run_compaction(&self, shard: usize, segment: LogSegment) -> Result<bool, StoreError> {
        let router = &self.routers[shard];
        self.traffic.compacts(router.env().shard(), true);
        let cleaned = compact_segment(router, segment).await;
        self.traffic.compacts(router.env().shard(), false);
        match cleaned {
            Ok(()) => Ok(true),
            Err(EngineError::Store(error)) => Err(error),
            // The segment is kept, because the failed shard may still need rows in it.
            Err(EngineError::Unreachable) if router.env().world().failed().is_some() => Ok(false),
            Err(error) => panic!("no shard has failed: {error}"),
        }
    }
}

/// Longest time that a message between two shards takes, in nanoseconds.
pub(crate) const MESSAGE_NS_MAX: u64 = 50_000;

/// Opens the disks of the machine.
struct SimVolumeOpener(Machine);

impl VolumeOpener<SimDisk> for SimVolumeOpener {
    fn open(&self, volume: VolumeId) -> LocalBoxFuture<'_, io::Result<SimDisk>> {
        Box::pin(async move { Ok(self.0.disks[usize::from(volume.0)].reopened()) })
    }
}

/// A shard that is up.
struct Up {
    env: SimEnv,
    volumes: Volumes<SimEnv>,
    store: Store<SimEnv>,
    router: Router<SimEnv>,
    report: ReplayReport,
}

/// A shard that is starting.
pub struct Starting {
    pub(crate) router: Router<SimEnv>,
    /// How the start went; nothing when the shard fails before it knows.
    end: Receiver<Result<Up, StartError>>,
}

impl Starting {
    /// Whether the shard has neither started nor failed.
    pub(crate) fn is_starting(&self) -> bool {
        self.end.is_expected()
    }

    /// Waits for the end of a start during which another shard fails. This shard may have what it
    /// needs, and start nevertheless.
    pub(crate) async fn end_beside_failure(self) {
        match self.end.await.expect("a starting shard reports its result") {
            Ok(_) | Err(StartError::OtherShard) => {}
            Err(error) => panic!("only another shard has failed: {error}"),
        }
    }
}

/// Makes the engine of a shard. As a type parameter, it would multiply the code of a drive's
/// startup.
type EngineFactory = Rc<dyn Fn(Store<SimEnv>, Volumes<SimEnv>) -> Engine<SimEnv>>;

fn plain_engine(store: Store<SimEnv>, volumes: Volumes<SimEnv>) -> Engine<SimEnv> {
    let config = EngineConfig::new(0, usize::MAX);
    Engine::new(store, volumes, config, Box::new(CountingSink::default()))
}

/// Starts the drive with `config.shards` shards, which start at the same time; disks without a
/// volume get one.
///
/// # Errors
/// An error of the store.
pub async fn open(machine: Machine, config: StoreConfig) -> Result<Drive, StoreError> {
    open_with(machine, config, plain_engine).await
}

/// Begins to start the drive as [`open`] does, on all shards at the same time.
pub fn begin(machine: &Machine, config: StoreConfig) -> Vec<Starting> {
    begin_with(machine, config, Rc::new(plain_engine))
}

/// Starts the drive as [`open`] does; `engine` makes the engine of each shard.
///
/// # Errors
/// An error of the store.
pub async fn open_with(
    machine: Machine,
    config: StoreConfig,
    engine: impl Fn(Store<SimEnv>, Volumes<SimEnv>) -> Engine<SimEnv> + 'static,
) -> Result<Drive, StoreError> {
    let mut drive = Drive { traffic: machine.traffic.clone(), ..Drive::default() };
    let mut failed = None;
    for shard in begin_with(&machine, config, Rc::new(engine)) {
        match shard.end.await.expect("a starting shard reports its result") {
            Ok(up) => drive.add(up),
            Err(StartError::Store(error)) => failed = Some(error),
            Err(StartError::OtherShard) => {}
            Err(error) => panic!("{error}"),
        }
    }
    match failed {
        Some(error) => Err(error),
        None => {
            machine.formatted.set(machine.formatted.get().max(usize::from(config.shards)));
            Ok(drive)
        }
    }
}

fn begin_with(machine: &Machine, config: StoreConfig, engine: EngineFactory) -> Vec<Starting> {
    let (made, count) = (machine.formatted.get(), machine.formatted.get().max(usize::from(config.shards)));
    let geometry = Geometry::new(machine.segment_log2).expect("a plan names a size in range");
    let volume = |nth| PlannedVolume { id: VolumeId(nth as u16), new: (nth >= made).then_some(geometry) };
    let plan = Rc::new(Plan {
        store_uuid: STORE_UUID,
        volumes: (0..count).map(volume).collect(),
        allow_missing_volumes: false,
        flush: FlushChoice::Fixed(config.flush_method),
        config,
        checkpoint_share: 0,
    });
    let is_early = match machine.starts {
        Starts::Either => machine.world.rng(|rng| rng.chance(1, 2)),
        starts => starts == Starts::Early,
    };
    machine.traffic.restart(config.shards);
    let traffic = machine.traffic.clone();
    let watch = move |from, to, message: &_| traffic.arrived(ShardId(from), ShardId(to), message);
    let mut starting = Vec::new();
    for (shard, port) in (0..).zip(mesh(&machine.world, config.shards, MESSAGE_NS_MAX, watch)) {
        let (sender, receiver) = oneshot();
        let (env, machine) = (SimEnv::on(machine.world.clone(), machine.host, shard), machine.clone());
        let (plan, engine) = (plan.clone(), engine.clone());
        let router = Router::start(env.clone(), port);
        starting.push(Starting { router: router.clone(), end: receiver });
        env.spawn(async move {
            let up = start(router.clone(), machine, &plan, engine, is_early).await;
            if up.is_err() {
                router.stop().await;
            }
            sender.send(up);
        });
    }
    starting
}

async fn start(
    router: Router<SimEnv>,
    machine: Machine,
    plan: &Plan,
    engine: EngineFactory,
    is_early: bool,
) -> Result<Up, StartError> {
    let starts = machine.starts;
    let joining = machine.joining.clone();
    let is_early = is_early && joining.is_none();
    let opened = stria_drive::open(&router, plan, &SimVolumeOpener(machine), is_early).await?;
    let (store, volumes, mut report) = (opened.store, opened.volumes, opened.report);
    router.attach(engine(store.clone(), volumes.clone()));
    let begun = match joining {
        Some(joining) => stria_drive::begin(&router, &store, Some(joining(router.env()))).await?,
        None => early_reads::begin(&router, &store, starts).await?,
    };
    report.add_runs(&begun);
    Ok(Up { env: router.env().clone(), volumes, store, router, report })
}
