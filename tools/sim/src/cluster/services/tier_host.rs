//! The surroundings of a simulated tier pass: a remote that fails, and the host that reaches it.

use std::collections::{BTreeMap, BTreeSet};

use stria_engine::{
    object::{StorageClass, Version},
    tier::{Frame, Segment, SegmentId, SegmentKey, TierPointer},
};
use stria_env::sync::Permit;
use stria_services::{
    PinnedVersion,
    frames::{decode_frames, encode_frame},
    scrub::FrameBatch,
    tiers::{RemoteFailure, SegmentUpload, SourceBody, SourceReader, TierHost, TierStatus, Tiers},
};

use super::*;
use crate::history::read_body;

/// The remote of all tiers. It delays requests, fails them before or after their effect, goes down,
/// and truncates segments that it has accepted.
#[derive(Default)]
pub(super) struct SimRemote {
    pub(super) segments: RefCell<BTreeMap<SegmentId, Bytes>>,
    /// The segments whose deletion has taken effect, even if their upload arrived after it.
    pub(super) deleted: RefCell<BTreeSet<SegmentId>>,
    /// Whether all faults have ended.
    pub(super) is_healthy: Cell<bool>,
    pub(super) down_until_ns: Cell<u64>,
    /// The time until which the operator has paused the remote.
    pub(super) paused_until_ns: Cell<u64>,
}

impl SimRemote {
    /// Returns the body at `pointer`, or `None` if it is missing or corrupt.
    pub(super) fn content_of(&self, pointer: &TierPointer) -> Option<Bytes> {
        let segments = self.segments.borrow();
        let stored = segments.get(&pointer.segment)?.get(pointer.offset as usize..)?;
        Some(decode_frames(pointer, 0..pointer.frames.len(), stored)?.concat().into())
    }
}

/// The host of one pass.
#[derive(Clone)]
pub(super) struct SimTierHost {
    pub(super) cluster: Rc<SimCluster>,
    pub(super) gateway: PgClient<SimEnv>,
    pub(super) bucket_pgs: Vec<PgId>,
    pub(super) remote: Rc<SimRemote>,
    /// The number of bodies that the pass has read under a hold; `None` until one begins.
    pub(super) reads_under_hold: Rc<Cell<Option<usize>>>,
}

impl SimTierHost {
    fn is_faulty(&self, one_in: u64) -> bool {
        !self.remote.is_healthy.get() && self.cluster.world.rng(|rng| rng.chance(1, one_in))
    }

    async fn delay(&self) {
        let ns_max = if self.is_faulty(100) { 3 * SECOND_NS } else { SECOND_NS / 20 };
        self.gateway.env().sleep(self.cluster.world.rng(|rng| rng.below(ns_max))).await;
    }

    /// Sends a request that has `effect` on the segments.
    async fn request<T>(
        &self,
        effect: impl FnOnce(&mut BTreeMap<SegmentId, Bytes>) -> T,
    ) -> Result<T, RemoteFailure> {
        self.delay().await;
        let now_ns = self.cluster.world.now_ns();
        if self.is_faulty(200) {
            self.reads_under_hold.update(|count| count.or(Some(0)));
        }
        if self.is_faulty(300) {
            self.remote.down_until_ns.set(now_ns + 2 * SECOND_NS);
        }
        let is_down = !self.remote.is_healthy.get() && now_ns < self.remote.down_until_ns.get();
        if is_down || self.is_faulty(80) {
            return Err("the request was lost".into());
        }
        let response = effect(&mut self.remote.segments.borrow_mut());
        self.delay().await;
        if self.is_faulty(80) { Err("the response was lost".into()) } else { Ok(response) }
    }
}

impl Tiers for SimTierHost {
    fn bucket_pgs(&self) -> Vec<PgId> {
        self.bucket_pgs.clone()
    }

    fn has_kept_its_pgs(&self) -> bool {
        true
    }

    fn is_recovered(&self, _: PgId) -> bool {
        false
    }

    fn status(&self, _: StorageClass) -> TierStatus {
        let is_paused = self.cluster.world.now_ns() < self.remote.paused_until_ns.get();
        if is_paused { TierStatus::Paused } else { TierStatus::Open }
    }

    async fn has_segment(&self, _: StorageClass, key: SegmentKey, bytes: u64) -> Result<bool, RemoteFailure> {
        self.request(|segments| segments.get(&key.id).is_some_and(|it| it.len() as u64 >= bytes)).await
    }

