//! The leader's scans over all PGs. Each result is kept until one of its inputs changes, so an idle
//! cluster costs a comparison of the map per tick.

use stria_placement::{ClusterMap, PgMapping, PlanningHints, RebalanceLimits, plan_changes_with_hints};

use crate::redundancy::unavailable_pgs;

/// The planned mappings, with the limits and hints under which they were planned.
struct Plan {
    limits: RebalanceLimits,
    hints: PlanningHints,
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
    /// As [`plan_changes_with_hints`].
    pub(crate) fn plan_changes(
        &mut self,
        map: &ClusterMap,
        limits: RebalanceLimits,
        hints: PlanningHints,
    ) -> &[(u16, PgMapping)] {
        self.set_map(map);
        self.plan.take_if(|plan| plan.limits != limits || plan.hints != hints);
        let plan = self.plan.get_or_insert_with(|| {
            self.scans += 1;
            let mappings = plan_changes_with_hints(map, limits, &hints);
            Plan { limits, hints, mappings }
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
