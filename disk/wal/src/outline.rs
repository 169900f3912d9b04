//! The outline of a frame: its header and records, without the data of inline bodies.
//!
//! In a cluster each frame ends with the outline of its predecessor. Replay restores a corrupt
//! frame from that, and so knows every row that the frame changed. Only inline bodies can still be
//! corrupt, and those have checksums of their own and copies on other replicas.

use bytes::Bytes;
use stria_base::checksum::{crc32c, crc32c_seeded};

use crate::{
    frame::{FRAME_HEADER_BYTES, FrameHeader, Seed},
    record::{
        BodyKind, CHANGE_HEADER_BYTES, INLINE_HEADER_BYTES, RECORD_HEADER_BYTES, records, u32_at, u64_at,
    },
};

/// Bytes before the records: a checksum of all that follows, and the frame's header.
const PREFIX_BYTES: usize = 4 + FRAME_HEADER_BYTES;

/// Collects the outline of a frame while its records are added.
#[derive(Debug, Default)]
pub struct OutlineBuilder(Vec<u8>);

impl OutlineBuilder {
    /// Collects the outline of the records in `payload`, which have been verified.
    #[must_use]
    pub fn of_payload(payload: &[u8]) -> Self {
        let (mut outline, mut at) = (Self::default(), 0);
        let changes = records(payload).flatten().flat_map(|record| record.changes());
        for change in changes.filter(|change| change.body_kind == BodyKind::Inline) {
            outline.extend(&payload[at..change.body_at + INLINE_HEADER_BYTES]);
            at = change.body_at + change.body.len();
        }
        outline.extend(&payload[at..]);
        outline
    }

    /// Adds a record, given as the pieces that [`crate::RecordBuilder::finish`] has returned.
    pub fn add_record(&mut self, pieces: &[Bytes]) {
        // Every second piece is the data of an inline body.
        pieces.iter().step_by(2).for_each(|piece| self.extend(piece));
    }

    fn extend(&mut self, bytes: &[u8]) {
        self.0.resize(self.0.len().max(PREFIX_BYTES), 0);
        self.0.extend_from_slice(bytes);
    }

    /// The bytes collected so far.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.0.len() as u64
    }

    /// Returns the outline of the frame that was written with `header` at the location of `seed`.
    #[must_use]
    pub fn finish(mut self, header: &FrameHeader, seed: Seed) -> Bytes {
        self.extend(&[]);
        self.0[4..PREFIX_BYTES].copy_from_slice(&header.encode(seed));
        let crc = crc32c(&self.0[4..]);
        self.0[..4].copy_from_slice(&crc.to_le_bytes());
        self.0.into()
    }
}

/// The space that a change of `change_bytes` takes in a log that may have outlines. `inline_bytes`
/// is the length of its inline body, or 0.
#[must_use]
pub fn logged_bytes(change_bytes: usize, inline_bytes: usize, has_outlines: bool) -> u32 {
    (if has_outlines { 2 * change_bytes - inline_bytes } else { change_bytes }) as u32
}

/// Restores the header and the payload of the frame at the location of `seed` from its `outline`.
/// The data of inline bodies is zeros. Returns `None` if the outline is corrupt, or is that of a
/// frame elsewhere.
#[must_use]
pub fn restore_frame(outline: &[u8], seed: Seed) -> Option<(FrameHeader, Vec<u8>)> {
    let (prefix, mut rest) = outline.split_at_checked(PREFIX_BYTES)?;
    let header =
        FrameHeader::decode(&prefix[4..], seed).filter(|_| u32_at(prefix, 0) == crc32c(&outline[4..]))?;
    let mut payload = Vec::new();
    for _ in 0..header.count {
        let start = payload.len();
        let head = rest.split_off(..RECORD_HEADER_BYTES)?;
        payload.extend_from_slice(head);
        for _ in 0..u32_at(head, 12) {
            restore_change(&mut rest, &mut payload, header.payload_bytes as usize)?;
        }
        // The zeros have changed the record's checksum.
        let crc = crc32c_seeded(u64_at(head, 24), &payload[start + 8..]);
        payload[start + 4..start + 8].copy_from_slice(&crc.to_le_bytes());
    }
    (rest.is_empty() && payload.len() == header.payload_bytes as usize).then_some((header, payload))
}

/// Moves one change from `outline` to `payload`, which must not grow beyond `bytes_max`.
fn restore_change(outline: &mut &[u8], payload: &mut Vec<u8>, bytes_max: usize) -> Option<()> {
    let head = outline.get(..CHANGE_HEADER_BYTES)?;
    let key_bytes = usize::from(u16::from_le_bytes([head[2], head[3]]));
    let before_body = CHANGE_HEADER_BYTES + key_bytes + u32_at(head, 4) as usize;
    let body_bytes = usize::try_from(u64_at(head, 8)).ok().filter(|bytes| *bytes <= bytes_max)?;
    let end = Some(payload.len() + before_body + body_bytes).filter(|end| *end <= bytes_max)?;
    let kept = if head[1] == BodyKind::Inline as u8 { INLINE_HEADER_BYTES } else { body_bytes };
    payload.extend_from_slice(outline.split_off(..before_body + kept)?);
    payload.resize(end, 0);
    Some(())
}

#[cfg(test)]
mod tests {
    use stria_base::{DataId, Hlc, PgId};

    use super::*;
    use crate::{InlineHeader, RecordBuilder, RecordKind};

    /// Returns the records of a frame whose inline bodies consist of the byte `fill`. Their headers
    /// are the same for every `fill`.
    fn sample(fill: u8) -> Vec<Vec<Bytes>> {
        let (header, body) = (InlineHeader { id: DataId(5), crc: 6 }, Bytes::from(vec![fill; 3000]));
        let mut first = RecordBuilder::new(RecordKind::Replicated, PgId(3), 10, Hlc(99));
        first.put_inline(b"a", b"meta", header, &body, 10, Hlc(99));
        first.put_inline(b"empty", b"", header, &Bytes::new(), 10, Hlc(99));
        first.delete(b"b", 10, Hlc(99));
        let mut second = RecordBuilder::new(RecordKind::Relocated, PgId(4), 0, Hlc(0));
        second.put(b"c", b"m", Some(b"extents"), 7, Hlc(8));
        second.put_inline(b"d", b"m", header, &body, 7, Hlc(8));
        vec![first.finish(), second.finish(), RecordBuilder::mark(PgId(4), 9, None).finish()]
    }

    #[test]
    fn an_outline_restores_everything_but_inline_data_and_only_in_its_place() {
        let (seed, payload) = (Seed::new(1, 2, 8192), sample(7).concat().concat());
        let mut header = FrameHeader { count: 3, seq: 4, ..FrameHeader::default() };
        header.of_payload([&payload[..]].into_iter());
        let mut builder = OutlineBuilder::default();
        sample(7).iter().for_each(|record| builder.add_record(record));
        let outline = builder.finish(&header, seed);
        assert_eq!(outline, OutlineBuilder::of_payload(&payload).finish(&header, seed));
        assert_eq!(outline.len(), PREFIX_BYTES + payload.len() - 6000);
        assert_eq!(restore_frame(&outline, seed), Some((header, sample(0).concat().concat())));
        assert_eq!(restore_frame(&outline, Seed::new(1, 2, 4096)), None);
        for at in 0..outline.len() {
            let mut corrupted = outline.to_vec();
            corrupted[at] ^= 4;
            assert_eq!(restore_frame(&corrupted, seed), None, "byte {at}");
        }
    }
}
