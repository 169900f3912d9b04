//! The listener of the peer port, which authenticates inbound connections and serves their
//! requests.
//!
//! Control requests are accepted only from a [trusted](crate::trust) peer whose certificate matches
//! the host id that it claims. Until a connection is authenticated, it is subject to a timeout and
//! a connection limit, and can do nothing but redeem a join token.
//!
//! A connection for a data core must start with an HMAC of its preamble, so that unauthenticated
//! clients cannot make that core spend time on TLS handshakes. An eavesdropper can replay the HMAC,
//! so the core still authenticates the peer by TLS.

use std::{collections::BTreeMap, io, net::SocketAddr, rc::Rc, sync::Arc, time::Duration};

use stria_placement::{DriveId, DriveState};
use stria_rpc::frame::{PREAMBLE_BYTES, parse_preamble};
use stria_supervisor::Heartbeat;
use tokio::{
    io::{AsyncReadExt, split},
    sync::{Semaphore, mpsc},
    task::{JoinSet, spawn_local},
    time::{sleep, timeout},
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};

use crate::{
    CONTROL_CHANNEL, JOIN_CHANNEL, PeerSocket,
    endpoint::{Endpoint, is_direct_connection},
    error::PeerError,
    frames::{self, BODY_BYTES_MAX, Envelope, Message, MessageKind, to_json},
    heartbeats::{HeartbeatCodec, HostHeartbeat},
    identity::{self, PREAMBLE_MAC_BYTES},
    join::{self, JoinBundle},
    limiter::{ClientAddress, ConnectionLimiter, EvictionExemption},
    operator_ca::warn_of_refusal,
    trust::{Distrust, PeerProcess},
};

/// Time that an inbound connection has to authenticate.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after a failed `accept`, which means that the process is out of descriptors or memory.
pub(crate) const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Maximum number of requests in progress on one connection for one drive. Further ones are
/// declined, because waiting for a hung drive would stall the requests for its siblings.
pub(crate) const REQUESTS_MAX: usize = 256;

