//! The handle to a drive's part of the control plane.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use stria_meta::{Consensus, RaftMember, Snapshot};
use stria_peer::{LocalStats, PeerConnections, clock};
use stria_placement::DriveId;
use stria_supervisor::{DriveStats, HUNG_TIMEOUT, RaftStatus, typical_flush};
use tokio::sync::watch;

use crate::lease::MetadataLease;

/// Gives any thread access to this drive's Raft instance and control connections. Cheap to clone.
#[derive(Clone)]
pub struct MemberHandle {
    /// This drive's id.
    pub drive: DriveId,
    /// This drive's Raft instance.
    pub raft: RaftMember,
    /// The control connections to the other drives.
    pub connections: PeerConnections,
    /// The lease without which this drive's metadata may be stale.
    pub lease: MetadataLease,
    /// The peers whose metadata differs from this drive's at the same log index.
    pub diverged_peers: watch::Sender<BTreeSet<DriveId>>,
    /// The statistics of this drive's shards.
    pub stats: LocalStats,
}

impl MemberHandle {
    /// Returns the statistics that this drive reports to the supervisor.
    #[must_use]
    pub fn local_stats(&self) -> DriveStats {
        let mut stats = self.stats.total();
        if self.raft.status().borrow().is_stalled {
            // The drive can neither follow the map nor renew its lease, as if its disk hung.
            stats.flush_us = Some(HUNG_TIMEOUT.as_micros() as u64);
        }
        stats.position.applied = self.raft.applied();
        stats.position.time_ms = clock::now_ms();
        stats
    }

    /// Returns the median flush time of the drives that this one reaches.
    #[must_use]
    pub fn typical_flush(&self) -> Duration {
        self.connections.with_table(|table| typical_flush(&table.peers, clock::mono_now()))
    }

    /// Returns the latest metadata that this drive has applied.
    #[must_use]
    pub fn state(&self) -> Arc<Snapshot> {
        self.raft.snapshots().borrow().clone()
    }

    /// Returns this drive's current view of Raft.
    #[must_use]
    pub fn raft_status(&self) -> RaftStatus {
        self.raft.status().borrow().clone()
    }
}
