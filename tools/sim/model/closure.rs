//! Computes all states that are reachable from a set of states while the
//! [`World`](crate::model::World) stays the same.
//!
//! These are exactly the steps of [`Model::steps`] that do not change the world; a test compares
//! the state counts of both. The algorithm is saturation (Ciardo et al., 2001): the later drives of
//! a state tuple reach their fixed point before an earlier drive takes its next step.

use std::{collections::BTreeMap, rc::Rc};

use stria_base::FixedMap;
use stria_pg::peering::{PgMapping, epoch_of};

use crate::{
    drive::Fault,
    interner::Interner,
    model::{DriveSummary, Model, NONE, State},
    sets::{Branch, EMPTY, END, Set, Sets},
    step::EventId,
};

/// The part of the world and of the earlier drives in a tuple that the later drives can observe.
#[derive(PartialEq, Eq, Hash)]
struct Context {
    /// The events that are enabled, each with the drive to which it applies.
    offers: Vec<(usize, EventId)>,
    /// Number of writes that clients have observed.
    seen: u32,
    /// Bit `n` is set if the expiry of drive `n`'s leases involves an earlier drive.
    grants: u8,
}

/// A step that changes several drives.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum JointStep {
    GrantLease { by: usize, to: usize, epoch: u32 },
    LeasesExpire(usize),
}

/// The decision diagrams, and the caches of operations on them.
pub struct Closure {
    pub sets: Sets,
    contexts: Interner<Context>,
    /// The context of the later drives, given one drive and its own context.
    behind: FixedMap<(u32, u32), u32>,
    /// The drive states that [`Closure::close_last`] has visited.
    marks: Vec<bool>,
    closed: FixedMap<(Set, u32), Set>,
    joined: FixedMap<JointStep, FixedMap<Set, Set>>,
    offered: FixedMap<(Set, usize), Rc<[(EventId, Set)]>>,
}

impl Closure {
    pub fn new() -> Self {
        Self {
            sets: Sets::new(),
            contexts: Interner::new(),
            behind: FixedMap::default(),
            marks: Vec::new(),
            closed: FixedMap::default(),
            joined: FixedMap::default(),
            offered: FixedMap::default(),
        }
    }

    /// Returns the approximate memory use in bytes.
    pub fn bytes(&self) -> usize {
        let joined: usize = self.joined.values().map(FixedMap::len).sum();
        self.sets.bytes() + 100 * self.offered.len() + 24 * (self.closed.len() + self.behind.len() + joined)
    }

    /// Returns all states reachable from `set` in the world of `state`. A primary that has
    /// committed writes which clients have not observed takes no further step, because their
    /// acknowledgement changes the world.
    pub fn of(&mut self, model: &mut Model, state: &State, set: Set) -> Set {
        let world = model.world(state);
        let learns = |at| world.entries.iter().map(move |entry| (at, *entry));
        let learns = (0..model.bounds.drives).flat_map(learns);
        let offers =
            learns.map(|(at, entry)| (at, EventId::NewMapping(model.mapping_for(at, entry)))).collect();
        let (context, _) = self.contexts.intern(Context { offers, seen: world.seen.len(), grants: 0 });
        self.close(model, 0, set, context)
    }

    /// Returns the closure of a set of tuples that start at drive `at`, with the earlier drives
    /// fixed.
    fn close(&mut self, model: &mut Model, at: usize, set: Set, context: u32) -> Set {
        if set <= END {
            return set;
        }
        if let Some(closed) = self.closed.get(&(set, context)) {
            return *closed;
        }
        let closed = if at + 1 == model.bounds.drives {
            self.close_last(model, at, set, context)
        } else {
            self.close_first(model, at, set, context)
        };
        self.closed.insert((set, context), closed);
        self.closed.insert((closed, context), closed);
        closed
    }

    fn close_last(&mut self, model: &mut Model, at: usize, set: Set, context: u32) -> Set {
        let context = self.contexts.get(context);
        let (mut all, mut nth): (Vec<Branch>, _) = (Vec::new(), 0);
        let mut next: Vec<u32> = self.sets.branches(set).iter().map(|(drive, _)| *drive).collect();
        loop {
            self.marks.resize(model.drive_state_count(), false);
            let is_new = |drive: &u32| !std::mem::replace(&mut self.marks[*drive as usize], true);
            all.extend(next.drain(..).filter(is_new).map(|drive| (drive, END)));
            let Some(&(drive, _)) = all.get(nth) else { break };
            if !has_unobserved_writes(model, drive, context) {
                alone(model, at, drive, context, &mut next);
                next.extend(joints(model, at, drive, context).map(|joint| join(model, at, drive, joint)));
            }
            nth += 1;
        }
        all.iter().for_each(|(drive, _)| self.marks[*drive as usize] = false);
        self.sets.of(all)
    }

