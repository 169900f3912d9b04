//! Connections from one core to the cores of other nodes.
//!
//! A connection carries requests and one-way messages in one direction, and responses in the other;
//! the peer opens its own connections for its requests. A message arrives completely or not at all,
//! and the one-way messages of a connection arrive in order. Messages above 1 MiB are split into
//! several frames.
//!
//! Requests that move chunks of large bodies use a second connection, so that records and lease
//! renewals never queue behind them.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    net::SocketAddr,
    pin::pin,
    rc::Rc,
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use stria_base::{CoreId, PgId};
use stria_env::{
    Env, IoBuf, Net,
    net::{Frame, LinkReceiver, LinkSender, Received},
    sync::{Either, Notify, Semaphore, Sender, oneshot, race},
    wait::{self, Wait},
};

use super::{Attachment, AttachmentBudget, PROTOCOL_VERSION, PgMessage, Request, Rpc, decode, encode};
use crate::{
    error::{PgError, RpcError},
    peering::NodeId,
    timeouts::{self, Clock},
};

/// Frame kind of the handshake that opens a connection. The frame's `number` is the client's node
/// id, and its `flags` are the client's [`PROTOCOL_VERSION`].
const HELLO: u16 = 1;
const REQUEST: u16 = 2;
const RESPONSE: u16 = 3;
const MESSAGES: u16 = 4;
/// Frame flag: the message continues in another frame.
const FLAG_MORE_FRAMES: u16 = 1;
const FRAME_BYTES_MAX: usize = 1 << 20;
/// Largest message in bytes. It is twice the largest record.
const MESSAGE_BYTES_MAX: usize = 32 << 20;

/// The address of one core of another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PeerShard {
    pub(crate) node: NodeId,
    pub(crate) address: SocketAddr,
    pub(crate) core: CoreId,
}

/// The kind of traffic that a connection carries.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Traffic {
    Messages,
    /// Requests and responses with attachments.
    Bulk,
}

/// Identifies one of the connections that a core opens.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Route {
    peer: PeerShard,
    traffic: Traffic,
}

/// A response that is about to be sent.
pub(crate) struct Response {
    /// The outcome, encoded by [`super::respond`].
    pub(crate) message: Bytes,
    /// Up to 1 MiB of a body; empty for most responses.
    pub(crate) attachment: Bytes,
}

impl From<Bytes> for Response {
    fn from(message: Bytes) -> Self {
        Self { message, attachment: Bytes::new() }
    }
}

/// The server side: handles what other nodes send to this core. `B` is the type of I/O buffers.
pub(crate) trait Service<B>: 'static {
    fn on_messages(&self, from: NodeId, messages: Vec<(PgId, PgMessage)>);
    fn on_request(
        &self,
        from: NodeId,
        request: Request,
        attachment: Attachment<B>,
    ) -> impl Future<Output = Response>;
}

type FrameSender<E> = <<E as Env>::Net as Net>::Sender;
type FrameReceiver<E> = <<E as Env>::Net as Net>::Receiver;

/// A connection that this core has opened.
struct Connection<E: Env> {
    sender: FrameSender<E>,
    /// Callers that wait for a response, by request id.
    pending: RefCell<BTreeMap<u32, Sender<(Bytes, Attachment<E::Buf>)>>>,
    last_id: Cell<u32>,
    last_used: Cell<Duration>,
    frames_received: Cell<u64>,
    is_closed: Cell<bool>,
    /// Notified to stop the task that receives responses, which closes the socket.
    closed: Notify,
}

impl<E: Env> Connection<E> {
    fn next_id(&self) -> u32 {
        self.last_id.set(self.last_id.get().wrapping_add(1));
        self.last_id.get()
    }

    /// Marks the connection closed and fails its pending requests.
    fn fail_pending(&self) {
        self.is_closed.set(true);
        drop(self.pending.take());
    }

    async fn receive_responses(self: Rc<Self>, mut receiver: FrameReceiver<E>, budget: AttachmentBudget) {
        let mut reassembly = Reassembly::new(budget);
        while let Ok(frame) = receiver.recv().await {
            self.frames_received.update(|count| count + 1);
            let id = frame.number;
            if let Some(response) = reassembly.add(frame)
                && let Some(caller) = self.pending.borrow_mut().remove(&id)
            {
                caller.send(response);
            }
        }
        self.fail_pending();
    }
}

