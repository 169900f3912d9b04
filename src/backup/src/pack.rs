//! Packs: files of a few MiB that hold many chunks, so that small objects cost few requests.
//!
//! A pack has no structure of its own. Each reference to a chunk has its place and its SHA-256.

use std::{
    collections::VecDeque,
    sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed},
};

use aws_lc_rs::digest::{SHA256, digest};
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

pub(crate) fn sha256(bytes: &[u8]) -> [u8; 32] {
    digest(&SHA256, bytes).as_ref().try_into().expect("a SHA-256 has 32 bytes")
}

/// Names a pack by the start time of the backup that wrote it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct PackId {
    pub started_ms: u64,
    pub number: u32,
}

impl PackId {
    pub fn file(self) -> String {
        format!("{PACKS}/{}-{}", self.started_ms, self.number)
    }

    pub fn parse(name: &str) -> Option<Self> {
        let (started_ms, number) = name.split_once('-')?;
        Some(Self { started_ms: started_ms.parse().ok()?, number: number.parse().ok()? })
    }
}

/// A reference to bytes in a pack.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Chunk {
    pub pack: PackId,
    pub offset: u32,
    pub bytes: u32,
    pub sha256: [u8; 32],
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
        let offset = content.len() as u32;
        content.extend_from_slice(bytes);
        Ok(Chunk { pack: *pack, offset, bytes: bytes.len() as u32, sha256: sha256(bytes) })
    }

    /// Writes the open pack. After an error it stays open, so no chunk is lost unnoticed.
    pub fn flush(&mut self) -> Result<(), BackupError> {
        if let Some((pack, content)) = &self.open {
            self.storage.put(&pack.file(), content)?;
            self.sequence.written_bytes.fetch_add(content.len() as u64, Relaxed);
        }
        self.open = None;
        Ok(())
    }
}

/// Reads and verifies chunks, through a small cache.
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
        let (start, bytes) = (u64::from(chunk.offset), u64::from(chunk.bytes));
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
        found
            .filter(|found| sha256(found) == chunk.sha256)
            .ok_or_else(|| BackupError::Damaged(chunk.pack.file()))
    }

    pub fn decode<T: DeserializeOwned>(&mut self, chunk: &Chunk) -> Result<T, BackupError> {
        postcard::from_bytes(&self.read(chunk)?).map_err(|_| BackupError::Damaged(chunk.pack.file()))
    }
}
