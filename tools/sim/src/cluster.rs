//! Several nodes that store the same placement groups, on one simulated clock: nodes die, stand still, lose touch with the others and come
//! back.
//!
//! Invariant: the metadata of the cluster is a value here, which reaches the nodes late or not at all; everything else is the product's.
//! Runs on the simulator's thread.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    net::SocketAddr,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use stria_base::{PgId, VolumeId};
use stria_control::{
    HEARTBEAT_TIMEOUT, Heartbeat, MonoTime, NodeStats, Observations, Peer, Peers, RaftStatus, Supervisor,
    SupervisorCommand, SupervisorConfig,
};
use stria_env::{Env, sync::Notify};
use stria_node::{ClusterJoin, Maintenance, core_stats};
use stria_pg::{ClusterOptions, Router};
use stria_placement::{
    ClusterMap, MapChange, Node as NodeEntry, NodeId, NodeState, RebalanceLimits, apply_report,
    initial_mappings, plan_changes,
};
use stria_store::{ScrubConfig, Store, StoreConfig};

use crate::{
    cluster_watch::Watch,
    node::{self, Machine, Node},
    world::{Faults, SimDisk, SimEnv, SimNetwork, World},
};

/// The node id of the Raft leader, which runs the supervisor and stores no PGs.
const RAFT_LEADER: NodeId = NodeId(0);
/// Pause between two looks at which nodes are silent, nanoseconds.
const LOOK_NS: u64 = 100_000_000;
/// Longest time until a node knows a new map, nanoseconds.
const NEWS_NS_MAX: u64 = 50_000_000;
/// Longest time until the metadata reaches a node again that was out of touch: links have to be opened anew.
const RECONNECT_NS_MAX: u64 = 1_000_000_000;
/// Longest time until members know that the last records count, nanoseconds.
const COUNTED_NS_MAX: u64 = 250_000_000;
/// Longest time until a change of the map is decided, nanoseconds; the second one while the metadata is slow.
const DECISION_NS_MAX: u64 = 20_000_000;
const SLOW_DECISION_NS_MAX: u64 = 1_000_000_000;
/// Pause before a core tells the map again how far it has come, nanoseconds.
const REPORT_NS: u64 = 100_000_000;
/// Period of scrubbing at nodes that hardly do any, nanoseconds: a day.
const SCRUB_NS: u64 = 86_400_000_000_000;
/// Shortest pause between two checks of the protocol's invariants, nanoseconds.
const WATCH_NS: u64 = 200_000;
/// How much moves at once.
const PACE: RebalanceLimits = RebalanceLimits { primaries: 2, backfills: 2 };

/// What the metadata of the cluster and a node know of each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Touch {
    /// Whether the metadata reaches the node. Otherwise it goes on with what it knows.
    pub hears: bool,
    /// Whether the node is heard. Otherwise it counts as dead after some time.
    pub is_heard: bool,
}

impl Touch {
    /// As it should be.
    pub const GOOD: Self = Self { hears: true, is_heard: true };
}

/// The nodes of a cluster, their machines and the network between them.
pub struct Nodes {
    /// Clock, scheduler and random numbers of all.
    pub world: Rc<World>,
    /// The network between the nodes.
    pub network: Rc<SimNetwork>,
    /// The configuration of each node, but for the number of its cores.
    config: StoreConfig,
    machines: Vec<Machine>,
    map: RefCell<Arc<ClusterMap>>,
    up: Vec<RefCell<Option<Node>>>,
    /// How often each node was started.
    starts: Vec<Cell<u64>>,
    touch: Vec<Cell<Touch>>,
    /// When each node was heard last, nanoseconds.
    heard_ns: Vec<Cell<u64>>,
    /// From when on the metadata reaches a node that was out of touch, nanoseconds.
    reached_ns: Vec<Cell<u64>>,
    /// Rings when a node is in touch again.
    in_touch: Notify,
    /// Memory of a core for the newest records, bytes, of nodes that start from now on.
    pub log_bytes_max: Cell<usize>,
    /// Whether nodes that start from now on read all that they store again and again.
    pub scrubs: Cell<bool>,
    /// Longest time until a change of the map is decided, nanoseconds.
    decision_ns_max: Cell<u64>,
    watch: Watch,
}

