//! Gives a [tier pass](stria_services::tier_pass) the tiers, the metadata and the memory of this
//! host.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use stria_base::{BucketId, BucketState, PgId};
use stria_bucket::lifecycle::DAY_MS;
use stria_engine::{
    EngineError,
    object::{StorageClass, Version},
    tier::{Segment, SegmentKey},
};
use stria_env::sync::Permit;
use stria_gateway::{
    conn::version_id::print_version,
    context::{ShardState, tier::TierClient},
};
use stria_linux::env::LinuxEnv;
use stria_meta::Bucket;
use stria_services::{
    PinnedVersion,
    scrub::FrameBatch,
    tiers::{RemoteFailure, TierHost, TierStatus, Tiers},
};

use super::{
    COPIES_KEPT_PERCENT, is_below, is_held,
    upload::{S3SegmentUpload, UPLOAD_SHARES, WRITER_BYTES},
};
use crate::services::{bodies::BodyReader, has_kept_its_pgs};

/// This host, as the pass over one bucket sees it.
pub(super) struct BucketTiers<'a> {
    pub(super) state: &'a ShardState,
    pub(super) bucket_id: BucketId,
    /// `None` if the bucket was deleted, or this host does not know it.
    pub(super) bucket: Option<&'a Arc<Bucket>>,
}

impl<'a> BucketTiers<'a> {
    fn bucket_name(&self) -> &'a str {
        self.bucket.map_or("", |bucket| &bucket.name)
    }
}

impl Tiers for BucketTiers<'_> {
    fn bucket_pgs(&self) -> Vec<PgId> {
        self.bucket.iter().flat_map(|bucket| self.state.pgs_of(bucket)).collect()
    }

    fn has_kept_its_pgs(&self) -> bool {
        self.bucket.is_none_or(|bucket| has_kept_its_pgs(bucket, &self.state.snapshot.borrow()))
    }

    fn is_recovered(&self, pg: PgId) -> bool {
        self.state.snapshot.borrow().cluster.is_recovered(pg)
    }

    /// A tier counts as paused also while this host's metadata may be stale.
    fn status(&self, class: StorageClass) -> TierStatus {
        let Some(tier) = self.state.tier(class) else { return TierStatus::Absent };
        let snapshot = self.state.snapshot.borrow();
        let is_active = snapshot.services.remote_by_id(tier.remote).is_some_and(|it| !it.is_paused);
        if !is_active || snapshot.cluster.is_from_copies || !self.has_lease() {
            TierStatus::Paused
        } else if tier.closed_by.is_some() {
            TierStatus::Closed
        } else {
            TierStatus::Open
        }
    }

    async fn has_segment(
        &self,
        class: StorageClass,
        key: SegmentKey,
        bytes: u64,
    ) -> Result<bool, RemoteFailure> {
        let client = TierClient::of_class(self.state, class).await?;
        Ok(client.has_segment(key, bytes).await?)
    }

    async fn has_frames(
        &self,
        class: StorageClass,
        key: SegmentKey,
        batch: FrameBatch,
    ) -> Result<bool, RemoteFailure> {
        let client = TierClient::of_class(self.state, class).await?;
        Ok(client.has_frames(key, batch).await?)
    }

    async fn delete_segment(&self, key: SegmentKey, row: &Segment) -> Result<(), RemoteFailure> {
        let client = TierClient::of_class(self.state, row.class).await?;
        client.check_owner(row.class.name()).await?;
        let [data, index] = ["seg", "json"].map(|extension| client.segment_key(key, extension));
        if row.stored_bytes == 0 {
            // The upload was interrupted, and may have left parts.
            let uploads =
                client.send(client.request("GET", "", &[("uploads", ""), ("prefix", &data)])).await?;
            if let Some(id) = uploads.element("UploadId") {
                client.send(client.request("DELETE", &data, &[("uploadId", &id)])).await?;
            }
        }
        client.send(client.request("DELETE", &data, &[])).await?;
        client.send(client.request("DELETE", &index, &[])).await?;
        Ok(())
    }

    fn count_lost_segment(&self) {
        self.state.shared.services.missing_segments.fetch_add(1, Relaxed);
    }
}

impl<'a> TierHost<LinuxEnv> for BucketTiers<'a> {
    type Reader = BodyReader;
    type Upload = S3SegmentUpload<'a>;

    fn is_bucket_deleted(&self) -> bool {
        self.state.snapshot.borrow().states.of(self.bucket_id) == BucketState::Gone
    }

    fn is_held(&self) -> bool {
        is_held(self.state)
    }

    fn is_stopping(&self) -> bool {
        self.state.stopping.get()
    }

    fn has_lease(&self) -> bool {
        self.state.shared.lease.allows_writes()
    }

    fn has_space_for_copies(&self) -> bool {
        is_below(self.state, COPIES_KEPT_PERCENT, 0)
    }

    fn ledger_archive(&self) -> Option<(StorageClass, u64)> {
        let archive = self.bucket?.services.ledger.as_ref()?.archive.as_ref()?;
        let day_ms = self.state.shared.services.day_ms;
        let after_ms = u128::from(archive.after_s) * 1000 * u128::from(day_ms) / u128::from(DAY_MS);
        Some((
            StorageClass::from_name(archive.class.as_bytes())?,
            self.state.now_ms().checked_sub(after_ms.try_into().ok()?)?,
        ))
    }

    async fn reserve_writer(&self) -> Vec<Permit> {
        let state = self.state;
        state.transit_memory.take_reserved_or_spare(&state.tier_writer, &UPLOAD_SHARES, WRITER_BYTES).await
    }

    fn try_reserve(&self, bytes: u64) -> Option<Vec<Permit>> {
        self.state.transit_memory.try_reserve(&UPLOAD_SHARES, bytes)
    }

    async fn read_body(
        &self,
        version: &PinnedVersion<LinuxEnv>,
        index: usize,
    ) -> Result<BodyReader, EngineError> {
        BodyReader::open(self.state, version, index, None).await
    }

    async fn check_owner(&self, class: StorageClass) -> Result<(), RemoteFailure> {
        let client = TierClient::of_class(self.state, class).await?;
        Ok(client.check_owner(class.name()).await?)
    }

    async fn start_upload(
        &self,
        class: StorageClass,
        key: SegmentKey,
    ) -> Result<S3SegmentUpload<'a>, RemoteFailure> {
        let state = self.state;
        let client = TierClient::of_class(state, class).await?;
        Ok(S3SegmentUpload::new(state, client, key, self.bucket_name()))
    }

    fn log_lost_object(&self, key: &[u8], version: Option<Version>) {
        tracing::error!(
            bucket = %self.bucket_name(),
            key = ?String::from_utf8_lossy(key),
            version = version.map(print_version),
            "an object has data in a missing or corrupt segment of a cold tier"
        );
    }
}
