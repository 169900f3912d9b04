//! Detects that a primary makes no progress although the cluster map gives its PG a quorum.
//!
//! The supervisor sees only the control connections. If the data connections of a primary fail, the
//! map thus looks healthy, and only the primary can tell. It is *cut off* while it makes no
//! progress and its lease requests fail for so many replicas that the rest are no quorum. It then
//! reports the PG as stalled, and steps down if the other replicas could serve without it.
//!
//! A primary that reaches a quorum never steps down for this, so the PG stays with the first such
//! replica. Rebalancing moves it back only when the supervisor's hold-down of the former primary
//! has ended, and that drive acknowledges its records.
//!
//! Without failing requests, the replicas may merely be slow, or copy a large body. Another primary
//! would not help, so that is only reported, and later.

use std::time::Duration;

use crate::{
    peering::{PeeringState, PgSeq, Role},
    timeouts,
};

/// Whether a primary can reach a write quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum QuorumContact {
    /// The cluster map shows why the PG cannot continue, and the planner acts on that.
    NotExpected,
    Reachable,
    /// Enough replicas are up, but requests to too many of them fail.
    Failing,
}

/// Measures for how long the primary of one epoch has made no progress.
#[derive(Default)]
pub(crate) struct StallDetector {
    observed_at: Duration,
    /// The commit point at that time.
    committed: PgSeq,
    stuck_since: Option<Duration>,
    cut_off_since: Option<Duration>,
}

impl StallDetector {
    /// Records the state of the primary at a tick. Its expired leases must have been dropped.
    pub(crate) fn observe(&mut self, peering: &PeeringState, contact: QuorumContact, now: Duration) {
        let is_idle = peering.has_lease() && peering.committed() == peering.history().last();
        let is_stuck =
            !is_idle && peering.committed() == self.committed && contact != QuorumContact::NotExpected;
        let is_cut_off = is_stuck && contact == QuorumContact::Failing;
        *self = Self {
            observed_at: now,
            committed: peering.committed(),
            stuck_since: is_stuck.then_some(self.stuck_since.unwrap_or(now)),
            cut_off_since: is_cut_off.then_some(self.cut_off_since.unwrap_or(now)),
        };
    }

    /// Whether the last tick found no progress, so that the PG needs further ticks.
    pub(crate) fn is_stuck(&self) -> bool {
        self.stuck_since.is_some()
    }

    /// Whether an active primary must report its PG as stalled.
    pub(crate) fn is_stalled(&self) -> bool {
        self.has_lasted(self.cut_off_since, timeouts::CUT_OFF)
            || self.has_lasted(self.stuck_since, timeouts::PROGRESS_STALL)
    }

    /// Whether a primary in `role` has been cut off for so long that another replica should try.
    pub(crate) fn needs_failover(&self, role: Role) -> bool {
        let limit = if role == Role::Active {
            timeouts::CUT_OFF_WHILE_ACTIVE
        } else {
            timeouts::CUT_OFF_WHILE_PEERING
        };
        self.has_lasted(self.cut_off_since, limit)
    }

    fn has_lasted(&self, since: Option<Duration>, duration: Duration) -> bool {
        since.is_some_and(|since| self.observed_at >= since + duration)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peering::{DriveId, EpochHistory};

    /// Returns whether an active primary without leases reports a stall and fails over, after one
    /// tick per second with these contacts.
    fn verdict(contacts: &[QuorumContact]) -> (bool, bool) {
        let peering = PeeringState::start(DriveId(1), 1, 0, EpochHistory::ending_with(0));
        let mut detector = StallDetector::default();
        for (second, contact) in (0..).zip(contacts) {
            detector.observe(&peering, *contact, Duration::from_secs(second));
        }
        (detector.is_stalled(), detector.needs_failover(Role::Active))
    }

    #[test]
    fn only_requests_that_keep_failing_cause_a_failover() {
        use QuorumContact::{Failing, NotExpected, Reachable};
        assert_eq!(verdict(&[Failing; 8]), (false, false));
        assert_eq!(verdict(&[Failing; 9]), (true, false));
        assert_eq!(verdict(&[Failing; 10]), (true, true));
        assert_eq!(verdict(&[&[Failing; 8][..], &[Reachable], &[Failing; 8]].concat()), (false, false));
        assert_eq!(verdict(&[Reachable; 30]), (false, false));
        assert_eq!(verdict(&[Reachable; 31]), (true, false));
        assert_eq!(verdict(&[NotExpected; 100]), (false, false));
    }
}