/// Where a node takes links.
#[must_use]
pub fn address(node: u16) -> SocketAddr {
    ([10, 0, 0, node as u8], 7000).into()
}

fn new_node(node: u16, cores: u16, state: NodeState) -> NodeEntry {
    let (address, store) = (address(node).to_string(), node.to_string());
    NodeEntry { address, cores, store, incarnation: 1, is_up: true, state, ..NodeEntry::default() }
}

impl Nodes {
    /// A cluster on the first of these machines, one for each of `states`; the first is node 1. The others join when they start. A node has a core
    /// for each drive. No node is up.
    #[must_use]
    pub fn new(machines: Vec<Machine>, config: StoreConfig, states: &[NodeState]) -> Rc<Self> {
        let world = machines[0].world.clone();
        let mut map = ClusterMap::default();
        for ((node, state), machine) in (1..).zip(states).zip(&machines) {
            let new = new_node(node, machine.cores(), *state);
            map = map.apply(&MapChange::RegisterNode(NodeId(node), new)).expect("a new node");
        }
        let entries = initial_mappings(&map, config.pg_count);
        let map = map.apply(&MapChange::SetMappings(entries)).expect("never refused");
        let nodes = Rc::new(Self {
            network: SimNetwork::new(world.clone()),
            config,
            log_bytes_max: Cell::new(world.rng(|rng| *rng.pick(&[4 << 10, 64 << 10, 64 << 10]))),
            scrubs: Cell::new(true),
            decision_ns_max: Cell::new(DECISION_NS_MAX),
            watch: Watch::new(machines.len(), config.pg_count),
            world,
            up: machines.iter().map(|_| RefCell::default()).collect(),
            starts: machines.iter().map(|_| Cell::new(0)).collect(),
            touch: machines.iter().map(|_| Cell::new(Touch::GOOD)).collect(),
            heard_ns: machines.iter().map(|_| Cell::new(0)).collect(),
            reached_ns: machines.iter().map(|_| Cell::new(0)).collect(),
            in_touch: Notify::default(),
            machines,
            map: RefCell::new(Arc::new(map)),
        });
        nodes.world.spawn(nodes.clone().supervise());
        let (watched, due_ns) = (Rc::downgrade(&nodes), Cell::new(0));
        nodes.world.watch(move || {
            if let Some(nodes) = watched.upgrade().filter(|nodes| nodes.world.now_ns() >= due_ns.get()) {
                due_ns.set(nodes.world.now_ns() + WATCH_NS);
                nodes.check();
            }
        });
        nodes
    }

    /// Checks the invariants of the protocol.
    fn check(&self) {
        let looked = self.watch.look(&self.map.borrow(), &self.up);
        looked.unwrap_or_else(|broken| panic!("{broken}{}", self.describe()));
    }

    /// Waits until some node enters another phase of the protocol in a placement group. Returns the node.
    pub async fn turn(&self, pg: PgId) -> u16 {
        self.watch.turn(pg).await
    }

    /// Lets the metadata take long for each decision from now on, as while it elects a leader, or no more.
    pub fn slow_metadata(&self, is_slow: bool) {
        self.decision_ns_max.set(if is_slow { SLOW_DECISION_NS_MAX } else { DECISION_NS_MAX });
    }

    /// Number of nodes.
    #[must_use]
    pub fn count(&self) -> u16 {
        self.machines.len() as u16
    }

    /// Number of cores of a node.
    #[must_use]
    pub fn cores(&self, node: u16) -> u16 {
        self.machines[usize::from(node) - 1].cores()
    }

    /// Whether every PG has three members, and no node is being removed.
    #[must_use]
    pub fn is_fully_redundant(&self) -> bool {
        let map = self.map.borrow();
        map.pgs.iter().all(|entry| entry.acting.len() == 3)
            && map.nodes.values().all(|node| node.state != NodeState::Leaving)
    }

    /// The routers of a node's cores; none while it is down.
    #[must_use]
    pub fn routers(&self, node: u16) -> Vec<Router<SimEnv>> {
        self.up[usize::from(node) - 1].borrow().as_ref().map(|node| node.routers.clone()).unwrap_or_default()
    }

