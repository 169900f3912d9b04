//! Blocking reads of a volume's file or device, for threads that are not data cores.

use std::{
    fs::{File, OpenOptions},
    io,
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::Path,
    sync::Arc,
};

use stria_nvme::{Namespace, is_nvme_path};

const BLOCK_BYTES: usize = stria_env::disk::BLOCK_BYTES as usize;

/// Reads from any back end. Where possible it bypasses the page cache, which may be stale and whose
/// pages other programs need.
pub enum DeviceReader {
    /// A file or block device.
    File(File),
    /// An NVMe namespace.
    Nvme(Arc<Namespace>),
}

impl DeviceReader {
    /// Opens a file, a device or an `spdk:` address.
    ///
    /// # Errors
    /// If it cannot be opened.
    pub fn open(path: &Path) -> io::Result<Self> {
        if is_nvme_path(path) {
            return Ok(Self::Nvme(Namespace::open(path)?));
        }
        // Some file systems accept `O_DIRECT` and then reject the transfer.
        let accepts_reads = |reader: &Self| {
            !reader.read_at(0, BLOCK_BYTES).is_err_and(|error| error.kind() == io::ErrorKind::InvalidInput)
        };
        let direct = OpenOptions::new().read(true).custom_flags(libc::O_DIRECT).open(path);
        direct.ok().map(Self::File).filter(accepts_reads).map_or_else(|| File::open(path).map(Self::File), Ok)
    }

    /// Fills `buf` from `offset` on. The address of `buf`, its length and `offset` must be
    /// multiples of 4 KiB.
    ///
    /// # Errors
    /// Device errors, or `UnexpectedEof`.
    pub fn read_aligned(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        match self {
            Self::File(file) => file.read_exact_at(buf, offset),
            Self::Nvme(namespace) => namespace.read_exact_at(buf, offset),
        }
    }

    /// Reads `bytes` bytes from `offset` on. Both must be multiples of 4 KiB.
    ///
    /// # Errors
    /// Device errors, or `UnexpectedEof`.
    pub fn read_at(&self, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
        let mut memory = vec![0; bytes + BLOCK_BYTES];
        let start = memory.as_ptr().align_offset(BLOCK_BYTES);
        let aligned = &mut memory[start..start + bytes];
        self.read_aligned(aligned, offset)?;
        Ok(aligned.to_vec())
    }
}
