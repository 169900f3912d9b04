//! Requests and one-way messages between the cores of different nodes.
//!
//! Each request type implements [`Rpc`], which fixes its response type. The server replies with
//! that response or a [`PgError`]. Everything is encoded with `postcard`, which identifies variants
//! and fields by position: they can be renamed, but any other change needs a new
//! [`PROTOCOL_VERSION`]. Chunks of large bodies are not encoded, but travel as [`Attachment`]s.

mod attachment;
mod connection;
#[cfg(test)]
mod golden;
mod messages;

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};

pub(crate) use self::{
    attachment::{Attachment, AttachmentBudget},
    connection::{PeerClient, PeerShard, Response, Service, serve_connections},
    messages::*,
};
use crate::error::PgError;

/// Cluster protocol version. Increment it when an RPC message, an engine call, a Raft command or
/// the cluster map changes. Peers with another version are rejected.
pub const PROTOCOL_VERSION: u16 = 10;

/// A request, paired with the type of its response.
pub(crate) trait Rpc: Into<Request> {
    type Response: Serialize + DeserializeOwned;
}

/// Encodes the outcome of a request of type `R`.
pub(crate) fn respond<R: Rpc>(outcome: Result<R::Response, PgError>) -> Bytes {
    encode(&outcome)
}

/// Encodes a rejection, which is the same for all request types.
pub(crate) fn reject(error: PgError) -> Bytes {
    encode(&Err::<(), _>(error))
}

fn encode(message: &impl Serialize) -> Bytes {
    postcard::to_stdvec(message).expect("node-local calls are never sent to a peer").into()
}

fn decode<T: DeserializeOwned>(message: &[u8]) -> Option<T> {
    postcard::from_bytes(message).ok()
}
