//! One pass over the rows of a bucket in a PG: moves bodies to their tiers, rewrites sparse
//! segments, drops expired restores, scrubs segments and collects garbage. The local copy of a body
//! is dropped only after a probe has found its segment, and is uploaded again if that is lost.
//!
//! The pass reads the local rows, which may be outdated. Every change is a compare-and-set.
//! [`stria_engine::tier`] describes the protocol, and [`crate::tiers`] what the pass needs.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    rc::Rc,
};

use futures_util::future::join;
use stria_base::{BucketId, PgId, Throttle};
use stria_engine::{
    EngineError,
    codec::RowHead,
    keys,
    object::{StorageClass, VersionSelector},
    rewrite::RowLocator,
    tier::{BodyRow, PassOutcome, Restore, SegmentId, SegmentKey, SegmentState},
};
use stria_env::{
    Env,
    sync::{Notify, Permit, join_all},
};
use stria_pg::{PgClient, Router};

use crate::{
    BucketScan, PinnedVersion,
    eviction::Evictor,
    garbage::{GarbageCollector, MarkedSegment, VERIFIED_SEGMENTS_MAX, find_segment},
    scrub::ScrubRotation,
    segment::SegmentWriter,
    tiers::{SourceBody, SourceReader, TierError, TierHost, TierStatus},
};

/// The number of objects in lost segments that one pass names in the log.
const LOGGED_LOSSES_MAX: usize = 100;
/// The number of segments that are probed or deleted at a time.
const CONCURRENT_SEGMENTS: usize = 16;

/// The tiers that have failed in a round of passes. Each further request could take a timeout.
#[derive(Default)]
pub struct FailedTiers {
    /// These get only the probes that precede evictions, because they may still serve reads.
    all: BTreeSet<StorageClass>,
    /// These have failed such a probe, and get no request at all.
    unreadable: BTreeSet<StorageClass>,
}

impl FailedTiers {
    /// Whether no tier has failed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }
}

/// The shard that makes a pass, and its settings.
pub struct PassContext<'a, E: Env> {
    /// Carries the calls of the pass, which thus follow a failover.
    pub gateway: &'a PgClient<E>,
    /// The shard. The pass moves bodies only while this is the primary of the PG.
    pub router: &'a Router<E>,
    /// The share of time that scans may take.
    pub throttle: Throttle,
    /// The tiers that this pass, or an earlier one of its round, has seen failing.
    pub failed_tiers: &'a RefCell<FailedTiers>,
    /// Chooses the segments whose bytes are verified.
    pub rotation: &'a ScrubRotation,
    /// Whether the other segments are verified too, including those that the pass writes.
    pub verifies_all: bool,
    /// The time for which an unreferenced segment is kept, in milliseconds.
    pub grace_ms: u64,
    /// The length of a day of `rotation`, in milliseconds.
    pub day_ms: u64,
}

/// A segment whose data is uploaded, and the memory of its index.
struct FlushedSegment<'a, E: Env, U> {
    writer: SegmentWriter<'a, E, U>,
    memory: Vec<Permit>,
}

/// A queue with room for one item, between two futures of the same task.
struct SingleSlotQueue<T> {
    slot: RefCell<Option<T>>,
    is_closed: Cell<bool>,
    changed: Notify,
}

impl<T> SingleSlotQueue<T> {
    fn new() -> Self {
        Self { slot: RefCell::new(None), is_closed: Cell::new(false), changed: Notify::default() }
    }

    async fn push(&self, item: T) {
        assert!(!self.is_closed.get(), "a closed queue is no longer read");
        while self.slot.borrow().is_some() {
            self.changed.notified().await;
        }
        self.slot.replace(Some(item));
        self.changed.notify_all();
    }

    /// Returns `None` once the queue is closed and empty.
    async fn pop(&self) -> Option<T> {
        while self.slot.borrow().is_none() && !self.is_closed.get() {
            self.changed.notified().await;
        }
        self.changed.notify_all();
        self.slot.take()
    }

    fn close(&self) {
        self.is_closed.set(true);
        self.changed.notify_all();
    }
}

