//! The statistics that data cores publish for this node's heartbeats.

#![expect(clippy::disallowed_types, reason = "a data core only tries the lock, and never waits for it")]

use std::sync::{Arc, Mutex, PoisonError};

use stria_base::CoreId;
use stria_control::NodeStats;

/// The latest statistics of each data core. Each core writes its own entry without waiting, and any
/// thread may read the total. Clones share the entries.
#[derive(Clone)]
pub struct LocalStats(Arc<[Mutex<NodeStats>]>);

impl LocalStats {
    /// Creates empty statistics for this number of cores.
    #[must_use]
    pub fn new(cores: u16) -> Self {
        Self((0..cores).map(|_| Mutex::default()).collect())
    }

    /// Publishes the statistics of `core`, unless another thread is reading them at this moment.
    /// Cores publish periodically, so a skipped update is soon made up for.
    pub fn set(&self, core: CoreId, stats: NodeStats) {
        if let Ok(mut entry) = self.0[usize::from(core.0)].try_lock() {
            *entry = stats;
        }
    }

    /// Returns the combined statistics of all cores.
    #[must_use]
    pub fn total(&self) -> NodeStats {
        let load = |entry: &Mutex<NodeStats>| *entry.lock().unwrap_or_else(PoisonError::into_inner);
        self.0.iter().map(load).fold(NodeStats::default(), NodeStats::merge)
    }
}
