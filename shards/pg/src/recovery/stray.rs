//! Removes stray replicas: the rows of PGs that have moved to other drives.
//!
//! The local cluster map may be stale, so it only selects candidates. Rows are deleted after the
//! PG's primary has confirmed that the PG is *clean*: the primary holds leases in the same epoch,
//! its mapping does not include this drive, and a write quorum of the acting set has caught up,
//! including every replica that is in sync.
//!
//! The replica is durably marked incomplete before its first row is deleted, so it is backfilled if
//! the PG ever returns. A shard removes one stray at a time.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    ops::{Bound, ControlFlow},
    rc::Rc,
    time::Duration,
};

use stria_base::PgId;
use stria_env::{Env, TimeSlice, sync::Notify};
use stria_placement::{Fullness, quorum, should_store, space_of};
use stria_store::{Change, StoreError};

use super::{KEYS_PER_PAGE, Recovery};
use crate::{
    error::PgError,
    peering::{DriveId, PgMapping},
    replica::RecoveryTask,
    rpc::IsClean,
    shard::{RetriedOperation, Shard},
    timeouts::{self, Clock},
};

/// Removes the stray replicas of one shard.
pub(crate) struct StrayRemover<E: Env> {
    shard: Rc<Shard<E>>,
    recovery: Rc<Recovery<E>>,
    /// The PGs that are placed elsewhere and may have local rows, each with the end of its grace
    /// period.
    candidates: RefCell<BTreeMap<PgId, Duration>>,
    candidate_added: Notify,
}

impl<E: Env> StrayRemover<E> {
    pub(crate) fn new(shard: Rc<Shard<E>>, recovery: Rc<Recovery<E>>) -> Self {
        Self { shard, recovery, candidates: RefCell::default(), candidate_added: Notify::default() }
    }

    /// Notes that the mapping of `pg` changes from `old` to `new`. After a restart, `old` has epoch
    /// 0, and any PG may have rows from before.
    pub(crate) fn on_mapping(&self, pg: PgId, old: &PgMapping, new: &PgMapping) {
        if new.includes(self.shard.drive()) {
            self.candidates.borrow_mut().remove(&pg);
        } else if old.epoch == 0 || old.includes(self.shard.drive()) {
            self.start_grace_period(pg);
        }
    }

    /// Removes stray replicas as they become due. Never returns.
    pub(crate) async fn run(self: Rc<Self>) {
        let env = &self.shard.env;
        loop {
            let candidate_added = self.candidate_added.notified();
            if self.candidates.borrow().is_empty() {
                candidate_added.await;
            }
            env.next_period(timeouts::STRAY_CHECK).await;
            let candidates = self.due_candidates();
            self.shard.activity.count_visits(candidates.len());
            let mut slice = TimeSlice::start(env);
            for pg in candidates {
                slice.step(env).await;
                if !self.is_stray(pg) {
                    continue;
                }
                if self.has_nothing_to_remove(pg) {
                    self.candidates.borrow_mut().remove(&pg);
                } else {
                    self.try_remove(pg).await;
                }
            }
        }
    }

    fn due_candidates(&self) -> Vec<PgId> {
        let now = self.shard.env.now();
        self.candidates.borrow().iter().filter(|(_, due)| **due <= now).map(|(pg, _)| *pg).collect()
    }

    /// Whether the replica is known to be empty, as nearly all candidates are after a start.
    fn has_nothing_to_remove(&self, pg: PgId) -> bool {
        self.shard.store().replicated_bytes(pg) == Some(0)
            && !self.shard.has_uncommitted_records(pg)
            && !self.shard.needs_repair(pg)
    }

    fn start_grace_period(&self, pg: PgId) {
        self.candidates.borrow_mut().insert(pg, self.shard.env.now() + timeouts::STRAY_GRACE);
        self.candidate_added.notify_all();
    }

    /// On the primary: handles [`IsClean`] from the drive `stray`.
    pub(crate) fn on_is_clean(
        &self,
        stray: DriveId,
        IsClean { pg, epoch }: IsClean,
    ) -> Result<bool, PgError> {
        if !self.shard.is_current(pg, epoch) || !self.shard.may_serve(pg) {
            return Err(PgError::NotPrimary);
        }
        // The map of the stray may be older.
        if self.shard.map().is_deletion_paused(pg) {
            return Ok(false);
        }
        let replica = self.shard.replica(pg);
        let is_clean = |drive: &DriveId| {
            self.shard.is_reachable(*drive) && replica.peering.progress().is_caught_up(*drive)
        };
        Ok(!replica.mapping().includes(stray) && self.is_enough(replica.mapping(), is_clean))
    }

