//! The hosts workload: hosts with several drives, whose clients use gateways that are independent
//! of the drives.
//!
//! To the faults and checks of the cluster and erasure workloads it adds drives that stop, hang or
//! are replaced while their host keeps serving, and power cuts that kill one drive and corrupt the
//! WALs of all.

use std::{rc::Rc, sync::Arc};

use stria_base::MIB;
use stria_placement::{DriveId, DriveState, ErasureSetting, MapChange};
use stria_store::{FlushMethod, StoreConfig, SyncPolicy};

use super::{
    HostLayout, SimCluster,
    clients::{Clients, PGS, Sizes},
    erasure::{self, sleep},
    faults::FaultInjector,
};
use crate::{
    drive::{Machine, Starts},
    oplog,
    store::Outcome,
    world::{Clock, NetFaults, SimDisk, World},
};

const SECOND_NS: u64 = 1_000_000_000;
const CLIENTS: u64 = 6;
/// Number of requested operations per round of faults.
const OPS_PER_ROUND: u64 = 50;

/// The shape of a cluster of equal hosts.
#[derive(Clone, Copy, Debug)]
pub struct ClusterLayout {
    /// Number of hosts.
    pub hosts: u16,
    /// The cores and drives of each host.
    pub host: HostLayout,
    /// The largest number of shards of a drive. Each drive has a random number.
    pub shards_max: u16,
    /// Whether bodies in extents are erasure coded.
    pub is_coded: bool,
}

/// Creates a cluster of stopped drives. The last host has an additional spare drive, which may
/// join.
#[must_use]
pub fn new_cluster(seed: u64, layout: ClusterLayout) -> Rc<SimCluster> {
    let world = World::new(seed);
    let machine = |_| Machine {
        host: 0,
        joining: None,
        world: world.clone(),
        disks: (0..world.rng(|rng| 1 + rng.below(layout.shards_max.into())))
            .map(|shard| SimDisk::new(world.clone(), shard, 404 * MIB))
            .collect(),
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
        index_bytes_max: world.rng(|rng| *rng.pick(&[0, u64::MAX, u64::MAX, u64::MAX])),
        checkpoint_log_bytes: 100_000,
        maintenance_share_percent: 100,
    };
    let count = layout.hosts * layout.host.drives;
    let mut hosts = vec![layout.host; layout.hosts.into()];
    hosts[usize::from(layout.hosts) - 1].drives += 1;
    let states = vec![DriveState::Active; count.into()];
    let cluster = SimCluster::on_hosts((0..=count).map(machine).collect(), &hosts, config, &states);
    {
        let mut map = cluster.map.borrow_mut();
        let policy = &mut Arc::make_mut(&mut map).policy;
        policy.erasure_threshold = erasure::THRESHOLD_BYTES;
        if !layout.is_coded {
            policy.erasure = ErasureSetting::Off;
        }
    }
    cluster.erasure.set(erasure::OPTIONS);
    cluster.scrubs.set(false);
    cluster
}

/// Runs one seed, with one round of faults per 50 of `ops`.
///
/// # Panics
/// If a guarantee is violated.
#[must_use]
pub fn run(seed: u64, ops: u64) -> Outcome {
    // Consecutive seeds go through all combinations.
    let (hosts, drives) = [(1, 4), (1, 6), (3, 2)][seed as usize % 3];
    let is_coded = seed % 2 == 1;
    let cores = [2, 3, 1, 4][seed as usize / 6 % 4];
    let layout = ClusterLayout { hosts, host: HostLayout { cores, drives }, shards_max: 2, is_coded };
    let cluster = new_cluster(seed, layout);
    let (world, rounds) = (cluster.world.clone(), ops.div_ceil(OPS_PER_ROUND));
    // This is also the budget for chunks in I/O buffers, beyond which they are copied.
    cluster.log_bytes_max.set(world.rng(|rng| *rng.pick(&[4 << 10, 64 << 10, 4 << 20])));
    let acked = world.run(run_faults(cluster, layout, rounds)).expect("it ends");
    super::finish_run(&world, acked, rounds)
}

