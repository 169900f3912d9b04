//! Remembers, for each PG whose primary is this shard, what the last survey of its layouts found
//! and which work is due. All of it is soft state that a new primary rebuilds with a survey.

use std::{
    cell::{Cell, Ref, RefCell, RefMut},
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};

use stria_base::{DataId, PgId};
use stria_engine::{
    LayoutObserver,
    layout::{Fragment, FragmentSet, Layout, PendingSet},
};
use stria_env::Env;
use stria_placement::{Drive, DriveId, DriveState, ErasureStats, ProcessId};

use super::{
    placement::{domain_margin, is_storage_drive, is_write_quorum},
    releases::PendingReleases,
};
use crate::{
    peering::{Epoch, PgSeq},
    rpc::{ErasureReport, Origin, UnreadableObject},
    shard::Shard,
    timeouts::Clock,
};

/// The findings of one survey of a PG's layouts.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tally {
    pub(crate) stats: ErasureStats,
    /// The bytes of the retired bodies, which `stats` omits although their layouts still exist.
    pub(crate) retired_bytes: u64,
    /// The first bodies with fewer than `k` readable fragments.
    pub(crate) unreadable: BTreeSet<DataId>,
    /// The number of bodies that stay unreadable even if the holders that are down return.
    pub(crate) lost_bodies: u64,
    /// Whether some layout names a drive that is being removed.
    pub(crate) names_leaving_drive: bool,
    /// Whether some body must be converted because it has more slots than the cluster has drives.
    pub(crate) has_too_wide_body: bool,
}

/// The findings of a running survey that repairs and reports of damage change too.
#[derive(Debug, Default)]
pub(crate) struct SurveyProgress {
    /// The last body that `stats` includes.
    pub(crate) counted_until: Option<DataId>,
    pub(crate) stats: ErasureStats,
    /// The holders on which damage has been found since the survey began.
    pub(crate) damaged_holders: BTreeSet<DriveId>,
}

/// The maintenance state of the layouts of one PG.
#[derive(Debug, Default)]
pub(crate) struct PgLayouts {
    pub(crate) epoch: Epoch,
    /// Retired bodies are kept until this time, for the readers of a previous primary.
    pub(crate) reap_at: Duration,
    /// Whether something has happened since the last survey began that may change its findings.
    pub(crate) is_stale: bool,
    /// Whether a survey has ended since the last audit began or drives changed.
    pub(crate) is_surveyed: bool,
    /// The PG's last record when the last survey began.
    pub(crate) surveyed_from_seq: PgSeq,
    /// A stale PG is surveyed from this time on, and any PG from `audit_at` on.
    pub(crate) survey_at: Duration,
    pub(crate) audit_at: Duration,
    pub(crate) survey: Option<SurveyProgress>,
    /// Whether a repair has succeeded for which no survey has been requested yet.
    pub(crate) has_repaired: bool,
    /// The holders that are known to have missing or corrupt fragments.
    pub(crate) damaged_holders: BTreeSet<DriveId>,
    /// The holders that had all their fragments when they were last probed, with their
    /// incarnations.
    pub(crate) verified: BTreeMap<DriveId, u64>,
    pub(crate) tally: Tally,
    pub(crate) unreadable: Vec<UnreadableObject>,
    /// Set if no layout names a leaving drive: the topology that the survey began with, and the
    /// PG's last record when it ended.
    pub(crate) evacuated: Option<(u64, PgSeq)>,
    /// The time for which the next scan for bodies to convert is requested.
    pub(crate) convert_at: Duration,
    /// The end of the pause after the last such scan. It bounds their cost, whatever requests them.
    pub(crate) convert_paused_until: Duration,
    /// The topology under which `unconverted_bytes` was counted.
    pub(crate) counted_topology: Option<u64>,
    /// The bytes that remain to be converted, by bucket id.
    pub(crate) unconverted_bytes: BTreeMap<u64, u64>,
    /// Whether the last scan has failed, so that `unconverted_bytes` is outdated.
    pub(crate) has_failed_scan: bool,
    /// The bytes that waited for packing at the last scan, and have not been packed since.
    pub(crate) unpacked_bytes: u64,
    /// The record at which so much has changed that a scan for bodies to pack is worth its cost.
    pub(crate) pack_from_seq: PgSeq,
    /// Whether the last scan has seen members of packs.
    pub(crate) has_members: bool,
    /// The packs are audited after the first scan from this time on.
    pub(crate) pack_audit_at: Duration,
    /// The number of packs that disagreed with their members' rows at the last audit.
    pub(crate) inconsistent_packs: u64,
}

