//! The model: drives, the connections between them and the control plane, with the transitions of
//! each.
//!
//! A [`State`] is a tuple of interned ids, so equal states are equal tuples and millions fit into
//! memory. A connection holds at most one message, and a lease is a token that may expire at any
//! moment.
//!
//! These reductions remove differences that cannot affect the checks:
//!
//! - An epoch that no drive has seen has no effect, so it is created when the first drive receives
//!   it.
//! - An epoch that every drive has passed is dropped, unless a drive may still restart.
//! - A primary holds a lease until its granter considers it expired. With fewer leases it could
//!   only do less.
//! - No leases are granted in the last epoch, where no successor waits for them. Its primary is
//!   checked as if it held all leases.
//! - Only the primary reads more of a mapping than the primary's id and the stopped epoch, so only
//!   it receives the rest. The exception is discarded tails: an unconfirmed drive checks whether it
//!   is still in the acting set.
//! - A stop is reported at once. A later report could only make the next primary wait longer.
//! - Replicas receive the commit point only in settings with backfill.
//! - With backfill, every drive outside the acting set is a learner from the start of the epoch. A
//!   learner that receives nothing behaves like a non-learner. Liveness is also checked with each
//!   learner alone, and with none.
//! - `previous_primary_stopped` matters only during peering, so it is set on every primary that has
//!   finished peering.
//! - The base of a backfill is dropped once the backfill completes, because the log then imposes
//!   the same bound.

use std::rc::Rc;

use stria_base::FixedMap;
use stria_pg::peering::{DriveId, PgMapping, Role};

use crate::{
    drive::{Drive, Envelope, Event, Fault, Recovery, SourceLog, Writes},
    interner::Interner,
    liveness,
    step::{EventId, Step, WorldChange},
};

pub const DRIVES_MAX: usize = 4;
/// The id of an absent value.
pub const NONE: u32 = u32::MAX;
/// Upper bound on the number of writes in flight on one disk.
const ITEMS_MAX: usize = 32;

#[derive(Clone, Copy)]
pub struct Bounds {
    pub drives: usize,
    pub epochs: u32,
    pub writes: u8,
    pub restarts: u8,
    /// Whether each epoch may have any acting set. Otherwise it consists of all drives.
    pub any_acting_set: bool,
    /// Whether the model includes learners and backfill.
    pub copies: bool,
    /// Whether messages stay in flight while other events happen. Otherwise delivery is instant,
    /// which gives fewer states.
    pub has_messages_in_flight: bool,
    /// Whether a drive's last `Fence` may arrive at any later time, and repeatedly. Unlike
    /// `has_messages_in_flight`, this permits the symbolic search.
    pub has_late_fences: bool,
    /// Whether the host of a restarting drive reports its stop to the control plane.
    pub reports_stops: bool,
    /// Whether a restart may discard the tail of the WAL. Any number of tails may be torn, and one
    /// may have been flushed and corrupted. No protocol survives the corruption of the only copy,
    /// so epochs have two members or more. With `sync_changes`, they may have one, which then
    /// suffers no corruption.
    pub discards_tails: bool,
    /// Whether the one corruption that `discards_tails` allows destroys the whole log instead of
    /// its tail. It needs `copies`.
    pub damages_logs: bool,
    /// Whether every tail that had been flushed is recognized as such. A primary then stops waiting
    /// for other replicas at once, as it does for those that stay down.
    pub detects_rollbacks: bool,
    /// How often a replica may go out of sync or begin to rejoin. All start in sync, except with
    /// `None`, which leaves only majorities.
    pub sync_changes: Option<u8>,
    pub fault: Fault,
}

