//! One end of a TLS connection, without I/O. It uses the unbuffered API of rustls, which decrypts
//! records in the buffer into which they were received.

use std::io::{self, Write};

use bytes::BytesMut;
use rustls::{
    CommonState,
    client::UnbufferedClientConnection,
    server::UnbufferedServerConnection,
    unbuffered::{ConnectionState, EncodeError, EncryptError, UnbufferedStatus},
};

/// The plaintext of one record, in bytes. It is a little below the limit of 16 KiB, so that few
/// records of a chunk start at a page boundary. rustls copies each to 5 bytes after such a
/// boundary, and at that distance `rep movsb` is about ten times slower on AMD's Zen processors.
pub const RECORD_BYTES: usize = (16 << 10) - 64;
/// The bytes that TLS 1.3 adds to a record: header, content type and tag (RFC 8446, section 5.2).
const RECORD_OVERHEAD_BYTES: usize = 5 + 1 + 16;
/// Space for the longer records of TLS 1.2, or for an alert.
const SPARE_BYTES: usize = 256;

/// Returns the length of the records that carry `plain_bytes`.
pub(super) fn sealed_bytes(plain_bytes: usize) -> usize {
    plain_bytes + plain_bytes.div_ceil(RECORD_BYTES) * RECORD_OVERHEAD_BYTES
}

/// The state of the protocol at either end.
pub enum TlsEndpoint {
    /// The end that has connected.
    Client(UnbufferedClientConnection),
    /// The end that has accepted.
    Server(UnbufferedServerConnection),
}

/// A TLS connection and the bytes that wait on both sides of it.
pub struct TlsSession {
    endpoint: TlsEndpoint,
    /// Received bytes that do not yet form a whole record or handshake message.
    incomplete: Vec<u8>,
    has_failed: bool,
    /// The results that wait for the caller.
    pub output: TlsOutput,
}

/// The results of a [`TlsSession`] that its caller has not taken yet.
#[derive(Default)]
pub struct TlsOutput {
    /// Records to send.
    pub sealed: Vec<u8>,
    /// Decrypted bytes.
    pub plain: BytesMut,
    /// Whether the other end has closed the stream.
    pub is_closed: bool,
    has_close_notify: bool,
}

/// The application's side of one call into the protocol. Both slices shrink as they are used.
#[derive(Default)]
struct Plaintext<'a> {
    /// Bytes to encrypt.
    source: &'a [u8],
    /// Space for decrypted bytes. The excess goes to [`TlsOutput::plain`].
    destination: &'a mut [u8],
    /// Whether `close_notify` is to follow the source.
    is_closing: bool,
    /// Whether the destination grows by the bytes that a step consumes.
    is_in_place: bool,
}

impl TlsSession {
    /// Starts the handshake.
    pub fn new(endpoint: TlsEndpoint) -> io::Result<Self> {
        let mut session =
            Self { endpoint, incomplete: Vec::new(), has_failed: false, output: TlsOutput::default() };
        session.decrypt(&[])?;
        Ok(session)
    }

    /// Returns what the handshake has established.
    pub fn state(&self) -> &CommonState {
        match &self.endpoint {
            TlsEndpoint::Client(client) => client,
            TlsEndpoint::Server(server) => server,
        }
    }

    /// Returns the records of `head` and `body`, after any that the protocol has queued.
    pub fn encrypt(&mut self, head: &[u8], body: &[u8]) -> io::Result<Vec<u8>> {
        self.output.sealed.reserve(sealed_bytes(head.len()) + sealed_bytes(body.len()) + SPARE_BYTES);
        for source in head.chunks(RECORD_BYTES).chain(body.chunks(RECORD_BYTES)) {
            self.send(Plaintext { source, ..Plaintext::default() })?;
        }
        Ok(std::mem::take(&mut self.output.sealed))
    }

    /// Returns the queued records and the alert `close_notify`.
    pub fn close(&mut self) -> io::Result<Vec<u8>> {
        self.send(Plaintext { is_closing: true, ..Plaintext::default() })?;
        Ok(std::mem::take(&mut self.output.sealed))
    }

    /// Returns the records that are queued after a failure. They tell the other end its reason.
    pub fn take_alert(&mut self) -> Vec<u8> {
        // The protocol yields the alert, and then fails again.
        let _ = self.process(&mut [], &mut Plaintext::default());
        std::mem::take(&mut self.output.sealed)
    }

    fn send(&mut self, mut plaintext: Plaintext<'_>) -> io::Result<()> {
        let mut incomplete = std::mem::take(&mut self.incomplete);
        let consumed = self.process(&mut incomplete, &mut plaintext)?;
        incomplete.drain(..consumed);
        self.incomplete = incomplete;
        if plaintext.source.is_empty() { Ok(()) } else { Err(io::ErrorKind::BrokenPipe.into()) }
    }

