//! A simulated cluster: several hosts on one simulated clock, which can crash, pause, lose contact
//! with the control plane and return.
//!
//! Raft is replaced by a shared cluster map that reaches each drive late, or not at all. The
//! supervisor and the data plane are the shipped code.

pub mod clients;
pub mod erasure;
mod fault;
mod faults;
mod host;
mod invariants;
pub mod multi_drive;
pub mod notifications;
mod replica_counts;
pub mod rows;
pub mod services;
mod supervisor;
pub mod wal;
pub mod workload;

use std::{
    cell::{Cell, RefCell},
    net::SocketAddr,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use stria_base::{BucketStates, PgId, VolumeId};
use stria_env::{Env, sync::Notify};
use stria_pg::{ErasureMaintenance, ErasureOptions, Router};
use stria_placement::{
    ClusterMap, DriveId, DriveState, MapChange, RebalanceLimits, apply_report, initial_mappings, plan_changes,
};
use stria_store::{Store, StoreConfig};

pub use self::host::HostLayout;
use self::{
    host::{Incarnation, SimHost},
    invariants::InvariantChecker,
};
use crate::{
    drive::{Drive, Machine},
    store::Outcome,
    world::{Faults, SimDisk, SimEnv, SimNetwork, World},
};

/// Longest delay until a drive receives a new map, in nanoseconds.
const MAP_DELAY_NS_MAX: u64 = 50_000_000;
/// Longest delay until a drive receives maps again after it has regained contact, in nanoseconds.
const RECONNECT_NS_MAX: u64 = 1_000_000_000;
/// Longest delay until replicas learn the final commit point, in nanoseconds.
const COMMIT_POINT_NS_MAX: u64 = 250_000_000;
/// Longest delay until a map change is committed, in nanoseconds: normally, and while the control
/// plane is slow.
const COMMIT_DELAY_NS_MAX: u64 = 20_000_000;
const SLOW_COMMIT_DELAY_NS_MAX: u64 = 1_000_000_000;
/// Delay before a shard repeats its PG reports, in nanoseconds.
const REPORT_NS: u64 = 100_000_000;
/// Shortest interval between two checks of the protocol's invariants, in nanoseconds.
const CHECK_INTERVAL_NS: u64 = 200_000;
/// Limits on concurrent rebalancing.
const REBALANCE_LIMITS: RebalanceLimits = RebalanceLimits { primaries: 2, backfills: 2 };

/// Ends the run of a workload that had `rounds` of faults and `acked` acknowledged writes.
fn finish_run(world: &World, acked: u64, rounds: u64) -> Outcome {
    let (trace, simulated_ns) = (world.trace(), world.now_ns());
    // Running tasks hold references to the world, and would keep it from being freed.
    world.kill_all();
    Outcome { trace, acked, crashes: rounds, simulated_ns, ..Outcome::default() }
}

/// The connectivity between a drive and the control plane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reachability {
    /// Whether the drive receives new maps. Otherwise it continues with its last one.
    pub receives_maps: bool,
    /// Whether the drive's heartbeats arrive. Otherwise it is eventually marked down.
    pub sends_heartbeats: bool,
}

impl Reachability {
    /// Full connectivity.
    pub const GOOD: Self = Self { receives_maps: true, sends_heartbeats: true };
}

