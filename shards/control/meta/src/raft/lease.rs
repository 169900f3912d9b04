//! Metadata leases, which ensure that no drive serves a request from a state older than an
//! acknowledged change.
//!
//! A host serves clients only while one of its drives holds a lease. To renew it, the drive records
//! the time, asks the leader for a read index (Ongaro's thesis, section 6.4), and waits until the
//! host's cores have that state. The lease then lasts for [`LEASE`] from the recorded time. It
//! covers every command that was committed before that time.
//!
//! A read index states a fact about the log, whichever drive asked for it. The drives of one host
//! have the same clock, so they share it: each waits for that state, and its lease lasts from the
//! time that the asking drive recorded.
//!
//! The drive that proposed a change acknowledges it once every host has either confirmed the new
//! state or must have lost every lease that began before the commit; see `propagation`. The leader
//! keeps no lease table, so elections do not affect the argument.
//!
//! Two rules keep a stopped drive from delaying every change. A drive that is marked down in the
//! cluster map does not renew its lease, so changes stop waiting for it [`LEASE_EXPIRY`] after it
//! was marked. A drive that shuts down releases its lease explicitly, and a host gives up the lease
//! of one of its drives before it reports that drive as stopped.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

pub use stria_placement::METADATA_LEASE as LEASE;
pub(super) use stria_placement::METADATA_LEASE_EXPIRY as LEASE_EXPIRY;
use stria_placement::{ClusterMap, DriveId, DriveState};
use stria_runtime::mono_ns;
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

use crate::{Consensus, LeaseBasis, Snapshot};

/// The greatest age at which a drive uses a read index that it did not request.
const SHARED_AGE_MAX: Duration = Duration::from_millis(500);
/// How long a drive waits for another drive's request, because that drive may hang.
const SHARED_REQUEST_TIMEOUT: Duration = Duration::from_millis(100);

/// Whether `drive` may renew its lease in a state with this map.
#[must_use]
pub fn may_hold_lease(map: &ClusterMap, drive: DriveId) -> bool {
    map.is_participating(drive) && map.drives[&drive].state != DriveState::Removed
}

/// The epoch of a state that includes every command that was committed before `requested`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ReadIndex {
    requested: Instant,
    requested_ns: u64,
    epoch: u64,
}

#[derive(Default)]
struct ReadIndexRequests {
    /// The time of the last request that other drives wait for.
    last_requested: Option<Instant>,
    newest: Option<ReadIndex>,
}

/// The newest read index that a drive of this host has obtained.
#[derive(Clone, Default)]
pub(super) struct SharedReadIndex(watch::Sender<ReadIndexRequests>);

impl SharedReadIndex {
    /// Renews the lease of `drive`, with a request of its own only if no recent one is shared.
    pub async fn renew(&self, drive: &impl Consensus) -> Option<LeaseBasis> {
        if let Some(index) = self.recent().await {
            let state = state_with_epoch(drive.snapshots(), index.epoch).await?;
            return Some(LeaseBasis { state, since: index.requested, since_ns: index.requested_ns });
        }
        let (requested, requested_ns) = (Instant::now(), mono_ns());
        let state = drive.confirmed_state().await?;
        let index = ReadIndex { requested, requested_ns, epoch: state.epoch };
        self.0.send_modify(|requests| requests.newest = requests.newest.max(Some(index)));
        Some(LeaseBasis { state, since: requested, since_ns: requested_ns })
    }

    /// Returns a recent read index, after waiting for a request in progress. `None` obliges the
    /// caller to request one.
    async fn recent(&self) -> Option<ReadIndex> {
        let now = Instant::now();
        let recent = |requests: &ReadIndexRequests| {
            requests.newest.filter(|index| now < index.requested + SHARED_AGE_MAX)
        };
        let must_request = self.0.send_if_modified(|requests| {
            let is_in_progress = requests.last_requested.is_some_and(|at| now < at + SHARED_REQUEST_TIMEOUT);
            let must_request = recent(requests).is_none() && !is_in_progress;
            if must_request {
                requests.last_requested = Some(now);
            }
            must_request
        });
        if must_request {
            return None;
        }
        let mut requests = self.0.subscribe();
        let answered = timeout(SHARED_REQUEST_TIMEOUT, requests.wait_for(|it| recent(it).is_some())).await;
        answered.ok()?.ok()?.newest
    }
}

