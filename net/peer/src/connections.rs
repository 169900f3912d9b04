//! Outbound control connections: one from this host to each other host.
//!
//! A host sends requests only on connections that it opened, and responds only on connections that
//! it accepted. The handshake reveals which host is at an address, and the TLS certificate proves
//! it. Each request names its source and target drives, and so reaches that drive or none at all.
//!
//! Each connection sends a heartbeat in every round, and records the response in the peer table of
//! each drive that the heartbeat listed. A drive thus has no route over a connection before the
//! other end knows it. If no response arrives within [`HEARTBEAT_TIMEOUT`], the connection is
//! closed, its pending requests fail, and the address is dialed again.

use std::{cell::RefCell, collections::BTreeMap, io, net::SocketAddr, rc::Rc, sync::Arc, time::Duration};

use rustls::ClientConfig;
use stria_base::CoreId;
use stria_rpc::frame::preamble;
use stria_supervisor::{HEARTBEAT_TIMEOUT, MonoTime, OwnSeedAddress, Peer, TransportError};
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt, split},
    net::TcpStream,
    sync::{mpsc, oneshot},
    task::{JoinHandle, spawn_local},
    time::{sleep, timeout},
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use crate::{
    CONTROL_CHANNEL,
    addresses::infer_own_address,
    attached::Route,
    clock::mono_now,
    endpoint::{Endpoint, is_direct_connection},
    error::PeerError,
    frames::{self, BODY_BYTES_MAX, Message, MessageKind},
    heartbeats::{HeartbeatCodec, HostHeartbeat},
    identity,
    operator_ca::{HostCertificate, SharedCertificate, warn_of_refusal},
    port::AttachedDrives,
    socket::{PeerSocket, connect_tcp},
    trust::{CertificateId, PeerProcess},
};

/// Delay before an address is dialed again.
const RECONNECT_DELAY: Duration = Duration::from_millis(300);
/// The pause before each attempt to connect after a connection has closed, and their number.
const REFUSAL_PROBE_INTERVAL: Duration = Duration::from_millis(25);
const REFUSAL_PROBES_MAX: u32 = 4;
/// A discovered address is forgotten unless it is reported again within this time.
const DISCOVERED_ADDRESS_TTL: Duration = Duration::from_secs(5);
/// The pause between two checks whether a peer has seen this host's current certificate.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of requests that wait to be written to one connection.
const QUEUE_CAPACITY: usize = 256;

struct QueuedRequest {
    kind: MessageKind,
    body: Vec<u8>,
    response: oneshot::Sender<Vec<u8>>,
}

/// A handle through which any thread sends requests on an outbound connection.
#[derive(Clone)]
pub(crate) struct ConnectionHandle {
    /// The address that was dialed.
    pub address: Arc<str>,
    requests: mpsc::Sender<QueuedRequest>,
}

impl ConnectionHandle {
    #[cfg(test)]
    pub fn closed() -> Self {
        Self { address: "".into(), requests: mpsc::channel(1).0 }
    }

    pub fn is_open(&self) -> bool {
        !self.requests.is_closed()
    }

    /// Sends a request and waits for the response.
    pub async fn call(&self, kind: MessageKind, body: Vec<u8>) -> Result<Vec<u8>, TransportError> {
        let (response, receiver) = oneshot::channel();
        let request = QueuedRequest { kind, body, response };
        self.requests.send(request).await.map_err(|_| TransportError::NotSent)?;
        receiver.await.ok().filter(|body| !body.is_empty()).ok_or(TransportError::NoResponse)
    }
}

/// The outbound connections, by the certificate of the process at the other end.
type OpenConnections = Rc<RefCell<BTreeMap<CertificateId, ConnectionHandle>>>;

/// Keeps one connection task running for each known address.
#[derive(Default)]
pub(crate) struct Dialer {
    tasks: BTreeMap<String, JoinHandle<()>>,
    connections: OpenConnections,
}

