//! Outbound control connections: one from this node to each other node.
//!
//! A node sends requests only on connections that it opened, and responds only on connections that
//! it accepted. It dials every address that it knows of: the seeds, the nodes in its own and its
//! peers' cluster maps, nodes that have connected to it, and discovered addresses. The handshake
//! reveals which node is at an address, and the TLS certificate proves it. A request therefore
//! reaches the node that it names, or no node at all.
//!
//! Each connection sends a heartbeat every [`HEARTBEAT_INTERVAL`] and records the response in the
//! [`PeerTable`]. If no response arrives within [`HEARTBEAT_TIMEOUT`], the connection is closed,
//! its pending requests fail, and the address is dialed again.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, SocketAddr},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use rustls::ClientConfig;
use stria_base::CoreId;
use stria_placement::{ClusterMap, NodeId, NodeState};
use stria_rpc::frame::preamble;
use stria_supervisor::{
    HEARTBEAT_INTERVAL, HEARTBEAT_TIMEOUT, Heartbeat, MonoTime, OwnSeedAddress, Peer, PeerTable,
    TransportError,
};
use tokio::{
    io::{AsyncWriteExt, split},
    net::TcpStream,
    sync::{mpsc, oneshot, watch},
    task::{JoinHandle, spawn_local},
    time::{sleep, timeout},
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use crate::{
    CONTROL_CHANNEL, LocalNode,
    clock::mono_now,
    endpoint::{Endpoint, is_direct_connection},
    error::PeerError,
    frames::{self, BODY_BYTES_MAX, Message, MessageKind, to_json},
    identity,
};

/// Delay before an address is dialed again.
const RECONNECT_DELAY: Duration = Duration::from_millis(300);
/// A discovered address is forgotten unless it is reported again within this time.
const DISCOVERED_ADDRESS_TTL: Duration = Duration::from_secs(5);
/// Maximum number of discovered addresses. An attacker can replay a broadcast from many addresses.
pub(crate) const DISCOVERED_ADDRESSES_MAX: usize = 256;
/// Maximum number of requests that wait to be written to one connection.
const QUEUE_CAPACITY: usize = 256;

struct QueuedRequest {
    kind: MessageKind,
    body: Vec<u8>,
    response: oneshot::Sender<Vec<u8>>,
}

/// The latest connection to a peer. It is closed if `requests` is closed.
struct ConnectionHandle {
    /// The address that was dialed.
    address: String,
    requests: mpsc::Sender<QueuedRequest>,
}

#[derive(Default)]
struct ConnectionTable {
    peer_table: PeerTable,
    connections: BTreeMap<NodeId, ConnectionHandle>,
    /// The advertised addresses of the nodes that have connected to this one.
    inbound_peers: BTreeMap<NodeId, String>,
    /// This node's own address, inferred from the local end of a connection to a cluster member.
    inferred_address: Option<String>,
}

impl ConnectionTable {
    fn mark_responsive(&mut self, address: &str) {
        self.peer_table.responsive_addresses.insert(address.to_owned());
        self.peer_table.connection_errors.remove(address);
    }

    /// Returns all addresses to which this node should have a connection.
    fn addresses_to_dial(&self, seeds: &[String], map: &ClusterMap) -> BTreeSet<String> {
        let table = &self.peer_table;
        // Also dial the nodes in the peers' cluster maps, because the leader may not be a seed.
        let nodes =
            map.nodes.values().chain(table.peers.values().flat_map(|peer| peer.heartbeat.nodes.values()));
        let members = nodes.filter(|node| node.state != NodeState::Removed).map(|node| &node.address);
        let is_removed = |id| map.nodes.get(id).is_some_and(|node| node.state == NodeState::Removed);
        let inbound =
            self.inbound_peers.iter().filter(|(id, _)| !is_removed(*id)).map(|(_, address)| address);
        // A node that joined with a token is not among its own seeds, so it learns whether its
        // inferred address is correct by dialing that address.
        let own = self.inferred_address.iter().filter(|_| table.own_seed.is_none());
        seeds
            .iter()
            .chain(members)
            .chain(inbound)
            .chain(table.discovered.keys())
            .chain(own)
            .cloned()
            .collect()
    }
}

/// A handle to this node's outbound control connections. Clones share them, and work on any thread.
#[derive(Clone, Default)]
pub struct PeerConnections(Arc<watch::Sender<ConnectionTable>>);

impl PeerConnections {
    /// Sends a request to `node` and waits for the response.
    ///
    /// # Errors
    /// If there is no connection to the node, or it breaks before the response arrives.
    pub async fn call(
        &self,
        node: NodeId,
        kind: MessageKind,
        body: Vec<u8>,
    ) -> Result<Vec<u8>, TransportError> {
        let requests = self.0.borrow().connections.get(&node).map(|connection| connection.requests.clone());
        call(&requests.ok_or(TransportError::NotSent)?, kind, body).await
    }

    /// Returns a copy of the peer table.
    #[must_use]
    pub fn table(&self) -> PeerTable {
        self.with_table(PeerTable::clone)
    }

    /// Reads the peer table without copying it. The table is locked while `read` runs.
    pub fn with_table<T>(&self, read: impl FnOnce(&PeerTable) -> T) -> T {
        read(&self.0.borrow().peer_table)
    }

    /// Records the addresses in a heartbeat that arrived on an inbound connection.
    pub(crate) fn record_inbound_peer_address(&self, peer: &Heartbeat) {
        self.0.send_modify(|table| {
            table.peer_table.external_address = peer.listener_address.or(table.peer_table.external_address);
            if let Some(address) = &peer.advertised_address {
                table.inbound_peers.insert(peer.node, address.clone());
            }
        });
    }

    /// Records an address that discovery has found.
    pub(crate) fn record_discovered(&self, address: String) {
        self.0.send_modify(|table| {
            let discovered = &mut table.peer_table.discovered;
            if discovered.len() < DISCOVERED_ADDRESSES_MAX || discovered.contains_key(&address) {
                discovered.insert(address, mono_now());
            }
        });
    }

    /// Records that a discovery attempt has run, and its error if it failed.
    pub(crate) fn record_discovery_attempt(&self, error: Option<String>) {
        self.0.send_modify(|table| {
            table.peer_table.discovery_started_at.get_or_insert_with(mono_now);
            table.peer_table.discovery_error = error;
        });
    }

    /// Records that dialing `address` reached this process itself.
    fn record_own_address(&self, address: &str, resolved: SocketAddr) {
        self.0.send_modify(|table| {
            // A configured seed takes precedence over the inferred address.
            if table.peer_table.own_seed.is_none() || table.inferred_address.as_deref() != Some(address) {
                table.peer_table.own_seed = Some(OwnSeedAddress { seed: address.to_owned(), resolved });
            }
            table.peer_table.own_addresses.insert(address.to_owned());
        });
    }

    /// If `node` is connected through an address other than `address`, returns that address and the
    /// id of the process behind it.
    fn connection_at_other_address(&self, node: NodeId, address: &str) -> Option<(String, u64)> {
        let table = self.0.borrow();
        let other = table
            .connections
            .get(&node)
            .filter(|other| other.address != address && !other.requests.is_closed())?;
        Some((other.address.clone(), table.peer_table.peers.get(&node)?.heartbeat.process_id))
    }
}

async fn call(
    requests: &mpsc::Sender<QueuedRequest>,
    kind: MessageKind,
    body: Vec<u8>,
) -> Result<Vec<u8>, TransportError> {
    let (response, receiver) = oneshot::channel();
    requests.send(QueuedRequest { kind, body, response }).await.map_err(|_| TransportError::NotSent)?;
    receiver.await.map_err(|_| TransportError::NoResponse)
}

/// Sends a heartbeat. Returns `None` if no valid response arrives in time.
async fn exchange_heartbeats(
    requests: &mpsc::Sender<QueuedRequest>,
    request: &Heartbeat,
) -> Option<Heartbeat> {
    let response = timeout(HEARTBEAT_TIMEOUT, call(requests, MessageKind::Heartbeat, to_json(request))).await;
    serde_json::from_slice(&response.ok()?.ok()?).ok()
}

/// Keeps one connection task running for each known address. Never returns.
pub(crate) async fn maintain_connections<N: LocalNode>(endpoint: Rc<Endpoint<N>>) {
    let mut tasks: BTreeMap<String, JoinHandle<()>> = BTreeMap::new();
    loop {
        let (map, now, mut addresses) = (endpoint.node.cluster_map(), mono_now(), BTreeSet::new());
        endpoint.connections.0.send_modify(|table| {
            table
                .peer_table
                .discovered
                .retain(|_, reported_at| now.duration_since(*reported_at) < DISCOVERED_ADDRESS_TTL);
            addresses = table.addresses_to_dial(&endpoint.options.seeds, &map);
            table.peer_table.connection_errors.retain(|address, _| addresses.contains(address));
            table.peer_table.responsive_addresses.retain(|address| addresses.contains(address));
        });
        tasks.iter().filter(|(address, _)| !addresses.contains(*address)).for_each(|(_, task)| task.abort());
        tasks.retain(|address, _| addresses.contains(address));
        for address in addresses {
            tasks
                .entry(address.clone())
                .or_insert_with(|| spawn_local(maintain_connection(address, endpoint.clone())));
        }
        sleep(HEARTBEAT_INTERVAL).await;
    }
}

/// Connects to `address` and reconnects after every failure. Returns if the address is this node's
/// own.
async fn maintain_connection<N: LocalNode>(address: String, endpoint: Rc<Endpoint<N>>) {
    let (connections, mut has_warned) = (&endpoint.connections, false);
    loop {
        let dialed =
            timeout(HEARTBEAT_TIMEOUT, dial(&address, &endpoint)).await.unwrap_or(Err(PeerError::Timeout));
        let error = match dialed {
            Ok(None) => return,
            Ok(Some(connection)) => {
                let node = connection.peer.node;
                // A node can have several addresses. Only one connection to it is kept open.
                if connections.connection_at_other_address(node, &address).is_some() {
                    connections.0.send_modify(|table| table.mark_responsive(&address));
                    drop(connection);
                } else {
                    tracing::debug!(%node, %address, "control connection established");
                    connection.run(&address, &endpoint).await;
                    tracing::debug!(%node, %address, "control connection lost");
                }
                while connections.connection_at_other_address(node, &address).is_some() {
                    sleep(HEARTBEAT_TIMEOUT).await;
                }
                PeerError::Disconnected
            }
            Err(error) => error,
        };
        // Warn, because this is the only sign that the two nodes serve different sets of objects.
        if matches!(error, PeerError::DifferentCluster(_)) && !std::mem::replace(&mut has_warned, true) {
            tracing::warn!(%address, %error, "peer is not part of this cluster and serves other data; remove it from the load balancer");
        }
        if matches!(error, PeerError::IncompatibleRelease) && !std::mem::replace(&mut has_warned, true) {
            tracing::warn!(%address, %error, "rejected a peer");
        }
        connections.0.send_modify(|table| {
            drop(table.peer_table.connection_errors.insert(address.clone(), error.to_string()))
        });
        sleep(RECONNECT_DELAY).await;
    }
}

/// Opens a TLS connection to `channel` on the node at `address`.
pub(crate) async fn connect(
    address: &str,
    channel: CoreId,
    tls: Arc<ClientConfig>,
) -> io::Result<TlsStream<TcpStream>> {
    let mut stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    stream.write_all(&preamble(channel)).await?;
    TlsConnector::from(tls).connect(identity::any_node_server_name(), stream).await
}

/// Opens a control connection and performs the handshake. Returns `None` if it leads to this
/// process.
async fn dial<N: LocalNode>(
    address: &str,
    endpoint: &Endpoint<N>,
) -> Result<Option<OutboundConnection>, PeerError> {
    let (options, dialed_at) = (&endpoint.options, mono_now());
    let mut stream = connect(address, CONTROL_CHANNEL, options.identity.client.clone()).await?;
    let dialed = stream.get_ref().0.peer_addr()?;
    let request = to_json(&Heartbeat { listener_address: Some(dialed), ..endpoint.heartbeat() });
    let peer: Heartbeat =
        serde_json::from_slice(&frames::round_trip(&mut stream, MessageKind::Heartbeat, request).await?)?;
    endpoint.check_peer(&peer)?;
    if let Some(accepted) = peer
        .listener_address
        .filter(|accepted| options.discovery.is_some() && !is_direct_connection(dialed, *accepted))
    {
        return Err(PeerError::Forwarded(accepted));
    }
    if !identity::is_certificate_of_node(stream.get_ref().1.peer_certificates(), peer.node) {
        return Err(PeerError::CertificateMismatch(peer.node));
    }
    if peer.process_id == options.process_id {
        endpoint.connections.record_own_address(address, dialed);
        return Ok(None);
    }
    if peer.node == options.identity.node {
        return Err(PeerError::SameNodeId(peer.node));
    }
    // Reject a second process with the same node id. The peer table has one entry per id, and the
    // heartbeat that it would lose might show that this node must not join.
    let other = endpoint.connections.connection_at_other_address(peer.node, address);
    if let Some((other_address, _)) = other.filter(|(_, process_id)| *process_id != peer.process_id) {
        return Err(PeerError::DuplicateNodeId { node: peer.node, other_address });
    }
    Ok(Some(OutboundConnection { stream, peer, dialed_at }))
}

/// A control connection that has completed its handshake.
struct OutboundConnection {
    stream: TlsStream<TcpStream>,
    /// The heartbeat with which the peer responded to the handshake.
    peer: Heartbeat,
    dialed_at: MonoTime,
}

impl OutboundConnection {
    /// Carries requests and heartbeats until the connection fails.
    async fn run<N: LocalNode>(self, address: &str, endpoint: &Endpoint<N>) {
        let (requests, mut queue) = mpsc::channel(QUEUE_CAPACITY);
        let node = self.peer.node;
        let local = self.stream.get_ref().0.local_addr().ok();
        let own_address = local.and_then(|local| infer_own_address(endpoint.listen, local.ip()));
        // Store the address and its heartbeat in one update, so that bootstrap never sees one
        // without the other.
        let record = |heartbeat: Heartbeat, sent_at| {
            endpoint.connections.0.send_modify(|table| {
                if heartbeat.has_cluster && table.inferred_address.is_none() {
                    table.inferred_address.clone_from(&own_address);
                }
                table.mark_responsive(address);
                table.peer_table.peers.insert(node, Peer::new(heartbeat, sent_at, mono_now()));
                table.connections.insert(
                    node,
                    ConnectionHandle { address: address.to_owned(), requests: requests.clone() },
                );
            });
        };
        let (mut nodes, mut nodes_revision) = (self.peer.nodes.clone(), self.peer.nodes_revision);
        record(self.peer, self.dialed_at);
        let (mut reader, mut writer) = split(self.stream);
        let pending = RefCell::new(BTreeMap::new());
        let write_requests = async {
            let mut request_id = 0_u32;
            while let Some(QueuedRequest { kind, body, response }) = queue.recv().await {
                request_id = request_id.wrapping_add(1);
                pending.borrow_mut().insert(request_id, response);
                if frames::write(&mut writer, &Message { request_id, kind, body }).await.is_err() {
                    return;
                }
            }
        };
        let read_responses = async {
            while let Ok(message) = frames::read(&mut reader, BODY_BYTES_MAX).await {
                if let Some(response) = pending.borrow_mut().remove(&message.request_id) {
                    // The caller may have timed out.
                    let _: Result<(), Vec<u8>> = response.send(message.body);
                }
            }
        };
        let send_heartbeats = async {
            loop {
                sleep(HEARTBEAT_INTERVAL).await;
                let request = Heartbeat { nodes: Arc::default(), nodes_revision, ..endpoint.heartbeat() };
                let sent_at = mono_now();
                let Some(mut response) = exchange_heartbeats(&requests, &request).await else { return };
                if nodes_revision.is_some() && response.nodes_revision == nodes_revision {
                    response.nodes = nodes;
                }
                if response.node != node || endpoint.check_peer(&response).is_err() {
                    return;
                }
                (nodes, nodes_revision) = (response.nodes.clone(), response.nodes_revision);
                record(response, sent_at);
            }
        };
        // Returning drops `pending`, which fails all outstanding requests.
        tokio::select! { () = write_requests => {}, () = read_responses => {}, () = send_heartbeats => {} }
    }
}

/// Infers the address at which peers can reach a node that listens on `listen` and uses `local_ip`
/// to connect to them. Returns `None` if it listens only on loopback and the peer is remote.
fn infer_own_address(listen: SocketAddr, local_ip: IpAddr) -> Option<String> {
    let address =
        if listen.ip().is_unspecified() { SocketAddr::new(local_ip, listen.port()) } else { listen };
    (local_ip.is_loopback() || !address.ip().is_loopback()).then(|| address.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_infers_its_own_address_from_an_outbound_connection() {
        let infer = |listen: &str, local: &str| {
            infer_own_address(listen.parse().expect("an address"), local.parse().expect("an address"))
        };
        assert_eq!(infer("0.0.0.0:7000", "10.0.0.4").as_deref(), Some("10.0.0.4:7000"));
        assert_eq!(infer("10.0.0.5:7000", "10.0.0.4").as_deref(), Some("10.0.0.5:7000"));
        assert_eq!(infer("127.0.0.1:7000", "10.0.0.4"), None, "remote peers cannot reach a loopback address");
        assert_eq!(infer("127.0.0.1:7004", "127.0.0.1").as_deref(), Some("127.0.0.1:7004"));
    }
}
