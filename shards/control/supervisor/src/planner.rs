//! The leader's scans over all PGs. Each result is kept until one of its inputs changes, so an idle
//! cluster costs a comparison of the map per tick.

use std::collections::BTreeSet;

use stria_placement::{ClusterMap, DriveId, PgMapping, RebalanceLimits, plan_changes_with_hold_downs};

use crate::redundancy::unavailable_pgs;

/// The planned mappings, with the limits and hold-downs under which they were planned.
struct Plan {
    limits: RebalanceLimits,
    held_down: BTreeSet<DriveId>,
    mappings: Vec<(u16, PgMapping)>,
}

/// Plans the next mappings and finds the unavailable PGs.
#[derive(Default)]
pub(crate) struct Planner {
    /// The map to which `plan` and `unavailable` refer.
    map: ClusterMap,
    plan: Option<Plan>,
    unavailable: Option<Vec<u16>>,
    /// Number of scans over all PGs so far.
    pub(crate) scans: u64,
}

impl Planner {
    /// As [`plan_changes_with_hold_downs`].
    pub(crate) fn plan_changes(
        &mut self,
        map: &ClusterMap,
        limits: RebalanceLimits,
        held_down: BTreeSet<DriveId>,
    ) -> &[(u16, PgMapping)] {
        self.set_map(map);
        self.plan.take_if(|plan| plan.limits != limits || plan.held_down != held_down);
        let plan = self.plan.get_or_insert_with(|| {
            self.scans += 1;
            let mappings = plan_changes_with_hold_downs(map, limits, &held_down);
            Plan { limits, held_down, mappings }
        });
        &plan.mappings
    }

    /// As [`unavailable_pgs`].
    pub(crate) fn unavailable_pgs(&mut self, map: &ClusterMap) -> &[u16] {
        self.set_map(map);
        self.unavailable.get_or_insert_with(|| {
            self.scans += 1;
            unavailable_pgs(map)
        })
    }

    fn set_map(&mut self, map: &ClusterMap) {
        // Mappings that both maps share are compared by their addresses.
        if self.map != *map {
            (self.map, self.plan, self.unavailable) = (map.clone(), None, None);
        }
    }
}