impl Bounds {
    /// Returns the possible acting sets, as bit masks, each with its possible primaries.
    pub fn choices(self) -> impl Iterator<Item = (u8, u8)> {
        let (count, all) = (self.drives as u8, (1_u8 << self.drives) - 1);
        let primaries =
            move |acting: u8| (0..count).filter(move |at| acting >> at & 1 == 1).map(move |at| (acting, at));
        (if self.any_acting_set { 1 } else { all }..=all)
            .filter(move |acting| {
                !self.discards_tails || acting.count_ones() > 1 || self.sync_changes.is_some()
            })
            .flat_map(primaries)
    }

    /// The ways in which a drive can restart in `world`, whose newest mapping is `newest`.
    pub fn recoveries(self, world: &World, newest: &PgMapping) -> &'static [Recovery] {
        const ALL: [Recovery; 4] =
            [Recovery::Clean, Recovery::Torn, Recovery::Corrupt(1), Recovery::Corrupt(2)];
        match () {
            () if world.restarts >= self.restarts => &[],
            () if !self.discards_tails => &ALL[..1],
            () if world.was_corrupted || newest.last_acting.len() == 1 => &ALL[..2],
            () if self.damages_logs => &[Recovery::Damaged],
            () => &ALL,
        }
    }

    /// Returns the epoch that the host reports if this drive stops now, or 0.
    pub fn stopped_epoch(self, drive: &DriveSummary) -> u8 {
        let is_reported = drive.is_active || drive.is_peering && self.fault == Fault::StoppedWhilePeering;
        if self.reports_stops && is_reported { drive.epoch as u8 } else { 0 }
    }
}

/// The interned ids of each drive's state and of the world.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    pub drives: [u32; DRIVES_MAX],
    pub world: u32,
}

impl State {
    pub fn hash(&self) -> u64 {
        let mix = |hash: u64, part: &u32| {
            (hash ^ u64::from(*part)).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29)
        };
        self.drives.iter().chain([&self.world]).fold(1, mix)
    }
}

#[derive(Clone, PartialEq, Eq, Hash)]
pub struct World {
    /// The mappings of the epochs that drives have or may still receive, oldest first.
    pub entries: Vec<u32>,
    /// The writes that clients have observed.
    pub seen: Writes,
    pub writes: u8,
    pub restarts: u8,
    pub was_corrupted: bool,
    pub sync_changes: u8,
    /// The replica that the primary of the newest epoch may confirm.
    pub rejoining: Option<u8>,
    /// Bit `n` is set once the primary of epoch `n` has waited for the earlier metadata leases.
    pub lease_waits: u8,
    /// The message from drive `a` to drive `b`, at `a * drives + b`.
    pub links: Vec<u32>,
}

/// Cached properties of a drive state.
#[derive(Clone, Copy)]
pub struct DriveSummary {
    /// The newest epoch that the drive has seen.
    pub epoch: u32,
    /// The drive's current message for each other drive.
    pub envelopes: [u32; DRIVES_MAX],
    /// The drive's last `Fence`, which any other drive may still receive.
    pub late_fence: u32,
    /// The records that each drive can fetch from this one, and the rows that each can backfill.
    pub records: [u32; DRIVES_MAX],
    pub rows: [u32; DRIVES_MAX],
    pub incarnation: u8,
    /// On the primary: the last record of its log.
    pub log_end: Option<u64>,
    pub needs_catch_up_target: bool,
    /// A rank that most steps increase.
    pub progress: u64,
    pub committed: Writes,
    pub leases: u8,
    /// The drive whose log it must fetch, or `u8::MAX`.
    pub wants: u8,
    /// The drive to which it would grant a lease, or `u8::MAX`.
    pub grants_to: u8,
    pub is_active: bool,
    pub is_activating: bool,
    pub is_replicating: bool,
    pub has_lease: bool,
    pub needs_activation_report: bool,
    pub is_incomplete: bool,
    pub is_peering: bool,
    pub is_writing: bool,
    pub is_backfilling: bool,
}

/// The properties of a drive that [`Model::check_safety`] reads.
#[derive(PartialEq, Eq, Hash)]
pub struct View {
    epoch: u32,
    /// The writes that the drive would acknowledge to clients, if it is a primary.
    pub acknowledged: Option<Writes>,
    lacks_rows: bool,
    is_active: bool,
    has_lease: bool,
}

