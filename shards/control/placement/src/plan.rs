//! Placement and rebalancing: computes the next mapping of each PG.
//!
//! Each PG has a *target set* of drives, chosen by weighted rendezvous hashing (CRUSH's straw2;
//! Weil, 2006), so that adding or removing a drive moves as few PGs as possible. The mapping
//! converges to the target set in steps that never reduce redundancy:
//!
//! ```text
//! move a replica:    add as learner -> backfill, catch up -> in the acting set of the next epoch
//! move the primary:  set transfer target -> catch up      -> primary of the next epoch
//! failover:          primary is down or has restarted     -> next epoch with a live replica
//! re-form:           a majority is down                   -> next epoch with the live replicas
//! ```
//!
//! Only the supervisor on the Raft leader calls [`plan_changes`]. A plan made from an outdated map
//! is harmless, because the map accepts only the next epoch of each PG.

mod re_form;

use std::collections::{BTreeMap, BTreeSet};

use stria_base::PgId;

use self::re_form::{add_substitutes, re_form, remaining_former};
use crate::{
    ClusterMap, Drive, DriveId, DriveState, Fullness, PgMapping, Topology, balance::balanced_targets, quorum,
    replaces_full_drive, space_of,
};

/// The default number of replicas of each PG, and the size of the smallest cluster.
pub const REPLICATION_FACTOR: usize = 3;

/// Returns the number of replicas that a PG must keep when a drive leaves. Two are enough in place
/// of three in a cluster with a witness.
#[must_use]
pub fn min_replicas(map: &ClusterMap) -> usize {
    let has_witness = map.drives.values().any(|drive| drive.state == DriveState::Witness);
    if has_witness && map.replicas() == REPLICATION_FACTOR { 2 } else { map.replicas() }
}

/// Returns the number of replicas that the write level `all` needs. It is below [`min_replicas`]
/// only if the cluster has fewer drives, as after it has given up a host of a pair. Drives that are
/// down or out still count.
#[must_use]
pub fn replicas_for_write_all(map: &ClusterMap) -> usize {
    map.storage_drives().take(min_replicas(map)).count()
}

/// Returns the number of replicas that each PG should have: the configured count, or the number of
/// storage drives if that is lower.
#[must_use]
pub fn target_replicas(map: &ClusterMap) -> usize {
    map.drives.values().filter(|drive| drive.is_target()).take(map.replicas()).count()
}

/// Number of concurrent urgent backfills to one drive, even if the limits allow fewer.
const URGENT_BACKFILLS: usize = 16;

/// Limits on concurrent rebalancing. Failover is not limited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RebalanceLimits {
    /// Maximum number of primary transfers in flight in the cluster.
    pub primaries: usize,
    /// Maximum number of PGs that are being backfilled to any one drive.
    pub backfills: usize,
}

impl RebalanceLimits {
    /// Allows only failover and urgent backfill.
    pub const NONE: Self = Self { primaries: 0, backfills: 0 };
}

/// Returns the drives that should store a PG, with the preferred primary first.
///
/// The set has [`ClusterMap::replicas`] drives if there are enough, spread over failure domains. A
/// member of `acting` that is leaving or out stays in the set while no other drive can replace it.
///
/// The order rotates between consecutive PGs, because a bucket uses consecutive PGs, and between
/// the PGs of one shard, so that all shards are primary equally often. The order of the other
/// replicas alternates too, which spreads a failed drive's primaries evenly.
pub(crate) fn target_set(map: &ClusterMap, topology: &Topology, pg: u16, acting: &[DriveId]) -> Vec<DriveId> {
    let staying = balanced_targets(map, topology, pg);
    let goes = |id, drive: &Drive| {
        matches!(drive.state, DriveState::Leaving | DriveState::Out) && acting.contains(&id)
    };
    let mut target_set = topology.choose(map, &pg.to_le_bytes(), topology.min_replicas(), &staying, &goes);
    target_set.sort_unstable();
    let shards = topology.shards_max;
    let (turn, count) = (usize::from(pg / shards + pg % shards), target_set.len().max(1));
    target_set.rotate_left(turn % count);
    if let Some((_, others)) = target_set.split_first_mut().filter(|_| !(turn / count).is_multiple_of(2)) {
        others.reverse();
    }
    if let Some(at) = target_set.iter().position(|id| map.preferred_primaries.get(&pg) == Some(id)) {
        target_set[..=at].rotate_right(1);
    }
    target_set
}

