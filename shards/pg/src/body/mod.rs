//! Streams large bodies to and from the drives, on the core that serves the client.
//!
//! The shard that owns the PG allocates and pins extents, but the data does not pass through it:
//! the client's core reads and writes the drives through its own queue. A body is durable before a
//! row references it, and each block is verified before any of its bytes is returned.

mod coded_sink;
mod coded_source;
mod copy;
mod pieces;
mod replica_selector;
mod replicated_sink;
mod sink;
mod source;

pub(crate) use self::{
    coded_sink::{CodedShape, CodedSink},
    copy::{PinnedBody, buffer_with, inline_copy, read_small_body},
};
pub use self::{
    coded_sink::{FragmentsRequired, holders_of_new_body},
    pieces::Pieces,
    sink::BodySink,
    source::{BodySource, PlannedRead, READ_CHUNK_BYTES},
};
