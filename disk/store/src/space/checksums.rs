//! Computes the block checksums of a body whose bytes arrive in pieces of any size.

use stria_base::{
    DataId,
    checksum::{Crc32c, block_seed, seed_crc},
};

use crate::row::{CodedBody, block_log2};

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

    /// Returns a checksum over the block checksums of all bytes so far. Two nodes that started a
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
        CodedBody { id: self.id, bytes, block_log2: self.block_log2, crcs: self.finish() }
    }

    fn close_block(&mut self) {
        let crc = std::mem::take(&mut self.open_block).finish();
        self.crcs.push(seed_crc(block_seed(self.id, self.crcs.len() as u64), crc));
        self.open_block_bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
