//! Deduplication of proposals that appear in the Raft log more than once.
//!
//! A leader that steps down cannot tell whether its successor has an entry, so the proposer may
//! send it again.
//!
//! The deduplication table is part of the replicated state. It is updated in the same transaction
//! and included in snapshots, so all nodes skip the same entries.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use stria_placement::NodeId;

use super::Proposal;
use crate::{
    MetaStoreError,
    database::{Database, Table, Write},
    records,
};

const KEY: &str = "proposals";
/// Maximum number of out-of-order sequence numbers tracked per node. This exceeds the number of
/// proposals that can be in flight at once.
const KNOWN_MAX: usize = 1_000;

/// The sequence numbers of the applied proposals of each node.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Taken(BTreeMap<NodeId, OfStart>);

/// The applied proposals of one node's latest incarnation.
#[derive(Clone, Default, Serialize, Deserialize)]
struct OfStart {
    incarnation: u64,
    /// All sequence numbers below this one are treated as applied.
    below: u64,
    /// The applied sequence numbers from `below` upwards.
    above: BTreeSet<u64>,
}

impl Taken {
    /// Loads the table from the store.
    pub fn read(database: &Database) -> Result<Self, MetaStoreError> {
        let txn = database.read()?;
        let record = database.table(Table::Header).get(&txn, KEY.as_bytes())?;
        Ok(record.map(serde_json::from_slice).transpose()?.unwrap_or_default())
    }

    /// Returns the write that stores the table.
    pub fn record(&self) -> Write {
        records::json(Table::Header, KEY, Some(self))
    }

    /// Records a proposal and returns whether it should be applied. Duplicates and proposals of an
    /// older incarnation are skipped.
    pub fn take(&mut self, proposal: &Proposal) -> bool {
        let (node, incarnation) = proposal.start;
        let known = self.0.entry(node).or_default();
        if known.incarnation < incarnation {
            *known = OfStart { incarnation, ..OfStart::default() };
        }
        let number = proposal.number;
        if known.incarnation > incarnation || number < known.below || !known.above.insert(number) {
            return false;
        }
        if known.above.len() > KNOWN_MAX {
            known.below = known.above.pop_first().map_or(known.below, |first| first + 1);
        }
        while known.above.remove(&known.below) {
            known.below += 1;
        }
        true
    }
}
