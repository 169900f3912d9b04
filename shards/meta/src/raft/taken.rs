//! The proposals that have taken effect, by which one that is in the log twice is known.
//!
//! A leader that steps down cannot tell whether the next one has an entry, so whoever proposed it may offer it again.
//!
//! Invariant: what is here is part of the state. It changes with it in one transaction and goes to other nodes with it, so that all of them pass over
//! the same entries.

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
/// The largest number of proposals of one node that are known one by one: more than wait for a leader at the same time.
const KNOWN_MAX: usize = 1_000;

/// Proposals of all nodes.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Taken(BTreeMap<NodeId, OfStart>);

/// Proposals of a node since its newest start.
#[derive(Clone, Default, Serialize, Deserialize)]
struct OfStart {
    incarnation: u64,
    /// All numbers below this one count as taken.
    below: u64,
    /// Numbers from there on that were taken.
    above: BTreeSet<u64>,
}

impl Taken {
    /// Reads the proposals that the state was made of.
    pub fn read(database: &Database) -> Result<Self, MetaStoreError> {
        let txn = database.read()?;
        let record = database.table(Table::Header).get(&txn, KEY.as_bytes())?;
        Ok(record.map(serde_json::from_slice).transpose()?.unwrap_or_default())
    }

    /// The record that stores the proposals.
    pub fn record(&self) -> Write {
        records::json(Table::Header, KEY, Some(self))
    }

    /// Takes a proposal. Returns whether it may take effect: not a second time, and not when its node has started again since.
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
