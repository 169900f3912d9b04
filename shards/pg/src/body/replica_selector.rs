//! Chooses the replica from which a large body is read, and switches to another after an error.
//!
//! The local copy is preferred, then the primary's, then any other. Copies on other non-primary
//! replicas are not pinned. That is safe because block checksums include the body's id, so reused
//! extents fail verification instead of returning wrong bytes.

use std::{cell::RefCell, collections::BTreeSet, rc::Rc, sync::Arc};

use bytes::Bytes;
use stria_base::PgId;
use stria_engine::calls::{FindCopy, Pin, RequestBodyCheck};
use stria_env::Env;
use stria_placement::Feature;
use stria_store::{ExtentBody, StoreError, read_extents};

use crate::{
    PinGuard, Router,
    backend::{BodyBackend, BodyLocation},
    cluster::DataPlane,
    error::{ReplicationError, RpcError},
    rpc::CheckBody,
};

struct SelectedCopy<E: Env> {
    body: Arc<ExtentBody>,
    /// Keeps the extents allocated when this node is a non-primary replica and reads its own copy.
    /// `None` for other copies.
    _pin: Option<PinGuard<E>>,
}

/// The copies of one body, and which of them is being read.
pub(super) struct ReplicaSelector<E: Env> {
    plane: Rc<DataPlane<E>>,
    pg: PgId,
    /// The keys of the rows that may reference the body.
    keys: Vec<Box<[u8]>>,
    /// The primary's copy, which the lookup has pinned.
    primary_copy: Arc<ExtentBody>,
    /// `None` before the first read.
    selected: RefCell<Option<SelectedCopy<E>>>,
    /// The copies that have failed since the last successful read.
    failed: RefCell<BTreeSet<BodyLocation>>,
}

impl<E: Env> ReplicaSelector<E> {
    pub(super) fn new(
        plane: Rc<DataPlane<E>>,
        pg: PgId,
        keys: Vec<Box<[u8]>>,
        primary_copy: Arc<ExtentBody>,
    ) -> Self {
        Self { plane, pg, keys, primary_copy, selected: RefCell::default(), failed: RefCell::default() }
    }

    /// Reads up to `bytes` bytes at `offset`. If all copies fail, returns the last one's error.
    pub(super) async fn read(
        &self,
        router: &Router<E>,
        offset: u64,
        bytes: u64,
    ) -> Result<Bytes, ReplicationError> {
        loop {
            let body = self.body_on_selected_replica(router).await;
            let error = match self.read_copy(&body, offset, bytes).await {
                Ok(bytes) => {
                    // Forget earlier failures. They may be transient, so those copies are worth
                    // retrying if this one fails later.
                    self.failed.borrow_mut().clear();
                    return Ok(bytes);
                }
                Err(error @ ReplicationError::Store(StoreError::NoBuffer)) => return Err(error),
                Err(error) => error,
            };
            if let ReplicationError::Store(StoreError::Corrupt { .. } | StoreError::Io { .. }) = error {
                self.request_repair(router, BodyLocation::of(&body));
            }
            self.failed.borrow_mut().insert(BodyLocation::of(&body));
            let Some(next) = self.select_best_copy(router).await else { return Err(error) };
            tracing::warn!(
                pg = self.pg.0,
                body = format_args!("{:032x}", body.id.0),
                node = self.node_of(&body),
                replica = self.node_of(&next.body),
                %error,
                "failed to read an object's body; using another replica"
            );
            self.selected.replace(Some(next));
        }
    }

    /// Asks the core that owns an unreadable copy to verify and repair it. If the request is lost,
    /// the next read or scrub repeats it.
    fn request_repair(&self, router: &Router<E>, location: BodyLocation) {
        let (router, shard, pg, keys) =
            (router.clone(), self.plane.shard.clone(), self.pg, self.keys.clone());
        self.plane.shard.env.spawn(async move {
            match location {
                BodyLocation::Local => {
                    let _ = router.run_on(router.owner(pg), RequestBodyCheck { pg, rows: keys }).await;
                }
                BodyLocation::Remote(node) if shard.map().supports(Feature::Repair) => {
                    drop(shard.call(node, pg, CheckBody { pg, keys }).await);
                }
                BodyLocation::Remote(_) => {}
            }
        });
    }