/// The drives of a simulated cluster, their machines and the network between them.
pub struct SimCluster {
    /// The clock, scheduler and random numbers that all hosts share.
    pub world: Rc<World>,
    /// The network between the hosts.
    pub network: Rc<SimNetwork>,
    /// The store configuration of every drive, apart from the number of shards.
    config: StoreConfig,
    hosts: Vec<SimHost>,
    /// The volumes of each drive.
    machines: Vec<Machine>,
    /// The latest committed cluster map.
    pub map: RefCell<Arc<ClusterMap>>,
    up: Vec<RefCell<Option<Drive>>>,
    /// The last incarnation of each drive. Its number is 0 before the first start.
    incarnations: Vec<RefCell<Incarnation>>,
    reachability: Vec<Cell<Reachability>>,
    /// Time of each drive's last heartbeat, in nanoseconds.
    last_heartbeat_ns: Vec<Cell<u64>>,
    /// Time from which each drive receives maps again after it regained contact, in nanoseconds.
    reached_ns: Vec<Cell<u64>>,
    /// Whether a map is on its way to each drive, in the timing mode.
    awaits_map: Vec<Cell<bool>>,
    /// For each drive that lacks a committed map: when the oldest such map was committed, in
    /// nanoseconds.
    outdated_since_ns: Rc<[Cell<Option<u64>>]>,
    /// Notified when a drive's connectivity changes.
    reachability_changed: Notify,
    /// The `--rebalance-rate` of the drives that start from now on.
    pub rebalance_bytes_per_s: Cell<Option<u64>>,
    /// Size of each shard's in-memory PG log in bytes, for drives that start from now on.
    pub log_bytes_max: Cell<usize>,
    /// The erasure options of drives that start from now on.
    pub erasure: Cell<ErasureOptions>,
    /// Whether drives that start from now on scrub continuously.
    pub scrubs: Cell<bool>,
    /// Whether the invariants are checked. They do not hold once a record's only copy is destroyed.
    pub checks_invariants: Cell<bool>,
    /// A drive whose WAL a test has corrupted, so that it may have lost fragments.
    pub corrupted_drive: Cell<Option<u16>>,
    /// Whether heartbeats include the WAL flush latency, from which the supervisor detects slow and
    /// hung drives.
    pub reports_flush_latency: Cell<bool>,
    /// Whether a cut in the network also stops heartbeats, and not only the data connections.
    pub cuts_heartbeats: Cell<bool>,
    /// The supervisor's first hold-down after a stall. It must be set before the world runs.
    pub hold_down: Cell<Duration>,
    /// Longest delay until a map change is committed, in nanoseconds.
    commit_delay_ns_max: Cell<u64>,
    /// The receiver of the outbox jobs of drives that start from now on.
    receiver: RefCell<Option<Rc<crate::outbox::SimReceiver>>>,
    /// The key fence of drives that start from now on.
    key_fence: RefCell<stria_engine::rewrap::KeyFence>,
    /// The states of the buckets as each drive last got them.
    bucket_states: Vec<RefCell<Arc<BucketStates>>>,
    watch: InvariantChecker,
}

/// Returns the peer address of the host whose first drive is `drive`.
#[must_use]
pub fn address(drive: u16) -> SocketAddr {
    let [high, low] = drive.to_be_bytes();
    ([10, 0, high, low], 7000).into()
}

impl SimCluster {
    /// Creates a cluster on the first machines, one per element of `states`, numbered from 1. The
    /// other machines join when they are started. Each is a host with one drive, and has one core
    /// per volume. No drive is running yet.
    #[must_use]
    pub fn new(machines: Vec<Machine>, config: StoreConfig, states: &[DriveState]) -> Rc<Self> {
        let layout = |machine: &Machine| HostLayout { cores: machine.shards(), drives: 1 };
        let layouts: Vec<_> = machines.iter().map(layout).collect();
        Self::on_hosts(machines, &layouts, config, states)
    }

    /// Like [`Self::new`], but consecutive machines are the drives of the hosts in `layouts`.
    pub(crate) fn on_hosts(
        machines: Vec<Machine>,
        layouts: &[HostLayout],
        config: StoreConfig,
        states: &[DriveState],
    ) -> Rc<Self> {
        let (world, hosts) = (machines[0].world.clone(), SimHost::all(layouts));
        let mut map = ClusterMap::default();
        let drives = hosts.iter().flat_map(|host| host.drives.clone().map(move |drive| (host, drive)));
        for ((host, drive), state) in drives.zip(states) {
            let new = host.new_drive(drive, machines[usize::from(drive) - 1].shards(), *state);
            map = map.apply(&MapChange::RegisterDrive(DriveId(drive), new)).expect("a new drive");
        }
        let entries = initial_mappings(&map, config.pg_count);
        let map = map.apply(&MapChange::SetMappings(entries)).expect("never refused");
        let cluster = Rc::new(Self {
            network: SimNetwork::new(world.clone()),
            config,
            log_bytes_max: Cell::new(world.rng(|rng| *rng.pick(&[4 << 10, 64 << 10, 64 << 10]))),
            erasure: Cell::default(),
            receiver: RefCell::default(),
            key_fence: RefCell::default(),
            bucket_states: machines.iter().map(|_| RefCell::default()).collect(),
            scrubs: Cell::new(true),
            checks_invariants: Cell::new(true),
            corrupted_drive: Cell::new(None),
            reports_flush_latency: Cell::new(true),
            cuts_heartbeats: Cell::new(true),
            hold_down: Cell::default(),
            commit_delay_ns_max: Cell::new(COMMIT_DELAY_NS_MAX),
            watch: InvariantChecker::new(machines.len(), config.pg_count),
            world,
            up: machines.iter().map(|_| RefCell::default()).collect(),
            incarnations: machines.iter().map(|_| RefCell::default()).collect(),
            reachability: machines.iter().map(|_| Cell::new(Reachability::GOOD)).collect(),
            last_heartbeat_ns: machines.iter().map(|_| Cell::new(0)).collect(),
            reached_ns: machines.iter().map(|_| Cell::new(0)).collect(),
            awaits_map: vec![Cell::new(false); machines.len()],
            outdated_since_ns: vec![Cell::new(None); machines.len()].into(),
            rebalance_bytes_per_s: Cell::new(Some(4 << 20)),
            reachability_changed: Notify::default(),
            hosts,
            machines,
            map: RefCell::new(Arc::new(map)),
        });
        cluster.world.spawn(cluster.clone().supervise());
        let (watched, due_ns) = (Rc::downgrade(&cluster), Cell::new(0));
        cluster.world.watch(move || {
            if let Some(cluster) = watched.upgrade().filter(|cluster| cluster.world.now_ns() >= due_ns.get())
            {
                due_ns.set(cluster.world.now_ns() + CHECK_INTERVAL_NS);
                cluster.check();
            }
        });
        cluster
    }

