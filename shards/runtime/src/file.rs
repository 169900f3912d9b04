//! Files and block devices of one core.
//!
//! Invariant: a completed operation moved the whole range; short transfers are resubmitted here.
//! Dropping a future lets the operation run to its end and returns its buffer afterwards. A
//! [`File`] belongs to one core; several cores can share its descriptor through a [`SharedFile`].

use stria_env::disk::flush_failure;

use crate::{
    core::{Core, Inner},
    mapping::Mapping,
    ops::{OpData, OwnedFd},
    slab::SlabBuf,
    sys::{self, Sys},
};
use std::{
    ffi::CString,
    future::Future,
    io,
    os::{
        fd::{AsRawFd, FromRawFd, RawFd},
        unix::ffi::OsStrExt,
    },
    path::Path,
    rc::Rc,
    sync::{Arc, Weak},
};

/// Number of bytes that each operation writes when a range is filled with zeros.
const ZERO_BYTES: usize = 1 << 20;
/// The ioctl that returns the size of a block device: `_IOR(0x12, 114, size_t)` of linux/fs.h.
const BLKGETSIZE64: libc::Ioctl = 0x8008_1272;

/// How a file is opened.
#[derive(Clone, Copy, Debug, Default)]
pub struct OpenOptions {
    /// Whether the file is opened with O_DIRECT: offsets, lengths and memory must then be aligned
    /// to blocks.
    pub direct: bool,
    /// Whether the file is created when it is missing, with mode 0600.
    pub create: bool,
    /// Whether writes are refused.
    pub read_only: bool,
}

/// An open file. Cheap to clone; closed when the last clone and the last operation are gone.
#[derive(Clone)]
pub struct File {
    core: Rc<Inner>,
    fd: Rc<OwnedFd>,
    /// Whether reads and writes of the file would keep the core waiting, see [`is_on_fuse`].
    blocks: bool,
}

/// A reference to an open file that can be sent to other cores. It does not keep the file open.
#[derive(Clone, Debug)]
pub struct SharedFile {
    fd: Weak<std::os::fd::OwnedFd>,
    blocks: bool,
}

impl Core {
    /// Opens a file. Blocks: for start-up only.
    ///
    /// # Errors
    /// The error that the kernel returns; EINVAL when the file system refuses O_DIRECT.
    pub fn open_file(&self, path: &Path, options: OpenOptions) -> io::Result<File> {
        let path = CString::new(path.as_os_str().as_bytes())?;
        let mut flags = libc::O_CLOEXEC;
        flags |= if options.read_only { libc::O_RDONLY } else { libc::O_RDWR };
        flags |= if options.direct { libc::O_DIRECT } else { 0 };
        flags |= if options.create { libc::O_CREAT } else { 0 };
        // SAFETY: the path ends in a zero byte, and lives for the call.
        let fd = unsafe { libc::open(path.as_ptr(), flags, 0o600) };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the descriptor was just opened, and nothing else owns it.
        let owner = Arc::new(unsafe { std::os::fd::OwnedFd::from_raw_fd(fd) });
        Ok(self.file_of(owner, is_on_fuse(fd)))
    }

    /// Returns a handle with which this core uses the descriptor of a file that any core has
    /// opened; `None` if the file has been closed since.
    #[must_use]
    pub fn attach_file(&self, shared: &SharedFile) -> Option<File> {
        Some(self.file_of(shared.fd.upgrade()?, shared.blocks))
    }

    fn file_of(&self, owner: Arc<std::os::fd::OwnedFd>, blocks: bool) -> File {
        let fd = Rc::new(OwnedFd { fd: owner.as_raw_fd(), forget: None, shared: Some(owner) });
        File { core: self.0.clone(), fd, blocks }
    }
}

impl AsRawFd for File {
    fn as_raw_fd(&self) -> RawFd {
        self.fd.fd
    }
}

