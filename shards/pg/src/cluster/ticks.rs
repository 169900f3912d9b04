//! The periodic work of one shard: retransmits messages, and expires leases, pins and abandoned
//! bodies.
//!
//! A tick visits only the PGs that an event has marked as unsettled, and clears the marks of those
//! that have nothing left to do. While there are none, ticks are rare.

use std::{collections::BTreeMap, rc::Rc, time::Duration};

use stria_base::PgId;
use stria_env::{
    Env,
    sync::{Either, race},
};
use stria_placement::{DriveId, Fullness, quorum, space_of};

use super::DataPlane;
use crate::{
    peering::Role,
    replica::QuorumContact,
    timeouts::{self, Clock},
};

/// Number of ticks between probes of replicas that have unacknowledged records.
const TICKS_PER_PROBE: u32 = 5;

impl<E: Env> DataPlane<E> {
    /// Runs the ticks. Never returns.
    pub(super) async fn run_ticks(self: Rc<Self>) {
        let (env, activity) = (&self.shard.env, &self.shard.activity);
        let (mut swept_at, mut stuck_since) = (env.now(), BTreeMap::new());
        for tick in (1..=TICKS_PER_PROBE).cycle() {
            let woken = race(activity.until_unsettled(), env.next_period(timeouts::IDLE_TICK)).await;
            if let Either::First(()) = woken {
                env.sleep_for(timeouts::TICK).await;
            }
            let (now, should_probe) = (env.now(), tick == TICKS_PER_PROBE);
            self.pins.expire(now);
            self.staging.expire(now);
            if now >= swept_at + timeouts::FULL_SWEEP {
                swept_at = now;
                self.sweep(&mut stuck_since, now);
            }
            self.recovery.accept_incomplete_survivors();
            if should_probe {
                self.tails.check_blocked_peering();
            }
            self.outbox.resend_after_reconnects();
            for pg in activity.unsettled() {
                self.tick_pg(pg, now, should_probe);
                self.detect_stall(pg, now);
                if self.is_settled(pg) {
                    activity.mark_settled(pg);
                }
            }
        }
    }

    fn tick_pg(&self, pg: PgId, now: Duration, should_probe: bool) {
        let mut guard = self.shard.replica_mut(pg);
        let replica = &mut *guard;
        replica.track_inactivity(now);
        let retransmits = replica.sent.retransmit(&replica.peering, should_probe);
        let writes =
            [replica.expire_granted_lease(now), replica.expire_earlier_primaries(&self.shard.map(), now)];
        drop(guard);
        if retransmits || writes.iter().any(Option::is_some) {
            self.applier.apply(pg, writes.into_iter().flatten().flatten().collect());
        }
        let replica = self.shard.replica(pg);
        for drive in replica.sent.peers_with_stale_commit_point(&replica.peering) {
            self.outbox.schedule_for_peer(pg, drive);
        }
    }

    /// Tracks the progress of a primary. One that is cut off steps down once the map shows the
    /// stall, provided that a quorum is up without it.
    fn detect_stall(&self, pg: PgId, now: Duration) {
        let shard = &self.shard;
        let mut guard = shard.replica_mut(pg);
        let replica = &mut *guard;
        if replica.peering.role() == Role::Replica {
            return;
        }
        let (map, mapping) = (shard.map().clone(), replica.mapping());
        let needed = quorum::write(mapping.acting.len());
        let is_other_up = |drive: &DriveId| *drive != shard.drive() && map.count_up_drives(&[*drive]) == 1;
        let others = mapping.acting.iter().copied().filter(is_other_up);
        let may_fail_over = mapping.is_stalled && others.clone().count() >= needed;
        let reachable = 1 + others.filter(|drive| !self.leases.is_failing(*drive, pg, now)).count();
        // The planner would take a stall as a sign that the full replica is behind, and drop it.
        let depends_on_full_replica = map.count_up_drives(&mapping.acting) < mapping.acting.len()
            && mapping.acting.iter().any(|drive| space_of(&map, *drive).fullness == Fullness::Full);
        let contact = if !map.has_quorum(mapping) || depends_on_full_replica {
            QuorumContact::NotExpected
        } else if reachable < needed {
            QuorumContact::Failing
        } else {
            QuorumContact::Reachable
        };
        // This drops the leases that have expired.
        replica.may_serve(now);
        replica.stall.observe(&replica.peering, contact, now);
        let must_step_down = may_fail_over && replica.stall.needs_failover(replica.peering.role());
        drop(guard);
        if must_step_down {
            shard.step_down(pg, None);
        }
    }

    fn is_settled(&self, pg: PgId) -> bool {
        self.shard.replica_mut(pg).is_settled() && !self.recovery.is_backfill_queued(pg)
    }

    /// Applies the uncommitted records of a PG that has been without a quorum for long, as a
    /// restart would. They keep the WAL, which all PGs of the shard share, from being compacted.
    fn release_stuck_records(&self, pg: PgId) {
        let shard = &self.shard;
        if shard.replica(pg).peering.role() == Role::Active {
            // The visible rows of an active primary must be committed.
            shard.replica_mut(pg).abandon_epoch();
            shard.activity.mark_unsettled(pg);
        } else if shard.replica(pg).peering.is_flushed() && !shard.replica(pg).is_recovering() {
            shard.expose_uncommitted_rows(pg);
        }
    }

    /// Marks every PG that has work. An event that fails to mark its PG is a bug, but thus causes
    /// only a delay. Also tracks since when PGs have been unable to commit their records.
    fn sweep(&self, stuck_since: &mut BTreeMap<PgId, Duration>, now: Duration) {
        let (map, before) = (self.shard.map().clone(), std::mem::take(stuck_since));
        for (pg, _) in self.shard.replicas() {
            if !self.is_settled(pg) {
                let was_overlooked = self.shard.activity.mark_unsettled(pg);
                debug_assert!(!was_overlooked, "PG {} has work, but no event has marked it", pg.0);
            }
            if self.shard.has_uncommitted_records(pg) && map.mapping(pg).is_some_and(|it| !map.has_quorum(it))
            {
                let since = before.get(&pg).copied().unwrap_or(now);
                stuck_since.insert(pg, since);
                if now >= since + timeouts::STUCK_RECORDS {
                    self.release_stuck_records(pg);
                }
            }
        }
    }
}
