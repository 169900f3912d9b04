//! The I/O memory of one core: aligned buffers in size classes, carved from 4 MiB chunks.
//!
//! Invariant: a buffer has exactly one owner: a [`SlabBuf`], its chunk's free list, or the return
//! stack. A buffer dropped on the core that allocated it goes to the free list without atomics. A
//! buffer dropped elsewhere is pushed onto a lock-free stack, which the allocating core drains all
//! at once, so there is no ABA problem. If the core has exited, the thread that returns the last
//! buffer unmaps the memory. A completely free chunk can be reused for another size class. Only one
//! core allocates, but any thread may drop a buffer.

use crate::{
    mapping::Mapping,
    returns::{NONE, Returns},
};
use std::{
    cell::{Cell, UnsafeCell},
    io,
    ops::{Deref, DerefMut, Range},
    ptr::NonNull,
    sync::Arc,
};
use stria_env::{IoBuf, disk::BLOCK_BYTES};

/// Sizes of I/O buffers in bytes. A request gets a buffer of the smallest size that is large enough
/// and has a free one.
pub const CLASS_BYTES: [usize; 6] = [4 << 10, 16 << 10, 64 << 10, 256 << 10, 1 << 20, 4 << 20];
/// Memory for buffers comes in chunks of this many bytes; all buffers of a chunk have the same
/// size.
pub const CHUNK_BYTES: usize = 4 << 20;
const SLOTS_PER_CHUNK: u32 = (CHUNK_BYTES / CLASS_BYTES[0]) as u32;
/// Alignment of the I/O memory in bytes, as huge pages need it.
const ALIGN_BYTES: usize = 2 << 20;

const _: () = assert!((CLASS_BYTES[0] as u64).is_multiple_of(BLOCK_BYTES));
const _: () = assert!(CLASS_BYTES[CLASS_BYTES.len() - 1] == CHUNK_BYTES);

struct Chunk {
    class: u8,
    registered: bool,
    /// Number of slots that were handed out since the chunk got its present size class; the slots
    /// after them are untouched.
    carved: u16,
    used: u16,
    free: u32,
    previous: u32,
    next: u32,
}

struct OwnerState {
    chunks: Box<[Chunk]>,
    /// For each size class, the head of a list of the chunks that have both a free slot and a used
    /// one.
    partial: [u32; CLASS_BYTES.len()],
    /// Free chunks registered with the ring. They are taken first: their pages need not be pinned
    /// for each operation.
    free_registered: Vec<u32>,
    free_chunks: Vec<u32>,
    used_bytes: u64,
    out: i64,
    refused: u64,
    /// Number of buffers that came back since the start.
    returned: u64,
}

pub(crate) struct Shared {
    map: Mapping,
    base: NonNull<u8>,
    returns: Returns,
    owner_state: UnsafeCell<OwnerState>,
    /// Tells a test whether the memory is still there.
    #[cfg(test)]
    alive: std::sync::Arc<()>,
}

thread_local! {
    static OWNER_STATE: Cell<*const Shared> = const { Cell::new(std::ptr::null()) };
}

/// The I/O memory as its own core uses it: only this core takes buffers from it.
pub(crate) struct Slab(NonNull<Shared>);

impl Slab {
    /// Reserves address space for `budget_bytes` of I/O buffers, rounded down to chunks, at least
    /// one.
    pub(crate) fn new(budget_bytes: usize) -> io::Result<Self> {
        assert!(OWNER_STATE.get().is_null(), "a thread owns only one slab");
        let chunk_count = (budget_bytes / CHUNK_BYTES).max(1);
        let map = Mapping::new(chunk_count * CHUNK_BYTES + ALIGN_BYTES)?;
        let pad = map.ptr().align_offset(ALIGN_BYTES);
        // SAFETY: the mapping is ALIGN_BYTES longer than the chunks, and pad < ALIGN_BYTES.
        let base = unsafe { map.ptr().add(pad) };
        // In a huge page, a buffer is pinned in one step and is one segment for the device.
        // SAFETY: the range is inside the mapping, and the advice changes no contents. It is
        // harmless if the kernel refuses it.
        unsafe { libc::madvise(base.as_ptr().cast(), chunk_count * CHUNK_BYTES, libc::MADV_HUGEPAGE) };
        let chunk = |_| Chunk {
            class: 0,
            registered: false,
            carved: 0,
            used: 0,
            free: NONE,
            previous: NONE,
            next: NONE,
        };
        let owner_state = OwnerState {
            chunks: (0..chunk_count).map(chunk).collect(),
            partial: [NONE; CLASS_BYTES.len()],
            free_registered: Vec::new(),
            free_chunks: (0..chunk_count as u32).rev().collect(),
            used_bytes: 0,
            out: 0,
            refused: 0,
            returned: 0,
        };
        let shared = Box::new(Shared {
            map,
            base,
            returns: Returns::new(chunk_count * SLOTS_PER_CHUNK as usize),
            owner_state: UnsafeCell::new(owner_state),
            #[cfg(test)]
            alive: std::sync::Arc::default(),
        });
        let shared = NonNull::from(Box::leak(shared));
        OWNER_STATE.set(shared.as_ptr());
        Ok(Self(shared))
    }

