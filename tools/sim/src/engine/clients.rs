//! Engine clients, which check every response against the model.
//!
//! Invariant: only one client writes to a key at a time. A late part races only with the
//! CompleteMultipartUpload of its own upload. The clients run on simulated cores.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use bytes::Bytes;
use stria_base::{BucketId, ids::pg_of};
use stria_drive::release_foreign_extents;
use stria_engine::{
    Engine, EngineError, Etag, ObjectMeta,
    calls::{
        AbortUpload, CompleteUpload, CreateUpload, DeleteObject, ListParts, ObjectLocator, PickedPart,
        PutObject, PutPart, UploadLocator,
    },
    events::CollectingSink,
    keys::{self, UploadId},
    list::{ListKind, ListMarker, ListQuery},
    object::{VersionSelector, Versioning},
    precondition::WriteCondition,
};
use stria_env::Env;

use crate::{
    drive::Drive,
    engine::{BUCKETS, EngineModel, KEYS},
    oplog,
    plan::Plan,
    world::{Rng, SimEnv, World},
};

/// An object as the model knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Object {
    /// The number of the object, which is also its ETag.
    pub id: u64,
    /// The parts of the object, as (part number, body number, size in bytes). An object that was
    /// put in one piece has a single part with number 0.
    pub parts: Vec<(u16, u64, u32)>,
    /// The multipart upload that made the object, if one did.
    pub upload: Option<UploadId>,
}

/// The state that the tasks of the engine workload share during one boot.
pub struct EngineBoot {
    /// The drive that the clients use.
    pub drive: Drive,
    /// An engine on each shard.
    pub engines: Vec<Engine<SimEnv>>,
    /// The events that the engines have reported.
    pub sink: CollectingSink,
    /// The reference model of the engines.
    pub model: Rc<RefCell<EngineModel>>,
    /// The options of the simulation.
    pub plan: Plan,
    /// The number of operations that the clients have yet to start.
    pub ops_left: Cell<u64>,
    /// How many clients have not ended yet.
    pub running: Cell<u32>,
    /// How many objects are being read while others may replace them.
    pub slow_readers: Cell<u32>,
    /// The number of client calls in flight.
    pub waiting: Cell<u32>,
    /// Whether the next shard whose background work begins a round compacts a segment, worth it or
    /// not.
    pub wants_compaction: Cell<bool>,
}

pub(crate) fn meta_of(object: &Object) -> ObjectMeta {
    let size = object.parts.iter().map(|(_, _, bytes)| u64::from(*bytes)).sum();
    let mut meta = ObjectMeta::new(size, (u128::from(object.id) << 3).to_le_bytes());
    for (number, body, bytes) in &object.parts {
        let value = [u64::from(*number), *body, u64::from(*bytes)].map(u64::to_le_bytes).concat();
        meta.user.push((b"part"[..].into(), value.into()));
    }
    if object.upload.is_some() {
        meta.etag.part_count = object.parts.len() as u16;
    }
    meta
}

pub(crate) fn object_of(meta: &ObjectMeta) -> Object {
    let parts = meta.user.iter().map(|(_, value)| {
        let word = |at: usize| u64::from_le_bytes(value[at..at + 8].try_into().expect("24 bytes"));
        (word(0) as u16, word(8), word(16) as u32)
    });
    let md5 = u128::from_le_bytes(meta.etag.md5);
    Object {
        id: (md5 >> 3) as u64,
        parts: parts.collect(),
        upload: meta.parts.as_ref().map(|parts| parts.id),
    }
}

fn etag_of(object: &Object) -> Etag {
    meta_of(object).etag
}

impl EngineBoot {
    pub(crate) fn world(&self) -> &Rc<World> {
        self.drive.envs[0].world()
    }

    pub(crate) fn rng<R>(&self, f: impl FnOnce(&mut Rng) -> R) -> R {
        self.world().rng(f)
    }

    pub(crate) fn pgs_in_bucket(&self) -> u16 {
        if self.plan.pg_count >= 8 { 8 } else { 4 }
    }

