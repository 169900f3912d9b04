//! The cluster workload: injects one fault after another under load, and checks the result.
//!
//! An acknowledged write must stay until a later write replaces it, and every read that starts
//! after it must see it, on any node.

use std::{rc::Rc, sync::Arc};

use stria_base::MIB;
use stria_env::Env;
use stria_placement::{ErasureSetting, MapChange, NodeId, NodeState};
use stria_store::{FlushMethod, Store, StoreConfig, SyncPolicy};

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
    world::{Clock, NetFaults, Rng, SimDisk, SimEnv, World},
};

const SECOND_NS: u64 = 1_000_000_000;
/// Number of initial nodes, and of machines. The spare machine may join.
const NODES: u16 = 3;
const MACHINES: u16 = 4;
/// Number of segments on a normal drive, and on a small one.
const SEGMENTS: u64 = 200;
const SEGMENTS_FEW: u64 = 20;
/// Number of clients.
const CLIENTS: u64 = 12;
/// Number of requested operations per round of faults.
const OPS_PER_ROUND: u64 = 50;
/// Upper bound on the in-memory PG log of a core, in bytes.
const RECORD_BYTES_MAX: u64 = 1 << 20;

/// The initial topology of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Topology {
    /// Three storage nodes.
    Three,
    /// Two storage nodes and a witness.
    Witness,
    /// One node, which the others join.
    Alone,
}

/// As [`nodes_of`], with large drives.
pub fn nodes(seed: u64, cores: u16, topology: Topology) -> Rc<SimCluster> {
    nodes_of(seed, cores, topology, [SEGMENTS; MACHINES as usize])
}

/// Creates a cluster of stopped nodes. Each has `cores` cores and drives, or in some clusters a
/// random number up to three. `segments` gives the size of each machine's drives, in segments of 2
/// MiB.
pub fn nodes_of(
    seed: u64,
    cores: u16,
    topology: Topology,
    segments: [u64; MACHINES as usize],
) -> Rc<SimCluster> {
    let world = World::new(seed);
    let is_mixed = world.rng(|rng| rng.chance(1, 4));
    let disk = |core, segments| SimDisk::new(world.clone(), core, 4 * MIB + segments * 2 * MIB);
    let machine = |segments| Machine {
        node: 0,
        joining: None,
        world: world.clone(),
        disks: (0..if is_mixed { world.rng(|rng| rng.between(1, 4)) } else { u64::from(cores) })
            .map(|core| disk(core, segments))
            .collect(),
        formatted: Rc::default(),
        segment_log2: 21,
        starts: Starts::default(),
        traffic: Rc::default(),
    };
    let config = StoreConfig {
        cores,
        pg_count: PGS,
        sync: SyncPolicy::Always,
        flush_method: FlushMethod::Durable,
        index_bytes_max: world.rng(|rng| *rng.pick(&[0, 3_000, u64::MAX, u64::MAX])),
        checkpoint_log_bytes: world.rng(|rng| *rng.pick(&[100_000, 1 << 20])),
        maintenance_share_percent: 100,
    };
    let states: &[NodeState] = match topology {
        Topology::Three => &[NodeState::Active; 3],
        Topology::Witness => &[NodeState::Active, NodeState::Active, NodeState::Witness],
        Topology::Alone => &[NodeState::Active],
    };
    let nodes = SimCluster::new(segments.into_iter().map(machine).collect(), config, states);
    // Bodies stay replicated when the fourth node joins. The erasure workload covers coded ones.
    Arc::make_mut(&mut nodes.map.borrow_mut()).policy.erasure = ErasureSetting::Off;
    nodes
}

/// Runs one seed, with one round of faults per 50 of `ops`.
///
/// # Panics
/// If a guarantee is violated.
#[must_use]
pub fn run(seed: u64, ops: u64) -> Outcome {
    if super::replica_counts::is_chosen(seed) {
        return super::replica_counts::run(seed, ops.div_ceil(OPS_PER_ROUND));
    }
    let plan = Plan::of(seed);
    let segments = std::array::from_fn(|nth| if plan.small == Some(nth) { SEGMENTS_FEW } else { SEGMENTS });
    let nodes = nodes_of(seed, plan.cores, plan.topology, segments);
    nodes.scrubs.set(plan.scrubs);
    let world = nodes.world.clone();
    let rounds = ops.div_ceil(OPS_PER_ROUND);
    let acked = world.run(run_faults(nodes, plan, rounds)).expect("it ends");
    super::finish_run(&world, acked, rounds)
}

/// The membership changes between rounds of faults.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Churn {
    None,
    /// A node joins before the second round, and another leaves before the third.
    Planned,
    /// A node permanently loses its drives before the second round, and is replaced.
    LostDrives,
}

/// The features that a seed enables, apart from the faults. Each seed omits most of them, so that
/// the remaining ones interact more often (swarm testing; Groce et al., 2012).
#[derive(Clone, Copy)]
struct Plan {
    topology: Topology,
    cores: u16,
    is_network_bad: bool,
    churn: Churn,
    sizes: Sizes,
    scrubs: bool,
    /// Longest pause of a client between two calls, in nanoseconds.
    pause_ns_max: u64,
    /// The index of the machine with small drives, which are filled before the first fault.
    small: Option<usize>,
    /// The round after which the last frame of a WAL is corrupted.
    corruption: Option<u64>,
}

