//! Surveys the layouts of a shard's PGs: assesses each body, and queues the repairs that it finds.
//!
//! The PGs take turns, page by page, so that a large one delays no other. A survey keeps its
//! position for as long as the shard is the PG's primary. If the cluster changes meanwhile, the
//! survey continues with the new map, and another one follows.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt, stream};
use stria_base::{DataId, PgId};
use stria_engine::{
    EngineError, LayoutObserver,
    calls::LayoutLocator,
    keys::RowKind,
    large_bodies::{BodyCursor, LargeBody},
    layout::{Fragment, FragmentSet, Layout, PendingSet},
};
use stria_env::{Env, TimeSlice, sync::race};
use stria_erasure::Striping;
use stria_placement::{ClusterMap, DriveId, DriveState, ErasureStats};
use stria_store::retired_key;

use super::{ErasureMaintenance, pack::next_retired_members, queue::BodyRange};
use crate::{
    fragments::{
        SurveyProgress, Tally, holder_of,
        placement::{Assessment, RepairPlanner, Urgency},
    },
    peering::Epoch,
    rpc::{ErasureReport, FragmentDamage, PeerShard, ProbeFragments, UnreadableObject},
    shard::Shard,
    timeouts::{self, Clock},
};

/// Number of requests that a probe has in flight.
const CONCURRENT_PROBES: usize = 64;
/// One probe covers a page of layouts for this many drives, up to [`PROBE_PAGES_MAX`]. In a large
/// cluster, it would otherwise need a request for each fragment.
const DRIVES_PER_PROBE_PAGE: usize = 8;
const PROBE_PAGES_MAX: usize = 16;
/// A probe that takes longer than this waits for a holder that is stalled, not busy.
const PROBE_WORK_MAX: Duration = Duration::from_millis(100);

/// The fragments that their holders have reported as missing or corrupt.
pub(super) type DamagedFragments = BTreeMap<Fragment, FragmentDamage>;

/// A position in the layouts of a PG, and the findings up to it.
pub(super) struct Walk {
    pg: PgId,
    /// The last body that has been read.
    pub(super) after: Option<DataId>,
    /// The holders that were down or did not respond to a probe. They are not asked again.
    silent: BTreeSet<DriveId>,
    tally: Tally,
    /// Whether the findings may change although nothing happens in the cluster.
    needs_another_look: bool,
    /// The time spent waiting for stalled holders. It does not lengthen the pause after a survey.
    stalled: Duration,
    /// The numbers of the retired members of each pack. They are read at the first unreadable pack.
    retired_members: Option<BTreeMap<DataId, Vec<u16>>>,
}

impl Walk {
    pub(super) fn new(pg: PgId, after: Option<DataId>) -> Self {
        Self {
            pg,
            after,
            silent: BTreeSet::new(),
            tally: Tally::default(),
            needs_another_look: false,
            stalled: Duration::ZERO,
            retired_members: None,
        }
    }

    /// Returns the number of objects and parts that need `body`: one, or the members of a pack that
    /// are not retired.
    async fn count_live<E: Env>(&mut self, shard: &Shard<E>, body: &CodedLayout) -> Result<u64, EngineError> {
        let Some(usage) = &body.layout.pack else { return Ok(1) };
        // The retired rows of a recovered PG may be wrong.
        if self.retired_members.is_none() && !shard.map().is_recovered(self.pg) {
            let (packs, mut after) = (self.retired_members.insert(BTreeMap::new()), None);
            let mut slice = TimeSlice::start(&shard.env);
            while let Some(page) = next_retired_members(shard, self.pg, &mut after).await? {
                for (member, _) in page {
                    packs.entry(member.pack).or_default().push(member.number);
                }
                slice.step(&shard.env).await;
            }
        }
        let retired = self.retired_members.as_ref().and_then(|packs| packs.get(&body.locator.body));
        let is_live = |number: &u16| retired.is_none_or(|retired| !retired.contains(number));
        Ok(usage.members().filter(is_live).count() as u64)
    }
}

/// A walk over all layouts of a PG.
struct Survey {
    walk: Walk,
    /// The epoch, the map and the count of drive changes when the survey began.
    epoch: Epoch,
    map: Arc<ClusterMap>,
    drive_changes: u64,
    /// The holders whose fragments are probed.
    unverified: BTreeSet<DriveId>,
    /// The duration of its steps so far.
    elapsed: Duration,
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

