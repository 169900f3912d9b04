//! Queues between the cores: one bounded ring per ordered pair, and waking only those who wait.
//!
//! Invariant: a message is delivered exactly once and in the order its sender sent it. A core that
//! has work is never interrupted: it is woken only if its receiving task announced that it waits.
//! Each port lives on its core; ports are made on the start-up thread and moved.

use crate::{
    core::Core,
    spsc::{Consumer, Producer, spsc},
    wake::WaitSlot,
};
use std::{
    cell::Cell,
    future::{Future, poll_fn},
    sync::Arc,
    task::{Context, Poll},
};
use stria_base::CoreId;
use stria_env::{Port, sync::Notify};

/// The tasks that wait for messages or for space; shared by all ports of a mesh.
struct Waits {
    cores: usize,
    /// For each core, the task that waits for messages.
    messages: Box<[WaitSlot]>,
    /// For each ordered pair of cores, a task of the sender that waits for space in the queue.
    room: Box<[WaitSlot]>,
}

impl Waits {
    fn room(&self, from: usize, to: usize) -> &WaitSlot {
        &self.room[from * self.cores + to]
    }
}

/// One core's end of all queues of a mesh. Made elsewhere, then moved to its core and used only
/// there.
pub struct MeshPort<M> {
    core: usize,
    waits: Arc<Waits>,
    to: Vec<Producer<M>>,
    from: Vec<Consumer<M>>,
    /// Index of the sender whose queue is looked at first, so that a busy sender cannot starve the
    /// others.
    next: Cell<usize>,
    blocked: Vec<Notify>,
    refused: Cell<u64>,
}

/// The capacity of each ring in a mesh of `cores` cores, in messages: from 16 to 1,024.
///
/// The number of rings is the square of the number of cores, and each carries a smaller share of
/// the traffic as cores are added. The rings into one core therefore hold about 8,192 messages
/// together. A full ring only makes its sender wait.
#[must_use]
pub fn ring_capacity(cores: u16) -> usize {
    (8192 / usize::from(cores).next_power_of_two()).clamp(16, 1024)
}

/// Makes the queues from each of `cores` cores to each (itself included), each for `capacity`
/// messages, rounded up to a power of two. Port `n` belongs to core `n`.
///
/// # Panics
/// When `cores` or `capacity` is 0.
#[must_use]
pub fn mesh<M: Send>(cores: u16, capacity: usize) -> Vec<MeshPort<M>> {
    assert!(cores > 0 && capacity > 0);
    let count = usize::from(cores);
    let slots = |n: usize| (0..n).map(|_| WaitSlot::default()).collect();
    let waits = Arc::new(Waits { cores: count, messages: slots(count), room: slots(count * count) });
    let mut ports: Vec<_> = (0..count)
        .map(|core| MeshPort {
            core,
            waits: waits.clone(),
            to: Vec::with_capacity(count),
            from: Vec::with_capacity(count),
            next: Cell::new(0),
            blocked: (0..count).map(|_| Notify::default()).collect(),
            refused: Cell::new(0),
        })
        .collect();
    for from in 0..count {
        for to in 0..count {
            let (producer, consumer) = spsc(capacity.next_power_of_two());
            ports[from].to.push(producer);
            ports[to].from.push(consumer);
        }
    }
    ports
}

impl<M: Send> MeshPort<M> {
    /// Checks that the port has arrived on its core.
    ///
    /// # Panics
    /// When the port belongs to another core.
    pub fn bind(&self, core: &Core) {
        assert_eq!(usize::from(core.id().0), self.core, "a port belongs to one core");
    }

    /// The core this port belongs to.
    #[must_use]
    pub fn core(&self) -> CoreId {
        CoreId(self.core as u16)
    }

    /// Sends a message to a core without waiting.
    ///
    /// # Errors
    /// The message, when the queue is full.
    pub fn send(&self, to: CoreId, message: M) -> Result<(), M> {
        let target = usize::from(to.0);
        self.to[target].push(message).inspect_err(|_| self.refused.set(self.refused.get() + 1))?;
        self.waits.messages[target].notify();
        Ok(())
    }

    /// Sends a message to a core and waits while the queue is full. If the future is dropped before
    /// it completes, the message is not sent.
    pub async fn send_wait(&self, to: CoreId, message: M) {
        let target = usize::from(to.0);
        let mut message = Some(message);
        let mut pass_on = PassOn { notify: &self.blocked[target], waited: false };
        loop {
            let turn = self.blocked[target].notified();
            let mut turn = std::pin::pin!(turn);
            let sent = poll_fn(|context| {
                if self.try_or_arm(to, &mut message, context) {
                    return Poll::Ready(true);
                }
                pass_on.waited = true;
                turn.as_mut().poll(context).map(|()| false)
            })
            .await;
            if sent {
                return;
            }
        }
    }

    /// Sends a message, or announces that this task waits for space in the queue. True when the
    /// message was sent.
    fn try_or_arm(&self, to: CoreId, message: &mut Option<M>, context: &mut Context<'_>) -> bool {
        for armed in [false, true] {
            let Some(unsent) = message.take() else { return true };
            match self.send(to, unsent) {
                Ok(()) => {
                    if armed {
                        self.waits.room(self.core, usize::from(to.0)).disarm();
                    }
                    return true;
                }
                Err(back) => *message = Some(back),
            }
            if !armed {
                let task = Core::task_of(context.waker());
                self.waits.room(self.core, usize::from(to.0)).arm(task);
            }
        }
        false
    }

    /// Waits for the next message; returns it with its sender. Only one task of the core may
    /// receive.
    pub async fn recv(&self) -> (CoreId, M) {
        let wait = &self.waits.messages[self.core];
        poll_fn(|context| wait.poll(Core::task_of(context.waker()), || self.try_recv())).await
    }

    /// The next message with its sender; `None` when there is none.
    pub fn try_recv(&self) -> Option<(CoreId, M)> {
        let count = self.from.len();
        for sender in (self.next.get()..count).chain(0..self.next.get()) {
            if let Some(message) = self.from[sender].pop() {
                self.next.set(sender + 1);
                self.waits.room(sender, self.core).notify();
                return Some((CoreId(sender as u16), message));
            }
        }
        None
    }

    /// Number of messages on their way to the core `to`; may be too high.
    #[must_use]
    pub fn depth(&self, to: CoreId) -> usize {
        self.to[usize::from(to.0)].len()
    }

    /// Number of sends that were refused because a queue was full.
    #[must_use]
    pub fn refused(&self) -> u64 {
        self.refused.get()
    }
}

impl<M: Send + 'static> Port<M> for MeshPort<M> {
    fn endpoints(&self) -> u16 {
        self.to.len() as u16
    }

    fn queued(&self, to: u16) -> usize {
        self.depth(CoreId(to))
    }

    fn full_count(&self) -> u64 {
        self.refused()
    }

    fn send(&self, to: u16, message: M) -> impl Future<Output = ()> {
        self.send_wait(CoreId(to), message)
    }

    async fn recv(&self) -> (u16, M) {
        let (from, message) = self.recv().await;
        (from.0, message)
    }
}

/// Passes a wake-up on. When a queue has space, only one of the tasks that wait to send is woken;
/// it wakes the others by dropping this value, when it has sent or was dropped itself.
struct PassOn<'a> {
    notify: &'a Notify,
    waited: bool,
}

impl Drop for PassOn<'_> {
    fn drop(&mut self) {
        if self.waited {
            self.notify.notify_all();
        }
    }
}
