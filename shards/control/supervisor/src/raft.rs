//! Plain data types that describe Raft. `stria-meta` produces them, and the supervisor and the
//! heartbeats consume them.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use stria_placement::DriveId;

/// The reason why Raft has stopped on a drive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RaftFailure {
    /// The stored state is corrupt. The drive can recover it from the others.
    Corrupt(String),
    /// The stored state is rolled back or corrupt, and a leader has proved that it can replace it.
    Replaceable(String),
    /// The drive failed.
    Storage(String),
    /// The cluster's state exceeds the limit of this new drive. The text has a hint.
    TooSmall(String),
}

/// One drive's view of Raft membership, leadership and health.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RaftStatus {
    /// The voters. Empty while this drive belongs to no cluster.
    pub voters: BTreeSet<DriveId>,
    /// The learners, which receive the log but do not vote.
    pub learners: BTreeSet<DriveId>,
    /// Whether a membership change is in its joint-consensus phase.
    pub is_joint: bool,
    /// The leader, if one is known. A leader that has lost contact with its quorum reports `None`.
    pub leader: Option<DriveId>,
    /// Whether this drive lost its state and has not yet recovered it from the others.
    pub is_recovering: bool,
    /// Whether the file system is so full that the metadata store is using its space reserve.
    pub is_disk_full: bool,
    /// Whether that reserve is used up too, so that Raft cannot write until space is freed.
    pub is_stalled: bool,
    /// The reason why Raft has stopped on this drive; `None` while it runs.
    pub failure: Option<RaftFailure>,
}

impl RaftStatus {
    /// Whether this drive belongs to a cluster.
    #[must_use]
    pub fn has_cluster(&self) -> bool {
        !self.voters.is_empty() || self.is_recovering
    }
}

/// A change of the Raft membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipChange {
    /// Adds drives as learners.
    AddLearners(Vec<DriveId>),
    /// Promotes learners to voters. An empty list completes a pending joint-consensus change.
    Promote(Vec<DriveId>),
    /// Replaces the set of voters in one change. Former voters become learners.
    ReplaceVoters(BTreeSet<DriveId>),
    /// Removes a voter or a learner.
    Remove(DriveId),
}

/// The digest of a drive's replicated state after it applied the log up to `index`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct StateDigest {
    /// Index of the last applied log entry.
    pub index: u64,
    /// Hash of all records of the state.
    pub hash: u64,
}

/// A drive's metadata digests at its last checkpoint and at its last applied Raft entry. Digests
/// are comparable only at the same log index. Under constant load, drives rarely have the same last
/// entry, but all take checkpoints at the same indexes.
pub type StateDigests = [Option<StateDigest>; 2];

/// The reason why a request to another drive got no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransportError {
    /// The request never left this drive.
    #[error("no connection to the drive")]
    NotSent,
    /// The connection broke or timed out. The other drive may have received the request.
    #[error("the drive did not respond")]
    NoResponse,
}
