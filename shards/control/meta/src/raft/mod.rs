//! Raft consensus for the metadata, using `openraft` with LMDB as storage.
//!
//! A command is acknowledged after it is durable on a quorum of voters and applied on this drive. A
//! partitioned leader acknowledges nothing. Raft runs on the "metadata" thread, which is the only
//! user of LMDB and blocks on its syncs. The caller supplies the network as a [`RaftTransport`].

#![expect(clippy::result_large_err, reason = "openraft defines the errors")]

mod admission;
mod batch;
mod dedup;
mod election;
mod lease;
mod local;
mod log;
mod member;
mod network;
mod pre_vote;
mod propagation;
mod recovery;
mod reset;
mod runtime;
mod state_machine;
mod transfer;
mod tuning;
mod worker;

use std::io::Cursor;

use stria_placement::DriveId;

use crate::Command;

pub use lease::{LEASE, may_hold_lease};
pub use local::LocalDrives;
pub use member::{RaftMember, RaftProgress, RaftThread};
pub use network::RaftTransport;
pub use reset::RaftReset;
use stria_supervisor::{MembershipChange, RaftFailure, RaftStatus, StateDigests, TransportError};
pub use tuning::RaftTuning;

openraft::declare_raft_types!(
    /// The type configuration for openraft.
    pub RaftTypes: D = batch::ProposalBatch, R = (), NodeId = DriveId, Node = (), AsyncRuntime = runtime::RaftRuntime
);

type Entry = openraft::Entry<RaftTypes>;

/// A command, and the identity used to deduplicate it.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub struct Proposal {
    /// The drive that proposed the command, and its incarnation.
    proposer: (DriveId, u64),
    /// Sequence number, unique within the proposer's incarnation.
    sequence: u64,
    command: Command,
}

#[cfg(test)]
mod golden_tests;
#[cfg(test)]
mod schema_tests;
#[cfg(test)]
mod tests;