    pub(crate) fn locator(&self, bucket: BucketId, key: usize) -> ObjectLocator {
        let bytes = KEYS[key].as_bytes();
        let pg = pg_of(bucket, bytes, self.pgs_in_bucket(), self.plan.pg_count);
        ObjectLocator { pg, bucket, key: Bytes::from_static(bytes) }
    }

    pub(crate) fn next_id(&self) -> u64 {
        let mut model = self.model.borrow_mut();
        model.next_id += 1;
        model.next_id
    }

    /// Looks a key up and reads all of it.
    pub(crate) async fn lookup(&self, bucket: BucketId, key: usize) -> Option<Object> {
        match self.lookup_version(bucket, key, VersionSelector::Current).await {
            Ok(object) => Some(object),
            Err(EngineError::NoSuchKey) => None,
            Err(error) => panic!("looking up {:?}: {error}", KEYS[key]),
        }
    }

    /// Looks a version of a key up and reads all of it.
    pub(crate) async fn lookup_version(
        &self,
        bucket: BucketId,
        key: usize,
        version: VersionSelector,
    ) -> Result<Object, EngineError> {
        let opened = self.open(bucket, key, version).await?;
        Ok(self.read(opened, 0).await)
    }

    pub(crate) fn random_bytes(&self) -> u32 {
        self.rng(|rng| match rng.below(6) {
            0 => 0,
            1..=3 => rng.between(1, 5_000),
            4 => rng.between(5_001, 20_000),
            _ => rng.between(5_001, 150_000),
        }) as u32
    }

    fn acknowledged(&self, at: (BucketId, usize), now: Option<Object>, events: u64) {
        let mut model = self.model.borrow_mut();
        match now {
            Some(object) => model.objects.insert(at, object),
            None => model.objects.remove(&at),
        };
        model.in_flight.insert(at, Vec::new());
        model.acked += 1;
        model.events += events;
    }

    fn announce(&self, at: (BucketId, usize), outcome: Option<Object>) {
        self.model.borrow_mut().in_flight.insert(at, vec![outcome]);
    }

    async fn put(&self, at: (BucketId, usize)) {
        let locator = self.locator(at.0, at.1);
        let bytes = self.random_bytes();
        let (id, number) = (self.next_id(), self.next_id());
        let object = Object { id, parts: vec![(0, number, bytes)], upload: None };
        let body = self.new_body(locator.pg, number, bytes).await;
        let there = self.model.borrow().objects.get(&at).cloned();
        let (condition, passes) = self.condition(there.as_ref());
        if passes {
            self.announce(at, Some(object.clone()));
        }
        let call = PutObject {
            locator: locator.clone(),
            meta: meta_of(&object),
            body,
            condition,
            reservation: None,
        };
        let done = self.call(locator.pg, call).await;
        assert_eq!(done.is_ok(), passes, "put of {:?} under {condition:?}: {done:?}", KEYS[at.1]);
        if passes {
            self.acknowledged(at, Some(object), 1);
        }
    }

    fn condition(&self, there: Option<&Object>) -> (WriteCondition, bool) {
        match self.rng(|rng| rng.below(8)) {
            0 => (WriteCondition::Absent, there.is_none()),
            1 => (WriteCondition::Present, there.is_some()),
            2 => (WriteCondition::Matches(there.map(etag_of)), there.is_some()),
            3 => (WriteCondition::Matches(Some(Etag { md5: [9; 16], part_count: 0 })), false),
            _ => (WriteCondition::Always, true),
        }
    }

    async fn get(self: &Rc<Self>, at: (BucketId, usize)) {
        let found = match self.open(at.0, at.1, VersionSelector::Current).await {
            Ok(opened) if self.rng(|rng| rng.chance(1, 3)) => {
                let object = opened.object().clone();
                self.read_slowly(opened);
                Some(object)
            }
            Ok(opened) => Some(self.read(opened, 0).await),
            Err(EngineError::NoSuchKey) => None,
            Err(error) => panic!("looking up {:?}: {error}", KEYS[at.1]),
        };
        assert_eq!(found.as_ref(), self.model.borrow().objects.get(&at), "{:?}", KEYS[at.1]);
    }

