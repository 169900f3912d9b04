//! Pins that keep a body's extents allocated while a client of another node reads it.
//!
//! The reading node may crash and never release its pin, so a remote pin expires unless the reader
//! renews it.

use std::{cell::RefCell, collections::BTreeMap, rc::Rc, time::Duration};

use stria_engine::calls::{Operation, Pin, Unpin};
use stria_env::Env;

use crate::{
    peering::NodeId,
    rpc::{PeerShard, ReleasePin, RenewPins},
    shard::Shard,
    timeouts::{self, Clock},
};

struct GrantedPin {
    pin: Pin,
    expires_at: Duration,
}

/// Tracks the body pins that one core holds for readers on other nodes, and those that its own
/// readers hold on other nodes.
pub(crate) struct RemotePins<E: Env> {
    shard: Rc<Shard<E>>,
    /// Local pins on behalf of readers on other nodes.
    granted: RefCell<Vec<GrantedPin>>,
    /// Pins that this core's readers hold on other nodes.
    held: RefCell<Vec<(PeerShard, Pin)>>,
}

impl<E: Env> RemotePins<E> {
    pub(crate) fn new(shard: Rc<Shard<E>>) -> Self {
        Self { shard, granted: RefCell::default(), held: RefCell::default() }
    }

    /// Registers a local pin that a reply hands to a reader on another node. The pin expires unless
    /// that reader renews it.
    pub(crate) fn hold_pin_for_peer(&self, pin: Pin) {
        self.granted
            .borrow_mut()
            .push(GrantedPin { pin, expires_at: self.shard.env.now() + timeouts::PEER_RESOURCE_TTL });
    }

    /// Handles [`ReleasePin`]. A pin that has already expired is ignored.
    pub(crate) async fn release_for_peer(&self, pin: Pin) {
        let at = self.granted.borrow().iter().position(|granted| granted.pin == pin);
        if let Some(at) = at {
            self.granted.borrow_mut().remove(at);
            Unpin { pin }.run(&self.shard.engine).await;
        }
    }

    /// Handles [`RenewPins`].
    pub(crate) fn renew_for_peer(&self, pins: &[Pin]) {
        let expires_at = self.shard.env.now() + timeouts::PEER_RESOURCE_TTL;
        for granted in self.granted.borrow_mut().iter_mut().filter(|granted| pins.contains(&granted.pin)) {
            granted.expires_at = expires_at;
        }
    }

    /// Releases the granted pins that were not renewed in time.
    pub(crate) fn expire(&self, now: Duration) {
        for GrantedPin { pin, .. } in
            self.granted.borrow_mut().extract_if(.., |granted| granted.expires_at <= now)
        {
            self.unpin_in_background(pin);
        }
    }

    /// Releases a local pin without waiting.
    pub(crate) fn unpin_in_background(&self, pin: Pin) {
        let shard = self.shard.clone();
        self.shard.env.spawn(async move { Unpin { pin }.run(&shard.engine).await });
    }

    /// Registers a pin that came with a reply from `peer`.
    pub(crate) fn track_pin_on_peer(&self, peer: PeerShard, pin: Pin) {
        self.held.borrow_mut().push((peer, pin));
    }

    /// Releases a pin held on `node`. If the request is lost, the pin expires.
    pub(crate) async fn release(&self, node: NodeId, pin: Pin) {
        let at = self.held.borrow().iter().position(|(peer, held)| peer.node == node && *held == pin);
        let Some(at) = at else { return };
        let (peer, _) = self.held.borrow_mut().swap_remove(at);
        drop(self.shard.peers.call(peer, ReleasePin { pin }, timeouts::BODY_READ_RPC).await);
    }

    /// Renews, in the background, all pins that this core holds on other nodes. Errors are ignored,
    /// because a pin's lifetime spans several renewal intervals.
    pub(crate) fn renew_pins_on_peers(&self) {
        let mut by_peer: BTreeMap<PeerShard, Vec<Pin>> = BTreeMap::new();
        for (peer, pin) in &*self.held.borrow() {
            by_peer.entry(*peer).or_default().push(*pin);
        }
        for (peer, pins) in by_peer {
            let shard = self.shard.clone();
            self.shard.env.spawn(async move {
                drop(shard.peers.call(peer, RenewPins { pins }, timeouts::BODY_READ_RPC).await);
            });
        }
    }
}
