//! Reads and writes bodies for background work.
//!
//! Chunks are copied to the heap, so a slow remote never holds an I/O buffer.

use std::{ops::Deref, rc::Rc};

use bytes::Bytes;
use stria_base::{history::AsOf, limits::INLINE_BYTES_MAX};
use stria_bucket::DefaultEncryption;
use stria_engine::{
    EngineError,
    calls::{FoundBody, FoundPart, ObjectLocator},
    lock::Retention,
    object::{ObjectMeta, VersionSelector},
    tier::{BodyIdentity, FRAME_BYTES},
};
use stria_env::Env;
use stria_gateway::{
    conn::failure::Failure,
    context::{
        CoreState,
        kms::Kms,
        tier::{READ_AHEAD_FRAMES, TierReader},
        transit_memory::MemoryShare,
    },
    handlers::quota_reservation::{NewRow, QuotaReservation},
};
use stria_identity::keyring::BodyEncryption;
use stria_linux::env::LinuxEnv;
use stria_meta::Bucket;
use stria_pg::{BodySink, BodySource, FragmentsRequired, new_data_id};
use stria_s3::{S3Error, xml::Writer};
use stria_services::{PinnedVersion, tiers::SourceReader};
use stria_sse::{
    CHUNK_BYTES, Decryptor, Kek, KeyEnvelope, Method, PLAIN_BYTES, TAG_BYTES, encrypted_bytes, seal_whole,
};
use stria_store::NewBody;

/// The number of encryption chunks that are read or written at a time.
const STEP_CHUNKS: usize = 4;

/// The length of the body of an object or part as it is stored.
pub(super) fn stored_bytes(meta: &ObjectMeta) -> u64 {
    if meta.seal.is_empty() || meta.size == 0 { meta.size } else { encrypted_bytes(meta.size) }
}

/// Estimates the memory for the rows of `parts` parts while a version is transferred. Each row has
/// a key envelope of `seal_bytes`, and is held as read, in the manifest, as received and as stored.
pub(super) fn parts_memory_bytes(parts: usize, seal_bytes: usize) -> u64 {
    const COPIES: usize = 4;
    (parts * COPIES * (size_of::<ObjectMeta>() + seal_bytes)) as u64
}

/// A pinned version, and the core that reads its bodies.
pub(super) struct OpenVersion {
    state: Rc<CoreState>,
    pinned: PinnedVersion<LinuxEnv>,
}

impl Deref for OpenVersion {
    type Target = PinnedVersion<LinuxEnv>;

    fn deref(&self) -> &Self::Target {
        &self.pinned
    }
}

impl OpenVersion {
    /// Opens the version that `meta` describes, which may have changed since.
    pub(super) async fn open(
        state: &Rc<CoreState>,
        locator: &ObjectLocator,
        meta: ObjectMeta,
    ) -> Result<Self, EngineError> {
        if meta.is_delete_marker {
            return Ok(Self { state: state.clone(), pinned: PinnedVersion::of_delete_marker(locator, meta) });
        }
        let version = Self::find(state, locator, VersionSelector::of(meta.version)).await?;
        if version.meta.version == meta.version { Ok(version) } else { Err(EngineError::NoSuchVersion) }
    }

    /// Opens a version that is no delete marker.
    pub(super) async fn find(
        state: &Rc<CoreState>,
        locator: &ObjectLocator,
        version: VersionSelector,
    ) -> Result<Self, EngineError> {
        Self::find_as_of(state, locator, version, None).await
    }

    /// Like [`Self::find`], in the present or in the state `as_of`.
    pub(super) async fn find_as_of(
        state: &Rc<CoreState>,
        locator: &ObjectLocator,
        version: VersionSelector,
        as_of: Option<AsOf>,
    ) -> Result<Self, EngineError> {
        let pinned = PinnedVersion::find(&state.gateway, locator, version, as_of).await?;
        Ok(Self { state: state.clone(), pinned })
    }

    /// Starts reading the body at `index` of the version. With `kek`, it is decrypted.
    pub(super) async fn read(&self, index: usize, kek: Option<&Kek>) -> Result<BodyReader, EngineError> {
        BodyReader::open(&self.state, &self.pinned, index, kek).await
    }

