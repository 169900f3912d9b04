//! The pins that a shard holds for readers on other drives or gateways. Each expires unless its
//! reader renews it.
//!
//! A pin is on the primary, which may fail after the object has been overwritten or deleted. The
//! other replicas then need the old body too, and keep it under a *standby pin*. Most reads cause
//! none. The primary shares a pin only before it announces a commit in the pin's PG, and a reader
//! takes standby pins only once the drive of its pin is no longer the primary.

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

use super::MessageQueues;
use crate::{
    rpc::{PgMessage, ReleasePins},
    shard::Shard,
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
    outbox: Rc<MessageQueues<E>>,
    granted: RefCell<BTreeMap<Pin, Grants>>,
    /// The granted pins that have not been shared with the other replicas.
    unshared: RefCell<BTreeSet<(PgId, Pin)>>,
    /// The standby pins, with the times at which they expire.
    standby: RefCell<BTreeMap<Pin, Duration>>,
}

impl<E: Env> GrantedPins<E> {
    pub(crate) fn new(shard: Rc<Shard<E>>, outbox: Rc<MessageQueues<E>>) -> Self {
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
        for drive in acting {
            if drive != self.shard.drive() && self.shard.is_reachable(drive) {
                self.outbox.send(pg, drive, message());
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

    /// Handles `RenewPins`.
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
