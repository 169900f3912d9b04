//! A cluster with the product's settings on modelled hardware, and its PUTs and GETs.
//!
//! Bodies consist of zeros, as their parity then does, so that the drives need no memory for them.

use std::{cell::Cell, collections::VecDeque, ops::Range, rc::Rc, sync::Arc};

use stria_base::{GIB, MIB, PgId};
use stria_engine::{
    EngineError, ObjectMeta,
    calls::{FoundBody, Lookup, ObjectLocator, PutObject, ReadRange},
    object::VersionSelector,
    precondition::WriteCondition,
};
use stria_env::{Env, sync::join_all};
use stria_pg::{
    BodySink, BodySource, FragmentsRequired, PgClient, PinGuard, PlannedRead, holders_of_new_body,
    new_data_id,
};
use stria_placement::{DriveId, DriveState};
use stria_store::{FlushMethod, NewBody, StoreConfig, SyncPolicy};

use super::{Report, Settings};
use crate::{
    cluster::{HostLayout, SimCluster, clients},
    drive::{Machine, Starts},
    world::{DriveModel, DriveQueue, SECOND_NS, SimDisk, SimEnv, World},
};

/// The size of the pieces in which the gateway receives a body.
const PIECE_BYTES: u64 = 256 << 10;
/// The smallest segments of the product. The memory of a simulated volume grows with their size.
const SEGMENT_LOG2: u32 = 23;
/// The longest time that an experiment waits for the cluster without any progress.
pub(super) const STALL_NS_MAX: u64 = 120 * SECOND_NS;

/// A request of a client.
#[derive(Clone, Copy)]
pub(super) enum Request {
    Get,
    /// Writes a body, which gets a fragment on `holder` if there is one.
    Put {
        bytes: u64,
        holder: Option<DriveId>,
    },
    /// Writes an empty object into this PG.
    PutEmpty(PgId),
}

/// The cluster of one experiment. Its last host has a spare drive.
pub(super) struct Testbed {
    pub(super) settings: Settings,
    pub(super) world: Rc<World>,
    pub(super) cluster: Rc<SimCluster>,
    queues: Vec<Rc<DriveQueue>>,
    next_key: Cell<u64>,
}

impl Testbed {
    pub(super) fn new(settings: Settings) -> Rc<Self> {
        let world = World::with_timing(settings.seed, settings.network);
        let count = (settings.hosts * settings.drives) as usize;
        let queues: Vec<_> = (0..=count).map(|_| DriveQueue::new(DriveModel::NVME)).collect();
        let machine = |queue: &Rc<DriveQueue>| Machine {
            host: 0,
            joining: None,
            world: world.clone(),
            disks: (0..settings.shards)
                .map(|id| SimDisk::new(world.clone(), id, 64 * GIB).on_drive(queue.clone()))
                .collect(),
            formatted: Rc::default(),
            segment_log2: SEGMENT_LOG2,
            starts: Starts::Whole,
            traffic: Rc::default(),
        };
        let config = StoreConfig {
            shards: 1,
            pg_count: settings.pgs as u16,
            sync: SyncPolicy::Always,
            flush_method: FlushMethod::Durable,
            index_bytes_max: u64::MAX,
            checkpoint_log_bytes: 256 * MIB,
            maintenance_share_percent: 50,
        };
        let host = HostLayout { cores: settings.cores as u16, drives: settings.drives as u16 };
        let mut hosts = vec![host; settings.hosts as usize];
        hosts[settings.hosts as usize - 1].drives += 1;
        let machines = queues.iter().map(machine).collect();
        let cluster = SimCluster::on_hosts(machines, &hosts, config, &vec![DriveState::Active; count]);
        Arc::make_mut(&mut cluster.map.borrow_mut()).policy.rebalance_bytes_per_s =
            (settings.rebalance_bytes_per_s > 0).then_some(settings.rebalance_bytes_per_s);
        cluster.log_bytes_max.set(settings.log_bytes as usize);
        cluster.rebalance_bytes_per_s.set(None);
        cluster.scrubs.set(false);
        // The continuous check of invariants visits every PG on every drive, which is too slow.
        world.watch(|| {});
        cluster.checks_invariants.set(false);
        Rc::new(Self { settings, world, cluster, queues, next_key: Cell::new(0) })
    }

