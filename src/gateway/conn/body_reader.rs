//! Reads a range of one large body for a client, through the cache and with read-ahead.
//!
//! The range is read in *spans*: the client consumes one while the next is being read. A span is as
//! long as the client consumes in a second, up to 1 MiB from each drive. Long spans, read-ahead and
//! filling the cache use only spare buffers. Without those, the reader falls back to one chunk at a
//! time, for which it competes fairly with other clients. Runs on the accepting core.

use std::{ops::Range, pin::pin, rc::Rc};

use bytes::Bytes;
use stria_engine::{EngineError, cache::PAGE_BYTES};
use stria_env::{
    Env,
    sync::{Receiver, oneshot},
    wait::{self, Wait},
};
use stria_identity::keyring::BodyKeys;
use stria_linux::env::LinuxEnv;
use stria_pg::{BodySource, Pieces, PlannedRead, READ_CHUNK_BYTES};
use stria_qos::{ConnBudget, MemoryReservation, Pool};
use stria_runtime::CLASS_BYTES;
use stria_sse::{CHUNK_BYTES, CorruptChunk, Decryptor, PLAIN_BYTES, TAG_BYTES};
use stria_store::{StoreError, share};

use crate::context::CoreState;

/// Maximum wait for a buffer in the middle of a body, in nanoseconds.
const BUFFER_WAIT_NS_MAX: u64 = 30_000_000_000;

const _: () =
    assert!(READ_CHUNK_BYTES.is_multiple_of(CHUNK_BYTES as u64), "spans end between encrypted chunks");
const _: () = assert!(
    stria_base::MIB.is_multiple_of(PAGE_BYTES) && TAG_BYTES * 4_000 < PLAIN_BYTES,
    "a `ReadRange` covers whole pages and the overhead of encryption"
);

/// The client for which an object is read. It outlasts the readers of the object's parts.
pub(super) struct Consumer {
    pub(super) state: Rc<CoreState>,
    /// The connection that requested the read or the copy. Buffers are charged to it.
    pub(super) client: Rc<ConnBudget>,
    /// The bytes that the consumer has itself reserved for reading chunks.
    pub(super) covered_bytes: u64,
    /// The bytes that have been returned to the consumer.
    pub(super) consumed_bytes: u64,
    pub(super) started_ns: u64,
}

impl Consumer {
    /// Whether the consumer takes at most a second for `bytes`. A new one is assumed to be fast.
    pub(super) fn keeps_up_with(&self, bytes: u64) -> bool {
        let elapsed_ms = (self.state.env.runtime().now_ns() - self.started_ns) / 1_000_000;
        bytes * elapsed_ms <= self.consumed_bytes.max(PAGE_BYTES) * 1_000
    }

    fn take_spare(&self, bytes: u64) -> Option<MemoryReservation> {
        self.state.shares.take_spare(&self.client, Pool::Buffers, bytes, self.state.env.runtime().now_ns())
    }
}

/// Bytes of the stored body that have been read.
struct Span {
    pieces: Pieces,
    /// The memory that the span needs beyond [`BodyReader::chunk_memory`], if any.
    memory: Option<MemoryReservation>,
}

impl Span {
    fn empty_at(offset: u64) -> Self {
        Self { pieces: Pieces::starting_at(offset), memory: None }
    }
}

/// A range of a body that is being read. The caller keeps the body pinned.
pub(super) struct BodyReader {
    body: BodySource<LinuxEnv>,
    /// The decryptor of an encrypted body, and the range of the plaintext that is left to return.
    decryption: Option<(Decryptor, Range<u64>)>,
    /// The end of the range in the stored body.
    end: u64,
    current: Span,
    ahead: Option<Receiver<Result<Span, EngineError>>>,
    /// The end of the last span that was read ahead.
    ahead_end: u64,
    /// The memory to read one chunk, and for its plaintext if it is encrypted.
    chunk_memory: Option<MemoryReservation>,
}

