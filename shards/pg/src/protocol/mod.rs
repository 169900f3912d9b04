//! The part of one node in the protocol by which several nodes store a placement group.
//!
//! Invariant: what a primary has answered is in the log of every later primary, and no two primaries answer at the same time. All here is
//! a pure function of what the node was told: time comes as the end of a grant, stable media as [`Group::flushed`]. So every order of
//! events can be tried. `cluster` has the drives, links and clocks.
//!
//! The metadata of the cluster names the primary and the members of each epoch ([`PgMapping`]). A new primary asks those who served last to
//! take nothing of earlier epochs any more ([`Message::Seal`]), takes the best of their logs, begins its epoch with an epoch record, and
//! serves when enough members have that. Whatever a node has to say to another follows from its state ([`Group::message_for`]): a message
//! that is lost, late or doubled does no harm.

mod log;
mod message;
mod tail;

pub use stria_placement::{NodeId, PgMapping};

use self::tail::{PeeringQuorum, Tail};
pub use self::{
    log::{Log, epoch_of, number},
    message::{Flushed, Message, Write},
};

/// How many records a node may lack that keeps up with the primary.
const LAG_MAX: u64 = 256;

/// Number of nodes that have to have a record before it counts: any two such majorities share a node.
fn write_quorum(nodes: &[NodeId]) -> usize {
    nodes.len() / 2 + 1
}

/// Number of nodes that a new primary has to hear: one of them has whatever counted.
fn seal_quorum(last_acting: &[NodeId]) -> usize {
    last_acting.len() - write_quorum(last_acting) + 1
}

/// The contents of a [`Message::Sealed`] that a new primary has received.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct SealResponse {
    node: NodeId,
    log: Log,
    is_whole: bool,
    is_confirmed: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Role {
    /// Takes what the primary of the newest epoch sends.
    Member,
    /// Asks those who served last for their logs, and has the answers of some.
    Sealing(Vec<SealResponse>),
    /// Has begun its epoch, and waits until enough members have the epoch record.
    Beginning,
    /// Takes calls.
    Primary,
}

/// One node's state of one placement group. Belongs to the core that owns the group.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Group {
    me: NodeId,
    incarnation: u64,
    /// The newest epoch that the node knows of.
    entry: PgMapping,
    role: Role,
    /// Nothing of epochs below this one is taken any more; and up to which epoch that is on stable media.
    promise: u32,
    promise_flushed: u32,
    log: Log,
    /// Whether the node has the rows that the records of its log made. While it copies rows from another node, it takes no records, and nobody
    /// goes on with its log.
    is_whole: bool,
    /// Whether the log is known to have every record that this node has acknowledged.
    tail: Tail,
    /// As new primary: the replicas that the operator has declared lost. Reset with each epoch.
    lost: Vec<NodeId>,
    /// Number of the last record of `log` on stable media.
    flushed: u64,
    /// Number of the last record that is known to count.
    committed: u64,
    /// Whether a primary of an earlier epoch may still count on a grant of this node.
    may_have_granted: bool,
    /// The last epoch in which this process served as primary; 0 for none.
    served_in: u32,
    /// As new primary: whether the primary of the epoch directly before has stopped.
    has_stopped: bool,
    /// As primary: how far the log of each node is on stable media there.
    held: Vec<(NodeId, u64)>,
    /// As primary: the members whose grants last.
    grants: Vec<NodeId>,
}

impl Group {
    /// The state after a start, from what replay found: the highest promise, and the log. `incarnation` is higher than at any start
    /// before.
    #[must_use]
    pub fn start(me: NodeId, incarnation: u64, promise: u32, log: Log) -> Self {
        Self {
            me,
            incarnation,
            entry: PgMapping::default(),
            role: Role::Member,
            promise,
            promise_flushed: promise,
            flushed: log.last(),
            log,
            is_whole: true,
            tail: Tail::Confirmed,
            lost: Vec::new(),
            committed: 0,
            // The process before may have granted until its end.
            may_have_granted: true,
            served_in: 0,
            has_stopped: false,
            held: Vec::new(),
            grants: Vec::new(),
        }
    }

