//! The merge policy: which runs of each PG the next checkpoint replaces with a single run.
//!
//! Old and new runs coexist until the superblock switches over, so a checkpoint merges only as much
//! as there is free space for. On a full volume it merges a few PGs at a time, starting with those
//! that have the most runs. Runs on the owner shard.

use std::{cmp::Reverse, collections::BTreeMap, ops::Range};

use stria_base::PgId;
use stria_env::Env;

use crate::{
    index::{
        manifest::{Entry, MANIFEST_BYTES_MAX, Manifest, stored_bytes},
        memory::Changed,
        pg::Pg,
        run::Run,
    },
    store::Store,
};

/// When a PG has this many runs, some or all of them are merged.
const RUNS_MAX: usize = 6;
/// A resident PG keeps its oldest run while that is this many times as large as all newer ones.
const BASE_RUN_FACTOR: u64 = 4;
/// Fewer obsolete rows than this take too little memory to merge all runs of a PG for it.
const OBSOLETE_ROWS_MIN: u64 = 256;
/// Passing fewer tombstones than this costs less than a checkpoint.
const SCANNED_TOMBSTONES_MIN: u64 = 4096;

impl<E: Env> Store<E> {
    /// Requests a checkpoint that replaces a run whose corrupt page can be restored from parity.
    pub(crate) fn rewrite_run(&self, id: u64) {
        self.0.checkpoints.corrupt_runs.borrow_mut().insert(id);
        self.0.checkpoints.wanted.set(true);
    }

    /// Records that one step of a scan has passed tombstones, and its range if it had nothing else.
    /// Requests a checkpoint once a merge would have been cheaper than the scans.
    pub(crate) fn note_tombstones(&self, id: PgId, count: usize, empty: Option<Range<Vec<u8>>>) {
        let mut pg = self.pg(id).borrow_mut();
        if let Some(range) = empty {
            pg.pages.empty_ranges.insert(range);
        }
        let was_due = slows_scans(&pg);
        pg.pages.scanned_tombstones += count as u64;
        if !was_due && slows_scans(&pg) {
            self.0.checkpoints.wanted.set(true);
        }
    }

    /// Whether a run of `entry` waits to be replaced.
    pub(crate) fn has_corrupt_run(&self, entry: &Entry) -> bool {
        entry.runs.iter().any(|run| self.0.checkpoints.corrupt_runs.borrow().contains(&run.id))
    }

    /// For each PG that merges runs, the number of newest runs to merge.
    pub(crate) fn merges(&self, manifest: &Manifest) -> BTreeMap<PgId, usize> {
        if self.0.checkpoints.is_low_on_space.get() {
            return BTreeMap::new();
        }
        let volume = &self.0.own_volumes[0];
        // A half-full manifest cannot hold many more runs, so PGs that use more than their share of
        // it are merged completely.
        let half = MANIFEST_BYTES_MAX.min(volume.geometry.segment_bytes() / 2) / 2;
        let bytes: u64 = manifest.entries.iter().map(Entry::stored_bytes).sum();
        let share = if bytes > half { half / manifest.entries.len() as u64 } else { u64::MAX };
        let is_memory_short = self.run_index_bytes() > self.0.index_bytes_max.get() / 2;
        let is_low = volume.is_low();
        let mut worn: Vec<(&Vec<Run>, PgId, usize)> = Vec::new();
        for entry in &manifest.entries {
            let Some(Some(pg)) = self.0.pgs.get(usize::from(entry.pg.0)) else { continue };
            let (is_paged, keeps_runs) = (pg.borrow().pages.is_paged, pg.borrow().keeps_runs);
            // Keep shutdowns fast: merging can wait until after the next startup, unless there are
            // very many runs.
            let can_wait = self.is_stopping() && entry.runs.len() < 2 * RUNS_MAX;
            let is_in_the_way =
                entry.runs.iter().flat_map(|run| &run.extents).any(|extent| volume.is_defragmenting(extent));
            // Merging shrinks an entry only by the size of its newer runs. If these are a small
            // part of it, every checkpoint would merge the PG again to no effect.
            let newer_bytes = entry.runs.split_last().map_or(0, |(_, newer)| stored_bytes(newer));
            let is_long = entry.stored_bytes() > share && 4 * newer_bytes > entry.stored_bytes();
            let frees_memory =
                is_memory_short && is_paged && has_many_obsolete_rows(&pg.borrow(), &entry.runs);
            // If there is no space for this merge, scans have to earn another attempt.
            let speeds_scans = slows_scans(&pg.borrow());
            if speeds_scans {
                pg.borrow_mut().pages.scanned_tombstones = 0;
            }
            let count =
                if is_in_the_way || is_long || frees_memory || speeds_scans || self.has_corrupt_run(entry) {
                    entry.runs.len()
                } else if is_paged || (keeps_base_run(&pg.borrow(), &entry.runs) && !is_low) {
                    count_of_paged(&entry.runs)
                } else {
                    count_of_resident(&entry.runs)
                };
            if count > 0 && !keeps_runs && !can_wait {
                worn.push((&entry.runs, entry.pg, count));
            }
        }
        worn.sort_by_key(|(runs, ..)| Reverse(runs.len()));
        // Merged runs take at most three quarters of the space; the rest is for runs of changed
        // rows.
        let mut available_bytes = volume.checkpoint_free_bytes() / 4 * 3;
        let mut merges = BTreeMap::new();
        for (runs, pg, count) in worn {
            if let Some(left) = available_bytes.checked_sub(runs[..count].iter().map(|run| run.bytes).sum()) {
                available_bytes = left;
                merges.insert(pg, count);
            }
        }
        merges
    }