impl File {
    /// Returns the reference that [`Core::attach_file`] takes.
    #[must_use]
    pub fn share(&self) -> SharedFile {
        SharedFile { fd: self.fd.shared.as_ref().map_or_else(Weak::new, Arc::downgrade), blocks: self.blocks }
    }

    /// Takes a shared flock on the file. The flock is held until the last operation on the file is
    /// gone, which for a killed process is later than its end: a process that gets the exclusive
    /// flock knows that no write is left.
    ///
    /// # Errors
    /// The error that the kernel returns; `WouldBlock` when another process holds the flock
    /// exclusively.
    pub fn lock_shared(&self) -> io::Result<()> {
        // SAFETY: the call takes an open descriptor and no pointers.
        let rc = unsafe { libc::flock(self.fd.fd, libc::LOCK_SH | libc::LOCK_NB) };
        if rc == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
    }

    /// Fills `buf` (its visible length) with the bytes of the file from `offset` on.
    /// `UnexpectedEof` when the file ends before.
    pub fn read_at(
        &self,
        buf: SlabBuf,
        offset: u64,
    ) -> impl Future<Output = (io::Result<()>, SlabBuf)> + 'static {
        let file = self.clone();
        async move { file.transfer(buf, offset, Direction::Read).await }
    }

    /// Writes `buf` (its visible length) to the file at `offset`; with `dsync` the data is durable
    /// on completion.
    pub fn write_at(
        &self,
        buf: SlabBuf,
        offset: u64,
        dsync: bool,
    ) -> impl Future<Output = (io::Result<()>, SlabBuf)> + 'static {
        let file = self.clone();
        async move { file.transfer(buf, offset, Direction::Write { dsync }).await }
    }

    /// Writes `buf` to the file at `offset` and flushes the file; both operations are handed to the
    /// kernel at once.
    pub fn write_at_and_flush(
        &self,
        buf: SlabBuf,
        offset: u64,
    ) -> impl Future<Output = (io::Result<()>, SlabBuf)> + 'static {
        let file = self.clone();
        async move { file.transfer_and_flush(buf, offset).await }
    }

    async fn transfer(
        &self,
        mut buf: SlabBuf,
        offset: u64,
        direction: Direction,
    ) -> (io::Result<()>, SlabBuf) {
        let mut done = 0;
        while done < buf.len() {
            let sys = self.transfer_sys(&buf, done, offset, direction);
            let data = OpData::FileBuf(self.fd.clone(), buf);
            let (completion, data) = self.core.submit(&sys, data).await;
            let OpData::FileBuf(_, returned) = data else { unreachable!("the operation's own data") };
            buf = returned;
            match sys::check(completion.result) {
                Ok(0) => return (Err(direction.ended()), buf),
                Ok(count) => done += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return (Err(error), buf),
            }
        }
        (Ok(()), buf)
    }

    fn transfer_sys(&self, buf: &SlabBuf, done: usize, offset: u64, direction: Direction) -> Sys {
        let (fd, blocks) = (self.fd.fd, self.blocks);
        let chunk = self.core.registered_chunk(buf);
        let bytes = (buf.len() - done) as u32;
        let offset = offset + done as u64;
        // SAFETY: `done` is less than the length of the buffer, so the pointer stays inside the
        // buffer.
        let ptr = unsafe { buf.ptr().add(done) };
        match direction {
            Direction::Read => Sys::Read { fd, ptr, bytes, offset, chunk, blocks },
            Direction::Write { dsync } => Sys::Write { fd, ptr, bytes, offset, dsync, chunk, blocks },
        }
    }

    async fn transfer_and_flush(&self, buf: SlabBuf, offset: u64) -> (io::Result<()>, SlabBuf) {
        let cached = Direction::Write { dsync: false };
        let length = buf.len();
        let write = self.transfer_sys(&buf, 0, offset, cached);
        let flush = Sys::Fdatasync { fd: self.fd.fd };
        let linked = self.core.submit_linked(
            (&write, OpData::FileBuf(self.fd.clone(), buf)),
            (&flush, OpData::File(self.fd.clone())),
        );
        let (buf, whole) = match linked {
            Ok((write, flush)) => {
                let (written, data) = write.await;
                let (flushed, _) = flush.await;
                let OpData::FileBuf(_, buf) = data else { unreachable!("the operation's own data") };
                // After a short write the kernel does not run the linked flush: write and flush are
                // repeated below, one after the other.
                let whole = written.result == length as i32 && flushed.result != -libc::ECANCELED;
                if whole || written.result < 0 {
                    let flushed = || sys::check(flushed.result).map_err(flush_failure);
                    let outcome = sys::check(written.result).and_then(|_| flushed());
                    return (outcome.map(drop), buf);
                }
                (buf, whole)
            }
            Err(OpData::FileBuf(_, buf)) => (buf, false),
            Err(_) => unreachable!("the operation's own data"),
        };
        debug_assert!(!whole);
        let (outcome, buf) = self.transfer(buf, offset, cached).await;
        if outcome.is_err() {
            return (outcome, buf);
        }
        (self.fdatasync().await.map_err(flush_failure), buf)
    }

    /// Makes every write that completed before this call durable.
    pub fn fdatasync(&self) -> impl Future<Output = io::Result<()>> + 'static {
        let (core, fd) = (self.core.clone(), self.fd.clone());
        async move {
            let (completion, _) = core.submit(&Sys::Fdatasync { fd: fd.fd }, OpData::File(fd.clone())).await;
            sys::check(completion.result).map(drop)
        }
    }

    /// Reserves storage for the range `offset..offset + bytes` of the file; new parts of the file
    /// read as zeros.
    pub fn fallocate(&self, offset: u64, bytes: u64) -> impl Future<Output = io::Result<()>> + 'static {
        let (core, fd) = (self.core.clone(), self.fd.clone());
        async move {
            loop {
                let sys = Sys::Fallocate { fd: fd.fd, offset, bytes };
                let (completion, _) = core.submit(&sys, OpData::File(fd.clone())).await;
                if completion.result != -libc::EINTR {
                    return sys::check(completion.result).map(drop);
                }
            }
        }
    }

    /// Writes zeros over `offset..offset + bytes` (multiples of a block), so that later writes
    /// there need no change of metadata. Uses memory of its own, not the slab's.
    pub fn zero_fill(&self, offset: u64, bytes: u64) -> impl Future<Output = io::Result<()>> + 'static {
        let (core, fd, blocks) = (self.core.clone(), self.fd.clone(), self.blocks);
        async move {
            let zeros = Rc::new(Mapping::new(ZERO_BYTES)?);
            let mut done = 0;
            while done < bytes {
                let sys = Sys::Write {
                    fd: fd.fd,
                    ptr: zeros.ptr().as_ptr().cast_const(),
                    bytes: (bytes - done).min(ZERO_BYTES as u64) as u32,
                    offset: offset + done,
                    dsync: false,
                    chunk: None,
                    blocks,
                };
                let (completion, _) = core.submit(&sys, OpData::FileMap(fd.clone(), zeros.clone())).await;
                match sys::check(completion.result) {
                    Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                    Ok(count) => done += count as u64,
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                    Err(error) => return Err(error),
                }
            }
            Ok(())
        }
    }

    /// Whether every byte of a range of the file was written, and not only reserved. True where the
    /// file system cannot tell.
    #[must_use]
    pub fn is_written(&self, offset: u64, bytes: u64) -> bool {
        // SAFETY: the call takes no pointers. It moves the file position, which nothing uses:
        // transfers name their offsets.
        let hole = unsafe { libc::lseek(self.fd.fd, offset as i64, libc::SEEK_HOLE) };
        hole < 0 || hole as u64 >= offset + bytes
    }

    /// Shortens the file to `bytes`. Blocks for as long as the file system takes: for recovery from
    /// a failed growth.
    ///
    /// # Errors
    /// The error that the kernel returns.
    pub fn truncate(&self, bytes: u64) -> io::Result<()> {
        // SAFETY: the call takes no pointers.
        let rc = unsafe { libc::ftruncate(self.fd.fd, bytes as i64) };
        if rc < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }

    /// Current length in bytes of the file or block device. A cheap call that does not wait for the
    /// disk.
    ///
    /// # Errors
    /// The error that the kernel returns.
    pub fn len_bytes(&self) -> io::Result<u64> {
        let stat = self.stat()?;
        if stat.st_mode & libc::S_IFMT != libc::S_IFBLK {
            return Ok(stat.st_size as u64);
        }
        let mut bytes = 0u64;
        // SAFETY: the kernel writes eight bytes, for which `bytes` has space.
        let rc = unsafe { libc::ioctl(self.fd.fd, BLKGETSIZE64, &raw mut bytes) };
        if rc < 0 { Err(io::Error::last_os_error()) } else { Ok(bytes) }
    }

    /// Whether the file is a block device, whose length is fixed.
    ///
    /// # Errors
    /// The error that the kernel returns.
    pub fn is_device(&self) -> io::Result<bool> {
        Ok(self.stat()?.st_mode & libc::S_IFMT == libc::S_IFBLK)
    }

    /// Free bytes and all bytes of the file system with this file, as [`file_system_bytes`] counts
    /// them.
    ///
    /// # Errors
    /// The error that the kernel returns.
    pub fn file_system_bytes(&self) -> io::Result<(u64, u64)> {
        statvfs(self.fd.fd)
    }

    fn stat(&self) -> io::Result<libc::stat> {
        // SAFETY: all zeros is a valid stat, which the call fills.
        let (rc, stat) = unsafe {
            let mut stat: libc::stat = std::mem::zeroed();
            (libc::fstat(self.fd.fd, &mut stat), stat)
        };
        if rc < 0 { Err(io::Error::last_os_error()) } else { Ok(stat) }
    }
}

