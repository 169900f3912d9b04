//! Whether a placement group serves again, once nothing fails any more; also without one node, which is dead for good.
//!
//! Invariant: from then on all other nodes are up, messages arrive, grants run out, and the metadata says what `stria_placement` answers to what
//! the primary reports. A group serves again when a new write counts, its primary may answer, and as many members as there should be have
//! everything.

use std::{collections::BTreeMap, sync::Arc};

use stria_base::{FixedSet, PgId};
use stria_pg::protocol::{NodeId, PgMapping};
use stria_placement::{
    ClusterMap, Node, PgReport, RebalanceLimits, apply_report, plan_changes, target_replicas,
};

use crate::{
    model::{Model, NODES_MAX, NONE, State},
    step::{Happens, Step, Turn},
};

/// More epochs than a group needs to come to rest.
const EPOCHS_MAX: usize = 20;
/// More passes over all links than a takeover needs.
const PASSES_MAX: usize = 50;
/// The write by which the group is tried.
const LAST_WRITE: u8 = 15;
/// The number of known states after which they are forgotten, to save memory.
const KNOWN_MAX: usize = 20_000_000;

/// States without grants and writes under way from which a group serves again, for each node that may be dead; the last ones for none.
#[derive(Default)]
pub struct Calm([FixedSet<State>; NODES_MAX + 1]);

impl Calm {
    /// Follows a group from `state` until it serves again: with all nodes, and without each one that others can replace. The error has the steps,
    /// and what is wrong in the end.
    pub fn serves(&mut self, model: &mut Model, state: &State) -> Result<(), Vec<String>> {
        (0..=model.bounds.nodes).rev().try_for_each(|dead| self.serves_without(model, state, dead))
    }

    /// The same for one node that is dead; the number of nodes stands for none.
    pub fn serves_without(
        &mut self,
        model: &mut Model,
        state: &State,
        dead: usize,
    ) -> Result<(), Vec<String>> {
        if !can_lose(model, state, dead) {
            return Ok(());
        }
        let mut rest = Rest { model, dead, steps: Vec::new() };
        let Err(error) = rest.begin(&mut self.0[dead], state) else { return Ok(()) };
        let steps = rest.steps;
        let calm =
            if dead == model.bounds.nodes { String::new() } else { format!(", and node {dead} is dead") };
        let calm = std::iter::once(format!("nothing fails from here on{calm}"));
        Err(calm.chain(steps.iter().map(|step| model.describe(step))).chain([error]).collect())
    }
}

/// All that [`Calm::serves_without`] depends on of the node `at`: what becomes of it at rest, and what `can_lose` asks.
pub fn view(model: &mut Model, state: &State, at: usize, dead: usize) -> (u32, [bool; 2], u64) {
    if at == dead {
        return (NONE, [false; 2], 0);
    }
    let newest = *model.world(state).entries.last().expect("there is one");
    let forgets = (dead < model.bounds.nodes).then_some(Happens::Forget(dead as u8));
    let step = |state, happens| model.at(&state, at, happens).unwrap_or(state);
    let rested = forgets.into_iter().chain([Happens::Rest(newest)]).fold(*state, step);
    let group = &model.node(state, at).group;
    (rested.nodes[at], [group.is_whole(), group.is_confirmed()], group.log().last())
}

/// Whether a group can serve without the node `dead`: enough of those who served last live, and one that has all rows has no less than they.
/// An unconfirmed node counts only if all of them live.
fn can_lose(model: &Model, state: &State, dead: usize) -> bool {
    let last_acting = &model.newest(state).last_acting;
    let lives = |id: &&NodeId| usize::from(id.0) != dead;
    let group = |id: &NodeId| &model.node(state, usize::from(id.0)).group;
    let living: Vec<&NodeId> = last_acting.iter().filter(lives).collect();
    let best = living.iter().map(|id| group(id).log().last()).max();
    let has_all = |id: &&NodeId| group(id).is_whole() && Some(group(id).log().last()) == best;
    let confirmed = living.iter().filter(|id| group(id).is_confirmed()).count();
    let has_quorum =
        confirmed >= last_acting.len() - last_acting.len() / 2 || living.len() == last_acting.len();
    has_quorum && living.into_iter().any(|id| has_all(&id))
}

