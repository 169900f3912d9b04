//! Chooses the holders of new fragments, and plans the repair of existing ones. Everything here is
//! a pure function of the cluster map. Assessing a healthy body on its copyset allocates nothing,
//! and looks only at its holders.

use std::collections::BTreeSet;

use arrayvec::ArrayVec;
use stria_base::DataId;
use stria_engine::layout::{Fragment, FragmentSet};
use stria_placement::{
    ClusterMap, Drive, DriveId, DriveState, ErasureProfile, FRAGMENTS_MAX, FailureDomains, Fullness,
    Topology, dead_predecessor, replaces_full_drive,
};

/// At most one value for each slot of a body.
type PerSlot<T> = ArrayVec<T, FRAGMENTS_MAX>;

/// Whether new fragments may be placed on a drive, provided that it is up.
pub(crate) fn is_storage_drive(drive: &Drive) -> bool {
    drive.is_target()
}

/// Returns how many of `holders` are in each failure domain, largest first.
fn count_by_domain(domains: &FailureDomains, holders: impl Iterator<Item = DriveId>) -> PerSlot<usize> {
    let mut numbers: PerSlot<usize> = holders.map(|drive| domains.domain(drive)).collect();
    numbers.sort_unstable();
    let mut counts: PerSlot<usize> = numbers.chunk_by(|a, b| a == b).map(<[usize]>::len).collect();
    counts.sort_unstable_by(|a, b| b.cmp(a));
    counts
}

/// Returns how many failure domains may fail, whichever they are, such that `data` of `holders`
/// remain.
pub(crate) fn domain_margin(
    domains: &FailureDomains,
    holders: impl Iterator<Item = DriveId>,
    data: u8,
) -> u8 {
    let counts = count_by_domain(domains, holders);
    (1..counts.len()).filter(|lost| counts[*lost..].iter().sum::<usize>() >= data.into()).count() as u8
}

/// Whether the write of a new body may be acknowledged with the fragments of `set`: there are at
/// least `k + ceil(m / 2)`, and `k` remain if any one failure domain is lost.
pub(crate) fn is_write_quorum(domains: &FailureDomains, set: &FragmentSet) -> bool {
    let counts = count_by_domain(domains, set.fragments().map(|fragment| DriveId(fragment.drive)));
    let (total, data) = (counts.iter().sum::<usize>(), usize::from(set.data));
    total >= data + usize::from(set.parity().div_ceil(2)) && total - counts[0] >= data
}

/// Chooses the holder of each slot of a new body. If too few drives are usable, the last slots stay
/// empty, so that reads need no decoding. Slow drives are used only if there are no others.
pub(crate) fn choose_holders(
    map: &ClusterMap,
    topology: &Topology,
    body: DataId,
    profile: ErasureProfile,
    is_full: impl Fn(DriveId) -> bool,
) -> Vec<Option<DriveId>> {
    let width = profile.fragments();
    let is_usable = |id: DriveId, drive: &Drive| drive.is_up && !drive.space.is_bypassed && !is_full(id);
    let is_fast = |id: DriveId, drive: &Drive| is_usable(id, drive) && !drive.is_slow;
    let mut holders = topology.choose_holders(map, body, width, &[], &is_fast);
    if holders.len() < width {
        holders = topology.choose_holders(map, body, width, &holders, &is_usable);
    }
    (0..width).map(|index| holders.get(index).copied()).collect()
}

/// Fills the empty slots of [`choose_holders`] with full drives, whose reserve a pack may use.
pub(crate) fn add_full_holders(
    map: &ClusterMap,
    topology: &Topology,
    body: DataId,
    holders: &mut [Option<DriveId>],
    is_omitted: impl Fn(&Drive) -> bool,
) {
    let chosen = Vec::from_iter(holders.iter().flatten().copied());
    if chosen.len() < holders.len() {
        let is_usable = |_, drive: &Drive| drive.is_up && !is_omitted(drive);
        let all = topology.choose_holders(map, body, holders.len(), &chosen, &is_usable);
        holders.iter_mut().zip(all).for_each(|(slot, drive)| *slot = Some(drive));
    }
}

/// The condition of one slot of a body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SlotHealth {
    Readable,
    /// The fragment is readable, but its holder is being removed.
    Leaving,
    /// The holder is down and expected back.
    Down,
    /// The slot is empty, the fragment is missing or corrupt, or its holder is gone.
    Lost,
}

/// The urgency of a repair. Smaller values go first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Urgency {
    /// Lost fragments are decoded, for a body with this margin.
    Rebuild(i8),
    /// Fragments are copied away from drives that are being removed.
    Evacuate,
    /// Fragments are copied to the drives that placement prefers.
    Rebalance,
}

