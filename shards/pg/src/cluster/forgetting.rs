//! Deletes the rows of PGs that have moved to other nodes.
//!
//! Invariant: a PG is marked as partial before its first row is deleted, so this node copies all rows should it store the PG again. Runs on the owner
//! core, for one PG at a time.
//!
//! This node's map only nominates a stray copy. Rows are deleted once the PG's primary has
//! confirmed that the PG is clean: it holds a lease in the same epoch, does not need this node, and
//! all members are up and have its log.

use std::{
    ops::{Bound, ControlFlow},
    rc::Rc,
};

use stria_base::PgId;
use stria_env::Env;
use stria_placement::{NodeId, min_replicas};
use stria_store::{Change, StoreError};

use super::{
    Inner,
    copying::KEYS_PER_PAGE,
    group::Member,
    message::{Answer, Question},
    retry_log::Retried,
};

/// How long rows of a PG are kept that the map does not name this node for, nanoseconds: the primary may know sooner that it does again.
const FORGET_AFTER_NS: u64 = 10_000_000_000;
/// Pause before the next attempt to delete them, nanoseconds.
const FORGET_RETRY_NS: u64 = 10_000_000_000;

impl<E: Env> Inner<E> {
    /// Deletes the rows of a PG that only other nodes store now, if there is one: one at a time.
    pub(super) fn forget_what_others_store(self: &Rc<Self>, now_ns: u64) {
        if self.is_forgetting.get() {
            return;
        }
        let enough = min_replicas(&self.map.borrow());
        let is_foreign = |pg: PgId, member: &Member| {
            let entry = member.group.entry();
            // While others have too few copies, this node is about to get its part again, and compares what it has.
            let is_settled =
                entry.epoch > 0 && entry.last_acting == entry.acting && entry.acting.len() >= enough;
            let is_old = member.named_ns.is_some_and(|at_ns| now_ns >= at_ns + FORGET_AFTER_NS);
            let is_idle = is_settled && is_old && !member.is_catching_up && !entry.includes(self.me.node);
            // Records that never counted would keep the log from being cleaned.
            let has_open = !self.store().is_incomplete(pg)
                && self.store().last_record(pg) > self.store().commit_limit(pg);
            is_idle && (has_open || entry.acting.iter().all(|id| self.is_up(*id)) && !self.gets_back(pg))
        };
        // The longest wait goes first, so that PGs which are not clean hold up no others.
        let strays = self.members.iter().filter(|(pg, member)| is_foreign(**pg, &member.borrow()));
        let Some((pg, member)) = strays.min_by_key(|(_, member)| member.borrow().named_ns) else { return };
        self.is_forgetting.set(true);
        member.borrow_mut().is_catching_up = true;
        let (inner, pg) = (self.clone(), *pg);
        self.env.spawn(async move {
            let forgotten = inner.forget(pg).await;
            if let Err(error) = &forgotten {
                if let Some(failures) = inner.failures_to_log(Retried::StrayRemoval, inner.me.node) {
                    tracing::info!(pg = pg.0, failures, %error, "failed to remove a stray replica; retrying");
                }
                inner.env.sleep(FORGET_RETRY_NS).await;
            }
            // After an error it is the turn of others.
            let is_due_again = !matches!(forgotten, Ok(true)) || inner.gets_back(pg);
            inner.members[&pg].borrow_mut().named_ns = is_due_again.then(|| inner.env.mono_ns());
            inner.is_forgetting.set(false);
            inner.caught_up(pg);
        });
    }

    /// Answers [`Question::IsClean`] for the node `stray`.
    pub(super) fn answer_is_clean(&self, stray: NodeId, pg: PgId, epoch: u32) -> Answer {
        if !self.is_in(pg, epoch) || !self.may_answer(pg) {
            return Answer::Elsewhere;
        }
        let group = &self.members[&pg].borrow().group;
        let has_log = |id: &NodeId| self.is_up(*id) && group.keeps_up(*id);
        let is_clean = !group.entry().includes(stray) && group.entry().acting.iter().all(has_log);
        if is_clean { Answer::Done } else { Answer::Elsewhere }
    }

    /// Asks the primary whether the members of a PG can do without this node's copy.
    async fn is_clean(&self, pg: PgId) -> bool {
        let entry = self.members[&pg].borrow().group.entry().clone();
        self.is_up(entry.primary)
            && matches!(
                self.ask(entry.primary, pg, &Question::IsClean(pg, entry.epoch)).await,
                Ok(Answer::Done)
            )
    }

    /// Removes a stray copy. Returns false if rows stay because the PG is not clean.
    async fn forget(self: &Rc<Self>, pg: PgId) -> Result<bool, StoreError> {
        let mut is_stopped = false;
        let forgotten = async {
            while !self.members[&pg].borrow().group.entry().includes(self.me.node) {
                let mut keys: Vec<Box<[u8]>> = Vec::new();
                let scan = self.store().scan_rows(pg, Bound::Unbounded, |key, _| {
                    keys.push(key.into());
                    if keys.len() < KEYS_PER_PAGE {
                        ControlFlow::Continue(())
                    } else {
                        ControlFlow::Break(())
                    }
                });
                scan.await?;
                // Records that never counted would keep the log from being cleaned.
                let has_open = self.store().last_record(pg) > self.store().commit_limit(pg);
                if keys.is_empty() && (is_stopped || !has_open) {
                    break;
                }
                if !is_stopped {
                    let is_clean = self.is_clean(pg).await;
                    if self.members[&pg].borrow().group.entry().includes(self.me.node)
                        || !is_clean && !has_open
                    {
                        return Ok(false);
                    }
                    self.stop_writing(pg).await;
                    is_stopped = true;
                    // Should this node store the PG again, it copies all rows.
                    self.members[&pg].borrow_mut().group.begin_copying();
                    self.store().set_incomplete(pg, None).await?;
                    if !is_clean || self.gets_back(pg) {
                        return Ok(false);
                    }
                }
                let (last, hlc) = (self.store().last_record(pg), self.store().next_hlc());
                let gone = keys.into_iter().map(|key| (Change::Delete { key }, hlc)).collect();
                self.store().backfill_rows(pg, last, gone).await?;
            }
            Ok(true)
        };
        let forgotten = forgotten.await;
        if is_stopped {
            self.go_on_writing(pg);
        }
        forgotten
    }
}