/// Number of bytes that are free for this process, and number of all bytes, of the file system that
/// a file or folder is on.
///
/// # Errors
/// The error that the kernel returns.
pub fn file_system_bytes(file: &impl AsRawFd) -> io::Result<(u64, u64)> {
    statvfs(file.as_raw_fd())
}

/// Whether a file is on FUSE or virtiofs. Their files can be polled, so io_uring takes them for
/// files that never block, and reads and writes them on the thread that submits (seen with Linux
/// 6.18).
fn is_on_fuse(fd: RawFd) -> bool {
    // SAFETY: all zeros is a valid statfs, which the call fills; after an error it names no file
    // system.
    let stat = unsafe {
        let mut stat: libc::statfs = std::mem::zeroed();
        libc::fstatfs(fd, &mut stat);
        stat
    };
    stat.f_type == libc::FUSE_SUPER_MAGIC as _
}

fn statvfs(fd: RawFd) -> io::Result<(u64, u64)> {
    // SAFETY: all zeros is a valid statvfs, which the call fills; a descriptor that is closed is an
    // error.
    let (rc, stat) = unsafe {
        let mut stat: libc::statvfs = std::mem::zeroed();
        (libc::fstatvfs(fd, &mut stat), stat)
    };
    if rc < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok((stat.f_bavail * stat.f_frsize, stat.f_blocks * stat.f_frsize))
}

#[derive(Clone, Copy)]
enum Direction {
    Read,
    Write { dsync: bool },
}

impl Direction {
    /// The error of a transfer that moved no bytes.
    fn ended(self) -> io::Error {
        match self {
            Self::Read => io::ErrorKind::UnexpectedEof.into(),
            Self::Write { .. } => io::ErrorKind::WriteZero.into(),
        }
    }
}
