//! NVMe commands and completion status codes, from the NVM Express Base and NVM Command Set
//! specifications (revision 2.0).

use std::io;

/// Size of the data structure that Identify returns, in bytes.
pub(crate) const IDENTIFY_BYTES: usize = 4096;
/// Size of the SMART / Health Information log page, in bytes.
pub(crate) const HEALTH_LOG_BYTES: usize = 512;
/// Size of one range of a Dataset Management command, in bytes.
pub(crate) const RANGE_BYTES: usize = 16;

const ALL_NAMESPACES: u32 = u32::MAX;
/// The Force Unit Access bit in dword 12 of a write.
const FUA: u32 = 1 << 30;

/// The fields of a submission queue entry that the caller chooses. The driver adds the command id
/// and the data pointer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Command {
    pub(crate) opcode: u8,
    pub(crate) nsid: u32,
    /// Command dwords 10 to 12. No command here uses the others.
    pub(crate) dwords: [u32; 3],
}

/// The queue that accepts a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CommandSet {
    Admin,
    Io,
}

impl Command {
    pub(crate) fn flush(nsid: u32) -> Self {
        Self { opcode: 0x00, nsid, dwords: [0; 3] }
    }

    /// Writes `blocks` logical blocks (`1..=65536`).
    pub(crate) fn write(nsid: u32, lba: u64, blocks: u32, fua: bool) -> Self {
        let flags = if fua { FUA } else { 0 };
        Self { opcode: 0x01, nsid, dwords: [lba as u32, (lba >> 32) as u32, (blocks - 1) | flags] }
    }

    /// Reads `blocks` logical blocks (`1..=65536`).
    pub(crate) fn read(nsid: u32, lba: u64, blocks: u32) -> Self {
        Self { opcode: 0x02, nsid, dwords: [lba as u32, (lba >> 32) as u32, blocks - 1] }
    }

    /// Dataset Management with the Deallocate attribute. Its data is one [`range`].
    pub(crate) fn deallocate(nsid: u32) -> Self {
        Self { opcode: 0x09, nsid, dwords: [0, 1 << 2, 0] }
    }

    pub(crate) fn identify_namespace(nsid: u32) -> Self {
        Self { opcode: 0x06, nsid, dwords: [0x00, 0, 0] }
    }

    pub(crate) fn identify_controller() -> Self {
        Self { opcode: 0x06, nsid: 0, dwords: [0x01, 0, 0] }
    }

    /// Whether the command transfers data to the host. Bit 1 of every opcode says so.
    pub(crate) fn reads_from_drive(self) -> bool {
        self.opcode & 0b10 != 0
    }

    /// Get Log Page for the SMART / Health Information of the whole controller.
    pub(crate) fn health_log() -> Self {
        let last_dword = HEALTH_LOG_BYTES as u32 / 4 - 1;
        Self { opcode: 0x02, nsid: ALL_NAMESPACES, dwords: [last_dword << 16 | 0x02, 0, 0] }
    }
}

/// Encodes the range of a Dataset Management command.
pub(crate) fn range(lba: u64, blocks: u32) -> [u8; RANGE_BYTES] {
    let mut range = [0; RANGE_BYTES];
    range[4..8].copy_from_slice(&blocks.to_le_bytes());
    range[8..].copy_from_slice(&lba.to_le_bytes());
    range
}

/// Why a command did not succeed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Failure {
    /// The command may be resubmitted. The drive no longer accesses its memory.
    #[error("interrupted by a timeout, a controller reset or a lost connection")]
    Interrupted,
    /// The drive failed the command. The high byte is the status code type, the low byte the code.
    #[error("NVMe status {0:#05x}")]
    Status(u16),
    /// The driver failed the command with this errno.
    #[error("{}", io::Error::from_raw_os_error(*.0))]
    Os(i32),
}

impl Failure {
    /// The drive aborted the command because it is losing power, and with it its write cache.
    pub(crate) const POWER_LOSS: Self = Self::Status(0x005);

    /// Interprets the status field of a completion, without its phase bit.
    pub(crate) fn check_status(status: u16) -> Result<(), Self> {
        const ABORT_REQUESTED: u16 = 0x007;
        const QUEUE_DELETED: u16 = 0x008;
        const COMMAND_INTERRUPTED: u16 = 0x021;
        const TRANSIENT_TRANSPORT_ERROR: u16 = 0x022;
        const NAMESPACE_NOT_READY: u16 = 0x082;
        match status & 0x7ff {
            0 => Ok(()),
            ABORT_REQUESTED
            | QUEUE_DELETED
            | COMMAND_INTERRUPTED
            | TRANSIENT_TRANSPORT_ERROR
            | NAMESPACE_NOT_READY => Err(Self::Interrupted),
            // Path-related errors.
            0x300..=0x3ff => Err(Self::Interrupted),
            code => Err(Self::Status(code)),
        }
    }

    /// Interprets a result of the Linux driver: a negated errno, or the status of the completion.
    pub(crate) fn check_result(result: i32) -> Result<(), Self> {
        match -result {
            ..=0 => Self::check_status(result as u16),
            // The driver reports a command that it cancelled after a timeout as `EINTR`.
            libc::EINTR | libc::EAGAIN | libc::EBUSY | libc::ENOMEM => Err(Self::Interrupted),
            errno => Err(Self::Os(errno)),
        }
    }
}

impl From<Failure> for io::Error {
    /// Maps a failure to the errno that a block device would return for it.
    fn from(failure: Failure) -> Self {
        const CAPACITY_EXCEEDED: u16 = 0x081;
        Self::from_raw_os_error(match failure {
            Failure::Interrupted => libc::ETIMEDOUT,
            Failure::Status(CAPACITY_EXCEEDED) => libc::ENOSPC,
            Failure::Status(_) => libc::EIO,
            Failure::Os(errno) => errno,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_encode_64_bit_addresses_zero_based_counts_and_fua() {
        let write = Command::write(7, 0x1_2345_6789, 8, true);
        assert_eq!(write, Command { opcode: 1, nsid: 7, dwords: [0x2345_6789, 1, 0x4000_0007] });
        assert_eq!(Command::write(7, 0, 65_536, false).dwords[2], 0xffff);
        assert_eq!(range(0x1_0000_0002, 3), [0, 0, 0, 0, 3, 0, 0, 0, 2, 0, 0, 0, 1, 0, 0, 0]);
    }

    #[test]
    fn only_interrupted_commands_may_be_resubmitted() {
        const DO_NOT_RETRY: i32 = 0x4000;
        assert_eq!(Failure::check_result(0), Ok(()));
        for result in [0x371, 0x007, 0x008 | DO_NOT_RETRY, -libc::EINTR] {
            assert_eq!(Failure::check_result(result), Err(Failure::Interrupted), "{result:#x}");
        }
        assert_eq!(Failure::check_result(0x281 | DO_NOT_RETRY), Err(Failure::Status(0x281)));
        assert_eq!(Failure::check_result(-libc::ENODEV), Err(Failure::Os(libc::ENODEV)));
    }
}
