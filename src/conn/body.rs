//! A request body as a handler reads it: framing and aws-chunked taken off, lengths enforced.
//!
//! Invariant: the end of the body is reported only after everything that the framing tells of it was verified: declared length,
//! last chunk and its signature, trailers. A handler that commits only then never commits a body the client did not send. The
//! handler itself checks the digests (`BodyHasher`). Runs on the accepting core.

use std::{io, rc::Rc};

use bytes::Bytes;
use stria_base::limits::{BODY_BYTES_PER_SECOND_MIN, BODY_RATE_WINDOW_MS};
use stria_http::{BodyFraming, Head, Method, chunked};
use stria_runtime::SlabBuf;
use stria_s3::{ErrorCode, S3Error};
use stria_sigv4::{StreamError, aws_chunked};

use super::{failure::Failure, input::Input};
use crate::{
    conn::rate_limit::Pace,
    host::{env::RealEnv, phases::Phase},
    qos::{Hold, Holder, Pool},
};

/// Longest wait for the next byte of a request's body, milliseconds; after it the request fails.
const STALL_TIMEOUT_MS: u64 = 30_000;
/// Room beyond its payload that a body with framing has while it is decoded into memory, bytes.
const SPARE_BYTES: usize = 4096;
const CONTINUE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";

enum Frame {
    Length(u64),
    Chunked(chunked::Decoder),
    End,
}

/// The body of one request, read from its connection.
pub struct Body<'c> {
    input: &'c mut Input,
    env: RealEnv,
    frame: Frame,
    aws: Option<Box<aws_chunked::Decoder>>,
    expects_continue: bool,
    /// Number of payload bytes that the client declared; `None` for a chunked body without a declared length.
    declared: Option<u64>,
    payload_bytes: u64,
    rate: Rate,
    /// Whether the client will probably send the body that it announced: with GET, HEAD or DELETE clients often announce one
    /// and do not send it.
    is_expected: bool,
    /// Memory that is reserved for the body while it is in memory whole, until the request is over; `None` unless
    /// [`Body::read_all`] read it.
    held: Option<Hold>,
    done: bool,
}

/// How many bytes a client sent, and how long the server waited for them, in the current time window.
#[derive(Default)]
struct Rate {
    waited_ns: u64,
    bytes: u64,
}