    fn shared(&self) -> &Shared {
        // SAFETY: the memory is freed only by `drop` below, or by the last buffer that comes back
        // after it.
        unsafe { self.0.as_ref() }
    }

    /// A buffer of at least `bytes` bytes; `None` when the memory budget is used up.
    pub(crate) fn take(&self, bytes: usize) -> Option<SlabBuf> {
        let shared = self.shared();
        shared.drain_returned();
        let fitting = CLASS_BYTES.iter().position(|&class_bytes| class_bytes >= bytes)?;
        // SAFETY: this is the owner thread and no other reference to `owner_state` is alive.
        let owner_state = unsafe { &mut *shared.owner_state.get() };
        let found = (fitting..CLASS_BYTES.len()).find_map(|class| owner_state.take(shared, class));
        let Some((id, class)) = found else {
            owner_state.refused += 1;
            return None;
        };
        Some(SlabBuf {
            ptr: shared.address(id, class),
            shared: self.0,
            id,
            bytes: bytes as u32,
            capacity: CLASS_BYTES[class] as u32,
            registered: owner_state.chunks[(id / SLOTS_PER_CHUNK) as usize].registered,
            whole: None,
        })
    }

    /// Address of a chunk, for its registration with the ring.
    pub(crate) fn chunk(&self, index: u32) -> NonNull<u8> {
        self.shared().address(index * SLOTS_PER_CHUNK, 0)
    }

    pub(crate) fn chunk_count(&self) -> u32 {
        (self.shared().returns.buffers() / SLOTS_PER_CHUNK as usize) as u32
    }

    /// Notes that a chunk is registered with the ring; buffers taken from the chunk from now on
    /// carry the note.
    pub(crate) fn set_registered(&self, index: u32) {
        // SAFETY: this is the owner thread, and no other reference to `owner_state` is alive.
        let owner_state = unsafe { &mut *self.shared().owner_state.get() };
        owner_state.chunks[index as usize].registered = true;
        if let Some(at) = owner_state.free_chunks.iter().rposition(|&free| free == index) {
            owner_state.free_chunks.remove(at);
            owner_state.free_registered.push(index);
        }
    }

    /// The bytes in use and the number of failed allocations. Buffers returned by other threads are
    /// reclaimed first.
    pub(crate) fn usage(&self) -> (u64, u64) {
        self.shared().drain_returned();
        // SAFETY: this is the owner thread, and no other reference to `owner_state` is alive.
        let owner_state = unsafe { &*self.shared().owner_state.get() };
        (owner_state.used_bytes, owner_state.refused)
    }

    /// Number of buffers that came back since the start, also those that other threads returned.
    pub(crate) fn returned(&self) -> u64 {
        self.shared().drain_returned();
        // SAFETY: this is the owner thread, and no other reference to `owner_state` is alive.
        unsafe { &*self.shared().owner_state.get() }.returned
    }

    pub(crate) fn owns(&self, buf: &SlabBuf) -> bool {
        self.0 == buf.shared
    }
}

impl Drop for Slab {
    fn drop(&mut self) {
        if std::ptr::eq(OWNER_STATE.get(), self.0.as_ptr()) {
            OWNER_STATE.set(std::ptr::null());
        }
        let shared = self.shared();
        let head = shared.returns.close();
        // SAFETY: this is the owner thread, and buffers that are dropped from now on do not touch
        // `owner_state`.
        let owner_state = unsafe { &mut *shared.owner_state.get() };
        shared.reclaim_slot(owner_state, head);
        let out = owner_state.out;
        if shared.returns.settle(out) {
            // SAFETY: no buffer is handed out any more and the owner core has ended, so this is the
            // last reference.
            drop(unsafe { Box::from_raw(self.0.as_ptr()) });
        }
    }
}

impl Shared {
    fn address(&self, id: u32, class: usize) -> NonNull<u8> {
        let chunk = (id / SLOTS_PER_CHUNK) as usize;
        let slot = (id % SLOTS_PER_CHUNK) as usize;
        // SAFETY: `id` names a slot in a chunk of this mapping, so the address is inside the
        // mapping.
        unsafe { self.base.add(chunk * CHUNK_BYTES + slot * CLASS_BYTES[class]) }
    }

