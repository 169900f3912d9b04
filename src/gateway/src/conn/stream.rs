//! Streams the data of an object for a response or a copy, chunk by chunk, with one chunk of
//! read-ahead.
//!
//! Chunks are returned in order, and each is verified first. The object's space stays pinned until
//! the stream is dropped. Runs on the accepting core, which reads every volume through its own I/O
//! queue.

use std::{ops::Range, pin::pin, rc::Rc};

use bytes::Bytes;
use stria_engine::{
    EngineError,
    calls::{FindPart, Found, FoundBody, ObjectLocator},
    keys,
    object::PartTable,
};
use stria_env::{
    Env,
    sync::{Receiver, oneshot},
    wait::{self, Wait},
};
use stria_host::{
    env::{LinuxEnv, PinGuard},
    phases::Phase,
};
use stria_pg::{BodySource, READ_CHUNK_BYTES};
use stria_qos::{ConnBudget, MemoryReservation, Pool};
use stria_sse::{CHUNK_BYTES, CorruptChunk, Decryptor, PLAIN_BYTES, TAG_BYTES};
use stria_store::{StoreError, share};

use super::tiered_body::TieredBody;
use crate::{
    context::{CoreState, kms::Kms},
    identity::keyring::BodyKeys,
};

/// Plaintext length of one read from an encrypted body, in bytes: as many complete encryption
/// chunks as fit in a buffer.
const SEALED_PIECE_BYTES: u64 = READ_CHUNK_BYTES / CHUNK_BYTES as u64 * PLAIN_BYTES as u64;
/// Maximum wait for a buffer in the middle of a body, in nanoseconds.
const BUFFER_WAIT_NS_MAX: u64 = 30_000_000_000;

/// The source of the next bytes: memory, or a large body on drives.
enum Source {
    Bytes(Bytes),
    Stored(Stored),
}

/// A body stored in extents or fragments, with its decryptor if it is encrypted.
#[derive(Clone)]
struct Stored {
    body: BodySource<LinuxEnv>,
    opener: Option<Decryptor>,
}

impl Stored {
    fn new(body: BodySource<LinuxEnv>, keys: Option<&BodyKeys>) -> Self {
        Self { opener: keys.map(|keys| keys.opener(body.bytes())), body }
    }
}

/// A chunk that is being read ahead.
struct ReadAhead {
    piece: Receiver<Result<Bytes, EngineError>>,
    held: MemoryReservation,
}

/// A range of an object that is being sent or copied.
pub struct ObjectStream {
    state: Rc<CoreState>,
    locator: ObjectLocator,
    parts: Option<PartTable>,
    /// The keys of an encrypted object; `None` when the object is not encrypted.
    keys: Option<BodyKeys>,
    /// Where the bytes `source_start..source_end` of the object are.
    source: Source,
    source_start: u64,
    source_end: u64,
    /// The tiered body of which `source` is one frame.
    tiered: Option<Box<TieredBody>>,
    at: u64,
    end: u64,
    ahead: Option<ReadAhead>,
    /// The connection that requested the read or the copy. Buffers are charged to it.
    client: Rc<ConnBudget>,
    /// Whether no chunk has been returned yet.
    is_new: bool,
    /// Whether the consumer has already reserved memory for the chunks.
    is_covered: bool,
    /// The reservation for the buffer of the last chunk; `None` if that chunk has no buffer of its
    /// own.
    held: Option<MemoryReservation>,
    _pin: Option<PinGuard>,
}

impl ObjectStream {
    /// Starts reading `range` of the object `found` for the connection `client`. `pin` prevents
    /// reuse of the object's space. `keys` decrypt an encrypted object; a small body inside `found`
    /// is already decrypted.
    pub fn new(
        state: &Rc<CoreState>,
        client: &Rc<ConnBudget>,
        locator: &ObjectLocator,
        found: &Found,
        range: Range<u64>,
        pin: Option<PinGuard>,
        keys: Option<BodyKeys>,
    ) -> Self {
        let Range { start, end } = range;
        assert!(start <= end && end <= found.meta.size, "{start}..{end} of {}", found.meta.size);
        let (source, source_end) = match &found.body {
            FoundBody::None | FoundBody::Parts | FoundBody::Tiered => (Source::Bytes(Bytes::new()), 0),
            FoundBody::Bytes(bytes) => (Source::Bytes(bytes.clone()), found.meta.size),
            FoundBody::Extents(body) => {
                let rows = || locator.rows(found.meta.version.map(|version| version.id));
                let body = BodySource::new(&state.gateway, body.clone(), locator.pg, rows);
                (Source::Stored(Stored::new(body, keys.as_ref())), found.meta.size)
            }
            FoundBody::Coded(body, set) => {
                let body = BodySource::coded(&state.gateway, body.clone(), locator.pg, (**set).clone());
                (Source::Stored(Stored::new(body, keys.as_ref())), found.meta.size)
            }
        };
        let tiered =
            || TieredBody::new(state, locator.bucket, &found.meta, 0, keys.as_ref()).ok().map(Box::new);
        Self {
            tiered: matches!(found.body, FoundBody::Tiered).then(tiered).flatten(),
            state: state.clone(),
            locator: locator.clone(),
            parts: found.meta.parts.clone(),
            keys,
            source,
            source_start: 0,
            source_end,
            at: start,
            end,
            ahead: None,
            client: client.clone(),
            is_new: true,
            is_covered: false,
            held: None,
            _pin: pin,
        }
    }

