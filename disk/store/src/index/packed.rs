//! The in-memory encoding of a row: one byte string with varint fields.
//!
//! Invariant: [`RowView::of`] decodes what [`pack`] wrote. These bytes never leave the process.
//! Owned by one shard.

use std::sync::Arc;

use stria_base::{DataId, Hlc, VolumeId};

use crate::{
    ReadRange,
    index::leaf::{put_varint, take_varint},
    row::{BodyRef, CodedBody, ExtentBody, InlineRef, LogLocation, PackMember, Row},
};

const NONE: u8 = 0;
const INLINE: u8 = 1;
const EXTENTS: u8 = 2;
const CODED: u8 = 3;

/// A borrowed view of a row in the index.
#[derive(Clone, Copy, Debug)]
pub struct RowView<'a> {
    /// The PG sequence number of the change that wrote the row.
    pub seq: u64,
    /// The timestamp of the change that wrote the row.
    pub hlc: Hlc,
    /// The metadata of the row, opaque bytes for the store.
    pub meta: &'a [u8],
    /// Where the row's record is in the log.
    pub location: LogLocation,
    body: BodyView<'a>,
}

#[derive(Clone, Copy, Debug)]
enum BodyView<'a> {
    None,
    Inline(InlineRef),
    /// An inline body on this volume, as [`pack`] wrote it. Most scans never decode it.
    PackedInline(VolumeId, &'a [u8]),
    Extents(&'a Arc<ExtentBody>),
    /// The body is in extents, which are described by the same bytes as in a log record.
    Described(&'a [u8]),
    Coded(&'a Arc<CodedBody>),
    /// The body is erasure coded, and is described by the same bytes as in a log record.
    DescribedCoded(&'a [u8]),
}

impl RowView<'_> {
    /// The location of the row's body. This is cheap, except that an extent list has to be decoded.
    ///
    /// # Panics
    /// Never: every extent list was decoded once before it entered the index.
    #[must_use]
    pub fn body(&self) -> BodyRef {
        match self.body {
            BodyView::None => BodyRef::None,
            BodyView::Inline(inline) => BodyRef::Inline(inline),
            BodyView::PackedInline(volume, bytes) => BodyRef::Inline(unpack_inline(volume, bytes)),
            BodyView::Extents(body) => BodyRef::Extents(body.clone()),
            BodyView::Described(bytes) => {
                BodyRef::Extents(Arc::new(ExtentBody::decode(bytes).expect("encoded by this process")))
            }
            BodyView::Coded(body) => BodyRef::Coded(body.clone()),
            BodyView::DescribedCoded(bytes) => {
                BodyRef::Coded(Arc::new(CodedBody::decode(bytes).expect("encoded by this process")))
            }
        }
    }

    /// Like [`Self::body`], but may omit the checksums that a read of `range` does not need. The
    /// result must not be stored in a row.
    ///
    /// # Panics
    /// As [`Self::body`].
    #[must_use]
    #[inline]
    pub fn body_for(&self, range: ReadRange) -> BodyRef {
        match self.body {
            _ if range == ReadRange::All => self.body(),
            BodyView::Described(bytes) => {
                let body = ExtentBody::decode_description(bytes, range);
                BodyRef::Extents(Arc::new(body.expect("encoded by this process")))
            }
            BodyView::DescribedCoded(bytes) => {
                let body = CodedBody::decode_range(bytes, range);
                BodyRef::Coded(Arc::new(body.expect("encoded by this process")))
            }
            BodyView::Extents(body) => {
                let blocks = range.blocks(body.bytes, body.block_log2);
                BodyRef::Extents(Arc::new(ExtentBody {
                    extents: body.extents.clone(),
                    first_block: blocks.start as u32,
                    crcs: body.crcs[blocks].to_vec(),
                    ..**body
                }))
            }
            BodyView::Coded(body) => {
                let blocks = range.blocks(body.bytes, body.block_log2);
                BodyRef::Coded(Arc::new(CodedBody {
                    first_block: blocks.start as u32,
                    crcs: body.crcs[blocks].to_vec(),
                    ..**body
                }))
            }
            _ => self.body(),
        }
    }

    /// The id of the row's body, if that is erasure coded.
    #[must_use]
    pub fn coded_body_id(&self) -> Option<DataId> {
        match self.body {
            BodyView::Coded(body) => Some(body.id),
            BodyView::DescribedCoded(bytes) => bytes.first_chunk().map(|id| DataId(u128::from_le_bytes(*id))),
            _ => None,
        }
    }

    /// The place of the row's body in a pack, if it is in one.
    #[must_use]
    pub fn pack_member(&self) -> Option<PackMember> {
        match self.body {
            BodyView::Coded(body) => body.member,
            BodyView::DescribedCoded(bytes) => PackMember::split(bytes)?.1,
            _ => None,
        }
    }

    /// Whether the row's body is in extents.
    #[must_use]
    pub fn has_extents(&self) -> bool {
        matches!(self.body, BodyView::Extents(_) | BodyView::Described(_))
    }

    /// Length of the row's body as it is stored, in bytes; 0 without a body.
    #[must_use]
    pub fn body_bytes(&self) -> u64 {
        match self.body {
            BodyView::None => 0,
            BodyView::Inline(inline) => inline.bytes.into(),
            BodyView::PackedInline(volume, bytes) => unpack_inline(volume, bytes).bytes.into(),
            BodyView::Extents(body) => body.bytes,
            BodyView::Coded(body) => body.bytes,
            BodyView::Described(bytes) | BodyView::DescribedCoded(bytes) => {
                ExtentBody::described_bytes(bytes)
            }
        }
    }

    /// An owned copy of the row.
    #[must_use]
    pub fn to_row(&self) -> Row {
        let Self { seq, hlc, meta, location, .. } = *self;
        Row { seq, hlc, meta: meta.into(), body: self.body(), location }
    }
}

impl Row {
    /// A borrowed view of the row, in the form that the index returns.
    #[must_use]
    pub fn view(&self) -> RowView<'_> {
        let body = match &self.body {
            BodyRef::None => BodyView::None,
            BodyRef::Inline(inline) => BodyView::Inline(*inline),
            BodyRef::Extents(body) => BodyView::Extents(body),
            BodyRef::Coded(body) => BodyView::Coded(body),
        };
        RowView { seq: self.seq, hlc: self.hlc, meta: &self.meta, location: self.location, body }
    }
}

/// Appends the packed bytes of a row to `out`.
///
/// # Panics
/// When an inline body is on another volume than its record.
pub(crate) fn pack(row: &RowView<'_>, out: &mut Vec<u8>) {
    out.push(match row.body {
        BodyView::None => NONE,
        BodyView::Inline(_) | BodyView::PackedInline(..) => INLINE,
        BodyView::Extents(_) | BodyView::Described(_) => EXTENTS,
        BodyView::Coded(_) | BodyView::DescribedCoded(_) => CODED,
    });
    out.extend_from_slice(&row.hlc.0.to_le_bytes());
    let LogLocation { volume, segment, bytes } = row.location;
    for number in [row.seq, volume.0.into(), segment.into(), bytes.into(), row.meta.len() as u64] {
        put_varint(out, number);
    }
    out.extend_from_slice(row.meta);
    match row.body {
        BodyView::None => {}
        BodyView::Inline(inline) => {
            assert_eq!(inline.volume, volume, "an inline body is on the volume of its record");
            out.extend_from_slice(&inline.id.0.to_le_bytes());
            out.extend_from_slice(&inline.crc.to_le_bytes());
            put_varint(out, inline.bytes.into());
            put_varint(out, inline.offset);
        }
        BodyView::PackedInline(body_volume, bytes) => {
            assert_eq!(body_volume, volume, "an inline body is on the volume of its record");
            out.extend_from_slice(bytes);
        }
        BodyView::Extents(body) => out.extend_from_slice(&body.encode()),
        BodyView::Coded(body) => out.extend_from_slice(&body.encode()),
        BodyView::Described(bytes) | BodyView::DescribedCoded(bytes) => out.extend_from_slice(bytes),
    }
}

fn unpack_inline(volume: VolumeId, mut packed: &[u8]) -> InlineRef {
    let id = DataId(u128::from_le_bytes(*take(&mut packed)));
    let crc = u32::from_le_bytes(*take(&mut packed));
    let bytes = take_varint(&mut packed) as u32;
    let offset = take_varint(&mut packed);
    InlineRef { id, volume, bytes, crc, offset }
}

fn take<'a, const N: usize>(bytes: &mut &'a [u8]) -> &'a [u8; N] {
    let (taken, rest) = bytes.split_first_chunk::<N>().expect("packed by this process");
    *bytes = rest;
    taken
}

