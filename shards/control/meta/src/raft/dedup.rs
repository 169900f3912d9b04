//! Deduplication of proposals that appear in the Raft log more than once.
//!
//! A leader that steps down cannot tell whether its successor has an entry, so the proposer may
//! send it again.
//!
//! The deduplication table is part of the replicated state. It is updated in the same transaction
//! and included in snapshots, so all drives skip the same entries.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use stria_placement::DriveId;

use super::Proposal;
use crate::{
    MetaStoreError,
    database::{Database, Table, TableWrite},
    records,
};

const KEY: &str = "proposals";
/// Maximum number of out-of-order sequence numbers tracked per drive. This exceeds the number of
/// proposals that can be in flight at once.
const TRACKED_MAX: usize = 1_000;

/// The sequence numbers of the applied proposals of each drive.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct ProposalDedup(BTreeMap<DriveId, AppliedProposals>);

/// The applied proposals of one drive's latest incarnation.
#[derive(Clone, Default, Serialize, Deserialize)]
struct AppliedProposals {
    incarnation: u64,
    /// All sequence numbers below this one are treated as applied.
    below: u64,
    /// The applied sequence numbers from `below` upwards.
    above: BTreeSet<u64>,
}

impl ProposalDedup {
    /// Loads the table from the store.
    pub fn read(database: &dyn Database) -> Result<Self, MetaStoreError> {
        let record = database.get(Table::Header, KEY.as_bytes())?;
        Ok(record.as_deref().map(serde_json::from_slice).transpose()?.unwrap_or_default())
    }

    /// Returns the write that stores the table.
    pub fn record(&self) -> TableWrite {
        records::json(Table::Header, KEY, Some(self))
    }

    /// Records a proposal and returns whether it should be applied. Duplicates and proposals of an
    /// older incarnation are skipped.
    pub fn insert(&mut self, proposal: &Proposal) -> bool {
        let (drive, incarnation) = proposal.proposer;
        let known = self.0.entry(drive).or_default();
        if known.incarnation < incarnation {
            *known = AppliedProposals { incarnation, ..AppliedProposals::default() };
        }
        let sequence = proposal.sequence;
        if known.incarnation > incarnation || sequence < known.below || !known.above.insert(sequence) {
            return false;
        }
        if known.above.len() > TRACKED_MAX {
            known.below = known.above.pop_first().map_or(known.below, |first| first + 1);
        }
        while known.above.remove(&known.below) {
            known.below += 1;
        }
        true
    }
}
