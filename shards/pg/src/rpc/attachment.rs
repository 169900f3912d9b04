//! Carries chunks of bodies beside RPC messages, in I/O buffers and without copying them.
//!
//! Other nodes decide how many chunks arrive at a core, and how long those that it sends stay
//! queued. If chunks could occupy all I/O buffers, two nodes might wait for each other forever.
//! Chunks therefore have a budget of buffers, beyond which they are copied to the heap.

use std::{
    ops::Deref,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use stria_env::IoBuf;

/// A chunk of a body that travels beside a message. Frame checksums do not cover it.
pub(crate) enum Attachment<B> {
    /// The chunk is in an I/O buffer, from which it can be written to a drive.
    Buffer(B, BufferCharge),
    Heap(Bytes),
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

/// A buffer that counts against the budget for as long as its bytes are shared.
struct Charged<B> {
    buffer: B,
    _charge: BufferCharge,
}

impl<B: Deref<Target = [u8]>> AsRef<[u8]> for Charged<B> {
    fn as_ref(&self) -> &[u8] {
        &self.buffer
    }
}

/// A share of an [`AttachmentBudget`], which is returned when this value is dropped.
pub(crate) struct BufferCharge {
    used_bytes: Arc<AtomicUsize>,
    bytes: usize,
}

impl Drop for BufferCharge {
    fn drop(&mut self) {
        self.used_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// The I/O buffers that the attachments of one core may occupy. It is cheap to clone.
#[derive(Clone)]
pub(crate) struct AttachmentBudget {
    /// Atomic only because the owner of a [`Bytes`] must be `Send`.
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
            Some(charge) => Attachment::Buffer(buffer, charge),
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

    fn charge(&self, bytes: usize) -> Option<BufferCharge> {
        (self.used_bytes.load(Ordering::Relaxed) + bytes <= self.bytes_max).then(|| {
            self.used_bytes.fetch_add(bytes, Ordering::Relaxed);
            BufferCharge { used_bytes: self.used_bytes.clone(), bytes }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_are_copied_only_while_the_budget_is_exhausted() {
        let (budget, chunk) = (AttachmentBudget::new(8_192), Bytes::from_static(b"chunk"));
        let admit = || budget.admit_shared(chunk.clone(), 4_096);
        let is_copy = |admitted: &Bytes| admitted.as_ptr() != chunk.as_ptr();
        let [first, second, third] = [admit(), admit(), admit()];
        assert_eq!([&first, &second, &third].map(is_copy), [false, false, true]);
        assert_eq!(third, chunk);
        drop(first);
        assert!(!is_copy(&admit()));
    }
}
