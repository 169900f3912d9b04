//! The handle through which other threads use a node's Raft instance.

use std::{collections::BTreeSet, io, sync::Arc, thread};

use stria_placement::NodeId;
use tokio::{
    sync::{mpsc, oneshot, watch},
    task::LocalSet,
};

use super::{
    StateDigests,
    network::Transport,
    recovery::Recovery,
    worker::{Publishers, RaftWorker},
};
use crate::{Command, Consensus, ControlError, MetaStore, MetaStoreError, Snapshot};

/// Capacity of the worker's request queue. Senders wait when it is full.
const QUEUE: usize = 256;

/// The reason why Raft has stopped on a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RaftFailure {
    /// The stored state is corrupt. The node can recover it from the others.
    Corrupt(String),
    /// The drive failed.
    Storage(String),
}

/// One node's view of Raft membership, leadership and health.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lead {
    /// The voters. Empty while this node belongs to no cluster.
    pub voters: BTreeSet<NodeId>,
    /// The learners, which receive the log but do not vote.
    pub learners: BTreeSet<NodeId>,
    /// Whether a membership change is in its joint-consensus phase.
    pub is_joint: bool,
    /// The leader, if one is known. A leader that has lost contact with its quorum reports `None`.
    pub leader: Option<NodeId>,
    /// Whether this node lost its state and has not yet recovered it from the others.
    pub is_recovering: bool,
    /// Whether the file system is so full that the metadata store is using its space reserve.
    pub is_disk_full: bool,
    /// The reason why Raft has stopped on this node; `None` while it runs.
    pub failure: Option<RaftFailure>,
}

impl Lead {
    /// Whether this node belongs to a cluster.
    #[must_use]
    pub fn has_cluster(&self) -> bool {
        !self.voters.is_empty() || self.is_recovering
    }
}

/// A change of the Raft membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberChange {
    /// Adds a node as a learner.
    Learn(NodeId),
    /// Promotes learners to voters. An empty list completes a pending joint-consensus change.
    Vote(Vec<NodeId>),
    /// Replaces the set of voters in one change. Former voters become learners.
    Replace(BTreeSet<NodeId>),
    /// Removes a voter or a learner.
    Leave(NodeId),
}

pub(super) enum Order {
    Propose(Command, oneshot::Sender<Result<Arc<Snapshot>, ControlError>>),
    Answer(Vec<u8>, oneshot::Sender<Vec<u8>>),
    Found(BTreeSet<NodeId>),
    Change(MemberChange),
    Confirm(oneshot::Sender<Option<Arc<Snapshot>>>),
    Scrub(oneshot::Sender<Result<(), MetaStoreError>>),
    /// The worker signals completion of this and the following requests by dropping the sender.
    TransferLeadership(oneshot::Sender<()>),
    ReleaseLease(oneshot::Sender<()>),
    Propagate(oneshot::Sender<()>),
}

/// A handle to this node's Raft instance. Clones talk to the same worker thread.
#[derive(Clone)]
pub struct RaftNode {
    orders: mpsc::Sender<Order>,
    pub(super) snapshots: watch::Receiver<Arc<Snapshot>>,
    pub(super) lead: watch::Receiver<Lead>,
    pub(super) published: watch::Sender<u64>,
    digests: watch::Receiver<StateDigests>,
}

/// The worker thread of a [`RaftNode`]. Dropping it stops Raft and joins the thread.
pub struct RaftThread {
    end: Option<oneshot::Sender<()>>,
    thread: Option<thread::JoinHandle<()>>,
}

impl Drop for RaftThread {
    fn drop(&mut self) {
        self.end = None;
        // A panic in the thread has already aborted the process (or fails the running test).
        let _ = self.thread.take().map(thread::JoinHandle::join);
    }
}