/// The space of a drive that a new fragment may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SpaceClaim {
    /// Neither the space that is kept for clients nor that which is reserved for PG replicas.
    Ordinary,
    /// Also the space for clients, because the drive replaces a holder that had taken it.
    Inherited,
    /// All space.
    Urgent,
}

/// The new fragments that a body needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RepairPlan {
    pub(crate) urgency: Urgency,
    /// The new holder of each slot, or `None` for a slot that stays.
    pub(crate) holders: Vec<Option<DriveId>>,
}

/// The health of one body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Assessment {
    /// The number of readable fragments minus `k`. The body is unreadable if this is negative.
    pub(crate) margin: i8,
    /// Whether the body stays unreadable even if the holders that are down return.
    pub(crate) is_lost: bool,
    /// The number of whole failure domains that the body can lose.
    pub(crate) domain_margin: u8,
    /// The number of lost or leaving fragments for which there is no drive.
    pub(crate) unplaced: usize,
    pub(crate) plan: Option<RepairPlan>,
}

/// Assesses bodies under one cluster map.
pub(crate) struct RepairPlanner<'a> {
    pub(crate) map: &'a ClusterMap,
    pub(crate) topology: &'a Topology,
    /// Whether a holder has reported a fragment as missing or corrupt.
    pub(crate) is_damaged: &'a dyn Fn(Fragment) -> bool,
    /// Whether a drive has been down for so long that a body without redundancy cannot wait for it.
    pub(crate) is_long_down: &'a dyn Fn(DriveId) -> bool,
    /// Whether a drive lacks space for new fragments.
    pub(crate) is_full: &'a dyn Fn(DriveId) -> bool,
    /// The drives whose free space is reserved for lost PG replicas.
    pub(crate) reserved: &'a BTreeSet<DriveId>,
}

fn holders_of(set: &FragmentSet) -> PerSlot<Option<DriveId>> {
    set.slots.iter().map(|slot| slot.map(|of| DriveId(of.drive))).collect()
}

