//! Carries chunks of bodies beside RPC messages, in I/O buffers and without copying them.
//!
//! Other shards decide how many chunks arrive at a core, and how long those that it sends stay
//! queued. If chunks could occupy all I/O buffers, two hosts might wait for each other forever.
//! Chunks therefore have a budget of buffers, beyond which they are copied to the heap.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    ops::{Deref, DerefMut, Range},
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use stria_base::MIB;
use stria_env::{Env, IoBuf};
use stria_placement::DriveId;
use stria_store::{BlockChecksums, ChunkCrcs};

/// Bounds of a core's memory for the chunks that relays have queued, in bytes.
const QUEUED_BYTES_MIN: usize = 4 << 20;
const QUEUED_BYTES_MAX: usize = 32 << 20;

/// An immutable chunk of a body that travels beside a message. Frame checksums do not cover it.
/// Clones and slices share its memory.
pub(crate) struct Attachment<B> {
    memory: ChunkMemory<B>,
    /// The CRCs that this host has computed so far. They never leave it, so the receiver on another
    /// host computes its own, and thereby verifies the transfer.
    crcs: ChunkCrcs,
}

enum ChunkMemory<B> {
    /// The chunk is in a frozen I/O buffer, from which it can be written to a drive.
    Buffer(B, Arc<BufferCharge>),
    /// The chunk must be copied into an I/O buffer before it is written.
    Heap(Bytes),
    /// The chunk is empty. The receiver may read its response into this buffer.
    Destination(ReadDestination<B>),
}

/// A buffer that a reader lends to a drive of its host.
pub(crate) struct ReadDestination<B> {
    pub(crate) buffer: B,
    /// Must be kept until the drive has filled the buffer.
    pub(crate) charge: BufferCharge,
}

impl<B> Attachment<B> {
    fn new(memory: ChunkMemory<B>) -> Self {
        Self { memory, crcs: ChunkCrcs::default() }
    }
}

impl<B: IoBuf> Attachment<B> {
    /// Returns the buffer that the sender of a read has provided, if any.
    pub(crate) fn into_destination(self) -> Option<ReadDestination<B>> {
        if let ChunkMemory::Destination(destination) = self.memory { Some(destination) } else { None }
    }

    /// Returns a part of the chunk. `range` must start at a multiple of 4 KiB.
    pub(crate) fn slice(&self, range: Range<usize>) -> Self {
        let crcs = self.crcs.slice(range.clone());
        let memory = match &self.memory {
            ChunkMemory::Buffer(buffer, charge) => ChunkMemory::Buffer(buffer.slice(range), charge.clone()),
            ChunkMemory::Heap(bytes) => ChunkMemory::Heap(bytes.slice(range)),
            ChunkMemory::Destination(_) => ChunkMemory::Heap(Bytes::new()),
        };
        Self { memory, crcs }
    }

    /// Adds the chunk to `checksums`, and keeps the CRCs of its blocks for later ones.
    pub(crate) fn add_to(&mut self, checksums: &mut BlockChecksums) {
        let crcs = std::mem::take(&mut self.crcs);
        self.crcs = checksums.update_reusing(self, crcs);
    }

    /// Returns the chunk in an I/O buffer, and its CRCs. It is copied only if it is not in one yet.
    pub(crate) async fn into_buffer(self, env: &impl Env<Buf = B>) -> (B, ChunkCrcs) {
        if let ChunkMemory::Buffer(buffer, _charge) = self.memory {
            return (buffer, self.crcs);
        }
        loop {
            let buffer_freed = env.buf_returned();
            if let Some(mut buffer) = env.buf(self.len()) {
                buffer.copy_from_slice(&self);
                return (buffer, self.crcs);
            }
            buffer_freed.await;
        }
    }
}

impl<B> From<Bytes> for Attachment<B> {
    fn from(bytes: Bytes) -> Self {
        Self::new(ChunkMemory::Heap(bytes))
    }
}

impl<B: IoBuf> Clone for Attachment<B> {
    fn clone(&self) -> Self {
        self.slice(0..self.len())
    }
}

impl<B> Default for Attachment<B> {
    fn default() -> Self {
        Bytes::new().into()
    }
}

impl<B: IoBuf> Deref for Attachment<B> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match &self.memory {
            ChunkMemory::Buffer(buffer, _) => buffer,
            ChunkMemory::Heap(bytes) => bytes,
            ChunkMemory::Destination(_) => &[],
        }
    }
}