impl PgLayouts {
    /// Returns false if the PG is known to have no packs.
    pub(crate) fn may_have_packs(&self) -> bool {
        let stats = &self.tally.stats;
        stats.packed_bytes + stats.dead_bytes > 0 || self.is_stale || self.survey.is_some()
    }

    /// Has a survey begin without a pause, after the one that may be running.
    pub(crate) fn request_survey(&mut self) {
        self.is_stale = true;
        self.survey_at = Duration::ZERO;
    }

    pub(crate) fn on_damage(&mut self, holder: DriveId) {
        self.verified.remove(&holder);
        self.damaged_holders.insert(holder);
        if let Some(survey) = &mut self.survey {
            survey.damaged_holders.insert(holder);
        }
    }

    /// Adds the `stats` of the next bodies up to `last` to the running survey. The work that it has
    /// found shows at once.
    pub(crate) fn on_surveyed(&mut self, last: Option<DataId>, stats: &ErasureStats) {
        let Some(survey) = &mut self.survey else { return };
        survey.counted_until = last;
        survey.stats.merge(stats);
        let shown = &mut self.tally.stats;
        shown.degraded_bytes = shown.degraded_bytes.max(survey.stats.degraded_bytes);
        shown.repair_bytes = shown.repair_bytes.max(survey.stats.repair_bytes);
        shown.rebuild_bytes = shown.rebuild_bytes.max(survey.stats.rebuild_bytes);
    }

    /// Returns the time of the next scan for bodies to convert.
    pub(crate) fn next_conversion_at(&self) -> Duration {
        self.convert_at.max(self.convert_paused_until)
    }

    fn next_survey_at(&self) -> Duration {
        if self.is_stale { self.survey_at.min(self.audit_at) } else { self.audit_at }
    }
}

/// The findings and deadlines of all PGs of one shard, which spare an idle shard from visiting
/// each.
#[derive(Clone, Copy)]
pub(crate) struct LayoutSummary {
    /// Number of PGs whose part of `stats` is missing or outdated.
    pub(crate) unsurveyed_pgs: u64,
    pub(crate) stats: ErasureStats,
    /// The earliest time at which some PG is surveyed.
    pub(crate) survey_at: Duration,
    /// The earliest time at which some PG is scanned for bodies to convert.
    pub(crate) convert_at: Duration,
}

/// Tracks the layouts of one shard's PGs.
pub(crate) struct LayoutTracker<E: Env> {
    shard: Rc<Shard<E>>,
    pgs: RefCell<BTreeMap<PgId, PgLayouts>>,
    /// The summary of `pgs`, unless they have changed since it was computed.
    summary: Cell<Option<LayoutSummary>>,
    pub(crate) releases: PendingReleases,
    /// The PGs whose packs have lost members since the last tick.
    pub(crate) reaped_pgs: RefCell<BTreeSet<PgId>>,
}

impl<E: Env> LayoutTracker<E> {
    pub(crate) fn new(shard: Rc<Shard<E>>) -> Self {
        let (pgs, summary, releases, reaped_pgs) = Default::default();
        Self { shard, pgs, summary, releases, reaped_pgs }
    }

