//! The part of the cluster workload in which the operator changes the replica count between 1, 2, 3
//! and 5, while clients work and faults hit the PGs that are growing or shrinking.

use std::rc::Rc;

use stria_base::{MIB, PgId};
use stria_env::Env;
use stria_placement::{ErasureSetting, MapChange, NodeState, PolicyChange};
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

/// Runs one seed on five or six nodes, with one change and one round of faults per round.
pub(super) fn run(seed: u64, rounds: u64) -> Outcome {
    let world = World::new(seed);
    let machine = |_| Machine {
        node: 0,
        joining: None,
        world: world.clone(),
        disks: [SimDisk::new(world.clone(), 0, 404 * MIB)].into_iter().collect(),
        formatted: Rc::default(),
        segment_log2: 21,
        starts: Starts::default(),
        traffic: Rc::default(),
    };
    let config = StoreConfig {
        cores: 1,
        pg_count: PGS,
        sync: SyncPolicy::Always,
        flush_method: FlushMethod::Durable,
        index_bytes_max: u64::MAX,
        checkpoint_log_bytes: 100_000,
        maintenance_share_percent: 100,
    };
    let count = world.rng(|rng| *rng.pick(&[5, 6]));
    let nodes = SimCluster::new((0..count).map(machine).collect(), config, &vec![NodeState::Active; count]);
    nodes.scrubs.set(false);
    let acked = world.run(change_under_faults(nodes, rounds)).expect("it ends");
    super::finish_run(&world, acked, rounds)
}

/// Returns the number of acknowledged writes.
async fn change_under_faults(nodes: Rc<SimCluster>, rounds: u64) -> u64 {
    let (world, env) = (nodes.world.clone(), SimEnv::new(nodes.world.clone(), 0));
    nodes.change(&MapChange::SetPolicy(PolicyChange::Erasure(ErasureSetting::Off)));
    for node in 1..=nodes.count() {
        nodes.start(node).await;
    }
    let clients = Clients::new(nodes.clone(), Sizes { extents_one_in: 20, relayed_one_in: 0 });
    let injector = FaultInjector::new(nodes.clone(), clients.clone(), PAUSE_NS_MAX / 10);
    for _ in 0..CLIENTS {
        world.spawn(clients.clone().work(PAUSE_NS_MAX));
    }
    let mut replicas = 3;
    for _ in 0..rounds {
        env.sleep(world.rng(|rng| rng.below(4 * SECOND_NS))).await;
        replicas = world.rng(|rng| *rng.pick(&[1, 2, 3, 5]));
        oplog::record(world.now_ns(), "replica count changes", [replicas.into(), 0, 0, 0]);
        nodes.change(&MapChange::SetPolicy(PolicyChange::Replicas(Some(replicas))));
        let most_ns = world.rng(|rng| *rng.pick(&[SECOND_NS / 3, 3 * SECOND_NS]));
        env.sleep(world.rng(|rng| rng.below(most_ns))).await;
        match world.rng(|rng| rng.below(8)) {
            0 => injector.blackout().await,
            1..5 => injector.burst().await,
            _ => injector.fail_primary().await,
        }
    }
    nodes.network.heal_all();
    drop(injector);
    clients.stop().await;
    // A write that is still in the network may yet change rows.
    env.sleep(SECOND_NS).await;
    assert!(nodes.wait_until_clean(CLEAN_SECONDS).await, "the cluster is not clean{}", nodes.describe());
    let has_count = (0..PGS).all(|pg| nodes.acting(PgId(pg)).len() == usize::from(replicas));
    assert!(has_count, "not all PGs have {replicas} replicas{}", nodes.describe());
    for key in 0..KEYS {
        let is_read = clients.read(nodes.any(), key, 10 * SECOND_NS).await;
        assert!(is_read, "key {key} cannot be read{}", nodes.describe());
    }
    clients.check_linearizable();
    rows::compare(&nodes, PGS).await;
    clients.acked.get()
}
