//! Limits how often operations that are retried in a loop log their failures.

use std::{collections::BTreeMap, time::Duration};

use crate::{peering::DriveId, timeouts::RETRY_LOG_INTERVAL};

/// An operation that is retried until it succeeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RetriedOperation {
    Backfill,
    /// The call of a client, which retries after its 503.
    Call,
    LeaseRenewal,
    Replication,
    StrayRemoval,
}

#[derive(Default)]
struct UnloggedFailures {
    next_message_at: Duration,
    unlogged: u64,
}

/// Counts the failures of retried operations on one shard, per operation and peer, in order to
/// rate-limit their log messages.
#[derive(Default)]
pub(super) struct RetryLog(BTreeMap<(RetriedOperation, DriveId), UnloggedFailures>);

impl RetryLog {
    /// Counts a failure. Returns the number of failures since the last log message if another
    /// message is due, and otherwise `None`.
    pub(super) fn failed(
        &mut self,
        operation: RetriedOperation,
        peer: DriveId,
        now: Duration,
    ) -> Option<u64> {
        let failures = self.0.entry((operation, peer)).or_default();
        failures.unlogged += 1;
        (now >= failures.next_message_at).then(|| {
            failures.next_message_at = now + RETRY_LOG_INTERVAL;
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
        let mut failed = |peer, now| log.failed(RetriedOperation::Backfill, DriveId(peer), now);
        let ms = Duration::from_millis;
        assert_eq!(failed(1, ms(5)), Some(1));
        assert!((0..2_000).all(|nth| failed(1, ms(5 + nth)).is_none()));
        assert_eq!(failed(2, ms(9_000)), Some(1));
        assert_eq!(failed(1, ms(5) + RETRY_LOG_INTERVAL), Some(2_001));
    }
}
