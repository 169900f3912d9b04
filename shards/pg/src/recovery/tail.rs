//! Confirms this core's logs after a discarded WAL tail, and watches peering that waits for that.
//!
//! The rules are in [`crate::peering`]. The end of a primary's log is fetched with a request rather
//! than taken from an append, because an append may have been sent before this process started.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use stria_base::PgId;
use stria_env::{Env, sync::join_all};
use stria_placement::{Node, NodeState};

use crate::{
    peering::{NodeId, PgSeq},
    replication::{Applier, Outbox},
    rpc::{GetLogEnds, PeerShard},
    shard::Shard,
    timeouts::{self, Clock},
};

/// Handles unconfirmed replicas, both this core's own and those that its primaries peer with.
pub(crate) struct TailConfirmer<E: Env> {
    shard: Rc<Shard<E>>,
    outbox: Rc<Outbox<E>>,
    applier: Rc<Applier<E>>,
    /// The nodes that peering waited for at the last check. Only additions are logged.
    awaited: RefCell<BTreeSet<NodeId>>,
}

impl<E: Env> TailConfirmer<E> {
    pub(crate) fn new(shard: Rc<Shard<E>>, outbox: Rc<Outbox<E>>, applier: Rc<Applier<E>>) -> Self {
        Self { shard, outbox, applier, awaited: RefCell::default() }
    }

    /// Asks primaries for the ends of their logs until every PG of this core is confirmed.
    pub(crate) async fn run(self: Rc<Self>) {
        let (shard, core) = (&self.shard, self.shard.env.core().0);
        tracing::info!(core, "replicas do not count towards peering quorums until their logs are confirmed");
        while !shard.replicas().all(|(_, replica)| replica.borrow().peering.is_confirmed()) {
            let mut requests: BTreeMap<PeerShard, Vec<PgId>> = BTreeMap::new();
            for (pg, replica) in shard.replicas() {
                let replica = replica.borrow();
                let primary = replica.mapping().primary;
                if replica.peering.needs_log_end()
                    && shard.is_reachable(primary)
                    && let Some(peer) = shard.peer(primary, pg)
                {
                    requests.entry(peer).or_default().push(pg);
                }
            }
            join_all(requests.into_iter().map(|(peer, pgs)| self.fetch_log_ends(peer, pgs))).await;
            shard.env.sleep_for(timeouts::RECOVERY_RETRY).await;
        }
        // After an error the mark stays in the superblock, and the next start confirms the logs
        // again.
        if shard.store().confirm_tail().await.is_ok() {
            tracing::info!(core, "the logs of all placement groups are confirmed");
        }
    }

    async fn fetch_log_ends(&self, peer: PeerShard, pgs: Vec<PgId>) {
        let Ok(ends) = self.shard.peers.call(peer, GetLogEnds { pgs }, timeouts::FAST_RPC).await else {
            return;
        };
        for (pg, end) in ends {
            let Ok(replica) = self.shard.find_replica(pg) else { continue };
            replica.borrow_mut().peering.confirm_at(end);
            // The primary may believe that this node still has the records that it acknowledged.
            self.outbox.request_resend(pg);
            self.applier.apply(pg, Vec::new());
        }
    }

    /// On the primary: handles [`GetLogEnds`].
    pub(crate) fn log_ends(&self, request: &GetLogEnds) -> Vec<(PgId, PgSeq)> {
        let end = |pg: &PgId| Some((*pg, self.shard.find_replica(*pg).ok()?.borrow().peering.log_end()?));
        request.pgs.iter().filter_map(end).collect()
    }

    /// Logs the nodes that peering waits for because other replicas are unconfirmed. Stops waiting
    /// for those that are down and that the operator is removing.
    pub(crate) fn check_blocked_peering(&self) {
        let is_lost = |node: &Node| !node.is_up && node.state == NodeState::Leaving;
        let map = self.shard.map().clone();
        let (mut awaited, mut blocked, mut released) = (BTreeSet::new(), Vec::new(), Vec::new());
        for (pg, replica) in self.shard.replicas() {
            let missing = replica.borrow().peering.fence_responses().awaited_replicas();
            if missing.is_empty() {
                continue;
            }
            if missing.iter().all(|id| map.nodes.get(id).is_some_and(is_lost)) {
                let writes = replica.borrow_mut().peering.declare_lost(missing);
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
                "peering continues without a removed node; writes in a discarded WAL tail may be lost"
            );
        }
        if !awaited.is_subset(&self.awaited.borrow()) {
            tracing::warn!(
                nodes = ?awaited.iter().map(|id| id.0).collect::<Vec<_>>(),
                pgs = ?blocked,
                "peering waits for further nodes, because a replica discarded the tail of its WAL"
            );
        }
        self.awaited.replace(awaited);
    }
}
