//! Store clients that issue random writes and reads, and check each against the model.
//!
//! Invariant: as in the engine, there is no await between checking a change, sequencing it and
//! recording it in the model. The clients run on simulated cores.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    ops::{Bound, ControlFlow},
    rc::Rc,
};

use bytes::Bytes;
use stria_base::{DataId, PgId, ShardId};
use stria_env::Env;
use stria_store::{
    BodyRef, BodyWriter, Change, ExtentBody, NewBody, Resolved, Row, Store, StoreError, read_extents,
};

use crate::{
    drive::Drive,
    oplog,
    plan::Plan,
    store::model::{Key, Model},
    store::value::{Value, fill_body, is_body},
    world::{Rng, SimEnv, World},
};

/// The state that a drive's tasks share during one boot, from startup to the next crash or
/// shutdown.
pub struct Boot {
    /// The drive that the clients use.
    pub drive: Drive,
    /// The reference model of the store.
    pub model: Rc<RefCell<Model>>,
    /// The options of the simulation.
    pub plan: Plan,
    /// The number of operations that the clients have yet to start.
    pub ops_left: Cell<u64>,
    /// How many clients have not ended yet.
    pub running: Cell<u32>,
    /// For each key, the last acknowledged write: the value's number and the frame of the log.
    pub frames: RefCell<BTreeMap<Key, (u64, u64)>>,
    /// For each shard, the highest number of a log frame that was acknowledged.
    pub frame_high: RefCell<BTreeMap<u16, u64>>,
    /// Numbers of the bodies that were corrupt on the disk on purpose.
    pub corrupt_bodies: BTreeSet<u64>,
}

pub(crate) fn row_key(key: u16) -> Box<[u8]> {
    Box::new(key.to_be_bytes())
}

impl Boot {
    pub(crate) fn world(&self) -> &Rc<World> {
        self.drive.envs[0].world()
    }

    pub(crate) fn rng<R>(&self, f: impl FnOnce(&mut Rng) -> R) -> R {
        self.world().rng(f)
    }

    pub(crate) fn record(&self, what: &'static str, shard: u16, key: Key, number: u64) {
        let about = [u64::from(shard), u64::from(key.0.0), u64::from(key.1), number];
        oplog::record(self.world().now_ns(), what, about);
    }

    fn key_of(&self, shard: u16) -> Option<Key> {
        let (keys, pgs, shards) = (self.plan.keys, self.plan.pg_count, self.drive.shards());
        let start = self.rng(|rng| rng.below(u64::from(keys))) as u16;
        (0..keys)
            .map(|step| (start + step) % keys)
            .map(|key| (PgId(key % pgs), key))
            .find(|(pg, _)| pg.owner(shards).0 == shard)
    }

    fn store(&self, shard: u16) -> &Store<SimEnv> {
        &self.drive.stores[usize::from(shard)]
    }

    /// Brings rows into memory, and keeps them there, for a change of them.
    async fn hold(&self, shard: u16, pg: PgId, keys: &[u16]) -> Result<Resolved<SimEnv>, StoreError> {
        let keys: Vec<Box<[u8]>> = keys.iter().map(|key| row_key(*key)).collect();
        self.store(shard).resolve(pg, &keys).await
    }

    /// Commits `changes` to held rows and waits for the acknowledgement. Both events are recorded
    /// in the model, for which `modelled` describes the same changes.
    async fn commit(
        &self,
        shard: u16,
        pg: PgId,
        changes: Vec<Change>,
        modelled: Vec<(Key, Option<Value>)>,
    ) -> Result<(), StoreError> {
        let store = self.store(shard);
        let first = modelled[0];
        let commit = store.commit(pg, changes)?;
        let index = self.model.borrow_mut().sequenced(shard, commit.pg_seq(), modelled.clone());
        self.record("sequenced", shard, first.0, first.1.map_or(0, |value| value.id));
        let info = commit.wait().await?;
        self.record("acknowledged", shard, first.0, first.1.map_or(0, |value| value.id));
        self.model.borrow_mut().acknowledged(shard, index);
        self.frame_high.borrow_mut().insert(shard, info.frame);
        for (key, value) in modelled {
            let number = value.map_or(0, |value| value.id);
            self.frames.borrow_mut().insert(key, (number, info.frame));
            // Nothing can be checked if the row cannot be read now.
            let Ok(seen) = self.see(shard, key).await else { continue };
            assert!(
                seen.as_ref().is_none_or(|(_, row)| row.seq >= info.pg_seq),
                "an acknowledged write is not visible"
            );
        }
        Ok(())
    }

