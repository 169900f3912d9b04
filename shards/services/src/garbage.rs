//! Scrubs the segments that one PG has written for one bucket, and collects them by mark and sweep.
//!
//! [`stria_engine::tier`] describes the protocol.

use std::collections::{BTreeMap, BTreeSet};

use stria_base::PgId;
use stria_engine::{
    EngineError,
    survey::RowSurvey,
    tier::{
        ListSegments, Segment, SegmentId, SegmentKey, SegmentState, SegmentUsage, TierPointer, UpdateSegment,
    },
};
use stria_env::Env;
use stria_pg::PgClient;

use crate::{
    BucketScan,
    scrub::FrameBatch,
    tiers::{TierError, TierStatus, Tiers},
};

const PAGE_SEGMENTS: usize = 1024;
/// The number of segments for one call of [`GarbageCollector::plan_verification`], which holds all
/// their pointers in memory.
pub(crate) const VERIFIED_SEGMENTS_MAX: usize = 32;

/// A segment row as it was before a complete scan, and what that scan has found.
pub(crate) struct MarkedSegment {
    /// The key of the row.
    pub(crate) key: SegmentKey,
    /// The row.
    pub(crate) row: Segment,
    /// The bodies that point into the segment.
    pub(crate) live: SegmentUsage,
    /// Whether the last scrub has found the segment missing or corrupt.
    is_missing: bool,
}

impl MarkedSegment {
    /// Whether less than half of the segment is live, so that it is worth rewriting.
    pub(crate) fn is_sparse(&self) -> bool {
        2 * self.live.stored_bytes < self.row.stored_bytes && !self.is_missing
    }

    /// Whether rows point to the segment although it is missing or corrupt.
    pub(crate) fn is_lost(&self) -> bool {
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
pub(crate) struct GarbageCollector<'a, E: Env, T> {
    /// The rows.
    pub(crate) scan: BucketScan<'a, E>,
    /// The tiers.
    pub(crate) tiers: &'a T,
    /// The time for which an unreferenced segment is kept, in milliseconds.
    pub(crate) grace_ms: u64,
}

impl<E: Env, T: Tiers> GarbageCollector<'_, E, T> {
    /// Lists the segments, and then scans all rows that may point into them. Returns no segments if
    /// that scan is no complete evidence.
    ///
    /// # Errors
    /// Those of the scan, and `Resharding` if rows may have moved between the PGs meanwhile.
    pub(crate) async fn mark(&self) -> Result<Vec<MarkedSegment>, EngineError> {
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
        let pgs = self.pgs_with_pointers(bucket_pgs);
        for scan in pgs.iter().map(|pg| self.scan.in_pg(*pg)) {
            let mut survey = scan.survey_with_pointers(0, pointers_into.clone());
            while let Some(page) = survey.next_page().await? {
                each(page);
            }
        }
        self.scan.check()?;
        if !self.tiers.has_kept_its_pgs() {
            return Err(EngineError::Resharding);
        }
        Ok(!pgs.iter().any(|pg| self.tiers.is_recovered(*pg)))
    }

    /// Returns the PGs that may have pointers into the segments which this one wrote when the
    /// bucket had `bucket_pgs`: this one, and those that have taken over some of its keys.
    fn pgs_with_pointers(&self, bucket_pgs: u16) -> Vec<PgId> {
        let all = self.tiers.bucket_pgs();
        let step = usize::from(bucket_pgs.max(1));
        match all.iter().position(|pg| *pg == self.scan.pg) {
            Some(index) => all.into_iter().skip(index % step).step_by(step).collect(),
            None => vec![self.scan.pg],
        }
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
    pub(crate) async fn scrub(&self, marked: &mut MarkedSegment) -> Result<bool, TierError> {
        if marked.live.stored_bytes == 0
            || marked.row.stored_bytes == 0
            || self.tiers.status(marked.row.class) == TierStatus::Paused
        {
            return Ok(false);
        }
        let Segment { class, stored_bytes, .. } = marked.row;
        let probed = self.tiers.has_segment(class, marked.key, stored_bytes).await;
        let exists = probed.map_err(|error| TierError::Remote(class, error))?;
        if !exists {
            self.report_loss(marked, "missing or truncated");
        }
        Ok(exists)
    }

    fn report_loss(&self, marked: &mut MarkedSegment, fault: &str) {
        marked.is_missing = true;
        self.tiers.count_lost_segment();
        tracing::error!(
            class = marked.row.class.name(),
            bucket_id = marked.key.bucket.0,
            segment = %marked.key.id,
            objects = marked.live.objects,
            "a segment of a cold tier is {fault}"
        );
    }

    /// Returns the requests that verify each of `segments`, in their order. It surveys the rows
    /// again, because only their pointers have the checksums.
    ///
    /// # Errors
    /// Those of [`Self::mark`], and `Unreachable` if the survey is no complete evidence.
    pub(crate) async fn plan_verification(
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
    pub(crate) async fn verify(
        &self,
        marked: &mut MarkedSegment,
        batches: Vec<FrameBatch>,
    ) -> Result<(), TierError> {
        let class = marked.row.class;
        for batch in batches {
            self.scan.check()?;
            let read = self.tiers.has_frames(class, marked.key, batch).await;
            if !read.map_err(|error| TierError::Remote(class, error))? {
                self.report_loss(marked, "corrupt");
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
    pub(crate) async fn sweep(&self, marked: MarkedSegment, now_ms: u64) -> Result<bool, TierError> {
        let (pg, MarkedSegment { key, row, live, .. }) = (self.scan.pg, &marked);
        let update = async |expected, new| {
            self.scan.call(UpdateSegment { pg, key: *key, expected: Some(expected), new }).await
        };
        if self.tiers.status(row.class) == TierStatus::Paused {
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
        // A row of a removed tier is left by a crash, before anything was uploaded.
        if self.tiers.status(row.class) != TierStatus::Absent {
            let deleted = self.tiers.delete_segment(*key, row).await;
            deleted.map_err(|error| TierError::Remote(row.class, error))?;
        }
        update(next, None).await?;
        Ok(true)
    }
}

/// Returns the row of a segment to which `pg` points. After a resharding, that row may be in any
/// of `bucket_pgs` from which `pg` has taken keys.
pub(crate) async fn find_segment<E: Env>(
    gateway: &PgClient<E>,
    bucket_pgs: &[PgId],
    pg: PgId,
    key: SegmentKey,
) -> Result<Option<Segment>, EngineError> {
    let index = bucket_pgs.iter().position(|it| *it == pg).unwrap_or_default();
    let earlier_counts = (1..=bucket_pgs.len()).filter(|count| bucket_pgs.len().is_multiple_of(*count));
    let after = SegmentKey { id: SegmentId(key.id.0.saturating_sub(1)), ..key };
    for pg in BTreeSet::from_iter(earlier_counts.map(|count| bucket_pgs[index % count])) {
        let next = gateway.call(pg, ListSegments { pg, after, limit: 1 }).await?;
        if let Some((_, row)) = next.into_iter().find(|(found, _)| *found == key) {
            return Ok(Some(row));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use stria_base::BucketId;
    use stria_engine::object::StorageClass;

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
