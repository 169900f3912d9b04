//! The rows that describe erasure-coded bodies. Stored form: docs/internals/format/rows.md.
//!
//! A *layout row* lists the fragments of one coded body, and is replicated in the PG of the body's
//! object. A *fragment row* holds one fragment, in a local PG of the drive that stores it.

use serde::{Deserialize, Serialize};
use stria_base::{BucketId, DataId, PgId};
use stria_store::PACK_MEMBERS_MAX;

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

/// The members of a pack that may still be read. Once there is none, the pack is removed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackUsage {
    /// Bit `i` is set from the commit of the pack until the member with the number `i` is reaped.
    live: [u64; PACK_MEMBERS_MAX / 64],
    /// The bytes of the live members.
    pub live_bytes: u32,
    /// The bytes of the other members.
    pub dead_bytes: u32,
    /// When the first of those was deleted, in milliseconds since 1970; 0 if there is none.
    pub first_deleted_ms: u64,
}

impl PackUsage {
    /// Whether the member with this number is live.
    #[must_use]
    pub fn contains(&self, number: u16) -> bool {
        self.live[usize::from(number) / 64] >> (number % 64) & 1 == 1
    }

    /// Returns the numbers of the live members.
    pub fn members(&self) -> impl Iterator<Item = u16> + '_ {
        (0..PACK_MEMBERS_MAX as u16).filter(|number| self.contains(*number))
    }

    /// Whether no member is live.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.live.iter().all(|word| *word == 0)
    }

    /// Makes a member of `bytes` live, unless it is.
    pub fn insert(&mut self, number: u16, bytes: u32) {
        if !self.contains(number) {
            self.live[usize::from(number) / 64] |= 1 << (number % 64);
            self.live_bytes += bytes;
        }
    }

    /// Makes a member of `bytes` dead, unless it is. It was deleted at `deleted_ms`.
    pub fn remove(&mut self, number: u16, bytes: u32, deleted_ms: u64) {
        if self.contains(number) {
            self.live[usize::from(number) / 64] &= !(1 << (number % 64));
            self.live_bytes = self.live_bytes.saturating_sub(bytes);
            if self.dead_bytes == 0 || deleted_ms < self.first_deleted_ms {
                self.first_deleted_ms = deleted_ms;
            }
            self.dead_bytes = self.dead_bytes.saturating_add(bytes);
        }
    }

    /// Returns the usage in which exactly the members of `found` are live. Bytes that become dead
    /// count as deleted at `now_ms`.
    pub(crate) fn corrected_to(&self, found: &Self, now_ms: u64) -> Self {
        let dead_bytes = self.live_bytes.saturating_add(self.dead_bytes).saturating_sub(found.live_bytes);
        let deleted_ms = if self.dead_bytes == 0 { now_ms } else { self.first_deleted_ms };
        Self { dead_bytes, first_deleted_ms: if dead_bytes == 0 { 0 } else { deleted_ms }, ..*found }
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.extend(self.live.iter().flat_map(|word| word.to_le_bytes()));
        out.extend(self.live_bytes.to_le_bytes());
        out.extend(self.dead_bytes.to_le_bytes());
        out.extend(self.first_deleted_ms.to_le_bytes());
    }

    fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let mut live = Self::default().live;
        for word in &mut live {
            *word = u64::from_le_bytes(take(bytes)?);
        }
        Some(Self {
            live,
            live_bytes: u32::from_le_bytes(take(bytes)?),
            dead_bytes: u32::from_le_bytes(take(bytes)?),
            first_deleted_ms: u64::from_le_bytes(take(bytes)?),
        })
    }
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
    /// Set, together with `current`, if the body is a pack.
    pub pack: Option<PackUsage>,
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
        let flags = u8::from(self.current.is_some())
            | u8::from(self.pending.is_some()) << 1
            | u8::from(self.pack.is_some()) << 2;
        let mut out = vec![FORMAT, flags];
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
        self.pack.iter().for_each(|pack| pack.encode(&mut out));
        out.into()
    }

    /// Decodes the metadata of a row. Returns `None` if it is malformed or from a newer release.
    #[must_use]
    pub fn decode(mut bytes: &[u8]) -> Option<Self> {
        let bytes = &mut bytes;
        let [FORMAT, flags @ (1..=3 | 5 | 7)] = take(bytes)? else { return None };
        let mut layout = Self {
            bucket: BucketId(u64::from_le_bytes(take(bytes)?)),
            bytes: u64::from_le_bytes(take(bytes)?),
            checksum: u32::from_le_bytes(take(bytes)?),
            current: if flags & 1 == 0 { None } else { Some(FragmentSet::decode(bytes)?) },
            pending: None,
            pack: None,
        };
        if flags & 2 != 0 {
            layout.pending = Some(PendingSet {
                set: FragmentSet::decode(bytes)?,
                writer: u16::from_le_bytes(take(bytes)?),
                incarnation: u64::from_le_bytes(take(bytes)?),
                opened_ms: u64::from_le_bytes(take(bytes)?),
            });
        }
        if flags & 4 != 0 {
            layout.pack = Some(PackUsage::decode(bytes)?);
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
        let layout = Layout {
            bucket: BucketId(1),
            bytes: 2,
            checksum: 3,
            current,
            pending: Some(pending),
            pack: None,
        };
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
    fn stored_form_of_a_pack_is_stable() {
        let mut usage = PackUsage::default();
        [(0, 5), (9, 6), (511, 7)].into_iter().for_each(|(number, bytes)| usage.insert(number, bytes));
        usage.remove(9, 6, 8);
        usage.remove(9, 6, 7);
        let current = Some(set([Some((4, 5)), None]));
        let layout =
            Layout { bucket: BucketId(1), bytes: 2, checksum: 3, current, pending: None, pack: Some(usage) };
        let stored = layout.encode();
        let bitmap = format!("01{}80", "00".repeat(62));
        assert_eq!(stored[..2], [1, 5]);
        assert_eq!(const_hex::encode(&stored[62..]), format!("{bitmap}0c000000060000000800000000000000"));
        assert_eq!(Layout::decode(&stored), Some(layout));
        let retired = stria_store::RetiredMember { pack: DataId(1), number: 2, bytes: 3 };
        assert_eq!(const_hex::encode(retired.encode()), "0101000000000000000000000000000000020003000000");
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
