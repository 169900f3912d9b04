//! The rows that describe erasure-coded bodies. Stored form: docs/internals/format/rows.md.
//!
//! A *layout row* lists the fragments of one coded body, and is replicated in the PG of the body's
//! object. A *fragment row* holds one fragment, in a local PG of the drive that stores it.

use serde::{Deserialize, Serialize};
use stria_base::{BucketId, DataId, PgId};

/// Version of the encoding of layout and fragment rows.
const FORMAT: u8 = 1;
/// Number of the only codec, Cauchy Reed-Solomon as in the `stria-erasure` crate.
const CODEC: u8 = 1;
/// Largest number of fragments of a body that this release handles.
const SLOTS_MAX: usize = 32;

/// One fragment of a body, and the drive that holds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Fragment {
    /// The id of the holder.
    #[serde(rename = "node")]
    pub drive: u16,
    /// A random id that is new for every attempt to write the fragment.
    pub id: DataId,
}

/// The `k + m` slots of a body. Slot `i` names fragment `i`, or is empty.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FragmentSet {
    /// The number of data fragments, `k`.
    pub data: u8,
    /// The base-2 logarithm of the size of a full cell.
    pub cell_log2: u8,
    /// The data slots, then the parity slots.
    pub slots: Vec<Option<Fragment>>,
}

impl FragmentSet {
    /// Returns the number of parity fragments, `m`.
    #[must_use]
    pub fn parity(&self) -> u8 {
        self.slots.len() as u8 - self.data
    }

    /// Returns the fragments of the slots that are not empty.
    pub fn fragments(&self) -> impl Iterator<Item = Fragment> + '_ {
        self.slots.iter().flatten().copied()
    }

    /// Returns a copy that keeps slot `i` only if bit `i` of `mask` is set.
    #[must_use]
    pub fn masked(&self, mask: u32) -> Self {
        let slots =
            self.slots.iter().enumerate().map(|(index, slot)| slot.filter(|_| mask >> index & 1 == 1));
        Self { slots: slots.collect(), ..*self }
    }

    /// Returns a copy in which the fragments of `replacements` take the place of those in the same
    /// slots.
    #[must_use]
    pub fn replaced_by(&self, replacements: &Self) -> Self {
        let slots = self.slots.iter().zip(&replacements.slots).map(|(old, new)| new.or(*old));
        Self { slots: slots.collect(), ..*self }
    }

    /// Whether the numbers are in range and no drive holds two slots.
    pub(crate) fn is_valid(&self) -> bool {
        let is_first_of_drive = |(nth, fragment): (usize, Fragment)| {
            fragment.drive != 0 && self.fragments().take(nth).all(|other| other.drive != fragment.drive)
        };
        (1..self.slots.len()).contains(&self.data.into())
            && self.slots.len() <= SLOTS_MAX
            && (12..=20).contains(&self.cell_log2)
            && self.fragments().enumerate().all(is_first_of_drive)
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.extend([CODEC, self.data, self.parity(), self.cell_log2]);
        for slot in &self.slots {
            let Fragment { drive, id } = slot.unwrap_or(Fragment { drive: 0, id: DataId(0) });
            out.extend(drive.to_le_bytes());
            out.extend(id.0.to_le_bytes());
        }
    }

    fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let [CODEC, data, parity, cell_log2] = take(bytes)? else { return None };
        let slot = |_| {
            let (drive, id) = (u16::from_le_bytes(take(bytes)?), DataId(u128::from_le_bytes(take(bytes)?)));
            Some((drive != 0).then_some(Fragment { drive, id }))
        };
        let slots = (0..data.checked_add(parity)?).map(slot).collect::<Option<_>>()?;
        Some(Self { data, cell_log2, slots }).filter(Self::is_valid)
    }
}

/// Fragments that are being written.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingSet {
    /// The new fragments. In a repair, the slots that do not change are empty.
    pub set: FragmentSet,
    /// The drive that writes them, or 0 for a gateway.
    pub writer: u16,
    /// The drive's incarnation, or the id of the gateway's process. After a restart the writer can
    /// no longer finish.
    pub incarnation: u64,
    /// When the write began, in milliseconds since 1970.
    pub opened_ms: u64,
}

/// The layout row of a coded body.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    /// The bucket of the body's object.
    pub bucket: BucketId,
    /// The length of the body in bytes.
    pub bytes: u64,
    /// The [`stria_store::CodedBody::checksum`] of the body, against which a rebuild verifies what
    /// it has decoded. It is 0 until the layout has `current`.
    pub checksum: u32,
    /// The durable fragments. `None` until the first write of the body has committed.
    pub current: Option<FragmentSet>,
    /// The fragments that are being written.
    pub pending: Option<PendingSet>,
}

