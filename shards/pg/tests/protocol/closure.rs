//! All that nodes can do with each other while nothing changes beside them, for a set of states at once.
//!
//! Invariant: these are the steps of [`Model::steps`] that leave the world as it is, no more and no fewer; a test counts the states both ways.
//! The later nodes of a row do all they can before an earlier one takes its next step (saturation; Ciardo and others, 2001).

use std::{collections::BTreeMap, rc::Rc};

use stria_base::FixedMap;
use stria_pg::protocol::{PgMapping, epoch_of};

use crate::{
    kept::Kept,
    model::{Facts, Model, NONE, State},
    node::Fault,
    sets::{Branch, EMPTY, END, Set, Sets},
    step::Happens,
};

/// What the later nodes of a row get to see of the world and of the nodes before them.
#[derive(PartialEq, Eq, Hash)]
struct Around {
    /// What may happen to which of them.
    offers: Vec<(usize, Happens)>,
    /// How many writes clients know of.
    seen: u32,
    /// Bit `n`: the end of the grants of node `n` concerns a node before them.
    grants: u8,
}

/// A step that changes several nodes.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Joint {
    Grant { by: usize, to: usize, epoch: u32 },
    GrantsEnd(usize),
}

/// The sets, and what is known to follow from them.
pub struct Closure {
    pub sets: Sets,
    arounds: Kept<Around>,
    /// What is around the nodes behind one, given that node and what is around it.
    behind: FixedMap<(u32, u32), u32>,
    /// For each node whether [`Closure::close_last`] has come to it.
    marks: Vec<bool>,
    closed: FixedMap<(Set, u32), Set>,
    joined: FixedMap<Joint, FixedMap<Set, Set>>,
    offered: FixedMap<(Set, usize), Rc<[(Happens, Set)]>>,
}

impl Closure {
    pub fn new() -> Self {
        Self {
            sets: Sets::new(),
            arounds: Kept::new(),
            behind: FixedMap::default(),
            marks: Vec::new(),
            closed: FixedMap::default(),
            joined: FixedMap::default(),
            offered: FixedMap::default(),
        }
    }

    /// About how many bytes all this takes.
    pub fn bytes(&self) -> usize {
        let joined: usize = self.joined.values().map(FixedMap::len).sum();
        self.sets.bytes() + 100 * self.offered.len() + 24 * (self.closed.len() + self.behind.len() + joined)
    }

    /// All that follows from a set in the world of `state`. A primary that has committed more than clients know stops there: they are told first.
    pub fn of(&mut self, model: &mut Model, state: &State, set: Set) -> Set {
        let world = model.world(state);
        let learns = |at| world.entries.iter().map(move |entry| (at, *entry));
        let learns = (0..model.bounds.nodes).flat_map(learns);
        let offers = learns.map(|(at, entry)| (at, Happens::Learn(model.told(at, entry)))).collect();
        let (around, _) = self.arounds.keep(Around { offers, seen: world.seen.len(), grants: 0 });
        self.close(model, 0, set, around)
    }

    /// All that follows from a set that begins with the node `at`, while the nodes before it stay as they are.
    fn close(&mut self, model: &mut Model, at: usize, set: Set, around: u32) -> Set {
        if set <= END {
            return set;
        }
        if let Some(closed) = self.closed.get(&(set, around)) {
            return *closed;
        }
        let closed = if at + 1 == model.bounds.nodes {
            self.close_last(model, at, set, around)
        } else {
            self.close_first(model, at, set, around)
        };
        self.closed.insert((set, around), closed);
        self.closed.insert((closed, around), closed);
        closed
    }

    fn close_last(&mut self, model: &mut Model, at: usize, set: Set, around: u32) -> Set {
        let around = self.arounds.get(around);
        let (mut all, mut nth): (Vec<Branch>, _) = (Vec::new(), 0);
        let mut next: Vec<u32> = self.sets.branches(set).iter().map(|(node, _)| *node).collect();
        loop {
            self.marks.resize(model.nodes_count(), false);
            let is_new = |node: &u32| !std::mem::replace(&mut self.marks[*node as usize], true);
            all.extend(next.drain(..).filter(is_new).map(|node| (node, END)));
            let Some(&(node, _)) = all.get(nth) else { break };
            if !has_news(model, node, around) {
                alone(model, at, node, around, &mut next);
                next.extend(joints(model, at, node, around).map(|joint| join(model, at, node, joint)));
            }
            nth += 1;
        }
        all.iter().for_each(|(node, _)| self.marks[*node as usize] = false);
        self.sets.of(all)
    }