/// One pass. A shard must not run two at a time over the same rows.
pub struct TierPass<'a, E: Env, H: TierHost<E>> {
    context: PassContext<'a, E>,
    host: &'a H,
    pg: PgId,
    bucket_id: BucketId,
    /// The segments that the pass has scrubbed. It scrubs none twice.
    scrubbed: BTreeSet<SegmentId>,
    /// The segments that are less than half live.
    sparse: BTreeSet<SegmentId>,
    /// Whether each segment that the pass has met is missing or corrupt; `None` if its row could
    /// not be read.
    is_lost: BTreeMap<SegmentId, Option<bool>>,
    evictor: Evictor,
    logged_losses: usize,
    /// The segment that is being written to each tier.
    writers: BTreeMap<StorageClass, SegmentWriter<'a, E, H::Upload>>,
    /// Held from the first body that the pass reads until its last segment is flushed.
    writer_permit: Option<Vec<Permit>>,
    /// The queue of the segments that are finished while the next ones are packed.
    flushed: Rc<SingleSlotQueue<FlushedSegment<'a, E, H::Upload>>>,
    outcome: PassOutcome,
    has_evicted: bool,
}

impl<'a, E: Env, H: TierHost<E>> TierPass<'a, E, H> {
    /// Prepares a pass over the bucket of `host`, whose id is `bucket_id`.
    #[must_use]
    pub fn new(context: PassContext<'a, E>, host: &'a H, pg: PgId, bucket_id: BucketId) -> Self {
        Self {
            context,
            host,
            pg,
            bucket_id,
            scrubbed: BTreeSet::new(),
            sparse: BTreeSet::new(),
            is_lost: BTreeMap::new(),
            evictor: Evictor::default(),
            logged_losses: 0,
            writers: BTreeMap::new(),
            writer_permit: None,
            flushed: Rc::new(SingleSlotQueue::new()),
            outcome: PassOutcome::default(),
            has_evicted: false,
        }
    }

    /// Whether the pass has removed the local copy of a tiered body.
    #[must_use]
    pub fn has_evicted(&self) -> bool {
        self.has_evicted
    }

    /// Makes the pass. Call this only once. A hold ends it after the present object.
    pub async fn run(&mut self) -> PassOutcome {
        let is_known = !self.host.bucket_pgs().is_empty();
        if is_known || self.host.is_bucket_deleted() {
            self.collect_garbage(true).await;
        }
        if is_known {
            self.write_segments().await;
        }
        if self.outcome.moved_bodies > 0 {
            // This brings the usage of the old and the new segments up to date.
            self.collect_garbage(self.context.verifies_all).await;
        }
        if self.host.is_held() {
            self.outcome.error = Some("the cluster is on hold".to_owned());
        }
        let PassOutcome { moved_bodies, moved_bytes, deleted_segments, .. } = self.outcome;
        if moved_bodies + deleted_segments > 0 {
            tracing::info!(
                pg = self.pg.0,
                bucket_id = self.bucket_id.0,
                moved_bodies,
                moved_bytes,
                deleted_segments,
                "finished a tiering pass"
            );
        }
        std::mem::take(&mut self.outcome)
    }

    /// Remembers the first error, except those that say that a client has changed the object.
    fn record(&mut self, result: Result<(), TierError>) {
        use EngineError::{ConcurrentUpdate, IsDeleteMarker, NoSuchBucket, NoSuchKey, NoSuchVersion};
        match result {
            Ok(())
            | Err(TierError::Engine(
                ConcurrentUpdate | IsDeleteMarker { .. } | NoSuchBucket | NoSuchKey | NoSuchVersion,
            )) => {}
            Err(error) => {
                if let TierError::Remote(class, _) = &error {
                    self.context.failed_tiers.borrow_mut().all.insert(*class);
                    self.writers.remove(class);
                }
                self.outcome.error.get_or_insert_with(|| error.to_string());
            }
        }
    }

    async fn collect_garbage(&mut self, scrubs: bool) {
        let PassContext { gateway, throttle, rotation, verifies_all, grace_ms, day_ms, .. } = self.context;
        let host = self.host;
        // Without the lease, the metadata may lack a resharding or a recovery.
        let is_current = || host.has_lease() && !host.is_stopping() && !host.is_held();
        let guard = || is_current().then_some(()).ok_or(EngineError::Unreachable);
        let scan = BucketScan::new(gateway, (self.pg, self.bucket_id), throttle, &guard);
        let collector = GarbageCollector { scan, tiers: host, grace_ms };
        let mut segments = match collector.mark().await {
            Ok(segments) => segments,
            Err(error) => return self.record(Err(error.into())),
        };
        if verifies_all && host.is_recovered(self.pg) {
            // Nothing is marked in a PG whose rows may be incomplete.
            let error = || format!("PG {} is not verified until its recovery is finished", self.pg.0);
            self.outcome.error.get_or_insert_with(error);
        }
        let day = self.now_ms() / day_ms;
        let mut due = Vec::new();
        while !segments.is_empty() && !host.is_held() {
            let mut group = segments.split_off(segments.len().saturating_sub(CONCURRENT_SEGMENTS));
            let found = if scrubs { self.scrub(&collector, &mut group).await } else { BTreeSet::new() };
            for class in group.iter().map(|marked| marked.row.class) {
                if verifies_all && host.status(class) == TierStatus::Paused {
                    self.record(Err(TierError::Paused(class)));
                }
            }
            due.extend(group.extract_if(.., |marked| {
                found.contains(&marked.key.id)
                    && (verifies_all || marked.is_lost() || rotation.is_due(marked.key.id, day))
            }));
            self.sweep(&collector, group).await;
        }
        while !due.is_empty() && !host.is_held() {
            let mut group = due.split_off(due.len().saturating_sub(VERIFIED_SEGMENTS_MAX));
            self.verify(&collector, &mut group, day).await;
            self.sweep(&collector, group).await;
        }
    }

