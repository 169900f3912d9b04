//! Sends a response whose length is unknown when it begins.
//!
//! The body is chunked. For an HTTP/1.0 client, it ends when the connection closes. Once the head
//! has been sent, no error response is possible: if the handler fails, or drops the stream without
//! [`BodyStream::finish`], the connection closes without the last chunk. Runs on the accepting
//! core.

use bytes::Bytes;
use stria_base::consistency::WriteConsistency;
use stria_http::response;
use stria_linux::phases::Phase;

use super::{
    Next,
    body::Body,
    explanation,
    failure::Failure,
    input::Input,
    reply::{Reply, ReplyBody, ReplyTo},
    send_piece,
};
use crate::context::CoreState;

/// Largest chunk, in bytes. Chunks of this size are charged to the client while it reads them.
const CHUNK_BYTES_MAX: usize = 60 << 10;
pub(super) const LAST_CHUNK: &[u8] = b"0\r\n\r\n";

/// The outcome of a response that its handler has sent itself.
#[derive(Clone, Copy)]
pub(super) struct StreamedResponse {
    pub(super) status: u16,
    pub(super) first_byte_ns: u64,
    pub(super) next: Next,
    /// Whether the handler's result or error remains to be sent, as the end of the body.
    pub(super) is_early: bool,
}

/// The body of a response whose head has been sent.
pub struct BodyStream<'a> {
    state: &'a CoreState,
    input: &'a mut Input,
    is_chunked: bool,
    /// The outcome if the body is completed.
    pub(super) completed: StreamedResponse,
}

impl ReplyTo<'_> {
    /// Sends the head of a response of unknown length; `fields` adds its header lines. The request
    /// must not be HEAD. Unless `body` has been read to its end, the connection closes afterwards.
    ///
    /// # Errors
    /// [`Failure::Gone`] if the client has disconnected.
    pub async fn stream<'a>(
        &'a self,
        body: &'a mut Body<'_>,
        status: u16,
        fields: impl FnOnce(&mut response::Head<'_>),
    ) -> Result<BodyStream<'a>, Failure> {
        self.stream_with_length(body, (status, None), fields).await
    }

    /// Like [`Self::stream`]. If there is a `length`, the caller must send exactly that many bytes.
    ///
    /// # Errors
    /// As [`Self::stream`].
    pub async fn stream_with_length<'a>(
        &'a self,
        body: &'a mut Body<'_>,
        (status, length): (u16, Option<u64>),
        fields: impl FnOnce(&mut response::Head<'_>),
    ) -> Result<BodyStream<'a>, Failure> {
        assert!(!self.is_head, "a response to HEAD has no body");
        let is_chunked = length.is_none() && body.accepts_chunked_response();
        let next = match body.is_done() && body.drain().await {
            false => Next::Linger,
            true if self.close || !is_chunked && length.is_none() => Next::Close,
            true => Next::Request,
        };
        let mut bytes = Vec::new();
        let mut head = self.begin_head(&mut bytes, status);
        if next != Next::Request && !self.close {
            head.close();
        }
        fields(&mut head);
        match length {
            Some(length) => head.finish_length(length),
            None => head.finish_stream(is_chunked),
        }
        let mut reply = without_body(status, bytes);
        let timing = self.state.env.stopwatch().read();
        if let Some(path) = self.path.take() {
            reply.add_lines(explanation(&path, &timing).as_bytes());
        }
        let completed = StreamedResponse { status, first_byte_ns: timing.total_ns(), next, is_early: false };
        let input = body.input();
        input.release_recv_buffer();
        input.streamed = Some(StreamedResponse { next: Next::Close, ..completed });
        let mut stream = BodyStream { state: self.state, input, is_chunked, completed };
        stream.write(reply.head.into()).await?;
        Ok(stream)
    }
}

impl BodyStream<'_> {
    /// Sends `bytes` without delay. Waits while the client does not read, for a limited time.
    ///
    /// # Errors
    /// [`Failure::Gone`] if the client has disconnected or is too slow.
    pub async fn send(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        for piece in bytes.chunks(CHUNK_BYTES_MAX) {
            let framed = if self.is_chunked { chunk(piece) } else { piece.to_vec() };
            self.input.step().await;
            self.write(framed.into()).await?;
        }
        Ok(())
    }

    /// Returns when the client has disconnected. Cancelling the wait loses nothing.
    pub async fn closed(&mut self) {
        self.input.closed().await;
    }

    /// Ends the body. The handler returns the resulting reply, of which nothing is left to send.
    ///
    /// # Errors
    /// As [`Self::send`].
    pub async fn finish(mut self) -> Result<Reply, Failure> {
        if self.is_chunked {
            self.write(Bytes::from_static(LAST_CHUNK)).await?;
        }
        self.input.streamed = Some(self.completed);
        Ok(without_body(self.completed.status, Vec::new()))
    }

    pub(super) async fn write(&mut self, bytes: Bytes) -> Result<(), Failure> {
        let _send = self.state.env.stopwatch().during(Phase::Send);
        let is_sent = send_piece(self.state, self.input, Bytes::new(), bytes, false).await;
        if is_sent { Ok(()) } else { Err(Failure::Gone) }
    }
}

/// Frames `bytes`, which must not be empty, as one chunk.
pub(super) fn chunk(bytes: &[u8]) -> Vec<u8> {
    [format!("{:x}\r\n", bytes.len()).as_bytes(), bytes, b"\r\n"].concat()
}

fn without_body(status: u16, head: Vec<u8>) -> Reply {
    Reply { status, head, body: ReplyBody::None, held: None, durability: WriteConsistency::Quorum }
}