impl Plan {
    fn of(seed: u64) -> Self {
        let mut rng = Rng::new(!seed);
        let is_network_bad = rng.chance(1, 2);
        let plan = Self {
            topology: match rng.below(8) {
                0 => Topology::Witness,
                1 => Topology::Alone,
                _ => Topology::Three,
            },
            cores: *rng.pick(&[1, 2]),
            is_network_bad,
            churn: match rng.below(6) {
                0 | 1 => Churn::Planned,
                // Drives may be lost only while the cluster is clean, which it rarely is on a bad
                // network.
                2 | 3 if !is_network_bad => Churn::LostDrives,
                _ => Churn::None,
            },
            sizes: match rng.below(64) {
                0 => Sizes::ALL,
                1..6 => Sizes { extents_one_in: 20, relayed_one_in: 300 },
                6..32 => Sizes { extents_one_in: 10, relayed_one_in: 0 },
                _ => Sizes { extents_one_in: 0, relayed_one_in: 0 },
            },
            scrubs: rng.chance(1, 32),
            pause_ns_max: match rng.below(64) {
                0 => 30_000_000,
                1..8 => 300_000_000,
                8..32 => SECOND_NS,
                _ => 3 * SECOND_NS,
            },
            small: None,
            corruption: None,
        };
        let is_plain = plan.topology == Topology::Three && !is_network_bad && plan.sizes.relayed_one_in == 0;
        let small = (is_plain && rng.chance(1, 5)).then(|| rng.below(u64::from(NODES)) as usize);
        let corruption = (!is_network_bad && rng.chance(1, 2)).then(|| rng.below(4));
        Self { small, corruption, ..plan }
    }
}

/// Applies the membership changes that are due before this round.
async fn change_nodes(nodes: &Rc<SimCluster>, churn: Churn, round: u64) {
    let note = |what, node: u16| oplog::record(nodes.world.now_ns(), what, [u64::from(node), 0, 0, 0]);
    let mut lost = None;
    if (churn, round) == (Churn::LostDrives, 1) {
        // In a cluster with a witness, one node has the only copy while the other is marked down.
        let until_ns = nodes.world.now_ns() + CLEAN_SECONDS * SECOND_NS;
        while !nodes.are_all_up() {
            assert!(nodes.world.now_ns() < until_ns, "a node stays down{}", nodes.describe());
            nodes.world.sleep_until(nodes.world.now_ns() + SECOND_NS / 10).await;
        }
        assert!(nodes.wait_until_clean(CLEAN_SECONDS).await, "the cluster is not clean{}", nodes.describe());
        let node = *lost.insert(nodes.any());
        note("node loses its drives", node);
        nodes.kill(node, true);
    }
    if churn != Churn::None && round == 1 {
        note("node joins", MACHINES);
        nodes.start(MACHINES).await;
    }
    let leaving = if (churn, round) == (Churn::Planned, 2) { Some(nodes.any()) } else { lost };
    if let Some(node) = leaving {
        note("node leaves", node);
        nodes.change(&MapChange::SetState(NodeId(node), NodeState::Leaving));
    }
}

/// Injects faults under load and checks the result. Returns the number of acknowledged writes.
async fn run_faults(nodes: Rc<SimCluster>, plan: Plan, rounds: u64) -> u64 {
    let world = nodes.world.clone();
    for node in 1..=MACHINES {
        let faster_permille = world.rng(|rng| *rng.pick(&[0, 0, 100, -100]));
        let ahead_ms = world.rng(|rng| *rng.pick(&[0, 0, 400, -400]));
        world.set_clock(node, Clock { faster_permille, ahead_ms });
    }
    for node in 1..=NODES {
        nodes.start(node).await;
    }
    if plan.is_network_bad {
        let faults = NetFaults { stall_one_in: 300, reset_one_in: 1_000, cut_one_in: 3_000 };
        nodes.network.set_faults(faults);
    }
    let clients = Clients::new(nodes.clone(), plan.sizes);
    let env = SimEnv::new(world.clone(), 0);
    let injector = FaultInjector::new(nodes.clone(), clients.clone(), plan.pause_ns_max / 10);
    if plan.small.is_some() {
        injector.fill_up().await;
    }
    for _ in 0..CLIENTS {
        world.spawn(clients.clone().work(plan.pause_ns_max));
    }
    for round in 0..rounds {
        env.sleep(world.rng(|rng| rng.below(4 * SECOND_NS))).await;
        assert!(nodes.log_bytes() < RECORD_BYTES_MAX, "records fill the memory");
        change_nodes(&nodes, plan.churn, round).await;
        match world.rng(|rng| rng.below(10)) {
            0 => injector.blackout().await,
            1 if !plan.is_network_bad => injector.long_outage().await,
            2..6 => injector.burst().await,
            _ => injector.fail_primary().await,
        }
        if plan.corruption == Some(round) {
            injector.corrupt_tail().await;
        }
    }
    nodes.network.heal_all();
    drop(injector);
    clients.stop().await;
    // A write that is still in the network after its node has crashed may yet change rows.
    env.sleep(SECOND_NS).await;
    let is_clean = nodes.wait_until_clean(CLEAN_SECONDS).await;
    assert!(is_clean, "the cluster is not clean{}", nodes.describe());
    let serving: Vec<u16> = (1..=MACHINES).filter(|node| nodes.serves(*node)).collect();
    assert!(serving.len() >= usize::from(NODES));
    for node in serving {
        let corruptions: Vec<_> = nodes.node(node).stores.iter().flat_map(Store::corruptions).collect();
        assert!(corruptions.is_empty(), "scrubbing found corruption on node {node}: {corruptions:?}");
        for key in 0..KEYS {
            let is_read = clients.read(node, key, 10 * SECOND_NS).await;
            assert!(is_read, "key {key} cannot be read at node {node}{}", nodes.describe());
        }
    }
    clients.check_linearizable();
    rows::compare(&nodes, PGS).await;
    let acked = clients.acked.get();
    assert!(acked >= rounds, "only {acked} writes were acknowledged");
    acked
}
