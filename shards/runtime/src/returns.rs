//! Returns buffers from other threads to the core that owns them. Any thread pushes onto a
//! lock-free stack, and the owner takes the entire stack at once.
//!
//! Invariant: each buffer is returned exactly once: through the stack or, after the owner has
//! closed it, by decrementing the count of outstanding buffers. Exactly one side observes the last
//! return. Buffers are never popped individually, so there is no ABA problem. `cargo xtask loom`
//! checks this file.

use crate::sync::{AtomicI64, AtomicU32, Ordering};

/// Marks the end of a list of buffers.
pub(crate) const NONE: u32 = u32::MAX;
/// Value of `head` once the core to which the buffers belong has closed the stack.
const CLOSED: u32 = u32::MAX - 1;

/// The stack of returned buffers, and the links between all buffers.
pub(crate) struct Returns {
    /// For each buffer, the next buffer in whichever list it is in.
    links: Box<[AtomicU32]>,
    head: AtomicU32,
    /// After the stack was closed: number of buffers that other threads still have. Negative while
    /// [`Returns::settle`] has not added its count.
    remaining: AtomicI64,
}

impl Returns {
    pub(crate) fn new(buffers: usize) -> Self {
        assert!((buffers as u64) < u64::from(CLOSED));
        Self {
            links: (0..buffers).map(|_| AtomicU32::new(NONE)).collect(),
            head: AtomicU32::new(NONE),
            remaining: AtomicI64::new(0),
        }
    }

    pub(crate) fn buffers(&self) -> usize {
        self.links.len()
    }

    /// The buffer after `id` in its list; [`NONE`] at the end of the list.
    pub(crate) fn next(&self, id: u32) -> u32 {
        self.links[id as usize].load(Ordering::Relaxed)
    }

    /// Links buffer `id` to `next`. Only for the core to which the buffers belong, and for a buffer
    /// that no other thread has.
    pub(crate) fn set_next(&self, id: u32, next: u32) {
        self.links[id as usize].store(next, Ordering::Relaxed);
    }

    /// Brings buffer `id` back, from any thread. True when the core to which the buffers belong has
    /// ended and this was the last buffer: then free the memory of all buffers, which no other
    /// thread uses any more.
    pub(crate) fn give(&self, id: u32) -> bool {
        let mut head = self.head.load(Ordering::Relaxed);
        loop {
            if head == CLOSED {
                return self.remaining.fetch_sub(1, Ordering::AcqRel) == 1;
            }
            self.links[id as usize].store(head, Ordering::Relaxed);
            match self.head.compare_exchange_weak(head, id, Ordering::Release, Ordering::Relaxed) {
                Ok(_) => return false,
                Err(now) => head = now,
            }
        }
    }

    /// Takes all buffers that came back; only for the core to which they belong. Returns the first
    /// buffer of their list; [`NONE`] when none came back.
    pub(crate) fn take(&self) -> u32 {
        if self.head.load(Ordering::Relaxed) == NONE {
            return NONE;
        }
        self.head.swap(NONE, Ordering::Acquire)
    }

    /// Closes the stack when the owner core exits, and returns its contents as [`Returns::take`]
    /// does. Buffers returned later are only counted.
    pub(crate) fn close(&self) -> u32 {
        self.head.swap(CLOSED, Ordering::AcqRel)
    }

    /// Called once after [`Returns::close`], with the number `out` of buffers that other threads
    /// still had then. True when all of them are back: then free the memory of all buffers.
    pub(crate) fn settle(&self, out: i64) -> bool {
        self.remaining.fetch_add(out, Ordering::AcqRel) + out == 0
    }
}