/// Whether `drive` is in the target set of a PG whose acting set is `acting`.
#[must_use]
pub fn should_store(
    map: &ClusterMap,
    topology: &Topology,
    pg: PgId,
    acting: &[DriveId],
    drive: DriveId,
) -> bool {
    target_set(map, topology, pg.0, acting).contains(&drive)
}

/// Counts the PGs whose acting set lacks a live drive of their target set, whether or not the
/// backfill has started.
#[must_use]
pub fn misplaced_pgs(map: &ClusterMap) -> usize {
    let topology = Topology::of(map);
    let is_misplaced = |pg, mapping: &PgMapping| {
        target_set(map, &topology, pg, &mapping.acting)
            .iter()
            .any(|id| is_up(map, id) && !mapping.acting.contains(id))
    };
    (0..).zip(&map.pgs).filter(|(pg, mapping)| is_misplaced(*pg, mapping)).count()
}

/// Returns the drives whose free space is reserved for lost PG replicas that they have yet to
/// receive. There are none unless some drive is nearly full.
///
/// Fragments are rebuilt much faster than PGs are backfilled, and would take that space first. But
/// a PG that lacks a replica stops with the next failure, whereas a coded body has more redundancy.
#[must_use]
pub fn drives_reserved_for_replicas(map: &ClusterMap, topology: &Topology) -> BTreeSet<DriveId> {
    let mut reserved = BTreeSet::new();
    if !map.storage_drives().any(|(_, drive)| drive.is_up && drive.space.fullness >= Fullness::NearFull) {
        return reserved;
    }
    let replicas = target_replicas(map);
    for (pg, mapping) in (0..).zip(&map.pgs) {
        let is_short = mapping.acting.len() < replicas && !map.rebalance_paused;
        let can_move = map.has_quorum(mapping) && !mapping.is_blocked;
        if can_move && (is_short || is_backfill_urgent(map, mapping)) {
            let targets = target_set(map, topology, pg, &mapping.acting);
            reserved.extend(targets.into_iter().filter(|id| !mapping.acting.contains(id)));
        }
    }
    reserved
}

/// Chooses the primary among the live drives of `acting`, in the order of `target_set`. Returns
/// `None` if all are down.
fn choose_primary(map: &ClusterMap, acting: &[DriveId], target_set: &[DriveId]) -> Option<DriveId> {
    let live =
        || target_set.iter().filter(|id| acting.contains(id)).chain(acting).filter(|id| is_up(map, id));
    live().find(|id| map.drives[*id].is_preferred_primary()).or_else(|| live().next()).copied()
}

/// Returns `target_set` in the order in which its drives should be primary. If the first choice is
/// held down, the current primary takes its place, and the drives that are held down come last.
fn primary_preference(
    map: &ClusterMap,
    mapping: &PgMapping,
    target_set: &[DriveId],
    held_down: &BTreeSet<DriveId>,
) -> Vec<DriveId> {
    let mut preference = target_set.to_vec();
    if choose_primary(map, &mapping.acting, target_set).is_some_and(|id| held_down.contains(&id)) {
        preference.sort_by_key(|id| (*id != mapping.primary, held_down.contains(id)));
    }
    preference
}

/// Returns the mapping of the next epoch, with the same acting set and the given primary.
fn next_epoch(map: &ClusterMap, mapping: &PgMapping, primary: DriveId) -> PgMapping {
    let (epoch, incarnation) = (mapping.epoch + 1, map.drives[&primary].incarnation);
    PgMapping { epoch, primary, incarnation, transfer_target: None, is_blocked: false, ..mapping.clone() }
}

fn is_up(map: &ClusterMap, id: &DriveId) -> bool {
    map.is_up(*id)
}

