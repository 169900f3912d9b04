//! One PG on this node: its state in the protocol, and the writes that follow from it, one after the other.
//!
//! Invariant: what the protocol wants written reaches the log in that order. Rows become visible when the protocol says that their record
//! counts; clients are served when it says that this node leads.

use std::{
    cell::Cell,
    collections::{BTreeMap, VecDeque},
    rc::Rc,
};

use bytes::Bytes;
use stria_base::PgId;
use stria_env::Env;
use stria_placement::PgReport;
use stria_store::{Change, Extent, MoveGuard, NewBody, ReplicatedRecord, StoreError};

use super::{
    Identity, Inner,
    copying::is_passed,
    incoming::Missed,
    lessons::{Lesson, Lessons},
    message::GroupNote,
    notes::Told,
    retry_log::Retried,
};
use crate::protocol::{Flushed, Group, Log, Message, NodeId, PgMapping, Write, number};

/// Pause before a PG whose log could not be written tries to follow again, nanoseconds.
const RETRY_NS: u64 = 1_000_000_000;
/// How often a record may find no room before rows are compared instead: cleaning may have needed a moment.
const NO_ROOM_TIMES: u32 = 3;

/// Something to be written for a PG.
pub(super) enum Step {
    /// Everything accepted before has to be on stable media.
    Promise(u32),
    /// A record of another node, which also has the bodies that the record names.
    Follow(NodeId, Bytes),
    /// The record that begins an epoch of this node, and the last one before it that counts.
    Begin(u64, u64),
}

/// The state of one PG on this node.
pub(super) struct Member {
    pub(super) group: Group,
    steps: VecDeque<Step>,
    is_working: bool,
    /// Whether this node takes calls for the PG.
    leads: bool,
    /// Calls under way: a new epoch takes calls when those of earlier ones have ended.
    pub(super) running: u32,
    /// Whether records are fetched, rows copied from another node, or rows deleted that others store.
    pub(super) is_catching_up: bool,
    /// When the map last named this node as one that stores the PG, monotonic nanoseconds; `None` when all rows were deleted since.
    pub(super) named_ns: Option<u64>,
    /// The epoch in which this node gave up to be primary, and who should be it instead; 0 for none.
    pub(super) given_up: (u32, Option<NodeId>),
    /// A record with a body that could not be read at another node, and how often that was tried.
    pub(super) unreadable: (u64, u32),
    /// The last record before one that found no room, and how often that happened there.
    no_room: (u64, u32),
    /// As primary: the record that learners and the heir have to reach before the map hears that they follow; `None` when they have.
    goal: Option<u64>,
    /// How far rows were shown to a node that copies them, although their records may not count.
    pub(super) shown: u64,
    /// As new primary: who copies its rows.
    pub(super) lessons: Lessons,
    /// How far the store was told that records count.
    committed: u64,
    /// What each node was told last of this node's log.
    pub(super) told: BTreeMap<NodeId, Told>,
    /// The last message of another kind to each node.
    pub(super) said: BTreeMap<NodeId, Message>,
    /// Until when the grant of each node lasts, monotonic nanoseconds.
    pub(super) grants: BTreeMap<NodeId, u64>,
    /// When this node last gave a grant; `None` when nobody counts on one any more.
    pub(super) granted_ns: Option<u64>,
}

impl Member {
    pub(super) fn new(me: Identity, last: u64, is_whole: bool, now_ns: u64) -> Self {
        let mut group = Group::start(me.node, me.incarnation, 0, Log::ending_with(last));
        if !is_whole {
            group.begin_copying();
        }
        if me.is_new {
            // Nothing is to be written before the first epoch is known.
            drop(group.grants_are_over());
        }
        Self {
            group,
            steps: VecDeque::new(),
            is_working: false,
            leads: false,
            running: 0,
            is_catching_up: false,
            named_ns: Some(now_ns),
            given_up: (0, None),
            unreadable: (0, 0),
            no_room: (0, 0),
            goal: None,
            // After a start all rows are visible that the log has.
            shown: last,
            lessons: Lessons::default(),
            committed: 0,
            told: BTreeMap::new(),
            said: BTreeMap::new(),
            grants: BTreeMap::new(),
            granted_ns: Some(now_ns).filter(|_| !me.is_new),
        }
    }

    pub(super) fn learn(&mut self, entry: PgMapping) -> Vec<Write> {
        if entry.epoch > self.group.entry().epoch {
            self.told.clear();
            self.said.clear();
            self.grants.clear();
            (self.lessons, self.goal) = (Lessons::default(), None);
        }
        self.group.learn(entry)
    }

