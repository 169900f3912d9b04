//! Stores the bodies of new objects and parts, from a request or from another object.
//!
//! Small bodies are sent to the owning shard and stored in its log. Large ones are written by this
//! core into extents that the owner allocates. If a body is not stored completely, its space is
//! freed.

use std::rc::Rc;

use bytes::Bytes;
use stria_base::{KIB, consistency::WriteConsistency, limits::INLINE_BYTES_MAX};
use stria_engine::calls::ObjectLocator;
use stria_env::Env;
use stria_hashlanes::Sha256Span;
use stria_identity::keyring::BodyEncryption;
use stria_linux::{env::LinuxEnv, phases::Phase};
use stria_pg::{BodySink, FragmentsRequired, new_data_id};
use stria_qos::{ConnBudget, MemoryReservation, Pool};
use stria_runtime::SlabBuf;
use stria_s3::{
    ErrorCode, Op, S3Error,
    checksum::{Algorithm, BodyDigests, BodyHasher, RequestChecksums},
};
use stria_sigv4::PayloadMode;
use stria_sse::{CHUNK_BYTES, Encryptor, PLAIN_BYTES, TAG_BYTES, encrypted_bytes};
use stria_store::{NewBody, StoreError};

use crate::{
    auth::{consistency::write_level, request::Request},
    conn::{body::Body, error_map::store_error, failure::Failure, stream::ObjectStream},
    context::CoreState,
    handlers::quota_reservation::{NewRow, QuotaReservation},
};

/// Number of bytes that are written to disk at once.
const PIECE_BYTES: usize = 256 * KIB as usize;
/// Number of bytes that are hashed before other tasks of the core get a turn: up to 40 us of
/// SHA-256.
pub(super) const HASH_SLICE_BYTES: usize = 64 * KIB as usize;
/// Maximum wait for a buffer in the middle of a body, in nanoseconds.
const BUFFER_WAIT_NS_MAX: u64 = 30_000_000_000;

/// A stored body and its digests.
pub struct StoredBody {
    /// The location of the body, for the row.
    pub body: NewBody,
    /// Digests of the body, for ETag and checksum.
    pub digests: BodyDigests,
    /// The write's quota reservation; `None` in a bucket without quotas.
    pub room: Option<QuotaReservation>,
}

/// The object or part that a body is stored for.
pub struct Destination<'a> {
    /// Placement group, bucket and key of the object.
    locator: &'a ObjectLocator,
    /// How the body is encrypted; `None` when it is not.
    encryption_key: Option<&'a BodyEncryption>,
    /// Whether the body is a part of an upload, and no object yet.
    is_part: bool,
    /// The fragments that must be durable if the body is erasure coded.
    fragments: FragmentsRequired,
    /// Whether the bucket is a ledger, whose leaves contain the SHA-256 of each value.
    is_ledger: bool,
}

impl<'a> Destination<'a> {
    /// Describes the object or part that `request` writes.
    pub fn new(
        request: &Request<'_>,
        locator: &'a ObjectLocator,
        encryption_key: Option<&'a BodyEncryption>,
    ) -> Self {
        let is_part = matches!(request.route.op(), Op::UploadPart | Op::UploadPartCopy);
        let fragments = match request.named_bucket.map(|bucket| write_level(request, bucket)) {
            Some(Ok(WriteConsistency::All)) => FragmentsRequired::All,
            _ => FragmentsRequired::Quorum,
        };
        let is_ledger = request.named_bucket.is_some_and(|bucket| bucket.services.ledger.is_some());
        Self { locator, encryption_key, is_part, fragments, is_ledger }
    }

    /// Adds the digests that the destination needs to those of the request.
    fn extend(&self, hasher: BodyHasher) -> BodyHasher {
        if self.is_ledger { hasher.with_sha256() } else { hasher }
    }

    /// Number of bytes that a body of `length` bytes has when it is stored.
    fn stored_bytes(&self, length: u64) -> u64 {
        if self.encryption_key.is_some() { encrypted_bytes(length) } else { length }
    }

