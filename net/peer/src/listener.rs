//! The listener of the node port, which authenticates inbound connections and serves their
//! requests.
//!
//! Control requests are accepted only from a peer whose certificate matches the node id that it
//! claims. Until a connection is authenticated, it is subject to a timeout and a connection limit,
//! and can do nothing but redeem a join token.
//!
//! A connection for a data core must start with an HMAC of its preamble, so that unauthenticated
//! clients cannot make that core spend time on TLS handshakes. An eavesdropper can replay the HMAC,
//! so the core still authenticates the peer by TLS.

use std::{io, rc::Rc, sync::Arc, time::Duration};

use stria_base::PgId;
use stria_placement::{NodeId, NodeState};
use stria_rpc::frame::{PREAMBLE_BYTES, parse_preamble};
use stria_supervisor::Heartbeat;
use tokio::{
    io::{AsyncReadExt, split},
    net::{TcpListener, TcpStream},
    sync::{Semaphore, mpsc},
    task::spawn_local,
    time::{sleep, timeout},
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};

use crate::{
    CONTROL_CHANNEL, JOIN_CHANNEL, LocalNode,
    endpoint::{Endpoint, is_direct_connection},
    error::PeerError,
    frames::{self, BODY_BYTES_MAX, Message, MessageKind, to_json},
    identity::{self, PREAMBLE_MAC_BYTES},
    join,
    limiter::{ConnectionLimiter, EvictionExemption},
};

/// Time that an inbound connection has to authenticate.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after a failed `accept`, which means that the process is out of descriptors or memory.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Maximum number of requests in progress on one connection.
const REQUESTS_MAX: usize = 256;

