//! The operations of which all short sequences are tried. Each one ends before the next begins.
//!
//! Invariant: changes are noted in the order in which they are sequenced, so the rows after a power
//! cut must be those after one of the records. Runs on the simulator's thread.

use std::{cell::RefCell, collections::BTreeMap, rc::Rc};

use bytes::Bytes;
use stria_base::{DataId, PgId};
use stria_env::Env;
use stria_store::{BodyRef, BodyWriter, Change, Commit, ExtentBody, NewBody, StoreError};

use crate::{
    drive::Drive,
    store::clients::row_key,
    store::model::Key,
    store::value::{Value, fill_body},
    world::Recorder,
};

/// A step of the sequences that are tried: a change of the store, or something that happens to the
/// drive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op {
    /// A new key is written, with its body in the log.
    PutInline,
    /// An existing key gets another body in the log.
    OverwriteInline,
    /// A new key is written, with its body in extents.
    PutExtent,
    /// A body in extents is replaced by another.
    OverwriteExtent,
    /// Two rows are written in one record.
    PutTwo,
    /// Records of several PGs are written in one frame.
    PutTogether,
    /// A row gets other metadata and keeps its body.
    UpdateMeta,
    /// A body goes from one row to another, as when an upload is completed.
    MoveBody,
    /// An existing key is deleted.
    Delete,
    /// A key that does not exist is deleted.
    DeleteMissing,
    /// All rows and bodies are read.
    Read,
    /// Every shard writes a checkpoint.
    Checkpoint,
    /// So much is written that the log continues in another segment.
    Roll,
    /// The oldest segment of the log is compacted.
    Clean,
    /// Nothing happens for a while, and the log writes a marker.
    Idle,
    /// The log is flushed.
    Flush,
    /// The drive is shut down cleanly and started again.
    Restart,
    /// The process is killed and started again.
    Kill,
}

impl Op {
    /// All operations.
    pub const ALL: [Self; 18] = [
        Self::PutInline,
        Self::OverwriteInline,
        Self::PutExtent,
        Self::OverwriteExtent,
        Self::PutTwo,
        Self::PutTogether,
        Self::UpdateMeta,
        Self::MoveBody,
        Self::Delete,
        Self::DeleteMissing,
        Self::Read,
        Self::Checkpoint,
        Self::Roll,
        Self::Clean,
        Self::Idle,
        Self::Flush,
        Self::Restart,
        Self::Kill,
    ];
}

/// Keys by what they are for; those of one PG are on one shard.
const INLINE: Key = (PgId(0), 0);
const NEW: Key = (PgId(0), 2);
const EXTENT: Key = (PgId(1), 1);
const OTHER: Key = (PgId(1), 3);
/// A key of another PG than `NEW`, but on the same shard, so that the log keeps the order of their
/// changes.
const SAME_SHARD: Key = (PgId(2), 10);
const FILL: Key = (PgId(0), 4);
const MISSING: Key = (PgId(0), 6);
/// Two bodies of this size do not fit into one log segment.
const FILL_BYTES: u32 = 70_000;

/// Rows at one instant.
pub type Rows = BTreeMap<Key, Value>;

/// The row sets that recovery may produce.
#[derive(Clone)]
pub struct Expectations {
    /// The rows after each record; the first entry is from before any record.
    pub states: Vec<Rc<Rows>>,
    /// How many records were acknowledged: their changes must survive any crash.
    pub acked: usize,
    next_id: u64,
}

impl Default for Expectations {
    fn default() -> Self {
        Self { states: vec![Rc::default()], acked: 0, next_id: 0 }
    }
}

/// A running drive and its expected state.
#[derive(Clone)]
pub struct Driver {
    /// The drive.
    pub drive: Drive,
    /// The writes that the drive has sequenced and acknowledged so far.
    pub expectations: Rc<RefCell<Expectations>>,
    /// Takes the snapshots, each tagged with the writes acknowledged at that moment.
    pub recorder: Rc<Recorder>,
}

impl Driver {
    /// Passes the current number of acknowledged and issued records to the recorder.
    pub fn mark(&self) {
        let expectations = self.expectations.borrow();
        self.recorder.set_mark((expectations.acked, expectations.states.len() - 1));
    }

    /// Makes rows to begin with: some in a checkpoint, some in the log after that checkpoint.
    pub async fn prepare(self) {
        self.put(INLINE, 3_000).await;
        self.put_extents(EXTENT, 9_000).await;
        self.run(Op::Checkpoint).await;
        self.put(MISSING, 100).await;
        self.commit(MISSING.0, vec![(MISSING, None)]).await;
    }

    /// Does one operation, except for restarts, and waits until it has ended.
    pub async fn run(&self, op: Op) {
        match op {
            Op::PutInline => self.put(NEW, 5_000).await,
            Op::OverwriteInline => self.put(INLINE, 2_000).await,
            Op::PutExtent => self.put_extents(OTHER, 9_000).await,
            Op::OverwriteExtent => self.put_extents(EXTENT, 5_000).await,
            Op::PutTwo => self.put_two().await,
            Op::PutTogether => self.put_together().await,
            Op::UpdateMeta => self.rename(EXTENT, EXTENT).await,
            Op::MoveBody => self.rename(EXTENT, OTHER).await,
            Op::Delete => self.commit(INLINE.0, vec![(INLINE, None)]).await,
            Op::DeleteMissing => self.commit(MISSING.0, vec![(MISSING, None)]).await,
            Op::Read => {
                let found = super::check::rows(&self.drive).await;
                let promised = self.expectations.borrow().states.last().cloned().expect("there is a first");
                assert_eq!(found, *promised, "what is read");
            }
            Op::Checkpoint => self.checkpoint().await,
            Op::Roll => {
                for _ in 0..2 {
                    self.put(FILL, FILL_BYTES).await;
                }
            }
            Op::Clean => {
                self.drive.exchange_frees().await;
                self.drive.compact_eagerly(0, 0, None).await.expect("there are no faults");
            }
            Op::Idle => self.drive.envs[0].sleep(250_000_000).await,
            Op::Flush => {
                for store in &self.drive.stores {
                    store.flush().await.expect("there are no faults");
                }
            }
            Op::Restart | Op::Kill => unreachable!("done from outside"),
        }
    }

