//! Times crashes so that they interrupt multi-shard operations and body writes, and counts these
//! interruptions.
//!
//! The counts are lower bounds. Runs on the simulator's thread.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
};

use stria_base::ShardId;
use stria_engine::calls::{Call, Reply};
use stria_pg::RouterMessage;

use crate::world::World;

/// The number of crashes that interrupted each kind of multi-step operation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Interruptions {
    /// Crashes while bodies were partly written.
    pub bodies: u64,
    /// Starts that ended after some shards had received another shard's part of an exchange, and
    /// before all had.
    pub exchanges: u64,
    /// Crashes after some shards had moved their rows out of a segment, and before all had.
    pub moves: u64,
    /// Crashes after all shards had moved their rows out of a segment, and before it was free.
    pub frees: u64,
    /// Starts during which one shard failed, and the others did not.
    pub lone_starts: u64,
    /// Failures of one shard while a body was partly written for which it was needed.
    pub lone_bodies: u64,
    /// Failures of one shard after some shards had moved their rows out of a segment, and before it
    /// was free.
    pub lone_compactions: u64,
}

impl Interruptions {
    /// Adds other counts.
    pub fn add(&mut self, other: &Self) {
        self.bodies += other.bodies;
        self.exchanges += other.exchanges;
        self.moves += other.moves;
        self.frees += other.frees;
        self.lone_starts += other.lone_starts;
        self.lone_bodies += other.lone_bodies;
        self.lone_compactions += other.lone_compactions;
    }
}

/// Tracks the multi-shard operations in progress, by observing the messages between shards.
#[derive(Default)]
pub struct Traffic {
    shards: Cell<u16>,
    /// Number of parts of exchanges that have arrived since the drive began to start.
    parts: Cell<u64>,
    /// For each shard that compacts a segment, how many shards have moved their rows out of it for
    /// certain.
    moved: RefCell<BTreeMap<ShardId, u16>>,
    /// For each body that is being written, the shard that writes it and the one that owns its
    /// placement group.
    bodies: RefCell<Vec<[ShardId; 2]>>,
    /// The operations that a single-shard failure has interrupted since the last crash.
    lone: Cell<Option<Interruptions>>,
}

impl Traffic {
    /// Resets the state for a drive that starts with this many shards.
    pub fn restart(&self, shards: u16) {
        self.shards.set(shards);
        self.parts.set(0);
        self.moved.borrow_mut().clear();
    }

    /// Records the arrival of a message.
    pub fn arrived(&self, from: ShardId, to: ShardId, message: &RouterMessage) {
        // The shards move their rows one after the other.
        let (compacts, moved) = match message {
            RouterMessage::ExchangePart(_) => return self.parts.set(self.parts.get() + 1),
            RouterMessage::Call { call, .. } if matches!(**call, Call::Relocate(_)) => (from, to.0),
            RouterMessage::Reply { reply, .. } if matches!(reply.0, Reply::Relocate(Ok(()))) => {
                (to, from.0 + 1)
            }
            _ => return,
        };
        self.moved.borrow_mut().entry(compacts).and_modify(|before| *before = moved);
    }

    /// Records that `shard` has started or finished compacting a segment.
    pub fn compacts(&self, shard: ShardId, is_compacting: bool) {
        let mut moved = self.moved.borrow_mut();
        if is_compacting {
            moved.insert(shard, 0)
        } else {
            moved.remove(&shard)
        };
    }

    /// Tracks a body write until the returned guard is dropped. `shards` are the writing shard and
    /// the owner of the placement group.
    #[must_use]
    pub fn writing(self: &Rc<Self>, shards: [ShardId; 2]) -> Writing {
        self.bodies.borrow_mut().push(shards);
        Writing(self.clone(), shards)
    }

    /// Whether bodies are being written.
    #[must_use]
    pub fn is_writing(&self) -> bool {
        !self.bodies.borrow().is_empty()
    }

    /// The shards involved in some body write in progress.
    #[must_use]
    pub fn writers(&self) -> Option<[ShardId; 2]> {
        self.bodies.borrow().first().copied()
    }

    /// Records that one shard failed during or just after startup.
    pub fn failed_in_start(&self, is_starting: bool) {
        self.lone
            .set(Some(Interruptions { lone_starts: u64::from(is_starting), ..Interruptions::default() }));
    }

    /// Records that one shard of a running drive failed.
    pub fn failed(&self, shard: ShardId) {
        let now = self.now();
        let is_needed = self.bodies.borrow().iter().any(|shards| shards.contains(&shard));
        let (lone_bodies, lone_compactions) = (u64::from(is_needed), now.moves | now.frees);
        self.lone.set(Some(Interruptions { lone_bodies, lone_compactions, ..Interruptions::default() }));
        self.compacts(shard, false);
    }

    /// The operations that a crash of the drive would interrupt now, or that an earlier
    /// single-shard failure interrupted.
    #[must_use]
    pub fn crash(&self) -> Interruptions {
        self.lone.take().unwrap_or_else(|| self.now())
    }

    #[must_use]
    fn now(&self) -> Interruptions {
        let shards = self.shards.get();
        // Each shard sends one part to each in an exchange.
        let is_exchanging = !self.parts.get().is_multiple_of(u64::from(shards).pow(2).max(1));
        let mut now = Interruptions {
            bodies: u64::from(self.is_writing()),
            exchanges: u64::from(is_exchanging),
            ..Interruptions::default()
        };
        for (compacts, moved) in &*self.moved.borrow() {
            // The last shard rewrites its own rows without a message, so its completion cannot be
            // observed.
            let is_unclear = compacts.0 + 1 == shards && moved + 1 == shards;
            now.moves |= u64::from((1..shards).contains(moved) && !is_unclear);
            now.frees |= u64::from(*moved == shards);
        }
        now
    }

    /// Advances into the middle of a startup: by some steps, or until some of the exchange messages
    /// between shards have arrived.
    pub fn run_into_start(&self, world: &World) {
        const STEPS_MAX: u64 = 20_000;
        let (steps, parts) = world.rng(|rng| (rng.between(1, 1_500), rng.between(1, 28)));
        let is_aimed = world.rng(|rng| rng.chance(1, 2));
        let limit = world.steps() + if is_aimed { STEPS_MAX } else { steps };
        world.run_until(|| world.steps() >= limit || (is_aimed && self.parts.get() >= parts));
    }

    /// Advances until a crash would interrupt a randomly chosen kind of operation, or until a
    /// timeout.
    pub fn run_into_one(&self, world: &World) {
        const STEPS_MAX: u64 = 5_000;
        let wanted = world.rng(|rng| rng.below(3));
        let is_there = || match (wanted, self.now()) {
            (0, now) => now.bodies > 0,
            (1, now) => now.moves > 0,
            (_, now) => now.frees > 0,
        };
        let limit = world.steps() + STEPS_MAX;
        world.run_until(|| is_there() || world.steps() >= limit);
    }
}

/// A body that is being written.
pub struct Writing(Rc<Traffic>, [ShardId; 2]);

impl Drop for Writing {
    fn drop(&mut self) {
        let mut bodies = self.0.bodies.borrow_mut();
        let at = bodies.iter().position(|shards| *shards == self.1);
        bodies.remove(at.expect("a body counts until it is written"));
    }
}
