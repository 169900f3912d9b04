//! The extents whose owner is unknown after corruption.
//!
//! A row of a PG that needs repair may be stale, and its space may have been reused for another
//! row, a run or the log. Freeing that space on behalf of either user would corrupt the other, so
//! it is not freed before the next startup recomputes the free space.

use std::collections::BTreeSet;

use stria_base::limits::EXTENT_BYTES_MAX;

use crate::row::Extent;

/// The extents of one volume that were not entirely free when a row claimed them at startup.
#[derive(Default)]
pub(crate) struct ContestedSpace(BTreeSet<(u64, u32)>);

impl ContestedSpace {
    /// Adds an extent of a body.
    pub(crate) fn add(&mut self, extent: Extent) {
        self.0.insert((extent.offset, extent.bytes));
    }

    pub(crate) fn overlaps(&self, extent: &Extent) -> bool {
        let first = extent.offset.saturating_sub(EXTENT_BYTES_MAX);
        let mut near = self.0.range((first, 0)..(extent.offset + u64::from(extent.bytes), 0));
        near.any(|(offset, bytes)| offset + u64::from(*bytes) > extent.offset)
    }
}
