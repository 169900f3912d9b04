//! Limits how often operations that are retried in a loop log their failures.

use std::collections::BTreeMap;

use crate::protocol::NodeId;

/// Shortest time between two messages about one operation and peer, nanoseconds.
const INTERVAL_NS: u64 = 30_000_000_000;

/// An operation that is retried until it succeeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Retried {
    Backfill,
    Replication,
    StrayRemoval,
}

#[derive(Default)]
struct Failures {
    /// When the next message may be logged, monotonic nanoseconds.
    due_ns: u64,
    unlogged: u64,
}

/// The recent failures of one core, over all its PGs.
#[derive(Default)]
pub(super) struct RetryLog(BTreeMap<(Retried, NodeId), Failures>);

impl RetryLog {
    /// Counts a failure. If it is to be logged, returns the failures since the last message.
    pub(super) fn failed(&mut self, operation: Retried, peer: NodeId, now_ns: u64) -> Option<u64> {
        let failures = self.0.entry((operation, peer)).or_default();
        failures.unlogged += 1;
        (now_ns >= failures.due_ns).then(|| {
            failures.due_ns = now_ns + INTERVAL_NS;
            std::mem::take(&mut failures.unlogged)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_failures_are_logged_once_per_interval_and_peer() {
        let mut log = RetryLog::default();
        let mut failed = |peer, now_ns| log.failed(Retried::Backfill, NodeId(peer), now_ns);
        assert_eq!(failed(1, 5), Some(1));
        assert!((0..2_000).all(|nth| failed(1, 5 + nth).is_none()));
        assert_eq!(failed(2, 9_000), Some(1));
        assert_eq!(failed(1, 5 + INTERVAL_NS), Some(2_001));
    }
}
