//! The wire format of frames and of the 16-byte connection preamble. All integers are
//! little-endian.
//!
//! ```text
//! 0   message length u32
//! 4   attachment length u32
//! 8   kind u16
//! 10  flags u16
//! 12  request id u32
//! 16  CRC32C of bytes 0..16 and the message u32
//! 20  message, then attachment
//! ```
//!
//! Lengths are validated before any memory is allocated for them.

use bytes::{Buf, Bytes, BytesMut};
use stria_base::{
    CoreId,
    checksum::{Crc32c, crc32c},
};
use stria_env::net::{Frame, LinkError};

/// Size of the frame header.
pub const HEAD_BYTES: usize = 20;
/// Maximum message size. It fits a listing page of 1,000 keys of 1 KiB, each with 1 KiB of
/// metadata.
pub const MESSAGE_BYTES_MAX: usize = 2 << 20;
/// Maximum size of a frame's attachment: one stripe of a large body.
pub const ATTACHED_BYTES_MAX: usize = 1 << 20;
/// The flow-control window: how many unprocessed bytes a receiver buffers per connection. A 10
/// Gbit/s link transfers this in 3 ms, which is longer than a flush on a good drive.
pub const WINDOW_BYTES: u64 = 4 << 20;
/// Minimum size of a window update. Smaller updates would cost more than they gain.
pub const WINDOW_UPDATE_BYTES_MIN: u64 = WINDOW_BYTES / 8;
/// Minimum share of the window that a frame uses, to account for its fixed memory overhead.
const FRAME_COST_BYTES_MIN: u64 = 256;
/// Messages of at least this size are split off the receive buffer without copying. Smaller ones
/// are copied, so that they do not keep the whole buffer alive.
const ZERO_COPY_BYTES_MIN: usize = 4096;
/// Extra capacity reserved after an incomplete message, so that bytes that arrive with its end do
/// not force a reallocation.
const SPARE_BYTES: usize = 32 << 10;
/// The frame kind of a window update, which returns `number` bytes of credit to the sender.
pub(crate) const KIND_WINDOW_UPDATE: u16 = 0;

const _: () = assert!(
    (HEAD_BYTES + MESSAGE_BYTES_MAX + ATTACHED_BYTES_MAX) as u64 + WINDOW_UPDATE_BYTES_MIN <= WINDOW_BYTES,
    "the largest frame must fit the window before a window update is due"
);

/// The header of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    /// Length of the message, bytes.
    pub message_bytes: usize,
    /// Length of the attachment, in bytes.
    pub attached_bytes: usize,
    /// Type of the message.
    pub kind: u16,
    /// Flags, whose meaning depends on the kind.
    pub flags: u16,
    /// The id that matches a response to its request.
    pub number: u32,
}

impl Head {
    /// Returns the header for `frame`.
    ///
    /// # Panics
    /// If the message or the attachment exceeds its size limit.
    #[must_use]
    pub fn of(frame: &Frame) -> Self {
        let (message_bytes, attached_bytes) =
            (frame.message.len(), frame.attached.iter().map(Bytes::len).sum());
        assert!(
            message_bytes <= MESSAGE_BYTES_MAX && attached_bytes <= ATTACHED_BYTES_MAX,
            "a frame of {message_bytes} and {attached_bytes} bytes"
        );
        Self { message_bytes, attached_bytes, kind: frame.kind, flags: frame.flags, number: frame.number }
    }

    /// Parses a header without validating its lengths or its checksum. [`decode`] does both.
    #[must_use]
    pub fn parse(bytes: &[u8; HEAD_BYTES]) -> Self {
        let mut fields = &bytes[..];
        Self {
            message_bytes: fields.get_u32_le() as usize,
            attached_bytes: fields.get_u32_le() as usize,
            kind: fields.get_u16_le(),
            flags: fields.get_u16_le(),
            number: fields.get_u32_le(),
        }
    }

    /// Returns how many bytes of the flow-control window the frame uses.
    #[must_use]
    pub fn window_bytes(&self) -> u64 {
        ((HEAD_BYTES + self.message_bytes + self.attached_bytes) as u64).max(FRAME_COST_BYTES_MIN)
    }

    /// Encodes the header, including the checksum over the header and `message`.
    #[must_use]
    pub fn encode(&self, message: &[u8]) -> [u8; HEAD_BYTES] {
        let mut bytes = [0; HEAD_BYTES];
        bytes[..4].copy_from_slice(&(self.message_bytes as u32).to_le_bytes());
        bytes[4..8].copy_from_slice(&(self.attached_bytes as u32).to_le_bytes());
        bytes[8..10].copy_from_slice(&self.kind.to_le_bytes());
        bytes[10..12].copy_from_slice(&self.flags.to_le_bytes());
        bytes[12..16].copy_from_slice(&self.number.to_le_bytes());
        let crc = checksum(&bytes, message);
        bytes[16..].copy_from_slice(&crc.to_le_bytes());
        bytes
    }
}

fn checksum(head: &[u8], message: &[u8]) -> u32 {
    let mut crc = Crc32c::default();
    crc.update(&head[..16]);
    crc.update(message);
    crc.finish()
}

