//! The bytes of a frame, and the 16 bytes with which a connection begins. All numbers are little-endian.
//!
//! ```text
//! 0   length of the message u32
//! 4   length of what is attached u32
//! 8   kind u16
//! 10  flags u16
//! 12  number u32
//! 16  CRC32C of bytes 0..16 and the message u32
//! 20  message, then what is attached
//! ```
//!
//! Invariant: lengths are checked before any memory is taken for them.

use bytes::{Buf, Bytes, BytesMut};
use stria_base::{
    CoreId,
    checksum::{Crc32c, crc32c},
};
use stria_env::net::{Frame, LinkError};

/// Number of bytes before the message.
pub const HEAD_BYTES: usize = 20;
/// Longest message, bytes: a page of 1,000 keys of 1 KiB and as much about each of them again.
pub const MESSAGE_BYTES_MAX: usize = 2 << 20;
/// The largest number of bytes attached to one frame: a stripe of a large body.
pub const ATTACHED_BYTES_MAX: usize = 1 << 20;
/// The largest number of bytes that a link's receiver holds before it has stored them: what a connection of 10 Gbit/s moves
/// in 3 ms, which is longer than a flush of a good drive.
pub const WINDOW_BYTES: u64 = 4 << 20;
/// Stored bytes are given back to the sender when they are at least this many: smaller grants would cost more than they help.
pub const GRANT_BYTES_MIN: u64 = WINDOW_BYTES / 8;
/// A frame counts for at least this many bytes of the window, because the shortest one takes that much memory.
const FRAME_COST_BYTES_MIN: u64 = 256;
/// A message of at least this many bytes keeps the memory into which it was received; shorter ones are copied, so that they do
/// not hold the memory of others.
const KEPT_BYTES_MIN: usize = 4096;
/// Room behind a message that is still to come, bytes: what arrives together with its end must not move it to a larger place.
const SPARE_BYTES: usize = 32 << 10;
/// The kind of a frame that gives `number` bytes of the window back.
pub(crate) const KIND_GRANT: u16 = 0;

const _: () = assert!(
    (HEAD_BYTES + MESSAGE_BYTES_MAX + ATTACHED_BYTES_MAX) as u64 + GRANT_BYTES_MIN <= WINDOW_BYTES,
    "the largest frame fits the window while a grant is not due yet"
);

/// What stands before the message of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    /// Length of the message, bytes.
    pub message_bytes: usize,
    /// Length of what is attached, bytes.
    pub attached_bytes: usize,
    /// Type of the message.
    pub kind: u16,
    /// Properties of the message.
    pub flags: u16,
    /// Number by which an answer names its question.
    pub number: u32,
}

impl Head {
    /// The head of `frame`.
    ///
    /// # Panics
    /// When the frame is larger than a frame may be.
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

    /// Number of bytes that the frame takes of its link's window.
    #[must_use]
    pub fn window_bytes(&self) -> u64 {
        ((HEAD_BYTES + self.message_bytes + self.attached_bytes) as u64).max(FRAME_COST_BYTES_MIN)
    }

