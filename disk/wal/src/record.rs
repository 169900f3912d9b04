//! Records: one atomic set of row changes of one PG.

use bytes::Bytes;
use stria_base::{DataId, Hlc, PgId, checksum};

/// Bytes of the header of a record, before its changes.
pub const RECORD_HEADER_BYTES: usize = 40;
pub(crate) const CHANGE_HEADER_BYTES: usize = 32;
/// The size of the header that precedes an inline body in a record, in bytes.
pub const INLINE_HEADER_BYTES: usize = 20;

const OP_PUT: u8 = 1;
const OP_DELETE: u8 = 2;

/// The header that precedes an inline body in a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InlineHeader {
    /// The identity of the body that follows the header.
    pub id: DataId,
    /// The checksum of the body, computed when the body was received. It is copied with the body
    /// and not computed again, or a body that changed at rest would pass for a good one.
    pub crc: u32,
}

impl InlineHeader {
    /// The header of a newly received body, with the checksum of its bytes.
    #[must_use]
    pub fn new(id: DataId, body: &[u8]) -> Self {
        Self { id, crc: checksum::block_crc(id, 0, body) }
    }

    /// The bytes of the header as stored before the body.
    #[must_use]
    pub fn encode(self) -> [u8; INLINE_HEADER_BYTES] {
        let mut bytes = [0; INLINE_HEADER_BYTES];
        bytes[..16].copy_from_slice(&self.id.0.to_le_bytes());
        bytes[16..].copy_from_slice(&self.crc.to_le_bytes());
        bytes
    }

    /// Splits what a record holds of an inline body into header and body; `None` when it is too
    /// short.
    #[must_use]
    pub fn split(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (head, body) = bytes.split_first_chunk::<INLINE_HEADER_BYTES>()?;
        let id = DataId(u128::from_le_bytes(head[..16].try_into().ok()?));
        Some((Self { id, crc: u32::from_le_bytes(head[16..].try_into().ok()?) }, body))
    }
}

/// The kind of a record. The discriminants are stored on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u16)]
pub enum RecordKind {
    /// The record has new changes; they carry its number `pg_seq`.
    Changes = 1,
    /// The record relocates rows for compaction or defragmentation. They keep their sequence
    /// numbers.
    Relocated = 2,
    /// Like [`RecordKind::Changes`], but local durability does not commit the record: a later
    /// [`RecordKind::Epoch`] record may roll it back.
    Replicated = 3,
    /// The record has no changes and starts a new epoch of its PG. It rolls back the records
    /// between `kept` and its own sequence number.
    Epoch = 4,
    /// The record has no changes, and replaces a compacted backfill mark. It discards the
    /// replicated records above `pg_seq` that are in frames before number `kept` of the same log.
    Discard = 5,
}

/// The bits of a PG sequence number from this one upwards hold the epoch.
const EPOCH_BIT: u32 = 40;

/// The first sequence number of the epoch after that of `pg_seq`.
#[must_use]
pub fn next_epoch(pg_seq: u64) -> u64 {
    ((pg_seq >> EPOCH_BIT) + 1) << EPOCH_BIT
}

/// Whether an epoch record with sequence number `begin`, which keeps the records up to `kept`,
/// rolls back the record `pg_seq`.
#[must_use]
pub fn rolls_back((kept, begin): (u64, u64), pg_seq: u64) -> bool {
    kept < pg_seq && pg_seq < begin
}

/// Whether a record with this number begins an epoch.
#[must_use]
pub fn begins_epoch(pg_seq: u64) -> bool {
    pg_seq > 0 && pg_seq.trailing_zeros() >= EPOCH_BIT
}

/// How the body of a row is kept. The numbers are the stored values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum BodyKind {
    /// The row has no body.
    None = 0,
    /// The body is in the record.
    Inline = 1,
    /// The body is in extents, which the record describes.
    Extents = 2,
    /// The body is erasure coded. The record has its length and checksums.
    Coded = 3,
}