    /// Borrows the states of all tracked PGs, for a scan.
    pub(crate) fn pgs(&self) -> Ref<'_, BTreeMap<PgId, PgLayouts>> {
        let pgs = self.pgs.borrow();
        self.shard.activity.count_visits(pgs.len());
        pgs
    }

    pub(crate) fn pgs_mut(&self) -> RefMut<'_, BTreeMap<PgId, PgLayouts>> {
        self.summary.set(None);
        self.pgs.borrow_mut()
    }

    /// Changes the state of `pg`, if this shard tracks it.
    pub(crate) fn update<T>(&self, pg: PgId, change: impl FnOnce(&mut PgLayouts) -> T) -> Option<T> {
        self.pgs_mut().get_mut(&pg).map(change)
    }

    /// Schedules a scan of `pg` for `convert_at` or earlier, if enough of its rows have changed.
    pub(crate) fn on_rows_changed(&self, pg: PgId, convert_at: Duration) {
        let last = self.shard.store().last_record(pg);
        let is_due = |state: &PgLayouts| state.pack_from_seq <= last && convert_at < state.convert_at;
        if self.pgs.borrow().get(&pg).is_some_and(is_due) {
            self.update(pg, |state| state.convert_at = convert_at);
        }
    }

    /// Marks the PGs with unreadable objects as stale if they have changed since their last survey,
    /// because the operator may have deleted or replaced those objects.
    pub(crate) fn expire_damage_reports(&self) {
        if self.summary().stats.unreadable_bodies == 0 {
            return;
        }
        for (pg, state) in self.pgs_mut().iter_mut() {
            state.is_stale |= state.tally.stats.unreadable_bodies > 0
                && state.surveyed_from_seq != self.shard.store().last_record(*pg);
        }
    }

    /// Returns the PGs whose next survey is due.
    pub(crate) fn due_surveys(&self, now: Duration) -> Vec<PgId> {
        if now < self.summary().survey_at {
            return Vec::new();
        }
        self.pgs().iter().filter(|(_, state)| now >= state.next_survey_at()).map(|(pg, _)| *pg).collect()
    }

    /// Handles `ReportFragmentDamage`. A PG that is not tracked yet will probe all holders anyway.
    pub(crate) fn on_damage_report(&self, pg: PgId, holder: DriveId) {
        self.update(pg, |state| {
            state.on_damage(holder);
            state.is_stale = true;
        });
    }

    /// Schedules a survey of every PG that probes all holders, and a scan for bodies to convert.
    pub(crate) fn request_audit(&self) {
        for state in self.pgs_mut().values_mut() {
            (state.audit_at, state.convert_at, state.is_surveyed) = (Duration::ZERO, Duration::ZERO, false);
            (state.pack_audit_at, state.convert_paused_until) = (Duration::ZERO, Duration::ZERO);
        }
    }

    /// Returns the summary of all PGs. It takes constant time unless one has changed.
    pub(crate) fn summary(&self) -> LayoutSummary {
        if let Some(summary) = self.summary.get() {
            return summary;
        }
        let mut summary = LayoutSummary {
            stats: ErasureStats::default(),
            unsurveyed_pgs: 0,
            survey_at: Duration::MAX,
            convert_at: Duration::MAX,
        };
        for state in self.pgs().values() {
            summary.stats.merge(&state.tally.stats);
            summary.stats.unconverted_bytes += state.unconverted_bytes.values().sum::<u64>();
            summary.stats.unpacked_bytes += state.unpacked_bytes;
            summary.stats.inconsistent_packs += state.inconsistent_packs;
            summary.unsurveyed_pgs += u64::from(!state.is_surveyed);
            summary.survey_at = summary.survey_at.min(state.next_survey_at());
            summary.convert_at = summary.convert_at.min(state.next_conversion_at());
        }
        self.summary.set(Some(summary));
        summary
    }

    /// Handles `GetErasureReport`.
    pub(crate) fn report(&self) -> ErasureReport {
        let (mut report, map) = (ErasureReport::default(), self.shard.map());
        let is_rewriting = map.is_rewriting_any(self.shard.env.wall_ms());
        for (pg, state) in self.pgs.borrow().iter() {
            let is_counted =
                state.counted_topology == Some(map.topology) && !state.has_failed_scan || !is_rewriting;
            let is_current = is_counted && state.is_surveyed && self.shard.is_serving(*pg);
            let grace = state.reap_at.saturating_sub(self.shard.env.now());
            report.merge(&ErasureReport {
                pgs: is_current.then_some(*pg).into_iter().collect(),
                unreadable_bodies: state.tally.stats.unreadable_bodies,
                unreadable: state.unreadable.clone(),
                unconverted_bytes: state.unconverted_bytes.clone(),
                reader_grace_seconds: if state.unconverted_bytes.is_empty() { 0 } else { grace.as_secs() },
            });
        }
        report
    }

    fn margin(&self, set: &FragmentSet) -> i8 {
        set.fragments().filter(|fragment| self.shard.is_reachable(DriveId(fragment.drive))).count() as i8
            - set.data as i8
    }
}

