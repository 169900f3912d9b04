//! Delivers one core's requests and messages to shards, wherever they run.
//!
//! A shard on the same core is called directly. A shard on another core of the host is reached over
//! the rings, and a shard of another host over a connection to one of that host's cores, which
//! forwards over its rings. The path between two shards is fixed, so their messages stay in order.
//!
//! The receiver of a ring never waits for a shard, so a hung drive delays no other. Senders hold no
//! reference into a shard. Once a shard is [detached](Transport::detach) and its tasks are dropped,
//! its pending requests fail as if its process had crashed.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    future::poll_fn,
    rc::Rc,
    task::{Context, Poll},
    time::Duration,
};

use stria_base::{CoreId, ShardId};
use stria_env::{
    Env, Port,
    sync::{Sender, oneshot},
};
use stria_placement::{DriveId, ProcessId};

use super::{
    Attachment, AttachmentBudget, Envelope, MessageBatch, Origin, PeerShard, Request, Response, Service,
    ShardAddress,
    connection::{self, Connections},
    transfer_budget::RecoveryMemory,
};
use crate::RingStats;
use crate::error::RpcError;
use crate::timeouts::{self, Clock, PeerTimeouts};

/// A message from one core of a host to another. `B` is the type of I/O buffers.
pub struct HostMessage<B>(RingMessage<B>);

enum RingMessage<B> {
    /// A request, with the id that its response repeats.
    Request(u32, Box<(Envelope, Attachment<B>)>),
    Response(u32, Box<Result<Response, RpcError>>),
    Messages(MessageBatch),
}

/// The settings of one core's [`Transport`].
#[derive(Clone, Copy, Debug)]
pub struct TransportOptions {
    /// The core on which the transport runs.
    pub core: CoreId,
    /// The id of this process, as its drives register it in the cluster map.
    pub process: ProcessId,
    /// The bytes of I/O buffers that chunks of bodies in transit may occupy, and that the core
    /// lends to each drive for reads. It must be a small part of the core's buffers.
    pub attachment_bytes_max: usize,
    /// The memory for the rebuilds, moves and conversions of all shards of the core, in bytes.
    /// Rebuilds get up to half. Less than 24 MiB counts as that much.
    pub recovery_bytes_max: usize,
    /// The timeouts of connections and of clients' calls.
    pub timeouts: PeerTimeouts,
}

/// The way to a shard.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Locality {
    /// The shard's drive belongs to this host. It may have stopped.
    ThisHost,
    OtherHost,
}

pub(super) struct TransportState<E: Env> {
    pub(super) env: E,
    core: CoreId,
    process: ProcessId,
    pub(super) timeouts: PeerTimeouts,
    pub(super) attachments: AttachmentBudget,
    recovery_memory: RecoveryMemory,
    pub(super) connections: Connections<E>,
    port: E::Port<HostMessage<E::Buf>>,
    /// For each running drive of this host, the core of each of its shards.
    placements: RefCell<BTreeMap<DriveId, Vec<CoreId>>>,
    /// The shards that serve on this core.
    shards: RefCell<BTreeMap<ShardAddress, Rc<dyn Service<E::Buf>>>>,
    /// The callers that wait for a response from another core, by request id.
    pending: RefCell<BTreeMap<u32, Sender<Box<Result<Response, RpcError>>>>>,
    last_id: Cell<u32>,
    /// Whether the core has sent or received a request for a client since the last sample.
    has_new_client_request: Cell<bool>,
    has_clients_until: Cell<Duration>,
}

/// One core's access to the shards of all drives. The core's shards and its gateway share it. It is
/// cheap to clone and never leaves its core.
#[derive(Clone)]
pub struct Transport<E: Env>(pub(super) Rc<TransportState<E>>);