    /// Whether a body of `length` bytes is small enough to be stored inline in the log.
    fn takes_inline(&self, length: u64) -> bool {
        self.stored_bytes(length) <= INLINE_BYTES_MAX
    }

    /// Reserves quota for a body of `length` bytes.
    async fn room(&self, state: &Rc<CoreState>, length: u64) -> Result<Option<QuotaReservation>, Failure> {
        let row = if self.is_part { NewRow::Part { size: length } } else { NewRow::Object };
        QuotaReservation::get(state, self.locator, row, self.stored_bytes(length)).await
    }
}

/// The SHA-256 that a payload must have, as its signature demands; `None` when the signature does
/// not cover the payload's hash.
pub fn payload_sha256(payload: PayloadMode) -> Option<[u8; 32]> {
    match payload {
        PayloadMode::Hex(digest) => Some(digest),
        _ => None,
    }
}

/// Stores the body of a request: `length` bytes, all verified before this returns.
///
/// # Errors
/// Errors of the body, its digests, or the store. After an error no space stays taken.
pub async fn from_request(
    state: &Rc<CoreState>,
    to: &Destination<'_>,
    body: &mut Body<'_>,
    hasher: BodyHasher,
    length: u64,
) -> Result<StoredBody, Failure> {
    let mut hasher = to.extend(hasher);
    let room = to.room(state, length).await?;
    if to.takes_inline(length) {
        let bytes = body.read_all(INLINE_BYTES_MAX as usize, ErrorCode::EntityTooLarge).await?;
        hasher.update(&bytes);
        let digests = hasher.finish(&|name| body.trailer(name))?;
        return Ok(inline_body(state, bytes, digests, to.encryption_key, room));
    }
    let held = hold(state, body.holder(), PIECE_BYTES).await?;
    let mut sink = Sink::new(state, to, Some(length), held).await;
    let stored = async {
        let mut left = length;
        while left > 0 {
            let buf = sink.buffer(left).await?;
            let room = sink.plaintext_capacity(&buf);
            let hash = async |buf, chunks| hash_with_chunks(state, &mut hasher, buf, chunks).await;
            let buf = body.fill(buf, room, hash).await?;
            left = left.checked_sub(buf.len() as u64).ok_or(ErrorCode::IncompleteBody)?;
            if buf.len() < room && left > 0 {
                return Err(S3Error::from(ErrorCode::IncompleteBody).into());
            }
            sink.push(buf, left == 0).await?;
        }
        finish_framing(body).await?;
        Ok(hasher.finish(&|name| body.trailer(name))?)
    };
    match stored.await {
        Ok(digests) => sink.stored(digests, room).await,
        Err(failure) => {
            sink.fan.abort().await;
            Err(failure)
        }
    }
}

/// Stores a body that is in memory and must be small enough for the log.
///
/// # Errors
/// `EntityTooLarge`, and errors of the quota.
pub async fn from_bytes(
    state: &Rc<CoreState>,
    to: &Destination<'_>,
    bytes: Vec<u8>,
    hasher: BodyHasher,
) -> Result<StoredBody, Failure> {
    let mut hasher = to.extend(hasher);
    if !to.takes_inline(bytes.len() as u64) {
        return Err(ErrorCode::EntityTooLarge.into());
    }
    let room = to.room(state, bytes.len() as u64).await?;
    hasher.update(&bytes);
    Ok(inline_body(state, bytes, hasher.finish(&|_| None)?, to.encryption_key, room))
}