/// Waits until a drive has applied the state with `epoch`, for as long as a lease could use it.
pub(super) async fn state_with_epoch(
    mut states: watch::Receiver<Arc<Snapshot>>,
    epoch: u64,
) -> Option<Arc<Snapshot>> {
    let state = timeout(LEASE, states.wait_for(|state| state.epoch >= epoch)).await;
    Some(state.ok()?.ok()?.clone())
}

/// One drive's view of the leases of all drives.
pub(super) struct LeaseHolders {
    map: Arc<ClusterMap>,
    /// Since when each drive has been unable to renew its lease, by this host's clock.
    ineligible_since: BTreeMap<DriveId, Instant>,
    /// The last incarnation of each drive that released its lease.
    released: BTreeMap<DriveId, u64>,
}

impl LeaseHolders {
    /// Starts from a map whose history is unknown, as after a restart or a snapshot.
    pub fn new(map: &Arc<ClusterMap>) -> Self {
        let mut holders =
            Self { map: Arc::default(), ineligible_since: BTreeMap::new(), released: BTreeMap::new() };
        holders.observe(map);
        holders
    }

    /// Records the next applied cluster map. The caller must not skip a map.
    pub fn observe(&mut self, map: &Arc<ClusterMap>) {
        if Arc::ptr_eq(&self.map, map) {
            return;
        }
        self.map = map.clone();
        self.ineligible_since.retain(|drive, _| !may_hold_lease(map, *drive));
        for drive in map.drives.keys().filter(|drive| !may_hold_lease(map, **drive)) {
            self.ineligible_since.entry(*drive).or_insert_with(Instant::now);
        }
    }

    /// Records that this incarnation of `drive` has released its lease.
    pub fn release(&mut self, drive: DriveId, incarnation: u64) {
        self.released.insert(drive, incarnation);
    }

    /// Returns the time by which every lease that `drive` acquired before `committed` has expired,
    /// or `None` if it holds no such lease.
    pub fn expiry(&self, drive: DriveId, committed: Instant) -> Option<Instant> {
        let incarnation = self.map.drives.get(&drive).filter(|drive| !drive.has_stopped)?.incarnation;
        let last_renewal = self.ineligible_since.get(&drive).map_or(committed, |since| committed.min(*since));
        (self.released.get(&drive) != Some(&incarnation)).then(|| last_renewal + LEASE_EXPIRY)
    }
}

#[cfg(test)]
mod tests {
    use stria_placement::Drive;

    use super::*;

    #[test]
    fn only_a_drive_that_can_hold_a_lease_is_waited_for() {
        let map = |is_up, incarnation| {
            let drive = Drive { is_up, incarnation, ..Drive::default() };
            Arc::new(ClusterMap { drives: [(DriveId(1), drive)].into(), ..ClusterMap::default() })
        };
        let committed = Instant::now() + 10 * LEASE_EXPIRY;
        let expiry = |holders: &LeaseHolders| holders.expiry(DriveId(1), committed);
        let mut holders = LeaseHolders::new(&map(false, 1));
        assert!(expiry(&holders) < Some(committed), "the drive has been down for long");
        holders.observe(&map(true, 1));
        assert_eq!(expiry(&holders), Some(committed + LEASE_EXPIRY));
        holders.release(DriveId(1), 1);
        assert_eq!(expiry(&holders), None);
        holders.observe(&map(true, 2));
        assert_eq!(
            expiry(&holders),
            Some(committed + LEASE_EXPIRY),
            "the next process has a lease of its own"
        );
    }
}