/// The client side: one core's connections to other nodes, which are opened on first use.
pub(crate) struct PeerClient<E: Env> {
    env: E,
    net: E::Net,
    node: NodeId,
    pub(crate) attachments: AttachmentBudget,
    connections: RefCell<BTreeMap<Route, Rc<Connection<E>>>>,
    /// For each peer, a lock that is held while its bulk connection is being opened.
    bulk_connect_locks: RefCell<BTreeMap<PeerShard, Rc<Semaphore>>>,
    /// The peers to which a connection was opened since the last [`Self::take_reconnected_peers`].
    reconnected: RefCell<Vec<PeerShard>>,
    /// When each node was last disconnected.
    disconnected_at: RefCell<BTreeMap<NodeId, Duration>>,
}

impl<E: Env> PeerClient<E> {
    pub(crate) fn new(env: E, net: E::Net, node: NodeId, attachments: AttachmentBudget) -> Self {
        let (connections, bulk_connect_locks, reconnected, disconnected_at) = Default::default();
        Self { env, net, node, attachments, connections, bulk_connect_locks, reconnected, disconnected_at }
    }

    /// Sends a batch of one-way messages. `Ok` does not mean that they have arrived.
    pub(crate) async fn send(&self, peer: PeerShard, messages: &[(PgId, PgMessage)]) -> Result<(), RpcError> {
        let to = Route { peer, traffic: Traffic::Messages };
        let connection = self.connection(to).await?;
        let sent =
            send_frames(&connection.sender, MESSAGES, connection.next_id(), encode(&messages), Bytes::new())
                .await;
        sent.inspect_err(|_| self.close(to, &connection))
    }

    /// Sends a request and waits up to `timeout` for its response.
    pub(crate) async fn call<R: Rpc>(
        &self,
        peer: PeerShard,
        request: R,
        timeout: Duration,
    ) -> Result<R::Response, RpcError> {
        let to = Route { peer, traffic: Traffic::Messages };
        let call = pin!(self.call_untyped(to, request.into(), Bytes::new(), timeout));
        decode_outcome::<R>(&wait::on(Wait::Replication, call).await?.0)
    }

    /// Like [`Self::call`], for a request or response with an attachment of up to 1 MiB. It may
    /// overtake, or be overtaken by, calls that are still pending.
    pub(crate) async fn call_bulk<R: Rpc>(
        &self,
        peer: PeerShard,
        request: R,
        attachment: Bytes,
        timeout: Duration,
    ) -> Result<(R::Response, Attachment<E::Buf>), RpcError> {
        let to = Route { peer, traffic: Traffic::Bulk };
        let call = pin!(self.call_untyped(to, request.into(), attachment, timeout));
        let (response, attachment) = wait::on(Wait::Replication, call).await?;
        Ok((decode_outcome::<R>(&response)?, attachment))
    }

    async fn call_untyped(
        &self,
        to: Route,
        request: Request,
        attachment: Bytes,
        timeout: Duration,
    ) -> Result<(Bytes, Attachment<E::Buf>), RpcError> {
        let connection = self.connection(to).await?;
        let (id, (sender, receiver)) = (connection.next_id(), oneshot());
        connection.pending.borrow_mut().insert(id, sender);
        let received_before = connection.frames_received.get();
        let exchange = async {
            send_frames(&connection.sender, REQUEST, id, encode(&request), attachment).await.ok()?;
            receiver.await
        };
        // Lease renewals reveal a dead connection for messages, but nothing probes a bulk one.
        let is_dead = || to.traffic == Traffic::Bulk && connection.frames_received.get() == received_before;
        match race(exchange, self.env.sleep_for(timeout)).await {
            Either::First(Some(response)) => return Ok(response),
            Either::First(None) => self.close(to, &connection),
            Either::Second(()) if is_dead() => self.close(to, &connection),
            Either::Second(()) => drop(connection.pending.borrow_mut().remove(&id)),
        }
        Err(RpcError::NoResponse)
    }

    /// Closes all connections to a node, including those being opened, and fails their requests.
    pub(crate) fn disconnect(&self, node: NodeId) {
        self.disconnected_at.borrow_mut().insert(node, self.env.now());
        let mut open = self.connections.borrow().clone();
        open.retain(|to, _| to.peer.node == node);
        for (to, connection) in open {
            self.close(to, &connection);
        }
    }

    /// Disconnects a node that did not respond to a request sent at `sent_at`, unless it has been
    /// disconnected since then.
    pub(crate) fn disconnect_unresponsive(&self, node: NodeId, sent_at: Duration) {
        if !self.was_disconnected_since(node, sent_at) {
            self.disconnect(node);
        }
    }

    /// Returns the peers to which a connection was opened since the last call. Messages sent to
    /// them on an earlier connection may have been lost.
    pub(crate) fn take_reconnected_peers(&self) -> Vec<PeerShard> {
        self.reconnected.take()
    }

