//! A client connection as a byte stream, with or without TLS.
//!
//! Both kinds behave alike. In particular, cancelling a receive loses no data. Runs on the
//! accepting core.

use std::{
    io::{self, BufRead, Write},
    net::SocketAddr,
    sync::Arc,
};

use bytes::Bytes;
use rustls::{ServerConfig, ServerConnection};
use stria_config::tls::version_name;
use stria_http::response;
use stria_linux::net::RECORD_BYTES;
use stria_runtime::{RecvBuf, SlabBuf, TcpStream};

use super::ForwardedClient;
use crate::context::access_log::TlsParameters;

/// First byte of a TLS connection: a handshake record.
const HANDSHAKE: u8 = 22;
/// Maximum number of bytes that TLS adds to a record of 16 KiB.
const RECORD_OVERHEAD_BYTES: usize = 32;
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
    tls: ServerConnection,
    /// Decrypted bytes that no receive has taken yet.
    plain: Vec<u8>,
    is_ended: bool,
}

/// A [`Wire`] without its socket. It can move to another core.
pub(super) enum WireState {
    Plain(Option<&'static str>),
    Tls(Box<ServerConnection>),
}

impl WireState {
    /// Continues the connection on `stream`.
    pub fn attach(self, stream: TcpStream) -> Wire {
        match self {
            Self::Plain(version) => Wire::Plain(stream, version),
            Self::Tls(tls) => {
                Wire::Tls(Box::new(Session { stream, tls: *tls, plain: Vec::new(), is_ended: false }))
            }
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
            Self::Tls(session) => Some(version_name(&session.tls)),
        }
    }

    /// The TLS version and cipher suite of the connection; `None` for plain HTTP.
    #[must_use]
    pub fn tls_parameters(&self) -> Option<TlsParameters> {
        let Self::Tls(session) = self else {
            return self.tls_version().map(|version| TlsParameters { version, cipher_suite: None });
        };
        let cipher_suite = session.tls.negotiated_cipher_suite().and_then(|suite| suite.suite().as_str());
        Some(TlsParameters { version: version_name(&session.tls), cipher_suite })
    }

    /// Ends the receive in flight, and returns whether [`Self::detach`] would lose nothing.
    pub(super) async fn cancel_receive(&mut self) -> bool {
        match self {
            Self::Plain(stream, _) => stream.cancel_receive().await,
            Self::Tls(session) => {
                session.plain.is_empty() && !session.is_ended && session.stream.cancel_receive().await
            }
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
                Ok(RecvBuf::owned(std::mem::take(&mut session.plain)))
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
                session.tls.writer().write_all(&head)?;
                // Send the body in slices, so that the encrypted copy stays small.
                for slice in body.chunks(SLICE_BYTES) {
                    session.flush(head.len(), slice).await?;
                }
                if body.is_empty() { session.flush(head.len(), &[]).await } else { Ok(()) }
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
        session.tls.send_close_notify();
        session.flush(0, &[]).await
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
        let mut tls = ServerConnection::new(settings).map_err(io::Error::other)?;
        // The buffer for bytes to encrypt needs no limit: `Wire::send` fills it with one slice at a
        // time.
        tls.set_buffer_limit(None);
        let mut session = Self { stream, tls, plain: Vec::new(), is_ended: false };
        let mut is_first = true;
        while session.tls.is_handshaking() {
            let received = session.stream.recv().await?;
            if received.is_empty() {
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
            let taken = session.take(&received);
            drop(received);
            // Flush even after an error, because the TLS alert tells the client the reason.
            session.flush(0, &[]).await?;
            taken?;
        }
        Ok(session)
    }

    /// Waits until there are decrypted bytes, or the client has closed the stream.
    async fn fill(&mut self) -> io::Result<()> {
        while self.plain.is_empty() && !self.is_ended {
            let received = self.stream.recv().await?;
            self.is_ended = received.is_empty();
            self.take(&received)?;
        }
        Ok(())
    }

    async fn recv_into(&mut self, mut buf: SlabBuf, from: usize, to: usize) -> (io::Result<usize>, SlabBuf) {
        // Long runs of records pass through `buf`, which takes far fewer receives than the shared
        // buffers would. Their plaintext exceeds them by less than a record.
        if self.plain.is_empty() && !self.is_ended && to - from > RECORD_BYTES {
            let received;
            (received, buf) = self.stream.recv_into(buf, from, to, false).await;
            if let Err(error) = received.and_then(|bytes| self.take(&buf[from..from + bytes])) {
                return (Err(error), buf);
            }
        }
        let filled = self.fill().await;
        let take = self.plain.len().min(to - from);
        buf[from..from + take].copy_from_slice(&self.plain[..take]);
        self.plain = self.plain[take..].to_vec();
        (filled.map(|()| take), buf)
    }

    /// Decrypts received bytes into `plain`.
    fn take(&mut self, mut received: &[u8]) -> io::Result<()> {
        while !received.is_empty() {
            // After the client's closing message TLS reads nothing more, and later bytes are
            // dropped.
            if self.tls.read_tls(&mut received)? == 0 {
                break;
            }
            let state = self
                .tls
                .process_new_packets()
                .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
            let mut reader = self.tls.reader();
            // An error only says that there are no bytes, because any other was reported above.
            while let Ok(record @ [_, ..]) = reader.fill_buf() {
                let bytes = record.len();
                if self.plain.is_empty() && !received.is_empty() {
                    self.plain.reserve(bytes + received.len() + RECORD_BYTES);
                }
                self.plain.extend_from_slice(record);
                reader.consume(bytes);
            }
            self.is_ended |= state.peer_has_closed();
        }
        Ok(())
    }

    /// Sends the pending TLS records and then `plain`. `pending_bytes` is a capacity hint.
    async fn flush(&mut self, pending_bytes: usize, plain: &[u8]) -> io::Result<()> {
        let bytes = pending_bytes + plain.len();
        let mut sealed = Vec::with_capacity(bytes + (bytes / RECORD_BYTES + 2) * RECORD_OVERHEAD_BYTES);
        while self.tls.write_tls(&mut sealed)? > 0 {}
        for record in plain.chunks(RECORD_BYTES) {
            // The session allocates each record. Taking it at once keeps that memory in the cache.
            self.tls.writer().write_all(record)?;
            while self.tls.write_tls(&mut sealed)? > 0 {}
        }
        if sealed.is_empty() {
            return Ok(());
        }
        self.stream.send_bytes(sealed.into()).await
    }
}
