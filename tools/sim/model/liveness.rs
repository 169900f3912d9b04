//! The liveness check: a PG serves again once failures stop, also if drives stay dead.
//!
//! From the checked state on, all other drives are up, messages arrive, leases expire, and the map
//! follows `stria_placement`. The PG has recovered when a new write commits, the primary holds its
//! leases, and the target number of replicas is complete.

use std::{collections::BTreeMap, sync::Arc};

use stria_base::{FixedSet, PgId};
use stria_pg::peering::{DamagedLog, DriveId, PgMapping};
use stria_placement::{
    ClusterMap, Drive, DriveLiveness, MapChange, PgReport, RebalanceLimits, SyncReport, apply_report,
    plan_changes, target_replicas,
};

use crate::{
    model::{Bounds, DRIVES_MAX, Model, NONE, State},
    step::{EventId, Step, WorldChange},
};

/// Upper bound on the epochs that a PG needs to converge.
const EPOCHS_MAX: usize = 20;
/// Upper bound on the rounds of message delivery that a failover needs.
const PASSES_MAX: usize = 50;
/// The id of the write that tests whether the PG has recovered.
const LAST_WRITE: u8 = 15;
/// The cache of live states is cleared at this size, to bound memory.
const KNOWN_MAX: usize = 20_000_000;

/// The drives that stay dead. Bit `n` stands for drive `n`.
#[derive(Clone, Copy)]
pub struct DeadDrives(u8);

impl DeadDrives {
    /// Returns no drive, each drive, and with replicas that are in sync also all drives but one.
    pub fn all(bounds: Bounds) -> impl Iterator<Item = Self> {
        let is_checked = move |dead: &Self| {
            dead.len() <= 1 || bounds.sync_changes.is_some() && dead.len() + 1 == bounds.drives
        };
        (0..1 << bounds.drives).map(Self).filter(is_checked)
    }

    fn contains(self, at: usize) -> bool {
        self.0 >> at & 1 == 1
    }

    fn len(self) -> usize {
        self.0.count_ones() as usize
    }

    fn iter(self) -> impl Iterator<Item = usize> {
        (0..DRIVES_MAX).filter(move |at| self.contains(*at))
    }
}

/// The quiescent states from which the PG is known to recover, for each set of dead drives.
#[derive(Default)]
pub struct Liveness([FixedSet<State>; 1 << DRIVES_MAX]);

impl Liveness {
    /// Checks that the PG recovers from `state`, with all drives and without each drive that it can
    /// afford to lose. The error lists the steps and the final violation.
    pub fn serves(&mut self, model: &mut Model, state: &State) -> Result<(), Vec<String>> {
        DeadDrives::all(model.bounds).try_for_each(|dead| self.serves_without(model, state, dead))
    }

    /// Checks that the PG recovers without the `dead` drives.
    pub fn serves_without(
        &mut self,
        model: &mut Model,
        state: &State,
        dead: DeadDrives,
    ) -> Result<(), Vec<String>> {
        if !can_lose(model, state, dead) {
            return Ok(());
        }
        let mut rest = FailureFreeRun { model, dead, steps: Vec::new() };
        let Err(error) = rest.begin(&mut self.0[usize::from(dead.0)], state) else { return Ok(()) };
        let steps = rest.steps;
        let dead = Vec::from_iter(dead.iter());
        let start = std::iter::once(format!("nothing fails from here on; dead drives: {dead:?}"));
        Err(start.chain(steps.iter().map(|step| model.describe(step))).chain([error]).collect())
    }
}

/// Returns the part of drive `at` on which [`Liveness::serves_without`] depends: its quiescent
/// state, and the inputs of `can_lose`.
pub fn view(model: &mut Model, state: &State, at: usize, dead: DeadDrives) -> (u32, [bool; 2], u64) {
    if dead.contains(at) {
        return (NONE, [false; 2], 0);
    }
    let newest = *model.world(state).entries.last().expect("there is one");
    let forgets = dead.iter().map(|of| EventId::Forget(of as u8));
    let step = |state, event_id| model.at(&state, at, event_id).unwrap_or(state);
    let rested = forgets.chain([EventId::Quiesce(newest)]).fold(*state, step);
    let peering = &model.drive(state, at).peering;
    (rested.drives[at], [peering.is_complete(), peering.is_confirmed()], peering.history().last())
}

/// Whether the PG should recover without the `dead` drives: a peering quorum of the last acting set
/// is alive or its only survivor is in sync, and a complete replica has the longest log.
/// Unconfirmed replicas count only if all are alive.
fn can_lose(model: &Model, state: &State, dead: DeadDrives) -> bool {
    let PgMapping { last_acting, in_sync, .. } = &**model.newest(state);
    let lives = |id: &&DriveId| !dead.contains(id.0.into());
    let peering = |id: &DriveId| &model.drive(state, usize::from(id.0)).peering;
    let live_drives: Vec<&DriveId> = last_acting.iter().filter(lives).collect();
    let best = live_drives.iter().map(|id| peering(id).history().last()).max();
    let has_all = |id: &&DriveId| peering(id).is_complete() && Some(peering(id).history().last()) == best;
    let confirmed = live_drives.iter().filter(|id| peering(id).is_confirmed()).count();
    let has_quorum =
        confirmed >= last_acting.len() - last_acting.len() / 2 || live_drives.len() == last_acting.len();
    let may_re_form = confirmed == 1 && matches!(live_drives[..], [survivor] if in_sync.contains(survivor));
    (has_quorum || may_re_form) && live_drives.into_iter().any(|id| has_all(&id))
}

