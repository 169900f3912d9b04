//! A simulated connection: two streams of bytes, with delays, space for some bytes, and ways to
//! break.
//!
//! Invariant: the bytes of one stream arrive in order. A connection that breaks loses the end of a
//! stream, never something in the middle of it, as TCP does.

use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    future::Future,
    io,
    net::SocketAddr,
    rc::Rc,
};

use bytes::{Buf, Bytes, BytesMut};
use stria_env::sync::{Notify, race};
use stria_rpc::{Reader, Writer, frame::PREAMBLE_BYTES};

use super::{
    SimBuf,
    hardware::{NetworkModel, ns_at_rate},
    net::SimNetwork,
};

/// Number of bytes that a stream holds between its ends, like the buffers of two sockets.
const STREAM_BYTES_MAX: usize = 256 << 10;
/// In the timing mode, the streams of a port take turns with segments of at most this many bytes.
const SEGMENT_BYTES_MAX: usize = 64 << 10;

/// The way in which a stream ends, which its reader sees after the last bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    Closed,
    Reset,
    /// No more data arrives, and the reader is not notified.
    Silence,
}

/// One direction of a connection.
struct Stream {
    network: Rc<SimNetwork>,
    from: SocketAddr,
    to: SocketAddr,
    /// Bytes on their way, each with the time at which it arrives.
    pieces: RefCell<VecDeque<(u64, Bytes)>>,
    last_at_ns: Cell<u64>,
    /// The segments of the timing mode, each as the time of its acknowledgement and its length.
    unacknowledged: RefCell<VecDeque<(u64, usize)>>,
    end: Cell<Option<End>>,
    changed: Notify,
}

/// The end of a stream that writes, and the stream that comes back.
pub(super) struct WireWriter(Rc<Stream>, Rc<Stream>);
/// The end of a stream that reads.
pub(super) struct WireReader(Rc<Stream>);

/// One end of a connection.
pub(super) type WireEnd = (WireReader, WireWriter);

/// A handle with which the network breaks a connection.
pub(super) struct Wire(Rc<Stream>, Rc<Stream>);

/// A connection between two hosts: the end of `a`, the end of `b`, and its handle.
pub(super) fn connection(network: &Rc<SimNetwork>, a: SocketAddr, b: SocketAddr) -> (WireEnd, WireEnd, Wire) {
    let stream = |from, to| {
        Rc::new(Stream {
            network: network.clone(),
            from,
            to,
            pieces: RefCell::default(),
            last_at_ns: Cell::new(0),
            unacknowledged: RefCell::default(),
            end: Cell::new(None),
            changed: Notify::default(),
        })
    };
    let (out, back) = (stream(a, b), stream(b, a));
    let end_of_a = (WireReader(back.clone()), WireWriter(out.clone(), back.clone()));
    let end_of_b = (WireReader(out.clone()), WireWriter(back.clone(), out.clone()));
    (end_of_a, end_of_b, Wire(out, back))
}

impl Stream {
    fn bytes(&self) -> usize {
        self.pieces.borrow().iter().map(|(_, piece)| piece.len()).sum()
    }

    fn finish(&self, end: End) {
        if self.end.get().is_none() || end == End::Reset {
            self.end.set(Some(end));
        }
        self.changed.notify_all();
    }

    /// Ends the stream, and loses some of the bytes on their way.
    fn tear(&self, end: End) {
        let mut pieces = self.pieces.borrow_mut();
        let kept = self.network.world().rng(|rng| rng.below(pieces.len() as u64 + 1)) as usize;
        pieces.truncate(kept);
        drop(pieces);
        self.finish(end);
    }

    /// Puts bytes on their way, in pieces divided at random.
    fn push(&self, mut bytes: Bytes) {
        let network = &self.network;
        while !bytes.is_empty() {
            let piece = network.world().rng(|rng| match rng.below(4) {
                0 => rng.between(1, bytes.len() as u64 + 1) as usize,
                _ => bytes.len(),
            });
            let at_ns = self.last_at_ns.get().max(network.arrival_ns());
            self.last_at_ns.set(at_ns);
            network.world().note(at_ns, piece as u64);
            self.pieces.borrow_mut().push_back((at_ns, bytes.split_to(piece)));
        }
        self.changed.notify_all();
    }

    /// Sends one segment of at most `room` bytes in the timing mode, unless the window is full.
    /// Returns the time at which the writer may try the next.
    fn send_segment(&self, model: NetworkModel, bytes: &mut impl Buf, room: usize) -> u64 {
        let world = self.network.world();
        let mut unacknowledged = self.unacknowledged.borrow_mut();
        unacknowledged.retain(|(at_ns, _)| *at_ns > world.now_ns());
        let in_flight: usize = unacknowledged.iter().map(|(_, length)| length).sum();
        let window = model.socket_buffer_bytes as usize - in_flight;
        if window == 0 {
            return unacknowledged[0].0;
        }
        let length = bytes.remaining().min(room).min(window).min(SEGMENT_BYTES_MAX);
        let service_ns = ns_at_rate(length as u64, model.bytes_per_s);
        let sent_ns = self.network.reserve_ports(self.from, self.to, service_ns);
        unacknowledged.push_back((sent_ns + model.round_trip_ns, length));
        self.pieces.borrow_mut().push_back((sent_ns + model.round_trip_ns / 2, bytes.copy_to_bytes(length)));
        world.charge_transfer(length);
        self.changed.notify_all();
        sent_ns
    }

