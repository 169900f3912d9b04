//! Predicts where rebalancing will put the PGs of a map, for `stria cluster plan`.

use std::{collections::BTreeMap, sync::Arc};

use crate::{ClusterMap, DriveId, PgMapping, Topology, plan::target_set};

/// The outcome of rebalancing a map.
#[derive(Debug)]
pub struct Forecast {
    /// The map once every PG is on its target set.
    pub map: ClusterMap,
    /// Number of PGs that each drive receives.
    pub backfills: BTreeMap<DriveId, usize>,
}

impl Forecast {
    /// Predicts the outcome for `map`, assuming that all storage drives are up.
    #[must_use]
    pub fn of(map: &ClusterMap) -> Self {
        let mut forecast = Self { map: map.clone(), backfills: BTreeMap::new() };
        let topology = Topology::of(map);
        for (pg, mapping) in (0..).zip(&mut forecast.map.pgs) {
            let acting = target_set(map, &topology, pg, &mapping.acting);
            for id in acting.iter().filter(|id| !mapping.acting.contains(id)) {
                *forecast.backfills.entry(*id).or_default() += 1;
            }
            let primary = acting.first().copied().unwrap_or_default();
            *mapping = Arc::new(PgMapping {
                epoch: mapping.epoch,
                primary,
                last_acting: acting.clone(),
                acting,
                ..PgMapping::default()
            });
        }
        forecast
            .map
            .drives
            .values_mut()
            .for_each(|drive| drive.is_up |= drive.state != crate::DriveState::Out);
        forecast
    }
}
