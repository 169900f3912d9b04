//! The node tables of a host's cluster maps, and their comparison with the tables of peers.
//!
//! A table has an entry for every node of the cluster, and admission needs a comparison for every
//! pair of nodes in every heartbeat. But tables are immutable, siblings share theirs, and a
//! connection delivers the same allocation until the peer's table changes. Results are therefore
//! cached by address. Each entry holds [`Weak`] references to its inputs, so that their addresses
//! cannot be reused while it exists. Runs on the `peers` thread.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use stria_placement::{ClusterMap, Node, NodeId};

use crate::heartbeats::NodeTable;

type Nodes = BTreeMap<NodeId, Node>;

/// The table of one cluster map.
struct MapTable {
    map: Weak<ClusterMap>,
    table: NodeTable,
}

/// The result of comparing two tables.
struct TableComparison {
    tables: [Weak<Nodes>; 2],
    has_conflict: bool,
}

/// Caches the work whose cost grows with the size of a node table.
#[derive(Default)]
pub(crate) struct NodeTableCache {
    own: RefCell<Vec<MapTable>>,
    comparisons: RefCell<BTreeMap<[*const Nodes; 2], TableComparison>>,
}

impl NodeTableCache {
    /// Returns the nodes of `map`. Maps with equal nodes share one allocation.
    pub fn table_of(&self, map: &Arc<ClusterMap>) -> NodeTable {
        let mut own = self.own.borrow_mut();
        if let Some(known) = own.iter().find(|known| known.map.as_ptr() == Arc::as_ptr(map)) {
            return known.table.clone();
        }
        #[cfg(test)]
        crate::tests::count_scan();
        let equal = own.iter().rev().find(|known| *known.table == map.nodes);
        let table = equal.map_or_else(|| Arc::new(map.nodes.clone()), |known| known.table.clone());
        own.retain(|known| known.map.strong_count() > 0);
        own.push(MapTable { map: Arc::downgrade(map), table: table.clone() });
        table
    }

    /// Whether the tables associate some node id with different data directories.
    pub fn have_conflict(&self, ours: &NodeTable, theirs: &NodeTable) -> bool {
        let mut comparisons = self.comparisons.borrow_mut();
        let addresses = [ours, theirs].map(Arc::as_ptr);
        if let Some(known) = comparisons.get(&addresses) {
            return known.has_conflict;
        }
        #[cfg(test)]
        crate::tests::count_scan();
        let has_conflict =
            theirs.iter().any(|(id, node)| ours.get(id).is_some_and(|known| known.store != node.store));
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
        let node = Node { store: store.into(), ..Node::default() };
        Arc::new(ClusterMap { nodes: [(NodeId(1), node)].into(), ..ClusterMap::default() })
    }

    /// The allocator tends to give a new table the address of the one that was just dropped.
    #[test]
    fn results_do_not_outlive_their_tables() {
        let cache = NodeTableCache::default();
        for (ours, theirs) in [("a", "a"), ("a", "b"), ("b", "b"), ("a", "b")].repeat(10) {
            let (own_map, their_table) = (map(ours), Arc::new(map(theirs).nodes.clone()));
            assert_eq!(cache.have_conflict(&cache.table_of(&own_map), &their_table), ours != theirs);
            assert_eq!((cache.own.borrow().len(), cache.comparisons.borrow().len()), (1, 1));
        }
    }

    /// A new allocation would be sent to every host, although only the PG mappings have changed.
    #[test]
    fn a_new_map_with_the_same_nodes_keeps_its_table() {
        let cache = NodeTableCache::default();
        let before = cache.table_of(&map("a"));
        assert!(Arc::ptr_eq(&before, &cache.table_of(&map("a"))));
    }
}
