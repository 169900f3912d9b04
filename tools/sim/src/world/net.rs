//! The simulated network between hosts. It runs the product's links over simulated connections.
//!
//! Delays, resets, half-open connections and one-way partitions all follow from the seed. Order is
//! preserved within a connection, but not between connections.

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
    Net,
    net::LinkError,
    sync::{Notified, Notify},
};
use stria_rpc::{
    Reader, Receiver, Sender, Writer,
    frame::{PREAMBLE_BYTES, parse_preamble, preamble},
};

use super::{
    SimBuf, SimEnv, World,
    hardware::NetworkPort,
    wire::{Wire, WireEnd, connection},
};

/// The random network faults, and their rates.
#[derive(Clone, Copy, Debug, Default)]
pub struct NetFaults {
    /// One in this many pieces of a stream takes 1,000 times as long, and what follows it waits; 0
    /// for none.
    pub stall_one_in: u64,
    /// One in this many writes breaks a connection, some of them at one end only; 0 for none.
    pub reset_one_in: u64,
    /// One in this many writes partitions one direction between two hosts for up to 10 s; 0 for
    /// none.
    pub cut_one_in: u64,
}

/// Connections that wait for one core to accept them.
#[derive(Default)]
struct Listener {
    waiting: RefCell<VecDeque<WireEnd>>,
    changed: Notify,
}

/// The network that joins all hosts of a simulation.
pub struct SimNetwork {
    world: Rc<World>,
    faults: Cell<NetFaults>,
    /// Time that all bytes take beyond the usual, in nanoseconds.
    distance_ns: Cell<u64>,
    /// The number of attachments that arrive intact before one is corrupted; `None` if all do.
    intact_attachments: Cell<Option<u32>>,
    attachment_count: Cell<u64>,
    /// The partitioned directions, as (from, to).
    cuts: RefCell<BTreeSet<(SocketAddr, SocketAddr)>>,
    changed: Notify,
    listeners: RefCell<BTreeMap<(SocketAddr, CoreId), Rc<Listener>>>,
    wires: RefCell<Vec<Wire>>,
    /// The port of each host, in the timing mode.
    ports: RefCell<BTreeMap<SocketAddr, NetworkPort>>,
}

impl SimNetwork {
    /// A network without hosts and faults.
    #[must_use]
    pub fn new(world: Rc<World>) -> Rc<Self> {
        Rc::new(Self {
            world,
            faults: Cell::default(),
            distance_ns: Cell::default(),
            intact_attachments: Cell::default(),
            attachment_count: Cell::default(),
            cuts: RefCell::default(),
            changed: Notify::default(),
            listeners: RefCell::default(),
            wires: RefCell::default(),
            ports: RefCell::default(),
        })
    }

    /// The network as core `env` of the host `host` sees it, which takes links from now on.
    #[must_use]
    pub fn join(self: &Rc<Self>, env: &SimEnv, host: SocketAddr) -> SimNet {
        let listener = Rc::<Listener>::default();
        self.listeners.borrow_mut().insert((host, env.core()), listener.clone());
        SimNet { network: self.clone(), env: env.clone(), host, listener }
    }

    /// Ends the host: it takes no links any more, and all that it had are broken.
    pub fn leave(&self, host: SocketAddr) {
        self.listeners.borrow_mut().retain(|(listening, _), _| *listening != host);
        self.reset(host, false);
    }

    /// Sets the fault rates from now on.
    pub fn set_faults(&self, faults: NetFaults) {
        assert!(!self.world.is_timed(), "the timing mode has no random network faults");
        self.faults.set(faults);
    }

    /// Heals all partitions and disables all faults.
    pub fn heal_all(&self) {
        self.faults.take();
        self.cuts.take();
        self.changed.notify_all();
    }

    /// From now on all bytes take this much longer from host to host, in nanoseconds.
    pub fn set_distance(&self, ns: u64) {
        assert!(!self.world.is_timed(), "the timing mode has its own round-trip time");
        self.distance_ns.set(ns);
    }

    /// Flips a bit in one attachment of a frame, after `intact` others have arrived.
    pub fn corrupt_attachment_after(&self, intact: u32) {
        self.intact_attachments.set(Some(intact));
    }

    /// Returns the number of attachments that have arrived.
    #[must_use]
    pub fn attachment_count(&self) -> u64 {
        self.attachment_count.get()
    }

    /// Counts an arriving attachment, and returns whether it is to be corrupted.
    pub(super) fn corrupts_attachment(&self) -> bool {
        self.attachment_count.update(|count| count + 1);
        let intact = self.intact_attachments.get();
        self.intact_attachments.set(intact.and_then(|intact| intact.checked_sub(1)));
        intact == Some(0)
    }

    /// Blocks all traffic from host `from` to host `to`. Sent data is delayed rather than lost,
    /// because TCP retransmits it.
    pub fn cut(&self, from: SocketAddr, to: SocketAddr) {
        self.cuts.borrow_mut().insert((from, to));
        self.changed.notify_all();
    }

    /// Heals the partition from host `from` to host `to`.
    pub fn heal(&self, from: SocketAddr, to: SocketAddr) {
        self.cuts.borrow_mut().remove(&(from, to));
        self.changed.notify_all();
    }

    /// Resets all connections of a host. If `is_half_open`, one end of each is not notified.
    pub fn reset(&self, host: SocketAddr, is_half_open: bool) {
        self.wires.borrow().iter().filter(|wire| wire.is_at(host)).for_each(|wire| wire.reset(is_half_open));
    }

    pub(super) fn world(&self) -> &Rc<World> {
        &self.world
    }

    pub(crate) fn is_cut(&self, from: SocketAddr, to: SocketAddr) -> bool {
        self.cuts.borrow().contains(&(from, to))
    }

