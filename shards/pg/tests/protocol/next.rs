//! All that can happen next in one state.
//!
//! Invariant: what is changed here is changed in `closure` and `whole` too, which take the same steps for sets of states.

use crate::{
    model::{Model, NONE, State, World},
    node::Fault,
    step::{Happens, Step, Turn},
};

impl Model {
    /// Everything that can happen next.
    pub fn steps(&mut self, state: &State, next: &mut Vec<(Step, State)>) {
        let world = self.world(state).clone();
        let count = self.bounds.nodes;
        for at in 0..count {
            self.learn(state, &world, at, next);
            self.steps_of(state, &world, at, next);
            for to in (0..count).filter(|to| *to != at) {
                self.steps_between(state, &world, (at, to), next);
            }
        }
    }

    /// A node learns of an epoch, which is named only now if no other node knows it.
    fn learn(&mut self, state: &State, world: &World, at: usize, next: &mut Vec<(Step, State)>) {
        let known = self.facts(state, at).epoch;
        for epoch in known.max(1)..=self.bounds.epochs {
            let named = world.entries.iter().find(|entry| self.entry(**entry).epoch == epoch);
            if let Some(entry) = named {
                let happens = Happens::Learn(self.told(at, *entry));
                next.extend(self.at(state, at, happens).map(|after| (Step::Node(at, happens), after)));
                continue;
            }
            for choice in self.bounds.choices() {
                // Its primary may have started anew since.
                for incarnation in 1..=self.facts(state, choice.1.into()).incarnation {
                    let (after, entry) = self.name(state, epoch, choice, incarnation);
                    let happens = Happens::Learn(self.told(at, entry));
                    next.extend(self.at(&after, at, happens).map(|after| (Step::Node(at, happens), after)));
                }
            }
        }
    }

    /// The state once the metadata has named an epoch, and its entry.
    pub fn name(
        &mut self,
        state: &State,
        epoch: u32,
        (acting, primary): (u8, u8),
        incarnation: u8,
    ) -> (State, u32) {
        let after = self.turn(state, Turn::Epoch { epoch: epoch as u8, primary, acting, incarnation });
        let is_it = |entry: &&u32| self.entry(**entry).epoch == epoch;
        (after, *self.world(&after).entries.iter().find(is_it).expect("it was named"))
    }

    /// The state once all grants of a node are over.
    fn end_grants(&mut self, state: &State, of: usize) -> State {
        let mut state = *state;
        for primary in 0..self.bounds.nodes {
            if self.facts(&state, primary).counts_on >> of & 1 == 1
                && self.bounds.fault != Fault::GrantsEndEarly
            {
                state = self.at(&state, primary, Happens::GrantIsOver(of as u8)).unwrap_or(state);
            }
        }
        self.at(&state, of, Happens::GrantsAreOver).unwrap_or(state)
    }

    fn steps_of(&mut self, state: &State, world: &World, at: usize, next: &mut Vec<(Step, State)>) {
        let facts = self.facts(state, at);
        let mut happens = |model: &mut Self, happens| {
            next.extend(model.at(state, at, happens).map(|after| (Step::Node(at, happens), after)));
        };
        if facts.is_writing {
            happens(self, Happens::Flush);
        }
        if facts.is_copying {
            happens(self, Happens::Copied);
        }
        next.push((Step::Node(at, Happens::GrantsAreOver), self.end_grants(state, at)));
        if facts.takes_calls && world.writes < self.bounds.writes {
            let happens = Happens::TakeWrite(world.writes + 1);
            let after = self.at(state, at, happens).map(|after| self.turn(&after, Turn::Wrote));
            next.extend(after.map(|after| (Step::Node(at, happens), after)));
        }
        for &recovery in self.bounds.recoveries(world) {
            let (happens, turn) = (Happens::Restart(recovery), Turn::Restarted(recovery));
            let after = self.at(state, at, happens).map(|after| self.turn(&after, turn));
            next.extend(after.map(|after| (Step::Node(at, happens), after)));
        }
        if facts.wants_served && facts.epoch == self.newest(state).epoch {
            next.push((Step::World(Turn::Served), self.turn(state, Turn::Served)));
        }
    }

    fn steps_between(
        &mut self,
        state: &State,
        world: &World,
        (at, to): (usize, usize),
        next: &mut Vec<(Step, State)>,
    ) {
        let (facts, other) = (self.facts(state, at), self.facts(state, to));
        let letter = facts.letters[to];
        if let Some(sent) = world.links.get(at * self.bounds.nodes + to).copied() {
            let link = (at * self.bounds.nodes + to) as u8;
            if letter != NONE && letter != sent {
                let turn = Turn::Sent { link, letter };
                next.push((Step::World(turn), self.turn(state, turn)));
            }
            if sent != NONE && self.letter(sent).message.epoch() <= other.epoch {
                let after = self.at(state, to, Happens::Hear(sent)).unwrap_or(*state);
                next.push((Step::Node(to, Happens::Hear(sent)), self.turn(&after, Turn::Received(link))));
            }
        } else if letter != NONE && facts.epoch == other.epoch {
            let happens = Happens::Hear(letter);
            next.extend(self.at(state, to, happens).map(|after| (Step::Node(to, happens), after)));
        }
        let mut happens = |model: &mut Self, happens| {
            next.extend(model.at(state, at, happens).map(|after| (Step::Node(at, happens), after)));
        };
        if facts.is_sealing {
            happens(self, Happens::Forget(to as u8));
        }
        if let Some(end) = other.log_end.filter(|_| facts.needs_log_end && facts.epoch == other.epoch) {
            happens(self, Happens::LogEnd(end));
        }
        if self.bounds.copies && other.rows[at] != NONE {
            happens(self, Happens::BeginToCopy(other.rows[at]));
        }
        if usize::from(facts.wants) == to && other.records[at] != NONE {
            happens(self, Happens::Fetch(other.records[at]));
        }
        if facts.needs_grants && facts.epoch < self.bounds.epochs && facts.counts_on >> to & 1 == 0 {
            next.extend(self.grant(state, to, at).map(|after| (Step::Grant { by: to, to: at }, after)));
        }
    }

    /// The state after a node granted something to the primary that it knows, if that is `to`.
    pub fn grant(&mut self, state: &State, by: usize, to: usize) -> Option<State> {
        let (granting, primary) = (self.facts(state, by), self.facts(state, to));
        if usize::from(granting.grants_to) != to || granting.epoch != primary.epoch {
            return None;
        }
        let after = self.at(state, by, Happens::Grant).unwrap_or(*state);
        self.at(&after, to, Happens::Granted(by as u8))
    }
}
