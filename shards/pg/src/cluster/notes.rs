//! What this core tells cores of other nodes about PGs, many at a time.
//!
//! Invariant: a note says what the state of its PG demands when the note leaves, so late notes are never outdated. Records wait while the other
//! core has not answered the last ones, as for a log whose frame is being written, unless something else leaves: so they take fewer messages, and
//! fewer frames there.

use std::{collections::BTreeSet, rc::Rc};

use stria_base::PgId;
use stria_env::{
    Env,
    sync::{Notify, race},
};

use super::{Inner, links::Place, message::GroupNote};
use crate::protocol::{Message, NodeId};

/// PGs about which one message speaks at most.
const PGS_PER_MESSAGE: usize = 256;
/// Bytes of records after which a message leaves.
const MESSAGE_BYTES: usize = 1 << 20;
/// Bytes of a PG's records that a node has not confirmed before it gets more: they would fill its memory.
const UNCONFIRMED_BYTES_MAX: usize = 256 << 10;
/// How long records wait at most for an answer to earlier ones, nanoseconds.
const GATHER_NS_MAX: u64 = 10_000_000;
/// Pause after a note did not leave, nanoseconds.
const RETRY_NS: u64 = 200_000_000;
/// Pause between two looks after what is missing, nanoseconds.
const LOOK_NS: u64 = 100_000_000;
/// Number of looks after which records are sent again that nobody has acknowledged.
const LOOKS_PER_REPEAT: u32 = 5;
/// Number of looks after which other nodes hear again which of their bodies are being read.
const LOOKS_PER_LOAN: u32 = 600;
/// Others count on a grant no longer than this after it was given, nanoseconds. The primary counts on it for half as long, from the moment
/// it asked: so clocks may differ in speed.
const GRANT_OVER_NS: u64 = 4_000_000_000;

/// What a node was told last of this node's log of a PG.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Told {
    /// Number of the last record that was sent.
    pub(super) upto: u64,
    /// Number of the last record that counted then.
    pub(super) committed: u64,
    /// Whether the node is to hear again how far it was told, because it may not have taken all of that: then it says what it lacks.
    pub(super) is_asked: bool,
}

/// What is still to be said to one core of another node.
#[derive(Default)]
pub(super) struct Outbox {
    pgs: BTreeSet<PgId>,
    notes: Vec<(PgId, GroupNote)>,
    is_sending: bool,
    /// Rings when the last records are answered, and when something is to be said that does not wait for that.
    go_on: Rc<Notify>,
}

impl<E: Env> Inner<E> {
    /// Tells all nodes that the PG's epoch names what there is to say.
    pub(super) fn tell_members(self: &Rc<Self>, pg: PgId) {
        let member = self.members[&pg].borrow();
        let entry = member.group.entry();
        let nodes =
            entry.acting.iter().chain(&entry.last_acting).chain(&entry.learners).chain([&entry.primary]);
        for node in nodes.filter(|node| **node != self.me.node) {
            if let Some(is_urgent) = member.has_news(*node) {
                self.put((pg, *node), is_urgent, |outbox| outbox.pgs.extend([pg]));
            }
        }
    }

    /// Tells a node what there is to say about a PG.
    pub(super) fn tell(self: &Rc<Self>, pg: PgId, node: NodeId) {
        self.put((pg, node), true, |outbox| outbox.pgs.extend([pg]));
    }

    /// Sends a note that does not follow from the state of the PG.
    pub(super) fn say(self: &Rc<Self>, pg: PgId, node: NodeId, note: GroupNote) {
        self.put((pg, node), true, |outbox| outbox.notes.push((pg, note)));
    }

    fn put(self: &Rc<Self>, (pg, node): (PgId, NodeId), is_urgent: bool, put: impl FnOnce(&mut Outbox)) {
        let Some(place) = self.place(node, pg) else { return };
        let mut to_tell = self.to_tell.borrow_mut();
        let outbox = to_tell.entry(place).or_default();
        put(outbox);
        if !outbox.is_sending {
            outbox.is_sending = true;
            self.env.spawn(self.clone().send_notes(place));
        } else if is_urgent {
            outbox.go_on.notify_all();
        }
    }