    /// Completes when a partition starts or heals after this call.
    pub(super) fn changed(&self) -> Notified<'_> {
        self.changed.notified()
    }

    /// Occupies the ports of two hosts for `service_ns`, and returns when both have finished.
    pub(super) fn reserve_ports(&self, from: SocketAddr, to: SocketAddr, service_ns: u64) -> u64 {
        let mut ports = self.ports.borrow_mut();
        let sent_ns = ports.entry(from).or_default().outbound.reserve(self.world.now_ns(), service_ns);
        let received_ns = ports.entry(to).or_default().inbound.reserve(self.world.now_ns(), service_ns);
        sent_ns.max(received_ns)
    }

    /// Returns the longest time for which one direction of a port was busy since the last call.
    pub fn take_busy_ns(&self) -> u64 {
        let busy_ns = |port: &NetworkPort| port.outbound.busy_ns.take().max(port.inbound.busy_ns.take());
        self.ports.borrow().values().map(busy_ns).max().unwrap_or(0)
    }

    /// When a connection is established that is requested now.
    fn connected_ns(&self) -> u64 {
        match self.world.network_model() {
            Some(model) => self.world.now_ns() + model.round_trip_ns,
            None => self.arrival_ns(),
        }
    }

    /// When bytes arrive that are sent now, outside the timing mode.
    pub(super) fn arrival_ns(&self) -> u64 {
        let one_in = self.faults.get().stall_one_in;
        let delay_ns = self.world.rng(|rng| {
            let usual_ns = rng.between(20_000, 500_000);
            if one_in > 0 && rng.chance(1, one_in) { usual_ns * 1_000 } else { usual_ns }
        });
        self.world.now_ns() + self.distance_ns.get() + delay_ns
    }

    /// Possibly injects a fault into a random connection. It is called on every write.
    pub(super) fn inject_faults(self: &Rc<Self>) {
        let faults = self.faults.get();
        let fault_occurs = |one_in| one_in > 0 && self.world.rng(|rng| rng.chance(1, one_in));
        let mut wires = self.wires.borrow_mut();
        wires.retain(|wire| !wire.is_over());
        if fault_occurs(faults.reset_one_in) && !wires.is_empty() {
            let (victim, is_half_open) =
                self.world.rng(|rng| (rng.below(wires.len() as u64), rng.chance(1, 4)));
            wires[victim as usize].reset(is_half_open);
        }
        drop(wires);
        if fault_occurs(faults.cut_one_in) {
            let hosts: Vec<SocketAddr> = self.listeners.borrow().keys().map(|(host, _)| *host).collect();
            let (from, to, ns) =
                self.world.rng(|rng| (*rng.pick(&hosts), *rng.pick(&hosts), rng.below(10_000_000_000)));
            self.cut(from, to);
            let network = self.clone();
            self.world.spawn(async move {
                network.world.sleep_until(network.world.now_ns() + ns).await;
                network.heal(from, to);
            });
        }
    }

    /// Reads the preamble of a new connection and gives it to the core that is wanted.
    async fn accept_preamble(self: Rc<Self>, host: SocketAddr, (mut reader, writer): WireEnd) {
        let (filled, buf) = reader.fill(SimBuf::new(PREAMBLE_BYTES), 0).await;
        let Some(core) = filled.ok().and_then(|()| parse_preamble(buf[..].try_into().ok()?)) else { return };
        let listeners = self.listeners.borrow();
        let cores = listeners.keys().filter(|(listening, _)| *listening == host).count().max(1);
        if let Some(listener) = listeners.get(&(host, CoreId(core.0 % cores as u16))) {
            listener.waiting.borrow_mut().push_back((reader, writer));
            listener.changed.notify_all();
        }
    }
}

/// The network as one simulated core sees it.
#[derive(Clone)]
pub struct SimNet {
    network: Rc<SimNetwork>,
    env: SimEnv,
    host: SocketAddr,
    listener: Rc<Listener>,
}

impl Net for SimNet {
    type Buf = SimBuf;
    type Sender = Sender<SimBuf>;
    type Receiver = Receiver<SimBuf>;

    fn connect(
        &self,
        host: SocketAddr,
        core: CoreId,
    ) -> impl Future<Output = Result<(Self::Sender, Self::Receiver), LinkError>> + 'static {
        let (network, env, me) = (self.network.clone(), self.env.clone(), self.host);
        async move {
            loop {
                let changed = network.changed();
                if !network.is_cut(me, host) && !network.is_cut(host, me) {
                    break;
                }
                changed.await;
            }
            network.world.sleep_until(network.connected_ns()).await;
            if !network.listeners.borrow().keys().any(|(listening, _)| *listening == host) {
                return Err(LinkError::Refused(ErrorKind::ConnectionRefused));
            }
            let ((reader, mut writer), there, wire) = connection(&network, me, host);
            network.wires.borrow_mut().push(wire);
            network.world.spawn(network.clone().accept_preamble(host, there));
            let sent = writer.write(Bytes::copy_from_slice(&preamble(core)), Bytes::new()).await;
            sent.map_err(|error| LinkError::Refused(error.kind()))?;
            Ok(stria_rpc::open(&env, reader, writer))
        }
    }

    fn accept(&self) -> impl Future<Output = (Self::Sender, Self::Receiver)> + 'static {
        let (listener, env) = (self.listener.clone(), self.env.clone());
        async move {
            loop {
                let changed = listener.changed.notified();
                if let Some((reader, writer)) = listener.waiting.borrow_mut().pop_front() {
                    return stria_rpc::open(&env, reader, writer);
                }
                changed.await;
            }
        }
    }
}
