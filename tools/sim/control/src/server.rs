//! The process of a simulated host. It stands in for the server around `stria-member`: it starts
//! and restarts the drives, publishes their snapshots to a gateway, and shuts down gracefully.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    future::poll_fn,
    pin::{Pin, pin},
    rc::Rc,
    sync::{Arc, atomic::Ordering::Relaxed},
    task::Poll,
    time::Duration,
};

use stria_base::{PgId, Secret};
use stria_member::{
    DriveFailure, DriveServices, MemberDrive, MemberHandle, MemberIdentity, PeerRaftTransport,
    RegistrationQueue,
    lease::{LeaseHolder, MetadataLease},
    startup, supervise,
};
use stria_meta::{Command, Consensus, MemoryDisk, MetaStoreError, RaftMember, Snapshot, raft::LocalDrives};
use stria_peer::{
    LocalStats, PeerPort, PendingResponse, PortOptions, clock::mono_now, drive_key::DriveKey,
    join::JoinBundle,
};
use stria_placement::{Drive, DriveId, DriveKeys, HostId, Location, MapChange, ProcessId};
use stria_supervisor::{ExitReason, bootstrap::StartingDrive, disaster::SurvivingCopy};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use tracing::Instrument;

use crate::{
    disaster,
    disk::{PowerSupply, SimDisk},
    network::address_of,
    replicas::StubShard,
    timeline::now,
    world::Environment,
};

const PHI_THRESHOLD: u8 = 8;
const RESTART_DELAY: Duration = Duration::from_secs(1);
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_secs(10);
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(6);

/// A drive whose Raft instance runs.
#[derive(Clone)]
pub struct RunningDrive {
    pub member: MemberDrive,
    /// Set once the drive has joined.
    pub shard: Option<Rc<StubShard>>,
}

/// The replicas of a drive, as peers can ask about them.
struct ReplicaStatuses(watch::Receiver<Vec<SurvivingCopy>>);

impl DriveServices for ReplicaStatuses {
    fn upgrade_hold(&self) -> Option<u16> {
        None
    }

    fn replica_status(&self, pg: PgId) -> PendingResponse<'_> {
        let status = self.0.borrow().get(usize::from(pg.0)).map(disaster::encode_copy);
        Box::pin(async { status })
    }

    fn load_samples(&self, _first_slot: u64) -> Option<Vec<u8>> {
        None
    }
}

/// One run of a host's server.
pub struct Server {
    pub id: HostId,
    pub environment: Rc<Environment>,
    pub power: Arc<PowerSupply>,
    pub drives: RefCell<BTreeMap<DriveId, RunningDrive>>,
    /// The lease and the state with which the gateways authorize requests.
    pub lease: MetadataLease,
    pub state: RefCell<Arc<Snapshot>>,
    /// Set when a graceful shutdown has stopped serving, and when it has ended.
    is_closed: Cell<bool>,
    pub has_exited: Cell<bool>,
    port: PeerPort,
    local_drives: LocalDrives,
    registrations: RegistrationQueue,
}

fn secret() -> Secret {
    Secret("0123456789abcdef0123456789abcdef".into())
}

fn raft_failure(error: MetaStoreError) -> DriveFailure {
    DriveFailure::Exit(ExitReason::RaftStorageFailed(error.to_string()))
}

impl Server {
    /// Returns the server, and the future that runs it.
    pub fn start(
        id: HostId,
        environment: Rc<Environment>,
        disks: Vec<Rc<SimDisk>>,
    ) -> (Rc<Self>, impl Future<Output = ()>) {
        let (power, hosts) = (Arc::<PowerSupply>::default(), environment.shape.hosts);
        let options = PortOptions {
            host: id,
            seeds: (1..=hosts)
                .filter(|_| hosts > 1)
                .map(|host| address_of(HostId(host)).to_string())
                .collect(),
            discovery: None,
            process_id: environment.timeline.bits(),
            initial_drives: disks.iter().map(|disk| disk.id).collect(),
            certificate: None,
        };
        let network = Box::new(environment.network.bind(id, power.clone()));
        let (port, serve_port) = PeerPort::start_as_task(network, address_of(id), options);
        let server = Rc::new(Self {
            id,
            environment,
            power,
            drives: RefCell::default(),
            lease: MetadataLease::new(LeaseHolder::Host(id), Default::default()),
            state: RefCell::default(),
            is_closed: Cell::new(false),
            has_exited: Cell::new(false),
            port,
            local_drives: LocalDrives::default(),
            registrations: RegistrationQueue::default(),
        });
        let this = server.clone();
        let run = async move {
            let mut drives = JoinSet::new();
            for disk in disks {
                let span = tracing::info_span!("drive", id = disk.id.0);
                drives.spawn_local(this.clone().keep_running(disk).instrument(span));
            }
            serve_port.await;
        };
        (server, run)
    }