impl Rate {
    /// Fails when the client sends too slowly. Each time window is checked on its own, so that a client that was fast at first
    /// cannot trickle for ever after.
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
    /// The body of the request with the head `head`. `aws` decodes an aws-chunked payload, and is `None` for any other.
    pub fn new(input: &'c mut Input, env: RealEnv, head: &Head, aws: Option<aws_chunked::Decoder>) -> Self {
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
            input.set_aside();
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
            held: None,
            done,
        }
    }

    /// Number of payload bytes that an aws-chunked body announced; `None` for other bodies.
    pub fn decoded(&self) -> Option<u64> {
        self.aws.as_ref().and(self.declared)
    }

    /// Whether the whole body was read, so that the connection can carry another request.
    pub fn is_done(&self) -> bool {
        self.done
    }

    /// Lets the bytes of the request and its answer keep the pace of their access key.
    pub fn keep_pace(&mut self, pace: Pace) {
        self.input.pace = Some(pace);
    }

    /// The connection that sends the body.
    pub fn holder(&self) -> &Rc<Holder> {
        &self.input.holder
    }

    /// Value of a trailing header by its lower-case name, once the whole body was read; `None` when the client sent no such
    /// trailer.
    pub fn trailer(&self, name: &str) -> Option<&[u8]> {
        let trailers = self.aws.as_ref()?.trailers();
        trailers.iter().find(|(known, _)| **known == *name).map(|(_, value)| &**value)
    }

    /// Reads payload into `buf`, until that has `bytes_max` bytes or the body ends. The length of the returned buffer is the
    /// number of bytes read. The body has ended when that is less than `bytes_max`, or when [`Body::is_done`] says so.
    ///
    /// # Errors
    /// The client went away, broke the framing, or was too slow. The buffer returns to the pool.
    pub async fn fill(&mut self, mut buf: SlabBuf, bytes_max: usize) -> Result<SlabBuf, Failure> {
        self.announce().await?;
        buf.set_len(bytes_max);
        let mut at = 0;
        self.check_end()?;
        let _body = self.env.stopwatch().during(Phase::Body);
        self.input.holder.waits(self.env.runtime().now_ns());
        while at < bytes_max && !self.done {
            match &self.frame {
                Frame::Length(left) if self.aws.is_none() && self.input.data().is_empty() => {
                    let want = usize::try_from(*left).unwrap_or(usize::MAX).min(bytes_max - at);
                    let (got, back) = self.receive_into(buf, at, at + want).await?;
                    buf = back;
                    at += got;
                }
                _ => at += self.decode_some(&mut buf[at..]).await?,
            }
            self.check_end()?;
        }
        buf.set_len(at);
        self.input.holder.works();
        self.input.set_aside();
        Ok(buf)
    }

    /// Reads some of the payload into `out`. Returns the number of bytes, 0 at the end of the body.
    ///
    /// # Errors
    /// The client went away, broke the framing, or was too slow.
    pub async fn read_some(&mut self, out: &mut [u8]) -> Result<usize, Failure> {
        self.announce().await?;
        self.check_end()?;
        let _body = self.env.stopwatch().during(Phase::Body);
        while !self.done {
            let got = self.decode_some(out).await?;
            self.check_end()?;
            if got > 0 {
                self.input.set_aside();
                return Ok(got);
            }
        }
        Ok(0)
    }

    /// Reads the rest of the body into memory, at most `bytes_max` bytes. This memory counts against the core's budget for such
    /// bodies until the request is over, and the read begins only when that budget has room.
    ///
    /// # Errors
    /// `too_large` when the rest is longer, `SlowDown` when the budget has no room for long; else as [`Body::fill`].
    pub async fn read_all(&mut self, bytes_max: usize, too_large: ErrorCode) -> Result<Vec<u8>, Failure> {
        // Payload that `fill` took before is subtracted: perhaps only the end of the framing is left.
        let left = self.declared.map(|bytes| bytes.saturating_sub(self.payload_bytes));
        if left.is_some_and(|bytes| bytes > bytes_max as u64) {
            return Err(S3Error::from(too_large).into());
        }
        self.make_room(left.unwrap_or(bytes_max as u64)).await?;
        self.announce().await?;
        // Bytes are decoded where they stay. As many are decoded at once as there is room for, and framing needs room too.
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
        // The body may stay in a cache for long.
        all.shrink_to_fit();
        self.input.holder.works();
        self.input.set_aside();
        // What follows, parsing above all, takes long for a large body; a thousand of them may have ended in the same turn.
        self.input.step().await;
        Ok(all)
    }

    async fn make_room(&mut self, bytes: u64) -> Result<(), Failure> {
        if bytes == 0 {
            return Ok(());
        }
        let (shares, holder) = (self.input.shares.clone(), self.input.holder.clone());
        self.held = match shares.try_take(&holder, Pool::Bodies, bytes) {
            None => {
                self.input.set_aside();
                shares.take(&self.env, &holder, Pool::Bodies, bytes, false).await
            }
            held => held,
        };
        if self.held.is_some() { Ok(()) } else { Err(ErrorCode::SlowDown.into()) }
    }

    /// The memory reserved for a body that was read whole; `None` when there is none. The answer may be as long, so the
    /// reservation goes on until it is sent.
    pub fn take_held(&mut self) -> Option<Hold> {
        self.held.take()
    }

    /// Ends the reading of a request's body: a small unread rest is dropped when it arrives, so that the answer need not wait
    /// and the connection can be kept. False when the connection must be closed.
    pub async fn drain(&mut self) -> bool {
        const DRAIN_BYTES_MAX: u64 = 64 * stria_base::KIB;
        if self.done {
            // `100 Continue` is sent for an empty body too: botocore asks for it with every empty object, and when it gets a
            // final answer instead, it misreads the next answer on the connection.
            return self.announce().await.is_ok();
        }
        let Frame::Length(left) = self.frame else { return matches!(self.frame, Frame::End) };
        // A client that waits for 100 Continue may or may not send the body after an error, and one that announces a body
        // where none belongs may not send it either: only closing leaves no doubt where the next request begins.
        let is_here = self.input.data().len() as u64 >= left;
        if self.expects_continue || left > DRAIN_BYTES_MAX || !(self.is_expected || is_here) {
            return false;
        }
        self.input.expect_unread(left);
        true
    }

    /// Sends `100 Continue` when the client waits for it, before the first read or before the answer.
    async fn announce(&mut self) -> Result<(), Failure> {
        if std::mem::take(&mut self.expects_continue) && self.input.data().is_empty() {
            let sent = self.input.wire.send(Bytes::new(), Bytes::from_static(CONTINUE)).await;
            sent.map_err(|_| Failure::Gone)?;
        }
        Ok(())
    }

    async fn receive_into(
        &mut self,
        buf: SlabBuf,
        from: usize,
        to: usize,
    ) -> Result<(usize, SlabBuf), Failure> {
        let before_ns = self.env.runtime().now_ns();
        match self.input.receive_into(buf, from, to, STALL_TIMEOUT_MS).await {
            Ok((Ok(0), _)) | Ok((Err(_), _)) => Err(Failure::Gone),
            Ok((Ok(got), buf)) => {
                if let Frame::Length(left) = &mut self.frame {
                    *left -= got as u64;
                }
                self.payload_bytes += got as u64;
                self.rate.count(self.env.runtime().now_ns() - before_ns, got)?;
                Ok((got, buf))
            }
            Err(error) => Err(stalled(&error)),
        }
    }

    /// Waits for received bytes and decodes some of them into `out`. Returns the number of payload bytes, perhaps 0, because
    /// the received bytes may be framing only.
    async fn decode_some(&mut self, out: &mut [u8]) -> Result<usize, Failure> {
        let before_ns = self.env.runtime().now_ns();
        match self.input.fill(STALL_TIMEOUT_MS).await {
            Ok(true) => {}
            Ok(false) => return Err(Failure::Gone),
            Err(error) => return Err(stalled(&error)),
        }
        // Decoded data is never longer than its encoding, so input as long as `out` always fits, and nothing has to be kept
        // aside.
        let data = self.input.data();
        let window = &data[..data.len().min(out.len())];
        let (taken, piece) = unframe(&mut self.frame, window)?;
        let copied = match &mut self.aws {
            Some(decoder) => uncode(decoder, piece, out),
            None => {
                out[..piece.len()].copy_from_slice(piece);
                Ok(piece.len())
            }
        };
        // The bytes are consumed even when decoding failed: `frame` counts them as read, and bytes that stay in the input would
        // be taken for the next request.
        self.input.consume(taken);
        let copied = copied?;
        self.payload_bytes += copied as u64;
        self.rate.count(self.env.runtime().now_ns() - before_ns, taken)?;
        Ok(copied)
    }

    /// Marks the body done once its framing ended and the aws-chunked decoder, if there is one, accepts the payload as
    /// complete.
    fn check_end(&mut self) -> Result<(), Failure> {
        if self.done || !matches!(self.frame, Frame::End | Frame::Length(0)) {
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

/// Takes the framing off the start of `window`, the received bytes. Returns the number of bytes taken, and the body bytes among
/// them.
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

/// Decodes all of the aws-chunked `piece` into `out`, which is at least as long. Returns the number of bytes written to `out`.
fn uncode(decoder: &mut aws_chunked::Decoder, piece: &[u8], out: &mut [u8]) -> Result<usize, Failure> {
    let (mut taken, mut put) = (0, 0);
    while taken < piece.len() {
        let (used, event) = decoder.decode(&piece[taken..]).map_err(stream_error)?;
        if let chunked::Event::Data(payload) = event {
            out[put..put + payload.len()].copy_from_slice(payload);
            put += payload.len();
        }
        taken += used;
    }
    Ok(put)
}
