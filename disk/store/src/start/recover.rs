//! Loads a checkpoint: the manifest of a volume and its runs.
//!
//! Invariant: every block is verified before its rows are used, and corruption is always reported.
//! Used only at startup, by the shard that owns the volume.

use std::collections::VecDeque;

use stria_base::VolumeId;
use stria_env::{Env, yield_now};

use crate::{
    error::StoreError,
    index::{
        manifest::{self, Entry, Manifest},
        memory::{IndexBuilder, MetaIndex},
        packed::RowView,
        recovered::{CheckpointRows, Counts, ReplayedChanges},
        row_summary::summarize,
        run_reader::{Medium, MergedRuns, read_index},
        view::RunView,
    },
    row::{BodyRef, Extent},
    space::{
        io::read_padded,
        superblock::{VolumeInfo, Writers},
    },
    start::report::ReplayReport,
};

/// This many indexes of runs are read at once.
const INDEXES_IN_FLIGHT: usize = 4;

/// How much of the index may be kept in memory.
#[derive(Clone, Copy, Debug)]
pub struct IndexBudget {
    /// The number of shards of the drive.
    pub shards: u16,
    /// The memory limit for this shard's rows, in bytes. PGs beyond it are paged.
    pub index_bytes_max: u64,
}

impl IndexBudget {
    /// No limit: all rows are kept in memory.
    pub const UNLIMITED: Self = Self { shards: 1, index_bytes_max: u64::MAX };
}

/// Reads and verifies the runs of a volume, entry after entry of its manifest.
pub(crate) struct CheckpointReader<'a, E: Env> {
    medium: Medium<'a, E>,
    info: VolumeInfo,
    budget: IndexBudget,
}

impl<'a, E: Env> CheckpointReader<'a, E> {
    pub(crate) fn new(medium: Medium<'a, E>, info: VolumeInfo, budget: IndexBudget) -> Self {
        Self { medium, info, budget }
    }

    /// The memory budget that remains after the rows loaded so far.
    pub(crate) fn budget(&self) -> IndexBudget {
        self.budget
    }

    /// Reads the runs that an entry of the manifest references. Rows of a PG beyond the memory
    /// budget are counted, not kept; `log` has the changes of this PG that were read from the log.
    pub(crate) async fn read(
        &mut self,
        entry: &Entry,
        log: &ReplayedChanges,
        report: &mut ReplayReport,
    ) -> Result<CheckpointRows, StoreError> {
        let (volume, budget) = (self.info.identity.volume, &mut self.budget);
        let run_bytes: u64 = entry.runs.iter().map(|run| run.bytes).sum();
        report.run_rows += entry.runs.iter().map(|run| run.rows).sum::<u64>();
        report.run_bytes += run_bytes;
        let rows_are_local = self.info.writers == Writers::Shards(budget.shards);
        let is_home = entry.pg.owner(budget.shards) == volume.owner(budget.shards);
        let pages = rows_are_local && is_home && !entry.needs_repair && run_bytes > budget.index_bytes_max;
        let uuid = self.info.identity.store_uuid;
        let mut base = base_of(self.medium, uuid, entry, volume, pages.then_some(log)).await?;
        if base.is_corrupt && base.is_paged {
            // A corrupt PG cannot be paged, so its valid rows stay in memory.
            base = base_of(self.medium, uuid, entry, volume, None).await?;
        }
        let kept = base.index.bytes() + base.views.iter().map(RunView::bytes).sum::<u64>();
        budget.index_bytes_max = budget.index_bytes_max.saturating_sub(kept);
        report.corrupt_checkpoints += u64::from(base.is_corrupt);
        report.restored_checkpoints += u64::from(base.is_restored);
        Ok(base)
    }
}

/// The indexes of all runs of a volume, by PG, without rows; `None` when one of them fails
/// verification.
pub(crate) async fn read_views<E: Env>(
    medium: Medium<'_, E>,
    info: &VolumeInfo,
    manifest: &Manifest,
) -> Result<Option<Vec<CheckpointRows>>, StoreError> {
    let mut unread = manifest.runs();
    let mut indexes: VecDeque<_> =
        unread.by_ref().take(INDEXES_IN_FLIGHT).map(|run| read_index(medium, run)).collect();
    let mut bases = Vec::new();
    for entry in &manifest.entries {
        let mut base = CheckpointRows::of(entry, info.identity.volume);
        for run in &entry.runs {
            let Some(index) = indexes.pop_front() else { return Ok(None) };
            let index = index.await.ok_or(StoreError::Failed)?;
            indexes.extend(unread.next().map(|run| read_index(medium, run)));
            let Some(view) = RunView::parse(info.identity.store_uuid, entry.pg, run, &index) else {
                return Ok(None);
            };
            base.views.push(view);
        }
        (base.is_paged, base.is_unread) = (true, true);
        bases.push(base);
    }
    Ok(Some(bases))
}

/// The number of rows merged per step while loading. A step takes about a millisecond, which
/// concurrent reads may have to wait.
const ROWS_PER_STEP: usize = 2048;

