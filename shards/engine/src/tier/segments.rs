//! Segment rows, which record every object that a PG may have written to a tier.
//!
//! The rows lie outside their bucket's key range, so they outlive the bucket.

use std::{
    collections::BTreeMap,
    ops::{AddAssign, Bound, ControlFlow},
};

use serde::{Deserialize, Serialize};
use stria_base::{BucketId, PgId};
use stria_env::Env;
use stria_store::{Change, NewBody, RowView};

use super::SegmentId;
use crate::{
    codec::{decode_value, encode_value},
    error::EngineError,
    facets::Tiering,
    keys::{self, RESERVED_BUCKET, RowKind},
    object::StorageClass,
};

/// Identifies a segment row within its PG.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SegmentKey {
    /// The bucket whose bodies the segment holds.
    pub bucket: BucketId,
    /// The segment.
    pub id: SegmentId,
}

impl SegmentKey {
    /// The key at or below those of all segments of `bucket`.
    #[must_use]
    pub fn first_of(bucket: BucketId) -> Self {
        Self { bucket, id: SegmentId(0) }
    }

    pub(crate) fn row(self) -> Box<[u8]> {
        let mut row = keys::start(RESERVED_BUCKET, RowKind::Segment, 24);
        row.extend_from_slice(&self.bucket.0.to_be_bytes());
        row.extend_from_slice(&self.id.0.to_be_bytes());
        row.into()
    }

    /// Parses a row key; `None` if the row is of another kind.
    #[must_use]
    pub fn of_row(row: &[u8]) -> Option<Self> {
        let rest =
            row.strip_prefix(&RESERVED_BUCKET.0.to_be_bytes())?.strip_prefix(&[RowKind::Segment.into()])?;
        let (bucket, id) = rest.split_first_chunk()?;
        let id = SegmentId(u128::from_be_bytes(id.try_into().ok()?));
        Some(Self { bucket: BucketId(u64::from_be_bytes(*bucket)), id })
    }
}

/// The stage of a segment in garbage collection, which deletes a segment from its tier once no row
/// has a [`TierPointer`](super::TierPointer) to a body in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SegmentState {
    /// The segment is in use. Rows may point to it, and further rows may replace their local bodies
    /// with pointers to it.
    Open,
    /// A garbage collection scan found no row that points to the segment, so it is closed: no body
    /// may be moved into it any more. That scan may have missed a pointer that was written while it
    /// ran. A later scan therefore reopens the segment if it finds a pointer, and condemns it if it
    /// finds none and the grace period has passed.
    Unreferenced {
        /// When the segment was closed and its grace period began, in milliseconds since 1970.
        since_ms: u64,
    },
    /// The segment is being deleted from its tier.
    Condemned,
    /// Rows point to the segment, but the last scrub has found it missing or corrupt.
    Missing,
}

/// The bodies that point into a segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SegmentUsage {
    /// The number of versions. A multipart object counts in the segment of its first part.
    pub objects: u64,
    /// The length of the bodies before compression.
    pub bytes: u64,
    /// Their length in the segment.
    pub stored_bytes: u64,
}

impl AddAssign for SegmentUsage {
    fn add_assign(&mut self, other: Self) {
        self.objects += other.objects;
        self.bytes += other.bytes;
        self.stored_bytes += other.stored_bytes;
    }
}

/// The value of a segment row. The fields are stored by position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Segment {
    /// The storage class whose tier has the segment.
    pub class: StorageClass,
    /// The number of PGs that the bucket had. Resharding moves pointers to the added ones.
    pub bucket_pgs: u16,
    /// The length of the segment in bytes; 0 until its upload has succeeded.
    pub stored_bytes: u64,
    /// The findings of the last scan.
    pub live: SegmentUsage,
    /// The stage.
    pub state: SegmentState,
}

/// Creates, replaces or removes a segment row, and flushes it. Fails with `ConcurrentUpdate` unless
/// the row is as expected.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct UpdateSegment {
    /// The PG of the row.
    pub pg: PgId,
    /// The row.
    pub key: SegmentKey,
    /// The present value.
    pub expected: Option<Segment>,
    /// The new value.
    pub new: Option<Segment>,
}

