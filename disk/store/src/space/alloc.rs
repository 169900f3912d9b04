//! Free space in the extent segments of one volume.
//!
//! Invariant: free ranges are disjoint, are never adjacent, and are inside extent segments.
//! `by_size` holds the same ranges as `by_start`. Free space is not stored on disk: every startup
//! recomputes it from the extents that rows reference. Owned by the shard that owns the volume.

use std::collections::{BTreeMap, BTreeSet};

use crate::space::block_runs::BlockRuns;

/// The maximum number of suspected leaks (allocated but unreferenced ranges) remembered from one
/// space check to the next.
const SUSPECTS_MAX: usize = 1024;
/// Allocated space that stays unreferenced for this many nanoseconds is considered leaked. No
/// upload takes that long.
const LEAK_AGE_NS: u64 = 12 * 3_600_000_000_000;

/// The free ranges in the extent segments of one volume, each with start and length in bytes.
#[derive(Debug, Default)]
pub struct Allocator {
    by_start: BTreeMap<u64, u64>,
    by_size: BTreeSet<(u64, u64)>,
    free_bytes: u64,
    /// The 4 KiB blocks that were allocated, freed or newly referenced since the running space
    /// check began. `None` while no check is running.
    pub touched: Option<BlockRuns>,
    /// Ranges that a space check found allocated but unreferenced, and that have not changed since:
    /// start, length, and the time first seen in nanoseconds.
    suspects: Vec<(u64, u64, u64)>,
}

impl Allocator {
    /// Free bytes in the extent segments of the volume.
    pub fn free_bytes(&self) -> u64 {
        self.free_bytes
    }

    fn insert(&mut self, start: u64, bytes: u64) {
        self.by_start.insert(start, bytes);
        self.by_size.insert((bytes, start));
        self.free_bytes += bytes;
    }

    /// Tells space checks that a range was allocated, freed or newly referenced.
    pub fn touch(&mut self, start: u64, bytes: u64) {
        if let Some(touched) = &mut self.touched {
            touched.add(start, bytes);
        }
        if !self.suspects.is_empty() {
            self.suspects.retain(|&(at, len, _)| at + len <= start || start + bytes <= at);
        }
    }

    /// Returns the start and length of each free part of a range.
    pub fn free_parts(&self, start: u64, bytes: u64) -> impl Iterator<Item = (u64, u64)> {
        let end = start + bytes;
        let before = self.by_start.range(..start).next_back().map(|(&from, _)| from);
        self.by_start
            .range(before.unwrap_or(start)..end)
            .map(move |(&from, &have)| (from.max(start), (from + have).min(end)))
            .filter(|(from, to)| from < to)
            .map(|(from, to)| (from, to - from))
    }

    /// Calls `each` with start and bytes of every free range.
    pub fn each_free(&self, mut each: impl FnMut(u64, u64)) {
        self.by_start.iter().for_each(|(&start, &bytes)| each(start, bytes));
    }

    /// Whether the next space check may report a leak.
    pub fn has_unreferenced(&self) -> bool {
        !self.suspects.is_empty()
    }

    /// Takes the ranges that a space check found allocated but unreferenced, and returns the leaks
    /// among them: ranges that have been in that state for `LEAK_AGE_NS`. Younger ranges may belong
    /// to uploads in progress.
    pub fn find_leaks(
        &mut self,
        first: u64,
        bytes: u64,
        unreferenced: Vec<(u64, u64)>,
        now_ns: u64,
    ) -> Vec<(u64, u64)> {
        let since = |&(at, len): &(u64, u64)| {
            let overlaps = |&&(start, bytes, _): &&(u64, u64, u64)| at < start + bytes && start < at + len;
            self.suspects.iter().find(overlaps).map_or(now_ns, |&(_, _, since_ns)| since_ns)
        };
        let found: Vec<_> = unreferenced.iter().map(|range| (range.0, range.1, since(range))).collect();
        self.suspects.retain(|&(at, _, _)| at < first || first + bytes <= at);
        let room = SUSPECTS_MAX.saturating_sub(self.suspects.len());
        self.suspects.extend(found.iter().take(room));
        let is_lost = |&(_, _, since_ns): &(u64, u64, u64)| now_ns - since_ns >= LEAK_AGE_NS;
        found.into_iter().filter(is_lost).map(|(at, len, _)| (at, len)).collect()
    }

