//! The primary makes tier passes, while clients overwrite, delete and restore the same objects and
//! the [remote](SimRemote) fails. A former primary may still be in a pass when the next begins.
//!
//! Every key must have its last acknowledged write, or one whose outcome is unknown, with all its
//! bytes on the drives or in the tier. In the end the tier has all cold bodies and no garbage, and
//! the drives have no copies.
//!
//! The remote also loses segments, each at a moment when one of its objects has a local copy. That
//! object must survive. The others in the segment cannot, and are the only ones that may be lost.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Weak,
};

use stria_engine::{
    calls::{
        CompleteUpload, CreateUpload, DeleteObject, FoundBody, FoundPart, ListParts, PickedPart, PutObject,
        PutPart, UploadLocator,
    },
    object::{StorageClass, Versioning},
    precondition::WriteCondition,
    rewrite::RowLocator,
    tier::{
        BodyMove, ListSegments, MoveBody, Restore, RestoreObject, RestoreOutcome, RestoreTrigger, SegmentId,
        SegmentKey,
    },
};
use stria_pg::new_data_id;
use stria_services::{
    PinnedVersion,
    scrub::ScrubRotation,
    tier_pass::{PassContext, TierPass},
};
use stria_store::NewBody;

use super::{
    tier_host::{SimRemote, SimTierHost},
    *,
};

const KEYS_PER_CLIENT: u8 = 6;
const GRACE_MS: u64 = 500;
const DAY_MS: u64 = 2_000;
/// The time after which another drive may begin a pass, although the last one has not ended.
const PASS_NS_MAX: u64 = 3 * SECOND_NS;

/// The number of a write, from which its class and its bytes follow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct WriteId(u64);

impl WriteId {
    fn class(self) -> StorageClass {
        match self.0 % 7 {
            0 => StorageClass::Standard,
            1 | 2 => StorageClass::Glacier,
            _ => StorageClass::GlacierIr,
        }
    }

    fn part_count(self) -> usize {
        if self.0.is_multiple_of(5) { 3 } else { 1 }
    }

    /// Returns the body at `index`. The longer ones are compressible.
    fn content(self, index: usize) -> Bytes {
        format!("{}/{index} ", self.0).repeat(1 + (self.0 * 7 % 16) as usize).into()
    }

    fn meta(self, size: usize) -> ObjectMeta {
        let md5 = u128::from(self.0).to_le_bytes();
        ObjectMeta { storage_class: self.class(), ..ObjectMeta::new(size as u64, md5) }
    }

    async fn put(self, gateway: &PgClient<SimEnv>, locator: ObjectLocator) -> Result<(), EngineError> {
        let inline = |index| NewBody::Inline { id: new_data_id(gateway.env()), bytes: self.content(index) };
        let meta = self.meta(self.content(0).len());
        let condition = WriteCondition::Always;
        if self.part_count() == 1 {
            let put = PutObject { locator, meta, body: inline(0), condition, reservation: None };
            return gateway.call(PG, put).await.map(drop);
        }
        let create = CreateUpload { locator: locator.clone(), random: self.0, meta: self.meta(0) };
        let upload = UploadLocator { locator, id: gateway.call(PG, create).await? };
        for index in 0..self.part_count() {
            let (upload, meta) = (upload.clone(), meta.clone());
            let put =
                PutPart { upload, number: index as u16 + 1, meta, body: inline(index), reservation: None };
            gateway.call(PG, put).await?;
        }
        let listed = gateway.call(PG, ListParts { upload: upload.clone(), after: 0, parts_max: 100 }).await?;
        let parts = listed.parts.iter();
        let complete = CompleteUpload {
            upload,
            parts: parts
                .map(|it| PickedPart { number: it.number, meta_hash: it.meta_hash, bytes: it.meta.size })
                .collect(),
            meta: self.meta(self.part_count() * self.content(0).len()),
            condition,
            mode: Versioning::Off,
        };
        gateway.call(PG, complete).await.map(drop)
    }
}

/// An object as a client has read it.
struct StoredObject {
    write: WriteId,
    meta: ObjectMeta,
    bodies: Vec<FoundPart>,
}

