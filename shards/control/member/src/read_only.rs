//! The conditions under which a host serves reads although it has no quorum.
//!
//! A host that runs all drives of its cluster, and has had a quorum since it started, knows that
//! its metadata is current. So does a host of a [pair](stria_placement::PairMode). Either serves
//! reads from the replicas that are in sync without being asked. Any other host may have missed
//! deletions and revoked keys, so its operator must turn the mode on.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use stria_placement::PairMode;

/// The control thread's findings about the quorums of its host.
#[derive(Clone, Copy, Debug, Default)]
pub struct QuorumStatus {
    /// Whether the host has a valid metadata lease.
    pub has_lease: bool,
    /// Whether the clocks of enough hosts have agreed since this one started.
    pub has_cluster_time: bool,
    /// Whether all PGs have a quorum.
    pub have_pgs_quorums: bool,
    /// Whether all drives of the cluster belong to this host.
    pub is_only_host: bool,
    /// Whether so many of the host's drives have stopped that Raft cannot have a quorum.
    pub lacks_voters: bool,
}

#[derive(Default)]
struct ReadOnlyFlags {
    is_on: AtomicBool,
    is_unneeded: AtomicBool,
    is_metadata_current: AtomicBool,
    has_had_lease: AtomicBool,
    is_pair: AtomicBool,
    lacks_voters: AtomicBool,
}

/// The read-only mode of one host. Clones share it.
#[derive(Clone, Default)]
pub struct ReadOnlySwitch(Arc<ReadOnlyFlags>);

impl ReadOnlySwitch {
    /// Whether the operator has turned the mode on.
    #[must_use]
    pub fn is_on(&self) -> bool {
        self.0.is_on.load(Relaxed)
    }

    /// Turns the mode on until the host has all its quorums. Returns false if it has them now.
    #[must_use]
    pub fn turn_on(&self) -> bool {
        let is_needed = !self.0.is_unneeded.load(Relaxed);
        self.0.is_on.store(is_needed, Relaxed);
        is_needed
    }

    /// Ends the mode that the operator has turned on.
    pub fn turn_off(&self) {
        self.0.is_on.store(false, Relaxed);
    }

    /// Records the host's quorums. It is called at least once a second.
    pub fn update(&self, status: QuorumStatus) {
        let is_unneeded =
            status.has_lease && status.has_cluster_time && status.have_pgs_quorums && !status.lacks_voters;
        self.0.is_unneeded.store(is_unneeded, Relaxed);
        self.0.lacks_voters.store(status.lacks_voters, Relaxed);
        self.0.has_had_lease.fetch_or(status.has_lease, Relaxed);
        if status.has_lease || !status.is_only_host {
            self.0.is_metadata_current.store(status.is_only_host, Relaxed);
        }
        if is_unneeded && self.0.is_on.swap(false, Relaxed) {
            tracing::info!("all quorums are back; reads are no longer served without one");
        }
    }

    /// Records the mode in the host's newest cluster map. This must precede the confirmation of
    /// that map, after which the other host may write alone.
    pub fn set_pair_mode(&self, mode: PairMode) {
        self.0.is_pair.store(mode == PairMode::On, Relaxed);
    }

    /// Whether the host serves reads without a quorum, with or without the operator.
    pub(super) fn allows_reads(&self) -> bool {
        let is_current_in_pair = self.0.is_pair.load(Relaxed) && self.0.has_had_lease.load(Relaxed);
        self.is_on() || self.0.is_metadata_current.load(Relaxed) || is_current_in_pair
    }

    pub(super) fn lacks_voters(&self) -> bool {
        self.0.lacks_voters.load(Relaxed)
    }
}
