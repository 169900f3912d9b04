//! Fuzz target of `net/rpc`.
//!
//! Invariant: where a stream is divided changes nothing about the frames that are found in it, and
//! a frame that decodes encodes to the same bytes. A fuzzer hardly ever finds a right checksum, so
//! each input is also made the message of a frame.

use bytes::{Buf, Bytes, BytesMut};
use stria_rpc::frame::{HEAD_BYTES, Head, MESSAGE_BYTES_MAX, decode};

/// Parses the input as the bytes received on a peer connection.
pub fn link_frame(bytes: &[u8]) {
    let found = frames(bytes, bytes.len());
    assert_eq!(found, frames(bytes, 7));
    if let Some((head, message)) = found.0.first() {
        assert_eq!(head.encode(message), bytes[..HEAD_BYTES]);
    }
    let message = &bytes[..bytes.len().min(MESSAGE_BYTES_MAX)];
    let head = Head { message_bytes: message.len(), attached_bytes: 0, kind: 1, flags: 2, number: 3 };
    let whole = [&head.encode(message)[..], message].concat();
    assert_eq!(frames(&whole, 4096), (vec![(head, Bytes::copy_from_slice(message))], true));
}

/// The frames in a stream that arrives in pieces, and whether nothing in it was wrong.
fn frames(bytes: &[u8], piece_bytes: usize) -> (Vec<(Head, Bytes)>, bool) {
    let (mut received, mut found, mut attached_bytes) = (BytesMut::new(), Vec::new(), 0);
    for piece in bytes.chunks(piece_bytes.max(1)) {
        received.extend_from_slice(piece);
        loop {
            let skipped = received.len().min(attached_bytes);
            received.advance(skipped);
            attached_bytes -= skipped;
            if attached_bytes > 0 {
                break;
            }
            match decode(&mut received) {
                Ok(Some((head, message))) => {
                    attached_bytes = head.attached_bytes;
                    found.push((head, message));
                }
                Ok(None) => break,
                Err(_) => return (found, false),
            }
        }
    }
    (found, true)
}
