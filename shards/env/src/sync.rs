//! Synchronization between the tasks of one core, without atomics or locks.
//!
//! Tasks are woken in the order in which they started waiting, so that simulations are
//! reproducible.

mod semaphore;

use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    future::{Future, poll_fn},
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, Waker},
};

pub use self::semaphore::{Acquire, Permit, Semaphore};

/// The maximum waiter capacity that an idle [`Notify`] retains.
const WAITING_KEPT_MAX: usize = 4;

/// Lets tasks wait until something changes. A task re-checks its condition after each wake-up.
#[derive(Default)]
pub struct Notify {
    epoch: Cell<u64>,
    tickets: Cell<u64>,
    /// Ticket and waker of each waiting task, in the order of their tickets.
    waiting: RefCell<VecDeque<(u64, Waker)>>,
}

impl Notify {
    /// Wakes every task that waits now.
    pub fn notify_all(&self) {
        self.epoch.set(self.epoch.get() + 1);
        if self.waiting.borrow().is_empty() {
            return;
        }
        let mut woken = self.waiting.take();
        woken.drain(..).for_each(|(_, waker)| waker.wake());
        // Keep the capacity: the same few tasks usually wait again soon, and then need no
        // allocation.
        let mut waiting = self.waiting.borrow_mut();
        if waiting.is_empty() && woken.capacity() <= WAITING_KEPT_MAX {
            *waiting = woken;
        }
    }

    /// Completes at the first [`Notify::notify_all`] after this call (the call, not the first
    /// poll). A task that waits often and is seldom notified keeps the future instead of making a
    /// new one each time.
    pub fn notified(&self) -> Notified<'_> {
        Notified { notify: self, seen: self.epoch.get(), ticket: None }
    }
}

/// A future that waits for a [`Notify`]. Dropping it removes it from the wait queue.
pub struct Notified<'n> {
    notify: &'n Notify,
    seen: u64,
    ticket: Option<u64>,
}

impl Notified<'_> {
    fn is_notified(&self) -> bool {
        self.notify.epoch.get() != self.seen
    }
}

impl Future for Notified<'_> {
    type Output = ();
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if self.is_notified() {
            return Poll::Ready(());
        }
        let mut waiting = self.notify.waiting.borrow_mut();
        match self.ticket {
            Some(ticket) => {
                let at = waiting.binary_search_by_key(&ticket, |(ticket, _)| *ticket);
                let at = at.expect("a waiter is removed only by a notification or a drop");
                if !waiting[at].1.will_wake(context.waker()) {
                    waiting[at].1 = context.waker().clone();
                }
            }
            None => {
                let ticket = self.notify.tickets.get();
                self.notify.tickets.set(ticket + 1);
                waiting.push_back((ticket, context.waker().clone()));
                drop(waiting);
                self.ticket = Some(ticket);
            }
        }
        Poll::Pending
    }
}

impl Drop for Notified<'_> {
    fn drop(&mut self) {
        let Some(ticket) = self.ticket.filter(|_| !self.is_notified()) else { return };
        let mut waiting = self.notify.waiting.borrow_mut();
        if let Ok(at) = waiting.binary_search_by_key(&ticket, |(ticket, _)| *ticket) {
            waiting.remove(at);
        }
    }
}

struct Shared<T> {
    value: Cell<Option<T>>,
    waker: Cell<Option<Waker>>,
    sender_alive: Cell<bool>,
}

/// The sending half of [`oneshot`].
pub struct Sender<T>(Rc<Shared<T>>);
/// The receiving half of [`oneshot`]: a future of `Some(value)`, or `None` when the sender was
/// dropped.
pub struct Receiver<T>(Rc<Shared<T>>);

/// A channel for exactly one value, within one core.
#[must_use]
pub fn oneshot<T>() -> (Sender<T>, Receiver<T>) {
    let shared =
        Rc::new(Shared { value: Cell::new(None), waker: Cell::new(None), sender_alive: Cell::new(true) });
    (Sender(shared.clone()), Receiver(shared))
}

impl<T> Sender<T> {
    /// Whether the receiver still exists.
    #[must_use]
    pub fn is_awaited(&self) -> bool {
        Rc::strong_count(&self.0) > 1
    }

    /// Delivers the value to the receiver. If the receiver is gone, the value is dropped.
    pub fn send(self, value: T) {
        self.0.value.set(Some(value));
    }
}