    /// The memory of the block indexes and Bloom filters of all runs, which paging cannot evict.
    fn run_index_bytes(&self) -> u64 {
        let of_pg = |pg: &Pg| pg.pages.views.iter().map(|view| view.bytes()).sum::<u64>();
        self.0.pgs.iter().flatten().map(|pg| of_pg(&pg.borrow())).sum()
    }
}

/// Whether scans have passed as many tombstones as a merge of all runs would read rows. Such merges
/// thus at most double the work that the tombstones cause.
pub(crate) fn slows_scans(pg: &Pg) -> bool {
    let scanned = pg.pages.scanned_tombstones;
    scanned >= SCANNED_TOMBSTONES_MIN
        && scanned >= pg.pages.views.iter().map(|view| view.run.rows).sum::<u64>()
}

/// Whether a quarter of the rows in `runs` and in a run of the PG's changes would be tombstones, or
/// rows that have been deleted or replaced. Only a merge of all runs drops them all.
fn has_many_obsolete_rows(pg: &Pg, runs: &[Run]) -> bool {
    let stored = runs.iter().map(|run| run.rows).sum::<u64>() + pg.changed.as_ref().map_or(0, Changed::len);
    stored.saturating_sub(pg.rows) >= OBSOLETE_ROWS_MIN.max(stored / 4)
}

/// Whether a resident PG has changed so little that it merges only its newer runs, as a paged PG
/// does. Rewriting all rows would make the cost of a change grow with the PG.
fn keeps_base_run(pg: &Pg, runs: &[Run]) -> bool {
    let Some((base, deltas)) = runs.split_last() else { return false };
    let delta_bytes: u64 = deltas.iter().map(|run| run.bytes).sum();
    base.bytes > BASE_RUN_FACTOR * delta_bytes
        && pg.pages.views.len() == runs.len()
        && !has_many_obsolete_rows(pg, runs)
}

/// How many runs are merged of a PG whose rows are in memory: all when there are many, or when the
/// newer runs outweigh the oldest one.
fn count_of_resident(runs: &[Run]) -> usize {
    let Some((base, deltas)) = runs.split_last() else { return 0 };
    let delta_bytes: u64 = deltas.iter().map(|run| run.bytes).sum();
    if runs.len() >= RUNS_MAX || delta_bytes > base.bytes { runs.len() } else { 0 }
}

/// How many runs of a paged PG are merged: none while there are few, else the newest two, and
/// further ones for as long as the next run is at most twice as large as all newer ones together.
/// Merging all runs would be much to read and write.
fn count_of_paged(runs: &[Run]) -> usize {
    if runs.len() < RUNS_MAX {
        return 0;
    }
    let (mut count, mut bytes) = (0, 0);
    while let Some(run) = runs.get(count)
        && (count < 2 || run.bytes <= 2 * bytes)
    {
        (count, bytes) = (count + 1, bytes + run.bytes);
    }
    count
}