    /// A node that is up.
    ///
    /// # Panics
    /// When it is down.
    #[must_use]
    pub fn node(&self, node: u16) -> Node {
        self.up[usize::from(node) - 1].borrow().clone().expect("the node is up")
    }

    /// Starts a node.
    ///
    /// # Panics
    /// When its store does not open.
    pub async fn start(self: &Rc<Self>, node: u16) {
        let nth = usize::from(node) - 1;
        self.hearing(node).await;
        if self.starts[nth].get() > 0 && !self.has(node) {
            // It was removed while it waited for the metadata, which refuses it now.
            return;
        }
        self.heard_ns[nth].set(self.world.now_ns());
        self.starts[nth].set(self.starts[nth].get() + 1);
        let (incarnation, network) = (self.starts[nth].get(), self.network.clone());
        let log_bytes_max = self.log_bytes_max.get();
        let known = self.map.borrow().nodes.get(&NodeId(node)).cloned();
        if incarnation > 1 || known.is_none() {
            let known =
                known.unwrap_or_else(|| new_node(node, self.machines[nth].cores(), NodeState::Active));
            self.change(&MapChange::RegisterNode(
                NodeId(node),
                NodeEntry { incarnation, is_up: true, ..known },
            ));
        }
        let map = self.map.borrow().clone();
        let joining = move |env: &SimEnv| ClusterJoin {
            net: network.join(env, address(node)),
            me: ClusterOptions {
                node: NodeId(node),
                incarnation,
                is_new: incarnation == 1,
                log_bytes_max,
                backfill_bytes_per_s: 4 << 20,
            },
            map: map.clone(),
        };
        let machine = Machine { node, joining: Some(Rc::new(joining)), ..self.machines[nth].clone() };
        let config = StoreConfig { cores: machine.cores(), ..self.config };
        let up = node::open(machine, config).await.expect("the node comes up");
        let period_ns = if self.scrubs.get() { 0 } else { SCRUB_NS };
        let scrubbing = ScrubConfig { deep_ns: period_ns, shallow_ns: period_ns, ..ScrubConfig::default() };
        for router in &up.routers {
            Maintenance::new(router.clone()).start(scrubbing);
            router.env().spawn(self.clone().report(node, router.clone()));
        }
        *self.up[nth].borrow_mut() = Some(up);
        self.tell(node);
    }

    /// Tells the map how far the placement groups of a core have come.
    async fn report(self: Rc<Self>, node: u16, router: Router<SimEnv>) {
        let cluster = router.cluster().expect("it joined");
        loop {
            self.hearing(node).await;
            let progress = cluster.next_reports().await;
            if !self.touch[usize::from(node) - 1].get().hears {
                continue;
            }
            let map = self.map.borrow().clone();
            let entries: Vec<_> =
                progress.into_iter().filter_map(|report| apply_report(&map, report)).collect();
            self.propose(entries).await;
            router.env().sleep(REPORT_NS).await;
        }
    }

    /// Ends the process of a node, or cuts its power.
    pub fn kill(self: &Rc<Self>, node: u16, is_power_cut: bool) {
        let nth = usize::from(node) - 1;
        // What it has on stable media now is remembered while it is down.
        self.check();
        drop(self.up[nth].borrow_mut().take());
        self.world.kill(node);
        self.network.leave(address(node));
        let end = if is_power_cut { SimDisk::power_cut } else { SimDisk::process_kill };
        self.machines[nth].disks.iter().for_each(end);
    }

    /// Cuts all links between a node and the others, or mends them: what comes to the node, and with `both_ways` also what leaves it.
    pub fn cut_links(&self, node: u16, is_cut: bool, both_ways: bool) {
        let (here, all) = (address(node), (1..=self.count()).map(address));
        for there in all.filter(|there| *there != here) {
            let ways = [(there, here), (here, there)];
            for (from, to) in ways.into_iter().take(1 + usize::from(both_ways)) {
                if is_cut { self.network.cut(from, to) } else { self.network.heal(from, to) }
            }
        }
    }