    /// Checks the invariants of the protocol.
    fn check(&self) {
        let looked = self.watch.check(&self.map.borrow(), &self.up, |drive| self.metadata_lease(drive.0)());
        if let Err(broken) = looked {
            assert!(!self.checks_invariants.get(), "{broken}{}", self.describe());
        }
    }

    /// Waits until some drive enters another protocol phase in `pg`, and returns that drive.
    pub async fn next_phase_change(&self, pg: PgId) -> u16 {
        self.watch.next_phase_change(pg).await
    }

    /// Makes map changes slow, as during a Raft election, or fast again.
    pub fn slow_metadata(&self, is_slow: bool) {
        self.commit_delay_ns_max.set(if is_slow { SLOW_COMMIT_DELAY_NS_MAX } else { COMMIT_DELAY_NS_MAX });
    }

    /// Number of drives.
    #[must_use]
    pub fn count(&self) -> u16 {
        self.machines.len() as u16
    }

    /// Number of shards of a drive.
    #[must_use]
    pub fn shards(&self, drive: u16) -> u16 {
        self.machines[usize::from(drive) - 1].shards()
    }

    /// Whether every PG has three members, and no drive is being removed.
    #[must_use]
    pub fn is_fully_redundant(&self) -> bool {
        let map = self.map.borrow();
        map.pgs.iter().all(|entry| entry.acting.len() == 3)
            && map.drives.values().all(|drive| drive.state != DriveState::Leaving)
    }

    /// Returns the routers of a drive's shards, or none if it is down.
    #[must_use]
    pub fn routers(&self, drive: u16) -> Vec<Router<SimEnv>> {
        self.up[usize::from(drive) - 1]
            .borrow()
            .as_ref()
            .map(|drive| drive.routers.clone())
            .unwrap_or_default()
    }

    /// Returns a running drive.
    ///
    /// # Panics
    /// If it is down.
    #[must_use]
    pub fn drive(&self, drive: u16) -> Drive {
        self.up[usize::from(drive) - 1].borrow().clone().expect("the drive is up")
    }

    /// Forwards the PG reports of one shard to the control plane.
    async fn report(self: Rc<Self>, drive: u16, router: Router<SimEnv>) {
        let cluster = router.cluster().expect("it joined");
        loop {
            self.until_receives_maps(drive).await;
            let progress = cluster.next_reports().await;
            if !self.reachability[usize::from(drive) - 1].get().receives_maps {
                continue;
            }
            let map = self.map.borrow().clone();
            let entries: Vec<_> =
                progress.into_iter().filter_map(|report| apply_report(&map, report)).collect();
            self.propose(entries).await;
            router.env().sleep(REPORT_NS).await;
        }
    }

    /// Forwards one shard's reports about lagging and rejoining drives to the control plane.
    async fn report_sync(self: Rc<Self>, drive: u16, router: Router<SimEnv>) {
        let cluster = router.cluster().expect("it joined");
        loop {
            let change = MapChange::ReportSync(cluster.next_sync_report().await);
            self.until_receives_maps(drive).await;
            self.commit_unless_outdated(&change).await;
        }
    }

