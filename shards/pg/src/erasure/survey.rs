//! Walks the layouts of one PG: assesses each body, and carries out the repairs of one urgency.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use stria_base::{DataId, PgId};
use stria_engine::{
    EngineError, LayoutObserver,
    calls::LayoutLocator,
    keys::kind,
    layout::{Fragment, FragmentSet, Layout, PendingSet},
};
use stria_env::{Env, sync::join_all};
use stria_erasure::Striping;
use stria_placement::{ClusterMap, DriveId, DriveState};
use stria_store::retired_key;

use super::ErasureMaintenance;
use crate::{
    fragments::{
        Tally, group_by_holder,
        placement::{Assessment, RepairPlanner, Urgency},
    },
    peering::Epoch,
    rpc::{ErasureReport, FragmentDamage, ProbeFragments, UnreadableObject},
    timeouts::{self, Clock},
};

/// Number of bodies that one shard repairs at the same time. Each holds one stripe in memory.
const CONCURRENT_REPAIRS: usize = 4;
/// A probe that takes longer than this waits for a holder that is stalled, not busy.
const PROBE_WORK_MAX: Duration = Duration::from_millis(100);

/// The progress of one walk.
struct Walk {
    pg: PgId,
    epoch: Epoch,
    /// The count of drive changes when the walk began.
    drive_changes: u64,
    /// Repairs that are at least this urgent are carried out. `None` in a survey.
    repairs: Option<Urgency>,
    /// The holders whose fragments are not probed, with their incarnations.
    verified: BTreeMap<DriveId, u64>,
    /// The holders that lack fragments or did not respond to a probe.
    doubtful: BTreeSet<DriveId>,
    damaged: BTreeMap<Fragment, FragmentDamage>,
    tally: Tally,
    has_failed_repair: bool,
    /// Whether the findings may change although nothing happens in the cluster.
    needs_another_look: bool,
    /// The time spent waiting for stalled holders. It does not lengthen the pause after the walk.
    stalled: Duration,
}

/// A body that has current fragments and is not retired.
pub(super) struct CodedLayout {
    pub(super) locator: LayoutLocator,
    pub(super) layout: Layout,
    pub(super) set: FragmentSet,
}

impl CodedLayout {
    pub(super) fn fragment_bytes(&self) -> u64 {
        Striping::new(self.layout.bytes, self.set.data, self.set.cell_log2).fragment_bytes()
    }

    fn repair_bytes(&self, assessment: &Assessment) -> u64 {
        assessment.plan.iter().flat_map(|plan| plan.holders.iter().flatten()).count() as u64
            * self.fragment_bytes()
    }
}

impl<E: Env> ErasureMaintenance<E> {
    /// Surveys `pg`, and carries out the repairs that are at least as urgent as `repairs`.
    pub(super) async fn walk(&self, pg: PgId, repairs: Option<Urgency>) {
        let (map, started) = (self.shard.map().clone(), self.shard.env.now());
        let begun = self.plane.layouts.update(pg, |state| {
            if started >= state.audit_at {
                state.verified.clear();
                state.audit_at = started + timeouts::ERASURE_AUDIT;
            }
            (state.is_stale, state.is_surveyed) = (false, state.is_surveyed && !state.verified.is_empty());
            state.verified.retain(|id, incarnation| {
                map.drives.get(id).is_some_and(|drive| drive.incarnation == *incarnation)
            });
            (state.epoch, state.verified.clone())
        });
        let Some((epoch, verified)) = begun else { return };
        let (doubtful, damaged, tally, has_failed_repair, needs_another_look) = Default::default();
        let mut walk = Walk {
            pg,
            epoch,
            drive_changes: self.drive_changes.get(),
            repairs,
            verified,
            doubtful,
            damaged,
            tally,
            has_failed_repair,
            needs_another_look,
            stalled: Duration::ZERO,
        };
        let unreadable = async {
            self.visit_layouts(&mut walk).await?;
            self.name_unreadable(pg, &walk.tally.unreadable).await
        };
        let unreadable = unreadable.await;
        self.record_walk(walk, &map, started, unreadable);
    }