impl<'a> RowView<'a> {
    /// A view of a row that has no body.
    pub(crate) fn bare(seq: u64, hlc: Hlc, meta: &'a [u8], location: LogLocation) -> Self {
        Self { seq, hlc, meta, location, body: BodyView::None }
    }

    /// The same row with an inline body.
    pub(crate) fn with_inline(self, inline: InlineRef) -> Self {
        Self { body: BodyView::Inline(inline), ..self }
    }

    /// The same row with a body in extents. `bytes` describe the extents, and were decoded once
    /// before.
    pub(crate) fn with_described(self, bytes: &'a [u8]) -> Self {
        Self { body: BodyView::Described(bytes), ..self }
    }

    /// The same row with an erasure-coded body. `bytes` describe it, and were decoded once before.
    pub(crate) fn with_coded(self, bytes: &'a [u8]) -> Self {
        Self { body: BodyView::DescribedCoded(bytes), ..self }
    }

    /// A view of the row that [`pack`] wrote as `bytes`.
    #[inline]
    pub(crate) fn of(mut bytes: &'a [u8]) -> Self {
        let [kind] = *take::<1>(&mut bytes);
        let hlc = Hlc(u64::from_le_bytes(*take(&mut bytes)));
        let seq = take_varint(&mut bytes);
        let volume = VolumeId(take_varint(&mut bytes) as u16);
        let (segment, home_bytes) = (take_varint(&mut bytes) as u32, take_varint(&mut bytes) as u32);
        let meta_bytes = take_varint(&mut bytes) as usize;
        let (meta, rest) = bytes.split_at(meta_bytes);
        let body = match kind {
            NONE => BodyView::None,
            INLINE => BodyView::PackedInline(volume, rest),
            CODED => BodyView::DescribedCoded(rest),
            _ => BodyView::Described(rest),
        };
        Self { seq, hlc, meta, location: LogLocation { volume, segment, bytes: home_bytes }, body }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::row::Extent;

    #[test]
    fn a_row_survives_a_round_trip() {
        let location = LogLocation { volume: VolumeId(300), segment: 70_000, bytes: 1130 };
        let inline = InlineRef {
            id: DataId(u128::MAX - 5),
            volume: VolumeId(300),
            bytes: 1024,
            crc: 0xdead_beef,
            offset: 1 << 44,
        };
        let extents = ExtentBody {
            drive: 0,
            id: DataId(9),
            bytes: 70_000,
            block_log2: 16,
            extents: vec![Extent { volume: VolumeId(1), offset: 1 << 22, bytes: 73_728 }],
            first_block: 0,
            crcs: vec![1, 2],
        };
        for body in [BodyRef::None, BodyRef::Inline(inline), BodyRef::Extents(Arc::new(extents))] {
            let row = Row { seq: u64::MAX, hlc: Hlc(77), meta: Box::from(&b"meta"[..]), body, location };
            let mut bytes = Vec::new();
            pack(&row.view(), &mut bytes);
            let back = RowView::of(&bytes);
            assert_eq!(format!("{:?}", back.to_row()), format!("{row:?}"));
            assert_eq!(format!("{:?}", row.view().to_row()), format!("{row:?}"));
            assert_eq!(back.has_extents(), matches!(row.body, BodyRef::Extents(_)));
            assert_eq!(back.body_bytes(), row.view().body_bytes());
            assert!([0, 1024, 70_000].contains(&back.body_bytes()));
        }
    }
}
