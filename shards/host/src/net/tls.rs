//! TLS on a data core's connection to another node.

use std::{
    cell::RefCell,
    io::{self, BufRead, Read, Write},
    rc::Rc,
};

use bytes::{Buf, Bytes, BytesMut};
use rustls::Connection;
use stria_peer::identity;
use stria_rpc::{Reader, Writer};
use stria_runtime::{SlabBuf, TcpReceiver, TcpSender, TcpStream};

use super::Link;
use crate::env::LinuxEnv;

/// Bytes encrypted per step. It is small because no memory budget covers the encrypted copy.
const SLICE_BYTES: usize = 128 << 10;
/// The most plaintext that one TLS record holds.
const RECORD_BYTES: usize = 16 << 10;

/// Performs the TLS handshake and wraps the connection for RPC.
pub(super) async fn secure(
    env: &LinuxEnv,
    mut stream: TcpStream,
    mut session: Connection,
) -> io::Result<Link> {
    session.set_buffer_limit(None);
    // The other end may send its first frame together with the end of its handshake.
    let mut plain = BytesMut::new();
    loop {
        let mut sealed = Vec::new();
        take_records(&mut session, &mut sealed)?;
        if !sealed.is_empty() {
            stream.send_bytes(sealed.into()).await?;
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

/// Hands the start of `received` to the session and decrypts the records that it completes. Returns
/// the number of bytes consumed, and whether the other end has closed the stream.
fn feed(session: &mut Connection, mut received: &[u8]) -> io::Result<(usize, bool)> {
    let consumed = session.read_tls(&mut received)?;
    let state =
        session.process_new_packets().map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
    Ok((consumed, consumed == 0 || state.peer_has_closed()))
}

/// Moves all of the session's decrypted bytes to `plain`.
fn take_plaintext(session: &mut Connection, plain: &mut BytesMut) {
    let mut reader = session.reader();
    // An error only says that there are no bytes, because `feed` has reported any other.
    while let Ok(chunk @ [_, ..]) = reader.fill_buf() {
        plain.extend_from_slice(chunk);
        let bytes = chunk.len();
        reader.consume(bytes);
    }
}

/// Decrypts received bytes into `plain`. Returns whether the other end has closed the stream.
fn decrypt(session: &mut Connection, mut received: &[u8], plain: &mut BytesMut) -> io::Result<bool> {
    while !received.is_empty() {
        let (consumed, is_over) = feed(session, received)?;
        take_plaintext(session, plain);
        if is_over {
            return Ok(true);
        }
        received.advance(consumed);
    }
    Ok(false)
}

/// Decrypts the received bytes in `buf`, and overwrites the start of `buf` with their
/// plaintext. Returns the length of that, and whether the other end has closed the stream.
///
/// A record that began in an earlier receive can make the plaintext longer than the bytes consumed.
/// The excess, which is less than a record, waits in the session so that it overwrites nothing. It
/// goes to `overflow` at the end.
fn decrypt_in_place(
    session: &mut Connection,
    buf: &mut [u8],
    overflow: &mut BytesMut,
) -> io::Result<(usize, bool)> {
    let (mut read_at, mut write_at, mut is_over) = (0, 0, false);
    while read_at < buf.len() && !is_over {
        let consumed;
        (consumed, is_over) = feed(session, &buf[read_at..])?;
        read_at += consumed;
        // An error only says that there are no bytes, because `feed` has reported any other.
        write_at += session.reader().read(&mut buf[write_at..read_at]).unwrap_or(0);
    }
    take_plaintext(session, overflow);
    Ok((write_at, is_over))
}

/// Moves the TLS records that are ready to send to `sealed`.
fn take_records(session: &mut Connection, sealed: &mut Vec<u8>) -> io::Result<()> {
    while session.wants_write() {
        session.write_tls(sealed)?;
    }
    Ok(())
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
    /// Receives once into a shared buffer, and appends the plaintext to `plain`. Returns whether
    /// the other end has closed the stream.
    async fn receive(
        receiver: &mut TcpReceiver,
        session: &RefCell<Connection>,
        plain: &mut BytesMut,
    ) -> io::Result<bool> {
        let received = receiver.recv().await?;
        Ok(received.is_empty() || decrypt(&mut session.borrow_mut(), &received, plain)?)
    }
}

impl Reader<SlabBuf> for TlsReader {
    async fn read(&mut self, to: &mut BytesMut) -> io::Result<usize> {
        let before = to.len();
        to.extend_from_slice(&std::mem::take(&mut self.plain));
        while to.len() == before && !self.is_over {
            self.is_over = Self::receive(&mut self.receiver, &self.session, to).await?;
        }
        Ok(to.len() - before)
    }

    async fn fill(&mut self, mut buf: SlabBuf, mut from: usize) -> (io::Result<()>, SlabBuf) {
        let to = buf.len();
        loop {
            let early = self.plain.len().min(to - from);
            self.plain.copy_to_slice(&mut buf[from..from + early]);
            from += early;
            if from == to {
                return (Ok(()), buf);
            }
            if self.is_over {
                return (Err(io::ErrorKind::UnexpectedEof.into()), buf);
            }
            // Completing a record through a short rest of `buf` could take very many receives.
            let outcome = if to - from < RECORD_BYTES {
                Self::receive(&mut self.receiver, &self.session, &mut self.plain)
                    .await
                    .map(|is_over| (0, is_over))
            } else {
                let received;
                (received, buf) = self.receiver.recv_into(buf, from, to, false).await;
                received.and_then(|bytes| match &mut buf[from..from + bytes] {
                    [] => Ok((0, true)),
                    received => decrypt_in_place(&mut self.session.borrow_mut(), received, &mut self.plain),
                })
            };
            match outcome {
                Ok((bytes, is_over)) => (from, self.is_over) = (from + bytes, is_over),
                Err(error) => return (Err(error), buf),
            }
        }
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
        let mut left = head.len() + body.len();
        let mut sealed = Vec::new();
        for record in head.chunks(RECORD_BYTES).chain(body.chunks(RECORD_BYTES)) {
            if sealed.is_empty() {
                let bytes = left.min(SLICE_BYTES + RECORD_BYTES);
                sealed.reserve(bytes + bytes / 256 + 256);
            }
            // The session allocates each record. Taking it at once keeps that memory in the cache.
            self.session.borrow_mut().writer().write_all(record)?;
            take_records(&mut self.session.borrow_mut(), &mut sealed)?;
            left -= record.len();
            if sealed.len() >= SLICE_BYTES || left == 0 {
                self.sender.send(std::mem::take(&mut sealed), Bytes::new()).await?;
            }
        }
        Ok(())
    }
}
