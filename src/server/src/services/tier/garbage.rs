//! Mark and sweep of the segments that one PG has written for one bucket.

use std::{collections::BTreeMap, sync::Arc};

use stria_base::{BucketId, PgId, Throttle};
use stria_engine::{
    EngineError,
    tier::{ListSegments, Segment, SegmentId, SegmentKey, SegmentState, SegmentUsage, UpdateSegment},
};
use stria_env::Env;
use stria_gateway::context::{CoreState, tier::TierClient};
use stria_meta::Bucket;
use stria_remote::RemoteError;

use super::{TierError, grace_ms, writable_tier};
use crate::services::survey::{Survey, has_kept_its_pgs};

const PAGE_SEGMENTS: usize = 1024;

/// A segment row as it was before a complete scan, and what that scan has found.
pub(super) struct MarkedSegment {
    pub(super) key: SegmentKey,
    pub(super) row: Segment,
    live: SegmentUsage,
}

impl MarkedSegment {
    /// Whether less than half of the segment is live, so that it is worth rewriting.
    pub(super) fn is_sparse(&self) -> bool {
        2 * self.live.stored_bytes < self.row.stored_bytes
    }

    /// The stage that the segment reaches through this scan.
    fn next_state(&self, now_ms: u64, grace_ms: u64) -> SegmentState {
        match self.row.state {
            _ if self.live.stored_bytes > 0 => SegmentState::Open,
            SegmentState::Open => SegmentState::Unreferenced { since_ms: now_ms },
            SegmentState::Unreferenced { since_ms } if now_ms < since_ms + grace_ms => self.row.state,
            SegmentState::Unreferenced { .. } | SegmentState::Condemned => SegmentState::Condemned,
        }
    }
}

pub(super) struct GarbageCollector<'a> {
    pub(super) state: &'a CoreState,
    pub(super) pg: PgId,
    pub(super) bucket_id: BucketId,
    /// `None` if the bucket has a tombstone.
    pub(super) bucket: Option<Arc<Bucket>>,
    pub(super) throttle: Throttle,
}

