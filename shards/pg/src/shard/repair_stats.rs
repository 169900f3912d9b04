//! Counters of the repairs that one shard has made.

use std::cell::Cell;

/// The repairs of one shard since it started.
#[derive(Clone, Copy, Debug, Default)]
pub struct RepairStats {
    /// Number of corrupt bodies and fragments that were restored from the other copies.
    pub bodies_repaired: u64,
    /// Total length of those bodies, in bytes.
    pub body_bytes_repaired: u64,
    /// Number of failed attempts to repair a body.
    pub body_repair_failures: u64,
    /// Number of replicas that were backfilled because their WAL or index was damaged.
    pub damaged_pgs_repaired: u64,
    /// Number of completed backfills that compared only the changed keys.
    pub catch_ups: u64,
    /// Number of completed backfills that compared all keys.
    pub full_backfills: u64,
    /// Number of rows that this shard's backfills of both kinds have examined: on their sources,
    /// here, and on the replicas that confirm deletions. The lookup of an absent row counts too.
    pub backfill_rows_examined: u64,
    /// Number of missing or differing rows that this shard's backfills have copied.
    pub backfill_rows_copied: u64,
    /// Number of completed comparisons of a PG's replicas, on its primary.
    pub comparisons: u64,
    /// Number of rows in which those comparisons found the replicas to differ.
    pub rows_differing: u64,
    /// Number of replicas on this shard that were backfilled because they were outvoted.
    pub resyncs: u64,
    /// Number of PGs whose last comparison found a difference that needs an operator.
    pub inconsistent_pgs: u64,
}

/// The counters behind [`RepairStats`].
#[derive(Default)]
pub(crate) struct RepairCounters(Cell<RepairStats>);

impl RepairCounters {
    pub(crate) fn get(&self) -> RepairStats {
        self.0.get()
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut RepairStats)) {
        let mut stats = self.0.get();
        change(&mut stats);
        self.0.set(stats);
    }
}