    /// Sets what the metadata and a node know of each other from now on.
    pub fn set_touch(&self, node: u16, touch: Touch) {
        let nth = usize::from(node) - 1;
        if touch.hears && !self.touch[nth].replace(touch).hears {
            let late_ns = self.world.rng(|rng| rng.below(RECONNECT_NS_MAX));
            self.reached_ns[nth].set(self.world.now_ns() + late_ns);
        }
        self.touch[nth].set(touch);
        self.in_touch.notify_all();
    }

    /// Lets a node that is not heard any more count as dead at once.
    pub fn give_up(&self, node: u16) {
        self.heard_ns[usize::from(node) - 1].set(0);
    }

    /// Waits until the metadata reaches a node.
    async fn hearing(&self, node: u16) {
        loop {
            let in_touch = self.in_touch.notified();
            let nth = usize::from(node) - 1;
            match self.touch[nth].get().hears {
                true if self.world.now_ns() >= self.reached_ns[nth].get() => return,
                true => self.world.sleep_until(self.reached_ns[nth].get()).await,
                false => in_touch.await,
            }
        }
    }

    /// Runs the server's supervisor. It runs on a Raft leader that is not one of the simulated nodes.
    async fn supervise(self: Rc<Self>) {
        let now = || MonoTime::from_nanos(self.world.now_ns());
        // Scenarios last only seconds and have few PGs, so rebalancing starts at once and in small steps.
        let config = SupervisorConfig {
            rebalance_delay: Duration::ZERO,
            rebalance_limits: PACE,
            ..SupervisorConfig::new(RAFT_LEADER, 0, self.config.pg_count)
        };
        let raft =
            RaftStatus { voters: [RAFT_LEADER].into(), leader: Some(RAFT_LEADER), ..RaftStatus::default() };
        let (mut supervisor, mut peers, mut connected_at) =
            (Supervisor::new(config, now()), Peers::new(), BTreeMap::new());
        loop {
            self.world.sleep_until(self.world.now_ns() + LOOK_NS).await;
            self.receive_heartbeats(&mut peers, &mut connected_at);
            let map = self.map.borrow().clone();
            let observed = Observations {
                map: &map,
                locks: &Default::default(),
                buckets: &Default::default(),
                raft: &raft,
                peers: &peers,
                clock_skew_ms: &BTreeMap::new(),
                local_stats: NodeStats::default(),
                is_serving: true,
                has_quorum: true,
                external_address: None,
            };
            // Raft is not simulated, so only changes of the map are executed.
            for command in supervisor.tick(now(), &observed) {
                let SupervisorCommand::ChangeMap(change) = command else { continue };
                let late_ns = self.world.rng(|rng| rng.below(self.decision_ns_max.get()));
                self.world.sleep_until(self.world.now_ns() + late_ns).await;
                // The change is rejected if its node has restarted in the meantime.
                if self.map.borrow().apply(&change).is_ok() {
                    self.change(&change);
                }
            }
        }
    }

    /// Updates `peers` with the heartbeats that reach the leader now. `connected_at` holds the time at
    /// which each pair of nodes could last exchange a heartbeat.
    fn receive_heartbeats(&self, peers: &mut Peers, connected_at: &mut BTreeMap<(u16, u16), MonoTime>) {
        let now = MonoTime::from_nanos(self.world.now_ns());
        let is_cut = |from, to| self.network.is_cut(address(from), address(to));
        for (nth, node) in (1..=self.count()).enumerate() {
            let reaches = |other: &u16| {
                let at = connected_at.entry((node, *other)).or_insert(now);
                if !is_cut(node, *other) && !is_cut(*other, node) {
                    *at = now;
                }
                now.duration_since(*at) < HEARTBEAT_TIMEOUT
            };
            let reachable = (1..=self.count()).filter(reaches).map(NodeId).collect();
            let peer = peers.entry(NodeId(node)).or_insert_with(|| Peer::new(Heartbeat::default(), now, now));
            peer.heartbeat.incarnation = self.starts[nth].get();
            peer.heartbeat.is_serving = self.up[nth].borrow().is_some() && self.touch[nth].get().is_heard;
            if peer.heartbeat.is_serving {
                self.heard_ns[nth].set(self.world.now_ns());
                let of_core =
                    |router: &Router<SimEnv>| Some(core_stats(router.engine().store(), router.cluster()?));
                peer.heartbeat.stats = self
                    .routers(node)
                    .iter()
                    .filter_map(of_core)
                    .fold(NodeStats::default(), NodeStats::merge);
            }
            peer.heartbeat.reachable = reachable;
            peer.last_seen = MonoTime::from_nanos(self.heard_ns[nth].get());
        }
    }

