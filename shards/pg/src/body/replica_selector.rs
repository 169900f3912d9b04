//! Chooses the replica from which a large body is read, and switches to another after an error.
//!
//! A copy on this host is preferred, then one in a closer rack, zone or region than the primary's,
//! then the primary's, then any other. The reader pins only the primary's copy and that of its own
//! drive. That is safe because block checksums include the body's id, so reused extents fail
//! verification instead of returning wrong bytes. The blocks are verified once, on the reader's
//! core.
//!
//! A gateway hedges a late read with another copy, under the same [`HedgePolicy`] as for fragments.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    future::pending,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use stria_base::PgId;
use stria_engine::calls::{FindCopy, Pin, RequestBodyCheck};
use stria_env::{
    Env,
    sync::{Either, race},
};
use stria_placement::DriveId;
use stria_store::{BlockRead, ExtentBody, StoreError, read_extents};

use crate::{
    PgClient, PinGuard, Router,
    backend::{
        BodyLocation,
        replicated::{CHUNK_BYTES, locate_copy, other_replicas},
    },
    error::{ReplicationError, RpcError},
    fragments::HedgePolicy,
    rpc::{CheckBody, Origin, ReadBlocks},
    shard::ClusterView,
    timeouts::{self, Clock},
};

struct SelectedCopy<E: Env> {
    body: Arc<ExtentBody>,
    /// Keeps the extents allocated when this drive is a non-primary replica and reads its own copy.
    /// `None` for other copies.
    _pin: Option<PinGuard<E>>,
}

/// The copies of one body, and which of them is being read.
pub(super) struct ReplicaSelector<E: Env> {
    view: Rc<ClusterView<E>>,
    pg: PgId,
    /// The keys of the rows that may reference the body.
    keys: Vec<Box<[u8]>>,
    /// The primary's copy, which the lookup has pinned.
    primary_copy: Arc<ExtentBody>,
    /// `None` before the first read.
    selected: RefCell<Option<SelectedCopy<E>>>,
    /// The copies that have failed since the last successful read.
    failed: RefCell<BTreeSet<BodyLocation>>,
    /// Whether the previous read lost to a hedge. If the next does too, the other copy is selected.
    was_late: Cell<bool>,
}

impl<E: Env> ReplicaSelector<E> {
    pub(super) fn new(
        view: Rc<ClusterView<E>>,
        pg: PgId,
        keys: Vec<Box<[u8]>>,
        primary_copy: Arc<ExtentBody>,
    ) -> Self {
        Self {
            view,
            pg,
            keys,
            primary_copy,
            selected: RefCell::default(),
            failed: RefCell::default(),
            was_late: Cell::new(false),
        }
    }

    /// Reads up to `bytes` bytes at `offset`. If all copies fail, returns the last one's error.
    pub(super) async fn read(
        &self,
        pg_client: &PgClient<E>,
        offset: u64,
        bytes: u64,
    ) -> Result<Bytes, ReplicationError> {
        let (mut timeout, mut has_timed_out) = (timeouts::REPLICA_READ, false);
        loop {
            let body = self.body_on_selected_replica(pg_client).await;
            let error = match self.read_hedged(pg_client, &body, offset, bytes, timeout).await {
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
                self.request_repair(pg_client, BodyLocation::of(&body));
            }
            has_timed_out |= matches!(error, ReplicationError::Rpc(RpcError::NoResponse));
            self.failed.borrow_mut().insert(BodyLocation::of(&body));
            match Box::pin(self.select_best_copy(pg_client)).await {
                Some(next) => {
                    tracing::warn!(
                        pg = self.pg.0,
                        body = format_args!("{:032x}", body.id.0),
                        drive_id = self.drive_of(&body),
                        source = self.view.describe_drive(DriveId(self.drive_of(&body))),
                        replica = self.view.describe_drive(DriveId(self.drive_of(&next.body))),
                        %error,
                        "failed to read an object's body; using another replica"
                    );
                    self.selected.replace(Some(next));
                }
                // The drives may merely be overloaded, so every copy gets a last chance.
                None if has_timed_out && timeout < timeouts::BODY_READ_RPC => {
                    timeout = timeouts::BODY_READ_RPC;
                    self.failed.take();
                    self.selected.take();
                }
                None => return Err(error),
            }
        }
    }

