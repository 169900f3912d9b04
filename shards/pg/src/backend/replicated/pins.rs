//! Pins that keep a body's extents allocated while a client of another node or of a gateway reads
//! it.
//!
//! The reader may crash and never release its pin, so such a pin expires unless the reader renews
//! it.

use std::{
    cell::RefCell,
    collections::{BTreeMap, btree_map::Entry},
    rc::Rc,
    time::Duration,
};

use stria_base::PgId;
use stria_engine::calls::{Operation, Pin, Unpin};
use stria_env::Env;

use crate::{
    peering::NodeId,
    rpc::{PeerShard, ReleasePins, RenewPins},
    shard::{ClusterView, Shard},
    timeouts::{self, Clock},
};

/// The grants of one pin. They expire together, because a release does not say whose it is.
struct Grants {
    count: usize,
    expires_at: Duration,
}

/// The pins that one shard holds for readers elsewhere.
pub(crate) struct GrantedPins<E: Env> {
    shard: Rc<Shard<E>>,
    granted: RefCell<BTreeMap<Pin, Grants>>,
}

impl<E: Env> GrantedPins<E> {
    pub(crate) fn new(shard: Rc<Shard<E>>) -> Self {
        Self { shard, granted: RefCell::default() }
    }

    /// Registers a local pin that a reply hands to a reader elsewhere. The pin expires unless that
    /// reader renews it.
    pub(crate) fn grant(&self, pin: Pin) {
        let expires_at = self.shard.env.now() + timeouts::PEER_RESOURCE_TTL;
        let mut granted = self.granted.borrow_mut();
        let count = granted.get(&pin).map_or(0, |grants| grants.count) + 1;
        granted.insert(pin, Grants { count, expires_at });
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
            Entry::Occupied(grants) if grants.get().count == 1 => drop(grants.remove()),
            Entry::Occupied(mut grants) => grants.get_mut().count -= 1,
        }
        true
    }

    /// Handles [`RenewPins`].
    pub(crate) fn renew(&self, pins: &[Pin]) {
        let expires_at = self.shard.env.now() + timeouts::PEER_RESOURCE_TTL;
        for pin in pins {
            self.granted.borrow_mut().entry(*pin).and_modify(|grants| grants.expires_at = expires_at);
        }
    }

    /// Releases the pins that were not renewed in time.
    pub(crate) fn expire(&self, now: Duration) {
        for (pin, grants) in self.granted.borrow_mut().extract_if(.., |_, grants| grants.expires_at <= now) {
            (0..grants.count).for_each(|_| self.unpin_in_background(pin));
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
    }

    /// Groups pins by the shard and the incarnation that granted them.
    fn group<'a>(&self, pins: impl Iterator<Item = &'a RemotePin>) -> BTreeMap<(PeerShard, u64), Vec<Pin>> {
        let mut groups: BTreeMap<_, Vec<Pin>> = BTreeMap::new();
        for RemotePin { node, incarnation, pg, pin } in pins {
            if let Some(peer) = self.view.peer(*node, *pg) {
                groups.entry((peer, *incarnation)).or_default().push(*pin);
            }
        }
        groups
    }
}
