//! The requests and messages of one shard or gateway to the shards of other drives.
//!
//! Connections belong to the core, and carry the traffic of all its shards. This module keeps what
//! concerns only one sender and one drive: failing the calls to a drive that is down, and noticing
//! that messages to it may have been lost.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    rc::Rc,
    time::Duration,
};

use bytes::Bytes;
use stria_base::{MIB, PgId};
use stria_env::{
    Env,
    sync::{Either, Notify, race},
    wait::{self, Wait},
};
use stria_placement::DriveId;
use stria_store::StoreError;

use super::{
    Attachment, AttachmentBudget, Envelope, HostAddress, MessageBatch, Origin, PeerShard, PgMessage, Request,
    Response, Rpc, Transport,
    connection::{Connection, Traffic},
    decode,
    transport::Locality,
};
use crate::{
    error::{PgError, RpcError},
    timeouts::Clock,
};

/// The id of the path to a shard of this host. Connections have other ids.
const LOCAL_PATH: u64 = 0;

/// A sender's traffic to one drive, until the drive is disconnected.
#[derive(Default)]
struct Link {
    /// The id of the path that messages to each shard of the drive have last taken.
    paths: RefCell<BTreeMap<PeerShard, u64>>,
    disconnected: Notify,
}

/// The response to a request, as it arrives.
enum RawResponse<B> {
    Local(Response),
    Encoded(Bytes, Attachment<B>),
}

/// Sends the requests and messages of one shard or gateway.
pub(crate) struct PeerClient<E: Env> {
    env: E,
    transport: Transport<E>,
    origin: Origin,
    links: RefCell<BTreeMap<DriveId, Rc<Link>>>,
    /// The peers whose path has changed since the last [`Self::take_reconnected_peers`].
    reconnected: RefCell<Vec<PeerShard>>,
    /// When each drive was last disconnected.
    disconnected_at: RefCell<BTreeMap<DriveId, Duration>>,
    /// The drives of other hosts that have not responded since the last
    /// [`Self::next_failed_drives`].
    failed: RefCell<BTreeSet<DriveId>>,
    /// Notified when `failed` grows.
    failure: Notify,
}

impl<E: Env> PeerClient<E> {
    pub(crate) fn new(env: E, transport: Transport<E>, origin: Origin) -> Self {
        let (links, reconnected, disconnected_at, failed, failure) = Default::default();
        Self { env, transport, origin, links, reconnected, disconnected_at, failed, failure }
    }

    pub(crate) fn transport(&self) -> &Transport<E> {
        &self.transport
    }

    /// Returns how long to wait for the response to a client's call with a body of `body_bytes`.
    pub(crate) fn call_timeout(&self, body_bytes: u64) -> Duration {
        self.transport.0.timeouts.call(body_bytes)
    }

    pub(crate) fn attachments(&self) -> &AttachmentBudget {
        &self.transport.0.attachments
    }

    /// Whether `peer` is on this host, so that its traffic is passed by reference.
    pub(crate) fn is_on_this_host(&self, peer: &PeerShard) -> bool {
        self.transport.locality(peer) == Locality::ThisHost
    }

    /// Whether `peer` runs on this very core.
    pub(crate) fn is_on_this_core(&self, peer: &PeerShard) -> bool {
        self.transport.is_on_this_core(peer.address())
    }

    /// Returns the attachment of a request that reads `bytes` from `peer`. A shard of this host
    /// gets a buffer of this core to read into, because that is where the reader is charged for it.
    ///
    /// # Errors
    /// `NoBuffer`, so that the reader waits. Unlike the shard, it can evict stalled clients.
    pub(crate) fn read_destination(
        &self,
        peer: &PeerShard,
        bytes: u64,
    ) -> Result<Attachment<E::Buf>, RpcError> {
        if !self.is_on_this_host(peer) {
            return Ok(Attachment::default());
        }
        let buffer = self.env.buf(bytes.min(MIB) as usize);
        let buffer = buffer.ok_or(RpcError::Rejected(StoreError::NoBuffer.into()))?;
        Ok(self.attachments().lend(peer.drive, buffer))
    }

