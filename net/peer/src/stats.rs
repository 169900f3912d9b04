//! The statistics that data cores publish for this node's heartbeats.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
};

use stria_base::CoreId;
use stria_control::NodeStats;

/// One core's [`NodeStats`]. A `flush_us` of zero stands for `None`.
#[derive(Default)]
struct AtomicStats {
    flush_us: AtomicU64,
    pgs_backfilling: AtomicU64,
    lagging_replicas: AtomicU64,
    is_full: AtomicBool,
    used_bytes: AtomicU64,
    lag_records: AtomicU64,
    corrupt_replicas: AtomicU64,
}

/// The latest statistics of each data core. Each core writes its own entry without locking, and any
/// thread may read the total. Clones share the entries.
#[derive(Clone)]
pub struct LocalStats(Arc<[AtomicStats]>);

impl LocalStats {
    /// Creates empty statistics for this number of cores.
    #[must_use]
    pub fn new(cores: u16) -> Self {
        Self((0..cores).map(|_| AtomicStats::default()).collect())
    }

    /// Publishes the statistics of `core`.
    pub fn set(&self, core: CoreId, stats: NodeStats) {
        let entry = &self.0[usize::from(core.0)];
        entry.flush_us.store(stats.flush_us.unwrap_or(0), Relaxed);
        entry.pgs_backfilling.store(stats.pgs_backfilling, Relaxed);
        entry.lagging_replicas.store(stats.lagging_replicas, Relaxed);
        entry.is_full.store(stats.is_full, Relaxed);
        entry.used_bytes.store(stats.used_bytes, Relaxed);
        entry.lag_records.store(stats.lag_records, Relaxed);
        entry.corrupt_replicas.store(stats.corrupt_replicas, Relaxed);
    }

    /// Returns the combined statistics of all cores.
    #[must_use]
    pub fn total(&self) -> NodeStats {
        let load = |entry: &AtomicStats| NodeStats {
            flush_us: Some(entry.flush_us.load(Relaxed)).filter(|micros| *micros > 0),
            pgs_backfilling: entry.pgs_backfilling.load(Relaxed),
            lagging_replicas: entry.lagging_replicas.load(Relaxed),
            is_full: entry.is_full.load(Relaxed),
            used_bytes: entry.used_bytes.load(Relaxed),
            lag_records: entry.lag_records.load(Relaxed),
            corrupt_replicas: entry.corrupt_replicas.load(Relaxed),
        };
        self.0.iter().map(load).fold(NodeStats::default(), NodeStats::merge)
    }
}
