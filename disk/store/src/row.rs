//! Rows, and the bodies and extents that they reference. Stored layout:
//! docs/internals/format/rows.md.

use serde::{Deserialize, Serialize};
use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use stria_base::{
    DataId, Hlc, MIB, VolumeId,
    checksum::Crc32c,
    limits::{EXTENT_BYTES_MAX, INLINE_BYTES_MAX},
};
use stria_wal::{BodyKind, INLINE_HEADER_BYTES, InlineHeader};

use crate::ReadRange;

/// A contiguous range of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Extent {
    /// The volume that holds the range.
    pub volume: VolumeId,
    /// Byte offset of the range in the volume, a multiple of 4 KiB.
    pub offset: u64,
    /// Length of the range in bytes, a multiple of 4 KiB; at most 4 MiB for a body.
    pub bytes: u32,
}

/// Maps the byte range `at..at + bytes` of a body or run onto its `extents`. Yields pieces of at
/// most `most` bytes as (volume, offset, length). Stops early at the end of the extents.
pub(crate) fn pieces(
    extents: &[Extent],
    at: u64,
    bytes: u64,
    most: u64,
) -> impl Iterator<Item = (VolumeId, u64, u64)> {
    let end = at.saturating_add(bytes);
    let starts = extents.iter().scan(0, |next, extent| {
        let start = *next;
        *next += u64::from(extent.bytes);
        Some((start, extent))
    });
    starts.flat_map(move |(start, extent)| {
        let (from, to) = (at.max(start), end.min(start + u64::from(extent.bytes)));
        let firsts = (from..to.max(from)).step_by(most.max(1) as usize);
        firsts.map(move |first| (extent.volume, extent.offset + (first - start), most.min(to - first)))
    })
}

/// Space allocated for a body that no row references yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Allocation {
    /// The extents of this space, in the order in which the body fills them.
    pub extents: Vec<Extent>,
}

/// The location of a body in extents, and its checksums.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExtentBody {
    /// The drive on whose volumes the extents are; 0 for this one. Not stored.
    #[serde(rename = "node")]
    pub drive: u16,
    /// The id of the body.
    pub id: DataId,
    /// The size of the body, in bytes.
    pub bytes: u64,
    /// The base-2 logarithm of the checksum block size.
    pub block_log2: u8,
    /// The extents that hold the body, in order.
    pub extents: Vec<Extent>,
    /// The block that the first of `crcs` belongs to. It is 0 in a row, and is not stored.
    pub first_block: u32,
    /// The checksum of each block of the body, or of those that a [`ReadRange`] has selected.
    pub crcs: Vec<u32>,
}

/// Bodies up to this size use small checksum blocks, and larger bodies use large ones.
pub(crate) const SMALL_BLOCK_BODY_BYTES_MAX: u64 = 64 * MIB;
pub(crate) const BLOCK_LOG2_SMALL: u8 = 16;
const BLOCK_LOG2_LARGE: u8 = 20;
const DESCRIPTION_HEADER_BYTES: usize = 40;
const EXTENT_BYTES: usize = 16;

const _: () = assert!(EXTENT_BYTES_MAX.is_multiple_of(1 << BLOCK_LOG2_LARGE), "a piece holds whole blocks");
const _: () = assert!(INLINE_BYTES_MAX < u32::MAX as u64);

/// The base-2 logarithm of the checksum block for a body of `bytes`: small blocks make small reads
/// cheap, large ones keep the rows of large bodies small (64 KiB: 1/16384 of the body in memory; 1
/// MiB: 1/262144).
#[must_use]
pub fn block_log2(bytes: u64) -> u8 {
    if bytes <= SMALL_BLOCK_BODY_BYTES_MAX { BLOCK_LOG2_SMALL } else { BLOCK_LOG2_LARGE }
}

fn covers(first_block: u32, crcs: &[u32], block_log2: u8, range: Range<u64>) -> bool {
    let first = u64::from(first_block);
    (first << block_log2) <= range.start && range.end <= ((first + crcs.len() as u64) << block_log2)
}

impl ExtentBody {
    /// Whether this description can verify the bytes `range` of the body.
    #[must_use]
    pub fn has_checksums(&self, range: Range<u64>) -> bool {
        covers(self.first_block, &self.crcs, self.block_log2, range)
    }