    /// Whether the replicas that pass `test` are a write quorum, and include all that are in sync.
    fn is_enough(&self, mapping: &PgMapping, test: impl Fn(&DriveId) -> bool) -> bool {
        let (acting, map) = (&mapping.acting, self.shard.map());
        acting.iter().filter(|drive| test(drive)).count() >= quorum::write(acting.len())
            && acting.iter().all(|drive| test(drive) || !map.sync.is_in_sync(*drive))
    }

    fn is_stray(&self, pg: PgId) -> bool {
        if self.candidates.borrow().get(&pg).is_none_or(|due| self.shard.env.now() < *due) {
            return false;
        }
        if self.shard.map().hold.is_some() {
            return false;
        }
        let replica = self.shard.replica(pg);
        let mapping = replica.mapping();
        // Keep the rows while the PG is changing its acting set or has too few replicas. It is then
        // likely to return to this drive, and the rows would shorten that backfill.
        let is_stable = mapping.last_acting == mapping.acting
            && mapping.acting.len() >= self.shard.topology().min_replicas();
        if !is_stable || replica.is_recovering() {
            return false;
        }
        // This drive never receives the commit of records that were pending when the PG moved away.
        // They block WAL compaction until they are visible, or the replica is marked incomplete.
        let blocks_compaction =
            !self.shard.store().is_incomplete(pg) && self.shard.has_uncommitted_records(pg);
        blocks_compaction
            || !self.shard.map().is_deletion_paused(pg)
                && self.is_enough(mapping, |drive| self.shard.is_reachable(*drive))
                && !self.will_be_placed_here_again(pg)
    }

    /// Whether placement is going to move the PG back to this drive. That does not happen while the
    /// drive is short of space, which the outdated rows may well be taking.
    fn will_be_placed_here_again(&self, pg: PgId) -> bool {
        let map = self.shard.map();
        space_of(&map, self.shard.drive()).fullness < Fullness::BackfillFull
            && map.mapping(pg).is_some_and(|mapping| {
                should_store(&map, &self.shard.topology(), pg, &mapping.acting, self.shard.drive())
            })
    }

    fn is_mapped(&self, pg: PgId) -> bool {
        self.shard.replica(pg).mapping().includes(self.shard.drive())
    }

    async fn try_remove(&self, pg: PgId) {
        let (shard, due) = (&self.shard, self.candidates.borrow().get(&pg).copied());
        shard.replica_mut(pg).start_recovery(RecoveryTask::RemoveStray);
        shard.replica_mut(pg).log_transition(pg);
        let removed = self.remove(pg).await;
        if let Err(error) = &removed {
            if let Some(failures) = shard.failures_to_log(RetriedOperation::StrayRemoval, shard.drive()) {
                tracing::info!(
                    pg = pg.0,
                    failures,
                    %error,
                    "failed to delete the local replica of a PG that has moved away; retrying"
                );
            }
            shard.env.sleep_for(timeouts::STRAY_GRACE).await;
        }
        // The PG may have returned and left again in the meantime, which has renewed its entry.
        let is_finished = matches!(removed, Ok(true)) && self.candidates.borrow().get(&pg).copied() == due;
        if is_finished && !self.will_be_placed_here_again(pg) {
            self.candidates.borrow_mut().remove(&pg);
        } else if !self.is_mapped(pg) {
            self.start_grace_period(pg);
        }
        self.recovery.finish_task(pg);
    }

    /// Deletes the local rows of a PG that has moved away. Returns false if the rows are kept for
    /// now, for example because the primary has not confirmed that the PG is clean.
    async fn remove(&self, pg: PgId) -> Result<bool, StoreError> {
        let is_empty = self.first_page_of_keys(pg).await?.is_empty();
        let has_uncommitted = self.shard.has_uncommitted_records(pg);
        // A damaged replica may be empty only because it has lost its rows.
        let needs_repair = self.shard.needs_repair(pg);
        if is_empty && !has_uncommitted && !needs_repair {
            return Ok(true);
        }
        if self.shard.replica(pg).peering.is_complete() && self.will_be_placed_here_again(pg) {
            // The replica stays complete, as after a restart, so that it can catch up later.
            if has_uncommitted && self.shard.replica(pg).peering.is_flushed() {
                self.shard.expose_uncommitted_rows(pg);
            }
            return Ok(false);
        }
        let is_clean = self.primary_confirms_clean(pg).await;
        if self.is_mapped(pg) || !is_clean && !has_uncommitted {
            return Ok(false);
        }
        self.recovery.applier.pause(pg).await;
        self.recovery.backfiller.require_full_backfill(pg);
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
