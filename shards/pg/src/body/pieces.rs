//! A range of a body that spans several buffers, such as the cells of some stripes.

use std::{collections::VecDeque, ops::Range};

use bytes::Bytes;

/// Consecutive bytes of a body, in the buffers into which they were read. Offsets are those of the
/// body.
pub struct Pieces {
    range: Range<u64>,
    pieces: VecDeque<Bytes>,
}

impl Pieces {
    /// Joins `pieces`, none of which may be empty. The first begins at `start`.
    #[must_use]
    pub fn new(start: u64, pieces: Vec<Bytes>) -> Self {
        let bytes: usize = pieces.iter().map(Bytes::len).sum();
        Self { range: start..start + bytes as u64, pieces: pieces.into() }
    }

    /// Returns the empty range at `start`.
    #[inline]
    #[must_use]
    pub fn starting_at(start: u64) -> Self {
        Self { range: start..start, pieces: VecDeque::new() }
    }

    /// Returns the offsets of the bytes that have not been removed.
    #[inline]
    #[must_use]
    pub fn range(&self) -> Range<u64> {
        self.range.clone()
    }

    /// Removes up to `bytes_max` bytes from the front without copying them.
    ///
    /// # Panics
    /// If no bytes are left.
    pub fn pop(&mut self, bytes_max: u64) -> Bytes {
        let mut piece = self.pieces.pop_front().expect("bytes are left");
        if piece.len() as u64 > bytes_max {
            self.pieces.push_front(piece.split_off(bytes_max as usize));
        }
        self.range.start += piece.len() as u64;
        piece
    }

    /// Removes exactly `bytes` bytes from the front. They are copied if they span buffers.
    ///
    /// # Panics
    /// If fewer are left.
    pub fn take(&mut self, bytes: u64) -> Bytes {
        if self.pieces.front().is_some_and(|first| first.len() as u64 >= bytes) {
            return self.pop(bytes);
        }
        let end = self.range.start + bytes;
        let joined = self.slices(self.range.start..end).collect::<Vec<_>>().concat();
        self.trim_to(end..self.range.end);
        joined.into()
    }

    pub(super) fn append(&mut self, mut next: Self) {
        assert_eq!(self.range.end, next.range.start, "pieces are consecutive");
        self.range.end = next.range.end;
        self.pieces.append(&mut next.pieces);
    }

    /// Removes the bytes outside `range`.
    pub(super) fn trim_to(&mut self, range: Range<u64>) {
        self.assert_covers(&range);
        while self.range.start < range.start {
            self.pop(range.start - self.range.start);
        }
        while self.range.end > range.end {
            let mut last = self.pieces.pop_back().expect("the range is not empty");
            let excess = last.len().min((self.range.end - range.end) as usize);
            last.truncate(last.len() - excess);
            self.range.end -= excess as u64;
            self.pieces.extend((!last.is_empty()).then_some(last));
        }
    }

    /// Returns the bytes of `range`, buffer by buffer.
    pub(super) fn slices(&self, range: Range<u64>) -> impl Iterator<Item = &[u8]> {
        self.assert_covers(&range);
        let mut next_start = self.range.start;
        self.pieces.iter().filter_map(move |piece| {
            let start = next_start;
            next_start += piece.len() as u64;
            let shared = range.start.max(start)..range.end.min(next_start);
            (!shared.is_empty())
                .then(|| &piece[(shared.start - start) as usize..(shared.end - start) as usize])
        })
    }

    fn assert_covers(&self, range: &Range<u64>) {
        assert!(
            self.range.start <= range.start && range.end <= self.range.end,
            "{range:?} of {:?}",
            self.range
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_range_yields_its_own_bytes() {
        for start in 10..20_u8 {
            for end in start + 1..=20 {
                let buffers = [10..13, 13..14, 14..20].map(Bytes::from_iter);
                let mut pieces = Pieces::new(10, buffers.into());
                let range = start.into()..end.into();
                assert!(pieces.slices(range.clone()).flatten().copied().eq(start..end));
                pieces.trim_to(range);
                assert!(pieces.take((end - start).into()).into_iter().eq(start..end));
                assert!(pieces.range().is_empty() && pieces.pieces.is_empty());
            }
        }
    }

    /// A client that is charged for one buffer must not keep those of all cells of a last stripe.
    #[test]
    fn joined_cells_keep_none_of_their_buffers() {
        let cells = [0..3, 3..6, 6..8_u8].map(Bytes::from_iter);
        let mut pieces = Pieces::new(0, cells.to_vec());
        let joined = pieces.take(8);
        assert!(cells.iter().all(Bytes::is_unique));
        assert!(joined.into_iter().eq(0..8));
    }
}
