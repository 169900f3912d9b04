//! The reference model of the store's durability guarantees.
//!
//! Invariant: on each shard, a crash leaves the rows from startup plus a prefix of the records
//! sequenced since. The prefix includes every record that was acknowledged or read, unless the
//! power was cut under a relaxed sync policy. Runs on the simulator's thread.

use std::collections::{BTreeMap, BTreeSet};

use stria_base::{Hlc, PgId};

use crate::store::value::Value;

/// A row: its PG and its key.
pub type Key = (PgId, u16);

/// A record that the store has sequenced: changes of rows that survive a crash all together or not
/// at all.
#[derive(Clone, Debug)]
pub struct Record {
    /// The rows that the record writes; `None` deletes the row.
    pub changes: Vec<(Key, Option<Value>)>,
    /// Whether the record was acknowledged.
    pub acked: bool,
    /// The sequence number of the record in its PG.
    pub pg_seq: u64,
}

/// The records that one shard has sequenced since startup.
#[derive(Debug, Default)]
pub struct ShardModel {
    records: Vec<Record>,
    /// How many of the records, from the first on, must be there after any crash.
    sure: usize,
    /// For each PG, the length of the prefix of records that must be visible to readers.
    shown: BTreeMap<PgId, usize>,
    /// The PG whose records above a number are being rolled back: a crash may leave all of them or
    /// none.
    leaving: Option<(PgId, u64)>,
}

impl ShardModel {
    /// Drops the records that are being rolled back.
    fn drop_leaving(&mut self) {
        let Some((pg, kept)) = self.leaving.take() else { return };
        for record in self.records.iter_mut().filter(|record| record.pg_seq > kept) {
            record.changes.retain(|((of, _), _)| *of != pg);
        }
    }
}

/// The model of all shards of a drive.
#[derive(Debug, Default)]
pub struct Model {
    base: BTreeMap<Key, Value>,
    shards: Vec<ShardModel>,
    /// Highest timestamp (of the hybrid clock) seen in each PG.
    hlc: BTreeMap<PgId, Hlc>,
    /// Bodies a power cut may have taken although their rows are there (sync other than `always`).
    pub unflushed_bodies: BTreeSet<u64>,
    next_id: u64,
    /// Number of records that were acknowledged in the whole simulation.
    pub acked: u64,
    /// Whether commits of some PGs are delayed. An acknowledged record then implies nothing about
    /// earlier records of other PGs.
    pub is_held_back: bool,
}

impl Model {
    /// A number for a value or a body, never allocated before.
    pub fn next_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    /// Records that a record was sequenced on `shard`. Returns its index among the records of that
    /// shard.
    pub fn sequenced(&mut self, shard: u16, pg_seq: u64, changes: Vec<(Key, Option<Value>)>) -> usize {
        let shard = &mut self.shards[usize::from(shard)];
        shard.records.push(Record { changes, acked: false, pg_seq });
        shard.records.len() - 1
    }

    /// Records that the records of `pg` above the number `kept` are being rolled back on `shard`.
    pub fn begin_rollback(&mut self, shard: u16, pg: PgId, kept: u64) {
        self.shards[usize::from(shard)].leaving = Some((pg, kept));
    }

    /// Records that the rollback on `shard` is durable.
    pub fn rolled_back(&mut self, shard: u16) {
        self.shards[usize::from(shard)].drop_leaving();
    }

    /// Records that no record is being rolled back on `shard` after all.
    pub fn cancel_rollback(&mut self, shard: u16) {
        self.shards[usize::from(shard)].leaving = None;
    }

    /// Records that record `index` of `shard` was acknowledged.
    pub fn acknowledged(&mut self, shard: u16, index: usize) {
        self.acked += 1;
        let shard = &mut self.shards[usize::from(shard)];
        shard.records[index].acked = true;
        shard.sure = shard.sure.max(index + 1);
        let (pg, _) = shard.records[index].changes[0].0;
        let shown = shard.shown.entry(pg).or_default();
        *shown = (*shown).max(index + 1);
    }

    /// The length of the prefix of a shard's records that must be visible in `pg`.
    fn shown(&self, shard: usize, pg: PgId) -> usize {
        let shard = &self.shards[shard];
        if self.is_held_back { shard.shown.get(&pg).copied().unwrap_or(0) } else { shard.sure }
    }

    /// Checks that a reader may see `value` at `key`. It must result from the required prefix or
    /// from a later record, which then becomes required too.
    pub fn observed(&mut self, shard: u16, key: Key, value: Option<Value>, what: &str) {
        let (base, shown) = (self.base.get(&key).copied(), self.shown(usize::from(shard), key.0));
        let model = &mut self.shards[usize::from(shard)];
        let touches = |record: &Record| {
            record.changes.iter().rev().find(|(changed, _)| *changed == key).map(|(_, value)| *value)
        };
        let promised = model.records[..shown].iter().rev().find_map(touches).unwrap_or(base);
        if promised == value {
            return;
        }
        let later = model.records[shown..].iter().position(|record| touches(record) == Some(value));
        match later {
            Some(offset) => {
                model.shown.insert(key.0, shown + offset + 1);
                model.sure = model.sure.max(shown + offset + 1);
            }
            None => panic!("{what} of {key:?}: found {value:?}, promised {promised:?}, nothing later fits"),
        }
    }

