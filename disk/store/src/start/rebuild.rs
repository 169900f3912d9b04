//! Rebuilds the index offline: from runs where they are valid, and from the entire log where they
//! are not.
//!
//! Every live row has a record in some log, because compaction rewrites it before freeing a
//! segment. The entire log therefore yields a complete PG unless a frame is lost. A PG with a valid
//! checkpoint is used as it is, because the log before its replay position may contain rows that
//! were deleted later. Nothing is written. Runs on any single core.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{Bound, ControlFlow},
};

use stria_base::{PgId, VolumeId};
use stria_env::Env;

use crate::{
    error::StoreError,
    index::{
        memory::{Changed, MemoryIndex, MetaIndex},
        pg::PgState,
        recovered::{PgRows, ReplayedChange},
    },
    start::{
        replay::{replay, replay_whole_log},
        report::Replayed,
    },
    store::Store,
};

/// The outcome of a rebuild for each PG.
#[derive(Clone, Debug, Default)]
pub struct RebuildReport {
    /// PGs whose checkpoint verifies: they are taken as they are.
    pub kept: Vec<PgId>,
    /// PGs that were rebuilt from the log, with every row.
    pub rebuilt: Vec<PgId>,
    /// PGs rebuilt from the log and the valid parts of their runs. Log frames were lost, so rows
    /// may be missing, and these PGs stay read-only.
    pub incomplete: Vec<PgId>,
    /// Rebuilt PGs that have rows in the logs of several volumes, because the number of shards has
    /// changed. Deleted objects may reappear if their deletion was compacted away.
    pub may_have_deleted: Vec<PgId>,
    /// The number of rows in all rebuilt PGs.
    pub rows: u64,
}

/// Rebuilds the index of an entire store. If `trust_runs` is false, all checkpoints are ignored.
///
/// # Errors
/// The errors of [`replay`].
pub async fn rebuild<E: Env>(
    env: &E,
    store_uuid: u128,
    volumes: Vec<(VolumeId, E::Disk)>,
    trust_runs: bool,
) -> Result<(Replayed, RebuildReport), StoreError> {
    let mut found = replay(env, store_uuid, volumes.clone()).await?;
    let mut whole = replay_whole_log(env, store_uuid, volumes).await?;
    let mut report = RebuildReport::default();
    for pg in &mut found.pgs {
        if trust_runs && pg.is_healthy() {
            report.kept.push(pg.pg);
            continue;
        }
        let at = whole.pgs.iter().position(|other| other.pg == pg.pg);
        let log = at.map(|at| whole.pgs.swap_remove(at));
        rebuild_pg(pg, log, &mut report);
    }
    // The PGs left in `whole` can be added too. They occur only before the replay positions, in the
    // part of the log that normal replay skips.
    let known: BTreeSet<PgId> = found.pgs.iter().map(|pg| pg.pg).collect();
    for log in whole.pgs.into_iter().filter(|log| !known.contains(&log.pg)) {
        let is_lost = found.volumes.iter().any(|volume| volume.manifest.is_none());
        if is_lost || !trust_runs {
            let mut pg = PgRows::new(log.pg);
            rebuild_pg(&mut pg, Some(log), &mut report);
            found.pgs.push(pg);
        }
    }
    Ok((found, report))
}

/// Takes the rows of a PG from the log and, when frames of the log are lost, from the runs as well.
fn rebuild_pg(pg: &mut PgRows, log: Option<PgRows>, report: &mut RebuildReport) {
    let before = std::mem::replace(pg, PgRows::new(pg.pg));
    pg.version_high = before.version_high;
    pg.seq_high = before.seq_high;
    pg.hlc_high = before.hlc_high;
    pg.incomplete_since = before.incomplete_since;
    let is_intact = log.as_ref().is_some_and(|log| !log.suspect);
    if let Some(log) = log {
        pg.seq_high = pg.seq_high.max(log.seq_high);
        pg.hlc_high = pg.hlc_high.max(log.hlc_high);
        pg.rows = log.rows;
    }
    // A PG without rows is complete if it has never used a sequence number.
    let is_complete = is_intact || (pg.rows.is_empty() && pg.seq_high == 0);
    if !is_complete {
        pg.add_older(before.rows);
        let Some(base) = before.base else { return finish(pg, is_complete, report) };
        pg.add_older(base.rescued);
        pg.add_older(slots_of(&base.index, &base.tombstones));
    }
    finish(pg, is_complete, report);
}

/// The rows and tombstones that were read from runs, in the form in which replay keeps changes.
fn slots_of(index: &MemoryIndex, tombstones: &Changed) -> BTreeMap<Box<[u8]>, ReplayedChange> {
    let gone = tombstones.some(Bound::Unbounded, usize::MAX).into_iter();
    let mut slots: BTreeMap<Box<[u8]>, ReplayedChange> =
        gone.map(|(key, seq, hlc)| (key, ReplayedChange { seq, hlc, row: None })).collect();
    index.scan(Bound::Unbounded, &mut |key, row| {
        slots.insert(key.into(), ReplayedChange { seq: row.seq, hlc: row.hlc, row: Some(row.to_row()) });
        ControlFlow::Continue(())
    });
    slots
}

fn finish(pg: &mut PgRows, is_complete: bool, report: &mut RebuildReport) {
    pg.suspect = !is_complete;
    let rows = || pg.rows.values().filter_map(|slot| slot.row.as_ref());
    report.rows += rows().count() as u64;
    let homes: BTreeSet<VolumeId> = rows().map(|row| row.location.volume).collect();
    if homes.len() > 1 {
        report.may_have_deleted.push(pg.pg);
    }
    if is_complete { report.rebuilt.push(pg.pg) } else { report.incomplete.push(pg.pg) }
}

impl<E: Env> Store<E> {
    /// Accepts the data loss of a PG that needs repair, and makes it writable again with its
    /// remaining rows. The next checkpoint rewrites the whole PG, which makes this permanent.
    pub fn accept_loss(&self, pg: PgId) {
        let mut state = self.pg(pg).borrow_mut();
        state.state = PgState::Active;
        state.keeps_runs = false;
        state.changed = None;
        self.0.checkpoints.wanted.set(true);
    }
}
