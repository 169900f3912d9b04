//! The thread on which a node's Raft runs, and what others ask of it.
//!
//! Invariant: a command takes effect once, although it may be offered several times: see `taken`.

use std::{collections::BTreeSet, convert::Infallible, io, rc::Rc, sync::Arc, thread, time::Duration};

use openraft::{
    ChangeMembers, Config, Raft, SnapshotPolicy,
    error::{ClientWriteError, RaftError},
    raft::AppendEntriesResponse,
};
use stria_placement::{Change, Duty, NodeId};
use tokio::{
    sync::{mpsc, oneshot, watch},
    task::{JoinSet, LocalSet, spawn_local},
    time::{Instant, sleep, timeout, timeout_at},
};

use super::{
    Proposal, Types,
    log::Log,
    machine::Machine,
    network::{self, Lost, Network, Offered, Question, Transport},
};
use crate::{Command, Consensus, ControlError, MetaStore, MetaStoreError, Snapshot};

/// The largest number of orders that wait for the thread; further ones wait for room.
const QUEUE: usize = 256;
/// Time between two heartbeats of the leader. A member has so long to sync what it got, or gets it again.
const HEARTBEAT_MS: u64 = 250;
/// Bounds of the time without a heartbeat after which a node wants to lead. A sync that takes longer costs a leader.
const ELECTION_MS: (u64, u64) = (800, 1_600);
/// Longest time that a piece of a snapshot, and the installation after the last one, may take.
const SNAPSHOT_PIECE_MS: u64 = 10_000;
/// Length of a piece of a snapshot, bytes; JSON makes up to four times as many of them.
const SNAPSHOT_PIECE_BYTES: u64 = 512 << 10;
/// The largest number of log entries in one message: a few of them can have a mebibyte each.
const ENTRIES_MAX: u64 = 16;
/// After so many entries the log is cut, and a node that lacks more than the last [`ENTRIES_KEPT`] gets a snapshot.
const ENTRIES_UNTIL_SNAPSHOT: u64 = if cfg!(test) { 40 } else { 1_000 };
const ENTRIES_KEPT: u64 = if cfg!(test) { 5 } else { 200 };
/// Longest time until a command is decided: above that of an election.
const DECISION_WAIT: Duration = Duration::from_secs(10);
/// Longest time that other nodes get to take a new state before the command that made it is answered.
const REACH_WAIT: Duration = Duration::from_secs(4);
/// The same for a lock, whose lease runs meanwhile. Only who looks at it on another node could see an older state.
const LOCK_REACH_WAIT: Duration = Duration::from_millis(250);
/// A node that has heard no leader for so long may have an old state: above the time of an election.
const CURRENT_MAX: Duration = Duration::from_secs(8);
/// Longest time between two looks at who leads.
const LEAD_LOOK: Duration = Duration::from_secs(1);
/// Pause before a command is offered again while no leader is known.
const LEADER_PAUSE: Duration = Duration::from_millis(50);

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
    /// Why Raft has ended on this node: its storage failed, and it cannot be trusted to have what it acknowledged. `None` while it runs.
    pub failure: Option<String>,
}

