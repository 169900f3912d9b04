//! The server process of a simulated host, and the start and the stop of its drives.
//!
//! Each core of a process has one `Transport`, and a gateway that is independent of the drives. The
//! shards of each drive run in task scopes on some of the cores. A drive stops alone through the
//! shipped [`stria_drive::fence`], and starts again in the same process.

use std::{
    cell::{Cell, RefCell},
    net::SocketAddr,
    ops::RangeInclusive,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use stria_base::{BucketStates, CoreId, PgId};
use stria_drive::{ClusterJoin, Maintenance};
use stria_engine::cache::BodyCache;
use stria_env::{
    Env, LocalBoxFuture,
    sync::{Either, Notify, join_all, race},
};
use stria_pg::{
    ClusterOptions, ErasureMaintenance, GatewayOptions, PgClient, Router, Transport, TransportOptions,
    peering::Epoch,
};
use stria_placement::{Drive as DriveEntry, DriveId, DriveState, Location, MapChange, ProcessId};
use stria_store::{ScrubConfig, StoreConfig};

use super::{SimCluster, address};
use crate::{
    drive::{self, Drive, Machine},
    world::{SimDisk, SimEnv, mesh},
};

/// Scrub period of drives that should hardly scrub: one day, in nanoseconds.
const SCRUB_NS: u64 = 86_400_000_000_000;
/// Choices for the longest delay until a core fences a drive, in nanoseconds. The longest lets the
/// supervisor and the other drives react to a drive that has stopped only in part.
const FENCE_DELAYS_NS_MAX: [u64; 4] = [10_000, 1_000_000, 1_000_000, 200_000_000];

/// The numbers of cores and drives of a host.
#[derive(Clone, Copy, Debug)]
pub struct HostLayout {
    /// Number of cores.
    pub cores: u16,
    /// Number of drives.
    pub drives: u16,
}

/// A host. It outlives its processes.
pub(super) struct SimHost {
    /// The host's drives. The first one also identifies the host in the network and the scheduler.
    pub(super) drives: RangeInclusive<u16>,
    cores: u16,
    /// Number of processes that have been started.
    starts: Cell<u64>,
    process: RefCell<Option<Rc<Process>>>,
    /// The transports of all processes, including those that were killed.
    transports: RefCell<Vec<Transport<SimEnv>>>,
}

/// A transport and its shards reference each other, and would keep the disks of every seed in
/// memory.
impl Drop for SimHost {
    fn drop(&mut self) {
        for transport in self.transports.take() {
            self.drives.clone().for_each(|drive| transport.detach(DriveId(drive)));
        }
    }
}

/// One run of a host's server.
struct Process {
    id: ProcessId,
    cores: Vec<HostCore>,
    ended: Notify,
}

/// The parts of a process that belong to one core and to no drive.
struct HostCore {
    env: SimEnv,
    transport: Transport<SimEnv>,
    gateway: PgClient<SimEnv>,
}

/// One incarnation of a drive.
#[derive(Clone, Default)]
pub(super) struct Incarnation {
    pub(super) number: u64,
    /// The core on which each shard runs.
    placement: Vec<CoreId>,
}

impl SimHost {
    /// Creates one host per layout. Their drives are numbered consecutively from 1.
    pub(super) fn all(layouts: &[HostLayout]) -> Vec<Self> {
        let mut last = 0;
        let host = |layout: &HostLayout| {
            let drives = last + 1..=last + layout.drives;
            last += layout.drives;
            Self {
                drives,
                cores: layout.cores,
                starts: Cell::new(0),
                process: RefCell::default(),
                transports: RefCell::default(),
            }
        };
        layouts.iter().map(host).collect()
    }

    pub(super) fn id(&self) -> u16 {
        *self.drives.start()
    }

    pub(super) fn has_several_drives(&self) -> bool {
        self.drives.len() > 1
    }

    /// Returns the map entry with which a drive of this host joins.
    pub(super) fn new_drive(&self, drive: u16, shards: u16, state: DriveState) -> DriveEntry {
        let host = if self.has_several_drives() { format!("host-{}", self.id()) } else { String::new() };
        DriveEntry {
            address: address(self.id()).to_string(),
            shards,
            store: drive.to_string(),
            incarnation: 1,
            process_id: self.process_id(1),
            is_up: true,
            state,
            location: Location { host, ..Location::default() },
            ..DriveEntry::default()
        }
    }

    /// Returns the number of the current or last process.
    pub(super) fn starts(&self) -> u64 {
        self.starts.get()
    }

    /// Whether the process with this number is running.
    pub(super) fn runs(&self, process: u64) -> bool {
        self.starts() == process && self.process.borrow().is_some()
    }

    fn process_id(&self, start: u64) -> ProcessId {
        ProcessId(u64::from(self.id()) << 32 | start)
    }

    fn process(&self) -> Option<Rc<Process>> {
        self.process.borrow().clone()
    }
}

impl SimCluster {
    pub(super) fn host(&self, drive: u16) -> &SimHost {
        self.hosts.iter().find(|host| host.drives.contains(&drive)).expect("every drive has a host")
    }

    /// Returns all drives on the host of `drive`.
    #[must_use]
    pub fn drives_on_host(&self, drive: u16) -> RangeInclusive<u16> {
        self.host(drive).drives.clone()
    }

    /// Returns the peer address of the host of `drive`.
    #[must_use]
    pub fn address(&self, drive: u16) -> SocketAddr {
        address(self.host(drive).id())
    }

    /// Returns the gateways through which clients reach the host of `drive`, one per core. There
    /// are none if the host is down.
    #[must_use]
    pub fn gateways(&self, drive: u16) -> Vec<PgClient<SimEnv>> {
        self.host(drive).process().iter().flat_map(|it| &it.cores).map(|it| it.gateway.clone()).collect()
    }

    /// Returns the transports of the host of `drive`, one per core.
    #[must_use]
    pub fn transports(&self, drive: u16) -> Vec<Transport<SimEnv>> {
        self.host(drive).process().iter().flat_map(|it| &it.cores).map(|it| it.transport.clone()).collect()
    }

    /// Starts a drive, and first the process of its host if that is not running. Returns early if
    /// the process is killed meanwhile.
    ///
    /// # Panics
    /// When its store does not open.
    pub fn start<'a>(self: &'a Rc<Self>, drive: u16) -> LocalBoxFuture<'a, ()> {
        // With a boxed future, the tasks of a drive are compiled only in this crate.
        Box::pin(async move {
            let host = self.host(drive);
            if host.process().is_none() {
                self.until_receives_maps(drive).await;
            }
            let process = host.process().unwrap_or_else(|| self.start_process(host));
            race(process.ended.notified(), self.start_drive(drive, &process)).await;
        })
    }

    /// Starts the drives on the host of `drive` concurrently. A drive that has been removed, or is
    /// being removed from a host that has others, stays down.
    pub async fn start_host(self: &Rc<Self>, drive: u16) {
        let host = self.host(drive);
        let is_replaced = |drive: u16| {
            host.has_several_drives()
                && self.map.borrow().drives[&DriveId(drive)].state == DriveState::Leaving
        };
        let drives = host.drives.clone().filter(|drive| self.has(*drive) && !is_replaced(*drive));
        join_all(drives.map(|drive| self.start(drive))).await;
    }

    fn start_process(&self, host: &SimHost) -> Rc<Process> {
        host.starts.update(|starts| starts + 1);
        let (id, memory_bytes) = (host.process_id(host.starts.get()), self.log_bytes_max.get());
        let core = |(core, port)| {
            let env = SimEnv::on(self.world.clone(), host.id(), core);
            let net = self.network.join(&env, address(host.id()));
            let options = TransportOptions {
                core: env.core(),
                process: id,
                attachment_bytes_max: memory_bytes,
                recovery_bytes_max: 2 * memory_bytes,
                timeouts: Default::default(),
            };
            let transport = Transport::start(env.clone(), net, port, options);
            host.transports.borrow_mut().push(transport.clone());
            let cache = Rc::new(RefCell::new(BodyCache::new(0)));
            let options = GatewayOptions { cache, transfer_bytes: memory_bytes, erasure: self.erasure.get() };
            let gateway = PgClient::for_host(env.clone(), transport.clone(), options);
            HostCore { env, transport, gateway }
        };
        let ports = mesh(&self.world, host.cores, drive::MESSAGE_NS_MAX, |_, _, _| {});
        let cores = (0..).zip(ports).map(core).collect();
        let process = Rc::new(Process { id, cores, ended: Notify::default() });
        host.process.replace(Some(process.clone()));
        process
    }

    async fn start_drive(self: &Rc<Self>, drive: u16, process: &Rc<Process>) {
        let (nth, host) = (usize::from(drive) - 1, self.host(drive));
        self.until_receives_maps(drive).await;
        let incarnation = self.incarnations[nth].borrow().number + 1;
        if incarnation > 1 && !self.has(drive) {
            // The drive was removed while it waited for the control plane, which would now reject
            // it.
            return;
        }
        let shards = self.shards(drive);
        let first_core =
            if host.has_several_drives() { self.world.rng(|rng| rng.below(host.cores.into())) } else { 0 };
        let core_of = |shard| CoreId((first_core as u16 + shard) % host.cores);
        let placement: Vec<CoreId> = (0..shards).map(core_of).collect();
        process.cores.iter().for_each(|core| core.transport.place(DriveId(drive), placement.clone()));
        self.incarnations[nth].replace(Incarnation { number: incarnation, placement: placement.clone() });
        self.last_heartbeat_ns[nth].set(self.world.now_ns());
        let known = self.map.borrow().drives.get(&DriveId(drive)).cloned();
        if known.as_ref().is_none_or(|it| (it.incarnation, it.process_id) != (incarnation, process.id)) {
            let known = known.unwrap_or_else(|| host.new_drive(drive, shards, DriveState::Active));
            let entry =
                DriveEntry { incarnation, process_id: process.id, is_up: true, is_slow: false, ..known };
            self.change(&MapChange::RegisterDrives(vec![(DriveId(drive), entry)]));
        }
        let me = ClusterOptions {
            drive: DriveId(drive),
            incarnation,
            is_new: incarnation == 1,
            frames_at_start: 0,
            log_bytes_max: self.log_bytes_max.get(),
            rebalance_bytes_per_s: self.rebalance_bytes_per_s.get(),
            // The clusters with the shortest log backfill most often.
            backfill_page_keys: if self.log_bytes_max.get() < 64 << 10 { 4 } else { stria_pg::KEYS_PER_PAGE },
            async_lag_max: Duration::from_secs(1),
        };
        let (map, process) = (self.map.borrow().clone(), process.clone());
        let has_metadata_lease: stria_pg::HasMetadataLease = Rc::new(self.metadata_lease(drive));
        let joining = move |env: &SimEnv| {
            let core = &process.cores[usize::from(placement[usize::from(env.shard().0)].0)];
            env.scope().share_core_with(core.env.scope());
            let has_metadata_lease = has_metadata_lease.clone();
            ClusterJoin { transport: core.transport.clone(), me, has_metadata_lease, map: map.clone() }
        };
        let machine =
            Machine { host: host.id(), joining: Some(Rc::new(joining)), ..self.machines[nth].clone() };
        let config = StoreConfig { shards, ..self.config };
        let up = drive::open(machine, config).await.expect("the drive comes up");
        up.routers.iter().for_each(|router| self.start_jobs(drive, router));
        *self.up[nth].borrow_mut() = Some(up);
        self.deliver_map(drive);
    }

    fn start_jobs(self: &Rc<Self>, drive: u16, router: &Router<SimEnv>) {
        let period_ns = if self.scrubs.get() { 0 } else { SCRUB_NS };
        let scrubbing = ScrubConfig { deep_ns: period_ns, shallow_ns: period_ns, ..ScrubConfig::default() };
        self.receiver.borrow().iter().for_each(|receiver| receiver.attach(router));
        router.engine().rewrapping().set_key_fence(self.key_fence.borrow().clone());
        drop(router.engine().set_bucket_states(&self.bucket_states[usize::from(drive) - 1].borrow()));
        Maintenance::new(router.clone()).start(scrubbing);
        router.env().spawn(self.clone().report(drive, router.clone()));
        router.env().spawn(self.clone().report_sync(drive, router.clone()));
        let erasure = ErasureMaintenance::start(router, self.erasure.get()).expect("it joined");
        router.env().spawn(self.clone().report_erasure(drive, erasure));
    }

    /// Gives a drive the states of the buckets, which it keeps across restarts.
    pub fn set_bucket_states(&self, drive: u16, states: Arc<BucketStates>) {
        self.routers(drive).iter().for_each(|router| drop(router.engine().set_bucket_states(&states)));
        self.bucket_states[usize::from(drive) - 1].replace(states);
    }

    /// Kills the process of the host of `drive`, or cuts its power.
    pub fn kill(self: &Rc<Self>, drive: u16, is_power_cut: bool) {
        let host = self.host(drive);
        // The checker must see what is durable on the drives before they go down.
        self.check();
        host.drives.clone().for_each(|drive| drop(self.up[usize::from(drive) - 1].take()));
        host.process.take().inspect(|process| process.ended.notify_all());
        self.world.kill(host.id());
        self.network.leave(address(host.id()));
        let end = if is_power_cut { SimDisk::power_cut } else { SimDisk::process_kill };
        host.drives.clone().flat_map(|drive| self.disks(drive)).for_each(end);
    }

    /// Stops a running drive as its host does after a failure, and proposes the report of that
    /// stop. The drive may be started again at once. Returns `false` if the process was killed
    /// first.
    pub async fn stop(self: &Rc<Self>, drive: u16) -> bool {
        let nth = usize::from(drive) - 1;
        let process = self.host(drive).process().expect("the drive is up");
        let (shards, incarnation) = (self.drive(drive), self.incarnations[nth].borrow().clone());
        let delay_ns_max = self.world.rng(|rng| *rng.pick(&FENCE_DELAYS_NS_MAX));
        let fences = process.cores.iter().map(|core| core.fence(drive, &shards, &incarnation, delay_ns_max));
        let Either::Second(active) = race(process.ended.notified(), join_all(fences)).await else {
            return false;
        };
        self.check();
        drop(self.up[nth].take());
        // The drain: each write that was submitted before the fence has now landed, or never will.
        self.disks(drive).iter().for_each(SimDisk::process_kill);
        let (cluster, active) = (self.clone(), active.concat());
        let stopped = MapChange::Stopped { drive: DriveId(drive), incarnation: incarnation.number, active };
        self.world.spawn(async move {
            cluster.until_receives_maps(drive).await;
            cluster.commit_unless_outdated(&stopped).await;
        });
        true
    }
}

impl HostCore {
    /// Fences the shards that `drive` has on this core, after a random delay.
    async fn fence(
        &self,
        drive: u16,
        shards: &Drive,
        incarnation: &Incarnation,
        delay_ns_max: u64,
    ) -> Vec<(PgId, Epoch)> {
        let placed = shards.routers.iter().zip(&incarnation.placement);
        let own = placed.filter(|(_, core)| **core == self.env.core());
        let own: Vec<_> = own.map(|(router, _)| router.clone()).collect();
        let (env, transport) = (self.env.clone(), self.transport.clone());
        let fencing = self.env.run(async move {
            env.sleep(env.random() % delay_ns_max).await;
            let active = stria_drive::fence(&transport, DriveId(drive), &own);
            own.iter().for_each(|router| router.env().cancel());
            active
        });
        fencing.await.unwrap_or_default()
    }
}
