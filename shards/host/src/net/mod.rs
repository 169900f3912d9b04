//! Implements `Net` for a data core: peer connections over TCP, with mutual TLS in a cluster.
//!
//! One thread per process accepts peer connections and hands each descriptor to the core named in
//! the connection's preamble. [`Net::accept`] returns a connection only after the peer has
//! authenticated.

use std::{
    cell::RefCell,
    collections::VecDeque,
    future::Future,
    io::{self, Read, Write},
    net::SocketAddr,
    os::fd::OwnedFd,
    rc::Rc,
};

use bytes::{Bytes, BytesMut};
use rustls::{ClientConnection, Connection, ServerConnection};
use stria_base::CoreId;
use stria_env::{Net, net::LinkError, sync::Notify};
use stria_peer::identity::{self, Identity};
use stria_rpc::{Reader, Receiver, Sender, Writer, frame::preamble};
use stria_runtime::{InboxReceiver, SlabBuf, TcpReceiver, TcpSender, TcpStream};

use crate::env::LinuxEnv;

/// Time limit for a peer to authenticate, in nanoseconds.
const HANDSHAKE_TIMEOUT_NS: u64 = 5_000_000_000;
/// Bytes encrypted per step. It is small because no memory budget covers the encrypted copy.
const SLICE_BYTES: usize = 128 << 10;

type Link = (Sender<SlabBuf>, Receiver<SlabBuf>);

struct Shared {
    env: LinuxEnv,
    /// This node's TLS identity, also used to verify peers; `None` disables TLS.
    identity: Option<Identity>,
    /// Authenticated connections that wait for [`Net::accept`].
    waiting: RefCell<VecDeque<Link>>,
    changed: Notify,
}

/// One core's connections to other nodes.
#[derive(Clone)]
pub struct TcpNet(Rc<Shared>);

impl TcpNet {
    /// Creates the network of a core. Inbound connections arrive through `connections`.
    #[must_use]
    pub fn new(env: &LinuxEnv, identity: Option<Identity>, connections: InboxReceiver<OwnedFd>) -> Self {
        let (waiting, changed) = (RefCell::default(), Notify::default());
        let shared = Rc::new(Shared { env: env.clone(), identity, waiting, changed });
        env.runtime().spawn(shared.clone().adopt_all(connections));
        Self(shared)
    }

    #[cfg(test)]
    fn is_secure(&self) -> bool {
        self.0.identity.is_some()
    }
}

impl Shared {
    async fn adopt_all(self: Rc<Self>, connections: InboxReceiver<OwnedFd>) {
        loop {
            let connection = connections.recv().await;
            let Ok(stream) = self.env.runtime().adopt(connection) else { continue };
            let shared = self.clone();
            self.env.runtime().spawn(async move {
                let authenticated =
                    shared.env.runtime().timeout(HANDSHAKE_TIMEOUT_NS, shared.authenticate(stream)).await;
                // Dropping the stream disconnects a peer that failed to authenticate.
                if let Ok(Ok(link)) = authenticated {
                    shared.waiting.borrow_mut().push_back(link);
                    shared.changed.notify_all();
                }
            });
        }
    }

    /// Authenticates the peer of an inbound connection.
    async fn authenticate(&self, stream: TcpStream) -> io::Result<Link> {
        let Some(identity) = &self.identity else { return Ok(plain(&self.env, stream)) };
        let session = ServerConnection::new(identity.server.clone()).map_err(io::Error::other)?;
        secure(&self.env, stream, session.into()).await
    }

    async fn open(&self, node: SocketAddr, core: CoreId) -> io::Result<Link> {
        let mut stream = self.env.runtime().connect(node).await?;
        let preamble = preamble(core);
        let Some(identity) = &self.identity else {
            stream.send_bytes(Bytes::copy_from_slice(&preamble)).await?;
            return Ok(plain(&self.env, stream));
        };
        stream.send_bytes([&preamble[..], &identity.sign_preamble(&preamble)].concat().into()).await?;
        let session = ClientConnection::new(identity.client.clone(), identity::any_node_server_name());
        secure(&self.env, stream, session.map_err(io::Error::other)?.into()).await
    }
}

impl Net for TcpNet {
    type Buf = SlabBuf;
    type Sender = Sender<SlabBuf>;
    type Receiver = Receiver<SlabBuf>;

    fn connect(
        &self,
        node: SocketAddr,
        core: CoreId,
    ) -> impl Future<Output = Result<(Self::Sender, Self::Receiver), LinkError>> + 'static {
        let shared = self.0.clone();
        async move { shared.open(node, core).await.map_err(|error| LinkError::Refused(error.kind())) }
    }

    fn accept(&self) -> impl Future<Output = (Self::Sender, Self::Receiver)> + 'static {
        let shared = self.0.clone();
        async move {
            loop {
                let changed = shared.changed.notified();
                if let Some(link) = shared.waiting.borrow_mut().pop_front() {
                    return link;
                }
                changed.await;
            }
        }
    }
}

fn plain(env: &LinuxEnv, stream: TcpStream) -> Link {
    let (sender, receiver) = stream.into_halves();
    stria_rpc::open(env, TcpReader(receiver), TcpWriter(sender))
}