pub struct Model {
    pub bounds: Bounds,
    drives: Interner<Drive>,
    summary: Vec<DriveSummary>,
    entries: Interner<PgMapping>,
    /// For each mapping, the reduced form that non-primaries receive.
    outlines: Vec<u32>,
    envelopes: Interner<Envelope>,
    source_log: Interner<SourceLog>,
    worlds: Interner<World>,
    /// Cache of each drive state's successor per event. `NONE` if the event is not enabled.
    changed: Vec<FixedMap<EventId, u32>>,
    turned: FixedMap<(u32, WorldChange), u32>,
}

impl Model {
    /// Returns the model and its initial state, in which the first epoch is active and quiescent.
    pub fn new(bounds: Bounds) -> (Self, State) {
        let mut model = Self {
            bounds: Bounds { fault: Fault::None, ..bounds },
            drives: Interner::new(),
            summary: Vec::new(),
            entries: Interner::new(),
            outlines: Vec::new(),
            envelopes: Interner::new(),
            source_log: Interner::new(),
            worlds: Interner::new(),
            changed: Vec::new(),
            turned: FixedMap::default(),
        };
        let all: Vec<DriveId> = (0..bounds.drives as u16).map(DriveId).collect();
        let entry = PgMapping {
            epoch: 1,
            incarnation: 1,
            acting: all.clone(),
            last_acting: all.clone(),
            in_sync: if bounds.sync_changes.is_some() { all.clone() } else { Vec::new() },
            ..PgMapping::default()
        };
        let entry = model.intern_mapping(entry);
        let links = vec![NONE; if bounds.has_messages_in_flight { bounds.drives * bounds.drives } else { 0 }];
        let world = World {
            entries: vec![entry],
            seen: Writes::default(),
            writes: 0,
            restarts: 0,
            was_corrupted: false,
            sync_changes: 0,
            rejoining: None,
            lease_waits: 0,
            links,
        };
        let mut first = State { world: model.worlds.intern(world).0, ..State::default() };
        for id in all {
            first.drives[usize::from(id.0)] = model.intern(Drive::new(id));
        }
        let first = liveness::settle(&mut model, first);
        assert!(model.summary(&first, 0).is_active, "the first epoch begins");
        model.changed.iter_mut().for_each(FixedMap::clear);
        model.bounds.fault = bounds.fault;
        (model, first)
    }

    pub fn summary(&self, state: &State, at: usize) -> DriveSummary {
        self.summary[state.drives[at] as usize]
    }

    pub fn summary_of(&self, drive: u32) -> &DriveSummary {
        &self.summary[drive as usize]
    }

    pub fn entry(&self, entry: u32) -> &PgMapping {
        self.entries.get(entry)
    }

    pub fn envelope(&self, envelope: u32) -> &Envelope {
        self.envelopes.get(envelope)
    }

    pub fn source_log(&self, source_log: u32) -> &SourceLog {
        self.source_log.get(source_log)
    }

    pub fn drive(&self, state: &State, at: usize) -> &Rc<Drive> {
        self.drives.get(state.drives[at])
    }

    pub fn drive_by_id(&self, drive: u32) -> &Drive {
        self.drives.get(drive)
    }

    pub fn world(&self, state: &State) -> &Rc<World> {
        self.worlds.get(state.world)
    }

    pub fn newest(&self, state: &State) -> &Rc<PgMapping> {
        self.entries
            .get(*self.world(state).entries.last().expect("the first epoch is there from the beginning"))
    }

    pub fn intern_mapping(&mut self, entry: PgMapping) -> u32 {
        let PgMapping { epoch, primary, stopped_epoch, .. } = entry;
        let outline = PgMapping { epoch, primary, stopped_epoch, ..PgMapping::default() };
        let (number, is_new) = self.entries.intern(entry);
        if is_new {
            self.outlines.push(number);
            self.outlines[number as usize] = self.intern_mapping(outline);
        }
        number
    }

