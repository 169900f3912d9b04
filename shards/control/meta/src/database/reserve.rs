//! Space that is allocated beyond the end of LMDB's data file.
//!
//! When another program fills the file system, LMDB grows into this reserve. Raft, failover and
//! deletions therefore continue, while changes that add state are refused.

use std::{
    fs::File,
    io,
    path::Path,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use rustix::{
    fs::{FallocateFlags, fallocate},
    io::Errno,
};
use stria_base::MIB;

/// Size of the reserve: enough for a full Raft log of failovers of 1,024 placement groups.
const RESERVE_BYTES: u64 = 16 * MIB;

pub(super) struct SpaceReserve {
    file: File,
    /// The file offset up to which this process has allocated space.
    allocated: AtomicU64,
}

impl SpaceReserve {
    pub fn open(data_file: &Path) -> io::Result<Self> {
        Ok(Self { file: File::options().write(true).open(data_file)?, allocated: AtomicU64::new(0) })
    }

    /// Extends the reserve to its full size. Returns `false` if the file system is too full for
    /// that.
    pub fn replenish(&self) -> bool {
        let Ok(length) = self.file.metadata().map(|found| found.len()) else { return true };
        if length + RESERVE_BYTES <= self.allocated.load(Relaxed) {
            return true;
        }
        let end = (length + RESERVE_BYTES).next_multiple_of(MIB);
        match fallocate(&self.file, FallocateFlags::KEEP_SIZE, length, end - length) {
            Err(Errno::NOSPC | Errno::DQUOT) => false,
            // A file system that cannot preallocate gets no reserve.
            _ => {
                self.allocated.store(end, Relaxed);
                true
            }
        }
    }
}
