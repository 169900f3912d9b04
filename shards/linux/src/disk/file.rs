//! A volume in a file or on a block device, accessed through the core's main ring.

use std::{cell::Cell, io, rc::Rc};

use stria_env::{Durability, Env, disk::BLOCK_BYTES, sync::Semaphore};
use stria_runtime::{File, FileHandle, SlabBuf};

use super::{Caching, DurableMethod};
use crate::env::LinuxEnv;

/// Percentage of a file system that volumes leave free. A full file system slows every allocation,
/// and the operator needs free space to recover.
const RESERVE_PERCENT: u64 = 5;
/// The limit of that reserve. A large file system that other programs have nearly filled would
/// otherwise take no writes, although it has many gigabytes free.
const RESERVE_BYTES_MAX: u64 = 2 << 30;

/// The age at which a shard reads the free space of its file system again, in nanoseconds.
const SPACE_AGE_NS_MAX: u64 = 1_000_000_000;

/// Returns the number of bytes by which `file` may grow. Blocks.
fn growable_bytes(file: &FileHandle) -> u64 {
    // A file system that does not report its free space counts as full.
    let (free, total) = file.file_system_bytes().unwrap_or((0, 0));
    free.saturating_sub(reserve_bytes(total)) / BLOCK_BYTES * BLOCK_BYTES
}

/// Returns the number of bytes that volumes leave free in a file system of `total_bytes`.
pub(super) fn reserve_bytes(total_bytes: u64) -> u64 {
    (total_bytes / 100 * RESERVE_PERCENT).min(RESERVE_BYTES_MAX)
}

pub(super) struct FileVolume {
    file: File,
    env: LinuxEnv,
    /// The last result of [`growable_bytes`], for a shard that must not block.
    growable_bytes: Rc<Cell<u64>>,
    /// When that was requested; `u64::MAX` while a request is pending.
    measured_at_ns: Rc<Cell<u64>>,
    pub(super) is_device: bool,
    len_bytes: Cell<u64>,
    growing: Rc<Semaphore>,
    durable: DurableMethod,
    caching: Caching,
}

impl FileVolume {
    pub(super) async fn new(
        env: &LinuxEnv,
        file: File,
        caching: Caching,
        durable: DurableMethod,
    ) -> io::Result<Self> {
        let handle = FileHandle::clone(&file);
        let (is_device, len_bytes) = env.run_blocking(move || (handle.is_device(), handle.len_bytes())).await;
        let volume = Self {
            file,
            env: env.clone(),
            growable_bytes: Rc::default(),
            measured_at_ns: Rc::default(),
            is_device: is_device?,
            len_bytes: Cell::new(len_bytes? / BLOCK_BYTES * BLOCK_BYTES),
            growing: Semaphore::new(1),
            durable,
            caching,
        };
        volume.measure_space().await;
        Ok(volume)
    }

    pub(super) fn into_file(self) -> File {
        self.file
    }

    fn run_blocking<T: Send + 'static, W: FnOnce(&FileHandle) -> T + Send + 'static>(
        &self,
        work: W,
    ) -> impl Future<Output = T> + use<T, W> {
        let (env, file) = (self.env.clone(), FileHandle::clone(&self.file));
        async move { env.run_blocking(move || work(&file)).await }
    }

    /// Reads and remembers the number of bytes by which the file may grow.
    fn measure_space(&self) -> impl Future<Output = u64> + use<> {
        let (measuring, last) = (self.run_blocking(growable_bytes), self.growable_bytes.clone());
        async move {
            last.set(measuring.await);
            last.get()
        }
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

    /// On a host with several drives, the result may be outdated until a moment after the call.
    pub(super) fn len_bytes_max(&self) -> u64 {
        if self.env.drive().is_none() {
            return self.len_bytes() + growable_bytes(&self.file);
        }
        let (now_ns, measured_at_ns) = (self.env.runtime().now_ns(), self.measured_at_ns.clone());
        if now_ns.saturating_sub(measured_at_ns.get()) >= SPACE_AGE_NS_MAX {
            measured_at_ns.set(u64::MAX);
            let measuring = self.measure_space();
            self.env.spawn(async move {
                measuring.await;
                measured_at_ns.set(now_ns);
            });
        }
        self.len_bytes() + self.growable_bytes.get()
    }

    pub(super) async fn grow(&self, bytes: u64) -> io::Result<()> {
        let _one_at_a_time = self.growing.take(1).await;
        let from = self.len_bytes();
        if bytes <= from {
            return Ok(());
        }
        if bytes - from > self.measure_space().await {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let bytes = bytes.next_multiple_of(BLOCK_BYTES);
        let reserved = self.reserve(from, bytes - from).await;
        if reserved.is_err() {
            // A failed allocation keeps what it got, possibly all remaining space. Truncating
            // releases it.
            self.run_blocking(move |file| file.truncate(from)).await?;
            return reserved.map_err(as_storage_full);
        }
        self.len_bytes.set(bytes);
        self.growable_bytes.update(|growable| growable.saturating_sub(bytes - from));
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
        if self.run_blocking(move |file| file.is_written(offset, bytes)).await {
            return Ok(());
        }
        self.file.zero_fill(offset, bytes).await?;
        self.file.fdatasync().await
    }

    pub(super) async fn punch_hole(&self, offset: u64, bytes: u64) -> io::Result<()> {
        self.run_blocking(move |file| file.punch_hole(offset, bytes)).await?;
        self.measure_space().await;
        Ok(())
    }

    pub(super) async fn fill_hole(&self, offset: u64, bytes: u64) -> io::Result<()> {
        let filled = self.file.fallocate(offset, bytes).await;
        self.measure_space().await;
        filled.map_err(as_storage_full)?;
        self.file.fdatasync().await
    }

    pub(super) async fn hole_bytes(&self) -> u64 {
        self.run_blocking(|file| file.hole_bytes().unwrap_or(0)).await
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
