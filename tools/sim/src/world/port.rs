//! The message rings between the cores of a simulated host, or the shards of a drive.
//!
//! Invariant: messages of a pair of cores arrive in the order in which they were sent, each after a
//! delay of its own; those of different pairs overtake each other.

use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    rc::Rc,
};

use stria_env::{
    Port,
    sync::{Notify, race},
};

use super::executor::World;

/// Largest number of messages that wait in one ring; few, so that senders often have to wait.
const CAPACITY: usize = 4;
/// The capacity in the timing mode, which is that of a server with 64 cores.
const TIMED_CAPACITY: usize = 128;
/// Longest time that a message takes in the timing mode, in nanoseconds.
const TIMED_DELAY_NS_MAX: u64 = 5_000;

/// The messages on their way from one core to another.
struct Ring<M> {
    /// Each message with the time at which it arrives, in nanoseconds.
    messages: RefCell<VecDeque<(u64, M)>>,
    room: Notify,
}

struct Mesh<M> {
    world: Rc<World>,
    cores: u16,
    /// Longest time that a message takes, in nanoseconds.
    delay_ns_max: u64,
    /// The ring from core `a` to core `b` is number `a * cores + b`.
    rings: Vec<Ring<M>>,
    /// Rings for a core when a message was sent to it.
    sent: Vec<Notify>,
    /// Sees each message when it arrives, with its sender and its receiver.
    watch: Watch<M>,
}

type Watch<M> = Box<dyn Fn(u16, u16, &M)>;

/// One simulated core's end of the rings.
pub struct SimPort<M> {
    core: u16,
    mesh: Rc<Mesh<M>>,
    full_count: Cell<u64>,
}

/// Makes the rings between the cores of a host; port `n` belongs to core `n`. Messages take up to
/// `delay_ns_max` nanoseconds. `watch` is called when a message arrives, with its sender, its
/// receiver and the message.
#[must_use]
pub fn mesh<M>(
    world: &Rc<World>,
    cores: u16,
    delay_ns_max: u64,
    watch: impl Fn(u16, u16, &M) + 'static,
) -> Vec<SimPort<M>> {
    let count = usize::from(cores);
    let ring = |_| Ring { messages: RefCell::default(), room: Notify::default() };
    let mesh = Rc::new(Mesh {
        world: world.clone(),
        cores,
        delay_ns_max: if world.is_timed() { TIMED_DELAY_NS_MAX } else { delay_ns_max },
        rings: (0..count * count).map(ring).collect(),
        sent: (0..count).map(|_| Notify::default()).collect(),
        watch: Box::new(watch),
    });
    (0..cores).map(|core| SimPort { core, mesh: mesh.clone(), full_count: Cell::new(0) }).collect()
}

impl<M> SimPort<M> {
    fn ring(&self, from: u16, to: u16) -> &Ring<M> {
        &self.mesh.rings[usize::from(from) * usize::from(self.mesh.cores) + usize::from(to)]
    }

    /// The core whose message arrives first, and when, in nanoseconds.
    fn next(&self) -> Option<(u64, u16)> {
        let first = |from: u16| Some((self.ring(from, self.core).messages.borrow().front()?.0, from));
        (0..self.mesh.cores).filter_map(first).min()
    }
}

impl<M: Send + 'static> Port<M> for SimPort<M> {
    fn endpoints(&self) -> u16 {
        self.mesh.cores
    }

    fn queued(&self, to: u16) -> usize {
        self.ring(self.core, to).messages.borrow().len()
    }

    fn full_count(&self) -> u64 {
        self.full_count.get()
    }

    async fn send(&self, to: u16, message: M) {
        let ring = self.ring(self.core, to);
        let capacity = if self.mesh.world.is_timed() { TIMED_CAPACITY } else { CAPACITY };
        while ring.messages.borrow().len() >= capacity {
            self.full_count.set(self.full_count.get() + 1);
            ring.room.notified().await;
        }
        let (world, most) = (&self.mesh.world, self.mesh.delay_ns_max);
        let at_ns = world.now_ns() + world.rng(|rng| rng.below(most + 1));
        let before_ns = ring.messages.borrow().back().map_or(0, |(at_ns, _)| *at_ns);
        ring.messages.borrow_mut().push_back((at_ns.max(before_ns), message));
        self.mesh.sent[usize::from(to)].notify_all();
    }

    async fn recv(&self) -> (u16, M) {
        let sent = &self.mesh.sent[usize::from(self.core)];
        loop {
            let more = sent.notified();
            match self.next() {
                None => more.await,
                Some((at_ns, _)) if at_ns > self.mesh.world.now_ns() => {
                    race(self.mesh.world.sleep_until(at_ns), more).await;
                }
                Some((_, from)) => {
                    let ring = self.ring(from, self.core);
                    let message = ring.messages.borrow_mut().pop_front();
                    ring.room.notify_all();
                    let (_, message) = message.expect("it was there");
                    (self.mesh.watch)(from, self.core, &message);
                    return (from, message);
                }
            }
        }
    }
}
