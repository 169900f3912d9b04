//! Counts the repairs of metadata stores.
//!
//! The count belongs to the process, because a repair from the other drives replaces the store and
//! restarts its drive. Such a repair is counted by the start that begins the recovery.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

static REPAIRS: AtomicU64 = AtomicU64::new(0);

/// Returns the number of repairs that this process has begun.
#[must_use]
pub fn count() -> u64 {
    REPAIRS.load(Relaxed)
}

pub(crate) fn record() {
    REPAIRS.fetch_add(1, Relaxed);
}