    /// Probes those of `segments` that the pass has not probed yet, and returns the ones it finds.
    async fn scrub(
        &mut self,
        collector: &GarbageCollector<'_, E, H>,
        segments: &mut [MarkedSegment],
    ) -> BTreeSet<SegmentId> {
        let mut probed = Vec::from_iter(segments);
        probed.retain(|marked| !self.has_failed(marked.row.class) && self.scrubbed.insert(marked.key.id));
        let results = join_all(probed.iter_mut().map(|marked| collector.scrub(marked))).await;
        let mut found = BTreeSet::new();
        for (marked, exists) in probed.into_iter().zip(results) {
            if matches!(exists, Ok(true)) {
                found.insert(marked.key.id);
                self.evictor.confirm(marked.key.id, marked.row.stored_bytes);
            }
            self.record(exists.map(drop));
        }
        found
    }

    fn has_failed(&self, class: StorageClass) -> bool {
        self.context.failed_tiers.borrow().all.contains(&class)
    }

    /// Verifies the live bytes of `segments` by their checksums.
    async fn verify(
        &mut self,
        collector: &GarbageCollector<'_, E, H>,
        segments: &mut [MarkedSegment],
        day: u64,
    ) {
        let plans = match collector.plan_verification(segments).await {
            Ok(plans) => plans,
            Err(error) => return self.record(Err(error.into())),
        };
        for (marked, batches) in segments.iter_mut().zip(plans) {
            if self.has_failed(marked.row.class) {
                continue;
            }
            let verified = collector.verify(marked, batches).await;
            if verified.is_ok() && !marked.is_lost() {
                self.context.rotation.record(marked.key.id, day);
                self.outcome.verified_bytes += marked.live.stored_bytes;
            }
            self.record(verified);
        }
    }

    /// Reports and records the findings for `segments`, and deletes those that are condemned.
    async fn sweep(&mut self, collector: &GarbageCollector<'_, E, H>, segments: Vec<MarkedSegment>) {
        let mut sweeps = Vec::new();
        for marked in segments {
            if marked.is_lost() {
                self.record(Err(TierError::MissingSegment(marked.row.class, marked.key.id)));
            }
            self.is_lost.insert(marked.key.id, Some(marked.is_lost()));
            self.sparse.extend(marked.is_sparse().then_some(marked.key.id));
            if !self.has_failed(marked.row.class) {
                sweeps.push(collector.sweep(marked, self.now_ms()));
            }
        }
        for swept in join_all(sweeps).await {
            self.outcome.deleted_segments += u64::from(matches!(swept, Ok(true)));
            self.record(swept.map(drop));
        }
    }

    /// Packs segments, and finishes the earlier ones meanwhile. All have ended when this returns,
    /// so the collector never sees one whose pointers are still to come.
    async fn write_segments(&mut self) {
        let flushed = self.flushed.clone();
        let failed_tiers = self.context.failed_tiers;
        let packing = async {
            let moved = self.move_bodies().await;
            self.record(moved);
            if self.host.is_held() {
                // The primary would refuse their pointers.
                self.writers.clear();
            }
            for class in Vec::from_iter(self.writers.keys().copied()) {
                let finished = self.finish_segment(class).await;
                self.record(finished);
            }
            self.writer_permit = None;
            flushed.close();
        };
        let mut committed = PassOutcome::default();
        let mut errors: Vec<TierError> = Vec::new();
        let finishing = async {
            while let Some(FlushedSegment { writer, memory }) = flushed.pop().await {
                let finished = writer.finish(&mut committed).await;
                drop(memory);
                if let Err(TierError::Remote(class, _)) = &finished {
                    failed_tiers.borrow_mut().all.insert(*class);
                }
                errors.extend(finished.err());
            }
        };
        join(Box::pin(packing), Box::pin(finishing)).await;
        self.outcome.moved_bodies += committed.moved_bodies;
        self.outcome.moved_bytes += committed.moved_bytes;
        for error in errors {
            self.record(Err(error));
        }
    }