    /// The description of the body as stored in a log record.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(
            DESCRIPTION_HEADER_BYTES + self.extents.len() * EXTENT_BYTES + self.crcs.len() * 4,
        );
        out.extend_from_slice(&self.id.0.to_le_bytes());
        out.extend_from_slice(&self.bytes.to_le_bytes());
        out.extend_from_slice(&u32::from(self.block_log2).to_le_bytes());
        out.extend_from_slice(&(self.extents.len() as u32).to_le_bytes());
        out.extend_from_slice(&(self.crcs.len() as u32).to_le_bytes());
        out.extend_from_slice(&[0; 4]);
        for extent in &self.extents {
            out.extend_from_slice(&extent.volume.0.to_le_bytes());
            out.extend_from_slice(&[0; 2]);
            out.extend_from_slice(&extent.bytes.to_le_bytes());
            out.extend_from_slice(&extent.offset.to_le_bytes());
        }
        for crc in &self.crcs {
            out.extend_from_slice(&crc.to_le_bytes());
        }
        out
    }

    /// The body length recorded in a valid encoded extent list, in bytes.
    pub(crate) fn described_bytes(description: &[u8]) -> u64 {
        u64::from_le_bytes(description[16..24].try_into().expect("eight bytes"))
    }

    /// Decodes the stored description of a body in extents; `None` when it is malformed or its
    /// numbers do not fit together.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let covers_body =
            |body: &Self| body.extents.iter().map(|e| u64::from(e.bytes)).sum::<u64>() >= body.bytes;
        Self::decode_description(bytes, ReadRange::All).filter(covers_body)
    }

    pub(crate) fn decode_description(bytes: &[u8], range: ReadRange) -> Option<Self> {
        let head = bytes.first_chunk::<DESCRIPTION_HEADER_BYTES>()?;
        let u32_at = |at: usize| u32::from_le_bytes([head[at], head[at + 1], head[at + 2], head[at + 3]]);
        let extent_count = u32_at(28) as usize;
        let crc_count = u32_at(32) as usize;
        let wanted = DESCRIPTION_HEADER_BYTES
            .checked_add(extent_count.checked_mul(EXTENT_BYTES)?)?
            .checked_add(crc_count.checked_mul(4)?)?;
        if bytes.len() != wanted {
            return None;
        }
        let (extents, crcs) = bytes[DESCRIPTION_HEADER_BYTES..].split_at(extent_count * EXTENT_BYTES);
        let (extents, crcs) = (extents.as_chunks::<EXTENT_BYTES>().0, crcs.as_chunks::<4>().0);
        let mut body = Self {
            drive: 0,
            id: DataId(u128::from_le_bytes(head[..16].try_into().ok()?)),
            bytes: u64::from_le_bytes(head[16..24].try_into().ok()?),
            block_log2: u8::try_from(u32_at(24)).ok()?,
            extents: extents
                .iter()
                .map(|e| Extent {
                    volume: VolumeId(u16::from_le_bytes([e[0], e[1]])),
                    bytes: u32::from_le_bytes([e[4], e[5], e[6], e[7]]),
                    offset: u64::from_le_bytes([e[8], e[9], e[10], e[11], e[12], e[13], e[14], e[15]]),
                })
                .collect(),
            first_block: 0,
            crcs: Vec::new(),
        };
        if !body.is_consistent(crc_count) {
            return None;
        }
        let blocks = range.blocks(body.bytes, body.block_log2);
        body.first_block = blocks.start as u32;
        body.crcs = crcs[blocks].iter().map(|crc| u32::from_le_bytes(*crc)).collect();
        Some(body)
    }

    /// Bytes of the body that one checksum covers.
    #[must_use]
    pub fn block_bytes(&self) -> u64 {
        1 << self.block_log2
    }

    fn is_consistent(&self, crc_count: usize) -> bool {
        let blocks_fit = (12..=26).contains(&self.block_log2)
            && self.bytes.div_ceil(self.block_bytes()) == crc_count as u64;
        let aligned = self.extents.iter().all(|e| {
            e.offset.is_multiple_of(4096)
                && e.bytes.is_multiple_of(4096)
                && e.bytes > 0
                && e.offset.checked_add(u64::from(e.bytes)).is_some()
        });
        let whole_blocks =
            self.extents.iter().rev().skip(1).all(|e| u64::from(e.bytes).is_multiple_of(self.block_bytes()));
        blocks_fit && aligned && whole_blocks
    }
}

