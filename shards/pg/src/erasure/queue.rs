//! Remembers where in its PGs a shard has bodies to repair, and which come first.
//!
//! The queue holds ranges of body ids, so its size does not depend on the number of bodies. Each PG
//! has at most two for each urgency: the range that is being repaired, and the one that collects
//! further findings. A new survey therefore never sends the repairs back to the start.

use std::{collections::BTreeMap, time::Duration};

use stria_base::{DataId, PgId};

use crate::fragments::placement::Urgency;

/// The bodies from `first` to `last`, inclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BodyRange {
    pub(super) first: DataId,
    pub(super) last: DataId,
}

impl BodyRange {
    pub(super) const ALL: Self = Self { first: DataId(0), last: DataId(u128::MAX) };

    pub(super) fn of(body: DataId) -> Self {
        Self { first: body, last: body }
    }

    fn hull(self, other: Self) -> Self {
        Self { first: self.first.min(other.first), last: self.last.max(other.last) }
    }
}

/// The repairs of one urgency in one PG. Smaller values go first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RepairGroup {
    pub(super) urgency: Urgency,
    pub(super) pg: PgId,
}

#[derive(Default)]
struct QueuedRanges {
    /// The rest of the range that is being repaired.
    active: Option<BodyRange>,
    found: Option<BodyRange>,
}

/// The repairs that one shard has yet to finish.
#[derive(Default)]
pub(super) struct RepairQueue {
    ranges: BTreeMap<RepairGroup, QueuedRanges>,
    /// The groups in which a repair has failed, and when they may begin their next range.
    retry_at: BTreeMap<RepairGroup, Duration>,
    /// The bodies that are being repaired.
    pub(super) running: BTreeMap<DataId, RepairGroup>,
}

impl RepairQueue {
    pub(super) fn add(&mut self, group: RepairGroup, range: BodyRange) {
        let ranges = self.ranges.entry(group).or_default();
        if ranges.active.is_none_or(|active| active.hull(range) != active) {
            ranges.found = Some(ranges.found.map_or(range, |found| found.hull(range)));
        }
    }

    /// Returns the most urgent group that can proceed, and its range.
    pub(super) fn next(
        &mut self,
        now: Duration,
        is_serving: impl Fn(PgId) -> bool,
    ) -> Option<(RepairGroup, BodyRange)> {
        self.retry_at.retain(|_, at| now < *at);
        self.ranges.iter_mut().filter(|(group, _)| is_serving(group.pg)).find_map(|(group, ranges)| {
            if ranges.active.is_none() && !self.retry_at.contains_key(group) {
                ranges.active = ranges.found.take();
            }
            Some((*group, ranges.active?))
        })
    }

    /// Notes that the repairs of `group` have begun for all bodies up to `last`.
    pub(super) fn advance(&mut self, group: RepairGroup, last: DataId) {
        let Some(ranges) = self.ranges.get_mut(&group) else { return };
        let unfinished = ranges.active.filter(|active| last < active.last);
        ranges.active = unfinished.map(|active| BodyRange { first: DataId(last.0 + 1), ..active });
        if ranges.active.is_none() && ranges.found.is_none() {
            self.ranges.remove(&group);
        }
    }

    /// Delays the next range of `group`, so that repairs which keep failing do not starve others.
    pub(super) fn delay(&mut self, group: RepairGroup, until: Duration) {
        self.retry_at.insert(group, until);
    }

    pub(super) fn retain_pgs(&mut self, is_kept: impl Fn(PgId) -> bool) {
        self.ranges.retain(|group, _| is_kept(group.pg));
    }

    pub(super) fn is_finished(&self, group: RepairGroup) -> bool {
        !self.ranges.contains_key(&group) && self.running.values().all(|running| *running != group)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ranges.is_empty() && self.running.is_empty()
    }

    /// Returns the number of PGs that have queued repairs of `urgency`.
    pub(super) fn count_pgs(&self, urgency: Urgency) -> usize {
        self.ranges.keys().filter(|group| group.urgency == urgency).count()
    }

    /// Returns the number of running repairs that are at least as urgent as `urgency`.
    pub(super) fn count_running(&self, urgency: Urgency) -> usize {
        self.running.values().filter(|group| group.urgency <= urgency).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REBUILDS: RepairGroup = RepairGroup { urgency: Urgency::Rebuild(2), pg: PgId(1) };
    const URGENT: RepairGroup = RepairGroup { urgency: Urgency::Rebuild(1), pg: PgId(2) };

    fn range(first: u128, last: u128) -> BodyRange {
        BodyRange { first: DataId(first), last: DataId(last) }
    }

    fn next(queue: &mut RepairQueue, seconds: u64) -> Option<(RepairGroup, BodyRange)> {
        queue.next(Duration::from_secs(seconds), |_| true)
    }

    #[test]
    fn repeated_surveys_do_not_starve_repairs() {
        let mut queue = RepairQueue::default();
        for step in 0..=100 {
            (0..=100).for_each(|id| queue.add(REBUILDS, range(id, id)));
            assert_eq!(next(&mut queue, 0), Some((REBUILDS, range(step, 100))));
            queue.advance(REBUILDS, DataId(step));
        }
        assert_eq!(next(&mut queue, 0), Some((REBUILDS, range(0, 99))));
    }

    #[test]
    fn a_more_urgent_finding_interrupts_a_range_which_then_resumes() {
        let mut queue = RepairQueue::default();
        queue.add(REBUILDS, BodyRange::ALL);
        next(&mut queue, 0);
        queue.advance(REBUILDS, DataId(9));
        queue.add(URGENT, range(5, 5));
        assert_eq!(next(&mut queue, 0), Some((URGENT, range(5, 5))));
        queue.advance(URGENT, DataId(7));
        assert_eq!(next(&mut queue, 0), Some((REBUILDS, range(10, u128::MAX))));
        queue.advance(REBUILDS, DataId(u128::MAX));
        assert!(queue.is_empty());
    }

    #[test]
    fn a_failing_or_unavailable_group_lets_others_run() {
        let mut queue = RepairQueue::default();
        queue.add(REBUILDS, range(1, 1));
        queue.add(URGENT, range(2, 2));
        assert_eq!(queue.next(Duration::ZERO, |pg| pg != URGENT.pg), Some((REBUILDS, range(1, 1))));
        queue.delay(URGENT, Duration::from_secs(1));
        assert_eq!(next(&mut queue, 0), Some((REBUILDS, range(1, 1))));
        assert_eq!(next(&mut queue, 1), Some((URGENT, range(2, 2))));
    }
}