impl<E: Env> Transport<E> {
    /// Starts to serve the rings of `port` and the connections that `net` accepts. `env` must be
    /// the core's own environment, whose tasks outlive every shard.
    #[must_use]
    pub fn start(env: E, net: E::Net, port: E::Port<HostMessage<E::Buf>>, options: TransportOptions) -> Self {
        let attachments = AttachmentBudget::new(options.attachment_bytes_max);
        let transport = Self(Rc::new(TransportState {
            connections: Connections::new(env.clone(), &options, net.clone(), attachments.clone()),
            env: env.clone(),
            core: options.core,
            process: options.process,
            timeouts: options.timeouts,
            attachments,
            recovery_memory: RecoveryMemory::new(options.recovery_bytes_max as u64),
            port,
            placements: RefCell::default(),
            shards: RefCell::default(),
            pending: RefCell::default(),
            last_id: Cell::new(0),
            has_new_client_request: Cell::new(false),
            has_clients_until: Cell::default(),
        }));
        env.spawn(transport.clone().serve_rings());
        env.spawn(connection::serve_connections(transport.clone(), net));
        transport
    }

    /// Records that shard `n` of `drive` runs on core `cores[n]` of this host. Every core must know
    /// this before the drive starts.
    pub fn place(&self, drive: DriveId, cores: Vec<CoreId>) {
        self.0.placements.borrow_mut().insert(drive, cores);
    }

    /// Delivers nothing more to the shards of `drive`. The caller must drop their tasks without
    /// polling them again.
    pub fn detach(&self, drive: DriveId) {
        self.0.placements.borrow_mut().remove(&drive);
        let detached: Vec<_> = self.0.shards.borrow_mut().extract_if(.., |at, _| at.drive == drive).collect();
        drop(detached);
    }

    /// Returns the number of connections that this core has opened to other hosts.
    #[must_use]
    pub fn connection_count(&self) -> usize {
        self.0.connections.count()
    }

    /// Returns the memory that rebuilds, moves and conversions hold on this core, in bytes.
    #[must_use]
    pub fn recovery_bytes(&self) -> u64 {
        self.0.recovery_memory.used_bytes()
    }

    pub(crate) fn recovery_memory(&self) -> &RecoveryMemory {
        &self.0.recovery_memory
    }

    /// Notes whether a request that this core sends or receives is for a client.
    pub(super) fn note_request(&self, from: Origin, request: &Request) {
        let uses_data = matches!(
            request,
            Request::ExecuteCall(_)
                | Request::ListOnHost(_)
                | Request::ReadBlocks(_)
                | Request::ReadFragment(_)
                | Request::WriteChunk(_)
                | Request::WriteFragment(_)
        );
        if uses_data && matches!(from, Origin::Gateway(_)) {
            self.0.has_new_client_request.set(true);
        }
    }

    /// Dates the new requests of clients, which do not read the clock. Call it periodically.
    pub(crate) fn sample_clients(&self) {
        if self.0.has_new_client_request.take() {
            self.0.has_clients_until.set(self.0.env.now() + timeouts::CLIENT_ACTIVITY);
        }
    }

    /// Whether this core has recently worked for clients.
    pub(crate) fn has_clients(&self) -> bool {
        self.sample_clients();
        self.0.env.now() < self.0.has_clients_until.get()
    }

    /// Returns the state of this core's rings, including those of its `shards` to their siblings.
    pub(crate) fn ring_stats(&self, shards: impl Iterator<Item = (DriveId, RingStats)>) -> RingStats {
        let mut stats = RingStats::of(&self.0.port);
        let placements = self.0.placements.borrow();
        for (drive, shard) in shards {
            stats.add_shard(&shard, placements.get(&drive).map_or(&[], Vec::as_slice));
        }
        stats
    }

    pub(crate) fn process(&self) -> ProcessId {
        self.0.process
    }

    /// Passes the requests and messages for a shard of this core to `service`.
    pub(crate) fn attach(&self, shard: ShardAddress, service: Rc<dyn Service<E::Buf>>) {
        assert!(self.core_of(shard) == Some(self.0.core), "a shard starts on the core of its placement");
        assert!(self.0.shards.borrow_mut().insert(shard, service).is_none(), "a shard runs only once");
    }

    pub(super) fn locality(&self, peer: &PeerShard) -> Locality {
        // The map may not show yet that a drive has restarted in this process.
        if peer.host.process == self.0.process || self.0.placements.borrow().contains_key(&peer.drive) {
            Locality::ThisHost
        } else {
            Locality::OtherHost
        }
    }

