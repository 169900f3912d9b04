//! Pins that keep a body's extents allocated while another drive or a gateway reads it.
//!
//! The reader may crash and never release its pin, so such a pin expires unless the reader renews
//! it.

use std::{cell::RefCell, collections::BTreeMap, rc::Rc};

use stria_base::PgId;
use stria_engine::calls::Pin;
use stria_env::Env;

use crate::{
    peering::DriveId,
    rpc::{HoldStandbyPins, PeerShard, ReleasePins, RenewPins},
    shard::ClusterView,
    timeouts::{self, Clock},
};

/// A pin that some incarnation of a drive has granted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RemotePin {
    pub(crate) drive: DriveId,
    pub(crate) incarnation: u64,
    pub(crate) pg: PgId,
    pub(crate) pin: Pin,
    /// False if a replica has served the lookup, at the level `one`. That gets no standby pins.
    pub(crate) is_from_primary: bool,
}

/// The pins that the readers of one shard or gateway hold on other drives.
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
        for RemotePin { drive, incarnation, pg, pin, is_from_primary } in self.held.borrow().keys() {
            let Some(mapping) = map.mapping(*pg).filter(|_| *is_from_primary) else { continue };
            let is_intact =
                map.drives.get(drive).is_some_and(|it| it.is_up && it.incarnation == *incarnation);
            if is_intact && mapping.primary == *drive {
                continue;
            }
            let replicas = mapping.acting.iter().filter(|drive| self.view.is_reachable(**drive));
            for peer in replicas.filter_map(|drive| self.view.peer(*drive, *pg)) {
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
        for RemotePin { drive, incarnation, pg, pin, .. } in pins {
            if let Some(peer) = self.view.peer(*drive, *pg) {
                groups.entry((peer, *incarnation)).or_default().push(*pin);
            }
        }
        groups
    }
}
