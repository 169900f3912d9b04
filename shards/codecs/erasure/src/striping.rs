//! Maps the bytes of a body to the cells of its fragments.
//!
//! A body is cut into stripes of `k` cells. The last stripe has smaller cells, which are just large
//! enough for the rest of the body; they are multiples of 4 KiB and padded with zeros. Fragment `i`
//! is cell `i` of every stripe, so all fragments of a body have the same length.

use std::ops::Range;

/// Cells are multiples of this many bytes, so that fragments can be written with direct I/O.
pub const CELL_ALIGNMENT: u64 = 4096;

/// The stripes of one body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Striping {
    body_bytes: u64,
    data_cells: u64,
    cell_bytes: u64,
}

/// One stripe of a body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stripe {
    /// The offset of the stripe in the body.
    pub body_offset: u64,
    /// The offset of the stripe's cell in each fragment.
    pub fragment_offset: u64,
    /// The length of each of its cells, in bytes.
    pub cell_bytes: u64,
}

/// A range of a body that lies within one data cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CellRange {
    /// The stripe of the cell.
    pub stripe: Stripe,
    /// The number of the cell in its stripe, which is also the number of its fragment.
    pub index: usize,
    /// The offset of the range in the cell.
    pub offset: u64,
    /// The length of the range in bytes.
    pub bytes: u64,
}

impl CellRange {
    /// Returns the offset of the range in its fragment.
    #[must_use]
    pub fn fragment_offset(&self) -> u64 {
        self.stripe.fragment_offset + self.offset
    }

    /// Returns the range in its fragment.
    #[must_use]
    pub fn fragment_range(&self) -> Range<u64> {
        self.fragment_offset()..self.fragment_offset() + self.bytes
    }
}

impl Striping {
    /// Describes a body of `body_bytes` in stripes of `data_cells` cells of `1 << cell_log2` bytes.
    ///
    /// # Panics
    /// If the body is empty, there are no data cells, or a cell is smaller than 4 KiB.
    #[must_use]
    pub fn new(body_bytes: u64, data_cells: u8, cell_log2: u8) -> Self {
        assert!(body_bytes > 0 && data_cells > 0 && 1 << cell_log2 >= CELL_ALIGNMENT);
        Self { body_bytes, data_cells: data_cells.into(), cell_bytes: 1 << cell_log2 }
    }

    /// Returns the length of the body in bytes.
    #[must_use]
    pub fn body_bytes(&self) -> u64 {
        self.body_bytes
    }

    /// Returns the length of a full stripe in bytes.
    #[must_use]
    pub fn stripe_bytes(&self) -> u64 {
        self.data_cells * self.cell_bytes
    }

    /// Returns the length of each fragment in bytes.
    #[must_use]
    pub fn fragment_bytes(&self) -> u64 {
        let last = self.stripe_at(self.body_bytes - 1);
        last.fragment_offset + last.cell_bytes
    }

    /// Returns the length of the body with the padding of its last stripe, in bytes.
    #[must_use]
    pub fn padded_bytes(&self) -> u64 {
        self.fragment_bytes() * self.data_cells
    }

    /// Splits a range of the padded body at the boundaries of cells.
    ///
    /// # Panics
    /// If the range ends after the padded body.
    pub fn cells(self, range: Range<u64>) -> impl Iterator<Item = CellRange> {
        assert!(range.end <= self.padded_bytes(), "{range:?} exceeds {self:?}");
        let mut at = range.start;
        std::iter::from_fn(move || {
            let rest = range.end.checked_sub(at).filter(|rest| *rest > 0)?;
            let stripe = self.stripe_at(at);
            let within = at - stripe.body_offset;
            let (index, offset) = ((within / stripe.cell_bytes) as usize, within % stripe.cell_bytes);
            let bytes = rest.min(stripe.cell_bytes - offset);
            at += bytes;
            Some(CellRange { stripe, index, offset, bytes })
        })
    }

    /// Returns the number of each data fragment that has a part of `range`, with the range of the
    /// fragment that holds it. That is contiguous, because a fragment's cells follow each other.
    ///
    /// # Panics
    /// As [`Self::cells`].
    #[must_use]
    pub fn fragment_ranges(self, range: Range<u64>) -> Vec<(usize, Range<u64>)> {
        let mut ranges: Vec<(usize, Range<u64>)> = Vec::new();
        for cell in self.cells(range) {
            match ranges.iter_mut().find(|(index, _)| *index == cell.index) {
                Some((_, range)) => range.end = cell.fragment_range().end,
                None => ranges.push((cell.index, cell.fragment_range())),
            }
        }
        ranges
    }

    fn stripe_at(&self, offset: u64) -> Stripe {
        let stripe_bytes = self.stripe_bytes();
        let number = offset / stripe_bytes;
        let body_offset = number * stripe_bytes;
        let rest = (self.body_bytes - body_offset).min(stripe_bytes);
        let cell_bytes = rest.div_ceil(self.data_cells).next_multiple_of(CELL_ALIGNMENT);
        Stripe { body_offset, fragment_offset: number * self.cell_bytes, cell_bytes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_stripe_has_smaller_cells() {
        let striping = Striping::new(2 * 8192 + 5_000, 2, 13);
        assert_eq!((striping.fragment_bytes(), striping.padded_bytes()), (8192 + 4096, 2 * 8192 + 8192));
        let cells =
            striping.cells(8_000..21_384).map(|cell| (cell.index, cell.fragment_offset(), cell.bytes));
        assert_eq!(
            cells.collect::<Vec<_>>(),
            [(0, 8_000, 192), (1, 0, 8192), (0, 8192, 4096), (1, 8192, 904)]
        );
    }

    #[test]
    fn cells_fill_every_data_fragment_in_order() {
        for data_cells in [1, 2, 3, 8] {
            let stripe_bytes = u64::from(data_cells) << 14;
            let edges = [4096, 1 << 14, stripe_bytes, stripe_bytes + 4096, 3 * stripe_bytes];
            for body_bytes in edges.into_iter().flat_map(|edge| [edge - 1, edge, edge + 1]) {
                let striping = Striping::new(body_bytes, data_cells, 14);
                let mut filled = vec![0; data_cells.into()];
                for cell in striping.cells(0..striping.padded_bytes()) {
                    assert_eq!(cell.fragment_offset(), filled[cell.index]);
                    filled[cell.index] += cell.bytes;
                }
                assert!(filled.iter().all(|bytes| *bytes == striping.fragment_bytes()));
                assert!(striping.padded_bytes() - body_bytes < u64::from(data_cells) * CELL_ALIGNMENT);
            }
        }
    }
}