impl RaftNode {
    /// Starts the worker thread, which takes ownership of `store`. `proposer` is this node's id and
    /// its incarnation, which must increase with every process start.
    ///
    /// # Errors
    /// If the thread cannot be spawned or the log is unreadable.
    pub fn start<T: Transport + Sync>(
        store: MetaStore,
        start: (NodeId, u64),
        transport: T,
    ) -> Result<(Self, RaftThread), MetaStoreError> {
        let (orders, queue) = mpsc::channel(QUEUE);
        let (newest, snapshots) = watch::channel(store.snapshot());
        let (leads, lead) = watch::channel(Lead::default());
        let (new_digests, digests) = watch::channel(StateDigests::default());
        let publishers = Publishers { snapshots: newest, digests: new_digests, lead: leads };
        let (end, ended) = oneshot::channel::<()>();
        let (begun, beginning) = std::sync::mpsc::sync_channel(1);
        // Cores that are not serving yet cannot expose a stale state, so other nodes need not wait.
        let published = watch::Sender::new(u64::MAX);
        let node = Self { orders, snapshots, lead, published, digests };
        let this = node.clone();
        let thread = thread::Builder::new().name("metadata".into()).spawn(move || {
            let run = async move {
                match RaftWorker::start(store, start, transport, publishers, this).await {
                    Ok(worker) => {
                        let _ = begun.send(Ok(()));
                        worker.run(queue, ended).await;
                    }
                    Err(error) => drop(begun.send(Err(error))),
                }
            };
            match tokio::runtime::Builder::new_current_thread().enable_time().build() {
                Ok(runtime) => LocalSet::new().block_on(&runtime, run),
                // This drops `started_sender`, which reports the failure to the caller.
                Err(_) => drop(run),
            }
        });
        let thread = RaftThread { end: Some(end), thread: Some(thread.map_err(MetaStoreError::Io)?) };
        let ended = || MetaStoreError::Io(io::Error::other("the metadata thread could not start"));
        beginning.recv().map_err(|_| ended())??;
        Ok((node, thread))
    }

    /// Marks an empty store as the replacement of a lost one. A node that starts with it recovers its
    /// state from the other nodes before it votes.
    ///
    /// # Errors
    /// When the mark cannot be written.
    pub fn prepare_recovery(store: &MetaStore) -> Result<(), MetaStoreError> {
        Recovery::begin(store)
    }

    /// Sends a request to the worker and waits for the response. Returns `None` if there is none.
    async fn call<R>(&self, order: impl FnOnce(oneshot::Sender<R>) -> Order) -> Option<R> {
        let (sender, response) = oneshot::channel();
        self.orders.send(order(sender)).await.ok()?;
        response.await.ok()
    }

    /// The digests of this node's state, for comparison with those of the other nodes.
    #[must_use]
    pub fn digests(&self) -> StateDigests {
        *self.digests.borrow()
    }

    /// Hands leadership to another voter if this node leads. Takes a few seconds at most.
    pub async fn transfer_leadership(&self) {
        self.call(Order::TransferLeadership).await;
    }

    /// Handles a request that arrived from another node's [`Transport`]. Returns `None` if Raft has
    /// stopped or this node may not respond yet.
    pub async fn answer(&self, question: Vec<u8>) -> Option<Vec<u8>> {
        self.call(|answer| Order::Answer(question, answer)).await
    }

    /// Initializes a new Raft cluster with these voters, which must all have empty logs. Does
    /// nothing if this node already belongs to a cluster.
    pub async fn found(&self, members: BTreeSet<NodeId>) {
        // The caller watches `status` for the result.
        let _ = self.orders.send(Order::Found(members)).await;
    }

    /// Starts a membership change. Does nothing unless this node is the leader and no other change
    /// is in progress. Watch [`RaftNode::status`] for the result.
    pub async fn change_members(&self, change: MemberChange) {
        let _ = self.orders.send(Order::Change(change)).await;
    }

    /// Subscribes to the Raft status. The channel closes when Raft stops on this node.
    #[must_use]
    pub fn lead(&self) -> watch::Receiver<Lead> {
        self.lead.clone()
    }
}

impl Consensus for RaftNode {
    async fn propose(&self, command: Command) -> Result<Arc<Snapshot>, ControlError> {
        let (outcome, decided) = oneshot::channel();
        let sent = self.orders.send(Order::Propose(command, outcome)).await;
        sent.map_err(|_| ControlError::Unavailable)?;
        decided.await.unwrap_or(Err(ControlError::Undecided))
    }

    fn snapshots(&self) -> watch::Receiver<Arc<Snapshot>> {
        self.snapshots.clone()
    }

    fn published(&self) -> watch::Sender<u64> {
        self.published.clone()
    }

    async fn confirmed_state(&self) -> Option<Arc<Snapshot>> {
        self.call(Order::Confirm).await?
    }

    async fn scrub(&self) -> Result<(), ControlError> {
        self.call(Order::Scrub).await.ok_or(ControlError::Unavailable)?.map_err(ControlError::Store)
    }

    async fn propagate(&self) {
        self.call(Order::Propagate).await;
    }

    async fn release_lease(&self) {
        self.call(Order::ReleaseLease).await;
    }
}
