//! The framed network between hosts. A link is a connection between one core of a host and one core
//! of another host.
//!
//! Invariant: the frames of a link arrive intact and in order. A broken link loses only its last
//! frames. Each link has a flow-control window: the sender waits while too many bytes are
//! unprocessed by the receiver.

use std::{future::Future, io, net::SocketAddr};

use bytes::Bytes;
use stria_base::{CoreId, ErrorClass};

use crate::{IoBuf, sync::Permit};

/// A message to the peer of a link. The network does not look at `kind` (1 and above), `flags` and
/// `number`.
#[derive(Clone, Debug, Default)]
pub struct Frame {
    /// Type of the message; 0 is the network's own.
    pub kind: u16,
    /// Properties of the message.
    pub flags: u16,
    /// The id that matches a response to its request.
    pub number: u32,
    /// The message, which the network protects with a checksum.
    pub message: Bytes,
    /// Payload sent after the message, in order. Large payloads are not copied. They must carry
    /// their own checksums.
    pub attached: Vec<Bytes>,
}

/// A [`Frame`] as it arrived.
pub struct Received<B> {
    /// Type of the message.
    pub kind: u16,
    /// Properties of the message.
    pub flags: u16,
    /// The id that matches a response to its request.
    pub number: u32,
    /// The message, verified.
    pub message: Bytes,
    /// All attached bytes in one buffer of the core, not verified; `None` when nothing was
    /// attached.
    pub attached: Option<B>,
    /// The frame's share of the flow-control window. Dropping it returns the credit to the sender,
    /// so keep it until the frame is stored.
    pub room: Permit,
}

/// The reason why a link could not be opened or has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LinkError {
    /// The connection was refused, or the peer is unreachable.
    #[error("cannot connect to the host: {0}")]
    Refused(io::ErrorKind),
    /// One end closed the link at a frame boundary.
    #[error("the connection was closed")]
    Closed,
    /// The connection broke. It is unknown which of the last frames arrived.
    #[error("the connection failed: {0}")]
    Broken(io::ErrorKind),
    /// The peer sent an invalid frame or exceeded its window.
    #[error("the peer sent an invalid frame: {0}")]
    Malformed(&'static str),
}

impl LinkError {
    /// The class of the error, which determines how the caller should react.
    #[must_use]
    pub fn class(&self) -> ErrorClass {
        match self {
            Self::Refused(_) | Self::Closed | Self::Broken(_) => ErrorClass::Retry,
            Self::Malformed(_) => ErrorClass::Corrupt,
        }
    }
}

/// One core's access to the network between hosts. A link has two halves, which two tasks can use
/// concurrently. Dropping either half closes the link.
pub trait Net: Clone + 'static {
    /// The type of the buffers for attached bytes.
    type Buf: IoBuf;
    /// The half of a link that sends.
    type Sender: LinkSender;
    /// The half of a link that receives.
    type Receiver: LinkReceiver<Buf = Self::Buf>;

    /// Opens a link to core `core` of the host that listens at `host`. Has no time limit of its
    /// own.
    ///
    /// # Errors
    /// [`LinkError::Refused`]. A core that does not exist is noticed later: the link is then
    /// closed.
    fn connect(
        &self,
        host: SocketAddr,
        core: CoreId,
    ) -> impl Future<Output = Result<(Self::Sender, Self::Receiver), LinkError>> + 'static;
    /// Completes with the next link that another host opened to this core. Dropping the future
    /// loses no link.
    fn accept(&self) -> impl Future<Output = (Self::Sender, Self::Receiver)> + 'static;
}

/// The half of a link that sends. Several tasks may use it.
pub trait LinkSender: 'static {
    /// Queues a frame once the link's window has space for it. Only a response proves that the
    /// frame arrived. If the future is dropped before it completes, the frame is not sent.
    ///
    /// # Errors
    /// Why the link ended.
    ///
    /// # Panics
    /// When the frame is larger than the network allows, or its kind is 0.
    fn send(&self, frame: Frame) -> impl Future<Output = Result<(), LinkError>>;
}

/// The half of a link that receives.
pub trait LinkReceiver: 'static {
    /// The type of the buffers for attached bytes.
    type Buf: IoBuf;

    /// The host id in the certificate of the peer, or `None` if the network does not
    /// authenticate peers.
    fn host(&self) -> Option<u16>;

    /// The next frame. Frames that arrived before the link ended come first, then the error.
    /// Dropping the future loses no frame.
    ///
    /// # Errors
    /// Why the link ended.
    fn recv(&mut self) -> impl Future<Output = Result<Received<Self::Buf>, LinkError>>;
}