impl Dialer {
    /// Starts the tasks for new addresses, and stops those for addresses that are no longer known.
    pub fn update(&mut self, endpoint: &Rc<Endpoint>, drives: &AttachedDrives) {
        let now = mono_now();
        let is_recent = |reported_at: &MonoTime| now.duration_since(*reported_at) < DISCOVERED_ADDRESS_TTL;
        if !endpoint.addresses.borrow().hosts.discovered.values().all(is_recent) {
            endpoint.update_hosts(|hosts| hosts.discovered.retain(|_, reported_at| is_recent(reported_at)));
        }
        let addresses = endpoint.addresses.borrow().addresses_to_dial(&endpoint.host, drives);
        if addresses.iter().eq(self.tasks.keys()) {
            return;
        }
        endpoint.update_hosts(|hosts| {
            hosts.connection_errors.retain(|address, _| addresses.contains(address));
            hosts.processes.retain(|address, _| addresses.contains(address));
        });
        let forgotten = self.tasks.iter().filter(|(address, _)| !addresses.contains(*address));
        forgotten.for_each(|(_, task)| task.abort());
        self.tasks.retain(|address, _| addresses.contains(address));
        self.connections.borrow_mut().retain(|_, connection| connection.is_open());
        for address in addresses {
            self.tasks.entry(address).or_insert_with_key(|address| {
                spawn_local(maintain_connection(address.clone(), endpoint.clone(), self.connections.clone()))
            });
        }
    }
}

/// Connects to `address` and reconnects after every failure. Returns if the address is this host's
/// own.
async fn maintain_connection(address: String, endpoint: Rc<Endpoint>, connections: OpenConnections) {
    let (mut has_warned, mut has_other_restore_id) = (false, false);
    loop {
        let dialed = timeout(HEARTBEAT_TIMEOUT, async {
            match dial(&address, &endpoint).await {
                Err(PeerError::IncompatibleRelease) if has_other_restore_id => {
                    Err(PeerError::DifferentRestoreId)
                }
                Err(PeerError::IncompatibleRelease) => Err(explain_refusal(&address, &endpoint).await),
                dialed => dialed,
            }
        });
        let dialed = dialed.await.unwrap_or(Err(PeerError::Timeout));
        let error = match dialed {
            Ok(None) => return,
            Ok(Some(connection)) => {
                let header = &connection.handshake.response.header;
                let (host, process_id) = (header.id, header.process_id);
                let certificate = connection.process.certificate;
                endpoint.update_hosts(|hosts| {
                    hosts.processes.insert(address.clone(), process_id);
                    hosts.connection_errors.remove(&address);
                });
                // A host can have several addresses. Only one connection to it is kept open.
                let is_connected =
                    || connections.borrow().get(&certificate).is_some_and(ConnectionHandle::is_open);
                if is_connected() {
                    drop(connection);
                } else {
                    tracing::debug!(%host, %address, "control connection established");
                    connection.run(&address, &endpoint, &connections).await;
                    tracing::debug!(%host, %address, "control connection lost");
                    connections.borrow_mut().remove(&certificate);
                    endpoint.host.drives().values().for_each(|drive| drive.forget_rejection(process_id));
                    if refuses_connections(&address, &endpoint).await {
                        endpoint.host.drives().values().for_each(|drive| drive.on_refused(process_id));
                    }
                }
                while is_connected() {
                    sleep(HEARTBEAT_TIMEOUT).await;
                }
                PeerError::Disconnected
            }
            Err(error) => error,
        };
        has_other_restore_id = matches!(error, PeerError::DifferentRestoreId);
        let is_refused = has_other_restore_id || matches!(error, PeerError::IncompatibleRelease);
        if is_refused && !std::mem::replace(&mut has_warned, true) {
            tracing::warn!(%address, %error, "rejected a peer");
        }
        warn_of_refusal(&address, &error);
        endpoint
            .update_hosts(|hosts| drop(hosts.connection_errors.insert(address.clone(), error.to_string())));
        sleep(RECONNECT_DELAY).await;
    }
}

/// Whether two attempts to connect to `address` are refused, as they are after its process has
/// ended. A firewall can have the same effect, so this is no proof.
async fn refuses_connections(address: &str, endpoint: &Endpoint) -> bool {
    let mut refusals = 0;
    // A process that is exiting may close its listener after its connections.
    for _ in 0..REFUSAL_PROBES_MAX {
        sleep(REFUSAL_PROBE_INTERVAL).await;
        match timeout(RECONNECT_DELAY, endpoint.network.connect(address)).await {
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => refusals += 1,
            Ok(_) => refusals = 0,
            Err(_) => return false,
        }
        if refusals == 2 {
            return true;
        }
    }
    false
}

