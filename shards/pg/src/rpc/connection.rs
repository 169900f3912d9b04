//! Connections from one core to other hosts.
//!
//! A core has at most two connections to each host, whatever the numbers of drives and cores there.
//! Requests that move chunks of large bodies use the second, so that records and lease renewals
//! never queue behind them. Each request names its shard, to which the accepting core forwards it.
//!
//! A connection carries requests and one-way messages in one direction, and responses in the other;
//! the other host opens its own connections for its requests. A message arrives completely or not
//! at all, and the one-way messages of a connection arrive in order. Messages above 1 MiB are split
//! into several frames.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use stria_base::CoreId;
use stria_env::{
    Env, IoBuf, Net,
    net::{Frame, LinkReceiver, LinkSender, Received},
    sync::{Either, Notify, Semaphore, Sender, oneshot, race},
};
use stria_placement::{HostId, VERSION_MIN, version_max};

use super::{
    Attachment, AttachmentBudget, Envelope, HostAddress, MessageBatch, Origin, Transport, TransportOptions,
    decode, encode,
};
use crate::{
    error::RpcError,
    timeouts::{self, Clock},
};

/// Frame kind of the handshake that opens a connection. The frame's `flags` are the client's
/// [`VERSION_MIN`].
const HELLO: u16 = 1;
const REQUEST: u16 = 2;
const RESPONSE: u16 = 3;
const MESSAGES: u16 = 4;
/// Sent instead of a response if the shard does not run on this host, and has not seen the request.
const NOT_DELIVERED: u16 = 5;
/// Sent instead of a response if the shard has stopped while it handled the request.
const ABORTED: u16 = 6;
/// Frame flag: the message continues in another frame.
const FLAG_MORE_FRAMES: u16 = 1;
const FRAME_BYTES_MAX: usize = 1 << 20;
/// Largest message in bytes. It is twice the largest record.
const MESSAGE_BYTES_MAX: usize = 32 << 20;

/// The kind of traffic that a connection carries.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Traffic {
    Messages,
    /// Requests and responses with attachments.
    Bulk,
}

type FrameSender<E> = <<E as Env>::Net as Net>::Sender;
type FrameReceiver<E> = <<E as Env>::Net as Net>::Receiver;
/// An encoded response and its attachment.
type EncodedResponse<E> = Result<(Bytes, Attachment<<E as Env>::Buf>), RpcError>;

/// A connection that this core has opened.
pub(super) struct Connection<E: Env> {
    /// A positive number that no other connection of this core has had.
    pub(super) id: u64,
    sender: FrameSender<E>,
    /// Callers that wait for a response, by request id.
    pending: RefCell<BTreeMap<u32, Sender<EncodedResponse<E>>>>,
    last_id: Cell<u32>,
    last_used: Cell<Duration>,
    /// When the last frame arrived, or else when the connection was opened.
    last_received: Cell<Duration>,
    is_closed: Cell<bool>,
    /// Notified to stop the task that receives responses, which closes the socket.
    closed: Notify,
}

impl<E: Env> Connection<E> {
    /// Sends a request and waits for its response. Dropping the future leaves the connection open.
    pub(super) async fn call(&self, envelope: &Envelope, attachment: Bytes) -> EncodedResponse<E> {
        let message = encode(envelope).filter(|_| !self.is_closed.get()).ok_or(RpcError::NotSent)?;
        let (id, (sender, receiver)) = (self.next_id(), oneshot());
        self.pending.borrow_mut().insert(id, sender);
        let _pending = PendingRequest { connection: self, id };
        self.send_message(REQUEST, id, message, attachment).await?;
        receiver.await.ok_or(RpcError::NoResponse)?
    }

    pub(super) async fn send(&self, batch: &MessageBatch) -> Result<(), RpcError> {
        let message = encode(batch).ok_or(RpcError::NotSent)?;
        self.send_message(MESSAGES, self.next_id(), message, Bytes::new()).await
    }

    pub(super) fn is_silent_since(&self, time: Duration) -> bool {
        self.last_received.get() <= time
    }

    /// Closes the connection and fails its pending requests.
    pub(super) fn close(&self) {
        self.is_closed.set(true);
        self.closed.notify_all();
        drop(self.pending.take());
    }

    fn next_id(&self) -> u32 {
        self.last_id.set(self.last_id.get().wrapping_add(1));
        self.last_id.get()
    }

    async fn send_message(
        &self,
        kind: u16,
        id: u32,
        message: Bytes,
        attachment: Bytes,
    ) -> Result<(), RpcError> {
        // The receiver would keep the first frames of a message that is abandoned halfway.
        let mut unfinished = CloseOnDrop((message.len() > FRAME_BYTES_MAX).then_some(self));
        let sent = send_frames(&self.sender, kind, id, message, attachment).await;
        unfinished.0 = sent.is_err().then_some(self);
        sent
    }

