//! Several nodes, the links between them and the cluster's metadata: every state, and what becomes of it in a step.
//!
//! Invariant: a [`State`] is a row of small numbers, each of which stands for one value that the [`Model`] has kept. Equal states are equal rows,
//! so none is taken for another, and millions of them have room. A link has at most one message, and a grant is a token that ends at any
//! moment.
//!
//! What differs and can never matter is left out:
//! - An epoch that no node knows of changes nothing. So the metadata names it when the first node learns of it.
//! - An epoch that every node has passed is forgotten, unless one may still start anew.
//! - A primary counts on a grant until the node knows that gave it that it is over: with fewer grants it could only do less.
//! - Nobody grants in the last epoch, where no later primary waits for that. Its primary has to be right as if it had all grants.
//! - Only the primary of an epoch looks at more of its entry than who is primary. So only it is told, unless tails are
//!   discarded: an unconfirmed node looks whether it is still a member.
//! - Members hear which records count only where others copy their rows.
//! - Where nodes learn, all that are no members do from the beginning of an epoch: a learner to which nothing is sent is like a node that is
//!   none. That the group serves again is also demanded with each of them alone as learner, and with none.
//! - Whether the primary before has stopped matters only until the new one has begun, and the next epoch sets it anew. So who begins is told that
//!   it has.
//! - How far a copy has come is forgotten once it is complete. That number only forbids copies that reach less far, and the log does so now.

use std::rc::Rc;

use stria_base::FixedMap;
use stria_pg::protocol::{NodeId, PgMapping};

use crate::{
    calm,
    kept::Kept,
    node::{Event, Fault, Letter, Node, Recovery, Shown, Writes},
    step::{Happens, Step, Turn},
};

pub const NODES_MAX: usize = 4;
/// Stands for a value that is not there.
pub const NONE: u32 = u32::MAX;
/// More items than a drive has under way.
const ITEMS_MAX: usize = 32;

#[derive(Clone, Copy)]
pub struct Bounds {
    pub nodes: usize,
    pub epochs: u32,
    pub writes: u8,
    pub restarts: u8,
    /// Whether each epoch may have other members, or always has all nodes.
    pub any_members: bool,
    /// Whether nodes learn before they are members, and copy rows instead of getting records.
    pub copies: bool,
    /// Whether messages stay on their way while other things happen. Otherwise they arrive as they are sent, which leaves fewer states.
    pub has_links: bool,
    /// Whether a restart may discard the tail of the WAL. Any number of tails may be torn, and one
    /// may have been flushed and corrupted. Every epoch then has two members or more, because no
    /// protocol survives the corruption of the only copy.
    pub discards_tails: bool,
    pub fault: Fault,
}

impl Bounds {
    /// The members, as bits, and the primary that an epoch can have.
    pub fn choices(self) -> impl Iterator<Item = (u8, u8)> {
        let (count, all) = (self.nodes as u8, (1_u8 << self.nodes) - 1);
        let primaries =
            move |acting: u8| (0..count).filter(move |at| acting >> at & 1 == 1).map(move |at| (acting, at));
        (if self.any_members { 1 } else { all }..=all)
            .filter(move |acting| !self.discards_tails || acting.count_ones() > 1)
            .flat_map(primaries)
    }

    /// The ways in which a node can restart in `world`.
    pub fn recoveries(self, world: &World) -> &'static [Recovery] {
        const ALL: [Recovery; 4] =
            [Recovery::Clean, Recovery::Torn, Recovery::Corrupt(1), Recovery::Corrupt(2)];
        match () {
            () if world.restarts >= self.restarts => &[],
            () if !self.discards_tails => &ALL[..1],
            () if world.was_corrupted => &ALL[..2],
            () => &ALL,
        }
    }
}

/// The numbers of the nodes, and of everything else.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    pub nodes: [u32; NODES_MAX],
    pub world: u32,
}

impl State {
    pub fn hash(&self) -> u64 {
        let mix = |hash: u64, part: &u32| {
            (hash ^ u64::from(*part)).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29)
        };
        self.nodes.iter().chain([&self.world]).fold(1, mix)
    }
}

