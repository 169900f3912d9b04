//! Carries chunks of bodies beside RPC messages, in I/O buffers and without copying them.
//!
//! Other shards decide how many chunks arrive at a core, and how long those that it sends stay
//! queued. If chunks could occupy all I/O buffers, two nodes might wait for each other forever.
//! Chunks therefore have a budget of buffers, beyond which they are copied to the heap.

use std::{
    ops::{Deref, DerefMut, Range},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use stria_env::{Env, IoBuf};

/// An immutable chunk of a body that travels beside a message. Frame checksums do not cover it.
/// Clones and slices share its memory.
pub(crate) enum Attachment<B> {
    /// The chunk is in a frozen I/O buffer, from which it can be written to a drive.
    Buffer(B, Arc<BufferCharge>),
    /// The chunk must be copied into an I/O buffer before it is written.
    Heap(Bytes),
}

impl<B: IoBuf> Attachment<B> {
    /// Returns a part of the chunk. `range` must start at a multiple of 4 KiB.
    pub(crate) fn slice(&self, range: Range<usize>) -> Self {
        match self {
            Self::Buffer(buffer, charge) => Self::Buffer(buffer.slice(range), charge.clone()),
            Self::Heap(bytes) => Self::Heap(bytes.slice(range)),
        }
    }
}

impl<B: IoBuf> Clone for Attachment<B> {
    fn clone(&self) -> Self {
        self.slice(0..self.len())
    }
}

impl<B> Default for Attachment<B> {
    fn default() -> Self {
        Self::Heap(Bytes::new())
    }
}

impl<B: IoBuf> Deref for Attachment<B> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Buffer(buffer, _) => buffer,
            Self::Heap(bytes) => bytes,
        }
    }
}

impl<B: IoBuf> From<Attachment<B>> for Bytes {
    fn from(attachment: Attachment<B>) -> Self {
        match attachment {
            Attachment::Buffer(buffer, _charge) => Self::from_owner(Charged { buffer, _charge }),
            Attachment::Heap(bytes) => bytes,
        }
    }
}

/// Memory in which a future [`Attachment`] is computed.
pub(crate) enum Scratch<B> {
    Buffer(B, BufferCharge),
    Heap(Vec<u8>),
}

impl<B: IoBuf> Deref for Scratch<B> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Buffer(buffer, _) => buffer,
            Self::Heap(bytes) => bytes,
        }
    }
}

impl<B: IoBuf> DerefMut for Scratch<B> {
    fn deref_mut(&mut self) -> &mut [u8] {
        match self {
            Self::Buffer(buffer, _) => buffer,
            Self::Heap(bytes) => bytes,
        }
    }
}

impl<B: IoBuf> From<Scratch<B>> for Attachment<B> {
    fn from(scratch: Scratch<B>) -> Self {
        match scratch {
            Scratch::Buffer(buffer, charge) => Self::Buffer(buffer.freeze(), Arc::new(charge)),
            Scratch::Heap(bytes) => Self::Heap(bytes.into()),
        }
    }
}

/// A buffer that counts against the budget for as long as its bytes are shared.
struct Charged<B, C> {
    buffer: B,
    _charge: C,
}

impl<B: Deref<Target = [u8]>, C> AsRef<[u8]> for Charged<B, C> {
    fn as_ref(&self) -> &[u8] {
        &self.buffer
    }
}

/// A share of an [`AttachmentBudget`], which is returned when this value is dropped, on any core.
pub(crate) struct BufferCharge {
    used_bytes: Arc<AtomicUsize>,
    bytes: usize,
}

impl Drop for BufferCharge {
    fn drop(&mut self) {
        self.used_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// The I/O buffers of one core that attachments may occupy. It is cheap to clone.
#[derive(Clone)]
pub(crate) struct AttachmentBudget {
    used_bytes: Arc<AtomicUsize>,
    bytes_max: usize,
}

impl AttachmentBudget {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { used_bytes: Arc::default(), bytes_max }
    }

    /// Keeps a chunk in its buffer if the budget allows it, and otherwise frees the buffer.
    pub(crate) fn admit<B: IoBuf>(&self, buffer: B) -> Attachment<B> {
        match self.charge(buffer.capacity()) {
            Some(charge) => Scratch::Buffer(buffer, charge).into(),
            None => Attachment::Heap(Bytes::copy_from_slice(&buffer)),
        }
    }

    /// Like [`Self::admit`], for a chunk that is part of a buffer of at most `buffer_bytes`.
    pub(crate) fn admit_shared(&self, chunk: Bytes, buffer_bytes: usize) -> Bytes {
        match self.charge(buffer_bytes) {
            Some(_charge) => Bytes::from_owner(Charged { buffer: chunk, _charge }),
            None => Bytes::copy_from_slice(&chunk),
        }
    }

    /// Allocates `bytes` zeros: in an I/O buffer if one is free and the budget allows it.
    pub(crate) fn zeroed<E: Env>(&self, env: &E, bytes: usize) -> Scratch<E::Buf> {
        let charged = |buffer: E::Buf| Some((self.charge(buffer.capacity())?, buffer));
        let Some((charge, mut buffer)) = env.buf(bytes).and_then(charged) else {
            return Scratch::Heap(vec![0; bytes]);
        };
        buffer.fill(0);
        Scratch::Buffer(buffer, charge)
    }

    fn charge(&self, bytes: usize) -> Option<BufferCharge> {
        // Only this core adds to the count, so the check cannot be overtaken.
        (self.used_bytes.load(Ordering::Relaxed) + bytes <= self.bytes_max).then(|| {
            self.used_bytes.fetch_add(bytes, Ordering::Relaxed);
            BufferCharge { used_bytes: self.used_bytes.clone(), bytes }
        })
    }
}