    fn node_of(&self, body: &ExtentBody) -> u16 {
        if let BodyLocation::Remote(node) = BodyLocation::of(body) {
            node.0
        } else {
            self.plane.shard.node().0
        }
    }

    fn is_primary_local(&self) -> bool {
        BodyLocation::of(&self.primary_copy) == BodyLocation::Local
    }

    async fn read_copy(
        &self,
        body: &Arc<ExtentBody>,
        offset: u64,
        bytes: u64,
    ) -> Result<Bytes, ReplicationError> {
        let volumes = self.plane.shard.engine.volumes();
        match BodyLocation::of(body) {
            BodyLocation::Remote(node) => self.plane.backend.read(node, body, offset, bytes).await,
            BodyLocation::Local if self.is_primary_local() => {
                Ok(read_extents(volumes, body, offset, bytes).await?)
            }
            BodyLocation::Local => {
                // Read with a timeout: if the local drive hangs, the client can be served from the
                // primary's copy.
                let (volumes, body) = (volumes.clone(), body.clone());
                let read = async move { read_extents(&volumes, &body, offset, bytes).await };
                Ok(self.plane.reads.with_timeout(read).await.ok_or(RpcError::NoResponse)??)
            }
        }
    }

    async fn body_on_selected_replica(&self, router: &Router<E>) -> Arc<ExtentBody> {
        if let Some(selected) = &*self.selected.borrow() {
            return selected.body.clone();
        }
        let first = self.select_best_copy(router).await;
        let first = first.unwrap_or_else(|| SelectedCopy { body: self.primary_copy.clone(), _pin: None });
        let body = first.body.clone();
        self.selected.replace(Some(first));
        body
    }

    /// Returns the most preferred copy that has not failed.
    async fn select_best_copy(&self, router: &Router<E>) -> Option<SelectedCopy<E>> {
        let has_failed = |location| self.failed.borrow().contains(&location);
        if !self.is_primary_local()
            && !has_failed(BodyLocation::Local)
            && let Some(local) = self.local_copy(router).await
        {
            return Some(local);
        }
        if !has_failed(BodyLocation::of(&self.primary_copy)) {
            return Some(SelectedCopy { body: self.primary_copy.clone(), _pin: None });
        }
        let reads = &self.plane.reads;
        for node in
            reads.other_replicas(self.pg).into_iter().filter(|node| !has_failed(BodyLocation::Remote(*node)))
        {
            if let Some(body) = reads.locate(node, self.pg, &self.keys, self.primary_copy.id).await {
                return Some(SelectedCopy { body: Arc::new(body), _pin: None });
            }
        }
        None
    }

    /// Finds and pins the local copy. Slow local drives are used only after another copy has
    /// failed.
    async fn local_copy(&self, router: &Router<E>) -> Option<SelectedCopy<E>> {
        if self.failed.borrow().is_empty() && self.plane.reads.are_local_drives_slow() {
            return None;
        }
        let (router, pg, block_log2) = (router.clone(), self.pg, self.primary_copy.block_log2);
        let find = FindCopy { pg, rows: self.keys.clone(), id: self.primary_copy.id };
        let finding = async move {
            let body = router.call_core(router.owner(pg), find).await.ok()??;
            let pin = PinGuard::new(&router, pg, BodyLocation::Local, Pin::Data(body.id));
            // Skip a local copy with larger checksum blocks, because the reader has reserved memory
            // only for the block size of the primary's copy.
            (body.block_log2 <= block_log2).then_some(SelectedCopy { body, _pin: Some(pin) })
        };
        self.plane.reads.with_timeout(finding).await?
    }
}