    /// Reads the visible row of a key, and has the model check it.
    pub(crate) async fn see(&self, shard: u16, key: Key) -> Result<Option<(Value, Row)>, StoreError> {
        let _held = self.hold(shard, key.0, &[key.1]).await?;
        let row = self.store(shard).row(key.0, &row_key(key.1), |row| row.map(|row| row.to_row()));
        let value = row.as_ref().map(|row| {
            Value::decode(&row.meta).unwrap_or_else(|| panic!("metadata of {key:?} is not what was put"))
        });
        let mut model = self.model.borrow_mut();
        model.observed(shard, key, value, "read");
        if let Some(row) = &row {
            model.stamp(key.0, row.hlc);
        }
        Ok(value.zip(row))
    }

    /// Reads a key and its body, and checks every byte.
    pub(crate) async fn read(&self, shard: u16, key: Key) {
        let (value, row) = match self.see(shard, key).await {
            Ok(Some(seen)) => seen,
            Ok(None) => return,
            Err(error) => return self.assert_row_error_explained(&error),
        };
        let store = self.store(shard);
        match &row.body {
            BodyRef::Coded(_) => panic!("a standalone server has no coded bodies"),
            BodyRef::None => assert_eq!(value.bytes, 0, "{key:?} has lost its body"),
            BodyRef::Inline(inline) => match store.read_inline(inline).await {
                Ok(bytes) => {
                    assert_eq!(bytes.len(), value.bytes as usize);
                    assert!(is_body(value.body, 0, &bytes), "wrong bytes served for {key:?}");
                }
                Err(error) => self.assert_explained(key, value, &error),
            },
            BodyRef::Extents(extents) => {
                assert_eq!(extents.bytes, u64::from(value.bytes));
                store.pin(extents.id);
                let reader = self.rng(|rng| rng.below(u64::from(self.drive.shards()))) as usize;
                if let Err(error) = self.read_body(reader, value, extents).await {
                    self.assert_explained(key, value, &error);
                }
                store.unpin(extents.id);
            }
        }
    }

    async fn read_body(&self, reader: usize, value: Value, body: &ExtentBody) -> Result<(), StoreError> {
        let mut at = if self.rng(|rng| rng.chance(1, 3)) { self.rng(|rng| rng.below(body.bytes)) } else { 0 };
        while at < body.bytes {
            let most = self.rng(|rng| rng.between(1, 300_000));
            let bytes = read_extents(&self.drive.volumes[reader], body, at, most).await?;
            assert!(!bytes.is_empty() && bytes.len() as u64 <= most);
            assert!(is_body(value.body, at, &bytes), "wrong bytes served of body {}", value.body);
            at += bytes.len() as u64;
        }
        Ok(())
    }

    /// Checks that the simulated faults explain why a row could not be read.
    pub(crate) fn assert_row_error_explained(&self, error: &StoreError) {
        let excused = match error {
            StoreError::NoBuffer => self.plan.refuse_buffers > 0,
            StoreError::Io { .. } => self.plan.faults.read_error_one_in > 0,
            _ => false,
        };
        assert!(excused, "reading a row: {error}");
    }

    /// Checks that the simulated faults explain why a body could not be read.
    fn assert_explained(&self, key: Key, value: Value, error: &StoreError) {
        let excused = match error {
            StoreError::NoBuffer => self.plan.refuse_buffers > 0,
            StoreError::Io { .. } => self.plan.faults.read_error_one_in > 0,
            StoreError::Corrupt { .. } => {
                self.corrupt_bodies.contains(&value.body)
                    || self.drive.needs_repair(key.0)
                    || self.model.borrow().unflushed_bodies.contains(&value.body)
            }
            _ => false,
        };
        assert!(excused, "reading {key:?}, {value:?}: {error}");
    }

