//! Packs: files of a few MiB that hold many chunks, so that small objects cost few requests.
//!
//! Each chunk is encrypted with AES-256-GCM under a random key of its own, and only the references
//! to it have that key. One reference thus unlocks and authenticates the whole tree below it, and a
//! later backup shares a chunk by copying its reference. A pack ends with a checksum, which reveals
//! corruption without any key.

use std::{
    collections::VecDeque,
    sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed},
};

use aws_lc_rs::{
    aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    digest::{Context, SHA256, digest},
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{BackupError, Storage};

pub(crate) const PACKS: &str = "packs";
/// Bodies are cut into chunks of about this size.
pub(crate) const CHUNK_BYTES: usize = 1 << 20;
/// A pack is written when it has reached this size.
const PACK_BYTES: usize = 8 << 20;
/// A reader fetches at least this much, because the next chunks usually follow in the same pack.
const WINDOW_BYTES: u64 = 1 << 20;
const WINDOWS_MAX: usize = 8;
const TAG_BYTES: u64 = 16;

pub(crate) fn sha256(bytes: &[u8]) -> [u8; 32] {
    digest(&SHA256, bytes).as_ref().try_into().expect("a SHA-256 has 32 bytes")
}

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("the types have no unsized maps")
}

/// Names a pack by the start time of the backup that wrote it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct PackId {
    pub started_ms: u64,
    pub number: u32,
}

impl PackId {
    /// The name of the pack, or of the checkpoint that it holds, in `folder`.
    pub fn file_in(self, folder: &str) -> String {
        format!("{folder}/{}-{}", self.started_ms, self.number)
    }

    pub fn file(self) -> String {
        self.file_in(PACKS)
    }

    pub fn parse(name: &str) -> Option<Self> {
        let (started_ms, number) = name.split_once('-')?;
        Some(Self { started_ms: started_ms.parse().ok()?, number: number.parse().ok()? })
    }

    fn checksum(self, chunks: &[u8]) -> [u8; 32] {
        let mut context = Context::new(&SHA256);
        context.update(self.file().as_bytes());
        context.update(chunks);
        context.finish().as_ref().try_into().expect("a SHA-256 has 32 bytes")
    }

    /// Reads the whole pack, verifies its checksum, and returns its length.
    pub fn check(self, storage: &Storage) -> Result<usize, BackupError> {
        let content = storage.get_all(&self.file())?;
        match content.split_last_chunk() {
            Some((chunks, checksum)) if *checksum == self.checksum(chunks) => Ok(content.len()),
            _ => Err(BackupError::Damaged(self.file())),
        }
    }
}

/// A reference to a chunk in a pack.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Chunk {
    pub pack: PackId,
    pub offset: u32,
    /// The length of the plaintext.
    pub bytes: u32,
    key: [u8; 32],
}

impl Chunk {
    /// The nonce can be constant, because a key encrypts only one message.
    fn cipher(&self) -> (LessSafeKey, Nonce) {
        let key = UnboundKey::new(&AES_256_GCM, &self.key).expect("the key has the cipher's length");
        (LessSafeKey::new(key), Nonce::assume_unique_for_key([0; NONCE_LEN]))
    }

    fn decrypt(&self, mut stored: Vec<u8>) -> Option<Vec<u8>> {
        let (cipher, nonce) = self.cipher();
        let bytes = cipher.open_in_place(nonce, Aad::empty(), &mut stored).ok()?.len();
        stored.truncate(bytes);
        Some(stored)
    }
}

/// The state that the pack writers of one backup share.
#[derive(Default)]
pub(crate) struct PackSequence {
    pub started_ms: u64,
    pub next_number: AtomicU32,
    pub written_bytes: AtomicU64,
}

/// Collects one thread's chunks into packs.
pub(crate) struct PackWriter<'a> {
    storage: &'a Storage,
    sequence: &'a PackSequence,
    open: Option<(PackId, Vec<u8>)>,
}

impl<'a> PackWriter<'a> {
    pub fn new(storage: &'a Storage, sequence: &'a PackSequence) -> Self {
        Self { storage, sequence, open: None }
    }

    /// Adds a chunk. It is durable after the next successful [`Self::flush`].
    pub fn add(&mut self, bytes: &[u8]) -> Result<Chunk, BackupError> {
        if self.open.as_ref().is_some_and(|(_, content)| content.len() >= PACK_BYTES) {
            self.flush()?;
        }
        let PackSequence { started_ms, next_number, .. } = self.sequence;
        let new =
            || (PackId { started_ms: *started_ms, number: next_number.fetch_add(1, Relaxed) }, Vec::new());
        let (pack, content) = self.open.get_or_insert_with(new);
        let offset = content.len();
        let mut chunk = Chunk { pack: *pack, offset: offset as u32, bytes: bytes.len() as u32, key: [0; 32] };
        aws_lc_rs::rand::fill(&mut chunk.key).expect("the kernel has random bytes");
        content.extend_from_slice(bytes);
        let (cipher, nonce) = chunk.cipher();
        let tag = cipher.seal_in_place_separate_tag(nonce, Aad::empty(), &mut content[offset..]);
        content.extend_from_slice(tag.expect("a chunk is far below the cipher's limit").as_ref());
        Ok(chunk)
    }

    /// Writes the open pack. After an error it stays open, so no chunk is lost unnoticed.
    pub fn flush(&mut self) -> Result<(), BackupError> {
        if let Some((pack, content)) = &mut self.open {
            let (chunk_bytes, checksum) = (content.len(), pack.checksum(content));
            content.extend_from_slice(&checksum);
            self.storage.put(&pack.file(), content).inspect_err(|_| content.truncate(chunk_bytes))?;
            self.sequence.written_bytes.fetch_add(content.len() as u64, Relaxed);
        }
        self.open = None;
        Ok(())
    }
}

/// Reads, authenticates and decrypts chunks, through a small cache.
pub(crate) struct PackReader<'a> {
    storage: &'a Storage,
    /// The pack, offset and content of the last reads, newest first.
    windows: VecDeque<(PackId, u64, Vec<u8>)>,
}

impl<'a> PackReader<'a> {
    pub fn new(storage: &'a Storage) -> Self {
        Self { storage, windows: VecDeque::new() }
    }

    pub fn read(&mut self, chunk: &Chunk) -> Result<Vec<u8>, BackupError> {
        let (start, bytes) = (u64::from(chunk.offset), u64::from(chunk.bytes) + TAG_BYTES);
        let slice = |(pack, offset, content): &(PackId, u64, Vec<u8>)| {
            let within = start.checked_sub(*offset).filter(|_| *pack == chunk.pack)? as usize;
            content.get(within..within + bytes as usize).map(<[u8]>::to_vec)
        };
        let mut found = self.windows.iter().find_map(slice);
        if found.is_none() {
            let content = self.storage.get(&chunk.pack.file(), start..start + bytes.max(WINDOW_BYTES))?;
            self.windows.truncate(WINDOWS_MAX - 1);
            self.windows.push_front((chunk.pack, start, content));
            found = self.windows.front().and_then(slice);
        }
        found.and_then(|stored| chunk.decrypt(stored)).ok_or_else(|| BackupError::Damaged(chunk.pack.file()))
    }

    pub fn decode<T: DeserializeOwned>(&mut self, chunk: &Chunk) -> Result<T, BackupError> {
        postcard::from_bytes(&self.read(chunk)?).map_err(|_| BackupError::Damaged(chunk.pack.file()))
    }
}