    /// Returns the form of a mapping that drive `at` receives.
    pub fn mapping_for(&self, at: usize, entry: u32) -> u32 {
        let is_primary = usize::from(self.entries.get(entry).primary.0) == at;
        if is_primary || self.bounds.discards_tails { entry } else { self.outlines[entry as usize] }
    }

    /// Returns the number of distinct drive states.
    pub fn drive_state_count(&self) -> usize {
        self.drives.len()
    }

    fn intern(&mut self, drive: Drive) -> u32 {
        let (number, is_new) = self.drives.intern(drive);
        if is_new {
            let drive = self.drives.get(number).clone();
            let peering = &drive.peering;
            let [mut envelopes, mut records, mut rows] = [[NONE; DRIVES_MAX]; 3];
            for to in (0..self.bounds.drives).filter(|to| *to != usize::from(drive.me.0)) {
                let id = DriveId(to as u16);
                let message = drive.envelope_for(id, self.bounds.copies);
                envelopes[to] = message.map_or(NONE, |message| self.envelopes.intern(message).0);
                records[to] =
                    drive.records_for(id).map_or(NONE, |source_log| self.source_log.intern(source_log).0);
                rows[to] = drive.rows_for(id).map_or(NONE, |source_log| self.source_log.intern(source_log).0);
            }
            let PgMapping { epoch, primary, .. } = *peering.mapping();
            let grants = peering.clone().grant_lease(primary, epoch) && primary != drive.me;
            self.changed.push(FixedMap::default());
            self.summary.push(DriveSummary {
                epoch,
                envelopes,
                late_fence: drive.late_fence.clone().map_or(NONE, |fence| self.envelopes.intern(fence).0),
                records,
                rows,
                incarnation: drive.incarnation as u8,
                log_end: peering.progress().log_end(),
                needs_catch_up_target: peering.needs_catch_up_target(),
                progress: drive.progress(),
                committed: drive.committed(),
                leases: drive.leases,
                wants: peering.fence_responses().log_to_fetch().map_or(u8::MAX, |(from, _)| from.0 as u8),
                grants_to: if grants { primary.0 as u8 } else { u8::MAX },
                is_active: peering.role() == Role::Active,
                is_activating: peering.role() == Role::Activating,
                is_replicating: peering.role().is_replicating(),
                has_lease: peering.has_lease(),
                needs_activation_report: peering.progress().needs_activation_report(),
                is_incomplete: drive.is_incomplete,
                is_peering: primary == drive.me && !peering.role().is_replicating(),
                is_writing: !drive.in_flight.is_empty(),
                is_backfilling: drive.backfill.is_some(),
            });
        }
        number
    }

    /// Returns the state after a drive has died, by replacing it with a blank drive.
    pub fn without(&mut self, state: &State, dead: usize) -> State {
        let mut without = *state;
        without.drives[dead] = self.intern(Drive::new(DriveId(dead as u16)));
        without
    }

    /// Applies an event to one drive. Returns `None` if it is not enabled or changes nothing.
    pub fn at(&mut self, state: &State, at: usize, event_id: EventId) -> Option<State> {
        let before = state.drives[at];
        let after = self.after(before, event_id);
        let mut next = *state;
        next.drives[at] = after;
        (after != NONE && after != before).then_some(next)
    }

    /// Returns a drive state's successor, or `NONE` if the event is not enabled.
    pub fn after(&mut self, before: u32, event_id: EventId) -> u32 {
        if let Some(after) = self.changed[before as usize].get(&event_id) {
            return *after;
        }
        let after = match event_id {
            EventId::Quiesce(entry) => self.rest(before, entry),
            _ => self.change(before, event_id),
        };
        self.changed[before as usize].insert(event_id, after);
        after
    }

