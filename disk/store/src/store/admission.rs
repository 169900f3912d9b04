//! Admission control: which writes are accepted as space runs short.
//!
//! Invariant: every accepted write leaves space for compaction, checkpoints and deletions, in that
//! order of priority. Rejecting new data early ensures that space can still be freed on a full
//! volume. New packs may take up to half of that reserve, because they replace larger copies.
//! Runs on the owner shard.

use std::io::ErrorKind;

use serde::{Deserialize, Serialize};
use stria_base::{PgId, VolumeId};
use stria_env::{Disk, Env, sync::Permit};

use crate::{
    error::StoreError,
    index::pg::PgState,
    row::{BLOCK_LOG2_SMALL, Change, Extent, NewBody},
    space::{
        map::{RESERVED_LOG_SEGMENTS, SEGMENTS_MAX},
        superblock::HEADER_BYTES,
        volume::Volume,
    },
    store::{
        Store,
        coded::{RETIRED_KEY_PREFIX, is_reaping, may_be_of_pack},
    },
};

/// The number of segments that new data must leave free. They are for the log, so that deletions
/// and compaction can proceed; for checkpoints, without which compaction frees nothing; and one for
/// the rows of bodies that reuse freed space.
const RESERVED_SEGMENTS: u64 = 4;
/// On a large volume, new data must also leave one in this many segments free. By the time
/// deletions have filled this reserve, they must have made some log segment worth compacting, even
/// if the deleted objects are small and spread over the whole log.
const RESERVED_SHARE: u64 = 128;
/// One further byte is reserved per this many bytes of runs, so that some runs can be rewritten.
const RESERVED_RUNS_SHARE: u64 = 8;

const _: () = assert!(RESERVED_LOG_SEGMENTS < RESERVED_SEGMENTS);

impl<E: Env> Volume<E> {
    /// Whether new data must be refused so that deletions and compaction still find space.
    pub(crate) fn is_low(&self) -> bool {
        self.lacks_segments() || self.lacks_backing()
    }

    /// Whether only the reserved segments are left. Free pieces of extent segments do not count:
    /// the log takes whole segments only.
    pub(crate) fn lacks_segments(&self) -> bool {
        let reserved = self.reserved_segments();
        self.segments_for_log(reserved + 1) <= reserved
    }

    pub(crate) fn reserved_segments(&self) -> u64 {
        let of_runs = self.run_bytes.get() / RESERVED_RUNS_SHARE / self.geometry.segment_bytes();
        RESERVED_SEGMENTS + self.total_bytes() / self.geometry.segment_bytes() / RESERVED_SHARE + of_runs
    }

    /// The number of free segments that new packs must leave. Their rows are then still accepted.
    fn segments_kept_from_packs(&self) -> u64 {
        let reserved = self.reserved_segments();
        reserved - reserved / 2 + 1
    }

    /// Whether a body of `bytes` would take the rest of a reserved segment that packs have begun.
    pub(crate) fn would_take_space_of_packs(&self, bytes: u64) -> bool {
        let reserved_bytes = self.reserved_segments() * self.geometry.segment_bytes();
        self.has_packs_in_reserve.get()
            && self.missing_segments() > 0
            && self.free_bytes() < reserved_bytes + bytes
    }

    /// Like [`Volume::allocate`], for a fragment of a pack that has found no other space. It is
    /// split at small checksum blocks, so that it fits into the gaps that earlier packs have freed.
    pub(crate) async fn allocate_for_pack(&self, bytes: u64) -> Result<Vec<Extent>, StoreError> {
        let (mut pieces, mut left, unit) = (Vec::new(), bytes, 1 << BLOCK_LOG2_SMALL);
        self.has_packs_in_reserve.set(true);
        let error = loop {
            let kept = self.segments_kept_from_packs();
            let may_take_segment = self.segments_for_log(kept + 1) > kept;
            let take = || self.take(left, unit, true).or_else(|| self.take(left, unit, !may_take_segment));
            if left == 0 {
                return Ok(pieces);
            } else if !self.has_backing_for_rows(left) {
                break self.full();
            } else if let Some((offset, got)) = take() {
                pieces.push(Extent { volume: self.id, offset, bytes: got as u32 });
                left -= got;
            } else if let Err(error) = self.add_extent_segment(kept).await {
                break error;
            }
        };
        self.free(&pieces);
        Err(error)
    }

    /// The number of segments by which the free space falls short of the reserve.
    pub(crate) fn missing_segments(&self) -> u64 {
        let reserved = self.reserved_segments();
        reserved.saturating_sub(self.segments_for_log(reserved))
    }

    /// The error of a write that finds no space on this volume.
    pub(crate) fn full(&self) -> StoreError {
        StoreError::Full { volume: self.id }
    }

