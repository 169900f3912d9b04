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

/// The largest number of orders that wait for the thread; further ones wait for room.
const QUEUE: usize = 256;

/// Why Raft has ended on a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RaftFailure {
    /// The stored state is corrupt. The node can recover it from the others.
    Corrupt(String),
    /// The drive failed.
    Storage(String),
}

/// Who leads, as a node knows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lead {
    /// The nodes that decide; none while this node belongs to no cluster.
    pub voters: BTreeSet<NodeId>,
    /// The nodes that get the log and do not decide.
    pub learners: BTreeSet<NodeId>,
    /// Whether a change of who decides is half done: then both the old and the new voters have to agree to everything.
    pub is_joint: bool,
    /// The leader; `None` while none is known. A leader that hears no majority does not count.
    pub leader: Option<NodeId>,
    /// Whether this node lost its state and has not yet recovered it from the others.
    pub is_recovering: bool,
    /// Whether the file system is so full that the metadata store runs on its reserve.
    pub is_disk_full: bool,
    /// Why Raft has ended on this node; `None` while it runs.
    pub failure: Option<RaftFailure>,
}

impl Lead {
    /// Whether this node belongs to a cluster.
    #[must_use]
    pub fn has_cluster(&self) -> bool {
        !self.voters.is_empty() || self.is_recovering
    }
}

/// A change of who gets the log, and who decides on it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberChange {
    /// A node that has no log gets it.
    Learn(NodeId),
    /// Nodes that get the log decide with the others. Without any, a change that is half done ends.
    Vote(Vec<NodeId>),
    /// These nodes decide in place of those that do now, in one step. Who decides no more still gets the log.
    Replace(BTreeSet<NodeId>),
    /// A node gets the log no more.
    Leave(NodeId),
}

pub(super) enum Order {
    Propose(Command, oneshot::Sender<Result<Arc<Snapshot>, ControlError>>),
    Answer(Vec<u8>, oneshot::Sender<Vec<u8>>),
    Found(BTreeSet<NodeId>),
    Change(MemberChange),
    Confirm(oneshot::Sender<Option<Arc<Snapshot>>>),
    Scrub(oneshot::Sender<Result<(), MetaStoreError>>),
    /// The worker drops the sender when it is done; the same holds for the next orders.
    TransferLeadership(oneshot::Sender<()>),
    ReleaseLease(oneshot::Sender<()>),
    Propagate(oneshot::Sender<()>),
}

/// A node's Raft. Clones ask the same thread.
#[derive(Clone)]
pub struct RaftNode {
    orders: mpsc::Sender<Order>,
    pub(super) snapshots: watch::Receiver<Arc<Snapshot>>,
    pub(super) lead: watch::Receiver<Lead>,
    pub(super) published: watch::Sender<u64>,
    digests: watch::Receiver<StateDigests>,
}

/// The thread of a [`RaftNode`]. Dropping it ends Raft on this node and waits for that.
pub struct RaftThread {
    end: Option<oneshot::Sender<()>>,
    thread: Option<thread::JoinHandle<()>>,
}

impl Drop for RaftThread {
    fn drop(&mut self) {
        self.end = None;
        // A panic of the thread has ended the process, or fails the test that sees its proposals unanswered.
        let _ = self.thread.take().map(thread::JoinHandle::join);
    }
}

impl RaftNode {
    /// Starts the thread that owns `store` from now on. `start` is the id of this node and the incarnation of its process, which has to
    /// be another one with each start.
    ///
    /// # Errors
    /// When the system gives no thread, or the log is unreadable.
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
        // Until the cores of this node serve, none of them can show an old state.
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
                // The caller sees that nothing has begun.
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

    /// Sends an order and waits for its response; `None` if there is none.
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

    /// Answers a question that the [`Transport`] of another node brought; `None` when Raft has ended here.
    pub async fn answer(&self, question: Vec<u8>) -> Option<Vec<u8>> {
        self.call(|answer| Order::Answer(question, answer)).await
    }

    /// Founds a cluster of these nodes, which are all empty. Nothing happens when this node belongs to one already.
    pub async fn found(&self, members: BTreeSet<NodeId>) {
        // Whoever founds waits for the cluster by `lead`.
        let _ = self.orders.send(Order::Found(members)).await;
    }

    /// As leader: changes who gets the log. Nothing happens when this node does not lead, or another such change is under way; success shows in
    /// [`RaftNode::lead`].
    pub async fn change_members(&self, change: MemberChange) {
        let _ = self.orders.send(Order::Change(change)).await;
    }

    /// Who leads now, and notice of changes. It closes when Raft has ended on this node.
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