    /// Decrypts the next received bytes into [`TlsOutput::plain`].
    pub fn decrypt(&mut self, received: &[u8]) -> io::Result<()> {
        let mut records = std::mem::take(&mut self.incomplete);
        records.extend_from_slice(received);
        let consumed = self.process(&mut records, &mut Plaintext::default())?;
        self.keep_incomplete(&records[consumed..]);
        Ok(())
    }

    /// Returns the number of bytes that [`Self::decrypt_into`] needs before the received ones.
    pub fn headroom_bytes(&self) -> usize {
        self.incomplete.len()
    }

    /// Like [`Self::decrypt`], but fills `destination` first, and returns the number of bytes put
    /// there. `received` begins with [headroom](Self::headroom_bytes), and is overwritten.
    pub fn decrypt_into(&mut self, received: &mut [u8], destination: &mut [u8]) -> io::Result<usize> {
        assert!(self.output.plain.is_empty(), "earlier bytes come first");
        received[..self.incomplete.len()].copy_from_slice(&self.incomplete);
        let capacity = destination.len();
        let mut plaintext = Plaintext { destination, ..Plaintext::default() };
        let consumed = self.process(received, &mut plaintext)?;
        self.keep_incomplete(&received[consumed..]);
        Ok(capacity - plaintext.destination.len())
    }

    /// Like [`Self::decrypt_into`], but moves the plaintext to the start of `received`.
    pub fn decrypt_in_place(&mut self, received: &mut [u8]) -> io::Result<usize> {
        assert!(self.output.plain.is_empty(), "earlier bytes come first");
        received[..self.incomplete.len()].copy_from_slice(&self.incomplete);
        let (mut consumed, mut filled) = (0, 0);
        loop {
            // A record is longer than its plaintext, so the consumed bytes have space for that.
            let (done, rest) = received.split_at_mut(consumed);
            let mut plaintext =
                Plaintext { destination: &mut done[filled..], is_in_place: true, ..Plaintext::default() };
            let step = self.step(rest, &mut plaintext)?;
            filled = consumed - plaintext.destination.len();
            consumed += step.consumed_bytes;
            if step.is_last {
                self.keep_incomplete(&received[consumed..]);
                return Ok(filled);
            }
        }
    }

    fn keep_incomplete(&mut self, bytes: &[u8]) {
        // Bytes after `close_notify` are never consumed.
        self.incomplete = if self.output.has_close_notify { Vec::new() } else { bytes.to_vec() };
    }

    /// Runs the protocol until it needs more bytes than `received`. Returns how many it consumed.
    fn process(&mut self, received: &mut [u8], plaintext: &mut Plaintext<'_>) -> io::Result<usize> {
        let mut consumed = 0;
        loop {
            let step = self.step(&mut received[consumed..], plaintext)?;
            consumed += step.consumed_bytes;
            if step.is_last {
                return Ok(consumed);
            }
        }
    }