    /// Bytes of the volume that a checkpoint can still take.
    pub(crate) fn checkpoint_free_bytes(&self) -> u64 {
        let segment_bytes = self.geometry.segment_bytes();
        let free_bytes = self.segments_left() * segment_bytes + self.alloc.borrow().free_bytes();
        free_bytes.saturating_sub(RESERVED_LOG_SEGMENTS * segment_bytes)
    }

    /// Preallocates file system space until `segments` free segments are guaranteed. Unreserved
    /// free space could be taken by another program at any moment.
    ///
    /// # Errors
    /// `Full` if the file system cannot provide all of them. Those that it could provide stay
    /// allocated.
    pub(crate) async fn preallocate(&self, segments: u64, map_writer: &Permit) -> Result<(), StoreError> {
        let whole = self.alloc.borrow().whole_segments(HEADER_BYTES, self.geometry.segment_bytes());
        let mut missing = segments.saturating_sub(self.free_count() + whole);
        missing -= self.refill(missing.saturating_sub(self.tail_segments()), map_writer).await?;
        let count = u64::from(self.segment_count());
        let disk = self.volumes.disk(self.id)?;
        for count in count + 1..=(count + missing).min(SEGMENTS_MAX as u64) {
            if disk.len_bytes() < self.geometry.offset(count as u32) {
                self.grow(count as u32).await?;
            }
        }
        Ok(())
    }

    /// Preallocates the reserve and `extra` further segments, as far as that is possible. Those
    /// that the file system cannot provide do not count as free, so new data is rejected in time.
    pub(crate) async fn preallocate_reserve(&self, extra: u64) {
        let map_writer = self.take_map_writer().await;
        let _ = self.preallocate(self.reserved_segments() + extra, &map_writer).await;
    }

    /// Makes the volume `segments` segments long.
    ///
    /// # Errors
    /// `Full` when the file system has no space, or when a quota is reached.
    pub(crate) async fn grow(&self, segments: u32) -> Result<(), StoreError> {
        let disk = self.volumes.disk(self.id)?;
        match disk.grow(self.geometry.offset(segments)).await {
            Ok(()) => {
                self.cannot_grow.set(false);
                Ok(())
            }
            Err(error) if error.kind() == ErrorKind::StorageFull => {
                self.cannot_grow.set(true);
                Err(self.full())
            }
            Err(error) => Err(StoreError::io("grow", self.id)(error)),
        }
    }
}

/// The kinds of rows (the ninth byte of the key) that a deletion may add: outbox rows and
/// tombstones. They are admitted like deletions, and their writer keeps them few on a full volume.
const BOOKKEEPING_KINDS: std::ops::RangeInclusive<u8> = 0x10..=0x13;
/// The kind of cut rows. A PG has one for each bucket at most, and a backup of a full store needs
/// it.
const CUT_KIND: u8 = 0x1b;

fn adds_data(change: &Change) -> bool {
    let is_bookkeeping =
        |key: &[u8]| key.get(8).is_some_and(|kind| BOOKKEEPING_KINDS.contains(kind) || *kind == CUT_KIND);
    matches!(change, Change::Put { key, .. } if !is_bookkeeping(key))
}

/// The kinds of write that a shard has space for. Each level includes the earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SpaceLevel {
    /// Only changes that remove rows or bodies.
    Deletions,
    /// Also new packs, which free more space than they take once they are committed.
    Packs,
    /// Also rows without bodies, or with bodies in previously freed space.
    Rows,
    /// All writes.
    All,
}

impl<E: Env> Store<E> {
    /// The kinds of write that this shard currently has space for.
    #[must_use]
    pub fn space_level(&self) -> SpaceLevel {
        match self.0.own_volumes[0].is_low() {
            false => SpaceLevel::All,
            true if self.log_accepts_rows() => SpaceLevel::Rows,
            true if self.log_accepts_packs() => SpaceLevel::Packs,
            true => SpaceLevel::Deletions,
        }
    }

    /// The error of a write that finds no space on the volume with the log.
    pub(crate) fn full(&self) -> StoreError {
        self.0.own_volumes[0].full()
    }

    /// Tries again to grow volumes that could not grow: their file system may have got space since.
    /// Also restores the ballast of the volume with the log.
    pub async fn retry_growth(&self) {
        if let Some(volume) = self.0.own_volumes.first()
            && let Ok(disk) = self.0.volumes.disk(volume.id)
        {
            disk.restore_ballast().await;
        }
        for volume in self.0.own_volumes.iter().filter(|volume| volume.cannot_grow.get()) {
            volume.preallocate_reserve(1).await;
        }
    }

    /// The volumes of this shard that are too full for new data. They still serve reads and
    /// deletions.
    #[must_use]
    pub fn full_volumes(&self) -> Vec<VolumeId> {
        self.0.own_volumes.iter().filter(|volume| volume.is_low()).map(|volume| volume.id).collect()
    }