/// Whether a drive lacks the space for a backfill of the PG with this mapping.
fn is_full(map: &ClusterMap, mapping: &PgMapping, id: &DriveId) -> bool {
    match space_of(map, *id).fullness {
        Fullness::Normal | Fullness::NearFull => false,
        Fullness::BackfillFull => !replaces_full_drive(map, *id, mapping.acting.iter().copied()),
        Fullness::Full => true,
    }
}

/// Returns the first mappings of all PGs in a new cluster. They are what [`plan_changes`] converges
/// to, so nothing moves until a drive changes.
#[must_use]
pub fn initial_mappings(map: &ClusterMap, pg_count: u16) -> Vec<(u16, PgMapping)> {
    let topology = Topology::of(map);
    let first = |pg| {
        let acting = target_set(map, &topology, pg, &[]);
        let primary = choose_primary(map, &acting, &acting).or(acting.first().copied()).unwrap_or_default();
        let incarnation = map.drives.get(&primary).map_or(0, |drive| drive.incarnation);
        let epoch = map.pgs.get(usize::from(pg)).map_or(0, |known| known.epoch) + 1;
        (
            pg,
            PgMapping {
                epoch,
                primary,
                incarnation,
                last_acting: acting.clone(),
                acting,
                ..PgMapping::default()
            },
        )
    };
    (0..pg_count).map(first).collect()
}

/// Plans the next step of every PG and returns the mappings that change.
///
/// A PG whose primary is down or has restarted fails over at once. Primary transfers and backfills
/// start only within `limits`, the least redundant PGs first. A PG without a quorum cannot move and
/// uses none of the limits. No backfill starts towards a [`Fullness::BackfillFull`] drive, unless
/// it [replaces a full one](replaces_full_drive), and backfills that wait for such a drive do not
/// count against the limits.
#[must_use]
pub fn plan_changes(map: &ClusterMap, limits: RebalanceLimits) -> Vec<(u16, PgMapping)> {
    plan_changes_with_hints(map, limits, &PlanningHints::default())
}

/// The moves that are in flight, counted against their limits.
struct MoveBudget {
    limits: RebalanceLimits,
    transfers: usize,
    /// Number of PGs of which each drive is a learner.
    backfills: BTreeMap<DriveId, usize>,
}

impl MoveBudget {
    fn new(map: &ClusterMap, limits: RebalanceLimits) -> Self {
        let mut budget = Self { limits, transfers: 0, backfills: BTreeMap::new() };
        let is_moving =
            |mapping: &PgMapping| mapping.transfer_target.is_some() || !mapping.learners.is_empty();
        for mapping in map.pgs.iter().filter(|mapping| is_moving(mapping) && map.has_quorum(mapping)) {
            budget.transfers += usize::from(mapping.transfer_target.is_some());
            // Urgent backfills start even towards a full drive, so they must stay limited.
            let counts = |id: &&DriveId| !is_full(map, mapping, id) || mapping.acting.len() == 1;
            mapping
                .learners
                .iter()
                .filter(counts)
                .for_each(|id| *budget.backfills.entry(*id).or_default() += 1);
        }
        budget
    }

    fn try_start_transfer(&mut self) -> bool {
        let is_allowed = self.transfers < self.limits.primaries;
        self.transfers += usize::from(is_allowed);
        is_allowed
    }

    fn try_start_backfill(&mut self, learners: &[DriveId], is_urgent: bool) -> bool {
        let limit = self.limits.backfills.max(if is_urgent { URGENT_BACKFILLS } else { 0 });
        let is_allowed = learners.iter().all(|id| self.backfills.get(id).copied().unwrap_or(0) < limit);
        learners.iter().for_each(|id| *self.backfills.entry(*id).or_default() += usize::from(is_allowed));
        is_allowed
    }
}

/// The supervisor's knowledge of drives that the map does not record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlanningHints {
    /// These drives keep their primaries, but get further ones only if no other replica is as
    /// suitable.
    pub held_down: BTreeSet<DriveId>,
    /// These drives are starting or restarting, so no PG re-forms for their absence.
    pub expected: BTreeSet<DriveId>,
}