/// A run of the model without failures.
struct FailureFreeRun<'a> {
    model: &'a mut Model,
    dead: DeadDrives,
    steps: Vec<Step>,
}

impl FailureFreeRun<'_> {
    /// Runs the PG with all its learners, with each learner alone, and with none.
    fn begin(&mut self, known: &mut FixedSet<State>, state: &State) -> Result<(), String> {
        let newest = self.newest(state);
        let mut state = *state;
        for dead in self.dead.iter() {
            state = self.model.without(&state, dead);
            for at in self.live_drives() {
                state = self.model.at(&state, at, EventId::Forget(dead as u8)).unwrap_or(state);
            }
        }
        let state = self.rest(&state, newest);
        self.follow(known, state)?;
        let entry = self.model.newest(&state).clone();
        let alone = entry.learners.iter().filter(|_| entry.learners.len() > 1).map(|id| vec![*id]);
        for learners in alone.chain((!entry.learners.is_empty()).then(Vec::new)) {
            let fewer = self.model.intern_mapping(PgMapping { learners, ..PgMapping::clone(&entry) });
            self.steps = vec![Step::World(WorldChange::Named(fewer))];
            let state = self.rest(&state, fewer);
            self.follow(known, state)?;
        }
        Ok(())
    }

    fn follow(&mut self, known: &mut FixedSet<State>, mut state: State) -> Result<(), String> {
        let mut passed = Vec::new();
        while !known.contains(&state) {
            if passed.len() > EPOCHS_MAX {
                return Err(format!("no convergence after {EPOCHS_MAX} epochs"));
            }
            passed.push(state);
            state = self.settle(state)?;
            let Some(entry) = self.next_entry(&state) else {
                self.try_write(state)?;
                break;
            };
            let named = WorldChange::Named(self.model.intern_mapping(entry));
            self.steps.push(Step::World(named));
            state = self.model.turn(&state, named);
        }
        if known.len() > KNOWN_MAX {
            *known = FixedSet::default();
        }
        known.extend(passed);
        Ok(())
    }

    fn newest(&self, state: &State) -> u32 {
        *self.model.world(state).entries.last().expect("there is one")
    }

    fn live_drives(&self) -> impl Iterator<Item = usize> + use<> {
        let dead = self.dead;
        (0..self.model.bounds.drives).filter(move |at| !dead.contains(*at))
    }

    /// Returns the state after all leases have expired, all writes are durable, and every drive has
    /// the newest mapping.
    fn rest(&mut self, state: &State, newest: u32) -> State {
        let mut state = self.model.turn(state, WorldChange::Named(newest));
        for at in self.live_drives() {
            state = self.model.at(&state, at, EventId::Quiesce(newest)).unwrap_or(state);
        }
        state
    }

    /// Delivers messages until no drive has any left to send.
    fn settle(&mut self, mut state: State) -> Result<State, String> {
        for _ in 0..PASSES_MAX {
            let before = state;
            let newest = self.newest(&state);
            state = self.rest(&state, newest);
            for at in self.live_drives() {
                for to in self.live_drives().filter(|to| *to != at) {
                    for event_id in due_between(self.model, &state, at, to) {
                        let Some(next) = self.model.at(&state, at, event_id) else { continue };
                        self.steps.push(Step::Drive(at, event_id));
                        state = self.model.check_safety(&next)?;
                        state = self.model.at(&state, at, EventId::Quiesce(newest)).unwrap_or(state);
                        state = self.model.check_safety(&state)?;
                    }
                }
            }
            if state == before {
                return Ok(state);
            }
        }
        Err(format!("no convergence after {PASSES_MAX} rounds of messages"))
    }

    /// Returns the next mapping that the control plane would commit, if any.
    fn next_entry(&self, state: &State) -> Option<PgMapping> {
        let newest = self.model.newest(state);
        let peering = &self.model.drive(state, usize::from(newest.primary.0)).peering;
        let map = self.map(state);
        if *map.pgs[0] != **newest {
            return Some(PgMapping::clone(&map.pgs[0]));
        }
        let progress = if self.dead.contains(newest.primary.0.into()) {
            None
        } else if let Some(best) = peering.fence_responses().better_primary() {
            Some(PgReport::SteppedDown(Some(best)))
        } else if peering.progress().needs_activation_report() {
            Some(PgReport::Activated)
        } else {
            Some(peering.progress().promotable_drives())
                .filter(|drives| !drives.is_empty())
                .map(PgReport::CaughtUp)
        };
        let needs_new_epoch = |at: usize| {
            DamagedLog::of(&self.model.drive(state, at).peering).is_some_and(DamagedLog::needs_new_epoch)
        };
        let progress =
            progress.or(self.live_drives().any(needs_new_epoch).then_some(PgReport::NeedsNewEpoch));
        let reported = progress.and_then(|progress| apply_report(&map, (PgId(0), newest.epoch, progress)));
        let pace = RebalanceLimits { primaries: 1, backfills: 1 };
        reported.or_else(|| plan_changes(&map, pace).pop()).map(|(_, entry)| entry)
    }

    /// Returns the map in which the control plane has marked the dead drives down.
    fn map(&self, state: &State) -> ClusterMap {
        let has_in_sync_set = self.model.bounds.sync_changes.is_some();
        let drive = |at: usize| {
            let incarnation = self.model.drive(state, at).incarnation;
            let (store, is_up) = (at.to_string(), has_in_sync_set || !self.dead.contains(at));
            (DriveId(at as u16), Drive { shards: 1, store, incarnation, is_up, ..Drive::default() })
        };
        let drives: BTreeMap<DriveId, Drive> = (0..self.model.bounds.drives).map(drive).collect();
        let pgs = vec![Arc::new(PgMapping::clone(self.model.newest(state)))];
        let map = ClusterMap { drives, pgs, ..ClusterMap::default() };
        if !has_in_sync_set {
            return map;
        }
        let lagging = map.drives.keys().copied().filter(|id| !map.pgs[0].in_sync.contains(id)).collect();
        let down = |at: usize| {
            let drive = DriveId(at as u16);
            DriveLiveness { drive, incarnation: map.drives[&drive].incarnation, is_up: false }
        };
        let changes = [
            MapChange::ReportSync(SyncReport { lagging, ..SyncReport::default() }),
            MapChange::SetLivenessOfDrives(self.dead.iter().map(down).collect()),
        ];
        changes.iter().try_fold(map.clone(), |map, change| map.apply(change)).expect("valid changes")
    }

    /// Writes to a converged PG, and checks that the write commits and reaches all replicas.
    fn try_write(&mut self, state: State) -> Result<(), String> {
        let entry = PgMapping::clone(self.model.newest(&state));
        let primary = usize::from(entry.primary.0);
        let taken = self.model.at(&state, primary, EventId::TakeWrite(LAST_WRITE));
        let Some(next) = taken.filter(|_| !self.dead.contains(primary)) else {
            return Err(format!("{primary} takes no write in {entry:?}"));
        };
        self.steps.push(Step::Drive(primary, EventId::TakeWrite(LAST_WRITE)));
        let mut state = self.settle(next)?;
        for member in entry.acting.iter().map(|id| usize::from(id.0)).filter(|at| !self.dead.contains(*at)) {
            state = self.model.grant(&state, member, primary).unwrap_or(state);
        }
        let state = self.model.check_safety(&state)?;
        let summary = self.model.summary(&state, primary);
        if !summary.has_lease || !summary.committed.ends_with(LAST_WRITE) {
            return Err(format!(
                "{primary} has no lease, or the write is not committed: {:?}",
                summary.committed
            ));
        }
        let last = self.model.drive(&state, primary).peering.history().last();
        let has_all = |id: &&DriveId| {
            let drive = self.model.drive(&state, usize::from(id.0));
            drive.peering.is_complete()
                && drive.peering.is_confirmed()
                && drive.peering.history().last() == last
        };
        // A drive that has just died is not replaced yet.
        let wanted = target_replicas(&self.map(&state)) - self.dead.len();
        let copies = entry.acting.iter().filter(has_all).count();
        if copies < wanted {
            return Err(format!("{copies} of {wanted} replicas are complete in {entry:?}"));
        }
        Ok(())
    }
}

/// Runs a healthy cluster until it is quiescent.
pub fn settle(model: &mut Model, state: State) -> State {
    FailureFreeRun { model, dead: DeadDrives(0), steps: Vec::new() }
        .settle(state)
        .expect("nothing is amiss yet")
}

/// Returns the events that the drive `from` can cause on the drive `at`.
fn due_between(model: &Model, state: &State, at: usize, from: usize) -> Vec<EventId> {
    let (summary, other) = (model.summary(state, at), model.summary(state, from));
    let envelope = other.envelopes[at];
    let receives = (envelope != NONE && other.epoch == summary.epoch).then_some(EventId::Receive(envelope));
    let (records, rows) = (other.records[at], other.rows[at]);
    let fetches = (usize::from(summary.wants) == from && records != NONE).then_some(EventId::Fetch(records));
    let copies = (summary.is_incomplete && rows != NONE).then_some(EventId::StartBackfill(rows));
    let log_end = other.log_end.filter(|_| summary.needs_catch_up_target && other.epoch == summary.epoch);
    receives.into_iter().chain(fetches).chain(copies).chain(log_end.map(EventId::LogEnd)).collect()
}
