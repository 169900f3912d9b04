//! The services workload: lifecycle rules, tier passes and rewraps run in a failing cluster, while
//! clients change the same objects.
//!
//! Each service has a bucket and an oracle of its own, and a seed picks one. The [snapshots]
//! workload runs them all together.

mod lifecycle;
mod rewrap;
pub mod snapshots;
mod tier_host;
mod tiers;

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
};

use bytes::Bytes;
use stria_base::{BucketId, PgId, Throttle};
use stria_engine::{
    EngineError, ObjectMeta,
    calls::{Lookup, ObjectLocator, Operation, ReadRange},
    object::VersionSelector,
};
use stria_env::Env;
use stria_pg::PgClient;
use stria_services::BucketScan;

use super::{
    SimCluster,
    clients::{Clients, PGS, Sizes},
    erasure::sleep,
    faults::{CLEAN_SECONDS, FaultInjector},
    rows,
    workload::{Topology, new_cluster},
};
use crate::{store::Outcome, world::SimEnv};

const SECOND_NS: u64 = 1_000_000_000;
/// Number of requested operations per round of faults.
const OPS_PER_ROUND: u64 = 50;
const BUCKET: BucketId = BucketId(8);
const PG: PgId = PgId(0);
const KEYS: u8 = 3;

/// A service with its clients and its oracle.
trait Scenario: 'static {
    /// The number of concurrent clients.
    const CLIENTS: u8 = KEYS;

    /// Makes one change as the client of `key`, which may stand for a group of keys.
    async fn write(self: &Rc<Self>, run: &Run, key: u8);

    /// Runs the service once. Returns whether it has run to its end.
    async fn serve(self: &Rc<Self>, run: &Run) -> bool;

    /// Checks the outcome, once the cluster is clean and the clients have stopped.
    async fn check(self: &Rc<Self>, run: &Run);
}

/// The cluster of one seed.
struct Run {
    cluster: Rc<SimCluster>,
    is_over: Cell<bool>,
    acked: Cell<u64>,
}

fn locator(key: u8) -> ObjectLocator {
    ObjectLocator { pg: PG, bucket: BUCKET, key: Bytes::copy_from_slice(&[key]) }
}

fn scan(gateway: &PgClient<SimEnv>) -> BucketScan<'_, SimEnv> {
    scan_of(gateway, (PG, BUCKET))
}

fn scan_of(gateway: &PgClient<SimEnv>, place: (PgId, BucketId)) -> BucketScan<'_, SimEnv> {
    BucketScan::new(gateway, place, Throttle::time_share(50), &|| Ok(()))
}

impl Run {
    fn new(cluster: Rc<SimCluster>) -> Rc<Self> {
        Rc::new(Self { cluster, is_over: Cell::new(false), acked: Cell::new(0) })
    }

    async fn pause(&self, ns_max: u64) {
        sleep(&self.cluster, self.cluster.world.rng(|rng| rng.below(ns_max))).await;
    }

    /// Runs `work` on a random drive. Returns `None` if it fails, or the drive is down or crashes.
    async fn on_any_drive<T: 'static, F: Future<Output = Result<T, EngineError>> + 'static>(
        &self,
        work: impl FnOnce(PgClient<SimEnv>) -> F,
    ) -> Option<T> {
        let drive = self.cluster.world.rng(|rng| rng.between(1, 4)) as u16;
        let gateway = self.cluster.gateways(drive).pop()?;
        let result = Rc::new(RefCell::new(None));
        let (slot, working) = (result.clone(), work(gateway.clone()));
        gateway.env().spawn(async move {
            let value = working.await;
            slot.replace(value.ok());
        });
        // A crash drops the task, and with it the other reference.
        while Rc::strong_count(&result) > 1 {
            sleep(&self.cluster, SECOND_NS / 50).await;
        }
        result.take()
    }