/// As [`plan_changes`], with the supervisor's `hints`.
#[must_use]
pub fn plan_changes_with_hints(
    map: &ClusterMap,
    limits: RebalanceLimits,
    hints: &PlanningHints,
) -> Vec<(u16, PgMapping)> {
    let topology = Topology::of(map);
    let (mut changes, mut budget) = (Vec::new(), MoveBudget::new(map, limits));
    for (pg, mapping) in least_redundant_first(map) {
        let target_set = target_set(map, &topology, pg as u16, &mapping.acting);
        let preference = primary_preference(map, mapping, &target_set, &hints.held_down);
        let re_formed = re_form(map, mapping, &preference, &hints.expected);
        if let Some(next) = re_formed.or_else(|| fail_over(map, mapping, &preference)) {
            changes.push((pg as u16, next));
            continue;
        }
        let Some(primary) = choose_primary(map, &mapping.acting, &preference) else { continue };
        if let Some(next) = without_full_replicas(map, mapping) {
            changes.push((pg as u16, next));
            continue;
        }
        if mapping.last_acting != mapping.acting {
            continue;
        }
        if !map.has_quorum(mapping) {
            let idle = PgMapping { transfer_target: None, learners: Vec::new(), ..mapping.clone() };
            changes.extend((idle != *mapping).then_some((pg as u16, idle)));
            continue;
        }
        if replaces_slow_primary(map, mapping, primary) {
            changes.push((pg as u16, next_epoch(map, mapping, primary)));
            continue;
        }
        if let Some(successor) = crate::exclusion::successor_of_excluded_primary(map, mapping, &preference) {
            changes.push((pg as u16, next_epoch(map, mapping, successor)));
            continue;
        }
        if target_set == [mapping.primary] && mapping.acting.len() > 1 {
            // The PG shrinks to its primary, so no replica has to catch up first.
            let alone = PgMapping {
                acting: target_set,
                learners: Vec::new(),
                ..next_epoch(map, mapping, mapping.primary)
            };
            changes.extend(budget.try_start_transfer().then_some((pg as u16, alone)));
            continue;
        }
        let transfer_target = transfer_target(map, mapping, &target_set, primary)
            .filter(|_| mapping.transfer_target.is_some() || budget.try_start_transfer());
        let former = remaining_former(map, mapping, &target_set);
        let mut learners = choose_learners(map, mapping, target_set);
        add_substitutes(map, &topology, pg as u16, mapping, &mut learners);
        let is_urgent = is_backfill_urgent(map, mapping);
        if mapping.learners.is_empty() && !budget.try_start_backfill(&learners, is_urgent) {
            learners.clear();
        }
        let next = PgMapping { transfer_target, learners, former, ..PgMapping::clone(mapping) };
        if next != *mapping {
            changes.push((pg as u16, next));
        }
    }
    // A change that the map rejects would be planned forever, and take the place of all others.
    changes.retain(|(pg, next)| map.pair().admits_acting_set(&map.pgs[usize::from(*pg)], &next.acting));
    changes
}

/// Whether a backfill restores redundancy, and so must not wait until drives stop coming and going.
/// A PG with a single replica does not even wait while rebalancing is paused.
fn is_backfill_urgent(map: &ClusterMap, mapping: &PgMapping) -> bool {
    let is_lost =
        |drive: &Drive| !drive.is_up && matches!(drive.state, DriveState::Leaving | DriveState::Out);
    let has_lost_replica = mapping.acting.iter().filter_map(|id| map.drives.get(id)).any(is_lost);
    mapping.acting.len() == 1 && map.replicas() > 1
        || (has_lost_replica || map.redundancy().lacks_replicas(mapping)) && !map.are_moves_paused()
}

