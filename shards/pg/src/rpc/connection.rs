//! Connections from one core to the cores of other nodes.
//!
//! A connection carries requests and one-way messages in one direction, and responses in the other;
//! the peer opens its own connections for its requests. A message arrives completely or not at all,
//! and the one-way messages of a connection arrive in order. Messages above 1 MiB are split into
//! several frames.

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
    Env, Net,
    net::{Frame, LinkReceiver, LinkSender, Received},
    sync::{Either, Notify, Sender, oneshot, race},
    wait::{self, Wait},
};

use super::{PROTOCOL_VERSION, PgMessage, Request, Rpc, decode, encode};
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

/// The server side: handles what other nodes send to this core.
pub(crate) trait Service: 'static {
    fn on_messages(&self, from: NodeId, messages: Vec<(PgId, PgMessage)>);
    /// Returns the response, encoded by [`super::respond`].
    fn on_request(&self, from: NodeId, request: Request) -> impl Future<Output = Bytes>;
}

type FrameSender<E> = <<E as Env>::Net as Net>::Sender;
type FrameReceiver<E> = <<E as Env>::Net as Net>::Receiver;

/// A connection that this core has opened.
struct Connection<E: Env> {
    sender: FrameSender<E>,
    /// Callers that wait for a response, by request id.
    pending: RefCell<BTreeMap<u32, Sender<Bytes>>>,
    last_id: Cell<u32>,
    last_used: Cell<Duration>,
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

