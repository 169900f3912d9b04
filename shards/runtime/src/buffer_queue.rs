//! A FIFO queue of tasks that wait for an I/O buffer.
//!
//! Invariant: each freed buffer wakes one task. If that task needs a larger buffer, it waits again,
//! and the next task is woken within [`POLL_INTERVAL_NS`]. Used by one core only.

use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
};

use stria_env::sync::{Receiver, Sender, oneshot};

/// Time after which a waiting task is woken although no buffer came back, in nanoseconds.
pub(crate) const POLL_INTERVAL_NS: u64 = 1_000_000;

#[derive(Default)]
pub(crate) struct BufferQueue {
    waiting: RefCell<VecDeque<Sender<()>>>,
    /// Number of buffers that had come back when tasks were last woken.
    returned_seen: Cell<u64>,
    woken_ns: Cell<u64>,
}

impl BufferQueue {
    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.borrow().is_empty()
    }

    /// Puts the calling task at the end of the queue. `returned` is the number of buffers that have
    /// come back so far.
    pub(crate) fn wait(&self, returned: u64) -> Receiver<()> {
        let (sender, receiver) = oneshot();
        if self.is_empty() {
            self.returned_seen.set(returned);
        }
        self.waiting.borrow_mut().push_back(sender);
        receiver
    }

    /// Wakes a waiting task for each buffer that came back since the last call. `returned` is the
    /// number that have come back so far.
    pub(crate) fn wake(&self, returned: u64, now_ns: u64) {
        let mut due = returned - self.returned_seen.replace(returned);
        if due == 0 && now_ns.saturating_sub(self.woken_ns.get()) >= POLL_INTERVAL_NS {
            due = 1;
        }
        while due > 0 {
            self.woken_ns.set(now_ns);
            let first = self.waiting.borrow_mut().pop_front();
            let Some(first) = first else { return };
            // A task that gave up waiting needs no buffer.
            if first.is_awaited() {
                first.send(());
                due -= 1;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{
        future::Future,
        pin::pin,
        task::{Context, Poll, Waker},
    };

    #[test]
    fn each_buffer_wakes_one_task_in_order() {
        let queue = BufferQueue::default();
        let (gone, first, second, third) = (queue.wait(7), queue.wait(7), queue.wait(7), queue.wait(7));
        drop(gone);
        let (mut first, mut second, mut third) = (pin!(first), pin!(second), pin!(third));
        let mut context = Context::from_waker(Waker::noop());
        queue.wake(8, 10);
        assert_eq!(first.as_mut().poll(&mut context), Poll::Ready(Some(())));
        queue.wake(8, 11);
        assert!(second.as_mut().poll(&mut context).is_pending(), "nothing came back");
        queue.wake(8, 10 + POLL_INTERVAL_NS);
        assert_eq!(second.as_mut().poll(&mut context), Poll::Ready(Some(())), "woken by the poll interval");
        queue.wake(20, 10 + POLL_INTERVAL_NS);
        assert_eq!(third.as_mut().poll(&mut context), Poll::Ready(Some(())));
        assert!(queue.is_empty());
    }
}