    /// Takes note that the core of a node that owns a PG has answered records: the next ones may leave.
    pub(super) fn has_answered(&self, node: NodeId, pg: PgId) {
        let Some(place) = self.place(node, pg) else { return };
        if let Some(outbox) = self.to_tell.borrow().get(&place) {
            outbox.go_on.notify_all();
        }
    }

    async fn send_notes(self: Rc<Self>, to: Place) {
        let go_on = self.to_tell.borrow_mut().entry(to).or_default().go_on.clone();
        loop {
            let gathered = go_on.notified();
            let notes = self.next_notes(to);
            if notes.is_empty() {
                return;
            }
            if self.links.tell(to, &notes).await.is_err() {
                let there = self.forget_told(to);
                self.env.sleep(RETRY_NS).await;
                self.to_tell.borrow_mut().entry(to).or_default().pgs.extend(there);
            } else if notes.iter().any(|(pg, note)| note.has_records() && self.follows(to.node, *pg)) {
                race(gathered, self.env.sleep(GATHER_NS_MAX)).await;
            }
        }
    }

    /// Whether a node answers the records of a PG in which this node leads: one that copies rows does not.
    fn follows(&self, node: NodeId, pg: PgId) -> bool {
        self.members[&pg].borrow().group.follows(node)
    }

    /// Forgets what a core of another node was told, because some of it may be lost. Returns the PGs that both store.
    fn forget_told(&self, to: Place) -> Vec<PgId> {
        let there = self.members.keys().copied().filter(|pg| self.place(to.node, *pg) == Some(to));
        let there: Vec<PgId> = there.collect();
        there.iter().for_each(|pg| self.members[pg].borrow_mut().forget_told(to.node));
        there
    }

    /// The notes of the next message to a core; none when there is nothing to say, and then the caller has to stop.
    fn next_notes(&self, to: Place) -> Vec<(PgId, GroupNote)> {
        let (mut notes, pgs) = {
            let mut to_tell = self.to_tell.borrow_mut();
            let outbox = to_tell.entry(to).or_default();
            (std::mem::take(&mut outbox.notes), std::mem::take(&mut outbox.pgs))
        };
        let (mut later, mut bytes) = (BTreeSet::new(), 0);
        for pg in pgs {
            if notes.len() >= PGS_PER_MESSAGE || bytes >= MESSAGE_BYTES {
                later.insert(pg);
                continue;
            }
            let Some(note) = self.note_for(pg, to.node) else { continue };
            if let GroupNote::Append { records, .. } = &note {
                bytes += records.iter().map(bytes::Bytes::len).sum::<usize>();
                // One message may not take all records.
                let has_more = self.members[&pg].borrow().has_news(to.node).is_some();
                later.extend((!records.is_empty() && has_more).then_some(pg));
            }
            notes.push((pg, note));
        }
        let mut to_tell = self.to_tell.borrow_mut();
        let outbox = to_tell.entry(to).or_default();
        if !later.is_empty() {
            outbox.go_on.notify_all();
        }
        outbox.pgs.extend(later);
        outbox.is_sending = !notes.is_empty();
        notes
    }

    /// What there is to say to a node about a PG; `None` when it was told already.
    fn note_for(&self, pg: PgId, to: NodeId) -> Option<GroupNote> {
        let mut member = self.members[&pg].borrow_mut();
        let message = member.group.message_for(to)?;
        let Message::Append { epoch, mut log, committed } = message else {
            if member.said.get(&to) == Some(&message) {
                return None;
            }
            member.said.insert(to, message.clone());
            return Some(GroupNote::Said(message));
        };
        let (last, held) = (log.last(), member.group.held_by(to));
        let known = member.told.get(&to).copied();
        // A node that has said nothing in this epoch may have anything.
        let is_known = held > 0 && log.has(held);
        let after = match known {
            Some(Told { upto, .. }) if upto == 0 || log.has(upto) => upto,
            _ if is_known => held,
            // It is unknown what the node lacks: it says so when it hears where the log ends.
            _ => last,
        };
        let is_asked = known.is_some_and(|told| told.is_asked);
        if known.is_some_and(|told| !is_asked && (told.upto, told.committed) == (last, committed)) {
            return None;
        }
        let is_behind =
            is_known && self.records.borrow().bytes_between(pg, held, after) >= UNCONFIRMED_BYTES_MAX;
        if is_behind && !is_asked {
            // Its drive is slower than others: it says when it has these.
            return None;
        }
        // The log may have forgotten an epoch that these records are of.
        let is_in_log = |of: &Vec<(u64, bytes::Bytes)>| of.last().is_none_or(|(number, _)| log.has(*number));
        let more = if is_behind { Some(Vec::new()) } else { self.records.borrow().after(pg, after) };
        let Some(records) = more.filter(is_in_log) else {
            member.told.insert(to, Told { upto: last, committed, is_asked: false });
            return Some(GroupNote::TooOld { epoch, committed });
        };
        let upto = records.last().map_or(after, |(number, _)| *number);
        let told = Told { upto, committed, is_asked: false };
        if records.is_empty() && known == Some(told) {
            // The next record is still to be sequenced here.
            return None;
        }
        log.cut(upto);
        member.told.insert(to, told);
        let records = records.into_iter().map(|(_, record)| record).collect();
        Some(GroupNote::Append { epoch, log, committed, after, records })
    }

