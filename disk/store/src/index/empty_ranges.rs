//! The key ranges of a paged PG in which scans have found only tombstones.
//!
//! A queue, or a bucket that is emptied in key order, has ever more tombstones before its first
//! row. Only a merge of all runs removes them, which is rare in a large PG. Until then, scans seek
//! past the ranges that earlier scans have crossed.
//!
//! Invariant: no visible row is in any of the ranges. They are only in memory.

use std::ops::Range;

/// A PG remembers this many ranges, and forgets the one that was least recently used.
const RANGES_MAX: usize = 8;

/// Disjoint ranges without rows, the most recently used last.
#[derive(Default)]
pub(crate) struct EmptyRanges(Vec<Range<Vec<u8>>>);

impl EmptyRanges {
    /// Adds a range that has no visible row now, and joins it with those that it touches.
    pub(crate) fn insert(&mut self, mut new: Range<Vec<u8>>) {
        while let Some(at) = self.0.iter().position(|old| old.start <= new.end && new.start <= old.end) {
            let old = self.0.remove(at);
            new = new.start.min(old.start)..new.end.max(old.end);
        }
        if !new.is_empty() {
            self.0.push(new);
        }
        if self.0.len() > RANGES_MAX {
            self.0.remove(0);
        }
    }

    /// Excludes the key of a row that becomes visible.
    pub(crate) fn exclude(&mut self, key: &[u8]) {
        if let Some(range) = self.take(key) {
            self.insert([key, &[0]].concat()..range.end);
            self.insert(range.start..key.to_vec());
        }
    }

    /// Returns the end of the range that contains `key`, if there is one.
    pub(crate) fn end_of(&mut self, key: &[u8]) -> Option<Vec<u8>> {
        let range = self.take(key)?;
        let end = range.end.clone();
        self.0.push(range);
        Some(end)
    }

    fn take(&mut self, key: &[u8]) -> Option<Range<Vec<u8>>> {
        let at = self.0.iter().position(|range| *range.start <= *key && *key < *range.end)?;
        Some(self.0.remove(at))
    }
}
