//! A cluster whose nodes suffer one blow after the other under load: what a client was told is found at every node afterwards.
//!
//! Invariant: a write that was answered is there until a later one takes its place, and is seen by every read that begins after it. Runs on the
//! simulator's thread.

use std::rc::Rc;

use stria_base::MIB;
use stria_placement::{MapChange, NodeId, NodeState};
use stria_store::{FlushMethod, Store, StoreConfig, SyncPolicy};

use crate::{
    cluster::Nodes,
    cluster_blows::{Blows, WHOLE_SECONDS},
    cluster_clients::{Clients, KEYS, PGS, Sizes},
    cluster_rows,
    node::{Machine, Starts},
    oplog,
    store::Outcome,
    world::{Clock, NetFaults, Rng, SimDisk, SimEnv, World},
};

use stria_env::Env;

const SECOND_NS: u64 = 1_000_000_000;
/// Number of nodes at first, and of machines: another node may join.
const NODES: u16 = 3;
const MACHINES: u16 = 4;
/// Number of segments of a drive, and of a small one.
const SEGMENTS: u64 = 200;
const SEGMENTS_FEW: u64 = 20;
/// Number of clients.
const CLIENTS: u64 = 12;
/// Number of operations asked for, for each blow.
const OPS_PER_BLOW: u64 = 50;
/// Memory that records may take on a core, bytes: the newest ones, those that wait for a slow drive, and what is under way.
const RECORD_BYTES_MAX: u64 = 1 << 20;

/// What a cluster is like at first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shape {
    /// All nodes store.
    Three,
    /// Two nodes store, and the third is a witness.
    Witness,
    /// One node, which others join.
    Alone,
}

/// As [`nodes_of`], with large drives.
#[cfg(test)]
pub(crate) fn nodes(seed: u64, cores: u16, shape: Shape) -> Rc<Nodes> {
    nodes_of(seed, cores, shape, [SEGMENTS; MACHINES as usize])
}

/// Nodes on machines of their own, with `cores` cores and as many drives each, in some clusters up to three. The drives of each machine have
/// `segments` of 2 MiB. No node is up.
pub(crate) fn nodes_of(seed: u64, cores: u16, shape: Shape, segments: [u64; MACHINES as usize]) -> Rc<Nodes> {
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
    let states: &[NodeState] = match shape {
        Shape::Three => &[NodeState::Active; 3],
        Shape::Witness => &[NodeState::Active, NodeState::Active, NodeState::Witness],
        Shape::Alone => &[NodeState::Active],
    };
    Nodes::new(segments.into_iter().map(machine).collect(), config, states)
}

/// Runs one seed: with `ops` operations, there is a blow for each fifty of them.
///
/// # Panics
/// When a promise is broken.
#[must_use]
pub fn run(seed: u64, ops: u64) -> Outcome {
    let plan = Plan::of(seed);
    let segments = std::array::from_fn(|nth| if plan.small == Some(nth) { SEGMENTS_FEW } else { SEGMENTS });
    let nodes = nodes_of(seed, plan.cores, plan.shape, segments);
    nodes.scrubs.set(plan.scrubs);
    let world = nodes.world.clone();
    let blows = ops.div_ceil(OPS_PER_BLOW);
    let acked = world.run(storm(nodes, plan, blows)).expect("it ends");
    let outcome = Outcome {
        trace: world.trace(),
        acked,
        crashes: blows,
        simulated_ns: world.now_ns(),
        ..Outcome::default()
    };
    // Tasks that still run keep the world that runs them.
    world.kill_all();
    outcome
}

/// Which nodes come and go between the blows.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Turnover {
    None,
    /// Another node joins before the second blow, and a node leaves before the third.
    Planned,
    /// A node loses its drives for good before the second blow, and another one takes its place.
    LostDrives,
}

/// What differs from seed to seed beside the blows. Each seed leaves most things out, so that those which remain meet more often (swarm testing; Groce and
/// others, 2012).
#[derive(Clone, Copy)]
struct Plan {
    shape: Shape,
    cores: u16,
    is_network_bad: bool,
    turnover: Turnover,
    sizes: Sizes,
    scrubs: bool,
    /// Longest pause of a client between two calls, nanoseconds.
    pause_ns_max: u64,
    /// The machine whose drives are small, counted from 0: they are filled before the first blow.
    small: Option<usize>,
    /// The blow after which the last frame of a WAL is corrupted.
    corruption: Option<u64>,
}