    /// Reads from the copy `body`, or from another if that is faster. Errors are those of `body`.
    async fn read_hedged(
        &self,
        pg_client: &PgClient<E>,
        body: &Arc<ExtentBody>,
        offset: u64,
        bytes: u64,
        timeout: Duration,
    ) -> Result<Bytes, ReplicationError> {
        let env = &self.view.env;
        let policy = &pg_client.client().expect("only a cluster has replicas").fragments.hedging;
        let started = env.now();
        policy.earn(1);
        let hedge = async {
            // The pacing of a shard's conversions must see the latency of the drives.
            if matches!(self.view.origin, Origin::Gateway(_)) {
                env.sleep_for(policy.delay(bytes)).await;
                if let Some(piece) = Box::pin(self.hedge(pg_client, policy, body, offset, bytes)).await {
                    return piece;
                }
            }
            pending::<Bytes>().await
        };
        let piece = match race(self.read_copy(pg_client, body, offset, bytes, timeout), hedge).await {
            Either::First(read) => {
                self.was_late.set(false);
                read?
            }
            Either::Second(piece) => piece,
        };
        policy.record_latency(bytes, env.now().saturating_sub(started));
        Ok(piece)
    }

    /// Reads from another copy than `late`, if the budget allows it.
    async fn hedge(
        &self,
        pg_client: &PgClient<E>,
        policy: &HedgePolicy,
        late: &ExtentBody,
        offset: u64,
        bytes: u64,
    ) -> Option<Bytes> {
        let others = other_replicas(&self.view, self.pg).into_iter();
        let healthy = others.filter(|drive| drive.0 != late.drive && self.view.is_healthy(*drive));
        let drive = healthy.min_by_key(|drive| !self.view.is_on_this_host(*drive))?;
        let _memory = policy.try_hedge(1, bytes.min(CHUNK_BYTES).max(late.block_bytes()))?;
        let copy = self.copy_on(drive).await?;
        let piece =
            self.read_copy(pg_client, &copy.body, offset, bytes, timeouts::REPLICA_READ).await.ok()?;
        policy.record_win(1);
        if self.was_late.replace(true) {
            self.was_late.set(false);
            self.selected.replace(Some(copy));
        }
        Some(piece)
    }

    /// Asks the shard that owns an unreadable copy to verify and repair it. If the request is lost,
    /// the next read or scrub repeats it.
    fn request_repair(&self, pg_client: &PgClient<E>, location: BodyLocation) {
        let (router, view, pg, keys) =
            (pg_client.router().cloned(), self.view.clone(), self.pg, self.keys.clone());
        self.view.env.spawn(async move {
            match (location, router) {
                (BodyLocation::Local, Some(router)) => {
                    let _ = router.run_on(router.owner(pg), RequestBodyCheck { pg, rows: keys }).await;
                }
                (BodyLocation::Remote(drive), _) => {
                    drop(view.call(drive, pg, CheckBody { pg, keys }).await);
                }
                _ => {}
            }
        });
    }

    fn drive_of(&self, body: &ExtentBody) -> u16 {
        match (BodyLocation::of(body), self.view.origin) {
            (BodyLocation::Local, Origin::Drive(own)) => own.0,
            _ => body.drive,
        }
    }

    async fn read_copy(
        &self,
        pg_client: &PgClient<E>,
        body: &Arc<ExtentBody>,
        offset: u64,
        bytes: u64,
        timeout: Duration,
    ) -> Result<Bytes, ReplicationError> {
        if let BodyLocation::Remote(drive) = BodyLocation::of(body) {
            let read = BlockRead::plan(body, offset, bytes.min(CHUNK_BYTES - offset % CHUNK_BYTES));
            // The shard that owns the volume knows its current length.
            let peer = self.view.peer(drive, PgId(read.range.volume.0)).ok_or(RpcError::NotSent)?;
            let request = ReadBlocks(read.range);
            let buffer = self.view.peers.read_destination(&peer, read.range.bytes)?;
            let ((), blocks) = self.view.peers.call_bulk(peer, request, buffer, timeout).await?;
            return Ok(read.verify(body, blocks.into())?);
        }
        let cluster = pg_client.router().and_then(Router::cluster).expect("a local copy has a local shard");
        let volumes = cluster.0.shard.engine.volumes();
        if BodyLocation::of(&self.primary_copy) == BodyLocation::Local {
            return Ok(read_extents(volumes, body, offset, bytes).await?);
        }
        // Read with a timeout: if the local drive hangs, the client can be served from the
        // primary's copy.
        let (volumes, body) = (volumes.clone(), body.clone());
        let read = async move { read_extents(&volumes, &body, offset, bytes).await };
        Ok(cluster.0.reads.with_timeout(read).await.ok_or(RpcError::NoResponse)??)
    }

