//! One core's part in a cluster: it stores placement groups (PGs) together with the cores of other nodes that own them there.
//!
//! Invariant: [`crate::protocol`] decides who leads a PG and which records count; here are the drives, links and clocks that it needs. The
//! metadata of the cluster says who the members are ([`Cluster::learn`]). Runs on the owner core of the PGs.

mod bodies;
mod calls;
mod copying;
mod damaged;
mod forgetting;
mod grants;
mod group;
mod incoming;
mod lessons;
mod links;
mod loans;
mod message;
mod notes;
mod records;
mod relay;
mod retry_log;
mod tail;

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    net::SocketAddr,
    rc::{Rc, Weak},
    sync::Arc,
};

use bytes::Bytes;
use stria_base::{CoreId, PgId};
use stria_engine::Engine;
use stria_env::{
    Env,
    sync::{Notify, race},
};
use stria_placement::{ClusterMap, Node, NodeId, NodeState, PgReport, should_store};
use stria_store::{Replicator, SpaceLevel, Store, StoreError};

pub use self::links::PROTOCOL_VERSION;
use self::{
    bodies::Bodies,
    group::Member,
    incoming::Incoming,
    links::{Links, Place, Serve},
    message::{Answer, GroupNote, Question},
    notes::Outbox,
    records::Records,
    retry_log::{Retried, RetryLog},
};
pub(crate) use self::{
    bodies::Remote,
    calls::{PATIENCE_NS, RETRY_NS},
    relay::Relay,
};
use crate::protocol::Group;

/// Longest pause between two looks for what the map has to hear, nanoseconds.
const REPORT_NS: u64 = 200_000_000;

/// How many times as much memory as for the newest records a core has for records of other nodes that wait for its drives: a node that turns some
/// away copies rows if their primary has them no more.
const INCOMING_TIMES: usize = 4;

/// What a core knows of its node's place in the cluster.
#[derive(Clone, Copy, Debug)]
pub struct Identity {
    /// The node.
    pub node: NodeId,
    /// Number of this start of its process, higher than at any start before.
    pub incarnation: u64,
    /// Whether the node was never part of a cluster before: then no primary counts on a grant of an earlier process.
    pub is_new: bool,
    /// Memory for the newest records of the core's PGs, bytes: a node that was away for longer copies rows instead.
    pub record_bytes_max: usize,
    /// Pace at which the core copies PGs that it is to store in future, bytes a second, above 0.
    pub learn_bytes_per_s: u64,
}

/// How far nodes are behind in the PGs of a core.
#[derive(Clone, Copy, Debug, Default)]
pub struct Lag {
    /// Number of PGs whose rows this node copies from others, because it lacks some, or whose log is unconfirmed.
    pub copying: u64,
    /// Number of copies at other nodes that are up and lack more than the newest records of PGs in which this node leads.
    pub behind: u64,
    /// Number of records that other members lack of the PGs in which this node leads; of each PG the most that one of them lacks.
    pub records: u64,
    /// Memory of records, bytes: of the newest ones, for nodes that lack them, and of those that wait for the drives here or for other nodes.
    pub record_bytes: u64,
}

/// One core's part in a cluster. Cheap to clone; never leaves its core.
pub struct Cluster<E: Env>(Rc<Inner<E>>);

impl<E: Env> Clone for Cluster<E> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