    /// Stores the findings of a walk that began with `map`, and schedules the work that follows.
    fn record_walk(
        &self,
        walk: Walk,
        map: &ClusterMap,
        started: Duration,
        unreadable: Result<Vec<UnreadableObject>, EngineError>,
    ) {
        let (pg, repairs, now) = (walk.pg, walk.repairs, self.shard.env.now());
        let conversion_age = self.plane.fragments.options.get().conversion_age;
        self.plane.layouts.update(pg, |state| {
            let Ok(unreadable) = unreadable else {
                let retry_at = now + timeouts::ERASURE_TICK;
                (state.is_stale, state.survey_at, state.repair_at) = (true, retry_at, retry_at);
                return;
            };
            if walk.tally.stats.unreadable_bodies > state.tally.stats.unreadable_bodies {
                tracing::error!(
                    pg = pg.0,
                    bodies = walk.tally.stats.unreadable_bodies,
                    "too few fragments are available to read some objects; see `stria cluster damage`"
                );
            }
            if !state.is_stale {
                // Holders that were verified before the walk have reported no damage since.
                let probed =
                    map.drives.iter().filter(|(id, drive)| drive.is_up && !walk.doubtful.contains(id));
                state.verified.extend(probed.map(|(id, drive)| (*id, drive.incarnation)));
            }
            if walk.tally.names_leaving_drive && walk.tally.stats.unplaced_bytes > 0 {
                // Bodies that have more fragments than there will be drives must be converted.
                state.convert_at = state.convert_at.min(now + timeouts::REPAIR_RETRY);
            } else if walk.tally.has_too_wide_body {
                // No removal waits for these, and the operator may be about to add drives.
                state.convert_at = state.convert_at.min(now + conversion_age);
            }
            if walk.has_failed_repair {
                state.repair_at = now + timeouts::REPAIR_RETRY;
            }
            state.is_stale |= walk.needs_another_look;
            if self.drive_changes.get() == walk.drive_changes {
                let worked = if repairs.is_none() { now - started - walk.stalled } else { Duration::ZERO };
                state.survey_at = now + timeouts::scan_pause(worked);
            }
            state.evacuated =
                (!walk.tally.names_leaving_drive).then(|| (map.topology, self.shard.store().last_record(pg)));
            (state.tally, state.unreadable, state.is_surveyed) = (walk.tally, unreadable, true);
        });
    }

    async fn visit_layouts(&self, walk: &mut Walk) -> Result<(), EngineError> {
        let (pg, store) = (walk.pg, self.shard.store());
        // Layouts that were accepted under an older cluster map must be visible before the scan.
        let last = store.last_record(pg);
        while store.published_seq(pg) < last {
            self.check_continues(walk)?;
            self.shard.env.sleep_for(timeouts::CALL_RETRY_MIN).await;
        }
        let mut after = None;
        loop {
            let page = self
                .shard
                .engine
                .reserved_rows(pg, kind::LAYOUT, after, |row| Layout::decode(row.meta))
                .await?;
            self.check_continues(walk)?;
            let Some((last, _)) = page.last() else { return Ok(()) };
            after = Some(*last);
            let bodies = self.live_bodies(walk, page).await?;
            self.probe(walk, &bodies).await;
            self.assess_and_repair(walk, bodies).await?;
            self.shard.env.sleep_for(timeouts::SCAN_YIELD).await;
        }
    }

    /// Fails if the PG has lost its primary. A walk that repairs also ends when drives have
    /// changed, because a new survey may find more urgent work.
    fn check_continues(&self, walk: &Walk) -> Result<(), EngineError> {
        let is_preempted = walk.repairs.is_some() && self.drive_changes.get() != walk.drive_changes;
        let is_primary = self.shard.is_current(walk.pg, walk.epoch) && self.shard.is_serving(walk.pg);
        if is_primary && !is_preempted { Ok(()) } else { Err(EngineError::WrongShard) }
    }

