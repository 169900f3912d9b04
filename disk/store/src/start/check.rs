//! Read-only recovery of an entire store, for `stria fsck` and other offline tools.
//!
//! The caller must hold the store's lock, so that no other process writes to it. Runs on any single
//! core that has all volumes.

use std::ops::{Bound, ControlFlow};

use stria_base::{Hlc, PgId, VolumeId};

use crate::{
    index::{
        memory::{MemoryIndex, MetaIndex},
        packed::RowView,
        pg::PgState,
        recovered::PgRows,
    },
    start::{open::into_pg, report::Replayed},
};

/// The recovered rows of one PG, and the records known to be lost.
pub struct RecoveredPg {
    /// The id of the PG.
    pub pg: PgId,
    /// Whether an acknowledged write to the PG may be lost.
    pub state: PgState,
    /// Log records of the PG that were acknowledged and are found nowhere: the first and last
    /// number of each missing range.
    pub lost: Vec<(u64, u64)>,
    /// The highest known sequence number of the PG.
    pub seq_high: u64,
    index: MemoryIndex,
}

impl RecoveredPg {
    /// The number of rows in the PG.
    #[must_use]
    pub fn rows(&self) -> u64 {
        self.index.rows()
    }

    /// Calls `row` with the key and the row of every row in the PG, in key order.
    pub fn each(&self, mut row: impl FnMut(&[u8], RowView<'_>)) {
        self.index.scan(Bound::Unbounded, &mut |key, found| {
            row(key, found);
            ControlFlow::Continue(())
        });
    }
}

/// The end of the log of one PG, and the range of its keys.
#[derive(Clone, Copy, Debug)]
pub struct PgSummary {
    /// The id of the PG.
    pub pg: PgId,
    /// The value that [`Store::last_record`](crate::Store::last_record) would have.
    pub last_record: u64,
    /// Whether the PG has the rows of all its records.
    pub is_complete: bool,
    /// The highest timestamp in the PG, or in a checkpoint that includes it.
    pub hlc_high: Hlc,
    /// The highest value of the first eight bytes of a key, except `u64::MAX`. It may be that of a
    /// deleted row.
    pub last_prefix: Option<u64>,
}

impl Replayed {
    /// Summarizes the PGs that replay found. Unlike [`Self::into_recovered_pgs`], this also works
    /// for paged PGs.
    #[must_use]
    pub fn summaries(&self) -> Vec<PgSummary> {
        let summarize = |rows: &PgRows| {
            let base = rows.base.iter();
            let groups =
                base.clone().flat_map(|base| &base.counts.key_usage.sums).map(|(group, _)| &group[..]);
            let changed =
                base.flat_map(|base| base.rescued.keys()).chain(rows.rows.keys()).map(|key| &key[..]);
            let prefixes =
                groups.chain(changed).filter_map(|key| Some(u64::from_be_bytes(*key.first_chunk()?)));
            PgSummary {
                pg: rows.pg,
                last_record: rows.seq_high,
                is_complete: rows.is_healthy() && rows.incomplete_since.is_none(),
                hlc_high: rows.hlc_high,
                last_prefix: prefixes.filter(|prefix| *prefix != u64::MAX).max(),
            }
        };
        self.pgs.iter().map(summarize).collect()
    }

    /// Returns the keys of the fragments that a power cut may have left without their bytes. The
    /// next start discards them if it has.
    #[must_use]
    pub fn unproven_fragments(&self) -> Vec<Box<[u8]>> {
        self.volumes
            .iter()
            .flat_map(|volume| &volume.unproven_fragments)
            .map(|(_, key)| key.clone())
            .collect()
    }

    /// All PGs that replay found. They are complete only when every volume of the store was
    /// replayed.
    #[must_use]
    pub fn into_recovered_pgs(self) -> Vec<RecoveredPg> {
        let whole = |rows: PgRows| {
            let (number, lost, seq_high) = (rows.pg, rows.lost(), rows.seq_high);
            let (pg, ..) = into_pg(rows, VolumeId(0), false);
            RecoveredPg { pg: number, state: pg.state, lost, seq_high, index: pg.index }
        };
        self.pgs.into_iter().map(whole).collect()
    }
}
