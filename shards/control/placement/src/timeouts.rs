//! The durations on which both the control plane and replication rely.

use std::time::Duration;

/// How long a drive may serve after it requested a read index. It outlasts an election.
pub const METADATA_LEASE: Duration = Duration::from_secs(5);
/// How long other drives wait for a lease to expire. Clock rates may differ by a fifth.
pub const METADATA_LEASE_EXPIRY: Duration = Duration::from_secs(6);

/// Returns the time by which the timeouts for a drive grow, if comparable drives take `flush`.
///
/// A Raft voter stores an entry and then its state, with two calls each, and a file system turns
/// each call into two flushes. A replica may have to grow its volume, and to wait for earlier
/// flushes. The limit keeps the extended timeouts below that of a request between hosts.
#[must_use]
pub fn flush_allowance(flush: Duration) -> Duration {
    flush.saturating_mul(8).min(Duration::from_secs(7))
}