    /// Starts all drives but the spare one. They are fast until [`Self::apply_drive_model`].
    pub(super) async fn start(&self) {
        join_all((1..self.cluster.count()).map(|drive| self.cluster.start(drive))).await;
        self.wait_for("a primary for each PG", &|| self.is_serving()).await;
        self.sleep(SECOND_NS).await;
    }

    /// Gives the drives the speed that the settings ask for.
    pub(super) fn apply_drive_model(&self) {
        let model = self.settings.drive;
        self.queues.iter().for_each(|queue| queue.model.set(model));
        let latency_ns = model.latency_ns + self.settings.slow_drive_ns;
        self.queues[0].model.set(DriveModel { latency_ns, ..model });
    }

    pub(super) fn pgs(&self) -> impl Iterator<Item = PgId> + use<> {
        (0..self.settings.pgs as u16).map(PgId)
    }

    pub(super) fn is_serving(&self) -> bool {
        self.pgs().all(|pg| self.cluster.is_serving(self.cluster.primary(pg), pg))
    }

    pub(super) async fn sleep(&self, ns: u64) {
        self.world.sleep_until(self.world.now_ns() + ns).await;
    }

    pub(super) async fn wait_for(&self, what: &str, condition: &dyn Fn() -> bool) {
        let until_ns = self.world.now_ns() + STALL_NS_MAX;
        while !condition() {
            assert!(self.world.now_ns() < until_ns, "timed out waiting for {what}");
            self.sleep(SECOND_NS / 100).await;
        }
    }

    /// Forgets how busy the hardware has been.
    pub(super) fn reset_utilization(&self) {
        self.report_utilization(&mut Report::default(), "", 1);
    }

    /// Reports how busy the hardware has been in the `elapsed_ns` since the last report or reset.
    pub(super) fn report_utilization(&self, report: &mut Report, prefix: &str, elapsed_ns: u64) {
        let drives: Vec<u64> = self.queues.iter().map(|queue| queue.take_busy_ns()).collect();
        let mut add = |name: &str, busy_ns: u64| {
            report.add(&format!("{prefix}{name}_percent"), 100.0 * busy_ns as f64 / elapsed_ns as f64);
        };
        add("mean_drive", drives.iter().sum::<u64>() / (self.settings.hosts * self.settings.drives));
        add("busiest_drive", drives.into_iter().max().unwrap_or(0));
        add("busiest_port", self.cluster.network.take_busy_ns());
    }

    /// Returns the number of fragments that all gateways have read because others were late.
    pub(super) fn hedged_reads(&self) -> u64 {
        let first_drives = (0..self.settings.hosts).map(|host| (host * self.settings.drives + 1) as u16);
        first_drives
            .map(|drive| self.cluster.gateways(drive).iter().map(PgClient::hedged_reads).sum::<u64>())
            .sum()
    }

    /// Returns `count` keys that have not been used.
    pub(super) fn new_keys(&self, count: u64) -> Range<u64> {
        let first = self.next_key.replace(self.next_key.get() + count);
        first..first + count
    }

    /// Sends `request` for each of `keys`, with `clients` requests in flight.
    pub(super) async fn send_all(self: &Rc<Self>, request: Request, keys: Range<u64>, clients: u64) {
        let next = &Cell::new(keys.start);
        let end = keys.end;
        let client = |_| async move {
            while next.get() < end {
                let key = next.replace(next.get() + 1);
                self.send(request, key).await.expect("a healthy cluster serves every request");
            }
        };
        join_all((0..clients).map(client)).await;
    }

    /// Sends a request to a random core of a random host.
    pub(super) async fn send(self: &Rc<Self>, request: Request, key: u64) -> Result<(), EngineError> {
        // A host whose only drive has failed receives no maps, and would not accept clients.
        let drive = loop {
            let drive = self.world.rng(|rng| rng.between(1, self.cluster.count().into())) as u16;
            if self.cluster.serves(drive) {
                break drive;
            }
        };
        let gateways = self.cluster.gateways(drive);
        let gateway = self.world.rng(|rng| rng.pick(&gateways).clone());
        let env = gateway.env().clone();
        env.run(self.clone().serve(gateway, request, key)).await.expect("no host fails")
    }

