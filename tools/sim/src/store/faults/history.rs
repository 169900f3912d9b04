//! A short sequence of writes and checkpoints, always the same, and what must be found of it
//! afterwards.
//!
//! Invariant: what was acknowledged is known by key; a write that failed may be there or not. Runs
//! on the simulator's thread.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use stria_base::{DataId, PgId};
use stria_env::Env;
use stria_store::{BodyWriter, Change, NewBody, StoreError};

use crate::{
    drive::Drive,
    store::clients::row_key,
    store::crash::inline,
    store::model::Key,
    store::value::{Value, fill_body},
};

/// The values that each key may have after recovery.
#[derive(Default)]
pub struct Expected {
    /// Numbers of the values that a key may have: that of its last acknowledged write, and those of
    /// later writes that failed; `None` stands for no row.
    pub now: BTreeMap<Key, BTreeSet<Option<u64>>>,
    /// Every value that was ever written, by its number.
    pub ever: BTreeMap<u64, (Key, Value)>,
    /// How many writes of rows failed.
    pub failed: u64,
}

/// A key that was last written before the last checkpoint; its body is in the log.
pub const OLD_INLINE: Key = (PgId(0), 0);
/// A key that was last written before the last checkpoint; its body is in extents.
pub const OLD_EXTENTS: Key = (PgId(1), 1);
/// A key that was last written after the last checkpoint; its body is in the log.
pub const NEW_INLINE: Key = (PgId(0), 2);
/// A key that was last written after the last checkpoint; its body is in extents.
pub const NEW_EXTENTS: Key = (PgId(1), 3);
const LAST: Key = (PgId(0), 4);
const GONE: Key = (PgId(1), 5);

/// A drive, and what must be found of its rows.
#[derive(Clone)]
pub struct History {
    /// The drive.
    pub drive: Drive,
    /// The expected state after the next startup.
    pub promised: Rc<RefCell<Expected>>,
}

impl History {
    /// Writes values and a checkpoint, and does so a second time with other values.
    pub async fn begin(self) {
        for round in 0..2 {
            self.put(OLD_INLINE, 9_000 + round).await;
            self.put_extents(OLD_EXTENTS, 20_000 + round).await;
            self.put(NEW_INLINE, 9_100 + round).await;
            self.put_extents(NEW_EXTENTS, 20_100 + round).await;
            self.put(GONE, 100 + round).await;
            self.checkpoint().await;
        }
    }

    /// Writes new values, a checkpoint, and further values. Write faults are injected during this
    /// phase.
    pub async fn continue_writing(self) {
        self.put(OLD_INLINE, 9_010).await;
        self.put_extents(OLD_EXTENTS, 20_010).await;
        self.commit(GONE, None).await;
        self.checkpoint().await;
        self.put(NEW_INLINE, 9_110).await;
        self.put_extents(NEW_EXTENTS, 20_110).await;
        // These writes make the log continue in another segment, which is noted in the device map.
        for _ in 0..2 {
            self.put(LAST, 70_000).await;
        }
        self.put(LAST, 300).await;
        // The log writes a marker, which proves that its last frame was durable.
        self.drive.envs[0].sleep(300_000_000).await;
    }

    async fn checkpoint(&self) {
        self.drive.exchange_progress(0).await;
        // If this checkpoint fails, the one before still counts.
        let _ = self.drive.stores[0].checkpoint().await;
    }

    fn value(&self, key: Key, bytes: u32, in_extents: bool) -> Value {
        let mut promised = self.promised.borrow_mut();
        let id = promised.ever.len() as u64 + 1;
        let value = Value { id, body: id, bytes, in_extents };
        promised.ever.insert(id, (key, value));
        value
    }

    async fn put(&self, key: Key, bytes: u32) {
        let value = self.value(key, bytes, false);
        self.commit(key, Some((value, inline(value)))).await;
    }

    async fn put_extents(&self, key: Key, bytes: u32) {
        let value = self.value(key, bytes, true);
        match self.write(value).await {
            Ok(body) => self.commit(key, Some((value, body))).await,
            Err(_) => self.promised.borrow_mut().failed += 1,
        }
    }

    async fn write(&self, value: Value) -> Result<NewBody, StoreError> {
        let (store, volumes) = (&self.drive.stores[0], self.drive.volumes[0].clone());
        let bytes = u64::from(value.bytes);
        let mut writer = BodyWriter::new(volumes, DataId(u128::from(value.body)), Some(bytes));
        writer.add_extents(store.allocate(bytes).await?.extents);
        let mut buf = self.drive.envs[0].buf(value.bytes as usize).ok_or(StoreError::NoBuffer)?;
        fill_body(value.body, 0, &mut buf);
        writer.push(buf).await?;
        let (body, unused) = writer.finish().await.map_err(|(error, _)| error)?;
        store.release(unused);
        Ok(NewBody::Extents(Box::new(body)))
    }

    async fn commit(&self, key: Key, put: Option<(Value, NewBody)>) {
        let id = put.as_ref().map(|(value, _)| value.id);
        let change = match put {
            Some((value, body)) => Change::Put { key: row_key(key.1), meta: value.encode(), body },
            None => Change::Delete { key: row_key(key.1) },
        };
        let done = match self.drive.store_of(key.0).commit(key.0, vec![change]) {
            Ok(commit) => commit.wait().await.map(drop),
            Err(error) => Err(error),
        };
        let mut promised = self.promised.borrow_mut();
        promised.failed += u64::from(done.is_err());
        let now = promised.now.entry(key).or_insert_with(|| BTreeSet::from([None]));
        if done.is_ok() {
            now.clear();
        }
        now.insert(id);
    }
}
