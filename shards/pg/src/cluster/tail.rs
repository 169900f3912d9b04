//! Confirms this core's logs after a discarded WAL tail, and watches peering that waits for that.
//!
//! The rules are in [`crate::protocol`]. The end of a primary's log is fetched with a request, not
//! taken from a note: a note may have been written before this process started.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use stria_base::PgId;
use stria_env::{Env, sync::join_all};
use stria_placement::{Node, NodeState};

use super::{
    Inner,
    links::Place,
    message::{Answer, Question},
};
use crate::protocol::NodeId;

/// Pause between two rounds of requests, nanoseconds.
const RETRY_NS: u64 = 100_000_000;
/// Timeout of a request, nanoseconds.
const TIMEOUT_NS: u64 = 1_500_000_000;

impl<E: Env> Inner<E> {
    /// Asks primaries for the ends of their logs until every PG of this core is confirmed.
    pub(super) async fn confirm_tail(self: Rc<Self>) {
        let core = self.env.core().0;
        tracing::info!(core, "replicas do not count towards peering quorums until their logs are confirmed");
        while !self.members.values().all(|member| member.borrow().group.is_confirmed()) {
            let mut requests: BTreeMap<Place, Vec<PgId>> = BTreeMap::new();
            for (pg, member) in &self.members {
                let group = &member.borrow().group;
                let primary =
                    Some(group.entry().primary).filter(|id| group.needs_log_end() && self.is_up(*id));
                if let Some(place) = primary.and_then(|primary| self.place(primary, *pg)) {
                    requests.entry(place).or_default().push(*pg);
                }
            }
            join_all(requests.into_iter().map(|(place, pgs)| self.fetch_log_ends(place, pgs))).await;
            self.env.sleep(RETRY_NS).await;
        }
        // After an error the mark stays, and the next start confirms the logs again.
        if self.store().confirm_tail().await.is_ok() {
            tracing::info!(core, "the logs of all placement groups are confirmed");
        }
    }

    async fn fetch_log_ends(self: &Rc<Self>, place: Place, pgs: Vec<PgId>) {
        let Ok(Answer::LogEnds(ends)) = self.links.ask(place, &Question::LogEnds(pgs), TIMEOUT_NS).await
        else {
            return;
        };
        for (pg, end) in ends {
            let Some(member) = self.members.get(&pg) else { continue };
            member.borrow_mut().group.confirm_at(end);
            // The primary may believe that this node still has the records that it acknowledged.
            self.ask_primary(pg);
            self.write(pg, Vec::new(), &[]);
        }
    }

    /// Answers [`Question::LogEnds`].
    pub(super) fn log_ends(&self, pgs: &[PgId]) -> Answer {
        let end = |pg: &PgId| Some((*pg, self.members.get(pg)?.borrow().group.log_end()?));
        Answer::LogEnds(pgs.iter().filter_map(end).collect())
    }

    /// Logs the nodes that peering waits for because other replicas are unconfirmed, and stops
    /// waiting for those that are down and that the operator has removed. `logged` has the nodes
    /// that the last message named.
    pub(super) fn check_blocked_peering(self: &Rc<Self>, logged: &mut BTreeSet<NodeId>) {
        let is_lost = |node: &Node| !node.is_up && node.state == NodeState::Leaving;
        let map = self.map.borrow().clone();
        let (mut awaited, mut blocked, mut released) = (BTreeSet::new(), Vec::new(), Vec::new());
        for (pg, member) in &self.members {
            let silent = member.borrow().group.awaited_replicas();
            if silent.is_empty() {
                continue;
            }
            if silent.iter().all(|id| map.nodes.get(id).is_some_and(is_lost)) {
                let writes = member.borrow_mut().group.declare_lost(silent);
                self.write(*pg, writes, &[]);
                released.push(pg.0);
            } else {
                awaited.extend(silent);
                blocked.push(pg.0);
            }
        }
        if !released.is_empty() {
            tracing::warn!(
                pgs = ?released,
                "peering continues without a removed node; writes in a discarded WAL tail may be lost"
            );
        }
        if !awaited.is_subset(logged) {
            tracing::warn!(
                nodes = ?awaited.iter().map(|id| id.0).collect::<Vec<_>>(),
                pgs = ?blocked,
                "peering waits for further nodes, because a replica discarded the tail of its WAL"
            );
        }
        *logged = awaited;
    }
}