    fn close_first(&mut self, model: &mut Model, at: usize, set: Set, around: u32) -> Set {
        let mut done: FixedMap<u32, Set> = FixedMap::default();
        // Nodes that have come less far go first, so that few have their turn twice.
        let key = |model: &Model, node: u32| (model.facts_of(node).progress, node);
        let mut due: BTreeMap<(u64, u32), Set> =
            self.sets.branches(set).iter().map(|(node, rest)| (key(model, *node), *rest)).collect();
        while let Some(((_, node), rest)) = due.pop_first() {
            let behind = self.behind(model, at, node, around);
            let rest = self.close(model, at + 1, rest, behind);
            let before = done.get(&node).copied().unwrap_or(EMPTY);
            let all = self.sets.union(before, rest);
            if all == before {
                continue;
            }
            done.insert(node, all);
            for (next, rest) in self.steps(model, at, (node, rest), around) {
                let before = done.get(&next).copied().unwrap_or(EMPTY);
                if rest != EMPTY && rest != before {
                    let due = due.entry(key(model, next)).or_insert(EMPTY);
                    *due = self.sets.union(*due, rest);
                }
            }
        }
        self.sets.of(done.into_iter().collect())
    }

    /// What becomes of a branch by one step of its first node.
    fn steps(&mut self, model: &mut Model, at: usize, (node, rest): Branch, around: u32) -> Vec<Branch> {
        let (around, mut nodes) = (self.arounds.get(around), Vec::new());
        if has_news(model, node, around) {
            return Vec::new();
        }
        alone(model, at, node, around, &mut nodes);
        let mut next: Vec<Branch> = nodes.into_iter().map(|node| (node, rest)).collect();
        for joint in joints(model, at, node, around) {
            let after = join(model, at, node, joint);
            if after != NONE {
                let (change, done) = (&mut |at, node| join(model, at, node, joint), self.joined.entry(joint));
                next.push((after, self.sets.map_from(at + 1, rest, change, done.or_default())));
            }
        }
        for &(happens, rest) in self.offered(model, rest, at).iter() {
            next.extend(take(model, node, happens).map(|after| (after, rest)));
        }
        next
    }

    /// What the nodes of a set offer to the earlier node `to`, each with the rows in which they do.
    fn offered(&mut self, model: &Model, set: Set, to: usize) -> Rc<[(Happens, Set)]> {
        if let Some(offered) = self.offered.get(&(set, to)) {
            return offered.clone();
        }
        let mut parts: BTreeMap<Happens, Vec<Branch>> = BTreeMap::new();
        for &(node, rest) in self.sets.branches(set).iter() {
            for happens in offers(model, node, to) {
                parts.entry(happens).or_default().push((node, rest));
            }
            if rest != END {
                for &(happens, rest) in self.offered(model, rest, to).iter() {
                    parts.entry(happens).or_default().push((node, rest));
                }
            }
        }
        let offered: Rc<[_]> =
            parts.into_iter().map(|(happens, part)| (happens, self.sets.of(part))).collect();
        self.offered.insert((set, to), offered.clone());
        offered
    }

    /// What is around the nodes behind the node `at`.
    fn behind(&mut self, model: &Model, at: usize, node: u32, number: u32) -> u32 {
        if let Some(behind) = self.behind.get(&(node, number)) {
            return *behind;
        }
        let around = self.arounds.get(number);
        let is_primary = |to: usize, epoch: u32| {
            let names = |entry: &PgMapping| entry.epoch == epoch && usize::from(entry.primary.0) == to;
            around
                .offers
                .iter()
                .any(|(_, offer)| matches!(offer, Happens::Learn(entry) if names(model.entry(*entry))))
        };
        let mut all: Vec<_> = around.offers.iter().copied().filter(|(to, _)| *to > at).collect();
        for to in at + 1..model.bounds.nodes {
            // Offers that nobody can take would make equal surroundings look different.
            let is_of_use = |offer: &Happens| match offer {
                Happens::Fetch(shown) => is_primary(to, model.shown(*shown).epoch),
                _ => true,
            };
            all.extend(offers(model, node, to).filter(is_of_use).map(|offer| (to, offer)));
        }
        let grants = around.grants | 1 << at | counts_on(model, node);
        let (behind, _) = self.arounds.keep(Around { offers: all, seen: around.seen, grants });
        self.behind.insert((node, number), behind);
        behind
    }
}