impl StoredObject {
    /// Returns the object of `key`, if it has one. Returns `None` if the read fails.
    async fn read(run: &Run, key: u8) -> Option<Option<Self>> {
        let read = async move |gateway: PgClient<SimEnv>| {
            let version =
                match PinnedVersion::find(&gateway, &locator(key), VersionSelector::Current, None).await {
                    Err(EngineError::NoSuchKey) => return Ok(None),
                    found => found?,
                };
            let mut bodies = Vec::new();
            for index in 0..version.bodies().len() {
                bodies.push(version.find_body(&gateway, index).await?.0);
            }
            let write = WriteId(u128::from_le_bytes(bodies[0].meta.etag.md5) as u64);
            Ok(Some(Self { write, meta: version.meta.clone(), bodies }))
        };
        run.on_any_drive(read).await
    }

    fn is_being_restored(&self) -> bool {
        matches!(self.meta.active_restore(0), Some(Restore::Ongoing { .. }))
    }

    /// Whether all bodies are where the object's class wants them, and only there.
    fn is_in_place(&self) -> bool {
        let is_tiered = |body: &FoundPart| matches!(body.body, FoundBody::Tiered);
        if self.write.class() == StorageClass::Standard {
            return !self.bodies.iter().any(is_tiered);
        }
        self.meta.active_restore(0).is_none() && self.bodies.iter().all(is_tiered)
    }
}

/// The states in which a key may be. `None` stands for its absence.
#[derive(Default)]
struct KeyHistory {
    acked: Option<WriteId>,
    /// The changes without a response, which may take effect at any time.
    unknown: BTreeSet<Option<WriteId>>,
}

#[derive(Default)]
pub(super) struct Tiering {
    pub(super) remote: Rc<SimRemote>,
    last_write: Cell<u64>,
    histories: RefCell<BTreeMap<u8, KeyHistory>>,
    /// The keys for which a restore has ever been requested.
    restored: RefCell<BTreeSet<u8>>,
    /// The segments that the remote has lost, each with the write that had a local copy.
    lost: RefCell<BTreeMap<SegmentId, WriteId>>,
    /// The last pass of each drive. Its task holds the strong reference.
    passes: RefCell<BTreeMap<u16, Weak<()>>>,
}

impl Tiering {
    /// Overwrites `key`, or deletes it if `write` is `None`.
    async fn change(&self, run: &Run, key: u8, write: Option<WriteId>) {
        let change = async move |gateway: PgClient<SimEnv>| match write {
            Some(write) => write.put(&gateway, locator(key)).await,
            None => {
                let delete = DeleteObject { locator: locator(key), condition: WriteCondition::Always };
                gateway.call(PG, delete).await.map(drop)
            }
        };
        let is_acked = run.on_any_drive(change).await.is_some();
        let mut histories = self.histories.borrow_mut();
        let history = histories.entry(key).or_default();
        if is_acked {
            history.acked = write;
            run.acked.update(|count| count + 1);
        } else {
            history.unknown.insert(write);
        }
    }

    /// Reads `key` as [`StoredObject::read`] does, and checks that nothing is lost.
    async fn read_and_check(&self, run: &Run, key: u8) -> Option<Option<StoredObject>> {
        let found = StoredObject::read(run, key).await?;
        let write = found.as_ref().map(|object| object.write);
        {
            let mut histories = self.histories.borrow_mut();
            let KeyHistory { acked, unknown } = histories.entry(key).or_default();
            assert!(write == *acked || unknown.contains(&write), "key {key} has {write:?}, not {acked:?}");
        }
        let Some(object) = found else { return Some(None) };
        assert_eq!(object.bodies.len(), object.write.part_count());
        for (index, FoundPart { meta, body }) in object.bodies.iter().enumerate() {
            let content = object.write.content(index);
            let is_local = matches!(body, FoundBody::Bytes(bytes) if *bytes == content);
            assert!(is_local || matches!(body, FoundBody::Tiered), "key {key} has the wrong body {body:?}");
            let Some(pointer) = meta.pointer() else { continue };
            let survivor = self.lost.borrow().get(&pointer.segment).copied();
            if survivor.is_some() {
                assert!(is_local || survivor != write, "the last copy of key {key} was dropped");
            } else if self.remote.content_of(pointer) != Some(content) {
                // A pass may have moved the body since the read, and collected the old segment.
                let again = StoredObject::read(run, key).await??;
                let is_unchanged = again.bodies.iter().any(|it| it.meta.pointer() == Some(pointer));
                assert!(!is_unchanged, "the tier lacks the body of key {key} at {pointer:?}");
                return None;
            }
        }
        Some(Some(object))
    }