/// Returns a mapping with a smaller acting set, if the PG cannot commit because a replica is out of
/// space.
///
/// Suppose that the acting set is A, B and C. B is down, and C is both behind and out of space.
/// Every write now needs C, but C has no space to catch up. The PG cannot even commit the deletions
/// that would make room. The next epoch therefore has only the usable replicas, here A, and the
/// others are backfilled later. With one replica, the PG
/// [refuses new data](crate::refuses_single_copy) meanwhile.
fn without_full_replicas(map: &ClusterMap, mapping: &PgMapping) -> Option<PgMapping> {
    // A drive that fills up while another is down is not bypassed.
    let is_behind = |id: &DriveId| !map.sync.is_in_sync(*id) || mapping.is_stalled && *id != mapping.primary;
    let is_usable =
        |id: &DriveId| is_up(map, id) && !(space_of(map, *id).fullness == Fullness::Full && is_behind(id));
    let usable = mapping.acting.iter().copied().filter(is_usable);
    let is_stuck = usable.clone().count() < quorum::write(mapping.acting.len())
        && map.count_up_drives(&mapping.acting) < mapping.acting.len()
        && map.has_quorum(mapping);
    let acting = Vec::from_iter(is_stuck.then_some(usable)?);
    let primary = acting.iter().copied().find(|id| map.sync.is_in_sync(*id))?;
    Some(PgMapping { acting, learners: Vec::new(), ..next_epoch(map, mapping, primary) })
}

/// Whether `successor` takes over from a slow or bypassed primary at once. A transfer would wait
/// for that drive to store the map, and a replica that is in sync has nothing to catch up on.
fn replaces_slow_primary(map: &ClusterMap, mapping: &PgMapping, successor: DriveId) -> bool {
    (map.drives[&mapping.primary].is_slow || space_of(map, mapping.primary).is_bypassed)
        && map.drives[&successor].is_preferred_primary()
        && map.sync.is_in_sync(successor)
        && map.count_up_drives(&mapping.acting) > quorum::write(mapping.acting.len())
        && !map.rebalance_paused
}

/// Returns the next epoch of a PG that cannot continue in its present one, because a drive is down
/// or has restarted. The new primary is the first suitable drive of `preference`.
pub(crate) fn fail_over(map: &ClusterMap, mapping: &PgMapping, preference: &[DriveId]) -> Option<PgMapping> {
    let Some(primary) = choose_primary(map, &mapping.acting, preference) else {
        // The whole acting set is down. If its epoch was never activated, it committed nothing, and
        // the PG can return to the last acting set.
        let primary = choose_primary(map, &mapping.last_acting, &mapping.last_acting)?;
        return Some(PgMapping { acting: mapping.last_acting.clone(), ..next_epoch(map, mapping, primary) });
    };
    if mapping.acting.len() == 2
        && !mapping.acting.iter().all(|id| is_up(map, id))
        && !waits_for_mirror(map, mapping)
        && !map.is_pair()
    {
        // With two replicas, both have every committed record and both are needed for a write. The
        // survivor continues alone; the other is backfilled when it returns.
        return Some(PgMapping { acting: vec![primary], ..next_epoch(map, mapping, primary) });
    }
    let has_failed =
        !is_up(map, &mapping.primary) || map.drives[&mapping.primary].incarnation != mapping.incarnation;
    has_failed.then(|| {
        // A replica that is out of sync may have to fetch records first, or step down again.
        let in_sync = Vec::from_iter(mapping.acting.iter().copied().filter(|id| map.sync.is_in_sync(*id)));
        let preferred =
            choose_primary(map, &in_sync, preference).filter(|id| map.drives[id].is_preferred_primary());
        next_epoch(map, mapping, preferred.unwrap_or(primary))
    })
}

/// Whether the cluster is a *mirror*: two drives of one host, and no other drive. Both vote and
/// both store every PG. Neither continues without the other until the operator gives that up, so
/// each always has every committed write.
#[must_use]
pub fn is_mirror(map: &ClusterMap) -> bool {
    let members = map.drives.iter().filter(|(_, drive)| drive.state != DriveState::Removed);
    let mut hosts = members.map(|(id, _)| id.host());
    matches!([hosts.next(), hosts.next(), hosts.next()], [Some(one), Some(other), None] if one == other)
}

/// Whether the PG is on both drives of a mirror, and so must not continue on one of them.
fn waits_for_mirror(map: &ClusterMap, mapping: &PgMapping) -> bool {
    is_mirror(map) && mapping.acting.iter().all(|id| map.drives.get(id).is_some_and(Drive::is_storage))
}