struct Inner<E: Env> {
    env: E,
    engine: Engine<E>,
    me: Identity,
    links: Links<E>,
    map: RefCell<Arc<ClusterMap>>,
    /// Address and number of cores of each node, as the map says.
    nodes: RefCell<BTreeMap<NodeId, (SocketAddr, u16)>>,
    members: BTreeMap<PgId, RefCell<Member>>,
    records: RefCell<Records>,
    /// What cores of other nodes have room for, as they last said.
    room: RefCell<BTreeMap<Place, SpaceLevel>>,
    /// What this core has room for, as each of them was told last.
    told_room: RefCell<BTreeMap<Place, SpaceLevel>>,
    incoming: RefCell<Incoming>,
    /// PGs about which there is something to say to a core of another node.
    to_tell: RefCell<BTreeMap<Place, Outbox>>,
    bodies: Bodies<E>,
    /// When what was copied by now is over at the pace of learners, monotonic nanoseconds.
    learnt_until_ns: Cell<u64>,
    /// How many PGs copy rows now, and those that are to do so: from which primary, and how far its records count.
    copying: Cell<usize>,
    to_copy: RefCell<BTreeMap<PgId, (NodeId, u64)>>,
    /// When each node last read a body here, monotonic nanoseconds: it may belong to rows that the node copies.
    read_ns: RefCell<BTreeMap<NodeId, u64>>,
    /// Whether rows are being deleted that only other nodes store now.
    is_forgetting: Cell<bool>,
    retry_log: RefCell<RetryLog>,
    /// Whether a call has found no room for its record since the last one ended.
    lacked_record_room: Cell<bool>,
    /// Rings when the map changes, when a PG begins or ceases to take calls, when a grant comes, and when a call ends that others wait for.
    news: Notify,
    /// Rings when the writes of some PG are done.
    idle: Notify,
    /// Rings when the map has to hear of a PG at once.
    to_report: Notify,
    /// Rings when this node begins an epoch, so that it asks for grants at once.
    needs_grants: Notify,
}

/// Hears of the records of this core's store.
struct Listener<E: Env>(Weak<Inner<E>>);

impl<E: Env> Replicator for Listener<E> {
    fn sequenced(&self, pg: PgId, pg_seq: u64, pieces: &[Bytes]) {
        if let Some(inner) = self.0.upgrade() {
            inner.sequenced(pg, pg_seq, pieces);
        }
    }

    fn flushed(&self, records: &[(PgId, u64)]) {
        if let Some(inner) = self.0.upgrade() {
            inner.flushed(records);
        }
    }
}

impl<E: Env> Cluster<E> {
    /// Makes the PGs of `engine` shared with the nodes that `map` names, and takes links through `net`. The store is not started yet.
    #[must_use]
    pub fn start(engine: &Engine<E>, net: E::Net, me: Identity, map: Arc<ClusterMap>) -> Self {
        let (env, store) = (engine.env().clone(), engine.store());
        let mut records = Records::new(me.record_bytes_max);
        let members = store.pgs().map(|pg| {
            records.begin(pg, store.last_record(pg));
            let mut member = Member::new(me, store.acknowledged(pg), !store.is_incomplete(pg), env.mono_ns());
            if store.has_discarded_tail() {
                member.group.discarded_tail();
            }
            (pg, RefCell::new(member))
        });
        let members = members.collect();
        let inner = Rc::new(Inner {
            links: Links::new(env.clone(), net.clone(), me.node),
            engine: engine.clone(),
            me,
            map: RefCell::default(),
            nodes: RefCell::default(),
            members,
            records: RefCell::new(records),
            room: RefCell::default(),
            told_room: RefCell::default(),
            incoming: RefCell::new(Incoming::new(INCOMING_TIMES * me.record_bytes_max)),
            to_tell: RefCell::default(),
            bodies: Bodies::default(),
            learnt_until_ns: Cell::new(0),
            copying: Cell::new(0),
            to_copy: RefCell::default(),
            read_ns: RefCell::default(),
            is_forgetting: Cell::new(false),
            retry_log: RefCell::default(),
            lacked_record_room: Cell::new(false),
            news: Notify::default(),
            idle: Notify::default(),
            to_report: Notify::default(),
            needs_grants: Notify::default(),
            env: env.clone(),
        });
        store.enable_replication(Rc::new(Listener(Rc::downgrade(&inner))));
        env.spawn(links::accept(env.clone(), net, inner.clone()));
        env.spawn(inner.clone().ask_for_grants());
        env.spawn(inner.clone().look_after());
        if store.has_discarded_tail() {
            env.spawn(inner.clone().confirm_tail());
        }
        let cluster = Self(inner);
        cluster.learn(map);
        cluster
    }

