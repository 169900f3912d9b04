//! Questions between the metadata threads of nodes, as bytes over any [`Transport`].
//!
//! Invariant: a question whose answer did not come may have been answered; only [`Lost::Unsent`] says that it was not.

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

/// Why a question got no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lost {
    /// The question never left this node.
    Unsent,
    /// The link broke, or time was over: the other node may have got the question.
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

/// Brings questions to other nodes, whose [`RaftNode::answer`](crate::RaftNode::answer) answers them.
pub trait Transport: Clone + Send + 'static {
    /// Sends a question to a node and waits for its answer. A caller that stops waiting does not take its question back.
    ///
    /// # Errors
    /// See [`Lost`].
    fn ask(&self, node: NodeId, question: Vec<u8>) -> impl Future<Output = Result<Vec<u8>, Lost>>;

    /// The other nodes that are reachable now.
    fn peers(&self) -> Vec<NodeId>;

    /// Whether a reachable node reports that the file system with its metadata is full.
    fn is_any_peer_full(&self) -> bool;
}

/// A question of one metadata thread to another.
#[derive(Serialize, Deserialize)]
pub(super) enum Question {
    /// Entries of the log, or a heartbeat.
    Append(AppendEntriesRequest<Types>),
    /// A candidate asks for a vote.
    Vote(VoteRequest<NodeId>),
    /// A piece of a snapshot.
    Install(InstallSnapshotRequest<Types>),
    /// A command for the leader. Answered with [`Offered`].
    Propose(Proposal),
    /// Answered as soon as the node and its cores have the state with this epoch.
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

/// What a node did with a command that it was offered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Offered {
    /// The command is committed.
    Committed,
    /// The node does not lead: the command is not in the log.
    NotLeader,
    /// The command may or may not be in the log: Raft has ended on the node, or no response came.
    Unknown,
}

/// Asks a question and decodes the answer.
pub(super) async fn ask<T: Transport, A: DeserializeOwned>(
    transport: &T,
    node: NodeId,
    question: &Question,
) -> Result<A, Lost> {
    let question = serde_json::to_vec(question).expect("questions have keys that JSON knows");
    let answer = transport.ask(node, question).await?;
    // An answer that is none comes from another release; nobody knows what that node did.
    serde_json::from_slice(&answer).map_err(|_| Lost::Unanswered)
}

/// Opens links for openraft.
pub(super) struct Network<T>(pub T);

/// One node, as openraft reaches it.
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
    /// Asks without a limit of time: openraft itself gives up.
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
