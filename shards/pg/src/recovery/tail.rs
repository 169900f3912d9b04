//! Catches this shard's replicas up after crash recovery has discarded a corrupt WAL tail, and
//! reports peering that is blocked by such replicas.
//!
//! The tail may have held acknowledged records, so a replica does not count towards peering quorums
//! until it has reached the end of its primary's log (see [`crate::peering`]). That position is
//! fetched with a request. An append would not do, because it may have been sent before this
//! process started.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};

use stria_base::PgId;
use stria_env::{Env, sync::join_all};
use stria_placement::{ClusterMap, DriveState, quorum};

use crate::{
    peering::{DamagedLog, DriveId, Epoch, PgSeq},
    replication::{Applier, MessageQueues},
    rpc::{GetLogEnds, PeerShard},
    shard::Shard,
    timeouts::{self, Clock},
};

/// Handles replicas that discarded a corrupt WAL tail and so may lack acknowledged records. It
/// catches up the local ones, and monitors peering that waits because of any such replica.
pub(crate) struct DiscardedTailRecovery<E: Env> {
    shard: Rc<Shard<E>>,
    outbox: Rc<MessageQueues<E>>,
    applier: Rc<Applier<E>>,
    /// The drives that peering waited for at the last check. A warning is logged only when a drive
    /// is added.
    awaited: RefCell<BTreeSet<DriveId>>,
    /// The epochs whose peering waits only for drives that are down, and since when.
    waiting_since: RefCell<BTreeMap<(PgId, Epoch), Duration>>,
}

impl<E: Env> DiscardedTailRecovery<E> {
    pub(crate) fn new(shard: Rc<Shard<E>>, outbox: Rc<MessageQueues<E>>, applier: Rc<Applier<E>>) -> Self {
        Self { shard, outbox, applier, awaited: RefCell::default(), waiting_since: RefCell::default() }
    }

    /// Starts the catch-up if the WAL may lack records. `map` is the first that has recorded this
    /// incarnation. After a start without a quorum, only that map can reveal a rollback.
    pub(crate) fn begin(self: &Rc<Self>, map: &ClusterMap) {
        let (shard, this) = (&self.shard, self.clone());
        let recorded = map.drives.get(&shard.drive()).map_or(0, |drive| drive.position.last.frames);
        if recorded > shard.options.frames_at_start && !shard.store().is_rolled_back() {
            tracing::warn!(recorded, "the drive was rolled back; catching up from the other replicas");
            for (_, replica) in
                shard.replicas().filter(|(_, it)| DamagedLog::of(&it.borrow().peering).is_none())
            {
                replica.borrow_mut().peering.mark_rolled_back();
            }
            shard.env.spawn(async move {
                // If this write fails, the drive stops.
                let _ = this.shard.store().mark_rolled_back().await;
                this.run().await;
            });
        } else if shard.store().has_discarded_tail() {
            shard.env.spawn(this.run());
        }
    }

    /// After a discarded WAL tail: asks the primaries where their logs end, and returns once every
    /// replica on this shard has caught up to that point.
    async fn run(self: Rc<Self>) {
        let (shard, shard_id) = (&self.shard, self.shard.env.shard().0);
        tracing::info!(
            shard = shard_id,
            "a corrupt WAL tail was discarded; catching up from the primaries in case it held \
             acknowledged writes (no action needed)"
        );
        while !shard.replicas().all(|(_, replica)| replica.borrow().peering.is_confirmed()) {
            let mut requests: BTreeMap<PeerShard, Vec<PgId>> = BTreeMap::new();
            for (pg, replica) in shard.replicas() {
                let replica = replica.borrow();
                let primary = replica.mapping().primary;
                if replica.peering.needs_catch_up_target()
                    && shard.is_reachable(primary)
                    && let Some(peer) = shard.peer(primary, pg)
                {
                    requests.entry(peer).or_default().push(pg);
                }
            }
            join_all(requests.into_iter().map(|(peer, pgs)| self.fetch_log_ends(peer, pgs))).await;
            shard.env.sleep_for(timeouts::RECOVERY_RETRY).await;
        }
        // Clear the superblock's flag for a discarded WAL tail. If that fails, the next start
        // merely repeats this catch-up.
        if shard.store().confirm_tail().await.is_ok() {
            tracing::info!(
                shard = shard_id,
                "all placement groups have caught up after the discarded WAL tail"
            );
        }
    }