impl BodyReader {
    /// Starts to read `range` of the plaintext of `body`.
    pub(super) fn new(body: BodySource<LinuxEnv>, keys: Option<&BodyKeys>, range: Range<u64>) -> Self {
        let decryptor = keys.map(|keys| keys.opener(body.bytes()));
        let stored = if decryptor.is_some() {
            let chunks = range.start / PLAIN_BYTES as u64..range.end.div_ceil(PLAIN_BYTES as u64);
            chunks.start * CHUNK_BYTES as u64..body.bytes().min(chunks.end * CHUNK_BYTES as u64)
        } else {
            range.clone()
        };
        Self {
            body,
            decryption: decryptor.map(|decryptor| (decryptor, range)),
            end: stored.end,
            current: Span::empty_at(stored.start),
            ahead: None,
            ahead_end: stored.start,
            chunk_memory: None,
        }
    }

    /// Whether the last chunk is charged to the client.
    pub(super) fn is_counted(&self) -> bool {
        self.chunk_memory.is_some() || self.current.memory.is_some()
    }

    /// Whether the rest of the range has been read or is being read.
    pub(super) fn has_requested_all(&self) -> bool {
        self.ahead_end.max(self.current.pieces.range().end) == self.end
    }

    /// Ends the reader, and returns its reservation for one chunk.
    pub(super) fn into_chunk_memory(self) -> Option<MemoryReservation> {
        self.chunk_memory
    }

    /// Keeps the reservation of the previous part if this one has read ahead. Readers that each
    /// held a span while they wait for a new reservation could deadlock.
    pub(super) fn inherit(&mut self, chunk_memory: Option<MemoryReservation>) {
        self.chunk_memory = chunk_memory.filter(|_| self.ahead.is_some());
    }

    /// Returns the most memory that one of the next chunks needs, in bytes. They reach every drive
    /// of the body.
    pub(super) fn memory_bytes(&self) -> u64 {
        let start = self.current.pieces.range().end;
        let next =
            self.body.align(start..self.end.min(start + self.body.read_bytes_max()), self.chunk_bytes());
        let starts = next.step_by(self.chunk_bytes() as usize);
        let reads = starts.map(|start| self.buffer_bytes(start..start + self.chunk_bytes()));
        self.chunk_memory_bytes(reads.max().unwrap_or(0))
    }

    /// Returns the next chunk, which has been verified. The range must not have ended.
    pub(super) async fn next(&mut self, consumer: &Consumer) -> Result<Bytes, EngineError> {
        // The slow paths are boxed, so that they do not enlarge the future of every request.
        if self.decryption.is_some() {
            return Box::pin(self.next_decrypted(consumer)).await;
        }
        if self.current.pieces.range().is_empty() {
            let is_fast = consumer.keeps_up_with(PAGE_BYTES);
            if let Some(cached) = self.take_cached(if is_fast { PAGE_BYTES } else { READ_CHUNK_BYTES }) {
                self.chunk_memory = None;
                self.read_ahead(consumer);
                return Ok(cached);
            }
            Box::pin(self.read_span(consumer)).await?;
        }
        self.read_ahead(consumer);
        Ok(self.current.pieces.pop(READ_CHUNK_BYTES))
    }

    async fn next_decrypted(&mut self, consumer: &Consumer) -> Result<Bytes, EngineError> {
        self.reserve_chunk(consumer).await?;
        let offset = self.current.pieces.range().start;
        if self.current.pieces.range().is_empty() {
            match self.take_cached(READ_CHUNK_BYTES) {
                Some(cached) => self.current.pieces = Pieces::new(offset, vec![cached]),
                None => self.read_span(consumer).await?,
            }
        }
        self.read_ahead(consumer);
        let end = self.current.pieces.range().end.min((offset + 1).next_multiple_of(READ_CHUNK_BYTES));
        let mut sealed = self.current.pieces.take(end - offset);
        let plain_bytes = sealed.chunks(CHUNK_BYTES).map(|chunk| chunk.len().saturating_sub(TAG_BYTES)).sum();
        let state = &consumer.state;
        let allocate = async || Ok(state.env.buf(plain_bytes).ok_or(StoreError::NoBuffer)?);
        let mut plain = match allocate().await {
            Ok(buffer) => buffer,
            Err(_) => {
                // Readers that each kept one buffer while they wait for another could deadlock.
                sealed = Bytes::copy_from_slice(&sealed);
                with_buffers(state, plain_bytes as u64, allocate).await?
            }
        };
        let (decryptor, wanted) = self.decryption.as_mut().expect("the caller has checked it");
        let first = offset / CHUNK_BYTES as u64;
        decryptor
            .open(first, &sealed, &mut plain)
            .map_err(|CorruptChunk { chunk }| self.body.corruption_at(chunk))?;
        let start = first * PLAIN_BYTES as u64;
        let end = wanted.end.min(start + plain_bytes as u64);
        let chunk = share(plain).slice((wanted.start - start) as usize..(end - start) as usize);
        wanted.start = end;
        Ok(chunk)
    }