    /// Returns the statistics of this body alone, without the number of unreadable bodies.
    pub(super) fn stats(&self, assessment: &Assessment) -> ErasureStats {
        let plan = assessment.plan.as_ref();
        let new_fragments = plan.map_or(0, |plan| plan.holders.iter().flatten().count());
        let repair_bytes = new_fragments as u64 * self.fragment_bytes();
        let is_rebuild = plan.is_some_and(|plan| matches!(plan.urgency, Urgency::Rebuild(_)));
        let mut stats = ErasureStats {
            domain_margin: Some(assessment.domain_margin),
            degraded_bytes: if assessment.margin < self.set.parity() as i8 { self.layout.bytes } else { 0 },
            repair_bytes,
            rebuild_bytes: if is_rebuild { repair_bytes } else { 0 },
            unplaced_bytes: assessment.unplaced as u64 * self.fragment_bytes(),
            packed_bytes: self.layout.pack.map_or(0, |usage| usage.live_bytes.into()),
            dead_bytes: self.layout.pack.map_or(0, |usage| usage.dead_bytes.into()),
            ..ErasureStats::default()
        };
        stats.add_body(assessment.margin, self.layout.bytes);
        stats
    }
}

impl<E: Env> ErasureMaintenance<E> {
    pub(super) async fn run_surveys(self: Rc<Self>) {
        let env = &self.shard.env;
        let mut surveys: BTreeMap<PgId, Survey> = BTreeMap::new();
        let mut checked_at = Duration::ZERO;
        let mut slice = TimeSlice::start(env);
        loop {
            // The tracker forgets a PG when it gets another primary.
            surveys
                .retain(|pg, _| self.plane.layouts.update(*pg, |state| state.survey.is_some()) == Some(true));
            let mut pgs =
                BTreeSet::from_iter(surveys.keys().copied().filter(|pg| self.shard.is_serving(*pg)));
            if pgs.is_empty() {
                race(self.surveys_due.notified(), env.next_period(timeouts::ERASURE_TICK)).await;
            }
            if pgs.is_empty() || env.now() >= checked_at + timeouts::ERASURE_TICK {
                checked_at = env.now();
                pgs.extend(self.plane.layouts.due_surveys(checked_at));
            }
            for pg in pgs.into_iter().filter(|pg| self.shard.is_serving(*pg)) {
                let Some(mut survey) = surveys.remove(&pg).or_else(|| self.begin_survey(pg)) else {
                    continue;
                };
                let started = env.now();
                let step = self.survey_step(&mut survey, &mut slice).await;
                survey.elapsed += env.now() - started;
                match step.transpose() {
                    Some(unreadable) => self.record_survey(survey, unreadable),
                    None => drop(surveys.insert(pg, survey)),
                }
                slice.step(env).await;
            }
        }
    }

    fn begin_survey(&self, pg: PgId) -> Option<Survey> {
        let map = self.shard.map().clone();
        let now = self.shard.env.now();
        self.plane.layouts.update(pg, |state| {
            if now >= state.audit_at {
                state.verified.clear();
                state.audit_at = now + timeouts::ERASURE_AUDIT;
            }
            state.is_stale = false;
            state.surveyed_from_seq = self.shard.store().last_record(pg);
            state.is_surveyed &= !state.verified.is_empty();
            // An event during the survey may ask for an earlier time than its end does.
            state.survey_at = Duration::MAX;
            state.survey = Some(SurveyProgress::default());
            state.verified.retain(|id, incarnation| {
                map.drives.get(id).is_some_and(|drive| drive.incarnation == *incarnation)
            });
            Survey {
                walk: Walk::new(pg, None),
                epoch: state.epoch,
                unverified: map
                    .drives
                    .keys()
                    .copied()
                    .filter(|id| !state.verified.contains_key(id))
                    .collect(),
                map,
                drive_changes: self.drive_changes.get(),
                elapsed: Duration::ZERO,
            }
        })
    }

    /// Surveys the next layouts. Returns the unreadable objects once there are no more.
    async fn survey_step(
        &self,
        survey: &mut Survey,
        slice: &mut TimeSlice,
    ) -> Result<Option<Vec<UnreadableObject>>, EngineError> {
        let env = &self.shard.env;
        let walk = &mut survey.walk;
        if walk.after.is_none() {
            self.wait_for_earlier_records(walk.pg).await?;
        }
        let Some(mut bodies) = self.next_page(walk).await? else {
            return self.name_unreadable(walk.pg, &walk.tally.unreadable).await.map(Some);
        };
        for _ in 1..PROBE_PAGES_MAX.min(survey.unverified.len() / DRIVES_PER_PROBE_PAGE) {
            slice.step(env).await;
            let Some(page) = self.next_page(walk).await? else { break };
            bodies.extend(page);
        }
        let damaged = self.probe(walk, &bodies, |drive| survey.unverified.contains(&drive)).await;
        for fragment in damaged.keys() {
            self.plane.layouts.update(walk.pg, |state| state.on_damage(DriveId(fragment.drive)));
        }
        let mut stats = ErasureStats::default();
        for body in &bodies {
            let assessment = self.assess(body, &damaged);
            let mut of_body = body.stats(&assessment);
            if assessment.margin < 0 {
                of_body.unreadable_bodies = walk.count_live(&self.shard, body).await?;
                if of_body.unreadable_bodies == 0 {
                    // No object needs this pack, which only waits for the reaper.
                    stats.packed_bytes += of_body.packed_bytes;
                    stats.dead_bytes += of_body.dead_bytes;
                    continue;
                }
            }
            stats.merge(&of_body);
            self.note_findings(walk, body, &assessment);
            slice.step(env).await;
        }
        self.plane.layouts.update(walk.pg, |state| state.on_surveyed(walk.after, &stats));
        Ok(None)
    }

