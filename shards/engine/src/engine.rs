//! The engine of one shard: its store, its body cache, the states of buckets, and the readers of
//! multipart objects.
//!
//! Invariant: there is no await between checking a write and sequencing it, so writes to a key are
//! ordered as they were checked.

use std::{
    cell::{Cell, OnceCell, RefCell},
    collections::BTreeSet,
    rc::{Rc, Weak},
    sync::Arc,
};

use stria_base::{
    BucketId, BucketState, BucketStates, DataId, FixedMap, PgId, Versioning, history::SnapshotId,
};
use stria_env::{
    Env,
    sync::{Notify, Semaphore},
};
use stria_store::{Change, Store, StoreError, Volumes};

use crate::{
    cache::BodyCache,
    calls::ObjectLocator,
    error::EngineError,
    events::{EventKind, EventSink, StorageEvent},
    history::{Freezes, PeerReplicas},
    index_shares::IndexShares,
    key_lock::KeyLocks,
    keys::{self, UploadId},
    layouts::LayoutObserver,
    object::PartTable,
    outbox::{Cause, Outbox},
    quota_account::QuotaAccount,
    rewrap::KeyFence,
    tier::{ColdReads, PassRequests},
    usage::{BucketUsage, by_bucket},
};

/// Memory bounds of one shard's engine.
#[derive(Clone)]
pub struct EngineConfig {
    /// The body cache, which all engines and the gateway of a core share.
    pub cache: Rc<RefCell<BodyCache>>,
    /// The largest number of bytes of memory for rows: above it, writes that add rows are refused.
    pub index_bytes_max: usize,
}

impl EngineConfig {
    /// Returns the bounds of an engine that has a cache of its own.
    #[must_use]
    pub fn new(cache_bytes_max: usize, index_bytes_max: usize) -> Self {
        Self { cache: Rc::new(RefCell::new(BodyCache::new(cache_bytes_max))), index_bytes_max }
    }
}

/// One shard's engine. Cheap to clone; never leaves its core.
///
/// A handle may carry the request on whose behalf it makes changes, which their events then name.
pub struct Engine<E: Env>(pub(crate) Rc<Inner<E>>, pub(crate) Option<Rc<Cause>>);

impl<E: Env> Clone for Engine<E> {
    fn clone(&self) -> Self {
        Self(self.0.clone(), self.1.clone())
    }
}

pub(crate) struct Inner<E: Env> {
    pub(crate) store: Store<E>,
    pub(crate) volumes: Volumes<E>,
    cache: Rc<RefCell<BodyCache>>,
    /// The current value of [`EngineConfig::index_bytes_max`].
    pub(crate) index_bytes_max: Cell<usize>,
    pub(crate) index_shares: RefCell<IndexShares>,
    pub(crate) bucket_states: RefCell<Arc<BucketStates>>,
    in_flight: RefCell<FixedMap<BucketId, u32>>,
    part_writes: RefCell<FixedMap<UploadId, u32>>,
    drained: Notify,
    part_readers: RefCell<FixedMap<UploadId, PartReaders>>,
    pub(crate) key_locks: Rc<KeyLocks>,
    /// This shard's share of the quotas.
    pub(crate) quota_account: RefCell<QuotaAccount>,
    /// Unset on a standalone server, which has no erasure-coded bodies. The reference is weak,
    /// because the observer owns the engine.
    pub(crate) layout_observer: OnceCell<Weak<dyn LayoutObserver>>,
    /// Unset on a standalone server, and weak for the same reason.
    pub(crate) peer_replicas: OnceCell<Weak<dyn PeerReplicas>>,
    pub(crate) freezes: Freezes,
    /// See [`crate::facets::History::greatest_cut`].
    pub(crate) greatest_cut: Cell<SnapshotId>,
    pub(crate) outbox: Outbox,
    pub(crate) key_fence: RefCell<Rc<KeyFence>>,
    pub(crate) cold_reads: ColdReads,
    pub(crate) paged_scans: Rc<Semaphore>,
    /// Lets one PG at a time search for orphaned parts. A failover starts many sweeps at once,
    /// whose time slices and memory would otherwise add up.
    pub(crate) sweep_turn: Rc<Semaphore>,
    pub(crate) pass_requests: PassRequests,
    sink: Box<dyn EventSink>,
}

