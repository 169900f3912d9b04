//! The timing and batching of Raft. Safety does not depend on them, so hosts may differ in them.

use std::time::Duration;

use stria_placement::flush_allowance;

/// The election timeouts for which a leader may stall. The metadata lease outlasts them.
const STALL_TIMEOUTS: u32 = 3;

/// The adjustable settings of a drive's Raft instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftTuning {
    /// Interval of the leader's heartbeats, in milliseconds. Entries that a follower has not synced
    /// within it are sent again.
    pub heartbeat_ms: u64,
    /// The election timeout, in milliseconds; it must exceed `heartbeat_ms`. A vote must be stored
    /// within it, and a leader that is silent for three of them is replaced, unless all
    /// drives are slow.
    pub election_ms: u64,
    /// Maximum number of proposals in one log entry, and of entries in one message. Sixteen full
    /// batches fill a message.
    pub batch_entries: u64,
}

impl RaftTuning {
    /// Returns how long a leader whose host responds may be silent, if most drives take `flush`.
    pub(super) fn stall_timeout(self, flush: Duration) -> Duration {
        Duration::from_millis(self.election_ms) * STALL_TIMEOUTS + flush_allowance(flush)
    }

    /// Returns the time after which a leader that hears no quorum counts as without one, in
    /// milliseconds.
    pub(super) fn election_ms_max(self) -> u64 {
        2 * self.election_ms
    }
}

impl Default for RaftTuning {
    fn default() -> Self {
        Self { heartbeat_ms: 250, election_ms: 800, batch_entries: 16 }
    }
}
