//! The engine's part of the cold tier: pointers, segment rows and restores.
//!
//! A *tier* is a bucket at an S3 endpoint. Bodies of one bucket and PG are packed into *segments*
//! there, while their metadata stays local. A body moves in three steps:
//!
//! 1. A segment row is committed, so that the upload can never be forgotten.
//! 2. The segment is uploaded.
//! 3. The body is replaced by a [`TierPointer`], but only if its row still has that body and the
//!    segment is still open. A concurrent overwrite or deletion wins, and leaves dead bytes.
//!
//! Garbage collection is mark and sweep. A scan that finds no pointer to a segment closes it, so
//! that it gets none. If a scan that began after that finds none either, the segment is condemned,
//! deleted from the tier and forgotten. Safety thus rests on two complete scans and on no clock.
//!
//! A restore gives a row a local body again, beside its pointer. Reads fall back to the pointer
//! when that copy is dropped. Everything here runs on the PG's owner shard.

mod bodies;
mod passes;
mod restore;
mod segments;

use std::ops::Range;

use serde::{Deserialize, Serialize};
use stria_base::MIB;

pub use self::{
    bodies::{BodyIdentity, BodyMove, BodyRow, MoveBody},
    passes::{PassOutcome, PassRequest, RunTierPass},
    restore::{RestoreObject, RestoreOutcome, RestoreTrigger},
    segments::{
        ListSegments, Segment, SegmentKey, SegmentState, SegmentUsage, SumSegments, TierUsage, UpdateSegment,
    },
};
pub(crate) use self::{passes::PassRequests, restore::ColdReads};
use crate::object::{ObjectMeta, StorageClass};

/// The number of a body's bytes in each of its frames but the last.
pub const FRAME_BYTES: u64 = MIB;

/// Identifies a segment. It is random and never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SegmentId(pub u128);

impl std::fmt::Display for SegmentId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// One frame of a tiered body. It is a gzip member if it is shorter than its content, and else raw.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Frame {
    /// The length in the segment, in bytes.
    pub bytes: u32,
    /// The CRC32C of the content, little-endian.
    pub crc: [u8; 4],
}

/// The location of a body in a tier. Rows store the fields by position.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TierPointer {
    /// The storage class whose tier has the segment. The object may since have got another class.
    pub class: StorageClass,
    /// The segment.
    pub segment: SegmentId,
    /// The offset of the first frame in the segment.
    pub offset: u64,
    /// The length of the body as it was stored locally, which is that of the ciphertext if it is
    /// encrypted.
    pub bytes: u64,
    /// The frames, which follow each other without gaps.
    pub frames: Vec<Frame>,
}

impl TierPointer {
    /// The bytes of the segment that hold these frames.
    #[must_use]
    pub fn range_of(&self, frames: Range<usize>) -> Range<u64> {
        let sum = |frames: &[Frame]| frames.iter().map(|frame| u64::from(frame.bytes)).sum::<u64>();
        let start = self.offset + sum(&self.frames[..frames.start]);
        start..start + sum(&self.frames[frames])
    }

    /// The length of the content of frame `index`, in bytes.
    #[must_use]
    pub fn content_bytes(&self, index: usize) -> usize {
        self.bytes.saturating_sub(index as u64 * FRAME_BYTES).min(FRAME_BYTES) as usize
    }

    /// The identity of the body for a compare-and-set.
    #[must_use]
    pub fn identity(&self) -> BodyIdentity {
        BodyIdentity::Tiered(self.segment, self.offset)
    }
}

/// The progress of a version's restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Restore {
    /// A job is fetching the bodies.
    Ongoing {
        /// The number of lifecycle days for which they are to stay.
        days: u32,
    },
    /// The bodies are local.
    Done {
        /// The end of the restore, in milliseconds since 1970.
        until_ms: u64,
    },
}

impl Restore {
    /// Whether the version's bodies should be local at `now_ms`.
    #[must_use]
    pub fn is_active(self, now_ms: u64) -> bool {
        !matches!(self, Self::Done { until_ms } if until_ms <= now_ms)
    }
}

/// The tier state of a row. A multipart object has the restore, and its parts have the pointers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TierState {
    /// The location of the row's body in a tier.
    pub pointer: Option<TierPointer>,
    /// The last restore, until it has expired and was cleaned up.
    pub restore: Option<Restore>,
}

impl StorageClass {
    /// Whether objects of this class can be read only after RestoreObject.
    #[must_use]
    pub fn is_archive(self) -> bool {
        matches!(self, Self::Glacier | Self::DeepArchive)
    }
}

impl ObjectMeta {
    /// The location of the row's body in a tier, if it has one.
    #[must_use]
    pub fn pointer(&self) -> Option<&TierPointer> {
        self.tier.as_ref()?.pointer.as_ref()
    }

    /// The version's restore, unless it has none or that has expired at `now_ms`.
    #[must_use]
    pub fn active_restore(&self, now_ms: u64) -> Option<Restore> {
        self.tier.as_ref()?.restore.filter(|restore| restore.is_active(now_ms))
    }

    /// Replaces the restore, and returns the previous one.
    pub(crate) fn replace_restore(&mut self, restore: Option<Restore>) -> Option<Restore> {
        let previous = std::mem::replace(&mut self.tier.get_or_insert_default().restore, restore);
        self.tier.take_if(|tier| **tier == TierState::default());
        previous
    }
}
