//! The device map, which records the use of each segment of a volume. Layout:
//! docs/internals/format/volume.md.

use std::ops::RangeInclusive;

use stria_base::{
    VolumeId, checksum::crc32c_seeded, hash::hash64, limits::INLINE_BYTES_MAX, units::align_up,
};

use crate::space::superblock::HEADER_BYTES;

/// The base-2 logarithm of the segment size in bytes that is assumed for a volume whose superblock
/// cannot be read.
pub const SEGMENT_LOG2_DEFAULT: u32 = 26;
/// The base-2 logarithm of the size of the smallest segment: a log record of the longest key,
/// metadata and inline body fits into it.
pub const SEGMENT_LOG2_MIN: u32 = 17;
/// The base-2 logarithm of the size of the largest segment: the device map stores the end of a log
/// segment in 32 bits, one value of which means "open".
pub const SEGMENT_LOG2_MAX: u32 = 30;
/// Byte offsets in the volume of the two slots; each holds a copy of the device map.
pub const SLOT_OFFSETS: [u64; 2] = [1 << 20, 2 << 20];
/// The most bytes that one copy of the device map may take.
pub const SLOT_BYTES_MAX: u64 = 1 << 20;
/// The most segments that a volume can have: one copy of the device map has no space for more.
pub const SEGMENTS_MAX: usize = ((SLOT_BYTES_MAX as usize) - HEAD_BYTES) / ENTRY_BYTES;

/// The range of segment sizes for new volumes, as base-2 logarithms. Small segments waste less
/// space, because each volume keeps a few free, and are faster to prepare for the log. Large
/// segments need fewer map updates, which cost two writes per new segment.
const SEGMENT_LOG2_NEW: RangeInclusive<u32> = 23..=26;

const MAGIC: [u8; 8] = *b"STRIAMAP";
const HEAD_BYTES: usize = 64;
const ENTRY_BYTES: usize = 16;

const _: () =
    assert!(SLOT_OFFSETS[1] + SLOT_BYTES_MAX <= HEADER_BYTES - 8192, "slots end before the superblocks");
const _: () = assert!(1 << SEGMENT_LOG2_MIN > 2 * INLINE_BYTES_MAX, "a full record fits into any segment");

/// The use of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Segment {
    /// The segment is free.
    Free,
    /// The segment holds log.
    Log {
        /// The generation, which distinguishes this use of the segment as log from earlier ones.
        generation: u64,
        /// The length of the log in the segment in bytes, or `None` while the segment is open.
        end: Option<u32>,
    },
    /// The segment holds extents.
    Extents,
    /// The segment is a hole in the file, whose storage has been returned to the file system.
    Released,
}

/// The device map, which records the use of each segment of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeviceMap {
    /// The version of the map. Of the two copies, the higher version wins.
    pub seq: u64,
    /// The highest generation assigned before this version of the map. The segment that had it may
    /// since have been freed.
    pub generation_floor: u64,
    /// The use of each segment, by segment number.
    pub segments: Vec<Segment>,
}

/// How a volume is divided into segments. This is fixed when the volume is made, and kept in its
/// superblock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Geometry {
    segment_log2: u32,
}

impl Geometry {
    /// Chooses the geometry for a new volume that can grow to `bytes`. Segments are small enough
    /// that the few reserved ones waste little, and large enough that the map can describe four
    /// times this size if possible.
    #[must_use]
    pub fn for_room(bytes: u64) -> Self {
        let to_hold = |bytes: u64| bytes.div_ceil(SEGMENTS_MAX as u64).next_power_of_two().ilog2();
        let wanted =
            to_hold(bytes.saturating_mul(4)).clamp(*SEGMENT_LOG2_NEW.start(), *SEGMENT_LOG2_NEW.end());
        Self { segment_log2: wanted.max(to_hold(bytes)).min(SEGMENT_LOG2_MAX) }
    }

    /// A volume divided into segments of `1 << segment_log2` bytes; `None` outside
    /// `SEGMENT_LOG2_MIN` to `SEGMENT_LOG2_MAX`.
    pub fn new(segment_log2: u32) -> Option<Self> {
        (SEGMENT_LOG2_MIN..=SEGMENT_LOG2_MAX).contains(&segment_log2).then_some(Self { segment_log2 })
    }

