//! TLS on a data core's connection to another host.

use std::{cell::RefCell, io, rc::Rc};

use bytes::{Buf, Bytes, BytesMut};
use stria_env::Env;
use stria_peer::{
    identity::{self, Identity},
    trust::{CertificateId, TrustGrant},
};
use stria_rpc::{Reader, Writer};
use stria_runtime::{SlabBuf, TcpReceiver, TcpSender, TcpStream};

use super::{
    Link,
    tls_session::{RECORD_BYTES, TlsEndpoint, TlsSession, sealed_bytes},
};
use crate::env::LinuxEnv;

/// The most bytes of an attachment in one send or receive. It is small because no memory budget
/// covers the encrypted copy.
const SLICE_BYTES: usize = 256 << 10;

/// Performs the TLS handshake and wraps the connection for RPC. The peer must be trusted, and
/// the connection fails once it no longer is.
pub(super) async fn secure(
    env: &LinuxEnv,
    identity: &Identity,
    mut stream: TcpStream,
    endpoint: TlsEndpoint,
) -> io::Result<Link> {
    let mut session = TlsSession::new(endpoint)?;
    loop {
        stream.send_bytes(std::mem::take(&mut session.output.sealed).into()).await?;
        if !session.state().is_handshaking() {
            break;
        }
        let received = stream.recv().await?;
        if received.is_empty() || session.output.is_closed {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        session.decrypt(&received)?;
    }
    let host = session.state().peer_certificates().and_then(identity::certified_host);
    let host = host.ok_or(io::ErrorKind::PermissionDenied)?.0;
    let certificate = CertificateId::of(session.state().peer_certificates());
    let grant =
        certificate.and_then(|it| identity.trusted.grant_of(it)).ok_or(io::ErrorKind::PermissionDenied)?;
    let (sender, receiver) = stream.into_halves();
    let session = Rc::new(RefCell::new(session));
    let reader = TlsReader { env: env.clone(), receiver, session: session.clone(), host, grant };
    Ok(stria_rpc::open(env, reader, TlsWriter { sender, session }))
}

struct TlsReader {
    env: LinuxEnv,
    receiver: TcpReceiver,
    session: Rc<RefCell<TlsSession>>,
    host: u16,
    grant: TrustGrant,
}

impl TlsReader {
    /// Whether there is no plaintext, but more may come.
    fn must_receive(&self) -> bool {
        let output = &self.session.borrow().output;
        output.plain.is_empty() && !output.is_closed
    }

    /// Receives once into a shared buffer. The plaintext stays in the session.
    async fn receive(&mut self) -> io::Result<()> {
        let received = self.receiver.recv().await?;
        let mut session = self.session.borrow_mut();
        session.output.is_closed |= received.is_empty();
        session.decrypt(&received)
    }

    /// Receives once, and returns the number of bytes that it has decrypted into `destination`.
    /// Long attachments pass through an I/O buffer if one is free, which takes fewer receives.
    async fn receive_into(&mut self, destination: &mut [u8]) -> io::Result<usize> {
        let start = self.session.borrow().headroom_bytes();
        let end = sealed_bytes(destination.len()).min(SLICE_BYTES);
        let Some(records) = (start + RECORD_BYTES < end).then(|| self.env.buf(end)).flatten() else {
            return self.receive().await.map(|()| 0);
        };
        match self.receiver.recv_into(records, start, end, false).await {
            (Ok(0), _) => Err(io::ErrorKind::UnexpectedEof.into()),
            (received, mut records) => {
                self.session.borrow_mut().decrypt_into(&mut records[..start + received?], destination)
            }
        }
    }

    async fn read_exact(&mut self, mut destination: &mut [u8]) -> io::Result<()> {
        while !destination.is_empty() {
            let filled = if self.must_receive() {
                self.receive_into(destination).await?
            } else {
                let plain = &mut self.session.borrow_mut().output.plain;
                if plain.is_empty() {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                let bytes = plain.len().min(destination.len());
                plain.copy_to_slice(&mut destination[..bytes]);
                bytes
            };
            destination = &mut destination[filled..];
        }
        Ok(())
    }
}

impl Reader<SlabBuf> for TlsReader {
    async fn read(&mut self, to: &mut BytesMut) -> io::Result<usize> {
        while self.must_receive() {
            self.receive().await?;
        }
        if !self.grant.is_valid() {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let plain = std::mem::take(&mut self.session.borrow_mut().output.plain);
        to.extend_from_slice(&plain);
        Ok(plain.len())
    }

    async fn fill(&mut self, mut buf: SlabBuf, from: usize) -> (io::Result<()>, SlabBuf) {
        (self.read_exact(&mut buf[from..]).await, buf)
    }

    fn host(&self) -> Option<u16> {
        Some(self.host)
    }
}

struct TlsWriter {
    sender: TcpSender,
    session: Rc<RefCell<TlsSession>>,
}

impl Writer for TlsWriter {
    async fn write(&mut self, mut head: Bytes, mut body: Bytes) -> io::Result<()> {
        while !head.is_empty() || !body.is_empty() {
            let of_head = head.split_to(head.len().min(SLICE_BYTES));
            let of_body = body.split_to(if head.is_empty() { body.len().min(SLICE_BYTES) } else { 0 });
            let records = self.session.borrow_mut().encrypt(&of_head, &of_body)?;
            self.sender.send(records, Bytes::new()).await?;
        }
        Ok(())
    }
}