/// Prepares a small, fully buffered body for storage inline in the WAL, encrypting it if required.
fn inline_body(
    state: &CoreState,
    bytes: Vec<u8>,
    digests: BodyDigests,
    encryption_key: Option<&BodyEncryption>,
    room: Option<QuotaReservation>,
) -> StoredBody {
    let bytes = match encryption_key {
        Some(encryption_key) if !bytes.is_empty() => {
            stria_sse::seal_whole(&mut encryption_key.sealer(), bytes)
        }
        _ => bytes,
    };
    let id = new_data_id(&state.env);
    let body = if bytes.is_empty() { NewBody::None } else { NewBody::Inline { id, bytes: bytes.into() } };
    StoredBody { body, digests: shown(digests, encryption_key), room }
}

/// The digests that clients may see: the MD5 of some encrypted bodies is replaced (see
/// `BodyEncryption::etag`).
fn shown(digests: BodyDigests, encryption_key: Option<&BodyEncryption>) -> BodyDigests {
    BodyDigests {
        md5: encryption_key.map_or(digests.md5, |encryption_key| encryption_key.etag(digests.md5)),
        ..digests
    }
}

/// Reads the end of a body's framing (last chunk, trailers), which may still be missing when the
/// whole payload was read.
async fn finish_framing(body: &mut Body<'_>) -> Result<(), Failure> {
    if body.is_done() {
        return Ok(());
    }
    let rest = body.read_all(0, ErrorCode::IncompleteBody).await?;
    assert!(rest.is_empty());
    Ok(())
}

/// Reserves memory for the bytes that a client sends. New work is rejected at the limit of the
/// memory budget.
async fn hold(
    state: &CoreState,
    client: &Rc<ConnBudget>,
    bytes: usize,
) -> Result<MemoryReservation, Failure> {
    let held = state.shares.take(&state.env, client, Pool::Buffers, bytes as u64, true).await;
    held.ok_or_else(|| store_error(&StoreError::NoBuffer).into())
}

/// A source of a body whose length is not known before its end.
pub trait Pieces {
    /// The connection that sends the body.
    fn holder(&self) -> &Rc<ConnBudget>;
    /// Appends the next bytes of the body to `out`; false at the end of the body.
    fn next(&mut self, out: &mut Vec<u8>) -> impl Future<Output = Result<bool, Failure>>;
}

/// Stores a body of `min..=max` bytes whose length is known only at its end. Returns that length
/// too.
///
/// # Errors
/// `EntityTooSmall`, `EntityTooLarge`; errors of the pieces, the digests or the store. After an
/// error no space stays taken.
pub async fn from_pieces(
    state: &Rc<CoreState>,
    to: &Destination<'_>,
    mut pieces: impl Pieces,
    hasher: BodyHasher,
    (min, max): (u64, u64),
) -> Result<(StoredBody, u64), Failure> {
    let mut hasher = to.extend(hasher);
    let mut held = Vec::new();
    let mut more = true;
    while more && held.len() as u64 <= INLINE_BYTES_MAX {
        more = pieces.next(&mut held).await?;
    }
    if !more && to.takes_inline(held.len() as u64) {
        let bytes = check_length(held.len() as u64, min, max)?;
        let room = to.room(state, bytes).await?;
        hasher.update(&held);
        let digests = hasher.finish(&|_| None)?;
        return Ok((inline_body(state, held, digests, to.encryption_key, room), bytes));
    }
    let room = to.room(state, 0).await?;
    // Memory for two pieces: the bytes that gather in `held`, and the buffer they are copied into.
    let memory = hold(state, pieces.holder(), 2 * PIECE_BYTES).await?;
    let mut sink = Sink::new(state, to, None, memory).await;
    let stored = async {
        let mut bytes = 0;
        while more || !held.is_empty() {
            // One byte more than a piece is gathered, to know whether the piece is the last one.
            while more && held.len() <= PIECE_BYTES {
                more = pieces.next(&mut held).await?;
            }
            let mut buf = sink.buffer(PIECE_BYTES as u64).await?;
            let take = held.len().min(PIECE_BYTES).min(sink.plaintext_capacity(&buf));
            bytes += take as u64;
            check_length(bytes, 0, max)?;
            if let Some(room) = &room {
                room.grow(to.stored_bytes(take as u64)).await?;
            }
            buf.set_len(take);
            buf.copy_from_slice(&held[..take]);
            held.drain(..take);
            sink.push(hash(state, &mut hasher, buf).await, !more && held.is_empty()).await?;
        }
        check_length(bytes, min, max)?;
        Ok((hasher.finish(&|_| None)?, bytes))
    };
    match stored.await {
        Ok((digests, bytes)) => Ok((sink.stored(digests, room).await?, bytes)),
        Err(failure) => {
            sink.fan.abort().await;
            Err(failure)
        }
    }
}