    /// The bytes of the head, with the checksum of itself and `message`.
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

/// Takes the next head and its message from the received bytes; `None` while they are not complete. What is attached to the
/// frame follows in `received`, or is yet to come.
///
/// # Errors
/// [`LinkError::Malformed`] when a length is too large or the checksum is wrong.
pub fn decode(received: &mut BytesMut) -> Result<Option<(Head, Bytes)>, LinkError> {
    let Some(mut fields) = received.get(..HEAD_BYTES) else { return Ok(None) };
    let head = Head {
        message_bytes: fields.get_u32_le() as usize,
        attached_bytes: fields.get_u32_le() as usize,
        kind: fields.get_u16_le(),
        flags: fields.get_u16_le(),
        number: fields.get_u32_le(),
    };
    let crc = fields.get_u32_le();
    if head.message_bytes > MESSAGE_BYTES_MAX || head.attached_bytes > ATTACHED_BYTES_MAX {
        return Err(LinkError::Malformed("a length above the limit"));
    }
    let end = HEAD_BYTES + head.message_bytes;
    if received.len() < end {
        if received.capacity() < end {
            received.reserve(end - received.len() + SPARE_BYTES);
        }
        return Ok(None);
    }
    if checksum(received, &received[HEAD_BYTES..end]) != crc {
        return Err(LinkError::Malformed("a wrong checksum"));
    }
    received.advance(HEAD_BYTES);
    let message = if head.message_bytes < KEPT_BYTES_MIN {
        let copy = Bytes::copy_from_slice(&received[..head.message_bytes]);
        received.advance(head.message_bytes);
        copy
    } else {
        let message = received.split_to(head.message_bytes).freeze();
        if received.len() <= SPARE_BYTES {
            // A link that is idle from now on would keep the memory of its last message, and a core has links to all cores of all nodes.
            *received = BytesMut::from(&received[..]);
        }
        message
    };
    Ok(Some((head, message)))
}

/// Length of the preamble, bytes.
pub const PREAMBLE_BYTES: usize = 16;
/// Begins a preamble: name and version of the protocol.
const MAGIC: [u8; 8] = *b"stria/01";

/// The first bytes of a connection to core `core` of another node: magic, core u16, two zeros, CRC32C of these. Any core of
/// the node can accept the connection, read them, and hand it on.
#[must_use]
pub fn preamble(core: CoreId) -> [u8; PREAMBLE_BYTES] {
    let mut bytes = [0; PREAMBLE_BYTES];
    bytes[..8].copy_from_slice(&MAGIC);
    bytes[8..10].copy_from_slice(&core.0.to_le_bytes());
    let crc = crc32c(&bytes[..12]);
    bytes[12..].copy_from_slice(&crc.to_le_bytes());
    bytes
}

/// The core that a preamble names; `None` when the bytes are none.
#[must_use]
pub fn wanted_core(bytes: &[u8; PREAMBLE_BYTES]) -> Option<CoreId> {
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
    fn frames_are_found_wherever_the_stream_was_divided() {
        let frames =
            [0, 1, KEPT_BYTES_MIN - 1, KEPT_BYTES_MIN, 20_000].map(|bytes| frame(vec![bytes as u8; bytes]));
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
    fn every_changed_bit_of_head_and_message_is_noticed() {
        let valid = encoded(&frame(b"a message".to_vec()));
        for bit in 0..valid.len() * 8 {
            let mut changed = valid.clone();
            changed[bit / 8] ^= 1 << (bit % 8);
            // A length that grew within its limit leaves the frame incomplete: the checksum is compared when the rest is there.
            changed.extend_from_slice(&vec![0; MESSAGE_BYTES_MAX]);
            assert!(matches!(decode(&mut changed), Err(LinkError::Malformed(_))), "bit {bit}");
        }
    }

    #[test]
    fn a_length_above_the_limit_takes_no_memory() {
        for (at, limit) in [(0, MESSAGE_BYTES_MAX), (4, ATTACHED_BYTES_MAX)] {
            let mut bytes = encoded(&frame(Vec::new()));
            bytes[at..at + 4].copy_from_slice(&(limit as u32 + 1).to_le_bytes());
            let capacity = bytes.capacity();
            assert_eq!(decode(&mut bytes), Err(LinkError::Malformed("a length above the limit")));
            assert_eq!(bytes.capacity(), capacity);
        }
    }

    #[test]
    fn a_preamble_names_its_core_and_nothing_else_does() {
        let bytes = preamble(CoreId(513));
        assert_eq!(wanted_core(&bytes), Some(CoreId(513)));
        for bit in 0..PREAMBLE_BYTES * 8 {
            let mut changed = bytes;
            changed[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(wanted_core(&changed), None, "bit {bit}");
        }
    }
}