    fn remove(&mut self, start: u64, bytes: u64) {
        let held = self.by_start.remove(&start);
        assert_eq!(held, Some(bytes), "both indexes hold the same ranges");
        self.by_size.remove(&(bytes, start));
        self.free_bytes -= bytes;
    }

    /// Makes a range of the volume free.
    ///
    /// # Panics
    /// When part of the range is free already: two rows referenced it, or one row referenced it
    /// twice.
    pub fn free(&mut self, start: u64, bytes: u64) {
        self.touch(start, bytes);
        let (mut start, mut bytes) = (start, bytes);
        if let Some((&before, &before_bytes)) = self.by_start.range(..=start).next_back() {
            assert!(before + before_bytes <= start, "{start}+{bytes} overlaps free {before}+{before_bytes}");
            if before + before_bytes == start {
                self.remove(before, before_bytes);
                (start, bytes) = (before, bytes + before_bytes);
            }
        }
        if let Some((&after, &after_bytes)) = self.by_start.range(start..).next() {
            assert!(start + bytes <= after, "{start}+{bytes} overlaps free {after}+{after_bytes}");
            if start + bytes == after {
                self.remove(after, after_bytes);
                bytes += after_bytes;
            }
        }
        self.insert(start, bytes);
    }

    /// Whether no part of a range is free.
    pub fn is_allocated(&self, start: u64, bytes: u64) -> bool {
        let last_free = self.by_start.range(..start + bytes).next_back();
        last_free.is_none_or(|(from, free_bytes)| from + free_bytes <= start)
    }

    /// Allocates exactly this range. Returns false, and allocates nothing, if any part of it is in
    /// use.
    pub fn take_exact(&mut self, start: u64, bytes: u64) -> bool {
        let Some((&from, &from_bytes)) = self.by_start.range(..=start).next_back() else { return false };
        if from + from_bytes < start + bytes {
            return false;
        }
        self.touch(start, bytes);
        self.remove(from, from_bytes);
        if from < start {
            self.insert(from, start - from);
        }
        if start + bytes < from + from_bytes {
            self.insert(start + bytes, from + from_bytes - start - bytes);
        }
        true
    }

    /// Takes those parts of a range that are free out of the free space. Returns start and bytes of
    /// each part.
    pub fn take_free_parts(&mut self, start: u64, bytes: u64) -> Vec<(u64, u64)> {
        let ranges = Vec::from_iter(self.free_parts(start, bytes));
        for (from, bytes) in &ranges {
            let taken = self.take_exact(*from, *bytes);
            assert!(taken, "{bytes} bytes from {from} were found free");
        }
        ranges
    }

    /// Allocates `bytes` from the smallest free range that is large enough (best fit). If there is
    /// none, allocates the largest free range, rounded down to a multiple of `unit`. Returns the
    /// start and length, or `None` if no free range has `unit` bytes.
    pub fn take(&mut self, bytes: u64, unit: u64) -> Option<(u64, u64)> {
        let (start, have, take) = match self.by_size.range((bytes, 0)..).next() {
            Some(&(have, start)) => (start, have, bytes),
            None => {
                let &(have, start) = self.by_size.last()?;
                (start, have, have - have % unit)
            }
        };
        if take == 0 {
            return None;
        }
        self.touch(start, take);
        self.remove(start, have);
        if have > take {
            self.insert(start + take, have - take);
        }
        Some((start, take))
    }

    /// Like [`Allocator::take`], but does not break up completely free segments. Segments have
    /// `segment_bytes` bytes and start at offset `first`.
    pub fn take_from_partial_segments(
        &mut self,
        bytes: u64,
        unit: u64,
        first: u64,
        segment_bytes: u64,
    ) -> Option<(u64, u64)> {
        let fits = self.by_size.range((bytes, 0)..).next().filter(|(have, _)| *have < segment_bytes);
        // Of a free range that contains whole segments, only a piece at one end is taken: the one
        // before the first whole segment, or the one after the last.
        let ends = || {
            self.by_size.range((segment_bytes, 0)..).find_map(|&(have, start)| {
                let (head, tail) = (
                    first + (start - first).next_multiple_of(segment_bytes) - start,
                    (start + have - first) % segment_bytes,
                );
                let end = if head >= tail { (head, start) } else { (tail, start + have - tail) };
                (end.0 >= unit.min(bytes)).then_some(end)
            })
        };
        let largest = || self.by_size.range(..(segment_bytes, 0)).next_back().copied();
        let (have, start) = fits.copied().or_else(ends).or_else(largest)?;
        let take = if have >= bytes { bytes } else { have - have % unit };
        (take > 0 && self.take_exact(start, take)).then_some((start, take))
    }

