//! Tracks the free space of replicas, so that a primary rejects writes which they could not store.
//!
//! A quorum could commit a write even if one replica is out of space. But that replica could then
//! never catch up, because it must apply the record that does not fit before any later deletion
//! that would free space. One more failure would then make the PG unavailable.
//!
//! The exception is a replica that the map marks as bypassed, because it is full while most drives
//! have space. The planner drops it from the acting set if the quorum comes to depend on it.
//! A primary that is left alone accepts no new data until the PG has a second replica again.

use std::{cell::RefCell, collections::BTreeMap, rc::Rc};

use stria_base::PgId;
use stria_env::Env;
use stria_placement::{Fullness, quorum, refuses_single_copy, space_of};
use stria_store::SpaceLevel;

use super::MessageQueues;
use crate::{
    peering::DriveId,
    rpc::{PeerShard, PgMessage},
    shard::Shard,
    timeouts::{self, Clock},
};

/// The free-space levels that one shard has received from its peers and sent to them.
pub(crate) struct SpaceTracker<E: Env> {
    shard: Rc<Shard<E>>,
    outbox: Rc<MessageQueues<E>>,
    /// The free-space level that each peer last reported.
    peer_levels: RefCell<BTreeMap<PeerShard, SpaceLevel>>,
    /// The local free-space level that was last sent to each peer.
    announced: RefCell<BTreeMap<PeerShard, SpaceLevel>>,
}

impl<E: Env> SpaceTracker<E> {
    pub(crate) fn new(shard: Rc<Shard<E>>, outbox: Rc<MessageQueues<E>>) -> Self {
        Self { shard, outbox, peer_levels: RefCell::default(), announced: RefCell::default() }
    }

    pub(crate) fn on_peer_space_level(&self, peer: PeerShard, level: SpaceLevel) {
        self.peer_levels.borrow_mut().insert(peer, level);
    }

    /// Sends the local free-space level to `primary` if it has changed. Lease responses carry the
    /// level too, but until the next one the primary could fill the space that is reserved for
    /// deletions.
    pub(crate) fn announce_space_level(&self, pg: PgId, primary: DriveId) {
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

    /// Whether a write that needs `needed` would store a single copy for lack of space elsewhere.
    /// This also holds while the primary is still peering.
    pub(super) fn lacks_second_copy(&self, pg: PgId, needed: SpaceLevel) -> bool {
        needed != SpaceLevel::Deletions && refuses_single_copy(&self.shard.map(), pg, self.shard.drive())
    }

    /// Whether a write that needs `needed` must be refused, because this shard is the primary of
    /// `pg` and a replica lacks the space, or was dropped for that. Deletions are always allowed.
    ///
    /// If the map does not show that replica as full yet, the write first waits a moment: the
    /// replica may be bypassed, or may be about to free the garbage in its log.
    pub(super) async fn must_refuse(&self, pg: PgId, needed: SpaceLevel) -> bool {
        let mut deadline = None;
        while !self.lacks_second_copy(pg, needed) {
            let Some(drive) = self.full_replica(pg, needed) else { return false };
            let (env, now) = (&self.shard.env, self.shard.env.now());
            if space_of(&self.shard.map(), drive).fullness == Fullness::Full
                && (drive != self.shard.drive() || !space_of(&self.shard.map(), drive).is_bypassed)
                || now >= *deadline.get_or_insert(now + timeouts::FULL_VERDICT)
            {
                // The local store decides for itself, because a body may fit into freed space.
                return drive != self.shard.drive();
            }
            Box::pin(env.sleep_for(timeouts::CALL_RETRY)).await;
        }
        true
    }

    /// Like [`Self::must_refuse`], but without waiting.
    pub(crate) fn is_short(&self, pg: PgId, needed: SpaceLevel) -> bool {
        self.lacks_second_copy(pg, needed) || self.full_replica(pg, needed).is_some()
    }

    /// Returns a replica without which a write to `pg` cannot proceed, and that lacks the space for
    /// it. The local one comes last.
    fn full_replica(&self, pg: PgId, needed: SpaceLevel) -> Option<DriveId> {
        if needed == SpaceLevel::Deletions || !self.shard.is_serving(pg) {
            return None;
        }
        let (replica, levels, map) = (self.shard.replica(pg), self.peer_levels.borrow(), self.shard.map());
        let (acting, own) = (&replica.mapping().acting, self.shard.drive());
        let is_bypassed = |drive: &DriveId| space_of(&map, *drive).is_bypassed;
        let live =
            || acting.iter().copied().filter(|drive| *drive != own && map.count_up_drives(&[*drive]) == 1);
        let may_bypass =
            1 + live().filter(|drive| !is_bypassed(drive)).count() >= quorum::write(acting.len());
        let is_full = |drive: &DriveId| match is_bypassed(drive) {
            // Commits wait for the last replica on a host of a pair, even if it is bypassed.
            true => !may_bypass || replica.mapping().in_sync.contains(drive),
            false => {
                self.shard.peer(*drive, pg).and_then(|peer| levels.get(&peer)).is_some_and(|it| *it < needed)
            }
        };
        live().find(is_full).or_else(|| (self.shard.store().space_level() < needed).then_some(own))
    }
}
