//! Pins that keep a body's extents allocated while a client of another node or of a gateway reads
//! it.
//!
//! The reader may crash and never release its pin, so such a pin expires unless the reader renews
//! it.
//!
//! A pin is on the primary, which may fail after the object has been overwritten or deleted. The
//! other replicas then need the old body too, and keep it under a *standby pin*. Most reads cause
//! none. The primary shares a pin only before it announces a commit in the pin's PG, and a reader
//! takes standby pins only once the node of its pin is no longer the primary.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    rc::Rc,
    time::Duration,
};

use stria_base::{DataId, PgId};
use stria_engine::{
    calls::{Operation, Pin, Unpin},
    keys::UploadId,
};
use stria_env::Env;

use crate::{
    peering::NodeId,
    replication::Outbox,
    rpc::{HoldStandbyPins, PeerShard, PgMessage, ReleasePins, RenewPins},
    shard::{ClusterView, Shard},
    timeouts::{self, Clock},
};

/// The grants of one pin. They expire together, because a release does not say whose it is.
struct Grants {
    pg: PgId,
    count: usize,
    expires_at: Duration,
}

/// The pins that one shard holds for readers elsewhere.
pub(crate) struct GrantedPins<E: Env> {
    shard: Rc<Shard<E>>,
    outbox: Rc<Outbox<E>>,
    granted: RefCell<BTreeMap<Pin, Grants>>,
    /// The granted pins of which the other replicas have not been told.
    unshared: RefCell<BTreeSet<(PgId, Pin)>>,
    /// The standby pins, with the times at which they expire.
    standby: RefCell<BTreeMap<Pin, Duration>>,
}

impl<E: Env> GrantedPins<E> {
    pub(crate) fn new(shard: Rc<Shard<E>>, outbox: Rc<Outbox<E>>) -> Self {
        let (granted, unshared, standby) = Default::default();
        Self { shard, outbox, granted, unshared, standby }
    }

    /// Registers a local pin that a reply hands to a reader elsewhere. The pin expires unless that
    /// reader renews it.
    pub(crate) fn grant(&self, pg: PgId, pin: Pin) {
        let expires_at = self.shard.env.now() + timeouts::PEER_RESOURCE_TTL;
        let mut granted = self.granted.borrow_mut();
        let grants = granted.entry(pin).or_insert_with(|| {
            self.unshared.borrow_mut().insert((pg, pin));
            Grants { pg, count: 0, expires_at }
        });
        grants.count += 1;
        grants.expires_at = expires_at;
    }

    /// Has the other replicas of `pg` take standby pins. Call it before they can learn of a commit.
    pub(crate) fn share(&self, pg: PgId) {
        let pins = (pg, Pin::Data(DataId(0)))..=(pg, Pin::Parts(UploadId(u128::MAX)));
        for (_, pin) in self.unshared.borrow_mut().extract_if(pins, |_| true) {
            self.send_to_replicas(pg, || PgMessage::HoldStandbyPin(pin));
        }
    }

    fn send_to_replicas(&self, pg: PgId, message: impl Fn() -> PgMessage) {
        let acting = self.shard.replica(pg).mapping().acting.clone();
        for node in acting {
            if node != self.shard.node() && self.shard.is_reachable(node) {
                self.outbox.send(pg, node, message());
            }
        }
    }

    /// Withdraws a pin that has no grant left from the other replicas. A former primary lets it
    /// expire, because its successor may have shared the same pin.
    fn unshare(&self, pg: PgId, pin: Pin) {
        if !self.unshared.borrow_mut().remove(&(pg, pin)) && self.shard.is_serving(pg) {
            self.send_to_replicas(pg, || PgMessage::ReleaseStandbyPin(pin));
        }
    }

    /// Takes or renews a standby pin.
    pub(crate) fn hold_standby(&self, pin: Pin) {
        let expires_at = self.shard.env.now() + timeouts::PEER_RESOURCE_TTL;
        if self.standby.borrow_mut().insert(pin, expires_at).is_none() {
            self.shard.engine.pin(pin);
        }
    }

    pub(crate) fn release_standby(&self, pin: Pin) {
        if self.standby.borrow_mut().remove(&pin).is_some() {
            self.unpin_in_background(pin);
        }
    }

    /// Handles [`ReleasePins`]. A pin that has expired is ignored, and so is one of an earlier
    /// incarnation: another reader may have pinned the same body since.
    pub(crate) async fn release(&self, ReleasePins { incarnation, pins }: ReleasePins) {
        if incarnation != self.shard.options.incarnation {
            return;
        }
        for pin in pins {
            if self.take_grant(pin) {
                Unpin { pin }.run(&self.shard.engine).await;
            }
        }
    }

    /// Forgets one grant of `pin`, and returns whether there was one.
    fn take_grant(&self, pin: Pin) -> bool {
        match self.granted.borrow_mut().entry(pin) {
            Entry::Vacant(_) => return false,
            Entry::Occupied(grants) if grants.get().count == 1 => self.unshare(grants.remove().pg, pin),
            Entry::Occupied(mut grants) => grants.get_mut().count -= 1,
        }
        true
    }

    /// Handles [`RenewPins`].
    pub(crate) fn renew(&self, pins: &[Pin]) {
        let expires_at = self.shard.env.now() + timeouts::PEER_RESOURCE_TTL;
        let mut granted = self.granted.borrow_mut();
        for pin in pins {
            let Some(grants) = granted.get_mut(pin) else { continue };
            grants.expires_at = expires_at;
            if !self.unshared.borrow().contains(&(grants.pg, *pin)) {
                self.send_to_replicas(grants.pg, || PgMessage::HoldStandbyPin(*pin));
            }
        }
    }