    fn close_first(&mut self, model: &mut Model, at: usize, set: Set, context: u32) -> Set {
        let mut done: FixedMap<u32, Set> = FixedMap::default();
        // Less advanced states go first, so that few are processed twice.
        let key = |model: &Model, drive: u32| (model.summary_of(drive).progress, drive);
        let mut due: BTreeMap<(u64, u32), Set> =
            self.sets.branches(set).iter().map(|(drive, rest)| (key(model, *drive), *rest)).collect();
        while let Some(((_, drive), rest)) = due.pop_first() {
            let behind = self.behind(model, at, drive, context);
            let rest = self.close(model, at + 1, rest, behind);
            let before = done.get(&drive).copied().unwrap_or(EMPTY);
            let all = self.sets.union(before, rest);
            if all == before {
                continue;
            }
            done.insert(drive, all);
            for (next, rest) in self.steps(model, at, (drive, rest), context) {
                let before = done.get(&next).copied().unwrap_or(EMPTY);
                if rest != EMPTY && rest != before {
                    let due = due.entry(key(model, next)).or_insert(EMPTY);
                    *due = self.sets.union(*due, rest);
                }
            }
        }
        self.sets.of(done.into_iter().collect())
    }

    /// Returns the successors of a branch after one step of its first drive.
    fn steps(&mut self, model: &mut Model, at: usize, (drive, rest): Branch, context: u32) -> Vec<Branch> {
        let (context, mut drives) = (self.contexts.get(context), Vec::new());
        if has_unobserved_writes(model, drive, context) {
            return Vec::new();
        }
        alone(model, at, drive, context, &mut drives);
        let mut next: Vec<Branch> = drives.into_iter().map(|drive| (drive, rest)).collect();
        for joint in joints(model, at, drive, context) {
            let after = join(model, at, drive, joint);
            if after != NONE {
                let (change, done) =
                    (&mut |at, drive| join(model, at, drive, joint), self.joined.entry(joint));
                next.push((after, self.sets.map_from(at + 1, rest, change, done.or_default())));
            }
        }
        for &(event_id, rest) in self.offered(model, rest, at).iter() {
            next.extend(take(model, drive, event_id).map(|after| (after, rest)));
        }
        next
    }

    /// Returns the events that the drives of a set enable on the earlier drive `to`, each with the
    /// tuples that enable it.
    fn offered(&mut self, model: &Model, set: Set, to: usize) -> Rc<[(EventId, Set)]> {
        if let Some(offered) = self.offered.get(&(set, to)) {
            return offered.clone();
        }
        let mut parts: BTreeMap<EventId, Vec<Branch>> = BTreeMap::new();
        for &(drive, rest) in self.sets.branches(set).iter() {
            for event_id in offers(model, drive, to) {
                parts.entry(event_id).or_default().push((drive, rest));
            }
            if rest != END {
                for &(event_id, rest) in self.offered(model, rest, to).iter() {
                    parts.entry(event_id).or_default().push((drive, rest));
                }
            }
        }
        let offered: Rc<[_]> =
            parts.into_iter().map(|(event_id, part)| (event_id, self.sets.of(part))).collect();
        self.offered.insert((set, to), offered.clone());
        offered
    }

    /// Returns the context of the drives after `at`.
    fn behind(&mut self, model: &Model, at: usize, drive: u32, number: u32) -> u32 {
        if let Some(behind) = self.behind.get(&(drive, number)) {
            return *behind;
        }
        let context = self.contexts.get(number);
        let is_primary = |to: usize, epoch: u32| {
            let names = |entry: &PgMapping| entry.epoch == epoch && usize::from(entry.primary.0) == to;
            context
                .offers
                .iter()
                .any(|(_, offer)| matches!(offer, EventId::NewMapping(entry) if names(model.entry(*entry))))
        };
        let mut all: Vec<_> = context.offers.iter().copied().filter(|(to, _)| *to > at).collect();
        for to in at + 1..model.bounds.drives {
            // Events that no drive can accept would make equal contexts look different.
            let is_of_use = |offer: &EventId| match offer {
                EventId::Fetch(source_log) => is_primary(to, model.source_log(*source_log).epoch),
                _ => true,
            };
            all.extend(offers(model, drive, to).filter(is_of_use).map(|offer| (to, offer)));
        }
        let grants = context.grants | 1 << at | leases(model, drive);
        let (behind, _) = self.contexts.intern(Context { offers: all, seen: context.seen, grants });
        self.behind.insert((drive, number), behind);
        behind
    }
}