    async fn delete(&self, at: (BucketId, usize)) {
        let locator = self.locator(at.0, at.1);
        let there = self.model.borrow().objects.contains_key(&at);
        self.announce(at, None);
        let call = DeleteObject { locator: locator.clone(), condition: WriteCondition::Always };
        let done = self.call(locator.pg, call).await;
        let done = done.unwrap_or_else(|error| panic!("deleting {:?}: {error}", KEYS[at.1]));
        assert_eq!(done.existed, there, "whether {:?} existed", KEYS[at.1]);
        self.acknowledged(at, None, u64::from(there));
    }

    async fn put_part(&self, upload: &UploadLocator, number: u16) -> Result<(u64, u32), EngineError> {
        let pg = upload.locator.pg;
        let (body, bytes) = (self.next_id(), self.random_bytes().max(1));
        let meta = ObjectMeta::new(u64::from(bytes), u128::from(body).to_le_bytes());
        let new_body = self.new_body(pg, body, bytes).await;
        let call = PutPart { upload: upload.clone(), number, meta, body: new_body, reservation: None };
        self.call(pg, call).await?;
        Ok((body, bytes))
    }

    async fn multipart(self: &Rc<Self>, at: (BucketId, usize)) {
        let locator = self.locator(at.0, at.1);
        let meta = ObjectMeta::new(0, [0; 16]);
        let created = CreateUpload { locator: locator.clone(), random: self.next_id(), meta };
        let pg = locator.pg;
        let id = self.call(pg, created).await.unwrap_or_else(|error| panic!("creating an upload: {error}"));
        let upload = UploadLocator { locator, id };
        let mut parts: BTreeMap<u16, (u64, u32)> = BTreeMap::new();
        for _ in 0..self.rng(|rng| rng.between(1, 6)) {
            let number = self.rng(|rng| rng.between(1, 5)) as u16;
            let part = self.put_part(&upload, number).await;
            parts.insert(number, part.unwrap_or_else(|error| panic!("putting a part: {error}")));
        }
        if self.rng(|rng| rng.chance(1, 2)) {
            let (racer, of) = (self.clone(), upload.clone());
            let number = self.rng(|rng| rng.between(1, 7)) as u16;
            self.world().spawn(async move {
                // This part comes late. It may be refused, or dropped with the upload, or make
                // CompleteMultipartUpload fail.
                let _ = racer.put_part(&of, number).await;
            });
            let pause = self.rng(|rng| rng.below(600_000));
            self.drive.envs[0].sleep(pause).await;
        }
        if self.rng(|rng| rng.chance(1, 5)) {
            let aborted = self.call(pg, AbortUpload { upload: upload.clone() }).await;
            aborted.unwrap_or_else(|error| panic!("aborting: {error}"));
            let again = self.call(pg, AbortUpload { upload }).await;
            assert!(matches!(again, Err(EngineError::NoSuchUpload)), "{again:?}");
            return;
        }
        self.complete(at, upload, parts).await;
    }

