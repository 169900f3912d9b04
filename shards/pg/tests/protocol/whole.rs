//! Explores all states of a [`Model`] without links, not one by one but as one set for each world.
//!
//! Invariant: the states are those that [`explore`](crate::explore::explore) finds, and the same is demanded of each. A world never comes back, so
//! each has its turn once, after all that lead to it, and is forgotten then. A demand is tried with one of all the nodes that look the same to it.

use std::{collections::BTreeMap, hash::Hash, rc::Rc};

use stria_base::FixedMap;

use crate::{
    calm::{self, Calm},
    closure::Closure,
    model::{Bounds, Model, NONE, State, View},
    sets::{Branch, EMPTY, END, Set},
    step::{Happens, Turn},
};

/// The memory that sets may take before those are dropped that no world waits with.
const BYTES_MAX: usize = 2 << 30;
/// How many worlds are explored between two lines about the progress.
const WORLDS_PER_LINE: usize = 200;

/// What is wrong, in words.
type Broken = Vec<String>;
/// Parts of a set, each with the number of its world.
type Parts = Rc<[(u32, Set)]>;

struct Whole {
    model: Model,
    closure: Closure,
    calm: Calm,
    /// The states by which each world is entered that has not had its turn, in the order of the turns.
    due: BTreeMap<([usize; 3], u32), Set>,
    /// The place in that order of the world whose turn it is.
    turn: [usize; 3],
}

/// Explores all states, and returns how many there are.
pub fn explore(bounds: Bounds) -> Result<u64, Broken> {
    assert!(!bounds.has_links, "with messages on their way a world comes back");
    let (model, first) = Model::new(bounds);
    let (closure, calm) = (Closure::new(), Calm::default());
    let mut whole = Whole { model, closure, calm, due: BTreeMap::new(), turn: [0; 3] };
    let nodes = first.nodes[..bounds.nodes].iter().rev();
    let set = nodes.fold(END, |rest, node| whole.closure.sets.of(vec![(*node, rest)]));
    whole.enter(&first, set);
    let (mut states, mut worlds) = (0, 0_usize);
    while let Some(((turn, world), set)) = whole.due.pop_first() {
        whole.turn = turn;
        states += whole.explore(&State { world, ..State::default() }, set)?;
        if whole.closure.bytes() > BYTES_MAX {
            whole.tidy();
        }
        worlds += 1;
        if worlds.is_multiple_of(WORLDS_PER_LINE) {
            let (due, nodes) = (whole.due.len(), whole.model.nodes_count());
            eprintln!(
                "{states} states of {worlds} worlds explored, {due} worlds wait, {nodes} different nodes"
            );
        }
    }
    Ok(states)
}

impl Whole {
    /// Notes that the world of `state` is entered with these rows of nodes.
    fn enter(&mut self, state: &State, set: Set) {
        if set == EMPTY {
            return;
        }
        let world = self.model.world(state);
        let entries = world.entries.iter().map(|entry| self.model.entry(*entry));
        let last_acting = entries.filter(|entry| entry.last_acting == entry.acting);
        let events = usize::from(world.writes + world.restarts) + world.seen.len() as usize;
        // Each step into another world raises this.
        let turn = [
            self.model.entry(world.entries[0]).epoch as usize,
            world.entries.len(),
            last_acting.count() + events,
        ];
        assert!(turn > self.turn, "a world comes back");
        let due = self.due.entry((turn, state.world)).or_insert(EMPTY);
        *due = self.closure.sets.union(*due, set);
    }

    /// Explores the world of `state`, which is entered with `set`. Returns how many states it has.
    fn explore(&mut self, state: &State, set: Set) -> Result<u64, Broken> {
        let all = self.closure.of(&mut self.model, state, set);
        let mut stays = EMPTY;
        for &(world, part) in self.show(*state, 0, all, &mut Showing::default())?.iter() {
            if world == state.world {
                stays = part;
            } else {
                self.enter(&State { world, ..*state }, part);
            }
        }
        for dead in (0..=self.model.bounds.nodes).rev() {
            let mut alike = Alike::default();
            let set = self.closure.sets.map(stays, &mut |at, node| {
                let mut state = *state;
                state.nodes[at] = node;
                alike.first(at, node, || calm::view(&mut self.model, &state, at, dead))
            });
            self.serves(*state, 0, set, dead)?;
        }
        self.leave(state, stays);
        self.name_epochs(state, stays);
        Ok(self.closure.sets.count(stays, &mut FixedMap::default()))
    }