    /// Forwards the progress of one shard's erasure maintenance to the control plane.
    async fn report_erasure(self: Rc<Self>, drive: u16, erasure: Rc<ErasureMaintenance<SimEnv>>) {
        loop {
            let changes = erasure.next_changes().await;
            self.until_receives_maps(drive).await;
            changes.iter().for_each(|change| self.change(change));
        }
    }

    /// Cuts or heals the inbound connections of a drive's host, and with `both_ways` its outbound
    /// ones too.
    pub fn cut_links(&self, drive: u16, is_cut: bool, both_ways: bool) {
        let (here, all) = (self.address(drive), self.hosts.iter().map(|host| address(host.id())));
        for there in all.filter(|there| *there != here) {
            let ways = [(there, here), (here, there)];
            for (from, to) in ways.into_iter().take(1 + usize::from(both_ways)) {
                if is_cut { self.network.cut(from, to) } else { self.network.heal(from, to) }
            }
        }
    }

    /// Sets the connectivity between a drive and the control plane.
    pub fn set_reachability(&self, drive: u16, reachability: Reachability) {
        let nth = usize::from(drive) - 1;
        if reachability.receives_maps && !self.reachability[nth].replace(reachability).receives_maps {
            let late_ns = self.world.rng(|rng| rng.below(RECONNECT_NS_MAX));
            self.reached_ns[nth].set(self.world.now_ns() + late_ns);
        }
        self.reachability[nth].set(reachability);
        self.reachability_changed.notify_all();
    }

    /// Makes the heartbeat of an unreachable drive time out at once.
    pub fn expire_heartbeat(&self, drive: u16) {
        self.last_heartbeat_ns[usize::from(drive) - 1].set(0);
    }

    /// Waits until a drive can receive maps.
    async fn until_receives_maps(&self, drive: u16) {
        loop {
            let reachability_changed = self.reachability_changed.notified();
            let nth = usize::from(drive) - 1;
            match self.reachability[nth].get().receives_maps {
                true if self.world.now_ns() >= self.reached_ns[nth].get() => return,
                true => self.world.sleep_until(self.reached_ns[nth].get()).await,
                false => reachability_changed.await,
            }
        }
    }

    /// Proposes new PG mappings. Other map changes may be committed first.
    async fn propose(self: &Rc<Self>, entries: Vec<(u16, stria_placement::PgMapping)>) {
        if !entries.is_empty() {
            self.commit_unless_outdated(&MapChange::SetMappings(entries)).await;
        }
    }

    /// Commits a change after a random delay. It is rejected if its drive has restarted by then.
    async fn commit_unless_outdated(self: &Rc<Self>, change: &MapChange) {
        let late_ns = self.world.rng(|rng| rng.below(self.commit_delay_ns_max.get()));
        self.world.sleep_until(self.world.now_ns() + late_ns).await;
        if self.map.borrow().apply(change).is_ok() {
            self.change(change);
        }
    }

    /// Multiplies the latency of a drive's disks by `times`.
    pub fn slow_down(&self, drive: u16, times: u64) {
        let faults = Faults { slow_times: times, ..Faults::default() };
        self.disks(drive).iter().for_each(|disk| disk.set_faults(faults));
    }

    /// Makes the I/O of a drive hang, or lets it complete.
    pub fn set_hung(&self, drive: u16, is_hung: bool) {
        self.disks(drive).iter().for_each(|disk| disk.set_hung(is_hung));
    }

    fn disks(&self, drive: u16) -> &[SimDisk] {
        &self.machines[usize::from(drive) - 1].disks
    }

    /// Returns the disk of a drive that holds `volume`.
    #[must_use]
    pub fn disk(&self, drive: u16, volume: VolumeId) -> &SimDisk {
        &self.disks(drive)[usize::from(volume.0)]
    }

    /// Sets or clears a drive's slow flag in the map, which moves its primaries away or back.
    pub fn mark_slow(self: &Rc<Self>, drive: u16, is_slow: bool) {
        let drive = DriveId(drive);
        let incarnation = self.map.borrow().drives[&drive].incarnation;
        let change = MapChange::SetSlow { drive, incarnation, is_slow };
        // The change is rejected if the drive has stopped.
        if self.map.borrow().apply(&change).is_ok() {
            self.change(&change);
        }
    }