/// Accepts connections on the peer port. Never returns.
pub(crate) async fn accept_connections(endpoint: Rc<Endpoint>) {
    let mut unauthenticated = ConnectionLimiter::default();
    loop {
        let Ok(stream) = endpoint.network.accept().await else {
            sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        let Ok(client) = stream.peer_addr() else { continue };
        let endpoint = endpoint.clone();
        let handshake = spawn_local(async move {
            match timeout(HANDSHAKE_TIMEOUT, dispatch(stream, &endpoint)).await {
                Ok(Ok(Some((peer, stream)))) => {
                    drop(spawn_local(serve_control_connection(peer, stream, endpoint)))
                }
                // A client that claims to refuse this host's certificate is not authenticated.
                Ok(Err(error @ PeerError::Certificate(_))) => warn_of_refusal(client, &error),
                _ => {}
            }
        });
        let address = ClientAddress::new(client.ip());
        unauthenticated.add(address, handshake.abort_handle(), EvictionExemption::default());
    }
}

/// Reads the preamble and handles the connection accordingly. Returns the authenticated peer and
/// the stream for a control connection, and `None` for the other channels.
async fn dispatch(
    mut stream: Box<dyn PeerSocket>,
    endpoint: &Endpoint,
) -> Result<Option<(InboundPeer, TlsStream<Box<dyn PeerSocket>>)>, PeerError> {
    let mut preamble = [0; PREAMBLE_BYTES];
    stream.read_exact(&mut preamble).await?;
    match parse_preamble(&preamble).ok_or(io::Error::from(io::ErrorKind::InvalidData))? {
        CONTROL_CHANNEL => return control_handshake(stream, endpoint).await.map(Some),
        JOIN_CHANNEL => join::serve_token(stream, endpoint).await?,
        core => {
            let mut mac = [0; PREAMBLE_MAC_BYTES];
            stream.read_exact(&mut mac).await?;
            let cores = &endpoint.data_cores;
            if endpoint.credentials.identity.verify_preamble(&preamble, &mac) && !cores.is_empty() {
                // The connection is closed if the inbox is full.
                let _ = cores[usize::from(core.0) % cores.len()].try_send(stream.into_fd()?);
            }
        }
    }
    Ok(None)
}

/// The host at the other end of an inbound control connection.
struct InboundPeer {
    process: Rc<PeerProcess>,
    address: SocketAddr,
    codec: HeartbeatCodec,
    /// The latest heartbeat on this connection. Only the drives that it lists may send requests.
    heartbeat: HostHeartbeat,
    /// The address that the peer has dialed, unless it may be that of a relay.
    dialed: Option<SocketAddr>,
}

impl InboundPeer {
    /// Records the addresses of both ends, if a drive of this host admits one of the peer's. This
    /// is repeated at every heartbeat, because a host that has just started may not know its
    /// address.
    fn record_addresses(&self, endpoint: &Endpoint) {
        let (header, attached) = (&self.heartbeat.header, endpoint.host.drives());
        let is_admitted = |peer: &&Arc<Heartbeat>| {
            attached.values().any(|drive| drive.admits(peer, &endpoint.drive_tables))
        };
        let is_own = self.process.certificate == endpoint.credentials.identity.certificate;
        if is_own || endpoint.check_trust(&self.process).is_err() {
            return;
        }
        let Some(peer) = self.heartbeat.drives.iter().find(is_admitted) else { return };
        if let Some(address) = &header.advertised_address {
            endpoint.addresses.borrow_mut().inbound_peers.insert(peer.drive, address.clone());
        }
        // Keep the first address that works from elsewhere, so that all drives register the same.
        let known = endpoint.addresses.borrow().hosts.external_address;
        let is_better = |dialed: &SocketAddr| {
            known.is_none_or(|known| known.ip().is_loopback() && !dialed.ip().is_loopback())
        };
        if let Some(dialed) = self.dialed.filter(is_better) {
            endpoint.update_hosts(|hosts| hosts.external_address = Some(dialed));
        }
    }

    /// Handles a heartbeat after the handshake, and returns the response. Rejected and removed
    /// drives get one too, from which they learn the reason.
    fn exchange_heartbeats(&mut self, request: &[u8], endpoint: &Endpoint) -> Result<Vec<u8>, PeerError> {
        let heartbeat = self.codec.decode(request, &endpoint.drive_tables)?;
        if heartbeat.header.id != self.heartbeat.header.id {
            return Err(PeerError::CertificateMismatch(heartbeat.header.id));
        }
        self.process.check_certificate()?;
        self.process.add_proofs(&heartbeat.proofs)?;
        self.heartbeat = heartbeat;
        self.record_addresses(endpoint);
        Ok(self.codec.encode(&endpoint.heartbeat(&endpoint.host.drives()), &endpoint.drive_tables))
    }

    /// Removes the envelope from a request. Returns the heartbeat of its source, and its target.
    fn open(&self, body: &mut Vec<u8>) -> Option<(Arc<Heartbeat>, DriveId)> {
        let envelope = Envelope::open(body)?;
        let source = self.heartbeat.drives.iter().find(|drive| drive.drive == envelope.source)?;
        Some((source.clone(), envelope.target))
    }
}

/// Authenticates a control connection and exchanges the first heartbeats.
async fn control_handshake(
    stream: Box<dyn PeerSocket>,
    endpoint: &Endpoint,
) -> Result<(InboundPeer, TlsStream<Box<dyn PeerSocket>>), PeerError> {
    let mut stream = TlsAcceptor::from(endpoint.credentials.identity.server.clone()).accept(stream).await?;
    let request = frames::read(&mut stream, BODY_BYTES_MAX).await?;
    let mut codec = HeartbeatCodec::default();
    let heartbeat = codec.decode(&request.body, &endpoint.drive_tables)?;
    let header = &heartbeat.header;
    let certificate = identity::certificate_of_host(stream.get_ref().1.peer_certificates(), header.id);
    let process =
        endpoint.processes.get(header.id, certificate.ok_or(PeerError::CertificateMismatch(header.id))?);
    process.set_chain(stream.get_ref().1.peer_certificates());
    process.add_proofs(&heartbeat.proofs)?;
    let accepted = stream.get_ref().0.local_addr()?;
    let uses_discovery = endpoint.host.options.discovery.is_some() || header.uses_discovery;
    let dialed =
        header.listener_address.filter(|dialed| !uses_discovery || is_direct_connection(*dialed, accepted));
    let mut response = endpoint.heartbeat(&endpoint.host.drives());
    response.header.listener_address = Some(accepted);
    let body = codec.encode(&response, &endpoint.drive_tables);
    frames::write(&mut stream, &Message { body, ..request }).await?;
    let peer = InboundPeer { process, address: stream.get_ref().0.peer_addr()?, codec, heartbeat, dialed };
    peer.record_addresses(endpoint);
    Ok((peer, stream))
}

/// Serves the requests of `peer` concurrently until the connection closes.
///
/// Heartbeats are answered at once. Every other request runs in its own task, so a hung drive
/// delays neither heartbeats nor the requests for other drives. A request is declined if its drive
/// already has [`REQUESTS_MAX`] in progress on this connection. This function stops reading
/// requests only while the response queue is full, because the peer is not reading its responses.
async fn serve_control_connection(
    mut peer: InboundPeer,
    stream: TlsStream<Box<dyn PeerSocket>>,
    endpoint: Rc<Endpoint>,
) {
    let (mut reader, mut writer) = split(stream);
    let (responses, mut queue) = mpsc::channel::<Message>(REQUESTS_MAX);
    let read_requests = async {
        let (mut permits, mut handlers) = (BTreeMap::new(), JoinSet::new());
        loop {
            let Message { request_id, kind, mut body } =
                frames::read(&mut reader, BODY_BYTES_MAX).await.ok()?;
            while handlers.try_join_next().is_some() {}
            // An empty response lets the peer retry at once instead of waiting for a timeout.
            let mut response = Message { request_id, kind, body: Vec::new() };
            if kind == MessageKind::Heartbeat {
                response.body = peer.exchange_heartbeats(&body, &endpoint).ok()?;
            } else if let Some((source, target)) = peer.open(&mut body)
                && let limit = permits.entry(target).or_insert_with(|| Arc::new(Semaphore::new(REQUESTS_MAX)))
                && let Ok(permit) = limit.clone().try_acquire_owned()
            {
                let (responses, endpoint) = (responses.clone(), endpoint.clone());
                let source =
                    RequestSource { drive: source, process: peer.process.clone(), address: peer.address };
                handlers.spawn_local(async move {
                    response.body =
                        handle_request(&endpoint, &source, target, kind, body).await.unwrap_or_default();
                    let _ = responses.send(response).await;
                    drop(permit);
                });
                continue;
            }
            responses.send(response).await.ok()?;
        }
    };
    let write_responses = async {
        while let Some(response) = queue.recv().await {
            frames::write(&mut writer, &response).await.ok()?;
        }
        Some(())
    };
    let _: Option<()> = tokio::select! { end = read_requests => end, end = write_responses => end };
}

/// The sender of a control request.
struct RequestSource {
    drive: Arc<Heartbeat>,
    process: Rc<PeerProcess>,
    address: SocketAddr,
}

/// Handles one request from `source`. Returns `None` to decline it.
async fn handle_request(
    endpoint: &Endpoint,
    source: &RequestSource,
    target: DriveId,
    kind: MessageKind,
    body: Vec<u8>,
) -> Option<Vec<u8>> {
    if kind == MessageKind::Join {
        return serve_bundle(endpoint, source).await.as_ref().map(to_json);
    }
    endpoint.check_trust(&source.process).ok()?;
    let target = endpoint.host.drives().get(&target)?.clone();
    if !target.admits(&source.drive, &endpoint.drive_tables) {
        return None;
    }
    target.serve(source.drive.drive, kind, body).await
}

/// Returns the join bundle of any drive of this host that belongs to a cluster.
async fn serve_bundle(endpoint: &Endpoint, source: &RequestSource) -> Option<Result<JoinBundle, Distrust>> {
    let host = &endpoint.host;
    let member = loop {
        // A drive that is still starting may turn out to have a cluster.
        let is_starting = host.options.initial_drives.iter().any(|id| !host.drives().contains_key(id));
        match host.cluster_member() {
            Some(member) => break member,
            None if is_starting => host.tick.notified().await,
            None => return None,
        }
    };
    let (drive, address) = (source.drive.drive, source.address);
    let is_leaving =
        member.local.cluster_map().drives.get(&drive).is_some_and(|it| it.state == DriveState::Leaving);
    let trust =
        if is_leaving { Err(Distrust::Removed(drive)) } else { endpoint.check_trust(&source.process) };
    if let Err(reason) = trust {
        tracing::warn!(drive_id = %drive, %address, ?reason, "denied a request for the cluster's credentials and encryption keys");
        return Some(Err(reason));
    }
    member.admits(&source.drive, &endpoint.drive_tables).then(|| {
        tracing::info!(drive_id = %drive, %address, "sending the cluster's credentials and encryption keys to a new drive");
        Ok(member.bundle.clone())
    })
}