    async fn move_bodies(&mut self) -> Result<(), TierError> {
        let PassContext { gateway, router, throttle, .. } = self.context;
        let (host, pg) = (self.host, self.pg);
        let archive = host.ledger_archive();
        let class_of = |class, modified_ms| match archive {
            Some((archived, before_ms)) if class == StorageClass::Standard && modified_ms <= before_ms => {
                archived
            }
            _ => class,
        };
        let is_cold =
            |head: &RowHead| class_of(head.storage_class, head.modified_ms) != StorageClass::Standard;
        let may_move = || !host.is_stopping() && !host.is_held() && router.is_serving(pg);
        let guard = || may_move().then_some(()).ok_or(EngineError::WrongShard);
        let scan = BucketScan::new(gateway, (pg, self.bucket_id), throttle, &guard);
        for mut rows in [keys::objects_and_versions(self.bucket_id), keys::history_rows(self.bucket_id)] {
            loop {
                scan.begin_page().await?;
                let Some(page) = router.engine().tiering().next_body_rows(pg, &mut rows, is_cold).await?
                else {
                    break;
                };
                for version in page {
                    guard()?;
                    let class = class_of(version.meta.storage_class, version.meta.modified_ms);
                    let placed = self.place_version(version, class).await;
                    self.record(placed);
                }
            }
        }
        Ok(())
    }