    /// Gives up the epoch that is known now, if `me` is its primary.
    fn give_up(&mut self, me: NodeId) {
        if self.group.entry().primary == me {
            self.given_up = (self.group.entry().epoch, None);
        }
    }

    pub(super) fn leads(&self) -> bool {
        self.leads
    }

    /// Whether the next record has found no room again and again.
    fn is_stuck_without_room(&self) -> bool {
        self.no_room.0 == self.group.log().last() && self.no_room.1 >= NO_ROOM_TIMES
    }

    /// Whether a node may copy rows from here, see [`Lessons::admits`].
    pub(super) fn may_teach(&mut self, lesson: &Lesson, read_ns: &BTreeMap<NodeId, u64>) -> bool {
        let is_member = self.group.entry().acting.contains(&lesson.node);
        !self.group.begins() || is_member && self.lessons.admits(lesson, read_ns)
    }

    /// Whether the rows that this node has are to count by a copy at another one: at a new primary that goes on with this node's log, or at a member of an
    /// epoch that this node begins.
    pub(super) fn is_needed_by(&self, node: NodeId) -> bool {
        self.group.waits_for(node) || self.group.begins() && self.group.entry().acting.contains(&node)
    }

    /// Whether another node may take the rows that are here for those that count.
    pub(super) fn may_show(&self, to: NodeId) -> bool {
        self.shown <= self.group.committed() || self.is_needed_by(to)
    }

    /// Takes note that a node has died: nobody waits for what it had to give or to learn. Returns what has to be written.
    pub(super) fn lose(&mut self, node: NodeId) -> Vec<Write> {
        self.lessons.lose(node);
        self.group.forget_answer(node)
    }

    /// What the map has to hear of this node's epoch; `None` when there is nothing.
    pub(super) fn progress(&mut self) -> Option<PgReport> {
        let (given_up, best) = self.given_up;
        if given_up == self.group.entry().epoch && given_up > 0 {
            return Some(PgReport::SteppedDown(best));
        }
        if let Some(best) = self.group.gives_way_to() {
            return Some(PgReport::SteppedDown(Some(best)));
        }
        if self.group.wants_served() {
            return Some(PgReport::Activated);
        }
        if self.group.is_primary() && self.group.is_blocked() != self.group.entry().is_blocked {
            return Some(PgReport::Blocked(self.group.is_blocked()));
        }
        let followers = self.group.followers();
        // One that lacks a few records only may have no room for the next: it has to come as far as the log is now.
        let goal = self.goal.take().unwrap_or(self.group.log().last());
        if followers.iter().any(|node| self.group.held_by(*node) < goal) {
            self.goal = Some(goal);
            return None;
        }
        Some(followers).filter(|nodes| !nodes.is_empty()).map(PgReport::CaughtUp)
    }

    pub(super) fn describe(&self) -> String {
        let Self { group, steps, is_working, leads, running, is_catching_up, told, .. } = self;
        let steps = steps.len();
        format!(
            "{group:?}, {steps} steps, works {is_working}, leads {leads}, {running} calls, catches up {is_catching_up}, told {told:?}"
        )
    }
}

impl<E: Env> Inner<E> {
    /// A record was sequenced in this core's log: by a call that this node leads, or because another node said so.
    pub(super) fn sequenced(self: &Rc<Self>, pg: PgId, pg_seq: u64, pieces: &[Bytes]) {
        self.records.borrow_mut().push(pg, pg_seq, pieces);
        let mut member = self.members[&pg].borrow_mut();
        if member.group.takes_calls() {
            assert_eq!(member.group.next_record(), Some(pg_seq), "store and protocol count alike");
        }
        // A record that begins an epoch leaves as early as others.
        if member.group.needs_grants() {
            drop(member);
            self.tell_members(pg);
        }
    }

    /// Records of this core's log are on stable media. What follows from that is done once for each PG.
    pub(super) fn flushed(self: &Rc<Self>, records: &[(PgId, u64)]) {
        let mut flushed: BTreeMap<PgId, (u64, Vec<Write>)> = BTreeMap::new();
        for (pg, number) in records {
            let writes = self.members[pg].borrow_mut().group.flushed(Flushed::Record(*number));
            let (upto, all) = flushed.entry(*pg).or_default();
            *upto = *number;
            all.extend(writes);
        }
        for (pg, (upto, writes)) in flushed {
            self.write(pg, writes, &[]);
            self.end_incoming(pg, upto);
        }
    }