    /// Notes the timestamp of a visible row of `pg`.
    pub fn stamp(&mut self, pg: PgId, hlc: Hlc) {
        let high = self.hlc.entry(pg).or_default();
        *high = (*high).max(hlc);
    }

    /// The highest timestamp seen of `pg`.
    #[must_use]
    pub fn stamp_high(&self, pg: PgId) -> Hlc {
        self.hlc.get(&pg).copied().unwrap_or_default()
    }

    /// Forgets all timestamps, because after a power cut without `sync = always` those of lost rows
    /// may come again.
    pub fn forget_stamps(&mut self) {
        self.hlc.clear();
    }

    /// Checks the rows that are there after a restart: for each shard, they must be what its first
    /// records leave; `end` says how many records may be missing at the end. PGs for which
    /// `is_excused` holds are not checked. Afterwards the rows found are the promised ones, on
    /// `shards` shards.
    pub fn restarted(
        &mut self,
        found: BTreeMap<Key, Value>,
        end: End,
        shards: u16,
        is_excused: impl Fn(PgId) -> bool,
    ) {
        let before = self.shards.len() as u16;
        for index in 0..self.shards.len() {
            let mine = |key: &Key| key.0.owner(before).0 == index as u16;
            let is_complete = self.fits(&self.shards[index], &found, self.shards[index].sure, &mine).is_ok();
            if !is_complete {
                self.shards[index].drop_leaving();
            }
        }
        for (index, model) in self.shards.iter().enumerate() {
            let mine = |key: &Key| key.0.owner(before).0 == index as u16 && !is_excused(key.0);
            let least = match end {
                End::Crash => model.sure,
                End::MayLoseSuffix => 0,
                End::CleanShutdown => model.records.len(),
            };
            if let Err(difference) = self.fits(model, &found, least, &mine) {
                panic!(
                    "shard {index}: no prefix of {least}..={} records fits: {difference}",
                    model.records.len()
                );
            }
        }
        if before == 0 {
            assert!(found.is_empty(), "rows in a new store");
        }
        self.base = found;
        self.shards = (0..shards).map(|_| ShardModel::default()).collect();
    }

    /// Checks that the visible rows of one PG are what the first records of its shard leave, with
    /// all promised ones among them.
    pub fn scanned(&self, shard: u16, pg: PgId, found: &BTreeMap<Key, Value>) {
        let model = &self.shards[usize::from(shard)];
        let shown = self.shown(usize::from(shard), pg);
        if let Err(difference) = self.fits(model, found, shown, &|key| key.0 == pg) {
            panic!("scan of PG {}: {difference}", pg.0);
        }
    }

    fn fits(
        &self,
        model: &ShardModel,
        found: &BTreeMap<Key, Value>,
        least: usize,
        mine: &dyn Fn(&Key) -> bool,
    ) -> Result<usize, String> {
        let mut state: BTreeMap<Key, Value> =
            self.base.iter().filter(|(key, _)| mine(key)).map(|(key, value)| (*key, *value)).collect();
        let found: BTreeMap<Key, Value> =
            found.iter().filter(|(key, _)| mine(key)).map(|(key, value)| (*key, *value)).collect();
        let keys: BTreeSet<Key> = state.keys().chain(found.keys()).copied().collect();
        let mut wrong: BTreeSet<Key> =
            keys.into_iter().filter(|key| state.get(key) != found.get(key)).collect();
        let mut at_least = None;
        for count in 0..=model.records.len() {
            if count > 0 {
                for (key, value) in model.records[count - 1].changes.iter().filter(|(key, _)| mine(key)) {
                    match value {
                        Some(value) => state.insert(*key, *value),
                        None => state.remove(key),
                    };
                    if state.get(key) == found.get(key) {
                        wrong.remove(key)
                    } else {
                        wrong.insert(*key)
                    };
                }
            }
            if count == least {
                at_least = wrong.first().map(|key| (*key, state.get(key).copied(), found.get(key).copied()));
            }
            if count >= least && wrong.is_empty() {
                return Ok(count);
            }
        }
        Err(format!("after the promised ones (key, promised, found) {at_least:?}"))
    }
}

/// The way in which the drive stopped, which determines the records that must survive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// Everything promised survives.
    Crash,
    /// The latest of the promised records may be gone.
    MayLoseSuffix,
    /// Everything sequenced survives.
    CleanShutdown,
}
