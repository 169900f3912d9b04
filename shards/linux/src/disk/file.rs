//! A volume in a file or on a block device, accessed through the core's main ring.
//!
//! In a copy-on-write file system, every write takes new space. Preallocation would guarantee
//! nothing there, and would keep partly overwritten extents allocated. Such a volume is a sparse
//! file, and punches holes for what the store discards.

use std::{cell::Cell, io, path::Path, rc::Rc};

use stria_env::{
    Durability, Env,
    disk::{BLOCK_BYTES, BackingSpace, is_flush_failure},
    sync::Semaphore,
};
use stria_runtime::{File, FileHandle, FileSystemKind, SlabBuf};

use super::{Caching, DurableMethod, ballast::Ballast};
use crate::env::LinuxEnv;

/// Percentage of a file system that volumes leave free. A full file system slows every allocation,
/// and the operator needs free space to recover.
const RESERVE_PERCENT: u64 = 5;
/// The limit of that reserve. A large file system that other programs have nearly filled would
/// otherwise take no writes, although it has many gigabytes free.
const RESERVE_BYTES_MAX: u64 = 2 << 30;

/// The age at which a shard reads the free space of its file system again, in nanoseconds.
const SPACE_AGE_NS_MAX: u64 = 1_000_000_000;
/// The same where the writes of all shards take space without growing a volume.
const BACKING_SPACE_AGE_NS_MAX: u64 = 100_000_000;

/// The space of a file system.
#[derive(Clone, Copy, Default)]
struct FileSystemSpace {
    free_bytes: u64,
    total_bytes: u64,
}

impl FileSystemSpace {
    /// Blocks. A file system that does not report its free space counts as full.
    fn of(file: &FileHandle) -> Self {
        let (free_bytes, total_bytes) = file.file_system_bytes().unwrap_or((0, 0));
        Self { free_bytes, total_bytes }
    }

    /// Returns the number of bytes by which a volume may grow.
    fn growable_bytes(self) -> u64 {
        self.free_bytes.saturating_sub(reserve_bytes(self.total_bytes)) / BLOCK_BYTES * BLOCK_BYTES
    }

    fn without(self, bytes: u64) -> Self {
        Self { free_bytes: self.free_bytes.saturating_sub(bytes), ..self }
    }
}

/// Returns the number of bytes that volumes leave free in a file system of `total_bytes`.
pub(super) fn reserve_bytes(total_bytes: u64) -> u64 {
    (total_bytes / 100 * RESERVE_PERCENT).min(RESERVE_BYTES_MAX)
}

pub(super) struct FileVolume {
    file: File,
    env: LinuxEnv,
    /// The last measurement, for a shard that must not block.
    space: Rc<Cell<FileSystemSpace>>,
    /// When that was requested; `u64::MAX` while a request is pending.
    measured_at_ns: Rc<Cell<u64>>,
    pub(super) is_device: bool,
    /// Whether the file system never overwrites in place.
    pub(super) is_copy_on_write: bool,
    /// Whether a write has failed for lack of space, as one to a reflinked file of XFS can.
    has_lacked_space: Cell<bool>,
    /// `None` if the file system cannot share extents, or cannot preallocate.
    ballast: Option<Ballast>,
    len_bytes: Cell<u64>,
    growing: Rc<Semaphore>,
    durable: DurableMethod,
    caching: Caching,
}

impl FileVolume {
    pub(super) async fn new(
        env: &LinuxEnv,
        file: File,
        path: &Path,
        caching: Caching,
        durable: DurableMethod,
    ) -> io::Result<Self> {
        let handle = FileHandle::clone(&file);
        let inspect = move || {
            (handle.is_device(), handle.len_bytes(), handle.file_system_kind(), FileSystemSpace::of(&handle))
        };
        let (is_device, len_bytes, kind, space) = env.run_blocking(inspect).await;
        let is_device = is_device?;
        let kind = if is_device { FileSystemKind::Other } else { kind };
        let has_ballast =
            matches!(kind, FileSystemKind::Btrfs | FileSystemKind::Bcachefs | FileSystemKind::Xfs);
        Ok(Self {
            file,
            env: env.clone(),
            space: Rc::new(Cell::new(space)),
            measured_at_ns: Rc::default(),
            is_device,
            is_copy_on_write: matches!(
                kind,
                FileSystemKind::Btrfs | FileSystemKind::Bcachefs | FileSystemKind::Zfs
            ),
            has_lacked_space: Cell::new(false),
            ballast: has_ballast.then(|| Ballast::new(path, space.total_bytes)),
            len_bytes: Cell::new(len_bytes? / BLOCK_BYTES * BLOCK_BYTES),
            growing: Semaphore::new(1),
            durable,
            caching,
        })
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

    /// Reads and remembers the space of the file system.
    fn measure_space(&self) -> impl Future<Output = FileSystemSpace> + use<> {
        let (measuring, last) = (self.run_blocking(FileSystemSpace::of), self.space.clone());
        async move {
            last.set(measuring.await);
            last.get()
        }
    }

    pub(super) fn describe(&self) -> &'static str {
        match (self.is_device, self.caching) {
            (true, Caching::Direct) => "block device",
            (true, Caching::Buffered) => "block device, page cache",
            (false, Caching::Direct) if self.is_copy_on_write => "sparse files, direct I/O",
            (false, Caching::Buffered) if self.is_copy_on_write => "sparse files, page cache",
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
        if self.overwrites_need_space() {
            self.space.update(|space| space.without(buf.len() as u64));
        }
        let (result, buf) = match (durability, self.durable) {
            (Durability::Cached, _) => self.file.write_at(buf, offset, false).await,
            (Durability::Durable, DurableMethod::Dsync) => self.file.write_at(buf, offset, true).await,
            (Durability::Durable, DurableMethod::WriteFlush) => {
                self.file.write_at_and_flush(buf, offset).await
            }
        };
        let result = result.map_err(as_storage_full);
        let lacks_space = result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::StorageFull);
        if lacks_space && !self.is_device {
            self.has_lacked_space.set(true);
        } else if lacks_space && Box::pin(self.has_shrunk()).await {
            return (Err(io::Error::other("the device has been removed, or has shrunk")), buf);
        }
        (result, buf)
    }