    /// Proposes entries of placement groups. Until that is decided, the map may change in other ways.
    async fn propose(self: &Rc<Self>, entries: Vec<(u16, stria_placement::PgMapping)>) {
        if !entries.is_empty() {
            let late_ns = self.world.rng(|rng| rng.below(self.decision_ns_max.get()));
            self.world.sleep_until(self.world.now_ns() + late_ns).await;
            self.change(&MapChange::SetMappings(entries));
        }
    }

    /// Lets the drives of a node take this many times as long as usual from now on.
    pub fn slow_down(&self, node: u16, times: u64) {
        let faults = Faults { slow_times: times, ..Faults::default() };
        self.machines[usize::from(node) - 1].disks.iter().for_each(|disk| disk.set_faults(faults));
    }

    /// The drive of a node with this volume.
    #[must_use]
    pub fn disk(&self, node: u16, volume: VolumeId) -> &SimDisk {
        &self.machines[usize::from(node) - 1].disks[usize::from(volume.0)]
    }

    /// Says in the map that the drives of a node are slow, or no more: its primaries go to others, or come back.
    pub fn call_slow(self: &Rc<Self>, node: u16, is_slow: bool) {
        let node = NodeId(node);
        let incarnation = self.map.borrow().nodes[&node].incarnation;
        self.change(&MapChange::SetSlow { node, incarnation, is_slow });
    }

    /// The most memory that records take on any core of the nodes that are up, bytes.
    #[must_use]
    pub fn record_bytes(&self) -> u64 {
        let routers = (1..=self.count()).flat_map(|node| self.routers(node));
        routers.filter_map(|router| Some(router.cluster()?.lag().log_bytes)).max().unwrap_or(0)
    }

    /// Changes the map.
    pub fn change(self: &Rc<Self>, change: &MapChange) {
        let mut map = self.map.borrow().apply(change).expect("the change fits");
        let leaving =
            map.nodes.iter().filter(|(_, node)| node.state == NodeState::Leaving).map(|(id, _)| *id);
        for id in leaving.collect::<Vec<_>>() {
            // It is refused while the node stores something.
            if let Ok(without) = map.apply(&MapChange::SetState(id, NodeState::Removed)) {
                map = without;
            }
        }
        *self.map.borrow_mut() = Arc::new(map);
        (1..=self.count()).for_each(|node| self.tell(node));
    }

    /// Tells a node of the newest map, sooner or later.
    fn tell(self: &Rc<Self>, node: u16) {
        let nodes = self.clone();
        self.world.spawn(async move {
            loop {
                nodes.hearing(node).await;
                let late_ns = nodes.world.rng(|rng| rng.below(NEWS_NS_MAX));
                nodes.world.sleep_until(nodes.world.now_ns() + late_ns).await;
                if nodes.touch[usize::from(node) - 1].get().hears {
                    break;
                }
            }
            let map = nodes.map.borrow().clone();
            for router in nodes.routers(node) {
                router.cluster().expect("it joined").on_map(map.clone());
            }
        });
    }

    /// Some node that is part of the cluster now, up or down.
    #[must_use]
    pub fn any(&self) -> u16 {
        let all: Vec<u16> = (1..=self.count()).filter(|node| self.has(*node)).collect();
        self.world.rng(|rng| *rng.pick(&all))
    }

    /// Whether a node is part of the cluster now, up or down.
    #[must_use]
    pub fn has(&self, node: u16) -> bool {
        self.map.borrow().nodes.get(&NodeId(node)).is_some_and(|node| node.state != NodeState::Removed)
    }

    /// Whether a node is part of the cluster now, and up.
    #[must_use]
    pub fn serves(&self, node: u16) -> bool {
        self.has(node) && self.up[usize::from(node) - 1].borrow().is_some()
    }

    /// Whether the map says of each node that it is up.
    #[must_use]
    pub fn are_all_up(&self) -> bool {
        self.map.borrow().nodes.values().all(|node| node.is_up)
    }