    /// Sends a batch of one-way messages. `Ok` does not mean that they have arrived.
    ///
    /// # Panics
    /// On a gateway, which takes no part in replication.
    pub(crate) async fn send(
        &self,
        peer: PeerShard,
        messages: Vec<(PgId, PgMessage)>,
    ) -> Result<(), RpcError> {
        let Origin::Drive(from) = self.origin else { unreachable!("only shards send messages") };
        let (batch, link) = (MessageBatch { from, to: peer.address(), messages }, self.link(peer.drive));
        let sending = async {
            match self.path(&link, peer, Traffic::Messages).await? {
                None => self.transport.send(batch).await,
                Some(connection) => connection.send(&batch).await,
            }
        };
        match race(link.disconnected.notified(), sending).await {
            Either::First(()) => Err(RpcError::NoResponse),
            Either::Second(sent) => sent,
        }
    }

    /// Sends a request and waits up to `timeout` for its response.
    pub(crate) async fn call<R: Rpc>(
        &self,
        peer: PeerShard,
        request: R,
        timeout: Duration,
    ) -> Result<R::Response, RpcError> {
        let request = request.into();
        let is_read = matches!(&request, Request::ExecuteCall(execute) if execute.call.is_read_only());
        let cause = match is_read && self.is_on_this_host(&peer) {
            // A read on this core suspends only for its drive.
            true if self.is_on_this_core(&peer) => Wait::Disk,
            true => Wait::Ring,
            false => Wait::Replication,
        };
        let call = self.call_untyped(peer, Traffic::Messages, request, Attachment::default(), timeout);
        let response = wait::on(cause, pin!(call)).await.inspect_err(|_| self.record_failure(&peer))?;
        Ok(response.into_typed::<R>()?.0)
    }

    /// Like [`Self::call`], for a request or response with an attachment of up to 1 MiB. It may
    /// overtake, or be overtaken by, calls that are still pending.
    pub(crate) async fn call_bulk<R: Rpc>(
        &self,
        peer: PeerShard,
        request: R,
        attachment: Attachment<E::Buf>,
        timeout: Duration,
    ) -> Result<(R::Response, Attachment<E::Buf>), RpcError> {
        let call = self.call_untyped(peer, Traffic::Bulk, request.into(), attachment, timeout);
        let cause = if self.is_on_this_host(&peer) { Wait::Disk } else { Wait::Replication };
        wait::on(cause, pin!(call)).await.inspect_err(|_| self.record_failure(&peer))?.into_typed::<R>()
    }

    /// Fails this sender's pending requests and messages to a drive.
    pub(crate) fn disconnect(&self, drive: DriveId) {
        self.disconnected_at.borrow_mut().insert(drive, self.env.now());
        if let Some(link) = self.links.borrow_mut().remove(&drive) {
            link.disconnected.notify_all();
        }
    }

    /// Closes the core's connections to a host that is down or has restarted.
    pub(crate) fn close_connections(&self, host: HostAddress) {
        self.transport.0.connections.close(host, |_| true);
    }

    /// Disconnects a drive that did not respond to a request sent at `sent_at`, unless it has been
    /// disconnected since then. Connections to its host are closed only if the host has been silent
    /// too, since the drive may merely be hung or stopped.
    pub(crate) fn disconnect_unresponsive(&self, peer: PeerShard, sent_at: Duration) {
        if self.disconnected_at.borrow().get(&peer.drive).is_none_or(|at| *at < sent_at) {
            let connections = &self.transport.0.connections;
            // A host reports a stopped drive within one round trip. Its bulk connection may well be
            // silent for that long, while it carries requests to the other drives.
            if !connections.has_responded_since(peer.host, sent_at) {
                connections.close(peer.host, |connection| connection.is_silent_since(sent_at));
            }
            self.disconnect(peer.drive);
        }
    }

