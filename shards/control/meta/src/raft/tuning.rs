//! The timing and batching of Raft. Safety does not depend on them, so hosts may differ in them.

/// The adjustable settings of a drive's Raft instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftTuning {
    /// Interval of the leader's heartbeats, in milliseconds. Entries that a follower has not synced
    /// within it are sent again.
    pub heartbeat_ms: u64,
    /// The shortest election timeout, in milliseconds; it must exceed `heartbeat_ms`. A slower sync
    /// of the log causes an election.
    pub election_ms: u64,
    /// Maximum number of log entries in one message. Sixteen entries of the largest size fill one.
    pub batch_entries: u64,
}

impl RaftTuning {
    /// Returns the longest election timeout, in milliseconds.
    pub(super) fn election_ms_max(self) -> u64 {
        2 * self.election_ms
    }
}

impl Default for RaftTuning {
    fn default() -> Self {
        Self { heartbeat_ms: 250, election_ms: 800, batch_entries: 16 }
    }
}