    async fn receive_responses(&self, env: E, mut receiver: FrameReceiver<E>, budget: AttachmentBudget) {
        let mut reassembly = Reassembly::new(budget);
        while !self.is_closed.get()
            && let Ok(frame) = receiver.recv().await
        {
            self.last_received.set(env.now());
            let (kind, id) = (frame.kind, frame.number);
            if let Some(response) = reassembly.add(frame)
                && let Some(caller) = self.pending.borrow_mut().remove(&id)
            {
                caller.send(match kind {
                    RESPONSE => Ok(response),
                    NOT_DELIVERED => Err(RpcError::NotSent),
                    _ => Err(RpcError::NoResponse),
                });
            }
        }
        self.close();
    }
}

/// Forgets a request when its caller is done or gives up.
struct PendingRequest<'a, E: Env> {
    connection: &'a Connection<E>,
    id: u32,
}

impl<E: Env> Drop for PendingRequest<'_, E> {
    fn drop(&mut self) {
        self.connection.pending.borrow_mut().remove(&self.id);
    }
}

struct CloseOnDrop<'a, E: Env>(Option<&'a Connection<E>>);

impl<E: Env> Drop for CloseOnDrop<'_, E> {
    fn drop(&mut self) {
        self.0.inspect(|connection| connection.close());
    }
}

/// The connection for one kind of traffic to one host.
struct ConnectionSlot<E: Env> {
    connection: RefCell<Option<Rc<Connection<E>>>>,
    /// A lock that is held while the connection is being opened, so that one handshake serves all
    /// requests that begin at the same time.
    opening: Rc<Semaphore>,
}

impl<E: Env> ConnectionSlot<E> {
    fn open_connection(&self) -> Option<Rc<Connection<E>>> {
        self.connection.borrow().clone().filter(|connection| !connection.is_closed.get())
    }
}

/// One core's connections to other hosts, which are opened on first use.
pub(super) struct Connections<E: Env> {
    env: E,
    core: CoreId,
    connect_timeout: Duration,
    net: E::Net,
    attachments: AttachmentBudget,
    slots: RefCell<BTreeMap<(HostAddress, Traffic), Rc<ConnectionSlot<E>>>>,
    last_id: Cell<u64>,
    /// The task of each open connection holds a reference to this.
    open_sockets: Rc<()>,
}

impl<E: Env> Connections<E> {
    pub(super) fn new(
        env: E,
        options: &TransportOptions,
        net: E::Net,
        attachments: AttachmentBudget,
    ) -> Self {
        Self {
            env,
            core: options.core,
            connect_timeout: options.timeouts.connect,
            net,
            attachments,
            slots: RefCell::default(),
            last_id: Cell::new(0),
            open_sockets: Rc::default(),
        }
    }

    pub(super) fn count(&self) -> usize {
        Rc::strong_count(&self.open_sockets) - 1
    }

    /// Returns the open connection to `host`, or opens one.
    pub(super) async fn get(
        &self,
        host: HostAddress,
        traffic: Traffic,
    ) -> Result<Rc<Connection<E>>, RpcError> {
        let new = || Rc::new(ConnectionSlot { connection: RefCell::default(), opening: Semaphore::new(1) });
        let (slot, now) =
            (self.slots.borrow_mut().entry((host, traffic)).or_insert_with(new).clone(), self.env.now());
        if let Some(connection) = slot.open_connection() {
            let is_fresh = now < connection.last_used.get() + timeouts::CLIENT_IDLE;
            if is_fresh || !connection.pending.borrow().is_empty() {
                connection.last_used.set(now);
                return Ok(connection);
            }
            connection.close();
        }
        // Boxed, so that this rare path does not enlarge the future of every caller.
        let opening = Box::pin(self.open(&slot, host));
        match race(opening, self.env.sleep_for(self.connect_timeout)).await {
            Either::First(opened) => opened.ok_or(RpcError::NotSent),
            Either::Second(()) => Err(RpcError::NotSent),
        }
    }

    /// Whether the connection for messages to `host` has received anything after `time`.
    pub(super) fn has_responded_since(&self, host: HostAddress, time: Duration) -> bool {
        let slots = self.slots.borrow();
        let Some(slot) = slots.get(&(host, Traffic::Messages)) else { return false };
        slot.open_connection().is_some_and(|connection| !connection.is_silent_since(time))
    }

    /// Closes the connections to `host` for which `is_dead` is true.
    pub(super) fn close(&self, host: HostAddress, is_dead: impl Fn(&Connection<E>) -> bool) {
        self.slots.borrow_mut().retain(|(to, _), slot| {
            if *to != host {
                return true;
            }
            slot.open_connection().filter(|connection| is_dead(connection)).inspect(|dead| dead.close());
            // Another task may be about to open a connection in this slot.
            slot.open_connection().is_some() || Rc::strong_count(slot) > 1
        });
    }

