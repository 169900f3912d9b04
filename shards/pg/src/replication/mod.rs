//! The steady-state data path of replicated PGs.
//!
//! A write on the primary takes these steps:
//!
//! 1. [`CallExecutor`] checks the PG's leases and runs the call on the engine.
//! 2. The store sequences a record. [`Applier::on_sequenced`] hands it to the [`MessageQueues`], so
//!    the record travels to the replicas while the local WAL write is still in flight.
//! 3. Each replica's [`Applier`] appends the record to its WAL, and its outbox acknowledges it once
//!    it is durable.
//! 4. When a quorum that includes the primary has the record, the primary's applier advances the
//!    store's commit point. The row becomes visible.
//! 5. [`InSyncTracker`] reports a replica that delays the commit, so that it goes out of sync.
//!
//! [`LeaseRenewer`] runs beside this, and [`SpaceTracker`] keeps replicas from filling up.

mod applier;
mod executor;
mod granted_pins;
mod in_sync;
mod leases;
mod outbox;
mod receive_window;
mod space;

pub(crate) use self::{
    applier::Applier, executor::CallExecutor, granted_pins::GrantedPins, in_sync::InSyncTracker,
    leases::LeaseRenewer, outbox::MessageQueues, space::SpaceTracker,
};
