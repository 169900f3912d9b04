//! Messages on a control link.
//!
//! ```text
//! 0   length of the body u32
//! 4   number u32, by which an answer names its question
//! 8   kind u8
//! 9   body
//! ```
//!
//! Invariant: memory is taken for bytes that have come, not for a length that was announced. TLS proves each byte.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

pub(super) const HEAD_BYTES: usize = 9;
/// Longest body, bytes: a few log entries with the largest configurations of buckets, escaped.
const BODY_BYTES_MAX: u32 = 128 << 20;

/// What a message is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// A node says who it is, and gets the same from the other one. Begins each link, and shows that both ends live.
    Introduce = 0,
    /// A question of one metadata thread to another.
    Raft = 1,
    /// A new node asks what the data directories of all nodes have in common. The answer is empty when there is no cluster yet. With a token it
    /// gets the secret of the cluster too, or hears why not.
    Welcome = 2,
}

/// One message.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Message {
    pub number: u32,
    pub kind: Kind,
    pub body: Vec<u8>,
}

/// Reads the next message.
///
/// # Errors
/// When the link has ended or brings something else.
pub(super) async fn read(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Message> {
    let (bytes, number) = (from.read_u32_le().await?, from.read_u32_le().await?);
    let kind = match from.read_u8().await? {
        0 => Kind::Introduce,
        1 => Kind::Raft,
        2 => Kind::Welcome,
        _ => return Err(io::ErrorKind::InvalidData.into()),
    };
    if bytes > BODY_BYTES_MAX {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut body = Vec::new();
    from.take(u64::from(bytes)).read_to_end(&mut body).await?;
    if body.len() < bytes as usize {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(Message { number, kind, body })
}

/// Writes a message.
///
/// # Errors
/// When the link has ended, or the body is too long.
pub(super) async fn write(to: &mut (impl AsyncWrite + Unpin), message: &Message) -> io::Result<()> {
    let bytes = u32::try_from(message.body.len()).ok().filter(|bytes| *bytes <= BODY_BYTES_MAX);
    let bytes = bytes.ok_or(io::ErrorKind::InvalidInput)?;
    let mut head = [0; HEAD_BYTES];
    head[..4].copy_from_slice(&bytes.to_le_bytes());
    head[4..8].copy_from_slice(&message.number.to_le_bytes());
    head[8] = message.kind as u8;
    to.write_all(&head).await?;
    to.write_all(&message.body).await?;
    to.flush().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn messages_come_as_they_went_and_cut_ones_do_not() {
        let message = Message { number: 7, kind: Kind::Raft, body: vec![1; 5_000] };
        let mut bytes = Vec::new();
        write(&mut bytes, &message).await.expect("writes to memory");
        assert_eq!(read(&mut &bytes[..]).await.expect("is whole"), message);
        assert!(read(&mut &bytes[..bytes.len() - 1]).await.is_err());
        bytes[..4].copy_from_slice(&u32::MAX.to_le_bytes());
        assert_eq!(read(&mut &bytes[..]).await.expect_err("too long").kind(), io::ErrorKind::InvalidData);
    }
}