    /// The base-2 logarithm of the size of a segment, as the superblock stores it.
    pub fn segment_log2(self) -> u32 {
        self.segment_log2
    }

    /// Bytes of one segment.
    pub fn segment_bytes(self) -> u64 {
        1 << self.segment_log2
    }

    /// Byte offset of a segment in its volume.
    pub fn offset(self, segment: u32) -> u64 {
        HEADER_BYTES + (u64::from(segment) << self.segment_log2)
    }

    /// The number of the segment that holds byte `offset` of the volume.
    pub fn segment_of(self, offset: u64) -> u32 {
        assert!(offset >= HEADER_BYTES, "{offset} is inside the volume header");
        ((offset - HEADER_BYTES) >> self.segment_log2) as u32
    }

    /// Splits a range of the volume at segment boundaries. Yields (segment number, offset, length)
    /// for each part.
    pub fn by_segment(self, start: u64, bytes: u64) -> impl Iterator<Item = (u32, u64, u64)> {
        let (mut start, end) = (start, start + bytes);
        std::iter::from_fn(move || {
            let segment = (start < end).then(|| self.segment_of(start))?;
            let part = (segment, start, end.min(self.offset(segment + 1)) - start);
            start += part.2;
            Some(part)
        })
    }
}

impl Default for Geometry {
    fn default() -> Self {
        Self { segment_log2: SEGMENT_LOG2_DEFAULT }
    }
}

fn seed(uuid: u128, volume: VolumeId) -> u64 {
    hash64(u64::from(volume.0), &uuid.to_le_bytes())
}

impl DeviceMap {
    /// All log segments, oldest first: number, generation, and bytes of log (`None` while the
    /// segment is open).
    pub(crate) fn log_segments(&self) -> Vec<(u32, u64, Option<u32>)> {
        let of = |(number, segment): (usize, &Segment)| match segment {
            Segment::Log { generation, end } => Some((number as u32, *generation, *end)),
            _ => None,
        };
        let mut found: Vec<_> = self.segments.iter().enumerate().filter_map(of).collect();
        found.sort_by_key(|(_, generation, _)| *generation);
        found
    }

    /// The number of segments of one `kind`.
    pub(crate) fn count(&self, kind: Segment) -> u64 {
        self.segments.iter().filter(|segment| **segment == kind).count() as u64
    }

    /// The highest generation that was ever given to a log segment.
    pub fn generation_high(&self) -> u64 {
        let generations = self.segments.iter().map(|segment| match segment {
            Segment::Log { generation, .. } => *generation,
            _ => 0,
        });
        generations.max().unwrap_or(0).max(self.generation_floor)
    }

    /// The bytes of the device map as stored, padded to a multiple of 4 KiB.
    pub fn encode(&self, uuid: u128, volume: VolumeId) -> Vec<u8> {
        assert!(self.segments.len() <= SEGMENTS_MAX);
        let mut out = vec![0u8; HEAD_BYTES];
        out[..8].copy_from_slice(&MAGIC);
        out[8..16].copy_from_slice(&self.seq.to_le_bytes());
        out[16..20].copy_from_slice(&(self.segments.len() as u32).to_le_bytes());
        out[24..32].copy_from_slice(&self.generation_high().to_le_bytes());
        for segment in &self.segments {
            let (kind, end, generation): (u32, u32, u64) = match segment {
                Segment::Free => (0, 0, 0),
                Segment::Log { generation, end } => (1, end.unwrap_or(u32::MAX), *generation),
                Segment::Extents => (2, 0, 0),
                Segment::Released => (3, 0, 0),
            };
            out.extend_from_slice(&kind.to_le_bytes());
            out.extend_from_slice(&end.to_le_bytes());
            out.extend_from_slice(&generation.to_le_bytes());
        }
        let crc = slot_crc(&out, uuid, volume);
        out[20..24].copy_from_slice(&crc.to_le_bytes());
        out.resize(align_up(out.len() as u64, 4096) as usize, 0);
        out
    }

