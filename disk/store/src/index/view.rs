//! Lookups in a run: finds the block that may hold a key, and decodes the rows of a verified block.
//! This module does no I/O. Layout: docs/internals/format/runs.md.
//!
//! Invariant: rows come only from a block that matches its checksum in the index, and the index is
//! used only if it matches its hash in the manifest. The Bloom filter has no false negatives.
//! Nothing here panics on malformed input. A view belongs to the shard that owns the PG.

use stria_base::{DataId, Hlc, PgId, VolumeId, checksum::crc32c_seeded, hash::hash64};

use crate::{
    index::{
        packed::RowView,
        run::{
            BODY_CODED, BODY_EXTENTS, BODY_INLINE, ENTRY_HEADER_BYTES, FORMAT, INDEX_HEADER_BYTES,
            INLINE_BYTES, MAGIC, ROW_HEADER_BYTES, Run, TOMBSTONE, block_seed,
        },
    },
    row::{CodedBody, ExtentBody, InlineRef, LogLocation},
};

/// Bits for each row in the Bloom filter of a run, which rules out most keys that the run does not
/// have.
const FILTER_BITS_PER_ROW: u64 = 10;
/// Bits of a run's Bloom filter that are looked at for each key.
const FILTER_PROBES: u64 = 7;

pub(crate) fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes([bytes[at], bytes[at + 1]])
}

pub(crate) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from(u16_at(bytes, at)) | u32::from(u16_at(bytes, at + 2)) << 16
}

pub(crate) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from(u32_at(bytes, at)) | u64::from(u32_at(bytes, at + 4)) << 32
}

/// The hash that selects a key's bits in the Bloom filter of `run`.
pub(crate) fn filter_hash(run: u64, key: &[u8]) -> u64 {
    hash64(run, key)
}

/// The numbers of a key's bits in a run's Bloom filter of `bytes` bytes; `hash` is the hash of the
/// key.
fn probes(hash: u64, bytes: usize) -> impl Iterator<Item = u64> {
    let (bits, step) = (bytes as u64 * 8, hash.rotate_left(32) | 1);
    (0..FILTER_PROBES).map(move |nth| hash.wrapping_add(nth.wrapping_mul(step)) % bits)
}

/// The Bloom filter of a run whose keys have these hashes.
pub(crate) fn build_filter(hashes: &[u64]) -> Vec<u8> {
    let mut filter = vec![0u8; (hashes.len() as u64 * FILTER_BITS_PER_ROW).div_ceil(8).max(8) as usize];
    for hash in hashes {
        for bit in probes(*hash, filter.len()) {
            filter[(bit / 8) as usize] |= 1 << (bit % 8);
        }
    }
    filter
}

/// The location of a block of a run: offset, bytes and rows, with its checksum.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BlockAt {
    /// Byte offset of the block in the run.
    pub(crate) at: u64,
    pub(crate) bytes: u32,
    pub(crate) rows: u32,
    crc: u32,
    /// Where the separator of the block ends in `separators`, those of all blocks.
    key_end: u32,
}

/// The in-memory index of a run: the location and separator of each block, and the Bloom filter.
#[derive(Debug)]
pub(crate) struct RunView {
    pub(crate) run: Run,
    uuid: u128,
    blocks: Vec<BlockAt>,
    separators: Vec<u8>,
    /// The Bloom filter for the keys of the run. It is never empty.
    filter: Vec<u8>,
}

impl RunView {
    /// Parses the index of `run`. Returns `None` if it fails verification.
    pub(crate) fn parse(uuid: u128, pg: PgId, run: &Run, index: &[u8]) -> Option<Self> {
        if index.len() != run.index_bytes as usize || hash64(run.id, index) != run.index_hash {
            return None;
        }
        let view = Self::parse_verified(uuid, pg, run, index)?;
        let blocks_bytes = run.index_at()?;
        let rows: u64 = view.blocks.iter().map(|block| u64::from(block.rows)).sum();
        let end = view.blocks.last().map_or(0, |block| block.at + u64::from(block.bytes));
        (end == blocks_bytes && rows == run.rows).then_some(view)
    }

