//! Returns free segments of a volume file to its file system, and takes them back when needed.
//!
//! Writes to newly allocated space are slower, so only segments that have stayed spare for
//! [`SPARE_NS`] are released. Only an idle volume releases its headroom, and none its reserve.
//!
//! Invariant: a released segment is allocated again before it is used. Runs on the owner shard,
//! under the permit to write the device map.

use std::io::ErrorKind;

use stria_base::MIB;
use stria_env::{Disk, Env, sync::Permit};

use crate::{
    error::StoreError,
    space::{
        map::{SEGMENTS_MAX, Segment},
        superblock::HEADER_BYTES,
        volume::Volume,
    },
};

/// How long segments must have been spare before they are released, in nanoseconds.
const SPARE_NS: u64 = 60_000_000_000;
/// A volume is idle once it has received no body for this many nanoseconds.
const IDLE_NS: u64 = 30_000_000_000;
/// Most space that is released with one update of the device map, unless one segment is larger.
const BATCH_BYTES_MAX: u64 = 256 * MIB;

/// Finds the segments that a volume has not needed for a while.
#[derive(Clone, Copy, Default)]
pub(crate) struct SpareSegments {
    /// The start of the current period, in monotonic nanoseconds.
    since_ns: u64,
    /// The fewest spare segments in the current period.
    fewest: u64,
    /// The number that were spare throughout the last period and have not been released yet.
    due: u64,
    /// Whether the file system has refused to punch a hole.
    is_unsupported: bool,
}

impl SpareSegments {
    /// Notes that `spare` segments are spare now, and returns the number that are due.
    fn observe(&mut self, spare: u64, now_ns: u64) -> u64 {
        (self.fewest, self.due) = (self.fewest.min(spare), self.due.min(spare));
        if self.fewest == 0 || now_ns - self.since_ns >= SPARE_NS {
            self.due = self.due.max(self.fewest);
            (self.since_ns, self.fewest) = (now_ns, spare - self.due);
        }
        self.due
    }
}

impl<E: Env> Volume<E> {
    /// Whether free segments can be returned to a file system.
    pub(crate) fn can_release(&self) -> bool {
        self.volumes.disk(self.id).is_ok_and(Disk::supports_holes)
            && !self.spare.get().is_unsupported
            && !self.volumes.is_failed(self.id)
    }

    /// Whether the volume has lately received no body, so that its free space is likely to stay.
    pub(crate) fn is_idle(&self) -> bool {
        self.volumes.env.mono_ns() - self.last_body_ns.get() >= IDLE_NS
    }

    /// Returns the number of segments that the file has allocated beyond the device map. They are
    /// part of the reserve, so no hole needs to be refilled in their place.
    pub(crate) fn tail_segments(&self) -> u64 {
        let len_bytes = self.volumes.disk(self.id).map_or(0, Disk::len_bytes);
        let in_file = len_bytes.saturating_sub(HEADER_BYTES) / self.geometry.segment_bytes();
        in_file.min(SEGMENTS_MAX as u64).saturating_sub(self.segment_count().into())
    }

    /// Returns the number of segments that are due for release.
    fn segments_to_release(&self) -> u64 {
        if !self.can_release() {
            return 0;
        }
        let mut state = self.spare.get();
        let whole = self.alloc.borrow().whole_segments(HEADER_BYTES, self.geometry.segment_bytes());
        let headroom = if self.is_idle() { 0 } else { 1 + self.headroom_segments() };
        let kept = (self.reserved_segments() + headroom).saturating_sub(self.tail_segments());
        let due = state.observe((self.free_count() + whole).saturating_sub(kept), self.volumes.env.mono_ns());
        self.spare.set(state);
        due
    }

