//! One node of the exploration: the shipped [`Group`], with a drive that is made up.
//!
//! Invariant: a node changes by an [`Event`] alone, and the same event at equal nodes has the same outcome. So each outcome is found once,
//! however many states of the whole have such a node.

use std::collections::VecDeque;

use stria_pg::protocol::{Flushed, Group, Log, Message, NodeId, PgMapping, Write, epoch_of, number};

/// A record: its number, and which write of a client it is; 0 for an epoch record.
pub type Record = (u64, u8);

/// Something that a drive was told to write.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Item {
    Promise(u32),
    /// An epoch record takes back what comes after the record `kept`.
    Record {
        record: Record,
        kept: u64,
    },
}

/// Writes of clients in their order, at most eight: four bits for each, the first one lowest.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Writes(u32);

impl Writes {
    pub fn len(self) -> u32 {
        8 - self.0.leading_zeros() / 4
    }

    pub fn push(&mut self, write: u8) {
        assert!((1..16).contains(&write) && self.len() < 8, "write {write} after {self:?}");
        self.0 |= u32::from(write) << (4 * self.len());
    }

    pub fn ends_with(self, write: u8) -> bool {
        self.0 > 0 && self.0 >> (4 * (self.len() - 1)) == u32::from(write)
    }

    /// Whether one of both begins with the other.
    pub fn agrees(self, other: Self) -> bool {
        let both = self.len().min(other.len());
        both == 0 || (self.0 ^ other.0) << (32 - 4 * both) == 0
    }
}

impl std::fmt::Debug for Writes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries((0..self.len()).map(|nth| self.0 >> (4 * nth) & 15)).finish()
    }
}

/// A rule of the surroundings that is broken on purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    None,
    /// A node does not wait until its grants are over.
    GrantsEndEarly,
    /// The metadata names the new members as those who served before they did.
    ServedEarly,
    /// Epoch records reach stable media before the records that they keep.
    EpochFirst,
    /// A node that copies rows forgets that over a restart.
    PartialForgotten,
    /// A node that discarded the tail of its WAL counts as confirmed at once.
    TailIgnored,
    /// A node forgets over a further restart that it is unconfirmed.
    TailForgotten,
    /// A node counts as confirmed once it has any record of the primary's epoch.
    ConfirmedEarly,
}

/// The state in which a restart finds the end of the WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Recovery {
    Clean,
    /// A write that was never acknowledged is discarded.
    Torn,
    /// The last frame is discarded although it was flushed. It had this many records.
    Corrupt(u8),
}

/// A message on its way, with the records of its sender if it is about some.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Letter {
    pub from: NodeId,
    pub message: Message,
    pub records: Vec<Record>,
}

/// What one node lets another one fetch or copy: all that the other one gets to see of it.
#[derive(PartialEq, Eq, Hash)]
pub struct Shown {
    pub from: NodeId,
    /// The epoch that the other node has to be in.
    pub epoch: u32,
    log: Log,
    records: Vec<Record>,
}