    pub(crate) fn parse_verified(uuid: u128, pg: PgId, run: &Run, index: &[u8]) -> Option<Self> {
        let head = index.first_chunk::<INDEX_HEADER_BYTES>()?;
        let is_ours = head[..8] == MAGIC && u16_at(head, 12) == pg.0 && u64_at(head, 16) == run.id;
        if !is_ours || u32_at(head, 8) != FORMAT || u32_at(head, 44) == 0 {
            return None;
        }
        let (mut entries, rest) = index[INDEX_HEADER_BYTES..].split_at_checked(u32_at(head, 40) as usize)?;
        let filter = rest.get(..u32_at(head, 44) as usize)?.to_vec();
        let (mut blocks, mut separators, mut at) = (Vec::new(), Vec::new(), 0u64);
        for _ in 0..u32_at(head, 32) {
            let entry = entries.first_chunk::<ENTRY_HEADER_BYTES>()?;
            let (bytes, rows, crc) = (u32_at(entry, 0), u32_at(entry, 4), u32_at(entry, 8));
            let (key, after) =
                entries[ENTRY_HEADER_BYTES..].split_at_checked(usize::from(u16_at(entry, 12)))?;
            separators.extend_from_slice(key);
            blocks.push(BlockAt { at, bytes, rows, crc, key_end: u32::try_from(separators.len()).ok()? });
            at = at.checked_add(u64::from(bytes))?;
            entries = after;
        }
        blocks.shrink_to_fit();
        separators.shrink_to_fit();
        Some(Self { run: run.clone(), uuid, blocks, separators, filter })
    }

    /// The memory used by the view of the run, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        (size_of_val(&*self.blocks) + self.separators.len() + self.filter.len()) as u64
    }

    /// The number of blocks in the run.
    pub(crate) fn blocks(&self) -> usize {
        self.blocks.len()
    }

    /// The location of block `number` of the run.
    pub(crate) fn block(&self, number: usize) -> BlockAt {
        self.blocks[number]
    }

    /// The separator of block `number`: none of its keys is lower, and all of earlier blocks are.
    pub(crate) fn separator(&self, number: usize) -> &[u8] {
        let start = number.checked_sub(1).map_or(0, |before| self.blocks[before].key_end);
        &self.separators[start as usize..self.blocks[number].key_end as usize]
    }

    /// The number of the only block that can hold `key`; `None` when the key is below all keys of
    /// the run.
    pub(crate) fn block_of(&self, key: &[u8]) -> Option<usize> {
        let (mut low, mut high) = (0, self.blocks.len());
        while low < high {
            let middle = low.midpoint(high);
            if self.separator(middle) <= key {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low.checked_sub(1)
    }

    /// Whether the run can have a row or tombstone of `key`.
    pub(crate) fn may_hold(&self, key: &[u8]) -> bool {
        let set = |bit: u64| self.filter[(bit / 8) as usize] & (1 << (bit % 8)) != 0;
        probes(filter_hash(self.run.id, key), self.filter.len()).all(set)
    }

    /// Whether `bytes` have the length and checksum of block `number`.
    pub(crate) fn verifies(&self, number: usize, bytes: &[u8]) -> bool {
        let block = self.blocks[number];
        bytes.len() == block.bytes as usize
            && crc32c_seeded(block_seed(self.uuid, self.run.id, number as u64), bytes) == block.crc
    }
}

/// For fuzzing: decodes any bytes as a block and as an index of a run, as if their checksums were
/// right.
pub(crate) fn fuzz_decode(bytes: &[u8]) {
    let count = bytes.first().copied().map_or(0, u32::from);
    for expected in [1, count] {
        let mut rows = BlockCursor::before(expected);
        let mut found = 0;
        while let Ok(Some(row)) = rows.advance(bytes) {
            let _ = row.view();
            found += 1;
        }
        assert!(found <= expected, "a block has no more rows than it should");
    }
    let Some(head) = bytes.first_chunk::<INDEX_HEADER_BYTES>() else { return };
    let run = Run {
        id: u64_at(head, 16),
        rows: u64_at(head, 24),
        bytes: bytes.len() as u64,
        index_bytes: bytes.len() as u32,
        index_hash: hash64(u64_at(head, 16), bytes),
        extents: Vec::new(),
    };
    let Some(view) = RunView::parse_verified(0, PgId(u16_at(head, 12)), &run, bytes) else { return };
    for number in 0..view.blocks() {
        let key = view.separator(number);
        let _ = (view.block_of(key), view.may_hold(key), view.verifies(number, bytes));
    }
}

/// The bytes have a valid checksum but cannot be decoded.
#[derive(Debug)]
pub(crate) struct Malformed;

/// A row of a run, borrowed from its block.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RunRowView<'a> {
    pub(crate) seq: u64,
    pub(crate) hlc: Hlc,
    /// The row; `None` for a tombstone.
    pub(crate) row: Option<RowView<'a>>,
}

