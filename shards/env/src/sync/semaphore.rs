//! A FIFO semaphore for the tasks of one core.
//!
//! Units that become free go directly to the oldest waiters, and only those are woken. A waiter
//! thus holds its units from that moment, even if its future is not polled.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, Waker},
};

use super::{Notified, Notify};

/// A counted resource, such as the bytes of a budget or the slots of a queue.
///
/// Tasks get their units in order of arrival. A task must therefore neither wait for more units
/// than can become free, nor wait while it holds a permit of the same semaphore.
#[derive(Default)]
pub struct Semaphore {
    free: Cell<u64>,
    next_ticket: Cell<u64>,
    /// The waiters by their tickets. The first wants more than is free.
    waiters: RefCell<BTreeMap<u64, Waiter>>,
    returned: Notify,
}

struct Waiter {
    units: u64,
    waker: Waker,
}

impl Semaphore {
    /// Makes a semaphore with this many free units.
    #[must_use]
    pub fn new(units: u64) -> Rc<Self> {
        Rc::new(Self { free: Cell::new(units), ..Self::default() })
    }

    /// Takes this many units at once; `None` when fewer are free or other tasks wait. Taking no
    /// units always succeeds.
    #[must_use]
    pub fn try_take(self: &Rc<Self>, units: u64) -> Option<Permit> {
        if units > 0 && !self.waiters.borrow().is_empty() {
            return None;
        }
        self.free.set(self.free.get().checked_sub(units)?);
        Some(Permit { of: self.clone(), units })
    }

    /// Waits for this many units. The future joins the queue when it is first polled.
    pub fn take(self: &Rc<Self>, units: u64) -> Acquire<'_> {
        Acquire { of: self, units, ticket: None }
    }

    /// Adds free units.
    pub fn add(&self, units: u64) {
        self.free.set(self.free.get() + units);
        self.grant();
        self.returned.notify_all();
    }

    /// Completes when units have been returned or added since this call.
    pub fn returned(&self) -> Notified<'_> {
        self.returned.notified()
    }

    /// Number of units that are free now.
    #[must_use]
    pub fn free(&self) -> u64 {
        self.free.get()
    }

    fn grant(&self) {
        while let Some(waiter) = self.grant_first() {
            waiter.waker.wake();
        }
    }

    fn grant_first(&self) -> Option<Waiter> {
        let mut waiters = self.waiters.borrow_mut();
        let first = waiters.first_entry()?;
        self.free.set(self.free.get().checked_sub(first.get().units)?);
        Some(first.remove())
    }
}

/// The future of [`Semaphore::take`]. Dropping it passes its place or its units on.
#[must_use]
pub struct Acquire<'s> {
    of: &'s Rc<Semaphore>,
    units: u64,
    /// Set while the future is pending. A ticket that has left the queue has been granted.
    ticket: Option<u64>,
}

impl Future for Acquire<'_> {
    type Output = Permit;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Permit> {
        let semaphore = self.of;
        let units = self.units;
        let Some(ticket) = self.ticket else {
            if let Some(permit) = semaphore.try_take(units) {
                return Poll::Ready(permit);
            }
            let ticket = semaphore.next_ticket.get();
            semaphore.next_ticket.set(ticket + 1);
            semaphore.waiters.borrow_mut().insert(ticket, Waiter { units, waker: context.waker().clone() });
            self.ticket = Some(ticket);
            return Poll::Pending;
        };
        if let Some(waiter) = semaphore.waiters.borrow_mut().get_mut(&ticket) {
            waiter.waker.clone_from(context.waker());
            return Poll::Pending;
        }
        self.ticket = None;
        Poll::Ready(Permit { of: semaphore.clone(), units })
    }
}

impl Drop for Acquire<'_> {
    fn drop(&mut self) {
        let Some(ticket) = self.ticket else { return };
        let waiter = self.of.waiters.borrow_mut().remove(&ticket);
        if waiter.is_some() {
            self.of.grant();
        } else {
            self.of.add(self.units);
        }
    }
}

/// Units taken from a [`Semaphore`]; they are free again when the permit is dropped.
pub struct Permit {
    of: Rc<Semaphore>,
    units: u64,
}

impl Permit {
    /// Consumes the permit without ever returning its units.
    pub fn keep(mut self) {
        self.units = 0;
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if self.units > 0 {
            self.of.add(self.units);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::{
            Arc,
            atomic::{AtomicUsize, Ordering},
        },
        task::Wake,
    };

    use super::*;

    #[derive(Default)]
    struct WakeCount(AtomicUsize);

    impl Wake for WakeCount {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn poll(waiter: &mut Acquire<'_>, waker: &Waker) -> Poll<Permit> {
        Pin::new(waiter).poll(&mut Context::from_waker(waker))
    }

    fn enqueue(semaphore: &Rc<Semaphore>, units: u64) -> Acquire<'_> {
        let mut waiter = semaphore.take(units);
        assert!(poll(&mut waiter, Waker::noop()).is_pending());
        waiter
    }

    #[test]
    fn a_permit_returns_its_units() {
        let semaphore = Semaphore::new(3);
        let permit = semaphore.try_take(2);
        assert!(permit.is_some() && semaphore.try_take(2).is_none());
        drop(permit);
        assert!(semaphore.try_take(3).is_some());
    }

    #[test]
    fn each_release_wakes_only_the_oldest_waiter() {
        for count in [10, 1_000] {
            let semaphore = Semaphore::new(0);
            let woken = Arc::new(WakeCount::default());
            let waker = Waker::from(woken.clone());
            let mut waiters: Vec<_> = (0..count).map(|_| enqueue(&semaphore, 1)).collect();
            assert!(waiters.iter_mut().rev().all(|waiter| poll(waiter, &waker).is_pending()));
            semaphore.add(1);
            for (index, waiter) in waiters.iter_mut().enumerate() {
                assert_eq!(woken.0.load(Ordering::Relaxed), index + 1);
                assert!(poll(waiter, &waker).is_ready());
            }
            drop(waiters);
            assert_eq!(semaphore.free(), 1);
        }
    }

    #[test]
    fn a_small_request_waits_until_an_older_large_one_is_cancelled() {
        let semaphore = Semaphore::new(1);
        let large = enqueue(&semaphore, 2);
        let mut small = enqueue(&semaphore, 1);
        assert!(semaphore.try_take(1).is_none() && semaphore.try_take(0).is_some());
        drop(large);
        assert!(poll(&mut small, Waker::noop()).is_ready());
        assert_eq!(semaphore.free(), 1);
    }

    #[test]
    fn a_waiter_that_is_cancelled_after_its_grant_passes_the_units_on() {
        let semaphore = Semaphore::new(0);
        let first = enqueue(&semaphore, 2);
        let mut second = enqueue(&semaphore, 2);
        semaphore.add(2);
        assert!(poll(&mut second, Waker::noop()).is_pending());
        drop(first);
        assert!(poll(&mut second, Waker::noop()).is_ready());
        assert_eq!(semaphore.free(), 2);
    }
}
