//! Reads a request body: removes the HTTP framing and the aws-chunked encoding, and enforces
//! lengths.
//!
//! The end of the body is reported only after the declared length, the last chunk with its
//! signature, and the trailers have been verified. A handler that commits only then never stores a
//! body that the client did not send. The handler verifies the digests itself (`BodyHasher`). Runs
//! on the accepting core.

use std::{io, rc::Rc};

use bytes::Bytes;
use stria_base::limits::{BODY_BYTES_PER_SECOND_MIN, BODY_RATE_WINDOW_MS};
use stria_hashlanes::Sha256Span;
use stria_http::{BodyFraming, Head, Method, Version, chunked};
use stria_linux::{env::LinuxEnv, phases::Phase};
use stria_qos::{ConnBudget, MemoryReservation, Pool};
use stria_runtime::SlabBuf;
use stria_s3::{ErrorCode, S3Error};
use stria_sigv4::{StreamError, aws_chunked};

use super::{failure::Failure, input::Input};
use crate::conn::rate_limit::BandwidthLimit;

/// Maximum wait for the next byte of a request's body, in milliseconds; after it the request fails.
const STALL_TIMEOUT_MS: u64 = 30_000;
/// Extra buffer space for framing while a chunked body is decoded into memory, in bytes.
const SPARE_BYTES: usize = 4096;
/// An aws-chunked body is received straight into a buffer that has at least this many bytes left.
/// With fewer, one chunk header could take many receives.
const IN_PLACE_BYTES_MIN: usize = 128;
const CONTINUE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";

enum Frame {
    Length(u64),
    Chunked(chunked::Decoder),
    End,
}

/// The body of one request, read from its connection.
pub struct Body<'c> {
    input: &'c mut Input,
    env: LinuxEnv,
    frame: Frame,
    aws: Option<Box<aws_chunked::Decoder>>,
    expects_continue: bool,
    /// Number of payload bytes that the client declared; `None` for a chunked body without a
    /// declared length.
    declared: Option<u64>,
    payload_bytes: u64,
    rate: Rate,
    /// Whether the client will probably send the body that it announced: with GET, HEAD or DELETE
    /// clients often announce one and do not send it.
    is_expected: bool,
    version: Version,
    /// The memory reservation of a body that [`Body::read_all`] has buffered. It lasts until the
    /// request ends.
    held: Option<MemoryReservation>,
    /// Returns the bytes that the reservation covers in addition to a body of the given length.
    working_bytes: fn(u64) -> u64,
    done: bool,
}

/// How many bytes a client sent, and how long the server waited for them, in the current time
/// window.
#[derive(Default)]
struct Rate {
    waited_ns: u64,
    bytes: u64,
}

impl Rate {
    /// Fails if the client sends too slowly. Each time window is checked separately, so that a fast
    /// start does not allow trickling afterwards.
    fn count(&mut self, waited_ns: u64, bytes: usize) -> Result<(), Failure> {
        const WINDOW_NS: u64 = BODY_RATE_WINDOW_MS * 1_000_000;
        self.waited_ns += waited_ns;
        self.bytes += bytes as u64;
        if self.waited_ns < WINDOW_NS {
            return Ok(());
        }
        let is_fast = self.bytes >= BODY_BYTES_PER_SECOND_MIN * (self.waited_ns / 1_000_000) / 1_000;
        *self = Self::default();
        if is_fast { Ok(()) } else { Err(S3Error::from(ErrorCode::RequestTimeout).into()) }
    }
}

