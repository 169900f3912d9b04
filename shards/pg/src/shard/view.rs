//! The cluster as one shard or gateway sees it: the map, and the way to each drive.

use std::{
    cell::{OnceCell, Ref, RefCell},
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use stria_base::{PgId, ShardId};
use stria_env::{Env, sync::Notify};
use stria_placement::{ClusterMap, Drive, DriveId, DriveName, DriveState, ProcessId, Topology};

use super::retry_log::{RetriedOperation, RetryLog};
use crate::{
    error::RpcError,
    rpc::{Attachment, HostAddress, Origin, PeerClient, PeerShard, Rpc, Transport},
    timeouts::{self, Clock},
};

/// The reads that a host serves from PGs without a quorum.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DegradedReads {
    /// Whether they are allowed. The host's map must be current, unless `may_be_stale` is set.
    pub are_allowed: bool,
    /// Whether replicas that are out of sync serve them, if no other does.
    pub may_be_stale: bool,
    /// Whether Raft has no quorum. The map then does not say which PGs have one.
    pub is_map_frozen: bool,
}

/// The cluster map of one shard or gateway, and its requests to the drives in that map.
pub(crate) struct ClusterView<E: Env> {
    pub(crate) env: E,
    pub(crate) origin: Origin,
    pub(crate) peers: PeerClient<E>,
    /// Notified when a call that found no primary is worth retrying.
    pub(crate) changed: Rc<Notify>,
    /// Says which reads the host serves without a quorum. It serves none if this is not set.
    pub(crate) degraded_reads: OnceCell<Box<dyn Fn() -> DegradedReads>>,
    /// Returns the median flush time of the cluster's drives, which is zero if this is not set.
    pub(crate) typical_flush: OnceCell<Box<dyn Fn() -> Duration>>,
    map: RefCell<Arc<ClusterMap>>,
    /// The host and the number of shards of each drive in `map`.
    addresses: RefCell<BTreeMap<DriveId, (HostAddress, u16)>>,
    /// The processes in `map` whose gateways may serve clients.
    processes: RefCell<BTreeSet<ProcessId>>,
    topology: RefCell<Arc<Topology>>,
    retry_log: RefCell<RetryLog>,
}

fn host_of(drive: &Drive) -> Option<HostAddress> {
    Some(HostAddress { socket: drive.address.parse().ok()?, process: drive.process_id })
}

impl<E: Env> ClusterView<E> {
    /// Creates a view whose map is empty until [`Self::set_map`].
    pub(crate) fn new(env: E, transport: Transport<E>, origin: Origin) -> Self {
        let (changed, map, addresses, processes) = Default::default();
        let peers = PeerClient::new(env.clone(), transport, origin);
        Self {
            env,
            origin,
            peers,
            changed,
            degraded_reads: OnceCell::new(),
            typical_flush: OnceCell::new(),
            map,
            addresses,
            processes,
            topology: RefCell::new(Topology::of(&ClusterMap::default())),
            retry_log: RefCell::default(),
        }
    }

