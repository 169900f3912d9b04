//! One drive of the model: the shipped [`PeeringState`] with a simulated disk.
//!
//! A drive changes only through an [`Event`], deterministically. Each transition is therefore
//! computed once, however many global states contain the drive.

use std::collections::VecDeque;

use stria_pg::peering::{
    DamagedLog, DriveId, EpochHistory, Flushed, LogIntegrity, PeeringMessage, PeeringState, PgMapping, Role,
    WalWrite, epoch_of, seq_of,
};

use crate::model::Bounds;

/// A record's sequence number and the id of its client write. An epoch record has id 0.
pub type Record = (u64, u8);

/// A write that was submitted to the disk.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Item {
    Promise(u32),
    /// An epoch record rolls back the records after `kept`.
    Record {
        record: Record,
        kept: u64,
    },
}

/// A sequence of up to eight write ids, four bits each, starting in the lowest bits.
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

    /// Whether one sequence is a prefix of the other.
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

/// An assumption about the environment that is broken on purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    None,
    /// A drive does not wait for its leases to expire.
    LeasesExpireEarly,
    /// The map records the new acting set as `last_acting` before it is activated.
    LastActingEarly,
    /// An epoch record becomes durable before the records that it keeps.
    EpochFirst,
    /// A drive forgets across a restart that it is incomplete.
    IncompleteForgotten,
    /// A drive that discarded the tail of its WAL counts as confirmed at once.
    TailIgnored,
    /// A drive forgets over a further restart that it is unconfirmed.
    TailForgotten,
    /// A drive counts as confirmed once it has any record of the primary's epoch.
    ConfirmedEarly,
    /// A drive with a damaged log replies to a `Fence` like any incomplete replica.
    DamageIgnored,
    /// A drive with a damaged log is backfilled without waiting for a new epoch.
    RepairedInOldEpoch,
    /// A host reports the epoch of a stopped primary that was not active yet.
    StoppedWhilePeering,
    /// The map has a flag in place of the stopped epoch, which each new epoch copies.
    StopFlagCopied,
    /// A `Fence` that needs no wait makes a replica forget all leases that it has granted.
    FenceCancelsLeases,
    /// A primary commits with a majority, whichever replicas are in sync.
    CommitsByMajority,
    /// A new primary re-forms the PG while the metadata lease of its predecessor may be valid.
    MetadataLeaseNotAwaited,
    /// A replica that is not in sync is treated as if it were by the primary of the next epoch.
    InSyncSetRetained,
    /// A primary confirms a rejoining replica that lacks committed records.
    ConfirmedWhileBehind,
    /// A primary confirms a rejoining replica for which commits do not wait yet.
    ConfirmedWithoutWaiting,
    /// A drive that has lost flushed records counts as one with a torn tail.
    RollbackAccepted,
}

/// The state in which a restart finds the end of the WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Recovery {
    Clean,
    /// A write that was never acknowledged is discarded.
    Torn,
    /// The last frame is discarded although it was flushed. It had this many records.
    Corrupt(u8),
    /// The log is corrupt before its end. In the worst case, which this is, no record is left.
    Damaged,
}

/// A message in flight. An append carries all records of its sender.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Envelope {
    pub from: DriveId,
    pub message: PeeringMessage,
    pub records: Vec<Record>,
}

/// The log or rows that one drive lets another fetch or backfill.
#[derive(PartialEq, Eq, Hash)]
pub struct SourceLog {
    pub from: DriveId,
    /// The epoch in which the receiver must be.
    pub epoch: u32,
    log: EpochHistory,
    records: Vec<Record>,
}

