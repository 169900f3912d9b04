//! Scrubs the segments that one PG has written for one bucket, and collects them by mark and sweep.
//!
//! [`stria_engine::tier`] describes the protocol.

use std::collections::{BTreeMap, BTreeSet};

use stria_base::PgId;
use stria_engine::{
    EngineError,
    object::StorageClass,
    survey::RowSurvey,
    tier::{
        ListSegments, Segment, SegmentId, SegmentKey, SegmentState, SegmentUsage, TierPointer, UpdateSegment,
    },
};
use stria_env::Env;

use crate::{BucketScan, scrub::FrameBatch};

const PAGE_SEGMENTS: usize = 1024;
/// The number of segments for one call of [`GarbageCollector::plan_verification`], which holds all
/// their pointers in memory.
pub const VERIFIED_SEGMENTS_MAX: usize = 32;

/// The cold tiers, and the metadata that says whether a scan has seen every pointer into them.
pub trait Tiers {
    /// A failure of a tier or of the engine.
    type Error: From<EngineError>;

    /// Returns the PGs that may have pointers into the segments which this one wrote when the
    /// bucket had `bucket_pgs`.
    fn pgs_with_pointers(&self, bucket_pgs: u16) -> Vec<PgId>;

    /// Returns whether a scan of `pgs` that has just ended is complete evidence. It is not while
    /// a PG may yet get lost rows back.
    ///
    /// # Errors
    /// If rows may have moved between the PGs during the scan.
    fn is_scan_complete(&self, pgs: &[PgId]) -> Result<bool, EngineError>;

    /// Returns whether the tier of `class` exists, but must be left alone for now.
    fn is_paused(&self, class: StorageClass) -> bool;

    /// Returns whether the tier has the segment, with its whole length.
    fn has_segment(&self, marked: &MarkedSegment) -> impl Future<Output = Result<bool, Self::Error>>;

    /// Reads some frames of the segment, and returns whether they match their checksums.
    fn has_frames(
        &self,
        marked: &MarkedSegment,
        batch: FrameBatch,
    ) -> impl Future<Output = Result<bool, Self::Error>>;

    /// Deletes the segment from its tier. It may be absent, and so may the tier.
    fn delete_segment(&self, marked: &MarkedSegment) -> impl Future<Output = Result<(), Self::Error>>;
}

/// A segment row as it was before a complete scan, and what that scan has found.
pub struct MarkedSegment {
    /// The key of the row.
    pub key: SegmentKey,
    /// The row.
    pub row: Segment,
    /// The bodies that point into the segment.
    pub live: SegmentUsage,
    /// Whether the last scrub has found the segment missing or corrupt.
    is_missing: bool,
}

impl MarkedSegment {
    /// Whether less than half of the segment is live, so that it is worth rewriting.
    #[must_use]
    pub fn is_sparse(&self) -> bool {
        2 * self.live.stored_bytes < self.row.stored_bytes && !self.is_missing
    }

    /// Whether rows point to the segment although it is missing or corrupt.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.is_missing && self.live.stored_bytes > 0
    }

    /// The stage that the segment reaches through this scan.
    fn next_state(&self, now_ms: u64, grace_ms: u64) -> SegmentState {
        match self.row.state {
            _ if self.is_lost() => SegmentState::Missing,
            _ if self.live.stored_bytes > 0 => SegmentState::Open,
            SegmentState::Open | SegmentState::Missing => SegmentState::Unreferenced { since_ms: now_ms },
            SegmentState::Unreferenced { since_ms } if now_ms < since_ms + grace_ms => self.row.state,
            SegmentState::Unreferenced { .. } | SegmentState::Condemned => SegmentState::Condemned,
        }
    }
}

/// The collector of one PG's segments of one bucket.
pub struct GarbageCollector<'a, E: Env, T> {
    /// The rows.
    pub scan: BucketScan<'a, E>,
    /// The tiers.
    pub tiers: &'a T,
    /// The time for which an unreferenced segment is kept, in milliseconds.
    pub grace_ms: u64,
}

