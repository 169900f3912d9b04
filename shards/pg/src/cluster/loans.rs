//! Space that is kept for other nodes for a while: of bodies that they read, and of bodies that no row names yet.
//!
//! Invariant: a node that dies gives nothing back, so everything kept has an end. Runs on the owner core of the space.

use std::{cell::RefCell, collections::BTreeMap, rc::Rc};

use stria_base::DataId;
use stria_engine::calls::{Operation, Pin, Unpin};
use stria_env::Env;

use super::{
    Cluster, Inner,
    bodies::{ANSWER_NS_MAX, Coming, LOAN_NS},
    links::Place,
    message::{Answer, Question},
};
use crate::protocol::NodeId;

/// For so long after a body has come, or a piece of it was read, another node may ask for it, nanoseconds.
const WANTED_NS: u64 = 1_000_000_000;
/// An upload of which nothing has come for so long is not waited for, nanoseconds: the node that sent it may have started anew.
const UPLOAD_SILENCE_NS: u64 = 30_000_000_000;

impl<E: Env> Cluster<E> {
    /// Whether a client of another node still sends a body here, or that node needs one that lies here: an orderly end waits for that.
    #[must_use]
    pub fn has_bodies_of_clients(&self) -> bool {
        let (bodies, now_ns) = (&self.0.bodies, self.0.env.mono_ns());
        let comes = |(until_ns, coming): &(u64, Option<Coming<E>>)| {
            let is_sent = |coming: &Coming<E>| coming.client_at.is_some_and(|node| self.0.is_up(node));
            coming.as_ref().is_none_or(is_sent) && now_ns + LOAN_NS < until_ns + UPLOAD_SILENCE_NS
        };
        now_ns < bodies.wanted_until_ns.get() || bodies.coming.borrow().values().any(comes)
    }

    /// Gives back a pin that another node has.
    pub(crate) async fn unpin(&self, lender: NodeId, pin: Pin) {
        let place = {
            let mut borrowed = self.0.bodies.borrowed.borrow_mut();
            let at = borrowed.iter().position(|(place, of)| place.node == lender && *of == pin);
            at.map(|at| borrowed.swap_remove(at).0)
        };
        if let Some(place) = place {
            // A node that does not hear it gives the space free later.
            let _ = self.0.links.ask(place, &Question::Unpin(pin), ANSWER_NS_MAX).await;
        }
    }
}

impl<E: Env> Inner<E> {
    /// Takes note that another node may ask for a body soon.
    pub(super) fn note_wanted(&self) {
        self.bodies.wanted_until_ns.set(self.env.mono_ns() + WANTED_NS);
    }

    /// Remembers the pin of a reader of this core at another node.
    pub(super) fn borrow(&self, place: Place, pin: Pin) {
        self.bodies.borrowed.borrow_mut().push((place, pin));
    }

    /// Takes back the pin of a reader at another node.
    pub(super) async fn end_loan(&self, pin: Pin) -> Answer {
        let is_lent = {
            let mut lent = self.bodies.lent.borrow_mut();
            let at = lent.iter().position(|(_, of)| *of == pin);
            at.map(|at| lent.remove(at)).is_some()
        };
        if is_lent {
            Unpin { pin }.run(&self.engine).await;
        }
        Answer::Done
    }

    /// Keeps the pins longer that readers at another node still need.
    pub(super) fn renew_loans(&self, pins: &[Pin]) -> Answer {
        let until_ns = self.env.mono_ns() + LOAN_NS;
        let mut lent = self.bodies.lent.borrow_mut();
        lent.iter_mut().filter(|(_, pin)| pins.contains(pin)).for_each(|(until, _)| *until = until_ns);
        Answer::Done
    }

    /// Says to other nodes which of their pins readers of this core still need.
    pub(super) fn keep_pins(self: &Rc<Self>) {
        let mut needed: BTreeMap<Place, Vec<Pin>> = BTreeMap::new();
        for (place, pin) in &*self.bodies.borrowed.borrow() {
            needed.entry(*place).or_default().push(*pin);
        }
        for (place, pins) in needed {
            let inner = self.clone();
            self.env.spawn(async move {
                // A node that does not hear it hears the next one.
                let _ = inner.links.ask(place, &Question::KeepPins(pins), ANSWER_NS_MAX).await;
            });
        }
    }

    /// Keeps the space of what a reader at another node was given.
    pub(super) fn lend(&self, pin: Pin) {
        self.bodies.lent.borrow_mut().push((self.env.mono_ns() + LOAN_NS, pin));
    }

    /// Gives up pins and bodies that were kept for long enough.
    pub(super) fn end_loans(self: &Rc<Self>, now_ns: u64) {
        let is_over = |(until_ns, _): &mut (u64, Pin)| *until_ns <= now_ns;
        let over: Vec<_> = self.bodies.lent.borrow_mut().extract_if(.., is_over).collect();
        for (_, pin) in over {
            let inner = self.clone();
            self.env.spawn(async move { Unpin { pin }.run(&inner.engine).await });
        }
        for coming in take_expired(&self.bodies.coming, now_ns) {
            self.give_up(coming);
        }
        // A late piece of a body renews its entry, and may come for as long as the body is kept.
        self.bodies.passed.borrow_mut().retain(|_, (_, until_ns)| *until_ns + LOAN_NS > now_ns);
        for body in take_expired(&self.bodies.stored, now_ns) {
            self.store().release(body.extents);
        }
    }
}

/// Takes out what was to be kept until `now_ns` or earlier, monotonic nanoseconds.
fn take_expired<T>(kept: &RefCell<BTreeMap<DataId, (u64, T)>>, now_ns: u64) -> Vec<T> {
    let mut kept = kept.borrow_mut();
    let over: Vec<DataId> =
        kept.iter().filter(|(_, (until_ns, _))| *until_ns <= now_ns).map(|(id, _)| *id).collect();
    over.iter().filter_map(|id| kept.remove(id)).map(|(_, value)| value).collect()
}