/// Finds out why the host at `address` has refused our ALPN name, which has the protocol's version
/// and the restore id. The name for guests has only the version.
async fn explain_refusal(address: &str, endpoint: &Endpoint) -> PeerError {
    let guest = endpoint.credentials.identity.guest.clone();
    let connected =
        async { start_tls(endpoint.network.connect(address).await?, CONTROL_CHANNEL, guest).await };
    connected.await.map_or_else(PeerError::from, |_| PeerError::DifferentRestoreId)
}

/// Opens a TLS connection to `channel` on the host at `address`.
pub(crate) async fn connect(
    address: &str,
    channel: CoreId,
    tls: Arc<ClientConfig>,
) -> io::Result<TlsStream<TcpStream>> {
    start_tls(connect_tcp(address).await?, channel, tls).await
}

/// Selects `channel` on a new connection, and performs the TLS handshake.
async fn start_tls<S: AsyncRead + AsyncWrite + Unpin>(
    mut stream: S,
    channel: CoreId,
    tls: Arc<ClientConfig>,
) -> io::Result<TlsStream<S>> {
    stream.write_all(&preamble(channel)).await?;
    TlsConnector::from(tls).connect(identity::any_peer_server_name(), stream).await
}

/// Opens a control connection and performs the handshake. Returns `None` if it leads to this
/// process.
async fn dial(address: &str, endpoint: &Endpoint) -> Result<Option<OutboundConnection>, PeerError> {
    let (options, sent_at) = (&endpoint.host.options, mono_now());
    let presented = options.certificate.as_ref().map(SharedCertificate::current);
    let socket = endpoint.network.connect(address).await?;
    let mut stream = start_tls(socket, CONTROL_CHANNEL, endpoint.credentials.identity.client.clone()).await?;
    let dialed = stream.get_ref().0.peer_addr()?;
    let (senders, mut codec) = (endpoint.host.drives(), HeartbeatCodec::default());
    let mut request = endpoint.heartbeat(&senders);
    request.header.listener_address = Some(dialed);
    let request = codec.encode(&request, &endpoint.drive_tables);
    let response = frames::round_trip(&mut stream, MessageKind::Heartbeat, request).await?;
    let response = codec.decode(&response, &endpoint.drive_tables)?;
    let peer = &response.header;
    if let Some(accepted) = peer
        .listener_address
        .filter(|accepted| options.discovery.is_some() && !is_direct_connection(dialed, *accepted))
    {
        return Err(PeerError::Forwarded(accepted));
    }
    let certificate = identity::certificate_of_host(stream.get_ref().1.peer_certificates(), peer.id);
    let certificate = certificate.ok_or(PeerError::CertificateMismatch(peer.id))?;
    if certificate == endpoint.credentials.identity.certificate {
        record_own_address(endpoint, address, dialed);
        return Ok(None);
    }
    let process = endpoint.processes.get(peer.id, certificate);
    process.set_chain(stream.get_ref().1.peer_certificates());
    process.add_proofs(&response.proofs)?;
    Ok(Some(OutboundConnection {
        stream,
        process,
        codec,
        presented,
        handshake: HeartbeatExchange { senders, sent_at, response },
    }))
}

/// Shakes hands with the host at `address` whenever this host's certificate from the operator's CA
/// is no longer the one `presented`. The peer then keeps the open connections beyond the end of the
/// old certificate. Never returns.
async fn present_renewals(address: &str, endpoint: &Endpoint, presented: Option<Arc<HostCertificate>>) {
    let Some((shared, mut presented)) = endpoint.host.options.certificate.as_ref().zip(presented) else {
        return std::future::pending().await;
    };
    loop {
        sleep(RENEWAL_INTERVAL).await;
        let current = shared.current();
        if Arc::ptr_eq(&current, &presented) {
            continue;
        }
        match timeout(HEARTBEAT_TIMEOUT, Box::pin(dial(address, endpoint))).await {
            Ok(Ok(_)) => presented = current,
            Ok(Err(error)) => warn_of_refusal(address, &error),
            Err(_) => {}
        }
    }
}

