//! The results and statistics of replaying the volumes of a shard.
//!
//! Everything here is `Send`, because PGs may now belong to other shards.

use bytes::Bytes;
use stria_base::{PgId, VolumeId};

use crate::{
    index::{manifest::Manifest, recovered::PgRows},
    log::frames::LogEnd,
    space::{
        map::{DeviceMap, Geometry, OpenSegment},
        superblock::{Position, VolumeIdentity, VolumeInfo, Writers},
    },
    store::checkpoints::{Checkpointed, HeldManifest},
};

/// The result of replaying one volume.
#[derive(Debug)]
pub struct VolumeReplay {
    pub(crate) info: VolumeInfo,
    pub(crate) map: DeviceMap,
    /// Which of the two copies of the device map was read, 0 or 1.
    pub(crate) map_slot: usize,
    /// The open log segments of the volume, with the bytes of log in each.
    pub(crate) open_ends: Vec<(u32, u32)>,
    pub(crate) next_seq: u64,
    pub(crate) prev_hash: u64,
    /// Whether an acknowledged frame of the log cannot be read.
    pub(crate) is_corrupt: bool,
    /// Whether this replay discarded a non-empty tail of the log.
    pub(crate) is_torn: bool,
    /// The byte offsets in the volume of the corrupt frames that were restored from outlines.
    pub(crate) restored_frames: Vec<u64>,
    /// The outline of the last frame, if the log has outlines.
    pub(crate) outline: Bytes,
    /// The PGs and keys of the fragments in the last frame, whose flush may not have ended.
    pub(crate) unproven_fragments: Vec<(PgId, Box<[u8]>)>,
    /// The manifest of the volume; `None` when there is none, or when it is lost.
    pub(crate) manifest: Option<Manifest>,
    /// Where the log of the volume ends; `None` when the volume never had a log.
    pub(crate) end: Option<Position>,
    /// Whether replay found runs or log frames on the volume.
    pub(crate) has_content: bool,
    /// Bytes of the volume's log that were replayed.
    pub(crate) replayed_bytes: u64,
    /// Whether rows of lost runs exist only in the log. Startup then replays the entire log until a
    /// checkpoint has written new runs.
    pub(crate) needs_full_replay: bool,
    /// Whether the volume could not be read at all: nothing is known of what it holds.
    pub(crate) is_absent: bool,
}

impl VolumeReplay {
    /// A placeholder for a volume whose drive is missing. It is valid only if all rows are local,
    /// so that the volume holds exactly this shard's PGs. Those PGs then fail with
    /// [`crate::StoreError::VolumeMissing`].
    #[must_use]
    pub fn absent(identity: VolumeIdentity) -> Self {
        Self {
            info: VolumeInfo::new(identity, Geometry::default()),
            map: DeviceMap::default(),
            map_slot: 0,
            open_ends: Vec::new(),
            next_seq: 1,
            prev_hash: 0,
            is_corrupt: false,
            is_torn: false,
            restored_frames: Vec::new(),
            outline: Bytes::new(),
            unproven_fragments: Vec::new(),
            manifest: None,
            end: None,
            has_content: false,
            replayed_bytes: 0,
            needs_full_replay: false,
            is_absent: true,
        }
    }

    /// The id of the volume.
    #[must_use]
    pub fn volume(&self) -> VolumeId {
        self.info.identity.volume
    }

    /// Whether this replay discarded a non-empty tail of the log.
    #[must_use]
    pub fn is_torn(&self) -> bool {
        self.is_torn
    }

    /// The writers of the unconfirmed tails that this replay or an earlier one discarded.
    pub(crate) fn discarded_tail(&self) -> Writers {
        self.info.discarded_tail.union(if self.is_torn { self.info.writers } else { Writers::None })
    }

    /// The minimum length of the volume according to its device map, in bytes.
    pub(crate) fn mapped_bytes(&self) -> u64 {
        self.info.geometry.offset(self.map.segments.len() as u32)
    }

    /// The segment in which the log can resume, or `None` if part of the log was lost.
    pub(crate) fn resume_at(&self) -> Option<OpenSegment> {
        let (segment, generation, sealed) = self.map.log_segments().pop()?;
        let open = self.open_ends.iter().find(|(open, _)| *open == segment).map(|(_, end)| *end);
        let end = u64::from(sealed.or(open)?);
        let is_newest = generation == self.map.generation_high();
        (is_newest && !self.is_corrupt).then_some(OpenSegment { segment, generation, end })
    }