/// The readers of a multipart object's parts.
#[derive(Default)]
struct PartReaders {
    count: u32,
    /// The part bodies returned to readers. Each is pinned individually, because defragmentation
    /// may move a part meanwhile.
    bodies: BTreeSet<DataId>,
    /// Set once the object is deleted: its PG, the PG's next epoch at that time, and the part rows
    /// to delete. A sweep may name the same rows again.
    dropped: Option<(PgId, u64, BTreeSet<Box<[u8]>>)>,
}

/// A write that has been admitted but is not yet durable. Deleting a bucket, and completing or
/// aborting an upload, wait until no such write is left.
pub(crate) struct InFlight<'a, E: Env> {
    engine: &'a Engine<E>,
    bucket: BucketId,
    part_of: Option<UploadId>,
}

impl<E: Env> Engine<E> {
    /// Creates an engine on an opened store. Before serving requests, call [`Engine::sweep`] to
    /// remove rows left by interrupted deletions.
    #[must_use]
    pub fn new(store: Store<E>, volumes: Volumes<E>, config: EngineConfig, sink: Box<dyn EventSink>) -> Self {
        let inner = Inner {
            store,
            volumes,
            cache: config.cache,
            index_bytes_max: Cell::new(config.index_bytes_max),
            index_shares: RefCell::default(),
            bucket_states: RefCell::default(),
            in_flight: RefCell::default(),
            part_writes: RefCell::default(),
            drained: Notify::default(),
            part_readers: RefCell::default(),
            key_locks: Rc::default(),
            quota_account: RefCell::default(),
            layout_observer: OnceCell::new(),
            peer_replicas: OnceCell::new(),
            freezes: Freezes::default(),
            greatest_cut: Cell::default(),
            outbox: Outbox::default(),
            key_fence: RefCell::default(),
            cold_reads: ColdReads::default(),
            paged_scans: Semaphore::new(crate::list::PAGED_SCANS_MAX),
            sweep_turn: Semaphore::new(1),
            pass_requests: PassRequests::default(),
            sink,
        };
        Self(Rc::new(inner), None)
    }

    /// The store with this shard's rows.
    #[must_use]
    pub fn store(&self) -> &Store<E> {
        &self.0.store
    }

    /// The environment of this shard.
    #[must_use]
    pub fn env(&self) -> &E {
        self.0.store.env()
    }

    /// The volumes as this shard reads them.
    #[must_use]
    pub fn volumes(&self) -> &Volumes<E> {
        &self.0.volumes
    }

    /// The rules and queues of this shard's outbox.
    #[must_use]
    pub fn outbox(&self) -> &Outbox {
        &self.0.outbox
    }

    /// Returns a handle whose changes are attributed to `cause`.
    pub(crate) fn on_behalf_of(&self, cause: Cause) -> Self {
        Self(self.0.clone(), Some(Rc::new(cause)))
    }

    /// This core's cache of bodies.
    #[must_use]
    pub fn cache(&self) -> &RefCell<BodyCache> {
        &self.0.cache
    }

    /// Returns the current value of [`EngineConfig::index_bytes_max`].
    #[must_use]
    pub fn index_bytes_max(&self) -> usize {
        self.0.index_bytes_max.get()
    }

    /// Changes [`EngineConfig::index_bytes_max`].
    pub fn set_index_bytes_max(&self, bytes: usize) {
        self.0.index_bytes_max.set(bytes);
    }

    /// The usage of each bucket on this shard, in bucket id order. Buckets without rows are
    /// omitted.
    #[must_use]
    pub fn bucket_use(&self) -> Vec<BucketUsage> {
        by_bucket(&self.0.store.usage_by_key_prefix())
    }

    /// Like [`Engine::bucket_use`], for one PG of this shard.
    #[must_use]
    pub fn bucket_use_in(&self, pg: PgId) -> Vec<BucketUsage> {
        by_bucket(&self.0.store.usage_in_pg(pg))
    }