impl Lead {
    /// Whether this node belongs to a cluster.
    #[must_use]
    pub fn has_cluster(&self) -> bool {
        !self.voters.is_empty()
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

enum Order {
    Propose(Command, oneshot::Sender<Result<Arc<Snapshot>, ControlError>>),
    Answer(Vec<u8>, oneshot::Sender<Vec<u8>>),
    Found(BTreeSet<NodeId>),
    Change(MemberChange),
}

/// A node's Raft. Clones ask the same thread.
#[derive(Clone)]
pub struct RaftNode {
    orders: mpsc::Sender<Order>,
    snapshots: watch::Receiver<Arc<Snapshot>>,
    lead: watch::Receiver<Lead>,
    published: watch::Sender<u64>,
    /// When this node last heard a leader that a majority hears, or was one.
    heard_at: watch::Receiver<Instant>,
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
        let (hears, heard_at) = watch::channel(Instant::now());
        let (end, ended) = oneshot::channel::<()>();
        let (begun, beginning) = std::sync::mpsc::sync_channel(1);
        // Until the cores of this node serve, none of them can show an old state.
        let published = watch::Sender::new(u64::MAX);
        let node = Self { orders, snapshots, lead, published, heard_at };
        let this = node.clone();
        let thread = thread::Builder::new().name("metadata".into()).spawn(move || {
            let run = async move {
                let running = Running::begin(store, start, (transport, hears), newest, this).await;
                match running {
                    Ok(running) => {
                        let _ = begun.send(Ok(()));
                        running.run(queue, leads, ended).await;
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

    /// Answers a question that the [`Transport`] of another node brought; `None` when Raft has ended here.
    pub async fn answer(&self, question: Vec<u8>) -> Option<Vec<u8>> {
        let (sender, answer) = oneshot::channel();
        self.orders.send(Order::Answer(question, sender)).await.ok()?;
        answer.await.ok()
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

    fn is_current(&self) -> bool {
        self.heard_at.borrow().elapsed() < CURRENT_MAX
    }
}

/// What runs on the thread.
struct Running<T> {
    raft: Raft<Types>,
    machine: Machine,
    transport: T,
    start: (NodeId, u64),
    node: RaftNode,
    /// See [`RaftNode::heard_at`].
    heard_at: watch::Sender<Instant>,
}

fn config() -> Config {
    Config {
        cluster_name: "stria".into(),
        heartbeat_interval: HEARTBEAT_MS,
        election_timeout_min: ELECTION_MS.0,
        election_timeout_max: ELECTION_MS.1,
        install_snapshot_timeout: SNAPSHOT_PIECE_MS,
        snapshot_max_chunk_size: SNAPSHOT_PIECE_BYTES,
        max_payload_entries: ENTRIES_MAX,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(ENTRIES_UNTIL_SNAPSHOT),
        replication_lag_threshold: ENTRIES_UNTIL_SNAPSHOT,
        max_in_snapshot_log_to_keep: ENTRIES_KEPT,
        ..Config::default()
    }
}

impl<T: Transport + Sync> Running<T> {
    async fn begin(
        store: MetaStore,
        start: (NodeId, u64),
        (transport, heard_at): (T, watch::Sender<Instant>),
        newest: watch::Sender<Arc<Snapshot>>,
        node: RaftNode,
    ) -> Result<Rc<Self>, MetaStoreError> {
        let log = Log::open(store.env())?;
        let machine = Machine::new(store, log.clone(), start, newest)?;
        let config = Arc::new(config().validate().expect("the constants fit each other"));
        let raft = Raft::new(start.0, config, Network(transport.clone()), log, machine.clone()).await;
        let raft = raft.map_err(|error| MetaStoreError::Raft(error.to_string()))?;
        Ok(Rc::new(Self { raft, machine, transport, start, node, heard_at }))
    }

    async fn run(
        self: Rc<Self>,
        mut queue: mpsc::Receiver<Order>,
        leads: watch::Sender<Lead>,
        mut ended: oneshot::Receiver<()>,
    ) {
        let mut metrics = self.raft.metrics();
        loop {
            let lead = {
                let metrics = metrics.borrow_and_update();
                let is_heard = metrics.millis_since_quorum_ack.is_none_or(|ms| ms <= ELECTION_MS.1);
                let members = metrics.membership_config.membership();
                Lead {
                    voters: members.voter_ids().collect(),
                    learners: members.learner_ids().collect(),
                    is_joint: members.get_joint_config().len() > 1,
                    leader: metrics.current_leader.filter(|leader| *leader != self.start.0 || is_heard),
                    failure: metrics.running_state.as_ref().err().map(ToString::to_string),
                }
            };
            if lead.leader == Some(self.start.0) || !lead.has_cluster() {
                self.heard_at.send_replace(Instant::now());
            }
            let has_failed = lead.failure.is_some();
            if *leads.borrow() != lead {
                leads.send_replace(lead);
            }
            if has_failed {
                break;
            }
            tokio::select! {
                order = queue.recv() => match order {
                    Some(order) => drop(spawn_local(self.clone().obey(order))),
                    None => break,
                },
                changed = metrics.changed() => if changed.is_err() { break },
                () = sleep(LEAD_LOOK) => {}
                _ = &mut ended => break,
            }
        }
        // An error only says that Raft has ended by itself.
        let _ = self.raft.shutdown().await;
    }

    async fn obey(self: Rc<Self>, order: Order) {
        match order {
            Order::Propose(command, outcome) => drop(outcome.send(self.propose(command).await)),
            Order::Answer(question, answer) => {
                if let Some(text) = self.answer(&question).await {
                    let _ = answer.send(text);
                }
            }
            // It is refused when there is a cluster, which is as good.
            Order::Found(members) => drop(self.raft.initialize(members).await),
            Order::Change(MemberChange::Learn(node)) => self.let_learn(node).await,
            Order::Change(MemberChange::Vote(nodes)) => {
                let change = ChangeMembers::AddVoterIds(nodes.into_iter().collect());
                drop(self.raft.change_membership(change, true).await);
            }
            Order::Change(MemberChange::Replace(voters)) => {
                drop(self.raft.change_membership(ChangeMembers::ReplaceAllVoters(voters), true).await);
            }
            Order::Change(MemberChange::Leave(node)) => {
                let decides = self.node.lead.borrow().voters.contains(&node);
                let nodes = [node].into();
                let change = if decides {
                    ChangeMembers::RemoveVoters(nodes)
                } else {
                    ChangeMembers::RemoveNodes(nodes)
                };
                drop(self.raft.change_membership(change, false).await);
            }
        }
    }

    async fn propose(&self, command: Command) -> Result<Arc<Snapshot>, ControlError> {
        let deadline = Instant::now() + DECISION_WAIT;
        let reach_wait = match &command {
            Command::Cluster(Change::Order(..)) => Some(REACH_WAIT),
            // No request rests on what the nodes themselves change of the map, so one that takes long to hear of it does not delay a takeover.
            Command::Cluster(_) => None,
            Command::Lock { .. } => Some(LOCK_REACH_WAIT),
            _ => Some(REACH_WAIT),
        };
        let (number, mut outcome) = self.machine.expect();
        let proposal = Proposal { start: self.start, number, command };
        if !self.offer(&proposal, deadline).await {
            return Err(ControlError::Unavailable);
        }
        let decided = async {
            tokio::select! {
                outcome = &mut outcome => outcome,
                // What a node has judged of others is not worth repeating to the next leader.
                never = self.offer_again(&proposal, deadline), if reach_wait.is_some() => match never {},
            }
        };
        let outcome = match timeout_at(deadline, decided).await {
            Ok(Ok(outcome)) => outcome.map_err(ControlError::Refused),
            Ok(Err(_)) | Err(_) => return Err(ControlError::Undecided),
        };
        // A refusal rests on the newest state, which the others must have too.
        let epoch = outcome.as_ref().map_or_else(|_| self.node.snapshots.borrow().epoch, |state| state.epoch);
        if let Some(wait) = reach_wait {
            self.reach_others(epoch, wait).await;
        }
        outcome
    }

    /// Gives a new node the log, once its beginning is gone: what a store had before it became a cluster comes only with a snapshot.
    async fn let_learn(&self, node: NodeId) {
        let (snapshot, purged) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow();
            (metrics.snapshot, metrics.purged)
        };
        // Whoever wants the node to learn asks again until it does.
        match (purged, snapshot) {
            (Some(_), _) => drop(self.raft.add_learner(node, (), false).await),
            (None, Some(upto)) => drop(self.raft.trigger().purge_log(upto.index).await),
            (None, None) => drop(self.raft.trigger().snapshot().await),
        }
    }

    /// Brings a proposal to the leader. `false` when nobody has taken it.
    async fn offer(&self, proposal: &Proposal, deadline: Instant) -> bool {
        while Instant::now() < deadline {
            let leader = self.raft.current_leader().await;
            let offered = match leader {
                None => Ok(Offered::NotLeader),
                Some(leader) if leader == self.start.0 => {
                    let offered = timeout_at(deadline, self.offer_here(proposal.clone())).await;
                    offered.map_err(|_| Lost::Unanswered)
                }
                Some(leader) => {
                    let question = Question::Propose(proposal.clone());
                    let asked = timeout_at(deadline, network::ask(&self.transport, leader, &question)).await;
                    asked.unwrap_or(Err(Lost::Unanswered))
                }
            };
            match offered {
                Ok(Offered::Committed | Offered::Ended) | Err(Lost::Unanswered) => return true,
                Ok(Offered::NotLeader) | Err(Lost::Unsent) => sleep(LEADER_PAUSE).await,
            }
        }
        false
    }

    /// Offers a proposal to each new leader: the one before may have ended with it.
    async fn offer_again(&self, proposal: &Proposal, deadline: Instant) -> Infallible {
        let mut lead = self.node.lead.clone();
        lead.mark_unchanged();
        while lead.changed().await.is_ok() {
            self.offer(proposal, deadline).await;
        }
        std::future::pending().await
    }

    async fn offer_here(&self, proposal: Proposal) -> Offered {
        match self.raft.client_write(proposal).await {
            Ok(_) => Offered::Committed,
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => Offered::NotLeader,
            Err(_) => Offered::Ended,
        }
    }

    /// Waits until every other node that can be reached has the state `epoch`, at most for `wait`. One that starts may serve before the map says that it
    /// is up.
    async fn reach_others(&self, epoch: u64, wait: Duration) {
        let map = self.node.snapshots.borrow().cluster.clone();
        let others = map.nodes.iter().filter(|(id, node)| node.duty != Duty::Removed && **id != self.start.0);
        let mut reached = JoinSet::new();
        for (id, _) in others {
            let (transport, id) = (self.transport.clone(), *id);
            reached.spawn_local(async move {
                // A node that hears nothing soon serves no clients.
                let _: Result<(), Lost> = network::ask(&transport, id, &Question::Reach(epoch)).await;
            });
        }
        let _ = timeout(wait, async { while reached.join_next().await.is_some() {} }).await;
    }

    /// The answer to another node's question; `None` when the question is none of this release, or Raft has ended.
    async fn answer(&self, question: &[u8]) -> Option<Vec<u8>> {
        let encoded = match serde_json::from_slice(question).ok()? {
            Question::Append(request) => {
                let leader = request.vote.leader_id().voted_for();
                let appended = self.raft.append_entries(request).await;
                let is_taken = matches!(&appended, Ok(answer) if !matches!(answer, AppendEntriesResponse::HigherVote(_)));
                // A leader that lost its majority goes on sending, and does not know what others decide.
                if is_taken && leader.is_some_and(|leader| self.transport.hears_majority(leader)) {
                    self.heard_at.send_replace(Instant::now());
                }
                serde_json::to_vec(&appended)
            }
            Question::Vote(request) => serde_json::to_vec(&self.raft.vote(request).await),
            Question::Install(request) => serde_json::to_vec(&self.raft.install_snapshot(request).await),
            Question::Propose(proposal) => serde_json::to_vec(&self.offer_here(proposal).await),
            Question::Reach(epoch) => {
                let (mut snapshots, mut published) =
                    (self.node.snapshots.clone(), self.node.published.subscribe());
                let reached = async {
                    snapshots.wait_for(|state| state.epoch >= epoch).await.ok()?;
                    published.wait_for(|reached| *reached >= epoch).await.ok().map(|_| ())
                };
                serde_json::to_vec(&timeout(REACH_WAIT, reached).await.ok()??)
            }
        };
        Some(encoded.expect("answers have keys that JSON knows"))
    }
}
