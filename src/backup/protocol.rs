//! The messages between `stria backup` or `stria restore` and the server.
//!
//! Rows and bodies travel as a stream of frames. A frame is a kind (1 byte), the length of its
//! payload (4 bytes), the CRC-32C of the payload (4 bytes), and the payload. Numbers are little
//! endian. Decoding any bytes ends in a value or in `None`.

use std::{
    collections::BTreeMap,
    io::{self, Read},
};

use serde::{Deserialize, Serialize};
use stria_base::{BucketId, checksum::crc32c_seeded};
use stria_engine::{
    backup::{RowsPage, ScanCursor, ScannedRow},
    object::StorageClass,
};
use stria_meta::BucketRecord;

pub use crate::keys::SealRequest;

/// The length of a frame's header.
pub const HEADER_BYTES: usize = 9;
/// The largest payload that a server accepts.
pub const REQUEST_FRAME_BYTES_MAX: usize = 1 << 20;
/// The largest payload that a client accepts.
const RESPONSE_FRAME_BYTES_MAX: usize = 64 << 20;
/// The largest number of [`EnvelopePair`]s in a request.
pub const ENVELOPE_PAIRS_MAX: usize = 32;
/// The largest number of [`SegmentProbe`]s in a request.
pub const SEGMENT_PROBES_MAX: usize = 16;
const KIND_DATA: u8 = 0;
const KIND_MESSAGE: u8 = 1;

/// The facts about a store that decide whether a backup of it is valid, and where it fits.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreInfo {
    /// The number of PGs.
    pub pg_count: u16,
    /// The account of the operator. It is random, and so identifies the store.
    pub operator_account: String,
    /// The canonical id of the operator.
    pub operator_id: String,
    /// The ids of the root encryption keys.
    pub root_keys: Vec<String>,
    /// Those of them that are retired or may be, so that no new backup needs them.
    #[serde(rename = "retired_root_keys", default, skip_serializing_if = "Vec::is_empty")]
    pub unneeded_root_keys: Vec<String>,
    /// The key versions that a rewrap has found unused, and that may therefore be retired.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unused_keys: Vec<u32>,
    /// The buckets by id.
    pub buckets: BTreeMap<u64, BucketInfo>,
    /// The id of the backup that is being restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restoring: Option<String>,
}

impl StoreInfo {
    /// Returns the ids of the root keys that a backup of the store needs.
    pub(crate) fn needed_root_keys(&self) -> Vec<String> {
        self.root_keys.iter().filter(|id| !self.unneeded_root_keys.contains(id)).cloned().collect()
    }

    pub(crate) fn bucket_name(&self, id: BucketId) -> &str {
        self.buckets.get(&id.0).map_or("(deleted bucket)", |bucket| &bucket.name)
    }
}

/// A bucket of a [`StoreInfo`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketInfo {
    /// The name.
    pub name: String,
    /// The number of times that a resharding has begun.
    pub reshardings: u32,
    /// Whether one is running.
    pub is_resharding: bool,
    /// The other site that alone has the bucket's objects, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub only_at: Option<String>,
}

/// The response to `GET backup/metadata`.
#[derive(Debug, Serialize, Deserialize)]
pub struct ExportedMetadata {
    /// The store, at the same moment as `records`.
    pub store: StoreInfo,
    /// The buckets, accounts and services, in a form that only the server reads.
    pub records: String,
}

/// Asks whether two key envelopes of a row have the same data key.
#[derive(Debug, Serialize, Deserialize)]
pub struct EnvelopePair {
    /// The id of the row's bucket.
    pub bucket: u64,
    /// The envelope in an earlier backup.
    pub old: Box<[u8]>,
    /// The present envelope.
    pub new: Box<[u8]>,
}

/// Asks whether a tier has a segment.
#[derive(Debug, Serialize, Deserialize)]
pub struct SegmentProbe {
    /// The storage class of the tier.
    pub class: StorageClass,
    /// The id of the segment's bucket.
    pub bucket: u64,
    /// The id of the segment, in hex digits.
    pub segment: String,
    /// The smallest length that the segment must have.
    pub bytes: u64,
}