    async fn body_on_selected_replica(&self, pg_client: &PgClient<E>) -> Arc<ExtentBody> {
        if let Some(selected) = &*self.selected.borrow() {
            return selected.body.clone();
        }
        // Boxed, so that the search does not enlarge the future of every read.
        let first =
            if self.is_primary_near() { None } else { Box::pin(self.select_best_copy(pg_client)).await };
        let first = first.unwrap_or_else(|| SelectedCopy { body: self.primary_copy.clone(), _pin: None });
        let body = first.body.clone();
        self.selected.replace(Some(first));
        body
    }

    fn is_primary_near(&self) -> bool {
        match BodyLocation::of(&self.primary_copy) {
            BodyLocation::Local => true,
            BodyLocation::Remote(drive) => self.view.is_on_this_host(drive),
        }
    }

    fn has_failed(&self, location: BodyLocation) -> bool {
        self.failed.borrow().contains(&location)
    }

    /// Returns the most preferred copy that has not failed.
    async fn select_best_copy(&self, pg_client: &PgClient<E>) -> Option<SelectedCopy<E>> {
        let near = match pg_client.router() {
            _ if self.is_primary_near() => None,
            Some(router) => self.local_copy(router).await,
            None => async { self.copy_on(self.view.nearest_replica(self.pg)?.drive).await }.await,
        };
        if near.is_some() {
            return near;
        }
        if let BodyLocation::Remote(primary) = BodyLocation::of(&self.primary_copy)
            && let Some(drive) = self.view.replica_closer_than(self.pg, primary)
            && let Some(copy) = self.copy_on(drive).await
        {
            return Some(copy);
        }
        if !self.has_failed(BodyLocation::of(&self.primary_copy)) {
            return Some(SelectedCopy { body: self.primary_copy.clone(), _pin: None });
        }
        for drive in other_replicas(&self.view, self.pg) {
            if let Some(copy) = self.copy_on(drive).await {
                return Some(copy);
            }
        }
        None
    }

    /// Finds the copy on another drive, unless it has failed.
    async fn copy_on(&self, drive: DriveId) -> Option<SelectedCopy<E>> {
        if self.has_failed(BodyLocation::Remote(drive)) {
            return None;
        }
        let body = locate_copy(&self.view, drive, self.pg, &self.keys, self.primary_copy.id).await?;
        // The reader has reserved memory only for the block size of the primary's copy, so a copy
        // with larger checksum blocks is used only after a failure.
        let is_usable = body.block_log2 <= self.primary_copy.block_log2 || !self.failed.borrow().is_empty();
        is_usable.then(|| SelectedCopy { body: Arc::new(body), _pin: None })
    }

    /// Finds and pins the copy on the reader's own drive. A slow local drive is used only after
    /// another copy has failed.
    async fn local_copy(&self, router: &Router<E>) -> Option<SelectedCopy<E>> {
        let reads = &router.cluster()?.0.reads;
        if self.has_failed(BodyLocation::Local)
            || self.failed.borrow().is_empty() && reads.are_local_drives_slow()
        {
            return None;
        }
        let (router, pg, block_log2) = (router.clone(), self.pg, self.primary_copy.block_log2);
        let find = FindCopy { pg, rows: self.keys.clone(), id: self.primary_copy.id };
        let finding = async move {
            let body = router.call_shard(router.owner(pg), find).await.ok()??;
            let pin = PinGuard::local(&router, pg, Pin::Data(body.id));
            // See `copy_on` for the block size.
            (body.block_log2 <= block_log2).then_some(SelectedCopy { body, _pin: Some(pin) })
        };
        reads.with_timeout(finding).await?
    }
}
