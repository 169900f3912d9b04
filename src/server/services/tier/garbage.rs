//! Gives the [garbage collector](stria_services::garbage) the tiers and the metadata of the store.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use stria_base::PgId;
use stria_engine::{
    EngineError,
    object::StorageClass,
    tier::{ListSegments, Segment, SegmentId, SegmentKey},
};
use stria_gateway::context::{CoreState, tier::TierClient};
use stria_meta::Bucket;
use stria_remote::RemoteError;
use stria_services::{
    garbage::{MarkedSegment, Tiers},
    scrub::FrameBatch,
};

use super::{TierError, writable_tier};
use crate::services::has_kept_its_pgs;

/// The tiers as the collector of one bucket in one PG sees them.
pub(super) struct BucketTiers<'a> {
    pub(super) state: &'a CoreState,
    pub(super) pg: PgId,
    /// `None` if the bucket has a tombstone.
    pub(super) bucket: Option<Arc<Bucket>>,
}

impl BucketTiers<'_> {
    /// Returns the row of a segment to which this PG points. After a resharding, that row may be in
    /// any PG from which this one has taken keys.
    pub(super) async fn find_segment(&self, key: SegmentKey) -> Result<Option<Segment>, EngineError> {
        let all = Vec::from_iter(self.bucket.iter().flat_map(|bucket| self.state.pgs_of(bucket)));
        let index = all.iter().position(|pg| *pg == self.pg).unwrap_or_default();
        let earlier_counts = (1..=all.len()).filter(|count| all.len().is_multiple_of(*count));
        let after = SegmentKey { id: SegmentId(key.id.0.saturating_sub(1)), ..key };
        for pg in BTreeSet::from_iter(earlier_counts.map(|count| all[index % count])) {
            let next = self.state.gateway.call(pg, ListSegments { pg, after, limit: 1 }).await?;
            if let Some((_, row)) = next.into_iter().find(|(found, _)| *found == key) {
                return Ok(Some(row));
            }
        }
        Ok(None)
    }

    fn report_loss(&self, marked: &MarkedSegment, fault: &str) {
        self.state.shared.services.missing_segments.fetch_add(1, Relaxed);
        tracing::error!(
            class = marked.row.class.name(),
            bucket_id = marked.key.bucket.0,
            segment = %marked.key.id,
            objects = marked.live.objects,
            "a segment of a cold tier is {fault}"
        );
    }
}

impl Tiers for BucketTiers<'_> {
    type Error = TierError;

    /// Returns this PG, and those that have taken over some of its keys.
    fn pgs_with_pointers(&self, bucket_pgs: u16) -> Vec<PgId> {
        let all = Vec::from_iter(self.bucket.iter().flat_map(|bucket| self.state.pgs_of(bucket)));
        let step = usize::from(bucket_pgs.max(1));
        match all.iter().position(|pg| *pg == self.pg) {
            Some(index) => all.into_iter().skip(index % step).step_by(step).collect(),
            None => vec![self.pg],
        }
    }

    fn is_scan_complete(&self, pgs: &[PgId]) -> Result<bool, EngineError> {
        let snapshot = self.state.snapshot.borrow();
        if !self.bucket.as_ref().is_none_or(|bucket| has_kept_its_pgs(bucket, &snapshot)) {
            return Err(EngineError::Resharding);
        }
        Ok(!pgs.iter().any(|pg| snapshot.cluster.is_recovered(*pg)))
    }

    fn is_paused(&self, class: StorageClass) -> bool {
        self.state.tier(class).is_some() && writable_tier(self.state, class).is_none()
    }

    async fn has_segment(&self, marked: &MarkedSegment) -> Result<bool, TierError> {
        let (key, Segment { class, stored_bytes, .. }) = (marked.key, marked.row);
        let probing =
            async { TierClient::of_class(self.state, class).await?.has_segment(key, stored_bytes).await };
        let exists = probing.await.map_err(|error| TierError::Remote(class, error))?;
        if !exists {
            self.report_loss(marked, "missing or truncated");
        }
        Ok(exists)
    }

    async fn has_frames(&self, marked: &MarkedSegment, batch: FrameBatch) -> Result<bool, TierError> {
        let class = marked.row.class;
        let reading =
            async { TierClient::of_class(self.state, class).await?.has_frames(marked.key, batch).await };
        let is_intact = reading.await.map_err(|error| TierError::Remote(class, error))?;
        if !is_intact {
            self.report_loss(marked, "corrupt");
        }
        Ok(is_intact)
    }

    async fn delete_segment(&self, MarkedSegment { key, row, .. }: &MarkedSegment) -> Result<(), TierError> {
        // A row of a removed tier is left by a crash, before anything was uploaded.
        let Some(tier) = self.state.tier(row.class) else { return Ok(()) };
        let deleting = async { delete_segment(&TierClient::new(self.state, tier).await?, *key, row).await };
        deleting.await.map_err(|error| TierError::Remote(row.class, error))
    }
}

async fn delete_segment(client: &TierClient<'_>, key: SegmentKey, row: &Segment) -> Result<(), RemoteError> {
    client.check_owner(row.class.name()).await?;
    let [data, index] = ["seg", "json"].map(|extension| client.segment_key(key, extension));
    if row.stored_bytes == 0 {
        // The upload was interrupted, and may have left parts.
        let uploads = client.send(client.request("GET", "", &[("uploads", ""), ("prefix", &data)])).await?;
        if let Some(id) = uploads.element("UploadId") {
            client.send(client.request("DELETE", &data, &[("uploadId", &id)])).await?;
        }
    }
    client.send(client.request("DELETE", &data, &[])).await?;
    client.send(client.request("DELETE", &index, &[])).await.map(drop)
}