    /// Returns the drives that have joined.
    pub fn serving(&self) -> Vec<MemberDrive> {
        let drives = self.drives.borrow();
        drives.values().filter(|drive| drive.shard.is_some()).map(|drive| drive.member.clone()).collect()
    }

    fn update_lease(&self) {
        let drives = self.serving();
        self.lease.follow(drives.iter().filter(|_| !self.is_closed.get()).map(|drive| &drive.cluster.lease));
    }

    /// Hands over the primaries and the leadership, releases the leases, and exits.
    pub async fn shut_down(self: Rc<Self>) {
        let mut handovers = JoinSet::new();
        for drive in self.serving() {
            handovers.spawn_local(async move {
                let _ = timeout(HANDOVER_TIMEOUT, drive.hand_over_primaries()).await;
                drive.cluster.raft.transfer_leadership().await;
            });
        }
        handovers.join_all().await;
        self.is_closed.set(true);
        self.update_lease();
        for drive in self.serving() {
            drive.cluster.raft.release_lease().await;
        }
        self.has_exited.set(true);
    }

    /// Restarts a drive after each failure, until the cluster rejects it.
    async fn keep_running(self: Rc<Self>, disk: Rc<SimDisk>) {
        disk.is_rejected.set(false);
        loop {
            let failure = self.run_incarnation(&disk).await.unwrap_or_else(raft_failure);
            let stopped = self.drives.borrow_mut().remove(&disk.id);
            self.update_lease();
            if !self.power.is_on() {
                return;
            }
            self.environment.timeline.note(format_args!("drive {} stops: {failure}", disk.id));
            match failure {
                DriveFailure::MetadataCorrupt { .. } if disk.has_forgotten.get() => {
                    disk.contents.borrow_mut().metadata = MemoryDisk::default();
                }
                DriveFailure::Exit(ExitReason::RaftStorageFailed(_)) if disk.is_failing.load(Relaxed) => {}
                _ if disk.must_be_rejected.get() => return disk.is_rejected.set(true),
                failure => panic!("drive {} has stopped without cause: {failure}", disk.id),
            }
            if let Some(shard) = stopped.and_then(|drive| drive.shard) {
                let incarnation = disk.contents.borrow().incarnation;
                let change = MapChange::Stopped { drive: disk.id, incarnation, active: shard.active_pgs() };
                let _ = timeout(ANNOUNCEMENT_TIMEOUT, self.announce(change)).await;
            }
            sleep(RESTART_DELAY).await;
        }
    }