    /// Waits until the layouts that were accepted under an older cluster map are visible.
    async fn wait_for_earlier_records(&self, pg: PgId) -> Result<(), EngineError> {
        let epoch = self.shard.replica(pg).epoch();
        let last = self.shard.store().last_record(pg);
        while self.shard.store().published_seq(pg) < last {
            if !self.is_primary_in(pg, epoch) {
                return Err(EngineError::WrongShard);
            }
            self.shard.env.sleep_for(timeouts::CALL_RETRY_MIN).await;
        }
        Ok(())
    }

    fn is_primary_in(&self, pg: PgId, epoch: Epoch) -> bool {
        self.shard.is_current(pg, epoch) && self.shard.is_serving(pg)
    }

    /// Stores the findings of a survey, and schedules the work that follows.
    fn record_survey(&self, survey: Survey, unreadable: Result<Vec<UnreadableObject>, EngineError>) {
        let Survey { walk, map, .. } = survey;
        let pg = walk.pg;
        let now = self.shard.env.now();
        let conversion_age = self.plane.fragments.options.get().conversion_age;
        // Another primary may have changed the layouts that a survey had passed in an older epoch.
        let is_complete = self.is_primary_in(pg, survey.epoch);
        self.plane.layouts.update(pg, |state| {
            let Some(progress) = state.survey.take() else { return };
            let Ok(unreadable) = unreadable else {
                state.is_stale = true;
                state.survey_at = now + timeouts::ERASURE_TICK;
                return;
            };
            // A holder that is down may only be starting. The health check counts its bodies too.
            if walk.tally.lost_bodies > state.tally.lost_bodies {
                tracing::error!(
                    pg = pg.0,
                    bodies = walk.tally.lost_bodies,
                    "too few fragments are available to read some objects; see `stria cluster damage`"
                );
            }
            for id in survey.unverified.difference(&walk.silent) {
                if map.drives[id].is_up && !progress.damaged_holders.contains(id) {
                    state.verified.insert(*id, map.drives[id].incarnation);
                }
            }
            state.damaged_holders = progress.damaged_holders;
            if walk.tally.names_leaving_drive && progress.stats.unplaced_bytes > 0 {
                // Bodies that have more fragments than there will be drives must be converted.
                state.convert_at = state.convert_at.min(now + timeouts::REPAIR_RETRY);
            } else if walk.tally.has_too_wide_body {
                // No removal waits for these, and the operator may be about to add drives.
                state.convert_at = state.convert_at.min(now + conversion_age);
            }
            state.is_stale |= walk.needs_another_look || !is_complete;
            let worked = survey.elapsed - walk.stalled;
            state.survey_at = state.survey_at.min(now + timeouts::scan_pause(worked));
            state.evacuated = (is_complete && !walk.tally.names_leaving_drive)
                .then(|| (map.topology, self.shard.store().last_record(pg)));
            state.is_surveyed = self.drive_changes.get() == survey.drive_changes && now < state.audit_at;
            state.tally = Tally { stats: progress.stats, ..walk.tally };
            state.unreadable = unreadable;
        });
    }