    /// Whether the device is smaller than at first. Linux sets the size of a removed device to 0,
    /// and then reports a lack of space for each write.
    async fn has_shrunk(&self) -> bool {
        !self.run_blocking(FileHandle::len_bytes).await.is_ok_and(|bytes| bytes >= self.len_bytes.get())
    }

    fn overwrites_need_space(&self) -> bool {
        self.is_copy_on_write || self.has_lacked_space.get()
    }

    pub(super) fn backing_space(&self) -> Option<BackingSpace> {
        let space = self.overwrites_need_space().then(|| self.recent_space(BACKING_SPACE_AGE_NS_MAX))?;
        Some(BackingSpace {
            free_bytes: space.free_bytes,
            reserve_bytes: reserve_bytes(space.total_bytes),
            ballast_bytes: self.ballast.as_ref().map_or(0, Ballast::bytes),
        })
    }

    pub(super) fn lacks_ballast(&self) -> bool {
        self.ballast.as_ref().is_some_and(|ballast| ballast.is_due(self.env.runtime().now_ns()))
    }

    pub(super) async fn restore_ballast(&self) {
        let Some(ballast) = &self.ballast else { return };
        // The next call tries again.
        let _ = ballast.restore(&self.env, self.measure_space().await.free_bytes).await;
    }

    pub(super) async fn release_ballast(&self) -> bool {
        let Some(ballast) = &self.ballast else { return false };
        ballast.release(&self.env).await
    }

    pub(super) fn flush(&self) -> impl Future<Output = io::Result<()>> {
        self.file.fdatasync()
    }

    pub(super) fn len_bytes(&self) -> u64 {
        self.len_bytes.get()
    }

    /// On a host with several drives, the result may be outdated until a moment after the call.
    pub(super) fn len_bytes_max(&self) -> u64 {
        let age_ns_max = if self.env.drive().is_some() { SPACE_AGE_NS_MAX } else { 0 };
        self.len_bytes() + self.recent_space(age_ns_max).growable_bytes()
    }

    /// Returns the space of the file system, and measures it again if it is `age_ns_max` old. On a
    /// host with several drives, that happens in the background.
    fn recent_space(&self, age_ns_max: u64) -> FileSystemSpace {
        let now_ns = self.env.runtime().now_ns();
        let is_outdated = now_ns.saturating_sub(self.measured_at_ns.get()) >= age_ns_max;
        if is_outdated && self.env.drive().is_none() {
            self.space.set(FileSystemSpace::of(&self.file));
            self.measured_at_ns.set(now_ns);
        } else if is_outdated {
            let measured_at_ns = self.measured_at_ns.clone();
            measured_at_ns.set(u64::MAX);
            let measuring = self.measure_space();
            self.env.spawn(async move {
                measuring.await;
                measured_at_ns.set(now_ns);
            });
        }
        self.space.get()
    }

    pub(super) async fn grow(&self, bytes: u64) -> io::Result<()> {
        let _one_at_a_time = self.growing.take(1).await;
        let from = self.len_bytes();
        if bytes <= from {
            return Ok(());
        }
        if bytes - from > self.measure_space().await.growable_bytes() {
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
        if !self.is_copy_on_write {
            self.space.update(|space| space.without(bytes - from));
        }
        Ok(())
    }

    /// Allocates storage for `from..from + bytes`, and makes the new length durable.
    async fn reserve(&self, from: u64, bytes: u64) -> io::Result<()> {
        if self.is_copy_on_write {
            self.run_blocking(move |file| file.truncate(from + bytes)).await?;
            return self.file.fdatasync().await;
        }
        match self.file.fallocate(from, bytes).await {
            Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                self.file.zero_fill(from, bytes).await?
            }
            other => other?,
        }
        self.file.fdatasync().await
    }

    pub(super) async fn prepare(&self, offset: u64, bytes: u64) -> io::Result<()> {
        if self.overwrites_need_space() || self.run_blocking(move |file| file.is_written(offset, bytes)).await
        {
            return Ok(());
        }
        match self.file.zero_fill(offset, bytes).await.map_err(as_storage_full) {
            // This only makes later writes faster, and those can wait for space.
            Err(error) if error.kind() == io::ErrorKind::StorageFull => self.has_lacked_space.set(true),
            filled => filled?,
        }
        self.file.fdatasync().await
    }

    pub(super) async fn punch_hole(&self, offset: u64, bytes: u64) -> io::Result<()> {
        self.run_blocking(move |file| file.punch_hole(offset, bytes)).await?;
        self.measure_space().await;
        Ok(())
    }

    pub(super) async fn fill_hole(&self, offset: u64, bytes: u64) -> io::Result<()> {
        if self.is_copy_on_write {
            return Ok(());
        }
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
        _ if is_flush_failure(&error) => error,
        io::ErrorKind::QuotaExceeded | io::ErrorKind::FileTooLarge => {
            io::Error::new(io::ErrorKind::StorageFull, error)
        }
        _ => error,
    }
}
