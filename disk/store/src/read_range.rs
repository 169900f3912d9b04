//! Selects the block checksums that a reader of a range needs. See
//! docs/adr/2027-01-02-small-ranges.md.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use stria_base::MIB;

use crate::row::SMALL_BLOCK_BODY_BYTES_MAX;

/// The part of a body's plaintext that will be read. It counts whole MiB, so that it covers the
/// pages of the cache and keeps a lookup small.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReadRange {
    /// The whole body.
    All,
    /// From the first offset up to the second, in MiB.
    Between(u16, u16),
    /// This many MiB at the end.
    Suffix(u16),
}

impl ReadRange {
    /// Covers these offsets in bytes, which may lie beyond the body.
    #[must_use]
    pub fn between(start: u64, end: u64) -> Self {
        Self::Between(saturate(start / MIB), saturate(end.div_ceil(MIB)))
    }

    /// Covers the last `bytes` bytes.
    #[must_use]
    pub fn suffix(bytes: u64) -> Self {
        Self::Suffix(saturate(bytes.div_ceil(MIB)))
    }

    /// Returns the blocks that a reader may touch in a stored body of `bytes`.
    pub(crate) fn blocks(self, bytes: u64, block_log2: u8) -> Range<usize> {
        // Encryption adds 16 bytes to each chunk of 64 KiB, and whole chunks are read.
        let stored = |mib: u16| match mib {
            u16::MAX => bytes,
            _ => bytes.min((u64::from(mib) + u64::from(mib / 2048) + 1) * MIB),
        };
        let (start, end) = match self {
            _ if bytes <= SMALL_BLOCK_BODY_BYTES_MAX => (0, bytes),
            Self::All => (0, bytes),
            Self::Between(start, end) => (u64::from(start) * MIB, stored(end)),
            Self::Suffix(length) => ((bytes - stored(length)) / MIB * MIB, bytes),
        };
        (start.min(end) >> block_log2) as usize..end.div_ceil(1 << block_log2) as usize
    }
}

fn saturate(mib: u64) -> u16 {
    u16::try_from(mib).unwrap_or(u16::MAX)
}

#[cfg(test)]
mod tests {
    use stria_base::DataId;

    use super::*;
    use crate::CodedBody;

    #[test]
    fn small_range_gets_few_checksums_that_cover_its_encrypted_pages() {
        let plain = 5_120 * MIB;
        let bytes = plain + plain.div_ceil(65_520) * 16;
        let crcs = (0..bytes.div_ceil(1 << 18) as u32).collect();
        let stored =
            CodedBody { id: DataId(1), bytes, block_log2: 18, first_block: 0, crcs, member: None }.encode();
        let decode = |range| CodedBody::decode_range(&stored, range).expect("valid");
        for at in [0, MIB - 1, 2_047 * MIB - 1, 4_095 * MIB - 1, 5_000 * MIB, plain - 1] {
            let small = decode(ReadRange::between(at, at + 1));
            assert!(small.crcs.len() <= 16 && !small.has_checksums(0..bytes));
            let page = at / 65_520 * 65_536 / MIB * MIB;
            for body in [small, decode(ReadRange::suffix(plain - at))] {
                assert_eq!(body.crcs[0], body.first_block);
                assert!(body.has_checksums(page..bytes.min(page + MIB)), "{at}");
            }
        }
        assert!(decode(ReadRange::between(0, u64::MAX)).has_checksums(0..bytes));
        assert!(decode(ReadRange::between(u64::MAX, 0)).crcs.is_empty());
        assert_eq!(ReadRange::suffix(1).blocks(64 * MIB, 16), 0..1_024);
    }
}