    /// The size of a stored device map according to its unverified header, in bytes.
    pub fn bytes_claimed(head: &[u8; HEAD_BYTES]) -> usize {
        let count = u32::from_le_bytes([head[16], head[17], head[18], head[19]]) as usize;
        HEAD_BYTES + count.min(SEGMENTS_MAX) * ENTRY_BYTES
    }

    /// Decodes a stored copy of the device map; `None` when it fails verification.
    pub fn decode(bytes: &[u8], uuid: u128, volume: VolumeId) -> Option<Self> {
        let head = bytes.first_chunk::<HEAD_BYTES>()?;
        let u32_at = |at: usize| u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
        let u64_at = |at: usize| u64::from(u32_at(at)) | u64::from(u32_at(at + 4)) << 32;
        if head[..8] != MAGIC {
            return None;
        }
        let count = u32_at(16) as usize;
        let whole = bytes.get(..HEAD_BYTES + count.min(SEGMENTS_MAX + 1) * ENTRY_BYTES)?;
        if count > SEGMENTS_MAX || u32_at(20) != slot_crc(whole, uuid, volume) {
            return None;
        }
        let segments = (0..count).map(|i| {
            let at = HEAD_BYTES + i * ENTRY_BYTES;
            match u32_at(at) {
                0 => Some(Segment::Free),
                1 => Some(Segment::Log {
                    generation: u64_at(at + 8),
                    end: Some(u32_at(at + 4)).filter(|end| *end != u32::MAX),
                }),
                2 => Some(Segment::Extents),
                3 => Some(Segment::Released),
                _ => None,
            }
        });
        let segments = segments.collect::<Option<_>>()?;
        Some(Self { seq: u64_at(8), generation_floor: u64_at(24), segments })
    }
}

/// The checksum of a stored copy of the device map, over everything but the checksum itself.
fn slot_crc(slot: &[u8], uuid: u128, volume: VolumeId) -> u32 {
    let seed = seed(uuid, volume);
    crc32c_seeded(seed, &slot[..20]) ^ crc32c_seeded(seed.rotate_left(7), &slot[24..])
}

/// A log segment that the log is filling.
#[derive(Clone, Copy)]
pub(crate) struct OpenSegment {
    pub(crate) segment: u32,
    pub(crate) generation: u64,
    /// Bytes of log in the segment so far.
    pub(crate) end: u64,
}

/// The number of reserved segments that even checkpoints must leave for the log.
pub(crate) const RESERVED_LOG_SEGMENTS: u64 = 1;

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> DeviceMap {
        DeviceMap {
            seq: 8,
            generation_floor: 4,
            segments: vec![
                Segment::Log { generation: 3, end: Some(4096) },
                Segment::Free,
                Segment::Extents,
                Segment::Log { generation: 4, end: None },
            ],
        }
    }

    #[test]
    fn survives_encoding_and_sees_any_flipped_bit() {
        let map = sample();
        let bytes = map.encode(5, VolumeId(1));
        assert_eq!(DeviceMap::decode(&bytes, 5, VolumeId(1)), Some(map.clone()));
        assert_eq!(map.generation_high(), 4);
        assert_eq!(DeviceMap::decode(&bytes, 6, VolumeId(1)), None);
        assert_eq!(DeviceMap::decode(&bytes, 5, VolumeId(2)), None);
        for at in 0..HEAD_BYTES + 4 * ENTRY_BYTES {
            let mut corrupted = bytes.clone();
            corrupted[at] ^= 1;
            assert_eq!(DeviceMap::decode(&corrupted, 5, VolumeId(1)), None, "byte {at}");
        }
    }

    #[test]
    fn segments_and_offsets_agree() {
        let geometry = Geometry::default();
        for segment in [0, 1, 77] {
            assert_eq!(geometry.segment_of(geometry.offset(segment)), segment);
            assert_eq!(geometry.segment_of(geometry.offset(segment) + geometry.segment_bytes() - 1), segment);
        }
        assert_eq!((Geometry::new(16), Geometry::new(31)), (None, None));
    }
}
