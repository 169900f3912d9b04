//! Computes the block checksums of a body whose bytes arrive in pieces of any size.

use std::ops::Range;

use stria_base::{
    DataId,
    checksum::{Crc32c, block_seed, crc32c, seed_crc},
};

use crate::row::{BLOCK_LOG2_SMALL, CodedBody, block_log2};

/// A coded body's checksum blocks are at most a cell of 256 KiB, so that a short read needs only
/// one holder.
const CODED_BLOCK_LOG2_MAX: u8 = 18;
const SMALL_BLOCK_BYTES: usize = 1 << BLOCK_LOG2_SMALL;

/// The unseeded CRC32Cs of the leading 64 KiB blocks of a chunk, as far as they are known. A seed
/// is applied with an XOR, so one pass over a chunk serves its body, its fragment and each replica.
#[derive(Default)]
pub struct ChunkCrcs(Vec<u32>);

impl ChunkCrcs {
    /// Returns the CRCs that are known for a byte range of the chunk.
    #[must_use]
    pub fn slice(&self, range: Range<usize>) -> Self {
        if !range.start.is_multiple_of(SMALL_BLOCK_BYTES) {
            return Self::default();
        }
        let crcs = self.0.iter().skip(range.start / SMALL_BLOCK_BYTES);
        Self(crcs.take(range.len() / SMALL_BLOCK_BYTES).copied().collect())
    }
}

/// The checksums of the blocks of a body that is being written or sent.
pub struct BlockChecksums {
    id: DataId,
    block_log2: u8,
    crcs: Vec<u32>,
    open_block: Crc32c,
    open_block_bytes: u64,
}

impl BlockChecksums {
    /// Starts the body `id`. `bytes_expected` is its size, if known, and selects the block size.
    #[must_use]
    pub fn new(id: DataId, bytes_expected: Option<u64>) -> Self {
        Self {
            id,
            block_log2: block_log2(bytes_expected.unwrap_or(0)),
            crcs: Vec::new(),
            open_block: Crc32c::default(),
            open_block_bytes: 0,
        }
    }

    /// Starts the erasure-coded body `id` of `bytes` bytes.
    #[must_use]
    pub fn for_coded_body(id: DataId, bytes: u64) -> Self {
        Self { block_log2: block_log2(bytes).min(CODED_BLOCK_LOG2_MAX), ..Self::new(id, None) }
    }

    pub(crate) fn block_log2(&self) -> u8 {
        self.block_log2
    }

    /// Adds the next bytes of the body.
    pub fn update(&mut self, mut bytes: &[u8]) {
        let block = 1u64 << self.block_log2;
        while !bytes.is_empty() {
            let take = bytes.len().min((block - self.open_block_bytes) as usize);
            self.open_block.update(&bytes[..take]);
            self.open_block_bytes += take as u64;
            bytes = &bytes[take..];
            if self.open_block_bytes == block {
                self.close_block();
            }
        }
    }

    /// Like [`Self::update`], but uses the `known` CRCs of `chunk` where its blocks are also those
    /// of the body. Returns them together with those that it had to compute.
    pub fn update_reusing(&mut self, chunk: &[u8], mut known: ChunkCrcs) -> ChunkCrcs {
        if self.block_log2 != BLOCK_LOG2_SMALL || self.open_block_bytes > 0 {
            self.update(chunk);
            return known;
        }
        let (blocks, rest) = chunk.as_chunks::<SMALL_BLOCK_BYTES>();
        known.0.extend(blocks[known.0.len()..].iter().map(|block| crc32c(block)));
        known.0.iter().for_each(|crc| self.add_block(*crc));
        self.update(rest);
        known
    }

    /// Returns a checksum over the block checksums of all bytes so far. Two drives that started a
    /// body with the same id and expected size compare it to verify a transfer.
    #[must_use]
    pub fn summary(&self) -> u32 {
        let mut summary = Crc32c::default();
        self.crcs.iter().for_each(|crc| summary.update(&crc.to_le_bytes()));
        summary.update(&self.open_block.finish().to_le_bytes());
        summary.finish()
    }

    /// Returns the checksum of each block, including a last partial one.
    pub(crate) fn finish(mut self) -> Vec<u32> {
        if self.open_block_bytes > 0 {
            self.close_block();
        }
        self.crcs
    }

    /// Returns the description of an erasure-coded body that consists of the `bytes` added so far.
    #[must_use]
    pub fn into_coded_body(self, bytes: u64) -> CodedBody {
        CodedBody {
            id: self.id,
            bytes,
            block_log2: self.block_log2,
            first_block: 0,
            crcs: self.finish(),
            member: None,
        }
    }

    fn close_block(&mut self) {
        let crc = std::mem::take(&mut self.open_block).finish();
        self.add_block(crc);
        self.open_block_bytes = 0;
    }

    fn add_block(&mut self, crc: u32) {
        self.crcs.push(seed_crc(block_seed(self.id, self.crcs.len() as u64), crc));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reused_crcs_equal_computed_ones_at_any_alignment() {
        const BLOCK: usize = SMALL_BLOCK_BYTES;
        let chunk: Vec<u8> = (0..300_000u32).map(|at| (at % 251) as u8).collect();
        let known = BlockChecksums::new(DataId(1), None).update_reusing(&chunk, ChunkCrcs::default());
        assert_eq!(known.slice(BLOCK..chunk.len()).0.len(), 3);
        for range in [0..chunk.len(), 0..BLOCK - 1, BLOCK..3 * BLOCK + 1, 4096..4 * BLOCK] {
            for (length, earlier_bytes) in [(None, 0), (None, 4096), (None, BLOCK), (Some(1 << 30), 0)] {
                let [mut reusing, mut computing] = [(); 2].map(|()| BlockChecksums::new(DataId(2), length));
                reusing.update(&chunk[..earlier_bytes]);
                reusing.update_reusing(&chunk[range.clone()], known.slice(range.clone()));
                computing.update(&[&chunk[..earlier_bytes], &chunk[range.clone()]].concat());
                assert_eq!(reusing.finish(), computing.finish(), "{range:?} after {earlier_bytes}");
            }
        }
    }

    #[test]
    fn summary_depends_on_the_bytes_but_not_on_how_they_were_split() {
        let body: Vec<u8> = (0..300_000u32).map(|at| (at % 251) as u8).collect();
        let summary = |body: &[u8], piece_bytes| {
            let mut checksums = BlockChecksums::new(DataId(7), None);
            body.chunks(piece_bytes).for_each(|piece| checksums.update(piece));
            checksums.summary()
        };
        let expected = summary(&body, body.len());
        assert_eq!(summary(&body, 1_000), expected);
        assert_ne!(summary(&body[..body.len() - 1], 1_000), expected);
        for at in [0, 150_000, body.len() - 1] {
            let mut changed = body.clone();
            changed[at] ^= 1;
            assert_ne!(summary(&changed, 1_000), expected, "byte {at}");
        }
    }
}
