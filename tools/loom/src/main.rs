//! Checks the data structures that two cores share with the model checker `loom`: in every
//! interleaving of the threads with up to three preemptions, and in every order of memory accesses
//! that the language allows.
//!
//! Invariant: the modules checked are those of `shards/runtime`, compiled from the same files with
//! the checker's atomics in the place of std's; nothing of them is copied. A model that fails
//! panics; its name was printed before.

#![allow(dead_code, reason = "each model uses only part of the included code")]

mod sync {
    //! The checker's types, under the names by which `shards/runtime/src/sync.rs` exports those of
    //! std.
    pub(crate) use loom::{
        cell::UnsafeCell,
        sync::{
            Arc,
            atomic::{AtomicBool, AtomicI64, AtomicU32, AtomicU64, AtomicUsize, Ordering, fence},
        },
    };
}

#[path = "../../../shards/runtime/src/parking.rs"]
mod parking;
#[path = "../../../shards/runtime/src/returns.rs"]
mod returns;
#[path = "../../../shards/runtime/src/spsc.rs"]
mod spsc;

use loom::thread;
use parking::WaitWord;
use returns::{NONE, Returns};
use std::time::Instant;
use sync::{Arc, AtomicBool, Ordering, UnsafeCell};

const PREEMPTIONS_MAX: usize = 3;
const TASK: u64 = 7;

