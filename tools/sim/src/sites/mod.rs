//! The sites workload: a randomized model of three sites that replicate one bucket to each other.
//!
//! Each site is a standalone store with the shipped engine, outbox and merge rules; only the links
//! between them (`links`) are simulated. Clients write, tag, lock, delete and expire the versions
//! of a few keys at all sites, often in the same millisecond. Clocks are skewed, and in some seeds
//! one site dies. In the end `oracle` compares the survivors with each other and with what was
//! acknowledged. The rules are numbered as in `stria_engine::replica`.

mod clients;
mod links;
mod oracle;

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    sync::Arc,
};

use bytes::Bytes;
use stria_base::{BucketId, BucketStates, MIB, PgId, SiteName, Versioning};
use stria_bucket::outbox::{BucketRules, Destination, ReplicationTarget, ScanGenerations};
use stria_engine::{Engine, calls::ObjectLocator, outbox::OutboxConfig};
use stria_env::sync::join_all;
use stria_pg::Router;
use stria_services::outbox::Runner;
use stria_store::{FlushMethod, StoreConfig, SyncPolicy};

use self::{links::SiteCourier, oracle::History};
use crate::{
    drive::{self, Machine, Starts},
    outbox::rules_of,
    store::Outcome,
    world::{Clock, SimDisk, SimEnv, World},
};

const MS_NS: u64 = 1_000_000;
const SECOND_NS: u64 = 1_000_000_000;
const BUCKET: BucketId = BucketId(7);
const PG: PgId = PgId(0);
const KEYS: u8 = 2;
/// The sites. The first is the bucket's home, and the last may die.
const NAMES: [&str; 3] = ["a", "b", "c"];
const SITES: usize = NAMES.len();
/// Longest time that the queues may take to drain once the links are healthy, in seconds.
const DRAIN_SECONDS: u64 = 300;

fn name(site: usize) -> SiteName {
    SiteName::parse(NAMES[site]).expect("the name is valid")
}

fn locator(key: u8) -> ObjectLocator {
    ObjectLocator { pg: PG, bucket: BUCKET, key: Bytes::copy_from_slice(&[key]) }
}

/// The sites and the state of their links.
struct Mesh {
    world: Rc<World>,
    routers: Vec<Router<SimEnv>>,
    /// The number of sites that are alive, from the first on.
    alive: Cell<usize>,
    /// The time until which the link from one site to another is cut, in nanoseconds.
    cut_until_ns: [[Cell<u64>; SITES]; SITES],
    /// One in this many requests is lost, late or repeated. 0 means none.
    fault_one_in: Cell<u64>,
    /// Each request that is on its way holds a reference to this.
    in_transit: Rc<()>,
    history: RefCell<History>,
}

impl Mesh {
    async fn start(world: &Rc<World>) -> Rc<Self> {
        let (mut routers, mut states) = (Vec::new(), BucketStates::default());
        states.set_versioning(BUCKET, Versioning::Enabled);
        let skews: &[i64] = world.rng(|rng| *rng.pick(&[&[0][..], &[0, 400], &[0, 400, -400, 600]]));
        for site in 0..SITES {
            let drive = site as u16 + 1;
            world.set_clock(drive, Clock { faster_permille: 0, ahead_ms: world.rng(|rng| *rng.pick(skews)) });
            let machine = Machine {
                host: drive,
                joining: None,
                world: world.clone(),
                disks: vec![SimDisk::new(world.clone(), 0, 64 * MIB)],
                formatted: Rc::default(),
                segment_log2: 21,
                starts: Starts::Whole,
                traffic: Rc::default(),
            };
            let config = StoreConfig {
                shards: 1,
                pg_count: 1,
                sync: SyncPolicy::Always,
                flush_method: FlushMethod::Durable,
                index_bytes_max: world.rng(|rng| *rng.pick(&[0, u64::MAX, u64::MAX])),
                checkpoint_log_bytes: 100_000,
                maintenance_share_percent: 100,
            };
            let router = drive::open(machine, config).await.expect("the site starts").routers.remove(0);
            drop(router.engine().set_bucket_states(&Arc::new(states.clone())));
            router.engine().outbox().configure(OutboxConfig {
                site: name(site),
                queue_rows_max: world.rng(|rng| *rng.pick(&[3, 1_000, 1_000])),
                ..OutboxConfig::default()
            });
            routers.push(router);
        }
        let (cut_until_ns, in_transit, history) = Default::default();
        let (alive, fault_one_in) = (Cell::new(SITES), Cell::new(world.rng(|rng| *rng.pick(&[0, 20, 5]))));
        let mesh = Rc::new(Self {
            world: world.clone(),
            routers,
            alive,
            cut_until_ns,
            fault_one_in,
            in_transit,
            history,
        });
        mesh.set_rules(0);
        for site in 0..SITES {
            Runner::start(&mesh.routers[site], SiteCourier { mesh: mesh.clone(), site });
        }
        mesh
    }