    fn rest(&mut self, mut drive: u32, entry: u32) -> u32 {
        let entry = self.mapping_for(usize::from(self.drives.get(drive).me.0), entry);
        let flushes = [EventId::Flush; ITEMS_MAX];
        let lose = (0..self.bounds.drives as u8).map(EventId::LeaseExpired);
        let begin =
            lose.chain([EventId::GrantedLeasesExpired]).chain(flushes).chain([EventId::FinishBackfill]);
        let waits = [EventId::AwaitRejoining(None), EventId::EarlierPrimariesStopped];
        let waits = self.bounds.sync_changes.map(|_| waits).into_iter().flatten();
        for event_id in begin.chain(flushes).chain([EventId::NewMapping(entry)]).chain(waits).chain(flushes) {
            let after = self.after(drive, event_id);
            drive = if after == NONE { drive } else { after };
        }
        assert!(!self.summary[drive as usize].is_writing, "more to write than expected");
        drive
    }

    fn change(&mut self, before: u32, event_id: EventId) -> u32 {
        let mut drive = Drive::clone(self.drives.get(before));
        let id = |of: u8| DriveId(of.into());
        let event = match event_id {
            EventId::NewMapping(entry) => Event::NewMapping(self.entries.get(entry)),
            EventId::Flush => Event::Flush,
            EventId::GrantedLeasesExpired => Event::GrantedLeasesExpired,
            EventId::Receive(envelope) => Event::Receive(self.envelopes.get(envelope)),
            EventId::Forget(of) => Event::Forget(id(of)),
            EventId::Fetch(from) => Event::Fetch(self.source_log.get(from)),
            EventId::StartBackfill(from) => Event::StartBackfill(self.source_log.get(from)),
            EventId::FinishBackfill => Event::FinishBackfill,
            EventId::TakeWrite(write) => Event::TakeWrite(write),
            EventId::Restart(recovery) => Event::Restart(recovery),
            EventId::LogEnd(end) => Event::LogEnd(end),
            EventId::GrantLease => Event::GrantLease,
            EventId::LeaseGranted(from) => Event::LeaseGranted(id(from)),
            EventId::LeaseExpired(from) => Event::LeaseExpired(id(from)),
            EventId::EarlierPrimariesStopped => Event::EarlierPrimariesStopped,
            EventId::AwaitRejoining(of) => Event::AwaitRejoining(of.map(id)),
            EventId::Quiesce(_) => unreachable!("several events"),
        };
        if !drive.change(&event, self.bounds) {
            return NONE;
        }
        if let Event::Receive(Envelope { message, .. }) = event {
            // Messages must be idempotent, or the state space would be infinite.
            let mut again = drive.clone();
            again.change(&event, self.bounds);
            assert!(again == drive, "{message:?} changes {:?} when it comes once more", drive.peering);
        }
        self.intern(drive)
    }

    /// Returns the state after a change of the world.
    pub fn turn(&mut self, state: &State, turn: WorldChange) -> State {
        let world = match self.turned.get(&(state.world, turn)) {
            Some(world) => *world,
            None => {
                let mut world = World::clone(self.world(state));
                self.change_world(&mut world, turn);
                let (world, _) = self.worlds.intern(world);
                self.turned.insert((state.world, turn), world);
                world
            }
        };
        State { world, ..*state }
    }

