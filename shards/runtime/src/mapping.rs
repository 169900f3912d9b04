//! Anonymous memory straight from the kernel: zeroed, page-aligned, returned whole.
//!
//! Invariant: `ptr..ptr + bytes` is mapped read-write for the life of the value. Any thread may use
//! this module.

use std::{
    io,
    os::fd::RawFd,
    ptr::NonNull,
    sync::atomic::{AtomicBool, Ordering},
};

/// One memory mapping that is private to this process.
pub(crate) struct Mapping {
    ptr: NonNull<u8>,
    bytes: usize,
    is_permanent: AtomicBool,
}

// SAFETY: the value is the sole owner of plain memory; nothing in it is tied to a thread.
unsafe impl Send for Mapping {}
// SAFETY: a shared reference gives no more than the address of the memory.
unsafe impl Sync for Mapping {}

impl Mapping {
    /// Maps `bytes` bytes of zeroed memory; `bytes` must not be 0.
    pub(crate) fn new(bytes: usize) -> io::Result<Self> {
        Self::map(bytes, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE, -1)
    }

    /// Maps the first `bytes` bytes of an in-memory file that no other process has open.
    pub(crate) fn of_file(fd: RawFd, bytes: usize) -> io::Result<Self> {
        Self::map(bytes, libc::MAP_SHARED, fd)
    }

    fn map(bytes: usize, flags: libc::c_int, fd: RawFd) -> io::Result<Self> {
        assert!(bytes > 0);
        // SAFETY: the kernel chooses the place of the new mapping, so no existing memory is
        // affected.
        let raw = unsafe {
            libc::mmap(std::ptr::null_mut(), bytes, libc::PROT_READ | libc::PROT_WRITE, flags, fd, 0)
        };
        if raw == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        let ptr = NonNull::new(raw.cast()).ok_or(io::ErrorKind::OutOfMemory)?;
        Ok(Self { ptr, bytes, is_permanent: AtomicBool::new(false) })
    }

    /// Keeps the memory mapped after this value is dropped.
    pub(crate) fn make_permanent(&self) {
        self.is_permanent.store(true, Ordering::Relaxed);
    }

    /// Address of the first byte of the mapping.
    pub(crate) fn ptr(&self) -> NonNull<u8> {
        self.ptr
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        if *self.is_permanent.get_mut() {
            return;
        }
        // SAFETY: this is exactly the range that mmap returned, and no reference to it outlives its
        // owner.
        let rc = unsafe { libc::munmap(self.ptr.as_ptr().cast(), self.bytes) };
        assert_eq!(rc, 0, "munmap of our own mapping");
    }
}
