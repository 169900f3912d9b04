//! Releases the pin of an object's body when its reader is done.

use std::rc::Rc;

use stria_base::{PgId, ShardId};
use stria_engine::calls::{Found, Pin, Unpin};
use stria_env::Env;

use super::{PgClient, Router};
use crate::backend::{
    BodyLocation,
    replicated::{HeldPins, RemotePin},
};

/// Keeps the extents of an object's body from being reused until it is dropped.
pub struct PinGuard<E: Env>(HeldPin<E>);

enum HeldPin<E: Env> {
    /// A pin on the shard `owner` of the reader's own drive.
    Local {
        router: Router<E>,
        owner: ShardId,
        pin: Pin,
    },
    Remote(Rc<HeldPins<E>>, RemotePin),
}

impl<E: Env> PinGuard<E> {
    /// Takes ownership of the body pin in `found`, the result of a lookup in `pg`. Returns `None`
    /// if the lookup pinned nothing.
    #[must_use]
    pub fn for_lookup(pg_client: &PgClient<E>, pg: PgId, found: &Found) -> Option<Self> {
        let pin = found.pin?;
        let BodyLocation::Remote(drive) = BodyLocation::from_raw(found.pin_drive) else {
            return Some(Self::local(pg_client.router()?, pg, pin));
        };
        let client = pg_client.client()?;
        let is_from_primary = client.view.map().mapping(pg).is_some_and(|mapping| mapping.primary == drive);
        let pin = RemotePin { drive, incarnation: found.pin_incarnation, pg, pin, is_from_primary };
        client.pins.hold(pin);
        Some(Self(HeldPin::Remote(client.pins.clone(), pin)))
    }

    /// Takes ownership of a pin on the drive of `router`.
    pub(crate) fn local(router: &Router<E>, pg: PgId, pin: Pin) -> Self {
        Self(HeldPin::Local { router: router.clone(), owner: router.owner(pg), pin })
    }
}

impl<E: Env> Drop for PinGuard<E> {
    fn drop(&mut self) {
        match &self.0 {
            HeldPin::Local { router, owner, pin } => {
                let (caller, owner, pin) = (router.clone(), *owner, *pin);
                // This fails only if the shard has stopped, and then it holds no pins.
                router.env().spawn(async move {
                    let _ = caller.run_on(owner, Unpin { pin }).await;
                });
            }
            HeldPin::Remote(pins, pin) => pins.release(*pin),
        }
    }
}