/// Returns the drives that must catch up before the acting set can become `target_set`.
fn choose_learners(map: &ClusterMap, mapping: &PgMapping, target_set: Vec<DriveId>) -> Vec<DriveId> {
    // When the acting set shrinks, the replicas that stay are listed as learners. The others
    // are dropped only after the primary reports that these have caught up.
    let shrinks = mapping.acting.len() > target_set.len()
        && target_set.iter().all(|id| mapping.acting.contains(id) && is_up(map, id));
    let is_candidate =
        |id: &DriveId| if shrinks { *id != mapping.primary } else { !mapping.acting.contains(id) };
    // A learner that is out of space is kept only if all learners are, because it would delay the
    // others.
    let waits = mapping.learners.iter().all(|id| is_full(map, mapping, id));
    let has_space = |id: &DriveId| {
        !is_full(map, mapping, id) || mapping.acting.contains(id) || waits && mapping.learners.contains(id)
    };
    let lacks_replicas = mapping.acting.len() < target_set.len();
    let candidates: Vec<DriveId> =
        target_set.into_iter().filter(|id| is_candidate(id) && is_up(map, id)).collect();
    let mut learners: Vec<DriveId> = candidates.iter().copied().filter(has_space).collect();
    if learners.is_empty() && (lacks_replicas || mapping.acting.len() == 1 && map.replicas() > 1) {
        // A full drive may be full of this PG's outdated rows, which only a backfill deletes.
        learners = candidates;
    }
    learners
}

/// Returns the placed PGs with their ids, ordered by the number of live replicas.
fn least_redundant_first(map: &ClusterMap) -> Vec<(usize, &PgMapping)> {
    let mappings = map.pgs.iter().map(|mapping| &**mapping).enumerate();
    let mut mappings: Vec<_> = mappings.filter(|(_, mapping)| !mapping.acting.is_empty()).collect();
    mappings.sort_by_cached_key(|(_, mapping)| map.count_up_drives(&mapping.acting));
    mappings
}

/// Returns `primary` if the PG should be transferred to it now. Returns `None` if it already is the
/// primary, or if the PG is degraded or about to move.
fn transfer_target(
    map: &ClusterMap,
    mapping: &PgMapping,
    target_set: &[DriveId],
    primary: DriveId,
) -> Option<DriveId> {
    let is_going = |id: &DriveId| matches!(map.drives[id].state, DriveState::Leaving | DriveState::Out);
    let is_healthy = mapping.acting.iter().all(|id| is_up(map, id) || is_going(id));
    // If the acting set is about to change, wait: that change will also move the primary.
    let is_in_place = target_set.iter().all(|id| mapping.acting.contains(id))
        || !map.drives[&mapping.primary].is_preferred_primary();
    (primary != mapping.primary && is_healthy && is_in_place).then_some(primary)
}

/// A primary's report about its epoch, which the cluster map has to reflect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PgReport {
    /// The epoch is active: a quorum of the acting set has flushed its first log record.
    Activated,
    /// These learners, or the transfer target, have caught up with the log.
    CaughtUp(Vec<DriveId>),
    /// The primary will not serve this epoch. Either it hit an error, or its own copy of the PG is
    /// incomplete and the given replica has a complete one.
    SteppedDown(Option<DriveId>),
    /// Whether peering is blocked although a quorum has responded.
    Blocked(bool),
    /// Whether the PG has not become active in time or makes no progress, for whatever reason.
    Stalled(bool),
    /// A replica's WAL is damaged, so the acknowledgements that it sent in this epoch are void. Or
    /// the primary has been unable to commit for long.
    NeedsNewEpoch,
}