    /// Takes a new map of the cluster. It has to be durable on this node: a promise that the node gives rests on it after a restart.
    pub fn learn(&self, map: Arc<ClusterMap>) {
        let inner = &self.0;
        let before = inner.map.replace(map.clone());
        let reached = |(id, node): (&NodeId, &Node)| Some((*id, (node.address.parse().ok()?, node.cores)));
        inner.nodes.replace(map.nodes.iter().filter_map(reached).collect());
        for (id, node) in &map.nodes {
            // Who waits for an answer of a node that died would wait for long.
            let has_gone = |known: &Node| {
                (known.is_up || known.is_stopping && !node.is_stopping) && !node.is_up
                    || known.incarnation != node.incarnation
            };
            if *id != inner.me.node && before.nodes.get(id).is_some_and(has_gone) {
                // One that ends in order still answers what it was asked.
                let answers = |known: &Node| node.is_stopping && known.incarnation == node.incarnation;
                if !before.nodes.get(id).is_some_and(answers) {
                    inner.links.drop_node(*id);
                    inner.lose_passed(*id);
                }
                for (pg, member) in &inner.members {
                    let writes = member.borrow_mut().lose(*id);
                    inner.write(*pg, writes, &[]);
                }
            }
        }
        for (pg, member) in &inner.members {
            let Some(entry) = map.mapping(*pg) else { continue };
            if before.mapping(*pg).is_some_and(|known| Arc::ptr_eq(known, entry) || known == entry) {
                continue;
            }
            let writes = member.borrow_mut().learn(Arc::unwrap_or_clone(entry.clone()));
            inner.write(*pg, writes, &[]);
        }
        inner.news.notify_all();
    }

    /// Waits until the map of the cluster has to hear how far PGs of this core have come in their epochs ([`stria_placement::after`]). They are
    /// named again until the map says so.
    pub async fn to_report(&self) -> Vec<(PgId, u32, PgReport)> {
        loop {
            let due_now = self.0.to_report.notified();
            let due = self.0.members.iter().filter_map(|(pg, member)| {
                let mut member = member.borrow_mut();
                Some((*pg, member.group.entry().epoch, member.progress()?))
            });
            let due: Vec<_> = due.collect();
            if !due.is_empty() {
                return due;
            }
            race(due_now, self.0.env.sleep(REPORT_NS)).await;
        }
    }

    /// The state of a PG of this core, for people who look for a mistake.
    #[must_use]
    pub fn describe(&self, pg: PgId) -> String {
        let Some(member) = self.0.members.get(&pg) else { return String::new() };
        let store = self.0.store();
        format!(
            "{} visible {:x} last {:x}",
            member.borrow().describe(),
            store.published_seq(pg),
            store.last_record(pg)
        )
    }

    /// Shows the protocol's state of a PG to a check of its invariants, without the grants that are over by now.
    ///
    /// # Panics
    /// When this core does not own the PG.
    pub fn inspect<T>(&self, pg: PgId, check: impl FnOnce(&Group) -> T) -> T {
        self.0.may_answer(pg);
        check(&self.0.members[&pg].borrow().group)
    }

    /// How far this node and the others are behind in the PGs of this core.
    #[must_use]
    pub fn lag(&self) -> Lag {
        let mut lag = Lag { record_bytes: self.0.records.borrow().bytes() as u64, ..Lag::default() };
        for (pg, member) in &self.0.members {
            let member = member.borrow();
            let copies =
                !member.group.is_whole() || member.is_catching_up || self.0.to_copy.borrow().contains_key(pg);
            let copies = copies || !member.group.is_confirmed();
            lag.copying += u64::from(copies && member.group.entry().includes(self.0.me.node));
            lag.records += member.group.lag();
            let is_behind =
                |id: &NodeId| *id != self.0.me.node && self.0.is_up(*id) && !member.group.keeps_up(*id);
            if member.group.takes_calls() {
                lag.behind += member.group.entry().acting.iter().filter(|id| is_behind(id)).count() as u64;
            }
        }
        lag
    }

    /// The ID of this node.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.0.me.node
    }

    /// Whether this node was removed from the cluster.
    #[must_use]
    pub fn is_removed(&self) -> bool {
        self.0.has_removed(self.0.me.node)
    }

    /// Whether this node leads in a PG of this core, and takes its calls.
    #[must_use]
    pub fn leads(&self, pg: PgId) -> bool {
        self.0.members.get(&pg).is_some_and(|member| member.borrow().leads())
    }
}

impl<E: Env> Inner<E> {
    fn store(&self) -> &Store<E> {
        self.engine.store()
    }

    /// The core of `node` that owns a PG there; `None` while the node is not in the map.
    fn place(&self, node: NodeId, pg: PgId) -> Option<Place> {
        let (address, cores) = *self.nodes.borrow().get(&node)?;
        Some(Place { node, address, core: pg.owner(cores) })
    }