    /// Returns a running shard of this host whose drive `is_eligible`, if possible one of this
    /// core.
    pub(crate) fn nearest_shard(&self, is_eligible: impl Fn(DriveId) -> bool) -> Option<ShardAddress> {
        let on_this_core = self.0.shards.borrow().keys().copied().find(|shard| is_eligible(shard.drive));
        on_this_core.or_else(|| {
            let drive = self.0.placements.borrow().keys().copied().find(|drive| is_eligible(*drive))?;
            Some(ShardAddress { drive, shard: ShardId(0) })
        })
    }

    /// Whether a shard runs on this very core.
    pub(super) fn is_on_this_core(&self, shard: ShardAddress) -> bool {
        self.0.shards.borrow().contains_key(&shard)
    }

    /// Has a shard of this host handle a request.
    ///
    /// # Errors
    /// `NotSent` if the shard does not run here, and `NoResponse` if it stops meanwhile.
    pub(super) async fn call(
        &self,
        envelope: Envelope,
        attachment: Attachment<E::Buf>,
    ) -> Result<Response, RpcError> {
        let core = self.core_of(envelope.to).ok_or(RpcError::NotSent)?;
        if core == self.0.core {
            return self.call_here(envelope, attachment).await;
        }
        let (id, (sender, receiver)) = (self.0.last_id.get().wrapping_add(1), oneshot());
        self.0.last_id.set(id);
        self.0.pending.borrow_mut().insert(id, sender);
        let _pending = PendingRequest { transport: self, id };
        self.0
            .port
            .send(core.0, HostMessage(RingMessage::Request(id, Box::new((envelope, attachment)))))
            .await;
        *receiver.await.expect("only the response or this future removes the entry")
    }

    /// Passes one-way messages to a shard of this host. `Ok` does not mean that they will arrive.
    pub(super) async fn send(&self, batch: MessageBatch) -> Result<(), RpcError> {
        let core = self.core_of(batch.to).ok_or(RpcError::NotSent)?;
        if core == self.0.core {
            return self.send_here(batch);
        }
        self.0.port.send(core.0, HostMessage(RingMessage::Messages(batch))).await;
        Ok(())
    }

    fn core_of(&self, address: ShardAddress) -> Option<CoreId> {
        self.0.placements.borrow().get(&address.drive)?.get(usize::from(address.shard.0)).copied()
    }

    fn service(&self, address: ShardAddress) -> Result<Rc<dyn Service<E::Buf>>, RpcError> {
        self.0.shards.borrow().get(&address).cloned().ok_or(RpcError::NotSent)
    }

    async fn call_here(
        &self,
        Envelope { from, to, request }: Envelope,
        attachment: Attachment<E::Buf>,
    ) -> Result<Response, RpcError> {
        let (sender, receiver) = oneshot();
        let waker = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
        self.note_request(from, &request);
        self.service(to)?.on_request(from, request, attachment, sender, &mut Context::from_waker(&waker));
        receiver.await.ok_or(RpcError::NoResponse)
    }

    fn send_here(&self, MessageBatch { from, to, messages }: MessageBatch) -> Result<(), RpcError> {
        self.service(to)?.on_messages(from, messages);
        Ok(())
    }

    async fn serve_rings(self) {
        loop {
            let (core, HostMessage(message)) = self.0.port.recv().await;
            match message {
                RingMessage::Request(id, request) => {
                    self.0.env.spawn(self.clone().serve_request(CoreId(core), id, request));
                }
                RingMessage::Response(id, response) => {
                    // The caller may have given up.
                    if let Some(caller) = self.0.pending.borrow_mut().remove(&id) {
                        caller.send(response);
                    }
                }
                // Messages to a shard that does not run are lost, as they are on a network.
                RingMessage::Messages(batch) => drop(self.send_here(batch)),
            }
        }
    }

    async fn serve_request(self, core: CoreId, id: u32, request: Box<(Envelope, Attachment<E::Buf>)>) {
        let (envelope, attachment) = *request;
        let response = Box::new(self.call_here(envelope, attachment).await);
        self.0.port.send(core.0, HostMessage(RingMessage::Response(id, response))).await;
    }
}

/// Forgets a request to another core when its caller is done or gives up.
struct PendingRequest<'a, E: Env> {
    transport: &'a Transport<E>,
    id: u32,
}

impl<E: Env> Drop for PendingRequest<'_, E> {
    fn drop(&mut self) {
        self.transport.0.pending.borrow_mut().remove(&self.id);
    }
}
