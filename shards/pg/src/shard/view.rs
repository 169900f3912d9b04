//! The cluster as one shard or gateway sees it: the map, and the way to each node.

use std::{
    cell::{OnceCell, Ref, RefCell},
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use stria_base::{PgId, ShardId};
use stria_env::{Env, sync::Notify};
use stria_placement::{ClusterMap, FailureDomains, Node, NodeId, NodeState, ProcessId, shared_levels};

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

/// The cluster map of one shard or gateway, and its requests to the nodes in that map.
pub(crate) struct ClusterView<E: Env> {
    pub(crate) env: E,
    pub(crate) origin: Origin,
    pub(crate) peers: PeerClient<E>,
    /// Notified when a call that found no primary is worth retrying.
    pub(crate) changed: Rc<Notify>,
    /// Says which reads the host serves without a quorum. It serves none if this is not set.
    pub(crate) degraded_reads: OnceCell<Box<dyn Fn() -> DegradedReads>>,
    map: RefCell<Arc<ClusterMap>>,
    /// The host and the number of shards of each node in `map`.
    addresses: RefCell<BTreeMap<NodeId, (HostAddress, u16)>>,
    /// The processes in `map` whose gateways may serve clients.
    processes: RefCell<BTreeSet<ProcessId>>,
    /// The failure domains of the last topology for which they were needed.
    domains: RefCell<Option<(u64, Rc<FailureDomains>)>>,
    retry_log: RefCell<RetryLog>,
}

fn host_of(node: &Node) -> Option<HostAddress> {
    Some(HostAddress { socket: node.address.parse().ok()?, process: node.process_id })
}

impl<E: Env> ClusterView<E> {
    /// Creates a view whose map is empty until [`Self::set_map`].
    pub(crate) fn new(env: E, transport: Transport<E>, origin: Origin) -> Self {
        let (changed, map, addresses, processes, domains) = Default::default();
        let peers = PeerClient::new(env.clone(), transport, origin);
        Self {
            env,
            origin,
            peers,
            changed,
            degraded_reads: OnceCell::new(),
            map,
            addresses,
            processes,
            domains,
            retry_log: RefCell::default(),
        }
    }

    pub(crate) fn map(&self) -> Ref<'_, Arc<ClusterMap>> {
        self.map.borrow()
    }

    pub(crate) fn degraded_reads(&self) -> DegradedReads {
        self.degraded_reads.get().map(|current| current()).unwrap_or_default()
    }

    /// Replaces the cluster map and returns the previous one.
    pub(crate) fn set_map(&self, map: Arc<ClusterMap>) -> Arc<ClusterMap> {
        let address = |(id, node): (&NodeId, &Node)| Some((*id, (host_of(node)?, node.cores)));
        self.addresses.replace(map.nodes.iter().filter_map(address).collect());
        self.processes.replace(map.participating_processes().collect());
        self.map.replace(map)
    }

    /// Fails the requests to a node that is down or has restarted. `old` is its previous entry.
    pub(crate) fn disconnect(&self, node: NodeId, old: &Node) {
        self.peers.disconnect(node);
        if let Some(host) = host_of(old).filter(|host| !self.is_participating(Origin::Gateway(host.process)))
        {
            self.peers.close_connections(host);
        }
    }

    /// Returns the failure domains of the current cluster map.
    pub(crate) fn domains(&self) -> Rc<FailureDomains> {
        let (map, mut cached) = (self.map(), self.domains.borrow_mut());
        cached.take_if(|(topology, _)| *topology != map.topology);
        cached.get_or_insert_with(|| (map.topology, Rc::new(FailureDomains::of(&map)))).1.clone()
    }

    /// Whether the sender of a request may serve clients. One that is marked down may have missed
    /// metadata changes, and so have authorized its client with stale credentials or policies.
    pub(crate) fn is_participating(&self, origin: Origin) -> bool {
        match origin {
            Origin::Node(node) => self.is_reachable(node),
            Origin::Gateway(process) => self.processes.borrow().contains(&process),
        }
    }

    /// Whether `node` is a drive of this host.
    pub(crate) fn is_on_this_host(&self, node: NodeId) -> bool {
        self.peer(node, PgId(0)).is_some_and(|peer| self.peers.is_on_this_host(&peer))
    }

    /// Returns a healthy replica of `pg` on this host, preferably one whose shard is on this core.
    pub(crate) fn nearest_replica(&self, pg: PgId) -> Option<PeerShard> {
        let map = self.map();
        let healthy = map.mapping(pg)?.acting.iter().filter(|node| self.is_healthy(**node));
        let near =
            healthy.filter_map(|node| self.peer(*node, pg)).filter(|it| self.peers.is_on_this_host(it));
        near.min_by_key(|peer| !self.peers.is_on_this_core(peer))
    }

    /// Returns the healthy replica of `pg` on another host that is closest to this host by region,
    /// zone and rack, if it is closer than `primary`.
    pub(crate) fn replica_closer_than(&self, pg: PgId, primary: NodeId) -> Option<NodeId> {
        let map = self.map();
        let own = match self.origin {
            Origin::Node(own) => own,
            Origin::Gateway(process) => *map.nodes.iter().find(|(_, node)| node.process_id == process)?.0,
        };
        let closeness = |node: NodeId| shared_levels(&map, own, node);
        let is_usable =
            |node: &NodeId| *node != own && self.is_healthy(*node) && !self.is_on_this_host(*node);
        let usable = map.mapping(pg)?.acting.iter().copied().filter(is_usable);
        usable.max_by_key(|node| closeness(*node)).filter(|node| closeness(*node) > closeness(primary))
    }

    /// Whether `node` is up or shutting down gracefully, and so should respond to requests.
    pub(crate) fn is_reachable(&self, node: NodeId) -> bool {
        self.map().is_participating(node)
    }

    /// Returns all cores of the nodes that may serve clients. The id of core `n` also selects it in
    /// [`Self::call`], because it owns PG `n`.
    pub(crate) fn live_shards(&self) -> Vec<(NodeId, ShardId)> {
        let map = self.map();
        let live = map.nodes.iter().filter(|(id, _)| self.is_reachable(**id) && !self.is_removed(**id));
        live.flat_map(|(id, node)| (0..node.cores).map(|core| (*id, ShardId(core)))).collect()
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
        let (host, shards) = *self.addresses.borrow().get(&node)?;
        Some(PeerShard { node, host, shard: pg.owner(shards) })
    }

    /// Counts a failure of a retried operation. If it should be logged, returns the number of
    /// failures since the last log message.
    pub(crate) fn failures_to_log(&self, operation: RetriedOperation, peer: NodeId) -> Option<u64> {
        self.retry_log.borrow_mut().failed(operation, peer, self.env.now())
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

    /// Like [`Self::call`], for a request that carries up to 1 MiB of a body.
    pub(crate) async fn send_chunk<R: Rpc>(
        &self,
        node: NodeId,
        pg: PgId,
        request: R,
        chunk: Attachment<E::Buf>,
    ) -> Result<R::Response, RpcError> {
        let peer = self.peer(node, pg).ok_or(RpcError::NotSent)?;
        Ok(self.peers.call_bulk(peer, request, chunk, timeouts::DATA_RPC).await?.0)
    }
}

/// A node that has gone down or restarted between two cluster maps.
pub(crate) struct NodeFailure<'a> {
    pub(crate) node: NodeId,
    /// The node's entry in the earlier map.
    pub(crate) old: &'a Node,
    /// Whether the node is shutting down gracefully, and still responds to the requests in flight.
    pub(crate) still_responds: bool,
}

impl<'a> NodeFailure<'a> {
    pub(crate) fn between(before: &'a ClusterMap, map: &'a ClusterMap) -> impl Iterator<Item = Self> {
        map.nodes.iter().filter_map(|(id, node)| {
            let old = before.nodes.get(id)?;
            let has_restarted = old.incarnation != node.incarnation;
            let went_down = !node.is_up && (old.is_up || old.is_stopping && !node.is_stopping);
            let still_responds = !has_restarted && node.is_stopping;
            (has_restarted || went_down).then_some(Self { node: *id, old, still_responds })
        })
    }
}