    /// Does [`Model::show`] for a set that begins with the node `at`, behind the nodes of `state`.
    fn show(&mut self, state: State, at: usize, set: Set, showing: &mut Showing) -> Result<Parts, Broken> {
        if let Some(parts) = showing.done.get(&(state, set)) {
            return Ok(parts.clone());
        }
        let mut parts: BTreeMap<u32, Vec<Branch>> = BTreeMap::new();
        for &(node, rest) in self.closure.sets.branches(set).iter() {
            let mut state = state;
            state.nodes[at] = showing.alike.first(at, node, || self.model.view(node));
            for &(world, part) in self.show(state, at + 1, rest, showing)?.iter() {
                parts.entry(world).or_default().push((node, part));
            }
        }
        let parts: Parts = if set == END {
            Rc::new([(self.model.show(&state).map_err(|error| vec![error])?.world, END)])
        } else {
            parts.into_iter().map(|(world, part)| (world, self.closure.sets.of(part))).collect()
        };
        showing.done.insert((state, set), parts.clone());
        Ok(parts)
    }

    /// Demands that the group serves again from each row of a set that begins with the node `at`, behind the nodes of `state`.
    fn serves(&mut self, mut state: State, at: usize, set: Set, dead: usize) -> Result<(), Broken> {
        if set == END {
            return self.calm.serves_without(&mut self.model, &state, dead);
        }
        self.closure.sets.branches(set).iter().try_for_each(|&(node, rest)| {
            state.nodes[at] = node;
            self.serves(state, at + 1, rest, dead)
        })
    }

    /// The rows of a set after `change` at the node `at`; without those of which it makes `NONE`.
    fn at(&mut self, set: Set, at: usize, change: impl Fn(&mut Model, u32) -> u32) -> Set {
        let change = &mut |of, node| if of == at { change(&mut self.model, node) } else { node };
        self.closure.sets.map(set, change)
    }

    /// Takes the steps into other worlds that have the same epochs.
    fn leave(&mut self, state: &State, set: Set) {
        let (bounds, world) = (self.model.bounds, self.model.world(state).clone());
        let newest = self.model.newest(state).clone();
        for at in 0..bounds.nodes {
            let mut turns = Vec::new();
            if world.writes < bounds.writes {
                let write = Happens::TakeWrite(world.writes + 1);
                turns.push((Turn::Wrote, self.at(set, at, |model, node| model.after(node, write))));
            }
            for &recovery in bounds.recoveries(&world) {
                let restarted = self.at(set, at, |model, node| model.after(node, Happens::Restart(recovery)));
                turns.push((Turn::Restarted(recovery), restarted));
            }
            if newest.last_acting != newest.acting {
                let wants = |model: &mut Model, node| {
                    let facts = model.facts_of(node);
                    if facts.wants_served && facts.epoch == newest.epoch { node } else { NONE }
                };
                turns.push((Turn::Served, self.at(set, at, wants)));
            }
            for (turn, set) in turns {
                let next = self.model.turn(state, turn);
                self.enter(&next, set);
            }
        }
    }

    /// Takes the steps in which a node is the first to learn of an epoch.
    fn name_epochs(&mut self, state: &State, set: Set) {
        let (bounds, world) = (self.model.bounds, self.model.world(state).clone());
        let named: Vec<u32> = world.entries.iter().map(|entry| self.model.entry(*entry).epoch).collect();
        for epoch in (named[0]..=bounds.epochs).filter(|epoch| !named.contains(epoch)) {
            for (acting, primary) in bounds.choices() {
                for incarnation in 1..=world.restarts + 1 {
                    let has_started = |model: &mut Model, node| {
                        if model.facts_of(node).incarnation < incarnation { NONE } else { node }
                    };
                    let set = if incarnation == 1 { set } else { self.at(set, primary.into(), has_started) };
                    let (next, entry) = self.model.name(state, epoch, (acting, primary), incarnation);
                    for at in 0..bounds.nodes {
                        let learn = Happens::Learn(self.model.told(at, entry));
                        let learns = |model: &mut Model, node| {
                            if model.facts_of(node).epoch < epoch { model.after(node, learn) } else { NONE }
                        };
                        let set = self.at(set, at, learns);
                        self.enter(&next, set);
                    }
                }
            }
        }
    }

    /// Drops all sets but those with which worlds wait.
    fn tidy(&mut self) {
        let old = std::mem::replace(&mut self.closure, Closure::new()).sets;
        let mut done = FixedMap::default();
        for set in self.due.values_mut() {
            *set = self.closure.sets.take(&old, *set, &mut done);
        }
    }
}

/// What [`Whole::show`] remembers within one world.
#[derive(Default)]
struct Showing {
    alike: Alike<View>,
    done: FixedMap<(State, Set), Parts>,
}

/// For each node the first one in its place that looks the same.
struct Alike<V> {
    by_node: FixedMap<u32, u32>,
    by_view: FixedMap<(usize, V), u32>,
}

impl<V> Default for Alike<V> {
    fn default() -> Self {
        Self { by_node: FixedMap::default(), by_view: FixedMap::default() }
    }
}

impl<V: Eq + Hash> Alike<V> {
    fn first(&mut self, at: usize, node: u32, view: impl FnOnce() -> V) -> u32 {
        *self.by_node.entry(node).or_insert_with(|| *self.by_view.entry((at, view())).or_insert(node))
    }
}
