//! The part of the cluster workload in which the operator changes the replica count between 1, 2, 3
//! and 5, while clients work and faults hit the PGs that are growing or shrinking.

use std::rc::Rc;

use stria_base::{MIB, PgId};
use stria_env::Env;
use stria_placement::{DriveState, ErasureSetting, MapChange, PolicyChange};
use stria_store::{FlushMethod, StoreConfig, SyncPolicy};

use super::{
    SimCluster,
    clients::{Clients, KEYS, PGS, Sizes},
    faults::{CLEAN_SECONDS, FaultInjector},
    rows,
};
use crate::{
    drive::{Machine, Starts},
    oplog,
    store::Outcome,
    world::{Rng, SimDisk, SimEnv, World},
};

const SECOND_NS: u64 = 1_000_000_000;
const CLIENTS: u64 = 8;
/// Longest pause of a client between two calls, in nanoseconds.
const PAUSE_NS_MAX: u64 = 2 * SECOND_NS;

/// Whether this seed of the cluster workload changes the replica count. One in ten does.
pub(super) fn is_chosen(seed: u64) -> bool {
    Rng::new(seed.rotate_left(32) ^ 0x5265_706c).chance(1, 10)
}

/// Runs one seed on five or six drives, with one change and one round of faults per round.
pub(super) fn run(seed: u64, rounds: u64) -> Outcome {
    let world = World::new(seed);
    let machine = |_| Machine {
        host: 0,
        joining: None,
        world: world.clone(),
        disks: [SimDisk::new(world.clone(), 0, 404 * MIB)].into_iter().collect(),
        formatted: Rc::default(),
        segment_log2: 21,
        starts: Starts::default(),
        traffic: Rc::default(),
    };
    let config = StoreConfig {
        shards: 1,
        pg_count: PGS,
        sync: SyncPolicy::Always,
        flush_method: FlushMethod::Durable,
        index_bytes_max: u64::MAX,
        checkpoint_log_bytes: 100_000,
        maintenance_share_percent: 100,
    };
    let count = world.rng(|rng| *rng.pick(&[5, 6]));
    let cluster =
        SimCluster::new((0..count).map(machine).collect(), config, &vec![DriveState::Active; count]);
    cluster.scrubs.set(false);
    let acked = world.run(change_under_faults(cluster, rounds)).expect("it ends");
    super::finish_run(&world, acked, rounds)
}

/// Returns the number of acknowledged writes.
async fn change_under_faults(cluster: Rc<SimCluster>, rounds: u64) -> u64 {
    let (world, env) = (cluster.world.clone(), SimEnv::new(cluster.world.clone(), 0));
    cluster.change(&MapChange::SetPolicy(PolicyChange::Erasure(ErasureSetting::Off)));
    for drive in 1..=cluster.count() {
        cluster.start(drive).await;
    }
    let clients = Clients::new(cluster.clone(), Sizes { extents_one_in: 20, relayed_one_in: 0 });
    let injector = FaultInjector::new(cluster.clone(), clients.clone(), PAUSE_NS_MAX / 10);
    for _ in 0..CLIENTS {
        world.spawn(clients.clone().work(PAUSE_NS_MAX));
    }
    let mut replicas = 3;
    for _ in 0..rounds {
        env.sleep(world.rng(|rng| rng.below(4 * SECOND_NS))).await;
        replicas = world.rng(|rng| *rng.pick(&[1, 2, 3, 5]));
        oplog::record(world.now_ns(), "replica count changes", [replicas.into(), 0, 0, 0]);
        cluster.change(&MapChange::SetPolicy(PolicyChange::Replicas(Some(replicas))));
        let most_ns = world.rng(|rng| *rng.pick(&[SECOND_NS / 3, 3 * SECOND_NS]));
        env.sleep(world.rng(|rng| rng.below(most_ns))).await;
        match world.rng(|rng| rng.below(8)) {
            0 => injector.blackout().await,
            1..5 => injector.burst().await,
            _ => injector.fail_primary().await,
        }
    }
    cluster.network.heal_all();
    drop(injector);
    clients.stop().await;
    // A write that is still in the network may yet change rows.
    env.sleep(SECOND_NS).await;
    assert!(cluster.wait_until_clean(CLEAN_SECONDS).await, "the cluster is not clean{}", cluster.describe());
    let has_count = (0..PGS).all(|pg| cluster.acting(PgId(pg)).len() == usize::from(replicas));
    assert!(has_count, "not all PGs have {replicas} replicas{}", cluster.describe());
    for key in 0..KEYS {
        let is_read = clients.read(cluster.any(), key, 10 * SECOND_NS).await;
        assert!(is_read, "key {key} cannot be read{}", cluster.describe());
    }
    clients.check_linearizable();
    rows::compare(&cluster, PGS).await;
    clients.acked.get()
}