/// The bytes of a row in a block of a run, cut into the parts of the row.
pub(crate) struct RowBytes<'a> {
    head: &'a [u8; ROW_HEADER_BYTES],
    key_rest: &'a [u8],
    meta: &'a [u8],
    body: &'a [u8],
}

impl<'a> RowBytes<'a> {
    fn split(bytes: &'a [u8]) -> Option<Self> {
        let (head, rest) = bytes.split_first_chunk::<ROW_HEADER_BYTES>()?;
        let (key_rest, rest) = rest.split_at_checked(usize::from(u16_at(head, 4)))?;
        let (meta, rest) = rest.split_at_checked(u32_at(head, 8) as usize)?;
        let body = rest.get(..u32_at(head, 12) as usize)?;
        Some(Self { head, key_rest, meta, body })
    }

    fn len(&self) -> usize {
        ROW_HEADER_BYTES + self.key_rest.len() + self.meta.len() + self.body.len()
    }

    /// Decodes the row from its bytes.
    pub(crate) fn view(&self) -> Result<RunRowView<'a>, Malformed> {
        let Self { head, meta, body, .. } = *self;
        let (seq, hlc) = (u64_at(head, 16), Hlc(u64_at(head, 24)));
        let location = LogLocation {
            volume: VolumeId(u16_at(head, 6)),
            segment: u32_at(head, 32),
            bytes: u32_at(head, 36),
        };
        let row = match head[0] {
            TOMBSTONE => None,
            0 => Some(RowView::bare(seq, hlc, meta, location)),
            BODY_INLINE => {
                let inline = inline_of(body, location).ok_or(Malformed)?;
                Some(RowView::bare(seq, hlc, meta, location).with_inline(inline))
            }
            BODY_EXTENTS => {
                ExtentBody::decode(body).ok_or(Malformed)?;
                Some(RowView::bare(seq, hlc, meta, location).with_described(body))
            }
            BODY_CODED => {
                CodedBody::decode(body).ok_or(Malformed)?;
                Some(RowView::bare(seq, hlc, meta, location).with_coded(body))
            }
            _ => return Err(Malformed),
        };
        Ok(RunRowView { seq, hlc, row })
    }
}

/// A position in a verified block. The caller passes the block to each method.
#[derive(Debug, Default)]
pub(crate) struct BlockCursor {
    /// Byte offset of the current row in the block; `next` is that of the row after it.
    at: usize,
    next: usize,
    left: u32,
    key: Vec<u8>,
}

impl BlockCursor {
    /// The position before the first row of a block with `rows` rows.
    pub(crate) fn before(rows: u32) -> Self {
        Self { left: rows, ..Self::default() }
    }

    /// The key of the current row.
    pub(crate) fn key(&self) -> &[u8] {
        &self.key
    }

    /// Goes to the next row of the block and returns it; `None` after the last row.
    pub(crate) fn advance<'a>(&mut self, block: &'a [u8]) -> Result<Option<RowBytes<'a>>, Malformed> {
        if self.left == 0 {
            return Ok(None);
        }
        self.left -= 1;
        self.at = self.next;
        let row = self.row(block)?;
        let shared = usize::from(u16_at(row.head, 2));
        if shared > self.key.len() {
            return Err(Malformed);
        }
        self.key.truncate(shared);
        self.key.extend_from_slice(row.key_rest);
        self.next += row.len();
        Ok(Some(row))
    }

    /// The current row, borrowed from `block`.
    pub(crate) fn row<'a>(&self, block: &'a [u8]) -> Result<RowBytes<'a>, Malformed> {
        block.get(self.at..).and_then(RowBytes::split).ok_or(Malformed)
    }
}

/// Decodes where an inline body is; `None` when its volume is not that of the row's record, which
/// holds the body.
fn inline_of(body: &[u8], location: LogLocation) -> Option<InlineRef> {
    let body = body.first_chunk::<INLINE_BYTES>()?;
    let inline = InlineRef {
        id: DataId(u128::from(u64_at(body, 0)) | u128::from(u64_at(body, 8)) << 64),
        volume: VolumeId(u16_at(body, 16)),
        bytes: u32_at(body, 20),
        crc: u32_at(body, 24),
        offset: u64_at(body, 32),
    };
    (inline.volume == location.volume).then_some(inline)
}
