//! RPCs between the Raft instances of different nodes, encoded as JSON over a [`Transport`].
//!
//! A request without a response may still have been executed. Only [`TransportError::NotSent`]
//! guarantees that it was not.

use std::{future::Future, time::Duration};

use openraft::{
    error::{InstallSnapshotError, RPCError, RaftError, RemoteError, Unreachable},
    network::{RPCOption, RaftNetwork, RaftNetworkFactory},
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
        VoteRequest, VoteResponse,
    },
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use stria_placement::NodeId;

use super::{Proposal, Types};

/// The reason why a request to another node got no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lost {
    /// The request never left this node.
    Unsent,
    /// The connection broke or timed out. The other node may have received the request.
    Unanswered,
}

impl std::fmt::Display for Lost {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Unsent => "there is no link to the node",
            Self::Unanswered => "the node did not answer",
        })
    }
}

impl std::error::Error for Lost {}

/// Delivers requests to other nodes, which pass them to
/// [`RaftNode::handle_request`](crate::RaftNode::handle_request).
pub trait Transport: Clone + Send + 'static {
    /// Sends a request to `node` and waits for the response. Dropping the future does not cancel
    /// the request.
    ///
    /// # Errors
    /// See [`TransportError`].
    fn ask(&self, node: NodeId, question: Vec<u8>) -> impl Future<Output = Result<Vec<u8>, Lost>>;

    /// The other nodes that are reachable now.
    fn peers(&self) -> Vec<NodeId>;

    /// Whether a reachable node reports that the file system with its metadata is full.
    fn is_any_peer_full(&self) -> bool;
}

/// A request from one node's Raft instance to another's.
#[derive(Serialize, Deserialize)]
pub(super) enum Question {
    /// Raft's `AppendEntries`: log entries, or a heartbeat.
    Append(AppendEntriesRequest<Types>),
    /// Raft's `RequestVote`.
    Vote(VoteRequest<NodeId>),
    /// One chunk of a snapshot.
    Install(InstallSnapshotRequest<Types>),
    /// Forwards a proposal to the leader. The response is a [`ProposeResponse`].
    Propose(Proposal),
    /// Waits until the receiving node and all its cores have the state with this epoch.
    Reach(u64),
    /// Asks the leader for the epoch of a state that includes every committed command. The response
    /// is `None` if the node does not lead or no quorum confirms it.
    ReadIndex,
    /// Announces that this incarnation of a node serves no more requests.
    ReleaseLease(NodeId, u64),
    /// Asks the leader to commit an empty command for a recovering node. The response is its log id,
    /// or `None` as for `ReadIndex`.
    Recover,
    /// Asks a voter to start an election, because the leader is shutting down.
    Campaign,
}

/// The result of forwarding a proposal to the presumed leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Offered {
    /// The command is committed.
    Committed,
    /// The node is not the leader. The command is not in the log.
    NotLeader,
    /// The command may or may not be in the log: Raft has stopped on the node, or no response
    /// arrived.
    Unknown,
}

/// Sends a request and decodes the response.
pub(super) async fn ask<T: Transport, A: DeserializeOwned>(
    transport: &T,
    node: NodeId,
    question: &Question,
) -> Result<A, Lost> {
    let question = serde_json::to_vec(question).expect("requests encode as JSON");
    let answer = transport.ask(node, question).await?;
    // A response that cannot be decoded, such as an empty one, says nothing about the outcome.
    serde_json::from_slice(&answer).map_err(|_| Lost::Unanswered)
}

/// Creates openraft's per-node clients.
pub(super) struct Network<T>(pub T);

/// openraft's client for one other node.
pub(super) struct Link<T> {
    transport: T,
    node: NodeId,
}

impl<T: Transport + Sync> RaftNetworkFactory<Types> for Network<T> {
    type Network = Link<T>;

    async fn new_client(&mut self, node: NodeId, (): &()) -> Link<T> {
        Link { transport: self.0.clone(), node }
    }
}

impl<T: Transport> Link<T> {
    /// Sends a request without a timeout, because openraft applies its own.
    async fn ask<A, E>(&self, question: Question) -> Result<A, RPCError<NodeId, (), E>>
    where
        A: DeserializeOwned,
        E: std::error::Error + DeserializeOwned,
    {
        match ask::<_, Result<A, E>>(&self.transport, self.node, &question).await {
            Ok(answer) => answer.map_err(|error| RPCError::RemoteError(RemoteError::new(self.node, error))),
            Err(lost) => Err(RPCError::Unreachable(Unreachable::new(&lost))),
        }
    }
}

impl<T: Transport + Sync> RaftNetwork<Types> for Link<T> {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Result<AppendEntriesResponse<NodeId>, RPCError<NodeId, (), RaftError<NodeId>>> {
        self.ask(Question::Append(request)).await
    }

    async fn install_snapshot(
        &mut self,
        request: InstallSnapshotRequest<Types>,
        _: RPCOption,
    ) -> Result<InstallSnapshotResponse<NodeId>, RPCError<NodeId, (), RaftError<NodeId, InstallSnapshotError>>>
    {
        self.ask(Question::Install(request)).await
    }

    async fn vote(
        &mut self,
        request: VoteRequest<NodeId>,
        _: RPCOption,
    ) -> Result<VoteResponse<NodeId>, RPCError<NodeId, (), RaftError<NodeId>>> {
        self.ask(Question::Vote(request)).await
    }

    fn backoff(&self) -> openraft::network::Backoff {
        openraft::network::Backoff::new(std::iter::repeat(Duration::from_millis(200)))
    }
}