    fn step(&mut self, received: &mut [u8], plaintext: &mut Plaintext<'_>) -> io::Result<TlsStep> {
        // After a failure, rustls may refer to received bytes that are gone.
        if self.has_failed && !self.state().wants_write() {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let step = match &mut self.endpoint {
            TlsEndpoint::Client(client) => self.output.step(client.process_tls_records(received), plaintext),
            TlsEndpoint::Server(server) => self.output.step(server.process_tls_records(received), plaintext),
        };
        self.has_failed |= step.is_err();
        step
    }
}

struct TlsStep {
    consumed_bytes: usize,
    is_last: bool,
}

impl TlsOutput {
    /// Does what the protocol asks for in `status`.
    fn step<D>(
        &mut self,
        status: UnbufferedStatus<'_, '_, D>,
        plaintext: &mut Plaintext<'_>,
    ) -> io::Result<TlsStep> {
        let invalid = |error| io::Error::new(io::ErrorKind::InvalidData, error);
        let mut step = TlsStep { consumed_bytes: status.discard, is_last: false };
        let start = self.sealed.len();
        match status.state.map_err(invalid)? {
            // The next step has space for the record.
            ConnectionState::ReadTraffic(_) if plaintext.is_in_place && status.discard > 0 => {}
            ConnectionState::ReadTraffic(mut traffic) => {
                while let Some(record) = traffic.next_record().transpose().map_err(invalid)? {
                    step.consumed_bytes += record.discard;
                    let is_next = self.plain.is_empty();
                    let copied = if is_next { plaintext.destination.write(record.payload)? } else { 0 };
                    self.plain.extend_from_slice(&record.payload[copied..]);
                }
            }
            ConnectionState::EncodeTlsData(mut message) => {
                while let Err(error) = message.encode(&mut self.sealed[start..]) {
                    let EncodeError::InsufficientSize(size) = error else {
                        return Err(io::Error::other(error));
                    };
                    self.sealed.resize(start + size.required_size, 0);
                }
            }
            ConnectionState::TransmitTlsData(transmit) => transmit.done(),
            ConnectionState::WriteTraffic(mut traffic) => {
                let source = std::mem::take(&mut plaintext.source);
                self.sealed.resize(start + sealed_bytes(source.len()), 0);
                let written = loop {
                    let written = match plaintext.is_closing {
                        true => traffic.queue_close_notify(&mut self.sealed[start..]),
                        false => traffic.encrypt(source, &mut self.sealed[start..]),
                    };
                    match written {
                        // A key update may precede the record.
                        Err(EncryptError::InsufficientSize(size)) => {
                            self.sealed.resize(start + size.required_size, 0)
                        }
                        written => break written.map_err(io::Error::other)?,
                    }
                };
                self.sealed.truncate(start + written);
                step.is_last = true;
            }
            ConnectionState::BlockedHandshake => step.is_last = true,
            // A client may close its side, and still wait for the response.
            ConnectionState::PeerClosed => (self.is_closed, self.has_close_notify) = (true, true),
            ConnectionState::Closed => {
                self.is_closed = true;
                step.is_last = true;
            }
            _ => return Err(io::ErrorKind::InvalidData.into()),
        }
        Ok(step)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use rustls::{CipherSuite, ClientConnection};
    use stria_base::Secret;
    use stria_peer::identity::{Identity, any_peer_server_name};
    use stria_placement::HostId;

    use super::*;

    /// Passes all pending records both ways, in receives of `piece_bytes`. Returns the plaintext
    /// that the server got.
    fn exchange(client: &mut ClientConnection, server: &mut TlsSession, piece_bytes: usize) -> Vec<u8> {
        let (mut records, mut plain) = (Vec::new(), Vec::new());
        while client.write_tls(&mut records).unwrap() > 0 {}
        for piece in records.chunks(piece_bytes) {
            let mut received = [&vec![0; server.headroom_bytes()], piece].concat();
            let mut destination = [0; 5_000];
            if piece.len() % 2 == 0 {
                let bytes = server.decrypt_into(&mut received, &mut destination).unwrap();
                plain.extend(destination[..bytes].iter().chain(&server.output.plain.split()));
            } else {
                let bytes = server.decrypt_in_place(&mut received).unwrap();
                plain.extend(&received[..bytes]);
            }
        }
        let mut records = &std::mem::take(&mut server.output.sealed)[..];
        while !records.is_empty() {
            client.read_tls(&mut records).unwrap();
            client.process_new_packets().unwrap();
        }
        plain
    }

    #[test]
    fn split_records_and_key_updates_lose_nothing_and_a_flipped_bit_is_refused() {
        let identity = Identity::new(HostId(7), &Secret("secret".into()));
        let message: Vec<u8> = (0..40_000u32).map(|at| (at % 251) as u8).collect();
        for piece_bytes in [7, 1_000, 33_333, 1 << 20] {
            let mut client = ClientConnection::new(identity.client.clone(), any_peer_server_name()).unwrap();
            let server = UnbufferedServerConnection::new(identity.server.clone()).unwrap();
            let mut server = TlsSession::new(TlsEndpoint::Server(server)).unwrap();
            exchange(&mut client, &mut server, piece_bytes);
            exchange(&mut client, &mut server, piece_bytes);
            assert_eq!(
                client.negotiated_cipher_suite().unwrap().suite(),
                CipherSuite::TLS13_AES_128_GCM_SHA256
            );
            for _ in 0..3 {
                client.refresh_traffic_keys().unwrap();
                client.writer().write_all(&message).unwrap();
                assert!(exchange(&mut client, &mut server, piece_bytes) == message);
                server.output.sealed = server.encrypt(b"re", b"ply").unwrap();
                exchange(&mut client, &mut server, piece_bytes);
                let mut reply = [0; 5];
                client.reader().read_exact(&mut reply).unwrap();
                assert_eq!(&reply, b"reply");
            }
            let mut record = Vec::new();
            client.writer().write_all(b"request").unwrap();
            client.write_tls(&mut record).unwrap();
            record[8] ^= 1;
            assert_eq!(server.decrypt(&record).unwrap_err().kind(), io::ErrorKind::InvalidData);
            client.read_tls(&mut &server.take_alert()[..]).unwrap();
            assert!(matches!(client.process_new_packets(), Err(rustls::Error::AlertReceived(_))));
        }
    }
}