    /// Takes note that records of other nodes up to this number wait for the drives no more, and asks for those that found no room.
    fn end_incoming(self: &Rc<Self>, pg: PgId, upto: u64) {
        let missed = self.incoming.borrow_mut().end(pg, upto);
        for (pg, Missed { from, epoch, after }) in missed {
            if self.is_in(pg, epoch) {
                self.say(pg, from, GroupNote::Wants { epoch, after });
            }
        }
    }

    /// Writes what the protocol wants, and does what follows from the PG's new state. `records` come from the primary, or from the node
    /// with the best log.
    pub(super) fn write(self: &Rc<Self>, pg: PgId, writes: Vec<Write>, records: &[(NodeId, u64, Bytes)]) {
        let mut member = self.members[&pg].borrow_mut();
        for write in writes {
            match write {
                Write::Promise(epoch) => member.steps.push_back(Step::Promise(epoch)),
                Write::Epoch { epoch, kept } => member.steps.push_back(Step::Begin(number(epoch, 0), kept)),
                Write::Records { after } => {
                    for (from, number, record) in records.iter().filter(|(_, number, _)| *number > after) {
                        self.incoming.borrow_mut().push(pg, *number, record.len());
                        member.steps.push_back(Step::Follow(*from, record.clone()));
                    }
                }
            }
        }
        if !member.is_working && !member.steps.is_empty() {
            member.is_working = true;
            self.env.spawn(self.clone().work(pg));
        }
        drop(member);
        self.settle(pg);
    }

    /// Lets records count, takes or refuses calls, and tells the other nodes, as the state of the PG demands.
    fn settle(self: &Rc<Self>, pg: PgId) {
        let (committed, begins) = {
            let mut member = self.members[&pg].borrow_mut();
            let committed = member.group.visible();
            let is_news = committed > member.committed;
            member.committed = member.committed.max(committed);
            if member.leads && !member.group.takes_calls() {
                member.leads = false;
                self.store().set_primary(pg, false);
                self.news.notify_all();
            }
            if member.group.wants_served() {
                self.to_report.notify_all();
            }
            (is_news.then_some(committed), member.group.takes_calls() && !member.leads && !member.is_working)
        };
        if let Some(committed) = committed {
            self.records.borrow_mut().commit(pg, committed);
            self.store().advance(pg, committed);
        }
        if begins {
            self.members[&pg].borrow_mut().is_working = true;
            self.env.spawn(self.clone().begin_to_lead(pg));
        }
        self.tell_members(pg);
        self.fetch_if_needed(pg);
    }

    /// Takes calls, once those of earlier epochs have ended and what they left is swept.
    async fn begin_to_lead(self: Rc<Self>, pg: PgId) {
        let epoch = self.members[&pg].borrow().group.entry().epoch;
        let is_current = |member: &Member| member.group.takes_calls() && member.group.entry().epoch == epoch;
        loop {
            let news = self.news.notified();
            // In a later epoch these calls may wait for what is to be written then.
            if matches!(&*self.members[&pg].borrow(), member if member.running == 0 || !is_current(member)) {
                break;
            }
            news.await;
        }
        if is_current(&self.members[&pg].borrow()) {
            self.store().set_primary(pg, true);
            self.sweep(pg, || is_current(&self.members[&pg].borrow())).await;
        }
        {
            let mut member = self.members[&pg].borrow_mut();
            member.leads = is_current(&member);
            self.store().set_primary(pg, member.leads);
        }
        self.news.notify_all();
        self.needs_grants.notify_all();
        self.work(pg).await;
    }

    /// Sweeps what earlier primaries left. Returns early when `is_current` is over: in the next epoch the records of the sweep wait for what is to be
    /// written then.
    async fn sweep(self: &Rc<Self>, pg: PgId, is_current: impl Fn() -> bool) {
        let (inner, is_swept) = (self.clone(), Rc::new(Cell::new(false)));
        let (swept, epoch) = (is_swept.clone(), self.members[&pg].borrow().group.entry().epoch);
        self.env.spawn(async move {
            // What an error leaves is swept by the next primary.
            let _ = inner.engine.sweep_pg(pg, || inner.is_in(pg, epoch)).await;
            swept.set(true);
            inner.news.notify_all();
        });
        loop {
            let news = self.news.notified();
            if is_swept.get() || !is_current() {
                return;
            }
            news.await;
        }
    }

    async fn work(self: Rc<Self>, pg: PgId) {
        loop {
            let next = {
                let mut member = self.members[&pg].borrow_mut();
                let next = member.steps.pop_front();
                member.is_working = next.is_some();
                next
            };
            let Some(step) = next else {
                self.idle.notify_all();
                return self.settle(pg);
            };
            if let Err(error) = self.step(pg, step).await {
                self.begin_again(pg, &error).await;
            }
        }
    }

