//! The frames in which tier segments store bodies. docs/internals/format/tier.md describes them.
//!
//! Both functions take milliseconds for a frame, so they do not run on a data core.

use std::{
    io::{Read, Write},
    ops::Range,
};

use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};
use stria_base::checksum::crc32c;
use stria_engine::tier::{Frame, TierPointer};

/// The length of the sample that shows whether a longer frame is incompressible.
const SAMPLE_BYTES: usize = 32 << 10;

/// Compresses a frame at `level`, unless that is 0 or saves less than a thirty-second.
pub fn encode_frame(content: Bytes, level: u32) -> (Frame, Bytes) {
    let gzip = |bytes: &[u8]| {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::new(level));
        encoder
            .write_all(bytes)
            .and_then(|()| encoder.finish())
            .ok()
            .filter(|it| it.len() < bytes.len() - bytes.len() / 32)
    };
    let sample = content.get(content.len() / 2..content.len() / 2 + SAMPLE_BYTES);
    let is_promising = level > 0 && sample.is_none_or(|sample| gzip(sample).is_some());
    let crc = crc32c(&content).to_le_bytes();
    let encoded = is_promising.then(|| gzip(&content)).flatten().map_or(content, Bytes::from);
    (Frame { bytes: encoded.len() as u32, crc }, encoded)
}

/// Decompresses and verifies consecutive frames; `None` if any is corrupt.
#[must_use]
pub fn decode_frames(pointer: &TierPointer, frames: Range<usize>, mut stored: &[u8]) -> Option<Vec<Bytes>> {
    let decode = |index| {
        let (frame, length) = (pointer.frames[index], pointer.content_bytes(index));
        let encoded = stored.split_off(..frame.bytes as usize)?;
        let mut content = vec![0; length];
        if encoded.len() == length {
            content.copy_from_slice(encoded);
        } else {
            flate2::bufread::GzDecoder::new(encoded).read_exact(&mut content).ok()?;
        }
        (crc32c(&content).to_le_bytes() == frame.crc).then(|| content.into())
    };
    frames.map(decode).collect()
}