/// Performs the TLS handshake and wraps the connection for RPC.
async fn secure(env: &LinuxEnv, mut stream: TcpStream, mut session: Connection) -> io::Result<Link> {
    session.set_buffer_limit(None);
    // The other end may send its first frame together with the end of its handshake.
    let mut plain = BytesMut::new();
    loop {
        let sealed = sealed(&mut session, 0)?;
        if !sealed.is_empty() {
            stream.send_bytes(sealed).await?;
        }
        if !session.is_handshaking() {
            break;
        }
        let received = stream.recv().await?;
        if received.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        decrypt(&mut session, &received, &mut plain)?;
    }
    let node = session.peer_certificates().and_then(identity::certified_node);
    let node = node.ok_or(io::ErrorKind::PermissionDenied)?.0;
    let (sender, receiver) = stream.into_halves();
    let session = Rc::new(RefCell::new(session));
    let reader = TlsReader { receiver, session: session.clone(), plain, is_over: false, node };
    Ok(stria_rpc::open(env, reader, TlsWriter { sender, session }))
}

/// Decrypts received bytes into `plain`. Returns whether the other end has closed the stream.
fn decrypt(session: &mut Connection, mut received: &[u8], plain: &mut BytesMut) -> io::Result<bool> {
    while !received.is_empty() && session.read_tls(&mut received)? > 0 {
        let invalid = |error| io::Error::new(io::ErrorKind::InvalidData, error);
        let state = session.process_new_packets().map_err(invalid)?;
        let (from, more) = (plain.len(), state.plaintext_bytes_to_read());
        plain.resize(from + more, 0);
        session.reader().read_exact(&mut plain[from..])?;
        if state.peer_has_closed() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Takes the TLS records that are ready to send. `plain_bytes` is a capacity hint.
fn sealed(session: &mut Connection, plain_bytes: usize) -> io::Result<Bytes> {
    let mut sealed = Vec::with_capacity(plain_bytes + plain_bytes / 256 + 256);
    while session.wants_write() {
        session.write_tls(&mut sealed)?;
    }
    Ok(sealed.into())
}

struct TlsReader {
    receiver: TcpReceiver,
    session: Rc<RefCell<Connection>>,
    /// Decrypted bytes that have not been read yet.
    plain: BytesMut,
    /// Whether the other end has closed the stream.
    is_over: bool,
    node: u16,
}

impl TlsReader {
    /// Waits until there are decrypted bytes, or the other end has closed the stream.
    async fn receive(&mut self) -> io::Result<()> {
        while self.plain.is_empty() && !self.is_over {
            let received = self.receiver.recv().await?;
            self.is_over =
                received.is_empty() || decrypt(&mut self.session.borrow_mut(), &received, &mut self.plain)?;
        }
        Ok(())
    }
}

impl Reader<SlabBuf> for TlsReader {
    async fn read(&mut self, to: &mut BytesMut) -> io::Result<usize> {
        self.receive().await?;
        let bytes = self.plain.len();
        to.extend_from_slice(&self.plain);
        self.plain.clear();
        Ok(bytes)
    }

    async fn fill(&mut self, mut buf: SlabBuf, mut from: usize) -> (io::Result<()>, SlabBuf) {
        while from < buf.len() {
            if let Err(error) = self.receive().await {
                return (Err(error), buf);
            }
            let take = self.plain.len().min(buf.len() - from);
            if take == 0 {
                return (Err(io::ErrorKind::UnexpectedEof.into()), buf);
            }
            buf[from..from + take].copy_from_slice(&self.plain.split_to(take));
            from += take;
        }
        (Ok(()), buf)
    }

    fn node(&self) -> Option<u16> {
        Some(self.node)
    }
}

struct TlsWriter {
    sender: TcpSender,
    session: Rc<RefCell<Connection>>,
}

impl Writer for TlsWriter {
    async fn write(&mut self, head: Bytes, body: Bytes) -> io::Result<()> {
        for slice in head.chunks(SLICE_BYTES).chain(body.chunks(SLICE_BYTES)) {
            let sealed = {
                let mut session = self.session.borrow_mut();
                session.writer().write_all(slice)?;
                sealed(&mut session, slice.len())?
            };
            self.sender.send(sealed, Bytes::new()).await?;
        }
        Ok(())
    }
}

struct TcpReader(TcpReceiver);

impl Reader<SlabBuf> for TcpReader {
    async fn read(&mut self, to: &mut BytesMut) -> io::Result<usize> {
        let received = self.0.recv().await?;
        to.extend_from_slice(&received);
        Ok(received.len())
    }

    async fn fill(&mut self, buf: SlabBuf, from: usize) -> (io::Result<()>, SlabBuf) {
        let to = buf.len();
        match self.0.recv_into(buf, from, to, true).await {
            (Ok(bytes), buf) if from + bytes == to => (Ok(()), buf),
            (Ok(_), buf) => (Err(io::ErrorKind::UnexpectedEof.into()), buf),
            (Err(error), buf) => (Err(error), buf),
        }
    }
}

struct TcpWriter(TcpSender);

impl Writer for TcpWriter {
    async fn write(&mut self, head: Bytes, body: Bytes) -> io::Result<()> {
        self.0.send(head, body).await
    }
}

#[cfg(test)]
mod tests;
