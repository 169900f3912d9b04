//! Which writes are accepted while space runs short.
//!
//! Invariant: every accepted write leaves room for cleaning, checkpoints and deletions, in this order; refusing new data is
//! what keeps a full volume from becoming one that cannot be emptied. Runs on the owner core.

use std::io::ErrorKind;

use serde::{Deserialize, Serialize};
use stria_base::{PgId, VolumeId};
use stria_env::{Disk, Env};

use crate::{
    error::StoreError,
    index::pg::PgState,
    row::{Change, NewBody},
    space::{
        map::{RESERVED_LOG_SEGMENTS, SEGMENTS_MAX},
        superblock::HEADER_BYTES,
        volume::Volume,
    },
    store::Store,
};

/// New data must leave this many segments free: for the log, so that deletions and cleaning find room; for checkpoints,
/// without which cleaning frees nothing; and one for rows whose bodies lie in space that was used before.
const RESERVED_SEGMENTS: u64 = 4;
/// Of a large volume new data must also leave one in this many segments free. Before deletions fill these, they must
/// free more of some log segment than cleaning it wastes, even if the deleted objects are small and lie all over the
/// log.
const RESERVED_SHARE: u64 = 128;
/// For this many bytes of runs one byte is kept free as well, so that some of the runs can be written anew.
const RESERVED_RUNS_SHARE: u64 = 8;

const _: () = assert!(RESERVED_LOG_SEGMENTS < RESERVED_SEGMENTS);

impl<E: Env> Volume<E> {
    /// Whether new data must be refused so that deletions and cleaning still find room. Free pieces of
    /// extent segments do not count: the log takes whole segments only.
    pub(crate) fn is_low(&self) -> bool {
        let reserved = self.reserved_segments();
        self.segments_for_log(reserved + 1) <= reserved
    }

    pub(crate) fn reserved_segments(&self) -> u64 {
        let of_runs = self.run_bytes.get() / RESERVED_RUNS_SHARE / self.geometry.segment_bytes();
        RESERVED_SEGMENTS + self.total_bytes() / self.geometry.segment_bytes() / RESERVED_SHARE + of_runs
    }

    /// How many segments are missing from those that new data must leave free.
    pub(crate) fn missing_segments(&self) -> u64 {
        let reserved = self.reserved_segments();
        reserved.saturating_sub(self.segments_for_log(reserved))
    }

    /// The error of a write that finds no room on this volume.
    pub(crate) fn full(&self) -> StoreError {
        StoreError::Full { volume: self.id }
    }

    /// Bytes of the volume that a checkpoint can still take.
    pub(crate) fn checkpoint_free_bytes(&self) -> u64 {
        let segment_bytes = self.geometry.segment_bytes();
        let free_bytes = self.segments_left() * segment_bytes + self.alloc.borrow().free_bytes();
        free_bytes.saturating_sub(RESERVED_LOG_SEGMENTS * segment_bytes)
    }

    /// Reserves storage in the file system until `segments` segments can be taken in any case: space that is free in the file
    /// system now may be filled by another program within a second.
    ///
    /// # Errors
    /// `Full` when the file system has no room for all these segments; those that it has room for are held.
    pub(crate) async fn preallocate(&self, segments: u64) -> Result<(), StoreError> {
        let whole = self.alloc.borrow().whole_segments(HEADER_BYTES, self.geometry.segment_bytes());
        let missing = segments.saturating_sub(self.free_count() + whole);
        let count = self.total_bytes() / self.geometry.segment_bytes();
        let disk = self.volumes.disk(self.id)?;
        for count in count + 1..=(count + missing).min(SEGMENTS_MAX as u64) {
            if disk.len_bytes() < self.geometry.offset(count as u32) {
                self.grow(count as u32).await?;
            }
        }
        Ok(())
    }

    /// Makes the volume `segments` segments long.
    ///
    /// # Errors
    /// `Full` when the file system has no room, or when a quota is reached.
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

/// What a core has room for: each of these, and those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SpaceLevel {
    /// Changes that take rows or bodies away.
    Deletions,
    /// Rows without bodies, or with bodies in space that came free.
    Rows,
    /// Everything.
    All,
}

