//! The simulated network between nodes. Links are those of the product, over simulated connections.
//!
//! Invariant: what happens to a connection follows from the seed: delays, resets, ends that are not told, and directions in
//! which nothing passes. Order is kept within a connection and between no two of them.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet, VecDeque},
    future::Future,
    io::ErrorKind,
    net::SocketAddr,
    rc::Rc,
};

use bytes::Bytes;
use stria_base::CoreId;
use stria_env::{
    Env, Net,
    net::LinkError,
    sync::{Notified, Notify},
};
use stria_rpc::{
    Reader, Receiver, Sender, Writer,
    frame::{PREAMBLE_BYTES, parse_preamble, preamble},
};

use super::{
    SimBuf, SimEnv, World,
    wire::{Wire, WireEnd, connection},
};

/// What may go wrong between nodes, and how often.
#[derive(Clone, Copy, Debug, Default)]
pub struct NetFaults {
    /// One in this many pieces of a stream takes 1,000 times as long, and what follows it waits; 0 for none.
    pub stall_one_in: u64,
    /// One in this many writes breaks a connection, some of them at one end only; 0 for none.
    pub reset_one_in: u64,
    /// One in this many writes cuts a direction between two nodes for up to 10 s; 0 for none.
    pub cut_one_in: u64,
}

/// Connections that wait for one core to accept them.
#[derive(Default)]
struct Door {
    waiting: RefCell<VecDeque<WireEnd>>,
    changed: Notify,
}

/// The network that joins all nodes of a simulation.
pub struct SimNetwork {
    world: Rc<World>,
    faults: Cell<NetFaults>,
    /// Time that all bytes take beyond the usual, nanoseconds.
    distance_ns: Cell<u64>,
    /// Directions in which nothing passes: from a node, to a node.
    cuts: RefCell<BTreeSet<(SocketAddr, SocketAddr)>>,
    changed: Notify,
    doors: RefCell<BTreeMap<(SocketAddr, CoreId), Rc<Door>>>,
    wires: RefCell<Vec<Wire>>,
}

impl SimNetwork {
    /// A network without nodes and faults.
    #[must_use]
    pub fn new(world: Rc<World>) -> Rc<Self> {
        Rc::new(Self {
            world,
            faults: Cell::default(),
            distance_ns: Cell::default(),
            cuts: RefCell::default(),
            changed: Notify::default(),
            doors: RefCell::default(),
            wires: RefCell::default(),
        })
    }

    /// The network as core `env` of the node `node` sees it, which takes links from now on.
    #[must_use]
    pub fn join(self: &Rc<Self>, env: &SimEnv, node: SocketAddr) -> SimNet {
        let door = Rc::<Door>::default();
        self.doors.borrow_mut().insert((node, env.core()), door.clone());
        SimNet { network: self.clone(), env: env.clone(), node, door }
    }

    /// Ends the node: it takes no links any more, and all that it had are broken.
    pub fn leave(&self, node: SocketAddr) {
        self.doors.borrow_mut().retain(|(listening, _), _| *listening != node);
        self.reset(node, false);
    }

    /// Sets what may go wrong from now on.
    pub fn set_faults(&self, faults: NetFaults) {
        self.faults.set(faults);
    }

    /// Mends all cuts, and lets nothing go wrong any more.
    pub fn calm(&self) {
        self.faults.take();
        self.cuts.take();
        self.changed.notify_all();
    }

    /// From now on all bytes take this much longer from node to node, nanoseconds.
    pub fn set_distance(&self, ns: u64) {
        self.distance_ns.set(ns);
    }

    /// From now on nothing passes from node `from` to node `to`. What is sent waits, as TCP repeats it.
    pub fn cut(&self, from: SocketAddr, to: SocketAddr) {
        self.cuts.borrow_mut().insert((from, to));
        self.changed.notify_all();
    }

    /// Mends the direction from node `from` to node `to`.
    pub fn mend(&self, from: SocketAddr, to: SocketAddr) {
        self.cuts.borrow_mut().remove(&(from, to));
        self.changed.notify_all();
    }

    /// Breaks all connections of a node. If `is_half_open`, one end of each is not told.
    pub fn reset(&self, node: SocketAddr, is_half_open: bool) {
        self.wires.borrow().iter().filter(|wire| wire.is_at(node)).for_each(|wire| wire.reset(is_half_open));
    }

    pub(super) fn world(&self) -> &Rc<World> {
        &self.world
    }