    /// Returns the size of the largest in-memory PG log on any running shard, in bytes.
    #[must_use]
    pub fn log_bytes(&self) -> u64 {
        let routers = (1..=self.count()).flat_map(|drive| self.routers(drive));
        routers.filter_map(|router| Some(router.cluster()?.lag().log_bytes)).max().unwrap_or(0)
    }

    /// Commits a map change.
    pub fn change(self: &Rc<Self>, change: &MapChange) {
        let mut map = self.map.borrow().apply(change).expect("the change fits");
        let leaving =
            map.drives.iter().filter(|(_, drive)| drive.state == DriveState::Leaving).map(|(id, _)| *id);
        for id in leaving.collect::<Vec<_>>() {
            // This is rejected while the drive still stores PGs.
            if let Ok(without) = map.apply(&MapChange::SetState(id, DriveState::Removed)) {
                map = without;
            }
        }
        *self.map.borrow_mut() = Arc::new(map);
        for since_ns in self.outdated_since_ns.iter() {
            since_ns.set(since_ns.get().or(Some(self.world.now_ns())));
        }
        (1..=self.count()).for_each(|drive| self.deliver_map(drive));
    }

    /// Returns the test of a drive's metadata lease. That lasts as long as the real one could, so
    /// the drive may have renewed it just before the commit of the first map that it lacks.
    fn metadata_lease(&self, drive: u16) -> impl Fn() -> bool + 'static {
        let (world, outdated_since_ns) = (self.world.clone(), self.outdated_since_ns.clone());
        let lease_ns = stria_placement::METADATA_LEASE.as_nanos() as u64;
        move || {
            outdated_since_ns[usize::from(drive) - 1].get().is_none_or(|ns| world.now_ns() < ns + lease_ns)
        }
    }

    /// Delivers the newest map to a drive, and through it to its host's gateways, after a random
    /// delay.
    fn deliver_map(self: &Rc<Self>, drive: u16) {
        // Hundreds of drives would otherwise apply the same map hundreds of times.
        if self.world.is_timed() && self.awaits_map[usize::from(drive) - 1].replace(true) {
            return;
        }
        let cluster = self.clone();
        self.world.spawn(async move {
            loop {
                cluster.until_receives_maps(drive).await;
                let late_ns = cluster.world.rng(|rng| rng.below(MAP_DELAY_NS_MAX));
                cluster.world.sleep_until(cluster.world.now_ns() + late_ns).await;
                if cluster.reachability[usize::from(drive) - 1].get().receives_maps {
                    break;
                }
            }
            let map = cluster.map.borrow().clone();
            cluster.awaits_map[usize::from(drive) - 1].set(false);
            cluster.outdated_since_ns[usize::from(drive) - 1].set(None);
            let mut gateways = cluster.gateways(drive);
            for router in cluster.routers(drive).iter().filter(|it| !it.env().scope().is_cancelled()) {
                router.cluster().expect("it joined").on_map(map.clone());
                gateways.drain(..).for_each(|gateway| gateway.on_map(&map));
            }
        });
    }

    /// Returns a random member of the cluster, which may be down.
    #[must_use]
    pub fn any(&self) -> u16 {
        let all: Vec<u16> = (1..=self.count()).filter(|drive| self.has(*drive)).collect();
        self.world.rng(|rng| *rng.pick(&all))
    }

    /// Whether a drive is a member of the cluster. It may be down.
    #[must_use]
    pub fn has(&self, drive: u16) -> bool {
        self.map.borrow().drives.get(&DriveId(drive)).is_some_and(|drive| drive.state != DriveState::Removed)
    }

    /// Whether a drive is a member of the cluster and running.
    #[must_use]
    pub fn serves(&self, drive: u16) -> bool {
        self.has(drive) && self.up[usize::from(drive) - 1].borrow().is_some()
    }

    /// Whether the removal of a drive has begun and not ended.
    #[must_use]
    pub fn is_leaving(&self, drive: u16) -> bool {
        self.map.borrow().drives.get(&DriveId(drive)).is_some_and(|drive| drive.state == DriveState::Leaving)
    }

    /// Whether the map marks every drive as up.
    #[must_use]
    pub fn are_all_up(&self) -> bool {
        self.map.borrow().drives.values().all(|drive| drive.is_up)
    }

    /// Returns the primary of a PG in its newest epoch.
    #[must_use]
    pub fn primary(&self, pg: PgId) -> u16 {
        self.map.borrow().mapping(pg).expect("all have one").primary.0
    }

    /// Returns the acting set of a PG.
    #[must_use]
    pub fn acting(&self, pg: PgId) -> Vec<u16> {
        self.map.borrow().mapping(pg).expect("all have one").acting.iter().map(|drive| drive.0).collect()
    }

    /// Whether a drive is the serving primary of a PG.
    #[must_use]
    pub fn is_serving(&self, drive: u16, pg: PgId) -> bool {
        let up = self.up[usize::from(drive) - 1].borrow();
        up.iter().flat_map(|up| &up.routers).any(|router| router.is_serving(pg))
    }

    /// Whether a PG has learners.
    #[must_use]
    pub fn moves(&self, pg: PgId) -> bool {
        self.map.borrow().mapping(pg).is_some_and(|entry| !entry.learners.is_empty())
    }

    /// Whether every PG is on its target drives, has a serving primary, and has replicas that are
    /// all up to date.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        let map = self.map.borrow().clone();
        let moves = |entry: &stria_placement::PgMapping| {
            entry.transfer_target.is_some() || !entry.learners.is_empty() || entry.last_acting != entry.acting
        };
        if map.pgs.iter().any(|entry| moves(entry)) || !plan_changes(&map, REBALANCE_LIMITS).is_empty() {
            return false;
        }
        let must_rejoin = |(id, drive): (&DriveId, &stria_placement::Drive)| {
            drive.is_up && !drive.is_slow && self.serves(id.0) && !map.sync.is_in_sync(*id)
        };
        if map.drives.iter().any(must_rejoin) || map.drives.values().any(|drive| drive.is_excluded()) {
            return false;
        }
        let is_unconfirmed =
            |drive: u16| self.serves(drive) && self.drive(drive).stores.iter().any(Store::has_discarded_tail);
        if (1..=self.count()).any(is_unconfirmed) {
            return false;
        }
        (0..self.config.pg_count).map(PgId).all(|pg| {
            let entry = map.mapping(pg).expect("all have one");
            let is_serving = |router: &Router<SimEnv>| router.is_serving(pg);
            let reached = |drive: &DriveId| {
                let up = self.up[usize::from(drive.0) - 1].borrow();
                up.as_ref().map(|up| (up.store_of(pg).last_record(pg), up.store_of(pg).is_incomplete(pg)))
            };
            let of_primary = reached(&entry.primary);
            self.routers(entry.primary.0).iter().any(is_serving)
                && entry.acting.iter().all(|drive| reached(drive) == of_primary)
        })
    }

    /// Describes the state of every PG on every drive, for failure messages.
    #[must_use]
    pub fn describe(&self) -> String {
        let mut text = format!("\n{:?}", self.map.borrow().sync);
        for (drive, up) in (1..).zip(&self.up) {
            let stores = up.borrow().as_ref().map(|up| up.stores.clone()).unwrap_or_default();
            for (shard, store) in stores.iter().enumerate() {
                let stats = store.stats();
                text += &format!(
                    "\ndrive {drive}, shard {shard}: {} rows, {} of {} bytes free, {} WAL segments with {} live bytes",
                    stats.rows,
                    stats.free_bytes,
                    stats.volume_bytes,
                    stats.log_segments,
                    stats.live_log_bytes
                );
            }
        }
        for pg in (0..self.config.pg_count).map(PgId) {
            text += &format!("\nplacement group {}: {:?}", pg.0, self.map.borrow().mapping(pg));
            for drive in 1..=self.count() {
                let routers = self.routers(drive);
                let shards = self.machines[usize::from(drive) - 1].shards();
                let Some(router) = routers.get(usize::from(pg.owner(shards).0)) else { continue };
                let state = router
                    .cluster()
                    .map(|cluster| format!("{:?}", cluster.pg_status(pg)))
                    .unwrap_or_default();
                text += &format!("\n  drive {drive}: {state}");
            }
        }
        text
    }

    /// Waits up to this many simulated seconds for [`SimCluster::is_clean`], and returns whether it
    /// holds.
    pub async fn wait_until_clean(&self, seconds: u64) -> bool {
        let until_ns = self.world.now_ns() + seconds * 1_000_000_000;
        let env = SimEnv::new(self.world.clone(), 0);
        while self.world.now_ns() < until_ns {
            if self.is_clean() {
                env.sleep(COMMIT_POINT_NS_MAX).await;
                return true;
            }
            env.sleep(supervisor::TICK_NS / 2).await;
        }
        false
    }
}