/// Loads the runs of one manifest entry.
///
/// If the PG is to stay paged, `paged` holds its changes from the log. Rows are then only counted,
/// except those that the log changed. The log may also hold changes older than the runs: after two
/// changes of the shard count, the replay position stays put while the runs absorb another shard's
/// log. Such keys are reported as [`CheckpointRows::outdated`], because no newer row in memory
/// would override them.
async fn base_of<E: Env>(
    medium: Medium<'_, E>,
    uuid: u128,
    entry: &Entry,
    volume: VolumeId,
    paged: Option<&ReplayedChanges>,
) -> Result<CheckpointRows, StoreError> {
    let mut merged = MergedRuns::open(medium, uuid, entry).await?;
    let mut base = CheckpointRows::of(entry, volume);
    let mut rows = IndexBuilder::default();
    while merged.read_more().await? {
        merged.step(ROWS_PER_STEP, |key, found| match (found.row, paged) {
            (None, None) => base.tombstones.insert(key, (found.seq, found.hlc)),
            (Some(row), None) => {
                rows.push(key, &row);
                base.counts.add(key, &row);
            }
            (row, Some(slots)) => {
                let seq = slots.get(key).map(|slot| slot.seq);
                if seq.is_none_or(|seq| seq < found.seq) {
                    base.outdated.extend(seq.map(|_| key.into()));
                    row.iter().for_each(|row| base.counts.add(key, row));
                }
            }
        });
        yield_now().await;
    }
    (base.is_corrupt, base.is_restored) = (merged.is_corrupt, merged.is_restored);
    base.index = rows.finish();
    base.views = merged.into_views();
    base.is_paged = paged.is_some();
    Ok(base)
}

impl Counts {
    /// Adds a visible row to the counts of its PG.
    pub(crate) fn add(&mut self, key: &[u8], row: &RowView<'_>) {
        self.key_usage.add(key, &summarize(key, row));
        self.log_usage.add(&row.location);
        self.extents.append(&mut extents_of(row));
    }

    /// Subtracts a replaced or deleted row from the counts of its PG.
    pub(crate) fn drop_row(&mut self, key: &[u8], row: &RowView<'_>) {
        self.key_usage.remove(key, &summarize(key, row));
        self.log_usage.remove(&row.location);
        self.gone.append(&mut extents_of(row));
    }

    /// The extents that the PG's current rows reference. An extent of a replaced row is subtracted
    /// only once, because a rewritten row may reference it again.
    pub(crate) fn into_extents(self) -> Vec<Extent> {
        let (mut extents, mut gone) = (self.extents, self.gone);
        if gone.is_empty() {
            return extents;
        }
        extents.sort_unstable();
        gone.sort_unstable();
        let mut gone = gone.into_iter().peekable();
        extents.retain(|extent| gone.next_if_eq(extent).is_none());
        assert!(gone.next().is_none(), "every removed extent was counted");
        extents
    }
}

/// The extents that hold the body of a row; none when the row has no body or an inline one.
pub(crate) fn extents_of(row: &RowView<'_>) -> Vec<Extent> {
    match row.has_extents().then(|| row.body()) {
        Some(BodyRef::Extents(body)) => body.extents.clone(),
        _ => Vec::new(),
    }
}

/// Loads all rows of a paged PG, because the logs of other shards may contain changes to them.
pub(crate) async fn load_whole<E: Env>(
    medium: Medium<'_, E>,
    uuid: u128,
    base: &mut CheckpointRows,
) -> Result<(), StoreError> {
    if !base.is_paged {
        return Ok(());
    }
    let entry = Entry {
        pg: base.pg,
        needs_repair: base.needs_repair,
        version: base.version,
        pg_seq: base.pg_seq,
        runs: base.views.iter().map(|view| view.run.clone()).collect(),
    };
    *base = base_of(medium, uuid, &entry, base.volume, None).await?;
    Ok(())
}

/// Returns the first valid copy of the current manifest, or `None` if there is none. Both copies
/// are read, so that a corrupt one is reported while the other is still good.
pub(crate) async fn read_manifest<E: Env>(
    env: &E,
    disk: &E::Disk,
    info: &VolumeInfo,
    report: &mut ReplayReport,
) -> Result<Option<Manifest>, StoreError> {
    let Some(named) = info.manifest else { return Ok(None) };
    let mut found = None;
    let (uuid, volume) = (info.identity.store_uuid, info.identity.volume);
    for offset in named.offsets {
        let bytes = match read_padded(env, disk, volume, offset, named.bytes as usize).await {
            Ok(bytes) => bytes,
            Err(StoreError::Io { .. }) => Vec::new(),
            Err(other) => return Err(other),
        };
        let is_intact = manifest::hash(uuid, &bytes) == named.hash;
        let manifest = is_intact.then(|| Manifest::decode(&bytes, volume)).flatten();
        report.corrupt_checkpoints += u64::from(manifest.is_none());
        found = found.or(manifest);
    }
    Ok(found)
}