    fn change_world(&mut self, world: &mut World, turn: WorldChange) {
        let newest = world.entries.len() - 1;
        let mut entry = PgMapping::clone(self.entries.get(world.entries[newest]));
        match turn {
            WorldChange::Epoch { epoch, primary, acting, incarnation } => {
                let is_later = |entry: &u32| self.entries.get(*entry).epoch > epoch.into();
                let place = world.entries.iter().position(is_later).unwrap_or(newest + 1);
                let before = self.entries.get(world.entries[place - 1]);
                let is_member = |at: &u16| acting >> at & 1 == 1;
                let acting: Vec<DriveId> = (0..DRIVES_MAX as u16).filter(is_member).map(DriveId).collect();
                let is_early = self.bounds.fault == Fault::LastActingEarly;
                let last_acting = if is_early { &acting } else { &before.last_acting }.clone();
                let is_flagged = self.bounds.fault == Fault::StopFlagCopied && before.stopped_epoch > 0;
                let stopped_epoch = if is_flagged { u32::from(epoch) - 1 } else { before.stopped_epoch };
                let (epoch, primary, incarnation) =
                    (epoch.into(), DriveId(primary.into()), incarnation.into());
                let learns = |id: &DriveId| self.bounds.copies && !acting.contains(id);
                let learners = (0..self.bounds.drives as u16).map(DriveId).filter(learns).collect();
                let is_retained = self.bounds.fault == Fault::InSyncSetRetained;
                let in_sync = if is_retained { &last_acting } else { &before.in_sync }.clone();
                world.rejoining.take_if(|_| place > newest);
                let entry = PgMapping {
                    epoch,
                    primary,
                    incarnation,
                    acting,
                    last_acting,
                    in_sync,
                    learners,
                    stopped_epoch,
                    ..PgMapping::default()
                };
                world.entries.insert(place, self.intern_mapping(entry));
            }
            WorldChange::Activated => {
                entry.last_acting.clone_from(&entry.acting);
                world.entries[newest] = self.intern_mapping(entry);
            }
            WorldChange::WentOutOfSync(drive) => {
                entry.in_sync.retain(|id| *id != DriveId(drive.into()));
                world.entries[newest] = self.intern_mapping(entry);
                world.sync_changes += 1;
            }
            WorldChange::BeganRejoin(drive) => {
                world.rejoining = Some(drive);
                world.sync_changes += 1;
            }
            WorldChange::Rejoined(drive) => {
                entry.in_sync.push(DriveId(drive.into()));
                entry.in_sync.sort_unstable();
                world.entries[newest] = self.intern_mapping(entry);
                world.rejoining = None;
            }
            WorldChange::MetadataLeasesExpired(epoch) => world.lease_waits |= 1 << epoch,
            WorldChange::Wrote => world.writes += 1,
            WorldChange::Restarted { recovery, stopped_epoch } => {
                entry.stopped_epoch = entry.stopped_epoch.max(stopped_epoch.into());
                world.entries[newest] = self.intern_mapping(entry);
                world.restarts += 1;
                world.was_corrupted |= matches!(recovery, Recovery::Corrupt(_) | Recovery::Damaged);
            }
            WorldChange::Saw(writes) => world.seen = writes,
            WorldChange::Sent { link, envelope } => world.links[usize::from(link)] = envelope,
            WorldChange::Received(link) => world.links[usize::from(link)] = NONE,
            WorldChange::Passed(epoch) => {
                world.entries.retain(|entry| self.entries.get(*entry).epoch >= epoch.into());
            }
            WorldChange::Named(entry) => {
                (world.entries, world.writes, world.restarts) = (vec![entry], 0, 0);
                (world.was_corrupted, world.sync_changes, world.rejoining) = (false, 0, None);
                world.links.fill(NONE);
            }
        }
    }

    /// Returns the properties of a drive on which the safety checks depend.
    pub fn view(&self, drive: u32) -> View {
        let DriveSummary { epoch, is_active, is_activating, is_incomplete, committed, has_lease, .. } =
            *self.summary_of(drive);
        let has_lease = has_lease || is_active && epoch == self.bounds.epochs;
        // A new primary also acknowledges the writes that were waiting in the previous epoch.
        let acknowledged = (is_active || is_activating || has_lease).then_some(committed);
        View {
            epoch,
            acknowledged,
            lacks_rows: acknowledged.is_some() && is_incomplete,
            is_active,
            has_lease,
        }
    }