impl GarbageCollector<'_> {
    /// Lists the segments, and then scans all rows that may point into them. Returns nothing while
    /// a PG is marked as recovered, because it may yet get lost rows back.
    pub(super) async fn mark(&self) -> Result<Vec<MarkedSegment>, EngineError> {
        let (state, segments) = (self.state, self.list_segments().await?);
        let Some(bucket_pgs) = segments.iter().map(|(_, row)| row.bucket_pgs).min() else {
            return Ok(Vec::new());
        };
        let (pgs, mut live) =
            (self.pgs_with_pointers(bucket_pgs), BTreeMap::<SegmentId, SegmentUsage>::new());
        for pg in &pgs {
            let (mut survey, mut begun_ns) =
                (Survey::new(state, *pg, self.bucket_id, 0), state.env.mono_ns());
            while let Some(page) = survey.next_page().await? {
                page.segments.into_iter().for_each(|(id, usage)| *live.entry(id).or_default() += usage);
                state.env.sleep(self.throttle.pause_ns(state.env.mono_ns() - begun_ns)).await;
                begun_ns = state.env.mono_ns();
            }
        }
        let snapshot = state.snapshot.borrow();
        if !state.shared.lease.allows_writes() {
            return Err(EngineError::Unreachable);
        } else if !self.bucket.as_ref().is_none_or(|bucket| has_kept_its_pgs(bucket, &snapshot)) {
            return Err(EngineError::Resharding);
        } else if pgs.iter().any(|pg| snapshot.cluster.is_recovered(*pg)) {
            return Ok(Vec::new());
        }
        let mark = |(key, row): (SegmentKey, _)| MarkedSegment {
            key,
            row,
            live: live.get(&key.id).copied().unwrap_or_default(),
        };
        Ok(segments.into_iter().map(mark).collect())
    }

    async fn list_segments(&self) -> Result<Vec<(SegmentKey, Segment)>, EngineError> {
        let (pg, mut segments) = (self.pg, Vec::<(SegmentKey, Segment)>::new());
        loop {
            let after = segments.last().map_or(SegmentKey::first_of(self.bucket_id), |(key, _)| *key);
            let mut page =
                self.state.gateway.call(pg, ListSegments { pg, after, limit: PAGE_SEGMENTS }).await?;
            page.retain(|(key, _)| key.bucket == self.bucket_id);
            segments.extend(&page);
            if page.len() < PAGE_SEGMENTS {
                return Ok(segments);
            }
        }
    }

    /// This PG, and those that have taken over some of its keys since the bucket had `bucket_pgs`.
    fn pgs_with_pointers(&self, bucket_pgs: u16) -> Vec<PgId> {
        let all = Vec::from_iter(self.bucket.iter().flat_map(|bucket| self.state.pgs_of(bucket)));
        let step = usize::from(bucket_pgs.max(1));
        match all.iter().position(|pg| *pg == self.pg) {
            Some(index) => all.into_iter().skip(index % step).step_by(step).collect(),
            None => vec![self.pg],
        }
    }

    /// Records the findings for a segment. Returns whether it was condemned and is now deleted.
    pub(super) async fn sweep(&self, marked: MarkedSegment) -> Result<bool, TierError> {
        let (state, pg, MarkedSegment { key, row, live }) = (self.state, self.pg, &marked);
        let update = async |expected, new| {
            state.gateway.call(pg, UpdateSegment { pg, key: *key, expected: Some(expected), new }).await
        };
        let tier = writable_tier(state, row.class);
        // A row of a removed tier is left by a crash, before anything was uploaded.
        if tier.is_none() && state.tier(row.class).is_some() {
            return Ok(false);
        }
        let next = Segment { live: *live, state: marked.next_state(state.now_ms(), grace_ms(state)), ..*row };
        if next != *row {
            update(*row, Some(next)).await?;
        }
        if next.state != SegmentState::Condemned {
            return Ok(false);
        }
        if let Some(tier) = tier {
            let deleting = async { delete_segment(&TierClient::new(state, tier).await?, *key, row).await };
            deleting.await.map_err(|error| TierError::Remote(row.class, error))?;
        }
        update(next, None).await?;
        Ok(true)
    }
}

async fn delete_segment(client: &TierClient<'_>, key: SegmentKey, row: &Segment) -> Result<(), RemoteError> {
    let [data, index] = ["seg", "json"].map(|extension| client.segment_key(key, extension));
    if row.stored_bytes == 0 {
        // The upload was interrupted, and may have left parts.
        let uploads = client.send(client.request("GET", "", &[("uploads", ""), ("prefix", &data)])).await?;
        if let Some(id) = uploads.element("UploadId") {
            client.send(client.request("DELETE", &data, &[("uploadId", id)])).await?;
        }
    }
    client.send(client.request("DELETE", &data, &[])).await?;
    client.send(client.request("DELETE", &index, &[])).await.map(drop)
}

#[cfg(test)]
mod tests {
    use stria_engine::object::StorageClass;

    use super::*;

    #[test]
    fn segment_is_condemned_only_by_a_second_empty_scan_after_the_grace_period() {
        use SegmentState::{Condemned, Open, Unreferenced};
        let next = |state, stored_bytes, now_ms| {
            let live = SegmentUsage { stored_bytes, ..SegmentUsage::default() };
            let row = Segment { class: StorageClass::Glacier, bucket_pgs: 1, stored_bytes: 9, live, state };
            MarkedSegment { key: SegmentKey::first_of(BucketId(1)), row, live }.next_state(now_ms, 10)
        };
        assert_eq!(next(Open, 0, 1000), Unreferenced { since_ms: 1000 });
        assert_eq!(next(Unreferenced { since_ms: 1000 }, 0, 1009), Unreferenced { since_ms: 1000 });
        assert_eq!(next(Unreferenced { since_ms: 1000 }, 1, 1010), Open);
        assert_eq!(next(Unreferenced { since_ms: 1000 }, 0, 1010), Condemned);
    }
}