    async fn put(&self, shard: u16) -> Result<(), StoreError> {
        let Some(key) = self.key_of(shard) else { return Ok(()) };
        let in_extents = self.rng(|rng| rng.chance(self.plan.extents_percent, 100));
        let most = if in_extents { self.plan.extent_bytes_max } else { self.plan.inline_bytes_max };
        let bytes = self.rng(|rng| match rng.below(8) {
            0 if !in_extents => 0,
            1 => rng.between(1, 200),
            2..=4 => rng.between(1, u64::from(most) / 8 + 2),
            _ => rng.between(1, u64::from(most)),
        }) as u32;
        let value = self.new_value(bytes, in_extents);
        let body = if in_extents {
            match self.write_body(shard, value).await? {
                Some(body) => NewBody::Extents(Box::new(body)),
                None => return Ok(()),
            }
        } else {
            self.inline(value)
        };
        let space = match &body {
            NewBody::Extents(extents) => extents.extents.clone(),
            _ => Vec::new(),
        };
        let put = Change::Put { key: row_key(key.1), meta: value.encode(), body };
        let done = match self.hold(shard, key.0, &[key.1]).await {
            Ok(_held) => self.commit(shard, key.0, vec![put], vec![(key, Some(value))]).await,
            Err(error) => Err(error),
        };
        self.store(shard).release_if_rejected(&done, space);
        done
    }

    fn new_value(&self, bytes: u32, in_extents: bool) -> Value {
        let mut model = self.model.borrow_mut();
        Value { id: model.next_id(), body: model.next_id(), bytes, in_extents }
    }

    fn inline(&self, value: Value) -> NewBody {
        if value.bytes == 0 {
            return NewBody::None;
        }
        let mut bytes = vec![0; value.bytes as usize];
        fill_body(value.body, 0, &mut bytes);
        NewBody::Inline { id: DataId(u128::from(value.body)), bytes: Bytes::from(bytes) }
    }

    /// Writes a body into extents, from a random shard. `None` when the client gave up in the
    /// middle.
    async fn write_body(&self, shard: u16, value: Value) -> Result<Option<ExtentBody>, StoreError> {
        let store = self.store(shard);
        let writer_shard = self.rng(|rng| rng.below(u64::from(self.drive.shards()))) as usize;
        let (env, volumes) = (&self.drive.envs[writer_shard], &self.drive.volumes[writer_shard]);
        let _writing = self.drive.traffic.writing([env.shard(), ShardId(shard)]);
        let total = u64::from(value.bytes);
        let expected = self.rng(|rng| rng.chance(3, 4)).then_some(total);
        let mut writer = BodyWriter::new(volumes.clone(), DataId(u128::from(value.body)), expected);
        writer.add_extents(store.allocate(total).await?.extents);
        self.model.borrow_mut().unflushed_bodies.extend(self.has_relaxed_sync().then_some(value.body));
        let gives_up = self.rng(|rng| rng.chance(1, 20));
        let mut at = 0;
        while at < total {
            let piece = (total - at).min(self.rng(|rng| rng.between(1, 64)) * 4096);
            let pushed = match env.buf(piece as usize) {
                Some(mut buf) => {
                    fill_body(value.body, at, &mut buf);
                    writer.push(buf).await
                }
                None => Err(StoreError::NoBuffer),
            };
            if pushed.is_err() || gives_up {
                store.release(writer.abort().await);
                return pushed.map(|()| None);
            }
            at += piece;
        }
        match writer.finish().await {
            Ok((body, unused)) => {
                store.release(unused);
                Ok(Some(body))
            }
            Err((error, space)) => {
                store.release(space);
                Err(error)
            }
        }
    }

    /// Whether a row can be durable before its body is, as with all sync policies but `Always`.
    fn has_relaxed_sync(&self) -> bool {
        self.plan.sync != stria_store::SyncPolicy::Always
    }

