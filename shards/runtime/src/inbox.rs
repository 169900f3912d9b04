//! Bounded queues towards a core, by which the control plane reaches it.
//!
//! Invariant: a queue is bounded and lock-free, and delivers every message once; a slot's sequence
//! number says whose turn it is. An [`Inbox`] is read by a task of one core. Any thread and any
//! core may send; a response goes back through a channel that the message carries.

use crate::{core::Core, wake::WaitSlot};
use std::{
    cell::UnsafeCell,
    future::poll_fn,
    mem::MaybeUninit,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

/// The queue is full: the message comes back to the sender.
#[derive(Debug, PartialEq, Eq)]
pub struct InboxFull<M>(pub M);

/// How long a blocking sender pauses between two attempts.
const FULL_PAUSE: Duration = Duration::from_millis(1);

struct Slot<M> {
    /// Whose turn it is at this slot: `position` when it is free for the push at that position,
    /// `position + 1` when it holds the message of that push.
    sequence: AtomicUsize,
    message: UnsafeCell<MaybeUninit<M>>,
}

#[repr(align(128))]
struct Padded(AtomicUsize);

struct Queue<M> {
    tail: Padded,
    /// Position of the next message to read; only the one reader changes it.
    head: Padded,
    slots: Box<[Slot<M>]>,
}

// SAFETY: messages move between threads, so `M` has to be `Send`. Only the thread whose turn it is
// by the slot's sequence number touches a slot.
unsafe impl<M: Send> Sync for Queue<M> {}
// SAFETY: the queue owns its messages, so it can be sent to another thread if they can.
unsafe impl<M: Send> Send for Queue<M> {}

impl<M: Send> Queue<M> {
    fn new(capacity: usize) -> Self {
        let capacity = capacity.max(2).next_power_of_two();
        let slot =
            |n| Slot { sequence: AtomicUsize::new(n), message: UnsafeCell::new(MaybeUninit::uninit()) };
        Self {
            tail: Padded(AtomicUsize::new(0)),
            head: Padded(AtomicUsize::new(0)),
            slots: (0..capacity).map(slot).collect(),
        }
    }

    fn push(&self, message: M) -> Result<(), M> {
        let mut position = self.tail.0.load(Ordering::Relaxed);
        loop {
            let slot = &self.slots[position & (self.slots.len() - 1)];
            let turn = slot.sequence.load(Ordering::Acquire).wrapping_sub(position) as isize;
            if turn < 0 {
                return Err(message);
            }
            if turn > 0 {
                position = self.tail.0.load(Ordering::Relaxed);
                continue;
            }
            let next = position.wrapping_add(1);
            match self.tail.0.compare_exchange_weak(position, next, Ordering::Relaxed, Ordering::Relaxed) {
                Ok(_) => {
                    // SAFETY: the exchange gave this position to this thread alone, and the slot is
                    // free.
                    unsafe { (*slot.message.get()).write(message) };
                    slot.sequence.store(next, Ordering::Release);
                    return Ok(());
                }
                Err(now) => position = now,
            }
        }
    }

    /// Takes the next message. Only the queue's one reader may call it.
    fn pop(&self) -> Option<M> {
        let position = self.head.0.load(Ordering::Relaxed);
        let slot = &self.slots[position & (self.slots.len() - 1)];
        if slot.sequence.load(Ordering::Acquire) != position.wrapping_add(1) {
            return None;
        }
        // SAFETY: the slot's sequence number says that the message is complete, and only this
        // reader takes messages.
        let message = unsafe { (*slot.message.get()).assume_init_read() };
        self.head.0.store(position.wrapping_add(1), Ordering::Relaxed);
        slot.sequence.store(position.wrapping_add(self.slots.len()), Ordering::Release);
        Some(message)
    }
}

impl<M> Drop for Queue<M> {
    fn drop(&mut self) {
        let (mut head, tail) = (*self.head.0.get_mut(), *self.tail.0.get_mut());
        while head != tail {
            let slot = &mut self.slots[head & (self.slots.len() - 1)];
            // SAFETY: this is the last reference to the queue, and the positions from head to tail
            // hold messages.
            unsafe { slot.message.get_mut().assume_init_drop() };
            head = head.wrapping_add(1);
        }
    }
}

struct InboxShared<M> {
    queue: Queue<M>,
    waiting: WaitSlot,
}

/// The sending end of a queue towards a core, for any thread.
pub struct Inbox<M>(Arc<InboxShared<M>>);
/// The receiving end of an inbox, for one task of a core. Made elsewhere, then moved to the core.
pub struct InboxReceiver<M>(Arc<InboxShared<M>>, std::marker::PhantomData<std::cell::Cell<()>>);

impl<M> Clone for Inbox<M> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

/// Makes a queue for at least `capacity` messages towards one core.
#[must_use]
pub fn inbox<M: Send>(capacity: usize) -> (Inbox<M>, InboxReceiver<M>) {
    let shared = Arc::new(InboxShared { queue: Queue::new(capacity), waiting: WaitSlot::default() });
    (Inbox(shared.clone()), InboxReceiver(shared, std::marker::PhantomData))
}

impl<M: Send> Inbox<M> {
    /// Sends a message without waiting.
    ///
    /// # Errors
    /// The message, when the queue is full.
    pub fn try_send(&self, message: M) -> Result<(), InboxFull<M>> {
        self.0.queue.push(message).map_err(InboxFull)?;
        self.0.waiting.notify();
        Ok(())
    }

    /// Sends a message and blocks the thread while the queue is full: never to be called on a core.
    pub fn send_blocking(&self, mut message: M) {
        while let Err(InboxFull(back)) = self.try_send(message) {
            message = back;
            std::thread::park_timeout(FULL_PAUSE);
        }
    }
}

impl<M: Send> InboxReceiver<M> {
    /// Waits for the next message.
    pub async fn recv(&self) -> M {
        poll_fn(|context| self.0.waiting.poll(Core::task_of(context.waker()), || self.try_recv())).await
    }

    /// The next message; `None` when there is none.
    #[must_use]
    pub fn try_recv(&self) -> Option<M> {
        self.0.queue.pop()
    }
}