    /// Frees the current span, which has been consumed, and takes up to `bytes_max` of the next
    /// bytes from the cache, unless they are being read already.
    fn take_cached(&mut self, bytes_max: u64) -> Option<Bytes> {
        let offset = self.current.pieces.range().end;
        self.current.memory = None;
        let mut cached = self.ahead.is_none().then(|| self.body.cached(offset))??;
        cached.truncate(bytes_max.min(self.end - offset) as usize);
        self.current = Span::empty_at(offset + cached.len() as u64);
        Some(cached)
    }

    /// Makes the next span the current one.
    async fn read_span(&mut self, consumer: &Consumer) -> Result<(), EngineError> {
        self.current = if let Some(ahead) = self.ahead.take() {
            wait::on(Wait::Disk, pin!(ahead)).await.ok_or(StoreError::Failed)??
        } else if let Some((read, memory)) = self.plan_span(consumer, PAGE_BYTES) {
            read_span(&consumer.state, &self.body, read, Some(memory)).await?
        } else {
            self.read_chunk(consumer).await?
        };
        Ok(())
    }

    /// Reads the shortest span, without spare memory.
    async fn read_chunk(&mut self, consumer: &Consumer) -> Result<Span, EngineError> {
        self.reserve_chunk(consumer).await?;
        let Consumer { state, client, covered_bytes, .. } = consumer;
        let range = self.next_range(self.chunk_bytes());
        let buffer_bytes = self.buffer_bytes(range.clone());
        // A last stripe, a drive that has just failed, or a copy's next part may need more than is
        // reserved. Readers that each kept a reservation while they wait for more could deadlock.
        let reserved_bytes = self.chunk_memory.as_ref().map_or(*covered_bytes, MemoryReservation::bytes);
        let excess_bytes = self.chunk_memory_bytes(buffer_bytes).saturating_sub(reserved_bytes);
        let excess = (excess_bytes > 0).then(|| state.shares.hold(client, Pool::Buffers, excess_bytes));
        let mut span = read_span(state, &self.body, PlannedRead::uncached(range.clone()), excess).await?;
        if buffer_bytes > self.chunk_bytes() {
            // The short cells of a last stripe have a buffer each. One copy frees them all.
            span.pieces = Pieces::new(range.start, vec![span.pieces.take(range.end - range.start)]);
        }
        Ok(span)
    }

    /// Starts to read the next span, unless it is cached or buffers are scarce.
    pub(super) fn read_ahead(&mut self, consumer: &Consumer) {
        if self.ahead.is_some() || self.current.pieces.range().end == self.end {
            return;
        }
        // A client gets long spans only after it has shown that it reads.
        let bytes_max =
            if consumer.consumed_bytes < PAGE_BYTES { PAGE_BYTES } else { self.body.read_bytes_max() };
        let Some((read, memory)) = self.plan_span(consumer, bytes_max) else { return };
        self.ahead_end = read.wanted_end();
        let (sender, receiver) = oneshot();
        let state = consumer.state.clone();
        let body = self.body.clone();
        // The task owns the reservation, because the read continues if the client disconnects.
        consumer
            .state
            .env
            .spawn(async move { sender.send(read_span(&state, &body, read, Some(memory)).await) });
        self.ahead = Some(receiver);
    }