    async fn complete(&self, at: (BucketId, usize), upload: UploadLocator, parts: BTreeMap<u16, (u64, u32)>) {
        let pg = upload.locator.pg;
        let listing = ListParts { upload: upload.clone(), after: 0, parts_max: 100 };
        let page = self.call(pg, listing).await.unwrap_or_else(|error| panic!("listing parts: {error}"));
        let mut listed: Vec<(PickedPart, u64)> = Vec::new();
        for part in &page.parts {
            let body = u128::from_le_bytes(part.meta.etag.md5) as u64;
            listed.push((
                PickedPart { number: part.number, meta_hash: part.meta_hash, bytes: part.meta.size },
                body,
            ));
        }
        assert!(
            parts.keys().all(|number| listed.iter().any(|(p, _)| p.number == *number)),
            "a part is missing"
        );
        let keep = self.rng(|rng| rng.between(1, listed.len() as u64 + 1)) as usize;
        listed.truncate(keep);
        let object = Object {
            id: self.next_id(),
            parts: listed.iter().map(|(part, body)| (part.number, *body, part.bytes as u32)).collect(),
            upload: Some(upload.id),
        };
        self.announce(at, Some(object.clone()));
        let call = |parts: &[(PickedPart, u64)]| CompleteUpload {
            upload: upload.clone(),
            parts: parts.iter().map(|(part, _)| *part).collect(),
            meta: meta_of(&object),
            condition: WriteCondition::Always,
            mode: Versioning::Off,
        };
        match self.call(pg, call(&listed)).await {
            Ok(_) => {
                self.acknowledged(at, Some(object.clone()), 1);
                let again = self.call(pg, call(&listed)).await;
                assert!(again.is_ok(), "a repeated Complete: {again:?}");
            }
            Err(EngineError::InvalidPart { .. }) => {}
            Err(error) => panic!("completing {:?}: {error}", KEYS[at.1]),
        }
    }

    async fn list(&self) {
        let (prefix, delimiter, after) = self.rng(|rng| {
            let prefix: &str = rng.pick::<&str>(&["", "a", "a/", "b/", "long/", "nope"]);
            let delimiter: &str = rng.pick::<&str>(&["", "/"]);
            (prefix, delimiter, rng.chance(1, 3).then(|| *rng.pick(&KEYS)))
        });
        let entries_max = self.rng(|rng| rng.between(1, 8)) as usize;
        let query = ListQuery {
            prefix: prefix.as_bytes().into(),
            delimiter: delimiter.as_bytes().into(),
            after: after.map(|key| ListMarker::key(key.as_bytes())),
            ..ListQuery::new(ListKind::Objects, entries_max)
        };
        let before = self.model.borrow().quiet_keys();
        let found = self.list_all(BUCKETS[0], query.clone()).await;
        let found = found.iter().flat_map(|page| page.entries());
        let found = Vec::from_iter(found.map(|entry| (entry.key.to_vec(), entry.head().is_none())));
        assert!(found.windows(2).all(|pair| pair[0].0 < pair[1].0), "a listing out of order: {found:?}");
        let model = self.model.borrow();
        // A listing may have to read rows from the disk. Keys that were changed meanwhile may be
        // listed or not.
        let quiet = model.quiet_keys();
        let (mut must, mut may) = (BTreeSet::new(), BTreeSet::new());
        for (number, key) in KEYS.iter().enumerate() {
            let at = (BUCKETS[0], number);
            let there = model.objects.contains_key(&at);
            let Some(entry) = entry_of(key, prefix, delimiter, after) else { continue };
            let is_quiet = before.contains(&(at, model.calls(at))) && quiet.contains(&(at, model.calls(at)));
            if there && is_quiet {
                must.insert(entry.clone());
            }
            if there || !is_quiet {
                may.insert(entry);
            }
        }
        let found: BTreeSet<(Vec<u8>, bool)> = found.into_iter().collect();
        assert!(
            must.is_subset(&found) && found.is_subset(&may),
            "a listing of {query:?}: {found:?}, must {must:?}, may {may:?}"
        );
    }

    /// Checks that every row of a part belongs to an upload or to an object.
    pub(crate) async fn check_orphans(&self) {
        for engine in &self.engines {
            for pg in engine.store().pgs() {
                let (mut parts, mut uploads) = (BTreeSet::new(), BTreeSet::new());
                let scan = engine.store().scan_rows(pg, std::ops::Bound::Unbounded, |row, _| {
                    let bucket = keys::bucket_of(row).expect("our rows have a bucket");
                    parts.extend(keys::part_of(bucket, row));
                    uploads.extend(keys::upload_parts_of(bucket, row).map(|(_, id)| id));
                    std::ops::ControlFlow::Continue(())
                });
                scan.await.unwrap_or_else(|error| panic!("rows of PG {}: {error}", pg.0));
                let model = self.model.borrow();
                for (id, number) in parts {
                    let of_object = |object: &Object| {
                        object.upload == Some(id) && object.parts.iter().any(|(n, _, _)| *n == number)
                    };
                    let is_owned = uploads.contains(&id) || model.objects.values().any(of_object);
                    assert!(is_owned, "part {number} of {id:?} belongs to nothing");
                }
            }
        }
    }

