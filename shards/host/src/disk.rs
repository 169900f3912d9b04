//! Implements `Disk` for files and block devices.
//!
//! How writes become durable is decided once per volume, when the volume is opened.

use std::{cell::Cell, fmt::Write, future::Future, io, os::unix::fs::MetadataExt, path::Path, rc::Rc};

use stria_env::{Disk, Durability, disk::BLOCK_BYTES, sync::Semaphore};
use stria_runtime::{File, SlabBuf};

pub use crate::volume_file::Caching;
use crate::{
    env::LinuxEnv,
    io_queue::{IoKind, IoQueue, IoStats},
    volume_file,
};

/// Percentage of a file system that volumes leave free. A full file system slows every allocation,
/// and the operator needs free space to recover.
const RESERVE_PERCENT: u64 = 5;

/// How a volume is opened.
#[derive(Clone, Copy, Debug)]
pub struct DiskOptions {
    /// Whether a missing file is created.
    pub create: bool,
    /// How writes are made durable; `None` chooses by the device's write cache settings in sysfs.
    pub durable: Option<DurableMethod>,
}

/// The system calls that make one write durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DurableMethod {
    /// A write with `RWF_DSYNC`. Best if the device supports FUA or has no volatile cache.
    Dsync,
    /// A write followed by a cache flush. Best if the device has to flush its cache anyway.
    WriteFlush,
}

struct Volume {
    file: File,
    fixed: bool,
    len_bytes: Cell<u64>,
    growing: Rc<Semaphore>,
    durable: DurableMethod,
    caching: Caching,
    queue: IoQueue,
}

/// A volume: a file, a block device, or a slice of a device.
#[derive(Clone)]
pub struct FileDisk(Rc<Volume>, Slice);

/// The byte range of a device that a volume occupies.
#[derive(Clone, Copy)]
struct Slice {
    base: u64,
    /// Length in bytes; `None` for an entire file or device. Only a file can grow.
    bytes: Option<u64>,
}

impl Slice {
    const WHOLE: Self = Self { base: 0, bytes: None };

    /// Translates a volume offset into an offset in the file or device.
    ///
    /// # Panics
    /// If the range extends past the slice, where it would hit another volume.
    fn place(self, offset: u64, bytes: usize) -> u64 {
        check_range(offset, bytes);
        assert!(
            self.bytes.is_none_or(|end| offset + bytes as u64 <= end),
            "{bytes} bytes at {offset} extend past the volume"
        );
        self.base + offset
    }
}

impl FileDisk {
    /// Opens a volume and probes its direct I/O and flush support. May block, so call it only at
    /// startup.
    ///
    /// # Errors
    /// If the file cannot be opened or inspected.
    pub async fn open(env: &LinuxEnv, path: &Path, options: DiskOptions) -> io::Result<Self> {
        let core = env.runtime();
        let (file, caching) = volume_file::open(core, path, options.create).await?;
        // The lock tells the next process that our writes may still be in flight (see the server's
        // `wait_for_last_writes`). File systems without `flock` do not get this protection.
        let _ = file.lock_shared();
        let len = file.len_bytes()?;
        Ok(Self(
            Rc::new(Volume {
                fixed: file.is_device()?,
                file,
                len_bytes: Cell::new(len - len % BLOCK_BYTES),
                growing: Semaphore::new(1),
                durable: options.durable.unwrap_or_else(|| durable_method(path)),
                caching,
                queue: IoQueue::new(core.clone()),
            }),
            Slice::WHOLE,
        ))
    }

    /// Returns the fixed-size volume that occupies `bytes` bytes of this device, starting at
    /// `base`. Both must be multiples of 4 KiB.
    #[must_use]
    pub fn slice(&self, base: u64, bytes: u64) -> Self {
        Self(self.0.clone(), Slice { base, bytes: Some(bytes) })
    }

