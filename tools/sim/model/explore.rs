//! Explicit-state exploration of a [`Model`]: breadth-first search and random walks.

use stria_base::Random;

use crate::{
    liveness::Liveness,
    model::{Bounds, Model, State},
};

/// Number of states between two progress messages.
const STATES_PER_LINE: usize = 2_000_000;

/// The result of a search, with the shortest trace to a violation.
pub struct Explored {
    pub states: usize,
    pub is_all: bool,
    pub violation: Option<Vec<String>>,
}

/// All states found so far, in breadth-first order.
struct Found {
    states: Vec<State>,
    /// The predecessor of each state.
    from: Vec<u32>,
    /// An open-addressing hash table of state indexes. `u32::MAX` marks a free slot.
    places: Vec<u32>,
}

impl Found {
    fn new(first: State) -> Self {
        let mut found = Self { states: Vec::new(), from: Vec::new(), places: vec![u32::MAX; 1 << 16] };
        found.add(first, 0);
        found
    }

    fn place(&self, state: &State) -> usize {
        let mut place = state.hash() as usize % self.places.len();
        while self.places[place] != u32::MAX && self.states[self.places[place] as usize] != *state {
            place = (place + 1) % self.places.len();
        }
        place
    }

    /// Adds a state and returns whether it is new.
    fn add(&mut self, state: State, from: usize) -> bool {
        let place = self.place(&state);
        if self.places[place] != u32::MAX {
            return false;
        }
        self.places[place] = self.states.len() as u32;
        self.states.push(state);
        self.from.push(from as u32);
        if self.states.len() > self.places.len() / 4 * 3 {
            let len = self.places.len() * 2;
            // Frees the old table before the new one is allocated.
            self.places = Vec::new();
            self.places = vec![u32::MAX; len];
            for nth in 0..self.states.len() {
                let place = self.place(&self.states[nth]);
                self.places[place] = nth as u32;
            }
        }
        true
    }

    /// Returns the trace that leads to the state `end`.
    fn trace(&self, model: &mut Model, end: usize) -> Vec<String> {
        let (mut at, mut names, mut next) = (end, Vec::new(), Vec::new());
        while at != 0 {
            let from = self.from[at] as usize;
            next.clear();
            model.steps(&self.states[from], &mut next);
            let leads = next.iter().find(|(_, next)| match model.check_safety(next) {
                Ok(source_log) => source_log == self.states[at],
                Err(_) => *next == self.states[at],
            });
            names.push(leads.map_or("(step not reproducible)".into(), |(step, _)| model.describe(step)));
            at = from;
        }
        names.reverse();
        names
    }
}

/// Explores up to `states_max` states breadth-first, and checks liveness from every `liveness_nth`
/// state.
pub fn explore(bounds: Bounds, states_max: usize, liveness_nth: usize) -> Explored {
    let (mut model, first) = Model::new(bounds);
    let (mut found, mut liveness, mut next, mut at) = (Found::new(first), Liveness::default(), Vec::new(), 0);
    while at < found.states.len() && found.states.len() < states_max {
        let state = found.states[at];
        if at.is_multiple_of(liveness_nth)
            && let Err(error) = liveness.serves(&mut model, &state)
        {
            let trace = found.trace(&mut model, at).into_iter().chain(error).collect();
            return Explored { states: found.states.len(), is_all: false, violation: Some(trace) };
        }
        next.clear();
        model.steps(&state, &mut next);
        for (_, next) in &next {
            let source_log = model.check_safety(next);
            found.add(*source_log.as_ref().unwrap_or(next), at);
            if let Err(error) = source_log {
                let mut trace = found.trace(&mut model, found.states.len() - 1);
                trace.push(error);
                return Explored { states: found.states.len(), is_all: false, violation: Some(trace) };
            }
        }
        at += 1;
        if at.is_multiple_of(STATES_PER_LINE) {
            let drives = model.drive_state_count();
            eprintln!(
                "{at} states explored, {} known, of {drives} different drive states",
                found.states.len()
            );
        }
    }
    Explored { states: found.states.len(), is_all: at == found.states.len(), violation: None }
}

/// Performs `walks` random walks of up to `steps` steps, each followed by a liveness check. Returns
/// the trace of the first violation.
pub fn random_walks(bounds: Bounds, walks: u64, steps: usize) -> Option<Vec<String>> {
    let mut random = Random::new(20_261_220);
    for _ in 0..walks {
        let (mut model, mut state) = Model::new(bounds);
        let (mut names, mut next) = (Vec::new(), Vec::new());
        for _ in 0..steps {
            next.clear();
            model.steps(&state, &mut next);
            let before = model.world(&state).clone();
            // New epochs and restarts are always enabled, so they are chosen rarely.
            next.retain(|(_, next)| {
                let world = model.world(next);
                let is_epoch = world.entries.len() > before.entries.len() && random.below(200) > 0;
                let is_restart = world.restarts > before.restarts && random.below(30) > 0;
                let is_sync_change = world.sync_changes > before.sync_changes && random.below(30) > 0;
                *next != state && !is_epoch && !is_restart && !is_sync_change
            });
            if next.is_empty() {
                continue;
            }
            let (step, next) = next[random.below(next.len())];
            names.push(model.describe(&step));
            match model.check_safety(&next) {
                Ok(source_log) => state = source_log,
                Err(error) => {
                    names.push(error);
                    return Some(names);
                }
            }
        }
        if let Err(error) = Liveness::default().serves(&mut model, &state) {
            names.extend(error);
            return Some(names);
        }
    }
    None
}