    /// Releases a batch of spare segments if some are due, and returns their size in bytes.
    pub(crate) async fn release_spare_segments(&self) -> Result<u64, StoreError> {
        if self.segments_to_release() == 0 {
            return Ok(0);
        }
        let (writer, segment_bytes) = (self.take_map_writer().await, self.geometry.segment_bytes());
        let (mut next, mut released) = (self.map(), Vec::new());
        // The log prefers the free segments, which it has written before.
        let mut free = Vec::from_iter(self.free_segments(&next));
        for _ in 0..self.segments_to_release().min((BATCH_BYTES_MAX / segment_bytes).max(1)) {
            let empty = self.alloc.borrow_mut().take_segment(HEADER_BYTES, segment_bytes);
            let Some(segment) = empty.map(|start| self.geometry.segment_of(start)).or_else(|| free.pop())
            else {
                break;
            };
            next.segments[segment as usize] = Segment::Released;
            self.change_map(|map| map.segments[segment as usize] = Segment::Released);
            released.push(segment);
        }
        let count = released.len() as u64;
        self.spare.update(|state| SpareSegments { due: state.due.saturating_sub(count), ..state });
        if count == 0 {
            return Ok(0);
        }
        // The map comes first, so that no crash leaves a hole in a segment that counts as free.
        self.write_map(next).await?;
        self.cannot_grow.set(false);
        if self.punch(released).await {
            return Ok(count * segment_bytes);
        }
        self.spare.update(|state| SpareSegments { is_unsupported: true, ..state });
        self.refill(count, &writer).await.map(|_| 0)
    }

    /// Punches holes for `segments`. Returns false if the file system refuses.
    async fn punch(&self, segments: impl IntoIterator<Item = u32>) -> bool {
        let Ok(disk) = self.volumes.disk(self.id) else { return false };
        for segment in segments {
            if disk.punch_hole(self.geometry.offset(segment), self.geometry.segment_bytes()).await.is_err() {
                return false;
            }
        }
        true
    }

    /// Makes up to `count` released segments free again, as far as the file system has space for
    /// them. Returns their number.
    pub(crate) async fn refill(&self, count: u64, _map_writer: &Permit) -> Result<u64, StoreError> {
        if count.min(self.released_count()) == 0 {
            return Ok(0);
        }
        let (segment_bytes, disk) = (self.geometry.segment_bytes(), self.volumes.disk(self.id)?);
        let count = count.min((disk.len_bytes_max() - disk.len_bytes()) / segment_bytes);
        let (mut next, mut refilled) = (self.map(), 0);
        let released = (0..).zip(&mut next.segments).filter(|(_, kind)| **kind == Segment::Released);
        for (segment, kind) in released.take(count as usize) {
            match disk.fill_hole(self.geometry.offset(segment), segment_bytes).await {
                Ok(()) => (*kind, refilled) = (Segment::Free, refilled + 1),
                Err(error) if error.kind() == ErrorKind::StorageFull => break,
                Err(error) => return Err(StoreError::io("grow", self.id)(error)),
            }
        }
        if refilled > 0 {
            self.cannot_grow.set(false);
            self.write_map(next).await?;
        }
        Ok(refilled)
    }

    /// Makes the holes of the file match the released segments, which those of a copy often do not.
    /// Other holes are filled if there is space for all of them, because the log needs its free
    /// segments to be writable even if other programs fill the file system.
    pub(crate) async fn reconcile_holes(&self) {
        let Ok(disk) = self.volumes.disk(self.id) else { return };
        let segment_bytes = self.geometry.segment_bytes();
        let released = (0..).zip(self.map().segments).filter(|(_, kind)| *kind == Segment::Released);
        let released = Vec::from_iter(released.map(|(segment, _)| segment));
        if disk.supports_holes() && disk.hole_bytes().await < self.released_count() * segment_bytes {
            self.punch(released.clone()).await;
        }
        let unexpected = disk.hole_bytes().await.saturating_sub(self.released_count() * segment_bytes);
        if unexpected == 0 || unexpected > disk.len_bytes_max() - disk.len_bytes() {
            return;
        }
        let mut start = 0;
        for end in released.into_iter().map(|segment| self.geometry.offset(segment)).chain([disk.len_bytes()])
        {
            if start < end {
                // File systems without `fallocate` are still usable.
                let _ = disk.fill_hole(start, end - start).await;
            }
            start = end + segment_bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_segments_that_stay_spare_for_a_whole_period_are_due() {
        let mut state = SpareSegments::default();
        let steps = [(0, 0), (100, 9), (130, 4), (159, 9), (160, 9), (161, 2)];
        let due = steps.map(|(seconds, spare)| state.observe(spare, seconds * 1_000_000_000));
        assert_eq!(due, [0, 0, 0, 0, 4, 2]);
    }
}
