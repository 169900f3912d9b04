//! Messages on control and join connections, carried in the frames of `stria-rpc`.
//!
//! A Raft message can exceed the frame size limit. It is then split into consecutive frames, all
//! but the last of which have the [`FLAG_CONTINUED`] flag. These connections use neither
//! attachments nor window updates: the listener limits the number of requests in progress, and TCP
//! does the rest.

use std::io;

use bytes::BytesMut;
use serde::Serialize;
use stria_placement::DriveId;
use stria_rpc::frame::{HEAD_BYTES, Head, MESSAGE_BYTES_MAX, decode};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// Maximum size of a message body. It fits several Raft entries with the largest bucket
/// configurations.
pub(crate) const BODY_BYTES_MAX: usize = 128 << 20;
/// Indicates that the next frame continues this message.
const FLAG_CONTINUED: u16 = 1;

/// The type of a request and of its response. An empty response means that the request was
/// declined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageKind {
    /// Exchanges heartbeats. It is also the first message on every control connection.
    Heartbeat = 1,
    /// A request between the Raft instances of two drives.
    Raft = 2,
    /// Requests the join bundle. On the join channel, the request carries a token, and the response
    /// also includes the cluster secret.
    Join = 3,
    /// Requests the status of the receiver's replica of a PG. The body is the PG's id, as a
    /// little-endian u16.
    Status = 4,
    /// Requests the samples of the load on the receiver's host. The body is the first time slot, as
    /// a little-endian u64.
    LoadSamples = 5,
}

impl MessageKind {
    fn from_wire(kind: u16) -> Option<Self> {
        [Self::Heartbeat, Self::Raft, Self::Join, Self::Status, Self::LoadSamples]
            .into_iter()
            .find(|known| *known as u16 == kind)
    }
}

/// A request or a response.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Message {
    /// The id that matches a response to its request.
    pub request_id: u32,
    pub kind: MessageKind,
    pub body: Vec<u8>,
}

/// The drives between which a request on a control connection travels. It follows the body of every
/// request but a heartbeat, as two u16 little-endian.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Envelope {
    pub source: DriveId,
    /// Ignored in a request for the join bundle, to which any drive of the host may respond.
    pub target: DriveId,
}

impl Envelope {
    /// Appends the envelope to `body`.
    pub fn seal(self, mut body: Vec<u8>) -> Vec<u8> {
        body.extend([self.source, self.target].into_iter().flat_map(|id| id.0.to_le_bytes()));
        body
    }

    /// Removes the envelope from `body`. Returns `None` if the body is too short.
    pub fn open(body: &mut Vec<u8>) -> Option<Self> {
        let (rest, target) = body.split_last_chunk()?;
        let (rest, source) = rest.split_last_chunk()?;
        let [source, target] = [*source, *target].map(u16::from_le_bytes).map(DriveId);
        body.truncate(rest.len());
        Some(Self { source, target })
    }
}

/// Encodes a message body as JSON.
pub(crate) fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("control messages encode as JSON")
}