impl<'c> Body<'c> {
    /// The body of the request with the head `head`. `aws` decodes an aws-chunked payload, and is
    /// `None` for any other.
    pub fn new(input: &'c mut Input, env: LinuxEnv, head: &Head, aws: Option<aws_chunked::Decoder>) -> Self {
        let framing = head.framing();
        let frame = match framing {
            BodyFraming::None | BodyFraming::Length(0) => Frame::End,
            BodyFraming::Length(bytes) => Frame::Length(bytes),
            BodyFraming::Chunked => Frame::Chunked(chunked::Decoder::new()),
        };
        let declared = match (&aws, framing) {
            (Some(decoder), _) => Some(decoder.body_left()),
            (None, BodyFraming::Length(bytes)) => Some(bytes),
            (None, BodyFraming::None) => Some(0),
            (None, BodyFraming::Chunked) => None,
        };
        let done = matches!(frame, Frame::End) && aws.is_none();
        if done {
            input.release_recv_buffer();
        }
        Self {
            input,
            env,
            frame,
            aws: aws.map(Box::new),
            expects_continue: head.expect_continue(),
            declared,
            payload_bytes: 0,
            rate: Rate::default(),
            is_expected: !matches!(head.method(), Method::Get | Method::Head | Method::Delete),
            version: head.version(),
            held: None,
            working_bytes: |_| 0,
            done,
        }
    }

    /// Number of payload bytes that an aws-chunked body announced; `None` for other bodies.
    pub fn decoded(&self) -> Option<u64> {
        self.aws.as_ref().and(self.declared)
    }

    /// Whether the body has been read to its end, so that the connection can be reused.
    pub fn is_done(&self) -> bool {
        self.done
    }

    /// Returns when the client has disconnected. The body must have been read to its end.
    pub async fn closed(&mut self) {
        self.input.closed().await;
    }

    pub(super) fn accepts_chunked_response(&self) -> bool {
        self.version == Version::Http11
    }

    pub(super) fn input(&mut self) -> &mut Input {
        self.input
    }

    /// Applies an access key's bandwidth limit to the request and its response.
    pub fn apply_bandwidth_limit(&mut self, pace: BandwidthLimit) {
        self.input.pace = Some(pace);
    }

    /// The connection that sends the body.
    pub fn holder(&self) -> &Rc<ConnBudget> {
        &self.input.holder
    }

    /// Returns a trailer by its lower-case name. Trailers are available after the body has been
    /// read.
    pub fn trailer(&self, name: &str) -> Option<&[u8]> {
        let trailers = self.aws.as_ref()?.trailers();
        trailers.iter().find(|(known, _)| **known == *name).map(|(_, value)| &**value)
    }

    /// Reads payload into `buf` until it holds `bytes_max` bytes or the body ends. The length of
    /// the returned buffer is the number of bytes read. The body has ended if that is less than
    /// `bytes_max`, or if [`Body::is_done`] returns true.
    ///
    /// `hash` gets the filled buffer and a span for each signed chunk in it, and must hash those.
    ///
    /// # Errors
    /// If the client disconnects, violates the framing, or is too slow. The buffer then returns to
    /// the pool.
    pub async fn fill(
        &mut self,
        buf: SlabBuf,
        bytes_max: usize,
        hash: impl AsyncFnOnce(SlabBuf, Vec<Sha256Span>) -> (SlabBuf, Vec<Sha256Span>),
    ) -> Result<SlabBuf, Failure> {
        self.send_continue().await?;
        self.check_end()?;
        self.aws.iter_mut().for_each(|decoder| decoder.defer_hashing());
        let buf = self.receive_payload(buf, bytes_max).await?;
        let chunks = self.aws.as_ref().map(|decoder| decoder.deferred_spans()).unwrap_or_default();
        let (buf, chunks) = hash(buf, chunks).await;
        if let Some(decoder) = &mut self.aws {
            decoder.verify_deferred(chunks).map_err(stream_error)?;
        }
        self.check_end()?;
        Ok(buf)
    }

