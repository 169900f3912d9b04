//! Sequence numbers of a PG's records, and the summary of a log that replicas exchange.

use serde::{Deserialize, Serialize};

/// A PG's configuration number, as in [`super::PgMapping::epoch`].
pub type Epoch = u32;

/// Position of a record in a PG's log, as the WAL stores it.
///
/// The upper 24 bits are the epoch and the lower 40 the index within it, so sequence numbers order
/// records as (term, index) pairs do in Raft. 0 means "no record".
pub type PgSeq = u64;

const INDEX_BITS: u32 = 40;

/// Number of most recent epochs that an [`EpochHistory`] keeps. Every append carries the history,
/// so it must stay small. A replica that has missed more epochs is backfilled.
const EPOCHS_MAX: usize = 8;

/// Returns the sequence number of record `index` in `epoch`. Index 0 is the epoch record, with
/// which a new primary starts its epoch.
///
/// # Panics
/// If `index` does not fit into 40 bits.
#[must_use]
pub fn seq_of(epoch: Epoch, index: u64) -> PgSeq {
    assert!(index >> INDEX_BITS == 0, "an epoch has at most 2^40 records");
    u64::from(epoch) << INDEX_BITS | index
}

/// Returns the epoch in which a record was created.
#[must_use]
pub fn epoch_of(seq: PgSeq) -> Epoch {
    (seq >> INDEX_BITS) as Epoch
}

/// Returns the index of a record within its epoch.
#[must_use]
pub fn index_of(seq: PgSeq) -> u64 {
    seq & ((1 << INDEX_BITS) - 1)
}

/// Summarizes a PG's log as the last sequence number of each recent epoch.
///
/// One primary creates all records of an epoch, in order. Two logs that share a record therefore
/// share all earlier ones, and the histories are enough to find where the logs diverge.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct EpochHistory(Vec<PgSeq>);

impl EpochHistory {
    /// Returns the history of a log of which only the last record is known. It is empty if `last`
    /// is 0.
    #[must_use]
    pub fn ending_with(last: PgSeq) -> Self {
        Self(Some(last).filter(|last| *last > 0).into_iter().collect())
    }

    /// Returns the sequence number of the last record, or 0 for an empty log.
    #[must_use]
    pub fn last(&self) -> PgSeq {
        self.0.last().copied().unwrap_or(0)
    }

    /// Whether the log is known to contain the record `seq`.
    #[must_use]
    pub fn contains(&self, seq: PgSeq) -> bool {
        self.last_seq_in_epoch(epoch_of(seq)).is_some_and(|last| seq <= last)
    }

    /// Returns the last record that both logs are known to contain, or 0 if there is none.
    #[must_use]
    pub fn last_common(&self, other: &Self) -> PgSeq {
        let shared = |own: &PgSeq| Some(other.last_seq_in_epoch(epoch_of(*own))?.min(*own));
        self.0.iter().rev().find_map(shared).unwrap_or(0)
    }

    fn last_seq_in_epoch(&self, epoch: Epoch) -> Option<PgSeq> {
        self.0.iter().copied().find(|last| epoch_of(*last) == epoch)
    }

    /// Appends a record.
    ///
    /// # Panics
    /// If `seq` is not higher than the last record.
    pub fn push(&mut self, seq: PgSeq) {
        assert!(seq > self.last(), "record {seq:#x} does not follow {:#x}", self.last());
        match self.0.last_mut() {
            Some(last) if epoch_of(*last) == epoch_of(seq) => *last = seq,
            _ => self.0.push(seq),
        }
        self.0.drain(..self.0.len().saturating_sub(EPOCHS_MAX));
    }

    /// Drops all records after `seq`. With 0 it drops all records.
    ///
    /// # Panics
    /// If the log does not contain `seq`.
    pub fn truncate(&mut self, seq: PgSeq) {
        assert!(seq == 0 || self.contains(seq), "record {seq:#x} is not in the log");
        self.0.retain(|last| epoch_of(*last) <= epoch_of(seq) && seq > 0);
        if let Some(last) = self.0.last_mut() {
            *last = seq;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_keeps_a_bounded_number_of_epochs() {
        let (mut history, mut earlier) = (EpochHistory::default(), Vec::new());
        for epoch in 1..=100 {
            (0..3).for_each(|index| history.push(seq_of(epoch, index)));
            earlier.push(history.clone());
        }
        assert_eq!((history.0.len(), history.last()), (EPOCHS_MAX, seq_of(100, 2)));
        assert_eq!(history.last_common(&earlier[92]), seq_of(93, 2));
        assert_eq!(history.last_common(&earlier[91]), 0);
    }
}
