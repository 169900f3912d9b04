//! Per-client concurrency limits: the FIFO queue of a client's connections, and the count of its
//! requests to the control thread.
//!
//! Queue positions and counts are released on drop, so a cancelled request leaks neither.

use std::{
    cell::Cell,
    future::poll_fn,
    rc::Rc,
    task::{Poll, Waker},
};

use stria_env::Env;

use crate::{Client, ConnBudget, EVICTION_INTERVAL_NS, FairShare, Pool, WAIT_NS_MAX};

/// A client that holds fewer bytes of [`Pool::Retained`] may start a request even if others have
/// filled the pool. It is enough for about eight requests.
const RETAINED_BYTES_GUARANTEED: u64 = 256 << 10;
/// Maximum number of requests per [`WorkClass`] that one client may have in flight from one core to
/// the control thread.
const IN_FLIGHT_MAX: u32 = 4;
/// Maximum number of requests per [`WorkClass`] that one client may have queued on a core. Each one
/// keeps its snapshot of the bucket in memory, including all configuration documents.
const WAITING_MAX: u32 = 32;

/// The kinds of work that the control thread does for clients. Each kind has its own limits,
/// because an unauthorized client can cause expensive work but no changes, and must not delay the
/// changes of others at the same address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WorkClass {
    /// A change to buckets, accounts or settings. Changes are committed one at a time.
    Change,
    /// Expensive work, such as key derivation.
    Work,
}

/// A connection's position in its client's queue. Dropping it leaves the queue.
pub struct QueuePosition {
    pub(super) client: Rc<Client>,
    number: u64,
}

/// An entry in a client's queue.
pub(super) struct QueueEntry {
    number: u64,
    /// Wakes the connection when it reaches the front; `None` before the first poll.
    waker: Option<Waker>,
}

impl QueuePosition {
    /// Puts a connection at the end of its client's queue.
    pub(super) fn last(client: Rc<Client>) -> Self {
        let number = client.queue.borrow().back().map_or(0, |last| last.number + 1);
        client.queue.borrow_mut().push_back(QueueEntry { number, waker: None });
        Self { client, number }
    }

    /// Waits until this connection is at the front of the queue. It sleeps meanwhile, because a
    /// thousand polling connections would use up most of each turn.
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

    /// Returns the number of connections ahead of this one.
    pub(super) fn nth(&self) -> usize {
        let found = self.client.queue.borrow().binary_search_by_key(&self.number, |place| place.number);
        found.expect("the entry stays queued until it is dropped")
    }
}

impl Drop for QueuePosition {
    fn drop(&mut self) {
        let nth = self.nth();
        let mut queue = self.client.queue.borrow_mut();
        queue.remove(nth);
        if nth == 0 {
            queue.front_mut().and_then(|next| next.waker.take()).iter().for_each(Waker::wake_by_ref);
        }
    }
}

/// Keeps one of a client's counters incremented until it is dropped.
pub struct Counted {
    client: Rc<Client>,
    counts: Counts,
    kind: WorkClass,
}

/// Selects the counters that a [`Counted`] changes.
type Counts = fn(&Client) -> &[Cell<u32>; 2];

impl Counted {
    pub(super) fn one(client: &Rc<Client>, counts: Counts, kind: WorkClass) -> Self {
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

impl FairShare {
    /// Whether the client may start another request, whose state will be charged to
    /// [`Pool::Retained`]. A request that waits for the server cannot be evicted, so only a refusal
    /// bounds their number. A refusal evicts stalled connections, to make room for the retry.
    pub fn admits_request(&self, holder: &ConnBudget, now_ns: u64) -> bool {
        let held = holder.client.borrow().1.held_bytes[Pool::Retained as usize].get();
        let is_admitted = held < RETAINED_BYTES_GUARANTEED || self.may_take(holder, Pool::Retained, 0);
        if !is_admitted {
            self.evict_stalled(Pool::Retained, RETAINED_BYTES_GUARANTEED, now_ns);
        }
        is_admitted
    }

    /// Whether the client may queue another bucket change. Check this before reading the request
    /// body: configuration documents are large, and rejected clients retry.
    pub fn may_change(&self, holder: &ConnBudget) -> bool {
        self.may_wait(holder, WorkClass::Change)
    }

    /// The pause after a request of this kind, as a multiple of its duration. It is zero if the
    /// client has no others queued on this core, and grows with the queue up to the number of
    /// requests that it may have in flight.
    pub fn pause_factor(&self, holder: &ConnBudget, kind: WorkClass) -> u32 {
        let waiting = holder.client.borrow().1.waiting[kind as usize].get();
        (waiting * IN_FLIGHT_MAX).div_ceil(WAITING_MAX)
    }

    fn may_wait(&self, holder: &ConnBudget, kind: WorkClass) -> bool {
        let may = holder.client.borrow().1.waiting[kind as usize].get() < WAITING_MAX;
        holder.is_refused.set(!may);
        may
    }

    /// Waits until the client may send another request of this kind to the control thread. Returns
    /// `None` after 30 seconds, or if the client has too many requests queued.
    pub async fn turn(&self, env: &impl Env, holder: &ConnBudget, kind: WorkClass) -> Option<Counted> {
        if !self.may_wait(holder, kind) {
            return None;
        }
        let client = holder.client.borrow().1.clone();
        let _waits = Counted::one(&client, |client| &client.waiting, kind);
        let give_up_ns = env.mono_ns() + WAIT_NS_MAX;
        while client.in_flight[kind as usize].get() >= IN_FLIGHT_MAX {
            if env.mono_ns() >= give_up_ns {
                return None;
            }
            env.sleep(EVICTION_INTERVAL_NS).await;
        }
        Some(Counted::one(&client, |client| &client.in_flight, kind))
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
    use crate::tests::{enter, on_core, shares};

    #[test]
    fn changes_of_one_client_wait_for_each_other_only() {
        on_core(async |env| {
            let shares = shares();
            let (busy, other) = (enter(&shares, "192.0.2.1", 0), enter(&shares, "192.0.2.2", 0));
            let turn = async |holder: &ConnBudget| shares.turn(&env, holder, WorkClass::Change).await;
            let mut in_flight = Vec::new();
            for _ in 0..IN_FLIGHT_MAX {
                in_flight.push(turn(&busy.holder).await.expect("the limit is not reached"));
            }
            let mut waits = pin!(turn(&busy.holder));
            let mut context = Context::from_waker(Waker::noop());
            assert!(waits.as_mut().poll(&mut context).is_pending());
            let mut others = pin!(turn(&other.holder));
            assert!(others.as_mut().poll(&mut context).is_ready(), "another client has turns of its own");
            in_flight.pop();
            assert!(waits.await.is_some());
        });
    }

    #[test]
    fn the_pause_grows_with_the_queue() {
        let shares = shares();
        let slot = enter(&shares, "192.0.2.1", 0);
        let factor = |waiting| {
            slot.holder.client.borrow().1.waiting[WorkClass::Change as usize].set(waiting);
            shares.pause_factor(&slot.holder, WorkClass::Change)
        };
        assert_eq!([WAITING_MAX, 9, 8, 1, 0].map(factor), [IN_FLIGHT_MAX, 2, 1, 1, 0]);
    }
}