impl Plan {
    fn of(seed: u64) -> Self {
        let mut rng = Rng::new(!seed);
        let is_network_bad = rng.chance(1, 2);
        let plan = Self {
            shape: match rng.below(8) {
                0 => Shape::Witness,
                1 => Shape::Alone,
                _ => Shape::Three,
            },
            cores: *rng.pick(&[1, 2]),
            is_network_bad,
            turnover: match rng.below(6) {
                0 | 1 => Turnover::Planned,
                // Drives are lost when all copies are complete, which they seldom are over a bad network.
                2 | 3 if !is_network_bad => Turnover::LostDrives,
                _ => Turnover::None,
            },
            sizes: match rng.below(64) {
                0 => Sizes::ALL,
                1..6 => Sizes { staged_one_in: 20, passed_one_in: 300 },
                6..32 => Sizes { staged_one_in: 10, passed_one_in: 0 },
                _ => Sizes { staged_one_in: 0, passed_one_in: 0 },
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
        let is_calm = plan.shape == Shape::Three && !is_network_bad && plan.sizes.passed_one_in == 0;
        let small = (is_calm && rng.chance(1, 5)).then(|| rng.below(u64::from(NODES)) as usize);
        let corruption = (!is_network_bad && rng.chance(1, 2)).then(|| rng.below(4));
        Self { small, corruption, ..plan }
    }
}

/// Lets nodes come and go before the blow with this number.
async fn change_nodes(nodes: &Rc<Nodes>, turnover: Turnover, blow: u64) {
    let note = |what, node: u16| oplog::record(nodes.world.now_ns(), what, [u64::from(node), 0, 0, 0]);
    let mut lost = None;
    if (turnover, blow) == (Turnover::LostDrives, 1) {
        // Beside a witness, one node has the only copy for as long as the other counts as down.
        let until_ns = nodes.world.now_ns() + WHOLE_SECONDS * SECOND_NS;
        while !nodes.are_all_up() {
            assert!(nodes.world.now_ns() < until_ns, "a node stays down{}", nodes.describe());
            nodes.world.sleep_until(nodes.world.now_ns() + SECOND_NS / 10).await;
        }
        assert!(nodes.become_whole(WHOLE_SECONDS).await, "no copy is complete{}", nodes.describe());
        let node = *lost.insert(nodes.any());
        note("node loses its drives", node);
        nodes.kill(node, true);
    }
    if turnover != Turnover::None && blow == 1 {
        note("node joins", MACHINES);
        nodes.start(MACHINES).await;
    }
    let leaving = if (turnover, blow) == (Turnover::Planned, 2) { Some(nodes.any()) } else { lost };
    if let Some(node) = leaving {
        note("node leaves", node);
        nodes.change(&MapChange::SetState(NodeId(node), NodeState::Leaving));
    }
}

/// Strikes nodes under load and compares afterwards. Returns how many writes were answered.
async fn storm(nodes: Rc<Nodes>, plan: Plan, blows: u64) -> u64 {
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
    let struck = Blows::new(nodes.clone(), clients.clone(), plan.pause_ns_max / 10);
    if plan.small.is_some() {
        struck.fill_up().await;
    }
    for _ in 0..CLIENTS {
        world.spawn(clients.clone().work(plan.pause_ns_max));
    }
    for blow in 0..blows {
        env.sleep(world.rng(|rng| rng.below(4 * SECOND_NS))).await;
        assert!(nodes.record_bytes() < RECORD_BYTES_MAX, "records fill the memory");
        change_nodes(&nodes, plan.turnover, blow).await;
        match world.rng(|rng| rng.below(10)) {
            0 => struck.black_out().await,
            1 if !plan.is_network_bad => struck.fall_out().await,
            2..6 => struck.flurry().await,
            _ => struck.fall().await,
        }
        if plan.corruption == Some(blow) {
            struck.corrupt_tail().await;
        }
    }
    clients.are_over.set(true);
    nodes.network.heal_all();
    drop(struck);
    // Each client has a reference to them until it has ended. A write that it gave up may still change rows.
    while Rc::strong_count(&clients) > 1 || clients.are_calling() {
        env.sleep(SECOND_NS / 10).await;
    }
    // So may one whose node has died, and that the network still has.
    env.sleep(SECOND_NS).await;
    let is_whole = nodes.become_whole(WHOLE_SECONDS).await;
    assert!(is_whole, "not all members have all rows{}", nodes.describe());
    let serving: Vec<u16> = (1..=MACHINES).filter(|node| nodes.serves(*node)).collect();
    assert!(serving.len() >= usize::from(NODES));
    for node in serving {
        let damage: Vec<_> = nodes.node(node).stores.iter().flat_map(Store::corruptions).collect();
        assert!(damage.is_empty(), "scrubbing found damage at node {node}: {damage:?}");
        for key in 0..KEYS {
            let is_read = clients.read(node, key, 10 * SECOND_NS).await;
            assert!(is_read, "key {key} cannot be read at node {node}{}", nodes.describe());
        }
    }
    clients.judge();
    cluster_rows::compare(&nodes, PGS).await;
    let acked = clients.acked.get();
    assert!(acked >= blows, "only {acked} writes were answered");
    acked
}