    /// Gives a tiered object a local copy, as a client and the outbox job of its restore do.
    async fn restore(&self, run: &Run, key: u8, object: &StoredObject) -> Option<()> {
        let pointer = object.meta.pointer()?;
        let bytes = self.remote.content_of(pointer)?;
        let is_first = self.restored.borrow_mut().insert(key);
        let trigger = if object.meta.storage_class.is_archive() {
            RestoreTrigger::Request { authorized_acl: Box::default(), days: 1, until_ms: 0 }
        } else {
            RestoreTrigger::Read(10 * object.meta.size)
        };
        let version = VersionSelector::Current;
        let request = RestoreObject { locator: locator(key), bucket: String::new(), version, trigger };
        run.call(request).await.filter(|outcome| *outcome == RestoreOutcome::Started)?;
        let (row, expected) = (RowLocator::of_version(&locator(key), &object.meta), pointer.identity());
        let fetch = async move |gateway: PgClient<SimEnv>| {
            let body = NewBody::Inline { id: new_data_id(gateway.env()), bytes };
            gateway.call(PG, MoveBody { row, change: BodyMove::Fetch(expected, body) }).await
        };
        run.on_any_drive(fetch).await?;
        // After an earlier restore of the key, the eviction of that copy could still be on its way.
        if is_first && run.cluster.world.rng(|rng| rng.chance(1, 3)) {
            self.lose(run, pointer.segment, object.write).await;
        }
        end_restore(run, key, object).await;
        Some(())
    }

    /// Loses a segment, while the ongoing restore of `survivor` protects its local copy.
    async fn lose(&self, run: &Run, segment: SegmentId, survivor: WriteId) {
        self.remote.segments.borrow_mut().remove(&segment);
        self.lost.borrow_mut().entry(segment).or_insert(survivor);
        // A loss between a probe and its eviction cannot be noticed, so these passes end first.
        self.wait_for_passes(run).await;
        // Both faults keep the scrub from noticing the loss, so only the eviction's own probe can.
        let until_ns = run.cluster.world.now_ns() + 2 * SECOND_NS;
        match run.cluster.world.rng(|rng| rng.below(3)) {
            0 => self.remote.paused_until_ns.set(until_ns),
            1 => self.remote.down_until_ns.set(until_ns),
            _ => {}
        }
    }

    /// Makes a pass on the primary of `pg`. Returns whether it has succeeded in time.
    pub(super) async fn make_pass(
        &self,
        run: &Run,
        (pg, bucket): (PgId, BucketId),
        bucket_pgs: Vec<PgId>,
    ) -> bool {
        let cluster = &run.cluster;
        let idle_primary = (1..=cluster.count()).find_map(|drive| {
            let is_busy = self.passes.borrow().get(&drive).is_some_and(|pass| pass.strong_count() > 0);
            let router = cluster.routers(drive).into_iter().find(|it| !is_busy && it.is_serving(pg))?;
            Some((drive, router, cluster.gateways(drive).pop()?))
        });
        let Some((drive, router, gateway)) = idle_primary else { return false };
        let host = SimTierHost {
            cluster: cluster.clone(),
            gateway,
            bucket_pgs,
            remote: self.remote.clone(),
            reads_under_hold: Rc::default(),
        };
        let verifies_all = cluster.world.rng(|rng| rng.chance(1, 8));
        let running = Rc::new(());
        let pass = Rc::downgrade(&running);
        self.passes.borrow_mut().insert(drive, pass.clone());
        let has_succeeded = Rc::new(Cell::new(false));
        let outcome = has_succeeded.clone();
        router.env().clone().spawn(async move {
            let failed_tiers = RefCell::default();
            let rotation = ScrubRotation::new(4);
            let context = PassContext {
                gateway: &host.gateway,
                router: &router,
                throttle: Throttle::time_share(90),
                failed_tiers: &failed_tiers,
                rotation: &rotation,
                verifies_all,
                grace_ms: GRACE_MS,
                day_ms: DAY_MS,
            };
            outcome.set(TierPass::new(context, &host, pg, bucket).run().await.error.is_none());
            drop(running);
        });
        let until_ns = cluster.world.now_ns() + PASS_NS_MAX;
        while pass.strong_count() > 0 && (run.is_over.get() || cluster.world.now_ns() < until_ns) {
            sleep(cluster, SECOND_NS / 50).await;
        }
        has_succeeded.get()
    }