    /// Releases the pins that were not renewed in time.
    pub(crate) fn expire(&self, now: Duration) {
        for (pin, grants) in self.granted.borrow_mut().extract_if(.., |_, grants| grants.expires_at <= now) {
            (0..grants.count).for_each(|_| self.unpin_in_background(pin));
            self.unshare(grants.pg, pin);
        }
        for (pin, _) in self.standby.borrow_mut().extract_if(.., |_, expires_at| *expires_at <= now) {
            self.unpin_in_background(pin);
        }
    }

    /// Releases a local pin without waiting.
    pub(crate) fn unpin_in_background(&self, pin: Pin) {
        let shard = self.shard.clone();
        self.shard.env.spawn(async move { Unpin { pin }.run(&shard.engine).await });
    }
}

/// A pin that some incarnation of a node has granted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RemotePin {
    pub(crate) node: NodeId,
    pub(crate) incarnation: u64,
    pub(crate) pg: PgId,
    pub(crate) pin: Pin,
    /// False if a replica has served the lookup, at the level `one`. That gets no standby pins.
    pub(crate) is_from_primary: bool,
}

/// The pins that the readers of one shard or gateway hold on other nodes.
pub(crate) struct HeldPins<E: Env> {
    view: Rc<ClusterView<E>>,
    /// The number of readers that hold each pin.
    held: RefCell<BTreeMap<RemotePin, usize>>,
    /// The pins whose release is about to be sent.
    released: RefCell<Vec<RemotePin>>,
}

impl<E: Env> HeldPins<E> {
    /// Starts the task that renews the pins, which ends when the result is dropped.
    pub(crate) fn start(view: Rc<ClusterView<E>>) -> Rc<Self> {
        let env = view.env.clone();
        let pins = Rc::new(Self { view, held: RefCell::default(), released: RefCell::default() });
        let weak = Rc::downgrade(&pins);
        env.clone().spawn(async move {
            while let Some(()) = weak.upgrade().map(|pins| pins.renew()) {
                env.sleep_for(timeouts::PIN_RENEWAL).await;
            }
        });
        pins
    }

    /// Keeps a pin renewed until it is released.
    pub(crate) fn hold(&self, pin: RemotePin) {
        *self.held.borrow_mut().entry(pin).or_default() += 1;
    }

    /// Releases a pin soon, together with others. If the request is lost, the pin expires.
    pub(crate) fn release(self: &Rc<Self>, pin: RemotePin) {
        let (mut held, mut released) = (self.held.borrow_mut(), self.released.borrow_mut());
        let readers = held.get_mut(&pin).expect("a pin is held until its release");
        *readers -= 1;
        if *readers == 0 {
            held.remove(&pin);
        }
        released.push(pin);
        if released.len() == 1 {
            self.view.env.spawn(self.clone().send_releases());
        }
    }

    async fn send_releases(self: Rc<Self>) {
        self.view.env.sleep_for(timeouts::PIN_RELEASE_BATCHING).await;
        for ((peer, incarnation), pins) in self.group(self.released.take().iter()) {
            let view = self.view.clone();
            self.view.env.spawn(async move {
                drop(view.peers.call(peer, ReleasePins { incarnation, pins }, timeouts::BODY_READ_RPC).await);
            });
        }
    }

    /// Errors are ignored, because a pin's lifetime spans several renewal intervals.
    fn renew(&self) {
        for ((peer, _), pins) in self.group(self.held.borrow().keys()) {
            let view = self.view.clone();
            self.view.env.spawn(async move {
                drop(view.peers.call(peer, RenewPins { pins }, timeouts::BODY_READ_RPC).await);
            });
        }
        self.hold_standby_pins();
    }

    /// Takes or renews standby pins for the pins that are not on their PG's current primary. Call
    /// it after every change of the cluster map.
    pub(crate) fn hold_standby_pins(&self) {
        let map = self.view.map();
        let mut groups: BTreeMap<PeerShard, Vec<Pin>> = BTreeMap::new();
        for RemotePin { node, incarnation, pg, pin, is_from_primary } in self.held.borrow().keys() {
            let Some(mapping) = map.mapping(*pg).filter(|_| *is_from_primary) else { continue };
            let is_intact = map.nodes.get(node).is_some_and(|it| it.is_up && it.incarnation == *incarnation);
            if is_intact && mapping.primary == *node {
                continue;
            }
            let replicas = mapping.acting.iter().filter(|node| self.view.is_reachable(**node));
            for peer in replicas.filter_map(|node| self.view.peer(*node, *pg)) {
                groups.entry(peer).or_default().push(*pin);
            }
        }
        for (peer, pins) in groups {
            let view = self.view.clone();
            self.view.env.spawn(async move {
                drop(view.peers.call(peer, HoldStandbyPins { pins }, timeouts::BODY_READ_RPC).await);
            });
        }
    }

    /// Groups pins by the shard and the incarnation that granted them.
    fn group<'a>(&self, pins: impl Iterator<Item = &'a RemotePin>) -> BTreeMap<(PeerShard, u64), Vec<Pin>> {
        let mut groups: BTreeMap<_, Vec<Pin>> = BTreeMap::new();
        for RemotePin { node, incarnation, pg, pin, .. } in pins {
            if let Some(peer) = self.view.peer(*node, *pg) {
                groups.entry((peer, *incarnation)).or_default().push(*pin);
            }
        }
        groups
    }
}
