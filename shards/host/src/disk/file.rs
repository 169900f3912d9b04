//! A volume in a file or on a block device, accessed through the core's main ring.

use std::{cell::Cell, io, rc::Rc};

use stria_env::{Durability, disk::BLOCK_BYTES, sync::Semaphore};
use stria_runtime::{File, SlabBuf};

use super::{Caching, DurableMethod};

/// Percentage of a file system that volumes leave free. A full file system slows every allocation,
/// and the operator needs free space to recover.
const RESERVE_PERCENT: u64 = 5;

pub(super) struct FileVolume {
    file: File,
    pub(super) is_device: bool,
    len_bytes: Cell<u64>,
    growing: Rc<Semaphore>,
    durable: DurableMethod,
    caching: Caching,
}

impl FileVolume {
    pub(super) fn new(file: File, caching: Caching, durable: DurableMethod) -> io::Result<Self> {
        Ok(Self {
            is_device: file.is_device()?,
            len_bytes: Cell::new(file.len_bytes()? / BLOCK_BYTES * BLOCK_BYTES),
            file,
            growing: Semaphore::new(1),
            durable,
            caching,
        })
    }

    pub(super) fn describe(&self) -> &'static str {
        match (self.is_device, self.caching) {
            (true, Caching::Direct) => "block device",
            (true, Caching::Buffered) => "block device, page cache",
            (false, Caching::Direct) => "files, direct I/O",
            (false, Caching::Buffered) => "files, page cache",
        }
    }

    pub(super) fn read(&self, offset: u64, buf: SlabBuf) -> impl Future<Output = (io::Result<()>, SlabBuf)> {
        self.file.read_at(buf, offset)
    }

    pub(super) async fn write(
        &self,
        offset: u64,
        buf: SlabBuf,
        durability: Durability,
    ) -> (io::Result<()>, SlabBuf) {
        match (durability, self.durable) {
            (Durability::Cached, _) => self.file.write_at(buf, offset, false).await,
            (Durability::Durable, DurableMethod::Dsync) => self.file.write_at(buf, offset, true).await,
            (Durability::Durable, DurableMethod::WriteFlush) => {
                self.file.write_at_and_flush(buf, offset).await
            }
        }
    }

    pub(super) fn flush(&self) -> impl Future<Output = io::Result<()>> {
        self.file.fdatasync()
    }

    pub(super) fn len_bytes(&self) -> u64 {
        self.len_bytes.get()
    }

    pub(super) fn len_bytes_max(&self) -> u64 {
        // A file system that does not report its free space counts as full.
        let (free, total) = self.file.file_system_bytes().unwrap_or((0, 0));
        let max = self.len_bytes() + free.saturating_sub(total / 100 * RESERVE_PERCENT);
        max - max % BLOCK_BYTES
    }

    pub(super) async fn grow(&self, bytes: u64) -> io::Result<()> {
        let _one_at_a_time = self.growing.take(1).await;
        let from = self.len_bytes();
        if bytes <= from {
            return Ok(());
        }
        if bytes > self.len_bytes_max() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let bytes = bytes.next_multiple_of(BLOCK_BYTES);
        let reserved = self.reserve(from, bytes - from).await;
        if reserved.is_err() {
            // A failed allocation keeps what it got, possibly all remaining space. Truncating
            // releases it.
            self.file.truncate(from)?;
            return reserved.map_err(as_storage_full);
        }
        self.len_bytes.set(bytes);
        Ok(())
    }

    /// Allocates storage for `from..from + bytes`, and makes the new length durable.
    async fn reserve(&self, from: u64, bytes: u64) -> io::Result<()> {
        match self.file.fallocate(from, bytes).await {
            Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                self.file.zero_fill(from, bytes).await?
            }
            other => other?,
        }
        self.file.fdatasync().await
    }

    pub(super) async fn prepare(&self, offset: u64, bytes: u64) -> io::Result<()> {
        if self.file.is_written(offset, bytes) {
            return Ok(());
        }
        self.file.zero_fill(offset, bytes).await?;
        self.file.fdatasync().await
    }

    pub(super) async fn fill_holes(&self, bytes: u64) {
        let len = self.len_bytes();
        if bytes > 0 && self.len_bytes_max().saturating_sub(len) >= bytes {
            // File systems without `fallocate` are still usable.
            let _ = self.file.fallocate(0, len).await;
        }
    }
}

/// Maps an exceeded quota or file size limit to `StorageFull`, since both stop a volume from
/// growing.
fn as_storage_full(error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::QuotaExceeded | io::ErrorKind::FileTooLarge => {
            io::Error::new(io::ErrorKind::StorageFull, error)
        }
        _ => error,
    }
}
