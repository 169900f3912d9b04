//! The parts of a heartbeat that grow with the cluster: drive tables and sets of reachable peers.
//!
//! Each is sent as the changes to one of the previous heartbeat, its *base*, or to an empty one.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};
use stria_placement::{DriveId, RecordedPosition};
use stria_supervisor::Heartbeat;

use super::DriveTable;
use crate::{
    drive_tables::{DriveTableCache, TableChanges},
    error::PeerError,
};

pub(super) type DriveSet = Arc<BTreeSet<DriveId>>;

/// Returns each allocation among `values` once.
pub(super) fn distinct<'a, T: 'a>(values: impl Iterator<Item = &'a Arc<T>>) -> Vec<Arc<T>> {
    let mut distinct = Vec::new();
    for value in values {
        if !distinct.iter().any(|known| Arc::ptr_eq(known, value)) {
            distinct.push(value.clone());
        }
    }
    distinct
}

/// Returns the index of the allocation `value`, which `values` must contain.
pub(super) fn index_of<T>(values: &[Arc<T>], value: &Arc<T>) -> usize {
    values.iter().position(|known| Arc::ptr_eq(known, value)).expect("the value is listed")
}

fn find_base<'a, T>(previous: &'a [T], index: Option<usize>, empty: &'a T) -> Result<&'a T, PeerError> {
    index.map_or(Some(empty), |index| previous.get(index)).ok_or(PeerError::InconsistentHeartbeat)
}

/// A table of this host, and those of its positions that the receiver gets.
#[derive(Default)]
pub(super) struct SentTable {
    table: DriveTable,
    positions: BTreeMap<DriveId, RecordedPosition>,
}

impl SentTable {
    /// Selects the positions of those `receivers` whose start `table` has yet to record.
    pub fn new<'a>(table: DriveTable, receivers: impl Iterator<Item = &'a Heartbeat>) -> Self {
        let position_of = |receiver: &Heartbeat| {
            let entry = table.get(&receiver.drive)?;
            (entry.incarnation < receiver.incarnation).then_some((receiver.drive, entry.position))
        };
        Self { positions: receivers.filter_map(position_of).collect(), table }
    }

    fn changes_since(&self, base: &Self, cache: &DriveTableCache) -> TableChanges {
        let entries = cache.changed_entries(&base.table, &self.table);
        let mut positions = BTreeMap::new();
        if !entries.is_empty() || self.positions != base.positions {
            positions.extend(base.positions.keys().map(|id| (*id, RecordedPosition::default())));
            positions.extend(&self.positions);
        }
        TableChanges { entries, positions }
    }
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct EncodedTable {
    base: Option<usize>,
    #[serde(skip_serializing_if = "TableChanges::is_empty")]
    changes: TableChanges,
}

impl EncodedTable {
    /// Encodes `new`. `former` is the index of the table that one of its drives had before.
    pub fn new(
        previous: &[SentTable],
        former: Option<usize>,
        new: &SentTable,
        cache: &DriveTableCache,
    ) -> Self {
        let base = (0..previous.len()).min_by_key(|index| {
            let old = &previous[*index].table;
            (!Arc::ptr_eq(old, &new.table), old.len().abs_diff(new.table.len()), Some(*index) != former)
        });
        let empty = SentTable { table: cache.empty.clone(), positions: BTreeMap::new() };
        Self { base, changes: new.changes_since(base.map_or(&empty, |index| &previous[index]), cache) }
    }

    pub fn decode(self, previous: &[DriveTable], cache: &DriveTableCache) -> Result<DriveTable, PeerError> {
        Ok(cache.apply(find_base(previous, self.base, &cache.empty)?, self.changes))
    }
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct EncodedSet {
    base: Option<usize>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    added: Vec<DriveId>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    removed: Vec<DriveId>,
}

impl EncodedSet {
    pub fn new(previous: &[DriveSet], new: &DriveSet) -> Self {
        let distance = |old: &DriveSet| (!Arc::ptr_eq(old, new), old.len().abs_diff(new.len()));
        match previous.iter().enumerate().min_by_key(|(_, old)| distance(old)) {
            Some((index, old)) if Arc::ptr_eq(old, new) => Self { base: Some(index), ..Self::default() },
            Some((index, old)) => Self {
                base: Some(index),
                added: new.difference(old).copied().collect(),
                removed: old.difference(new).copied().collect(),
            },
            None => Self { added: new.iter().copied().collect(), ..Self::default() },
        }
    }

    pub fn decode(self, previous: &[DriveSet]) -> Result<DriveSet, PeerError> {
        let mut set = find_base(previous, self.base, &DriveSet::default())?.clone();
        for id in self.added {
            Arc::make_mut(&mut set).insert(id);
        }
        for id in &self.removed {
            Arc::make_mut(&mut set).remove(id);
        }
        Ok(set)
    }
}