/// Accepts connections on the node port. Never returns.
pub(crate) async fn accept_connections<N: LocalNode>(listener: TcpListener, endpoint: Rc<Endpoint<N>>) {
    let mut unauthenticated = ConnectionLimiter::default();
    loop {
        let Ok((stream, client)) = listener.accept().await else {
            sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        let endpoint = endpoint.clone();
        let handshake = spawn_local(async move {
            if let Ok(Ok(Some((node, stream)))) =
                timeout(HANDSHAKE_TIMEOUT, dispatch(stream, &endpoint)).await
            {
                spawn_local(serve_control_connection(node, stream, endpoint));
            }
        });
        unauthenticated.add(client.ip(), handshake.abort_handle(), EvictionExemption::default());
    }
}

/// Reads the preamble and handles the connection accordingly. Returns the authenticated peer and
/// the stream for a control connection, and `None` for the other channels.
async fn dispatch<N: LocalNode>(
    mut stream: TcpStream,
    endpoint: &Endpoint<N>,
) -> Result<Option<(NodeId, TlsStream<TcpStream>)>, PeerError> {
    stream.set_nodelay(true)?;
    let mut preamble = [0; PREAMBLE_BYTES];
    stream.read_exact(&mut preamble).await?;
    match parse_preamble(&preamble).ok_or(io::Error::from(io::ErrorKind::InvalidData))? {
        CONTROL_CHANNEL => return control_handshake(stream, endpoint).await.map(Some),
        JOIN_CHANNEL => join::serve_token(stream, endpoint).await?,
        core => {
            let mut mac = [0; PREAMBLE_MAC_BYTES];
            stream.read_exact(&mut mac).await?;
            if endpoint.options.identity.verify_preamble(&preamble, &mac) {
                endpoint.node.accept_data_connection(core, stream.into_std()?.into());
            }
        }
    }
    Ok(None)
}

/// Authenticates a control connection and exchanges the first heartbeats.
async fn control_handshake<N: LocalNode>(
    stream: TcpStream,
    endpoint: &Endpoint<N>,
) -> Result<(NodeId, TlsStream<TcpStream>), PeerError> {
    let mut stream = TlsAcceptor::from(endpoint.options.identity.server.clone()).accept(stream).await?;
    let request = frames::read(&mut stream, BODY_BYTES_MAX).await?;
    let mut peer: Heartbeat = serde_json::from_slice(&request.body)?;
    if !identity::is_certificate_of_node(stream.get_ref().1.peer_certificates(), peer.node) {
        return Err(PeerError::CertificateMismatch(peer.node));
    }
    let accepted = stream.get_ref().0.local_addr()?;
    let uses_discovery = endpoint.options.discovery.is_some() || peer.uses_discovery;
    peer.listener_address =
        peer.listener_address.filter(|dialed| !uses_discovery || is_direct_connection(*dialed, accepted));
    // Send this node's heartbeat before checking the peer's, so that a rejected peer can make the
    // same check and report the reason.
    let body = to_json(&Heartbeat { listener_address: Some(accepted), ..endpoint.heartbeat() });
    frames::write(&mut stream, &Message { body, ..request }).await?;
    endpoint.check_peer(&peer)?;
    if peer.process_id != endpoint.options.process_id {
        endpoint.connections.record_inbound_peer_address(&peer);
    }
    Ok((peer.node, stream))
}

/// Serves the requests of `node` concurrently until the connection closes.
async fn serve_control_connection<N: LocalNode>(
    node: NodeId,
    stream: TlsStream<TcpStream>,
    endpoint: Rc<Endpoint<N>>,
) {
    let (mut reader, mut writer) = split(stream);
    let (responses, mut queue) = mpsc::channel::<Message>(REQUESTS_MAX);
    let permits = Arc::new(Semaphore::new(REQUESTS_MAX));
    let read_requests = async {
        while let Ok(Message { request_id, kind, body }) = frames::read(&mut reader, BODY_BYTES_MAX).await {
            let Ok(permit) = permits.clone().acquire_owned().await else { return };
            let (responses, endpoint) = (responses.clone(), endpoint.clone());
            spawn_local(async move {
                // An empty response lets the peer retry at once instead of waiting for a timeout.
                let body = handle_request(node, kind, body, &endpoint).await.unwrap_or_default();
                let _ = responses.send(Message { request_id, kind, body }).await;
                drop(permit);
            });
        }
    };
    let write_responses = async {
        while let Some(response) = queue.recv().await {
            if frames::write(&mut writer, &response).await.is_err() {
                return;
            }
        }
    };
    tokio::select! { () = read_requests => {}, () = write_responses => {} }
}

/// Handles one request from `node`. Returns `None` to decline it.
async fn handle_request<N: LocalNode>(
    node: NodeId,
    kind: MessageKind,
    body: Vec<u8>,
    endpoint: &Endpoint<N>,
) -> Option<Vec<u8>> {
    let state = endpoint.node.cluster_map().nodes.get(&node).map(|node| node.state);
    match kind {
        // Removed nodes still get heartbeats, from which they learn of their removal.
        MessageKind::Heartbeat => {
            // Record the peer's address again: a node that has just started may not have known it
            // at the handshake.
            let peer = serde_json::from_slice::<Heartbeat>(&body).ok();
            let mut response = endpoint.heartbeat();
            if peer.as_ref().is_some_and(|peer| peer.nodes_revision == response.nodes_revision) {
                response.nodes = Arc::default();
            }
            if let Some(peer) =
                peer.filter(|peer| peer.node == node && peer.process_id != endpoint.options.process_id)
            {
                endpoint.connections.record_inbound_peer_address(&peer);
            }
            Some(to_json(&response))
        }
        MessageKind::Join if matches!(state, Some(NodeState::Leaving | NodeState::Removed)) => {
            tracing::warn!(%node, "denied a removed node's request for the cluster's credentials and encryption keys");
            None
        }
        MessageKind::Join => endpoint.node.heartbeat().has_cluster.then(|| to_json(&endpoint.options.bundle)),
        // Ignore requests of a removed node, unless it is still the Raft leader and may have to
        // finish replicating its own removal.
        _ if state == Some(NodeState::Removed) && endpoint.node.raft_status().leader != Some(node) => None,
        MessageKind::Raft => endpoint.node.handle_raft_request(body).await,
        MessageKind::ReplicaStatus => {
            endpoint.node.replica_status(PgId(u16::from_le_bytes(body.try_into().ok()?))).await
        }
    }
}