impl<E: Env, T: Tiers> GarbageCollector<'_, E, T> {
    /// Lists the segments, and then scans all rows that may point into them. Returns no segments if
    /// that scan is no complete evidence.
    ///
    /// # Errors
    /// Those of the scan and of [`Tiers::is_scan_complete`].
    pub async fn mark(&self) -> Result<Vec<MarkedSegment>, EngineError> {
        let segments = self.list_segments().await?;
        let Some(bucket_pgs) = segments.iter().map(|(_, row)| row.bucket_pgs).min() else {
            return Ok(Vec::new());
        };
        let mut live = BTreeMap::<SegmentId, SegmentUsage>::new();
        let count = |page: RowSurvey| {
            page.segments.into_iter().for_each(|(id, usage)| *live.entry(id).or_default() += usage);
        };
        if !self.survey(bucket_pgs, BTreeSet::new(), count).await? {
            return Ok(Vec::new());
        }
        let mark = |(key, row): (SegmentKey, Segment)| MarkedSegment {
            key,
            row,
            live: live.get(&key.id).copied().unwrap_or_default(),
            is_missing: row.state == SegmentState::Missing,
        };
        Ok(segments.into_iter().map(mark).collect())
    }

    /// Passes to `each` the pages of all PGs that may point into segments from the time when the
    /// bucket had `bucket_pgs`. Returns whether they are complete evidence.
    async fn survey(
        &self,
        bucket_pgs: u16,
        pointers_into: BTreeSet<SegmentId>,
        mut each: impl FnMut(RowSurvey),
    ) -> Result<bool, EngineError> {
        let pgs = self.tiers.pgs_with_pointers(bucket_pgs);
        for scan in pgs.iter().map(|pg| self.scan.in_pg(*pg)) {
            let mut survey = scan.survey_with_pointers(0, pointers_into.clone());
            while let Some(page) = survey.next_page().await? {
                each(page);
            }
        }
        self.scan.check()?;
        self.tiers.is_scan_complete(&pgs)
    }

    async fn list_segments(&self) -> Result<Vec<(SegmentKey, Segment)>, EngineError> {
        let (pg, bucket, mut segments) =
            (self.scan.pg, self.scan.bucket, Vec::<(SegmentKey, Segment)>::new());
        loop {
            let after = segments.last().map_or(SegmentKey::first_of(bucket), |(key, _)| *key);
            let mut page = self.scan.page(ListSegments { pg, after, limit: PAGE_SEGMENTS }).await?;
            page.retain(|(key, _)| key.bucket == bucket);
            segments.extend(&page);
            if page.len() < PAGE_SEGMENTS {
                return Ok(segments);
            }
        }
    }

    /// Checks that the tier has a segment to which rows point. Returns whether it was found, and
    /// can thus be verified. A lost segment stays lost until it passes [`Self::verify`].
    ///
    /// # Errors
    /// If the tier fails.
    pub async fn scrub(&self, marked: &mut MarkedSegment) -> Result<bool, T::Error> {
        if marked.live.stored_bytes == 0
            || marked.row.stored_bytes == 0
            || self.tiers.is_paused(marked.row.class)
        {
            return Ok(false);
        }
        let exists = self.tiers.has_segment(marked).await?;
        marked.is_missing |= !exists;
        Ok(exists)
    }

    /// Returns the requests that verify each of `segments`, in their order. It surveys the rows
    /// again, because only their pointers have the checksums.
    ///
    /// # Errors
    /// Those of [`Self::mark`], and `Unreachable` if the survey is no complete evidence.
    pub async fn plan_verification(
        &self,
        segments: &[MarkedSegment],
    ) -> Result<Vec<Vec<FrameBatch>>, EngineError> {
        let bucket_pgs = segments.iter().map(|marked| marked.row.bucket_pgs).min().unwrap_or(1);
        let ids = segments.iter().map(|marked| marked.key.id).collect();
        let mut pointers = Vec::<TierPointer>::new();
        if !self.survey(bucket_pgs, ids, |page| pointers.extend(page.pointers)).await? {
            return Err(EngineError::Unreachable);
        }
        let batches_of = |marked: &MarkedSegment| {
            FrameBatch::of_bodies(pointers.iter().filter(|it| it.segment == marked.key.id).collect())
        };
        Ok(segments.iter().map(batches_of).collect())
    }

    /// Reads the `batches` of a segment, up to the first that does not match its checksums.
    ///
    /// # Errors
    /// If the tier fails, and that of the scan's guard. The segment then keeps its state.
    pub async fn verify(&self, marked: &mut MarkedSegment, batches: Vec<FrameBatch>) -> Result<(), T::Error> {
        for batch in batches {
            self.scan.check()?;
            if !self.tiers.has_frames(marked, batch).await? {
                marked.is_missing = true;
                return Ok(());
            }
        }
        marked.is_missing = false;
        Ok(())
    }

    /// Records the findings for a segment at the time `now_ms`. Returns whether it was condemned
    /// and is now deleted.
    ///
    /// # Errors
    /// If the tier fails, and `ConcurrentUpdate` if the row has changed since the mark.
    pub async fn sweep(&self, marked: MarkedSegment, now_ms: u64) -> Result<bool, T::Error> {
        let (pg, MarkedSegment { key, row, live, .. }) = (self.scan.pg, &marked);
        let update = async |expected, new| {
            self.scan.call(UpdateSegment { pg, key: *key, expected: Some(expected), new }).await
        };
        if self.tiers.is_paused(row.class) {
            return Ok(false);
        }
        let next = Segment { live: *live, state: marked.next_state(now_ms, self.grace_ms), ..*row };
        if next != *row {
            update(*row, Some(next)).await?;
        }
        if next.state != SegmentState::Condemned {
            return Ok(false);
        }
        assert_eq!(live.stored_bytes, 0, "no row points to a condemned segment");
        assert!(
            matches!(row.state, SegmentState::Unreferenced { .. } | SegmentState::Condemned),
            "a segment is deleted although it could get pointers during the scan"
        );
        self.tiers.delete_segment(&marked).await?;
        update(next, None).await?;
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use stria_base::BucketId;

    use super::*;

    #[test]
    fn segment_is_condemned_only_by_a_second_empty_scan_after_the_grace_period() {
        use SegmentState::{Condemned, Open, Unreferenced};
        let next = |state, stored_bytes, now_ms| {
            let live = SegmentUsage { stored_bytes, ..SegmentUsage::default() };
            let row = Segment { class: StorageClass::Glacier, bucket_pgs: 1, stored_bytes: 9, live, state };
            MarkedSegment { key: SegmentKey::first_of(BucketId(1)), row, live, is_missing: false }
                .next_state(now_ms, 10)
        };
        assert_eq!(next(Open, 0, 1000), Unreferenced { since_ms: 1000 });
        assert_eq!(next(Unreferenced { since_ms: 1000 }, 0, 1009), Unreferenced { since_ms: 1000 });
        assert_eq!(next(Unreferenced { since_ms: 1000 }, 1, 1010), Open);
        assert_eq!(next(Unreferenced { since_ms: 1000 }, 0, 1010), Condemned);
    }
}
