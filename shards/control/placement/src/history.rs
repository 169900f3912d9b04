//! Recognizes drives whose metadata has continued a common past in different ways.
//!
//! If a majority of the voters resumes from old copies while the other drives are down, none
//! remembers anything newer. The cluster then gives out Raft terms and PG epochs a second time. A
//! drive that returns with the forgotten past has other entries and records under the same numbers,
//! which neither Raft nor peering can tell apart.
//!
//! A leader therefore commits a *mark* with the random id of its process before any other command.
//! Resuming from a copy starts a new process, so a new branch always begins with a mark that the
//! forgotten one lacks. A drive's metadata is a prefix of another's exactly if the other has its
//! last mark too, and the next mark, if any, is later than everything that the drive has applied.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// The number of marks that are kept. A drive that has missed more cannot be compared. Its PG logs
/// are then older than the epochs that replicas remember, so it is backfilled.
const MARKS_MAX: usize = 256;

/// A point in the history of the metadata.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryPosition {
    /// The number of marks up to this point.
    pub marks: u64,
    /// The id of the last of them, or 0.
    pub id: u64,
    /// The epoch of the metadata at this point.
    pub epoch: u64,
}

/// The positions of the latest marks, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct MetadataHistory(Arc<Vec<HistoryPosition>>);

impl MetadataHistory {
    /// Appends the mark of the process `id`, whose command has led to the metadata epoch `epoch`.
    pub fn mark(&mut self, id: u64, epoch: u64) {
        let last = self.position(epoch);
        if last.id != id {
            let marks = Arc::make_mut(&mut self.0);
            marks.push(HistoryPosition { marks: last.marks + 1, id, epoch });
            marks.drain(..marks.len().saturating_sub(MARKS_MAX));
        }
    }

    /// Returns the position of the metadata that has this history and is at `epoch`.
    #[must_use]
    pub fn position(&self, epoch: u64) -> HistoryPosition {
        HistoryPosition { epoch, ..self.0.last().copied().unwrap_or_default() }
    }

    /// Whether this history proves that `other` is on another branch. It proves nothing about a
    /// position with more marks, so both drives must check each other.
    #[must_use]
    pub fn contradicts(&self, other: HistoryPosition) -> bool {
        let mark =
            |number: u64| self.0.get(usize::try_from(number.checked_sub(self.0.first()?.marks)?).ok()?);
        mark(other.marks).is_some_and(|same| same.id != other.id)
            || mark(other.marks.saturating_add(1)).is_some_and(|next| next.epoch <= other.epoch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history(marks: &[(u64, u64)]) -> MetadataHistory {
        let mut history = MetadataHistory::default();
        marks.iter().for_each(|(id, epoch)| history.mark(*id, *epoch));
        history
    }

    #[test]
    fn a_drive_that_lags_or_leads_is_on_the_same_branch() {
        let (short, long) = (history(&[(7, 1)]), history(&[(7, 1), (7, 4), (8, 10), (9, 20)]));
        assert!(!long.contradicts(HistoryPosition::default()));
        assert!(!long.contradicts(short.position(9)) && !long.contradicts(long.position(99)));
        assert!(!short.contradicts(long.position(20)));
    }

    #[test]
    fn one_command_beyond_the_fork_is_noticed() {
        let resumed = history(&[(7, 1), (8, 10)]);
        assert!(resumed.contradicts(history(&[(7, 1)]).position(10)));
        assert!(resumed.contradicts(history(&[(7, 1), (5, 10)]).position(10)));
        let longer = history(&[(7, 1), (5, 10), (6, 11)]);
        assert!(longer.contradicts(resumed.position(10)), "the drive with more marks decides");
    }

    #[test]
    fn the_history_is_bounded_and_keeps_its_stored_names() {
        let long = history(&Vec::from_iter((1..1_000).map(|nth| (nth, nth))));
        assert_eq!((long.0.len(), long.position(0).marks), (MARKS_MAX, 999));
        assert!(!long.contradicts(history(&[(5, 1)]).position(500)));
        let json = serde_json::to_string(&history(&[(7, 3)])).expect("encodes");
        assert_eq!(json, r#"[{"marks":1,"id":7,"epoch":3}]"#);
    }
}
