//! A run-length encoded set of the 4 KiB blocks of a whole volume.
//!
//! As in the run containers of Roaring bitmaps (Lemire et al. 2016), a run of adjacent blocks takes
//! four bytes. While `n` adjacent extents are added in random order, there are at most about
//! `n` / 4 runs.

use std::collections::BTreeMap;

use stria_env::disk::BLOCK_BYTES;

/// The size of the aligned ranges of a volume, within which a block number has 16 bits.
pub const WINDOW_BYTES: u64 = BLOCK_BYTES << u16::BITS;

/// The blocks `first..=last` of a window.
#[derive(Clone, Copy, Debug)]
struct BlockRun {
    first: u16,
    last: u16,
}

impl BlockRun {
    /// Returns the start and length in bytes, in the window that begins at byte `window`.
    fn range(self, window: u64) -> (u64, u64) {
        let blocks = u64::from(self.last - self.first) + 1;
        (window + u64::from(self.first) * BLOCK_BYTES, blocks * BLOCK_BYTES)
    }
}

/// A set of blocks.
#[derive(Clone, Debug, Default)]
pub struct BlockRuns {
    /// The runs by the first byte of their window. They are sorted, and neither overlap nor adjoin.
    windows: BTreeMap<u64, Vec<BlockRun>>,
}

impl BlockRuns {
    /// Adds the blocks that the bytes `start..start + bytes` touch.
    pub fn add(&mut self, start: u64, bytes: u64) {
        self.add_reporting(start, bytes, |_, _| {});
    }

    /// Like [`Self::add`], and calls `overlap` with the start and length of each part that was in
    /// the set already.
    pub fn add_reporting(&mut self, mut start: u64, bytes: u64, mut overlap: impl FnMut(u64, u64)) {
        let end = start + bytes;
        while start < end {
            let window = start - start % WINDOW_BYTES;
            let part_end = end.min(window + WINDOW_BYTES);
            let block = |at: u64| ((at - window) / BLOCK_BYTES) as u16;
            let new = BlockRun { first: block(start), last: block(part_end - 1) };
            let runs = self.windows.entry(window).or_default();
            let from = runs.partition_point(|run| run.last.saturating_add(1) < new.first);
            let to = runs.partition_point(|run| run.first <= new.last.saturating_add(1));
            let mut merged = new;
            for run in &runs[from..to] {
                let common = BlockRun { first: run.first.max(new.first), last: run.last.min(new.last) };
                if common.first <= common.last {
                    let (start, bytes) = common.range(window);
                    overlap(start, bytes);
                }
                merged = BlockRun { first: run.first.min(merged.first), last: run.last.max(merged.last) };
            }
            runs.splice(from..to, [merged]);
            start = part_end;
        }
    }

    /// Returns the start and length of each run in the window that begins at byte `window`.
    pub fn within(&self, window: u64) -> impl Iterator<Item = (u64, u64)> {
        self.windows.get(&window).into_iter().flatten().map(move |run| run.range(window))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::space::blocks::Blocks;

    proptest! {
        #[test]
        fn equals_a_bitmap_on_both_sides_of_a_window_boundary(
            adds in proptest::collection::vec((0u64..60, 1u64..40_000), 0..16),
        ) {
            let adds = adds.iter().map(|(block, bytes)| (WINDOW_BYTES - 30 * 4096 + block * 4096, *bytes));
            let mut runs = BlockRuns::default();
            let mut overlaps = BlockRuns::default();
            for (start, bytes) in adds.clone() {
                runs.add_reporting(start, bytes, |start, bytes| overlaps.add(start, bytes));
            }
            for window in [0, WINDOW_BYTES] {
                let mut blocks = Blocks::new(window, WINDOW_BYTES);
                let mut twice = blocks.clone();
                adds.clone().for_each(|(start, bytes)| blocks.add_counting(start, bytes, &mut twice));
                prop_assert_eq!(Vec::from_iter(runs.within(window)), blocks.ranges());
                prop_assert_eq!(Vec::from_iter(overlaps.within(window)), twice.ranges());
            }
        }
    }
}