/// Reads the next message. Fails without allocating if its body would exceed `body_bytes_max`.
pub(crate) async fn read(from: &mut (impl AsyncRead + Unpin), body_bytes_max: usize) -> io::Result<Message> {
    let mut body = Vec::new();
    loop {
        let mut head_bytes = [0; HEAD_BYTES];
        from.read_exact(&mut head_bytes).await?;
        let head = Head::parse(&head_bytes);
        let kind = MessageKind::from_wire(head.kind).ok_or(io::ErrorKind::InvalidData)?;
        if head.attached_bytes > 0 || head.message_bytes > MESSAGE_BYTES_MAX.min(body_bytes_max - body.len())
        {
            return Err(io::ErrorKind::InvalidData.into());
        }
        // Only full frames may be continued. Otherwise a client could send empty ones without end.
        if head.flags & FLAG_CONTINUED != 0 && head.message_bytes != MESSAGE_BYTES_MAX {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut frame = BytesMut::from(&head_bytes[..]);
        frame.resize(HEAD_BYTES + head.message_bytes, 0);
        from.read_exact(&mut frame[HEAD_BYTES..]).await?;
        let (_, chunk) = decode(&mut frame).ok().flatten().ok_or(io::ErrorKind::InvalidData)?;
        body.extend_from_slice(&chunk);
        if head.flags & FLAG_CONTINUED == 0 {
            return Ok(Message { request_id: head.number, kind, body });
        }
    }
}

/// Writes a message and flushes the stream.
pub(crate) async fn write(to: &mut (impl AsyncWrite + Unpin), message: &Message) -> io::Result<()> {
    if message.body.len() > BODY_BYTES_MAX {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    let mut rest = &message.body[..];
    loop {
        let chunk;
        (chunk, rest) = rest.split_at(rest.len().min(MESSAGE_BYTES_MAX));
        let head = Head {
            message_bytes: chunk.len(),
            attached_bytes: 0,
            kind: message.kind as u16,
            flags: if rest.is_empty() { 0 } else { FLAG_CONTINUED },
            number: message.request_id,
        };
        to.write_all(&head.encode(chunk)).await?;
        to.write_all(chunk).await?;
        if rest.is_empty() {
            return to.flush().await;
        }
    }
}

/// Sends a request on a connection that has no other request in flight, and returns the response
/// body.
pub(crate) async fn round_trip(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    kind: MessageKind,
    body: Vec<u8>,
) -> io::Result<Vec<u8>> {
    write_request(stream, kind, body).await?;
    Ok(read(stream, BODY_BYTES_MAX).await?.body)
}

/// Writes a request on a connection that has no other in progress.
///
/// In TLS 1.3, a server refuses a client's certificate after the client's handshake has completed.
/// The write may then fail while the alert with the reason is still unread, so this returns that.
pub(crate) async fn write_request(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    kind: MessageKind,
    body: Vec<u8>,
) -> io::Result<()> {
    match write(stream, &Message { request_id: 0, kind, body }).await {
        Err(error) if matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset) => {
            let alert =
                stream.read(&mut [0]).await.err().filter(|it| it.kind() == io::ErrorKind::InvalidData);
            Err(alert.unwrap_or(error))
        }
        written => written,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn messages_of_any_size_round_trip_and_truncated_or_oversized_ones_fail() {
        for size in [0, 5_000, MESSAGE_BYTES_MAX, 2 * MESSAGE_BYTES_MAX + 1] {
            let message = Message { request_id: 7, kind: MessageKind::Raft, body: vec![1; size] };
            let mut bytes = Vec::new();
            write(&mut bytes, &message).await.expect("writes to memory");
            assert!(read(&mut &bytes[..], size).await.expect("complete") == message, "{size} bytes");
            assert!(read(&mut &bytes[..bytes.len() - 1], size).await.is_err());
            if size > 0 {
                let error = read(&mut &bytes[..], size - 1).await.map(drop).expect_err("too large");
                assert_eq!(error.kind(), io::ErrorKind::InvalidData);
            }
        }
    }

    #[test]
    fn message_kinds_keep_their_numbers() {
        use MessageKind::{Heartbeat, Join, LoadSamples, Raft, Status};
        let kinds = [1, 2, 3, 4, 5].map(MessageKind::from_wire);
        assert_eq!(kinds, [Heartbeat, Raft, Join, Status, LoadSamples].map(Some));
    }

    #[tokio::test]
    async fn a_short_frame_cannot_be_continued() {
        let kind = MessageKind::Join as u16;
        let frame = |flags| Head { message_bytes: 0, attached_bytes: 0, kind, flags, number: 1 }.encode(&[]);
        let bytes = [frame(FLAG_CONTINUED), frame(0)].concat();
        let error = read(&mut &bytes[..], 100).await.map(drop).expect_err("the first frame is not full");
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    }
}