    /// Reads both versions, and returns whether they have the same parts and plaintext. With SSE-C,
    /// they must have the same data keys too.
    pub(super) async fn has_bytes_of(&self, other: &Self) -> Result<bool, Failure> {
        let keks = [self.server_kek().await?, other.server_kek().await?];
        let outline = |version: &Self, kek: &Option<Kek>| {
            let of_body = |body: &ObjectMeta| {
                (body.size, if kek.is_some() { Box::default() } else { body.seal.clone() })
            };
            Vec::from_iter(version.bodies().into_iter().map(of_body))
        };
        let bodies = outline(self, &keks[0]);
        if bodies != outline(other, &keks[1]) {
            return Ok(false);
        }
        for index in 0..bodies.len() {
            let mut own = self.read(index, keks[0].as_ref()).await?;
            let mut others = other.read(index, keks[1].as_ref()).await?;
            while let Some(chunk) = own.next().await? {
                if chunk != others.read_exact(chunk.len()).await? {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Returns the key that decrypts the version, unless that is plain or has a client's key.
    async fn server_kek(&self) -> Result<Option<Kek>, S3Error> {
        match KeyEnvelope::decode(&self.meta.seal).filter(|seal| seal.method != Method::Client) {
            Some(seal) => Kms(&self.state).kek(&seal.method, self.locator.bucket).await.map(Some),
            None => Ok(None),
        }
    }
}

enum StoredBody {
    Bytes(Bytes),
    Large(BodySource<LinuxEnv>),
    Tiered(TierReader),
}

impl StoredBody {
    fn large(source: BodySource<LinuxEnv>) -> (Self, u64) {
        let length = source.bytes();
        (Self::Large(source), length)
    }
}

/// Reads one verified body from start to end.
pub(super) struct BodyReader {
    source: StoredBody,
    decryptor: Option<Decryptor>,
    at: u64,
    /// The length of the body as it is stored.
    length: u64,
    /// The rest of the last chunk, which [`Self::read_exact`] has yet to return.
    unread: Bytes,
    /// The shares in whose spare memory a tiered body is read ahead, if any.
    pub(super) read_ahead_shares: Option<Vec<MemoryShare>>,
}

impl BodyReader {
    /// Starts reading the body at `index` of `version`. With `kek`, it is decrypted.
    pub(super) async fn open(
        state: &Rc<CoreState>,
        version: &PinnedVersion<LinuxEnv>,
        index: usize,
        kek: Option<&Kek>,
    ) -> Result<Self, EngineError> {
        let (gateway, locator) = (&state.gateway, &version.locator);
        let (FoundPart { meta, body }, rows) = version.find_body(gateway, index).await?;
        let (source, length) = match body {
            FoundBody::None | FoundBody::Parts => (StoredBody::Bytes(Bytes::new()), 0),
            FoundBody::Bytes(bytes) => (StoredBody::Bytes(bytes.clone()), bytes.len() as u64),
            FoundBody::Extents(body) => {
                StoredBody::large(BodySource::new(gateway, body, locator.pg, || rows))
            }
            FoundBody::Coded(body, set) => {
                StoredBody::large(BodySource::coded(gateway, body, locator.pg, *set))
            }
            FoundBody::Tiered => {
                let pointer = meta.pointer().ok_or(EngineError::UnreadableRow)?;
                let reader = TierReader::new(state, locator.bucket, pointer).without_cache();
                (StoredBody::Tiered(reader), pointer.bytes)
            }
        };
        if length != stored_bytes(&meta) {
            return Err(EngineError::UnreadableRow);
        }
        let decryptor = match kek.filter(|_| length > 0) {
            Some(kek) => Some(Kms(state).body_keys(&meta.seal, locator.bucket, kek).await?.opener(length)),
            None => None,
        };
        Ok(Self { source, decryptor, at: 0, length, unread: Bytes::new(), read_ahead_shares: None })
    }

    /// The identity of the body if it is read from a tier.
    pub(super) fn tiered_identity(&self) -> Option<BodyIdentity> {
        if let StoredBody::Tiered(reader) = &self.source { Some(reader.pointer().identity()) } else { None }
    }

    /// Returns the next chunk, or `None` at the end.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, EngineError> {
        let first_chunk = self.at / CHUNK_BYTES as u64;
        let stored = match &mut self.source {
            _ if self.at == self.length => return Ok(None),
            StoredBody::Bytes(bytes) => bytes.clone(),
            StoredBody::Tiered(reader) => {
                let frame = (self.at / FRAME_BYTES) as usize;
                if let Some(shares) = &self.read_ahead_shares {
                    reader.read_ahead(frame, shares);
                }
                reader.read(frame..frame + READ_AHEAD_FRAMES).await?
            }
            StoredBody::Large(source) => {
                let step = source.block_bytes().max((STEP_CHUNKS * CHUNK_BYTES) as u64);
                source.read_range(self.at, self.length.min(self.at + step)).await?
            }
        };
        self.at += stored.len() as u64;
        let Some(decryptor) = &self.decryptor else { return Ok(Some(Bytes::copy_from_slice(&stored))) };
        let mut plain =
            vec![0; stored.chunks(CHUNK_BYTES).map(|chunk| chunk.len().saturating_sub(TAG_BYTES)).sum()];
        decryptor.open(first_chunk, &stored, &mut plain).map_err(|_| EngineError::UnreadableRow)?;
        Ok(Some(plain.into()))
    }
}

impl SourceReader for BodyReader {
    fn length(&self) -> u64 {
        self.length
    }

    /// Do not mix this with [`Self::next`].
    async fn read_exact(&mut self, bytes: usize) -> Result<Bytes, EngineError> {
        let mut joined = Vec::new();
        while joined.len() + self.unread.len() < bytes {
            joined.extend_from_slice(&self.unread);
            self.unread = self.next().await?.ok_or(EngineError::UnreadableRow)?;
        }
        let rest = self.unread.split_to(bytes - joined.len());
        if joined.is_empty() {
            return Ok(rest);
        }
        joined.extend_from_slice(&rest);
        Ok(joined.into())
    }
}

/// Supplies the bytes of one or more bodies, one after the other.
pub(super) trait BodyFeed {
    /// Returns exactly the next `bytes` bytes of the current body.
    async fn read(&mut self, bytes: usize) -> Result<Bytes, Failure>;

    /// Verifies the body that has just been read to its end, and moves on to the next.
    async fn end_body(&mut self) -> Result<(), Failure>;

    /// Adds the digests that only the feed knows to a part or version whose bodies have ended.
    fn fill_in(&mut self, _: &mut ObjectMeta) {}
}

impl BodyFeed for BodyReader {
    async fn read(&mut self, bytes: usize) -> Result<Bytes, Failure> {
        Ok(self.read_exact(bytes).await?)
    }

    async fn end_body(&mut self) -> Result<(), Failure> {
        Ok(())
    }
}

/// Feeds the stored bodies of a local version to a bucket of the same store.
pub(super) struct LocalFeed<'a> {
    version: &'a OpenVersion,
    index: usize,
    reader: Option<BodyReader>,
}

impl<'a> LocalFeed<'a> {
    pub(super) fn new(version: &'a OpenVersion) -> Self {
        Self { version, index: 0, reader: None }
    }
}

impl BodyFeed for LocalFeed<'_> {
    async fn read(&mut self, bytes: usize) -> Result<Bytes, Failure> {
        let reader = match &mut self.reader {
            Some(reader) => reader,
            empty => empty.insert(self.version.read(self.index, None).await?),
        };
        reader.read(bytes).await
    }

    async fn end_body(&mut self) -> Result<(), Failure> {
        (self.index, self.reader) = (self.index + 1, None);
        Ok(())
    }
}

impl BodyFeed for Bytes {
    async fn read(&mut self, bytes: usize) -> Result<Bytes, Failure> {
        Ok(self.split_to(bytes))
    }

