//! The cluster workload: injects one fault after another under load, and checks the result.
//!
//! An acknowledged write must stay until a later write replaces it, and every read that starts
//! after it must see it, on any drive.

use std::{rc::Rc, sync::Arc};

use stria_base::MIB;
use stria_env::Env;
use stria_placement::{DriveId, DriveState, ErasureSetting, MapChange};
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
/// Number of initial drives, and of machines. The spare machine may join.
const DRIVES: u16 = 3;
const MACHINES: u16 = 4;
/// Number of segments on a normal disk, and on a small one.
const SEGMENTS: u64 = 200;
const SEGMENTS_FEW: u64 = 20;
/// Number of clients.
const CLIENTS: u64 = 12;
/// Number of requested operations per round of faults.
const OPS_PER_ROUND: u64 = 50;
/// Upper bound on the in-memory PG log of a shard, in bytes.
const RECORD_BYTES_MAX: u64 = 1 << 20;

/// The initial topology of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Topology {
    /// Three storage drives.
    Three,
    /// Two storage drives and a witness.
    Witness,
    /// One drive, which the others join.
    Alone,
}

/// As [`cluster_with_segments`], with large disks.
pub fn new_cluster(seed: u64, shards: u16, topology: Topology) -> Rc<SimCluster> {
    cluster_with_segments(seed, shards, topology, [SEGMENTS; MACHINES as usize])
}

/// Creates a cluster of stopped drives. Each has `shards` shards and as many disks, or in some
/// clusters a random number up to three. `segments` gives the size of each machine's disks, in
/// segments of 2 MiB.
pub fn cluster_with_segments(
    seed: u64,
    shards: u16,
    topology: Topology,
    segments: [u64; MACHINES as usize],
) -> Rc<SimCluster> {
    let world = World::new(seed);
    let is_mixed = world.rng(|rng| rng.chance(1, 4));
    let disk = |shard, segments| SimDisk::new(world.clone(), shard, 4 * MIB + segments * 2 * MIB);
    let machine = |segments| Machine {
        host: 0,
        joining: None,
        world: world.clone(),
        disks: (0..if is_mixed { world.rng(|rng| rng.between(1, 4)) } else { u64::from(shards) })
            .map(|shard| disk(shard, segments))
            .collect(),
        formatted: Rc::default(),
        segment_log2: 21,
        starts: Starts::default(),
        traffic: Rc::default(),
    };
    let config = StoreConfig {
        shards,
        pg_count: PGS,
        sync: SyncPolicy::Always,
        flush_method: FlushMethod::Durable,
        index_bytes_max: world.rng(|rng| *rng.pick(&[0, 3_000, u64::MAX, u64::MAX])),
        checkpoint_log_bytes: world.rng(|rng| *rng.pick(&[100_000, 1 << 20])),
        maintenance_share_percent: 100,
    };
    let states: &[DriveState] = match topology {
        Topology::Three => &[DriveState::Active; 3],
        Topology::Witness => &[DriveState::Active, DriveState::Active, DriveState::Witness],
        Topology::Alone => &[DriveState::Active],
    };
    let cluster = SimCluster::new(segments.into_iter().map(machine).collect(), config, states);
    // Bodies stay replicated when the fourth drive joins. The erasure workload covers coded ones.
    Arc::make_mut(&mut cluster.map.borrow_mut()).policy.erasure = ErasureSetting::Off;
    cluster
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
    let cluster = cluster_with_segments(seed, plan.shards, plan.topology, segments);
    cluster.scrubs.set(plan.scrubs);
    let world = cluster.world.clone();
    let rounds = ops.div_ceil(OPS_PER_ROUND);
    let catch_ups = Rc::default();
    world.spawn(rows::check_catch_ups(cluster.clone(), Rc::clone(&catch_ups)));
    let acked = world.run(run_faults(cluster, plan, rounds)).expect("it ends");
    Outcome { catch_ups: catch_ups.get(), ..super::finish_run(&world, acked, rounds) }
}

/// The membership changes between rounds of faults.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Churn {
    None,
    /// A drive joins before the second round, and another leaves before the third.
    Planned,
    /// A drive is permanently lost before the second round, and is replaced.
    LostDrives,
}