    /// The node that is the primary of a placement group in its newest epoch.
    #[must_use]
    pub fn primary(&self, pg: PgId) -> u16 {
        self.map.borrow().mapping(pg).expect("all have one").primary.0
    }

    /// The nodes that store a placement group.
    #[must_use]
    pub fn members(&self, pg: PgId) -> Vec<u16> {
        self.map.borrow().mapping(pg).expect("all have one").acting.iter().map(|node| node.0).collect()
    }

    /// Whether a node takes the calls for a placement group.
    #[must_use]
    pub fn leads(&self, node: u16, pg: PgId) -> bool {
        let up = self.up[usize::from(node) - 1].borrow();
        up.iter().flat_map(|up| &up.routers).any(|router| router.is_serving(pg))
    }

    /// Whether nodes learn that are to store a placement group.
    #[must_use]
    pub fn moves(&self, pg: PgId) -> bool {
        self.map.borrow().mapping(pg).is_some_and(|entry| !entry.learners.is_empty())
    }

    /// Whether all placement groups are where they should be, have a primary that takes calls, and all members have all its rows.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        let map = self.map.borrow().clone();
        let moves = |entry: &stria_placement::PgMapping| {
            entry.transfer_target.is_some() || !entry.learners.is_empty() || entry.last_acting != entry.acting
        };
        if map.pgs.iter().any(|entry| moves(entry))
            || !plan_changes(&map, PACE, &Default::default()).is_empty()
        {
            return false;
        }
        let is_unconfirmed =
            |node: u16| self.serves(node) && self.node(node).stores.iter().any(Store::has_discarded_tail);
        if (1..=self.count()).any(is_unconfirmed) {
            return false;
        }
        (0..self.config.pg_count).map(PgId).all(|pg| {
            let entry = map.mapping(pg).expect("all have one");
            let leads = |router: &Router<SimEnv>| router.is_serving(pg);
            let reached = |node: &NodeId| {
                let up = self.up[usize::from(node.0) - 1].borrow();
                up.as_ref().map(|up| (up.store_of(pg).last_record(pg), up.store_of(pg).is_incomplete(pg)))
            };
            let of_primary = reached(&entry.primary);
            self.routers(entry.primary.0).iter().any(leads)
                && entry.acting.iter().all(|node| reached(node) == of_primary)
        })
    }

    /// The state of each placement group at each node.
    #[must_use]
    pub fn describe(&self) -> String {
        let mut text = String::new();
        for (node, up) in (1..).zip(&self.up) {
            let stores = up.borrow().as_ref().map(|up| up.stores.clone()).unwrap_or_default();
            for (core, store) in stores.iter().enumerate() {
                let stats = store.stats();
                text += &format!(
                    "\nnode {node}, core {core}: {} rows, {} of {} bytes free, {} segments of log with {} bytes that count",
                    stats.rows,
                    stats.free_bytes,
                    stats.volume_bytes,
                    stats.log_segments,
                    stats.live_log_bytes
                );
            }
        }
        for pg in (0..self.config.pg_count).map(PgId) {
            text += &format!("\nplacement group {}: {:?}", pg.0, self.map.borrow().mapping(pg));
            for node in 1..=self.count() {
                let routers = self.routers(node);
                let cores = self.machines[usize::from(node) - 1].cores();
                let Some(router) = routers.get(usize::from(pg.owner(cores).0)) else { continue };
                let state = router
                    .cluster()
                    .map(|cluster| format!("{:?}", cluster.pg_status(pg)))
                    .unwrap_or_default();
                text += &format!("\n  node {node}: {state}");
            }
        }
        text
    }

    /// Waits until [`Nodes::is_whole`], at most this many simulated seconds. Returns whether it is.
    pub async fn become_whole(&self, seconds: u64) -> bool {
        let until_ns = self.world.now_ns() + seconds * 1_000_000_000;
        let env = SimEnv::new(self.world.clone(), 0);
        while self.world.now_ns() < until_ns {
            if self.is_whole() {
                env.sleep(COUNTED_NS_MAX).await;
                return true;
            }
            env.sleep(LOOK_NS / 2).await;
        }
        false
    }
}