    /// The newest body of a key, if it is in extents, and a value with a new number that has this
    /// body.
    fn renamed_body(&self, shard: u16, (pg, key): Key) -> Option<(Value, NewBody)> {
        let (mut value, body) = self.store(shard).newest(pg, &row_key(key), |row, _| {
            row.and_then(|row| match row.body() {
                BodyRef::Extents(body) => Value::decode(row.meta).map(|value| (value, body)),
                _ => None,
            })
        })?;
        value.id = self.model.borrow_mut().next_id();
        Some((value, NewBody::Extents(Box::new((*body).clone()))))
    }

    /// Changes only the metadata of a row; its body, in extents, stays.
    async fn update_meta(&self, shard: u16) -> Result<(), StoreError> {
        let Some(key) = self.key_of(shard) else { return Ok(()) };
        let _held = self.hold(shard, key.0, &[key.1]).await?;
        let Some((value, body)) = self.renamed_body(shard, key) else { return Ok(()) };
        let put = Change::Put { key: row_key(key.1), meta: value.encode(), body };
        self.commit(shard, key.0, vec![put], vec![(key, Some(value))]).await
    }

    /// Moves a body in extents from one row to another, in one record: its space stays in use.
    async fn move_body(&self, shard: u16) -> Result<(), StoreError> {
        let Some((pg, from)) = self.key_of(shard) else { return Ok(()) };
        let to = (from + self.plan.pg_count) % self.plan.keys;
        if to == from || to % self.plan.pg_count != pg.0 {
            return self.update_meta(shard).await;
        }
        let _held = self.hold(shard, pg, &[from, to]).await?;
        let Some((value, body)) = self.renamed_body(shard, (pg, from)) else { return Ok(()) };
        let mut changes = vec![
            Change::Put { key: row_key(to), meta: value.encode(), body },
            Change::Delete { key: row_key(from) },
        ];
        if self.rng(|rng| rng.chance(1, 2)) {
            changes.reverse();
        }
        self.commit(shard, pg, changes, vec![((pg, to), Some(value)), ((pg, from), None)]).await
    }

    pub(crate) async fn delete_key(&self, key: Key) -> Result<(), StoreError> {
        let shard = key.0.owner(self.drive.shards()).0;
        let _held = self.hold(shard, key.0, &[key.1]).await?;
        let delete = Change::Delete { key: row_key(key.1) };
        self.commit(shard, key.0, vec![delete], vec![(key, None)]).await
    }

    async fn delete(&self, shard: u16) -> Result<(), StoreError> {
        let Some(key) = self.key_of(shard) else { return Ok(()) };
        let _held = self.hold(shard, key.0, &[key.1]).await?;
        let delete = Change::Delete { key: row_key(key.1) };
        self.commit(shard, key.0, vec![delete], vec![(key, None)]).await
    }

    /// Changes several rows of one PG in one record, perhaps one of them twice.
    async fn several(&self, shard: u16) -> Result<(), StoreError> {
        let Some((pg, first)) = self.key_of(shard) else { return Ok(()) };
        let (mut changes, mut modelled) = (Vec::new(), Vec::new());
        for step in 0..self.rng(|rng| rng.between(2, 5)) as u16 {
            let key = (first + step * self.plan.pg_count) % self.plan.keys;
            if key % self.plan.pg_count != pg.0 {
                continue;
            }
            if self.rng(|rng| rng.chance(1, 3)) {
                changes.push(Change::Delete { key: row_key(key) });
                modelled.push(((pg, key), None));
                continue;
            }
            let bytes = self.rng(|rng| rng.below(2_000)) as u32;
            let value = self.new_value(bytes, false);
            let body = self.inline(value);
            changes.push(Change::Put { key: row_key(key), meta: value.encode(), body });
            modelled.push(((pg, key), Some(value)));
        }
        let keys: Vec<u16> = modelled.iter().map(|(key, _)| key.1).collect();
        let _held = self.hold(shard, pg, &keys).await?;
        self.commit(shard, pg, changes, modelled).await
    }

