//! The network between nodes, cut at frames. A link joins a core of one node with a core of another.
//!
//! Invariant: frames of one link arrive whole and in the order in which they were sent. A link that breaks loses
//! frames at its end, never one in the middle. Each link has a window: bytes that its receiver has not stored yet are bounded,
//! and then the sender waits.

use std::{future::Future, io, net::SocketAddr};

use bytes::Bytes;
use stria_base::{CoreId, ErrorClass};

use crate::{IoBuf, sync::Permit};

/// A message to the peer of a link. The network does not look at `kind` (1 and above), `flags` and `number`.
#[derive(Clone, Debug, Default)]
pub struct Frame {
    /// Type of the message; 0 is the network's own.
    pub kind: u16,
    /// Properties of the message.
    pub flags: u16,
    /// Number by which an answer names its question.
    pub number: u32,
    /// The message. A checksum protects it on its way.
    pub message: Bytes,
    /// Bytes that travel behind the message, in order, without being copied when they are large. They carry checksums of their
    /// own.
    pub attached: Vec<Bytes>,
}

/// A [`Frame`] as it arrived.
pub struct Received<B> {
    /// Type of the message.
    pub kind: u16,
    /// Properties of the message.
    pub flags: u16,
    /// Number by which an answer names its question.
    pub number: u32,
    /// The message, verified.
    pub message: Bytes,
    /// All attached bytes in one buffer of the core, not verified; `None` when nothing was attached.
    pub attached: Option<B>,
    /// The frame's part of the link's window. The sender gets it back when this is dropped: keep it until the frame is stored.
    pub room: Permit,
}

/// Why a link cannot be used, or not any more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LinkError {
    /// The peer takes no link: nobody listens there, or there is no way to it.
    #[error("cannot connect to the node: {0}")]
    Refused(io::ErrorKind),
    /// One of the two ends gave the link up, between two frames.
    #[error("the connection was closed")]
    Closed,
    /// The connection broke. It is unknown which of the last frames arrived.
    #[error("the connection failed: {0}")]
    Broken(io::ErrorKind),
    /// The peer sent bytes that are no frame, or more than its window.
    #[error("the peer sent an invalid frame: {0}")]
    Malformed(&'static str),
}

impl LinkError {
    /// What the caller can do about the error.
    #[must_use]
    pub fn class(&self) -> ErrorClass {
        match self {
            Self::Refused(_) | Self::Closed | Self::Broken(_) => ErrorClass::Retry,
            Self::Malformed(_) => ErrorClass::Corrupt,
        }
    }
}

/// The network as one core of this node sees it. A link is two halves, which two tasks of the core use at the same time; it
/// ends when one of them is dropped.
pub trait Net: Clone + 'static {
    /// The type of the buffers for attached bytes.
    type Buf: IoBuf;
    /// The half of a link that sends.
    type Sender: LinkSender;
    /// The half of a link that receives.
    type Receiver: LinkReceiver<Buf = Self::Buf>;

    /// Opens a link to core `core` of the node that listens at `node`. Has no time limit of its own.
    ///
    /// # Errors
    /// [`LinkError::Refused`]. A core that does not exist is noticed later: the link is then closed.
    fn connect(
        &self,
        node: SocketAddr,
        core: CoreId,
    ) -> impl Future<Output = Result<(Self::Sender, Self::Receiver), LinkError>> + 'static;
    /// Completes with the next link that another node opened to this core. Dropping the future loses no link.
    fn accept(&self) -> impl Future<Output = (Self::Sender, Self::Receiver)> + 'static;
}

/// The half of a link that sends. Several tasks may use it.
pub trait LinkSender: 'static {
    /// Hands a frame to the link, once the link's window has room for it. Whether the frame arrived is known from an answer
    /// only. When the future is dropped before it completes, the frame is not sent.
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

    /// Number of the node that has proved to be at the other end; `None` when the network cannot tell.
    fn node(&self) -> Option<u16>;

    /// The next frame. Frames that arrived before the link ended come first, then the error. Dropping the future loses no frame.
    ///
    /// # Errors
    /// Why the link ended.
    fn recv(&mut self) -> impl Future<Output = Result<Received<Self::Buf>, LinkError>>;
}
