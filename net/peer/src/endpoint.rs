//! The local end of all control connections, and the interface to the server behind it.

use std::{cell::RefCell, collections::BTreeMap, io, net::SocketAddr, os::fd::OwnedFd, rc::Rc, sync::Arc};

use stria_base::{CoreId, PgId, Secret};
use stria_placement::{ClusterMap, Node, NodeId, VERSION_MAX, VERSION_MIN};
use stria_supervisor::{Heartbeat, RaftStatus};
use tokio::{net::TcpListener, task::spawn_local};

use crate::{
    Discovery, PeerConnections, clock, connections, discovery, error::PeerError, identity::Identity,
    join::JoinBundle, listener,
};

/// The parts of the server that control connections need. All methods run on the peer thread, and
/// must not block.
pub trait LocalNode: 'static {
    /// Returns a heartbeat with the node's state: incarnation, store, Raft status and statistics.
    /// This crate fills in the identity, version, clock, connection and cluster map fields.
    fn heartbeat(&self) -> Heartbeat;

    /// Returns the latest cluster map.
    fn cluster_map(&self) -> Arc<ClusterMap>;

    /// Returns the Raft membership and leader.
    fn raft_status(&self) -> RaftStatus;

    /// Handles a peer's Raft request. Returns `None` if this node cannot or may not respond.
    fn handle_raft_request(&self, request: Vec<u8>) -> impl Future<Output = Option<Vec<u8>>>;

    /// Returns the encoded status of the local replica of `pg`, or `None` if it is not available.
    fn replica_status(&self, pg: PgId) -> impl Future<Output = Option<Vec<u8>>>;

    /// Passes an inbound connection to the data core that its preamble addresses.
    fn accept_data_connection(&self, core: CoreId, connection: OwnedFd);
}

/// The settings of the node port.
pub struct PeerOptions {
    /// This node's id and TLS configuration.
    pub identity: Identity,
    /// The cluster secret, which authenticates discovery datagrams and join tokens.
    pub secret: Secret,
    /// The addresses of nodes to connect to, as `HOST:PORT`.
    pub seeds: Vec<String>,
    /// The method for finding further nodes, if any.
    pub discovery: Option<Discovery>,
    /// A random id of this process.
    pub process_id: u64,
    /// The settings and key files that this node hands to joining nodes.
    pub bundle: JoinBundle,
}

/// The state that the listener, the outbound connections and discovery share.
pub(crate) struct Endpoint<N> {
    pub options: PeerOptions,
    /// The address to which the node port is bound.
    pub listen: SocketAddr,
    pub connections: PeerConnections,
    pub node: N,
    /// The nodes of the latest cluster map that a heartbeat has used, and their revision.
    nodes: RefCell<(Arc<BTreeMap<NodeId, Node>>, u64)>,
}

/// Spawns the tasks that accept connections on `listener`, connect to all peers and run discovery.
/// Must be called inside a tokio `LocalSet`, with which the tasks end.
///
/// # Errors
/// If the listener's address cannot be read.
pub fn spawn(
    options: PeerOptions,
    listener: TcpListener,
    connections: PeerConnections,
    node: impl LocalNode,
) -> io::Result<()> {
    let endpoint = Rc::new(Endpoint {
        options,
        listen: listener.local_addr()?,
        connections,
        node,
        nodes: RefCell::default(),
    });
    spawn_local(listener::accept_connections(listener, endpoint.clone()));
    spawn_local(discovery::run(endpoint.clone()));
    spawn_local(connections::maintain_connections(endpoint));
    Ok(())
}

impl<N: LocalNode> Endpoint<N> {
    /// Builds this node's current heartbeat.
    pub fn heartbeat(&self) -> Heartbeat {
        let PeerOptions { identity, bundle, .. } = &self.options;
        let (reachable, advertised_address) = self.connections.with_table(|table| {
            (table.reachable(clock::mono_now()), table.own_seed.as_ref().map(|own| own.seed.clone()))
        });
        let (map, mut nodes) = (self.node.cluster_map(), self.nodes.borrow_mut());
        if *nodes.0 != map.nodes {
            *nodes = (Arc::new(map.nodes.clone()), nodes.1 + 1);
        }
        let state = self.node.heartbeat();
        Heartbeat {
            stats: self
                .connections
                .with_table(|table| state.stats.with_round_trip(&table.peers, clock::mono_now())),
            node: identity.node,
            protocol_version: VERSION_MIN,
            version_max: Some(VERSION_MAX),
            nodes: nodes.0.clone(),
            nodes_revision: Some(nodes.1),
            process_id: self.options.process_id,
            pg_count: bundle.pg_count,
            key_ids: bundle.key_ids.clone(),
            root_credentials_hash: Some(bundle.root_credentials_hash),
            clock_ms: Some(clock::local_ms()),
            cluster_time_ms: clock::cluster_ms(),
            reachable,
            uses_discovery: self.options.discovery.is_some(),
            advertised_address,
            ..state
        }
    }

    /// Checks that a peer supports the required protocol version and belongs to this cluster.
    ///
    /// A matching secret is not enough. The peer may belong to a cluster that was recreated with
    /// the same secret, whose elections must not affect this one. It may also have lost its data
    /// directory, and would then vote without the entries that it acknowledged.
    pub fn check_peer(&self, peer: &Heartbeat) -> Result<(), PeerError> {
        let map = self.node.cluster_map();
        if !peer.is_compatible(map.version.required) {
            return Err(PeerError::IncompatibleRelease);
        }
        if peer.has_conflicting_store(&map.nodes) {
            return Err(PeerError::DifferentCluster(peer.node));
        }
        if !stria_supervisor::disaster::admits_generation(&self.node.cluster_map(), peer) {
            return Err(PeerError::DifferentGeneration(peer.node));
        }
        // Different root credentials cause only a warning, because they are rotated one node at a
        // time.
        if peer.root_credentials_hash.is_some_and(|hash| hash != self.options.bundle.root_credentials_hash) {
            tracing::warn!(node = %peer.node, "peer has different root credentials; configure the same ones on all nodes");
        }
        Ok(())
    }
}

/// Whether a connection that was opened to `dialed` was accepted at that same address.
///
/// Discovery can lead to an attacker who merely relays the bytes. The relay's address must not
/// enter the cluster map, because all traffic would then depend on it.
pub(crate) fn is_direct_connection(dialed: SocketAddr, accepted: SocketAddr) -> bool {
    let canonical = |address: SocketAddr| (address.ip().to_canonical(), address.port());
    canonical(dialed) == canonical(accepted)
}
