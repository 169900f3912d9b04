//! The simulated machines and the network between them: one thread decides over time, the order of
//! events and random numbers.
//!
//! Invariant: everything that happens follows from the seed. Ready tasks and completions are chosen
//! by the generator; nothing depends on addresses, hash order or the machine's clock. Each
//! simulation has a [`World`] of its own, which stays on one thread.

mod clock;
mod disk;
mod env;
mod executor;
mod hardware;
mod media;
mod net;
mod port;
mod record;
mod rng;
mod wire;

pub use clock::Clock;
pub use disk::{Faults, Injected, PAGE_BYTES, Page, SECTOR_BYTES, SimDisk};
pub use env::{SimBuf, SimEnv};
pub use executor::{TaskScope, Visit, World};
pub use hardware::{DriveModel, DriveQueue, NetworkModel, SECOND_NS};
pub use net::{NetFaults, SimNet, SimNetwork};
pub use port::{SimPort, mesh};
pub use record::{DiskImage, Loose, Recorder, Snapshot};
pub use rng::Rng;
