//! Collects the sizes of the PGs on the Raft leader, and balances the drives by them once a minute.
//!
//! Only its primary reports a PG, so it is missing from the heartbeats for a few seconds after that
//! role has moved. The leader therefore uses the largest report of a whole period.

use std::{collections::BTreeMap, time::Duration};

use stria_placement::{ClusterMap, MapChange, PgSizes, plan_exceptions};

use crate::MonoTime;

/// The time between two measurements of the sizes of a shard's PGs.
pub const PG_SIZE_INTERVAL: Duration = Duration::from_secs(10);
/// The time for which reports are collected.
const PERIOD: Duration = Duration::from_secs(60);

/// The reports of the current period.
#[derive(Default)]
pub(crate) struct Balancer {
    started_at: Option<MonoTime>,
    sizes: PgSizes,
}

impl Balancer {
    /// Adds the latest report of each drive.
    pub(crate) fn observe<'a>(&mut self, reports: impl Iterator<Item = &'a PgSizes>, now: MonoTime) {
        self.started_at.get_or_insert(now);
        for (pg, bytes) in reports.flatten() {
            let largest = self.sizes.entry(*pg).or_default();
            *largest = (*largest).max(*bytes);
        }
    }

    /// Ends the period if it is over, and plans unless the size of some PG is unknown.
    pub(crate) fn due_change(&mut self, map: &ClusterMap, now: MonoTime) -> Option<MapChange> {
        self.started_at.take_if(|at| now.duration_since(*at) >= PERIOD)?;
        let sizes = std::mem::take(&mut self.sizes);
        let is_empty = sizes.is_empty() && map.exceptions.is_empty();
        if is_empty || !map.pgs.iter().all(|mapping| mapping.is_available(map)) {
            return None;
        }
        let pg_bytes: Option<BTreeMap<u16, u64>> =
            sizes.into_iter().map(|(pg, bytes)| Some((pg, bytes?))).collect();
        let changes = plan_exceptions(map, &pg_bytes?);
        (!changes.is_empty()).then_some(MapChange::SetExceptions(changes))
    }
}
