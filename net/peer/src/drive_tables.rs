//! The drive tables of a host's cluster maps, and their comparison with the tables of peers.
//!
//! A table has an entry for every drive of the cluster, and admission needs a comparison for every
//! pair of drives in every heartbeat. But tables are immutable, siblings share theirs, and a
//! connection delivers the same allocation until the peer's table changes. Results are therefore
//! cached by address. Each entry holds [`Weak`] references to its inputs, so that their addresses
//! cannot be reused while it exists. Runs on the `peers` thread.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use stria_placement::{ClusterMap, Drive, DriveId};

use crate::heartbeats::DriveTable;

type Drives = BTreeMap<DriveId, Drive>;

/// The table of one cluster map.
struct MapTable {
    map: Weak<ClusterMap>,
    table: DriveTable,
}

/// The result of comparing two tables.
struct TableComparison {
    tables: [Weak<Drives>; 2],
    has_conflict: bool,
}

/// Caches the work whose cost grows with the size of a drive table.
#[derive(Default)]
pub(crate) struct DriveTableCache {
    own: RefCell<Vec<MapTable>>,
    comparisons: RefCell<BTreeMap<[*const Drives; 2], TableComparison>>,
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
        let mut comparisons = self.comparisons.borrow_mut();
        let addresses = [ours, theirs].map(Arc::as_ptr);
        if let Some(known) = comparisons.get(&addresses) {
            return known.has_conflict;
        }
        #[cfg(test)]
        crate::tests::count_scan();
        let has_conflict =
            theirs.iter().any(|(id, drive)| ours.get(id).is_some_and(|known| known.store != drive.store));
        comparisons.retain(|_, known| known.tables.iter().all(|table| table.strong_count() > 0));
        let tables = [ours, theirs].map(Arc::downgrade);
        comparisons.insert(addresses, TableComparison { tables, has_conflict });
        has_conflict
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
            assert_eq!((cache.own.borrow().len(), cache.comparisons.borrow().len()), (1, 1));
        }
    }

    /// A new allocation would be sent to every host, although only the PG mappings have changed.
    #[test]
    fn a_new_map_with_the_same_drives_keeps_its_table() {
        let cache = DriveTableCache::default();
        let before = cache.table_of(&map("a"));
        assert!(Arc::ptr_eq(&before, &cache.table_of(&map("a"))));
    }
}
