//! Removes stray replicas: the rows of PGs that have moved to other nodes.
//!
//! The local cluster map may be stale, so it only selects candidates. Rows are deleted after the
//! PG's primary has confirmed that the PG is *clean*: the primary holds leases in the same epoch,
//! its mapping does not include this node, and all replicas of the acting set are up and caught up.
//!
//! The replica is durably marked incomplete before its first row is deleted, so it is backfilled if
//! the PG ever returns. A core removes one stray at a time.

use std::{
    cell::Cell,
    ops::{Bound, ControlFlow},
    rc::Rc,
    time::Duration,
};

use stria_base::PgId;
use stria_env::Env;
use stria_placement::{min_replicas, should_store};
use stria_store::{Change, PgState, StoreError};

use super::{KEYS_PER_PAGE, Recovery};
use crate::{
    error::PgError,
    peering::{NodeId, PgMapping},
    replica::{PgReplica, RecoveryTask},
    rpc::IsClean,
    shard::{RetriedOperation, Shard},
    timeouts::{self, Clock},
};

/// Removes the stray replicas of one core.
pub(crate) struct StrayRemover<E: Env> {
    shard: Rc<Shard<E>>,
    recovery: Rc<Recovery<E>>,
    is_running: Cell<bool>,
}

impl<E: Env> StrayRemover<E> {
    pub(crate) fn new(shard: Rc<Shard<E>>, recovery: Rc<Recovery<E>>) -> Self {
        Self { shard, recovery, is_running: Cell::new(false) }
    }

    /// Starts to remove a stray replica, if there is one and no removal is running.
    pub(crate) fn start_next(self: &Rc<Self>, now: Duration) {
        if self.is_running.get() {
            return;
        }
        let min_replicas = min_replicas(&self.shard.map());
        let strays = self
            .shard
            .replicas()
            .filter(|(pg, replica)| self.is_stray(*pg, &replica.borrow(), min_replicas, now));
        // Pick the replica that has waited longest, so that one which cannot be removed yet does
        // not block the others.
        let Some((pg, replica)) = strays.min_by_key(|(_, replica)| replica.borrow().last_mapped) else {
            return;
        };
        self.is_running.set(true);
        replica.borrow_mut().start_recovery(RecoveryTask::RemoveStray);
        replica.borrow_mut().log_transition(pg);
        self.shard.env.spawn(self.clone().run(pg));
    }

    /// On the primary: handles [`IsClean`] from the node `stray`.
    pub(crate) fn on_is_clean(&self, stray: NodeId, IsClean { pg, epoch }: IsClean) -> Result<bool, PgError> {
        if !self.shard.is_current(pg, epoch) || !self.shard.may_serve(pg) {
            return Err(PgError::NotPrimary);
        }
        let replica = self.shard.replica(pg);
        let is_clean =
            |node: &NodeId| self.shard.is_reachable(*node) && replica.peering.progress().is_caught_up(*node);
        Ok(!replica.mapping().includes(stray) && replica.mapping().acting.iter().all(is_clean))
    }

    fn is_stray(&self, pg: PgId, replica: &PgReplica, min_replicas: usize, now: Duration) -> bool {
        let mapping = replica.mapping();
        // Keep the rows while the PG is changing its acting set or has too few replicas. It is then
        // likely to return to this node, and the rows would shorten that backfill.
        let is_settled = mapping.epoch > 0
            && mapping.last_acting == mapping.acting
            && mapping.acting.len() >= min_replicas;
        let is_due = replica.last_mapped.is_some_and(|at| now >= at + timeouts::STRAY_GRACE);
        if !is_settled || !is_due || replica.is_recovering() || mapping.includes(self.shard.node()) {
            return false;
        }
        let blocks_compaction = !self.shard.store().is_incomplete(pg) && self.has_uncommitted_records(pg);
        blocks_compaction
            || mapping.acting.iter().all(|node| self.shard.is_reachable(*node))
                && !self.will_be_placed_here_again(pg)
    }