    async fn call<T: 'static, O>(&self, call: O) -> Option<T>
    where
        O: Operation<Output = Result<T, EngineError>> + 'static,
    {
        self.on_any_drive(async move |gateway| gateway.call(PG, call).await).await
    }

    async fn look_up(&self, key: u8) -> Option<ObjectMeta> {
        let lookup = Lookup {
            locator: locator(key),
            version: VersionSelector::Current,
            body: false,
            range: ReadRange::All,
        };
        Some(self.call(lookup).await?.meta)
    }

    /// Runs the service of a clean cluster until it has once run to its end.
    async fn serve_to_the_end(&self, scenario: &Rc<impl Scenario>) {
        for _ in 0..20 {
            if scenario.serve(self).await {
                return;
            }
            sleep(&self.cluster, SECOND_NS).await;
        }
        panic!("the service keeps failing{}", self.cluster.describe());
    }
}

/// Runs one seed, with one round of faults per 50 of `ops`.
///
/// # Panics
/// If a guarantee is violated.
#[must_use]
pub fn run(seed: u64, ops: u64) -> Outcome {
    let cluster = new_cluster(seed, 1, Topology::Three);
    cluster.scrubs.set(false);
    let (world, rounds) = (cluster.world.clone(), ops.div_ceil(OPS_PER_ROUND));
    let run = Run::new(cluster);
    let acked = match seed % 3 {
        0 => world.run(run_scenario(run, lifecycle::Expiry::default(), rounds)),
        1 => world.run(run_scenario(run, tiers::Tiering::default(), rounds)),
        _ => world.run(run_scenario(run, rewrap::Rotation::default(), rounds)),
    };
    super::finish_run(&world, acked.expect("it ends"), rounds)
}

async fn run_scenario(run: Rc<Run>, scenario: impl Scenario, rounds: u64) -> u64 {
    for drive in 1..=3 {
        run.cluster.start(drive).await;
    }
    run_under_faults(run, Rc::new(scenario), rounds).await
}

/// Runs a scenario in a cluster that has been started. Returns the number of acknowledged writes.
async fn run_under_faults<S: Scenario>(run: Rc<Run>, scenario: Rc<S>, rounds: u64) -> u64 {
    let (cluster, tasks) = (&run.cluster, Rc::new(()));
    for key in (0..S::CLIENTS).map(Some).chain([None]) {
        let (run, scenario, running) = (run.clone(), scenario.clone(), tasks.clone());
        cluster.world.spawn(async move {
            while !run.is_over.get() {
                match key {
                    Some(key) => scenario.write(&run, key).await,
                    None => drop(scenario.serve(&run).await),
                }
                run.pause(SECOND_NS).await;
            }
            drop(running);
        });
    }
    let clients = Clients::new(cluster.clone(), Sizes { extents_one_in: 0, relayed_one_in: 0 });
    let injector = FaultInjector::new(cluster.clone(), clients.clone(), SECOND_NS / 5);
    for _ in 0..rounds {
        run.pause(6 * SECOND_NS).await;
        match cluster.world.rng(|rng| rng.below(8)) {
            0 => injector.blackout().await,
            1..4 => injector.burst().await,
            _ => injector.fail_primary().await,
        }
    }
    cluster.network.heal_all();
    drop(injector);
    run.is_over.set(true);
    clients.stop().await;
    let until_ns = cluster.world.now_ns() + 300 * SECOND_NS;
    while Rc::strong_count(&tasks) > 1 {
        assert!(cluster.world.now_ns() < until_ns, "a call never ends{}", cluster.describe());
        sleep(cluster, SECOND_NS).await;
    }
    assert!(cluster.wait_until_clean(CLEAN_SECONDS).await, "the cluster is not clean{}", cluster.describe());
    scenario.check(&run).await;
    assert!(cluster.wait_until_clean(CLEAN_SECONDS).await, "the cluster is not clean{}", cluster.describe());
    rows::compare(cluster, PGS).await;
    run.acked.get()
}
