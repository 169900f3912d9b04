//! Shares one [`Topology`] among all maps of a process that place data alike.
//!
//! Each drive applies the Raft log to its own copy of the map. The first to reach a new topology
//! compiles it, and the others find it here. Data cores get it with the map.

#![expect(clippy::disallowed_types, reason = "only the threads that load or change a map take the lock")]

use std::{
    fmt,
    sync::{Arc, Mutex, PoisonError, Weak},
};

use super::Topology;
use crate::ClusterMap;

/// The topologies that some map of this process refers to.
static IN_USE: Mutex<Vec<Weak<Topology>>> = Mutex::new(Vec::new());

/// A map's reference to its compiled topology. It is a cache, so all values are equal.
#[derive(Clone, Default)]
pub struct SharedTopology(Option<Arc<Topology>>);

impl SharedTopology {
    /// Finds or compiles the topology of `map`. It may take a lock, so no data core calls it.
    #[must_use]
    pub fn of(map: &ClusterMap) -> Self {
        if Self::current(map).is_some() {
            return map.compiled.clone();
        }
        let mut in_use = IN_USE.lock().unwrap_or_else(PoisonError::into_inner);
        in_use.retain(|topology| topology.strong_count() > 0);
        let known = in_use.iter().filter_map(Weak::upgrade).find(|topology| topology.describes(map));
        Self(known.or_else(|| {
            let topology = Arc::new(Topology::compile(map));
            in_use.push(Arc::downgrade(&topology));
            Some(topology)
        }))
    }

    /// Whether this refers to the very same `topology`.
    #[must_use]
    pub fn is(&self, topology: &Arc<Topology>) -> bool {
        self.0.as_ref().is_some_and(|own| Arc::ptr_eq(own, topology))
    }

    /// Returns the topology that `map` refers to, unless the map has been edited since.
    pub(super) fn current(map: &ClusterMap) -> Option<&Arc<Topology>> {
        map.compiled.0.as_ref().filter(|topology| topology.describes(map))
    }
}

impl PartialEq for SharedTopology {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for SharedTopology {}

impl fmt::Debug for SharedTopology {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedTopology").finish_non_exhaustive()
    }
}