    /// Waits until the passes that are running now have ended.
    pub(super) async fn wait_for_passes(&self, run: &Run) {
        let passes = self.passes.borrow().clone();
        while passes.values().any(|pass| pass.strong_count() > 0) {
            sleep(&run.cluster, SECOND_NS / 50).await;
        }
    }

    /// Checks all keys, ends their restores, and deletes those that the remote has lost. Returns
    /// the work that is left for passes, if any.
    async fn remaining_work(&self, run: &Run) -> Option<String> {
        let mut work = None;
        let mut referenced = BTreeSet::new();
        for key in 0..KEYS * KEYS_PER_CLIENT {
            let Some(found) = self.read_and_check(run, key).await else {
                return Some(format!("key {key} cannot be read"));
            };
            let Some(object) = found else { continue };
            let segment_of = |body: &FoundPart| body.meta.pointer().map(|pointer| pointer.segment);
            referenced.extend(object.bodies.iter().filter_map(segment_of));
            let is_lost = |body: &FoundPart| {
                matches!(body.body, FoundBody::Tiered)
                    && segment_of(body).is_some_and(|id| self.lost.borrow().contains_key(&id))
            };
            if object.bodies.iter().any(is_lost) {
                self.change(run, key, None).await;
            } else if object.is_being_restored() {
                end_restore(run, key, &object).await;
            } else if object.is_in_place() {
                continue;
            }
            work = Some(format!("key {key} is not in its place"));
        }
        let list = ListSegments { pg: PG, after: SegmentKey::first_of(BUCKET), limit: 1000 };
        let rows = run.call(list).await.unwrap_or_default();
        let recorded = BTreeSet::from_iter(rows.iter().map(|(key, _)| key.id));
        // Only the grace period keeps an upload from arriving after its deletion, and it is short.
        let stored = BTreeSet::from_iter(self.remote.segments.borrow().keys().copied());
        let stored = &stored - &*self.remote.deleted.borrow();
        let is_collected = recorded == referenced && stored == referenced;
        work.or((!is_collected)
            .then(|| format!("{referenced:?} are in use, {recorded:?} have rows, and {stored:?} are stored")))
    }
}

async fn end_restore(run: &Run, key: u8, object: &StoredObject) {
    let until_ms = run.cluster.world.wall_ms() + run.cluster.world.rng(|rng| rng.below(DAY_MS / 2));
    let row = RowLocator::of_version(&locator(key), &object.meta);
    run.call(MoveBody { row, change: BodyMove::EndRestore(Some(until_ms)) }).await;
}

impl Scenario for Tiering {
    async fn write(self: &Rc<Self>, run: &Run, client: u8) {
        let key =
            client * KEYS_PER_CLIENT + run.cluster.world.rng(|rng| rng.below(KEYS_PER_CLIENT.into())) as u8;
        let object = self.read_and_check(run, key).await.flatten();
        match (object, run.cluster.world.rng(|rng| rng.below(8))) {
            (Some(object), 0..4) if object.is_being_restored() => end_restore(run, key, &object).await,
            (Some(object), 0..4) => _ = self.restore(run, key, &object).await,
            (Some(_), 4) => self.change(run, key, None).await,
            _ => {
                self.last_write.update(|id| id + 1);
                self.change(run, key, Some(WriteId(self.last_write.get()))).await;
            }
        }
    }

    async fn serve(self: &Rc<Self>, run: &Run) -> bool {
        self.make_pass(run, (PG, BUCKET), vec![PG]).await
    }

    async fn check(self: &Rc<Self>, run: &Run) {
        self.remote.is_healthy.set(true);
        self.wait_for_passes(run).await;
        let mut passes = 0;
        while let Some(work) = self.remaining_work(run).await {
            assert!(passes < 30, "the passes leave work undone: {work}");
            passes += 1;
            self.serve(run).await;
            // A reader that has crashed pins the parts of a replaced object for five minutes, and
            // their rows keep their segments.
            let pause_s = if passes <= 10 { 1 } else { 30 };
            sleep(&run.cluster, pause_s * SECOND_NS).await;
        }
        run.serve_to_the_end(self).await;
        for key in 0..KEYS * KEYS_PER_CLIENT {
            self.read_and_check(run, key).await.expect("the cluster is clean");
        }
    }
}
