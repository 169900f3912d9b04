//! Crashes in the middle of what several cores do together, and of bodies that are still being written.
//!
//! Invariant: a count says what was certainly interrupted, and may miss some. Runs on the simulator's thread.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
};

use stria_base::CoreId;
use stria_engine::calls::{Call, Reply};
use stria_pg::RouterMessage;

use crate::world::World;

/// How often crashes interrupted what cannot be done in one step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cuts {
    /// Crashes while bodies were partly written.
    pub bodies: u64,
    /// Starts that ended after some cores had received another core's part of an exchange, and before all had.
    pub exchanges: u64,
    /// Crashes after some cores had moved their rows out of a segment, and before all had.
    pub moves: u64,
    /// Crashes after all cores had moved their rows out of a segment, and before it was free.
    pub frees: u64,
    /// Starts during which one core failed, and the others did not.
    pub lone_starts: u64,
    /// Failures of one core while a body was partly written for which it was needed.
    pub lone_bodies: u64,
    /// Failures of one core after some cores had moved their rows out of a segment, and before it was free.
    pub lone_cleanings: u64,
}

impl Cuts {
    /// Adds other counts.
    pub fn add(&mut self, other: &Self) {
        self.bodies += other.bodies;
        self.exchanges += other.exchanges;
        self.moves += other.moves;
        self.frees += other.frees;
        self.lone_starts += other.lone_starts;
        self.lone_bodies += other.lone_bodies;
        self.lone_cleanings += other.lone_cleanings;
    }
}

/// What the cores of a node are in the middle of, as the messages between them show.
#[derive(Default)]
pub struct Traffic {
    cores: Cell<u16>,
    /// Number of parts of exchanges that have arrived since the node began to start.
    parts: Cell<u64>,
    /// For each core that cleans a segment, how many cores have moved their rows out of it for certain.
    moved: RefCell<BTreeMap<CoreId, u16>>,
    /// For each body that is being written, the core that writes it and the one that owns its placement group.
    bodies: RefCell<Vec<[CoreId; 2]>>,
    /// What the failure of one core has interrupted since the last crash.
    lone: Cell<Option<Cuts>>,
}

impl Traffic {
    /// Begins anew, for a node of this many cores that starts.
    pub fn restart(&self, cores: u16) {
        self.cores.set(cores);
        self.parts.set(0);
        self.moved.borrow_mut().clear();
    }

    /// Takes note of a message that has arrived.
    pub fn arrived(&self, from: CoreId, to: CoreId, message: &RouterMessage) {
        // The cores move their rows one after the other.
        let (cleans, moved) = match message {
            RouterMessage::ExchangePart(_) => return self.parts.set(self.parts.get() + 1),
            RouterMessage::Call { call, .. } if matches!(**call, Call::Relocate(_)) => (from, to.0),
            RouterMessage::Reply { reply, .. } if matches!(**reply, Reply::Relocate(Ok(()))) => {
                (to, from.0 + 1)
            }
            _ => return,
        };
        self.moved.borrow_mut().entry(cleans).and_modify(|before| *before = moved);
    }

    /// Takes note that `core` begins to clean a segment, or that it has ended.
    pub fn cleans(&self, core: CoreId, is_cleaning: bool) {
        let mut moved = self.moved.borrow_mut();
        if is_cleaning {
            moved.insert(core, 0)
        } else {
            moved.remove(&core)
        };
    }

    /// Counts a body that is being written, until the answer is dropped. `cores` are the core that writes it and the one that owns its
    /// placement group.
    #[must_use]
    pub fn writing(self: &Rc<Self>, cores: [CoreId; 2]) -> Writing {
        self.bodies.borrow_mut().push(cores);
        Writing(self.clone(), cores)
    }

    /// Whether bodies are being written.
    #[must_use]
    pub fn is_writing(&self) -> bool {
        !self.bodies.borrow().is_empty()
    }

    /// The cores that a body needs which is being written.
    #[must_use]
    pub fn writers(&self) -> Option<[CoreId; 2]> {
        self.bodies.borrow().first().copied()
    }

    /// Takes note that one core fails while a node starts, or right after the start.
    pub fn failed_in_start(&self, is_starting: bool) {
        self.lone.set(Some(Cuts { lone_starts: u64::from(is_starting), ..Cuts::default() }));
    }

    /// Takes note that one core of a running node fails.
    pub fn failed(&self, core: CoreId) {
        let now = self.now();
        let is_needed = self.bodies.borrow().iter().any(|cores| cores.contains(&core));
        let (lone_bodies, lone_cleanings) = (u64::from(is_needed), now.moves | now.frees);
        self.lone.set(Some(Cuts { lone_bodies, lone_cleanings, ..Cuts::default() }));
        self.cleans(core, false);
    }

    /// What a crash of the whole node interrupts now, or what the failure of one core has interrupted before.
    #[must_use]
    pub fn crash(&self) -> Cuts {
        self.lone.take().unwrap_or_else(|| self.now())
    }

    #[must_use]
    fn now(&self) -> Cuts {
        let cores = self.cores.get();
        // Each core sends one part to each in an exchange.
        let is_exchanging = !self.parts.get().is_multiple_of(u64::from(cores).pow(2).max(1));
        let mut now = Cuts {
            bodies: u64::from(self.is_writing()),
            exchanges: u64::from(is_exchanging),
            ..Cuts::default()
        };
        for (cleans, moved) in &*self.moved.borrow() {
            // The last core moves its own rows without a message, so nobody sees when it has.
            let is_unclear = cleans.0 + 1 == cores && moved + 1 == cores;
            now.moves |= u64::from((1..cores).contains(moved) && !is_unclear);
            now.frees |= u64::from(*moved == cores);
        }
        now
    }

    /// Runs on into the middle of a start that has begun: for some steps, or until some messages of the exchanges between the cores have
    /// arrived.
    pub fn run_into_start(&self, world: &World) {
        const STEPS_MAX: u64 = 20_000;
        let (steps, parts) = world.rng(|rng| (rng.between(1, 1_500), rng.between(1, 28)));
        let is_aimed = world.rng(|rng| rng.chance(1, 2));
        let limit = world.steps() + if is_aimed { STEPS_MAX } else { steps };
        world.run_until(|| world.steps() >= limit || (is_aimed && self.parts.get() >= parts));
    }

    /// Runs on until a crash would interrupt one of those things, which is chosen at random; gives up after some time.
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
pub struct Writing(Rc<Traffic>, [CoreId; 2]);

impl Drop for Writing {
    fn drop(&mut self) {
        let mut bodies = self.0.bodies.borrow_mut();
        let at = bodies.iter().position(|cores| *cores == self.1);
        bodies.remove(at.expect("a body counts until it is written"));
    }
}