    async fn receive_responses(self: Rc<Self>, mut receiver: FrameReceiver<E>) {
        let mut reassembly = Reassembly::default();
        while let Ok(frame) = receiver.recv().await {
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
    connections: RefCell<BTreeMap<PeerShard, Rc<Connection<E>>>>,
    /// The peers to which a connection was opened since the last [`Self::take_reconnected`].
    reconnected: RefCell<Vec<PeerShard>>,
    /// When each node was last disconnected.
    disconnected_at: RefCell<BTreeMap<NodeId, Duration>>,
}

impl<E: Env> PeerClient<E> {
    pub(crate) fn new(env: E, net: E::Net, node: NodeId) -> Self {
        let (connections, reconnected, disconnected_at) = Default::default();
        Self { env, net, node, connections, reconnected, disconnected_at }
    }

    /// Sends a batch of one-way messages. `Ok` does not mean that they have arrived.
    pub(crate) async fn send(&self, to: PeerShard, messages: &[(PgId, PgMessage)]) -> Result<(), RpcError> {
        let connection = self.connection(to).await?;
        let sent = send_frames(&connection.sender, MESSAGES, connection.next_id(), encode(&messages)).await;
        sent.inspect_err(|_| self.close(to, &connection))
    }

    /// Sends a request and waits up to `timeout` for its response.
    pub(crate) async fn call<R: Rpc>(
        &self,
        to: PeerShard,
        request: R,
        timeout: Duration,
    ) -> Result<R::Response, RpcError> {
        let response =
            wait::on(Wait::Replication, pin!(self.call_untyped(to, request.into(), timeout))).await?;
        let outcome: Result<R::Response, PgError> = decode(&response).ok_or(RpcError::NoResponse)?;
        outcome.map_err(RpcError::Rejected)
    }

    async fn call_untyped(
        &self,
        to: PeerShard,
        request: Request,
        timeout: Duration,
    ) -> Result<Bytes, RpcError> {
        let connection = self.connection(to).await?;
        let (id, (sender, receiver)) = (connection.next_id(), oneshot());
        connection.pending.borrow_mut().insert(id, sender);
        let exchange = async {
            send_frames(&connection.sender, REQUEST, id, encode(&request)).await.ok()?;
            receiver.await
        };
        match race(exchange, self.env.sleep_for(timeout)).await {
            Either::First(Some(response)) => return Ok(response),
            Either::First(None) => self.close(to, &connection),
            Either::Second(()) => drop(connection.pending.borrow_mut().remove(&id)),
        }
        Err(RpcError::NoResponse)
    }

    /// Closes all connections to a node, including those being opened, and fails their requests.
    pub(crate) fn disconnect(&self, node: NodeId) {
        self.disconnected_at.borrow_mut().insert(node, self.env.now());
        let mut open = self.connections.borrow().clone();
        open.retain(|to, _| to.node == node);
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
    pub(crate) fn take_reconnected(&self) -> Vec<PeerShard> {
        self.reconnected.take()
    }

    fn was_disconnected_since(&self, node: NodeId, time: Duration) -> bool {
        self.disconnected_at.borrow().get(&node).is_some_and(|at| *at >= time)
    }

    fn close(&self, to: PeerShard, connection: &Rc<Connection<E>>) {
        connection.closed.notify_all();
        connection.fail_pending();
        let mut connections = self.connections.borrow_mut();
        if connections.get(&to).is_some_and(|current| Rc::ptr_eq(current, connection)) {
            connections.remove(&to);
        }
    }

    fn open_connection(&self, to: PeerShard) -> Option<Rc<Connection<E>>> {
        self.connections.borrow().get(&to).filter(|connection| !connection.is_closed.get()).cloned()
    }

    async fn connection(&self, to: PeerShard) -> Result<Rc<Connection<E>>, RpcError> {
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
        Box::pin(self.connect(to, now)).await
    }

    async fn connect(&self, to: PeerShard, started: Duration) -> Result<Rc<Connection<E>>, RpcError> {
        let connecting = self.net.connect(to.address, to.core);
        let connected = race(connecting, self.env.sleep_for(timeouts::CONNECT)).await;
        let Either::First(Ok((sender, receiver))) = connected else { return Err(RpcError::NotSent) };
        if receiver.node().is_some_and(|node| node != to.node.0) {
            // A different node now listens on this address, which means that the local cluster map
            // is stale.
            return Err(RpcError::NotSent);
        }
        let hello =
            Frame { kind: HELLO, flags: PROTOCOL_VERSION, number: self.node.0.into(), ..Frame::default() };
        sender.send(hello).await.map_err(|_| RpcError::NotSent)?;
        if self.was_disconnected_since(to.node, started) {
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
            is_closed: Cell::new(false),
            closed: Notify::default(),
        });
        let task = connection.clone();
        self.env.spawn(async move {
            race(task.clone().receive_responses(receiver), task.closed.notified()).await;
        });
        self.connections.borrow_mut().insert(to, connection.clone());
        self.reconnected.borrow_mut().push(to);
        Ok(connection)
    }
}

/// Accepts connections from other nodes and passes what they carry to `service`. Never returns.
pub(crate) async fn serve_connections<E: Env, S: Service>(env: E, net: E::Net, service: Rc<S>) {
    loop {
        let (sender, receiver) = net.accept().await;
        let connection = Rc::new(AcceptedConnection {
            env: env.clone(),
            service: service.clone(),
            sender,
            last_used: Cell::new(env.now()),
            requests_in_flight: Cell::new(0),
        });
        env.spawn(async move {
            race(connection.serve(receiver), connection.until_idle()).await;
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

impl<E: Env, S: Service> AcceptedConnection<E, S> {
    /// Serves the connection until it ends or violates the protocol.
    async fn serve(self: &Rc<Self>, mut receiver: FrameReceiver<E>) -> Option<()> {
        let hello = receiver.recv().await.ok().filter(|hello| hello.kind == HELLO)?;
        let from = NodeId(hello.number.try_into().ok()?);
        if hello.flags != PROTOCOL_VERSION || receiver.node().is_some_and(|node| node != from.0) {
            return None;
        }
        drop(hello);
        let mut reassembly = Reassembly::default();
        loop {
            let frame = receiver.recv().await.ok()?;
            let (kind, id) = (frame.kind, frame.number);
            self.last_used.set(self.env.now());
            let Some(message) = reassembly.add(frame) else { continue };
            match kind {
                MESSAGES => self.service.on_messages(from, decode(&message)?),
                REQUEST => {
                    let request = decode(&message)?;
                    self.requests_in_flight.set(self.requests_in_flight.get() + 1);
                    self.env.spawn(self.clone().handle(from, id, request));
                }
                _ => return None,
            }
        }
    }

    async fn handle(self: Rc<Self>, from: NodeId, id: u32, request: Request) {
        let response = self.service.on_request(from, request).await;
        // A send error needs no handling here: the client sees the connection break and fails the
        // request.
        let _ = send_frames(&self.sender, RESPONSE, id, response).await;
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

/// Partly received messages, by frame kind and number.
#[derive(Default)]
struct Reassembly(BTreeMap<(u16, u32), BytesMut>);

impl Reassembly {
    /// Adds a frame, and returns the message if this was its last frame. An oversized message is
    /// returned truncated, and then fails to decode.
    fn add<B>(&mut self, frame: Received<B>) -> Option<Bytes> {
        let id = (frame.kind, frame.number);
        let is_last = frame.flags & FLAG_MORE_FRAMES == 0;
        if is_last && !self.0.contains_key(&id) {
            return Some(frame.message);
        }
        let message = self.0.entry(id).or_default();
        message.extend_from_slice(&frame.message);
        if is_last || message.len() > MESSAGE_BYTES_MAX {
            return self.0.remove(&id).map(BytesMut::freeze);
        }
        None
    }
}

async fn send_frames(
    sender: &impl LinkSender,
    kind: u16,
    number: u32,
    mut message: Bytes,
) -> Result<(), RpcError> {
    loop {
        let part = message.split_to(message.len().min(FRAME_BYTES_MAX));
        let flags = if message.is_empty() { 0 } else { FLAG_MORE_FRAMES };
        let frame = Frame { kind, flags, number, message: part, attached: Vec::new() };
        sender.send(frame).await.map_err(|_| RpcError::NoResponse)?;
        if message.is_empty() {
            return Ok(());
        }
    }
}
