//! Systematic Cauchy Reed-Solomon coding over GF(2^8) with the polynomial 0x11d.
//!
//! The coefficient of parity row `r` and data column `c` is `1 / ((k + r) xor c)`, as in ISA-L's
//! `gf_gen_cauchy1_matrix`. The format is defined by that formula and not by the library.

#[cfg(not(feature = "isa-l"))]
use rusty_erasure::Coder;

#[cfg(feature = "isa-l")]
use crate::isal::Coder;

/// Encodes and decodes stripes of `k` data cells and `m` parity cells. Cells are numbered from 0,
/// data first.
pub struct Codec(Coder);

impl Codec {
    /// Creates a codec that uses the fastest instructions of this processor.
    ///
    /// # Panics
    /// If `data` or `parity` is 0, or their sum exceeds 255.
    #[must_use]
    pub fn new(data: u8, parity: u8) -> Self {
        let matrix = rusty_erasure::Matrix::cauchy(data.into(), parity.into()).expect("the profile is valid");
        #[cfg(feature = "isa-l")]
        return Self(Coder::new(matrix));
        #[cfg(not(feature = "isa-l"))]
        Self(rusty_erasure::coder(matrix).expect("a Cauchy matrix has parity rows"))
    }

    /// Adds `bytes` of the data cell `index` to the same range of all parity cells. The parity must
    /// start as zeros, and is complete once every data cell has been added, in any order.
    ///
    /// # Panics
    /// If `index` is not a data cell, or `parity` is not `m` slices of the length of `bytes`.
    pub fn add_to_parity(&self, index: usize, bytes: &[u8], parity: &mut [&mut [u8]]) {
        self.0.update(index, bytes, parity).expect("the slices match the profile");
    }

    /// Computes the cells `wanted` from `cells`, which has the same range of each of the `k + m`
    /// cells, or `None` for a cell that is unavailable.
    ///
    /// # Panics
    /// If fewer than `k` cells are available, or their lengths differ.
    #[must_use]
    pub fn decode(&self, cells: &[Option<&[u8]>], wanted: &[usize]) -> Vec<Vec<u8>> {
        let bytes = cells.iter().flatten().next().map_or(0, |cell| cell.len());
        let mut decoded = vec![vec![0; bytes]; wanted.len()];
        let mut outputs: Vec<&mut [u8]> = decoded.iter_mut().map(Vec::as_mut_slice).collect();
        self.0.recover(cells, wanted, &mut outputs).expect("k cells of one length are available");
        decoded
    }
}

/// Returns whether this processor's code path encodes and decodes a stripe correctly.
#[must_use]
pub fn self_test() -> bool {
    /// Long enough for the widest SIMD loop and its tail.
    const CELL_BYTES: usize = 1_000;
    let (codec, data) = (Codec::new(4, 2), data_cells(4, CELL_BYTES));
    let parity = encode(&codec, &data, 2);
    let cells = [None, Some(&data[1][..]), None, Some(&data[3]), Some(&parity[0]), Some(&parity[1])];
    parity == [0, 1].map(|row| reference_parity(&data, row))
        && codec.decode(&cells, &[0, 2]) == [&data[0][..], &data[2]]
}

/// Multiplies in GF(2^8) bit by bit, independently of the library's tables.
fn multiply(mut a: u8, b: u8) -> u8 {
    let mut product = 0;
    for bit in 0..8 {
        product ^= if b >> bit & 1 == 1 { a } else { 0 };
        a = a << 1 ^ if a >= 0x80 { 0x1d } else { 0 };
    }
    product
}

/// Computes the parity cell `row` by the formula of the format.
fn reference_parity(data: &[Vec<u8>], row: usize) -> Vec<u8> {
    let mut parity = vec![0; data[0].len()];
    for (column, cell) in data.iter().enumerate() {
        let denominator = ((data.len() + row) ^ column) as u8;
        let coefficient =
            (1..=255).find(|inverse| multiply(denominator, *inverse) == 1).expect("it is not 0");
        parity.iter_mut().zip(cell).for_each(|(sum, byte)| *sum ^= multiply(coefficient, *byte));
    }
    parity
}

/// Returns cells whose bytes vary with their position, as in real data.
fn data_cells(count: u8, bytes: usize) -> Vec<Vec<u8>> {
    let byte = |cell: u8, at: usize| {
        ((at as u32 + 1).wrapping_mul(2_654_435_761 + u32::from(cell) * 97_777) >> 13) as u8
    };
    (0..count).map(|cell| (0..bytes).map(|at| byte(cell, at)).collect()).collect()
}

fn encode(codec: &Codec, data: &[Vec<u8>], parity_cells: usize) -> Vec<Vec<u8>> {
    let mut parity = vec![vec![0; data[0].len()]; parity_cells];
    let mut outputs: Vec<&mut [u8]> = parity.iter_mut().map(Vec::as_mut_slice).collect();
    data.iter().enumerate().for_each(|(index, cell)| codec.add_to_parity(index, cell, &mut outputs));
    parity
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All profiles with at most 32 fragments.
    fn profiles() -> impl Iterator<Item = (u8, u8)> {
        (1..32).flat_map(|data| (1..=32 - data).map(move |parity| (data, parity)))
    }

    #[test]
    fn self_test_passes() {
        assert!(self_test());
    }

    #[test]
    fn parity_follows_the_formula_of_the_format() {
        for (k, m) in profiles() {
            let data = data_cells(k, 131);
            let expected: Vec<_> = (0..m.into()).map(|row| reference_parity(&data, row)).collect();
            assert_eq!(encode(&Codec::new(k, m), &data, m.into()), expected, "{k}+{m}");
        }
    }

    #[test]
    fn every_loss_of_up_to_m_cells_is_decoded() {
        for (k, m) in [(2, 2), (3, 2), (3, 3), (4, 2), (5, 4), (6, 3), (8, 4)] {
            let (codec, data) = (Codec::new(k, m), data_cells(k, 333));
            let stripe = [data.clone(), encode(&codec, &data, m.into())].concat();
            for pattern in (1_u32..1 << (k + m)).filter(|pattern| pattern.count_ones() <= m.into()) {
                let lost: Vec<usize> = (0..stripe.len()).filter(|index| pattern >> index & 1 == 1).collect();
                let cell = |index: usize| (!lost.contains(&index)).then_some(&stripe[index][..]);
                let cells: Vec<Option<&[u8]>> = (0..stripe.len()).map(cell).collect();
                let expected: Vec<_> = lost.iter().map(|index| stripe[*index].clone()).collect();
                assert_eq!(codec.decode(&cells, &lost), expected, "{k}+{m} without {lost:?}");
            }
        }
    }
}
