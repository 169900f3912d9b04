//! The consensus of several nodes: Raft, as `openraft` implements it, over the LMDB environment that has the state.
//!
//! Invariant: a command is answered after a majority of the nodes has it on stable media and this node has applied it. A leader that
//! is cut off confirms nothing. Raft runs on the thread "metadata", which alone touches LMDB and blocks for its syncs; links to other
//! nodes are somebody else's ([`Transport`]).

mod lease;
mod log;
mod machine;
mod network;
mod node;
mod recovery;
mod taken;
mod worker;

use std::io::Cursor;

use stria_placement::NodeId;

use crate::Command;

pub use lease::{LEASE, may_hold_lease};
pub use machine::{StateDigest, StateDigests};
pub use network::{Lost, Transport};
pub use node::{Lead, MemberChange, RaftFailure, RaftNode, RaftThread};

openraft::declare_raft_types!(
    /// The types with which openraft works here.
    pub Types: D = Proposal, R = (), NodeId = NodeId, Node = ()
);

type Entry = openraft::Entry<Types>;

/// A command in the log, and who proposed it.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub struct Proposal {
    /// The node that proposed the command, and the incarnation of its process.
    start: (NodeId, u64),
    /// Number of the proposal, unique within that start.
    number: u64,
    command: Command,
}

#[cfg(test)]
mod golden_tests;
#[cfg(test)]
mod tests;
