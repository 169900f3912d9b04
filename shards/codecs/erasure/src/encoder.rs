//! Turns a stream of body bytes into the bytes of its fragments.

use std::ops::{DerefMut, Range};

use crate::{Codec, Striping, striping::CELL_ALIGNMENT};

/// Bytes to append to a fragment. Their length is a multiple of 4 KiB.
pub enum FragmentPiece<B> {
    /// A range of the bytes that were just pushed.
    Data(Range<usize>),
    /// Parity, or the padded end of the body.
    Computed(B),
}

/// Encodes one body. It passes data on without copying it, and holds only the parity of one stripe,
/// in buffers of the type `B`.
pub struct Encoder<B> {
    codec: Codec,
    striping: Striping,
    data_cells: usize,
    parity_cells: usize,
    /// The parity cells of the current stripe, as far as it has been added.
    parity: Vec<B>,
    offset: u64,
}

impl<B: DerefMut<Target = [u8]>> Encoder<B> {
    /// Starts a body of `body_bytes` with `data + parity` fragments and cells of `1 << cell_log2`
    /// bytes.
    ///
    /// # Panics
    /// As [`Codec::new`] and [`Striping::new`].
    #[must_use]
    pub fn new(body_bytes: u64, data: u8, parity: u8, cell_log2: u8) -> Self {
        Self {
            codec: Codec::new(data, parity),
            striping: Striping::new(body_bytes, data, cell_log2),
            data_cells: data.into(),
            parity_cells: parity.into(),
            parity: Vec::new(),
            offset: 0,
        }
    }

    /// Whether the whole body has been pushed.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.offset == self.striping.body_bytes()
    }

    /// Encodes the next bytes of the body. Returns the pieces to append to the fragments, each with
    /// the number of its fragment. `zeroed` allocates a buffer with the given number of zeros.
    ///
    /// # Panics
    /// If `bytes` exceeds the body, or neither ends it nor is a multiple of 4 KiB long.
    pub fn push(&mut self, bytes: &[u8], zeroed: impl Fn(usize) -> B) -> Vec<(usize, FragmentPiece<B>)> {
        let start = self.offset;
        self.offset += bytes.len() as u64;
        assert!(self.offset <= self.striping.body_bytes(), "the body is longer than announced");
        assert!(
            self.is_complete() || self.offset.is_multiple_of(CELL_ALIGNMENT),
            "only the end is unaligned"
        );
        let end =
            if self.is_complete() && !bytes.is_empty() { self.striping.padded_bytes() } else { self.offset };
        let (mut pieces, mut consumed) = (Vec::new(), 0);
        for cell in self.striping.cells(start..end) {
            let (offset, cell_bytes) = (cell.offset as usize, cell.stripe.cell_bytes as usize);
            if (cell.index, offset) == (0, 0) {
                self.parity = (0..self.parity_cells).map(|_| zeroed(cell_bytes)).collect();
            }
            let range = consumed..bytes.len().min(consumed + cell.bytes as usize);
            consumed = range.end;
            let piece = if range.len() == cell.bytes as usize {
                self.add_to_parity(cell.index, offset, &bytes[range.clone()]);
                FragmentPiece::Data(range)
            } else {
                let mut padded = zeroed(cell.bytes as usize);
                padded[..range.len()].copy_from_slice(&bytes[range]);
                self.add_to_parity(cell.index, offset, &padded);
                FragmentPiece::Computed(padded)
            };
            pieces.push((cell.index, piece));
            if (cell.index + 1, offset + cell.bytes as usize) == (self.data_cells, cell_bytes) {
                pieces.extend((self.data_cells..).zip(self.parity.drain(..).map(FragmentPiece::Computed)));
            }
        }
        pieces
    }

    fn add_to_parity(&mut self, index: usize, offset: usize, data: &[u8]) {
        let range = offset..offset + data.len();
        let mut parity: Vec<&mut [u8]> =
            self.parity.iter_mut().map(|cell| &mut cell[range.clone()]).collect();
        self.codec.add_to_parity(index, data, &mut parity);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn body_is_decoded_from_parity_at_every_edge_of_cells_and_stripes() {
        let edges = [4096_u64, 8192, 3 * 8192, 4 * 8192, 9 * 8192];
        for body_bytes in edges.into_iter().flat_map(|edge| [edge - 1, edge, edge + 1]) {
            for push_bytes in [4096, 5 * 4096, 1 << 20] {
                let body: Vec<u8> = (0..body_bytes).map(|at| (at % 251) as u8).collect();
                let (mut encoder, mut fragments) = (Encoder::new(body_bytes, 3, 2, 13), vec![Vec::new(); 5]);
                for chunk in body.chunks(push_bytes) {
                    for (index, piece) in encoder.push(chunk, |bytes| vec![0; bytes]) {
                        match piece {
                            FragmentPiece::Data(range) => fragments[index].extend(&chunk[range]),
                            FragmentPiece::Computed(bytes) => fragments[index].extend(bytes),
                        }
                    }
                }
                let survivors =
                    [None, Some(&fragments[1][..]), None, Some(&fragments[3]), Some(&fragments[4])];
                let data = Codec::new(3, 2).decode(&survivors, &[0, 1, 2]);
                let cells = Striping::new(body_bytes, 3, 13).cells(0..body_bytes);
                let decoded = cells.flat_map(|cell| {
                    &data[cell.index][cell.fragment_offset() as usize..][..cell.bytes as usize]
                });
                assert!(
                    encoder.is_complete() && decoded.eq(&body),
                    "{body_bytes} bytes in pieces of {push_bytes}"
                );
            }
        }
    }
}
