//! Grants: a primary answers calls only while enough members promise to help no successor.
//!
//! Invariant: a primary counts on a grant for 2 s from the moment at which it asked; who gave it helps no successor for 4 s from the moment
//! at which it answered. So no two primaries answer, whatever a message takes.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use stria_base::PgId;
use stria_env::{Env, sync::race};
use stria_store::SpaceLevel;

use super::{
    Inner,
    links::Place,
    message::{Answer, GroupNote, Question},
};
use crate::protocol::NodeId;

/// How long a primary counts on a grant, nanoseconds.
const GRANT_NS: u64 = 2_000_000_000;
/// Pause between two rounds of asking, nanoseconds; the second one while a PG lacks grants.
const REST_NS: u64 = 500_000_000;
const HURRY_NS: u64 = 20_000_000;
/// Longest time that a node may take to answer. After it, the links to the node are given up.
const ANSWER_NS_MAX: u64 = 1_500_000_000;

impl<E: Env> Inner<E> {
    /// Grants a primary to answer calls. Returns the PGs for which it does.
    pub(super) fn grant(&self, to: NodeId, epochs: &[(PgId, u32)]) -> Vec<PgId> {
        let now_ns = self.env.mono_ns();
        let grants = |pg: &PgId, epoch: u32| {
            let Some(member) = self.members.get(pg) else { return false };
            let mut member = member.borrow_mut();
            let grants = member.group.grant(to, epoch);
            if grants {
                member.granted_ns = Some(now_ns);
            }
            grants
        };
        epochs.iter().filter(|(pg, epoch)| grants(pg, *epoch)).map(|(pg, _)| *pg).collect()
    }

    /// Tells a primary what this core has room for, if that has changed: before it asks for the next grant, it could use up what is kept for deletions.
    pub(super) fn tell_of_room(self: &Rc<Self>, pg: PgId, primary: NodeId) {
        let room = self.store().space_level();
        let Some(place) = self.place(primary, pg) else { return };
        if self.told_room.borrow_mut().insert(place, room).unwrap_or(SpaceLevel::All) != room {
            self.say(pg, primary, GroupNote::SpaceLevel(room));
        }
    }

    /// Whether a living member of a PG that this node leads has no room for something: if the others went on without it, the PG would wait for it once
    /// one of them died. The last room is for deletions, which have to be written behind what came before.
    pub(super) fn lacks_room(&self, pg: PgId, needed: SpaceLevel) -> bool {
        if needed == SpaceLevel::Deletions {
            return false;
        }
        let Some(member) = self.members.get(&pg).map(RefCell::borrow).filter(|member| member.leads()) else {
            return false;
        };
        let (acting, room, map) = (&member.group.entry().acting, self.room.borrow(), self.map.borrow());
        let lacks = |node: &NodeId| {
            self.place(*node, pg).and_then(|place| room.get(&place)).is_some_and(|room| *room < needed)
        };
        let is_gone =
            |node: &NodeId| *node != self.me.node && !map.nodes.get(node).is_some_and(|node| node.is_up);
        acting.iter().any(|node| lacks(node) && !is_gone(node))
    }

    /// Whether this node may answer calls for a PG now.
    pub(super) fn may_answer(&self, pg: PgId) -> bool {
        let now_ns = self.env.mono_ns();
        let mut member = self.members[&pg].borrow_mut();
        let over: Vec<NodeId> = member
            .grants
            .iter()
            .filter(|(_, until_ns)| **until_ns <= now_ns)
            .map(|(node, _)| *node)
            .collect();
        for node in over {
            member.grants.remove(&node);
            member.group.grant_is_over(node);
        }
        member.leads() && member.group.may_answer()
    }

    /// Asks the members of all PGs in which this node leads for grants, again and again. Each core is asked for itself: while one is silent, the grants
    /// of the others must not run out.
    pub(super) async fn ask_for_grants(self: Rc<Self>) {
        let unanswered: Rc<RefCell<BTreeSet<Place>>> = Rc::default();
        loop {
            let needed = self.needs_grants.notified();
            let mut asked: BTreeMap<Place, Vec<(PgId, u32)>> = BTreeMap::new();
            for (pg, member) in &self.members {
                let member = member.borrow();
                let entry = member.group.entry();
                if !member.group.needs_grants() {
                    continue;
                }
                for node in entry.acting.iter().filter(|node| **node != self.me.node) {
                    if let Some(place) = self.place(*node, *pg) {
                        asked.entry(place).or_default().push((*pg, entry.epoch));
                    }
                }
            }
            asked.retain(|place, _| unanswered.borrow_mut().insert(*place));
            for (place, epochs) in asked {
                let (inner, unanswered) = (self.clone(), unanswered.clone());
                self.env.spawn(async move {
                    inner.ask_for(place, epochs).await;
                    unanswered.borrow_mut().remove(&place);
                    inner.news.notify_all();
                });
            }
            let lacks = |pg: &PgId| self.members[pg].borrow().leads() && !self.may_answer(*pg);
            let rest_ns = if self.members.keys().any(lacks) { HURRY_NS } else { REST_NS };
            race(needed, self.env.sleep(rest_ns)).await;
        }
    }

    async fn ask_for(&self, place: Place, epochs: Vec<(PgId, u32)>) {
        let asked_ns = self.env.mono_ns();
        let answer = self.links.ask(place, &Question::Beat(epochs.clone()), ANSWER_NS_MAX).await;
        let Ok(Answer::Granted(granted, room)) = answer else {
            return self.links.drop_silent(place.node, asked_ns);
        };
        self.room.borrow_mut().insert(place, room);
        // Both lists are in the order of the PGs.
        for (pg, epoch) in epochs.into_iter().filter(|(pg, _)| granted.binary_search(pg).is_ok()) {
            let mut member = self.members[&pg].borrow_mut();
            if member.group.entry().epoch == epoch {
                member.grants.insert(place.node, asked_ns + GRANT_NS);
                member.group.granted(place.node, epoch);
            }
        }
    }
}
