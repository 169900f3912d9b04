//! Files and block devices of one core.
//!
//! Invariant: a completed operation moved the whole range; short transfers are resubmitted here.
//! Dropping a future lets the operation run to its end and returns its buffer afterwards. A
//! [`File`] belongs to one core; several cores can share its descriptor through a [`FileHandle`].

use stria_env::disk::flush_failure;

use crate::{
    core::{Core, Inner},
    file_handle::{FileHandle, OpenOptions},
    mapping::Mapping,
    ops::{OpData, OwnedFd},
    slab::SlabBuf,
    sys::{self, Sys},
};
use std::{
    future::Future,
    io,
    ops::Deref,
    os::fd::{AsRawFd, RawFd},
    path::Path,
    rc::Rc,
};

/// Number of bytes that each operation writes when a range is filled with zeros.
const ZERO_BYTES: usize = 1 << 20;
/// An open file. Cheap to clone; closed when the last clone, the last operation and the last
/// [`FileHandle`] are gone.
#[derive(Clone)]
pub struct File {
    core: Rc<Inner>,
    fd: Rc<OwnedFd>,
    handle: FileHandle,
}

impl Core {
    /// Opens a file. Blocks: for start-up only.
    ///
    /// # Errors
    /// As [`FileHandle::open`].
    pub fn open_file(&self, path: &Path, options: OpenOptions) -> io::Result<File> {
        Ok(self.attach_file(FileHandle::open(path, options)?))
    }

    /// Makes a file that any thread has opened usable on this core.
    #[must_use]
    pub fn attach_file(&self, handle: FileHandle) -> File {
        let fd =
            Rc::new(OwnedFd { fd: handle.fd.as_raw_fd(), forget: None, shared: Some(handle.fd.clone()) });
        File { core: self.0.clone(), fd, handle }
    }
}

impl Deref for File {
    type Target = FileHandle;

    fn deref(&self) -> &FileHandle {
        &self.handle
    }
}

impl AsRawFd for File {
    fn as_raw_fd(&self) -> RawFd {
        self.fd.fd
    }
}

impl File {
    /// Fills `buf` (its visible length) with the bytes of the file from `offset` on.
    /// `UnexpectedEof` when the file ends before.
    pub fn read_at(
        &self,
        buf: SlabBuf,
        offset: u64,
    ) -> impl Future<Output = (io::Result<()>, SlabBuf)> + 'static {
        buf.assert_mutable();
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
        let (fd, blocks) = (self.fd.fd, self.handle.blocks);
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
        let (core, fd, blocks) = (self.core.clone(), self.fd.clone(), self.handle.blocks);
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