    /// A client: it does random operations until none are left to do.
    pub async fn client(self: Rc<Self>, shard: u16) {
        self.running.set(self.running.get() + 1);
        while self.ops_left.get() > 0 {
            self.ops_left.set(self.ops_left.get() - 1);
            let pause = self.rng(|rng| rng.below(1_500_000));
            self.drive.envs[usize::from(shard)].sleep(pause * self.plan.pause_factor).await;
            let what = self.rng(|rng| rng.below(13));
            if what >= 10 {
                self.version_step(shard).await;
                continue;
            }
            if what == 9 {
                self.list().await;
                continue;
            }
            let at = self.rng(|rng| (*rng.pick(&BUCKETS), rng.below(KEYS.len() as u64) as usize));
            if self.model.borrow().in_flight.contains_key(&at) {
                continue;
            }
            self.model.borrow_mut().begin(at);
            oplog::record(self.world().now_ns(), "call", [u64::from(shard), at.0.0, at.1 as u64, what]);
            match what {
                0..=3 if self.rng(|rng| rng.chance(1, 12)) => {
                    self.give_up_body(self.locator(at.0, at.1).pg).await
                }
                0..=3 => self.put(at).await,
                4 => self.delete(at).await,
                5..=6 => self.multipart(at).await,
                _ => {
                    self.get(at).await;
                }
            }
            self.model.borrow_mut().in_flight.remove(&at);
        }
        self.running.set(self.running.get() - 1);
    }

    /// The background work of one shard: compacts its log, and gives freed space back to the shards
    /// that own it, for as long as the shard lives.
    pub async fn housekeeping(self: Rc<Self>, shard: u16) {
        let (env, shard) = (&self.drive.envs[usize::from(shard)], usize::from(shard));
        loop {
            let pause = self.rng(|rng| rng.between(500_000, 10_000_000));
            env.sleep(pause * self.plan.pause_factor * u64::from(self.drive.shards())).await;
            release_foreign_extents(&self.drive.routers[shard]).await;
            let cleaned = match self.rng(|rng| rng.below(8)) as usize {
                pick if self.wants_compaction.take() => self.drive.compact_eagerly(shard, pick, None).await,
                0 => {
                    let any = self.rng(|rng| rng.below(64)) as usize;
                    self.drive.stores[shard].defragment_any(any).await
                }
                pick @ 1..=3 if self.plan.compacts_eagerly => {
                    self.drive.compact_eagerly(shard, pick, self.plan.compacts_only).await
                }
                _ => self.drive.compact(shard).await,
            };
            cleaned.unwrap_or_else(|error| panic!("cleaning: {error}"));
            self.drive.exchange_progress(shard).await;
            let store = &self.drive.stores[shard];
            if store.checkpoint_due() || self.rng(|rng| rng.chance(1, 8)) {
                store.checkpoint().await.unwrap_or_else(|error| panic!("checkpoint: {error}"));
            }
        }
    }
}

/// How a listing shows a key: as itself, or as a common prefix (then `true`); `None` if it does not
/// show it.
fn entry_of(key: &str, prefix: &str, delimiter: &str, after: Option<&str>) -> Option<(Vec<u8>, bool)> {
    let rest = key.strip_prefix(prefix)?;
    let rolled = if delimiter.is_empty() { None } else { rest.find(delimiter) };
    let entry = rolled.map_or(key, |at| &key[..prefix.len() + at + delimiter.len()]);
    if let Some(after) = after {
        let rolls_up_after = rolled.is_some() && entry == after;
        if key <= after || rolls_up_after {
            return None;
        }
    }
    Some((entry.as_bytes().to_vec(), rolled.is_some()))
}