    async fn open(&self, slot: &ConnectionSlot<E>, host: HostAddress) -> Option<Rc<Connection<E>>> {
        let _opening = slot.opening.take(1).await;
        if let Some(connection) = slot.open_connection() {
            return Some(connection);
        }
        // Between equal hosts with one drive each, the core of the same number owns the same PGs.
        let (sender, receiver) = self.net.connect(host.socket, self.core).await.ok()?;
        sender.send(Frame { kind: HELLO, flags: VERSION_MIN, ..Frame::default() }).await.ok()?;
        self.last_id.update(|id| id + 1);
        let connection = Rc::new(Connection {
            id: self.last_id.get(),
            sender,
            pending: RefCell::default(),
            last_id: Cell::new(0),
            last_used: Cell::new(self.env.now()),
            last_received: Cell::new(self.env.now()),
            is_closed: Cell::new(false),
            closed: Notify::default(),
        });
        let (task, env, budget) = (connection.clone(), self.env.clone(), self.attachments.clone());
        let counted = self.open_sockets.clone();
        self.env.spawn(async move {
            let _counted = counted;
            race(task.closed.notified(), task.receive_responses(env, receiver, budget)).await;
        });
        slot.connection.replace(Some(connection.clone()));
        Some(connection)
    }
}

/// Accepts connections from other hosts and passes what they carry to the shards. Never returns.
pub(super) async fn serve_connections<E: Env>(transport: Transport<E>, net: E::Net) {
    let env = transport.0.env.clone();
    loop {
        let (sender, receiver) = net.accept().await;
        let connection = Rc::new(AcceptedConnection {
            transport: transport.clone(),
            sender,
            last_used: Cell::new(env.now()),
            requests_in_flight: Cell::new(0),
        });
        env.spawn(async move {
            race(connection.serve(receiver), connection.until_idle()).await;
        });
    }
}

/// A connection that another host has opened.
struct AcceptedConnection<E: Env> {
    transport: Transport<E>,
    sender: FrameSender<E>,
    last_used: Cell<Duration>,
    requests_in_flight: Cell<usize>,
}

impl<E: Env> AcceptedConnection<E> {
    /// Serves the connection until it ends or violates the protocol, which includes naming a sender
    /// that the certificate of its host does not cover.
    async fn serve(self: &Rc<Self>, mut receiver: FrameReceiver<E>) -> Option<()> {
        let env = &self.transport.0.env;
        let mut reassembly = Reassembly::new(self.transport.0.attachments.clone());
        let hello = receiver.recv().await.ok().filter(|hello| hello.kind == HELLO)?;
        // The previous release supports older versions too. The heartbeats on the control
        // connections decide whether its drives may take part.
        if hello.flags > version_max() {
            return None;
        }
        drop(hello);
        let (host, own_process) = (receiver.host().map(HostId), self.transport.process());
        let may_send = |sender| match sender {
            Origin::Drive(drive) => host.is_none_or(|host| drive.belongs_to(host)),
            // This host's own gateways may do more than others, and use no connection.
            Origin::Gateway(process) => process != own_process,
        };
        loop {
            let frame = receiver.recv().await.ok()?;
            let (kind, id) = (frame.kind, frame.number);
            self.last_used.set(env.now());
            let Some((message, attachment)) = reassembly.add(frame) else { continue };
            match kind {
                MESSAGES => {
                    let batch =
                        decode(&message).filter(|it: &MessageBatch| may_send(Origin::Drive(it.from)))?;
                    // Messages to a shard that does not run are lost, and the others are
                    // unaffected.
                    let _ = self.transport.send(batch).await;
                }
                REQUEST => {
                    let envelope = decode(&message).filter(|it: &Envelope| may_send(it.from))?;
                    self.requests_in_flight.update(|count| count + 1);
                    env.spawn(self.clone().handle(id, envelope, attachment));
                }
                _ => return None,
            }
        }
    }

    async fn handle(self: Rc<Self>, id: u32, envelope: Envelope, attachment: Attachment<E::Buf>) {
        let encoded =
            self.transport.call(envelope, attachment).await.and_then(|response| {
                Ok((response.encode().ok_or(RpcError::NoResponse)?, response.attachment))
            });
        let (kind, (message, attachment)) = match encoded {
            Ok(response) => (RESPONSE, response),
            Err(RpcError::NotSent) => (NOT_DELIVERED, Default::default()),
            Err(_) => (ABORTED, Default::default()),
        };
        // A send error needs no handling here: the client sees the connection break and fails the
        // request.
        let _ = send_frames(&self.sender, kind, id, message, attachment).await;
        self.last_used.set(self.transport.0.env.now());
        self.requests_in_flight.update(|count| count - 1);
    }

    async fn until_idle(&self) {
        let env = &self.transport.0.env;
        while self.requests_in_flight.get() > 0 || env.now() < self.last_used.get() + timeouts::SERVER_IDLE {
            env.sleep_for(timeouts::CLIENT_IDLE).await;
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