    fn engine(&self, site: usize) -> &Engine<SimEnv> {
        self.routers[site].engine()
    }

    async fn sleep(&self, ns: u64) {
        self.world.sleep_until(self.world.now_ns() + ns).await;
    }

    /// Makes each living site replicate to the others. A higher `resync` sends everything again.
    fn set_rules(&self, resync: u64) {
        for site in 0..self.alive.get() {
            let target = |peer| ReplicationTarget {
                destination: Destination::Site(name(peer)),
                rules: Vec::new(),
                scans: ScanGenerations { existing: 0, resync },
            };
            let replication = (0..self.alive.get()).filter(|peer| *peer != site).map(target).collect();
            let rules =
                BucketRules { pgs: 1, replication, has_remote_home: site > 0, ..BucketRules::default() };
            self.engine(site).outbox().set_rules(&rules_of(BUCKET, rules));
        }
    }

    /// Lets the clients of some sites act at the same moment, after some change of the links.
    async fn step(&self) {
        let (world, alive) = (&self.world, self.alive.get() as u64);
        if world.rng(|rng| rng.chance(1, 4)) {
            let (from, to, ns) =
                world.rng(|rng| (rng.below(alive), rng.below(alive), rng.below(4 * SECOND_NS)));
            self.cut_until_ns[from as usize][to as usize].set(world.now_ns() + ns);
        }
        let pause_ns_max = world.rng(|rng| *rng.pick(&[MS_NS, 30 * MS_NS, 300 * MS_NS, 2 * SECOND_NS]));
        self.sleep(world.rng(|rng| rng.below(pause_ns_max))).await;
        let key = world.rng(|rng| rng.below(KEYS.into())) as u8;
        let sites: Vec<usize> = (0..self.alive.get()).filter(|_| world.rng(|rng| rng.chance(2, 3))).collect();
        join_all(sites.into_iter().map(|site| clients::act(self, site, key))).await;
        if world.rng(|rng| rng.chance(1, 16)) {
            // A site with little memory then reads its rows from runs.
            self.engine(world.rng(|rng| rng.below(alive)) as usize)
                .store()
                .checkpoint()
                .await
                .expect("no faults");
        }
    }

    /// Heals the links, and waits until no site has anything left to send.
    async fn drain(&self) {
        self.fault_one_in.set(0);
        let is_idle = |site| self.engine(site).queues().queue_stats(PG).is_empty();
        for _ in 0..DRAIN_SECONDS {
            self.sleep(SECOND_NS).await;
            if Rc::strong_count(&self.in_transit) == 1 && (0..self.alive.get()).all(is_idle) {
                return;
            }
        }
        let queues: Vec<_> =
            (0..self.alive.get()).map(|site| self.engine(site).queues().queue_stats(PG)).collect();
        panic!("the sites never fall silent: {queues:?}");
    }
}

/// Runs one seed with about `ops` operations.
///
/// # Panics
/// If the sites diverge, or a merge rule is violated.
#[must_use]
pub fn run(seed: u64, ops: u64) -> Outcome {
    let world = World::new(seed);
    let all = |world: Rc<World>| async move {
        let (mesh, steps) = (Mesh::start(&world).await, ops / 2 + 1);
        let death = world.rng(|rng| rng.below(4 * steps));
        for step in 0..steps {
            if step == death {
                world.kill(SITES as u16);
                mesh.alive.set(SITES - 1);
                // An operator removes the site long after its last request has landed.
                mesh.sleep(links::DELAY_NS_MAX + SECOND_NS).await;
                mesh.set_rules(1);
            }
            mesh.step().await;
        }
        mesh.drain().await;
        for key in 0..KEYS {
            oracle::check(&mesh, key).await;
        }
        (mesh.history.borrow().actions.len() as u64, (SITES - mesh.alive.get()) as u64)
    };
    let (acked, crashes) = world.run(all(world.clone())).expect("it ends");
    let (trace, simulated_ns) = (world.trace(), world.now_ns());
    world.kill_all();
    Outcome { trace, acked, crashes, simulated_ns, ..Outcome::default() }
}
