//! The write-ahead log format: encodes and decodes frames and records, and finds the end of a log.
//!
//! A frame is one write to the log and holds any number of records. A record is one atomic set of
//! row changes in one PG.
//!
//! Invariant: a frame decodes only at the offset, in the store and in the segment generation for
//! which it was written. Decoding never panics. This crate does no I/O and allocates no segments.
//! Format: docs/internals/format/wal.md.

mod frame;
mod outline;
mod record;
mod tail;

pub use frame::{FRAME_ALIGN, FRAME_HEADER_BYTES, Frame, FrameHeader, Seed, decode_frame, frame_bytes};
pub use outline::{OutlineBuilder, logged_bytes, restore_frame};
pub use record::{
    BodyKind, Change, INLINE_HEADER_BYTES, InlineHeader, RECORD_HEADER_BYTES, Record, RecordBuilder,
    RecordKind, begins_epoch, change_bytes, keys_of, next_epoch, number_of, records, rolls_back,
};
pub use tail::{Chain, End, find_end};

/// For fuzzing: runs every decoder over the same bytes.
pub fn fuzz_decode(bytes: &[u8]) {
    let seed = Seed::new(7, 0, 0);
    if let Some(frame) = decode_frame(bytes, seed, 1) {
        for record in records(frame.payload) {
            let _ = record.map(|record| record.changes().count());
        }
    }
    let _ = restore_frame(bytes, seed);
    for record in records(bytes) {
        let _ = record.map(|record| record.changes().count());
    }
}