    /// Returns the peers that were reached over a new path since the last call. Messages sent to
    /// them on an earlier one may have been lost.
    pub(crate) fn take_reconnected_peers(&self) -> Vec<PeerShard> {
        self.reconnected.take()
    }

    /// Waits until requests to drives of other hosts have had no response, and returns those
    /// drives.
    pub(crate) async fn next_failed_drives(&self) -> BTreeSet<DriveId> {
        if self.failed.borrow().is_empty() {
            self.failure.notified().await;
        }
        self.failed.take()
    }

    fn record_failure(&self, peer: &PeerShard) {
        if !self.is_on_this_host(peer) && self.failed.borrow_mut().insert(peer.drive) {
            self.failure.notify_all();
        }
    }

    fn link(&self, drive: DriveId) -> Rc<Link> {
        self.links.borrow_mut().entry(drive).or_default().clone()
    }

    /// Returns the connection to `peer`, which is opened if necessary; `None` within this host.
    async fn path(
        &self,
        link: &Link,
        peer: PeerShard,
        traffic: Traffic,
    ) -> Result<Option<Rc<Connection<E>>>, RpcError> {
        let connection = match self.transport.locality(&peer) {
            Locality::ThisHost => None,
            Locality::OtherHost => Some(self.transport.0.connections.get(peer.host, traffic).await?),
        };
        let path = connection.as_ref().map_or(LOCAL_PATH, |connection| connection.id);
        let sends_messages = traffic == Traffic::Messages && matches!(self.origin, Origin::Drive(_));
        if sends_messages && link.paths.borrow_mut().insert(peer, path) != Some(path) {
            self.reconnected.borrow_mut().push(peer);
        }
        Ok(connection)
    }

    async fn call_untyped(
        &self,
        peer: PeerShard,
        traffic: Traffic,
        request: Request,
        attachment: Attachment<E::Buf>,
        timeout: Duration,
    ) -> Result<RawResponse<E::Buf>, RpcError> {
        let link = self.link(peer.drive);
        let mut disconnected = link.disconnected.notified();
        let connection = match race(&mut disconnected, self.path(&link, peer, traffic)).await {
            Either::First(()) => return Err(RpcError::NotSent),
            Either::Second(connection) => connection?,
        };
        self.transport.note_request(self.origin, &request);
        let envelope = Envelope { from: self.origin, to: peer.address(), request };
        let exchange = async {
            let Some(connection) = &connection else {
                return self.transport.call(envelope, attachment).await.map(RawResponse::Local);
            };
            let (message, attachment) = connection.call(&envelope, attachment.into()).await?;
            Ok(RawResponse::Encoded(message, attachment))
        };
        let sent_at = self.env.now();
        match race(exchange, race(disconnected, self.env.sleep_for(timeout))).await {
            Either::First(answer) => return answer,
            Either::Second(Either::First(())) => {}
            // Lease renewals reveal a dead connection for messages, but only those of a shard, and
            // nothing probes a bulk connection.
            Either::Second(Either::Second(())) => {
                let is_probed = traffic == Traffic::Messages && matches!(self.origin, Origin::Drive(_));
                connection.filter(|it| !is_probed && it.is_silent_since(sent_at)).inspect(|it| it.close());
            }
        }
        Err(RpcError::NoResponse)
    }
}

impl<B> RawResponse<B> {
    fn into_typed<R: Rpc>(self) -> Result<(R::Response, Attachment<B>), RpcError> {
        match self {
            Self::Local(response) => {
                response.into_typed::<R>().map(|(response, bytes)| (response, bytes.into()))
            }
            Self::Encoded(message, attachment) => {
                let outcome: Result<R::Response, PgError> = decode(&message).ok_or(RpcError::NoResponse)?;
                Ok((outcome.map_err(RpcError::Rejected)?, attachment))
            }
        }
    }
}