fn check_length(bytes: u64, min: u64, max: u64) -> Result<u64, Failure> {
    let size = |code: ErrorCode, name, bound: u64| {
        S3Error::from(code)
            .with("ProposedSize", bytes.to_string().as_bytes())
            .with(name, bound.to_string().as_bytes())
    };
    match bytes {
        _ if bytes < min => Err(size(ErrorCode::EntityTooSmall, "MinSizeAllowed", min).into()),
        _ if bytes > max => Err(size(ErrorCode::EntityTooLarge, "MaxSizeAllowed", max).into()),
        _ => Ok(bytes),
    }
}

/// Stores `length` bytes that come from another object. A copy takes its share of the buffers like
/// any other transfer.
///
/// # Errors
/// `SlowDown` when the client already uses its share of the buffers; `Gone` when the process ends;
/// errors of the source or the store. After an error no space stays taken.
pub async fn from_object(
    state: &Rc<CoreState>,
    to: &Destination<'_>,
    source: &mut ObjectStream,
    hasher: BodyHasher,
    length: u64,
) -> Result<StoredBody, Failure> {
    let mut hasher = to.extend(hasher);
    let room = to.room(state, length).await?;
    if to.takes_inline(length) {
        let mut bytes = Vec::with_capacity(length as usize);
        while let Some(piece) = source.next().await? {
            bytes.extend_from_slice(&piece);
        }
        hasher.update(&bytes);
        let digests = hasher.finish(&|_| None)?;
        return Ok(inline_body(state, bytes, digests, to.encryption_key, room));
    }
    // Reserve memory for both the read and the write buffer at once. Copies that each held only one
    // could deadlock.
    let read_bytes = source.delegate_reservation().await? as usize;
    let held = hold(state, source.client(), read_bytes + PIECE_BYTES).await?;
    let mut sink = Sink::new(state, to, Some(length), held).await;
    let stored = async {
        let mut left = length;
        let mut piece = Bytes::new();
        while left > 0 {
            if state.is_over.get() {
                return Err(Failure::Gone);
            }
            state.shares.step(state.env.runtime(), source.client()).await;
            let mut buf = sink.buffer(left).await?;
            let want = (sink.plaintext_capacity(&buf) as u64).min(left) as usize;
            buf.set_len(want);
            let mut at = 0;
            while at < want {
                if piece.is_empty() {
                    piece = source.next().await?.ok_or(Failure::Gone)?;
                }
                let take = piece.len().min(want - at);
                buf[at..at + take].copy_from_slice(&piece.split_to(take));
                at += take;
            }
            left -= want as u64;
            sink.push(hash(state, &mut hasher, buf).await, left == 0).await?;
        }
        Ok(hasher.finish(&|_| None)?)
    };
    match stored.await {
        Ok(digests) => sink.stored(digests, room).await,
        Err(failure) => {
            sink.fan.abort().await;
            Err(failure)
        }
    }
}

/// Hashes a buffer, and the signed `chunks` in it. That takes several turns, so that a large body
/// does not hold the core. MD5 and SHA-256 are computed together with those of other bodies.
async fn hash_with_chunks(
    state: &CoreState,
    hasher: &mut BodyHasher,
    buf: SlabBuf,
    chunks: Vec<Sha256Span>,
) -> (SlabBuf, Vec<Sha256Span>) {
    for (i, slice) in buf.chunks(HASH_SLICE_BYTES).enumerate() {
        if i > 0 {
            stria_env::yield_now().await;
        }
        hasher.update_others(slice);
    }
    let mut hashes = hasher.lend(buf.len());
    hashes.spans.extend(chunks);
    let (hashes, buf) = state.hash_lanes.update(hashes, buf).await;
    (buf, hasher.give_back(hashes))
}

