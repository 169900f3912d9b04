//! Counts the bytes that this process allocates and frees, for tests of how costs grow.
//!
//! The counters are in a shared mapping of a file, so that a test can read them without causing
//! work in this process. The file has two native-endian `u64`: the bytes allocated, and the bytes
//! freed. Unless [`count_allocations`] was called, an allocation costs one more load and branch.

use std::{
    alloc::{GlobalAlloc, Layout},
    io,
    os::fd::AsRawFd,
    path::Path,
    ptr,
    sync::atomic::{AtomicPtr, AtomicU64, Ordering::Relaxed},
};

#[repr(C)]
struct HeapCounters {
    allocated_bytes: AtomicU64,
    freed_bytes: AtomicU64,
}

/// Null, or a mapping that is never removed.
static COUNTERS: AtomicPtr<HeapCounters> = AtomicPtr::new(ptr::null_mut());

/// Makes the [`CountingAllocator`] add to the counters in the file `path`, which it creates if
/// necessary. All threads then write to one cache line, so this is not for production.
///
/// # Errors
/// If the file cannot be opened, resized or mapped.
#[allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "runs before the cores start")]
pub fn count_allocations(path: &Path) -> io::Result<()> {
    let file = std::fs::File::options().read(true).write(true).create(true).truncate(false).open(path)?;
    let bytes = size_of::<HeapCounters>();
    file.set_len(bytes as u64)?;
    let access = libc::PROT_READ | libc::PROT_WRITE;
    // SAFETY: The kernel chooses the address, so the mapping replaces no memory.
    let mapping =
        unsafe { libc::mmap(ptr::null_mut(), bytes, access, libc::MAP_SHARED, file.as_raw_fd(), 0) };
    if mapping == libc::MAP_FAILED {
        return Err(io::Error::last_os_error());
    }
    COUNTERS.store(mapping.cast(), Relaxed);
    Ok(())
}

#[inline]
fn count(allocated_bytes: usize, freed_bytes: usize) {
    // SAFETY: The mapping is aligned to a page and never removed, and any bytes are valid counters.
    if let Some(counters) = unsafe { COUNTERS.load(Relaxed).as_ref() } {
        counters.add(allocated_bytes, freed_bytes);
    }
}

impl HeapCounters {
    #[cold]
    fn add(&self, allocated_bytes: usize, freed_bytes: usize) {
        if allocated_bytes > 0 {
            self.allocated_bytes.fetch_add(allocated_bytes as u64, Relaxed);
        }
        if freed_bytes > 0 {
            self.freed_bytes.fetch_add(freed_bytes as u64, Relaxed);
        }
    }
}

/// Wraps an allocator, and counts its bytes once [`count_allocations`] has been called.
pub struct CountingAllocator<A>(pub A);

// SAFETY: Every call is passed on unchanged, and counting neither allocates nor unwinds.
unsafe impl<A: GlobalAlloc> GlobalAlloc for CountingAllocator<A> {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size(), 0);
        // SAFETY: The caller has the same obligations.
        unsafe { self.0.alloc(layout) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(layout.size(), 0);
        // SAFETY: The caller has the same obligations.
        unsafe { self.0.alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        count(0, layout.size());
        // SAFETY: The caller has the same obligations.
        unsafe { self.0.dealloc(block, layout) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_bytes: usize) -> *mut u8 {
        count(new_bytes, layout.size());
        // SAFETY: The caller has the same obligations.
        unsafe { self.0.realloc(block, layout, new_bytes) }
    }
}