/// Returns the mapping that follows from a primary's report about `epoch`. Returns `None` if the
/// map already reflects the report, or has moved to another epoch.
#[must_use]
pub fn apply_report(
    map: &ClusterMap,
    (pg, epoch, report): (PgId, u32, PgReport),
) -> Option<(u16, PgMapping)> {
    let mapping = map.mapping(pg).filter(|mapping| mapping.epoch == epoch)?;
    let next_mapping = match report {
        PgReport::Activated if mapping.last_acting == mapping.acting => return None,
        PgReport::Activated => PgMapping { last_acting: mapping.acting.clone(), ..PgMapping::clone(mapping) },
        PgReport::Blocked(is_blocked) if mapping.is_blocked == is_blocked => return None,
        PgReport::Blocked(is_blocked) => PgMapping { is_blocked, ..PgMapping::clone(mapping) },
        PgReport::Stalled(is_stalled) if mapping.is_stalled == is_stalled => return None,
        PgReport::Stalled(is_stalled) => PgMapping { is_stalled, ..PgMapping::clone(mapping) },
        // A primary that is down is replaced anyway.
        PgReport::NeedsNewEpoch if !is_up(map, &mapping.primary) => return None,
        PgReport::NeedsNewEpoch => next_epoch(map, mapping, mapping.primary),
        PgReport::CaughtUp(drives) => promote(map, pg, mapping, &drives)?,
        PgReport::SteppedDown(Some(best)) if mapping.acting.contains(&best) && is_up(map, &best) => {
            next_epoch(map, mapping, best)
        }
        PgReport::SteppedDown(Some(best)) if mapping.last_acting.contains(&best) && is_up(map, &best) => {
            // The complete replica takes the place of the incomplete primary in the acting set, and
            // later backfills that drive.
            let place = |id: &DriveId| if *id == mapping.primary { best } else { *id };
            PgMapping { acting: mapping.acting.iter().map(place).collect(), ..next_epoch(map, mapping, best) }
        }
        PgReport::SteppedDown(_) => {
            // The next replica in the acting set takes over, so that repeated failures rotate
            // through all replicas.
            let at = mapping.acting.iter().position(|id| *id == mapping.primary).map_or(0, |at| at + 1);
            let others: Vec<DriveId> =
                mapping.acting[at..].iter().chain(&mapping.acting[..at]).copied().collect();
            let others = &others[..others.len().saturating_sub(1)];
            next_epoch(map, mapping, choose_primary(map, others, others).unwrap_or(mapping.primary))
        }
    };
    Some((pg.0, next_mapping))
}

/// Returns the next epoch of a PG after `drives` have caught up: learners join the acting set, or
/// the transfer target becomes primary. Returns `None` while a live learner is still behind, unless
/// the PG has re-formed with a single copy.
fn promote(map: &ClusterMap, pg: PgId, mapping: &PgMapping, drives: &[DriveId]) -> Option<PgMapping> {
    if mapping.learners.is_empty() {
        let transfer_target = mapping
            .transfer_target
            .filter(|transfer_target| drives.contains(transfer_target) && is_up(map, transfer_target))?;
        return Some(next_epoch(map, mapping, transfer_target));
    }
    let is_single_copy = mapping.is_re_formed() && mapping.acting.len() == 1;
    if !is_single_copy && mapping.learners.iter().any(|id| is_up(map, id) && !drives.contains(id)) {
        return None;
    }
    let has_log =
        |id: &DriveId| mapping.acting.contains(id) || mapping.learners.contains(id) && drives.contains(id);
    let target_set = target_set(map, &Topology::of(map), pg.0, &mapping.acting);
    let mut acting: Vec<DriveId> = target_set.iter().copied().filter(has_log).collect();
    // For each learner that has not caught up, one replica of the old acting set stays, preferably
    // one that is up.
    let mut old: Vec<DriveId> = mapping.acting.iter().copied().filter(|id| !acting.contains(id)).collect();
    old.sort_by_key(|id| !is_up(map, id));
    if map.redundancy().lacks_replicas(mapping) {
        old.extend(mapping.learners.iter().filter(|id| has_log(id) && !target_set.contains(id)));
    }
    acting.extend(old.into_iter().take(target_set.len() - acting.len()));
    if acting.len() >= mapping.acting.len() && acting.iter().all(|id| mapping.acting.contains(id)) {
        return None;
    }
    // Only the current primary and the drives that have caught up are known to be complete, so the
    // next primary must be one of them.
    let is_complete = |id: &DriveId| *id == mapping.primary || drives.contains(id);
    let able: Vec<DriveId> = acting.iter().copied().filter(is_complete).collect();
    let primary = choose_primary(map, &able, &able)?;
    Some(PgMapping { acting, learners: Vec::new(), ..next_epoch(map, mapping, primary) })
}

#[cfg(test)]
mod replica_count_tests;
#[cfg(test)]
mod tests;