    /// Tells the stream that memory for its pieces is reserved already.
    pub fn cover(&mut self) {
        self.is_covered = true;
    }

    /// The connection that the bytes are for.
    pub fn client(&self) -> &Rc<ConnBudget> {
        &self.client
    }

    /// Whether the last chunk is already charged to the client.
    pub fn is_counted(&self) -> bool {
        self.held.is_some()
    }

    /// Whether the last chunk came from a cold tier.
    pub fn is_tiered(&self) -> bool {
        self.tiered.is_some()
    }

    /// Returns the next chunk of the range, or `None` at its end.
    ///
    /// # Errors
    /// If a checksum does not match, a drive fails, or the wait for a buffer times out.
    pub async fn next(&mut self) -> Result<Option<Bytes>, EngineError> {
        if self.at == self.end {
            return Ok(None);
        }
        let _storage = self.state.env.stopwatch().during(Phase::Storage);
        if self.at >= self.source_end {
            // Boxed, so that the future of every other read does not grow.
            Box::pin(self.next_source()).await?;
        }
        let piece_end = if self.is_tiered() { self.at + READ_CHUNK_BYTES } else { u64::MAX };
        let end = self.end.min(self.source_end).min(piece_end);
        let piece = match &self.source {
            Source::Bytes(bytes) => {
                bytes.slice((self.at - self.source_start) as usize..(end - self.source_start) as usize)
            }
            Source::Stored(stored) => {
                let stored = stored.clone();
                match self.ahead.take() {
                    Some(ahead) => {
                        let piece = wait::on(Wait::Disk, pin!(ahead.piece))
                            .await
                            .unwrap_or(Err(StoreError::Failed.into()))?;
                        self.held = Some(ahead.held);
                        piece
                    }
                    None => self.read(&stored, self.at, end).await?,
                }
            }
        };
        assert!(
            !piece.is_empty() && piece.len() as u64 <= end - self.at,
            "a chunk stays within the requested range"
        );
        self.at += piece.len() as u64;
        self.is_new = false;
        self.read_ahead(end);
        Ok(Some(piece))
    }

    /// Starts reading the next chunk, unless buffers are scarce: the client may never read it.
    fn read_ahead(&mut self, end: u64) {
        let Source::Stored(stored) = &self.source else { return };
        if self.at >= end {
            return;
        }
        let shares = &self.state.shares;
        let Some(held) = shares.take_spare(&self.client, Pool::Buffers, buffer_bytes(stored)) else { return };
        let (sender, receiver) = oneshot();
        let (stored, state) = (stored.clone(), self.state.clone());
        let (from, bytes) = (self.at - self.source_start, self.piece_bytes(&stored, self.at, end));
        self.state.env.spawn(async move {
            sender.send(read_waiting(&state, &stored, from, bytes).await);
        });
        self.ahead = Some(ReadAhead { piece: receiver, held });
    }

    /// Returns the length of the chunk at offset `at`. Chunks end at multiples of the chunk size
    /// within the body, so that no checksum block is read twice.
    fn piece_bytes(&self, stored: &Stored, at: u64, end: u64) -> u64 {
        let piece = if stored.opener.is_some() { SEALED_PIECE_BYTES } else { buffer_bytes(stored) };
        let within = at - self.source_start;
        (piece - within % piece).min(end - at)
    }

    async fn read(&mut self, stored: &Stored, at: u64, end: u64) -> Result<Bytes, EngineError> {
        let within = at - self.source_start;
        let cached = self.whole(&stored.body).await?;
        match cached {
            Some(whole) if stored.opener.is_none() => {
                Ok(whole.slice(within as usize..(within + end - at) as usize))
            }
            _ => {
                let (state, bytes) = (self.state.clone(), self.piece_bytes(stored, at, end));
                if self.held.is_none() && !self.is_covered {
                    // If the pool is exhausted, a new response is rejected, while one in progress
                    // waits.
                    let (room, is_new) = (buffer_bytes(stored), self.is_new);
                    let held = state.shares.take(&state.env, &self.client, Pool::Buffers, room, is_new).await;
                    self.held = Some(held.ok_or(StoreError::NoBuffer)?);
                }
                Ok(read_waiting(&state, stored, within, bytes).await?)
            }
        }
    }

    /// The whole body, from the cache or read into the cache now; `None` when it is not to be
    /// cached.
    async fn whole(&mut self, body: &BodySource<LinuxEnv>) -> Result<Option<Bytes>, EngineError> {
        if let Some(whole) = body.cached() {
            // The cache counts the memory of this body, so it does not count as held by the client.
            self.held = None;
            return Ok(Some(whole));
        }
        // The memory of the body counts as held by this client until the cache takes the body.
        let take = || self.state.shares.take_spare(&self.client, Pool::Buffers, body.bytes());
        let Some(room) = body.is_worth_caching().then(take).flatten() else { return Ok(None) };
        let (whole, is_kept) = body.read_to_cache().await?;
        self.held = Some(room).filter(|_| !is_kept);
        Ok(Some(whole))
    }