    /// The visible rows of a PG.
    pub(crate) async fn rows_of(&self, pg: PgId) -> Result<BTreeMap<Key, Value>, StoreError> {
        let mut found = BTreeMap::new();
        let mut last: Option<Box<[u8]>> = None;
        let scan = self.drive.store_of(pg).scan_rows(pg, Bound::Unbounded, |key, row| {
            assert!(last.as_deref().is_none_or(|last| last < key), "rows out of order");
            last = Some(key.into());
            let number = u16::from_be_bytes(key.try_into().expect("our keys have two bytes"));
            let value = Value::decode(row.meta)
                .unwrap_or_else(|| panic!("metadata of key {number} is not what was put"));
            found.insert((pg, number), value);
            ControlFlow::Continue(())
        });
        scan.await?;
        Ok(found)
    }

    /// Like [`Boot::rows_of`], but panics if a read fails.
    pub(crate) fn rows_now(self: &Rc<Self>, pg: PgId) -> BTreeMap<Key, Value> {
        let boot = self.clone();
        let rows = self.world().run(async move { boot.rows_of(pg).await }).expect("reading ends");
        rows.unwrap_or_else(|error| panic!("rows of PG {}: {error}", pg.0))
    }

    /// The visible row of a key; panics if a read fails.
    pub(crate) fn row_now(self: &Rc<Self>, key: Key) -> Option<Row> {
        let store = self.drive.store_of(key.0).clone();
        let row = self.world().run(async move {
            let row_key = row_key(key.1);
            let _held = store.resolve(key.0, &[&row_key]).await?;
            Ok::<_, StoreError>(store.row(key.0, &row_key, |row| row.map(|row| row.to_row())))
        });
        row.expect("reading ends").unwrap_or_else(|error| panic!("row {key:?}: {error}"))
    }

    async fn scan(&self, shard: u16) {
        let pgs: Vec<PgId> = self.store(shard).pgs().collect();
        if pgs.is_empty() {
            return;
        }
        let pg = self.rng(|rng| *rng.pick(&pgs));
        let before = self.store(shard).published_seq(pg);
        match self.rows_of(pg).await {
            // Scanning a paged PG takes time, and the model describes a single instant. The scan is
            // therefore checked only if nothing was published meanwhile.
            Ok(rows) if self.store(shard).published_seq(pg) == before => {
                self.model.borrow().scanned(shard, pg, &rows);
            }
            Ok(_) => {}
            Err(error) => self.assert_row_error_explained(&error),
        }
    }

    /// A client: it does random operations until none are left to do.
    pub async fn client(self: Rc<Self>, shard: u16) {
        self.running.set(self.running.get() + 1);
        while self.ops_left.get() > 0 {
            self.ops_left.set(self.ops_left.get() - 1);
            let pause = self.rng(|rng| if rng.chance(1, 30) { 150_000_000 } else { rng.below(2_000_000) });
            self.drive.envs[usize::from(shard)].sleep(pause * self.plan.pause_factor).await;
            let done = match self.rng(|rng| rng.below(100)) {
                0..=44 => self.put(shard).await,
                45..=54 => self.delete(shard).await,
                55..=64 => self.several(shard).await,
                65..=68 => self.update_meta(shard).await,
                69..=71 => self.move_body(shard).await,
                72..=76 => {
                    self.scan(shard).await;
                    Ok(())
                }
                _ => {
                    if let Some(key) = self.key_of(shard) {
                        self.read(shard, key).await;
                    }
                    Ok(())
                }
            };
            if let Err(error) = done {
                self.assert_write_error_explained(shard, &error);
            }
        }
        self.running.set(self.running.get() - 1);
    }

    fn assert_write_error_explained(&self, shard: u16, error: &StoreError) {
        let faults = &self.plan.faults;
        let faulty = faults.write_error_one_in > 0 || faults.flush_error_one_in > 0;
        let hard_to_read = faults.read_error_one_in > 0;
        let excused = match error {
            StoreError::Full { .. } => self.plan.is_small,
            StoreError::NoBuffer => self.plan.refuse_buffers > 0,
            StoreError::Io { .. } => faulty || hard_to_read,
            StoreError::Failed => faulty,
            StoreError::RolledBack => self.plan.holds_commits,
            StoreError::ReadOnly { pg } => self.drive.needs_repair(*pg),
            _ => false,
        };
        assert!(excused, "a write on shard {shard} failed: {error}");
    }