/// The features that a seed enables, apart from the faults. Each seed omits most of them, so that
/// the remaining ones interact more often (swarm testing; Groce et al., 2012).
#[derive(Clone, Copy)]
struct Plan {
    topology: Topology,
    shards: u16,
    is_network_bad: bool,
    churn: Churn,
    sizes: Sizes,
    scrubs: bool,
    /// Longest pause of a client between two calls, in nanoseconds.
    pause_ns_max: u64,
    /// The index of the machine with small disks, which are filled before the first fault.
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
            shards: *rng.pick(&[1, 2]),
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
        let small = (is_plain && rng.chance(1, 5)).then(|| rng.below(u64::from(DRIVES)) as usize);
        let corruption = (!is_network_bad && rng.chance(1, 2)).then(|| rng.below(4));
        Self { small, corruption, ..plan }
    }
}

/// Applies the membership changes that are due before this round.
async fn change_drives(cluster: &Rc<SimCluster>, churn: Churn, round: u64) {
    let note = |what, drive: u16| oplog::record(cluster.world.now_ns(), what, [u64::from(drive), 0, 0, 0]);
    let mut lost = None;
    if (churn, round) == (Churn::LostDrives, 1) {
        // In a cluster with a witness, one drive has the only copy while the other is marked down.
        let until_ns = cluster.world.now_ns() + CLEAN_SECONDS * SECOND_NS;
        while !cluster.are_all_up() {
            assert!(cluster.world.now_ns() < until_ns, "a drive stays down{}", cluster.describe());
            cluster.world.sleep_until(cluster.world.now_ns() + SECOND_NS / 10).await;
        }
        assert!(
            cluster.wait_until_clean(CLEAN_SECONDS).await,
            "the cluster is not clean{}",
            cluster.describe()
        );
        let drive = *lost.insert(cluster.any());
        note("drive is lost", drive);
        cluster.kill(drive, true);
    }
    if churn != Churn::None && round == 1 {
        note("drive joins", MACHINES);
        cluster.start(MACHINES).await;
    }
    let leaving = if (churn, round) == (Churn::Planned, 2) { Some(cluster.any()) } else { lost };
    if let Some(drive) = leaving {
        note("drive leaves", drive);
        cluster.change(&MapChange::SetState(DriveId(drive), DriveState::Leaving));
    }
}

/// Injects faults under load and checks the result. Returns the number of acknowledged writes.
async fn run_faults(cluster: Rc<SimCluster>, plan: Plan, rounds: u64) -> u64 {
    let world = cluster.world.clone();
    for drive in 1..=MACHINES {
        let faster_permille = world.rng(|rng| *rng.pick(&Clock::DRIFTS_PERMILLE));
        let ahead_ms = world.rng(|rng| *rng.pick(&[0, 0, 400, -400]));
        world.set_clock(drive, Clock { faster_permille, ahead_ms });
    }
    for drive in 1..=DRIVES {
        cluster.start(drive).await;
    }
    if plan.is_network_bad {
        let faults = NetFaults { stall_one_in: 300, reset_one_in: 1_000, cut_one_in: 3_000 };
        cluster.network.set_faults(faults);
    }
    let clients = Clients::new(cluster.clone(), plan.sizes);
    let env = SimEnv::new(world.clone(), 0);
    let injector = FaultInjector::new(cluster.clone(), clients.clone(), plan.pause_ns_max / 10);
    if plan.small.is_some() {
        injector.fill_up().await;
    }
    for _ in 0..CLIENTS {
        world.spawn(clients.clone().work(plan.pause_ns_max));
    }
    for round in 0..rounds {
        env.sleep(world.rng(|rng| rng.below(4 * SECOND_NS))).await;
        assert!(cluster.log_bytes() < RECORD_BYTES_MAX, "records fill the memory");
        change_drives(&cluster, plan.churn, round).await;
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
    cluster.network.heal_all();
    drop(injector);
    clients.stop().await;
    // A write that is still in the network after its drive has crashed may yet change rows.
    env.sleep(SECOND_NS).await;
    let is_clean = cluster.wait_until_clean(CLEAN_SECONDS).await;
    assert!(is_clean, "the cluster is not clean{}", cluster.describe());
    let serving: Vec<u16> = (1..=MACHINES).filter(|drive| cluster.serves(*drive)).collect();
    assert!(serving.len() >= usize::from(DRIVES));
    for drive in serving {
        let corruptions: Vec<_> = cluster.drive(drive).stores.iter().flat_map(Store::corruptions).collect();
        assert!(corruptions.is_empty(), "scrubbing found corruption on drive {drive}: {corruptions:?}");
        for key in 0..KEYS {
            let is_read = clients.read(drive, key, 10 * SECOND_NS).await;
            assert!(is_read, "key {key} cannot be read at drive {drive}{}", cluster.describe());
        }
    }
    clients.check_linearizable();
    rows::compare(&cluster, PGS).await;
    let acked = clients.acked.get();
    assert!(acked >= rounds, "only {acked} writes were acknowledged");
    acked
}
