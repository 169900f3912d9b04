//! The successors of one state.
//!
//! `closure` and `symbolic` take the same steps for sets of states, and must be changed together
//! with this file.

use crate::{
    drive::Fault,
    model::{Model, NONE, State, World},
    step::{EventId, Step, WorldChange},
};

impl Model {
    /// Appends all enabled steps and their resulting states to `next`.
    pub fn steps(&mut self, state: &State, next: &mut Vec<(Step, State)>) {
        let world = self.world(state).clone();
        let count = self.bounds.drives;
        for at in 0..count {
            self.learn(state, &world, at, next);
            self.steps_of(state, &world, at, next);
            for to in (0..count).filter(|to| *to != at) {
                self.steps_between(state, &world, (at, to), next);
            }
        }
    }

    /// A drive receives a mapping. The epoch is created now if no other drive has seen it.
    fn learn(&mut self, state: &State, world: &World, at: usize, next: &mut Vec<(Step, State)>) {
        let known = self.summary(state, at).epoch;
        for epoch in known.max(1)..=self.bounds.epochs {
            let named = world.entries.iter().find(|entry| self.entry(**entry).epoch == epoch);
            if let Some(entry) = named {
                let event_id = EventId::NewMapping(self.mapping_for(at, *entry));
                next.extend(self.at(state, at, event_id).map(|after| (Step::Drive(at, event_id), after)));
                continue;
            }
            for choice in self.bounds.choices() {
                // The primary may have restarted since the mapping was made.
                for incarnation in 1..=self.summary(state, choice.1.into()).incarnation {
                    let (after, entry) = self.name(state, epoch, choice, incarnation);
                    let event_id = EventId::NewMapping(self.mapping_for(at, entry));
                    next.extend(
                        self.at(&after, at, event_id).map(|after| (Step::Drive(at, event_id), after)),
                    );
                }
            }
        }
    }

    /// Creates an epoch, and returns the new state and the mapping's id.
    pub fn name(
        &mut self,
        state: &State,
        epoch: u32,
        (acting, primary): (u8, u8),
        incarnation: u8,
    ) -> (State, u32) {
        let after = self.turn(state, WorldChange::Epoch { epoch: epoch as u8, primary, acting, incarnation });
        let is_it = |entry: &&u32| self.entry(**entry).epoch == epoch;
        (after, *self.world(&after).entries.iter().find(is_it).expect("it was named"))
    }

    /// Returns the state after all leases that a drive has granted have expired.
    fn end_grants(&mut self, state: &State, of: usize) -> State {
        let mut state = *state;
        for primary in 0..self.bounds.drives {
            if self.summary(&state, primary).leases >> of & 1 == 1
                && self.bounds.fault != Fault::LeasesExpireEarly
            {
                state = self.at(&state, primary, EventId::LeaseExpired(of as u8)).unwrap_or(state);
            }
        }
        self.at(&state, of, EventId::GrantedLeasesExpired).unwrap_or(state)
    }

    fn steps_of(&mut self, state: &State, world: &World, at: usize, next: &mut Vec<(Step, State)>) {
        let summary = self.summary(state, at);
        let mut event_id = |model: &mut Self, event_id| {
            next.extend(model.at(state, at, event_id).map(|after| (Step::Drive(at, event_id), after)));
        };
        if summary.is_writing {
            event_id(self, EventId::Flush);
        }
        if summary.is_backfilling {
            event_id(self, EventId::FinishBackfill);
        }
        next.push((Step::Drive(at, EventId::GrantedLeasesExpired), self.end_grants(state, at)));
        if summary.is_active && world.writes < self.bounds.writes {
            let event_id = EventId::TakeWrite(world.writes + 1);
            let after = self.at(state, at, event_id).map(|after| self.turn(&after, WorldChange::Wrote));
            next.extend(after.map(|after| (Step::Drive(at, event_id), after)));
        }
        let newest = self.newest(state).clone();
        for change in self.in_sync_changes(state, at) {
            let mut after = *state;
            after.drives[at] = self.take_part(state.drives[at], change, &newest);
            if after.drives[at] != NONE {
                next.push((Step::World(change), self.turn(&after, change)));
            }
        }
        for &recovery in self.bounds.recoveries(world, &newest) {
            let event_id = EventId::Restart(recovery);
            let turn =
                WorldChange::Restarted { recovery, stopped_epoch: self.bounds.stopped_epoch(&summary) };
            let after = self.at(state, at, event_id).map(|after| self.turn(&after, turn));
            next.extend(after.map(|after| (Step::Drive(at, event_id), after)));
        }
        if summary.needs_activation_report && summary.epoch == self.newest(state).epoch {
            next.push((Step::World(WorldChange::Activated), self.turn(state, WorldChange::Activated)));
        }
    }

    fn steps_between(
        &mut self,
        state: &State,
        world: &World,
        (at, to): (usize, usize),
        next: &mut Vec<(Step, State)>,
    ) {
        let (summary, other) = (self.summary(state, at), self.summary(state, to));
        let envelope = summary.envelopes[to];
        if let Some(sent) = world.links.get(at * self.bounds.drives + to).copied() {
            let link = (at * self.bounds.drives + to) as u8;
            if envelope != NONE && envelope != sent {
                let turn = WorldChange::Sent { link, envelope };
                next.push((Step::World(turn), self.turn(state, turn)));
            }
            if sent != NONE && self.envelope(sent).message.epoch() <= other.epoch {
                let after = self.at(state, to, EventId::Receive(sent)).unwrap_or(*state);
                next.push((
                    Step::Drive(to, EventId::Receive(sent)),
                    self.turn(&after, WorldChange::Received(link)),
                ));
            }
        } else if envelope != NONE && summary.epoch == other.epoch {
            let event_id = EventId::Receive(envelope);
            next.extend(self.at(state, to, event_id).map(|after| (Step::Drive(to, event_id), after)));
        }
        let mut event_id = |model: &mut Self, event_id| {
            next.extend(model.at(state, at, event_id).map(|after| (Step::Drive(at, event_id), after)));
        };
        if other.late_fence != NONE && self.envelope(other.late_fence).message.epoch() == summary.epoch {
            event_id(self, EventId::Receive(other.late_fence));
        }
        if summary.is_peering {
            event_id(self, EventId::Forget(to as u8));
        }
        if let Some(end) =
            other.log_end.filter(|_| summary.needs_catch_up_target && summary.epoch == other.epoch)
        {
            event_id(self, EventId::LogEnd(end));
        }
        if self.bounds.copies && other.rows[at] != NONE {
            event_id(self, EventId::StartBackfill(other.rows[at]));
        }
        if usize::from(summary.wants) == to && other.records[at] != NONE {
            event_id(self, EventId::Fetch(other.records[at]));
        }
        if summary.is_replicating && summary.epoch < self.bounds.epochs && summary.leases >> to & 1 == 0 {
            next.extend(self.grant(state, to, at).map(|after| (Step::GrantLease { by: to, to: at }, after)));
        }
    }

    /// Returns the state after `by` has granted a lease to `to`, if that is its primary.
    pub fn grant(&mut self, state: &State, by: usize, to: usize) -> Option<State> {
        let (granting, primary) = (self.summary(state, by), self.summary(state, to));
        if usize::from(granting.grants_to) != to || granting.epoch != primary.epoch {
            return None;
        }
        let after = self.at(state, by, EventId::GrantLease).unwrap_or(*state);
        self.at(&after, to, EventId::LeaseGranted(by as u8))
    }
}
