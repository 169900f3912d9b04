//! The drive tables of a host's cluster maps and of its peers, and the differences between them.
//!
//! A table has an entry for every drive of the cluster. Admission needs a comparison for every pair
//! of drives in every heartbeat, and each connection sends and receives every change of a table.
//! But tables are immutable, siblings share theirs, and so do all peers whose tables are equal.
//! Results are therefore cached by address, and a change takes the same few scans of a table for
//! any number of hosts. Each entry holds [`Weak`] references to its inputs, so that their addresses
//! cannot be reused while it exists. Runs on the `peers` thread.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use serde::{Deserialize, Serialize};
use stria_placement::{ClusterMap, Drive, DriveId, RecordedPosition};

use crate::heartbeats::DriveTable;

type Drives = BTreeMap<DriveId, Drive>;
/// The entries that are new or have changed, without their positions. `None` removes an entry.
pub(crate) type EntryChanges = Arc<BTreeMap<DriveId, Option<Drive>>>;

/// The differences between two drive tables.
#[derive(Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct TableChanges {
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub entries: EntryChanges,
    /// The positions to set after that.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub positions: BTreeMap<DriveId, RecordedPosition>,
}

impl TableChanges {
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.positions.is_empty()
    }

    fn applied_to(&self, base: &Drives) -> Drives {
        let mut table = base.clone();
        for (id, entry) in &*self.entries {
            match entry {
                Some(drive) => table.insert(*id, drive.clone()),
                None => table.remove(id),
            };
        }
        for (id, position) in &self.positions {
            table.entry(*id).and_modify(|drive| drive.position = *position);
        }
        table
    }
}

/// Returns a copy of `drive` that has no position.
pub(crate) fn without_position(drive: &Drive) -> Drive {
    Drive { position: RecordedPosition::default(), ..drive.clone() }
}

fn compare_entries(old: &Drives, new: &Drives) -> EntryChanges {
    let is_same = |old: &Drive, new: &Drive| old == new || without_position(old) == without_position(new);
    let changed = new.iter().filter(|(id, drive)| !old.get(id).is_some_and(|old| is_same(old, drive)));
    let removed = old.keys().filter(|id| !new.contains_key(id)).map(|id| (*id, None));
    Arc::new(changed.map(|(id, drive)| (*id, Some(without_position(drive)))).chain(removed).collect())
}

/// The table of one cluster map.
struct MapTable {
    map: Weak<ClusterMap>,
    table: DriveTable,
}

/// The result of comparing two tables.
struct TableComparison<T> {
    tables: [Weak<Drives>; 2],
    result: T,
}

/// The results of one kind of comparison, by the addresses of the tables.
#[derive(Default)]
struct Comparisons<T>(RefCell<BTreeMap<[*const Drives; 2], TableComparison<T>>>);

impl<T: Clone> Comparisons<T> {
    fn get_or_compute(&self, tables: [&DriveTable; 2], compare: impl FnOnce() -> T) -> T {
        let mut comparisons = self.0.borrow_mut();
        let addresses = tables.map(Arc::as_ptr);
        if let Some(known) = comparisons.get(&addresses) {
            return known.result.clone();
        }
        #[cfg(test)]
        crate::tests::count_scan();
        let result = compare();
        comparisons.retain(|_, known| known.tables.iter().all(|table| table.strong_count() > 0));
        let tables = tables.map(Arc::downgrade);
        comparisons.insert(addresses, TableComparison { tables, result: result.clone() });
        result
    }
}

/// The changes that a peer has sent, and the table that they have led to.
struct AppliedChanges {
    base: Weak<Drives>,
    changes: TableChanges,
    result: Weak<Drives>,
}

/// Caches the work whose cost grows with the size of a drive table.
#[derive(Default)]
pub(crate) struct DriveTableCache {
    /// The base of the first table on a connection.
    pub empty: DriveTable,
    own: RefCell<Vec<MapTable>>,
    conflicts: Comparisons<bool>,
    changed_entries: Comparisons<EntryChanges>,
    applied: RefCell<Vec<AppliedChanges>>,
    /// The distinct tables of peers.
    received: RefCell<Vec<Weak<Drives>>>,
}