    /// Writes checkpoints, due or not, until the drive stops.
    pub async fn checkpoints(self: Rc<Self>) {
        loop {
            let pause = self.rng(|rng| rng.between(100_000, 20_000_000));
            self.drive.envs[0].sleep(pause * self.plan.pause_factor).await;
            let shard = self.rng(|rng| rng.below(u64::from(self.drive.shards()))) as usize;
            if self.rng(|rng| rng.chance(1, 2)) {
                self.drive.exchange_progress(shard).await;
            }
            let store = &self.drive.stores[shard];
            let eagerly = self.plan.checkpoints_eagerly && self.rng(|rng| rng.chance(1, 4));
            if !eagerly && !store.checkpoint_due() {
                continue;
            }
            oplog::record(self.world().now_ns(), "checkpoint", [shard as u64, 0, 0, 0]);
            match store.checkpoint().await {
                Ok(_) => oplog::record(self.world().now_ns(), "checkpoint written", [shard as u64, 0, 0, 0]),
                Err(StoreError::Failed | StoreError::Stopping) if store.is_stopping() => {}
                Err(error) => self.assert_write_error_explained(shard as u16, &error),
            }
        }
    }

    /// Brings a PG back into memory now and then, whether there is space or not.
    async fn page_in(&self) {
        let pgs = (0..self.plan.pg_count).map(PgId);
        let mut paged = pgs.filter(|pg| !self.drive.store_of(*pg).is_resident(*pg));
        let Some(pg) = paged.next() else { return };
        if self.rng(|rng| rng.chance(3, 4)) {
            return;
        }
        let shard = pg.owner(self.drive.shards());
        match self.drive.store_of(pg).page_in(pg).await {
            Ok(true) => {
                oplog::record(self.world().now_ns(), "in memory again", [shard.0.into(), pg.0.into(), 0, 0])
            }
            Ok(false) => {}
            Err(StoreError::Corrupt { .. }) if !self.corrupt_bodies.is_empty() => {}
            Err(error) => self.assert_write_error_explained(shard.0, &error),
        }
    }

    /// Compacts the log, and gives freed space back to the shards that own it, until the drive
    /// stops.
    pub async fn housekeeping(self: Rc<Self>) {
        loop {
            let pause = self.rng(|rng| rng.between(500_000, 30_000_000));
            self.drive.envs[0].sleep(pause * self.plan.pause_factor).await;
            self.drive.exchange_frees().await;
            self.page_in().await;
            if !self.plan.compacts {
                continue;
            }
            let shard = self.rng(|rng| rng.below(u64::from(self.drive.shards()))) as usize;
            let pick = self.rng(|rng| rng.below(8)) as usize;
            let cleaned = match self.plan.compacts_eagerly {
                true if pick < 4 => self.drive.compact_eagerly(shard, pick, self.plan.compacts_only).await,
                true if pick == 4 => {
                    let any = self.rng(|rng| rng.below(64)) as usize;
                    self.drive.stores[shard].defragment_any(any).await
                }
                _ if pick == 5 => {
                    let any = self.rng(|rng| rng.below(64)) as usize;
                    self.drive.compact_any(shard, any).await
                }
                _ => self.drive.compact(shard).await,
            };
            match cleaned {
                Ok(true) => {
                    oplog::record(self.world().now_ns(), "compacted a segment", [shard as u64, 0, 0, 0])
                }
                Ok(false) => {}
                Err(StoreError::Corrupt { .. })
                    if !self.corrupt_bodies.is_empty() || self.plan.faults.read_error_one_in > 0 => {}
                Err(StoreError::Io { .. }) if self.plan.faults.read_error_one_in > 0 => {}
                // A log that is being shut down takes no rewritten rows either.
                Err(StoreError::Failed | StoreError::Stopping)
                    if self.drive.stores.iter().any(stria_store::Store::is_stopping) => {}
                Err(error) => self.assert_write_error_explained(shard as u16, &error),
            }
        }
    }
}
