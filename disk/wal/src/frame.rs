//! Log frame headers, and the checksums that bind a frame to its location.

use stria_base::{
    checksum::{Crc32c, crc32c_seeded, seed_crc},
    hash::hash64,
    units::align_up,
};

/// Log frames begin at multiples of this many bytes.
pub const FRAME_ALIGN: u64 = 4096;
/// Bytes of the header of a log frame, before the records.
pub const FRAME_HEADER_BYTES: usize = 64;

const MAGIC: u32 = u32::from_le_bytes(*b"SWF1");
const CRC_AT: usize = 60;

const _: () = assert!(CRC_AT + 4 == FRAME_HEADER_BYTES);

/// The seed of a frame's checksums. It is derived from the frame's location, so the frame is
/// invalid anywhere else.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seed(u64);

impl Seed {
    /// The seed of the frame at byte `offset` of `volume` in the store `uuid`.
    #[must_use]
    pub fn new(uuid: u128, volume: u16, offset: u64) -> Self {
        let mut place = [0u8; 18];
        place[..16].copy_from_slice(&uuid.to_le_bytes());
        place[16..].copy_from_slice(&volume.to_le_bytes());
        Self(hash64(offset, &place))
    }
}

/// The header of a log frame: its position in the log, and the length and checksum of its records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FrameHeader {
    /// The number of records in the frame; 0 for a marker, which only proves that earlier frames
    /// are durable.
    pub count: u32,
    /// The generation of the log segment that the frame was written in.
    pub generation: u64,
    /// The number of the frame in the log.
    pub seq: u64,
    /// [`FrameHeader::hash`] of the frame before this one.
    pub prev_hash: u64,
    /// The number of the last frame that was known to be durable when this frame was written.
    pub durable_upto: u64,
    /// Bytes of the frame's records.
    pub payload_bytes: u32,
    /// The unseeded checksum of the frame's records, see [`FrameHeader::of_payload`].
    pub payload_crc: u32,
    /// Bytes of the predecessor's [outline](crate::OutlineBuilder), which follows the records.
    pub outline_bytes: u32,
}

impl FrameHeader {
    /// The size of the frame in its segment, with header and padding.
    #[must_use]
    pub fn frame_bytes(&self) -> u64 {
        frame_bytes(u64::from(self.payload_bytes) + u64::from(self.outline_bytes))
    }

    /// Sets length and checksum of the frame's records, which are given in pieces.
    pub fn of_payload<'a>(&mut self, pieces: impl Iterator<Item = &'a [u8]>) {
        let (mut crc, mut bytes) = (Crc32c::default(), 0usize);
        for piece in pieces {
            crc.update(piece);
            bytes += piece.len();
        }
        self.payload_bytes = u32::try_from(bytes).expect("a frame is bounded far below 4 GiB");
        self.payload_crc = crc.finish();
    }

    /// Encodes the header for the location from which `seed` was derived.
    #[must_use]
    pub fn encode(&self, seed: Seed) -> [u8; FRAME_HEADER_BYTES] {
        let mut out = [0u8; FRAME_HEADER_BYTES];
        out[..4].copy_from_slice(&MAGIC.to_le_bytes());
        out[4..8].copy_from_slice(&self.count.to_le_bytes());
        out[8..16].copy_from_slice(&self.generation.to_le_bytes());
        out[16..24].copy_from_slice(&self.seq.to_le_bytes());
        out[24..32].copy_from_slice(&self.prev_hash.to_le_bytes());
        out[32..40].copy_from_slice(&self.durable_upto.to_le_bytes());
        out[40..44].copy_from_slice(&self.payload_bytes.to_le_bytes());
        out[44..48].copy_from_slice(&seed_crc(seed.0, self.payload_crc).to_le_bytes());
        out[48..52].copy_from_slice(&self.outline_bytes.to_le_bytes());
        let crc = crc32c_seeded(seed.0, &out[..CRC_AT]);
        out[CRC_AT..].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Decodes a frame header, or returns `None` if it is invalid. `seed` is derived from the
    /// offset, volume and store, so a header copied from elsewhere is invalid.
    #[must_use]
    pub fn decode(bytes: &[u8], seed: Seed) -> Option<Self> {
        let head = bytes.first_chunk::<FRAME_HEADER_BYTES>()?;
        let u32_at = |at: usize| u32::from_le_bytes([head[at], head[at + 1], head[at + 2], head[at + 3]]);
        let u64_at = |at: usize| u64::from(u32_at(at)) | u64::from(u32_at(at + 4)) << 32;
        if u32_at(0) != MAGIC || u32_at(CRC_AT) != crc32c_seeded(seed.0, &head[..CRC_AT]) {
            return None;
        }
        Some(Self {
            count: u32_at(4),
            generation: u64_at(8),
            seq: u64_at(16),
            prev_hash: u64_at(24),
            durable_upto: u64_at(32),
            payload_bytes: u32_at(40),
            payload_crc: seed_crc(seed.0, u32_at(44)),
            outline_bytes: u32_at(48),
        })
    }

    /// Whether `bytes` look like the expected header, even if it is damaged: at least two of
    /// `generation`, `seq` and `prev_hash` match. A header from an earlier use of the segment does
    /// not qualify, because both its generation and its sequence number differ.
    #[must_use]
    pub fn is_remnant(bytes: &[u8], generation: u64, seq: u64, prev_hash: u64) -> bool {
        let is_intact = |(at, field): &(usize, u64)| bytes.get(*at..at + 8) == Some(&field.to_le_bytes());
        [(8, generation), (16, seq), (24, prev_hash)].into_iter().filter(is_intact).count() >= 2
    }

    /// The hash of this frame, which the next frame carries as `prev_hash`.
    #[must_use]
    pub fn hash(&self) -> u64 {
        let mut bytes = [0u8; 32];
        bytes[..8].copy_from_slice(&self.seq.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.generation.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.prev_hash.to_le_bytes());
        bytes[24..28].copy_from_slice(&self.payload_bytes.to_le_bytes());
        bytes[28..].copy_from_slice(&self.payload_crc.to_le_bytes());
        hash64(0x5374_7269_6157_616c, &bytes)
    }
}