/// Records that dialing `address` reached this process itself.
fn record_own_address(endpoint: &Endpoint, address: &str, resolved: SocketAddr) {
    let is_inferred = endpoint.addresses.borrow().inferred_address.as_deref() == Some(address);
    endpoint.update_hosts(|hosts| {
        // A configured seed takes precedence over the inferred address.
        if hosts.own_seed.is_none() || !is_inferred {
            hosts.own_seed = Some(OwnSeedAddress { seed: address.to_owned(), resolved });
        }
        hosts.own_addresses.insert(address.to_owned());
    });
}

/// A heartbeat that this host has sent, and its response.
struct HeartbeatExchange {
    /// The drives that the request listed.
    senders: Arc<AttachedDrives>,
    sent_at: MonoTime,
    response: HostHeartbeat,
}

impl HeartbeatExchange {
    /// Records the response in the peer tables of the senders.
    fn record(
        self,
        endpoint: &Endpoint,
        process: &PeerProcess,
        connection: &ConnectionHandle,
        own_address: Option<&String>,
    ) {
        let (host, now, trust) = (&endpoint.host, mono_now(), endpoint.check_trust(process));
        let (attached, mut responses) = (host.drives(), Vec::new());
        for heartbeat in self.response.drives {
            let drive = heartbeat.drive;
            if trust.is_ok() && drive.belongs_to(host.options.host) && !attached.contains_key(&drive) {
                host.moved_drives.send_if_modified(|moved| moved.insert(drive));
            }
            let inferred = &mut endpoint.addresses.borrow_mut().inferred_address;
            if heartbeat.has_cluster && inferred.is_none() {
                *inferred = own_address.cloned();
            }
            responses.push((Peer::new(heartbeat, self.sent_at, now), Route::Remote(connection.clone())));
        }
        endpoint.record_heartbeats(&self.senders, &self.response.header, trust, &responses, &attached);
    }
}

/// A control connection that has completed its handshake.
struct OutboundConnection {
    stream: TlsStream<Box<dyn PeerSocket>>,
    process: Rc<PeerProcess>,
    codec: HeartbeatCodec,
    /// The certificate from the operator's CA that this host had before the handshake.
    presented: Option<Arc<HostCertificate>>,
    handshake: HeartbeatExchange,
}

impl OutboundConnection {
    /// Carries requests and heartbeats until the connection fails.
    async fn run(self, address: &str, endpoint: &Endpoint, connections: &OpenConnections) {
        let Self { stream, process, mut codec, presented, handshake } = self;
        let (requests, mut queue) = mpsc::channel(QUEUE_CAPACITY);
        let connection = ConnectionHandle { address: address.into(), requests };
        let (host, process_id) = (handshake.response.header.id, handshake.response.header.process_id);
        connections.borrow_mut().insert(process.certificate, connection.clone());
        let local = stream.get_ref().0.local_addr().ok();
        let own_address = local.and_then(|local| infer_own_address(endpoint.host.listen, local.ip()));
        handshake.record(endpoint, &process, &connection, own_address.as_ref());
        let (mut reader, mut writer) = split(stream);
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
            let mut rounds = endpoint.rounds.subscribe();
            while rounds.changed().await.is_ok() {
                let round = rounds.borrow_and_update().clone();
                let (senders, sent_at) = (round.senders.clone(), mono_now());
                let request = codec.encode(&round.request, &endpoint.drive_tables);
                let call = connection.call(MessageKind::Heartbeat, request);
                let Ok(Ok(response)) = timeout(HEARTBEAT_TIMEOUT, call).await else { return };
                let Ok(response) = codec.decode(&response, &endpoint.drive_tables) else { return };
                if (response.header.id, response.header.process_id) != (host, process_id)
                    || process.check_certificate().is_err()
                    || process.add_proofs(&response.proofs).is_err()
                {
                    return;
                }
                let exchange = HeartbeatExchange { senders, sent_at, response };
                exchange.record(endpoint, &process, &connection, own_address.as_ref());
            }
        };
        // Returning drops `pending`, which fails all outstanding requests.
        tokio::select! {
            () = write_requests => {}
            () = read_responses => {}
            () = send_heartbeats => {}
            () = present_renewals(address, endpoint, presented) => {}
        }
    }
}
