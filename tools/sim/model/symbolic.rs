//! Symbolic exploration of a [`Model`] with instant message delivery, using one decision diagram
//! per world.
//!
//! It finds the same states and checks the same properties as [`explore`](crate::explore::explore).
//! Worlds form an acyclic graph, so each is processed once, after all its predecessors, and is then
//! dropped. A property is checked on one representative of all drive states that look the same to
//! it.

use std::{collections::BTreeMap, hash::Hash, rc::Rc};

use stria_base::FixedMap;

use crate::{
    closure::Closure,
    liveness::{self, DeadDrives, Liveness},
    model::{Bounds, Model, NONE, State, View},
    sets::{Branch, EMPTY, END, Set},
    step::{EventId, WorldChange},
};

/// Memory limit in bytes above which unreferenced sets are garbage-collected.
const BYTES_MAX: usize = 2 << 30;
/// Number of worlds between two progress messages.
const WORLDS_PER_LINE: usize = 200;

/// The description of a violation.
type Violation = Vec<String>;
/// A partition of a set, with the world id of each part.
type Parts = Rc<[(u32, Set)]>;

struct SymbolicSearch {
    model: Model,
    closure: Closure,
    liveness: Liveness,
    /// The entry states of each unprocessed world, in topological order.
    due: BTreeMap<([usize; 3], u32), Set>,
    /// The rank of the world that is being processed.
    turn: [usize; 3],
}

/// Explores all states, and returns how many there are.
pub fn explore(bounds: Bounds) -> Result<u64, Violation> {
    assert!(!bounds.has_messages_in_flight, "with messages in flight the worlds form cycles");
    let (model, first) = Model::new(bounds);
    let (closure, liveness) = (Closure::new(), Liveness::default());
    let mut symbolic = SymbolicSearch { model, closure, liveness, due: BTreeMap::new(), turn: [0; 3] };
    let drives = first.drives[..bounds.drives].iter().rev();
    let set = drives.fold(END, |rest, drive| symbolic.closure.sets.of(vec![(*drive, rest)]));
    symbolic.enter(&first, set);
    let (mut states, mut worlds) = (0, 0_usize);
    while let Some(((turn, world), set)) = symbolic.due.pop_first() {
        symbolic.turn = turn;
        states += symbolic.explore(&State { world, ..State::default() }, set)?;
        if symbolic.closure.bytes() > BYTES_MAX {
            symbolic.tidy();
        }
        worlds += 1;
        if worlds.is_multiple_of(WORLDS_PER_LINE) {
            let (due, drives) = (symbolic.due.len(), symbolic.model.drive_state_count());
            eprintln!(
                "{states} states of {worlds} worlds explored, {due} worlds wait, {drives} different drive states"
            );
        }
    }
    Ok(states)
}

impl SymbolicSearch {
    /// Adds `set` to the entry states of the world of `state`.
    fn enter(&mut self, state: &State, set: Set) {
        if set == EMPTY {
            return;
        }
        let world = self.model.world(state);
        let entries = world.entries.iter().map(|entry| self.model.entry(*entry));
        let last_acting = entries.filter(|entry| entry.last_acting == entry.acting);
        let sync_events = 2 * world.sync_changes + u8::from(world.rejoining.is_none());
        let events = usize::from(world.writes + world.restarts + sync_events)
            + (world.seen.len() + world.lease_waits.count_ones()) as usize;
        // Every step into another world increases this rank.
        let turn = [
            self.model.entry(world.entries[0]).epoch as usize,
            world.entries.len(),
            last_acting.count() + events,
        ];
        assert!(turn > self.turn, "a world comes back");
        let due = self.due.entry((turn, state.world)).or_insert(EMPTY);
        *due = self.closure.sets.union(*due, set);
    }

    /// Explores the world of `state` from the entry states `set`. Returns its number of states.
    fn explore(&mut self, state: &State, set: Set) -> Result<u64, Violation> {
        let all = self.closure.of(&mut self.model, state, set);
        let mut stays = EMPTY;
        for &(world, part) in self.check_safety(*state, 0, all, &mut SafetyCache::default())?.iter() {
            if world == state.world {
                stays = part;
            } else {
                self.enter(&State { world, ..*state }, part);
            }
        }
        for dead in DeadDrives::all(self.model.bounds) {
            let mut representatives = Representatives::default();
            let set = self.closure.sets.map(stays, &mut |at, drive| {
                let mut state = *state;
                state.drives[at] = drive;
                representatives.first(at, drive, || liveness::view(&mut self.model, &state, at, dead))
            });
            self.serves(*state, 0, set, dead)?;
        }
        self.leave(state, stays);
        self.name_epochs(state, stays);
        Ok(self.closure.sets.count(stays, &mut FixedMap::default()))
    }

    /// Applies [`Model::check_safety`] to the tuples that consist of the first `at` drives of
    /// `state` and a tuple of `set`.
    fn check_safety(
        &mut self,
        state: State,
        at: usize,
        set: Set,
        showing: &mut SafetyCache,
    ) -> Result<Parts, Violation> {
        if let Some(parts) = showing.done.get(&(state, set)) {
            return Ok(parts.clone());
        }
        let mut parts: BTreeMap<u32, Vec<Branch>> = BTreeMap::new();
        for &(drive, rest) in self.closure.sets.branches(set).iter() {
            let mut state = state;
            state.drives[at] = showing.representatives.first(at, drive, || self.model.view(drive));
            for &(world, part) in self.check_safety(state, at + 1, rest, showing)?.iter() {
                parts.entry(world).or_default().push((drive, part));
            }
        }
        let parts: Parts = if set == END {
            Rc::new([(self.model.check_safety(&state).map_err(|error| vec![error])?.world, END)])
        } else {
            parts.into_iter().map(|(world, part)| (world, self.closure.sets.of(part))).collect()
        };
        showing.done.insert((state, set), parts.clone());
        Ok(parts)
    }

