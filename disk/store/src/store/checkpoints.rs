//! What a store knows of its checkpoints: how far they are, which one counts, and whether the next one is wanted.
//!
//! Owned by one core.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
};

use stria_env::sync::{Permit, Semaphore};

use crate::{
    index::manifest::Manifest,
    space::superblock::{ManifestRef, Position},
    store::stats::CheckpointStats,
};

/// How far the checkpoints of a core have come since the store was opened with another number of cores, or other volumes, than
/// before.
///
/// A log may then hold records of PGs of other cores. So first every core writes all its PGs as runs, and no position moves;
/// then positions move. Only when all positions have moved may a run that replaces all others leave tombstones out: until then
/// some log may hold the rows that the tombstones hide.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MigrationPhase {
    /// Some PGs of this core are not in runs on its own volume yet.
    Opened,
    /// All PGs of this core are in runs on its own volume.
    Covered,
    /// No record of a PG of another core is replayed from this core's volumes any more.
    Moved,
}

/// The manifest that the superblock of one volume names, and where the manifest lies.
#[derive(Default)]
pub(crate) struct HeldManifest {
    pub(crate) manifest: Manifest,
    pub(crate) named: Option<ManifestRef>,
}

/// How far checkpoints had come on one volume when the store was opened.
pub(crate) struct Checkpointed {
    pub(crate) held: HeldManifest,
    /// Where the log of the volume ended; `None` for a volume without a log.
    pub(crate) end: Option<Position>,
    /// Bytes of the volume's log that were replayed.
    pub(crate) replayed_bytes: u64,
    /// Whether rows of lost runs come from the volume's log, until a checkpoint writes them anew.
    pub(crate) needs_full_replay: bool,
}

/// What one core knows of its checkpoints: how far they are, which one counts, and whether the next one is wanted.
pub(crate) struct Checkpoints {
    pub(crate) turn: Rc<Semaphore>,
    pub(crate) progress: Cell<MigrationPhase>,
    /// The progress of the slowest core of the node, as far as this core was told.
    pub(crate) reached: Cell<MigrationPhase>,
    /// The current manifests, one per volume of this core.
    pub(crate) held: RefCell<Vec<HeldManifest>>,
    /// Where the log of each volume of this core ended when the store was opened; `None` for a volume without a log.
    pub(crate) ends: Vec<Option<Position>>,
    /// Bytes of log that were replayed when the store was opened; 0 after the next checkpoint.
    pub(crate) replayed_bytes: Cell<u64>,
    /// Bytes of log that this core had written since the start, at the time when the last checkpoint began.
    pub(crate) log_bytes_at: Cell<u64>,
    /// Whether a checkpoint is wanted because cleaning waits for it, or because lost runs have to be written anew.
    pub(crate) wanted: Cell<bool>,
    /// Whether a checkpoint is wanted because the index outgrows its budget: changed rows leave memory only when runs have
    /// them.
    pub(crate) wanted_for_memory: Cell<bool>,
    /// Whether the last checkpoint found no room: the next one merges no runs and writes changed rows only.
    pub(crate) is_low_on_space: Cell<bool>,
    pub(crate) retry_at_ns: Cell<u64>,
    pub(crate) begun_ns: Cell<u64>,
    pub(crate) stats: Cell<CheckpointStats>,
    /// Whether a shutdown has to end at once, without a last checkpoint: the next start replays more of the log
    /// instead.
    pub(crate) is_expedited: Cell<bool>,
}

impl Checkpoints {
    /// The state at a start, which goes on from the checkpoints that were found on this core's volumes, `own_volumes`.
    pub(crate) fn new(
        own_volumes: impl Iterator<Item = Checkpointed>,
        rows_are_local: bool,
        now_ns: u64,
    ) -> Self {
        let progress = if rows_are_local { MigrationPhase::Moved } else { MigrationPhase::Opened };
        let (mut held, mut ends, mut replayed_bytes, mut needs_full_replay) =
            (Vec::new(), Vec::new(), 0, false);
        for volume in own_volumes {
            held.push(volume.held);
            ends.push(volume.end);
            replayed_bytes += volume.replayed_bytes;
            needs_full_replay |= volume.needs_full_replay;
        }
        Self {
            turn: Semaphore::new(1),
            progress: Cell::new(progress),
            reached: Cell::new(progress),
            held: RefCell::new(held),
            ends,
            replayed_bytes: Cell::new(replayed_bytes),
            log_bytes_at: Cell::new(0),
            wanted: Cell::new(needs_full_replay),
            wanted_for_memory: Cell::new(false),
            is_low_on_space: Cell::new(false),
            retry_at_ns: Cell::new(0),
            begun_ns: Cell::new(now_ns),
            stats: Cell::default(),
            is_expedited: Cell::new(false),
        }
    }

    /// Waits until no checkpoint is being written. No checkpoint begins while the caller keeps the permit.
    pub(crate) async fn lock_checkpoints(&self) -> Permit {
        self.turn.take(1).await
    }
}