    /// Waits until what was accepted for a PG is written, and lets nothing more be written until [`Inner::go_on_writing`].
    pub(super) async fn stop_writing(&self, pg: PgId) {
        loop {
            let idle = self.idle.notified();
            {
                let mut member = self.members[&pg].borrow_mut();
                if !member.is_working && member.steps.is_empty() {
                    member.is_working = true;
                    return;
                }
            }
            idle.await;
        }
    }

    /// Lets the PG be written again.
    pub(super) fn go_on_writing(self: &Rc<Self>, pg: PgId) {
        self.env.spawn(self.clone().work(pg));
    }

    async fn step(self: &Rc<Self>, pg: PgId, step: Step) -> Result<(), StoreError> {
        match step {
            Step::Promise(epoch) => {
                self.store().flush().await?;
                let writes = self.members[&pg].borrow_mut().group.flushed(Flushed::Promise(epoch));
                self.write(pg, writes, &[]);
                Ok(())
            }
            Step::Begin(begin, kept) => {
                self.records.borrow_mut().cut(pg, kept);
                self.store().begin_epoch(pg, kept, begin).await
            }
            Step::Follow(from, record) => {
                let mut record = ReplicatedRecord::decode(&record).ok_or(StoreError::NoResponse)?;
                if let Some(kept) = record.kept {
                    self.records.borrow_mut().cut(pg, kept);
                }
                if record.pg_seq <= self.members[&pg].borrow().group.committed() {
                    self.store().check_recovery_space(record.changes.iter())?;
                }
                let mut space = Vec::new();
                let followed = async {
                    // In a box, because every task that writes records would have room for it.
                    let _in_place = match record.references_extents() {
                        true => Box::pin(self.fetch_bodies(from, pg, &mut record, &mut space)).await?,
                        false => Vec::new(),
                    };
                    self.store().append_replicated(pg, record).await
                };
                let followed = followed.await;
                // After `Failed` a restart may find the rows.
                if followed.as_ref().is_err_and(|error| !matches!(error, StoreError::Failed)) {
                    self.store().release(space);
                }
                followed
            }
        }
    }

    /// Brings the bodies of a record to this node, and adds their new space to `space`. Those that were here stay where they are until the guards are
    /// dropped that it returns: the record names their places.
    async fn fetch_bodies(
        self: &Rc<Self>,
        from: NodeId,
        pg: PgId,
        record: &mut ReplicatedRecord,
        space: &mut Vec<Extent>,
    ) -> Result<Vec<MoveGuard>, StoreError> {
        let mut in_place = Vec::new();
        let keys: Vec<Box<[u8]>> = record.changes.iter().map(|change| change.key().into()).collect();
        let number = record.pg_seq;
        for change in &mut record.changes {
            let Change::Put { key, body: new, .. } = change else { continue };
            let NewBody::Extents(body) = &*new else { continue };
            // A row that changed without its body has it here already.
            let _held = self.store().resolve(pg, &keys).await?;
            if let Some(here) = self.known_body(pg, &keys, body.id) {
                in_place.push(self.store().prevent_move(here.id));
                *new = NewBody::Extents(Box::new(here));
                continue;
            }
            if let Some(inline) = self.known_inline(pg, &keys, body.id).await {
                *new = inline;
                continue;
            }
            match self.new_body(from, (pg, number), key, body).await? {
                Some(found) => {
                    if let NewBody::Extents(body) = &found {
                        space.extend(&body.extents);
                    }
                    *new = found;
                }
                None => *change = Change::Delete { key: std::mem::take(key) },
            }
        }
        Ok(in_place)
    }