/// The change of one row, decoded from a log record.
#[derive(Clone, Copy, Debug)]
pub struct Change<'a> {
    /// Whether the row is deleted.
    pub delete: bool,
    /// The sequence number of the change.
    pub seq: u64,
    /// The timestamp of the change.
    pub hlc: Hlc,
    /// The key of the row.
    pub key: &'a [u8],
    /// The metadata of the row.
    pub meta: &'a [u8],
    /// How the body of the row is kept.
    pub body_kind: BodyKind,
    /// The encoded body: an inline header followed by the data, or an extent list.
    pub body: &'a [u8],
    /// Byte offset of `body` in the payload of the log frame.
    pub body_at: usize,
    /// The size of the whole change in the record.
    pub bytes: usize,
}

impl Change<'_> {
    /// The length of the inline body's data, or 0 if the change has none.
    #[must_use]
    pub fn inline_bytes(&self) -> usize {
        if self.body_kind == BodyKind::Inline { self.body.len() - INLINE_HEADER_BYTES } else { 0 }
    }
}

/// A record decoded from the payload of a log frame.
#[derive(Clone, Copy, Debug)]
pub struct Record<'a> {
    /// The kind of the record.
    pub kind: RecordKind,
    /// The PG whose rows the record changes.
    pub pg: PgId,
    /// The record's sequence number in its PG, or 0 if it relocates rows.
    pub pg_seq: u64,
    /// The timestamp assigned when the record was sequenced, or 0 if it relocates rows.
    pub hlc: Hlc,
    /// In an epoch record, the sequence number of the last earlier record that is kept. See also
    /// [`RecordKind::Discard`] and [`Record::mark`]. Otherwise 0.
    pub kept: u64,
    /// The whole encoded record.
    pub bytes: &'a [u8],
    count: u32,
    changes: &'a [u8],
    changes_at: usize,
}

/// Decodes the records in the payload of a log frame, in order. A record that fails verification
/// ends the iteration with an `Err`.
pub fn records(payload: &[u8]) -> impl Iterator<Item = Result<Record<'_>, BadRecord>> {
    let mut at = 0;
    std::iter::from_fn(move || {
        if at >= payload.len() {
            return None;
        }
        let record = decode_record(payload, at);
        match record {
            Some((record, bytes)) => {
                at += bytes;
                Some(Ok(record))
            }
            None => {
                at = payload.len();
                Some(Err(BadRecord))
            }
        }
    })
}

/// The error for a record that fails verification, or that a newer release wrote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BadRecord;

pub(crate) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

pub(crate) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from(u32_at(bytes, at)) | u64::from(u32_at(bytes, at + 4)) << 32
}

/// The sequence number of the first record in `payload`, without verifying it. `None` if the input
/// is too short.
#[must_use]
pub fn number_of(payload: &[u8]) -> Option<u64> {
    payload.get(..RECORD_HEADER_BYTES).map(|head| u64_at(head, 24))
}

/// The keys that one record changes, without verifying it or allocating. `pieces` is either what
/// [`RecordBuilder::finish`] has returned, or the whole record in one piece.
pub fn keys_of(mut pieces: &[Bytes]) -> impl Iterator<Item = &[u8]> {
    let mut at = RECORD_HEADER_BYTES;
    std::iter::from_fn(move || {
        // Only the data of an inline body continues a change in another piece.
        while at >= pieces.first()?.len() {
            at -= pieces[0].len();
            pieces = &pieces[1..];
        }
        let (head, rest) = pieces[0][at..].split_at_checked(CHANGE_HEADER_BYTES)?;
        let key = rest.get(..usize::from(u16::from_le_bytes([head[2], head[3]])))?;
        let body_bytes = usize::try_from(u64_at(head, 8)).ok()?;
        at = (at + change_bytes(key.len(), u32_at(head, 4) as usize, 0)).checked_add(body_bytes)?;
        Some(key)
    })
}

