//! The character device of an NVMe namespace (`/dev/ngXnY`), through which Linux passes commands to
//! the drive. The structures and numbers are those of linux/nvme_ioctl.h.

use std::{
    fs::{File, OpenOptions, TryLockError},
    io,
    os::fd::{AsRawFd, RawFd},
    path::Path,
};

use crate::{
    NvmeError,
    command::{Command, CommandSet, Failure},
};

const IOCTL_ID: libc::Ioctl = 0x4e40;
const IOCTL_ADMIN_CMD: libc::Ioctl = 0xc048_4e41_u32 as libc::Ioctl;
const IOCTL_IO_CMD: libc::Ioctl = 0xc048_4e43_u32 as libc::Ioctl;
/// The operation code of `IORING_OP_URING_CMD` for an I/O command.
pub(crate) const URING_CMD_IO: u32 = 0xc048_4e80;

/// Encodes `struct nvme_passthru_cmd`, which has the same layout as `struct nvme_uring_cmd`, padded
/// to the command area of a submission queue entry. The timeout stays 0, which selects the driver's
/// (`nvme_core.io_timeout`).
pub(crate) fn encode(command: Command, data: *mut u8, bytes: u32) -> [u8; 80] {
    let mut encoded = [0; 80];
    encoded[0] = command.opcode;
    encoded[4..8].copy_from_slice(&command.nsid.to_ne_bytes());
    encoded[24..32].copy_from_slice(&(data.expose_provenance() as u64).to_ne_bytes());
    encoded[36..40].copy_from_slice(&bytes.to_ne_bytes());
    for (field, dword) in encoded[40..].as_chunks_mut::<4>().0.iter_mut().zip(command.dwords) {
        field.copy_from_slice(&dword.to_ne_bytes());
    }
    encoded
}

/// An open character device. All cores share its descriptor.
pub(crate) struct CharDevice {
    file: File,
    pub(crate) nsid: u32,
}

impl CharDevice {
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        // SAFETY: this request takes no argument.
        let nsid = unsafe { libc::ioctl(file.as_raw_fd(), IOCTL_ID) };
        let nsid = u32::try_from(nsid).ok().filter(|nsid| *nsid > 0).ok_or(NvmeError::NotANamespace)?;
        Ok(Self { file, nsid })
    }

    pub(crate) fn fd(&self) -> RawFd {
        self.file.as_raw_fd()
    }

    /// Takes a shared `flock`, which outlives a killed process until its last command has
    /// completed. The next process waits for it before it reads the drive.
    pub(crate) fn lock_shared(&self) -> io::Result<()> {
        self.file.try_lock_shared().map_err(|error| match error {
            TryLockError::WouldBlock => io::ErrorKind::ResourceBusy.into(),
            TryLockError::Error(error) => error,
        })
    }

    /// Runs a command that transfers `data`, and blocks until it has completed.
    pub(crate) fn execute(&self, set: CommandSet, command: Command, data: &mut [u8]) -> Result<(), Failure> {
        let request = if set == CommandSet::Admin { IOCTL_ADMIN_CMD } else { IOCTL_IO_CMD };
        let mut encoded = encode(command, data.as_mut_ptr(), data.len() as u32);
        // SAFETY: `encoded` has the layout that the request expects and points to `data`. Both live
        // until the call returns, which is after the command has completed or been cancelled.
        let result = unsafe { libc::ioctl(self.fd(), request, encoded.as_mut_ptr()) };
        let errno = || io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO);
        Failure::check_result(if result < 0 { -errno() } else { result })
    }
}
