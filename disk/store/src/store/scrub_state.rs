//! The scrub state of a store: its configuration, its progress, and the corruption found.
//!
//! Owned by one shard.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet, VecDeque},
};

use serde::{Deserialize, Serialize};
use stria_base::{PgId, ShardId, Throttle, VolumeId};
use stria_env::sync::Notify;

use crate::{
    log::segment_reader::SegmentId,
    row::BodyRef,
    space::superblock::{ScrubProgress, ScrubStep},
};

/// The scrub configuration. A pass with a period of 0 is not spread over time.
#[derive(Clone, Copy, Debug)]
pub struct ScrubConfig {
    /// The period of deep passes, in nanoseconds: every byte in use is read within this time.
    pub deep_ns: u64,
    /// The period of shallow passes, in nanoseconds: within this time runs, the use of space, and
    /// all copies of superblock, device map and manifest are checked once.
    pub shallow_ns: u64,
    /// The share of the device's time that scrubbing may take, 1 to 100 percent.
    pub share_percent: u32,
    /// One in this many committed changes is read back; 0 for none.
    pub read_back_one_in: u64,
}

impl ScrubConfig {
    /// Returns the throttle that limits each scrub pass to `share_percent` of the time.
    #[must_use]
    pub fn throttle(&self) -> Throttle {
        Throttle::time_share(self.share_percent)
    }
}

impl Default for ScrubConfig {
    fn default() -> Self {
        Self { deep_ns: 0, shallow_ns: 0, share_percent: 100, read_back_one_in: 0 }
    }
}

/// The kinds of corruption that scrubbing finds. Their order is stored on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum CorruptionKind {
    /// A copy of the superblock has wrong bytes.
    Superblock,
    /// A copy of the device map has wrong bytes.
    Map,
    /// A copy of a manifest has wrong bytes.
    Manifest,
    /// A frame of the log fails verification.
    Log,
    /// A block of a run, or the run's index, fails verification.
    Run,
    /// A body fails verification, or cannot be read.
    Body,
    /// The device returned different data than an acknowledged write stored.
    ReadBack,
    /// A row references space that the allocator considers free.
    SpaceFree,
    /// Two rows reference the same space.
    SpaceShared,
    /// Space has been allocated but unreferenced for twelve hours.
    SpaceLeaked,
}

impl CorruptionKind {
    /// All kinds of corruption.
    pub const ALL: [Self; 10] = [
        Self::Superblock,
        Self::Map,
        Self::Manifest,
        Self::Log,
        Self::Run,
        Self::Body,
        Self::ReadBack,
        Self::SpaceFree,
        Self::SpaceShared,
        Self::SpaceLeaked,
    ];

    /// The name of this kind of corruption in logs and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Superblock => "superblock",
            Self::Map => "map",
            Self::Manifest => "manifest",
            Self::Log => "log",
            Self::Run => "run",
            Self::Body => "body",
            Self::ReadBack => "fresh-write",
            Self::SpaceFree => "space-free",
            Self::SpaceShared => "space-shared",
            Self::SpaceLeaked => "space-unnamed",
        }
    }

    /// Whether a shallow pass finds this kind of corruption; other kinds are found by deep passes
    /// and by reading back fresh writes.
    pub(crate) fn is_shallow(self) -> bool {
        matches!(
            self,
            Self::Superblock
                | Self::Map
                | Self::Manifest
                | Self::Run
                | Self::SpaceFree
                | Self::SpaceShared
                | Self::SpaceLeaked
        )
    }
}

/// One instance of corruption, and its location.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Corruption {
    /// The kind of corruption.
    pub kind: CorruptionKind,
    /// The volume with the corruption.
    pub volume: VolumeId,
    /// Byte offset of the corruption in the volume.
    pub offset: u64,
    /// The PG that the corrupt run or body belongs to; `None` for corruption that belongs to no PG.
    pub pg: Option<PgId>,
    /// The row key of the corrupt body; empty for other kinds of corruption.
    pub key: Box<[u8]>,
    /// Whether the corruption was repaired, or will be by the checkpoint that was asked for.
    pub is_repaired: bool,
    /// When the corruption was found first, in milliseconds since 1970.
    pub found_ms: u64,
}

