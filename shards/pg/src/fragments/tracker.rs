//! Remembers, for each PG whose primary is this core, what the last survey of its layouts found and
//! which work is due. All of it is soft state that a new primary rebuilds with a survey.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};

use stria_base::{DataId, PgId};
use stria_engine::{
    LayoutObserver,
    layout::{Fragment, FragmentSet, Layout, PendingSet},
};
use stria_env::{Env, sync::join_all};
use stria_placement::{ErasureStats, FailureDomains, Feature, Node, NodeId, NodeState};

use super::{
    group_by_holder,
    placement::{Urgency, is_storage_node, is_write_quorum},
};
use crate::{
    peering::{Epoch, PgSeq},
    rpc::{ErasureReport, ReleaseFragments, UnreadableObject},
    shard::Shard,
    timeouts,
};

/// Largest number of fragments whose holders have yet to be told of their release. The holders'
/// daily scan finds those beyond it.
const RELEASED_MAX: usize = 100_000;

/// The findings of one survey of a PG's layouts.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tally {
    pub(crate) stats: ErasureStats,
    /// The most urgent repair that remains.
    pub(crate) urgency: Option<Urgency>,
    /// The first bodies with fewer than `k` readable fragments.
    pub(crate) unreadable: BTreeSet<DataId>,
    /// Whether some layout names a node that is being removed.
    pub(crate) names_leaving_node: bool,
    /// Whether some body must be converted because it has more slots than the cluster has nodes.
    pub(crate) has_too_wide_body: bool,
}

/// The maintenance state of the layouts of one PG.
#[derive(Debug, Default)]
pub(crate) struct PgLayouts {
    pub(crate) epoch: Epoch,
    /// Retired bodies are kept until this time, for the readers of a previous primary.
    pub(crate) reap_at: Duration,
    /// Whether something has happened since the last survey began that may change its findings.
    pub(crate) is_stale: bool,
    /// Whether a survey has ended since the last audit began or nodes changed.
    pub(crate) is_surveyed: bool,
    /// A stale PG is surveyed from this time on, and any PG from `audit_at` on.
    pub(crate) survey_at: Duration,
    pub(crate) audit_at: Duration,
    /// The earliest time of the next repair, which is later after a failure.
    pub(crate) repair_at: Duration,
    /// The holders that had all their fragments when they were last probed, with their
    /// incarnations.
    pub(crate) verified: BTreeMap<NodeId, u64>,
    pub(crate) tally: Tally,
    pub(crate) unreadable: Vec<UnreadableObject>,
    /// Set if no layout names a leaving node: the topology that the survey began with, and the PG's
    /// last record when it ended.
    pub(crate) evacuated: Option<(u64, PgSeq)>,
    /// The time of the next scan for bodies to convert.
    pub(crate) convert_at: Duration,
    /// The topology under which `unconverted_bytes` was counted.
    pub(crate) counted_topology: Option<u64>,
    /// The bytes that remain to be converted, by bucket id.
    pub(crate) unconverted_bytes: BTreeMap<u64, u64>,
}

impl PgLayouts {
    pub(crate) fn is_survey_due(&self, now: Duration) -> bool {
        self.is_stale && now >= self.survey_at || now >= self.audit_at
    }
}

/// Tracks the layouts of one core's PGs.
pub(crate) struct LayoutTracker<E: Env> {
    shard: Rc<Shard<E>>,
    pub(crate) pgs: RefCell<BTreeMap<PgId, PgLayouts>>,
    /// The fragments that have left their layouts, and whose holders do not know that yet.
    released: RefCell<Vec<Fragment>>,
    /// The failure domains of the last topology for which they were needed.
    domains: RefCell<Option<(u64, Rc<FailureDomains>)>>,
}

impl<E: Env> LayoutTracker<E> {
    pub(crate) fn new(shard: Rc<Shard<E>>) -> Self {
        Self { shard, pgs: RefCell::default(), released: RefCell::default(), domains: RefCell::default() }
    }

    /// Returns the failure domains of the current cluster map.
    pub(crate) fn domains(&self) -> Rc<FailureDomains> {
        let (map, mut cached) = (self.shard.map(), self.domains.borrow_mut());
        cached.take_if(|(topology, _)| *topology != map.topology);
        cached.get_or_insert_with(|| (map.topology, Rc::new(FailureDomains::of(&map)))).1.clone()
    }

    /// Changes the state of `pg`, if this core tracks it.
    pub(crate) fn update<T>(&self, pg: PgId, change: impl FnOnce(&mut PgLayouts) -> T) -> Option<T> {
        self.pgs.borrow_mut().get_mut(&pg).map(change)
    }