    /// Puts the bodies of a version where its storage class `class` and its restore say. History
    /// only loses the local copies of its tiered bodies.
    async fn place_version(&mut self, version: BodyRow, class: StorageClass) -> Result<(), TierError> {
        let gateway = self.context.gateway;
        let (host, at) = (self.host, self.locate(&version));
        let is_restored = self.keeps_copy(&version);
        let parts = self.parts_of(&version).await?;
        let Some(locator) = at.object() else {
            for body in parts.iter().chain([&version]).filter(|_| !is_restored) {
                let is_lost = self.has_lost_segment(body).await?;
                self.evict(body, is_lost).await?;
            }
            return Ok(());
        };
        let (mut opened, mut has_logged_loss) = (None, false);
        for (index, body) in parts.iter().enumerate().chain([(0, &version)]) {
            let is_lost = self.has_lost_segment(body).await?;
            if is_lost && body.local.is_none() && !has_logged_loss && self.logged_losses < LOGGED_LOSSES_MAX {
                has_logged_loss = true;
                self.logged_losses += 1;
                host.log_lost_object(&locator.key, version.meta.version);
            }
            if !is_restored {
                self.evict(body, is_lost).await?;
            }
            let Some((expected, target)) = body.identity().zip(self.target_of(body, class, is_restored))
            else {
                continue;
            };
            if self.writer_permit.is_none() {
                self.writer_permit = Some(host.reserve_writer().await);
            }
            let open = match &opened {
                Some(open) => open,
                None => &*opened.insert(
                    PinnedVersion::find(gateway, &locator, VersionSelector::of(version.meta.version), None)
                        .await?,
                ),
            };
            // A null version may have been replaced. Its parts would still pass the
            // compare-and-set while they await their deletion.
            if open.meta.parts != version.meta.parts || open.parts.len() != parts.len() {
                return Err(EngineError::ConcurrentUpdate.into());
            }
            let (key, part) = (locator.key.clone(), open.parts.get(index).map(|(number, _)| *number));
            let is_encrypted = !body.meta.seal.is_empty();
            let source = SourceBody {
                row: self.locate(body),
                expected,
                key,
                version: version.meta.version,
                part,
                is_encrypted,
            };
            let reader = host.read_body(open, index).await?;
            if self.writers.get(&target).is_some_and(|writer| !writer.has_capacity_for(reader.length())) {
                self.finish_segment(target).await?;
            }
            let writer = match self.writers.entry(target) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => {
                    entry.insert(SegmentWriter::begin(gateway, host, self.pg, self.bucket_id, target).await?)
                }
            };
            writer.append(source, reader).await.inspect_err(|error| self.note_source(body, error))?;
        }
        Ok(())
    }

    async fn parts_of(&self, version: &BodyRow) -> Result<Vec<BodyRow>, EngineError> {
        let Some(table) = &version.meta.parts else { return Ok(Vec::new()) };
        let (mut rows, mut parts) = (keys::parts(self.bucket_id, table.id), Vec::new());
        let tiering = self.context.router.engine().tiering();
        while let Some(page) = tiering.next_body_rows(self.pg, &mut rows, |_| true).await? {
            parts.extend(page);
        }
        Ok(parts)
    }

    /// Drops the local copy of a tiered body and its expired restore, if [`Evictor`] allows it.
    async fn evict(&mut self, body: &BodyRow, is_lost: bool) -> Result<(), EngineError> {
        let PassContext { gateway, failed_tiers, .. } = self.context;
        let (host, row) = (self.host, self.locate(body));
        let mut failure = None;
        let probe = async |class: StorageClass, key: SegmentKey, end: u64| {
            if failed_tiers.borrow().unreadable.contains(&class) {
                return false;
            }
            failure = Some(match host.has_segment(class, key, end).await {
                Ok(true) => return true,
                Ok(false) => TierError::MissingSegment(class, key.id),
                Err(error) => TierError::Remote(class, error),
            });
            false
        };
        self.has_evicted |= self.evictor.evict(gateway, row, body, is_lost, probe).await?;
        match &failure {
            Some(TierError::MissingSegment(_, segment)) => _ = self.is_lost.insert(*segment, Some(true)),
            Some(TierError::Remote(class, _)) => _ = failed_tiers.borrow_mut().unreadable.insert(*class),
            _ => {}
        }
        self.record(failure.map_or(Ok(()), Err));
        Ok(())
    }

    async fn has_lost_segment(&mut self, body: &BodyRow) -> Result<bool, EngineError> {
        let Some(pointer) = body.meta.pointer() else { return Ok(false) };
        match self.is_lost.entry(pointer.segment) {
            Entry::Occupied(entry) => entry.get().ok_or(EngineError::Unreachable),
            Entry::Vacant(entry) => {
                let is_lost = entry.insert(None);
                let key = SegmentKey { bucket: self.bucket_id, id: pointer.segment };
                let row = find_segment(self.context.gateway, &self.host.bucket_pgs(), self.pg, key).await?;
                Ok(*is_lost.insert(row.is_some_and(|row| row.state == SegmentState::Missing)))
            }
        }
    }

    /// Whether the local copy of a tiered version stays. One that no client has requested yields to
    /// new data.
    fn keeps_copy(&self, version: &BodyRow) -> bool {
        match version.meta.active_restore(self.now_ms()) {
            Some(Restore::Done { .. }) if !version.meta.storage_class.is_archive() => {
                self.host.has_space_for_copies()
            }
            restore => restore.is_some(),
        }
    }

    /// Marks the tier from which `body` was being read as failed, if it has caused `error`.
    fn note_source(&self, body: &BodyRow, error: &TierError) {
        if matches!(error, TierError::Engine(EngineError::TierUnavailable)) {
            self.context.failed_tiers.borrow_mut().all.extend(source_tier(body));
        }
    }

    /// The tier to which a body has to be written, if any. `class` is that of its version.
    fn target_of(&self, body: &BodyRow, class: StorageClass, is_restored: bool) -> Option<StorageClass> {
        let target = match (body.meta.pointer(), self.host.status(class)) {
            (None, _) if is_restored => return None,
            (Some(pointer), status) if pointer.class == class || status == TierStatus::Absent => {
                let has_last_copy =
                    body.local.is_some() && self.is_lost.get(&pointer.segment) == Some(&Some(true));
                (has_last_copy || self.sparse.contains(&pointer.segment)).then_some(pointer.class)?
            }
            _ => class,
        };
        let is_open = self.host.status(target) == TierStatus::Open;
        let has_failed = |class| self.has_failed(class);
        (is_open && !has_failed(target) && !source_tier(body).is_some_and(has_failed)).then_some(target)
    }

    /// Flushes the segment of `class`, and queues it. Without spare memory, finishes it at once.
    async fn finish_segment(&mut self, class: StorageClass) -> Result<(), TierError> {
        let Some(mut writer) = self.writers.remove(&class) else { return Ok(()) };
        writer.flush().await?;
        let Some(memory) = self.host.try_reserve(writer.index_memory_bytes()) else {
            return writer.finish(&mut self.outcome).await;
        };
        self.flushed.push(FlushedSegment { writer, memory }).await;
        Ok(())
    }

    fn now_ms(&self) -> u64 {
        self.context.gateway.env().wall_ms()
    }

    fn locate(&self, body: &BodyRow) -> RowLocator {
        RowLocator { pg: self.pg, bucket: self.bucket_id, row: body.row.clone() }
    }
}

/// The tier from which a body is read; `None` if it has a local copy.
fn source_tier(body: &BodyRow) -> Option<StorageClass> {
    body.meta.pointer().filter(|_| body.local.is_none()).map(|pointer| pointer.class)
}
