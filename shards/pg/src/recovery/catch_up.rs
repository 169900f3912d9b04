//! Decides whether a backfill can be a *catch-up*, which compares only the keys that have changed.
//!
//! Two replicas whose logs share a record differ only in the keys that either has changed since.
//! The source finds the last common record, and lists the keys of its later ones. The requester
//! adds the keys of two kinds of its own records:
//!
//! - Divergent records, which a later epoch has rolled back. A restart has made their rows visible.
//! - Records that are not visible yet, even common ones, because the incomplete mark discards them.
//!
//! A replica's rows may be ahead of its log: a backfill copies the source's current rows, and a
//! record whose body was replaced is stored as a deletion. Only committed records have these
//! effects, so their keys are in the log of every later source. A disaster recovery may lose
//! committed records, and therefore no catch-up reaches back across one.
//!
//! A catch-up that fails leaves the replica incomplete, but its log unchanged. Each row that it has
//! copied is a state of the source's log. It can therefore be repeated from any source whose log
//! contains its base. After a restart, that knowledge is gone and a full backfill follows.

use std::{cell::RefCell, collections::BTreeSet, rc::Rc};

use stria_base::PgId;
use stria_env::Env;

use crate::{
    error::ReplicationError,
    peering::{DriveId, Epoch, EpochHistory},
    replication::Applier,
    rpc::{ChangedKeys, ListChangedKeys},
    shard::Shard,
};

/// The work of one catch-up.
pub(super) struct CatchUpPlan {
    /// The source's history. The keys cover its records up to the end of this.
    pub(super) history: EpochHistory,
    /// Every key whose row may differ from the source's.
    pub(super) keys: BTreeSet<Box<[u8]>>,
}

/// Plans the catch-ups of one shard.
pub(super) struct CatchUpPlanner<E: Env> {
    shard: Rc<Shard<E>>,
    applier: Rc<Applier<E>>,
    /// The PGs whose rows only failed catch-ups have changed since they were complete.
    resumable: RefCell<BTreeSet<PgId>>,
}

impl<E: Env> CatchUpPlanner<E> {
    pub(super) fn new(shard: Rc<Shard<E>>, applier: Rc<Applier<E>>) -> Self {
        Self { shard, applier, resumable: RefCell::default() }
    }

    /// Records whether the replica of `pg` may catch up although it is incomplete. Whatever changes
    /// the rows of an incomplete replica must call this.
    pub(super) fn set_resumable(&self, pg: PgId, is_resumable: bool) {
        let mut resumable = self.resumable.borrow_mut();
        if is_resumable {
            resumable.insert(pg);
        } else {
            resumable.remove(&pg);
        }
    }

    /// Returns the catch-up of `pg` from `source`, or `None` if it needs a full backfill. Changes
    /// nothing. The caller must have started a recovery task, so that no records are accepted.
    pub(super) async fn plan(
        &self,
        pg: PgId,
        epoch: Epoch,
        source: DriveId,
    ) -> Result<Option<CatchUpPlan>, ReplicationError> {
        if !self.is_eligible(pg) {
            return Ok(None);
        }
        // The records that are still queued must reach the log, which has their keys.
        self.applier.pause(pg).await;
        self.applier.resume(pg);
        let local = self.shard.replica(pg).peering.history().clone();
        let is_complete = self.shard.replica(pg).peering.is_complete();
        let request = ListChangedKeys { pg, epoch, history: local.clone(), is_complete };
        let changed = self.shard.call(source, pg, request).await?;
        Ok(changed.and_then(|changed| self.add_local_keys(pg, &local, changed)))
    }

    /// Whether the local rows are known to result from the local log, which is not empty.
    fn is_eligible(&self, pg: PgId) -> bool {
        let peering = &self.shard.replica(pg).peering;
        (peering.is_complete() || self.resumable.borrow().contains(&pg))
            && peering.history().last() > 0
            && !self.shard.needs_repair(pg)
            && !self.shard.map().is_recovered(pg)
    }

    /// Completes the source's keys with those of the local log, whose history is `local`.
    fn add_local_keys(&self, pg: PgId, local: &EpochHistory, changed: ChangedKeys) -> Option<CatchUpPlan> {
        let store = self.shard.store();
        // A failed catch-up has raised the store's last record to its base.
        let last_record = store.last_record(pg);
        if last_record != local.last() && !changed.history.contains(last_record) {
            return None;
        }
        let shared = changed.since.min(store.published_seq(pg));
        let mut keys = self.shard.log.borrow().keys_since(pg, local.last(), |seq| seq <= shared)?.keys;
        keys.extend(changed.keys);
        Some(CatchUpPlan { history: changed.history, keys })
    }
}
