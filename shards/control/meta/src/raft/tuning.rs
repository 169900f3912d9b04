//! The timing and batching of Raft. Safety does not depend on them, so hosts may differ in them.

/// The adjustable settings of a drive's Raft instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftTuning {
    /// Interval of the leader's heartbeats, in milliseconds. Entries that a follower has not synced
    /// within it are sent again.
    pub heartbeat_ms: u64,
    /// The election timeout, in milliseconds; it must exceed `heartbeat_ms`. A vote must be stored
    /// within it, and a leader that is silent for three of them is replaced.
    pub election_ms: u64,
    /// Maximum number of log entries in one message. Sixteen entries of the largest size fill one.
    pub batch_entries: u64,
}

impl RaftTuning {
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