#[derive(Clone, PartialEq, Eq, Hash)]
pub struct World {
    /// What the cluster's metadata says of the epochs that nodes know of or may still learn of, the newest last.
    pub entries: Vec<u32>,
    /// The writes that clients were told of.
    pub seen: Writes,
    pub writes: u8,
    pub restarts: u8,
    pub was_corrupted: bool,
    /// The message from node `a` to node `b`, at `a * nodes + b`.
    pub links: Vec<u32>,
}

/// What is often asked of a node.
#[derive(Clone, Copy)]
pub struct Facts {
    /// The newest epoch that the node knows.
    pub epoch: u32,
    /// What it has to say to each node.
    pub letters: [u32; NODES_MAX],
    /// The records that each node can fetch here, and the rows that each can copy.
    pub records: [u32; NODES_MAX],
    pub rows: [u32; NODES_MAX],
    pub incarnation: u8,
    /// As primary: where its log ends.
    pub log_end: Option<u64>,
    pub needs_log_end: bool,
    /// A number that most steps raise.
    pub progress: u64,
    pub committed: Writes,
    pub counts_on: u8,
    /// The node whose log or rows it wants, or `u8::MAX`.
    pub wants: u8,
    /// Whom it would give a grant, or `u8::MAX`.
    pub grants_to: u8,
    pub takes_calls: bool,
    pub begins: bool,
    pub needs_grants: bool,
    pub may_answer: bool,
    pub wants_served: bool,
    pub is_partial: bool,
    pub is_sealing: bool,
    pub is_writing: bool,
    pub is_copying: bool,
}

/// All that [`Model::show`] looks at of a node.
#[derive(PartialEq, Eq, Hash)]
pub struct View {
    epoch: u32,
    /// The writes that it tells clients of, if it does.
    pub tells: Option<Writes>,
    lacks_rows: bool,
    may_answer: bool,
}

pub struct Model {
    pub bounds: Bounds,
    nodes: Kept<Node>,
    facts: Vec<Facts>,
    entries: Kept<PgMapping>,
    /// Each entry as all but its primary are told.
    outlines: Vec<u32>,
    letters: Kept<Letter>,
    shown: Kept<Shown>,
    worlds: Kept<World>,
    /// What became of each node after an event; `NONE` if that was impossible.
    changed: Vec<FixedMap<Happens, u32>>,
    turned: FixedMap<(u32, Turn), u32>,
}

impl Model {
    /// The model, and its first state: the first epoch has begun, and everything is quiet.
    pub fn new(bounds: Bounds) -> (Self, State) {
        let mut model = Self {
            bounds: Bounds { fault: Fault::None, ..bounds },
            nodes: Kept::new(),
            facts: Vec::new(),
            entries: Kept::new(),
            outlines: Vec::new(),
            letters: Kept::new(),
            shown: Kept::new(),
            worlds: Kept::new(),
            changed: Vec::new(),
            turned: FixedMap::default(),
        };
        let all: Vec<NodeId> = (0..bounds.nodes as u16).map(NodeId).collect();
        let entry = PgMapping {
            epoch: 1,
            incarnation: 1,
            acting: all.clone(),
            last_acting: all.clone(),
            ..PgMapping::default()
        };
        let entry = model.keep_entry(entry);
        let links = vec![NONE; if bounds.has_links { bounds.nodes * bounds.nodes } else { 0 }];
        let world = World {
            entries: vec![entry],
            seen: Writes::default(),
            writes: 0,
            restarts: 0,
            was_corrupted: false,
            links,
        };
        let mut first = State { world: model.worlds.keep(world).0, ..State::default() };
        for id in all {
            first.nodes[usize::from(id.0)] = model.keep(Node::new(id));
        }
        let first = calm::settle(&mut model, first);
        assert!(model.facts(&first, 0).takes_calls, "the first epoch begins");
        model.changed.iter_mut().for_each(FixedMap::clear);
        model.bounds.fault = bounds.fault;
        (model, first)
    }

    pub fn facts(&self, state: &State, at: usize) -> Facts {
        self.facts[state.nodes[at] as usize]
    }

    pub fn facts_of(&self, node: u32) -> &Facts {
        &self.facts[node as usize]
    }

    pub fn entry(&self, entry: u32) -> &PgMapping {
        self.entries.get(entry)
    }