    fn was_disconnected_since(&self, node: NodeId, time: Duration) -> bool {
        self.disconnected_at.borrow().get(&node).is_some_and(|at| *at >= time)
    }

    fn close(&self, to: Route, connection: &Rc<Connection<E>>) {
        connection.closed.notify_all();
        connection.fail_pending();
        let mut connections = self.connections.borrow_mut();
        if connections.get(&to).is_some_and(|current| Rc::ptr_eq(current, connection)) {
            connections.remove(&to);
        }
    }

    fn open_connection(&self, to: Route) -> Option<Rc<Connection<E>>> {
        self.connections.borrow().get(&to).filter(|connection| !connection.is_closed.get()).cloned()
    }

    async fn connection(&self, to: Route) -> Result<Rc<Connection<E>>, RpcError> {
        let now = self.env.now();
        if let Some(connection) = self.open_connection(to) {
            let is_fresh = now < connection.last_used.get() + timeouts::CLIENT_IDLE;
            if is_fresh || !connection.pending.borrow().is_empty() {
                connection.last_used.set(now);
                return Ok(connection);
            }
            self.close(to, &connection);
        }
        // Boxed, so that this rare path does not enlarge the future of every caller.
        match to.traffic {
            Traffic::Messages => Box::pin(self.connect(to, now)).await,
            Traffic::Bulk => Box::pin(self.connect_bulk(to, now)).await,
        }
    }

    /// Opens a bulk connection with one handshake, however many uploads begin at the same time.
    async fn connect_bulk(&self, to: Route, started: Duration) -> Result<Rc<Connection<E>>, RpcError> {
        let lock =
            self.bulk_connect_locks.borrow_mut().entry(to.peer).or_insert_with(|| Semaphore::new(1)).clone();
        let _guard = lock.take(1).await;
        match self.open_connection(to) {
            Some(connection) => Ok(connection),
            None if self.env.now() >= started + timeouts::CONNECT => Err(RpcError::NotSent),
            None => self.connect(to, started).await,
        }
    }

    async fn connect(&self, to: Route, started: Duration) -> Result<Rc<Connection<E>>, RpcError> {
        let connecting = self.net.connect(to.peer.address, to.peer.core);
        let connected = race(connecting, self.env.sleep_for(timeouts::CONNECT)).await;
        let Either::First(Ok((sender, receiver))) = connected else { return Err(RpcError::NotSent) };
        if receiver.node().is_some_and(|node| node != to.peer.node.0) {
            // A different node now listens on this address, which means that the local cluster map
            // is stale.
            return Err(RpcError::NotSent);
        }
        let hello =
            Frame { kind: HELLO, flags: PROTOCOL_VERSION, number: self.node.0.into(), ..Frame::default() };
        sender.send(hello).await.map_err(|_| RpcError::NotSent)?;
        if self.was_disconnected_since(to.peer.node, started) {
            return Err(RpcError::NotSent);
        }
        if let Some(connection) = self.open_connection(to) {
            // Another task connected first, so use its connection. Only one connection per peer is
            // tracked, and `disconnect` could not close a second one.
            return Ok(connection);
        }
        let connection = Rc::new(Connection {
            sender,
            pending: RefCell::default(),
            last_id: Cell::new(0),
            last_used: Cell::new(self.env.now()),
            frames_received: Cell::new(0),
            is_closed: Cell::new(false),
            closed: Notify::default(),
        });
        let (task, budget) = (connection.clone(), self.attachments.clone());
        self.env.spawn(async move {
            race(task.clone().receive_responses(receiver, budget), task.closed.notified()).await;
        });
        self.connections.borrow_mut().insert(to, connection.clone());
        if to.traffic == Traffic::Messages {
            self.reconnected.borrow_mut().push(to.peer);
        }
        Ok(connection)
    }
}

/// Accepts connections from other nodes and passes what they carry to `service`. Never returns.
pub(crate) async fn serve_connections<E: Env, S: Service<E::Buf>>(
    env: E,
    net: E::Net,
    service: Rc<S>,
    attachments: AttachmentBudget,
) {
    loop {
        let (sender, receiver) = net.accept().await;
        let connection = Rc::new(AcceptedConnection {
            env: env.clone(),
            service: service.clone(),
            sender,
            last_used: Cell::new(env.now()),
            requests_in_flight: Cell::new(0),
        });
        let reassembly = Reassembly::new(attachments.clone());
        env.spawn(async move {
            race(connection.serve(receiver, reassembly), connection.until_idle()).await;
        });
    }
}