impl DriveTableCache {
    /// Returns the drives of `map`. Maps with equal drives share one allocation.
    pub fn table_of(&self, map: &Arc<ClusterMap>) -> DriveTable {
        let mut own = self.own.borrow_mut();
        if let Some(known) = own.iter().find(|known| known.map.as_ptr() == Arc::as_ptr(map)) {
            return known.table.clone();
        }
        #[cfg(test)]
        crate::tests::count_scan();
        let equal = own.iter().rev().find(|known| *known.table == map.drives);
        let table = equal.map_or_else(|| Arc::new(map.drives.clone()), |known| known.table.clone());
        own.retain(|known| known.map.strong_count() > 0);
        own.push(MapTable { map: Arc::downgrade(map), table: table.clone() });
        table
    }

    /// Whether the tables associate some drive id with different data directories.
    pub fn have_conflict(&self, ours: &DriveTable, theirs: &DriveTable) -> bool {
        self.conflicts.get_or_compute([ours, theirs], || {
            theirs.iter().any(|(id, drive)| ours.get(id).is_some_and(|known| known.store != drive.store))
        })
    }

    /// Returns the entries in which `new` differs from `old` in more than their positions.
    pub fn changed_entries(&self, old: &DriveTable, new: &DriveTable) -> EntryChanges {
        if Arc::ptr_eq(old, new) {
            return EntryChanges::default();
        }
        self.changed_entries.get_or_compute([old, new], || compare_entries(old, new))
    }

    /// Returns the table that a peer has described by its `changes` to `base`. Equal tables share
    /// one allocation.
    pub fn apply(&self, base: &DriveTable, changes: TableChanges) -> DriveTable {
        if changes.is_empty() {
            return base.clone();
        }
        let mut applied = self.applied.borrow_mut();
        applied.retain(|known| known.base.strong_count() > 0 && known.result.strong_count() > 0);
        let same = applied.iter().find(|it| it.base.as_ptr() == Arc::as_ptr(base) && it.changes == changes);
        if let Some(table) = same.and_then(|known| known.result.upgrade()) {
            return table;
        }
        #[cfg(test)]
        crate::tests::count_scan();
        let table = self.share(changes.applied_to(base));
        applied.push(AppliedChanges { base: Arc::downgrade(base), changes, result: Arc::downgrade(&table) });
        table
    }

    /// Returns the received table that equals `drives`, which becomes one if there is none.
    fn share(&self, drives: Drives) -> DriveTable {
        let mut received = self.received.borrow_mut();
        received.retain(|known| known.strong_count() > 0);
        if let Some(equal) = received.iter().filter_map(Weak::upgrade).find(|known| **known == drives) {
            return equal;
        }
        let table = Arc::new(drives);
        received.push(Arc::downgrade(&table));
        table
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(store: &str) -> Arc<ClusterMap> {
        let drive = Drive { store: store.into(), ..Drive::default() };
        Arc::new(ClusterMap { drives: [(DriveId(1), drive)].into(), ..ClusterMap::default() })
    }

    /// The allocator tends to give a new table the address of the one that was just dropped.
    #[test]
    fn results_do_not_outlive_their_tables() {
        let cache = DriveTableCache::default();
        for (ours, theirs) in [("a", "a"), ("a", "b"), ("b", "b"), ("a", "b")].repeat(10) {
            let (own_map, their_table) = (map(ours), Arc::new(map(theirs).drives.clone()));
            assert_eq!(cache.have_conflict(&cache.table_of(&own_map), &their_table), ours != theirs);
            assert_eq!((cache.own.borrow().len(), cache.conflicts.0.borrow().len()), (1, 1));
        }
    }

    /// A new allocation would cause new comparisons, although only the PG mappings have changed.
    #[test]
    fn a_new_map_with_the_same_drives_keeps_its_table() {
        let cache = DriveTableCache::default();
        let before = cache.table_of(&map("a"));
        assert!(Arc::ptr_eq(&before, &cache.table_of(&map("a"))));
    }
}
