//! The byte streams between `stria backup` or `stria restore` and the server.
//!
//! Rows and bodies travel as a stream of frames. A frame is a kind (1 byte), the length of its
//! payload (4 bytes), the CRC-32C of the payload (4 bytes), and the payload. Numbers are little
//! endian. Decoding any bytes ends in a value or in `None`.

use std::io::{self, Read};

use serde::{Deserialize, Serialize};
use stria_base::{checksum::crc32c_seeded, history::SnapshotId};
use stria_engine::backup::{RowsPage, ScanCursor, ScannedRow};

pub use crate::keys::{open_reference, seal_reference};

/// The length of a frame's header.
pub const HEADER_BYTES: usize = 9;
/// The largest payload that a server accepts.
pub const REQUEST_FRAME_BYTES_MAX: usize = 1 << 20;
/// The largest payload that a client accepts.
const RESPONSE_FRAME_BYTES_MAX: usize = 64 << 20;

const KIND_DATA: u8 = 0;
const KIND_MESSAGE: u8 = 1;

/// A frame other than the bytes of a body.
#[derive(Debug, Serialize, Deserialize)]
pub enum Message {
    /// Asks for a page of the rows in a snapshot.
    Scan(SnapshotId, ScanCursor),
    /// Asks for the objects of the following rows, as they are in a snapshot.
    Read(SnapshotId),
    /// A page of rows.
    Page(RowsPage),
    /// A row. In a stream with bodies, data frames with exactly its body follow.
    Row(ScannedRow),
    /// Ends the rows of one object. There were none if its bucket has been deleted.
    ObjectEnd,
    /// Ends an object that cannot be read, even in the middle of a body; the text says why.
    ObjectFailed(String),
    /// Ends a response, because the PG has no primary that serves.
    PgUnavailable,
    /// Ends a response, because the snapshot does not exist any more.
    SnapshotLapsed,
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
        append(out, KIND_MESSAGE, &postcard::to_vec(self).expect("messages have no unsized maps"));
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
