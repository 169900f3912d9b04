//! The settings with which a new cluster starts.
//!
//! The leader applies them before it places the PGs, so they hold from the first write. Afterwards
//! only `stria cluster set` changes the settings.

use stria_placement::{ClusterMap, ErasureSetting, MapChange, PairMode, PolicyChange, initial_mappings};

/// The settings that a host's options give to a cluster that it creates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InitialPolicy {
    /// The fixed number of replicas; `None` leaves it automatic.
    pub replicas: Option<u8>,
    /// Whether the two initial hosts are a [pair](PairMode).
    pub is_pair: bool,
}

impl InitialPolicy {
    /// Returns the next change that `map` needs before it gets `pg_count` mappings. A setting that
    /// the initial drives cannot have is skipped, because it must not block the cluster.
    pub(crate) fn due_change(self, map: &ClusterMap, pg_count: u16) -> Option<MapChange> {
        let set = MapChange::SetPolicy;
        let replicas = self.replicas.filter(|_| !map.policy.are_replicas_fixed);
        let replicas = replicas.map(|count| set(PolicyChange::Replicas(Some(count))));
        if let Some(change) = replicas.filter(|change| map.apply(change).is_ok()) {
            return Some(change);
        }
        if !self.is_pair || map.is_pair() || map.hosts().len() != 2 {
            return None;
        }
        if map.erasure_profile().is_some() {
            return Some(set(PolicyChange::Erasure(ErasureSetting::Off)));
        }
        // Only the mappings show whether every PG gets a replica on each host.
        let placed = map.apply(&MapChange::SetMappings(initial_mappings(map, pg_count))).ok()?;
        Some(set(PolicyChange::Pair(PairMode::On))).filter(|change| placed.apply(change).is_ok())
    }
}