async fn run_faults(cluster: Rc<SimCluster>, layout: ClusterLayout, rounds: u64) -> u64 {
    let world = cluster.world.clone();
    for host in &cluster.hosts {
        let faster_permille = world.rng(|rng| *rng.pick(&Clock::DRIFTS_PERMILLE));
        world.set_clock(host.id(), Clock { faster_permille, ahead_ms: 0 });
    }
    erasure::start(&cluster).await;
    let is_network_bad = layout.hosts > 1 && world.rng(|rng| rng.chance(1, 3));
    if is_network_bad {
        cluster.network.set_faults(NetFaults { stall_one_in: 1_000, reset_one_in: 3_000, cut_one_in: 0 });
    }
    let relayed_one_in = if layout.is_coded { 0 } else { world.rng(|rng| *rng.pick(&[0, 0, 0, 100])) };
    let clients = Clients::new(cluster.clone(), Sizes { extents_one_in: 2, relayed_one_in });
    let injector = FaultInjector::new(cluster.clone(), clients.clone(), SECOND_NS);
    for _ in 0..CLIENTS {
        world.spawn(clients.clone().work(2 * SECOND_NS));
    }
    let replacement_round = world.rng(|rng| rng.below(4 * rounds));
    let mut corrupts = world.rng(|rng| rng.chance(2, 3));
    for round in 0..rounds {
        sleep(&cluster, world.rng(|rng| rng.below(3 * SECOND_NS))).await;
        if round == replacement_round {
            replace_drive(&cluster).await;
        }
        match world.rng(|rng| rng.below(10)) {
            0 => injector.blackout().await,
            1 | 2 if !is_network_bad => injector.stop_primary_in_clean_cluster().await,
            // A second flip could hit the outline of the frame that the first has hit.
            3 if !is_network_bad => injector.power_cut_with_dead_drive(std::mem::take(&mut corrupts)).await,
            3..7 => injector.burst().await,
            _ => injector.fail_primary().await,
        }
    }
    drop(injector);
    erasure::finish(&cluster, clients).await
}

/// Runs one seed of the losses workload. The first 15 seeds lose each pair of six drives, the next
/// 495 each quadruple of twelve, and later seeds repeat them with other timings.
///
/// # Panics
/// If a guarantee is violated.
#[must_use]
pub fn run_losses(seed: u64) -> Outcome {
    let thirds_of = |drives: u16| {
        let masks = (0_u32..1 << drives).filter(move |mask| mask.count_ones() == u32::from(drives / 3));
        masks.map(move |mask| (drives, mask))
    };
    let losses = Vec::from_iter(thirds_of(6).chain(thirds_of(12)));
    let (drives, mask) = losses[seed as usize % losses.len()];
    let lost = Vec::from_iter((1..=drives).filter(|drive| mask >> (drive - 1) & 1 == 1));
    let host = HostLayout { cores: 2, drives };
    let cluster = new_cluster(seed, ClusterLayout { hosts: 1, host, shards_max: 1, is_coded: true });
    let world = cluster.world.clone();
    let run = async move {
        erasure::start(&cluster).await;
        let clients = Clients::new(cluster.clone(), Sizes { extents_one_in: 2, relayed_one_in: 0 });
        for _ in 0..CLIENTS {
            cluster.world.spawn(clients.clone().work(SECOND_NS / 2));
        }
        FaultInjector::new(cluster.clone(), clients.clone(), SECOND_NS).stop_in_clean_cluster(&lost).await;
        erasure::finish(&cluster, clients).await
    };
    let acked = world.run(run).expect("it ends");
    super::finish_run(&world, acked, 1)
}

/// Stops a drive of the last host permanently, and adds the spare drive to the running process.
async fn replace_drive(cluster: &Rc<SimCluster>) {
    erasure::wait_until_repaired(cluster).await;
    let spare = cluster.count();
    let first = *cluster.drives_on_host(spare).start();
    let failed = first + cluster.world.rng(|rng| rng.below((spare - first).into())) as u16;
    oplog::record(cluster.world.now_ns(), "drive is replaced", [failed.into(), spare.into(), 0, 0]);
    cluster.stop(failed).await;
    cluster.start(spare).await;
    cluster.change(&MapChange::SetState(DriveId(failed), DriveState::Leaving));
}