    /// Handles `ReportFragmentDamage`. A PG that is not tracked yet will probe all holders anyway.
    pub(crate) fn on_damage_report(&self, pg: PgId, holder: NodeId) {
        self.update(pg, |state| {
            state.verified.remove(&holder);
            state.is_stale = true;
        });
    }

    /// Schedules a survey of every PG that probes all holders, and a scan for bodies to convert.
    pub(crate) fn request_audit(&self) {
        for state in self.pgs.borrow_mut().values_mut() {
            (state.audit_at, state.convert_at, state.is_surveyed) = (Duration::ZERO, Duration::ZERO, false);
        }
    }

    /// Tells the holders of released fragments. A holder that is down scans when it returns.
    pub(crate) async fn send_releases(&self) {
        let reachable = self
            .released
            .take()
            .into_iter()
            .filter(|fragment| self.shard.is_reachable(NodeId(fragment.node)));
        let requests = group_by_holder(&self.shard, reachable).into_iter().map(async |(holder, ids)| {
            if self.shard.peers.call(holder, ReleaseFragments(ids.clone()), timeouts::FAST_RPC).await.is_err()
            {
                self.released
                    .borrow_mut()
                    .extend(ids.into_iter().map(|id| Fragment { node: holder.node.0, id }));
            }
        });
        join_all(requests).await;
    }

    /// Returns the sum of the findings in all PGs.
    pub(crate) fn stats(&self) -> ErasureStats {
        let mut stats = ErasureStats::default();
        for state in self.pgs.borrow().values() {
            stats.merge(&state.tally.stats);
            stats.unconverted_bytes += state.unconverted_bytes.values().sum::<u64>();
        }
        stats
    }

    /// Handles `GetErasureReport`.
    pub(crate) fn report(&self) -> ErasureReport {
        let (mut report, map) = (ErasureReport::default(), self.shard.map());
        for (pg, state) in self.pgs.borrow().iter() {
            let is_counted = state.counted_topology == Some(map.topology) || !map.is_reencoding_any();
            let is_current = is_counted && state.is_surveyed && self.shard.is_serving(*pg);
            report.merge(&ErasureReport {
                pgs: is_current.then_some(*pg).into_iter().collect(),
                unreadable_bodies: state.tally.stats.unreadable_bodies,
                unreadable: state.unreadable.clone(),
                unconverted_bytes: state.unconverted_bytes.clone(),
            });
        }
        report
    }

    fn margin(&self, set: &FragmentSet) -> i8 {
        set.fragments().filter(|fragment| self.shard.is_reachable(NodeId(fragment.node))).count() as i8
            - set.data as i8
    }
}

impl<E: Env> LayoutObserver for LayoutTracker<E> {
    fn accepts_fragments(&self, node: u16) -> bool {
        let map = self.shard.map();
        map.supports(Feature::ErasureCoding) && map.nodes.get(&NodeId(node)).is_some_and(is_storage_node)
    }

    fn is_writer_alive(&self, pending: &PendingSet) -> bool {
        let (map, writer) = (self.shard.map(), NodeId(pending.writer));
        // A removed node stays marked as up, because the leader no longer watches it.
        let is_same_process =
            |node: &Node| node.incarnation <= pending.incarnation && node.state != NodeState::Removed;
        map.is_participating(writer) && is_same_process(&map.nodes[&writer])
    }

    fn keeps_fragments(&self, node: u16) -> bool {
        let state = self.shard.map().nodes.get(&NodeId(node)).map(|node| node.state);
        state.is_some_and(|state| !matches!(state, NodeState::Out | NodeState::Removed))
    }

    fn is_write_quorum(&self, set: &FragmentSet) -> bool {
        is_write_quorum(&self.domains(), set)
    }

    fn on_new_layout(&self, pg: PgId, layout: &Layout) {
        let Some(set) = &layout.current else { return };
        let margin = self.margin(set);
        self.update(pg, |state| {
            // The first body of a PG is surveyed too, in order to learn its margin in domains.
            state.is_stale |= margin < set.parity() as i8 || state.tally.stats.margin().is_none();
            state.tally.stats.add_body(margin, layout.bytes);
        });
    }

    fn on_released(&self, pg: PgId, fragments: Vec<Fragment>, removed: Option<&Layout>) {
        if let Some(Layout { current: Some(set), bytes, .. }) = removed {
            let margin = self.margin(set);
            self.update(pg, |state| {
                state.tally.stats.remove_body(margin, *bytes);
                state.is_stale |= state.tally.stats.degraded_bytes > 0;
            });
        }
        let mut released = self.released.borrow_mut();
        let room = RELEASED_MAX.saturating_sub(released.len());
        released.extend(fragments.into_iter().take(room));
    }
}