/// Asks for the bucket into which objects are restored. It is created if it does not exist.
#[derive(Debug, Serialize, Deserialize)]
pub struct PrepareBucket {
    /// The bucket of the objects in the backup.
    pub original: BucketRecord,
}

/// The response to [`PrepareBucket`].
#[derive(Debug, Serialize, Deserialize)]
pub struct DestinationBucket {
    /// The id of the bucket.
    pub id: u64,
    /// Whether it has the name and the owner of the original, so that objects keep their ACLs.
    pub is_original: bool,
    /// Whether the request has created it.
    pub is_created: bool,
    /// The configurations of the original that a created bucket did not get.
    pub omitted_configs: Vec<String>,
}

/// Compares an object of a backup with its key in the destination bucket.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ObjectVerdict {
    /// The key has no current object.
    Missing,
    /// Its object has the same ETag.
    Unchanged,
    /// Its object has another ETag.
    Differs,
    /// The bucket cannot take the object; the text says why.
    Refused(String),
}

/// A frame other than the bytes of a body.
#[derive(Debug, Serialize, Deserialize)]
pub enum Message {
    /// Asks for a page of rows.
    Scan(ScanCursor),
    /// A page of rows.
    Page(RowsPage),
    /// A row. In a stream with bodies, data frames with exactly its body follow.
    Row(ScannedRow),
    /// Ends the rows of one object. There were none if the object has been deleted.
    ObjectEnd,
    /// Ends an object that cannot be read, even in the middle of a body; the text says why.
    ObjectFailed(String),
    /// Ends the stream.
    End,
}

/// A decoded frame.
#[derive(Debug)]
pub enum Frame {
    /// The next bytes of a body.
    Data(Vec<u8>),
    /// Anything else.
    Message(Message),
}

fn append(out: &mut Vec<u8>, kind: u8, payload: &[u8]) {
    out.push(kind);
    out.extend_from_slice(&(payload.len() as u32).to_le_bytes());
    out.extend_from_slice(&crc32c_seeded(kind.into(), payload).to_le_bytes());
    out.extend_from_slice(payload);
}

/// Appends a frame with the next bytes of a body to `out`.
pub fn append_data(out: &mut Vec<u8>, bytes: &[u8]) {
    append(out, KIND_DATA, bytes);
}

impl Message {
    /// Appends the message to `out` as a frame.
    ///
    /// # Panics
    /// Never: every message can be encoded.
    pub fn append_to(&self, out: &mut Vec<u8>) {
        append(out, KIND_MESSAGE, &postcard::to_stdvec(self).expect("messages have no unsized maps"));
    }
}

impl Frame {
    /// Returns the length of the payload that follows `header`, unless it exceeds `bytes_max`.
    #[must_use]
    pub fn payload_bytes(header: &[u8], bytes_max: usize) -> Option<usize> {
        Some(u32::from_le_bytes(*header.get(1..)?.first_chunk()?) as usize)
            .filter(|bytes| *bytes <= bytes_max)
    }

    /// Verifies and decodes a frame.
    #[must_use]
    pub fn decode(header: &[u8], payload: Vec<u8>) -> Option<Self> {
        let (kind, crc) = (*header.first()?, u32::from_le_bytes(*header.last_chunk()?));
        match kind {
            _ if crc != crc32c_seeded(kind.into(), &payload) => None,
            KIND_DATA => Some(Self::Data(payload)),
            KIND_MESSAGE => postcard::from_bytes(&payload).ok().map(Self::Message),
            _ => None,
        }
    }

    /// Reads the next frame.
    ///
    /// # Errors
    /// If the stream fails or ends, or the frame is corrupt.
    pub fn read(mut stream: &mut dyn Read) -> io::Result<Self> {
        let (mut header, mut payload) = ([0; HEADER_BYTES], Vec::new());
        stream.read_exact(&mut header)?;
        let bytes = Self::payload_bytes(&header, RESPONSE_FRAME_BYTES_MAX).ok_or_else(unexpected_frame)?;
        payload.reserve(bytes.min(REQUEST_FRAME_BYTES_MAX));
        Read::take(&mut stream, bytes as u64).read_to_end(&mut payload)?;
        Self::decode(&header, payload).ok_or_else(unexpected_frame)
    }
}

pub(crate) fn unexpected_frame() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "a frame is corrupt or out of place")
}