    pub fn letter(&self, letter: u32) -> &Letter {
        self.letters.get(letter)
    }

    pub fn shown(&self, shown: u32) -> &Shown {
        self.shown.get(shown)
    }

    pub fn node(&self, state: &State, at: usize) -> &Rc<Node> {
        self.nodes.get(state.nodes[at])
    }

    pub fn world(&self, state: &State) -> &Rc<World> {
        self.worlds.get(state.world)
    }

    pub fn newest(&self, state: &State) -> &Rc<PgMapping> {
        self.entries
            .get(*self.world(state).entries.last().expect("the first epoch is there from the beginning"))
    }

    pub fn keep_entry(&mut self, entry: PgMapping) -> u32 {
        let outline = PgMapping { epoch: entry.epoch, primary: entry.primary, ..PgMapping::default() };
        let (number, is_new) = self.entries.keep(entry);
        if is_new {
            self.outlines.push(number);
            self.outlines[number as usize] = self.keep_entry(outline);
        }
        number
    }

    /// What a node is told of an entry.
    pub fn told(&self, at: usize, entry: u32) -> u32 {
        let is_primary = usize::from(self.entries.get(entry).primary.0) == at;
        if is_primary || self.bounds.discards_tails { entry } else { self.outlines[entry as usize] }
    }

    /// How many different nodes there were.
    pub fn nodes_count(&self) -> usize {
        self.nodes.len()
    }

    fn keep(&mut self, node: Node) -> u32 {
        let (number, is_new) = self.nodes.keep(node);
        if is_new {
            let node = self.nodes.get(number).clone();
            let group = &node.group;
            let [mut letters, mut records, mut rows] = [[NONE; NODES_MAX]; 3];
            for to in (0..self.bounds.nodes).filter(|to| *to != usize::from(node.me.0)) {
                let id = NodeId(to as u16);
                let said = node.letter_for(id, self.bounds.copies);
                letters[to] = said.map_or(NONE, |said| self.letters.keep(said).0);
                records[to] = node.records_for(id).map_or(NONE, |shown| self.shown.keep(shown).0);
                rows[to] = node.rows_for(id).map_or(NONE, |shown| self.shown.keep(shown).0);
            }
            let PgMapping { epoch, primary, .. } = *group.entry();
            let grants = group.clone().grant(primary, epoch) && primary != node.me;
            self.changed.push(FixedMap::default());
            self.facts.push(Facts {
                epoch,
                letters,
                records,
                rows,
                incarnation: node.incarnation as u8,
                log_end: group.log_end(),
                needs_log_end: group.needs_log_end(),
                progress: node.progress(),
                committed: node.committed(),
                counts_on: node.counts_on,
                wants: group.wants_log().map_or(u8::MAX, |(from, _)| from.0 as u8),
                grants_to: if grants { primary.0 as u8 } else { u8::MAX },
                takes_calls: group.takes_calls(),
                begins: group.begins(),
                needs_grants: group.needs_grants(),
                may_answer: group.may_answer(),
                wants_served: group.wants_served(),
                is_partial: node.is_partial,
                is_sealing: primary == node.me && !group.needs_grants(),
                is_writing: !node.under_way.is_empty(),
                is_copying: node.copying.is_some(),
            });
        }
        number
    }

    /// The state once a node has died: it is one that never heard of anything.
    pub fn without(&mut self, state: &State, dead: usize) -> State {
        let mut without = *state;
        without.nodes[dead] = self.keep(Node::new(NodeId(dead as u16)));
        without
    }

    /// The state after an event at one node; `None` when it is impossible or changes nothing.
    pub fn at(&mut self, state: &State, at: usize, happens: Happens) -> Option<State> {
        let before = state.nodes[at];
        let after = self.after(before, happens);
        let mut next = *state;
        next.nodes[at] = after;
        (after != NONE && after != before).then_some(next)
    }

    /// What becomes of a node after an event; `NONE` when that is impossible.
    pub fn after(&mut self, before: u32, happens: Happens) -> u32 {
        if let Some(after) = self.changed[before as usize].get(&happens) {
            return *after;
        }
        let after = match happens {
            Happens::Rest(entry) => self.rest(before, entry),
            _ => self.change(before, happens),
        };
        self.changed[before as usize].insert(happens, after);
        after
    }