    /// Registers a write to a key. Hold the result until the write is durable or has failed.
    pub(crate) fn begin_write(&self, locator: &ObjectLocator) -> Result<InFlight<'_, E>, EngineError> {
        let in_flight = self.begin_write_in_place(locator.bucket)?;
        self.check_routing(locator)?;
        Ok(in_flight)
    }

    /// Like [`Engine::begin_write`], for a change of a row that exists, wherever its key belongs.
    pub(crate) fn begin_write_in_place(&self, bucket: BucketId) -> Result<InFlight<'_, E>, EngineError> {
        let in_flight = self.begin_body_swap(bucket)?;
        self.check_not_resharding(bucket)?;
        Ok(in_flight)
    }

    /// Like [`Engine::begin_write_in_place`], for a change that leaves the content and the metadata
    /// of all rows. A resharding may copy them before or after it.
    pub(crate) fn begin_body_swap(&self, bucket: BucketId) -> Result<InFlight<'_, E>, EngineError> {
        // After a log failure, reject even a deletion that finds no row. A put that was in flight
        // may reappear after a restart.
        if self.0.store.is_failed() {
            return Err(EngineError::Store(StoreError::Failed));
        }
        match self.bucket_state(bucket) {
            BucketState::Open => {}
            BucketState::Deleting => return Err(EngineError::BucketBeingDeleted),
            BucketState::Gone => return Err(EngineError::NoSuchBucket),
        }
        *self.0.in_flight.borrow_mut().entry(bucket).or_insert(0) += 1;
        Ok(InFlight { engine: self, bucket, part_of: None })
    }

    /// Announces a write as [`Engine::begin_write`] does, for a part of the upload `id`.
    pub(crate) fn begin_part_write(
        &self,
        locator: &ObjectLocator,
        id: UploadId,
    ) -> Result<InFlight<'_, E>, EngineError> {
        let mut in_flight = self.begin_write(locator)?;
        *self.0.part_writes.borrow_mut().entry(id).or_insert(0) += 1;
        in_flight.part_of = Some(id);
        Ok(in_flight)
    }

    /// Waits until all admitted part writes of upload `id` are durable or have failed, so that the
    /// visible part rows are complete.
    pub(crate) async fn drain_part_writes(&self, id: UploadId) {
        loop {
            let drained = self.0.drained.notified();
            if !self.0.part_writes.borrow().contains_key(&id) {
                return;
            }
            drained.await;
        }
    }

    /// Applies the bucket states of a new metadata snapshot. Returns the newly deleted buckets,
    /// whose rows [`Engine::purge`] must remove.
    #[must_use]
    pub fn set_bucket_states(&self, states: &Arc<BucketStates>) -> Vec<BucketId> {
        let before = self.0.bucket_states.replace(states.clone());
        before.deleting().filter(|bucket| states.of(*bucket) == BucketState::Gone).collect()
    }

    pub(crate) fn bucket_state(&self, bucket: BucketId) -> BucketState {
        self.0.bucket_states.borrow().of(bucket)
    }

    /// The versioning mode to use for a write that was prepared under `requested`. That mode may be
    /// outdated, and the write must not remove versions that the bucket now keeps.
    pub(crate) fn versioning(&self, bucket: BucketId, requested: Versioning) -> Versioning {
        requested.safer(self.0.bucket_states.borrow().versioning(bucket))
    }

    /// Asserts that `bucket` has no versioning, for a write that will replace or delete an object
    /// without keeping it. No wait may separate [`Engine::versioning`], this and the commit,
    /// because a client may enable versioning at any time.
    pub(crate) fn assert_unversioned(&self, bucket: BucketId) {
        let mode = self.0.bucket_states.borrow().versioning(bucket);
        assert_eq!(mode, Versioning::Off, "a write to bucket {} keeps no version", bucket.0);
    }

    /// Waits for the writes in flight to a bucket that accepts no new ones.
    ///
    /// # Panics
    /// If the bucket accepts writes.
    pub async fn drain_bucket_writes(&self, bucket: BucketId) {
        let is_resharding = self.0.bucket_states.borrow().sharding(bucket).is_some_and(|of| of.is_changing());
        assert!(
            is_resharding || self.bucket_state(bucket) != BucketState::Open,
            "bucket {} takes writes",
            bucket.0
        );
        loop {
            let drained = self.0.drained.notified();
            if !self.0.in_flight.borrow().contains_key(&bucket) {
                return;
            }
            drained.await;
        }
    }

    pub(crate) fn pin_parts(&self, id: UploadId) {
        self.0.part_readers.borrow_mut().entry(id).or_default().count += 1;
    }

    /// Keeps the space of a part's body in use until the last reader of the upload's parts is gone.
    pub(crate) fn pin_part_body(&self, id: UploadId, body: DataId) {
        if let Some(readers) = self.0.part_readers.borrow_mut().get_mut(&id)
            && readers.bodies.insert(body)
        {
            self.0.store.pin(body);
        }
    }

    pub(crate) fn unpin_parts(&self, id: UploadId) {
        let mut readers = self.0.part_readers.borrow_mut();
        let Some(entry) = readers.get_mut(&id) else { return };
        entry.count -= 1;
        if entry.count > 0 {
            return;
        }
        let Some(PartReaders { bodies, dropped, .. }) = readers.remove(&id) else { return };
        drop(readers);
        for body in bodies {
            self.0.store.unpin(body);
        }
        if let Some((pg, next_epoch, rows)) = dropped {
            // If a new epoch has started, the object's replacement may have been rolled back. Parts
            // left behind here are swept at the next epoch or startup.
            if self.0.store.next_epoch(pg) == next_epoch {
                self.0.store.commit_later(pg, rows.into_iter().map(|key| Change::Delete { key }).collect());
            }
        }
    }

    /// Deletes the part rows of an object whose replacement or deletion is durable. If the parts
    /// are being read, this is deferred until the last reader finishes. Until then they only waste
    /// space.
    pub(crate) fn retire_parts(&self, pg: PgId, bucket: BucketId, parts: &PartTable) {
        let rows = parts.numbers().map(|number| keys::part(bucket, parts.id, number));
        if let Some(entry) = self.0.part_readers.borrow_mut().get_mut(&parts.id) {
            entry.dropped = Some((pg, self.0.store.next_epoch(pg), rows.collect()));
            return;
        }
        self.0.store.commit_later(pg, rows.map(|key| Change::Delete { key }).collect());
    }

    /// Leaves the deletion of an orphaned part's `row` to the last reader of the upload `id`.
    /// The part must have been found orphaned in the current epoch. Returns false if the upload has
    /// no reader.
    pub(crate) fn defer_part_deletion(&self, pg: PgId, id: UploadId, row: &[u8]) -> bool {
        let mut readers = self.0.part_readers.borrow_mut();
        let Some(PartReaders { dropped, .. }) = readers.get_mut(&id) else { return false };
        let next_epoch = self.0.store.next_epoch(pg);
        dropped.take_if(|(_, earlier, _)| *earlier != next_epoch);
        let (.., rows) = dropped.get_or_insert((pg, next_epoch, BTreeSet::new()));
        rows.insert(row.into());
        true
    }

    pub(crate) fn emit(&self, kind: EventKind, event: impl FnOnce() -> StorageEvent) {
        self.0.sink.note(kind);
        if self.0.sink.wants_events() {
            self.0.sink.emit(event());
        }
    }
}

impl<E: Env> Drop for InFlight<'_, E> {
    fn drop(&mut self) {
        let inner = &self.engine.0;
        let mut drained = leave(&mut inner.in_flight.borrow_mut(), self.bucket);
        if let Some(id) = self.part_of {
            drained |= leave(&mut inner.part_writes.borrow_mut(), id);
        }
        if drained {
            inner.drained.notify_all();
        }
    }
}

/// Decrements the number of writes in flight for `key`. Returns whether it reached zero.
fn leave<K: std::hash::Hash + Eq>(counts: &mut FixedMap<K, u32>, key: K) -> bool {
    let left = counts.get_mut(&key).expect("counted when the write began");
    *left -= 1;
    if *left == 0 {
        counts.remove(&key);
        return true;
    }
    false
}