    /// Reclaims the buffers that other threads returned. Only the owner core may call this.
    fn drain_returned(&self) {
        let head = self.returns.take();
        if head != NONE {
            // SAFETY: this is the owner thread, and no other reference to `owner_state` is alive.
            self.reclaim_slot(unsafe { &mut *self.owner_state.get() }, head);
        }
    }

    fn reclaim_slot(&self, owner_state: &mut OwnerState, mut id: u32) {
        while id != NONE {
            let next = self.returns.next(id);
            owner_state.release_slot(self, id);
            id = next;
        }
    }
}

impl OwnerState {
    fn take(&mut self, shared: &Shared, class: usize) -> Option<(u32, usize)> {
        let index = match self.partial[class] {
            NONE => {
                let index = self.free_registered.pop().or_else(|| self.free_chunks.pop())?;
                let chunk = &mut self.chunks[index as usize];
                assert_eq!(chunk.used, 0, "a free chunk has no buffer out");
                chunk.class = class as u8;
                chunk.carved = 0;
                chunk.free = NONE;
                self.link_partial(index);
                index
            }
            index => index,
        };
        let slots = CHUNK_BYTES / CLASS_BYTES[class];
        let chunk = &mut self.chunks[index as usize];
        let id = if chunk.free == NONE {
            chunk.carved += 1;
            index * SLOTS_PER_CHUNK + u32::from(chunk.carved) - 1
        } else {
            let id = chunk.free;
            chunk.free = shared.returns.next(id);
            id
        };
        chunk.used += 1;
        assert!(usize::from(chunk.carved) <= slots && usize::from(chunk.used) <= slots);
        if usize::from(chunk.used) == slots {
            self.unlink_partial(index);
        }
        self.used_bytes += CLASS_BYTES[class] as u64;
        self.out += 1;
        Some((id, class))
    }

    fn release_slot(&mut self, shared: &Shared, id: u32) {
        let index = id / SLOTS_PER_CHUNK;
        let chunk = &mut self.chunks[index as usize];
        let class = usize::from(chunk.class);
        let was_full = usize::from(chunk.used) == CHUNK_BYTES / CLASS_BYTES[class];
        assert!(chunk.used > 0, "buffer {id} returned twice");
        chunk.used -= 1;
        shared.returns.set_next(id, chunk.free);
        chunk.free = id;
        let empty = chunk.used == 0;
        self.used_bytes -= CLASS_BYTES[class] as u64;
        self.out -= 1;
        self.returned += 1;
        if was_full {
            self.link_partial(index);
        }
        if empty {
            self.unlink_partial(index);
            let registered = self.chunks[index as usize].registered;
            if registered { &mut self.free_registered } else { &mut self.free_chunks }.push(index);
        }
    }

    fn link_partial(&mut self, index: u32) {
        let class = usize::from(self.chunks[index as usize].class);
        let head = std::mem::replace(&mut self.partial[class], index);
        let chunk = &mut self.chunks[index as usize];
        chunk.previous = NONE;
        chunk.next = head;
        if head != NONE {
            self.chunks[head as usize].previous = index;
        }
    }

    fn unlink_partial(&mut self, index: u32) {
        let Chunk { class, previous, next, .. } = self.chunks[index as usize];
        match previous {
            NONE => self.partial[usize::from(class)] = next,
            previous => self.chunks[previous as usize].next = next,
        }
        if next != NONE {
            self.chunks[next as usize].previous = previous;
        }
    }
}

/// An aligned I/O buffer of a core. May be sent to and dropped on any thread; it returns to the
/// core from which it came. At first the buffer is as long as was asked for.
pub struct SlabBuf {
    ptr: NonNull<u8>,
    shared: NonNull<Shared>,
    id: u32,
    bytes: u32,
    capacity: u32,
    registered: bool,
    /// For a frozen buffer: the buffer that owns the memory, and that is never accessed itself.
    whole: Option<Arc<SlabBuf>>,
}

// SAFETY: a buffer is either the only owner of its memory or immutable, and any thread may give it
// back (see `Drop`).
unsafe impl Send for SlabBuf {}
// SAFETY: a shared reference only allows reading the memory.
unsafe impl Sync for SlabBuf {}

impl SlabBuf {
    /// Number of bytes that the buffer can hold.
    #[must_use]
    pub fn capacity(&self) -> usize {
        self.capacity as usize
    }

    /// Changes the visible length of the buffer in bytes. Bytes that become visible keep whatever
    /// content they had.
    ///
    /// # Panics
    /// When `bytes` exceeds the capacity.
    pub fn set_len(&mut self, bytes: usize) {
        assert!(bytes <= self.capacity as usize, "{bytes} bytes in a buffer of {}", self.capacity);
        self.bytes = bytes as u32;
    }