    async fn fetch_log_ends(&self, peer: PeerShard, pgs: Vec<PgId>) {
        let Ok(ends) = self.shard.peers.call(peer, GetLogEnds { pgs }, timeouts::FAST_RPC).await else {
            return;
        };
        for (pg, end) in ends {
            let Ok(replica) = self.shard.find_replica(pg) else { continue };
            replica.borrow_mut().peering.set_catch_up_target(end);
            // Ask for the missing records explicitly: the primary does not resend records that this
            // drive acknowledged before it lost them.
            self.outbox.request_resend(pg);
            self.applier.apply(pg, Vec::new());
        }
    }

    /// On the primary: handles [`GetLogEnds`].
    pub(crate) fn log_ends(&self, request: &GetLogEnds) -> Vec<(PgId, PgSeq)> {
        let end = |pg: &PgId| {
            Some((*pg, self.shard.find_replica(*pg).ok()?.borrow().peering.progress().log_end()?))
        };
        request.pgs.iter().filter_map(end).collect()
    }

    /// A replica that discarded its WAL tail may lack committed records, so peering waits for the
    /// drives that may still have them. This logs those drives. If all of them stay down, it lets
    /// peering continue without them.
    pub(crate) fn check_blocked_peering(&self) {
        let (now, waiting_since) = (self.shard.env.now(), self.waiting_since.take());
        let (mut awaited, mut blocked, mut released) = (BTreeSet::new(), Vec::new(), Vec::new());
        for pg in self.shard.activity.unsettled() {
            self.continue_without_dispensable_replicas(pg);
            let missing = self.shard.replica(pg).peering.fence_responses().awaited_replicas();
            if missing.is_empty() {
                continue;
            }
            let (epoch, wait) =
                ((pg, self.shard.replica(pg).epoch()), self.wait_for_down_replicas(pg, &missing));
            let since = waiting_since.get(&epoch).copied().unwrap_or(now);
            self.waiting_since.borrow_mut().extend(wait.map(|_| (epoch, since)));
            if wait.is_some_and(|wait| now >= since + wait) {
                let writes = self.shard.replica_mut(pg).peering.declare_replicas_lost(missing);
                self.applier.apply(pg, writes);
                released.push(pg.0);
            } else {
                awaited.extend(missing);
                blocked.push(pg.0);
            }
        }
        if !released.is_empty() {
            tracing::warn!(
                pgs = ?released,
                "peering continues without replicas that are down, although others discarded a WAL \
                 tail; a write is lost only if it was corrupt on every replica that is left"
            );
        }
        if !awaited.is_subset(&self.awaited.borrow()) {
            tracing::warn!(
                drives = ?awaited.iter().map(|id| self.shard.describe_drive(*id)).collect::<Vec<_>>(),
                pgs = ?blocked,
                "placement groups wait for these drives, because another replica discarded a corrupt \
                 WAL tail and may lack acknowledged writes; unless that replica was rolled back, \
                 they wait at most a minute for a drive that is down"
            );
        }
        self.awaited.replace(awaited);
    }

    /// Stops waiting for replicas that are down, if one that is in sync has replied.
    fn continue_without_dispensable_replicas(&self, pg: PgId) {
        let awaited = self.shard.replica(pg).peering.fence_responses().dispensable_replicas();
        if !awaited.is_empty() && !awaited.iter().any(|id| self.shard.is_reachable(*id)) {
            let writes = self.shard.replica_mut(pg).peering.declare_replicas_lost(awaited);
            self.applier.apply(pg, writes);
        }
    }

    /// Returns how long the peering of `pg` waits for the replicas `missing`, or `None` if it waits
    /// until they reply.
    ///
    /// Every replica that is in sync had every acknowledged write. One is therefore lost only if
    /// all of those are down or have corrupted it, which exceeds the stated tolerance.
    fn wait_for_down_replicas(&self, pg: PgId, missing: &[DriveId]) -> Option<Duration> {
        let (map, replica) = (self.shard.map(), self.shard.replica(pg));
        if missing.iter().any(|id| map.is_participating(*id))
            || replica.peering.fence_responses().depends_on_rolled_back_replica()
        {
            return None;
        }
        let last_acting = &replica.mapping().last_acting;
        let in_sync = last_acting.iter().filter(|id| !missing.contains(id) && map.sync.is_in_sync(**id));
        Some(
            if missing.iter().all(|id| map.drives.get(id).is_some_and(|it| it.state == DriveState::Leaving)) {
                Duration::ZERO
            } else if in_sync.count() >= quorum::peering(last_acting.len()) {
                timeouts::DOWN_REPLICA_WAIT
            } else {
                timeouts::DOWN_REPLICA_WAIT_DEGRADED
            },
        )
    }
}
