//! The limits on the memory of transfers, for which a host sets aside parts of its budget.

use stria_base::MIB;

/// The memory of one shard for the chunks of concurrent copies of replicated bodies, in bytes.
pub const COPY_BYTES: u64 = 8 * MIB;

/// The most memory with which one pack is written, in bytes.
pub(crate) const PACK_BYTES: u64 = 12 * MIB;

/// The least memory for the recovery of a core, in bytes. It suffices for one pack, one rebuild of
/// 8+4, which needs up to 7.5 MiB, and moves.
pub const RECOVERY_BYTES_MIN: u64 = PACK_BYTES + 12 * MIB;

/// Returns the memory for the coded writes of a shard or gateway whose transfers may hold
/// `transfer_bytes` of the I/O buffers.
#[must_use]
pub fn coded_write_bytes(transfer_bytes: usize) -> u64 {
    (4 * transfer_bytes as u64).clamp(32 * MIB, 256 * MIB)
}