impl<E: Env> Store<E> {
    /// What this core has room for now.
    #[must_use]
    pub fn space_level(&self) -> SpaceLevel {
        match self.0.own_volumes[0].is_low() {
            false => SpaceLevel::All,
            true if self.log_accepts_rows() => SpaceLevel::Rows,
            true => SpaceLevel::Deletions,
        }
    }

    /// The error of a write that finds no room on the volume with the log.
    pub(crate) fn full(&self) -> StoreError {
        self.0.own_volumes[0].full()
    }

    /// Tries again to grow volumes that could not grow: their file system may have got room since. Does nothing for other
    /// volumes.
    pub async fn retry_growth(&self) {
        for volume in self.0.own_volumes.iter().filter(|volume| volume.cannot_grow.get()) {
            // An error says that the volume still cannot grow, which is known already.
            let _ = volume.preallocate(volume.reserved_segments() + 1).await;
        }
    }

    /// Volumes of this core that take no new data for want of room; deletions and reads go on.
    #[must_use]
    pub fn full_volumes(&self) -> Vec<VolumeId> {
        self.0.own_volumes.iter().filter(|volume| volume.is_low()).map(|volume| volume.id).collect()
    }

    pub(crate) fn check_started(&self) -> Result<(), StoreError> {
        if self.is_started() { Ok(()) } else { Err(StoreError::Starting) }
    }

    /// Refuses changes when the store is not started, has failed or has no room, or when the PG needs repair.
    pub(crate) fn admit(&self, pg: PgId, changes: &[Change]) -> Result<(), StoreError> {
        self.check_started()?;
        if self.is_stopping() && self.0.replicator.get().is_some() {
            // Other nodes take over.
            return Err(StoreError::RolledBack);
        }
        if self.is_failed() || self.is_stopping() {
            return Err(StoreError::Failed);
        }
        if self.pg(pg).borrow().state == PgState::NeedsRepair {
            return Err(StoreError::ReadOnly { pg });
        }
        let is_inline = |change: &Change| matches!(change, Change::Put { body: NewBody::Inline { .. }, .. });
        let has_space = if changes.iter().any(is_inline) {
            !self.0.own_volumes[0].is_low()
        } else if changes.iter().any(|change| matches!(change, Change::Put { .. })) {
            self.log_accepts_rows()
        } else {
            true
        };
        if has_space && self.log_accepts_deletions() { Ok(()) } else { Err(self.full()) }
    }

    /// Whether the log has room for rows whose bodies lie in extents. Such bodies may lie in space that came free, so
    /// their rows are accepted for longer than other new data: until one of the segments that new data must leave free
    /// is used and half of the log's present segment is full.
    pub(crate) fn log_accepts_rows(&self) -> bool {
        let segment_bytes = self.0.own_volumes[0].geometry.segment_bytes();
        let log = self.0.log.borrow();
        match self.0.own_volumes[0].missing_segments() {
            0 => true,
            1 => log.segment_bytes_left() >= segment_bytes / 2 + log.waiting_bytes(),
            _ => false,
        }
    }

    /// Whether the log has room for deletions beside what rewriting one segment takes: a log that finds no room fails for good.
    pub(crate) fn log_accepts_deletions(&self) -> bool {
        self.log_free_bytes() >= self.0.own_volumes[0].geometry.segment_bytes()
    }

    /// Bytes that the log can still take. Segments whose extents are all free count only while fewer than three others are
    /// left.
    pub(crate) fn log_free_bytes(&self) -> u64 {
        let segment_bytes = self.0.own_volumes[0].geometry.segment_bytes();
        let whole = self.0.own_volumes[0].segments_for_log(3) * segment_bytes;
        let log = self.0.log.borrow();
        (whole + log.segment_bytes_left()).saturating_sub(log.waiting_bytes())
    }
}