    /// Counts a failure of an operation that is retried, see [`RetryLog::failed`].
    fn failures_to_log(&self, operation: Retried, peer: NodeId) -> Option<u64> {
        self.retry_log.borrow_mut().failed(operation, peer, self.env.mono_ns())
    }

    fn has_removed(&self, id: NodeId) -> bool {
        self.map.borrow().nodes.get(&id).is_some_and(|node| node.state == NodeState::Removed)
    }

    /// Whether a node can answer.
    fn is_up(&self, node: NodeId) -> bool {
        self.map.borrow().is_participating(node)
    }

    /// Whether a node is up and its drives are not slow, as the map says.
    fn is_well(&self, node: NodeId) -> bool {
        self.map.borrow().nodes.get(&node).is_some_and(|node| node.is_up && !node.is_slow)
    }

    /// Whether this node should store a PG that others store now: then it is about to get it back.
    fn gets_back(&self, pg: PgId) -> bool {
        let map = self.map.borrow();
        map.mapping(pg).is_some_and(|entry| should_store(&map, pg, &entry.acting, self.me.node))
    }

    /// Whether the primary of a PG is worth asking. Who asked one that has just been given up would wait for long, because its links break only once;
    /// but while no other member lives, it may be heard here alone.
    fn is_worth_asking(&self, primary: NodeId, pg: PgId) -> bool {
        let map = self.map.borrow();
        let others_live =
            || map.mapping(pg).is_some_and(|entry| entry.acting.iter().any(|id| self.is_up(*id)));
        self.is_up(primary) || !others_live()
    }

    /// The core of `node` with this number, or another one when the node has fewer.
    fn core_of(&self, node: NodeId, core: CoreId) -> Option<Place> {
        self.place(node, PgId(core.0))
    }
}

impl<E: Env> Serve for Inner<E> {
    fn take(self: &Rc<Self>, from: NodeId, notes: Vec<(PgId, GroupNote)>) {
        let answered = notes.iter().find(|(_, note)| note.answers_records()).map(|(pg, _)| *pg);
        for (pg, note) in notes {
            if self.members.contains_key(&pg) {
                self.hear(pg, from, note);
            }
        }
        if let Some(pg) = answered {
            self.has_answered(from, pg);
        }
    }

    async fn answer(self: Rc<Self>, from: NodeId, question: Question) -> Answer {
        match question {
            _ if self.has_removed(from) => Answer::Elsewhere,
            Question::Call(..) if !self.is_up(from) => Answer::Elsewhere,
            Question::Call(pgs, call) => self.run_for_another(&pgs, *call).await,
            Question::Beat(epochs) => {
                let room = self.store().space_level();
                if let Some(place) = epochs.first().and_then(|(pg, _)| self.place(from, *pg)) {
                    // Should the answer be lost, the next record brings a note.
                    self.told_room.borrow_mut().remove(&place);
                }
                Answer::Granted(self.grant(from, &epochs), room)
            }
            Question::Fetch(pg, epoch, after) => self.records_after(pg, epoch, after),
            Question::Keys(pg, epoch, after, last) => self.key_page((from, last), (pg, epoch), after).await,
            Question::Unpin(pin) => self.end_loan(pin).await,
            Question::KeepPins(pins) => self.renew_loans(&pins),
            Question::Take(body) => self.take_body(from, &body).await,
            Question::Rows(pg, keys) => self.rows(from, pg, keys).await,
            Question::Read(body, at, bytes) => {
                self.read_ns.borrow_mut().insert(from, self.env.mono_ns());
                self.note_wanted();
                self.read_here(&body, at, bytes).await
            }
            Question::BeginBody(..) if !self.is_up(from) => Answer::Failed(StoreError::RolledBack),
            Question::BeginBody(pg, id, bytes) => self.begin_body(from, (pg, id), bytes),
            Question::PassBody(pg, id, bytes) => self.begin_passed(from, (pg, id), bytes),
            Question::Piece(id, bytes) => self.add_piece(id, &bytes).await,
            Question::EndBody(id) => self.end_body(id).await,
            Question::GiveUpBody(id) => self.give_up_body(id).await,
            Question::LogEnds(pgs) => self.log_ends(&pgs),
            Question::IsClean(pg, epoch) => self.answer_is_clean(from, pg, epoch),
        }
    }
}
