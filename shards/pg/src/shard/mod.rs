//! The state that the replication and recovery components of one core share.

mod pg_log;
mod repair_stats;
mod retry_log;

use std::{
    cell::{Ref, RefCell, RefMut},
    collections::BTreeMap,
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use stria_base::{DataId, PgId};
use stria_engine::Engine;
use stria_env::{Env, sync::Notify};
use stria_placement::{ClusterMap, Node, NodeState};
use stria_store::Store;

pub use self::repair_stats::RepairStats;
use self::retry_log::RetryLog;
pub(crate) use self::{pg_log::PgLog, repair_stats::RepairCounters, retry_log::RetriedOperation};
use crate::{
    error::{PgError, RpcError},
    peering::{Epoch, EpochHistory, NodeId, PeeringState},
    replica::PgReplica,
    rpc::{AttachmentBudget, PeerClient, PeerShard, Rpc, WriteChunk},
    timeouts::{self, Clock},
};

/// This node's identity in the cluster, and the replication limits of one core.
#[derive(Clone, Copy, Debug)]
pub struct ClusterOptions {
    /// This node's id.
    pub node: NodeId,
    /// This process's restart counter, which is higher than at any earlier start.
    pub incarnation: u64,
    /// Whether the node has never been part of a cluster, and so cannot have granted a lease.
    pub is_new: bool,
    /// Memory for the recent records of the core's PGs, in bytes. A replica that needs older
    /// records is backfilled. Chunks of bodies in transit may occupy as many bytes of I/O buffers,
    /// so it must be a small part of those.
    pub log_bytes_max: usize,
    /// Rate at which the core backfills PGs as a learner, in bytes per second. Must be positive.
    pub backfill_bytes_per_s: u64,
    /// Replication lag from which writes at the level `replicated` wait for their commit.
    pub async_lag_max: Duration,
}

/// Wakes the tasks that wait for a change in some PG of the core.
#[derive(Default)]
pub(crate) struct PgSignals {
    /// The map has changed, a PG has started or stopped serving, or a lease has arrived.
    pub(crate) changed: Notify,
    /// A replica has acknowledged records.
    pub(crate) acknowledged: Notify,
    /// A primary has something to report to the control plane.
    pub(crate) report_due: Notify,
    /// A PG has started serving and needs leases at once.
    pub(crate) leases_due: Notify,
    /// A new primary must fetch the authoritative log.
    pub(crate) log_fetch_due: Notify,
}

/// One core's replicas, with its view of the cluster and its connections to other nodes.
pub(crate) struct Shard<E: Env> {
    pub(crate) env: E,
    pub(crate) engine: Engine<E>,
    pub(crate) options: ClusterOptions,
    pub(crate) peers: PeerClient<E>,
    pub(crate) log: RefCell<PgLog>,
    pub(crate) signals: PgSignals,
    pub(crate) repairs: RepairCounters,
    map: RefCell<Arc<ClusterMap>>,
    /// The parsed address and the number of cores of each node in `map`.
    addresses: RefCell<BTreeMap<NodeId, (SocketAddr, u16)>>,
    /// An entry for every PG that this core owns, whether or not the map places it on this node.
    replicas: BTreeMap<PgId, RefCell<PgReplica>>,
    retry_log: RefCell<RetryLog>,
}

impl<E: Env> Shard<E> {
    /// Creates the replicas from the engine's store. The map is empty until [`Self::set_map`].
    pub(crate) fn new(engine: &Engine<E>, net: E::Net, options: ClusterOptions) -> Self {
        let (env, store) = (engine.env().clone(), engine.store());
        let mut log = PgLog::new(options.log_bytes_max);
        let replicas = store.object_pgs().map(|pg| {
            log.reset(pg, store.last_record(pg));
            let history = EpochHistory::ending_with(store.acknowledged(pg));
            let mut peering = PeeringState::start(options.node, options.incarnation, 0, history);
            if store.is_incomplete(pg) {
                peering.mark_incomplete();
            }
            let mut replica = PgReplica::new(options.node, peering, env.now());
            if options.is_new {
                replica.skip_lease_expiry_wait();
            }
            if store.has_discarded_tail() {
                replica.peering.mark_wal_tail_discarded();
            }
            (pg, RefCell::new(replica))
        });
        Self {
            replicas: replicas.collect(),
            peers: PeerClient::new(
                env.clone(),
                net,
                options.node,
                AttachmentBudget::new(options.log_bytes_max),
            ),
            env,
            engine: engine.clone(),
            options,
            log: RefCell::new(log),
            signals: PgSignals::default(),
            repairs: RepairCounters::default(),
            map: RefCell::default(),
            addresses: RefCell::default(),
            retry_log: RefCell::default(),
        }
    }

    pub(crate) fn node(&self) -> NodeId {
        self.options.node
    }

    pub(crate) fn store(&self) -> &Store<E> {
        self.engine.store()
    }

    /// Returns this core's share of the rebalance rate in bytes per second: of the cluster's rate
    /// if the operator has set one, or else of this node's.
    pub(crate) fn rebalance_rate(&self) -> std::num::NonZeroU64 {
        let map = self.map();
        let cores = map.nodes.get(&self.node()).map_or(1, |node| node.cores.max(1));
        let of_cluster = map.policy.rebalance_bytes_per_s.map(|rate| rate / u64::from(cores));
        let rate = of_cluster.unwrap_or(self.options.backfill_bytes_per_s);
        rate.try_into().unwrap_or(std::num::NonZeroU64::MIN)
    }

    pub(crate) fn map(&self) -> Ref<'_, Arc<ClusterMap>> {
        self.map.borrow()
    }

    /// Replaces the cluster map and returns the previous one.
    pub(crate) fn set_map(&self, map: Arc<ClusterMap>) -> Arc<ClusterMap> {
        let address = |(id, node): (&NodeId, &Node)| Some((*id, (node.address.parse().ok()?, node.cores)));
        self.addresses.replace(map.nodes.iter().filter_map(address).collect());
        self.map.replace(map)
    }

    pub(crate) fn replicas(&self) -> impl Iterator<Item = (PgId, &RefCell<PgReplica>)> {
        self.replicas.iter().map(|(pg, replica)| (*pg, replica))
    }

    /// Returns the replica of `pg`, or `WrongShard` if this core does not own that PG. Use it for
    /// PG ids received from peers.
    pub(crate) fn find_replica(&self, pg: PgId) -> Result<&RefCell<PgReplica>, PgError> {
        self.replicas.get(&pg).ok_or(PgError::WrongShard)
    }

    /// Borrows a PG that this core owns.
    pub(crate) fn replica(&self, pg: PgId) -> Ref<'_, PgReplica> {
        self.replicas[&pg].borrow()
    }

    /// Mutably borrows a PG that this core owns.
    pub(crate) fn replica_mut(&self, pg: PgId) -> RefMut<'_, PgReplica> {
        self.replicas[&pg].borrow_mut()
    }

    /// Whether `epoch` is the newest epoch of `pg` that this core has seen.
    pub(crate) fn is_current(&self, pg: PgId, epoch: Epoch) -> bool {
        self.replicas.get(&pg).is_some_and(|replica| replica.borrow().epoch() == epoch)
    }

    /// Whether this core is the serving primary of `pg`. It may still lack leases.
    pub(crate) fn is_serving(&self, pg: PgId) -> bool {
        self.replicas.get(&pg).is_some_and(|replica| replica.borrow().is_serving())
    }

    /// Whether this core is the serving primary of `pg` and holds a quorum of leases right now.
    pub(crate) fn may_serve(&self, pg: PgId) -> bool {
        self.replica_mut(pg).may_serve(self.env.now())
    }

    /// Whether `node` is up or shutting down gracefully, and so should respond to requests.
    pub(crate) fn is_reachable(&self, node: NodeId) -> bool {
        self.map().is_participating(node)
    }

    /// Returns all cores of the nodes that may serve clients. The id of core `n` also selects it in
    /// [`Shard::call`], because it owns PG `n`.
    pub(crate) fn live_cores(&self) -> Vec<(NodeId, stria_base::CoreId)> {
        let map = self.map();
        let live = map.nodes.iter().filter(|(id, _)| self.is_reachable(**id) && !self.is_removed(**id));
        live.flat_map(|(id, node)| (0..node.cores).map(|core| (*id, stria_base::CoreId(core)))).collect()
    }

    /// Whether `node` is up and not marked slow.
    pub(crate) fn is_healthy(&self, node: NodeId) -> bool {
        self.map().nodes.get(&node).is_some_and(|node| node.is_up && !node.is_slow)
    }

    pub(crate) fn is_removed(&self, node: NodeId) -> bool {
        self.map().nodes.get(&node).is_some_and(|node| node.state == NodeState::Removed)
    }

    /// Whether to send requests to `primary`, the primary of `pg`.
    ///
    /// False if the primary is marked down and a failover is possible: the request would only wait
    /// for its full timeout. If all replicas are marked down there will be no failover, so the
    /// request is worth sending in case this node can still reach the primary.
    pub(crate) fn should_contact_primary(&self, primary: NodeId, pg: PgId) -> bool {
        let can_fail_over = || {
            self.map()
                .mapping(pg)
                .is_some_and(|mapping| mapping.acting.iter().any(|id| self.is_reachable(*id)))
        };
        self.is_reachable(primary) || !can_fail_over()
    }

    /// Returns the core that owns `pg` on `node`, or `None` if the node is not in the map.
    pub(crate) fn peer(&self, node: NodeId, pg: PgId) -> Option<PeerShard> {
        let (address, cores) = *self.addresses.borrow().get(&node)?;
        Some(PeerShard { node, address, core: pg.owner(cores) })
    }

    /// Sends a request to the core that owns `pg` on `node`, with the default timeout.
    pub(crate) async fn call<R: Rpc>(
        &self,
        node: NodeId,
        pg: PgId,
        request: R,
    ) -> Result<R::Response, RpcError> {
        self.call_within(node, pg, request, timeouts::DATA_RPC).await
    }

    pub(crate) async fn call_within<R: Rpc>(
        &self,
        node: NodeId,
        pg: PgId,
        request: R,
        timeout: Duration,
    ) -> Result<R::Response, RpcError> {
        self.peers.call(self.peer(node, pg).ok_or(RpcError::NotSent)?, request, timeout).await
    }

    /// Appends up to 1 MiB to the body `id` that is being streamed to `node`.
    pub(crate) async fn send_chunk(
        &self,
        node: NodeId,
        pg: PgId,
        id: DataId,
        chunk: Bytes,
    ) -> Result<(), RpcError> {
        let peer = self.peer(node, pg).ok_or(RpcError::NotSent)?;
        self.peers.call_bulk(peer, WriteChunk { id }, chunk, timeouts::DATA_RPC).await.map(drop)
    }

    /// Counts a failure of a retried operation. If it should be logged, returns the number of
    /// failures since the last log message.
    pub(crate) fn failures_to_log(&self, operation: RetriedOperation, peer: NodeId) -> Option<u64> {
        self.retry_log.borrow_mut().failed(operation, peer, self.env.now())
    }
}