impl<E: Env> LayoutObserver for LayoutTracker<E> {
    fn accepts_fragments(&self, drive: u16) -> bool {
        self.shard.map().drives.get(&DriveId(drive)).is_some_and(is_storage_drive)
    }

    fn is_writer_alive(&self, pending: &PendingSet) -> bool {
        let (map, writer) = (self.shard.map(), DriveId(pending.writer));
        if writer.0 == 0 {
            return self.shard.is_participating(Origin::Gateway(ProcessId(pending.incarnation)));
        }
        // A removed drive stays marked as up, because the leader no longer watches it.
        let is_same_process =
            |drive: &Drive| drive.incarnation <= pending.incarnation && drive.state != DriveState::Removed;
        map.is_participating(writer) && is_same_process(&map.drives[&writer])
    }

    fn keeps_fragments(&self, drive: u16) -> bool {
        let state = self.shard.map().drives.get(&DriveId(drive)).map(|drive| drive.state);
        state.is_some_and(|state| !matches!(state, DriveState::Out | DriveState::Removed))
    }

    fn is_write_quorum(&self, set: &FragmentSet) -> bool {
        is_write_quorum(self.shard.topology().domains(), set)
    }

    fn on_new_layout(&self, pg: PgId, layout: &Layout) {
        let Some(set) = &layout.current else { return };
        let margin = self.margin(set);
        self.update(pg, |state| {
            // The first body of a PG is surveyed too, in order to learn its margin in domains.
            state.is_stale |= margin < set.parity() as i8 || state.tally.stats.margin().is_none();
            state.tally.stats.add_body(margin, layout.bytes);
            if let Some(usage) = layout.pack {
                state.tally.stats.packed_bytes += u64::from(usage.live_bytes);
                state.tally.stats.dead_bytes += u64::from(usage.dead_bytes);
                state.is_stale |= state.survey.is_some();
            }
            if margin < set.parity() as i8 {
                let holders = set.fragments().map(|fragment| DriveId(fragment.drive));
                let reachable = holders.filter(|drive| self.shard.is_reachable(*drive));
                let of_body = domain_margin(self.shard.topology().domains(), reachable, set.data);
                let of_pg = &mut state.tally.stats.domain_margin;
                *of_pg = Some(of_pg.map_or(of_body, |least| least.min(of_body)));
            }
        });
    }

    fn on_released(&self, fragments: Vec<Fragment>) {
        self.releases.add_hints(fragments);
    }

    fn on_layout_reaped(&self, pg: PgId, body: DataId, layout: &Layout) {
        if let Layout { current: Some(set), bytes, pack, .. } = layout {
            let margin = self.margin(set);
            self.update(pg, |state| {
                let dead_bytes = pack.map_or(0, |usage| usage.dead_bytes.into());
                state.tally.stats.dead_bytes = state.tally.stats.dead_bytes.saturating_sub(dead_bytes);
                let omitted_bytes = if pack.is_some() { 0 } else { state.tally.retired_bytes.min(*bytes) };
                state.tally.retired_bytes -= omitted_bytes;
                state.tally.stats.remove_body(margin, bytes - omitted_bytes);
                state.is_stale |= state.tally.stats.degraded_bytes > 0;
            });
        }
        self.releases.add_reaped(pg, body, layout);
    }

    fn on_members_reaped(&self, pg: PgId, bytes: u64) {
        if bytes == 0 {
            return;
        }
        self.reaped_pgs.borrow_mut().insert(pg);
        self.update(pg, |state| {
            state.tally.stats.packed_bytes = state.tally.stats.packed_bytes.saturating_sub(bytes);
            state.tally.stats.dead_bytes += bytes;
            // A running survey may have counted the pack already.
            state.is_stale |= state.survey.is_some();
        });
    }
}