/// What follows when nothing fails any more.
struct Rest<'a> {
    model: &'a mut Model,
    /// The node that is dead for good, or the number of nodes for none.
    dead: usize,
    steps: Vec<Step>,
}

impl Rest<'_> {
    /// Follows a group with the learners that it has, with each of them alone, and with none.
    fn begin(&mut self, known: &mut FixedSet<State>, state: &State) -> Result<(), String> {
        let newest = self.newest(state);
        let mut state = *state;
        if self.dead < self.model.bounds.nodes {
            state = self.model.without(&state, self.dead);
            for at in self.living() {
                state = self.model.at(&state, at, Happens::Forget(self.dead as u8)).unwrap_or(state);
            }
        }
        let state = self.rest(&state, newest);
        self.follow(known, state)?;
        let entry = self.model.newest(&state).clone();
        let alone = entry.learners.iter().filter(|_| entry.learners.len() > 1).map(|id| vec![*id]);
        for learners in alone.chain((!entry.learners.is_empty()).then(Vec::new)) {
            let fewer = self.model.keep_entry(PgMapping { learners, ..PgMapping::clone(&entry) });
            self.steps = vec![Step::World(Turn::Named(fewer))];
            let state = self.rest(&state, fewer);
            self.follow(known, state)?;
        }
        Ok(())
    }

    fn follow(&mut self, known: &mut FixedSet<State>, mut state: State) -> Result<(), String> {
        let mut passed = Vec::new();
        while !known.contains(&state) {
            if passed.len() > EPOCHS_MAX {
                return Err(format!("no rest after {EPOCHS_MAX} epochs"));
            }
            passed.push(state);
            state = self.settle(state)?;
            let Some(entry) = self.next_entry(&state) else {
                self.try_write(state)?;
                break;
            };
            let named = Turn::Named(self.model.keep_entry(entry));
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

    fn living(&self) -> impl Iterator<Item = usize> + use<> {
        let dead = self.dead;
        (0..self.model.bounds.nodes).filter(move |at| *at != dead)
    }

    /// The state once no grant lasts, all that was written is on stable media, and every node knows the newest entry.
    fn rest(&mut self, state: &State, newest: u32) -> State {
        let mut state = self.model.turn(state, Turn::Named(newest));
        for at in self.living() {
            state = self.model.at(&state, at, Happens::Rest(newest)).unwrap_or(state);
        }
        state
    }

    /// Lets everything arrive that nodes have to say, until they have nothing more to say.
    fn settle(&mut self, mut state: State) -> Result<State, String> {
        for _ in 0..PASSES_MAX {
            let before = state;
            let newest = self.newest(&state);
            state = self.rest(&state, newest);
            for at in self.living() {
                for to in self.living().filter(|to| *to != at) {
                    for happens in due_between(self.model, &state, at, to) {
                        let Some(next) = self.model.at(&state, at, happens) else { continue };
                        self.steps.push(Step::Node(at, happens));
                        state = self.model.show(&next)?;
                        state = self.model.at(&state, at, Happens::Rest(newest)).unwrap_or(state);
                        state = self.model.show(&state)?;
                    }
                }
            }
            if state == before {
                return Ok(state);
            }
        }
        Err(format!("no rest after {PASSES_MAX} passes over all links"))
    }

    /// What the metadata says next of the group. `None` when nothing is to change.
    fn next_entry(&self, state: &State) -> Option<PgMapping> {
        let newest = self.model.newest(state);
        let group = &self.model.node(state, usize::from(newest.primary.0)).group;
        let map = self.map(state);
        let progress = if usize::from(newest.primary.0) == self.dead {
            None
        } else if let Some(best) = group.gives_way_to() {
            Some(PgReport::SteppedDown(Some(best)))
        } else if group.wants_served() {
            Some(PgReport::Activated)
        } else {
            Some(group.followers()).filter(|nodes| !nodes.is_empty()).map(PgReport::CaughtUp)
        };
        let reported = progress.and_then(|progress| apply_report(&map, (PgId(0), newest.epoch, progress)));
        let pace = RebalanceLimits { primaries: 1, backfills: 1 };
        reported.or_else(|| plan_changes(&map, pace, &Default::default()).pop()).map(|(_, entry)| entry)
    }

    fn map(&self, state: &State) -> ClusterMap {
        let node = |at: usize| {
            let incarnation = self.model.node(state, at).incarnation;
            let (store, is_up) = (at.to_string(), at != self.dead);
            (NodeId(at as u16), Node { cores: 1, store, incarnation, is_up, ..Node::default() })
        };
        let nodes: BTreeMap<NodeId, Node> = (0..self.model.bounds.nodes).map(node).collect();
        let pgs = vec![Arc::new(PgMapping::clone(self.model.newest(state)))];
        ClusterMap { nodes, pgs, ..ClusterMap::default() }
    }

    /// Writes to a group at rest, and demands that the write counts and that all members have it.
    fn try_write(&mut self, state: State) -> Result<(), String> {
        let entry = PgMapping::clone(self.model.newest(&state));
        let primary = usize::from(entry.primary.0);
        let taken = self.model.at(&state, primary, Happens::TakeWrite(LAST_WRITE));
        let Some(next) = taken.filter(|_| primary != self.dead) else {
            return Err(format!("{primary} takes no write in {entry:?}"));
        };
        self.steps.push(Step::Node(primary, Happens::TakeWrite(LAST_WRITE)));
        let mut state = self.settle(next)?;
        for member in entry.acting.iter().map(|id| usize::from(id.0)).filter(|at| *at != self.dead) {
            state = self.model.grant(&state, member, primary).unwrap_or(state);
        }
        let state = self.model.show(&state)?;
        let facts = self.model.facts(&state, primary);
        if !facts.may_answer || !facts.committed.ends_with(LAST_WRITE) {
            return Err(format!(
                "{primary} does not answer, or the write does not count: {:?}",
                facts.committed
            ));
        }
        let last = self.model.node(&state, primary).group.log().last();
        let has_all = |id: &&NodeId| {
            let node = self.model.node(&state, usize::from(id.0));
            node.group.is_whole() && node.group.is_confirmed() && node.group.log().last() == last
        };
        // Nobody takes the place of a node that died a moment ago.
        let is_one_dead = self.dead < self.model.bounds.nodes;
        let wanted = target_replicas(&self.map(&state)) - usize::from(is_one_dead);
        let copies = entry.acting.iter().filter(has_all).count();
        if copies < wanted {
            return Err(format!("{copies} nodes have everything, and {wanted} should, in {entry:?}"));
        }
        Ok(())
    }
}

/// Lets a cluster settle in which nothing is amiss.
pub fn settle(model: &mut Model, state: State) -> State {
    let dead = model.bounds.nodes;
    Rest { model, dead, steps: Vec::new() }.settle(state).expect("nothing is amiss yet")
}

/// What happens at a node because of another one.
fn due_between(model: &Model, state: &State, at: usize, from: usize) -> Vec<Happens> {
    let (facts, other) = (model.facts(state, at), model.facts(state, from));
    let letter = other.letters[at];
    let hears = (letter != NONE && other.epoch == facts.epoch).then_some(Happens::Hear(letter));
    let (records, rows) = (other.records[at], other.rows[at]);
    let fetches = (usize::from(facts.wants) == from && records != NONE).then_some(Happens::Fetch(records));
    let copies = (facts.is_partial && rows != NONE).then_some(Happens::BeginToCopy(rows));
    let log_end = other.log_end.filter(|_| facts.needs_log_end && other.epoch == facts.epoch);
    hears.into_iter().chain(fetches).chain(copies).chain(log_end.map(Happens::LogEnd)).collect()
}
