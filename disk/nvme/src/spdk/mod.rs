//! The SPDK back end: SPDK's user-space NVMe driver, for PCIe drives and fabrics targets.
//!
//! SPDK's shared libraries are loaded when the first `spdk:` device is opened, so the same binary
//! runs on machines with and without them. Each core polls its own queue pair. One thread per
//! controller polls the admin queue, and resets or reconnects the controller after a failure.

#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the admin thread may block; a data core only tries the lock of its own queue pair"
)]

mod controller;
mod dma;
mod handles;
mod library;
mod queue_pair;
mod transport_id;

use std::{
    path::Path,
    sync::{Mutex, MutexGuard, PoisonError},
};

pub use controller::detach_all;
pub(crate) use controller::{Controller, Label};
pub use library::check_installed;
pub(crate) use transport_id::TransportId;

/// The prefix of a device path that selects SPDK.
pub const PREFIX: &str = "spdk:";

/// Returns the text after `spdk:`, or `None` for any other path.
#[must_use]
pub fn transport_id(path: &Path) -> Option<&str> {
    path.to_str()?.strip_prefix(PREFIX)
}

/// Whether two transport ids name the same namespace. An id without `ns` may name any namespace of
/// its controller.
#[must_use]
pub fn same_namespace(a: &str, b: &str) -> bool {
    let (Ok(a), Ok(b)) = (a.parse::<TransportId>(), b.parse::<TransportId>()) else { return false };
    a.controller_address() == b.controller_address() && a.nsid().zip(b.nsid()).is_none_or(|(a, b)| a == b)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
