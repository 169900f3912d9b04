//! Lets a PG restart from an incomplete replica after a disaster recovery.
//!
//! An incomplete replica normally waits for a backfill. If the operator has made it the only
//! replica of a recovered PG, no better copy exists, so its rows become the contents of the PG. Its
//! log then continues in the epoch that the recovery skipped. No other log shares a record of that
//! epoch, so every later replica is backfilled instead of replaying records onto different rows.

use std::rc::Rc;

use stria_base::PgId;
use stria_env::Env;

use super::Recovery;
use crate::{
    peering::{EpochHistory, Role, seq_of},
    replica::RecoveryTask,
    timeouts::{self, Clock},
};

impl<E: Env> Recovery<E> {
    /// Starts to declare complete each local replica that is the only one of a recovered PG.
    pub(crate) fn accept_incomplete_survivors(self: &Rc<Self>) {
        let (map, only_this_drive) = (self.shard.map().clone(), [self.shard.drive()]);
        for pg in map.recovered.keys().copied().map(PgId) {
            let Ok(replica) = self.shard.find_replica(pg) else { continue };
            let mut replica = replica.borrow_mut();
            let is_stuck = replica.peering.role() == Role::Peering && !replica.peering.is_complete();
            if is_stuck && replica.mapping().last_acting == only_this_drive && !replica.is_recovering() {
                replica.start_recovery(RecoveryTask::FetchLog);
                self.shard.env.spawn(self.clone().accept_survivor(pg));
            }
        }
    }

    async fn accept_survivor(self: Rc<Self>, pg: PgId) {
        self.applier.pause(pg).await;
        let store = self.shard.store();
        let base = seq_of(self.shard.replica(pg).epoch() - 1, 0).max(store.last_record(pg));
        let marked = store.set_incomplete(pg, Some(base)).await;
        let mut writes = Vec::new();
        if marked.is_ok() {
            tracing::warn!(
                pg = pg.0,
                "restarting a recovered PG from an incomplete replica; objects may be missing"
            );
            self.shard.log.borrow_mut().reset(pg, base);
            writes = self.shard.replica_mut(pg).peering.on_backfill_done(EpochHistory::ending_with(base));
        }
        self.applier.resume(pg);
        self.applier.apply(pg, writes);
        if marked.is_err() {
            self.shard.env.sleep_for(timeouts::RECOVERY_RETRY).await;
        }
        self.finish_task(pg);
    }
}