    async fn announce(&self, stopped: MapChange) {
        while let Some(sibling) = self.serving().pop() {
            if sibling.cluster.raft.propose(Command::Cluster(stopped.clone())).await.is_ok() {
                return;
            }
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Durably begins the next incarnation of a drive.
    fn next_start(&self, disk: &SimDisk) -> (StartingDrive, MemberIdentity) {
        let (mut contents, options) = (disk.contents.borrow_mut(), self.port.options());
        contents.incarnation += 1;
        contents.boot_ids.push(self.environment.timeline.bits());
        let identity = MemberIdentity {
            incarnation: contents.incarnation,
            store: disk.store_id(),
            bootstraps_alone: false,
            key: DriveKey::from_seed(disk.id.to_string()),
        };
        let drive = Drive {
            process_id: ProcessId(options.process_id),
            shards: 1,
            store: identity.store.clone(),
            incarnation: identity.incarnation,
            is_up: true,
            location: Location { host: self.id.to_string(), ..Location::default() },
            boot_ids: contents.boot_ids.clone(),
            keys: DriveKeys { public: identity.key.public(), ..DriveKeys::default() },
            ..Drive::default()
        };
        let starting = StartingDrive {
            id: disk.id,
            drive,
            host: self.id,
            host_initial_drives: options.initial_drives.iter().copied().collect(),
            local_address: self.port.local_address(),
            seeds: options.seeds.clone(),
            initial_hosts: None,
            pg_count: self.environment.shape.pgs,
            key_ids: Vec::new(),
            initial_policy: Default::default(),
            is_secondary: false,
            bootstraps_alone: false,
            started_at: mono_now(),
        };
        (starting, identity)
    }

    /// Runs one incarnation of a drive, and returns why it has stopped. That ends all its tasks.
    async fn run_incarnation(&self, disk: &Rc<SimDisk>) -> Result<DriveFailure, MetaStoreError> {
        disk.is_failing.store(false, Relaxed);
        let (starting, identity) = self.next_start(disk);
        let store = disk.open_metadata(self.power.clone())?;
        if disk.contents.borrow().has_served && store.snapshot().epoch == 0 {
            RaftMember::prepare_recovery(&store)?;
        }
        let connections = self.port.connections(disk.id);
        let transport =
            PeerRaftTransport { connections: connections.clone(), local_drives: self.local_drives.clone() };
        let mut tasks = JoinSet::new();
        let spawn = |raft| drop(tasks.spawn_local(run_while_ready(disk.clone(), raft).in_current_span()));
        let proposer = (disk.id, identity.incarnation);
        let (raft, _running) =
            RaftMember::start_as_task(store, proposer, transport, Default::default(), spawn).await?;
        let cluster = MemberHandle {
            drive: disk.id,
            raft,
            connections: connections.clone(),
            lease: MetadataLease::new(LeaseHolder::Drive(disk.id), Default::default()),
            diverged_peers: watch::Sender::default(),
            stats: LocalStats::new(1),
        };
        let copies = watch::Sender::default();
        let services = Arc::new(ReplicaStatuses(copies.subscribe()));
        let member = MemberDrive::new(cluster, identity, self.registrations.clone(), services);
        let bundle = JoinBundle {
            pg_count: starting.pg_count,
            key_ids: Vec::new(),
            root_credentials_hash: 0,
            restore_id: disk.contents.borrow().restore_id,
            files: [].into(),
        };
        let _attachment = connections.attach(member.clone(), &secret(), bundle).expect("the id is free");
        self.drives.borrow_mut().insert(disk.id, RunningDrive { member: member.clone(), shard: None });
        let complete_recovery = async || disaster::recover_pgs(&self.environment, &member).await;
        let join_and_serve = async {
            match startup::join(&starting, &member).await {
                Ok(()) => self.serve(disk, &member, &copies).await,
                Err(error) => DriveFailure::Rejected(error.to_string()),
            }
        };
        Ok(tokio::select! {
            biased;
            failure = supervise(&member, &starting, PHI_THRESHOLD, complete_recovery) => failure,
            failure = join_and_serve => failure,
        })
    }

    /// Runs the replicas and the lease of a drive that has joined. Never returns.
    async fn serve(
        &self,
        disk: &Rc<SimDisk>,
        member: &MemberDrive,
        copies: &watch::Sender<Vec<SurvivingCopy>>,
    ) -> DriveFailure {
        assert!(!disk.must_be_rejected.get(), "drive {} has joined, but is outdated", disk.id);
        {
            let mut contents = disk.contents.borrow_mut();
            contents.boot_ids = Vec::from_iter(contents.boot_ids.last().copied());
            contents.has_served = true;
        }
        let cluster = &member.cluster;
        let shard = Rc::new(StubShard::recover(self.environment.clone(), disk.clone(), cluster.clone()));
        let running = RunningDrive { member: member.clone(), shard: Some(shard.clone()) };
        self.drives.borrow_mut().insert(disk.id, running);
        cluster.raft.published().send_replace(0);
        tokio::join!(
            self.publish(&cluster.raft, &shard),
            cluster.lease.keep_renewed(&cluster.raft, || self.update_lease()),
            shard.run(|| drop(copies.send_replace(shard.copies()))),
        );
        unreachable!("the replicas run forever")
    }

    /// Hands the snapshots of a drive to the gateways and to its replicas, which takes a while.
    async fn publish(&self, raft: &RaftMember, shard: &StubShard) {
        let mut snapshots = raft.snapshots();
        loop {
            let snapshot = snapshots.borrow_and_update().clone();
            sleep(self.environment.timeline.millis(0..20)).await;
            if snapshot.epoch > self.state.borrow().epoch {
                self.state.replace(snapshot.clone());
            }
            shard.follow_map();
            raft.published().send_replace(snapshot.epoch);
            if snapshots.changed().await.is_err() {
                return;
            }
        }
    }
}

/// Polls a Raft instance only while its drive is not busy, as its thread would block otherwise. The
/// time of a flush passes after the poll that has written, not within it.
async fn run_while_ready(disk: Rc<SimDisk>, mut raft: Pin<Box<dyn Future<Output = ()>>>) {
    let mut retry = pin!(sleep(Duration::ZERO));
    poll_fn(|context| {
        let remaining = disk.busy_until.get().saturating_sub(now());
        if !remaining.is_zero() {
            retry.as_mut().reset(Instant::now() + remaining + Duration::from_millis(1));
            let _ = retry.as_mut().poll(context);
            return Poll::Pending;
        }
        let before = disk.writes.load(Relaxed);
        let outcome = raft.as_mut().poll(context);
        disk.busy_until.set(now() + disk.flush_time.get() * (disk.writes.load(Relaxed) - before) as u32);
        outcome
    })
    .await;
}