    /// Takes note of what the cluster's metadata says now. Older news is ignored. Returns what has to be written.
    #[must_use]
    pub fn learn(&mut self, entry: PgMapping) -> Vec<Write> {
        if entry.epoch < self.entry.epoch {
            return Vec::new();
        }
        let is_new = entry.epoch > self.entry.epoch;
        if is_new && self.role == Role::Primary {
            self.served_in = self.entry.epoch;
        }
        self.entry = entry;
        if !is_new {
            return self.go_on();
        }
        let epoch = self.entry.epoch;
        (self.role, self.held, self.grants) = (Role::Member, Vec::new(), Vec::new());
        self.has_stopped = self.served_in + 1 == epoch;
        self.lost.clear();
        self.check_tail();
        let is_named = self.entry.primary == self.me && self.entry.incarnation == self.incarnation;
        if !is_named || self.promise >= epoch {
            return Vec::new();
        }
        (self.role, self.promise) = (Role::Sealing(Vec::new()), epoch);
        vec![Write::Promise(epoch)]
    }

    /// Whether all that the log has is on stable media.
    #[must_use]
    pub fn is_written(&self) -> bool {
        self.flushed == self.log.last()
    }

    /// Whether the log has all records up to its last one.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        self.is_whole
    }

    /// Takes note that the log lacks records, and rows are copied from another node instead.
    pub fn begin_copying(&mut self) {
        self.is_whole = false;
    }

    /// Takes note that no row was replaced since [`Group::begin_copying`]. Returns what has to be written.
    #[must_use]
    pub fn keeps_rows(&mut self) -> Vec<Write> {
        self.is_whole = true;
        self.go_on()
    }

    /// Takes note that all rows were copied which the log `log` of another node made, durably. Returns what has to be written.
    #[must_use]
    pub fn copied(&mut self, log: Log) -> Vec<Write> {
        let epoch = self.entry.epoch;
        self.promise = self.promise.max(epoch);
        (self.is_whole, self.flushed, self.log) = (true, log.last(), log);
        let mut writes = self.go_on();
        if self.promise_flushed < epoch {
            writes.insert(0, Write::Promise(epoch));
        }
        writes
    }

    /// The newest epoch that the node knows of.
    #[must_use]
    pub fn entry(&self) -> &PgMapping {
        &self.entry
    }

    /// Which records the log has.
    #[must_use]
    pub fn log(&self) -> &Log {
        &self.log
    }

    /// Takes a message, which came over the link to `from`. One of an epoch that the node does not know of yet has to wait. Returns what has
    /// to be written, and with an append the records to write are those of the message.
    #[must_use]
    pub fn receive(&mut self, from: NodeId, message: &Message) -> Vec<Write> {
        let epoch = self.entry.epoch;
        if message.epoch() != epoch {
            return Vec::new();
        }
        match message {
            Message::Seal { has_stopped, .. } if from == self.entry.primary && self.promise <= epoch => {
                self.may_have_granted &= !has_stopped;
                let is_first = self.promise < epoch;
                self.promise = epoch;
                if is_first { vec![Write::Promise(epoch)] } else { Vec::new() }
            }
            Message::Append { log, committed, .. }
                if from == self.entry.primary
                    && self.promise <= epoch
                    && self.role == Role::Member
                    && self.is_whole =>
            {
                self.promise = epoch;
                let write = self.take(log);
                self.committed = self.committed.max((*committed).min(self.log.last()));
                write
            }
            Message::Sealed { log, is_whole, is_confirmed, served_in, .. } => {
                self.has_stopped |= served_in + 1 == epoch;
                if let Role::Sealing(answers) = &mut self.role
                    && self.entry.last_acting.contains(&from)
                {
                    // Who lacked rows may have them by now.
                    answers.retain(|answer| answer.node != from);
                    let (log, is_whole, is_confirmed) = (log.clone(), *is_whole, *is_confirmed);
                    answers.push(SealResponse { node: from, log, is_whole, is_confirmed });
                    answers.sort_unstable_by_key(|answer| answer.node);
                }
                self.go_on()
            }
            Message::Appended { upto, .. } => {
                self.held.retain(|(node, _)| *node != from);
                self.held.push((from, *upto));
                self.held.sort_unstable();
                self.go_on()
            }
            _ => Vec::new(),
        }
    }

    /// As primary: the numbers of the last record and of the last one that counts, if `to` is to hear of them.
    #[must_use]
    pub fn news_for(&self, to: NodeId) -> Option<(u64, u64)> {
        let PgMapping { acting, learners, .. } = &self.entry;
        let leads = matches!(self.role, Role::Beginning | Role::Primary);
        let follows = to != self.me && (acting.contains(&to) || learners.contains(&to));
        (leads && follows).then(|| (self.log.last(), self.committed))
    }

    /// What this node has to say to `to` now; `None` when that is nothing. Repeated until the answer comes.
    #[must_use]
    pub fn message_for(&self, to: NodeId) -> Option<Message> {
        let PgMapping { epoch, primary, acting, last_acting, learners, .. } = &self.entry;
        let epoch = *epoch;
        match &self.role {
            _ if to == self.me => None,
            Role::Sealing(answers) => {
                let is_asked = last_acting.contains(&to) && answers.iter().all(|answer| answer.node != to);
                is_asked.then_some(Message::Seal { epoch, has_stopped: self.has_stopped })
            }
            Role::Beginning | Role::Primary => {
                let follows = acting.contains(&to) || learners.contains(&to);
                let append = || Message::Append { epoch, log: self.log.clone(), committed: self.committed };
                follows.then(append)
            }
            Role::Member if to != *primary || self.promise != epoch => None,
            Role::Member if self.is_whole && epoch_of(self.flushed) == epoch => {
                Some(Message::Appended { epoch, upto: self.flushed })
            }
            Role::Member if self.has_sealed() => {
                let Self { served_in, is_whole, .. } = *self;
                let (log, is_confirmed) = (self.log.clone(), self.is_confirmed());
                Some(Message::Sealed { epoch, log, is_whole, is_confirmed, served_in })
            }
            Role::Member => None,
        }
    }

    /// As new primary: takes back the answer of a node that is gone before it gave its records. Returns what has to be written.
    #[must_use]
    pub fn forget_answer(&mut self, of: NodeId) -> Vec<Write> {
        let Role::Sealing(answers) = &mut self.role else { return Vec::new() };
        answers.retain(|answer| answer.node != of);
        self.go_on()
    }

    /// The node whose records or rows a new primary lacks, and its log as it was told: the records behind the last common one have to be fetched
    /// from there, which answers as long as it has promised nothing higher.
    #[must_use]
    pub fn wants_log(&self) -> Option<(NodeId, &Log)> {
        let (from, best) = self.best_log()?;
        (!self.is_whole || self.log.common(best) != best.last()).then_some((from, best))
    }

    /// Takes the records that [`Group::wants_log`] asked for. Returns what has to be written.
    #[must_use]
    pub fn fetched(&mut self, log: &Log) -> Vec<Write> {
        if !matches!(self.role, Role::Sealing(_)) {
            // It goes on without that node's log by now.
            return Vec::new();
        }
        let mut writes = self.take(log);
        writes.extend(self.go_on());
        writes
    }

    /// Takes note of what has reached stable media, each thing in the order in which it was written. Returns what has to be written next.
    #[must_use]
    pub fn flushed(&mut self, flushed: Flushed) -> Vec<Write> {
        match flushed {
            Flushed::Promise(epoch) => self.promise_flushed = self.promise_flushed.max(epoch),
            Flushed::Record(number) => {
                self.promise_flushed = self.promise_flushed.max(epoch_of(number));
                if self.log.has(number) {
                    self.flushed = number;
                }
            }
        }
        self.go_on()
    }

    /// As primary: the number of the next record, which the caller writes and ships. `None` when this node takes no calls.
    pub fn next_record(&mut self) -> Option<u64> {
        (self.role == Role::Primary).then(|| {
            let number = self.log.last() + 1;
            self.log.push(number);
            number
        })
    }

    /// Number of the last record that counts, as far as this node knows: rows up to it are visible.
    #[must_use]
    pub fn committed(&self) -> u64 {
        self.committed
    }

    /// Number of the last record that counts and is on stable media here.
    #[must_use]
    pub fn visible(&self) -> u64 {
        self.committed.min(self.flushed)
    }

    /// Whether this node acts as the primary of the newest epoch that it knows of, also while it seals.
    #[must_use]
    pub fn is_primary(&self) -> bool {
        self.role != Role::Member
    }

    /// Whether this node takes calls: it is primary of the newest epoch that it knows of, and has begun that.
    #[must_use]
    pub fn takes_calls(&self) -> bool {
        self.role == Role::Primary
    }

    /// Whether this node takes calls, and has the grants to answer them.
    #[must_use]
    pub fn may_answer(&self) -> bool {
        let acting = &self.entry.acting;
        let grants = self.grants.iter().filter(|node| acting.contains(node)).count();
        self.takes_calls() && grants + 1 >= write_quorum(acting)
    }

    /// Whether the cluster's metadata has to say of this node's epoch that its members served.
    #[must_use]
    pub fn wants_served(&self) -> bool {
        self.role == Role::Beginning && self.has_begun() && self.entry.last_acting != self.entry.acting
    }

    /// As primary: the learners that have the log, but for the newest records, and so can become members; and the heir, if it has the log.
    #[must_use]
    pub fn followers(&self) -> Vec<NodeId> {
        let PgMapping { learners, transfer_target, .. } = &self.entry;
        if !self.takes_calls() {
            return Vec::new();
        }
        learners.iter().chain(transfer_target).filter(|node| self.keeps_up(**node)).copied().collect()
    }

    /// As primary: whether a node has the log, but for the newest records.
    #[must_use]
    pub fn keeps_up(&self, node: NodeId) -> bool {
        self.follows(node) && self.log.last().saturating_sub(self.held_by(node)) <= LAG_MAX
    }

    /// As primary: whether a node has records of this epoch.
    #[must_use]
    pub fn follows(&self, node: NodeId) -> bool {
        epoch_of(self.held_by(node)) == self.entry.epoch
    }

    /// As primary: how many records of this epoch the slowest member lacks; 0 when this node takes no calls.
    #[must_use]
    pub fn lag(&self) -> u64 {
        let (begin, last) = (number(self.entry.epoch, 0), self.log.last());
        let held = self.entry.acting.iter().map(|node| self.held_by(*node).max(begin)).min();
        if self.takes_calls() { last.saturating_sub(held.unwrap_or(last)) } else { 0 }
    }

    /// As new primary that lacks rows: a node that has them all, and so can serve at once.
    #[must_use]
    pub fn gives_way_to(&self) -> Option<NodeId> {
        let best = self.best_log().filter(|(node, _)| !self.is_whole && *node != self.me);
        best.map(|(node, _)| node)
    }

    /// Whether this node waits until enough members have the epoch record of its epoch.
    #[must_use]
    pub fn begins(&self) -> bool {
        self.role == Role::Beginning
    }

    /// Whether this node has begun its epoch, and needs grants to answer calls. One that still seals must not ask for any: whoever gives them
    /// would not answer the seal.
    #[must_use]
    pub fn needs_grants(&self) -> bool {
        matches!(self.role, Role::Beginning | Role::Primary)
    }

    /// Grants the primary of `epoch` to answer calls for the next 2 seconds. Returns whether it does.
    pub fn grant(&mut self, to: NodeId, epoch: u32) -> bool {
        let grants = self.entry.epoch == epoch && self.entry.primary == to && self.promise <= epoch;
        self.may_have_granted |= grants;
        grants
    }

    /// Takes note that all grants of this node are over, 4 seconds after the last one or after the start. Returns what has to be written.
    #[must_use]
    pub fn grants_are_over(&mut self) -> Vec<Write> {
        self.may_have_granted = false;
        self.go_on()
    }

    /// As primary: takes a grant for `epoch`.
    pub fn granted(&mut self, from: NodeId, epoch: u32) {
        if self.entry.epoch == epoch && !self.grants.contains(&from) {
            self.grants.push(from);
            self.grants.sort_unstable();
        }
    }

    /// As primary: takes note that the grant of a node is over.
    pub fn grant_is_over(&mut self, from: NodeId) {
        self.grants.retain(|node| *node != from);
    }

    /// Whether this node has answered the seal of the newest epoch, as far as it is concerned.
    fn has_sealed(&self) -> bool {
        self.promise_flushed >= self.entry.epoch && (!self.may_have_granted || self.has_stopped)
    }

    /// Whether this node has answered the seal of `to`, and waits for the epoch to begin: its log does not change meanwhile.
    #[must_use]
    pub fn waits_for(&self, to: NodeId) -> bool {
        let epoch = self.entry.epoch;
        let is_member = self.role == Role::Member && self.entry.primary == to && self.promise == epoch;
        is_member && self.is_whole && self.has_sealed() && epoch_of(self.flushed) < epoch
    }

    /// Whether enough members have the epoch record of this node's epoch.
    fn has_begun(&self) -> bool {
        epoch_of(self.certain()) == self.entry.epoch
    }

    /// As primary: the number of the last record that enough members have.
    fn certain(&self) -> u64 {
        let mut held: Vec<u64> = self.entry.acting.iter().map(|node| self.held_by(*node)).collect();
        held.sort_unstable_by(|a, b| b.cmp(a));
        held[write_quorum(&self.entry.acting) - 1]
    }

    /// Makes the log that of `other`, which has more. Returns what has to be written.
    fn take(&mut self, other: &Log) -> Vec<Write> {
        let after = self.log.common(other);
        if after == other.last() {
            return Vec::new();
        }
        if !other.has(self.flushed) {
            // What both have may still be on its way to stable media.
            self.flushed = self.flushed.min(after);
        }
        self.log = other.clone();
        vec![Write::Records { after }]
    }

    /// The best log of those who answered the seal, once there are enough. This node's own log may be the best before its answer counts: it
    /// has what counted, if its last record is no earlier than theirs. A log whose rows are missing is not gone on with, but what is has to be as
    /// good: then it has all that counted, as the log of a leader in Raft that a voter compares with its own.
    fn best_log(&self) -> Option<(NodeId, &Log)> {
        let Role::Sealing(answers) = &self.role else { return None };
        let last_acting = &self.entry.last_acting;
        let own_counts = last_acting.contains(&self.me) && self.has_sealed();
        let is_enough = self.peering_quorum(answers, own_counts) == PeeringQuorum::Reached;
        let own = (self.is_whole || own_counts).then_some((self.me, &self.log, self.is_whole));
        let all = answers.iter().map(|answer| (answer.node, &answer.log, answer.is_whole)).chain(own);
        let best = all.clone().map(|(_, log, _)| log.last()).max()?;
        let (node, log, _) = all.filter(|(.., is_whole)| *is_whole).max_by_key(|(_, log, _)| log.last())?;
        (is_enough && log.last() >= best).then_some((node, log))
    }

    /// Takes the next step of a takeover, and counts what has become certain.
    fn go_on(&mut self) -> Vec<Write> {
        let epoch = self.entry.epoch;
        let mut writes = Vec::new();
        if let Some((_, best)) = self.best_log()
            && self.is_whole
            && self.log.common(best) == best.last()
        {
            let kept = best.last();
            self.log.cut(kept);
            self.flushed = self.flushed.min(kept);
            self.log.push(number(epoch, 0));
            self.role = Role::Beginning;
            writes.push(Write::Epoch { epoch, kept });
            self.lost.clear();
            self.confirm_at(number(epoch, 0));
        }
        self.check_tail();
        if matches!(self.role, Role::Beginning | Role::Primary) {
            let certain = self.certain();
            // Before the metadata says that the members serve, the next primary would not ask them.
            if epoch_of(certain) == epoch && self.entry.last_acting == self.entry.acting {
                self.committed = self.committed.max(certain);
            }
        }
        if self.role == Role::Beginning && self.has_begun() && self.entry.last_acting == self.entry.acting {
            self.role = Role::Primary;
        }
        writes
    }

    /// As primary: how far the log of a node is known to be on stable media there; 0 when it has said nothing in this epoch.
    #[must_use]
    pub fn held_by(&self, node: NodeId) -> u64 {
        if node == self.me {
            return self.flushed;
        }
        self.held.iter().find(|(of, _)| *of == node).map_or(0, |(_, upto)| *upto)
    }
}