/// Adds the successors of drive `at` that do not involve later drives.
fn alone(model: &mut Model, at: usize, drive: u32, context: &Context, next: &mut Vec<u32>) {
    let DriveSummary { is_writing, is_backfilling, is_peering, .. } = *model.summary_of(drive);
    let forgets =
        (0..model.bounds.drives).filter(|of| is_peering && *of != at).map(|of| EventId::Forget(of as u8));
    let own = forgets
        .chain(is_writing.then_some(EventId::Flush))
        .chain(is_backfilling.then_some(EventId::FinishBackfill));
    let offered = context.offers.iter().filter(|(to, _)| *to == at).map(|(_, event_id)| *event_id);
    own.chain(offered).for_each(|event_id| next.extend(take(model, drive, event_id)));
}

/// Returns the joint steps in which `at` may be the first participant of the tuple.
fn joints(
    model: &Model,
    at: usize,
    drive: u32,
    context: &Context,
) -> impl Iterator<Item = JointStep> + use<> {
    let (epoch, drives) = (model.summary_of(drive).epoch, model.bounds.drives);
    let ending = (1 << at | leases(model, drive)) & !context.grants;
    let ends = (0..drives).filter(move |of| ending >> of & 1 == 1).map(JointStep::LeasesExpire);
    let others = if epoch < model.bounds.epochs { at + 1..drives } else { 0..0 };
    let pairs = others.flat_map(move |other| [(at, other), (other, at)]);
    pairs.map(move |(by, to)| JointStep::GrantLease { by, to, epoch }).chain(ends)
}

/// Whether a drive has committed writes that clients have not observed yet.
fn has_unobserved_writes(model: &Model, drive: u32, context: &Context) -> bool {
    model.view(drive).acknowledged.is_some_and(|writes| writes.len() > context.seen)
}

/// Bit `n` is set if this drive is affected when the leases of drive `n` expire.
fn leases(model: &Model, drive: u32) -> u8 {
    if model.bounds.fault == Fault::LeasesExpireEarly { 0 } else { model.summary_of(drive).leases }
}

/// Returns the events that this drive enables on the drive `to`.
fn offers(model: &Model, drive: u32, to: usize) -> impl Iterator<Item = EventId> + use<> {
    let DriveSummary { envelopes, late_fence, records, rows, log_end, .. } = model.summary_of(drive);
    let receives = (envelopes[to] != NONE).then_some(EventId::Receive(envelopes[to]));
    let fences = (*late_fence != NONE).then_some(EventId::Receive(*late_fence));
    let fetches = (records[to] != NONE).then_some(EventId::Fetch(records[to]));
    let copies = (rows[to] != NONE && model.bounds.copies).then_some(EventId::StartBackfill(rows[to]));
    let confirms = log_end.filter(|_| model.bounds.discards_tails).map(EventId::LogEnd);
    [receives, fences, fetches, copies, confirms].into_iter().flatten()
}

/// Applies an event to a drive. Returns `None` if it is not enabled or changes nothing.
fn take(model: &mut Model, drive: u32, event_id: EventId) -> Option<u32> {
    let summary = model.summary_of(drive);
    let can = match event_id {
        EventId::NewMapping(entry) => model.entry(entry).epoch >= summary.epoch,
        EventId::Receive(envelope) => model.envelope(envelope).message.epoch() == summary.epoch,
        EventId::Fetch(_) => summary.wants != u8::MAX,
        EventId::LogEnd(end) => summary.needs_catch_up_target && epoch_of(end) == summary.epoch,
        EventId::StartBackfill(rows) => {
            !summary.is_backfilling && !summary.is_writing && model.source_log(rows).epoch == summary.epoch
        }
        _ => true,
    };
    can.then(|| model.after(drive, event_id)).filter(|after| *after != NONE && *after != drive)
}

/// Applies a joint step to the drive `at`. Returns `NONE` if the step is not enabled there.
fn join(model: &mut Model, at: usize, drive: u32, joint: JointStep) -> u32 {
    let summary = model.summary_of(drive);
    let (can, event_id) = match joint {
        JointStep::GrantLease { by, to, epoch } if at == by => {
            (summary.epoch == epoch && usize::from(summary.grants_to) == to, EventId::GrantLease)
        }
        JointStep::GrantLease { by, to, epoch } if at == to => {
            let needs = summary.is_replicating && summary.leases >> by & 1 == 0;
            (summary.epoch == epoch && needs, EventId::LeaseGranted(by as u8))
        }
        JointStep::LeasesExpire(of) if at == of => (true, EventId::GrantedLeasesExpired),
        JointStep::LeasesExpire(of) if leases(model, drive) >> of & 1 == 1 => {
            (true, EventId::LeaseExpired(of as u8))
        }
        _ => return drive,
    };
    if can { model.after(drive, event_id) } else { NONE }
}