impl<T> Receiver<T> {
    /// Whether the sender still exists, so that a value may come.
    #[must_use]
    pub fn is_expected(&self) -> bool {
        self.0.sender_alive.get()
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        self.0.sender_alive.set(false);
        if let Some(waker) = self.0.waker.take() {
            waker.wake();
        }
    }
}

impl<T> Future for Receiver<T> {
    type Output = Option<T>;
    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<T>> {
        if let Some(value) = self.0.value.take() {
            return Poll::Ready(Some(value));
        }
        if !self.0.sender_alive.get() {
            return Poll::Ready(None);
        }
        self.0.waker.set(Some(context.waker().clone()));
        Poll::Pending
    }
}

/// Which of two futures completed first.
pub enum Either<A, B> {
    /// The future in the first argument completed first, with this output.
    First(A),
    /// The future in the second argument completed first, with this output.
    Second(B),
}

/// Completes with the future that completes first, the first argument when both are ready; drops
/// the other one.
pub fn race<A: Future, B: Future>(first: A, second: B) -> Race<A, B> {
    Race { first, second }
}

pin_project_lite::pin_project! {
    /// The future of [`race`]. An `async fn` would hold each argument twice, which doubles the size
    /// of a future at every level of nesting.
    #[must_use]
    pub struct Race<A, B> {
        #[pin]
        first: A,
        #[pin]
        second: B,
    }
}

impl<A: Future, B: Future> Future for Race<A, B> {
    type Output = Either<A::Output, B::Output>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let race = self.project();
        if let Poll::Ready(value) = race.first.poll(context) {
            return Poll::Ready(Either::First(value));
        }
        race.second.poll(context).map(Either::Second)
    }
}

/// Completes when all futures have, with their outputs in the same order. Each wake-up polls all
/// unfinished futures: for dozens of them, not thousands.
pub async fn join_all<F: Future>(futures: impl IntoIterator<Item = F>) -> Vec<F::Output> {
    let mut left: Vec<_> = futures.into_iter().map(|future| Some(Box::pin(future))).collect();
    let mut done: Vec<_> = left.iter().map(|_| None).collect();
    poll_fn(|context| {
        for (slot, done) in left.iter_mut().zip(&mut done) {
            if let Some(future) = slot
                && let Poll::Ready(value) = future.as_mut().poll(context)
            {
                (*slot, *done) = (None, Some(value));
            }
        }
        if done.iter().all(Option::is_some) { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
    done.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::pin::pin;

    fn poll_once<F: Future>(future: Pin<&mut F>) -> Poll<F::Output> {
        future.poll(&mut Context::from_waker(Waker::noop()))
    }

    #[test]
    fn a_dropped_sender_is_seen() {
        let (sender, receiver) = oneshot::<u8>();
        let mut receiver = pin!(receiver);
        assert!(poll_once(receiver.as_mut()).is_pending());
        drop(sender);
        assert_eq!(poll_once(receiver.as_mut()), Poll::Ready(None));
    }

    #[test]
    fn a_notification_between_call_and_poll_is_not_lost() {
        let notify = Notify::default();
        let mut waiting = pin!(notify.notified());
        notify.notify_all();
        assert_eq!(poll_once(waiting.as_mut()), Poll::Ready(()));
    }

    #[test]
    fn waiting_takes_one_place_and_giving_up_none() {
        let notify = Notify::default();
        let mut kept = pin!(notify.notified());
        for _ in 0..100 {
            assert!(poll_once(kept.as_mut()).is_pending());
            assert!(poll_once(pin!(notify.notified())).is_pending());
            assert_eq!(notify.waiting.borrow().len(), 1);
        }
        notify.notify_all();
        assert_eq!(poll_once(kept.as_mut()), Poll::Ready(()));
        assert!(notify.waiting.borrow().is_empty());
    }

    #[test]
    fn joined_futures_run_at_the_same_time_and_keep_their_order() {
        let (senders, receivers): (Vec<_>, Vec<_>) = (0..3).map(|_| oneshot::<usize>()).unzip();
        let mut all = pin!(join_all(receivers));
        for (value, sender) in senders.into_iter().enumerate().rev() {
            assert!(poll_once(all.as_mut()).is_pending());
            sender.send(value);
        }
        assert_eq!(poll_once(all.as_mut()), Poll::Ready(vec![Some(0), Some(1), Some(2)]));
        assert_eq!(poll_once(pin!(join_all(Vec::<std::future::Ready<()>>::new()))), Poll::Ready(vec![]));
    }
}