impl<B: IoBuf> From<Attachment<B>> for Bytes {
    fn from(attachment: Attachment<B>) -> Self {
        match attachment.memory {
            ChunkMemory::Buffer(buffer, _charge) => Self::from_owner(Charged { buffer, _charge }),
            ChunkMemory::Heap(bytes) => bytes,
            ChunkMemory::Destination(_) => Self::new(),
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
            Scratch::Buffer(buffer, charge) => {
                Self::new(ChunkMemory::Buffer(buffer.freeze(), Arc::new(charge)))
            }
            Scratch::Heap(bytes) => Bytes::from(bytes).into(),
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

impl BufferCharge {
    /// Adds `bytes` to `used_bytes`, unless the sum would exceed `bytes_max`.
    fn within(used_bytes: &Arc<AtomicUsize>, bytes: usize, bytes_max: usize) -> Option<Self> {
        // Only the budget's core adds to the count, so the check cannot be overtaken.
        (used_bytes.load(Ordering::Relaxed) + bytes <= bytes_max).then(|| {
            used_bytes.fetch_add(bytes, Ordering::Relaxed);
            Self { used_bytes: used_bytes.clone(), bytes }
        })
    }
}

impl Drop for BufferCharge {
    fn drop(&mut self) {
        self.used_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// A chunk in the queue of a relay. It counts against the budget until it is dropped.
pub(crate) struct QueuedChunk<B: IoBuf> {
    pub(crate) bytes: Attachment<B>,
    queued_bytes: Rc<Cell<usize>>,
}

impl<B: IoBuf> Drop for QueuedChunk<B> {
    fn drop(&mut self) {
        self.queued_bytes.update(|bytes| bytes - self.bytes.len());
    }
}

/// The I/O buffers of one core that attachments may occupy. It is cheap to clone.
#[derive(Clone)]
pub(crate) struct AttachmentBudget {
    used_bytes: Arc<AtomicUsize>,
    bytes_max: usize,
    /// The bytes of the chunks that relays have queued, in buffers or on the heap.
    queued_bytes: Rc<Cell<usize>>,
    /// The bytes that are lent to each drive of this host. Each may have `bytes_max`.
    lent_bytes: Rc<RefCell<BTreeMap<DriveId, Arc<AtomicUsize>>>>,
}

impl AttachmentBudget {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { used_bytes: Arc::default(), bytes_max, queued_bytes: Rc::default(), lent_bytes: Rc::default() }
    }

    /// Keeps a chunk in its buffer if the budget allows it, and otherwise frees the buffer.
    pub(crate) fn admit<B: IoBuf>(&self, buffer: B) -> Attachment<B> {
        match self.charge(buffer.capacity()) {
            Some(charge) => Scratch::Buffer(buffer, charge).into(),
            None => Bytes::copy_from_slice(&buffer).into(),
        }
    }

    /// Like [`Self::admit`], for bytes that were read from a drive. Reads cover whole blocks and
    /// buffers have size classes, so the buffer may be larger than the bytes.
    pub(crate) fn admit_read(&self, chunk: Bytes) -> Bytes {
        match self.charge((2 * chunk.len()).min(MIB as usize)) {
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

    /// Returns an attachment that lends `buffer` to `drive` for a read. It is empty if that drive
    /// has too many already, in which case the shard reads into a buffer of its own.
    ///
    /// A hung drive never returns its buffers. The limits of its shards do not protect this core,
    /// because all of them could be filled from here.
    pub(super) fn lend<B: IoBuf>(&self, drive: DriveId, buffer: B) -> Attachment<B> {
        let mut lent_bytes = self.lent_bytes.borrow_mut();
        match BufferCharge::within(lent_bytes.entry(drive).or_default(), buffer.capacity(), self.bytes_max) {
            Some(charge) => Attachment::new(ChunkMemory::Destination(ReadDestination { buffer, charge })),
            None => Attachment::default(),
        }
    }

    /// Returns the bytes that all relays of the core may queue together.
    pub(crate) fn queued_bytes_max(&self) -> usize {
        self.bytes_max.clamp(QUEUED_BYTES_MIN, QUEUED_BYTES_MAX)
    }

    pub(crate) fn can_queue(&self, bytes: usize) -> bool {
        self.queued_bytes.get() + bytes <= self.queued_bytes_max()
    }

    pub(crate) fn queue<B: IoBuf>(&self, chunk: Attachment<B>) -> QueuedChunk<B> {
        self.queued_bytes.update(|bytes| bytes + chunk.len());
        QueuedChunk { bytes: chunk, queued_bytes: self.queued_bytes.clone() }
    }

    fn charge(&self, bytes: usize) -> Option<BufferCharge> {
        BufferCharge::within(&self.used_bytes, bytes, self.bytes_max)
    }
}