impl Layout {
    /// Returns all fragments that the row names, and that therefore must not be deleted.
    pub fn fragments(&self) -> impl Iterator<Item = Fragment> + '_ {
        let pending = self.pending.iter().map(|pending| &pending.set);
        self.current.iter().chain(pending).flat_map(FragmentSet::fragments)
    }

    /// Returns the metadata of the row.
    #[must_use]
    pub fn encode(&self) -> Box<[u8]> {
        let mut out = vec![FORMAT, u8::from(self.current.is_some()) | u8::from(self.pending.is_some()) << 1];
        out.extend(self.bucket.0.to_le_bytes());
        out.extend(self.bytes.to_le_bytes());
        out.extend(self.checksum.to_le_bytes());
        self.current.iter().for_each(|set| set.encode(&mut out));
        if let Some(PendingSet { set, writer, incarnation, opened_ms }) = &self.pending {
            set.encode(&mut out);
            out.extend(writer.to_le_bytes());
            out.extend(incarnation.to_le_bytes());
            out.extend(opened_ms.to_le_bytes());
        }
        out.into()
    }

    /// Decodes the metadata of a row. Returns `None` if it is malformed or from a newer release.
    #[must_use]
    pub fn decode(mut bytes: &[u8]) -> Option<Self> {
        let bytes = &mut bytes;
        let [FORMAT, flags @ 1..=3] = take(bytes)? else { return None };
        let mut layout = Self {
            bucket: BucketId(u64::from_le_bytes(take(bytes)?)),
            bytes: u64::from_le_bytes(take(bytes)?),
            checksum: u32::from_le_bytes(take(bytes)?),
            current: if flags & 1 == 0 { None } else { Some(FragmentSet::decode(bytes)?) },
            pending: None,
        };
        if flags & 2 != 0 {
            layout.pending = Some(PendingSet {
                set: FragmentSet::decode(bytes)?,
                writer: u16::from_le_bytes(take(bytes)?),
                incarnation: u64::from_le_bytes(take(bytes)?),
                opened_ms: u64::from_le_bytes(take(bytes)?),
            });
        }
        (bytes.is_empty() && layout.bytes > 0).then_some(layout)
    }
}

/// The metadata of a fragment row. It tells the holder whom to ask whether the fragment is still
/// needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FragmentHeader {
    /// The PG of the layout row.
    pub pg: PgId,
    /// The body that the fragment belongs to.
    pub body: DataId,
    /// The fragment's slot.
    pub index: u8,
    /// The number of data fragments of the body.
    pub data: u8,
    /// The number of parity fragments of the body.
    pub parity: u8,
}

impl FragmentHeader {
    /// Returns the metadata of the row.
    #[must_use]
    pub fn encode(&self) -> Box<[u8]> {
        let numbers = [self.index, self.data, self.parity];
        [&[FORMAT][..], &self.pg.0.to_le_bytes(), &self.body.0.to_le_bytes(), &numbers].concat().into()
    }

    /// Decodes the metadata of a row. Returns `None` if it is malformed or from a newer release.
    #[must_use]
    pub fn decode(mut bytes: &[u8]) -> Option<Self> {
        let bytes = &mut bytes;
        let [FORMAT] = take(bytes)? else { return None };
        let (pg, body) = (PgId(u16::from_le_bytes(take(bytes)?)), DataId(u128::from_le_bytes(take(bytes)?)));
        let [index, data, parity] = take(bytes)?;
        bytes.is_empty().then_some(Self { pg, body, index, data, parity })
    }
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (taken, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(*taken)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(slots: [Option<(u16, u128)>; 2]) -> FragmentSet {
        let slots = slots.map(|slot| slot.map(|(drive, id)| Fragment { drive, id: DataId(id) }));
        FragmentSet { data: 1, cell_log2: 18, slots: slots.into() }
    }

    #[test]
    fn stored_form_of_a_layout_is_stable() {
        let pending =
            PendingSet { set: set([None, Some((8, 9))]), writer: 10, incarnation: 11, opened_ms: 12 };
        let current = Some(set([Some((4, 5)), Some((6, 7))]));
        let layout = Layout { bucket: BucketId(1), bytes: 2, checksum: 3, current, pending: Some(pending) };
        let stored = const_hex::decode(
            concat!(
                "0103 0100000000000000 0200000000000000 03000000",
                "01010112 0400 05000000000000000000000000000000 0600 07000000000000000000000000000000",
                "01010112 0000 00000000000000000000000000000000 0800 09000000000000000000000000000000",
                "0a00 0b00000000000000 0c00000000000000",
            )
            .replace(' ', ""),
        )
        .unwrap();
        assert_eq!(*layout.encode(), stored);
        assert_eq!(Layout::decode(&stored), Some(layout));
        assert!((0..stored.len()).all(|end| Layout::decode(&stored[..end]).is_none()));
    }

    #[test]
    fn stored_form_of_a_fragment_header_is_stable() {
        let header = FragmentHeader { pg: PgId(2), body: DataId(3), index: 4, data: 5, parity: 6 };
        let stored = const_hex::decode("01020003000000000000000000000000000000040506").unwrap();
        assert_eq!(*header.encode(), stored);
        assert_eq!(FragmentHeader::decode(&stored), Some(header));
    }

    #[test]
    fn a_drive_cannot_hold_two_slots() {
        assert!(set([Some((4, 5)), Some((6, 7))]).is_valid());
        assert!(!set([Some((4, 5)), Some((4, 7))]).is_valid());
    }
}