    async fn receive_payload(&mut self, mut buf: SlabBuf, bytes_max: usize) -> Result<SlabBuf, Failure> {
        buf.set_len(bytes_max);
        let mut at = 0;
        let _body = self.env.stopwatch().during(Phase::Body);
        self.input.holder.waits(self.env.runtime().now_ns());
        while at < bytes_max && !self.has_framing_ended() {
            let is_in_place = self.aws.is_none() || bytes_max - at >= IN_PLACE_BYTES_MIN;
            match &self.frame {
                Frame::Length(left) if is_in_place && self.input.data().is_empty() => {
                    let want = usize::try_from(*left).unwrap_or(usize::MAX).min(bytes_max - at);
                    let (got, back) = self.receive_into(buf, at, at + want).await?;
                    buf = back;
                    at += got;
                }
                _ => at += self.decode_some(&mut buf[at..]).await?,
            }
        }
        buf.set_len(at);
        self.input.holder.works();
        self.input.release_recv_buffer();
        Ok(buf)
    }

    /// Reads some of the payload into `out`. Returns the number of bytes, 0 at the end of the body.
    ///
    /// # Errors
    /// The client went away, broke the framing, or was too slow.
    pub async fn read_some(&mut self, out: &mut [u8]) -> Result<usize, Failure> {
        self.send_continue().await?;
        self.check_end()?;
        let _body = self.env.stopwatch().during(Phase::Body);
        while !self.done {
            let got = self.decode_some(out).await?;
            self.check_end()?;
            if got > 0 {
                self.input.release_recv_buffer();
                return Ok(got);
            }
        }
        Ok(0)
    }

    /// Reads the next `bytes` bytes of the payload. The caller accounts for their memory.
    ///
    /// # Errors
    /// `IncompleteBody` if the payload ends first, and the errors of [`Body::read_some`].
    pub async fn read_exact(&mut self, bytes: usize) -> Result<Vec<u8>, Failure> {
        let (mut data, mut filled) = (vec![0; bytes], 0);
        self.input.holder.waits(self.env.runtime().now_ns());
        while filled < bytes {
            match self.read_some(&mut data[filled..]).await? {
                0 => return Err(ErrorCode::IncompleteBody.into()),
                read => filled += read,
            }
        }
        self.input.holder.works();
        Ok(data)
    }

    /// Reads the rest of the body into memory, up to `bytes_max` bytes. It first reserves the
    /// memory in [`Pool::Bodies`], until the end of the request.
    ///
    /// # Errors
    /// `too_large` if the rest is longer, `SlowDown` if the reservation times out, and the errors
    /// of [`Body::fill`].
    pub async fn read_all(&mut self, bytes_max: usize, too_large: ErrorCode) -> Result<Vec<u8>, Failure> {
        // Payload that `fill` took before is subtracted: perhaps only the end of the framing is
        // left.
        let left = self.declared.map(|bytes| bytes.saturating_sub(self.payload_bytes));
        if left.is_some_and(|bytes| bytes > bytes_max as u64) {
            return Err(S3Error::from(too_large).into());
        }
        self.reserve_memory(left.unwrap_or(bytes_max as u64)).await?;
        self.send_continue().await?;
        // Decode directly into the final buffer. Each step consumes at most as many input bytes as
        // the buffer has left, so framing needs spare space.
        let spare =
            if self.aws.is_none() && matches!(self.frame, Frame::Length(_)) { 0 } else { SPARE_BYTES };
        let (mut all, mut filled) = (vec![0; left.unwrap_or(0) as usize + spare], 0);
        self.check_end()?;
        let _body = self.env.stopwatch().during(Phase::Body);
        self.input.holder.waits(self.env.runtime().now_ns());
        while !self.done {
            all.resize(all.len().max(filled + spare), 0);
            filled += self.decode_some(&mut all[filled..]).await?;
            if filled > bytes_max {
                return Err(S3Error::from(too_large).into());
            }
            self.check_end()?;
        }
        all.truncate(filled);
        // The body may stay in a cache for a long time.
        all.shrink_to_fit();
        self.input.holder.works();
        self.input.release_recv_buffer();
        // Yield before the caller parses the body. That is slow for a large body, and many bodies
        // may have completed in the same event loop iteration.
        self.input.step().await;
        Ok(all)
    }