    /// Looks after what nobody answers: asks again, sends again, and notes which grants are over.
    pub(super) async fn look_after(self: Rc<Self>) {
        let mut awaited = BTreeSet::new();
        for look in 1u32.. {
            self.env.sleep(LOOK_NS).await;
            let now_ns = self.env.mono_ns();
            self.end_loans(now_ns);
            if look % LOOKS_PER_LOAN == 0 {
                self.keep_pins();
            }
            self.forget_what_others_store(now_ns);
            if look % LOOKS_PER_REPEAT == 0 {
                self.check_blocked_peering(&mut awaited);
            }
            for to in self.links.take_opened() {
                for pg in self.forget_told(to) {
                    self.tell(pg, to.node);
                    if self.members[&pg].borrow().group.entry().primary == to.node {
                        self.ask_primary(pg);
                    }
                }
            }
            for (pg, member) in &self.members {
                let (asks, over) = {
                    let mut member = member.borrow_mut();
                    if member.group.entry().includes(self.me.node) {
                        member.named_ns = Some(now_ns);
                    }
                    let is_over = member.granted_ns.is_some_and(|at_ns| now_ns >= at_ns + GRANT_OVER_NS);
                    member.granted_ns = member.granted_ns.filter(|_| !is_over);
                    let asks = member.asks_again(look % LOOKS_PER_REPEAT == 0);
                    (asks, is_over.then(|| member.group.grants_are_over()))
                };
                if asks || over.is_some() {
                    self.write(*pg, over.unwrap_or_default(), &[]);
                }
                let uninformed = member.borrow().uninformed();
                uninformed.into_iter().for_each(|node| self.tell(*pg, node));
            }
        }
    }
}

impl super::group::Member {
    /// Whether a node has to hear something that it was not told yet, and whether that is urgent: records are not. Which of them count goes with the
    /// next ones, or with the next look after what is missing.
    fn has_news(&self, to: NodeId) -> Option<bool> {
        if let Some((last, _)) = self.group.news_for(to) {
            let told = self.told.get(&to);
            let is_urgent = told.is_none_or(|told| told.is_asked);
            return (is_urgent || told.is_some_and(|told| told.upto != last)).then_some(is_urgent);
        }
        let message = self.group.message_for(to);
        (message.is_some() && self.said.get(&to) != message.as_ref()).then_some(true)
    }

    /// The nodes that do not know yet which records count.
    fn uninformed(&self) -> Vec<NodeId> {
        let lacks = |(to, told): &(&NodeId, &Told)| {
            self.group.news_for(**to).is_some_and(|(_, committed)| told.committed != committed)
        };
        self.told.iter().filter(lacks).map(|(node, _)| *node).collect()
    }

    /// Forgets what a node was told, so that it is told again.
    fn forget_told(&mut self, node: NodeId) {
        self.told.remove(&node);
        self.said.remove(&node);
    }

    /// Forgets what was asked without an answer, and with `repeats` asks nodes that have not acknowledged all records whether they lack some. Returns
    /// whether there was anything of the kind.
    fn asks_again(&mut self, repeats: bool) -> bool {
        let before = self.said.len();
        self.said.retain(|_, message| !matches!(message, Message::Seal { .. }));
        let last = self.group.log().last();
        let behind = self.told.iter_mut().filter(|(node, _)| repeats && self.group.held_by(**node) != last);
        let asked = behind.map(|(_, told)| told.is_asked = true).count();
        self.said.len() < before || asked > 0
    }
}