    pub(crate) fn map(&self) -> Ref<'_, Arc<ClusterMap>> {
        self.map.borrow()
    }

    /// Returns the form in which logs refer to `drive`. It allocates, so call it only in the
    /// fields of an event.
    pub(crate) fn describe_drive(&self, drive: DriveId) -> String {
        DriveName::of(&self.map(), drive).describe(drive)
    }

    pub(crate) fn degraded_reads(&self) -> DegradedReads {
        self.degraded_reads.get().map(|current| current()).unwrap_or_default()
    }

    pub(crate) fn typical_flush(&self) -> Duration {
        self.typical_flush.get().map(|current| current()).unwrap_or_default()
    }

    /// Replaces the cluster map and returns the previous one.
    pub(crate) fn set_map(&self, map: Arc<ClusterMap>) -> Arc<ClusterMap> {
        let address = |(id, drive): (&DriveId, &Drive)| Some((*id, (host_of(drive)?, drive.shards)));
        self.addresses.replace(map.drives.iter().filter_map(address).collect());
        self.processes.replace(map.participating_processes().collect());
        if !map.compiled.is(&self.topology()) {
            self.topology.replace(Topology::of(&map));
        }
        self.map.replace(map)
    }

    /// Fails the requests to a drive that is down or has restarted. `old` is its previous entry.
    pub(crate) fn disconnect(&self, drive: DriveId, old: &Drive) {
        self.peers.disconnect(drive);
        if let Some(host) = host_of(old).filter(|host| !self.is_participating(Origin::Gateway(host.process)))
        {
            self.peers.close_connections(host);
        }
    }

    /// Returns the topology of the current cluster map.
    pub(crate) fn topology(&self) -> Ref<'_, Arc<Topology>> {
        self.topology.borrow()
    }

    /// Whether the sender of a request may serve clients. One that is marked down may have missed
    /// metadata changes, and so have authorized its client with stale credentials or policies.
    pub(crate) fn is_participating(&self, origin: Origin) -> bool {
        match origin {
            Origin::Drive(drive) => self.is_reachable(drive),
            Origin::Gateway(process) => self.processes.borrow().contains(&process),
        }
    }

    /// Whether `drive` belongs to this host.
    pub(crate) fn is_on_this_host(&self, drive: DriveId) -> bool {
        self.peer(drive, PgId(0)).is_some_and(|peer| self.peers.is_on_this_host(&peer))
    }

    /// Returns a healthy replica of `pg` on this host, preferably one whose shard is on this core.
    pub(crate) fn nearest_replica(&self, pg: PgId) -> Option<PeerShard> {
        let map = self.map();
        let healthy = map.mapping(pg)?.acting.iter().filter(|drive| self.is_healthy(**drive));
        let near =
            healthy.filter_map(|drive| self.peer(*drive, pg)).filter(|it| self.peers.is_on_this_host(it));
        near.min_by_key(|peer| !self.peers.is_on_this_core(peer))
    }

    /// Returns the healthy replica of `pg` on another host that is closest to this host by region,
    /// zone and rack, if it is closer than `primary`.
    pub(crate) fn replica_closer_than(&self, pg: PgId, primary: DriveId) -> Option<DriveId> {
        let map = self.map();
        let own = match self.origin {
            Origin::Drive(own) => own,
            Origin::Gateway(process) => *map.drives.iter().find(|(_, drive)| drive.process_id == process)?.0,
        };
        let closeness = |drive: DriveId| self.topology().shared_levels(own, drive);
        let is_usable =
            |drive: &DriveId| *drive != own && self.is_healthy(*drive) && !self.is_on_this_host(*drive);
        let usable = map.mapping(pg)?.acting.iter().copied().filter(is_usable);
        usable.max_by_key(|drive| closeness(*drive)).filter(|drive| closeness(*drive) > closeness(primary))
    }

    /// Whether `drive` is up or shutting down gracefully, and so should respond to requests.
    pub(crate) fn is_reachable(&self, drive: DriveId) -> bool {
        self.map().is_participating(drive)
    }

    /// Returns all shards of the drives that may serve clients. The id of shard `n` also selects it
    /// in [`Self::call`], because it owns PG `n`.
    pub(crate) fn live_shards(&self) -> Vec<(DriveId, ShardId)> {
        let map = self.map();
        let live = map.drives.iter().filter(|(id, _)| self.is_reachable(**id) && !self.is_removed(**id));
        live.flat_map(|(id, drive)| (0..drive.shards).map(|shard| (*id, ShardId(shard)))).collect()
    }

    /// Whether `drive` is up and not marked slow.
    pub(crate) fn is_healthy(&self, drive: DriveId) -> bool {
        self.map().drives.get(&drive).is_some_and(|drive| drive.is_up && !drive.is_slow)
    }

    pub(crate) fn is_removed(&self, drive: DriveId) -> bool {
        self.map().drives.get(&drive).is_some_and(|drive| drive.state == DriveState::Removed)
    }

    /// Whether to send requests to `primary`, the primary of `pg`.
    ///
    /// False if the primary is marked down and a failover is possible: the request would only wait
    /// for its full timeout. If all replicas are marked down there will be no failover, so the
    /// request is worth sending in case this drive can still reach the primary.
    pub(crate) fn should_contact_primary(&self, primary: DriveId, pg: PgId) -> bool {
        let can_fail_over = || {
            self.map()
                .mapping(pg)
                .is_some_and(|mapping| mapping.acting.iter().any(|id| self.is_reachable(*id)))
        };
        self.is_reachable(primary) || !can_fail_over()
    }

    /// Returns the shard that owns `pg` on `drive`, or `None` if the drive is not in the map.
    pub(crate) fn peer(&self, drive: DriveId, pg: PgId) -> Option<PeerShard> {
        let (host, shards) = *self.addresses.borrow().get(&drive)?;
        Some(PeerShard { drive, host, shard: pg.owner(shards) })
    }

    /// Counts a failure of a retried operation. If it should be logged, returns the number of
    /// failures since the last log message.
    pub(crate) fn failures_to_log(&self, operation: RetriedOperation, peer: DriveId) -> Option<u64> {
        self.retry_log.borrow_mut().failed(operation, peer, self.env.now())
    }

    /// Sends a request to the shard that owns `pg` on `drive`, with the default timeout.
    pub(crate) async fn call<R: Rpc>(
        &self,
        drive: DriveId,
        pg: PgId,
        request: R,
    ) -> Result<R::Response, RpcError> {
        self.call_within(drive, pg, request, timeouts::DATA_RPC).await
    }

    pub(crate) async fn call_within<R: Rpc>(
        &self,
        drive: DriveId,
        pg: PgId,
        request: R,
        timeout: Duration,
    ) -> Result<R::Response, RpcError> {
        self.peers.call(self.peer(drive, pg).ok_or(RpcError::NotSent)?, request, timeout).await
    }

    /// Like [`Self::call`], for a request that carries up to 1 MiB of a body.
    pub(crate) async fn send_chunk<R: Rpc>(
        &self,
        drive: DriveId,
        pg: PgId,
        request: R,
        chunk: Attachment<E::Buf>,
    ) -> Result<R::Response, RpcError> {
        let peer = self.peer(drive, pg).ok_or(RpcError::NotSent)?;
        Ok(self.peers.call_bulk(peer, request, chunk, timeouts::DATA_RPC).await?.0)
    }
}

/// A drive that has gone down or restarted between two cluster maps.
pub(crate) struct DriveFailure<'a> {
    pub(crate) drive: DriveId,
    /// The drive's entry in the earlier map.
    pub(crate) old: &'a Drive,
    /// Whether the drive is shutting down gracefully, and still responds to the requests in flight.
    pub(crate) still_responds: bool,
}

impl<'a> DriveFailure<'a> {
    pub(crate) fn between(before: &'a ClusterMap, map: &'a ClusterMap) -> impl Iterator<Item = Self> {
        map.drives.iter().filter_map(|(id, drive)| {
            let old = before.drives.get(id)?;
            let has_restarted = old.incarnation != drive.incarnation;
            let went_down = !drive.is_up && (old.is_up || old.is_stopping && !drive.is_stopping);
            let still_responds = !has_restarted && drive.is_stopping;
            (has_restarted || went_down).then_some(Self { drive: *id, old, still_responds })
        })
    }
}