    /// The number of wholly free segments. Each segment has `bytes` bytes, and the first one begins
    /// at byte `first` of the volume.
    pub fn whole_segments(&self, first: u64, bytes: u64) -> u64 {
        let runs = self.by_size.range((bytes, 0)..).map(|&(have, start)| {
            let aligned = first + (start - first).next_multiple_of(bytes);
            (start + have).saturating_sub(aligned) / bytes
        });
        runs.sum()
    }

    /// Takes a wholly free extent segment out of the free space, so that it can become a log
    /// segment. Returns where it begins; `None` when there is none. Each segment has `bytes` bytes,
    /// and the first one begins at byte `first` of the volume.
    pub fn take_segment(&mut self, first: u64, bytes: u64) -> Option<u64> {
        let start = self.by_size.range((bytes, 0)..).find_map(|&(have, start)| {
            let aligned = first + (start - first).next_multiple_of(bytes);
            (aligned + bytes <= start + have).then_some(aligned)
        })?;
        let taken = self.take_exact(start, bytes);
        assert!(taken, "it was found free");
        Some(start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        /// The allocator never allocates the same space twice, and freeing everything restores a
        /// single free range.
        #[test]
        fn equals_a_bitmap(steps in proptest::collection::vec((0u64..12, any::<bool>(), 0usize..8), 1..80)) {
            const UNITS: u64 = 64;
            let mut allocator = Allocator::default();
            allocator.free(0, UNITS * 4096);
            let mut held: Vec<(u64, u64)> = Vec::new();
            for (units, give_back, which) in steps {
                if give_back && !held.is_empty() {
                    let (start, bytes) = held.swap_remove(which % held.len());
                    allocator.free(start, bytes);
                } else if let Some((start, bytes)) = allocator.take((units + 1) * 4096, 4096) {
                    prop_assert!(bytes <= (units + 1) * 4096 && start + bytes <= UNITS * 4096);
                    prop_assert!(held.iter().all(|&(s, b)| s + b <= start || start + bytes <= s));
                    held.push((start, bytes));
                }
                let used: u64 = held.iter().map(|(_, bytes)| bytes).sum();
                prop_assert_eq!(allocator.free_bytes() + used, UNITS * 4096);
            }
            for (start, bytes) in held {
                allocator.free(start, bytes);
            }
            prop_assert_eq!(allocator.take(UNITS * 4096, 4096), Some((0, UNITS * 4096)));
        }
    }

    #[test]
    fn free_segments_are_not_broken_up() {
        let mut allocator = Allocator::default();
        // Segments begin at 50, 150 and 250. Free are the whole segment at 150, 30 bytes before it
        // and 20 bytes after it, and 40 bytes at 310.
        allocator.free(120, 150);
        allocator.free(310, 40);
        let mut taken = Vec::new();
        while let Some(piece) = allocator.take_from_partial_segments(35, 10, 50, 100) {
            taken.push(piece);
        }
        assert_eq!(taken, [(310, 35), (120, 30), (250, 20)]);
        assert_eq!((allocator.whole_segments(50, 100), allocator.free_bytes()), (1, 105));
    }

    #[test]
    fn free_parts_of_a_shared_range_are_taken() {
        let mut allocator = Allocator::default();
        allocator.free(0, 100);
        allocator.free(200, 100);
        allocator.free(400, 100);
        allocator.take_free_parts(50, 400);
        assert_eq!(allocator.free_bytes(), 100);
        assert!(allocator.take_exact(0, 50) && allocator.take_exact(450, 50));
    }

    #[test]
    #[should_panic(expected = "overlaps")]
    fn freeing_twice_is_a_bug() {
        let mut allocator = Allocator::default();
        allocator.free(4096, 8192);
        allocator.free(8192, 4096);
    }

    #[test]
    fn a_segment_is_found_inside_a_larger_run() {
        let mut allocator = Allocator::default();
        allocator.free(100, 250);
        assert_eq!(allocator.whole_segments(50, 100), 2);
        assert_eq!(allocator.take_segment(50, 100), Some(150));
        assert_eq!(allocator.free_bytes(), 150);
        assert_eq!(allocator.take_segment(50, 100), Some(250));
        assert_eq!(allocator.take_segment(50, 100), None);
    }
}