    /// Makes [`Body::read_all`] also reserve `working_bytes` of the body's length for the handler.
    /// Requests that each held their body while they waited for more memory could deadlock.
    pub fn reserve_working_memory(&mut self, working_bytes: fn(u64) -> u64) {
        self.working_bytes = working_bytes;
    }

    async fn reserve_memory(&mut self, body_bytes: u64) -> Result<(), Failure> {
        if body_bytes == 0 {
            return Ok(());
        }
        let bytes = body_bytes + (self.working_bytes)(body_bytes);
        let (shares, holder) = (self.input.shares.clone(), self.input.holder.clone());
        self.held = match shares.try_take(&holder, Pool::Bodies, bytes) {
            None => {
                self.input.release_recv_buffer();
                shares.take(&self.env, &holder, Pool::Bodies, bytes, false).await
            }
            held => held,
        };
        if self.held.is_some() { Ok(()) } else { Err(ErrorCode::SlowDown.into()) }
    }

    /// Takes the memory reservation of a buffered body. The caller keeps it until the response,
    /// which may be as large, has been sent.
    pub fn take_held(&mut self) -> Option<MemoryReservation> {
        self.held.take()
    }

    /// Finishes with the request body. A small unread remainder is discarded when it arrives, so
    /// that the response need not wait and the connection can be reused. Returns false if the
    /// connection must be closed.
    pub async fn drain(&mut self) -> bool {
        const DRAIN_BYTES_MAX: u64 = 64 * stria_base::KIB;
        if self.done {
            // Send `100 Continue` even for an empty body. botocore requests it for every empty
            // object, and if it gets a final response instead, it misreads the next response on the
            // connection.
            return self.send_continue().await.is_ok();
        }
        let Frame::Length(left) = self.frame else { return matches!(self.frame, Frame::End) };
        // After an error, a client that expects `100 Continue` may or may not send its body. The
        // same goes for a client that announced a body with a method that takes none. Only closing
        // avoids ambiguity about where the next request starts.
        let is_here = self.input.data().len() as u64 >= left;
        if self.expects_continue || left > DRAIN_BYTES_MAX || !(self.is_expected || is_here) {
            return false;
        }
        self.input.expect_unread(left);
        true
    }

    /// Sends `100 Continue` if the client is waiting for it. Called before the first read or before
    /// the response.
    async fn send_continue(&mut self) -> Result<(), Failure> {
        if std::mem::take(&mut self.expects_continue) && self.input.data().is_empty() {
            let sent = self.input.wire.send(Bytes::new(), Bytes::from_static(CONTINUE)).await;
            sent.map_err(|_| Failure::Gone)?;
        }
        Ok(())
    }

    /// Receives into `buf[from..to]` and decodes there. Returns the number of payload bytes.
    async fn receive_into(
        &mut self,
        buf: SlabBuf,
        from: usize,
        to: usize,
    ) -> Result<(usize, SlabBuf), Failure> {
        let before_ns = self.env.runtime().now_ns();
        match self.input.receive_into(buf, from, to, STALL_TIMEOUT_MS).await {
            Ok((Ok(0), _)) | Ok((Err(_), _)) => Err(Failure::Gone),
            Ok((Ok(got), mut buf)) => {
                if let Frame::Length(left) = &mut self.frame {
                    *left -= got as u64;
                }
                self.rate.count(self.env.runtime().now_ns() - before_ns, got)?;
                let payload = self.decode_in_place(&mut buf[from..from + got])?;
                Ok((payload, buf))
            }
            Err(error) => Err(stalled(&error)),
        }
    }

