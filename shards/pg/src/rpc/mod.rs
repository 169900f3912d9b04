//! Requests and one-way messages to the shards of any drive, on this host or another.
//!
//! Each request type implements [`Rpc`], which fixes its response type. The shard replies with that
//! response or a [`PgError`].
//!
//! | Module | Responsibility |
//! |---|---|
//! | `client` | The calls of one shard or gateway: timeouts, and failing calls to a drive that is down |
//! | `transport` | One core's delivery to shards on the same core, and over the rings to other cores |
//! | `connection` | One core's connections to other hosts |
//!
//! Within a host, messages and buffers are passed by reference. Between hosts, everything is
//! encoded with `postcard`, which identifies variants and fields by position: they can be renamed,
//! but never changed. A new variant goes at the end, and is sent only while the cluster map
//! supports its `stria_placement::Feature`. Chunks of large bodies are not encoded, but travel as
//! [`Attachment`]s.

mod attachment;
mod client;
mod connection;
mod fragments;
#[cfg(test)]
mod golden;
mod limits;
mod messages;
mod transfer_budget;
mod transport;

use std::task::Context;
use std::{any::Any, net::SocketAddr, rc::Rc};

use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use stria_base::{PgId, ShardId};
use stria_env::sync::Sender;
use stria_placement::{DriveId, ProcessId};

pub(crate) use self::{
    attachment::{Attachment, AttachmentBudget, QueuedChunk, ReadDestination, Scratch},
    client::PeerClient,
    fragments::*,
    limits::*,
    messages::*,
    transfer_budget::{RecoveryWork, TransferBudget},
};
pub use self::{
    fragments::{ErasureReport, UnreadableObject},
    transport::{HostMessage, Transport, TransportOptions},
};
use crate::error::{PgError, RpcError};

/// The sender of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Origin {
    /// A shard of the drive with this id.
    Drive(DriveId),
    /// The gateway of a host. It outlives any one of the host's drives.
    Gateway(ProcessId),
}

/// Identifies one shard of a drive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ShardAddress {
    pub(crate) drive: DriveId,
    pub(crate) shard: ShardId,
}

/// The peer port of a host, and the process that the cluster map expects behind it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct HostAddress {
    pub(crate) socket: SocketAddr,
    pub(crate) process: ProcessId,
}

/// A shard of some drive, and the host on which it runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PeerShard {
    pub(crate) drive: DriveId,
    pub(crate) host: HostAddress,
    pub(crate) shard: ShardId,
}

impl PeerShard {
    fn address(&self) -> ShardAddress {
        ShardAddress { drive: self.drive, shard: self.shard }
    }
}

/// A request with its sender and its receiver.
#[derive(Serialize, Deserialize)]
struct Envelope {
    from: Origin,
    to: ShardAddress,
    request: Request,
}

/// One-way messages with their sender and their receiver.
#[derive(Serialize, Deserialize)]
struct MessageBatch {
    from: DriveId,
    to: ShardAddress,
    messages: Vec<(PgId, PgMessage)>,
}

/// A request, paired with the type of its response.
pub(crate) trait Rpc: Into<Request> {
    type Response: Serialize + DeserializeOwned + Send + 'static;
}

/// The response to a request of any type. It is encoded only if it leaves the host.
pub(crate) trait AnyResponse: Any + Send {
    /// Encodes the response as the successful case of a `Result`.
    fn encode(&self) -> Option<Bytes>;
}

impl<T: Serialize + Any + Send> AnyResponse for T {
    fn encode(&self) -> Option<Bytes> {
        encode(&Ok::<_, ()>(self))
    }
}

/// A shard's answer to a request.
pub(crate) struct Response {
    outcome: Result<Box<dyn AnyResponse>, PgError>,
    /// Up to 1 MiB of a body; empty for most responses.
    attachment: Bytes,
}

impl Response {
    pub(crate) fn with_attachment(self, attachment: Bytes) -> Self {
        Self { attachment, ..self }
    }

    /// Encodes the outcome. The attachment travels beside it.
    fn encode(&self) -> Option<Bytes> {
        match &self.outcome {
            Ok(response) => AnyResponse::encode(&**response),
            Err(error) => encode(&Err::<(), _>(error)),
        }
    }

    /// Returns the response to a request of type `R`, and its attachment.
    fn into_typed<R: Rpc>(self) -> Result<(R::Response, Bytes), RpcError> {
        let response: Box<dyn Any> = self.outcome.map_err(RpcError::Rejected)?;
        Ok((*response.downcast().expect("the response has the type that the request fixes"), self.attachment))
    }
}

/// Returns the response to a request of type `R`.
pub(crate) fn respond<R: Rpc>(outcome: Result<R::Response, PgError>) -> Response {
    Response { outcome: outcome.map(|response| Box::new(response) as _), attachment: Bytes::new() }
}

/// Returns a rejection, which is the same for all request types.
pub(crate) fn reject(error: PgError) -> Response {
    Response { outcome: Err(error), attachment: Bytes::new() }
}

/// Handles what is sent to one shard. `B` is the type of I/O buffers. Neither method waits, so a
/// shard whose drive hangs delays no other.
pub(crate) trait Service<B> {
    fn on_messages(&self, from: DriveId, messages: Vec<(PgId, PgMessage)>);

    /// Starts to handle a request, in a task of the shard. If the shard is stopped meanwhile,
    /// `respond_to` is dropped. A read is first polled with the caller's `context`, and needs no
    /// task if it completes at once.
    fn on_request(
        self: Rc<Self>,
        from: Origin,
        request: Request,
        attachment: Attachment<B>,
        respond_to: Sender<Response>,
        context: &mut Context<'_>,
    );
}

/// Encodes a message; `None` if it contains a call that is valid only within a host.
#[inline(never)]
fn encode(message: &impl Serialize) -> Option<Bytes> {
    postcard::to_vec(message).ok().map(Bytes::from)
}

#[inline(never)]
fn decode<T: DeserializeOwned>(message: &[u8]) -> Option<T> {
    postcard::from_bytes(message).ok()
}