    async fn has_frames(
        &self,
        _: StorageClass,
        key: SegmentKey,
        batch: FrameBatch,
    ) -> Result<bool, RemoteFailure> {
        let stored = self.request(|segments| segments.get(&key.id).cloned()).await?.unwrap_or_default();
        let range = batch.range.start as usize..batch.range.end as usize;
        Ok(stored.get(range).is_some_and(|stored| batch.is_intact(stored)))
    }

    async fn delete_segment(&self, key: SegmentKey, _: &Segment) -> Result<(), RemoteFailure> {
        let deleting = self.request(|segments| {
            segments.remove(&key.id);
            self.remote.deleted.borrow_mut().insert(key.id);
        });
        deleting.await
    }

    fn count_lost_segment(&self) {}
}

impl TierHost<SimEnv> for SimTierHost {
    type Reader = SimReader;
    type Upload = SimUpload;

    fn is_bucket_deleted(&self) -> bool {
        false
    }

    fn is_held(&self) -> bool {
        self.reads_under_hold.get().is_some()
    }

    fn is_stopping(&self) -> bool {
        false
    }

    fn has_lease(&self) -> bool {
        !self.is_faulty(100)
    }

    fn has_space_for_copies(&self) -> bool {
        !self.is_faulty(2)
    }

    fn ledger_archive(&self) -> Option<(StorageClass, u64)> {
        None
    }

    async fn reserve_writer(&self) -> Vec<Permit> {
        self.delay().await;
        Vec::new()
    }

    fn try_reserve(&self, _: u64) -> Option<Vec<Permit>> {
        (!self.is_faulty(3)).then(Vec::new)
    }

    async fn read_body(
        &self,
        version: &PinnedVersion<SimEnv>,
        index: usize,
    ) -> Result<SimReader, EngineError> {
        self.reads_under_hold.update(|count| count.map(|count| count + 1));
        assert!(self.reads_under_hold.get() <= Some(version.bodies().len()), "a pass continues under a hold");
        let (meta, local) = read_body(&self.gateway, version, index).await?;
        if let Some(bytes) = local {
            return Ok(SimReader { length: meta.size, unread: Ok(bytes) });
        }
        let pointer = meta.pointer().expect("a body that is not local is tiered");
        let unread = match self.request(|_| ()).await {
            Ok(()) => self.remote.content_of(pointer).ok_or(EngineError::TierCorrupt),
            Err(_) => Err(EngineError::TierUnavailable),
        };
        Ok(SimReader { length: pointer.bytes, unread })
    }

    async fn check_owner(&self, _: StorageClass) -> Result<(), RemoteFailure> {
        self.request(|_| ()).await
    }

    async fn start_upload(&self, _: StorageClass, key: SegmentKey) -> Result<SimUpload, RemoteFailure> {
        Ok(SimUpload { host: self.clone(), id: key.id, data: Vec::new() })
    }

    fn log_lost_object(&self, _: &[u8], _: Option<Version>) {}
}

/// A body of one frame. As in the server, a tier's failure shows only when the frame is read.
pub(super) struct SimReader {
    length: u64,
    unread: Result<Bytes, EngineError>,
}

impl SourceReader for SimReader {
    fn length(&self) -> u64 {
        self.length
    }

    async fn read_exact(&mut self, bytes: usize) -> Result<Bytes, EngineError> {
        assert_eq!(bytes as u64, self.length);
        std::mem::replace(&mut self.unread, Err(EngineError::UnreadableRow))
    }
}

pub(super) struct SimUpload {
    host: SimTierHost,
    id: SegmentId,
    data: Vec<u8>,
}

impl SegmentUpload for SimUpload {
    /// A pass thus finishes some segments while it packs others.
    const BODIES_MAX: usize = 4;

    async fn write_frame(&mut self, content: Bytes, is_compressible: bool) -> Result<Frame, RemoteFailure> {
        let (frame, encoded) = encode_frame(content, u32::from(is_compressible));
        self.data.extend_from_slice(&encoded);
        self.host.delay().await;
        Ok(frame)
    }

    fn add_to_index(&mut self, _: &SourceBody, _: &TierPointer) {}

    async fn flush(&mut self) -> Result<(), RemoteFailure> {
        if self.host.is_faulty(20) {
            self.data.pop();
        }
        if !self.data.is_empty() {
            let data = Bytes::from(std::mem::take(&mut self.data));
            self.host.request(|segments| segments.insert(self.id, data)).await?;
        }
        Ok(())
    }

    async fn complete(&self) -> Result<Option<u64>, RemoteFailure> {
        self.host.request(|segments| segments.get(&self.id).map(|it| it.len() as u64)).await
    }
}