/// The most members of a pack.
pub const PACK_MEMBERS_MAX: usize = 512;
/// The offset in a description of the word that says whether a [`PackMember`] follows it.
const FORM_OFFSET: usize = 36;
const FORM_MEMBER: [u8; 4] = 1_u32.to_le_bytes();

/// The place of a small body in a *pack*, which is a coded body that no row references as a whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackMember {
    /// The id of the pack.
    pub pack: DataId,
    /// The length of the pack in bytes.
    pub pack_bytes: u32,
    /// The offset of the body in the pack, in bytes.
    pub offset: u32,
    /// The number of the member's bit in the pack's layout row, below [`PACK_MEMBERS_MAX`].
    pub number: u16,
}

impl PackMember {
    const STORED_BYTES: usize = 26;

    fn append_to(&self, description: &mut Vec<u8>) {
        description[FORM_OFFSET..][..4].copy_from_slice(&FORM_MEMBER);
        description.extend(self.pack.0.to_le_bytes());
        description.extend(self.pack_bytes.to_le_bytes());
        description.extend(self.offset.to_le_bytes());
        description.extend(self.number.to_le_bytes());
    }

    /// Splits the description of a coded body into its common part and its place in a pack.
    /// Returns `None` if it is too short, or has an unknown form.
    pub(crate) fn split(description: &[u8]) -> Option<(&[u8], Option<Self>)> {
        match *description.get(FORM_OFFSET..)?.first_chunk()? {
            [0, 0, 0, 0] => return Some((description, None)),
            FORM_MEMBER => {}
            _ => return None,
        }
        let (common, stored) = description.split_last_chunk::<{ Self::STORED_BYTES }>()?;
        let member = Self {
            pack: DataId(u128::from_le_bytes(*stored.first_chunk()?)),
            pack_bytes: u32::from_le_bytes(*stored[16..].first_chunk()?),
            offset: u32::from_le_bytes(*stored[20..].first_chunk()?),
            number: u16::from_le_bytes(*stored[24..].first_chunk()?),
        };
        Some((common, Some(member)))
    }

    fn is_valid_for(&self, body_bytes: u64) -> bool {
        usize::from(self.number) < PACK_MEMBERS_MAX
            && u64::from(self.offset).saturating_add(body_bytes) <= self.pack_bytes.into()
    }
}

/// The length and the checksums of an erasure-coded body. A layout row lists its fragments.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CodedBody {
    /// The id of the body.
    pub id: DataId,
    /// The size of the body, in bytes.
    pub bytes: u64,
    /// The base-2 logarithm of the checksum block size.
    pub block_log2: u8,
    /// The block that the first of `crcs` belongs to. It is 0 in a row, and is not stored.
    pub first_block: u32,
    /// The checksum of each block of the body, or of those that a [`ReadRange`] has selected.
    pub crcs: Vec<u32>,
    /// Set if the body is part of a pack, and has no fragments of its own.
    pub member: Option<PackMember>,
}

impl CodedBody {
    /// The id of the layout row that lists the fragments: that of the body, or of its pack.
    #[must_use]
    pub fn layout_id(&self) -> DataId {
        self.member.map_or(self.id, |member| member.pack)
    }

    /// Whether this description can verify the bytes `range` of the body.
    #[must_use]
    pub fn has_checksums(&self, range: Range<u64>) -> bool {
        covers(self.first_block, &self.crcs, self.block_log2, range)
    }