    /// Forgets what was still to be written after an error, and follows anew from what the log has: the protocol sees a node that was
    /// away.
    async fn begin_again(self: &Rc<Self>, pg: PgId, error: &StoreError) {
        let primary = self.members[&pg].borrow().group.entry().primary;
        if !self.store().is_stopping()
            && let Some(failures) = self.failures_to_log(Retried::Replication, primary)
        {
            tracing::warn!(pg = pg.0, %primary, failures, %error, "failed to apply replicated record; retrying");
        }
        self.members[&pg].borrow_mut().give_up(self.me.node);
        self.to_report.notify_all();
        self.env.sleep(RETRY_NS).await;
        // The protocol takes all that the log has for written.
        while self.store().flush().await.is_err() {
            self.env.sleep(RETRY_NS).await;
        }
        let last = self.store().acknowledged(pg);
        let entry = {
            let mut member = self.members[&pg].borrow_mut();
            member.give_up(self.me.node);
            let me = Identity { is_new: false, ..self.me };
            let next = Member::new(me, last, member.group.is_whole(), self.env.mono_ns());
            let before = std::mem::replace(&mut *member, next);
            if !before.group.is_confirmed() {
                member.group.discarded_tail();
            }
            // What was under way goes on.
            (member.running, member.is_working) = (before.running, true);
            (member.is_catching_up, member.given_up) = (before.is_catching_up, before.given_up);
            member.unreadable = before.unreadable;
            if matches!(error, StoreError::Full { .. }) {
                member.no_room = (last, if before.no_room.0 == last { before.no_room.1 + 1 } else { 1 });
            }
            before.group.entry().clone()
        };
        // The primary of this epoch is another node or nobody: a start of the process that gave up an epoch does not serve in it.
        let entry = PgMapping { incarnation: u64::MAX, ..entry };
        let writes = self.members[&pg].borrow_mut().learn(entry);
        self.write(pg, writes, &[]);
        self.end_incoming(pg, u64::MAX);
    }

    /// Takes what another node says of a PG.
    pub(super) fn hear(self: &Rc<Self>, pg: PgId, from: NodeId, note: GroupNote) {
        match note {
            GroupNote::Said(message) => {
                let writes = {
                    let mut member = self.members[&pg].borrow_mut();
                    // Who asks again did not hear the answer.
                    if matches!(message, Message::Seal { .. }) {
                        member.said.remove(&from);
                    }
                    member.group.receive(from, &message)
                };
                self.write(pg, writes, &[]);
            }
            GroupNote::Append { epoch, log, committed, after, records } => {
                self.hear_records(pg, from, (epoch, log, committed), after, records);
            }
            GroupNote::Wants { epoch, after } => {
                let mut member = self.members[&pg].borrow_mut();
                if member.group.entry().epoch == epoch {
                    member.told.insert(from, Told { upto: after, committed: 0, is_asked: true });
                    drop(member);
                    self.tell(pg, from);
                }
            }
            GroupNote::SpaceLevel(room) => {
                if let Some(place) = self.place(from, pg) {
                    self.room.borrow_mut().insert(place, room);
                }
            }
            GroupNote::TooOld { epoch, committed } => {
                if self.members[&pg].borrow().group.entry().epoch == epoch {
                    self.copy_from(pg, from, committed);
                }
            }
        }
    }

    fn hear_records(
        self: &Rc<Self>,
        pg: PgId,
        from: NodeId,
        (epoch, log, committed): (u32, Log, u64),
        after: u64,
        records: Vec<Bytes>,
    ) {
        if !records.is_empty() {
            self.tell_of_room(pg, from);
        }
        let mut member = self.members[&pg].borrow_mut();
        let group = &member.group;
        if group.entry().epoch != epoch || group.entry().primary != from || member.is_catching_up {
            return;
        }
        let common = group.log().common(&log);
        let has_more = common != group.log().last();
        if has_more && common == log.last() && common > 0 {
            // The message was sent before this node had the records behind these; or the primary does not know that, and hears it again. Its log goes on
            // in this epoch: the last message says whether these are there too.
            member.said.remove(&from);
            drop(member);
            return self.tell(pg, from);
        }
        let is_passed = common >= after && is_passed(group.log().last(), common, &records);
        if !group.is_whole() || (has_more && (common < self.store().commit_limit(pg) || is_passed)) {
            // Records that do not count are visible here.
            drop(member);
            return self.copy_from(pg, from, committed);
        }
        if member.is_stuck_without_room() && committed > group.log().last() {
            // Deletions that would make room may come behind that record, and a comparison begins with them. Others have what counts.
            drop(member);
            return self.copy_from(pg, from, committed);
        }
        if (common < after || !records.is_empty()) && self.incoming.borrow().is_full() {
            return self.incoming.borrow_mut().miss(pg, Missed { from, epoch, after: common });
        }
        if common < after {
            member.said.remove(&from);
            drop(member);
            return self.say(pg, from, GroupNote::Wants { epoch, after: common });
        }
        let writes = member.group.receive(from, &Message::Append { epoch, log, committed });
        if writes.is_empty() {
            // The primary may not have heard the answer. New records are answered once they are on stable media.
            member.said.remove(&from);
        }
        drop(member);
        let numbered =
            records.into_iter().filter_map(|record| Some((from, ReplicatedRecord::number(&record)?, record)));
        self.write(pg, writes, &numbered.collect::<Vec<_>>());
    }
}
