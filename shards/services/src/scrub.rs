//! Chooses the bytes of a tier that a scrub verifies, and the requests that fetch them.
//!
//! Reads from a tier cost money, so each segment is due on one day of a long rotation. That day
//! follows from the segment's random id, which spreads the reads evenly and needs no stored cursor.

use std::{cell::RefCell, collections::BTreeSet, ops::Range};

use stria_base::MIB;
use stria_engine::tier::{SegmentId, TierPointer};

use crate::frames::decode_frames;

/// The largest range of a segment that one request fetches.
const BATCH_BYTES_MAX: u64 = 4 * MIB;

/// Chooses the segments that one shard verifies on each day.
pub struct ScrubRotation {
    days: u64,
    /// The segments that were verified on the present day. A day may have many passes, of which
    /// only the first reads a segment.
    verified: RefCell<BTreeSet<(u64, SegmentId)>>,
}

impl ScrubRotation {
    /// Creates a rotation in which each segment is due once in `days` days, or never if that is 0.
    #[must_use]
    pub fn new(days: u64) -> Self {
        Self { days, verified: RefCell::default() }
    }

    /// Whether `segment` has yet to be verified on `day`, which counts from 1970.
    #[must_use]
    pub fn is_due(&self, segment: SegmentId, day: u64) -> bool {
        self.days > 0
            && segment.0 % u128::from(self.days) == u128::from(day % self.days)
            && !self.verified.borrow().contains(&(day, segment))
    }

    /// Records that `segment` was verified on `day`, and forgets earlier days.
    pub fn record(&self, segment: SegmentId, day: u64) {
        if self.is_due(segment, day) {
            let mut verified = self.verified.borrow_mut();
            if verified.first().is_some_and(|(of, _)| *of != day) {
                verified.clear();
            }
            verified.insert((day, segment));
        }
    }
}

/// Frames of one segment that one request fetches, with the dead bytes between them.
pub struct FrameBatch {
    /// The bytes of the segment, from the first frame to the end of the last.
    pub range: Range<u64>,
    /// One pointer for each frame.
    frames: Vec<TierPointer>,
}

impl FrameBatch {
    /// Divides the frames of `bodies`, which are all in one segment, into batches.
    pub(crate) fn of_bodies(mut bodies: Vec<&TierPointer>) -> Vec<Self> {
        bodies.sort_unstable_by_key(|body| body.offset);
        // A survey may see a body twice, if it moves from an object row to a version row.
        bodies.dedup();
        let mut batches = Vec::<Self>::new();
        for body in bodies {
            let mut offset = body.offset;
            for (index, frame) in body.frames.iter().enumerate() {
                let end = offset + u64::from(frame.bytes);
                let bytes = body.content_bytes(index) as u64;
                let pointer = TierPointer { offset, bytes, frames: vec![*frame], ..*body };
                match batches.last_mut() {
                    Some(batch) if (batch.range.end..=batch.range.start + BATCH_BYTES_MAX).contains(&end) => {
                        batch.range.end = end;
                        batch.frames.push(pointer);
                    }
                    _ => batches.push(Self { range: offset..end, frames: vec![pointer] }),
                }
                offset = end;
            }
        }
        batches
    }

    /// Whether all frames match their checksums, given the bytes of [`Self::range`]. This takes
    /// milliseconds for a frame, so it does not run on a data core.
    #[must_use]
    pub fn is_intact(&self, stored: &[u8]) -> bool {
        self.frames.iter().all(|frame| {
            let start = frame.offset.checked_sub(self.range.start);
            let rest = start.and_then(|start| stored.get(start as usize..));
            rest.is_some_and(|rest| decode_frames(frame, 0..1, rest).is_some())
        })
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use stria_engine::{object::StorageClass, tier::FRAME_BYTES};

    use super::*;
    use crate::frames::encode_frame;

    /// Returns the day and the segment of each read in 200 days with three passes each.
    fn reads(rotation_days: u64) -> Vec<(u64, u128)> {
        let rotation = ScrubRotation::new(rotation_days);
        let mut reads = Vec::new();
        for day in (0..200).flat_map(|day| [day; 3]) {
            for id in [7, 8, 107] {
                if rotation.is_due(SegmentId(id), day) {
                    rotation.record(SegmentId(id), day);
                    reads.push((day, id));
                }
            }
        }
        reads
    }

    #[test]
    fn a_segment_is_read_once_in_each_rotation_however_many_passes_there_are() {
        assert_eq!(reads(100), [(7, 7), (7, 107), (8, 8), (107, 7), (107, 107), (108, 8)]);
    }

    #[test]
    fn the_rotation_can_be_slowed_or_stopped() {
        assert_eq!(reads(200), [(7, 7), (8, 8), (107, 107)]);
        assert!(reads(0).is_empty());
    }

    /// Appends a body of `bytes` to `segment`, compressed at `level`.
    fn append(segment: &mut Vec<u8>, bytes: u64, level: u32) -> TierPointer {
        let offset = segment.len() as u64;
        let mut frames = Vec::new();
        for content in vec![7; bytes as usize].chunks(FRAME_BYTES as usize) {
            let (frame, stored) = encode_frame(Bytes::copy_from_slice(content), level);
            frames.push(frame);
            segment.extend_from_slice(&stored);
        }
        TierPointer { class: StorageClass::Glacier, segment: SegmentId(1), offset, bytes, frames }
    }

    #[test]
    fn batches_find_corruption_in_live_bodies_and_ignore_dead_ones() {
        let mut segment = Vec::new();
        let compressed = append(&mut segment, 1000, 6);
        let dead = append(&mut segment, 10, 0);
        let large = append(&mut segment, 4 * MIB + 1, 0);
        let batches = FrameBatch::of_bodies(vec![&large, &compressed, &large]);
        let boundary = large.offset + 3 * MIB;
        let ranges = Vec::from_iter(batches.iter().map(|batch| batch.range.clone()));
        assert_eq!(ranges, [0..boundary, boundary..segment.len() as u64]);

        let is_intact_with_flip_at = |offset: u64| {
            let mut stored = segment.clone();
            stored[offset as usize] ^= 1;
            batches.iter().all(|it| it.is_intact(&stored[it.range.start as usize..it.range.end as usize]))
        };
        assert!(is_intact_with_flip_at(dead.offset));
        for offset in [0, large.offset, boundary, segment.len() as u64 - 1] {
            assert!(!is_intact_with_flip_at(offset), "{offset}");
        }
    }
}
