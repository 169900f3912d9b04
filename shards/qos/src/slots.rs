//! Per-client concurrency limits: the FIFO queues of a client's connections, and of its requests to
//! the control thread.
//!
//! Queue positions are released on drop, so a cancelled request leaks none.

use std::{
    cell::RefCell,
    collections::VecDeque,
    future::poll_fn,
    rc::Rc,
    task::{Poll, Waker},
};

use stria_env::{
    Env,
    sync::{Either, race},
};

use crate::{Client, ConnBudget, FairShare, MemoryReservation, Pool, WAIT_NS_MAX};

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
    /// The check of a password, a token or a code, which anonymous clients can cause.
    Login,
}

/// One of a client's FIFO queues.
pub(super) type Queue = RefCell<VecDeque<QueueEntry>>;

/// An entry in a client's queue.
pub(super) struct QueueEntry {
    number: u64,
    /// The [signer](ConnBudget::signer) of a request to the control thread.
    signer: u64,
    /// Wakes the task when it reaches the front; `None` before the first poll.
    waker: Option<Waker>,
}

/// Selects one of a client's queues.
#[derive(Clone, Copy)]
pub(super) enum QueueKind {
    /// The connections that wait for their next step.
    Steps,
    /// The requests to the control thread.
    Requests(WorkClass),
    /// The requests to the control thread whose signers had no other, and would have had to wait.
    FirstRequests(WorkClass),
    /// The requests that wait for a large reservation.
    Reservations,
}

impl QueueKind {
    fn of(self, client: &Client) -> &Queue {
        match self {
            Self::Steps => &client.queue,
            Self::Reservations => &client.reservations,
            Self::Requests(class) => &client.requests[class as usize],
            Self::FirstRequests(class) => &client.first_requests[class as usize],
        }
    }

    /// The number of entries at the front of the queue that may run.
    fn concurrency(self) -> usize {
        match self {
            Self::Steps | Self::Reservations => 1,
            Self::Requests(_) | Self::FirstRequests(_) => IN_FLIGHT_MAX as usize,
        }
    }
}

/// A position in one of a client's queues. Dropping it leaves the queue.
pub struct QueuePosition {
    pub(super) client: Rc<Client>,
    kind: QueueKind,
    number: u64,
}

impl QueuePosition {
    /// Takes the position at the end of a queue.
    pub(super) fn last(client: Rc<Client>, kind: QueueKind) -> Self {
        Self::last_for(client, kind, 0)
    }

    fn last_for(client: Rc<Client>, kind: QueueKind, signer: u64) -> Self {
        let queue = kind.of(&client);
        let number = queue.borrow().back().map_or(0, |last| last.number + 1);
        queue.borrow_mut().push_back(QueueEntry { number, signer, waker: None });
        Self { client, kind, number }
    }