    /// Whether drive `at` may serve reads: it has the leases of its PG, and its metadata lease may
    /// be valid.
    fn serves_reads(&self, state: &State, at: usize) -> bool {
        let View { epoch, has_lease, .. } = self.view(state.drives[at]);
        let is_outwaited = self.world(state).lease_waits.checked_ilog2().is_some_and(|last| epoch < last);
        has_lease && (!is_outwaited || self.bounds.fault == Fault::MetadataLeaseNotAwaited)
    }

    /// Lets clients observe all committed writes, and checks the safety properties.
    pub fn check_safety(&mut self, state: &State) -> Result<State, String> {
        self.check_leases(state)?;
        let known = self.world(state).seen;
        let mut seen = known;
        for (at, drive) in state.drives[..self.bounds.drives].iter().enumerate() {
            let View { acknowledged: Some(committed), lacks_rows, .. } = self.view(*drive) else {
                continue;
            };
            if lacks_rows {
                return Err(format!("{at} serves although it is incomplete"));
            }
            if !committed.agrees(seen) {
                return Err(format!("{at} has committed writes {committed:?}, clients know {seen:?}"));
            }
            if committed.len() > seen.len() {
                seen = committed;
            }
        }
        let lacks = |at: &usize| {
            let acknowledged = self.view(state.drives[*at]).acknowledged;
            self.serves_reads(state, *at)
                && acknowledged.is_some_and(|committed| committed.len() < seen.len())
        };
        match (0..self.bounds.drives).find(lacks) {
            Some(at) => Err(format!("{at} serves reads without some of the writes {seen:?}")),
            None if seen == known => Ok(self.forget(state)),
            None => {
                let state = self.turn(state, WorldChange::Saw(seen));
                Ok(self.forget(&state))
            }
        }
    }

    /// Checks that no primary may serve reads while one of a later epoch accepts writes.
    fn check_leases(&self, state: &State) -> Result<(), String> {
        let views = (0..self.bounds.drives).map(|at| self.view(state.drives[at]));
        let newest = views.clone().filter(|view| view.is_active).map(|view| view.epoch).max().unwrap_or(0);
        match views.enumerate().find(|(at, view)| self.serves_reads(state, *at) && view.epoch < newest) {
            Some((at, _)) => Err(format!("{at} holds leases although epoch {newest} is active")),
            None => Ok(()),
        }
    }

    /// Drops the epochs that no drive can receive any more.
    fn forget(&mut self, state: &State) -> State {
        let world = self.world(state);
        let passed = (0..self.bounds.drives).map(|at| self.summary(state, at).epoch).min().unwrap_or(0);
        let is_open =
            world.restarts < self.bounds.restarts || self.entries.get(world.entries[0]).epoch >= passed;
        if is_open { *state } else { self.turn(state, WorldChange::Passed(passed as u8)) }
    }

    /// Describes a step for a trace.
    pub fn describe(&self, step: &Step) -> String {
        match step {
            Step::Drive(at, EventId::NewMapping(entry)) => {
                format!("{at} learns {:?}", self.entries.get(*entry))
            }
            Step::Drive(at, EventId::Receive(envelope)) => {
                let Envelope { from, message, .. } = &**self.envelopes.get(*envelope);
                format!("{at} receives from {}: {message:?}", from.0)
            }
            Step::Drive(at, EventId::Fetch(from)) => {
                format!("{at} fetches the log of {}", self.source_log.get(*from).from.0)
            }
            Step::Drive(at, EventId::StartBackfill(from)) => {
                format!("{at} starts a backfill from {}", self.source_log.get(*from).from.0)
            }
            Step::Drive(at, event_id) => format!("{at}: {event_id:?}"),
            Step::World(WorldChange::Named(entry)) => {
                format!("the control plane commits {:?}", self.entries.get(*entry))
            }
            Step::World(turn) => format!("{turn:?}"),
            Step::GrantLease { by, to } => format!("{by} grants to {to}"),
        }
    }
}