    fn rest(&mut self, mut node: u32, entry: u32) -> u32 {
        let entry = self.told(usize::from(self.nodes.get(node).me.0), entry);
        let flushes = [Happens::Flush; ITEMS_MAX];
        let lose = (0..self.bounds.nodes as u8).map(Happens::GrantIsOver);
        let begin = lose.chain([Happens::GrantsAreOver]).chain(flushes).chain([Happens::Copied]);
        for happens in begin.chain(flushes).chain([Happens::Learn(entry)]).chain(flushes) {
            let after = self.after(node, happens);
            node = if after == NONE { node } else { after };
        }
        assert!(!self.facts[node as usize].is_writing, "more to write than expected");
        node
    }

    fn change(&mut self, before: u32, happens: Happens) -> u32 {
        let mut node = Node::clone(self.nodes.get(before));
        let id = |of: u8| NodeId(of.into());
        let event = match happens {
            Happens::Learn(entry) => Event::Learn(self.entries.get(entry)),
            Happens::Flush => Event::Flush,
            Happens::GrantsAreOver => Event::GrantsAreOver,
            Happens::Hear(letter) => Event::Hear(self.letters.get(letter)),
            Happens::Forget(of) => Event::Forget(id(of)),
            Happens::Fetch(from) => Event::Fetch(self.shown.get(from)),
            Happens::BeginToCopy(from) => Event::BeginToCopy(self.shown.get(from)),
            Happens::Copied => Event::Copied,
            Happens::TakeWrite(write) => Event::TakeWrite(write),
            Happens::Restart(recovery) => Event::Restart(recovery),
            Happens::LogEnd(end) => Event::LogEnd(end),
            Happens::Grant => Event::Grant,
            Happens::Granted(from) => Event::Granted(id(from)),
            Happens::GrantIsOver(from) => Event::GrantIsOver(id(from)),
            Happens::Rest(_) => unreachable!("several events"),
        };
        if !node.change(&event, self.bounds.fault) {
            return NONE;
        }
        if let Event::Hear(Letter { message, .. }) = event {
            // Otherwise there might be no end of different nodes, and of the memory that a set of them takes.
            let mut again = node.clone();
            again.change(&event, self.bounds.fault);
            assert!(again == node, "{message:?} changes {:?} when it comes once more", node.group);
        }
        self.keep(node)
    }

    /// The state after something changed beside the nodes.
    pub fn turn(&mut self, state: &State, turn: Turn) -> State {
        let world = match self.turned.get(&(state.world, turn)) {
            Some(world) => *world,
            None => {
                let mut world = World::clone(self.world(state));
                self.change_world(&mut world, turn);
                let (world, _) = self.worlds.keep(world);
                self.turned.insert((state.world, turn), world);
                world
            }
        };
        State { world, ..*state }
    }

    fn change_world(&mut self, world: &mut World, turn: Turn) {
        let newest = world.entries.len() - 1;
        let mut entry = PgMapping::clone(self.entries.get(world.entries[newest]));
        match turn {
            Turn::Epoch { epoch, primary, acting, incarnation } => {
                let is_later = |entry: &u32| self.entries.get(*entry).epoch > epoch.into();
                let place = world.entries.iter().position(is_later).unwrap_or(newest + 1);
                let before = self.entries.get(world.entries[place - 1]);
                let is_member = |at: &u16| acting >> at & 1 == 1;
                let acting: Vec<NodeId> = (0..NODES_MAX as u16).filter(is_member).map(NodeId).collect();
                let is_early = self.bounds.fault == Fault::ServedEarly;
                let last_acting = if is_early { &acting } else { &before.last_acting }.clone();
                let (epoch, primary, incarnation) =
                    (epoch.into(), NodeId(primary.into()), incarnation.into());
                let learns = |id: &NodeId| self.bounds.copies && !acting.contains(id);
                let learners = (0..self.bounds.nodes as u16).map(NodeId).filter(learns).collect();
                let entry = PgMapping {
                    epoch,
                    primary,
                    incarnation,
                    acting,
                    last_acting,
                    learners,
                    ..PgMapping::default()
                };
                world.entries.insert(place, self.keep_entry(entry));
            }
            Turn::Served => {
                entry.last_acting.clone_from(&entry.acting);
                world.entries[newest] = self.keep_entry(entry);
            }
            Turn::Wrote => world.writes += 1,
            Turn::Restarted(recovery) => {
                world.restarts += 1;
                world.was_corrupted |= matches!(recovery, Recovery::Corrupt(_));
            }
            Turn::Saw(writes) => world.seen = writes,
            Turn::Sent { link, letter } => world.links[usize::from(link)] = letter,
            Turn::Received(link) => world.links[usize::from(link)] = NONE,
            Turn::Passed(epoch) => {
                world.entries.retain(|entry| self.entries.get(*entry).epoch >= epoch.into());
            }
            Turn::Named(entry) => {
                (world.entries, world.writes, world.restarts) = (vec![entry], 0, 0);
                world.was_corrupted = false;
                world.links.fill(NONE);
            }
        }
    }