    /// The next piece when it has arrived, at most `bytes_max` bytes of it; empty at the end of the
    /// stream.
    async fn next(&self, bytes_max: usize) -> io::Result<Bytes> {
        let world = self.network.world();
        loop {
            let (changed, healed) = (self.changed.notified(), self.network.changed());
            let first_ns = self.pieces.borrow().front().map(|(at_ns, _)| *at_ns);
            let is_cut = self.network.is_cut(self.from, self.to);
            match (first_ns, self.end.get()) {
                _ if is_cut => {
                    race(changed, healed).await;
                }
                (Some(at_ns), _) if at_ns <= world.now_ns() => return Ok(self.pop(bytes_max)),
                (Some(at_ns), _) => {
                    race(changed, world.sleep_until(at_ns)).await;
                }
                (None, Some(End::Closed)) => return Ok(Bytes::new()),
                (None, Some(End::Reset)) => return Err(io::ErrorKind::ConnectionReset.into()),
                (None, Some(End::Silence) | None) => changed.await,
            }
        }
    }

    fn pop(&self, bytes_max: usize) -> Bytes {
        let mut pieces = self.pieces.borrow_mut();
        let (at_ns, mut piece) = pieces.pop_front().expect("the caller saw it");
        let rest = piece.split_off(piece.len().min(bytes_max));
        if !rest.is_empty() {
            pieces.push_front((at_ns, rest));
        }
        drop(pieces);
        self.network.world().charge_transfer(piece.len());
        self.changed.notify_all();
        piece
    }
}

impl Wire {
    /// Resets the connection. If it is half-open, one end notices only when it writes.
    pub(super) fn reset(&self, is_half_open: bool) {
        self.0.tear(if is_half_open { End::Silence } else { End::Reset });
        self.1.tear(End::Reset);
    }

    /// Whether an end of the connection is at `host`.
    pub(super) fn is_at(&self, host: SocketAddr) -> bool {
        self.0.from == host || self.0.to == host
    }

    /// Whether neither end is in use any more.
    pub(super) fn is_over(&self) -> bool {
        Rc::strong_count(&self.0) == 1
    }
}

impl Reader<SimBuf> for WireReader {
    async fn read(&mut self, to: &mut BytesMut) -> io::Result<usize> {
        let piece = self.0.next(usize::MAX).await?;
        to.extend_from_slice(&piece);
        Ok(piece.len())
    }

    async fn fill(&mut self, mut buf: SimBuf, mut from: usize) -> (io::Result<()>, SimBuf) {
        while from < buf.len() {
            match self.0.next(buf.len() - from).await {
                Ok(piece) if piece.is_empty() => return (Err(io::ErrorKind::UnexpectedEof.into()), buf),
                Ok(piece) => {
                    buf[from..from + piece.len()].copy_from_slice(&piece);
                    from += piece.len();
                }
                Err(error) => return (Err(error), buf),
            }
        }
        if buf.len() > PREAMBLE_BYTES && self.0.network.corrupts_attachment() {
            buf[from / 2] ^= 1;
        }
        (Ok(()), buf)
    }
}

impl Writer for WireWriter {
    fn write(&mut self, head: Bytes, body: Bytes) -> impl Future<Output = io::Result<()>> {
        let (out, back) = (self.0.clone(), self.1.clone());
        async move {
            let mut bytes = head.chain(body);
            let world = out.network.world();
            let model = world.network_model();
            let bytes_max = model.map_or(STREAM_BYTES_MAX, |model| model.socket_buffer_bytes as usize);
            while bytes.has_remaining() {
                let (changed, healed) = (out.changed.notified(), out.network.changed());
                if out.end.get().is_some() {
                    // The other end does not know this connection any more, and says so.
                    back.finish(End::Reset);
                    return Err(io::ErrorKind::ConnectionReset.into());
                }
                let room = bytes_max.saturating_sub(out.bytes());
                // Without acknowledgements on the way back nothing makes space.
                if room == 0 || (out.bytes() > 0 && out.network.is_cut(out.to, out.from)) {
                    race(changed, healed).await;
                    continue;
                }
                if let Some(model) = model {
                    world.sleep_until(out.send_segment(model, &mut bytes, room)).await;
                    continue;
                }
                out.push(bytes.copy_to_bytes(room.min(bytes.remaining())));
                out.network.inject_faults();
            }
            Ok(())
        }
    }
}

impl Drop for WireWriter {
    fn drop(&mut self) {
        self.0.finish(End::Closed);
    }
}

impl Drop for WireReader {
    fn drop(&mut self) {
        // Writing to a connection whose reader is gone causes a reset.
        self.0.finish(End::Reset);
    }
}