    /// Whether a write of the WAL or of a volume's header waits for space in its file system.
    #[must_use]
    pub fn is_waiting_for_space(&self) -> bool {
        self.0.own_volumes.iter().any(|volume| volume.is_waiting_for_space())
    }

    pub(crate) fn check_started(&self) -> Result<(), StoreError> {
        if self.is_started() { Ok(()) } else { Err(StoreError::Starting) }
    }

    /// Fails if the WAL accepts no more records, because it has failed or is shutting down.
    pub(crate) fn check_log_open(&self) -> Result<(), StoreError> {
        if self.is_failed() { Err(StoreError::Failed) } else { self.check_running() }
    }

    /// Refuses changes when the store is not started, has failed or has no space, or when the PG
    /// needs repair.
    pub(crate) fn admit(&self, pg: PgId, changes: &[Change]) -> Result<(), StoreError> {
        self.check_started()?;
        if self.is_stopping() && self.0.replicator.get().is_some() {
            // The request is retried on the next primary.
            return Err(StoreError::RolledBack);
        }
        self.check_log_open()?;
        if self.pg(pg).borrow().state == PgState::NeedsRepair {
            return Err(StoreError::ReadOnly { pg });
        }
        let is_inline = |change: &Change| matches!(change, Change::Put { body: NewBody::Inline { .. }, .. });
        let has_space = if changes.iter().any(is_inline) {
            !self.0.own_volumes[0].is_low()
        } else if changes.iter().any(adds_data) {
            self.log_accepts(changes.iter().filter(|change| adds_data(change))) || is_reaping(changes)
        } else {
            true
        };
        let has_backing = self.0.own_volumes[0].has_backing_for_deletions();
        if has_space && has_backing && self.log_accepts_deletions() { Ok(()) } else { Err(self.full()) }
    }

    /// Whether the log has space for rows whose bodies are in extents. Such bodies may reuse freed
    /// space, so their rows are accepted for longer than other new data: until one reserved segment
    /// is in use and the current log segment is half full.
    pub(crate) fn log_accepts_rows(&self) -> bool {
        self.log_has_space(1)
    }

    /// Like [`Self::log_accepts_rows`], for the rows of new packs.
    pub(crate) fn log_accepts_packs(&self) -> bool {
        self.log_has_space(self.0.own_volumes[0].reserved_segments() / 2)
    }

    /// Whether the log has space for the rows that `changes` put.
    pub(crate) fn log_accepts<'a>(&self, mut changes: impl Iterator<Item = &'a Change>) -> bool {
        self.log_accepts_rows() || changes.all(may_be_of_pack) && self.log_accepts_packs()
    }

    /// Whether fewer than `missing_max` segments of the reserve are in use, or that many while the
    /// current log segment is half empty.
    fn log_has_space(&self, missing_max: u64) -> bool {
        let (volume, log) = (&self.0.own_volumes[0], self.0.log.borrow());
        let missing = volume.missing_segments();
        volume.has_backing_for_rows(1)
            && (missing < missing_max || missing == missing_max && log.is_half_empty())
    }

    /// Refuses a primary's record that adds rows once half of the reserve is in use.
    ///
    /// A primary keeps sending records until it learns that this replica is out of space, and even
    /// afterwards if the replica is bypassed. If those records took the whole reserve, and
    /// compaction found nothing to free, the log could never store another deletion.
    pub(crate) fn check_replicated_space(&self, changes: &[Change]) -> Result<(), StoreError> {
        let volume = &self.0.own_volumes[0];
        let kept = volume.reserved_segments() / 2;
        let adds_row = |change: &Change| adds_data(change) && !change.key().starts_with(&RETIRED_KEY_PREFIX);
        let lacks_space = volume.segments_for_log(kept) < kept || !volume.has_backing_for_rows(1);
        if lacks_space && changes.iter().any(adds_row) && !is_reaping(changes) {
            return Err(self.full());
        }
        Ok(())
    }

    /// Whether the log has space for deletions in addition to the space needed to compact one
    /// segment. A log that runs out of space fails permanently. Deletions also do not overtake the
    /// last checkpoint for which there is space.
    pub(crate) fn log_accepts_deletions(&self) -> bool {
        self.log_free_bytes() >= self.0.own_volumes[0].geometry.segment_bytes()
            && (self.0.log.borrow().is_half_empty() || !self.is_last_chance_for_checkpoint())
    }

    /// The bytes that the log can still accept. Empty extent segments are included only while fewer
    /// than three other segments are left.
    pub(crate) fn log_free_bytes(&self) -> u64 {
        let segment_bytes = self.0.own_volumes[0].geometry.segment_bytes();
        let whole = self.0.own_volumes[0].segments_for_log(3) * segment_bytes;
        let log = self.0.log.borrow();
        (whole + log.segment_bytes_left()).saturating_sub(log.waiting_bytes())
    }
}