    /// Reads a page of layouts, and returns its live bodies. Returns `None` after the last page.
    pub(super) async fn next_page(&self, walk: &mut Walk) -> Result<Option<Vec<CodedLayout>>, EngineError> {
        let engine = &self.shard.engine;
        let page = engine
            .reserved_rows(walk.pg, RowKind::Layout, walk.after, |row| Layout::decode(row.meta))
            .await?;
        let Some((last, _)) = page.last() else { return Ok(None) };
        walk.after = Some(*last);
        self.plane.fragments.counters.borrow_mut().scanned_layouts += page.len() as u64;
        self.live_bodies(walk, page).await.map(Some)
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

    /// Asks each holder that `is_asked` which fragments of `bodies` it lacks.
    pub(super) async fn probe(
        &self,
        walk: &mut Walk,
        bodies: &[CodedLayout],
        is_asked: impl Fn(DriveId) -> bool,
    ) -> DamagedFragments {
        let env = &self.shard.env;
        let mut slice = TimeSlice::start(env);
        let mut requests: BTreeMap<PeerShard, Vec<DataId>> = BTreeMap::new();
        for body in bodies {
            for fragment in body.set.fragments().filter(|fragment| is_asked(DriveId(fragment.drive))) {
                let drive = DriveId(fragment.drive);
                let responds = self.shard.is_reachable(drive) && !walk.silent.contains(&drive);
                if let Some(holder) = holder_of(&self.shard, fragment).filter(|_| responds) {
                    requests.entry(holder).or_default().push(fragment.id);
                } else {
                    walk.silent.insert(drive);
                }
            }
            slice.step(env).await;
        }
        let probes = requests.into_iter().map(|(holder, ids)| async move {
            (holder.drive, self.shard.peers.call(holder, ProbeFragments(ids), timeouts::DATA_RPC).await)
        });
        let started = env.now();
        let responses: Vec<_> = stream::iter(probes).buffer_unordered(CONCURRENT_PROBES).collect().await;
        walk.stalled += (env.now() - started).saturating_sub(PROBE_WORK_MAX);
        let mut damaged = DamagedFragments::new();
        for (drive, response) in responses {
            walk.needs_another_look |= response.is_err();
            walk.silent.extend(response.is_err().then_some(drive));
            damaged.extend(
                response.into_iter().flatten().map(|(id, damage)| (Fragment { drive: drive.0, id }, damage)),
            );
        }
        damaged
    }

    pub(super) fn assess(&self, body: &CodedLayout, damaged: &DamagedFragments) -> Assessment {
        let (now, down_time) = (self.shard.env.now(), self.plane.fragments.options.get().urgent_down_time);
        let planner = RepairPlanner {
            map: &self.shard.map(),
            topology: &self.shard.topology(),
            is_damaged: &|fragment| damaged.contains_key(&fragment),
            is_long_down: &|drive| {
                self.down_since.borrow().get(&drive).is_some_and(|since| now >= *since + down_time)
            },
            is_full: &|drive| self.plane.fragments.is_full(drive),
            reserved: &self.reserved.current(&self.shard),
        };
        let id = body.locator.body;
        let mut assessment = planner.assess(id, &body.set);
        let is_corrupt = |fragment: &Fragment| damaged.get(fragment) == Some(&FragmentDamage::Corrupt);
        if assessment.margin < 0
            && assessment.margin + body.set.fragments().filter(is_corrupt).count() as i8 >= 0
            && self.failed_salvages.borrow().get(&id).is_none_or(|retry_at| now >= *retry_at)
        {
            assessment.plan = planner.plan_salvage(id, &body.set);
        }
        assessment
    }

    fn note_findings(&self, walk: &mut Walk, body: &CodedLayout, assessment: &Assessment) {
        if let Some(plan) = &assessment.plan {
            self.queue_repairs(walk.pg, plan.urgency, BodyRange::of(body.locator.body));
        }
        walk.tally.lost_bodies += u64::from(assessment.is_lost);
        let Tally { unreadable, names_leaving_drive, has_too_wide_body, .. } = &mut walk.tally;
        *names_leaving_drive |= self.names_leaving_drive(&body.set);
        *has_too_wide_body |= assessment.unplaced > 0 && self.is_too_wide(&body.set);
        if assessment.margin < 0 {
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
        let (mut cursor, mut objects) = (BodyCursor::default(), BTreeSet::new());
        let mut slice = TimeSlice::start(&self.shard.env);
        while !bodies.is_empty()
            && let Some(page) = self.shard.engine.next_large_bodies(pg, &mut cursor, |_, _| false).await?
        {
            let is_unreadable = |body: &LargeBody| body.layout_id().is_some_and(|id| bodies.contains(&id));
            objects.extend(
                page.into_iter()
                    .filter(|body| is_unreadable(body) && !body.is_unfinished)
                    .take(ErasureReport::UNREADABLE_MAX - objects.len())
                    .map(|body| UnreadableObject {
                        bucket: body.locator.bucket.0,
                        key: body.locator.key.into(),
                        version: body.version.filter(|version| !version.is_null).map(|version| version.id.0),
                        is_history: body.is_history,
                    }),
            );
            slice.step(&self.shard.env).await;
        }
        Ok(objects.into_iter().collect())
    }
}
