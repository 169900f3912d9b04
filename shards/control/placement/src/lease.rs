//! The durations of metadata leases, on which both the control plane and peering rely.

use std::time::Duration;

/// How long a drive may serve after it requested a read index. It outlasts an election.
pub const METADATA_LEASE: Duration = Duration::from_secs(5);
/// How long other drives wait for a lease to expire. Clock rates may differ by a fifth.
pub const METADATA_LEASE_EXPIRY: Duration = Duration::from_secs(6);
