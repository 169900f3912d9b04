//! The metadata lease, which a host of a cluster must hold in order to serve requests.
//!
//! The lease guarantees that the host has every acknowledged metadata change;
//! `stria_meta::raft::LEASE` describes the protocol. The control thread renews it. Cores compare
//! its expiry with their own clock on each request, so a process that was paused cannot serve stale
//! state.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use stria_meta::{
    Consensus, LeaseBasis,
    raft::{LEASE, may_hold_lease},
};
use stria_peer::clock;
use stria_pg::DegradedReads;
use stria_placement::{DriveId, HostId, flush_allowance};
use stria_runtime::mono_ns;
use tokio::time::{sleep, sleep_until, timeout};

use super::read_only::ReadOnlySwitch;

/// Pause between two renewals.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// Pause after a failed renewal.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// How long after the end of the lease requests wait for its renewal instead of getting 503. This
/// covers a slow election, and the time between a start and the first lease.
const GRACE: Duration = Duration::from_secs(3);

/// The lease of this process. Clones share it.
#[derive(Clone)]
pub struct MetadataLease(Arc<LeaseTimes>);

/// The holder of a [`MetadataLease`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseHolder {
    /// A standalone server, whose lease never ends.
    Standalone,
    /// A drive of a cluster, which renews its lease with the Raft leader.
    Drive(DriveId),
    /// The gateways of a host, whose lease [follows](MetadataLease::follow) those of its drives.
    Host(HostId),
}

/// Monotonic times in nanoseconds.
struct LeaseTimes {
    holder: LeaseHolder,
    valid_until: AtomicU64,
    /// When a quorum last confirmed this drive's state, even if the drive was down and got no
    /// lease.
    confirmed_at: AtomicU64,
    /// The median flush time of the cluster's drives, for which the grace period exceeds [`GRACE`].
    typical_flush: AtomicU64,
    read_only: ReadOnlySwitch,
}

impl MetadataLease {
    /// An expired lease in a cluster, or a permanent one for a standalone server.
    #[must_use]
    pub fn new(holder: LeaseHolder, read_only: ReadOnlySwitch) -> Self {
        let now_ns = mono_ns();
        Self(Arc::new(LeaseTimes {
            holder,
            valid_until: now_ns.into(),
            confirmed_at: now_ns.into(),
            typical_flush: 0.into(),
            read_only,
        }))
    }

    /// The host whose gateways hold the lease; `None` for a drive or a standalone server.
    #[must_use]
    pub fn host(&self) -> Option<HostId> {
        if let LeaseHolder::Host(host) = self.0.holder { Some(host) } else { None }
    }

    fn lasts(&self, beyond: Duration) -> bool {
        // Acquire: a core that sees the new end has handled the snapshot that came before it.
        self.0.holder == LeaseHolder::Standalone
            || mono_ns() < self.0.valid_until.load(Ordering::Acquire) + beyond.as_nanos() as u64
    }