    /// The description of the body as stored in a log record: that of a body without extents.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let Self { id, bytes, block_log2, first_block, crcs, member } = self.clone();
        let mut description =
            ExtentBody { drive: 0, id, bytes, block_log2, extents: Vec::new(), first_block, crcs }.encode();
        if let Some(member) = member {
            member.append_to(&mut description);
        }
        description
    }

    /// Decodes the stored description; `None` when it is malformed.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        Self::decode_range(bytes, ReadRange::All)
    }

    pub(crate) fn decode_range(bytes: &[u8], range: ReadRange) -> Option<Self> {
        let (common, member) = PackMember::split(bytes)?;
        let ExtentBody { id, bytes, block_log2, extents, first_block, crcs, .. } =
            ExtentBody::decode_description(common, range)?;
        let is_valid = extents.is_empty() && bytes > 0 && member.is_none_or(|it| it.is_valid_for(bytes));
        is_valid.then_some(Self { id, bytes, block_log2, first_block, crcs, member })
    }

    /// A checksum of the whole body: the CRC32C of its block checksums.
    #[must_use]
    pub fn checksum(&self) -> u32 {
        let mut checksum = Crc32c::default();
        self.crcs.iter().for_each(|crc| checksum.update(&crc.to_le_bytes()));
        checksum.finish()
    }
}

/// A change to one row.
#[derive(Clone, Debug)]
pub enum Change {
    /// Inserts or replaces the row.
    Put {
        /// The key of the row.
        key: Box<[u8]>,
        /// The metadata of the row.
        meta: Box<[u8]>,
        /// The body of the row.
        body: NewBody,
    },
    /// Deletes the row.
    Delete {
        /// The key of the row that is deleted.
        key: Box<[u8]>,
    },
}

impl Change {
    /// The key of the row that this change makes, replaces or deletes.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        let (Self::Put { key, .. } | Self::Delete { key }) = self;
        key
    }
}

/// The body of a row being written.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum NewBody {
    /// The row has no body.
    None,
    /// The body goes into the log with the row.
    Inline {
        /// The id of the body.
        id: DataId,
        /// The bytes of the body, by convention at most 32 KiB. They must not be part of an I/O
        /// buffer, because replication may keep them for a long time.
        bytes: Bytes,
    },
    /// The body is already durable in extents. If the replaced row has the same body id, the
    /// extents are kept and only the metadata changes.
    Extents(Box<ExtentBody>),
    /// The body is already durable in fragments.
    Coded {
        /// The length and the checksums of the body.
        body: Box<CodedBody>,
        /// Set if no row has referenced the body yet: bit `i` says that fragment `i` is durable.
        /// The engine records this in the layout row, and the store ignores it.
        sealed: Option<u32>,
    },
}

impl NewBody {
    /// The extents that the body occupies on this drive.
    #[must_use]
    pub fn extents(&self) -> &[Extent] {
        if let Self::Extents(body) = self { &body.extents } else { &[] }
    }
}

/// Where an inline body is in the log, and its checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InlineRef {
    /// The id of the body.
    pub id: DataId,
    /// The volume whose log holds the body.
    pub volume: VolumeId,
    /// The size of the body, in bytes.
    pub bytes: u32,
    /// The checksum of the body.
    pub crc: u32,
    /// Byte offset of the body in the volume.
    pub offset: u64,
}

/// The location of a row's body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BodyRef {
    /// The row has no body.
    None,
    /// The body is in the log, in the row's record.
    Inline(InlineRef),
    /// The body is in extents.
    Extents(Arc<ExtentBody>),
    /// The body is erasure coded. Its fragments are rows of local PGs, mostly on other drives.
    Coded(Arc<CodedBody>),
}

impl BodyRef {
    /// The id of the body, if there is one.
    #[must_use]
    pub fn id(&self) -> Option<DataId> {
        match self {
            Self::None => None,
            Self::Inline(inline) => Some(inline.id),
            Self::Extents(body) => Some(body.id),
            Self::Coded(body) => Some(body.id),
        }
    }
}

/// A row of the index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// The PG sequence number of the change that wrote the row.
    pub seq: u64,
    /// The timestamp of the change that wrote the row.
    pub hlc: Hlc,
    /// The metadata of the row, opaque bytes for the store.
    pub meta: Box<[u8]>,
    /// The location of the row's body.
    pub body: BodyRef,
    /// Where the row's record is in the log.
    pub location: LogLocation,
}

