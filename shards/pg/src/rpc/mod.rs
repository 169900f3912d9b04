//! Requests and one-way messages between the cores of different nodes.
//!
//! Each request type implements [`Rpc`], which fixes its response type. The server replies with
//! that response or a [`PgError`]. Everything is encoded with `postcard`, which identifies variants
//! and fields by position: they can be renamed, but never changed. A new variant goes at the end,
//! and is sent only while the cluster map supports its `stria_placement::Feature`. Chunks of large
//! bodies are not encoded, but travel as [`Attachment`]s.

mod attachment;
mod connection;
mod fragments;
#[cfg(test)]
mod golden;
mod limits;
mod messages;

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};

pub use self::fragments::{ErasureReport, UnreadableObject};
pub(crate) use self::{
    attachment::{Attachment, AttachmentBudget},
    connection::{PeerClient, PeerShard, Response, Service, serve_connections},
    fragments::*,
    limits::*,
    messages::*,
};
use crate::error::PgError;

/// The protocol version with which a connection opens: the oldest one whose binaries can exchange
/// rows with this one. Version 14 extended the replication state of a row without a feature gate.
pub const PROTOCOL_VERSION: u16 = 14;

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