    /// Whether the cores' state includes every acknowledged change.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.lasts(Duration::ZERO)
    }

    /// Whether requests and jobs may write. They may not while the operator allows stale reads,
    /// because a copy or a report would make such a read permanent. A host that has started in that
    /// mode may also lack the cluster time, on which object locks and lifecycle rules depend.
    #[must_use]
    pub fn allows_writes(&self) -> bool {
        self.is_valid() && !self.0.read_only.is_on() && !self.lacks_cluster_time()
    }

    /// Whether this is a host of a cluster, and the clocks of too few hosts have agreed so far.
    #[must_use]
    pub fn lacks_cluster_time(&self) -> bool {
        self.0.holder != LeaseHolder::Standalone && !clock::is_known()
    }

    /// Whether the lease is valid, or ended so recently that a request should wait for its renewal.
    #[must_use]
    pub fn is_worth_waiting_for(&self) -> bool {
        self.lasts(self.grace())
    }

    fn grace(&self) -> Duration {
        GRACE + flush_allowance(self.typical_flush())
    }

    /// Returns the time that was last passed to [`Self::set_typical_flush`], or zero.
    #[must_use]
    pub fn typical_flush(&self) -> Duration {
        Duration::from_nanos(self.0.typical_flush.load(Ordering::Relaxed))
    }

    /// Adapts the grace period to drives that take `flush`. A renewal waits until the leader and
    /// this drive have stored and applied every earlier change, which may outlast the lease.
    pub fn set_typical_flush(&self, flush: Duration) {
        self.0.typical_flush.store(flush.as_nanos() as u64, Ordering::Relaxed);
    }

    /// Whether a leader with a quorum has responded to this drive recently.
    #[must_use]
    pub fn has_quorum(&self) -> bool {
        mono_ns() < self.0.confirmed_at.load(Ordering::Relaxed) + (LEASE + self.grace()).as_nanos() as u64
    }

    /// The host's switch for reads without a quorum.
    #[must_use]
    pub fn read_only(&self) -> &ReadOnlySwitch {
        &self.0.read_only
    }

    /// The reads that the host serves now from PGs without a quorum.
    #[must_use]
    pub fn degraded_reads(&self) -> DegradedReads {
        let switch = &self.0.read_only;
        let are_allowed = switch.allows_reads();
        let is_map_frozen = are_allowed && (switch.lacks_voters() || !self.is_worth_waiting_for());
        DegradedReads { are_allowed, may_be_stale: switch.is_on(), is_map_frozen }
    }

    /// Whether the host serves reads, but no writes, because Raft has no quorum or because the
    /// operator allows stale reads.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.0.read_only.is_on() || self.degraded_reads().is_map_frozen
    }

    /// Waits for the lease while that is worthwhile, calling `pause` between checks. Returns
    /// whether it is valid.
    pub async fn wait<F: Future>(&self, pause: impl Fn(Duration) -> F) -> bool {
        while !self.is_valid() {
            if !self.is_worth_waiting_for() {
                return false;
            }
            pause(Duration::from_millis(10)).await;
        }
        true
    }

    /// Makes this lease of a host last as long as the longest of the leases of its running
    /// `drives`. Each of them guarantees that all cores have every acknowledged change.
    pub fn follow<'a>(&self, drives: impl Iterator<Item = &'a Self>) {
        let valid_until = drives.map(|drive| drive.0.valid_until.load(Ordering::Acquire)).max();
        self.0.valid_until.store(valid_until.unwrap_or(0), Ordering::Release);
    }

    /// Begins the grace period in which the drive waits for its first lease.
    pub fn begin_serving(&self) {
        self.0.valid_until.store(mono_ns(), Ordering::Release);
    }

    /// Renews the lease until the drive stops, and calls `on_renewed` after each renewal.
    pub async fn keep_renewed(&self, consensus: &impl Consensus, on_renewed: impl Fn()) {
        let LeaseHolder::Drive(drive) = self.0.holder else { return };
        let (mut published, mut states) = (consensus.published().subscribe(), consensus.snapshots());
        let mut was_serving = true;
        loop {
            match consensus.renew_lease().await {
                Some(LeaseBasis { state, since, since_ns }) if may_hold_lease(&state.cluster, drive) => {
                    self.0.confirmed_at.store(since_ns, Ordering::Relaxed);
                    if published.wait_for(|epoch| *epoch >= state.epoch).await.is_err() {
                        return;
                    }
                    self.0.valid_until.store(since_ns + LEASE.as_nanos() as u64, Ordering::Release);
                    on_renewed();
                    sleep_until(since + RENEW_INTERVAL).await;
                }
                Some(_) => {
                    self.0.confirmed_at.store(mono_ns(), Ordering::Relaxed);
                    let is_up = states.wait_for(|state| may_hold_lease(&state.cluster, drive));
                    let _ = timeout(RENEW_INTERVAL, is_up).await;
                }
                None => sleep(RETRY_PAUSE).await,
            }
            let is_serving = if was_serving { self.is_worth_waiting_for() } else { self.is_valid() };
            match (std::mem::replace(&mut was_serving, is_serving), is_serving) {
                (false, true) => tracing::info!("renewed the metadata lease; serving clients again"),
                (true, false) => {
                    tracing::warn!(
                        "the metadata lease has expired; {} get 503 until it is renewed",
                        if self.is_read_only() { "writes" } else { "clients" }
                    )
                }
                _ => {}
            }
        }
    }
}