    /// Allocates storage for `from..from + bytes`, and makes the new length durable.
    async fn reserve(&self, from: u64, bytes: u64) -> io::Result<()> {
        let volume = &self.0;
        let reserved = volume.file.fallocate(from, bytes).await;
        match reserved {
            Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                volume.file.zero_fill(from, bytes).await?;
            }
            other => other?,
        }
        volume.file.fdatasync().await
    }

    /// Allocates storage for the holes in this volume's file, which total `bytes` bytes. Copied
    /// files often have holes, and the log needs its free segments to be writable even if other
    /// programs fill the file system. Does nothing if there is not enough space for all holes.
    pub async fn fill_holes(&self, bytes: u64) {
        let len = self.len_bytes();
        if bytes > 0 && self.len_bytes_max().saturating_sub(len) >= bytes {
            // File systems without `fallocate` are still usable.
            let _ = self.0.file.fallocate(0, len).await;
        }
    }

    /// How durable writes to this volume are made.
    #[must_use]
    pub fn durable_method(&self) -> DurableMethod {
        self.0.durable
    }

    /// Whether reads and writes of this volume bypass the page cache.
    #[must_use]
    pub fn caching(&self) -> Caching {
        self.0.caching
    }

    /// The counters of this core's I/O to this volume.
    #[must_use]
    pub fn io_stats(&self) -> IoStats {
        self.0.queue.stats()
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

/// Chooses the method from the write cache settings of the device behind `path`. An unknown device
/// gets a flush, which is always safe.
fn durable_method(path: &Path) -> DurableMethod {
    let Ok(metadata) = std::fs::metadata(path) else { return DurableMethod::WriteFlush };
    let is_device = metadata.mode() & 0o170_000 == 0o060_000;
    let device = if is_device { metadata.rdev() } else { metadata.dev() };
    let (major, minor) = device_numbers(device);
    let mut folder = String::new();
    let written = write!(folder, "/sys/dev/block/{major}:{minor}");
    debug_assert!(written.is_ok());
    // A partition has no `queue` directory in sysfs; its parent, the drive, has it.
    let read = |name: &str| {
        ["queue", "../queue"].iter().find_map(|queue| read_small(&format!("{folder}/{queue}/{name}")))
    };
    let write_through = read("write_cache").is_some_and(|text| text.trim() == "write through");
    let fua = read("fua").is_some_and(|text| text.trim() == "1");
    if write_through || fua { DurableMethod::Dsync } else { DurableMethod::WriteFlush }
}

/// Major and minor number of a Linux `dev_t`.
fn device_numbers(device: u64) -> (u64, u64) {
    let major = (device >> 32 & 0xffff_f000) | (device >> 8 & 0xfff);
    let minor = (device >> 12 & 0xffff_ff00) | (device & 0xff);
    (major, minor)
}

#[expect(clippy::disallowed_methods, reason = "reads sysfs at startup, which does no disk I/O")]
fn read_small(path: &str) -> Option<String> {
    String::from_utf8(std::fs::read(path).ok()?).ok()
}

fn check_range(offset: u64, bytes: usize) {
    assert!(
        offset.is_multiple_of(BLOCK_BYTES) && (bytes as u64).is_multiple_of(BLOCK_BYTES),
        "{bytes} bytes at {offset} are not block-aligned"
    );
}

impl Disk for FileDisk {
    type Buf = SlabBuf;

    fn read(&self, offset: u64, buf: SlabBuf) -> impl Future<Output = (io::Result<()>, SlabBuf)> + 'static {
        let offset = self.1.place(offset, buf.len());
        self.0.queue.count(IoKind::Read, buf.len(), self.0.file.read_at(buf, offset))
    }

    fn write(
        &self,
        offset: u64,
        buf: SlabBuf,
        durability: Durability,
    ) -> impl Future<Output = (io::Result<()>, SlabBuf)> + 'static {
        let offset = self.1.place(offset, buf.len());
        let volume = self.0.clone();
        self.0.queue.count(IoKind::Write, buf.len(), async move {
            match (durability, volume.durable) {
                (Durability::Cached, _) => volume.file.write_at(buf, offset, false).await,
                (Durability::Durable, DurableMethod::Dsync) => volume.file.write_at(buf, offset, true).await,
                (Durability::Durable, DurableMethod::WriteFlush) => {
                    volume.file.write_at_and_flush(buf, offset).await
                }
            }
        })
    }

    fn flush(&self) -> impl Future<Output = io::Result<()>> + 'static {
        self.0.queue.count(IoKind::Flush, 0, self.0.file.fdatasync())
    }

    fn len_bytes(&self) -> u64 {
        self.1.bytes.unwrap_or(self.0.len_bytes.get())
    }

    fn grow(&self, bytes: u64) -> impl Future<Output = io::Result<()>> + 'static {
        let disk = self.clone();
        async move {
            let volume = &disk.0;
            if disk.1.bytes.is_some_and(|end| bytes > end) {
                return Err(io::ErrorKind::StorageFull.into());
            }
            let _one_at_a_time = volume.growing.take(1).await;
            let from = volume.len_bytes.get();
            if bytes <= from {
                return Ok(());
            }
            if bytes > disk.len_bytes_max() {
                return Err(io::ErrorKind::StorageFull.into());
            }
            let bytes = bytes.next_multiple_of(BLOCK_BYTES);
            let reserved = disk.reserve(from, bytes - from).await;
            if reserved.is_err() {
                // A failed allocation keeps what it got, possibly all remaining space. Truncating
                // releases it.
                volume.file.truncate(from)?;
                return reserved.map_err(as_storage_full);
            }
            volume.len_bytes.set(bytes);
            Ok(())
        }
    }

    fn prepare(&self, offset: u64, bytes: u64) -> impl Future<Output = io::Result<()>> + 'static {
        let (volume, offset) = (self.0.clone(), self.1.place(offset, bytes as usize));
        async move {
            if volume.fixed || volume.file.is_written(offset, bytes) {
                return Ok(());
            }
            volume.file.zero_fill(offset, bytes).await?;
            volume.file.fdatasync().await
        }
    }

    fn len_bytes_max(&self) -> u64 {
        let volume = &self.0;
        let len = self.len_bytes();
        if volume.fixed || self.1.bytes.is_some() {
            return len;
        }
        // A file system that does not report its free space counts as full.
        let (free, total) = volume.file.file_system_bytes().unwrap_or((0, 0));
        let reserve = total / 100 * RESERVE_PERCENT;
        let max = len + free.saturating_sub(reserve);
        max - max % BLOCK_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use stria_base::CoreId;
    use stria_env::Env;
    use stria_runtime::{Backend, CoreConfig, run};

    fn on_each_backend<F: Future<Output = ()>>(test: impl Fn(LinuxEnv) -> F) {
        for backend in [Backend::Auto, Backend::Epoll] {
            let config = CoreConfig { backend, ..CoreConfig::new(CoreId(0)) };
            run(config, async |core| test(LinuxEnv::new(core)).await).expect("the core runs");
        }
    }

    fn scratch(name: &str) -> std::path::PathBuf {
        std::env::temp_dir().join(format!("stria-file-disk-{}-{name}", std::process::id()))
    }

    const NEW: DiskOptions = DiskOptions { create: true, durable: None };

    #[test]
    fn a_volume_grows_reads_zeros_and_keeps_what_is_written() {
        let path = scratch("volume");
        on_each_backend(|env| {
            let path = path.clone();
            async move {
                let disk = FileDisk::open(&env, &path, NEW).await.expect("opened");
                assert_eq!(disk.len_bytes(), 0);
                disk.grow(3 << 20).await.expect("grown");
                disk.grow(1 << 20).await.expect("never shrinks");
                assert_eq!(disk.len_bytes(), 3 << 20);
                for (offset, durability) in [(8_192, Durability::Cached), (1 << 20, Durability::Durable)] {
                    let mut buf = env.buf(8_192).expect("room");
                    buf.fill(0xa5);
                    disk.write(offset, buf, durability).await.0.expect("written");
                }
                disk.flush().await.expect("flushed");
                drop(disk);
                let disk = FileDisk::open(&env, &path, NEW).await.expect("opened again");
                assert_eq!(disk.len_bytes(), 3 << 20);
                let (read, buf) = disk.read(4_096, env.buf(1 << 20).expect("room")).await;
                read.expect("read");
                let ones = buf.iter().filter(|&&byte| byte == 0xa5).count();
                let zeros = buf.iter().filter(|&&byte| byte == 0).count();
                assert_eq!((ones, zeros), (8_192 + 4_096, (1 << 20) - 8_192 - 4_096));
                let (read, _) = disk.read(3 << 20, env.buf(4_096).expect("room")).await;
                assert_eq!(read.expect_err("the end").kind(), io::ErrorKind::UnexpectedEof);
                std::fs::remove_file(&path).expect("removed");
            }
        });
    }

    #[test]
    fn growth_beyond_the_file_system_is_refused() {
        let path = scratch("full");
        on_each_backend(|env| {
            let path = path.clone();
            async move {
                let disk = FileDisk::open(&env, &path, NEW).await.expect("opened");
                let max = disk.len_bytes_max();
                let (free, total) = disk.0.file.file_system_bytes().expect("known");
                assert!(max <= free && max + total / 21 <= free.max(total / 21) && max % BLOCK_BYTES == 0);
                // No file system is this large, so a broken check fails the test without filling
                // the disk.
                let error = disk.grow(1 << 60).await.expect_err("too much");
                assert_eq!(error.kind(), io::ErrorKind::StorageFull);
                assert_eq!(disk.len_bytes(), 0);
                std::fs::remove_file(&path).expect("removed");
            }
        });
    }

    #[test]
    fn both_durable_methods_write() {
        let path = scratch("durable");
        on_each_backend(|env| {
            let path = path.clone();
            async move {
                for method in [DurableMethod::Dsync, DurableMethod::WriteFlush] {
                    let options = DiskOptions { durable: Some(method), ..NEW };
                    let disk = FileDisk::open(&env, &path, options).await.expect("opened");
                    assert_eq!(disk.durable_method(), method);
                    disk.grow(1 << 20).await.expect("grown");
                    let mut buf = env.buf(4_096).expect("room");
                    buf.fill(method as u8 + 1);
                    disk.write(4_096, buf, Durability::Durable).await.0.expect("written");
                    let (read, buf) = disk.read(4_096, env.buf(4_096).expect("room")).await;
                    read.expect("read");
                    assert!(buf.iter().all(|&byte| byte == method as u8 + 1));
                }
                std::fs::remove_file(&path).expect("removed");
            }
        });
    }

    #[test]
    fn device_numbers_are_split_as_linux_does() {
        assert_eq!(device_numbers(0xfd00), (253, 0));
        assert_eq!(device_numbers(0x0000_0012_3451_0367), (0x103, 0x0123_4567));
    }
}