    async fn end_body(&mut self) -> Result<(), Failure> {
        Ok(())
    }
}

/// Stores the next body of `feed`, which `meta` describes, for a row of `locator`.
///
/// With `encryption`, the feed has plaintext and `meta` gets a new key. Otherwise it has the body
/// as it is to be stored. Returns the body together with the quota that it takes.
pub(super) async fn write_body(
    state: &Rc<CoreState>,
    (locator, row): (&ObjectLocator, NewRow),
    meta: &mut ObjectMeta,
    encryption: Option<&(Method, Kek)>,
    feed: &mut impl BodyFeed,
) -> Result<(NewBody, Option<QuotaReservation>), Failure> {
    let (length, key) =
        (stored_bytes(meta), encryption.map(|(method, kek)| BodyEncryption::new(method.clone(), kek)));
    key.iter().for_each(|key| meta.seal = key.seal.encode());
    let stored = stored_bytes(meta);
    let reservation = QuotaReservation::get(state, locator, row, stored).await?;
    if stored <= INLINE_BYTES_MAX {
        let bytes = feed.read(length as usize).await?;
        feed.end_body().await?;
        let sealed = key.map(|key| seal_whole(&mut key.sealer(), bytes.to_vec()));
        let body = NewBody::Inline { id: new_data_id(&state.env), bytes: sealed.map_or(bytes, Bytes::from) };
        return Ok((if length == 0 { NewBody::None } else { body }, reservation));
    }
    let mut sink =
        BodySink::for_object(&state.gateway, locator, Some(stored), FragmentsRequired::Quorum).await;
    match copy_to_sink(state, feed, length, key, &mut sink).await {
        Ok(()) => Ok((sink.finish().await?, reservation)),
        Err(failure) => {
            sink.abort().await;
            Err(failure)
        }
    }
}

async fn copy_to_sink(
    state: &CoreState,
    feed: &mut impl BodyFeed,
    mut left: u64,
    key: Option<BodyEncryption>,
    sink: &mut BodySink<LinuxEnv>,
) -> Result<(), Failure> {
    let mut encryptor = key.map(|key| key.sealer());
    let step = STEP_CHUNKS * if encryptor.is_some() { PLAIN_BYTES } else { CHUNK_BYTES };
    while left > 0 {
        let chunk = feed.read(left.min(step as u64) as usize).await?;
        left -= chunk.len() as u64;
        let stored =
            if encryptor.is_some() { encrypted_bytes(chunk.len() as u64) as usize } else { chunk.len() };
        let mut buffer = loop {
            match state.env.buf(stored) {
                Some(buffer) => break buffer,
                None if state.is_over.get() => return Err(Failure::Gone),
                None => state.shares.buf_returned(&state.env, stored as u64).await,
            }
        };
        buffer.set_len(stored);
        buffer[..chunk.len()].copy_from_slice(&chunk);
        encryptor.iter_mut().for_each(|encryptor| encryptor.seal(&mut buffer, chunk.len(), left == 0));
        sink.push(buffer).await?;
    }
    feed.end_body().await
}

/// The method and key for a new body of `bucket`; `None` if `encryption` is.
pub(super) async fn current_kek(
    state: &CoreState,
    bucket: &Bucket,
    encryption: Option<&DefaultEncryption>,
) -> Result<Option<(Method, Kek)>, S3Error> {
    let Some(encryption) = encryption else { return Ok(None) };
    Kms(state).current_kek(bucket, encryption, "".into()).await.map(Some)
}

/// The retention that `bucket` gives a new version which has none of its own.
pub(super) fn default_retention(state: &CoreState, bucket: &Bucket) -> Option<Retention> {
    let default = bucket.settings.lock?.default?;
    let until_ms = state.now_ms() + default.days * stria_bucket::lifecycle::DAY_MS;
    Some(Retention { is_compliance: default.is_compliance, until_ms })
}

/// The locator of a key in a bucket.
pub(super) fn locate(state: &CoreState, bucket: &Bucket, key: Bytes) -> ObjectLocator {
    let pg = stria_base::ids::pg_of(bucket.bucket_id(), &key, bucket.pgs, state.shared.pg_count);
    ObjectLocator { pg, bucket: bucket.bucket_id(), key }
}

/// Returns the document of a CompleteMultipartUpload with these part numbers and ETags.
pub(super) fn completion_document(parts: impl Iterator<Item = (u16, impl AsRef<str>)>) -> Vec<u8> {
    let mut document = Vec::new();
    let mut xml = Writer::document(&mut document);
    xml.open_root("CompleteMultipartUpload");
    for (number, etag) in parts {
        xml.open("Part");
        xml.text("PartNumber", &number.to_string());
        xml.text("ETag", etag.as_ref());
        xml.close("Part");
    }
    xml.close("CompleteMultipartUpload");
    document
}