    /// Address of the buffer's first byte, for the kernel or a device.
    #[must_use]
    pub fn ptr(&self) -> *mut u8 {
        self.ptr.as_ptr()
    }

    /// Panics if the buffer is frozen. Call it before the kernel or a device writes to the buffer.
    #[inline]
    pub fn assert_mutable(&self) {
        assert!(self.whole.is_none(), "a frozen buffer is immutable");
    }

    /// Returns a frozen buffer for `bytes` bytes at `ptr`, which lie within `whole`.
    fn part_of(whole: Arc<Self>, ptr: NonNull<u8>, bytes: usize) -> Self {
        Self {
            ptr,
            shared: whole.shared,
            id: whole.id,
            bytes: bytes as u32,
            capacity: bytes.next_multiple_of(BLOCK_BYTES as usize) as u32,
            registered: whole.registered,
            whole: Some(whole),
        }
    }

    /// Address of the chunk of [`CHUNK_BYTES`] that contains the buffer, a multiple of 2 MiB.
    #[must_use]
    pub fn chunk(&self) -> *mut u8 {
        let whole = self.whole.as_deref().unwrap_or(self);
        whole.ptr().wrapping_sub((whole.id % SLOTS_PER_CHUNK * whole.capacity) as usize)
    }

    /// Keeps the I/O memory that contains this buffer mapped until the process ends, even after its
    /// core has ended.
    pub fn keep_mapped_forever(&self) {
        // SAFETY: the slab outlives its buffers.
        unsafe { self.shared.as_ref() }.map.make_permanent();
    }

    /// Index of the buffer's chunk in its core's I/O memory; `None` when the chunk is not
    /// registered with that core's ring.
    pub(crate) fn registered_chunk(&self) -> Option<u16> {
        self.registered.then_some((self.id / SLOTS_PER_CHUNK) as u16)
    }
}

impl Deref for SlabBuf {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        // SAFETY: `bytes` is at most the capacity, and the memory is mapped, initialised (the
        // kernel gave zeros) and owned by this buffer.
        unsafe { std::slice::from_raw_parts(self.ptr.as_ptr(), self.bytes as usize) }
    }
}

impl DerefMut for SlabBuf {
    fn deref_mut(&mut self) -> &mut [u8] {
        self.assert_mutable();
        // SAFETY: the same holds as in `deref`, `self` is borrowed exclusively, and no other buffer
        // shares its memory.
        unsafe { std::slice::from_raw_parts_mut(self.ptr.as_ptr(), self.bytes as usize) }
    }
}

impl AsRef<[u8]> for SlabBuf {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl IoBuf for SlabBuf {
    fn capacity(&self) -> usize {
        self.capacity as usize
    }
    fn set_len(&mut self, bytes: usize) {
        Self::set_len(self, bytes);
    }

    fn freeze(mut self) -> Self {
        if self.whole.is_some() {
            return self;
        }
        let (ptr, bytes) = (self.ptr, self.len());
        self.set_len(bytes.next_multiple_of(BLOCK_BYTES as usize));
        self[bytes..].fill(0);
        Self::part_of(Arc::new(self), ptr, bytes)
    }

    fn slice(&self, range: Range<usize>) -> Self {
        let whole = self.whole.clone().expect("only a frozen buffer is sliced");
        assert!(range.start.is_multiple_of(BLOCK_BYTES as usize), "a slice starts at a block");
        let bytes = self[range.clone()].len();
        // SAFETY: the indexing above has checked that the range is within this buffer.
        Self::part_of(whole, unsafe { self.ptr.add(range.start) }, bytes)
    }
}

impl Drop for SlabBuf {
    fn drop(&mut self) {
        if self.whole.is_some() {
            return;
        }
        // SAFETY: the slab outlives its buffers: it is freed only when no buffer is handed out.
        let shared = unsafe { self.shared.as_ref() };
        if std::ptr::eq(OWNER_STATE.get(), self.shared.as_ptr()) {
            // SAFETY: `OWNER_STATE` shows that this is the owner thread, and no other reference to
            // `owner_state` is alive, because nothing in this module drops a buffer while it holds
            // one.
            unsafe { &mut *shared.owner_state.get() }.release_slot(shared, self.id);
        } else if shared.returns.give(self.id) {
            // SAFETY: the owner core has ended and this was the last buffer, so this is the last
            // reference.
            drop(unsafe { Box::from_raw(self.shared.as_ptr()) });
        }
    }
}

#[cfg(test)]
mod tests;