    /// Plans the longest next span of at most `bytes_max` that spare buffers allow. Returns `None`
    /// if there are too few, or if the next byte is cached.
    fn plan_span(&self, consumer: &Consumer, bytes_max: u64) -> Option<(PlannedRead, MemoryReservation)> {
        let lengths = [bytes_max, PAGE_BYTES].into_iter().filter(|bytes| consumer.keeps_up_with(*bytes));
        let ranges = lengths
            .chain([self.chunk_bytes()])
            .map(|bytes| self.body.uncached_prefix(self.next_range(bytes)));
        // The cache may extend the read to whole pages.
        let range = ranges.take_while(|range| !range.is_empty()).find(|range| {
            consumer.take_spare(self.buffer_bytes(self.body.align(range.clone(), PAGE_BYTES))).is_some()
        })?;
        let read = self.body.plan_read(range);
        let memory = consumer.take_spare(self.buffer_bytes(read.fetched.clone()))?;
        Some((read, memory))
    }

    /// Returns the range from the end of the current span to the next multiple of `bytes`. Aligned
    /// spans read no checksum block twice.
    fn next_range(&self, bytes: u64) -> Range<u64> {
        let start = self.current.pieces.range().end;
        start..(start + 1).next_multiple_of(bytes).min(self.end)
    }

    /// Returns the length of the shortest span. A checksum block can only be verified in full.
    fn chunk_bytes(&self) -> u64 {
        READ_CHUNK_BYTES.max(self.body.block_bytes())
    }

    /// Returns the memory that a read of `range` needs at once, in bytes.
    fn buffer_bytes(&self, range: Range<u64>) -> u64 {
        self.body.buffer_bytes(range, |bytes| {
            CLASS_BYTES.into_iter().map(|class| class as u64).find(|class| *class >= bytes).unwrap_or(bytes)
        })
    }

    /// Returns the memory for one chunk whose read needs `buffer_bytes`.
    fn chunk_memory_bytes(&self, buffer_bytes: u64) -> u64 {
        // Plaintext replaces its span, unless that lasts for several chunks.
        let is_span_kept = self.decryption.is_some() && self.chunk_bytes() > READ_CHUNK_BYTES;
        buffer_bytes.max(self.chunk_bytes() + if is_span_kept { READ_CHUNK_BYTES } else { 0 })
    }

    /// Reserves the memory of one chunk. If the pool is exhausted, a new response is rejected,
    /// while one in progress waits.
    async fn reserve_chunk(&mut self, consumer: &Consumer) -> Result<(), EngineError> {
        if self.chunk_memory.is_some() || consumer.covered_bytes > 0 {
            return Ok(());
        }
        let bytes = self.memory_bytes();
        let Consumer { state, client, consumed_bytes, .. } = consumer;
        let memory = state.shares.take(&state.env, client, Pool::Buffers, bytes, *consumed_bytes == 0).await;
        self.chunk_memory = Some(memory.ok_or(StoreError::NoBuffer)?);
        Ok(())
    }
}

async fn read_span(
    state: &CoreState,
    body: &BodySource<LinuxEnv>,
    read: PlannedRead,
    memory: Option<MemoryReservation>,
) -> Result<Span, EngineError> {
    let bytes = read.fetched.end - read.fetched.start;
    let pieces = with_buffers(state, bytes, async || body.read(&read).await).await?;
    Ok(Span { pieces, memory })
}

/// Repeats `attempt` while it finds no free buffer for its `bytes`, because no error response can
/// be sent in the middle of a body.
async fn with_buffers<T>(
    state: &CoreState,
    bytes: u64,
    attempt: impl AsyncFn() -> Result<T, EngineError>,
) -> Result<T, EngineError> {
    let deadline = state.env.mono_ns() + BUFFER_WAIT_NS_MAX;
    loop {
        match attempt().await {
            Err(EngineError::Store(StoreError::NoBuffer)) if state.env.mono_ns() < deadline => {
                state.shares.buf_returned(&state.env, bytes).await;
            }
            done => return done,
        }
    }
}