/// What can happen to one node.
pub enum Event<'a> {
    Learn(&'a PgMapping),
    Flush,
    GrantsAreOver,
    Hear(&'a Letter),
    /// The new primary loses the answer of a node.
    Forget(NodeId),
    /// The new primary fetches the records that it lacks.
    Fetch(&'a Shown),
    BeginToCopy(&'a Shown),
    Copied,
    TakeWrite(u8),
    Restart(Recovery),
    /// The primary tells where its log ends.
    LogEnd(u64),
    Grant,
    Granted(NodeId),
    GrantIsOver(NodeId),
}

#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Node {
    pub me: NodeId,
    pub group: Group,
    pub incarnation: u64,
    /// What replay would find: the highest promise, and the records.
    pub promise: u32,
    pub stable: Vec<Record>,
    pub under_way: VecDeque<Item>,
    /// Whether rows are missing, which the drive knows too.
    pub is_partial: bool,
    /// The superblock's mark of a discarded tail. It is cleared as early as the protocol allows.
    pub has_discarded_tail: bool,
    /// The highest number of a row of copies that were not completed: no lower ones can be written after it.
    pub copied_upto: u64,
    /// The log of the node whose rows are being copied, as it was when that began.
    pub copying: Option<(Log, Vec<Record>)>,
    /// Bit `n`: as primary, this node counts on a grant of node `n`.
    pub counts_on: u8,
}

fn apply(log: &mut Vec<Record>, promise: &mut u32, item: &Item) -> Flushed {
    match item {
        Item::Promise(epoch) => {
            *promise = (*promise).max(*epoch);
            Flushed::Promise(*epoch)
        }
        Item::Record { record, kept } => {
            if record.1 == 0 {
                log.truncate(log.iter().position(|(number, _)| number == kept).map_or(0, |at| at + 1));
                *promise = (*promise).max(epoch_of(record.0));
            }
            log.push(*record);
            Flushed::Record(record.0)
        }
    }
}

impl Node {
    pub fn new(me: NodeId) -> Self {
        Self {
            me,
            group: Group::start(me, 1, 0, Log::default()),
            incarnation: 1,
            promise: 0,
            stable: Vec::new(),
            under_way: VecDeque::new(),
            is_partial: false,
            has_discarded_tail: false,
            copied_upto: 0,
            copying: None,
            counts_on: 0,
        }
    }

    /// The records of the log, those under way too, and the highest promise.
    pub fn all(&self) -> (Vec<Record>, u32) {
        let (mut log, mut promise) = (self.stable.clone(), self.promise);
        for item in &self.under_way {
            apply(&mut log, &mut promise, item);
        }
        (log, promise)
    }

    /// The writes that this node has committed.
    pub fn committed(&self) -> Writes {
        let mut writes = Writes::default();
        let upto = self.group.committed();
        let (log, _) = self.all();
        log.iter()
            .filter(|(number, write)| *write != 0 && *number <= upto)
            .for_each(|(_, w)| writes.push(*w));
        writes
    }

    /// A number that most steps raise. It only decides in which order states are explored.
    pub fn progress(&self) -> u64 {
        let group = &self.group;
        let short = |number: u64| u64::from(epoch_of(number)) * 16 + number % 16;
        let held = (0..4).map(|node| short(group.held_by(NodeId(node)))).sum::<u64>() / 4;
        let role = u64::from(group.needs_grants()) + u64::from(group.takes_calls());
        let parts = [
            group.entry().epoch.into(),
            role,
            short(group.log().last()),
            self.all().1.into(),
            255 - self.under_way.len() as u64,
            held,
            short(group.committed()),
            short(self.copied_upto),
        ];
        parts.into_iter().fold(0, |all, part| all << 8 | part & 255)
    }

    /// What this node has to say to another one now, with `tells_committed` also which records count.
    pub fn letter_for(&self, to: NodeId, tells_committed: bool) -> Option<Letter> {
        let mut message = self.group.message_for(to)?;
        let mut records = Vec::new();
        if let Message::Append { committed, .. } = &mut message {
            records = self.all().0;
            *committed *= u64::from(tells_committed);
        }
        Some(Letter { from: self.me, message, records })
    }

    /// Lets something happen. Returns whether it can.
    pub fn change(&mut self, event: &Event<'_>, fault: Fault) -> bool {
        let had_begun = self.group.needs_grants();
        let can = self.undergo(event, fault);
        self.has_discarded_tail &= !self.group.is_confirmed();
        if !had_begun && self.group.needs_grants() {
            // So two that differ only in whether they heard of the primary before are the same.
            let (epoch, log) = (self.group.entry().epoch, Log::default());
            let stopped =
                Message::Sealed { epoch, log, is_whole: false, is_confirmed: true, served_in: epoch - 1 };
            assert!(self.group.receive(self.me, &stopped).is_empty(), "a late answer changes nothing");
        }
        can
    }

    fn undergo(&mut self, event: &Event<'_>, fault: Fault) -> bool {
        let (writes, records) = match event {
            Event::Learn(entry) => {
                if self.group.entry().epoch != entry.epoch {
                    self.counts_on = 0;
                }
                (self.group.learn(PgMapping::clone(entry)), &[][..])
            }
            Event::Flush => {
                let Some(item) = self.under_way.pop_front() else { return false };
                let flushed = apply(&mut self.stable, &mut self.promise, &item);
                (self.group.flushed(flushed), &[][..])
            }
            Event::GrantsAreOver => (self.group.grants_are_over(), &[][..]),
            Event::Hear(Letter { from, message, records }) => {
                (self.group.receive(*from, message), &records[..])
            }
            Event::Forget(of) => (self.group.forget_answer(*of), &[][..]),
            Event::Fetch(from) => return self.fetch(from, fault),
            Event::BeginToCopy(from) => return self.begin_to_copy(from),
            Event::Copied => {
                let Some((log, records)) = self.copying.take() else { return false };
                (self.stable, self.is_partial, self.copied_upto) = (records, false, 0);
                (self.group.copied(log), &[][..])
            }
            Event::TakeWrite(write) => {
                let Some(number) = self.group.next_record() else { return false };
                self.under_way.push_back(Item::Record { record: (number, *write), kept: 0 });
                return true;
            }
            Event::Restart(recovery) => return self.restart(*recovery, fault),
            Event::LogEnd(end) => {
                let is_early = fault == Fault::ConfirmedEarly;
                self.group.confirm_at(if is_early { number(epoch_of(*end), 0) } else { *end });
                return true;
            }
            Event::Grant => {
                let PgMapping { primary, epoch, .. } = *self.group.entry();
                return self.group.grant(primary, epoch);
            }
            Event::Granted(from) => {
                self.counts_on |= 1 << from.0;
                self.group.granted(*from, self.group.entry().epoch);
                return true;
            }
            Event::GrantIsOver(from) => {
                self.counts_on &= !(1 << from.0);
                self.group.grant_is_over(*from);
                return true;
            }
        };
        self.write(writes, records, fault);
        true
    }

    /// Writes what the protocol asks for; `from` has the records of whoever sent them.
    fn write(&mut self, writes: Vec<Write>, from: &[Record], fault: Fault) {
        for write in writes {
            let mut items: Vec<Item> = match write {
                Write::Promise(epoch) => vec![Item::Promise(epoch)],
                Write::Epoch { epoch, kept } => {
                    vec![Item::Record { record: (number(epoch, 0), 0), kept }]
                }
                Write::Records { after } => {
                    let begin = from.iter().position(|(number, _)| *number == after).map_or(0, |at| at + 1);
                    let kept = |at: usize| if at == 0 { 0 } else { from[at - 1].0 };
                    (begin..from.len()).map(|at| Item::Record { record: from[at], kept: kept(at) }).collect()
                }
            };
            if fault == Fault::EpochFirst {
                items.reverse();
            }
            self.under_way.extend(items);
        }
    }

    /// The records that `to` can fetch here as the new primary of the epoch that this node has promised.
    pub fn records_for(&self, to: NodeId) -> Option<Shown> {
        let ((records, promise), entry) = (self.all(), self.group.entry());
        let may_be_primary = entry.epoch != promise || entry.primary == to;
        may_be_primary.then(|| Shown { from: self.me, epoch: promise, log: Log::default(), records })
    }

    fn fetch(&mut self, shown: &Shown, fault: Fault) -> bool {
        // A node that lacks rows copies them instead, as in `cluster::copying`.
        let wanted = self.group.wants_log().filter(|(node, _)| *node == shown.from && self.group.is_whole());
        let Some((_, log)) = wanted else { return false };
        let log = log.clone();
        let end = shown.records.iter().position(|(number, _)| *number == log.last());
        let Some(end) = end.filter(|_| shown.epoch == self.group.entry().epoch) else { return false };
        let writes = self.group.fetched(&log);
        self.write(writes, &shown.records[..=end], fault);
        true
    }

    /// The rows that `to` can copy here: from its primary, or as a new primary from a node that waits for it.
    pub fn rows_for(&self, to: NodeId) -> Option<Shown> {
        let (group, entry) = (&self.group, self.group.entry());
        let shows_all = group.waits_for(to) || group.begins() && entry.acting.contains(&to);
        let mut log = group.log().clone();
        if !shows_all {
            if entry.primary != self.me || !log.has(group.visible()) {
                return None;
            }
            log.cut(group.visible());
        }
        let mut records = self.all().0;
        records.retain(|(number, _)| *number <= log.last());
        let epoch = entry.epoch;
        (group.is_whole() && log.last() > 0).then_some(Shown { from: self.me, epoch, log, records })
    }

    fn begin_to_copy(&mut self, Shown { epoch, log, records, .. }: &Shown) -> bool {
        // Only a node that knows the same epoch is answered, as in `cluster`.
        let is_shown = self.group.entry().epoch == *epoch;
        let is_as_far = log.last() >= self.group.log().last().max(self.copied_upto);
        let can_begin = self.copying.is_none() && self.under_way.is_empty() && !self.group.needs_grants();
        if !(is_shown && is_as_far && can_begin) {
            return false;
        }
        self.group.begin_copying();
        self.copied_upto = log.last();
        (self.is_partial, self.copying) = (true, Some((log.clone(), records.clone())));
        true
    }

    fn restart(&mut self, recovery: Recovery, fault: Fault) -> bool {
        if let Recovery::Corrupt(records) = recovery {
            // The promise stays: it rests on the durable cluster map, not on the WAL.
            let Some(kept) = self.stable.len().checked_sub(records.into()) else { return false };
            self.promise = self.promise.max(self.stable.last().map_or(0, |(last, _)| epoch_of(*last)));
            self.stable.truncate(kept);
        }
        self.has_discarded_tail &= fault != Fault::TailForgotten;
        self.has_discarded_tail |= recovery != Recovery::Clean && fault != Fault::TailIgnored;
        self.incarnation += 1;
        self.under_way.clear();
        (self.copying, self.counts_on) = (None, 0);
        let mut log = Log::default();
        // Records out of order are what a broken drive leaves: replay does not find them.
        for (number, _) in &self.stable {
            if *number > log.last() {
                log.push(*number);
            }
        }
        self.group = Group::start(self.me, self.incarnation, self.promise, log);
        if self.is_partial && fault != Fault::PartialForgotten {
            self.group.begin_copying();
        }
        if self.has_discarded_tail {
            self.group.discarded_tail();
        }
        true
    }
}