    /// Waits until this position is among those that may run. It sleeps meanwhile, because a
    /// thousand polling connections would use up most of each turn.
    pub(super) async fn reach_front(&self) {
        poll_fn(|context| {
            let nth = self.nth();
            if nth < self.kind.concurrency() {
                return Poll::Ready(());
            }
            self.kind.of(&self.client).borrow_mut()[nth].waker = Some(context.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// Returns the number of entries ahead of this one.
    pub(super) fn nth(&self) -> usize {
        let queue = self.kind.of(&self.client).borrow();
        let found = queue.binary_search_by_key(&self.number, |place| place.number);
        found.expect("the entry stays queued until it is dropped")
    }
}

impl Drop for QueuePosition {
    fn drop(&mut self) {
        let nth = self.nth();
        let mut queue = self.kind.of(&self.client).borrow_mut();
        queue.remove(nth);
        if nth < self.kind.concurrency() {
            let next = queue.get_mut(self.kind.concurrency() - 1);
            next.and_then(|next| next.waker.take()).iter().for_each(Waker::wake_by_ref);
        }
    }
}

/// Returns the number of the client's requests of this kind that are queued but not in flight.
fn waiting(holder: &ConnBudget, kind: WorkClass) -> u32 {
    let queued = holder.client.borrow().1.requests[kind as usize].borrow().len();
    (queued as u32).saturating_sub(IN_FLIGHT_MAX)
}

/// Returns the queue for the connection's next request of this kind, or `None` if that is full.
fn queue_for(holder: &ConnBudget, kind: WorkClass) -> Option<QueueKind> {
    let client = holder.client.borrow().1.clone();
    let (usual, first) = (QueueKind::Requests(kind), QueueKind::FirstRequests(kind));
    let length = |queue: QueueKind| queue.of(&client).borrow().len() as u32;
    let has_capacity = |queue: &QueueKind| length(*queue) < IN_FLIGHT_MAX + WAITING_MAX;
    let has_signer =
        |queue: QueueKind| queue.of(&client).borrow().iter().any(|entry| entry.signer == holder.signer());
    let is_first = length(usual) >= IN_FLIGHT_MAX && !has_signer(usual) && !has_signer(first);
    let queue = is_first.then_some(first).into_iter().chain([usual]).find(has_capacity);
    holder.is_refused.set(queue.is_none());
    queue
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

    /// Like [`Self::take`], but serves one client's requests in the order of their arrival. A pool
    /// serves its newest waiter first, which starves connections if only a few reservations fit.
    pub async fn take_in_order(
        self: &Rc<Self>,
        env: &impl Env,
        holder: &Rc<ConnBudget>,
        pool: Pool,
        bytes: u64,
    ) -> Option<MemoryReservation> {
        let client = holder.client.borrow().1.clone();
        let position = QueuePosition::last(client, QueueKind::Reservations);
        let take = async {
            position.reach_front().await;
            self.take(env, holder, pool, bytes, false).await
        };
        match race(take, env.sleep(WAIT_NS_MAX)).await {
            Either::First(reservation) => reservation,
            Either::Second(()) => None,
        }
    }

    /// Whether the client may queue another bucket change. Check this before reading the request
    /// body: configuration documents are large, and rejected clients retry.
    pub fn may_change(&self, holder: &ConnBudget) -> bool {
        queue_for(holder, WorkClass::Change).is_some()
    }

    /// The pause after a request of this kind, as a multiple of its duration. It is zero if the
    /// client has no others queued on this core, and grows with the queue up to the number of
    /// requests that it may have in flight.
    pub fn pause_factor(&self, holder: &ConnBudget, kind: WorkClass) -> u32 {
        (waiting(holder, kind) * IN_FLIGHT_MAX).div_ceil(WAITING_MAX)
    }

    /// Waits until the client may send another request of this kind to the control thread. Returns
    /// `None` after 30 seconds, or if the client has too many requests queued.
    pub async fn turn(&self, env: &impl Env, holder: &ConnBudget, kind: WorkClass) -> Option<QueuePosition> {
        let queue = queue_for(holder, kind)?;
        let client = holder.client.borrow().1.clone();
        let position = QueuePosition::last_for(client, queue, holder.signer());
        let outcome = race(position.reach_front(), env.sleep(WAIT_NS_MAX)).await;
        matches!(outcome, Either::First(())).then_some(position)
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
            let mut later = pin!(turn(&busy.holder));
            assert!(later.as_mut().poll(&mut context).is_pending(), "a new request overtakes none");
            assert!(waits.await.is_some());
            assert!(later.await.is_some());
        });
    }

    #[test]
    fn a_signer_that_fills_the_queue_of_its_client_delays_no_other() {
        on_core(async |env| {
            let shares = shares();
            let (busy, other) = (enter(&shares, "192.0.2.1", 0), enter(&shares, "192.0.2.1", 0));
            other.holder.set_signer(1);
            let client = busy.holder.client.borrow().1.clone();
            let enqueue = |_| QueuePosition::last(client.clone(), QueueKind::Requests(WorkClass::Change));
            let _full = Vec::from_iter((0..IN_FLIGHT_MAX + WAITING_MAX).map(enqueue));
            assert!(!shares.may_change(&busy.holder));
            let first = shares.turn(&env, &other.holder, WorkClass::Change).await;
            assert!(first.is_some() && !shares.may_change(&other.holder));
        });
    }

    #[test]
    fn large_reservations_of_a_client_are_served_in_order() {
        on_core(async |env| {
            let shares = shares();
            shares.resize(Pool::Bodies, 1_000);
            let client = enter(&shares, "192.0.2.1", 0);
            let take = || shares.take_in_order(&env, &client.holder, Pool::Bodies, 600);
            let mut held = take().await.expect("the pool is unused");
            assert!(held.try_grow(800) && !held.try_grow(1_001));
            let mut older = pin!(take());
            let mut newer = pin!(take());
            let mut context = Context::from_waker(Waker::noop());
            assert!(older.as_mut().poll(&mut context).is_pending());
            assert!(newer.as_mut().poll(&mut context).is_pending());
            held.shrink(100);
            assert!(newer.as_mut().poll(&mut context).is_pending());
            assert!(older.await.is_some());
            assert!(newer.await.is_some());
        });
    }

    #[test]
    fn a_finished_request_wakes_only_the_first_that_waits() {
        let (client, kind) = (Rc::<Client>::default(), QueueKind::Requests(WorkClass::Work));
        let enqueue = || QueuePosition::last(client.clone(), kind);
        let mut in_flight = Vec::from_iter((0..IN_FLIGHT_MAX).map(|_| enqueue()));
        let queued = [enqueue(), enqueue()];
        for position in &queued {
            assert!(pin!(position.reach_front()).poll(&mut Context::from_waker(Waker::noop())).is_pending());
        }
        in_flight.remove(1);
        let is_woken = |position: &QueuePosition| kind.of(&client).borrow()[position.nth()].waker.is_none();
        assert_eq!(queued.each_ref().map(is_woken), [true, false]);
    }

    #[test]
    fn the_pause_grows_with_the_queue() {
        let shares = shares();
        let slot = enter(&shares, "192.0.2.1", 0);
        let factor = |waiting: u32| {
            let client = slot.holder.client.borrow().1.clone();
            let enqueue = |_| QueuePosition::last(client.clone(), QueueKind::Requests(WorkClass::Change));
            let _queued = Vec::from_iter((0..IN_FLIGHT_MAX + waiting).map(enqueue));
            shares.pause_factor(&slot.holder, WorkClass::Change)
        };
        assert_eq!([WAITING_MAX, 9, 8, 1, 0].map(factor), [IN_FLIGHT_MAX, 2, 1, 1, 0]);
    }
}
