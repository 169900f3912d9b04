//! One end of a TLS connection, without I/O. It uses the unbuffered API of rustls, which decrypts
//! records in the buffer into which they were received.

use std::io;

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

/// Returns the length of the records that carry `plain_bytes`.
pub(super) fn sealed_bytes(plain_bytes: usize) -> usize {
    plain_bytes + plain_bytes.div_ceil(RECORD_BYTES) * RECORD_OVERHEAD_BYTES
}

/// The state of the protocol at either end.
pub(super) enum TlsEndpoint {
    Client(UnbufferedClientConnection),
    Server(UnbufferedServerConnection),
}

/// A TLS connection and the bytes that wait on both sides of it.
pub(super) struct TlsSession {
    endpoint: TlsEndpoint,
    /// Received bytes that do not yet form a whole record or handshake message.
    incomplete: Vec<u8>,
    pub(super) output: TlsOutput,
}

/// The results of a [`TlsSession`] that its caller has not taken yet.
#[derive(Default)]
pub(super) struct TlsOutput {
    /// Records to send.
    pub(super) sealed: Vec<u8>,
    /// Decrypted bytes.
    pub(super) plain: BytesMut,
    /// Whether the other end has closed the stream.
    pub(super) is_closed: bool,
}

/// The application's side of one call into the protocol. Both slices shrink as they are used.
#[derive(Default)]
struct Plaintext<'a> {
    /// Bytes to encrypt.
    source: &'a [u8],
    /// Space for decrypted bytes. The excess goes to [`TlsOutput::plain`].
    destination: &'a mut [u8],
}

impl TlsSession {
    /// Starts the handshake.
    pub(super) fn new(endpoint: TlsEndpoint) -> io::Result<Self> {
        let mut session = Self { endpoint, incomplete: Vec::new(), output: TlsOutput::default() };
        session.decrypt(&[])?;
        Ok(session)
    }

    pub(super) fn state(&self) -> &CommonState {
        match &self.endpoint {
            TlsEndpoint::Client(client) => client,
            TlsEndpoint::Server(server) => server,
        }
    }

    /// Appends one record to [`TlsOutput::sealed`].
    pub(super) fn encrypt(&mut self, source: &[u8]) -> io::Result<()> {
        let mut plaintext = Plaintext { source, ..Plaintext::default() };
        let mut incomplete = std::mem::take(&mut self.incomplete);
        let consumed = self.process(&mut incomplete, &mut plaintext)?;
        assert_eq!(consumed, 0, "every whole record was processed when it arrived");
        self.incomplete = incomplete;
        if plaintext.source.is_empty() { Ok(()) } else { Err(io::ErrorKind::BrokenPipe.into()) }
    }

    /// Decrypts the next received bytes into [`TlsOutput::plain`].
    pub(super) fn decrypt(&mut self, received: &[u8]) -> io::Result<()> {
        let mut records = std::mem::take(&mut self.incomplete);
        records.extend_from_slice(received);
        let consumed = self.process(&mut records, &mut Plaintext::default())?;
        self.incomplete = records[consumed..].to_vec();
        Ok(())
    }

    /// Returns the number of bytes that [`Self::decrypt_into`] needs before the received ones.
    pub(super) fn headroom_bytes(&self) -> usize {
        self.incomplete.len()
    }

    /// Like [`Self::decrypt`], but fills `destination` first, and returns the number of bytes put
    /// there. `received` begins with [headroom](Self::headroom_bytes), and is overwritten.
    pub(super) fn decrypt_into(&mut self, received: &mut [u8], destination: &mut [u8]) -> io::Result<usize> {
        assert!(self.output.plain.is_empty(), "earlier bytes come first");
        received[..self.incomplete.len()].copy_from_slice(&self.incomplete);
        let capacity = destination.len();
        let mut plaintext = Plaintext { destination, ..Plaintext::default() };
        let consumed = self.process(received, &mut plaintext)?;
        self.incomplete = received[consumed..].to_vec();
        Ok(capacity - plaintext.destination.len())
    }

    /// Runs the protocol until it needs more bytes than `received`. Returns how many it consumed.
    fn process(&mut self, received: &mut [u8], plaintext: &mut Plaintext<'_>) -> io::Result<usize> {
        let mut consumed = 0;
        loop {
            let received = &mut received[consumed..];
            let step = match &mut self.endpoint {
                TlsEndpoint::Client(client) => {
                    self.output.step(client.process_tls_records(received), plaintext)
                }
                TlsEndpoint::Server(server) => {
                    self.output.step(server.process_tls_records(received), plaintext)
                }
            }?;
            consumed += step.consumed_bytes;
            if step.is_last {
                return Ok(consumed);
            }
        }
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
            ConnectionState::ReadTraffic(mut traffic) => {
                while let Some(record) = traffic.next_record().transpose().map_err(invalid)? {
                    step.consumed_bytes += record.discard;
                    let copied = io::Write::write(&mut plaintext.destination, record.payload)?;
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
                    match traffic.encrypt(source, &mut self.sealed[start..]) {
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
            ConnectionState::PeerClosed | ConnectionState::Closed => {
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
    use std::io::{Read, Write};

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
            let bytes = server.decrypt_into(&mut received, &mut destination).unwrap();
            plain.extend(destination[..bytes].iter().chain(&server.output.plain.split()));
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
        for piece_bytes in [7, 1_000, 1 << 20] {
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
                server.encrypt(b"reply").unwrap();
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
        }
    }
}