async fn hash(state: &CoreState, hasher: &mut BodyHasher, buf: SlabBuf) -> SlabBuf {
    hash_with_chunks(state, hasher, buf, Vec::new()).await.0
}

/// A large body on its way to the drives: buffers for it, and its encryption.
struct Sink<'a> {
    state: &'a Rc<CoreState>,
    encryption_key: Option<&'a BodyEncryption>,
    fan: BodySink<LinuxEnv>,
    /// Encrypts what is written; `None` for a body that is not encrypted.
    sealer: Option<Encryptor>,
    /// Memory reserved for the buffer that is being filled.
    _held: MemoryReservation,
}

impl<'a> Sink<'a> {
    /// Begins a body of `length` bytes before encryption; `None` when that is unknown.
    async fn new(
        state: &'a Rc<CoreState>,
        to: &Destination<'a>,
        length: Option<u64>,
        held: MemoryReservation,
    ) -> Self {
        let fan = BodySink::for_object(
            &state.gateway,
            to.locator,
            length.map(|length| to.stored_bytes(length)),
            to.fragments,
        )
        .await;
        Self {
            state,
            encryption_key: to.encryption_key,
            fan,
            sealer: to.encryption_key.map(BodyEncryption::sealer),
            _held: held,
        }
    }

    /// Number of bytes of the body, before encryption, that fit into a buffer.
    fn plaintext_capacity(&self, buf: &SlabBuf) -> usize {
        match (&self.sealer, buf.capacity()) {
            (None, bytes) => bytes,
            // An encrypted buffer has whole chunks, unless the body is shorter than one chunk.
            (Some(_), bytes) if bytes >= CHUNK_BYTES => bytes / CHUNK_BYTES * PLAIN_BYTES,
            (Some(_), bytes) => bytes - TAG_BYTES,
        }
    }

    /// A buffer for the next piece of a body that has `left` bytes to come; waits until one is
    /// free.
    async fn buffer(&self, left: u64) -> Result<SlabBuf, Failure> {
        let left = if self.sealer.is_some() { encrypted_bytes(left) } else { left };
        let bytes = (left.min(PIECE_BYTES as u64)) as usize;
        let deadline = self.state.env.mono_ns() + BUFFER_WAIT_NS_MAX;
        loop {
            if let Some(buf) = self.state.env.buf(bytes) {
                return Ok(buf);
            }
            if self.state.env.mono_ns() >= deadline {
                return Err(store_error(&StoreError::NoBuffer).into());
            }
            self.state.shares.buf_returned(&self.state.env, bytes as u64).await;
        }
    }

    async fn push(&mut self, mut buf: SlabBuf, is_last: bool) -> Result<(), Failure> {
        if let Some(sealer) = &mut self.sealer {
            let plain = buf.len();
            buf.set_len(encrypted_bytes(plain as u64) as usize);
            sealer.seal(&mut buf, plain, is_last);
        }
        let _storage = self.state.env.stopwatch().during(Phase::Storage);
        Ok(self.fan.push(buf).await?)
    }

    /// Makes the body durable, so that a row may reference it.
    async fn stored(
        self,
        digests: BodyDigests,
        room: Option<QuotaReservation>,
    ) -> Result<StoredBody, Failure> {
        let digests = shown(digests, self.encryption_key);
        let _storage = self.state.env.stopwatch().during(Phase::Storage);
        let body = self.fan.finish().await?;
        Ok(StoredBody { body, digests, room })
    }
}