    async fn checkpoint(&self) {
        for shard in 0..self.drive.stores.len() {
            self.drive.exchange_progress(shard).await;
            self.drive.stores[shard].checkpoint().await.expect("there are no faults");
        }
    }

    fn value(&self, bytes: u32, in_extents: bool) -> Value {
        let mut expectations = self.expectations.borrow_mut();
        expectations.next_id += 1;
        let id = expectations.next_id;
        Value { id, body: id, bytes, in_extents }
    }

    async fn put(&self, key: Key, bytes: u32) {
        let value = self.value(bytes, false);
        self.commit(key.0, vec![(key, Some((value, inline(value))))]).await;
    }

    async fn put_two(&self) {
        let (first, second) = (self.value(600, false), self.value(1_200, false));
        let changes = vec![
            (NEW, Some((first, inline(first)))),
            (INLINE, Some((second, inline(second)))),
            (MISSING, None),
        ];
        self.commit(NEW.0, changes).await;
    }

    async fn put_together(&self) {
        let (first, second) = (self.value(4_500, false), self.value(800, false));
        let first = self.sequence(NEW.0, vec![(NEW, Some((first, inline(first))))]);
        let second = self.sequence(SAME_SHARD.0, vec![(SAME_SHARD, Some((second, inline(second))))]);
        for commit in [first, second] {
            self.acknowledged(commit).await;
        }
    }

    async fn put_extents(&self, key: Key, bytes: u32) {
        let value = self.value(bytes, true);
        let store = self.drive.store_of(key.0);
        let shard = usize::from(key.0.owner(self.drive.shards()).0);
        let (env, volumes) = (&self.drive.envs[shard], self.drive.volumes[shard].clone());
        let id = DataId(u128::from(value.body));
        let mut writer = BodyWriter::new(volumes, id, Some(u64::from(bytes)));
        writer.add_extents(store.allocate(u64::from(bytes)).await.expect("there is space").extents);
        let mut buf = env.buf(bytes as usize).expect("none is refused");
        fill_body(value.body, 0, &mut buf);
        writer.push(buf).await.expect("there are no faults");
        let done: Result<_, (StoreError, _)> = writer.finish().await;
        let (body, unused) = done.map_err(|(error, _)| error).expect("there are no faults");
        store.release(unused);
        self.commit(key.0, vec![(key, Some((value, NewBody::Extents(Box::new(body)))))]).await;
    }

    /// The body of `from`, if it is in extents, becomes that of `to`, in one record.
    async fn rename(&self, from: Key, to: Key) {
        let found = self.drive.store_of(from.0).row(from.0, &row_key(from.1), |row| {
            row.and_then(|row| match row.body() {
                BodyRef::Extents(body) => Some((Value::decode(row.meta)?, ExtentBody::clone(&body))),
                _ => None,
            })
        });
        let Some((value, body)) = found else { return };
        let value = Value { id: self.value(0, true).id, ..value };
        let mut changes = vec![(to, Some((value, NewBody::Extents(Box::new(body)))))];
        if from != to {
            changes.push((from, None));
        }
        self.commit(from.0, changes).await;
    }

    async fn commit(&self, pg: PgId, changes: Vec<(Key, Option<(Value, NewBody)>)>) {
        let commit = self.sequence(pg, changes);
        self.acknowledged(commit).await;
    }

    fn sequence(&self, pg: PgId, changes: Vec<(Key, Option<(Value, NewBody)>)>) -> Commit {
        let mut rows: Rows = (**self.expectations.borrow().states.last().expect("there is a first")).clone();
        let mut list = Vec::with_capacity(changes.len());
        for (key, put) in changes {
            list.push(match put {
                Some((value, body)) => {
                    rows.insert(key, value);
                    Change::Put { key: row_key(key.1), meta: value.encode(), body }
                }
                None => {
                    rows.remove(&key);
                    Change::Delete { key: row_key(key.1) }
                }
            });
        }
        let commit = self.drive.store_of(pg).commit(pg, list).expect("nothing is refused");
        self.expectations.borrow_mut().states.push(Rc::new(rows));
        self.mark();
        commit
    }

    async fn acknowledged(&self, commit: Commit) {
        commit.wait().await.expect("there are no faults");
        self.expectations.borrow_mut().acked += 1;
        self.mark();
    }
}

/// The body of a value, to be stored in the log.
pub fn inline(value: Value) -> NewBody {
    let mut bytes = vec![0; value.bytes as usize];
    fill_body(value.body, 0, &mut bytes);
    NewBody::Inline { id: DataId(u128::from(value.body)), bytes: Bytes::from(bytes) }
}