    /// What the demands look at of a node.
    pub fn view(&self, node: u32) -> View {
        let Facts { epoch, takes_calls, begins, is_partial, committed, may_answer, .. } =
            *self.facts_of(node);
        let may_answer = may_answer || takes_calls && epoch == self.bounds.epochs;
        // A new primary answers what waited in the epoch before.
        let tells = (takes_calls || begins || may_answer).then_some(committed);
        View { epoch, tells, lacks_rows: tells.is_some() && is_partial, may_answer }
    }

    /// Tells clients what primaries have committed. The error says what must not happen.
    pub fn show(&mut self, state: &State) -> Result<State, String> {
        let known = self.world(state).seen;
        let mut seen = known;
        for at in 0..self.bounds.nodes {
            let View { tells: Some(committed), lacks_rows, .. } = self.view(state.nodes[at]) else {
                continue;
            };
            if lacks_rows {
                return Err(format!("{at} takes calls, and lacks rows"));
            }
            if !committed.agrees(seen) {
                return Err(format!("{at} has committed writes {committed:?}, clients know {seen:?}"));
            }
            if committed.len() > seen.len() {
                seen = committed;
            }
        }
        let lacks = |at: &usize| {
            let View { may_answer, tells, .. } = self.view(state.nodes[*at]);
            may_answer && tells.is_some_and(|committed| committed.len() < seen.len())
        };
        match (0..self.bounds.nodes).find(lacks) {
            Some(at) => Err(format!("{at} answers, and lacks some of the writes {seen:?}")),
            None if seen == known => Ok(self.forget(state)),
            None => {
                let state = self.turn(state, Turn::Saw(seen));
                Ok(self.forget(&state))
            }
        }
    }

    /// Forgets the epochs that no node learns of any more.
    fn forget(&mut self, state: &State) -> State {
        let world = self.world(state);
        let passed = (0..self.bounds.nodes).map(|at| self.facts(state, at).epoch).min().unwrap_or(0);
        let is_open =
            world.restarts < self.bounds.restarts || self.entries.get(world.entries[0]).epoch >= passed;
        if is_open { *state } else { self.turn(state, Turn::Passed(passed as u8)) }
    }

    /// Says in words what happens in a step.
    pub fn describe(&self, step: &Step) -> String {
        match step {
            Step::Node(at, Happens::Learn(entry)) => format!("{at} learns {:?}", self.entries.get(*entry)),
            Step::Node(at, Happens::Hear(letter)) => {
                let Letter { from, message, .. } = &**self.letters.get(*letter);
                format!("{at} hears from {}: {message:?}", from.0)
            }
            Step::Node(at, Happens::Fetch(from)) => {
                format!("{at} fetches the log of {}", self.shown.get(*from).from.0)
            }
            Step::Node(at, Happens::BeginToCopy(from)) => {
                format!("{at} begins to copy the rows of {}", self.shown.get(*from).from.0)
            }
            Step::Node(at, happens) => format!("{at}: {happens:?}"),
            Step::World(Turn::Named(entry)) => format!("the metadata names {:?}", self.entries.get(*entry)),
            Step::World(turn) => format!("{turn:?}"),
            Step::Grant { by, to } => format!("{by} grants to {to}"),
        }
    }
}
