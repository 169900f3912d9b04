//! The coder of the feature `isa-l`: the matrices of `rusty_erasure`, with ISA-L's SIMD kernels.

#![expect(unsafe_code, reason = "it calls a C library")]

use std::ffi::c_int;

use rusty_erasure::Matrix;

/// The most bytes of ISA-L's tables for one coefficient.
const TABLE_BYTES: usize = 32;

#[link(name = "isal")]
unsafe extern "C" {
    fn ec_init_tables(k: c_int, rows: c_int, coefficients: *const u8, tables: *mut u8);
    fn ec_encode_data(
        bytes: c_int,
        k: c_int,
        rows: c_int,
        tables: *const u8,
        inputs: *const *const u8,
        outputs: *const *mut u8,
    );
    fn ec_encode_data_update(
        bytes: c_int,
        k: c_int,
        rows: c_int,
        index: c_int,
        tables: *const u8,
        input: *const u8,
        outputs: *const *mut u8,
    );
}

/// The cells do not match the profile or each other.
#[derive(Debug)]
pub(crate) struct ShapeError;

/// Has the methods of `rusty_erasure::Coder` that the codec uses.
pub(crate) struct Coder {
    matrix: Matrix,
    parity_tables: Vec<u8>,
}

impl Coder {
    pub(crate) fn new(matrix: Matrix) -> Self {
        Self { parity_tables: tables_of(matrix.parity_bytes(), matrix.cols()), matrix }
    }

    pub(crate) fn update(
        &self,
        index: usize,
        cell: &[u8],
        parity: &mut [&mut [u8]],
    ) -> Result<(), ShapeError> {
        let (k, m) = (self.matrix.cols(), parity.len());
        if index >= k || k + m != self.matrix.rows() {
            return Err(ShapeError);
        }
        let outputs = pointers_to(parity, cell.len())?;
        let [bytes, k, m, index] = [cell.len(), k, m, index].map(to_int);
        let tables = self.parity_tables.as_ptr();
        // SAFETY: there are `m` outputs of the cell's length, and tables for `m` rows of `k`.
        unsafe { ec_encode_data_update(bytes, k, m, index, tables, cell.as_ptr(), outputs.as_ptr()) };
        Ok(())
    }

    pub(crate) fn recover(
        &self,
        cells: &[Option<&[u8]>],
        wanted: &[usize],
        outputs: &mut [&mut [u8]],
    ) -> Result<(), ShapeError> {
        let k = self.matrix.cols();
        let available = cells.iter().enumerate().filter_map(|(row, cell)| Some((row, (*cell)?)));
        let (rows, inputs): (Vec<usize>, Vec<&[u8]>) = available.take(k).unzip();
        let bytes = inputs.first().map_or(0, |cell| cell.len());
        if rows.len() < k || outputs.len() != wanted.len() || inputs.iter().any(|cell| cell.len() != bytes) {
            return Err(ShapeError);
        }
        if wanted.is_empty() {
            return Ok(());
        }
        let inverse = self.matrix.select_rows(&rows).and_then(|rows| rows.invert());
        let decoding = inverse.and_then(|inverse| self.matrix.select_rows(wanted)?.multiply(&inverse));
        let tables = tables_of(decoding.map_err(|_| ShapeError)?.as_bytes(), k);
        let inputs = Vec::from_iter(inputs.iter().map(|cell| cell.as_ptr()));
        let outputs = pointers_to(outputs, bytes)?;
        let [bytes, k, rows] = [bytes, k, wanted.len()].map(to_int);
        // SAFETY: there are `k` inputs and `rows` outputs of one length, and tables for them.
        unsafe { ec_encode_data(bytes, k, rows, tables.as_ptr(), inputs.as_ptr(), outputs.as_ptr()) };
        Ok(())
    }
}

fn to_int(number: usize) -> c_int {
    number.try_into().expect("a cell is far smaller than 2 GiB")
}

fn pointers_to(cells: &mut [&mut [u8]], bytes: usize) -> Result<Vec<*mut u8>, ShapeError> {
    cells
        .iter_mut()
        .map(|cell| (cell.len() == bytes).then_some(cell.as_mut_ptr()).ok_or(ShapeError))
        .collect()
}

/// Expands rows of `k` coefficients.
fn tables_of(coefficients: &[u8], k: usize) -> Vec<u8> {
    let mut tables = vec![0; TABLE_BYTES * coefficients.len()];
    let rows = coefficients.len() / k;
    // SAFETY: there are `rows` rows of `k` coefficients, and space for the table of each.
    unsafe { ec_init_tables(to_int(k), to_int(rows), coefficients.as_ptr(), tables.as_mut_ptr()) };
    tables
}