    pub(crate) fn is_cut(&self, from: SocketAddr, to: SocketAddr) -> bool {
        self.cuts.borrow().contains(&(from, to))
    }

    /// Completes when a direction is cut or mended after this call.
    pub(super) fn changed(&self) -> Notified<'_> {
        self.changed.notified()
    }

    /// When bytes arrive that are sent now.
    pub(super) fn arrival_ns(&self) -> u64 {
        let one_in = self.faults.get().stall_one_in;
        let delay_ns = self.world.rng(|rng| {
            let usual_ns = rng.between(20_000, 500_000);
            if one_in > 0 && rng.chance(1, one_in) { usual_ns * 1_000 } else { usual_ns }
        });
        self.world.now_ns() + self.distance_ns.get() + delay_ns
    }

    /// Lets something go wrong with some connection, now that one was written to.
    pub(super) fn weather(self: &Rc<Self>) {
        let faults = self.faults.get();
        let strikes = |one_in| one_in > 0 && self.world.rng(|rng| rng.chance(1, one_in));
        let mut wires = self.wires.borrow_mut();
        wires.retain(|wire| !wire.is_over());
        if strikes(faults.reset_one_in) && !wires.is_empty() {
            let (struck, is_half_open) =
                self.world.rng(|rng| (rng.below(wires.len() as u64), rng.chance(1, 4)));
            wires[struck as usize].reset(is_half_open);
        }
        drop(wires);
        if strikes(faults.cut_one_in) {
            let nodes: Vec<SocketAddr> = self.doors.borrow().keys().map(|(node, _)| *node).collect();
            let (from, to, ns) =
                self.world.rng(|rng| (*rng.pick(&nodes), *rng.pick(&nodes), rng.below(10_000_000_000)));
            self.cut(from, to);
            let network = self.clone();
            self.world.spawn(async move {
                network.world.sleep_until(network.world.now_ns() + ns).await;
                network.mend(from, to);
            });
        }
    }

    /// Reads the preamble of a new connection and gives it to the core that is wanted.
    async fn greet(self: Rc<Self>, node: SocketAddr, (mut reader, writer): WireEnd) {
        let (filled, buf) = reader.fill(SimBuf::new(PREAMBLE_BYTES), 0).await;
        let Some(core) = filled.ok().and_then(|()| parse_preamble(buf[..].try_into().ok()?)) else { return };
        if let Some(door) = self.doors.borrow().get(&(node, core)) {
            door.waiting.borrow_mut().push_back((reader, writer));
            door.changed.notify_all();
        }
    }
}

/// The network as one simulated core sees it.
#[derive(Clone)]
pub struct SimNet {
    network: Rc<SimNetwork>,
    env: SimEnv,
    node: SocketAddr,
    door: Rc<Door>,
}

impl Net for SimNet {
    type Buf = SimBuf;
    type Sender = Sender<SimBuf>;
    type Receiver = Receiver<SimBuf>;

    fn connect(
        &self,
        node: SocketAddr,
        core: CoreId,
    ) -> impl Future<Output = Result<(Self::Sender, Self::Receiver), LinkError>> + 'static {
        let (network, env, me) = (self.network.clone(), self.env.clone(), self.node);
        async move {
            loop {
                let changed = network.changed();
                if !network.is_cut(me, node) && !network.is_cut(node, me) {
                    break;
                }
                changed.await;
            }
            network.world.sleep_until(network.arrival_ns()).await;
            if !network.doors.borrow().keys().any(|(listening, _)| *listening == node) {
                return Err(LinkError::Refused(ErrorKind::ConnectionRefused));
            }
            let ((reader, mut writer), there, wire) = connection(&network, me, node);
            network.wires.borrow_mut().push(wire);
            network.world.spawn(network.clone().greet(node, there));
            let greeted = writer.write(Bytes::copy_from_slice(&preamble(core)), Bytes::new()).await;
            greeted.map_err(|error| LinkError::Refused(error.kind()))?;
            Ok(stria_rpc::open(&env, reader, writer))
        }
    }

    fn accept(&self) -> impl Future<Output = (Self::Sender, Self::Receiver)> + 'static {
        let (door, env) = (self.door.clone(), self.env.clone());
        async move {
            loop {
                let changed = door.changed.notified();
                if let Some((reader, writer)) = door.waiting.borrow_mut().pop_front() {
                    return stria_rpc::open(&env, reader, writer);
                }
                changed.await;
            }
        }
    }
}
