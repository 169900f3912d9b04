//! Assigns segments to extents ahead of demand.
//!
//! A new extent segment costs up to three flushes: one to grow the file, and one for each copy of
//! the device map. Uploads would wait for them once per segment. A volume that has plenty of space
//! therefore adds several segments at once, in the background, before its free extents run out.
//! Runs on the owner shard.

use stria_base::MIB;
use stria_env::{Disk, Env, sync::Permit};

use crate::{
    error::StoreError,
    space::{map::Segment, volume::Volume},
};

/// Most space that is added at once, in bytes, unless a single segment is larger.
const BATCH_BYTES_MAX: u64 = 64 * MIB;
/// At most one segment is added for this many that are in use, so that small volumes stay small.
const USED_SEGMENTS_PER_ADDED: u64 = 4;
/// At most one segment is added for this many that are left beyond the reserve. A volume that is
/// nearly full, or that shares a nearly full file system, thus takes only what it needs.
const LEFT_SEGMENTS_PER_ADDED: u64 = 16;

impl<E: Env> Volume<E> {
    /// Returns the number of segments that [`Volume::add_headroom`] would add now.
    pub(crate) fn missing_headroom(&self) -> u64 {
        let batch = self.headroom_segments();
        if self.alloc.borrow().free_bytes() < batch * self.geometry.segment_bytes() { batch } else { 0 }
    }

    /// Returns the number of free extent segments that the volume tries to keep.
    pub(crate) fn headroom_segments(&self) -> u64 {
        let segment_bytes = self.geometry.segment_bytes();
        let used = (self.total_bytes() - self.free_bytes()) / segment_bytes;
        (BATCH_BYTES_MAX / segment_bytes)
            .max(1)
            .min(used / USED_SEGMENTS_PER_ADDED)
            .min(self.advance_segments_max())
    }

    /// Returns the number of segments that may be taken ahead of demand.
    pub(super) fn advance_segments_max(&self) -> u64 {
        self.segments_left().saturating_sub(self.reserved_segments()) / LEFT_SEGMENTS_PER_ADDED
    }

    /// Assigns the missing segments to extents, with one update of the device map.
    ///
    /// # Errors
    /// If the file system cannot provide them, or the device fails.
    pub(crate) async fn add_headroom(&self, map_writer: &Permit) -> Result<(), StoreError> {
        let count = self.missing_headroom();
        if count == 0 {
            return Ok(());
        }
        // Grow by the reserve too, so that the log still finds its segments allocated.
        let mut missing = (count + self.reserved_segments()).saturating_sub(self.free_count());
        missing -= self.refill(missing.saturating_sub(self.tail_segments()), map_writer).await?;
        let mut next = self.map();
        // A failure must not set `cannot_grow`, because a smaller step may still succeed.
        let bytes = self.geometry.offset((next.segments.len() as u64 + missing) as u32);
        self.volumes.disk(self.id)?.grow(bytes).await.map_err(StoreError::io("grow", self.id))?;
        let mut added: Vec<u32> = self.free_segments(&next).take(count as usize).collect();
        while (added.len() as u64) < count {
            added.push(next.segments.len() as u32);
            next.segments.push(Segment::Free);
        }
        added.iter().for_each(|segment| next.segments[*segment as usize] = Segment::Extents);
        self.write_map(next).await?;
        for segment in added {
            self.alloc.borrow_mut().free(self.geometry.offset(segment), self.geometry.segment_bytes());
        }
        Ok(())
    }
}
