//! Releases the pin of an object's body when its reader is done.

use stria_base::{CoreId, PgId};
use stria_engine::calls::{Found, Pin, Unpin};
use stria_env::Env;

use super::Router;
use crate::backend::BodyLocation;

/// Keeps the extents of an object's body from being reused until it is dropped.
pub struct PinGuard<E: Env> {
    router: Router<E>,
    /// The core that holds the pin, if it is local.
    owner: CoreId,
    location: BodyLocation,
    pin: Pin,
}

impl<E: Env> PinGuard<E> {
    /// Takes ownership of the body pin in `found`, the result of a lookup in `pg`. Returns `None`
    /// if the lookup pinned nothing.
    #[must_use]
    pub fn for_lookup(router: &Router<E>, pg: PgId, found: &Found) -> Option<Self> {
        found.pin.map(|pin| Self::new(router, pg, BodyLocation::from_raw(found.pin_node), pin))
    }

    pub(crate) fn new(router: &Router<E>, pg: PgId, location: BodyLocation, pin: Pin) -> Self {
        Self { router: router.clone(), owner: router.owner(pg), location, pin }
    }
}

impl<E: Env> Drop for PinGuard<E> {
    fn drop(&mut self) {
        let (router, owner, location, pin) = (self.router.clone(), self.owner, self.location, self.pin);
        self.router.env().spawn(async move {
            match (router.cluster(), location) {
                (Some(cluster), BodyLocation::Remote(node)) => cluster.0.pins.release(node, pin).await,
                // This fails only if the core has stopped, and then it holds no pins.
                _ => drop(router.run_on(owner, Unpin { pin }).await),
            }
        });
    }
}