fn decode_record(payload: &[u8], at: usize) -> Option<(Record<'_>, usize)> {
    let head = payload.get(at..at + RECORD_HEADER_BYTES)?;
    let bytes = u32_at(head, 0) as usize;
    if bytes < RECORD_HEADER_BYTES {
        return None;
    }
    let whole = payload.get(at..at + bytes)?;
    let pg_seq = u64_at(head, 24);
    if checksum::crc32c_seeded(pg_seq, &whole[8..]) != u32_at(head, 4) {
        return None;
    }
    let kind = match u16::from_le_bytes([head[8], head[9]]) {
        1 => RecordKind::Changes,
        2 => RecordKind::Relocated,
        3 => RecordKind::Replicated,
        4 => RecordKind::Epoch,
        5 => RecordKind::Discard,
        _ => return None,
    };
    let record = Record {
        kind,
        pg: PgId(u16::from_le_bytes([head[10], head[11]])),
        pg_seq,
        hlc: Hlc(u64_at(head, 32)),
        kept: u64_at(head, 16),
        bytes: whole,
        count: u32_at(head, 12),
        changes: &whole[RECORD_HEADER_BYTES..],
        changes_at: at + RECORD_HEADER_BYTES,
    };
    // The changes are checked once here, so that `changes` cannot fail half-way through a record.
    let count = record.changes().count();
    let taken: usize = record.changes().map(|change| change.bytes).sum();
    (count == record.count as usize && taken == record.changes.len()).then_some((record, bytes))
}

impl<'a> Record<'a> {
    /// Returns `Some` if the record is a backfill mark. The inner value is set if the PG is
    /// incomplete, and is the last sequence number that it acknowledged before the backfill.
    #[must_use]
    pub fn mark(&self) -> Option<Option<u64>> {
        let incomplete_since = Some(self.kept).filter(|kept| *kept > 0);
        (self.kind == RecordKind::Relocated && self.count == 0).then_some(incomplete_since)
    }

    /// The changes of the record, in order.
    pub fn changes(&self) -> impl Iterator<Item = Change<'a>> + use<'a> {
        let (changes, changes_at, mut at) = (self.changes, self.changes_at, 0);
        std::iter::from_fn(move || {
            let change = decode_change(changes, at, changes_at)?;
            at += change.bytes;
            Some(change)
        })
    }
}

fn decode_change(changes: &[u8], at: usize, changes_at: usize) -> Option<Change<'_>> {
    let head = changes.get(at..at + CHANGE_HEADER_BYTES)?;
    let delete = match head[0] {
        OP_PUT => false,
        OP_DELETE => true,
        _ => return None,
    };
    let body_kind = match head[1] {
        0 => BodyKind::None,
        1 => BodyKind::Inline,
        2 => BodyKind::Extents,
        3 => BodyKind::Coded,
        _ => return None,
    };
    let key_bytes = usize::from(u16::from_le_bytes([head[2], head[3]]));
    let meta_bytes = u32_at(head, 4) as usize;
    let body_bytes = usize::try_from(u64_at(head, 8)).ok()?;
    let rest = &changes[at + CHANGE_HEADER_BYTES..];
    let (key, rest) = rest.split_at_checked(key_bytes)?;
    let (meta, rest) = rest.split_at_checked(meta_bytes)?;
    let body = rest.get(..body_bytes)?;
    if body_kind == BodyKind::Inline && body.len() < INLINE_HEADER_BYTES {
        return None;
    }
    let body_start = at + CHANGE_HEADER_BYTES + key_bytes + meta_bytes;
    Some(Change {
        delete,
        seq: u64_at(head, 16),
        hlc: Hlc(u64_at(head, 24)),
        key,
        meta,
        body_kind,
        body,
        body_at: changes_at + body_start,
        bytes: CHANGE_HEADER_BYTES + key_bytes + meta_bytes + body_bytes,
    })
}