    async fn serve(
        self: Rc<Self>,
        gateway: PgClient<SimEnv>,
        request: Request,
        key: u64,
    ) -> Result<(), EngineError> {
        let pg =
            if let Request::PutEmpty(pg) = request { pg } else { PgId((key % self.settings.pgs) as u16) };
        let locator = ObjectLocator { pg, ..clients::locator(key) };
        let (bytes, body) = match request {
            Request::Get => return self.get(&gateway, locator).await,
            Request::PutEmpty(_) => (0, NewBody::None),
            Request::Put { bytes, holder } => {
                if let Some(holder) = holder {
                    self.skip_ids_without(&gateway, holder);
                }
                (bytes, write_body(&gateway, &locator, bytes).await?)
            }
        };
        let meta = ObjectMeta::new(bytes, [0; 16]);
        let put = PutObject { locator, meta, body, condition: WriteCondition::Always, reservation: None };
        gateway.call(pg, put).await.map(drop)
    }

    /// Skips random numbers until the next body id is one that is placed on `holder`. Of the bodies
    /// on 384 drives only 3 % are, and writing the others would take most of the run time.
    fn skip_ids_without(&self, gateway: &PgClient<SimEnv>, holder: DriveId) {
        for _ in 0..1_000_000 {
            let before = self.world.rng(|rng| rng.clone());
            if holders_of_new_body(gateway, new_data_id(gateway.env())).contains(&holder) {
                self.world.rng(|rng| *rng = before);
                return;
            }
        }
        panic!("no body is placed on {holder:?}");
    }

    /// Reads an object in the spans that the gateway's `BodyReader` uses for a fast client.
    async fn get(&self, gateway: &PgClient<SimEnv>, locator: ObjectLocator) -> Result<(), EngineError> {
        let pg = locator.pg;
        let lookup = Lookup {
            locator: locator.clone(),
            version: VersionSelector::Current,
            body: true,
            range: ReadRange::All,
        };
        let found = gateway.call(pg, lookup).await?;
        let _pin = PinGuard::for_lookup(gateway, pg, &found);
        let source = match found.body {
            FoundBody::Coded(body, set) => BodySource::coded(gateway, body, pg, *set),
            FoundBody::Extents(body) => BodySource::new(gateway, body, pg, || locator.rows(&found.meta)),
            body => panic!("only large bodies are read, not {body:?}"),
        };
        let mut reads = VecDeque::new();
        let mut offset = 0;
        loop {
            while offset < source.bytes() && (reads.len() as u64) < self.settings.spans {
                let span_bytes = if offset < 2 * MIB { MIB } else { source.read_bytes_max() };
                let end = (offset + 1).next_multiple_of(span_bytes).min(source.bytes());
                let read = PlannedRead::uncached(offset..end);
                let source = source.clone();
                reads.push_back(gateway.env().run(async move { source.read(&read).await.map(drop) }));
                offset = end;
            }
            let Some(read) = reads.pop_front() else { return Ok(()) };
            read.await.expect("no host fails")?;
        }
    }
}

async fn write_body(
    gateway: &PgClient<SimEnv>,
    locator: &ObjectLocator,
    bytes: u64,
) -> Result<NewBody, EngineError> {
    static ZEROS: [u8; PIECE_BYTES as usize] = [0; PIECE_BYTES as usize];
    let mut sink = BodySink::for_object(gateway, locator, Some(bytes), FragmentsRequired::Quorum).await;
    for offset in (0..bytes).step_by(PIECE_BYTES as usize) {
        let length = PIECE_BYTES.min(bytes - offset) as usize;
        let mut buffer = gateway.env().buf(length).expect("none is refused");
        buffer.copy_from_slice(&ZEROS[..length]);
        if let Err(error) = sink.push(buffer).await {
            sink.abort().await;
            return Err(error);
        }
    }
    sink.finish().await
}
