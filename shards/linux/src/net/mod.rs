//! Implements `Net` for a data core: peer connections over TCP, with mutual TLS in a cluster.
//!
//! One thread per process accepts peer connections and hands each descriptor to the core named in
//! the connection's preamble. [`Net::accept`] returns a connection only after the peer has
//! authenticated.

mod tls;
mod tls_session;

use std::{
    cell::RefCell, collections::VecDeque, future::Future, io, net::SocketAddr, os::fd::OwnedFd, rc::Rc,
};

use bytes::{Bytes, BytesMut};
use rustls::{client::UnbufferedClientConnection, server::UnbufferedServerConnection};
use stria_base::CoreId;
use stria_env::{Net, net::LinkError, sync::Notify};
use stria_peer::identity::{self, Identity};
use stria_rpc::{Reader, Receiver, Sender, Writer, frame::preamble};
use stria_runtime::{InboxReceiver, SlabBuf, TcpReceiver, TcpSender, TcpStream};

use self::tls::secure;
pub use self::tls_session::{RECORD_BYTES, TlsEndpoint, TlsOutput, TlsSession};
use crate::env::LinuxEnv;

/// Time limit for a peer to authenticate, in nanoseconds.
const HANDSHAKE_TIMEOUT_NS: u64 = 5_000_000_000;

type Link = (Sender<SlabBuf>, Receiver<SlabBuf>);

struct Shared {
    env: LinuxEnv,
    /// This host's TLS identity, also used to verify peers; `None` disables TLS.
    identity: Option<Identity>,
    /// Authenticated connections that wait for [`Net::accept`].
    waiting: RefCell<VecDeque<Link>>,
    changed: Notify,
}

/// One core's connections to other hosts.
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
        let session = UnbufferedServerConnection::new(identity.server.clone()).map_err(io::Error::other)?;
        secure(&self.env, identity, stream, TlsEndpoint::Server(session)).await
    }

    async fn open(&self, host: SocketAddr, core: CoreId) -> io::Result<Link> {
        let mut stream = self.env.runtime().connect(host).await?;
        let preamble = preamble(core);
        let Some(identity) = &self.identity else {
            stream.send_bytes(Bytes::copy_from_slice(&preamble)).await?;
            return Ok(plain(&self.env, stream));
        };
        stream.send_bytes([&preamble[..], &identity.sign_preamble(&preamble)].concat().into()).await?;
        let session =
            UnbufferedClientConnection::new(identity.client.clone(), identity::any_peer_server_name());
        secure(&self.env, identity, stream, TlsEndpoint::Client(session.map_err(io::Error::other)?)).await
    }
}

impl Net for TcpNet {
    type Buf = SlabBuf;
    type Sender = Sender<SlabBuf>;
    type Receiver = Receiver<SlabBuf>;

    fn connect(
        &self,
        host: SocketAddr,
        core: CoreId,
    ) -> impl Future<Output = Result<(Self::Sender, Self::Receiver), LinkError>> + 'static {
        let shared = self.0.clone();
        async move { shared.open(host, core).await.map_err(|error| LinkError::Refused(error.kind())) }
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