/// Removes the next header and message from `received`. Returns `None` if they are incomplete. The
/// caller reads the attachment, which follows the message.
///
/// # Errors
/// [`LinkError::Malformed`] if a length exceeds its limit or the checksum is wrong.
pub fn decode(received: &mut BytesMut) -> Result<Option<(Head, Bytes)>, LinkError> {
    let Some(head_bytes) = received.first_chunk() else { return Ok(None) };
    let (head, crc) = (Head::parse(head_bytes), (&head_bytes[16..]).get_u32_le());
    if head.message_bytes > MESSAGE_BYTES_MAX || head.attached_bytes > ATTACHED_BYTES_MAX {
        return Err(LinkError::Malformed("frame length exceeds the limit"));
    }
    let end = HEAD_BYTES + head.message_bytes;
    if received.len() < end {
        if received.capacity() < end {
            received.reserve(end - received.len() + SPARE_BYTES);
        }
        return Ok(None);
    }
    if checksum(received, &received[HEAD_BYTES..end]) != crc {
        return Err(LinkError::Malformed("frame checksum mismatch"));
    }
    received.advance(HEAD_BYTES);
    let message = if head.message_bytes < ZERO_COPY_BYTES_MIN {
        let copy = Bytes::copy_from_slice(&received[..head.message_bytes]);
        received.advance(head.message_bytes);
        copy
    } else {
        let message = received.split_to(head.message_bytes).freeze();
        if received.len() <= SPARE_BYTES {
            // Release the large buffer. Each core connects to every core of every host, so idle
            // connections must not retain their last message's memory.
            *received = BytesMut::from(&received[..]);
        }
        message
    };
    Ok(Some((head, message)))
}

/// Length of the preamble, bytes.
pub const PREAMBLE_BYTES: usize = 16;
/// The first bytes of the preamble: protocol name and version.
const MAGIC: [u8; 8] = *b"stria/01";

/// Returns the first bytes of a connection to `core` on another host: magic, core u16, two zero
/// bytes, and the CRC32C of these. The listener reads them and passes the connection to that core.
#[must_use]
pub fn preamble(core: CoreId) -> [u8; PREAMBLE_BYTES] {
    let mut bytes = [0; PREAMBLE_BYTES];
    bytes[..8].copy_from_slice(&MAGIC);
    bytes[8..10].copy_from_slice(&core.0.to_le_bytes());
    let crc = crc32c(&bytes[..12]);
    bytes[12..].copy_from_slice(&crc.to_le_bytes());
    bytes
}

/// Returns the core that a preamble addresses, or `None` if the preamble is invalid.
#[must_use]
pub fn parse_preamble(bytes: &[u8; PREAMBLE_BYTES]) -> Option<CoreId> {
    let core = CoreId(u16::from_le_bytes([bytes[8], bytes[9]]));
    (*bytes == preamble(core)).then_some(core)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded(frame: &Frame) -> BytesMut {
        let mut bytes = BytesMut::from(&Head::of(frame).encode(&frame.message)[..]);
        bytes.extend_from_slice(&frame.message);
        bytes
    }

    fn frame(message: Vec<u8>) -> Frame {
        Frame { kind: 7, flags: 0x8001, number: 3_000_000_000, message: message.into(), attached: Vec::new() }
    }

    #[test]
    fn frames_decode_at_any_chunk_boundary() {
        let frames = [0, 1, ZERO_COPY_BYTES_MIN - 1, ZERO_COPY_BYTES_MIN, 20_000]
            .map(|bytes| frame(vec![bytes as u8; bytes]));
        let stream: Vec<u8> = frames.iter().flat_map(|frame| encoded(frame).to_vec()).collect();
        for piece_bytes in [1, 7, HEAD_BYTES, 4_096, stream.len()] {
            let (mut received, mut found) = (BytesMut::new(), Vec::new());
            for piece in stream.chunks(piece_bytes) {
                received.extend_from_slice(piece);
                while let Some((head, message)) = decode(&mut received).expect("valid") {
                    assert_eq!((head.kind, head.flags, head.number), (7, 0x8001, 3_000_000_000));
                    found.push(message);
                }
            }
            assert!(received.is_empty() && found.iter().eq(frames.iter().map(|frame| &frame.message)));
        }
    }

    #[test]
    fn every_bit_flip_in_header_or_message_is_detected() {
        let valid = encoded(&frame(b"a message".to_vec()));
        for bit in 0..valid.len() * 8 {
            let mut changed = valid.clone();
            changed[bit / 8] ^= 1 << (bit % 8);
            // A corrupted length within the limit makes the frame look incomplete. Supply more
            // bytes so that the checksum is verified.
            changed.extend_from_slice(&vec![0; MESSAGE_BYTES_MAX]);
            assert!(matches!(decode(&mut changed), Err(LinkError::Malformed(_))), "bit {bit}");
        }
    }

    #[test]
    fn an_oversized_length_allocates_nothing() {
        for (at, limit) in [(0, MESSAGE_BYTES_MAX), (4, ATTACHED_BYTES_MAX)] {
            let mut bytes = encoded(&frame(Vec::new()));
            bytes[at..at + 4].copy_from_slice(&(limit as u32 + 1).to_le_bytes());
            let capacity = bytes.capacity();
            assert_eq!(decode(&mut bytes), Err(LinkError::Malformed("frame length exceeds the limit")));
            assert_eq!(bytes.capacity(), capacity);
        }
    }

    #[test]
    fn a_corrupted_preamble_is_rejected() {
        let bytes = preamble(CoreId(513));
        assert_eq!(parse_preamble(&bytes), Some(CoreId(513)));
        for bit in 0..PREAMBLE_BYTES * 8 {
            let mut changed = bytes;
            changed[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(parse_preamble(&changed), None, "bit {bit}");
        }
    }
}