/// Adds what the node `at` can become in one step without the nodes behind it.
fn alone(model: &mut Model, at: usize, node: u32, around: &Around, next: &mut Vec<u32>) {
    let Facts { is_writing, is_copying, is_sealing, .. } = *model.facts_of(node);
    let forgets =
        (0..model.bounds.nodes).filter(|of| is_sealing && *of != at).map(|of| Happens::Forget(of as u8));
    let own =
        forgets.chain(is_writing.then_some(Happens::Flush)).chain(is_copying.then_some(Happens::Copied));
    let offered = around.offers.iter().filter(|(to, _)| *to == at).map(|(_, happens)| *happens);
    own.chain(offered).for_each(|happens| next.extend(take(model, node, happens)));
}

/// The steps of several nodes in which the node `at` may be the first of the row that takes part.
fn joints(model: &Model, at: usize, node: u32, around: &Around) -> impl Iterator<Item = Joint> + use<> {
    let (epoch, nodes) = (model.facts_of(node).epoch, model.bounds.nodes);
    let ending = (1 << at | counts_on(model, node)) & !around.grants;
    let ends = (0..nodes).filter(move |of| ending >> of & 1 == 1).map(Joint::GrantsEnd);
    let others = if epoch < model.bounds.epochs { at + 1..nodes } else { 0..0 };
    let pairs = others.flat_map(move |other| [(at, other), (other, at)]);
    pairs.map(move |(by, to)| Joint::Grant { by, to, epoch }).chain(ends)
}

/// Whether a node has committed writes that clients are yet to be told of.
fn has_news(model: &Model, node: u32, around: &Around) -> bool {
    model.view(node).tells.is_some_and(|writes| writes.len() > around.seen)
}

/// Bit `n`: the node is told when the grants of node `n` end.
fn counts_on(model: &Model, node: u32) -> u8 {
    if model.bounds.fault == Fault::GrantsEndEarly { 0 } else { model.facts_of(node).counts_on }
}

/// What may happen to the node `to` because of this one.
fn offers(model: &Model, node: u32, to: usize) -> impl Iterator<Item = Happens> + use<> {
    let Facts { letters, records, rows, log_end, .. } = model.facts_of(node);
    let hears = (letters[to] != NONE).then_some(Happens::Hear(letters[to]));
    let fetches = (records[to] != NONE).then_some(Happens::Fetch(records[to]));
    let copies = (rows[to] != NONE && model.bounds.copies).then_some(Happens::BeginToCopy(rows[to]));
    let confirms = log_end.filter(|_| model.bounds.discards_tails).map(Happens::LogEnd);
    [hears, fetches, copies, confirms].into_iter().flatten()
}

/// What becomes of a node that takes an offer; `None` when it cannot, or nothing changes.
fn take(model: &mut Model, node: u32, happens: Happens) -> Option<u32> {
    let facts = model.facts_of(node);
    let can = match happens {
        Happens::Learn(entry) => model.entry(entry).epoch >= facts.epoch,
        Happens::Hear(letter) => model.letter(letter).message.epoch() == facts.epoch,
        Happens::Fetch(_) => facts.wants != u8::MAX,
        Happens::LogEnd(end) => facts.needs_log_end && epoch_of(end) == facts.epoch,
        Happens::BeginToCopy(rows) => {
            !facts.is_copying && !facts.is_writing && model.shown(rows).epoch == facts.epoch
        }
        _ => true,
    };
    can.then(|| model.after(node, happens)).filter(|after| *after != NONE && *after != node)
}

/// What becomes of the node `at` in a step of several; `NONE` when the step is impossible with it.
fn join(model: &mut Model, at: usize, node: u32, joint: Joint) -> u32 {
    let facts = model.facts_of(node);
    let (can, happens) = match joint {
        Joint::Grant { by, to, epoch } if at == by => {
            (facts.epoch == epoch && usize::from(facts.grants_to) == to, Happens::Grant)
        }
        Joint::Grant { by, to, epoch } if at == to => {
            let needs = facts.needs_grants && facts.counts_on >> by & 1 == 0;
            (facts.epoch == epoch && needs, Happens::Granted(by as u8))
        }
        Joint::GrantsEnd(of) if at == of => (true, Happens::GrantsAreOver),
        Joint::GrantsEnd(of) if counts_on(model, node) >> of & 1 == 1 => {
            (true, Happens::GrantIsOver(of as u8))
        }
        _ => return node,
    };
    if can { model.after(node, happens) } else { NONE }
}