/// Reads a whole request body, and verifies it against the signed SHA-256.
///
/// # Errors
/// `MaxMessageLengthExceeded` above `bytes_max`, `XAmzContentSHA256Mismatch`, or body errors.
/// `SlowDown` if the caller's permissions changed while the body arrived, so that the client
/// retries and is authorized again.
pub async fn read_and_reauthorize(
    request: &Request<'_>,
    body: &mut Body<'_>,
    bytes_max: usize,
) -> Result<Vec<u8>, Failure> {
    let bytes = body.read_all(bytes_max, ErrorCode::MaxMessageLengthExceeded).await?;
    request.check_not_revoked()?;
    check_signed(request.payload, &bytes)?;
    Ok(bytes)
}

/// Checks a whole body against the SHA-256 that was signed, if one was.
fn check_signed(payload: PayloadMode, body: &[u8]) -> Result<(), Failure> {
    let Some(signed) = payload_sha256(payload) else { return Ok(()) };
    let found = stria_s3::checksum::Hasher::of(stria_s3::checksum::Algorithm::Sha256, body);
    if found.digest.as_bytes() == signed { Ok(()) } else { Err(ErrorCode::XAmzContentSHA256Mismatch.into()) }
}

/// Reads the body of a call of MinIO's admin API, which has to be signed.
///
/// # Errors
/// `InvalidRequest` when the signature does not cover the body, `MaxMessageLengthExceeded`,
/// `XAmzContentSHA256Mismatch`, or errors of the body.
pub async fn read_admin_call(payload: PayloadMode, body: &mut Body<'_>) -> Result<Vec<u8>, Failure> {
    read_signed(payload, body, stria_base::limits::FORM_BYTES_MAX).await
}

/// Like [`read_admin_call`], for a body of up to `bytes_max` bytes.
///
/// # Errors
/// As [`read_admin_call`].
pub async fn read_signed(
    payload: PayloadMode,
    body: &mut Body<'_>,
    bytes_max: usize,
) -> Result<Vec<u8>, Failure> {
    if payload_sha256(payload).is_none() {
        let text = "The signature has to cover the body: send its SHA-256 in x-amz-content-sha256.";
        return Err(S3Error::new(ErrorCode::InvalidRequest, text).into());
    }
    let text = body.read_all(bytes_max, ErrorCode::MaxMessageLengthExceeded).await?;
    check_signed(payload, &text)?;
    Ok(text)
}

/// Reads the form of a request to IAM, STS or SNS. The limit for its length is low, because the
/// caller is not authenticated yet; it is enough for any policy.
///
/// # Errors
/// `MaxMessageLengthExceeded`, or errors of the body.
pub async fn read_form(body: &mut Body<'_>) -> Result<Vec<u8>, Failure> {
    body.read_all(stria_base::limits::FORM_BYTES_MAX, ErrorCode::MaxMessageLengthExceeded).await
}

/// Reads the XML document in a request's body, and verifies the digests that the client sent:
/// Content-MD5, a checksum as header or trailer, the payload's SHA-256.
///
/// # Errors
/// `BadDigest`, or as [`read_and_reauthorize`].
pub async fn read_document(request: &Request<'_>, body: &mut Body<'_>) -> Result<Vec<u8>, Failure> {
    read_checked(request, body, stria_base::limits::XML_BYTES_MAX).await
}

/// Like [`read_document`], for a body of up to `bytes_max` bytes.
///
/// # Errors
/// As [`read_document`].
pub async fn read_checked(
    request: &Request<'_>,
    body: &mut Body<'_>,
    bytes_max: usize,
) -> Result<Vec<u8>, Failure> {
    let xml = read_and_reauthorize(request, body, bytes_max).await?;
    let checksums = RequestChecksums::parse(request.head, request.payload.has_trailer())?;
    let mut hasher = BodyHasher::new(checksums, None, Algorithm::Crc32);
    hasher.update(&xml);
    hasher.finish(&|name| body.trailer(name))?;
    Ok(xml)
}
