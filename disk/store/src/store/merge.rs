//! Which runs of each PG the next checkpoint replaces by one.
//!
//! Invariant: a new run lies beside the runs it replaces until the superblock names it, so a checkpoint merges no more than
//! there is room for: on a full volume a few PGs at a time, those with the most runs first. Runs on the owner core.

use std::{cmp::Reverse, collections::BTreeMap};

use stria_base::PgId;
use stria_env::Env;

use crate::{
    index::{
        manifest::{Entry, MANIFEST_BYTES_MAX, Manifest, stored_bytes},
        run::Run,
    },
    store::Store,
};

/// When a PG has this many runs, some or all of them are merged.
const RUNS_MAX: usize = 6;

impl<E: Env> Store<E> {
    /// How many of its newest runs each PG replaces by one new run. PGs that replace none are left out.
    pub(crate) fn merges(&self, manifest: &Manifest) -> BTreeMap<PgId, usize> {
        if self.0.checkpoints.is_low_on_space.get() {
            return BTreeMap::new();
        }
        let volume = &self.0.own_volumes[0];
        // A manifest that is half full has no room for many more runs: PGs that take more than their share are merged whole.
        let half = MANIFEST_BYTES_MAX.min(volume.geometry.segment_bytes() / 2) / 2;
        let bytes: u64 = manifest.entries.iter().map(Entry::stored_bytes).sum();
        let share = if bytes > half { half / manifest.entries.len() as u64 } else { u64::MAX };
        let mut worn: Vec<(&Vec<Run>, PgId, usize)> = Vec::new();
        for entry in &manifest.entries {
            let Some(Some(pg)) = self.0.pgs.get(usize::from(entry.pg.0)) else { continue };
            let (is_paged, keeps_runs) = (pg.borrow().pages.is_paged, pg.borrow().keeps_runs);
            // Nobody should wait long for a shutdown: merging runs can wait for the next start, unless there are very many.
            let can_wait = self.is_stopping() && entry.runs.len() < 2 * RUNS_MAX;
            let is_in_the_way =
                entry.runs.iter().flat_map(|run| &run.extents).any(|extent| volume.is_defragmenting(extent));
            // Merging shortens an entry only by its newer runs: while these are a small part of it, each checkpoint would merge the
            // PG again for nothing.
            let newer_bytes = entry.runs.split_last().map_or(0, |(_, newer)| stored_bytes(newer));
            let is_long = entry.stored_bytes() > share && 4 * newer_bytes > entry.stored_bytes();
            let count = if is_in_the_way || is_long {
                entry.runs.len()
            } else if is_paged {
                count_of_paged(&entry.runs)
            } else {
                count_of_resident(&entry.runs)
            };
            if count > 0 && !keeps_runs && !can_wait {
                worn.push((&entry.runs, entry.pg, count));
            }
        }
        worn.sort_by_key(|(runs, ..)| Reverse(runs.len()));
        // Merged runs take at most three quarters of the room; the rest is for runs of changed rows.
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
}

/// How many runs are merged of a PG whose rows are in memory: all when there are many, or when the newer runs outweigh the
/// oldest one.
fn count_of_resident(runs: &[Run]) -> usize {
    let Some((base, deltas)) = runs.split_last() else { return 0 };
    let delta_bytes: u64 = deltas.iter().map(|run| run.bytes).sum();
    if runs.len() >= RUNS_MAX || delta_bytes > base.bytes { runs.len() } else { 0 }
}

/// How many runs of a paged PG are merged: none while there are few, else the newest two, and further ones for as long as the
/// next run is at most twice as large as all newer ones together. Merging all runs would be much to read and write.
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
