//! Tracks the free space of replicas, so that a primary rejects writes which they could not store.
//!
//! A quorum could commit a write without a full replica. But that replica could then never catch
//! up, and the next failure would stop the PG. Worse, the deletions that would free its space would
//! be stuck behind the record that does not fit.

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

/// The space levels that one core has exchanged with its peers.
pub(crate) struct SpaceTracker<E: Env> {
    shard: Rc<Shard<E>>,
    outbox: Rc<Outbox<E>>,
    /// The level that each peer last reported.
    peer_levels: RefCell<BTreeMap<PeerShard, SpaceLevel>>,
    /// The local level that was last announced to each peer.
    announced: RefCell<BTreeMap<PeerShard, SpaceLevel>>,
}

impl<E: Env> SpaceTracker<E> {
    pub(crate) fn new(shard: Rc<Shard<E>>, outbox: Rc<Outbox<E>>) -> Self {
        Self { shard, outbox, peer_levels: RefCell::default(), announced: RefCell::default() }
    }

    pub(crate) fn on_peer_level(&self, peer: PeerShard, level: SpaceLevel) {
        self.peer_levels.borrow_mut().insert(peer, level);
    }

    /// Sends the local level to a primary if it has changed. Waiting for the next lease renewal
    /// would let the primary use up the space that is reserved for deletions.
    pub(crate) fn announce(&self, pg: PgId, primary: NodeId) {
        let level = self.shard.store().space_level();
        let Some(peer) = self.shard.peer(primary, pg) else { return };
        if self.announced.borrow_mut().insert(peer, level).unwrap_or(SpaceLevel::All) != level {
            self.outbox.send(pg, primary, PgMessage::SpaceLevel(level));
        }
    }

    /// Returns the local level for a lease response to `peer`. That response may be lost, so the
    /// next append announces a low level again.
    pub(super) fn level_for_lease(&self, peer: Option<PeerShard>) -> SpaceLevel {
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
