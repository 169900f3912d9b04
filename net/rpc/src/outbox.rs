//! The queue of encoded frames that wait to be written to the byte stream.
//!
//! Frames are written in the order in which they were queued. The flow-control window bounds the
//! queue's size.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use stria_env::net::Frame;

use crate::frame::Head;

/// Buffers smaller than this are copied together, because one system call costs more than the
/// copies.
const COPIED_BYTES_MAX: usize = 4096;

/// Encoded frames that have not been written yet.
#[derive(Default)]
pub(crate) struct FrameQueue {
    /// Each pair holds a run of coalesced small buffers and the large buffer that follows it.
    ready: VecDeque<(Bytes, Bytes)>,
    copied: BytesMut,
}

impl FrameQueue {
    pub(crate) fn push(&mut self, head: Head, frame: Frame) {
        self.copied.extend_from_slice(&head.encode(&frame.message));
        for piece in std::iter::once(frame.message).chain(frame.attached) {
            if piece.len() < COPIED_BYTES_MAX {
                self.copied.extend_from_slice(&piece);
            } else {
                self.ready.push_back((self.copied.split().freeze(), piece));
            }
        }
    }

    /// Removes the next bytes to write: coalesced small buffers, then one large buffer (possibly
    /// empty).
    pub(crate) fn take(&mut self) -> Option<(Bytes, Bytes)> {
        self.ready
            .pop_front()
            .or_else(|| (!self.copied.is_empty()).then(|| (self.copied.split().freeze(), Bytes::new())))
    }
}