/// The size of a change in a record, from the bytes of its key, metadata and body.
#[must_use]
pub fn change_bytes(key_bytes: usize, meta_bytes: usize, body_bytes: usize) -> usize {
    CHANGE_HEADER_BYTES + key_bytes + meta_bytes + body_bytes
}

/// Builds a record as pieces, so that inline bodies are copied once, into the frame.
pub struct RecordBuilder {
    pieces: Vec<Bytes>,
    open: Vec<u8>,
    bytes: usize,
    count: u32,
    kind: RecordKind,
    pg: PgId,
    pg_seq: u64,
    hlc: Hlc,
    kept: u64,
}

impl RecordBuilder {
    /// A builder for a record that has no changes yet.
    #[must_use]
    pub fn new(kind: RecordKind, pg: PgId, pg_seq: u64, hlc: Hlc) -> Self {
        let mut open = Vec::with_capacity(256);
        open.resize(RECORD_HEADER_BYTES, 0);
        Self {
            pieces: Vec::new(),
            open,
            bytes: RECORD_HEADER_BYTES,
            count: 0,
            kind,
            pg,
            pg_seq,
            hlc,
            kept: 0,
        }
    }

    /// Builds an epoch record with sequence number `begin`. It rolls back the records of `pg`
    /// between `kept` and `begin`.
    #[must_use]
    pub fn epoch(pg: PgId, kept: u64, begin: u64, hlc: Hlc) -> Self {
        Self { kept, ..Self::new(RecordKind::Epoch, pg, begin, hlc) }
    }

    /// Builds a backfill mark, which records that `pg` has reached sequence number `reached`. If
    /// `incomplete_since` is set, the PG is incomplete, its records above `reached` are discarded,
    /// and the value is the last sequence number that it acknowledged.
    #[must_use]
    pub fn mark(pg: PgId, reached: u64, incomplete_since: Option<u64>) -> Self {
        // 0 encodes a complete PG, so "nothing acknowledged" is stored as 1. Overstating the
        // acknowledged sequence number is safe.
        let kept = incomplete_since.map_or(0, |acknowledged| acknowledged.max(1));
        Self { kept, ..Self::new(RecordKind::Relocated, pg, reached, Hlc(0)) }
    }

    /// Builds a record that discards the records of `pg` above sequence number `reached` in the
    /// frames before number `frame`.
    #[must_use]
    pub fn discard(pg: PgId, reached: u64, frame: u64) -> Self {
        Self { kept: frame, ..Self::new(RecordKind::Discard, pg, reached, Hlc(0)) }
    }

    fn change(&mut self, op: u8, kind: BodyKind, lens: (usize, usize, usize), seq: u64, hlc: Hlc) {
        let (key_bytes, meta_bytes, body_bytes) = lens;
        let key_bytes = u16::try_from(key_bytes).expect("row keys are bounded by the limit on object keys");
        let meta_bytes = u32::try_from(meta_bytes).expect("row metadata is far below 4 GiB");
        self.open.push(op);
        self.open.push(kind as u8);
        self.open.extend_from_slice(&key_bytes.to_le_bytes());
        self.open.extend_from_slice(&meta_bytes.to_le_bytes());
        self.open.extend_from_slice(&(body_bytes as u64).to_le_bytes());
        self.open.extend_from_slice(&seq.to_le_bytes());
        self.open.extend_from_slice(&hlc.0.to_le_bytes());
        self.count += 1;
        self.bytes += CHANGE_HEADER_BYTES;
    }

    fn copy(&mut self, bytes: &[u8]) {
        self.open.extend_from_slice(bytes);
        self.bytes += bytes.len();
    }

    /// Adds the deletion of a row to the record.
    pub fn delete(&mut self, key: &[u8], seq: u64, hlc: Hlc) {
        self.change(OP_DELETE, BodyKind::None, (key.len(), 0, 0), seq, hlc);
        self.copy(key);
    }

