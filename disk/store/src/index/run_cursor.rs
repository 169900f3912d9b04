//! A cursor that reads a run in key order. Rows are decoded lazily, because a block has more rows
//! than a listing page needs.
//!
//! Invariant: the cursor returns no row from a block that fails verification. It does no I/O: the
//! caller reads the blocks.

use std::{ops::Range, rc::Rc};

use stria_base::DataId;
use stria_env::disk::BLOCK_BYTES;

use crate::{
    error::StoreError,
    index::view::{BlockCursor, RunRowView, RunView},
};

/// A position in a run, with the blocks that were read ahead.
pub(crate) struct RunCursor {
    pub(crate) view: Rc<RunView>,
    bytes: Rc<Vec<u8>>,
    /// The numbers of the run's blocks that were read and come after the current block.
    ahead: Range<usize>,
    /// The range of `bytes` that the cursor's current block takes.
    block: Range<usize>,
    rows: BlockCursor,
    /// Whether the cursor is positioned at a row. If not, it has consumed all blocks read so far.
    has_row: bool,
}

impl RunCursor {
    /// A cursor before the block `first` of a run, which is still to be read.
    pub(crate) fn new(view: Rc<RunView>, first: usize) -> Self {
        let bytes = Rc::default();
        Self { view, bytes, ahead: first..first, block: 0..0, rows: BlockCursor::default(), has_row: false }
    }

    /// The key of the current row, if the cursor is at one.
    pub(crate) fn key(&self) -> Option<&[u8]> {
        self.has_row.then(|| self.rows.key())
    }

    /// The current row.
    pub(crate) fn row(&self) -> Result<RunRowView<'_>, StoreError> {
        let row = self.rows.row(&self.bytes[self.block.clone()]).and_then(|row| row.view());
        row.map_err(|_| self.corrupt())
    }

    /// A lower bound of the keys in the blocks that were not read; `None` when all were read.
    pub(crate) fn unread_key(&self) -> Option<&[u8]> {
        (self.ahead.end < self.view.blocks()).then(|| self.view.separator(self.ahead.end))
    }

    /// The next blocks to read: those that begin within `pages` of 4 KiB, and at least one. Returns
    /// `None` if the cursor is still at a row or all blocks have been read.
    pub(crate) fn unread(&self, pages: usize) -> Option<Range<usize>> {
        let first = self.ahead.end;
        let is_referenced = !self.has_row && first < self.view.blocks();
        is_referenced.then(|| {
            let end_at = self.view.block(first).at + pages as u64 * BLOCK_BYTES;
            let beyond = (first + 1..self.view.blocks()).find(|number| self.view.block(*number).at >= end_at);
            first..beyond.unwrap_or(self.view.blocks())
        })
    }

    /// Supplies the run's next blocks, up to but excluding block `end`. The cursor must have
    /// consumed all earlier blocks. Returns the previous buffer.
    pub(crate) fn push_blocks(&mut self, end: usize, bytes: Rc<Vec<u8>>) -> Rc<Vec<u8>> {
        assert!(!self.has_row && self.ahead.is_empty(), "the cursor must consume its blocks first");
        self.ahead.end = end;
        self.block = 0..0;
        std::mem::replace(&mut self.bytes, bytes)
    }

    /// Moves the cursor to the next row that was read, if there is one. A corrupt block is an error
    /// once; the next call skips it.
    pub(crate) fn advance(&mut self) -> Result<(), StoreError> {
        loop {
            let block = self.bytes.get(self.block.clone()).unwrap_or_default();
            let row = self.rows.advance(block).map(|row| row.is_some());
            self.has_row = matches!(row, Ok(true));
            if self.has_row {
                return Ok(());
            }
            // Each block starts with a full key, so no state carries over from the previous block.
            self.rows = BlockCursor::default();
            row.map_err(|_| self.corrupt())?;
            let Some(number) = self.ahead.next() else { return Ok(()) };
            let block = self.view.block(number);
            self.block = self.block.end..self.block.end + block.bytes as usize;
            let bytes = self.bytes.get(self.block.clone()).unwrap_or_default();
            if !self.view.verifies(number, bytes) {
                return Err(self.corrupt());
            }
            self.rows = BlockCursor::before(block.rows);
        }
    }

    /// The error for corruption in the cursor's current block.
    fn corrupt(&self) -> StoreError {
        corrupt(&self.view, self.ahead.start - 1)
    }
}
pub(crate) fn corrupt(view: &RunView, number: usize) -> StoreError {
    let volume = view.run.extents.first().map_or(stria_base::VolumeId(0), |extent| extent.volume);
    StoreError::Corrupt { id: DataId(view.run.id.into()), block: number as u64, volume }
}
