//! The wait between the commit of a command and its acknowledgement; see `lease`.
//!
//! The gateways and engines of a host use the newest state that any of its drives has applied, so
//! one confirmation per host suffices. The voters that are in sync must have stored the state too,
//! because the stated tolerance counts them. All other drives receive it in the background.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use serde::Serialize;
use stria_placement::{ClusterMap, DriveId, DriveState, MapChange, ProcessId};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout_at},
};

use super::{
    LocalDrives, RaftTransport,
    lease::LEASE_EXPIRY,
    network::{self, HostRequest, RaftRequest},
    state_machine::StateMachine,
};
use crate::{Command, Snapshot};

/// Longest wait for other hosts to see a change to a client lock. It is short because the lock's
/// lease is already running.
const LOCK_TIMEOUT: Duration = Duration::from_millis(250);
/// Pause before a request is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The drives for which the proposer of a command waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Audience {
    /// No client waits for the changes that drives make to the map, and a failover must not wait
    /// for the failed drive.
    Nobody,
    /// Each host, for at most this long.
    HostsWithin(Duration),
    /// Each host and each voter that is in sync. Those that do not confirm go out of sync.
    HostsAndVoters,
    /// Each drive, because its shards take the cluster map from that drive alone.
    AllDrives,
}

impl Audience {
    pub fn of(command: &Command) -> Self {
        match command {
            Command::Cluster(MapChange::Admin(..)) => Self::AllDrives,
            Command::Cluster(_) => Self::Nobody,
            Command::Lock { .. } => Self::HostsWithin(LOCK_TIMEOUT),
            _ => Self::HostsAndVoters,
        }
    }
}

/// The parties that have not confirmed a state. Their leases have expired.
#[derive(Default)]
pub(super) struct Unconfirmed {
    pub drives: BTreeSet<DriveId>,
    /// Whether some host of a pair is among them. It may still serve reads from an older state.
    pub has_host_of_pair: bool,
}

/// The wait for one state.
pub(super) struct Propagation<T> {
    transport: T,
    machine: StateMachine,
    local: LocalDrives,
    /// The drive that waits.
    proposer: DriveId,
    epoch: u64,
    map: Arc<ClusterMap>,
    committed: Instant,
}

impl<T: RaftTransport> Propagation<T> {
    pub fn new(
        transport: T,
        machine: StateMachine,
        local: LocalDrives,
        proposer: DriveId,
        state: &Snapshot,
    ) -> Rc<Self> {
        let (epoch, map) = (state.epoch, state.cluster.clone());
        Rc::new(Self { transport, machine, local, proposer, epoch, map, committed: Instant::now() })
    }

    /// Waits until no host can serve a request from an older state, and until each of `drives` has
    /// stored the state or has lost its lease.
    pub async fn run(self: Rc<Self>, drives: impl Iterator<Item = DriveId>) -> Unconfirmed {
        let mut hosts: BTreeMap<_, Vec<DriveId>> = BTreeMap::new();
        for (id, drive) in
            self.map.drives.iter().filter(|(_, it)| !self.map.is_pair() || it.state != DriveState::Removed)
        {
            // A drive that has not started since its host did still names the former process.
            let process = if self.map.is_pair() { ProcessId::default() } else { drive.process_id };
            hosts.entry((id.host(), process)).or_default().push(*id);
        }
        let mut waits = JoinSet::new();
        for drives in hosts.into_values() {
            waits.spawn_local(self.clone().wait_for_host(drives));
        }
        let mut unconfirmed =
            Unconfirmed { drives: self.wait_for_drives(drives).await, ..Unconfirmed::default() };
        for (drives, is_confirmed) in waits.join_all().await {
            unconfirmed.has_host_of_pair |= !is_confirmed && self.map.is_pair();
            unconfirmed.drives.extend(drives.into_iter().filter(|_| !is_confirmed));
        }
        unconfirmed
    }

    /// Returns `drives`, and whether their host has confirmed the state.
    async fn wait_for_host(self: Rc<Self>, drives: Vec<DriveId>) -> (Vec<DriveId>, bool) {
        // The host of a pair serves reads without a lease.
        let wait_min = if self.map.is_pair() { LEASE_EXPIRY } else { Duration::ZERO };
        let is_serving = match drives.contains(&self.proposer) {
            true => {
                timeout_at(self.committed + LEASE_EXPIRY, self.local.await_published(self.epoch)).await.ok()
            }
            false => self.ask(&drives, &HostRequest::AwaitPublished(self.epoch), wait_min).await,
        };
        let is_confirmed = match is_serving {
            // Any of its drives may be the first to serve. Those that do not confirm have no lease.
            Some(false) => self.wait_for_drives(drives.iter().copied()).await.len() < drives.len(),
            Some(true) => true,
            None => false,
        };
        (drives, is_confirmed)
    }

    /// Returns those of `drives` that have not confirmed the state.
    async fn wait_for_drives(self: &Rc<Self>, drives: impl Iterator<Item = DriveId>) -> BTreeSet<DriveId> {
        let mut waits = JoinSet::new();
        for drive in drives.filter(|drive| *drive != self.proposer) {
            let this = self.clone();
            waits.spawn_local(async move {
                let has_state =
                    this.ask(&[drive], &RaftRequest::AwaitEpoch(this.epoch), Duration::ZERO).await;
                (has_state != Some(true)).then_some(drive)
            });
        }
        waits.join_all().await.into_iter().flatten().collect()
    }

    /// Sends `request` to each of `drives` in turn until one responds. Gives up once all their
    /// leases have expired, but not before `wait_min` has passed.
    async fn ask(&self, drives: &[DriveId], request: &impl Serialize, wait_min: Duration) -> Option<bool> {
        let expiry = || {
            let holders = self.machine.lease_holders().borrow();
            let last = drives.iter().filter_map(|drive| holders.expiry(*drive, self.committed)).max();
            last.max(Some(self.committed + wait_min))
        };
        while let Some(expiry) = expiry().filter(|expiry| Instant::now() < *expiry) {
            for drive in drives {
                if let Ok(response) =
                    timeout_at(expiry, network::call(&self.transport, *drive, request)).await.ok()?
                {
                    return Some(response);
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
        None
    }
}