/// The log segment that holds a row's record, and the bytes that the row takes there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogLocation {
    /// The volume that holds the log segment.
    pub volume: VolumeId,
    /// The number of the log segment.
    pub segment: u32,
    /// The size of the change of the row in its log record.
    pub bytes: u32,
}

/// Builds the row that a change writes. Returns `None` if its extent list is malformed, which the
/// record's checksum rules out.
pub(crate) fn row_of(change: &stria_wal::Change<'_>, location: LogLocation, payload_at: u64) -> Option<Row> {
    let body = match change.body_kind {
        BodyKind::None => BodyRef::None,
        BodyKind::Inline => {
            let (header, bytes) = InlineHeader::split(change.body)?;
            BodyRef::Inline(InlineRef {
                id: header.id,
                volume: location.volume,
                bytes: bytes.len() as u32,
                crc: header.crc,
                offset: payload_at + (change.body_at + INLINE_HEADER_BYTES) as u64,
            })
        }
        BodyKind::Extents => BodyRef::Extents(Arc::new(ExtentBody::decode(change.body)?)),
        BodyKind::Coded => BodyRef::Coded(Arc::new(CodedBody::decode(change.body)?)),
    };
    Some(Row { seq: change.seq, hlc: change.hlc, meta: change.meta.into(), body, location })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn body() -> ExtentBody {
        let extent = |offset, bytes| Extent { volume: VolumeId(1), offset, bytes };
        ExtentBody {
            drive: 0,
            id: DataId(77),
            bytes: 131_073,
            block_log2: 16,
            extents: vec![extent(4096, 131_072), extent(1 << 30, 4096)],
            first_block: 0,
            crcs: vec![1, 2, 3],
        }
    }

    #[test]
    fn pieces_are_where_the_bytes_are() {
        let extents = body().extents;
        let found = |at, bytes, most| -> Vec<(u64, u64)> {
            pieces(&extents, at, bytes, most).map(|(_, offset, bytes)| (offset, bytes)).collect()
        };
        assert_eq!(found(0, u64::MAX, 1 << 20), [(4096, 131_072), (1 << 30, 4096)]);
        assert_eq!(found(131_071, 2, 9), [(4096 + 131_071, 1), (1 << 30, 1)]);
        assert_eq!(found(10, 100, 60), [(4106, 60), (4166, 40)]);
        assert_eq!(found(131_072, 1, 1), [(1 << 30, 1)]);
        assert_eq!(found(135_168, 1, 1), []);
    }

    #[test]
    fn survives_encoding() {
        let bytes = body().encode();
        assert_eq!(ExtentBody::decode(&bytes), Some(body()));
        for end in 0..bytes.len() {
            assert_eq!(ExtentBody::decode(&bytes[..end]), None);
        }
    }

    #[test]
    fn a_member_lies_within_its_pack() {
        let member = PackMember { pack: DataId(9), pack_bytes: 8192, offset: 3192, number: 511 };
        let body = |member| CodedBody {
            id: DataId(7),
            bytes: 5_000,
            block_log2: 16,
            first_block: 0,
            crcs: vec![1],
            member: Some(member),
        };
        let stored = body(member).encode();
        let place = "0900000000000000000000000000000000200000780c0000ff01";
        assert_eq!(const_hex::encode(&stored[FORM_OFFSET..]), format!("0100000001000000{place}"));
        assert_eq!(CodedBody::decode(&stored), Some(body(member)));
        assert!((0..stored.len()).all(|end| CodedBody::decode(&stored[..end]).is_none()));
        for outside in [PackMember { offset: 3193, ..member }, PackMember { number: 512, ..member }] {
            assert_eq!(CodedBody::decode(&body(outside).encode()), None);
        }
    }

    #[test]
    fn numbers_that_do_not_fit_together_are_refused() {
        let broken = [
            ExtentBody { crcs: vec![1, 2], ..body() },
            ExtentBody { bytes: 1 << 40, ..body() },
            ExtentBody { block_log2: 63, ..body() },
            ExtentBody { extents: vec![Extent { volume: VolumeId(0), offset: 1, bytes: 1 << 20 }], ..body() },
        ];
        for body in broken {
            assert_eq!(ExtentBody::decode(&body.encode()), None, "{body:?}");
        }
    }
}
