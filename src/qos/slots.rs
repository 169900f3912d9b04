//! Limits what one client does at the same time: its connections take their steps one after the other, and its changes
//! of buckets that are under way are counted.
//!
//! Invariant: a place in the queue, or a counted change, is given up when its value is dropped, also when the request
//! that waits is cancelled. Belongs to one core.

use std::{
    cell::Cell,
    future::poll_fn,
    rc::Rc,
    task::{Poll, Waker},
};

use stria_env::Env;

use super::{Client, Holder, RELIEF_INTERVAL_NS, Shares, WAIT_NS_MAX};
use crate::host::env::RealEnv;

/// Number of things of one kind, of those that the control thread does for everybody in turn, that one client may have under way on
/// a core.
const UNDER_WAY_MAX: u32 = 4;
/// Number of requests of one client that may wait on a core to begin such a thing. Each keeps the version of its bucket that was
/// there when it came, with all documents.
const WAITING_MAX: u32 = 32;

/// What the control thread does for everybody in turn. A client's things of one kind do not keep its others waiting: whoever has no
/// rights may ask for work, but not for changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Errand {
    /// A change of buckets, accounts or settings; they are durable one after the other.
    Change,
    /// Work that takes long, such as the derivation of keys.
    Work,
}

/// The place of a connection in the queue of its client, where connections wait for their next step; given up when this
/// value is dropped.
pub struct Queued {
    pub(super) client: Rc<Client>,
    number: u64,
}

/// One connection in the queue of its client.
pub(super) struct Place {
    number: u64,
    /// Wakes the connection once it is the first; `None` before it was polled.
    waker: Option<Waker>,
}

impl Queued {
    /// Puts a connection at the end of its client's queue.
    pub(super) fn last(client: Rc<Client>) -> Self {
        let number = client.queue.borrow().back().map_or(0, |last| last.number + 1);
        client.queue.borrow_mut().push_back(Place { number, waker: None });
        Self { client, number }
    }

    /// Completes once no other connection of the client has waited longer. Until then the connection sleeps: a thousand that looked
    /// in each turn of the main loop would take most of it.
    pub(super) async fn first(&self) {
        poll_fn(|context| match self.nth() {
            0 => Poll::Ready(()),
            nth => {
                self.client.queue.borrow_mut()[nth].waker = Some(context.waker().clone());
                Poll::Pending
            }
        })
        .await;
    }

    /// Number of connections that are before this one.
    pub(super) fn nth(&self) -> usize {
        let found = self.client.queue.borrow().binary_search_by_key(&self.number, |place| place.number);
        found.expect("the place is there until it is dropped")
    }
}

impl Drop for Queued {
    fn drop(&mut self) {
        let nth = self.nth();
        let mut queue = self.client.queue.borrow_mut();
        queue.remove(nth);
        if nth == 0 {
            queue.front_mut().and_then(|next| next.waker.take()).iter().for_each(Waker::wake_by_ref);
        }
    }
}

/// Counts something of a client until this value is dropped.
pub struct Counted {
    client: Rc<Client>,
    counts: Counts,
    kind: Errand,
}

/// The counters of a client of which a [`Counted`] changes one.
type Counts = fn(&Client) -> &[Cell<u32>; 2];

impl Counted {
    /// Counts one more.
    pub(super) fn one(client: &Rc<Client>, counts: Counts, kind: Errand) -> Self {
        let count = &counts(client)[kind as usize];
        count.set(count.get() + 1);
        Self { client: client.clone(), counts, kind }
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        let count = &(self.counts)(&self.client)[self.kind as usize];
        count.set(count.get() - 1);
    }
}

impl Shares {
    /// Whether another request of the client may wait to change a bucket. Asked before the request's document is read, because
    /// documents are long, and whoever is refused comes again.
    pub fn may_change(&self, holder: &Holder) -> bool {
        self.may_wait(holder, Errand::Change)
    }

    /// Whether other requests of the client wait to begin such a thing.
    pub fn has_waiting(&self, holder: &Holder, kind: Errand) -> bool {
        holder.client.borrow().1.waiting[kind as usize].get() > 0
    }

    fn may_wait(&self, holder: &Holder, kind: Errand) -> bool {
        let may = holder.client.borrow().1.waiting[kind as usize].get() < WAITING_MAX;
        holder.is_refused.set(!may);
        may
    }

    /// Waits until the client may ask the control thread for another thing of this kind. `None` after 30 seconds, or when too many of
    /// the client's requests wait already.
    pub async fn turn(&self, env: &RealEnv, holder: &Holder, kind: Errand) -> Option<Counted> {
        if !self.may_wait(holder, kind) {
            return None;
        }
        let client = holder.client.borrow().1.clone();
        let _waits = Counted::one(&client, |client| &client.waiting, kind);
        let give_up_ns = env.mono_ns() + WAIT_NS_MAX;
        while client.under_way[kind as usize].get() >= UNDER_WAY_MAX {
            if env.mono_ns() >= give_up_ns {
                return None;
            }
            env.sleep(RELIEF_INTERVAL_NS).await;
        }
        Some(Counted::one(&client, |client| &client.under_way, kind))
    }
}

#[cfg(test)]
mod tests {
    use std::{
        future::Future,
        pin::pin,
        task::{Context, Waker},
    };

    use super::*;
    use crate::qos::tests::{enter, on_core, shares};

    #[test]
    fn changes_of_one_client_wait_for_each_other_only() {
        on_core(async |env| {
            let shares = shares();
            let (busy, other) = (enter(&shares, "192.0.2.1", 0), enter(&shares, "192.0.2.2", 0));
            let turn = async |holder: &Holder| shares.turn(&env, holder, Errand::Change).await;
            let mut under_way = Vec::new();
            for _ in 0..UNDER_WAY_MAX {
                under_way.push(turn(&busy.holder).await.expect("nobody else changes anything"));
            }
            let mut waits = pin!(turn(&busy.holder));
            let mut context = Context::from_waker(Waker::noop());
            assert!(waits.as_mut().poll(&mut context).is_pending());
            let mut others = pin!(turn(&other.holder));
            assert!(others.as_mut().poll(&mut context).is_ready(), "another client has turns of its own");
            under_way.pop();
            assert!(waits.await.is_some());
        });
    }
}