    /// Whether the local log has records that were not committed when the PG moved away. This node
    /// never receives their commit, so they block WAL compaction until the replica is marked
    /// incomplete.
    fn has_uncommitted_records(&self, pg: PgId) -> bool {
        self.shard.store().last_record(pg) > self.shard.store().commit_limit(pg)
    }

    /// Whether placement is going to move the PG back to this node.
    fn will_be_placed_here_again(&self, pg: PgId) -> bool {
        let map = self.shard.map();
        map.mapping(pg).is_some_and(|mapping| should_store(&map, pg, &mapping.acting, self.shard.node()))
    }

    fn is_mapped(&self, pg: PgId) -> bool {
        self.shard.replica(pg).mapping().includes(self.shard.node())
    }

    async fn run(self: Rc<Self>, pg: PgId) {
        let shard = &self.shard;
        let removed = self.remove(pg).await;
        if let Err(error) = &removed {
            if let Some(failures) = shard.failures_to_log(RetriedOperation::StrayRemoval, shard.node()) {
                tracing::info!(
                    pg = pg.0,
                    failures,
                    %error,
                    "failed to delete the local replica of a PG that has moved away; retrying"
                );
            }
            shard.env.sleep_for(timeouts::STRAY_GRACE).await;
        }
        // If the removal is unfinished, restart its grace period, so that other stray replicas are
        // tried first.
        let is_unfinished = !matches!(removed, Ok(true)) || self.will_be_placed_here_again(pg);
        shard.replica_mut(pg).last_mapped = is_unfinished.then(|| shard.env.now());
        self.is_running.set(false);
        self.recovery.finish_task(pg);
    }

    /// Deletes the local rows of a PG that has moved away. Returns false if the rows are kept for
    /// now, for example because the primary has not confirmed that all current replicas are up and
    /// caught up.
    async fn remove(&self, pg: PgId) -> Result<bool, StoreError> {
        if self.is_mapped(pg) {
            return Ok(true);
        }
        let is_empty = self.first_page_of_keys(pg).await?.is_empty();
        let has_uncommitted = self.has_uncommitted_records(pg);
        // A damaged replica may be empty only because it has lost its rows.
        let needs_repair = self.shard.store().pg_state(pg) == PgState::NeedsRepair;
        if is_empty && !has_uncommitted && !needs_repair {
            return Ok(true);
        }
        let is_clean = self.primary_confirms_clean(pg).await;
        if self.is_mapped(pg) || !is_clean && !has_uncommitted {
            return Ok(false);
        }
        self.recovery.applier.pause(pg).await;
        let removed = self.delete_rows(pg, is_clean).await;
        self.recovery.applier.resume(pg);
        removed
    }

    async fn delete_rows(&self, pg: PgId, is_clean: bool) -> Result<bool, StoreError> {
        let store = self.shard.store();
        self.shard.replica_mut(pg).peering.mark_incomplete();
        store.set_incomplete(pg, None).await?;
        if !is_clean || self.will_be_placed_here_again(pg) {
            return Ok(false);
        }
        while !self.is_mapped(pg) {
            let keys = self.first_page_of_keys(pg).await?;
            if keys.is_empty() {
                store.finish_repair(pg);
                break;
            }
            let hlc = store.next_hlc();
            let deletions = keys.into_iter().map(|key| (Change::Delete { key }, hlc)).collect();
            store.backfill_rows(pg, store.last_record(pg), deletions).await?;
        }
        Ok(true)
    }

    async fn first_page_of_keys(&self, pg: PgId) -> Result<Vec<Box<[u8]>>, StoreError> {
        let mut keys = Vec::new();
        let scan = self.shard.store().scan_rows(pg, Bound::Unbounded, |key, _| {
            keys.push(key.into());
            if keys.len() < KEYS_PER_PAGE { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        scan.await?;
        Ok(keys)
    }

    async fn primary_confirms_clean(&self, pg: PgId) -> bool {
        let PgMapping { primary, epoch, .. } = *self.shard.replica(pg).mapping();
        self.shard.is_reachable(primary)
            && self.shard.call(primary, pg, IsClean { pg, epoch }).await.unwrap_or(false)
    }
}