/// The size of a frame with `payload_bytes` of records in its segment.
#[must_use]
pub fn frame_bytes(payload_bytes: u64) -> u64 {
    align_up(FRAME_HEADER_BYTES as u64 + payload_bytes, FRAME_ALIGN)
}

/// A log frame that was decoded and verified.
#[derive(Clone, Copy, Debug)]
pub struct Frame<'a> {
    /// The header of the frame.
    pub header: FrameHeader,
    /// The records of the frame, as bytes.
    pub payload: &'a [u8],
}

/// Decodes the frame at the start of `bytes`. Returns `None` unless it is complete, valid and of
/// `generation`.
#[must_use]
pub fn decode_frame(bytes: &[u8], seed: Seed, generation: u64) -> Option<Frame<'_>> {
    let header = FrameHeader::decode(bytes, seed)?;
    if header.generation != generation {
        return None;
    }
    let payload = bytes.get(FRAME_HEADER_BYTES..FRAME_HEADER_BYTES + header.payload_bytes as usize)?;
    (stria_base::checksum::crc32c(payload) == header.payload_crc).then_some(Frame { header, payload })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> (FrameHeader, Vec<u8>, Seed) {
        let payload = vec![3u8; 5000];
        let mut header = FrameHeader {
            count: 2,
            generation: 9,
            seq: 77,
            prev_hash: 1,
            durable_upto: 76,
            ..FrameHeader::default()
        };
        header.of_payload([&payload[..100], &payload[100..]].into_iter());
        let seed = Seed::new(42, 3, 8192);
        let mut bytes = header.encode(seed).to_vec();
        bytes.extend_from_slice(&payload);
        bytes.resize(frame_bytes(5000) as usize, 0);
        (header, bytes, seed)
    }

    #[test]
    fn decodes_only_where_it_was_written() {
        let (header, bytes, seed) = sample();
        assert_eq!(decode_frame(&bytes, seed, 9).map(|f| f.header), Some(header));
        assert!(decode_frame(&bytes, Seed::new(42, 3, 4096), 9).is_none(), "another offset");
        assert!(decode_frame(&bytes, Seed::new(42, 2, 8192), 9).is_none(), "another volume");
        assert!(decode_frame(&bytes, Seed::new(43, 3, 8192), 9).is_none(), "another store");
        assert!(decode_frame(&bytes, seed, 8).is_none(), "an earlier use of the segment");
    }

    #[test]
    fn any_flipped_bit_is_seen() {
        let (_, bytes, seed) = sample();
        for at in 0..FRAME_HEADER_BYTES + 5000 {
            let mut corrupted = bytes.clone();
            corrupted[at] ^= 1 << (at % 8);
            assert!(decode_frame(&corrupted, seed, 9).is_none(), "byte {at}");
        }
    }

    #[test]
    fn any_truncation_is_seen() {
        let (_, bytes, seed) = sample();
        for end in 0..FRAME_HEADER_BYTES + 5000 {
            assert!(decode_frame(&bytes[..end], seed, 9).is_none());
        }
    }
}