    /// Cancels the abandoned writes among `page`, and returns the bodies that need their fragments.
    async fn live_bodies(
        &self,
        walk: &mut Walk,
        page: Vec<(DataId, Option<Layout>)>,
    ) -> Result<Vec<CodedLayout>, EngineError> {
        let (pg, store, mut bodies) = (walk.pg, self.shard.store(), Vec::new());
        let retired: Vec<_> = page.iter().map(|(body, _)| retired_key(*body)).collect();
        let _held = store.resolve(pg, &retired).await?;
        // The retired rows of a recovered PG may be wrong.
        let trusts_retired = !self.shard.map().is_recovered(pg);
        for ((body, layout), retired) in page.into_iter().zip(&retired) {
            let (locator, layout) = (LayoutLocator { pg, body }, layout.ok_or(EngineError::UnreadableRow)?);
            if let Some(pending) = &layout.pending {
                let names_leaving_drive = self.names_leaving_drive(&pending.set);
                walk.tally.names_leaving_drive |= names_leaving_drive;
                walk.needs_another_look |= names_leaving_drive;
                if self.is_abandoned(pending, names_leaving_drive) {
                    self.router.pg_client().cancel_layout(locator, Some(pending.set.clone()));
                }
            }
            let Some(set) = layout.current.clone() else { continue };
            if trusts_retired && store.row(pg, retired, |row| row.is_some()) {
                walk.tally.retired_bytes += layout.bytes;
            } else {
                bodies.push(CodedLayout { locator, layout, set });
            }
        }
        Ok(bodies)
    }

    /// Whether a write will probably never finish. Cancelling a live one is safe: it then fails.
    fn is_abandoned(&self, pending: &PendingSet, names_leaving_drive: bool) -> bool {
        let age = Duration::from_millis(self.shard.env.wall_ms().saturating_sub(pending.opened_ms));
        let age_max =
            if names_leaving_drive { timeouts::PENDING_ON_LEAVING_DRIVE } else { timeouts::PENDING_MAX };
        !self.plane.layouts.is_writer_alive(pending) || age >= age_max
    }

    /// Whether a body must be converted because it has more slots than the cluster has drives.
    /// After a disaster that waits until the operator resumes, because no space is freed before.
    pub(super) fn is_too_wide(&self, set: &FragmentSet) -> bool {
        let map = self.shard.map();
        set.slots.len() > map.storage_drives().count()
            && (map.recovered.is_empty() || self.names_leaving_drive(set))
    }

    fn names_leaving_drive(&self, set: &FragmentSet) -> bool {
        let map = self.shard.map();
        set.fragments().any(|fragment| {
            map.drives.get(&DriveId(fragment.drive)).is_some_and(|drive| drive.state == DriveState::Leaving)
        })
    }

    /// Asks the holders that are not verified which fragments of `bodies` they lack.
    async fn probe(&self, walk: &mut Walk, bodies: &[CodedLayout]) {
        let is_unverified = |drive| self.shard.is_reachable(drive) && !walk.verified.contains_key(&drive);
        let fragments = bodies
            .iter()
            .flat_map(|body| body.set.fragments())
            .filter(|fragment| is_unverified(DriveId(fragment.drive)));
        let probes = group_by_holder(&self.shard, fragments).into_iter().map(async |(holder, ids)| {
            (holder.drive, self.shard.peers.call(holder, ProbeFragments(ids), timeouts::DATA_RPC).await)
        });
        walk.damaged.clear();
        let started = self.shard.env.now();
        let responses = join_all(probes).await;
        walk.stalled += (self.shard.env.now() - started).saturating_sub(PROBE_WORK_MAX);
        for (drive, damaged) in responses {
            walk.needs_another_look |= damaged.is_err();
            walk.doubtful.extend((!damaged.as_ref().is_ok_and(Vec::is_empty)).then_some(drive));
            walk.damaged.extend(
                damaged.into_iter().flatten().map(|(id, damage)| (Fragment { drive: drive.0, id }, damage)),
            );
        }
    }

    fn assess(&self, walk: &Walk, body: &CodedLayout) -> Assessment {
        let (now, down_time) = (self.shard.env.now(), self.plane.fragments.options.get().urgent_down_time);
        let planner = RepairPlanner {
            map: &self.shard.map(),
            topology: &self.shard.topology(),
            is_damaged: &|fragment| walk.damaged.contains_key(&fragment),
            is_long_down: &|drive| {
                self.down_since.borrow().get(&drive).is_some_and(|since| now >= *since + down_time)
            },
            is_full: &|drive| self.plane.fragments.is_full(drive),
        };
        let id = body.locator.body;
        let mut assessment = planner.assess(id, &body.set);
        let is_corrupt = |fragment: &Fragment| walk.damaged.get(fragment) == Some(&FragmentDamage::Corrupt);
        if assessment.margin < 0
            && assessment.margin + body.set.fragments().filter(is_corrupt).count() as i8 >= 0
            && self.failed_salvages.borrow().get(&id).is_none_or(|retry_at| now >= *retry_at)
        {
            assessment.plan = planner.plan_salvage(id, &body.set);
        }
        assessment
    }

