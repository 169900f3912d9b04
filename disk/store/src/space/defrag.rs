//! Keeps the allocator away from extent segments that are being defragmented.
//!
//! Invariant: free space in such a segment is held here, and returns to the allocator when
//! defragmentation ends. Owned by the volume's shard.

use std::{cell::Cell, collections::BTreeSet};

use stria_env::Env;

use crate::{
    row::Extent,
    space::{
        alloc::Allocator,
        map::{Geometry, Segment},
        volume::Volume,
    },
};

/// Delays the next defragmentation after one that freed nothing.
#[derive(Clone, Copy, Default)]
pub(crate) struct DefragBackoff {
    /// The earliest time of the next attempt, in monotonic nanoseconds.
    pub(crate) next_ns: u64,
    pub(crate) delay_ns: u64,
    /// The free bytes of the volume at which the next attempt need not wait.
    pub(crate) retry_free_bytes: Option<u64>,
}

impl DefragBackoff {
    pub(crate) fn is_waiting(self, now_ns: u64, free_bytes: u64) -> bool {
        now_ns < self.next_ns && self.retry_free_bytes.is_none_or(|enough| free_bytes < enough)
    }
}

/// A backoff for each purpose, so that the optional one never delays the urgent one.
#[derive(Default)]
pub(crate) struct DefragBackoffs {
    pub(crate) for_log: Cell<DefragBackoff>,
    pub(crate) for_release: Cell<DefragBackoff>,
}

/// The segments that are being defragmented, and the free space in them.
#[derive(Default)]
pub(crate) struct DefragState {
    segments: BTreeSet<u32>,
    pub(crate) free: Allocator,
}

impl DefragState {
    /// Frees a range of the volume. Parts of it in segments that are being defragmented go to
    /// `self.free`, the rest goes to `others`.
    pub(crate) fn free(&mut self, others: &mut Allocator, geometry: Geometry, start: u64, bytes: u64) {
        for (segment, start, bytes) in geometry.by_segment(start, bytes) {
            let alloc = if self.segments.contains(&segment) { &mut self.free } else { &mut *others };
            alloc.free(start, bytes);
        }
    }
}

impl<E: Env> Volume<E> {
    /// Withholds the free space in `segments` from allocation until [`Volume::end_defrag`].
    pub(crate) fn begin_defrag(&self, segments: &BTreeSet<u32>) {
        let mut defrag = self.defrag.borrow_mut();
        defrag.segments.clone_from(segments);
        for segment in segments {
            let (start, bytes) = (self.geometry.offset(*segment), self.geometry.segment_bytes());
            let free = self.alloc.borrow_mut().take_free_parts(start, bytes);
            free.into_iter().for_each(|(start, bytes)| defrag.free.free(start, bytes));
        }
    }

    /// Returns the withheld space to the allocator. If all bodies were moved, it consists of whole
    /// segments.
    pub(crate) fn end_defrag(&self) {
        let defrag = self.defrag.take();
        defrag.free.each_free(|start, bytes| self.alloc.borrow_mut().free(start, bytes));
    }

    /// Whether segments of this volume are being defragmented.
    pub(crate) fn has_defrag_in_progress(&self) -> bool {
        !self.defrag.borrow().segments.is_empty()
    }

    /// Whether an extent is in a segment that is being defragmented.
    pub(crate) fn is_defragmenting(&self, extent: &Extent) -> bool {
        let last = extent.offset + u64::from(extent.bytes) - 1;
        let segments = self.geometry.segment_of(extent.offset)..=self.geometry.segment_of(last);
        extent.volume == self.id && self.defrag.borrow().segments.range(segments).next().is_some()
    }

    /// The numbers of all extent segments of the volume.
    pub(crate) fn extent_segments(&self) -> impl Iterator<Item = u32> + use<E> {
        let segments = self.map().segments.into_iter().enumerate();
        segments.filter(|(_, kind)| *kind == Segment::Extents).map(|(segment, _)| segment as u32)
    }
}
