//! The checkpoint state of a store: the current manifests, the migration phase, and whether another
//! checkpoint is needed.
//!
//! Owned by one shard.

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

/// The progress of a shard in migrating its rows after the number of shards or the volumes changed.
///
/// After such a change, a log may hold records of PGs that now belong to other shards. First, every
/// shard writes all its PGs as runs, without advancing any replay position. Then the positions
/// advance. A full merge may drop tombstones only once all positions have advanced, because until
/// then some log may still hold the rows that they hide.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MigrationPhase {
    /// Some PGs of this shard are not in runs on its own volume yet.
    Opened,
    /// All PGs of this shard are in runs on its own volume.
    Covered,
    /// No record of a PG of another shard is replayed from this shard's volumes any more.
    Moved,
}

/// The current manifest of one volume, and its location.
#[derive(Default)]
pub(crate) struct HeldManifest {
    pub(crate) manifest: Manifest,
    pub(crate) named: Option<ManifestRef>,
}

/// The checkpoint state of one volume when the store was opened.
pub(crate) struct Checkpointed {
    pub(crate) held: HeldManifest,
    /// Where the log of the volume ended; `None` for a volume without a log.
    pub(crate) end: Option<Position>,
    /// Bytes of the volume's log that were replayed.
    pub(crate) replayed_bytes: u64,
    /// Whether rows of lost runs come from the volume's log, until a checkpoint writes them again.
    pub(crate) needs_full_replay: bool,
}

/// The checkpoint state of one shard.
pub(crate) struct Checkpoints {
    pub(crate) turn: Rc<Semaphore>,
    pub(crate) progress: Cell<MigrationPhase>,
    /// The last known migration phase of the slowest shard of the drive.
    pub(crate) reached: Cell<MigrationPhase>,
    /// The current manifests, one per volume of this shard.
    pub(crate) held: RefCell<Vec<HeldManifest>>,
    /// Where the log of each volume of this shard ended when the store was opened; `None` for a
    /// volume without a log.
    pub(crate) ends: Vec<Option<Position>>,
    /// Bytes of log that were replayed when the store was opened; 0 after the next checkpoint.
    pub(crate) replayed_bytes: Cell<u64>,
    /// Bytes of log that this shard had written since startup, at the time when the last checkpoint
    /// began.
    pub(crate) log_bytes_at: Cell<u64>,
    /// The bytes of memory that a replay of the log after the last checkpoint would take.
    pub(crate) replay_memory: Cell<u64>,
    /// Whether a checkpoint is wanted because compaction waits for it, or because lost runs have to
    /// be written again.
    pub(crate) wanted: Cell<bool>,
    /// Whether a checkpoint is needed because the index exceeds its memory budget. Changed rows can
    /// be evicted only once they are in runs.
    pub(crate) wanted_for_memory: Cell<bool>,
    /// The ids of the runs that have a corrupt page, and that the next checkpoint replaces.
    pub(crate) corrupt_runs: RefCell<std::collections::BTreeSet<u64>>,
    /// Whether the last checkpoint ran out of space. If so, the next one writes only changed rows
    /// and merges no runs.
    pub(crate) is_low_on_space: Cell<bool>,
    /// The generation of the log segment that was open when the last finished checkpoint began,
    /// whether or not that checkpoint succeeded.
    pub(crate) attempted_in: Cell<Option<u64>>,
    pub(crate) retry_at_ns: Cell<u64>,
    pub(crate) begun_ns: Cell<u64>,
    pub(crate) stats: Cell<CheckpointStats>,
    /// Whether the shutdown skips its final checkpoint. The next startup then replays more of the
    /// log.
    pub(crate) is_expedited: Cell<bool>,
}

impl Checkpoints {
    /// Creates the state at startup from the checkpoints found on this shard's volumes.
    pub(crate) fn new(
        own_volumes: impl Iterator<Item = Checkpointed>,
        rows_are_local: bool,
        replay_memory: u64,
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
            replay_memory: Cell::new(replay_memory),
            wanted: Cell::new(needs_full_replay),
            wanted_for_memory: Cell::new(false),
            corrupt_runs: RefCell::default(),
            is_low_on_space: Cell::new(false),
            attempted_in: Cell::new(None),
            retry_at_ns: Cell::new(0),
            begun_ns: Cell::new(now_ns),
            stats: Cell::default(),
            is_expedited: Cell::new(false),
        }
    }

    /// Waits until no checkpoint is being written. No checkpoint begins while the caller keeps the
    /// permit.
    pub(crate) async fn lock_checkpoints(&self) -> Permit {
        self.turn.take(1).await
    }
}
