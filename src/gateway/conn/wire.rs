//! A client connection as a byte stream, with or without TLS.
//!
//! Both kinds behave alike. In particular, cancelling a receive loses no data. Runs on the
//! accepting core.

use std::{io, net::SocketAddr, sync::Arc};

use bytes::{Buf, Bytes, BytesMut};
use rustls::{ServerConfig, server::UnbufferedServerConnection};
use stria_config::tls::version_name;
use stria_http::response;
use stria_linux::net::{RECORD_BYTES, TlsEndpoint, TlsSession};
use stria_runtime::{RecvBuf, SlabBuf, TcpStream};

use super::ForwardedClient;
use crate::context::access_log::TlsParameters;

/// First byte of a TLS connection: a handshake record.
const HANDSHAKE: u8 = 22;
/// Number of body bytes that are encrypted and sent at once.
const SLICE_BYTES: usize = 128 << 10;
/// The response to a plain HTTP request on an HTTPS port.
const SPEAK_TLS: &str = "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<Error><Code>InvalidRequest</Code><Message>This port speaks HTTPS: use https:// in the endpoint.</Message></Error>";

/// A connection to a client.
pub enum Wire {
    /// A connection without TLS. A forwarded one has the TLS version that its client uses.
    Plain(TcpStream, Option<&'static str>),
    /// A connection under TLS.
    Tls(Box<Session>),
}

/// A TLS connection whose handshake is done.
pub struct Session {
    stream: TcpStream,
    tls: TlsSession,
}

/// A [`Wire`] without its socket. It can move to another core.
pub(super) enum WireState {
    Plain(Option<&'static str>),
    Tls(Box<TlsSession>),
}

impl WireState {
    /// Continues the connection on `stream`.
    pub fn attach(self, stream: TcpStream) -> Wire {
        match self {
            Self::Plain(version) => Wire::Plain(stream, version),
            Self::Tls(tls) => Wire::Tls(Box::new(Session { stream, tls: *tls })),
        }
    }
}

impl Wire {
    /// Accepts a connection, with TLS when there are settings for it and it is not forwarded.
    ///
    /// # Errors
    /// When the handshake fails, or the client does not speak TLS; such a client gets an error as
    /// plain HTTP.
    pub async fn accept(
        stream: TcpStream,
        settings: Option<Arc<ServerConfig>>,
        forwarded: Option<ForwardedClient>,
    ) -> io::Result<Self> {
        match settings.filter(|_| forwarded.is_none()) {
            None => Ok(Self::Plain(stream, forwarded.and_then(|client| client.tls_version))),
            // The handshake is boxed, so that the future of a connection without TLS does not
            // contain its state.
            Some(settings) => Ok(Self::Tls(Box::new(Box::pin(Session::accept(stream, settings)).await?))),
        }
    }

    /// Returns the TLS version in the format of policy conditions; `None` for plain HTTP.
    pub fn tls_version(&self) -> Option<&'static str> {
        match self {
            Self::Plain(_, version) => *version,
            Self::Tls(session) => Some(version_name(session.tls.state())),
        }
    }

    /// The TLS version and cipher suite of the connection; `None` for plain HTTP.
    #[must_use]
    pub fn tls_parameters(&self) -> Option<TlsParameters> {
        let Self::Tls(session) = self else {
            return self.tls_version().map(|version| TlsParameters { version, cipher_suite: None });
        };
        let cipher_suite =
            session.tls.state().negotiated_cipher_suite().and_then(|suite| suite.suite().as_str());
        Some(TlsParameters { version: version_name(session.tls.state()), cipher_suite })
    }

    /// Ends the receive in flight, and returns whether [`Self::detach`] would lose nothing.
    pub(super) async fn cancel_receive(&mut self) -> bool {
        match self {
            Self::Plain(stream, _) => stream.cancel_receive().await,
            Self::Tls(session) => session.must_receive() && session.stream.cancel_receive().await,
        }
    }

    /// Separates the socket from the rest, after [`Self::cancel_receive`] has returned true.
    pub(super) fn detach(self) -> (TcpStream, WireState) {
        match self {
            Self::Plain(stream, version) => (stream, WireState::Plain(version)),
            Self::Tls(session) => (session.stream, WireState::Tls(Box::new(session.tls))),
        }
    }

    fn stream(&self) -> &TcpStream {
        match self {
            Self::Plain(stream, _) => stream,
            Self::Tls(session) => &session.stream,
        }
    }

    /// Receives bytes of the client, decrypted, as [`TcpStream::recv`] does.
    ///
    /// # Errors
    /// Errors of the connection.
    pub async fn recv(&mut self) -> io::Result<RecvBuf> {
        match self {
            Self::Plain(stream, _) => stream.recv().await,
            Self::Tls(session) => {
                session.fill().await?;
                Ok(RecvBuf::owned(std::mem::take(&mut session.tls.output.plain).into()))
            }
        }
    }