    /// Waits for received bytes and decodes some of them into `out`. Returns the number of payload
    /// bytes, perhaps 0, because the received bytes may be framing only.
    async fn decode_some(&mut self, out: &mut [u8]) -> Result<usize, Failure> {
        let before_ns = self.env.runtime().now_ns();
        match self.input.fill(STALL_TIMEOUT_MS).await {
            Ok(true) => {}
            Ok(false) => return Err(Failure::Gone),
            Err(error) => return Err(stalled(&error)),
        }
        // Decoded data is never longer than its encoding, so `out.len()` input bytes always fit and
        // no output has to be buffered.
        let data = self.input.data();
        let window = &data[..data.len().min(out.len())];
        let (taken, piece) = unframe(&mut self.frame, window)?;
        let out = &mut out[..piece.len()];
        out.copy_from_slice(piece);
        // The bytes are consumed even if decoding fails: `frame` counts them as read, and bytes
        // that stay in the input would be taken for the next request.
        self.input.consume(taken);
        let payload = self.decode_in_place(out)?;
        self.rate.count(self.env.runtime().now_ns() - before_ns, taken)?;
        Ok(payload)
    }

    /// Removes any aws-chunked encoding from `bytes`. Returns the length of the payload, which is
    /// then at their start.
    fn decode_in_place(&mut self, bytes: &mut [u8]) -> Result<usize, Failure> {
        let payload = match &mut self.aws {
            Some(decoder) => decode_aws_chunked(decoder, bytes)?,
            None => bytes.len(),
        };
        self.payload_bytes += payload as u64;
        Ok(payload)
    }

    fn has_framing_ended(&self) -> bool {
        matches!(self.frame, Frame::End | Frame::Length(0))
    }

    /// Marks the body done once its framing ended and the aws-chunked decoder, if there is one,
    /// accepts the payload as complete.
    fn check_end(&mut self) -> Result<(), Failure> {
        if self.done || !self.has_framing_ended() {
            return Ok(());
        }
        if let Some(decoder) = &self.aws {
            decoder.finish().map_err(stream_error)?;
        }
        self.done = true;
        Ok(())
    }
}

fn stalled(error: &io::Error) -> Failure {
    match error.kind() {
        io::ErrorKind::TimedOut => S3Error::from(ErrorCode::RequestTimeout).into(),
        _ => Failure::Gone,
    }
}

/// The S3 error for a broken aws-chunked body.
pub fn stream_error(error: StreamError) -> Failure {
    super::failure::named(error.code_name(), error.message()).into()
}

/// Removes the HTTP framing from the start of the received bytes in `window`. Returns the number of
/// bytes consumed and the body bytes among them.
fn unframe<'w>(frame: &mut Frame, window: &'w [u8]) -> Result<(usize, &'w [u8]), Failure> {
    match frame {
        Frame::Length(left) => {
            let take = window.len().min(usize::try_from(*left).unwrap_or(usize::MAX));
            *left -= take as u64;
            Ok((take, &window[..take]))
        }
        Frame::Chunked(decoder) => {
            let (taken, event) = decoder
                .decode(window)
                .map_err(|_| S3Error::new(ErrorCode::InvalidRequest, "The chunked body is malformed."))?;
            match event {
                chunked::Event::Data(piece) => Ok((taken, piece)),
                chunked::Event::NeedInput => Ok((taken, &[])),
                chunked::Event::End => {
                    *frame = Frame::End;
                    Ok((taken, &[]))
                }
            }
        }
        Frame::End => Ok((0, &[])),
    }
}

/// Moves the payload of the aws-chunked `bytes` to their start, and returns its length.
fn decode_aws_chunked(decoder: &mut aws_chunked::Decoder, bytes: &mut [u8]) -> Result<usize, Failure> {
    let (mut taken, mut put) = (0, 0);
    while taken < bytes.len() {
        let (used, event) = decoder.decode(&bytes[taken..]).map_err(stream_error)?;
        taken += used;
        if let chunked::Event::Data(payload) = event {
            // The payload is the end of what the decoder has taken.
            let length = payload.len();
            bytes.copy_within(taken - length..taken, put);
            put += length;
        }
    }
    Ok(put)
}