impl RepairPlanner<'_> {
    pub(crate) fn assess(&self, body: DataId, set: &FragmentSet) -> Assessment {
        let holders = holders_of(set);
        let mut health: PerSlot<SlotHealth> = set.slots.iter().map(|slot| self.health(*slot)).collect();
        let is_readable =
            |index: &usize| matches!(health[*index], SlotHealth::Readable | SlotHealth::Leaving);
        let readable = (0..health.len()).filter(is_readable).filter_map(|index| holders[index]);
        let margin = readable.clone().count() as i8 - set.data as i8;
        let domain_margin = domain_margin(self.topology.domains(), readable, set.data);
        if margin < 0 {
            let down = health.iter().filter(|health| **health == SlotHealth::Down).count() as i8;
            return Assessment { margin, is_lost: margin + down < 0, domain_margin, unplaced: 0, plan: None };
        }
        for (health, holder) in health.iter_mut().zip(&holders) {
            if *health == SlotHealth::Down && margin == 0 && holder.is_some_and(self.is_long_down) {
                *health = SlotHealth::Lost;
            }
        }
        let slots_with =
            |wanted| (0..health.len()).filter(|index| health[*index] == wanted).collect::<Vec<_>>();
        let (lost, leaving) = (slots_with(SlotHealth::Lost), slots_with(SlotHealth::Leaving));
        let replaced = [&lost[..], &leaving].concat();
        let (urgency, new) = if replaced.is_empty() {
            let is_healthy = health.iter().all(|health| *health == SlotHealth::Readable);
            (Urgency::Rebalance, if is_healthy { self.rebalance(body, &holders) } else { Vec::new() })
        } else {
            let new = self.replace(body, &holders, &replaced, set.parity().into(), margin);
            let is_rebuild = lost.iter().any(|index| new[*index].is_some());
            (if is_rebuild { Urgency::Rebuild(margin) } else { Urgency::Evacuate }, new)
        };
        let unplaced = replaced.iter().filter(|index| new[**index].is_none()).count();
        let is_paused = self.map.rebalance_paused && urgency >= Urgency::Evacuate;
        let plan =
            (new.iter().any(Option::is_some) && !is_paused).then_some(RepairPlan { urgency, holders: new });
        Assessment { margin, is_lost: false, domain_margin, unplaced, plan }
    }

    /// Plans to rebuild the lost fragments of a body that has fewer than `k` intact ones. That
    /// succeeds if enough of them are merely corrupt, and in different stripes.
    pub(crate) fn plan_salvage(&self, body: DataId, set: &FragmentSet) -> Option<RepairPlan> {
        let is_lost = |index: &usize| self.health(set.slots[*index]) == SlotHealth::Lost;
        let lost: Vec<usize> = (0..set.slots.len()).filter(is_lost).collect();
        let holders = self.replace(body, &holders_of(set), &lost, set.parity().into(), 0);
        holders.iter().any(Option::is_some).then_some(RepairPlan { urgency: Urgency::Rebuild(0), holders })
    }

    fn health(&self, slot: Option<Fragment>) -> SlotHealth {
        let intact = slot.filter(|fragment| !(self.is_damaged)(*fragment));
        let Some(drive) = intact.and_then(|fragment| self.map.drives.get(&DriveId(fragment.drive))) else {
            return SlotHealth::Lost;
        };
        match (is_storage_drive(drive), drive.is_up) {
            (true, true) => SlotHealth::Readable,
            (true, false) => SlotHealth::Down,
            (false, true) if drive.state == DriveState::Leaving => SlotHealth::Leaving,
            (false, _) => SlotHealth::Lost,
        }
    }

    /// Whether a drive may get a fragment with this claim.
    fn is_usable(&self, id: DriveId, drive: &Drive, claim: SpaceClaim) -> bool {
        let limit = if claim == SpaceClaim::Ordinary { Fullness::BackfillFull } else { Fullness::Full };
        drive.is_up
            && is_storage_drive(drive)
            && drive.space.fullness < limit
            && (claim == SpaceClaim::Urgent || !self.reserved.contains(&id))
            && !(self.is_full)(id)
    }

    /// Finds new holders for the slots `replaced`, as far as there are drives for them.
    fn replace(
        &self,
        body: DataId,
        holders: &[Option<DriveId>],
        replaced: &[usize],
        parity: usize,
        margin: i8,
    ) -> Vec<Option<DriveId>> {
        let mut kept: Vec<DriveId> = (0..holders.len())
            .filter(|index| !replaced.contains(index))
            .filter_map(|index| holders[index])
            .collect();
        let old_holders = || holders.iter().flatten().copied();
        let is_usable = |id: DriveId, drive: &Drive| {
            // The replacement of a corrupt fragment frees as much space as it takes.
            let claim = if margin == 0 || holders.contains(&Some(id)) {
                SpaceClaim::Urgent
            } else if replaces_full_drive(self.map, id, old_holders()) {
                SpaceClaim::Inherited
            } else {
                SpaceClaim::Ordinary
            };
            self.is_usable(id, drive, claim)
        };
        let mut chosen = self.topology.choose_holders(self.map, body, holders.len(), &kept, &is_usable);
        if chosen[kept.len()..]
            .iter()
            .any(|drive| dead_predecessor(self.map, *drive, old_holders()).is_some())
        {
            // That one drive would receive the whole rebuild. Another seed spreads the fragments
            // over all drives, from which rebalancing moves them later.
            chosen =
                self.topology.choose(self.map, &(!body.0).to_le_bytes(), holders.len(), &kept, &is_usable);
        }
        // A domain with more than `m` fragments is a single point of failure. That is accepted only
        // for a body without redundancy, or if the cluster will never offer anything better.
        let domains = self.topology.domains();
        let may_crowd = || margin == 0 || domains.capacity(parity) < holders.len();
        let mut candidates = chosen[kept.len()..].to_vec();
        candidates.retain(|drive| {
            let neighbors = kept.iter().filter(|other| domains.domain(**other) == domains.domain(*drive));
            let is_allowed = neighbors.count() < parity || may_crowd();
            kept.extend(is_allowed.then_some(*drive));
            is_allowed
        });
        // The holder of a corrupt fragment may only get the same slot again. Otherwise it would
        // hold two slots if the replacement of the corrupt fragment failed.
        let mut new = vec![None; holders.len()];
        for index in replaced {
            new[*index] = candidates.extract_if(.., |drive| Some(*drive) == holders[*index]).last();
        }
        let mut candidates = candidates.into_iter();
        for index in replaced {
            new[*index] = new[*index].or_else(|| candidates.next());
        }
        new
    }

    /// Moves fragments to the holders that a new body with this id would get, if those are usable.
    fn rebalance(&self, body: DataId, holders: &[Option<DriveId>]) -> Vec<Option<DriveId>> {
        let wanted = self.topology.preferred_holders(body, holders.len());
        let mut missing = wanted.clone();
        missing.retain(|drive| !holders.contains(&Some(*drive)));
        if missing.is_empty() {
            return Vec::new();
        }
        // Moving only some of the fragments could crowd a failure domain. So could following a
        // placement that lacks a drive which is out.
        let largest_domain =
            |drives: &[DriveId]| count_by_domain(self.topology.domains(), drives.iter().copied())[0];
        let current: Vec<DriveId> = holders.iter().flatten().copied().collect();
        if !missing.iter().all(|id| self.is_usable(*id, &self.map.drives[id], SpaceClaim::Ordinary))
            || largest_domain(&wanted) > largest_domain(&current)
        {
            return Vec::new();
        }
        current.iter().map(|holder| if wanted.contains(holder) { None } else { missing.pop() }).collect()
    }
}

#[cfg(test)]
mod tests;