    /// Receives into `buf[from..to]` whatever bytes arrive first, as [`TcpStream::recv_into`] does.
    pub async fn recv_into(&mut self, buf: SlabBuf, from: usize, to: usize) -> (io::Result<usize>, SlabBuf) {
        match self {
            Self::Plain(stream, _) => stream.recv_into(buf, from, to, false).await,
            Self::Tls(session) => session.recv_into(buf, from, to).await,
        }
    }

    /// Returns the size of the encrypted copy that [`Self::send`] holds for a body of `bytes`.
    pub fn copy_bytes(&self, bytes: usize) -> usize {
        if matches!(self, Self::Tls(_)) { bytes.min(SLICE_BYTES) } else { 0 }
    }

    /// Sends `head` and then `body`, as [`TcpStream::send`] does.
    ///
    /// # Errors
    /// Errors of the connection.
    pub async fn send(&mut self, head: Bytes, body: Bytes) -> io::Result<()> {
        match self {
            Self::Plain(stream, _) => stream.send(head, body).await,
            Self::Tls(session) => {
                // Send the body in slices, so that the encrypted copy stays small.
                let (mut head, mut body) = (&head[..], &body[..]);
                while !head.is_empty() || !body.is_empty() {
                    let slice = body.split_off(..body.len().min(SLICE_BYTES)).unwrap_or_default();
                    let records = session.tls.encrypt(std::mem::take(&mut head), slice)?;
                    session.send(records).await?;
                }
                Ok(())
            }
        }
    }

    /// Sends the TLS `close_notify` alert, so that the client can distinguish the end of the stream
    /// from a broken connection.
    ///
    /// # Errors
    /// If the connection is closed.
    pub async fn notify_end(&mut self) -> io::Result<()> {
        let Self::Tls(session) = self else { return Ok(()) };
        let records = session.tls.close()?;
        session.send(records).await
    }

    /// Tells the client that nothing more will be sent.
    ///
    /// # Errors
    /// When the connection is gone.
    pub async fn end(&mut self) -> io::Result<()> {
        self.notify_end().await?;
        self.stream().shutdown_write()
    }

    /// Address of the other end of the connection.
    ///
    /// # Errors
    /// When the connection is gone.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        self.stream().peer_addr()
    }
}

impl Session {
    async fn accept(stream: TcpStream, settings: Arc<ServerConfig>) -> io::Result<Self> {
        let endpoint = UnbufferedServerConnection::new(settings).map_err(io::Error::other)?;
        let mut session = Self { stream, tls: TlsSession::new(TlsEndpoint::Server(endpoint))? };
        let mut is_first = true;
        while session.tls.state().is_handshaking() {
            let received = session.stream.recv().await?;
            if received.is_empty() || session.tls.output.is_closed {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            if std::mem::take(&mut is_first) && received[0] != HANDSHAKE {
                let mut respond = Vec::with_capacity(512);
                let mut head = response::Head::new(&mut respond, 400);
                head.constant("Content-Type", "application/xml");
                head.close();
                head.finish_length(SPEAK_TLS.len() as u64);
                session.stream.send(respond, Bytes::from_static(SPEAK_TLS.as_bytes())).await?;
                return Err(io::ErrorKind::InvalidData.into());
            }
            let taken = session.tls.decrypt(&received);
            drop(received);
            let records = match taken {
                Ok(()) => std::mem::take(&mut session.tls.output.sealed),
                Err(_) => session.tls.take_alert(),
            };
            session.send(records).await?;
            taken?;
        }
        Ok(session)
    }

    /// Whether there is no plaintext, but more may come.
    fn must_receive(&self) -> bool {
        self.tls.output.plain.is_empty() && !self.tls.output.is_closed
    }

    /// Waits until there are decrypted bytes, or the client has closed the stream.
    async fn fill(&mut self) -> io::Result<()> {
        while self.must_receive() {
            let received = self.stream.recv().await?;
            self.tls.output.is_closed = received.is_empty();
            self.tls.decrypt(&received)?;
        }
        Ok(())
    }

    async fn recv_into(&mut self, mut buf: SlabBuf, from: usize, to: usize) -> (io::Result<usize>, SlabBuf) {
        // Long runs of records pass through `buf`, which takes far fewer receives than the shared
        // buffers would.
        while self.must_receive() && to - from > self.tls.headroom_bytes() + RECORD_BYTES {
            let start = from + self.tls.headroom_bytes();
            let received;
            (received, buf) = self.stream.recv_into(buf, start, to, false).await;
            match received.and_then(|bytes| {
                self.tls.output.is_closed = bytes == 0;
                self.tls.decrypt_in_place(&mut buf[from..start + bytes])
            }) {
                Ok(0) => {}
                decrypted => return (decrypted, buf),
            }
        }
        let filled = self.fill().await;
        let plain = &mut self.tls.output.plain;
        let bytes = plain.len().min(to - from);
        plain.copy_to_slice(&mut buf[from..from + bytes]);
        if plain.is_empty() {
            // An idle connection keeps no buffer.
            *plain = BytesMut::new();
        }
        (filled.map(|()| bytes), buf)
    }

    async fn send(&mut self, records: Vec<u8>) -> io::Result<()> {
        if records.is_empty() { Ok(()) } else { self.stream.send_bytes(records.into()).await }
    }
}