/// Statistics of scrubbing since startup.
#[derive(Clone, Copy, Debug, Default)]
pub struct ScrubStats {
    /// Bytes that scrubbing has read and verified.
    pub bytes: u64,
    /// The number of findings of corruption, by kind in the order of [`CorruptionKind::ALL`].
    pub found: [u64; CorruptionKind::ALL.len()],
    /// The number of findings that were repaired, by kind in the order of [`CorruptionKind::ALL`].
    pub repaired: [u64; CorruptionKind::ALL.len()],
    /// The number of findings that are not repaired, as far as is known.
    pub open: u64,
    /// The number of fresh writes that were read back.
    pub read_back: u64,
    /// How many deep passes, which verify all that is stored, have ended.
    pub deep_passes: u64,
    /// How many shallow passes, which check runs, the use of space, and the copies of superblock,
    /// device map and manifest, have ended.
    pub shallow_passes: u64,
    /// About how many bytes a deep pass has to verify.
    pub total_bytes: u64,
    /// The progress of the scrub passes.
    pub mark: ScrubProgress,
    /// Whether an operator has paused the deep pass.
    pub is_paused: bool,
}

impl ScrubStats {
    /// The progress of the deep scrub: 0 for the log, 1 for the runs, and 2 to 3 for the bodies.
    /// `pg_count` is the number of PGs in the store.
    #[must_use]
    pub fn position(&self, pg_count: u16) -> f64 {
        match self.mark.next {
            ScrubStep::Log { .. } => 0.0,
            ScrubStep::Runs(_) => 1.0,
            ScrubStep::Rows(pg) => 2.0 + f64::from(pg.0) / f64::from(pg_count.max(1)),
        }
    }
}

/// A finding of corruption, and the number of the last pass that found it.
pub(crate) struct KnownCorruption {
    pub(crate) corruption: Corruption,
    pub(crate) seen: u64,
}

/// The scrub state of one shard.
#[derive(Default)]
pub(crate) struct ScrubState {
    pub(crate) config: Cell<ScrubConfig>,
    pub(crate) mark: Cell<ScrubProgress>,
    pub(crate) stats: Cell<ScrubStats>,
    pub(crate) known: RefCell<Vec<KnownCorruption>>,
    /// The findings as they are stored on the volume.
    pub(crate) saved: RefCell<Vec<Corruption>>,
    /// Corruption that was found and not reported yet.
    pub(crate) new: RefCell<Vec<Corruption>>,
    /// The rows whose bodies wait to be verified and repaired from another replica.
    pub(crate) body_checks: RefCell<BTreeSet<(PgId, Box<[u8]>)>>,
    pub(crate) body_check_requested: Notify,
    /// Whether a read has failed on a block of a run, so that the runs need to be verified.
    pub(crate) has_read_corrupt_run: Cell<bool>,
    /// For each other shard, the PGs that have had extents on its volumes since startup.
    pub(crate) foreign_extents: RefCell<BTreeMap<ShardId, BTreeSet<PgId>>>,
    /// Whether the last check found neither unreferenced space nor references of other shards.
    pub(crate) is_space_local: Cell<bool>,
    pub(crate) fresh: ReadBackQueue,
    pub(crate) expedited: Notify,
    pub(crate) resumed: Notify,
    pub(crate) progress_saved_ns: Cell<u64>,
}

impl ScrubState {
    /// Creates the state at startup. Scrubbing resumes at `mark`, which comes from the superblock.
    pub(crate) fn new(mark: ScrubProgress, now_ns: u64) -> Self {
        Self { mark: Cell::new(mark), progress_saved_ns: Cell::new(now_ns), ..Self::default() }
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut ScrubStats)) {
        let mut stats = self.stats.get();
        change(&mut stats);
        self.stats.set(stats);
    }

    /// Forgets corruption that the pass just finished did not find again, because the data was
    /// deleted, rewritten or repaired.
    pub(crate) fn forget_unseen(&self, shallow: bool) {
        let stats = self.stats.get();
        let pass = if shallow { stats.shallow_passes } else { stats.deep_passes };
        self.known
            .borrow_mut()
            .retain(|known| known.corruption.kind.is_shallow() != shallow || known.seen >= pass);
    }
}

/// A committed change to be read back.
pub(crate) struct ReadBackSample {
    pub(crate) written_ns: u64,
    pub(crate) segment_id: SegmentId,
    /// Byte offset in the log segment of the frame with the change.
    pub(crate) at: u64,
    pub(crate) pg: PgId,
    pub(crate) key: Box<[u8]>,
    pub(crate) body: BodyRef,
}

/// The committed changes of one shard that wait to be read back.
#[derive(Default)]
pub(crate) struct ReadBackQueue {
    pub(crate) count: Cell<u64>,
    pub(crate) waiting: RefCell<VecDeque<ReadBackSample>>,
}