    /// Adds a row without a body, or with a body in extents, which `described` describes.
    pub fn put(&mut self, key: &[u8], meta: &[u8], described: Option<&[u8]>, seq: u64, hlc: Hlc) {
        let kind = if described.is_some() { BodyKind::Extents } else { BodyKind::None };
        self.put_described(key, meta, (kind, described.unwrap_or_default()), seq, hlc);
    }

    /// Adds a row with an erasure-coded body, which `described` describes.
    pub fn put_coded(&mut self, key: &[u8], meta: &[u8], described: &[u8], seq: u64, hlc: Hlc) {
        self.put_described(key, meta, (BodyKind::Coded, described), seq, hlc);
    }

    fn put_described(
        &mut self,
        key: &[u8],
        meta: &[u8],
        (kind, body): (BodyKind, &[u8]),
        seq: u64,
        hlc: Hlc,
    ) {
        self.change(OP_PUT, kind, (key.len(), meta.len(), body.len()), seq, hlc);
        for part in [key, meta, body] {
            self.copy(part);
        }
    }

    /// Adds a row with its body in the record. Returns the byte offset of the body in the record.
    pub fn put_inline(
        &mut self,
        key: &[u8],
        meta: &[u8],
        header: InlineHeader,
        body: &Bytes,
        seq: u64,
        hlc: Hlc,
    ) -> usize {
        let body_bytes = INLINE_HEADER_BYTES + body.len();
        self.change(OP_PUT, BodyKind::Inline, (key.len(), meta.len(), body_bytes), seq, hlc);
        for part in [key, meta, &header.encode()] {
            self.copy(part);
        }
        let at = self.bytes;
        self.pieces.push(Bytes::from(std::mem::take(&mut self.open)));
        self.pieces.push(body.clone());
        self.bytes += body.len();
        at
    }