/// An event on one drive.
pub enum Event<'a> {
    NewMapping(&'a PgMapping),
    Flush,
    GrantedLeasesExpired,
    Receive(&'a Envelope),
    /// The new primary discards a replica's `Fenced` reply.
    Forget(DriveId),
    /// The new primary fetches the records that it lacks.
    Fetch(&'a SourceLog),
    StartBackfill(&'a SourceLog),
    FinishBackfill,
    TakeWrite(u8),
    Restart(Recovery),
    /// The primary reports the end of its log.
    LogEnd(u64),
    GrantLease,
    LeaseGranted(DriveId),
    LeaseExpired(DriveId),
    /// The new primary has waited for the metadata leases of its predecessors.
    EarlierPrimariesStopped,
    /// The primary makes commits wait for this rejoining replica, or for none.
    AwaitRejoining(Option<DriveId>),
}

#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Drive {
    pub me: DriveId,
    pub peering: PeeringState,
    pub incarnation: u64,
    /// The durable state that crash recovery finds: the highest promise, and the records.
    pub promise: u32,
    pub durable: Vec<Record>,
    pub in_flight: VecDeque<Item>,
    /// The durable mark that the replica is incomplete.
    pub is_incomplete: bool,
    /// The superblock's mark of a discarded tail. It is cleared as early as the protocol allows.
    pub has_discarded_tail: bool,
    /// The superblock's mark that this tail had been flushed.
    is_rolled_back: bool,
    /// The store's mark that the PG needs repair. It lasts until a backfill has finished.
    pub is_damaged: bool,
    /// The base of the last unfinished backfill. A later backfill must not have a lower one.
    pub backfill_base: u64,
    /// During a backfill: the source's log when it started.
    pub backfill: Option<(EpochHistory, Vec<Record>)>,
    /// On the primary: bit `n` is set while it holds a lease from drive `n`.
    pub leases: u8,
    /// On the primary: the replica for which commits wait until the map lists it as in sync.
    rejoining: Option<DriveId>,
    /// The last `Fence` that this drive has sent, which may still be in flight.
    pub late_fence: Option<Envelope>,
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

impl Drive {
    pub fn new(me: DriveId) -> Self {
        Self {
            me,
            peering: PeeringState::start(me, 1, 0, EpochHistory::default()),
            incarnation: 1,
            promise: 0,
            durable: Vec::new(),
            in_flight: VecDeque::new(),
            is_incomplete: false,
            has_discarded_tail: false,
            is_rolled_back: false,
            is_damaged: false,
            backfill_base: 0,
            backfill: None,
            leases: 0,
            rejoining: None,
            late_fence: None,
        }
    }

    /// Returns the log including writes in flight, and the highest promise.
    pub fn all(&self) -> (Vec<Record>, u32) {
        let (mut log, mut promise) = (self.durable.clone(), self.promise);
        for item in &self.in_flight {
            apply(&mut log, &mut promise, item);
        }
        (log, promise)
    }

    /// The writes that this drive has committed.
    pub fn committed(&self) -> Writes {
        let mut writes = Writes::default();
        let upto = self.peering.committed();
        let (log, _) = self.all();
        log.iter()
            .filter(|(number, write)| *write != 0 && *number <= upto)
            .for_each(|(_, w)| writes.push(*w));
        writes
    }

    /// Returns a rank that most steps increase. It affects only the order of exploration.
    pub fn progress(&self) -> u64 {
        let peering = &self.peering;
        let short = |number: u64| u64::from(epoch_of(number)) * 16 + number % 16;
        let held = (0..4).map(|drive| short(peering.progress().matched(DriveId(drive)))).sum::<u64>() / 4;
        let role = u64::from(peering.role().is_replicating()) + u64::from(peering.role() == Role::Active);
        let parts = [
            peering.mapping().epoch.into(),
            role,
            short(peering.history().last()),
            self.all().1.into(),
            255 - self.in_flight.len() as u64,
            held,
            short(peering.committed()),
            short(self.backfill_base),
        ];
        parts.into_iter().fold(0, |all, part| all << 8 | part & 255)
    }

    /// Returns this drive's current message for `to`. The commit point is included only with
    /// `with_commit_point`.
    pub fn envelope_for(&self, to: DriveId, with_commit_point: bool) -> Option<Envelope> {
        let mut message = self.peering.message_for(to)?;
        let mut records = Vec::new();
        if let PeeringMessage::Append { committed, .. } = &mut message {
            records = self.all().0;
            *committed *= u64::from(with_commit_point);
        }
        Some(Envelope { from: self.me, message, records })
    }

    /// Applies an event and returns whether it was enabled.
    pub fn change(&mut self, event: &Event<'_>, bounds: Bounds) -> bool {
        let had_begun = self.peering.role().is_replicating();
        if let Event::Restart(Recovery::Corrupt(_)) = event {
            self.is_rolled_back |= bounds.detects_rollbacks && bounds.fault != Fault::RollbackAccepted;
        }
        let can = self.apply_event(event, bounds.fault);
        if bounds.detects_rollbacks && self.peering.role() == Role::Peering {
            // A primary that gives up later could only do less.
            let others = (0..bounds.drives as u16).map(DriveId).filter(|id| *id != self.me);
            let writes = self.peering.declare_replicas_lost(others.collect());
            self.write(writes, &[], bounds.fault);
        }
        if bounds.has_late_fences && self.peering.role() == Role::Peering {
            let fence = (0..bounds.drives as u16).find_map(|to| self.envelope_for(DriveId(to), false));
            self.late_fence = fence.or(self.late_fence.take());
        }
        self.has_discarded_tail &= !self.peering.is_confirmed();
        self.is_rolled_back &= self.has_discarded_tail;
        if !had_begun && self.peering.role().is_replicating() {
            // Merges states that differ only in `previous_primary_stopped`.
            let (epoch, log) = (self.peering.mapping().epoch, EpochHistory::default());
            let stopped = PeeringMessage::Fenced {
                epoch,
                history: log,
                is_complete: false,
                integrity: LogIntegrity::Confirmed,
                last_active_epoch: epoch - 1,
            };
            assert!(self.peering.on_message(self.me, &stopped).is_empty(), "a late reply changes nothing");
        }
        can
    }

    fn apply_event(&mut self, event: &Event<'_>, fault: Fault) -> bool {
        let (writes, records) = match event {
            Event::NewMapping(entry) => {
                if self.peering.mapping().epoch != entry.epoch {
                    (self.leases, self.rejoining) = (0, None);
                }
                let rejoined = self.rejoining.take_if(|drive| entry.in_sync.contains(drive));
                let mut entry = PgMapping::clone(entry);
                if fault == Fault::CommitsByMajority && entry.acting == entry.last_acting {
                    entry.in_sync.clear();
                }
                let writes = self.peering.on_mapping(entry);
                rejoined.inspect(|drive| self.peering.set_awaited(*drive, false));
                (writes, &[][..])
            }
            Event::Flush => {
                let Some(item) = self.in_flight.pop_front() else { return false };
                let flushed = apply(&mut self.durable, &mut self.promise, &item);
                (self.peering.on_flushed(flushed), &[][..])
            }
            Event::GrantedLeasesExpired => (self.peering.on_granted_leases_expired(), &[][..]),
            Event::Receive(Envelope { from, message, records }) => {
                let mut writes = self.peering.on_message(*from, message);
                if fault == Fault::FenceCancelsLeases
                    && matches!(message, PeeringMessage::Fence { previous_primary_stopped: true, .. })
                {
                    writes.extend(self.peering.on_granted_leases_expired());
                }
                (writes, &records[..])
            }
            Event::EarlierPrimariesStopped => {
                if self.peering.role() != Role::Peering {
                    return false;
                }
                (self.peering.on_earlier_primaries_stopped(), &[][..])
            }
            Event::AwaitRejoining(drive) => {
                self.rejoining.inspect(|ended| self.peering.set_awaited(*ended, false));
                self.rejoining = drive.inspect(|drive| self.peering.set_awaited(*drive, true));
                return true;
            }
            Event::Forget(of) => (self.peering.discard_fence_response(*of), &[][..]),
            Event::Fetch(from) => return self.fetch(from, fault),
            Event::StartBackfill(from) => return self.start_backfill(from, fault),
            Event::FinishBackfill => {
                let Some((log, records)) = self.backfill.take() else { return false };
                (self.durable, self.is_incomplete, self.backfill_base) = (records, false, 0);
                self.is_damaged = false;
                (self.peering.on_backfill_done(log), &[][..])
            }
            Event::TakeWrite(write) => {
                let Some(number) = self.peering.next_seq() else { return false };
                self.in_flight.push_back(Item::Record { record: (number, *write), kept: 0 });
                return true;
            }
            Event::Restart(recovery) => return self.restart(*recovery, fault),
            Event::LogEnd(end) => {
                let is_early = fault == Fault::ConfirmedEarly;
                self.peering.set_catch_up_target(if is_early { seq_of(epoch_of(*end), 0) } else { *end });
                return true;
            }
            Event::GrantLease => {
                let PgMapping { primary, epoch, .. } = *self.peering.mapping();
                return self.peering.grant_lease(primary, epoch);
            }
            Event::LeaseGranted(from) => {
                self.leases |= 1 << from.0;
                self.peering.on_lease_granted(*from, self.peering.mapping().epoch);
                return true;
            }
            Event::LeaseExpired(from) => {
                self.leases &= !(1 << from.0);
                self.peering.on_lease_expired(*from);
                return true;
            }
        };
        self.write(writes, records, fault);
        true
    }

    /// Submits the protocol's writes to the disk. `from` has the records of the sender.
    fn write(&mut self, writes: Vec<WalWrite>, from: &[Record], fault: Fault) {
        for write in writes {
            let mut items: Vec<Item> = match write {
                WalWrite::Promise(epoch) => vec![Item::Promise(epoch)],
                WalWrite::Epoch { epoch, kept } => {
                    vec![Item::Record { record: (seq_of(epoch, 0), 0), kept }]
                }
                WalWrite::Records { after } => {
                    let begin = from.iter().position(|(number, _)| *number == after).map_or(0, |at| at + 1);
                    let kept = |at: usize| if at == 0 { 0 } else { from[at - 1].0 };
                    (begin..from.len()).map(|at| Item::Record { record: from[at], kept: kept(at) }).collect()
                }
            };
            if fault == Fault::EpochFirst {
                items.reverse();
            }
            self.in_flight.extend(items);
        }
    }

    /// Returns the records that `to` can fetch as the new primary of the epoch that this drive has
    /// promised.
    pub fn records_for(&self, to: DriveId) -> Option<SourceLog> {
        let ((records, promise), entry) = (self.all(), self.peering.mapping());
        let may_be_primary = entry.epoch != promise || entry.primary == to;
        may_be_primary.then(|| SourceLog {
            from: self.me,
            epoch: promise,
            log: EpochHistory::default(),
            records,
        })
    }

    fn fetch(&mut self, source_log: &SourceLog, fault: Fault) -> bool {
        // An incomplete drive needs a backfill instead, as in `recovery`.
        let wanted = self
            .peering
            .fence_responses()
            .log_to_fetch()
            .filter(|(drive, _)| *drive == source_log.from && self.peering.is_complete());
        let Some((_, log)) = wanted else { return false };
        let log = log.clone();
        let end = source_log.records.iter().position(|(number, _)| *number == log.last());
        let Some(end) = end.filter(|_| source_log.epoch == self.peering.mapping().epoch) else {
            return false;
        };
        let writes = self.peering.on_log_fetched(&log);
        self.write(writes, &source_log.records[..=end], fault);
        true
    }

    /// Returns the rows that `to` can backfill: from its primary, or as a new primary from a
    /// replica that it has fenced.
    pub fn rows_for(&self, to: DriveId) -> Option<SourceLog> {
        let (peering, entry) = (&self.peering, self.peering.mapping());
        let shows_all =
            peering.is_fenced_by(to) || peering.role() == Role::Activating && entry.acting.contains(&to);
        let mut log = peering.history().clone();
        if !shows_all {
            if entry.primary != self.me || !log.contains(peering.visible()) {
                return None;
            }
            log.truncate(peering.visible());
        }
        let mut records = self.all().0;
        records.retain(|(number, _)| *number <= log.last());
        let epoch = entry.epoch;
        (peering.is_complete() && log.last() > 0).then_some(SourceLog { from: self.me, epoch, log, records })
    }

    fn start_backfill(&mut self, SourceLog { epoch, log, records, .. }: &SourceLog, fault: Fault) -> bool {
        // A source serves only requests of its own epoch.
        let is_shown = self.peering.mapping().epoch == *epoch;
        let is_as_far = log.last() >= self.peering.history().last().max(self.backfill_base);
        let can_begin =
            self.backfill.is_none() && self.in_flight.is_empty() && !self.peering.role().is_replicating();
        let is_repair = DamagedLog::of(&self.peering).is_none_or(|damage| damage.is_repaired_by(log.last()));
        if !(is_shown && is_as_far && can_begin && (is_repair || fault == Fault::RepairedInOldEpoch)) {
            return false;
        }
        self.peering.mark_incomplete();
        self.backfill_base = log.last();
        (self.is_incomplete, self.backfill) = (true, Some((log.clone(), records.clone())));
        true
    }

    fn restart(&mut self, recovery: Recovery, fault: Fault) -> bool {
        if let Recovery::Corrupt(records) = recovery {
            // The promise stays: it rests on the durable cluster map, not on the WAL.
            let Some(kept) = self.durable.len().checked_sub(records.into()) else { return false };
            self.promise = self.promise.max(self.durable.last().map_or(0, |(last, _)| epoch_of(*last)));
            self.durable.truncate(kept);
        }
        if recovery == Recovery::Damaged {
            self.promise = self.promise.max(self.peering.mapping().epoch);
            self.durable.clear();
            (self.is_incomplete, self.is_damaged) = (true, fault != Fault::DamageIgnored);
        }
        self.has_discarded_tail &= fault != Fault::TailForgotten;
        let is_discarded = matches!(recovery, Recovery::Torn | Recovery::Corrupt(_));
        self.has_discarded_tail |= is_discarded && fault != Fault::TailIgnored;
        self.incarnation += 1;
        self.in_flight.clear();
        (self.backfill, self.leases, self.rejoining) = (None, 0, None);
        let mut log = EpochHistory::default();
        // Crash recovery does not find records that a faulty disk wrote out of order.
        for (number, _) in &self.durable {
            if *number > log.last() {
                log.push(*number);
            }
        }
        self.peering = PeeringState::start(self.me, self.incarnation, self.promise, log);
        if self.is_incomplete && fault != Fault::IncompleteForgotten {
            self.peering.mark_incomplete();
        }
        if self.is_rolled_back {
            self.peering.mark_rolled_back();
        } else if self.has_discarded_tail {
            self.peering.mark_wal_tail_discarded();
        }
        if self.is_damaged {
            DamagedLog::mark(&mut self.peering, self.promise);
        }
        true
    }
}