/// A connection that another node has opened.
struct AcceptedConnection<E: Env, S> {
    env: E,
    service: Rc<S>,
    sender: FrameSender<E>,
    last_used: Cell<Duration>,
    requests_in_flight: Cell<usize>,
}

impl<E: Env, S: Service<E::Buf>> AcceptedConnection<E, S> {
    /// Serves the connection until it ends or violates the protocol.
    async fn serve(
        self: &Rc<Self>,
        mut receiver: FrameReceiver<E>,
        mut reassembly: Reassembly,
    ) -> Option<()> {
        let hello = receiver.recv().await.ok().filter(|hello| hello.kind == HELLO)?;
        let from = NodeId(hello.number.try_into().ok()?);
        // A node with an outdated binary gets no further than its control connections.
        let is_supported = (PROTOCOL_VERSION..=stria_placement::VERSION_MAX).contains(&hello.flags);
        if !is_supported || receiver.node().is_some_and(|node| node != from.0) {
            return None;
        }
        drop(hello);
        loop {
            let frame = receiver.recv().await.ok()?;
            let (kind, id) = (frame.kind, frame.number);
            self.last_used.set(self.env.now());
            let Some((message, attachment)) = reassembly.add(frame) else { continue };
            match kind {
                MESSAGES => self.service.on_messages(from, decode(&message)?),
                REQUEST => {
                    let request = decode(&message)?;
                    self.requests_in_flight.set(self.requests_in_flight.get() + 1);
                    self.env.spawn(self.clone().handle(from, id, request, attachment));
                }
                _ => return None,
            }
        }
    }

    async fn handle(self: Rc<Self>, from: NodeId, id: u32, request: Request, attachment: Attachment<E::Buf>) {
        let response = self.service.on_request(from, request, attachment).await;
        // A send error needs no handling here: the client sees the connection break and fails the
        // request.
        let _ = send_frames(&self.sender, RESPONSE, id, response.message, response.attachment).await;
        self.last_used.set(self.env.now());
        self.requests_in_flight.set(self.requests_in_flight.get() - 1);
    }

    async fn until_idle(&self) {
        while self.requests_in_flight.get() > 0
            || self.env.now() < self.last_used.get() + timeouts::SERVER_IDLE
        {
            self.env.sleep_for(timeouts::CLIENT_IDLE).await;
        }
    }
}

/// Joins the frames that arrive on a connection into messages.
struct Reassembly {
    /// Partly received messages, by frame kind and number.
    partial: BTreeMap<(u16, u32), BytesMut>,
    attachments: AttachmentBudget,
}

impl Reassembly {
    fn new(attachments: AttachmentBudget) -> Self {
        Self { partial: BTreeMap::new(), attachments }
    }

    /// Adds a frame, and returns the message with its attachment if this was its last frame. An
    /// oversized message is returned truncated, and then fails to decode.
    fn add<B: IoBuf>(&mut self, frame: Received<B>) -> Option<(Bytes, Attachment<B>)> {
        let id = (frame.kind, frame.number);
        let is_last = frame.flags & FLAG_MORE_FRAMES == 0;
        let attachment = frame.attached.map(|buffer| self.attachments.admit(buffer)).unwrap_or_default();
        if is_last && !self.partial.contains_key(&id) {
            return Some((frame.message, attachment));
        }
        let message = self.partial.entry(id).or_default();
        message.extend_from_slice(&frame.message);
        if is_last || message.len() > MESSAGE_BYTES_MAX {
            return self.partial.remove(&id).map(|message| (message.freeze(), attachment));
        }
        None
    }
}

/// Sends a message in as many frames as it needs. The last one carries `attachment`.
async fn send_frames(
    sender: &impl LinkSender,
    kind: u16,
    number: u32,
    mut message: Bytes,
    attachment: Bytes,
) -> Result<(), RpcError> {
    while message.len() > FRAME_BYTES_MAX {
        let message = message.split_to(FRAME_BYTES_MAX);
        let frame = Frame { kind, flags: FLAG_MORE_FRAMES, number, message, attached: Vec::new() };
        sender.send(frame).await.map_err(|_| RpcError::NoResponse)?;
    }
    let attached = if attachment.is_empty() { Vec::new() } else { vec![attachment] };
    sender.send(Frame { kind, flags: 0, number, message, attached }).await.map_err(|_| RpcError::NoResponse)
}

fn decode_outcome<R: Rpc>(response: &[u8]) -> Result<R::Response, RpcError> {
    let outcome: Result<R::Response, PgError> = decode(response).ok_or(RpcError::NoResponse)?;
    outcome.map_err(RpcError::Rejected)
}
