//! Tracks the free space of replicas, so that a primary rejects writes which they could not store.
//!
//! A quorum could commit a write even if one replica is out of space. But that replica could then
//! never catch up, because it must apply the record that does not fit before any later deletion
//! that would free space. One more failure would then make the PG unavailable.

use std::{cell::RefCell, collections::BTreeMap, rc::Rc};

use stria_base::PgId;
use stria_env::Env;
use stria_store::SpaceLevel;

use super::Outbox;
use crate::{
    peering::NodeId,
    rpc::{PeerShard, PgMessage},
    shard::Shard,
};

/// The free-space levels that one core has received from its peers and sent to them.
pub(crate) struct SpaceTracker<E: Env> {
    shard: Rc<Shard<E>>,
    outbox: Rc<Outbox<E>>,
    /// The free-space level that each peer last reported.
    peer_levels: RefCell<BTreeMap<PeerShard, SpaceLevel>>,
    /// The local free-space level that was last sent to each peer.
    announced: RefCell<BTreeMap<PeerShard, SpaceLevel>>,
}

impl<E: Env> SpaceTracker<E> {
    pub(crate) fn new(shard: Rc<Shard<E>>, outbox: Rc<Outbox<E>>) -> Self {
        Self { shard, outbox, peer_levels: RefCell::default(), announced: RefCell::default() }
    }

    pub(crate) fn on_peer_space_level(&self, peer: PeerShard, level: SpaceLevel) {
        self.peer_levels.borrow_mut().insert(peer, level);
    }

    /// Sends the local free-space level to `primary` if it has changed. Lease responses carry the
    /// level too, but until the next one the primary could fill the space that is reserved for
    /// deletions.
    pub(crate) fn announce_space_level(&self, pg: PgId, primary: NodeId) {
        let level = self.shard.store().space_level();
        let Some(peer) = self.shard.peer(primary, pg) else { return };
        if self.announced.borrow_mut().insert(peer, level).unwrap_or(SpaceLevel::All) != level {
            self.outbox.send(pg, primary, PgMessage::SpaceLevel(level));
        }
    }

    /// Returns the local free-space level to include in a lease response to `peer`. That response
    /// may be lost, so if space is low, the level is sent again when the peer's next append
    /// arrives.
    pub(super) fn space_level_for_lease_response(&self, peer: Option<PeerShard>) -> SpaceLevel {
        if let Some(peer) = peer {
            self.announced.borrow_mut().remove(&peer);
        }
        self.shard.store().space_level()
    }

    /// Whether this core serves `pg` and one of its live replicas lacks the space for a write that
    /// needs `needed`. Deletions are always allowed.
    pub(super) fn is_any_replica_full(&self, pg: PgId, needed: SpaceLevel) -> bool {
        if needed == SpaceLevel::Deletions || !self.shard.is_serving(pg) {
            return false;
        }
        let (replica, levels, map) = (self.shard.replica(pg), self.peer_levels.borrow(), self.shard.map());
        let is_full = |node: &NodeId| {
            self.shard.peer(*node, pg).and_then(|peer| levels.get(&peer)).is_some_and(|level| *level < needed)
        };
        let is_up = |node: &NodeId| map.nodes.get(node).is_some_and(|node| node.is_up);
        replica.mapping().acting.iter().any(|node| is_full(node) && is_up(node))
    }
}