    /// Switches the source to the part or the frame that contains the current offset.
    async fn next_source(&mut self) -> Result<(), EngineError> {
        self.tiered.take_if(|body| self.at >= body.range.end);
        if !self.is_tiered() {
            self.next_part().await?;
        }
        if let Some(body) = &mut self.tiered {
            (self.source, self.held) = (Source::Bytes(Bytes::new()), None);
            let (start, frame) = body.frame(&self.state, &self.client, self.at..self.end).await?;
            (self.source_start, self.source_end) = (start, start + frame.len() as u64);
            self.source = Source::Bytes(frame);
        }
        Ok(())
    }

    /// Switches the source to the part of a multipart object that contains the current offset.
    async fn next_part(&mut self) -> Result<(), EngineError> {
        let part = self.parts.as_ref().and_then(|parts| parts.at_offset(self.at));
        let (Some(part), Some(parts)) = (part, &self.parts) else {
            return Err(EngineError::UnreadableRow);
        };
        let call = FindPart { locator: self.locator.clone(), id: parts.id, number: part.number };
        let found = self.state.call(self.locator.pg, call).await?;
        if found.meta.size != part.bytes {
            return Err(EngineError::UnreadableRow);
        }
        let keys = match &self.keys {
            Some(keys) => {
                Some(Kms(&self.state).body_keys(&found.meta.seal, self.locator.bucket, keys.kek()).await?)
            }
            None => None,
        };
        self.source = match found.body {
            FoundBody::Bytes(bytes) => Source::Bytes(match keys {
                Some(keys) => keys.open_whole(&bytes, part.bytes)?,
                None => bytes,
            }),
            FoundBody::Extents(body) => {
                let rows = || vec![keys::part(self.locator.bucket, parts.id, part.number)];
                Source::Stored(Stored::new(
                    BodySource::new(&self.state.gateway, body, self.locator.pg, rows),
                    keys.as_ref(),
                ))
            }
            FoundBody::Coded(body, set) => Source::Stored(Stored::new(
                BodySource::coded(&self.state.gateway, body, self.locator.pg, *set),
                keys.as_ref(),
            )),
            FoundBody::Tiered => {
                let body = TieredBody::new(
                    &self.state,
                    self.locator.bucket,
                    &found.meta,
                    part.start,
                    keys.as_ref(),
                )?;
                self.tiered = Some(Box::new(body));
                Source::Bytes(Bytes::new())
            }
            FoundBody::None | FoundBody::Parts => return Err(EngineError::UnreadableRow),
        };
        self.source_start = part.start;
        self.source_end = part.start + part.bytes;
        self.ahead = None;
        Ok(())
    }
}

/// Returns the buffer size for one chunk. It is at least one checksum block, because a block can
/// only be verified in full.
fn buffer_bytes(stored: &Stored) -> u64 {
    READ_CHUNK_BYTES.max(stored.body.block_bytes())
}

/// Reads `bytes` bytes of a body from offset `from` on. Of a body that is not encrypted it may
/// return fewer, up to the end of an extent.
async fn read_piece(state: &CoreState, stored: &Stored, from: u64, bytes: u64) -> Result<Bytes, EngineError> {
    let Some(opener) = &stored.opener else {
        return stored.body.read(from, bytes).await;
    };
    let (first, last) = (from / PLAIN_BYTES as u64, (from + bytes - 1) / PLAIN_BYTES as u64);
    let (start, end) = (first * CHUNK_BYTES as u64, (last + 1) * CHUNK_BYTES as u64);
    let sealed = stored.body.read_range(start, end.min(stored.body.bytes())).await?;
    let plain = sealed.chunks(CHUNK_BYTES).map(|chunk| chunk.len().saturating_sub(TAG_BYTES)).sum();
    let mut buf = state.env.buf(plain).ok_or(StoreError::NoBuffer)?;
    buf.set_len(plain);
    opener
        .open(first, &sealed, &mut buf)
        .map_err(|CorruptChunk { chunk }| stored.body.corruption_at(chunk))?;
    let skip = (from - first * PLAIN_BYTES as u64) as usize;
    Ok(share(buf).slice(skip..skip + bytes as usize))
}

/// Reads a chunk, waiting for a buffer if none is free, because no error response can be sent in
/// the middle of a body.
async fn read_waiting(
    state: &CoreState,
    stored: &Stored,
    from: u64,
    bytes: u64,
) -> Result<Bytes, EngineError> {
    let deadline = state.env.mono_ns() + BUFFER_WAIT_NS_MAX;
    loop {
        match read_piece(state, stored, from, bytes).await {
            Err(EngineError::Store(StoreError::NoBuffer)) if state.env.mono_ns() < deadline => {
                state.shares.buf_returned(&state.env, bytes).await;
            }
            done => return done,
        }
    }
}