    /// Where the volume's log ended.
    pub(crate) fn log_end(&self) -> LogEnd {
        LogEnd {
            unsealed: self.open_ends.clone(),
            resume_at: self.resume_at(),
            next_seq: self.next_seq,
            prev_hash: self.prev_hash,
            outline: self.outline.clone(),
            segment_bytes: self.info.geometry.segment_bytes(),
        }
    }

    /// The checkpoint state of the volume at startup.
    pub(crate) fn checkpointed(&self) -> Checkpointed {
        Checkpointed {
            held: HeldManifest {
                manifest: self.manifest.clone().unwrap_or_default(),
                named: self.info.manifest.filter(|_| self.manifest.is_some()),
            },
            end: self.end,
            replayed_bytes: self.replayed_bytes,
            needs_full_replay: self.needs_full_replay,
        }
    }

    /// The number of shards at the time when the lost manifests of this volume were written. It
    /// determines which PGs they may have listed.
    pub(crate) fn lost(&self) -> Writers {
        self.info.lost_with(self.info.manifest.is_some() && self.manifest.is_none())
    }
}

/// Statistics of a replay.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReplayReport {
    /// Log frames read.
    pub frames: u64,
    /// Log records applied.
    pub records: u64,
    /// Bytes of log read.
    pub bytes: u64,
    /// How long the replay took, in nanoseconds.
    pub ns: u64,
    /// The number of logs that ended in a torn tail, which was omitted.
    pub torn: u64,
    /// The number of logs in which an acknowledged frame cannot be read.
    pub corrupt_logs: u64,
    /// The number of corrupt frames whose rows were restored from their successors.
    pub restored_frames: u64,
    /// The number of PGs whose runs had corrupt pages that were restored from parity.
    pub restored_checkpoints: u64,
    /// The number of volumes that were shut down cleanly.
    pub clean: u64,
    /// Rows read from runs, tombstones included.
    pub run_rows: u64,
    /// Bytes of runs read.
    pub run_bytes: u64,
    /// The number of PGs whose runs fail verification, plus the number of manifest copies that fail
    /// verification.
    pub corrupt_checkpoints: u64,
}

impl ReplayReport {
    /// Adds the statistics of reading runs, which was done after the logs were read.
    pub fn add_runs(&mut self, runs: &Self) {
        self.run_rows += runs.run_rows;
        self.run_bytes += runs.run_bytes;
        self.corrupt_checkpoints += runs.corrupt_checkpoints;
        self.corrupt_logs += runs.corrupt_logs;
        self.restored_checkpoints += runs.restored_checkpoints;
        self.ns += runs.ns;
    }

    /// Adds the statistics of reading one log.
    pub(crate) fn add_log(&mut self, log: &Self) {
        self.frames += log.frames;
        self.records += log.records;
        self.bytes += log.bytes;
        self.torn += log.torn;
        self.corrupt_logs += log.corrupt_logs;
        self.restored_frames += log.restored_frames;
    }
}

/// The result of replaying this shard's volumes.
#[derive(Debug, Default)]
pub struct Replayed {
    /// The volumes that were replayed, in the order given.
    pub volumes: Vec<VolumeReplay>,
    /// The rows found on the volumes, by PG; the PGs may belong to any shard.
    pub pgs: Vec<PgRows>,
    /// Statistics of the replay.
    pub report: ReplayReport,
}

impl Replayed {
    /// Whether everything on these volumes was written by `shards` shards, each on its own volume.
    /// A store may be opened with `rows_are_local` only when this is so for all shards.
    #[must_use]
    pub fn rows_are_local(&self, shards: u16) -> bool {
        all_rows_are_local(self.volumes.iter(), shards)
    }
}

pub(super) fn all_rows_are_local<'a>(volumes: impl Iterator<Item = &'a VolumeReplay>, shards: u16) -> bool {
    volumes.enumerate().all(|(nth, volume)| {
        let own_volumes = volume.volume().owner(shards);
        let written_so = volume.info.writers == Writers::Shards(shards)
            && volume
                .manifest
                .iter()
                .flat_map(|m| &m.entries)
                .all(|entry| entry.pg.owner(shards) == own_volumes);
        !volume.has_content || (nth == 0 && written_so)
    })
}