/// A model, the small program that the checker runs in every interleaving: its name and its body.
type Model = (&'static str, fn());

const MODELS: &[Model] = &[
    ("ring: order, no race, full and empty", ring),
    ("ring: messages left behind are dropped once", ring_dropped),
    ("mesh: a message is received or its receiver is woken", message_or_wake),
    ("mesh: a sender finds space or is woken", space_or_wake),
    ("sleep: two wakers, one event, none lost", sleep_or_bell),
    ("mesh and sleep: a message reaches a core that falls asleep", message_to_sleeper),
    ("buffers: returned from two cores, reused without a race", returned_and_reused),
    ("buffers: returned while the home core ends, freed once", returned_while_closing),
];

#[expect(clippy::disallowed_methods, reason = "a tool tells how long it took")]
fn main() {
    for (name, model) in MODELS {
        let started = Instant::now();
        println!("{name}");
        let mut checker = loom::model::Builder::new();
        checker.preemption_bound = Some(PREEMPTIONS_MAX);
        checker.check(*model);
        println!("  holds, {:.1} s", started.elapsed().as_secs_f64());
    }
}

fn ring() {
    const MESSAGES: usize = 3;
    let (producer, consumer) = spsc::spsc::<Box<usize>>(2);
    let pushing = thread::spawn(move || {
        for n in 0..MESSAGES {
            let mut message = Box::new(n);
            while let Err(back) = producer.push(message) {
                message = back;
                thread::yield_now();
            }
        }
    });
    for n in 0..MESSAGES {
        loop {
            match consumer.pop() {
                Some(message) => break assert_eq!(*message, n),
                None => thread::yield_now(),
            }
        }
    }
    pushing.join().expect("no panic");
    assert!(consumer.pop().is_none());
}

fn ring_dropped() {
    let witness = std::sync::Arc::new(());
    let (producer, consumer) = spsc::spsc(2);
    let mine = witness.clone();
    let pushing = thread::spawn(move || {
        for _ in 0..2 {
            let _ = producer.push(mine.clone());
        }
    });
    drop(consumer.pop());
    drop(consumer);
    pushing.join().expect("no panic");
    assert_eq!(std::sync::Arc::strong_count(&witness), 1);
}

fn message_or_wake() {
    let (producer, consumer) = spsc::spsc(2);
    let waits = Arc::new(WaitWord::default());
    let sending = {
        let waits = waits.clone();
        thread::spawn(move || {
            assert!(producer.push(1).is_ok());
            waits.take()
        })
    };
    let found = waits.poll_or_arm(TASK, || consumer.pop());
    let woken = sending.join().expect("no panic");
    assert!(found.is_some() || woken == TASK, "a message is queued, but the receiver was not woken");
    assert!(found.is_some() || consumer.pop().is_some());
}

fn space_or_wake() {
    let (producer, consumer) = spsc::spsc(1);
    assert!(producer.push(0).is_ok());
    let waits = Arc::new(WaitWord::default());
    let receiving = {
        let waits = waits.clone();
        thread::spawn(move || {
            assert!(consumer.pop().is_some());
            (waits.take(), consumer)
        })
    };
    let sent = waits.poll_or_arm(TASK, || producer.push(1).ok());
    let (woken, _consumer) = receiving.join().expect("no panic");
    assert!(sent.is_some() || woken == TASK, "the queue has space, but the sender was not woken");
}

/// The two flags of `Slot` in `wake.rs` of the runtime, used here as `Slot::wake` and
/// `Slot::try_sleep` use them.
#[derive(Default)]
struct Parker {
    sleeping: AtomicBool,
    any: AtomicBool,
}

impl Parker {
    fn wake(&self) -> bool {
        self.any.store(true, Ordering::Release);
        parking::must_signal(&self.sleeping)
    }
}

fn sleep_or_bell() {
    let parker = Arc::new(Parker::default());
    let wakers = [(); 2].map(|()| {
        let parker = parker.clone();
        thread::spawn(move || parker.wake())
    });
    let asleep = parking::try_sleep(&parker.sleeping, &parker.any);
    let events = wakers.map(|waker| waker.join().expect("no panic")).into_iter().filter(|notified| *notified).count();
    assert!(events <= 1, "one event per sleep");
    assert!(!asleep || events == 1, "the core sleeps without a wake-up event");
}

fn message_to_sleeper() {
    let (producer, consumer) = spsc::spsc(2);
    let (waits, parker) = (Arc::new(WaitWord::default()), Arc::new(Parker::default()));
    let sending = {
        let (waits, parker) = (waits.clone(), parker.clone());
        thread::spawn(move || {
            assert!(producer.push(1).is_ok());
            waits.take() == TASK && parker.wake()
        })
    };
    let found = waits.poll_or_arm(TASK, || consumer.pop()).is_some();
    let asleep = !found && parking::try_sleep(&parker.sleeping, &parker.any);
    let notified = sending.join().expect("no panic");
    assert!(!asleep || notified, "a message came, and the core sleeps");
}

/// Two buffers and the list through which they are returned. The owner of a buffer writes to it
/// without a lock.
struct Memory {
    returns: Returns,
    bytes: [UnsafeCell<u32>; 2],
}

impl Memory {
    fn new() -> Arc<Self> {
        Arc::new(Self { returns: Returns::new(2), bytes: [UnsafeCell::new(0), UnsafeCell::new(0)] })
    }

    /// Writes to a buffer, as only its owner may. The checker fails the model when another thread
    /// uses the buffer at the same time.
    fn write(&self, id: u32) {
        // SAFETY: `id` is owned by the caller: that is what the model checks.
        self.bytes[id as usize].with_mut(|byte| unsafe { *byte += 1 });
    }

    /// The ids of the buffers in a list of returned ones. The caller owns all of them now, and
    /// writes to each.
    fn list(&self, mut id: u32) -> Vec<u32> {
        let mut ids = Vec::new();
        while id != NONE {
            let next = self.returns.next(id);
            self.write(id);
            ids.push(id);
            id = next;
        }
        ids
    }
}

fn returned_and_reused() {
    let memory = Memory::new();
    let users = [0, 1].map(|id| {
        let memory = memory.clone();
        thread::spawn(move || {
            memory.write(id);
            assert!(!memory.returns.give(id));
        })
    });
    // The threads are not joined before: `give` and `take` alone must make it safe to write to the
    // returned buffers.
    let mut back = Vec::new();
    while back.len() < users.len() {
        back.extend(memory.list(memory.returns.take()));
        thread::yield_now();
    }
    users.into_iter().for_each(|user| user.join().expect("no panic"));
    back.sort_unstable();
    assert_eq!(back, [0, 1], "each buffer comes back once");
}

fn returned_while_closing() {
    let memory = Memory::new();
    let users = [0, 1].map(|id| {
        let memory = memory.clone();
        thread::spawn(move || {
            memory.write(id);
            let is_last = memory.returns.give(id);
            if is_last {
                // The thread that returns the last buffer frees the memory, modelled as a write to
                // both buffers.
                memory.write(0);
                memory.write(1);
            }
            is_last
        })
    });
    let back = memory.list(memory.returns.close());
    let mut freed = usize::from(memory.returns.settle(2 - back.len() as i64));
    if freed == 1 {
        memory.write(0);
        memory.write(1);
    }
    freed += users.into_iter().map(|user| user.join().expect("no panic")).filter(|last| *last).count();
    assert_eq!(freed, 1, "the memory is freed once");
}