    async fn assess_and_repair(
        &self,
        walk: &mut Walk,
        mut bodies: Vec<CodedLayout>,
    ) -> Result<(), EngineError> {
        let is_due = |walk: &Walk, assessment: &Assessment| {
            assessment.plan.as_ref().is_some_and(|plan| Some(plan.urgency) <= walk.repairs)
        };
        let mut due: Vec<&mut CodedLayout> = bodies
            .iter_mut()
            .filter(|body| walk.repairs.is_some() && is_due(walk, &self.assess(walk, body)))
            .collect();
        for batch in due.chunks_mut(CONCURRENT_REPAIRS) {
            self.check_continues(walk)?;
            let repairs = batch.iter_mut().map(async |body| {
                let assessment = self.assess(walk, body);
                let Some(plan) = &assessment.plan else { return true };
                let repaired = self.repair(body, plan, &walk.damaged).await;
                if let Err(error) = &repaired {
                    tracing::debug!(pg = walk.pg.0, body = format_args!("{:032x}", body.locator.body.0), %error, "failed to repair a coded body");
                }
                // Retrying at once would keep the less urgent repairs of the PG from running.
                if assessment.margin < 0 && repaired.is_err() {
                    let retry_at = self.shard.env.now() + timeouts::SALVAGE_RETRY;
                    self.failed_salvages.borrow_mut().insert(body.locator.body, retry_at);
                }
                let done = if repaired.is_ok() { body.repair_bytes(&assessment) } else { 0 };
                self.plane.layouts.update(walk.pg, |state| state.tally.stats.repair_bytes = state.tally.stats.repair_bytes.saturating_sub(done));
                repaired.is_ok()
            });
            let has_failed = join_all(repairs).await.contains(&false);
            walk.has_failed_repair |= has_failed;
        }
        for body in &bodies {
            let assessment = self.assess(walk, body);
            self.count(walk, body, &assessment);
        }
        Ok(())
    }

    fn count(&self, walk: &mut Walk, body: &CodedLayout, assessment: &Assessment) {
        let Tally { stats, urgency, unreadable, names_leaving_drive, has_too_wide_body, .. } =
            &mut walk.tally;
        stats.add_body(assessment.margin, body.layout.bytes);
        stats.domain_margin = stats.domain_margin.into_iter().chain([assessment.domain_margin]).min();
        stats.degraded_bytes +=
            if assessment.margin < body.set.parity() as i8 { body.layout.bytes } else { 0 };
        stats.repair_bytes += body.repair_bytes(assessment);
        stats.unplaced_bytes += assessment.unplaced as u64 * body.fragment_bytes();
        *urgency = urgency.iter().copied().chain(assessment.plan.iter().map(|plan| plan.urgency)).min();
        *names_leaving_drive |= self.names_leaving_drive(&body.set);
        *has_too_wide_body |= assessment.unplaced > 0 && self.is_too_wide(&body.set);
        if assessment.margin < 0 {
            stats.unreadable_bodies += 1;
            unreadable
                .extend((unreadable.len() < ErasureReport::UNREADABLE_MAX).then_some(body.locator.body));
        }
        // A holder may stay down for too long, or a full one may get space again.
        walk.needs_another_look |= assessment.margin == 0 || assessment.unplaced > 0;
    }

    /// Finds the objects that `bodies` belong to.
    async fn name_unreadable(
        &self,
        pg: PgId,
        bodies: &BTreeSet<DataId>,
    ) -> Result<Vec<UnreadableObject>, EngineError> {
        let (mut cursor, mut objects) = (Box::default(), BTreeSet::new());
        while !bodies.is_empty()
            && let Some(page) = self.shard.engine.next_large_bodies(pg, &mut cursor).await?
        {
            objects.extend(
                page.into_iter().filter(|body| bodies.contains(&body.id) && !body.is_unfinished).map(
                    |body| UnreadableObject {
                        bucket: body.locator.bucket.0,
                        key: body.locator.key.into(),
                        version: body.version.filter(|version| !version.is_null).map(|version| version.id.0),
                    },
                ),
            );
            self.shard.env.sleep_for(timeouts::SCAN_YIELD).await;
        }
        Ok(objects.into_iter().collect())
    }
}
