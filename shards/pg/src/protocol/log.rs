//! Numbers of records in a placement group that several nodes store, and what a log has of them.

use serde::{Deserialize, Serialize};

/// Bits of a record's number that count within an epoch.
const NTH_BITS: u32 = 40;
/// The largest number of epochs of which a log knows where they end: it is part of each message with records. A node that has missed more compares its rows.
const EPOCHS_MAX: usize = 8;

/// Number of the `nth` record of an epoch. Record 0 is the epoch record, with which the epoch's primary begins.
#[must_use]
pub fn number(epoch: u32, nth: u64) -> u64 {
    assert!(nth >> NTH_BITS == 0, "an epoch has room for a trillion records");
    u64::from(epoch) << NTH_BITS | nth
}

/// The epoch in which the record with this number was made.
#[must_use]
pub fn epoch_of(number: u64) -> u32 {
    (number >> NTH_BITS) as u32
}

/// Which records of one placement group a log has, in their order.
///
/// The records of an epoch come from one primary, which makes them in order and none twice. So the last number of each epoch names
/// them all, and two logs that both have a record have the same records before it. Of earlier epochs a log need not know where they end.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Log(Vec<u64>);

impl Log {
    /// The log that ends with the record `last`, of which nothing else is known; an empty one when that is 0.
    #[must_use]
    pub fn ending_with(last: u64) -> Self {
        Self(Some(last).filter(|last| *last > 0).into_iter().collect())
    }

    /// Number of the last record; 0 for an empty log.
    #[must_use]
    pub fn last(&self) -> u64 {
        self.0.last().copied().unwrap_or(0)
    }

    /// Whether the log has the record with this number.
    #[must_use]
    pub fn has(&self, number: u64) -> bool {
        self.last_of(epoch_of(number)).is_some_and(|last| number <= *last)
    }

    /// Number of the last record that both logs are known to have; 0 when they share none.
    #[must_use]
    pub fn common(&self, other: &Self) -> u64 {
        let shared = |mine: &u64| Some(*mine.min(other.last_of(epoch_of(*mine))?));
        self.0.iter().rev().find_map(shared).unwrap_or(0)
    }

    /// Number of the last record that the log has of an epoch.
    fn last_of(&self, epoch: u32) -> Option<&u64> {
        self.0.iter().find(|last| epoch_of(**last) == epoch)
    }

    /// Adds the next record.
    ///
    /// # Panics
    /// When the log has a later one.
    pub fn push(&mut self, number: u64) {
        assert!(number > self.last(), "{number:#x} comes before {:#x}", self.last());
        match self.0.last_mut() {
            Some(last) if epoch_of(*last) == epoch_of(number) => *last = number,
            _ => self.0.push(number),
        }
        self.0.drain(..self.0.len().saturating_sub(EPOCHS_MAX));
    }

    /// Drops the records behind the one with this number, which the log has; all when it is 0.
    pub fn cut(&mut self, number: u64) {
        assert!(number == 0 || self.has(number), "{number:#x} is kept and not there");
        self.0.retain(|last| epoch_of(*last) <= epoch_of(number) && number > 0);
        if let Some(last) = self.0.last_mut() {
            *last = number;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_does_not_grow_with_its_epochs() {
        let (mut log, mut earlier) = (Log::default(), Vec::new());
        for epoch in 1..=100 {
            (0..3).for_each(|nth| log.push(number(epoch, nth)));
            earlier.push(log.clone());
        }
        assert_eq!((log.0.len(), log.last()), (EPOCHS_MAX, number(100, 2)));
        assert_eq!((log.common(&earlier[92]), log.common(&earlier[91])), (number(93, 2), 0));
    }
}