    /// Bytes that the record takes so far.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Ends the record and returns its bytes, as pieces in order. Every second piece is the data of
    /// an inline body.
    #[must_use]
    pub fn finish(mut self) -> Vec<Bytes> {
        let record_bytes = u32::try_from(self.bytes).expect("a record is bounded far below 4 GiB");
        if !self.open.is_empty() {
            self.pieces.push(Bytes::from(std::mem::take(&mut self.open)));
        }
        // The first piece starts with a placeholder for the record header, which is filled in now.
        // The piece is not shared yet.
        let mut first = Vec::from(self.pieces.remove(0));
        first[..4].copy_from_slice(&record_bytes.to_le_bytes());
        first[8..10].copy_from_slice(&(self.kind as u16).to_le_bytes());
        first[10..12].copy_from_slice(&self.pg.0.to_le_bytes());
        first[12..16].copy_from_slice(&self.count.to_le_bytes());
        first[16..24].copy_from_slice(&self.kept.to_le_bytes());
        first[24..32].copy_from_slice(&self.pg_seq.to_le_bytes());
        first[32..40].copy_from_slice(&self.hlc.0.to_le_bytes());
        let mut crc = checksum::Crc32c::default();
        crc.update(&first[8..]);
        for piece in &self.pieces {
            crc.update(piece);
        }
        let crc = checksum::seed_crc(self.pg_seq, crc.finish());
        first[4..8].copy_from_slice(&crc.to_le_bytes());
        self.pieces.insert(0, Bytes::from(first));
        self.pieces
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn payload() -> Vec<u8> {
        let mut one = RecordBuilder::new(RecordKind::Changes, PgId(3), 10, Hlc(99));
        let body = Bytes::from_static(b"hello body");
        let header = InlineHeader::new(DataId(5), &body);
        let at = one.put_inline(b"key", b"meta", header, &body, 10, Hlc(99));
        one.delete(b"other", 10, Hlc(99));
        one.put(b"big", b"m", Some(b"described"), 10, Hlc(99));
        let bytes = one.bytes();
        let mut out: Vec<u8> = one.finish().concat();
        assert_eq!(out.len(), bytes);
        assert_eq!(&out[at..at + 10], b"hello body");
        let mut two = RecordBuilder::new(RecordKind::Relocated, PgId(4), 0, Hlc(1));
        two.put(b"k", b"", None, 7, Hlc(8));
        out.extend(two.finish().concat());
        out
    }

    #[test]
    fn records_come_back_as_built() {
        let payload = payload();
        let found: Vec<_> = records(&payload).map(|r| r.expect("verifies")).collect();
        assert_eq!(found.len(), 2);
        let changes: Vec<_> = found[0].changes().collect();
        assert_eq!((found[0].pg, found[0].pg_seq, found[0].hlc), (PgId(3), 10, Hlc(99)));
        assert_eq!((changes[0].key, changes[0].meta, changes[0].delete), (&b"key"[..], &b"meta"[..], false));
        let header = InlineHeader { id: DataId(5), crc: checksum::block_crc(DataId(5), 0, b"hello body") };
        assert_eq!(InlineHeader::split(changes[0].body), Some((header, &b"hello body"[..])));
        assert_eq!(&payload[changes[0].body_at + INLINE_HEADER_BYTES..][..10], b"hello body");
        assert!(changes[1].delete && changes[1].key == b"other");
        assert_eq!((changes[2].body_kind, changes[2].body), (BodyKind::Extents, &b"described"[..]));
        assert_eq!(found[1].kind, RecordKind::Relocated);
        assert_eq!(found[1].changes().next().map(|c| (c.seq, c.hlc)), Some((7, Hlc(8))));
    }

    #[test]
    fn keys_are_found_in_the_pieces_of_a_record_and_in_their_concatenation() {
        let header = InlineHeader { id: DataId(5), crc: 6 };
        let mut record = RecordBuilder::new(RecordKind::Replicated, PgId(3), 10, Hlc(99));
        record.put_inline(b"inline", b"meta", header, &Bytes::from(vec![1; 100]), 10, Hlc(99));
        record.put_inline(b"empty", b"", header, &Bytes::new(), 10, Hlc(99));
        record.delete(b"deleted", 10, Hlc(99));
        record.put(b"large", b"m", Some(b"described"), 10, Hlc(99));
        record.put_inline(b"last", b"", header, &Bytes::from(vec![1; 100]), 10, Hlc(99));
        let pieces = record.finish();
        let expected = ["inline", "empty", "deleted", "large", "last"].map(str::as_bytes);
        assert_eq!(Vec::from_iter(keys_of(&pieces)), expected);
        assert_eq!(Vec::from_iter(keys_of(&[pieces.concat().into()])), expected);
        assert_eq!(keys_of(&RecordBuilder::epoch(PgId(3), 5, 1 << 40, Hlc(9)).finish()).count(), 0);
    }

    #[test]
    fn an_epoch_record_determines_which_records_are_kept() {
        let begin = next_epoch(next_epoch(7) + 5);
        let payload = RecordBuilder::epoch(PgId(3), 5, begin, Hlc(9)).finish().concat();
        let record = records(&payload).next().expect("one").expect("verifies");
        assert_eq!((record.kind, record.kept, record.pg_seq), (RecordKind::Epoch, 5, begin));
        assert_eq!((record.changes().count(), begin >> EPOCH_BIT), (0, 2));
        assert!(begins_epoch(begin) && !begins_epoch(begin + 1) && !begins_epoch(0));
    }

    #[test]
    fn any_flipped_byte_is_seen() {
        let payload = payload();
        for at in 0..payload.len() {
            let mut corrupted = payload.clone();
            corrupted[at] ^= 0x10;
            assert!(records(&corrupted).any(|r| r.is_err()), "byte {at}");
        }
    }

    proptest! {
        #[test]
        fn decoding_never_panics(bytes: Vec<u8>) {
            crate::fuzz_decode(&bytes);
        }
    }
}