    /// Checks liveness for the tuples that consist of the first `at` drives of `state` and a tuple
    /// of `set`.
    fn serves(&mut self, mut state: State, at: usize, set: Set, dead: DeadDrives) -> Result<(), Violation> {
        if set == END {
            return self.liveness.serves_without(&mut self.model, &state, dead);
        }
        self.closure.sets.branches(set).iter().try_for_each(|&(drive, rest)| {
            state.drives[at] = drive;
            self.serves(state, at + 1, rest, dead)
        })
    }

    /// Applies `change` to drive `at` of every tuple. Tuples for which it returns `NONE` are
    /// dropped.
    fn at(&mut self, set: Set, at: usize, change: impl Fn(&mut Model, u32) -> u32) -> Set {
        let change = &mut |of, drive| if of == at { change(&mut self.model, drive) } else { drive };
        self.closure.sets.map(set, change)
    }

    /// Takes the steps into other worlds that have the same epochs.
    fn leave(&mut self, state: &State, set: Set) {
        let (bounds, world) = (self.model.bounds, self.model.world(state).clone());
        let newest = self.model.newest(state).clone();
        for at in 0..bounds.drives {
            let mut turns = Vec::new();
            if world.writes < bounds.writes {
                let write = EventId::TakeWrite(world.writes + 1);
                turns.push((WorldChange::Wrote, self.at(set, at, |model, drive| model.after(drive, write))));
            }
            for change in self.model.in_sync_changes(state, at) {
                turns
                    .push((change, self.at(set, at, |model, drive| model.take_part(drive, change, &newest))));
            }
            for &recovery in bounds.recoveries(&world, &newest) {
                for stopped_epoch in 0..=if bounds.reports_stops { bounds.epochs as u8 } else { 0 } {
                    let restarts = |model: &mut Model, drive| {
                        let is_reported = bounds.stopped_epoch(model.summary_of(drive)) == stopped_epoch;
                        if is_reported { model.after(drive, EventId::Restart(recovery)) } else { NONE }
                    };
                    turns.push((
                        WorldChange::Restarted { recovery, stopped_epoch },
                        self.at(set, at, restarts),
                    ));
                }
            }
            if newest.last_acting != newest.acting {
                let wants = |model: &mut Model, drive| {
                    let summary = model.summary_of(drive);
                    if summary.needs_activation_report && summary.epoch == newest.epoch {
                        drive
                    } else {
                        NONE
                    }
                };
                turns.push((WorldChange::Activated, self.at(set, at, wants)));
            }
            for (turn, set) in turns {
                let next = self.model.turn(state, turn);
                self.enter(&next, set);
            }
        }
    }

    /// Takes the steps in which a drive is the first to receive an epoch.
    fn name_epochs(&mut self, state: &State, set: Set) {
        let (bounds, world) = (self.model.bounds, self.model.world(state).clone());
        let named: Vec<u32> = world.entries.iter().map(|entry| self.model.entry(*entry).epoch).collect();
        for epoch in (named[0]..=bounds.epochs).filter(|epoch| !named.contains(epoch)) {
            for (acting, primary) in bounds.choices() {
                for incarnation in 1..=world.restarts + 1 {
                    let has_started = |model: &mut Model, drive| {
                        if model.summary_of(drive).incarnation < incarnation { NONE } else { drive }
                    };
                    let set = if incarnation == 1 { set } else { self.at(set, primary.into(), has_started) };
                    let (next, entry) = self.model.name(state, epoch, (acting, primary), incarnation);
                    for at in 0..bounds.drives {
                        let learn = EventId::NewMapping(self.model.mapping_for(at, entry));
                        let learns = |model: &mut Model, drive| {
                            if model.summary_of(drive).epoch < epoch {
                                model.after(drive, learn)
                            } else {
                                NONE
                            }
                        };
                        let set = self.at(set, at, learns);
                        self.enter(&next, set);
                    }
                }
            }
        }
    }

    /// Frees all sets except the entry states of unprocessed worlds.
    fn tidy(&mut self) {
        let old = std::mem::replace(&mut self.closure, Closure::new()).sets;
        let mut done = FixedMap::default();
        for set in self.due.values_mut() {
            *set = self.closure.sets.take(&old, *set, &mut done);
        }
    }
}

/// The caches of [`SymbolicSearch::check_safety`] within one world.
#[derive(Default)]
struct SafetyCache {
    representatives: Representatives<View>,
    done: FixedMap<(State, Set), Parts>,
}

/// Maps each drive state to the first one at its position that has the same view.
struct Representatives<V> {
    by_drive: FixedMap<u32, u32>,
    by_view: FixedMap<(usize, V), u32>,
}

impl<V> Default for Representatives<V> {
    fn default() -> Self {
        Self { by_drive: FixedMap::default(), by_view: FixedMap::default() }
    }
}

impl<V: Eq + Hash> Representatives<V> {
    fn first(&mut self, at: usize, drive: u32, view: impl FnOnce() -> V) -> u32 {
        *self.by_drive.entry(drive).or_insert_with(|| *self.by_view.entry((at, view())).or_insert(drive))
    }
}