/// Returns segment rows of a PG, in the order of their keys.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ListSegments {
    /// The PG.
    pub pg: PgId,
    /// Only greater keys are returned.
    pub after: SegmentKey,
    /// The largest number of rows to return.
    pub limit: usize,
}

/// Adds up the segment rows of some PGs, by storage class.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SumSegments {
    /// The PGs, all owned by the shard that runs the call.
    pub pgs: Vec<PgId>,
}

/// The sum of the segment rows of a tier.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TierUsage {
    /// The number of segments, including those that await deletion.
    pub segments: u64,
    /// The number of those that are [`SegmentState::Missing`].
    pub missing_segments: u64,
    /// The length of all segments, in bytes.
    pub stored_bytes: u64,
    /// The bodies that point into them.
    pub live: SegmentUsage,
}

impl AddAssign for TierUsage {
    fn add_assign(&mut self, other: Self) {
        self.segments += other.segments;
        self.missing_segments += other.missing_segments;
        self.stored_bytes += other.stored_bytes;
        self.live += other.live;
    }
}

pub(super) fn decode_segment(row: Option<RowView<'_>>) -> Result<Option<Segment>, EngineError> {
    row.map(|row| decode_value(row.meta).ok_or(EngineError::UnreadableRow)).transpose()
}

impl<E: Env> Tiering<'_, E> {
    pub(crate) async fn update_segment(self, call: UpdateSegment) -> Result<(), EngineError> {
        let (store, key) = (&self.engine.0.store, call.key.row());
        let _held = store.resolve(call.pg, &[&key]).await?;
        if store.newest(call.pg, &key, |row, _| decode_segment(row))? != call.expected {
            return Err(EngineError::ConcurrentUpdate);
        }
        let change = match &call.new {
            Some(segment) => Change::Put { key, meta: encode_value(segment), body: NewBody::None },
            None => Change::Delete { key },
        };
        store.commit(call.pg, vec![change])?.wait().await?;
        // The caller then changes the tier, which a power cut would not undo.
        Ok(store.flush_through(store.last_written_frame()).await?)
    }

    /// Calls `each` with the segment rows after `after`, until it returns `Break`.
    async fn scan_segments(
        self,
        pg: PgId,
        after: SegmentKey,
        mut each: impl FnMut(SegmentKey, Segment) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        let (from, mut is_readable) = (after.row(), true);
        let scan = self.engine.0.store.scan_rows(pg, Bound::Excluded(&from), |row_key, row| {
            let Some(key) = SegmentKey::of_row(row_key) else { return ControlFlow::Break(()) };
            let segment = decode_value(row.meta);
            is_readable = segment.is_some();
            segment.map_or(ControlFlow::Break(()), |segment| each(key, segment))
        });
        scan.await?;
        if is_readable { Ok(()) } else { Err(EngineError::UnreadableRow) }
    }

    pub(crate) async fn list_segments(
        self,
        call: ListSegments,
    ) -> Result<Vec<(SegmentKey, Segment)>, EngineError> {
        let mut page = Vec::new();
        let add = |key, segment| {
            page.push((key, segment));
            if page.len() < call.limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        };
        self.scan_segments(call.pg, call.after, add).await?;
        Ok(page)
    }

    pub(crate) async fn sum_segments(
        self,
        call: SumSegments,
    ) -> Result<BTreeMap<StorageClass, TierUsage>, EngineError> {
        let mut sums = BTreeMap::<_, TierUsage>::new();
        for pg in call.pgs {
            let add = |_, Segment { class, stored_bytes, live, state, .. }| {
                let missing_segments = u64::from(state == SegmentState::Missing);
                *sums.entry(class).or_default() +=
                    TierUsage { segments: 1, missing_segments, stored_bytes, live };
                ControlFlow::Continue(())
            };
            self.scan_segments(pg, SegmentKey::first_of(BucketId(0)), add).await?;
        }
        Ok(sums)
    }
}
